//! `tree`: draws a directory and everything below it.

mod v3;

use std::ffi::OsString;

use clap::Args;
use http::Method;

use crate::client::{Client, Request};
use crate::error::{Result, required};
use crate::event::Node;
use crate::options::{Api, Options};
use crate::output::{self, outln, printable};

const VALUE_CHARS_MAX: usize = 60;

#[derive(Args)]
pub(crate) struct Tree {
    /// Path of the directory
    #[arg(default_value = "/")]
    key: OsString,
    /// Draw at most this many levels
    #[arg(long, short = 'L')]
    depth: Option<usize>,
    /// Leave out the values
    #[arg(long)]
    keys_only: bool,
}

impl Tree {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        if options.api == Api::V3 {
            return v3::draw(&self, options).await;
        }
        let key = required(self.key.to_str(), "a v2 key must be UTF-8")?;
        let client = Client::connect(options).await?;
        let request = Request::key(Method::GET, key)
            .query("recursive", true)
            .query("sorted", true);
        let listing = client.keys(request).await?;
        let root = &listing.node;
        if options.is_json() {
            output::json(root);
        } else {
            outln!("{}", self.label(&root.key, root));
            self.draw_children(root, "", 0);
        }
        listing.warn_if_lossy();
        Ok(())
    }

    fn draw_children(&self, directory: &Node, indent: &str, depth: usize) {
        if self.depth == Some(depth) {
            return;
        }
        let mut children = directory.children().iter().peekable();
        while let Some(child) = children.next() {
            let (branch, below) = branches(children.peek().is_none());
            outln!("{indent}{branch}{}", self.label(child.name(), child));
            self.draw_children(child, &format!("{indent}{below}"), depth + 1);
        }
    }

    fn label(&self, name: &str, node: &Node) -> String {
        let mut label = printable(name);
        match node.dir {
            true => label.push('/'),
            false => label += &self.value(node.value.as_bytes()),
        }
        label.extend(node.ttl.map(|ttl| format!(" (ttl {ttl}s)")));
        label
    }

    fn value(&self, value: &[u8]) -> String {
        if self.keys_only {
            return String::new();
        }
        let lengths = value.utf8_chunks().flat_map(|chunk| {
            let characters = chunk.valid().chars().map(char::len_utf8);
            characters.chain(chunk.invalid().iter().map(|_| 1))
        });
        let shown: usize = lengths.take(VALUE_CHARS_MAX).sum();
        let ellipsis = if shown < value.len() { "…" } else { "" };
        format!(" = {}{ellipsis}", output::printable_bytes(&value[..shown]))
    }
}

const fn branches(is_last: bool) -> (&'static str, &'static str) {
    match is_last {
        true => ("└── ", "    "),
        false => ("├── ", "│   "),
    }
}

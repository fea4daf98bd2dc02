//! `tree`: draws a directory and everything below it.

use clap::Args;
use http::Method;

use crate::client::{Client, Request};
use crate::error::Result;
use crate::event::Node;
use crate::options::Options;
use crate::output::{self, outln, printable};

/// Longer values are shortened.
const VALUE_CHARS_MAX: usize = 60;

#[derive(Args)]
pub(crate) struct Tree {
    /// Path of the directory
    #[arg(default_value = "/")]
    key: String,
    /// Draw at most this many levels
    #[arg(long, short = 'L')]
    depth: Option<usize>,
    /// Leave out the values
    #[arg(long)]
    keys_only: bool,
}

impl Tree {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let request = Request::key(Method::GET, &self.key)
            .query("recursive", true)
            .query("sorted", true);
        let root = Client::connect(options).await?.keys(request).await?.node;
        if options.is_json() {
            output::json(&root);
        } else {
            outln!("{}", self.label(&root.key, &root));
            self.draw_children(&root, "", 0);
        }
        Ok(())
    }

    fn draw_children(&self, directory: &Node, indent: &str, depth: usize) {
        if self.depth == Some(depth) {
            return;
        }
        let mut children = directory.children().iter().peekable();
        while let Some(child) = children.next() {
            let (branch, below) = match children.peek() {
                Some(_) => ("├── ", "│   "),
                None => ("└── ", "    "),
            };
            outln!("{indent}{branch}{}", self.label(child.name(), child));
            self.draw_children(child, &format!("{indent}{below}"), depth + 1);
        }
    }

    fn label(&self, name: &str, node: &Node) -> String {
        let mut label = name.to_owned();
        if node.dir {
            label.push('/');
        } else if !self.keys_only {
            let mut value = node.value.chars();
            label.push_str(" = ");
            label.extend(value.by_ref().take(VALUE_CHARS_MAX));
            label.extend(value.next().map(|_| '…'));
        }
        label.extend(node.ttl.map(|ttl| format!(" (ttl {ttl}s)")));
        printable(&label)
    }
}

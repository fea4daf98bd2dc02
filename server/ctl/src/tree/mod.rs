//! `tree`: draws a directory and everything below it.

mod v3;

use std::ffi::OsString;

use clap::Args;
use http::Method;
use quorate_client::v3::Subtree;
use quorate_proto as pb;

use crate::client::{Client, Request};
use crate::doubts;
use crate::error::{KEY_NOT_FOUND, Result};
use crate::event::Node;
use crate::options::{Options, Selection};
use crate::output::{self, errln, outln, printable};
use crate::request::clean_path;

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
        doubts::warn_of_pattern(self.key.as_encoded_bytes());
        // v2's JSON is a released format, which `ETCDCTL_API=3` alone must not change.
        let is_v3 = match options.selection {
            Selection::V3ByVariable => !options.is_json() || options.selection.has_strict_output(),
            Selection::V3ByFlag => true,
            Selection::None | Selection::V2 => false,
        };
        let Some(key) = self.key.to_str().filter(|_| !is_v3) else {
            return v3::draw(&self, options).await;
        };
        let client = match Client::connect(&options.requiring_v2()).await {
            Err(error) if error.is_needs_v3() => return v3::draw(&self, options).await,
            client => client?,
        };
        let has_v3 = client.is_quorate() && options.selection != Selection::V2;
        let request = Request::key(Method::GET, key)
            .query("recursive", true)
            .query("sorted", true);
        let listing = match client.keys(request).await {
            Err(error)
                if error.code() == Some(KEY_NOT_FOUND)
                    && has_v3
                    && count_in_v3(key, options).await > 0 =>
            {
                return v3::draw(&self, options).await;
            }
            listing => listing?,
        };
        let root = &listing.node;
        if options.is_json() {
            output::json(root);
        } else {
            outln!("{}", self.label(&root.key, root));
            self.draw_children(root, "", 0);
        }
        listing.warn_if_lossy();
        if has_v3
            && let all = count_in_v3(&clean_path(key), options).await
            && let omitted @ 1.. = all.saturating_sub(count(root))
        {
            errln!("Note: v2 lists all but {omitted} of the keys; --api v3 shows those too");
        }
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

fn count(node: &Node) -> u64 {
    u64::from(!node.dir) + node.children().iter().map(count).sum::<u64>()
}

async fn count_in_v3(key: &str, options: &Options) -> u64 {
    let Ok(client) = options.v3_client().await else {
        return 0;
    };
    let (client, mut count) = (client.without_retries(), 0);
    for range in Subtree::new(key.as_bytes()).ranges() {
        let request = pb::RangeRequest {
            count_only: true,
            ..range.request()
        };
        count += client
            .call(request)
            .await
            .map_or(0, |it| it.count.unsigned_abs());
    }
    count
}

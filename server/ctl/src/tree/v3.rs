//! Draws v3 keys as a tree, by splitting them at slashes.
//!
//! A line's branch depends on whether a sibling follows, perhaps many keys later. The keys are
//! therefore read twice at one revision, and only that one fact per line is kept in between.

use quorate_backup::tree::{Entry, to_json};
use quorate_client::v3::{Client, KeyRange, Scan, Subtree};
use quorate_core::store::Value;
use quorate_proto as pb;

use super::{Tree, branches};
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, outln, printable_bytes};

/// Keys that are drawn below one heading, without the prefix that they share.
struct Section {
    heading: String,
    prefix_len: usize,
    ranges: Vec<KeyRange>,
}

struct Line<'a> {
    depth: usize,
    name: &'a [u8],
    is_directory: bool,
}

struct Splitter {
    /// The directories of the previous key.
    open: Vec<Vec<u8>>,
    depth_max: usize,
}

pub(super) async fn draw(tree: &Tree, options: &Options) -> Result<()> {
    let client = options.v3_client().await?;
    let subtree = Subtree::new(tree.key.as_encoded_bytes());
    let drawn = match options.is_json() {
        true => list(tree, &client, &subtree).await,
        false => draw_subtree(tree, &client, &subtree).await,
    };
    let has_keys = drawn.map_err(|error| error.with_exit(exit::REQUEST_FAILED))?;
    if !has_keys && !subtree.root.is_empty() {
        let message = format!("there are no keys at {}", printable_bytes(&subtree.root));
        return Err(Error::new(message).with_exit(exit::REQUEST_FAILED));
    }
    Ok(())
}

async fn list(tree: &Tree, client: &Client, subtree: &Subtree) -> Result<bool> {
    let (mut scan, mut has_keys) = (Scan::new(client, subtree.ranges()), false);
    scan.keys_only = tree.keys_only;
    while let Some(kv) = scan.next().await? {
        let value = Some(Value::new(&kv.value));
        output::json(&to_json(&kv.key, &Entry { value, ttl: None }));
        has_keys = true;
    }
    Ok(has_keys)
}

async fn draw_subtree(tree: &Tree, client: &Client, subtree: &Subtree) -> Result<bool> {
    let root = printable_bytes(&subtree.root);
    let mut first = Scan::new(client, subtree.ranges());
    let Some(kv) = first.next().await? else {
        return Ok(false);
    };
    if kv.key == subtree.root {
        outln!("{root}{}", details(tree, &kv));
    }
    let mut sections = vec![Section {
        heading: format!("{root}/"),
        prefix_len: subtree.root.len() + 1,
        ranges: vec![subtree.descendants()],
    }];
    sections.extend(subtree.root.is_empty().then(|| Section {
        heading: "(no leading slash)".to_owned(),
        prefix_len: 0,
        // The keys before and after those that start with a slash; `0` is the byte after `/`.
        ranges: vec![KeyRange::new(b"\0", b"/"), KeyRange::starting_at(b"0")],
    }));
    for section in sections {
        section.draw(tree, client, first.revision).await?;
    }
    Ok(true)
}

fn details(tree: &Tree, kv: &pb::KeyValue) -> String {
    let mut details = tree.value(&kv.value);
    details.extend((kv.lease != 0).then(|| format!(" (lease {:016x})", kv.lease)));
    details
}

impl Section {
    async fn draw(&self, tree: &Tree, client: &Client, revision: i64) -> Result<()> {
        let start = |keys_only| {
            let mut scan = Scan::new(client, self.ranges.clone());
            (scan.revision, scan.keys_only) = (revision, keys_only);
            let splitter = Splitter {
                open: Vec::new(),
                depth_max: tree.depth.unwrap_or(usize::MAX),
            };
            (scan, splitter)
        };

        // First pass: find out which lines are the last among their siblings. `latest` has the
        // number of the latest line at each depth of the current path.
        let (mut is_last, mut latest, mut has_keys) = (Vec::new(), Vec::new(), false);
        let (mut scan, mut splitter) = start(true);
        while let Some(kv) = scan.next().await? {
            has_keys = true;
            for line in splitter.lines(kv.key.get(self.prefix_len..).unwrap_or_default()) {
                if let Some(&sibling) = latest.get(line.depth) {
                    is_last[sibling] = false;
                }
                latest.truncate(line.depth);
                latest.push(is_last.len());
                is_last.push(true);
            }
        }
        if !has_keys {
            return Ok(());
        }

        outln!("{}", self.heading);
        let (mut is_last, mut indents) = (is_last.into_iter(), Vec::new());
        let (mut scan, mut splitter) = start(tree.keys_only);
        while let Some(kv) = scan.next().await? {
            for line in splitter.lines(kv.key.get(self.prefix_len..).unwrap_or_default()) {
                let (branch, below) = branches(is_last.next().unwrap_or(true));
                let suffix = match line.is_directory {
                    true => "/".to_owned(),
                    false => details(tree, &kv),
                };
                indents.truncate(line.depth);
                let (indent, name): (String, _) = (indents.concat(), printable_bytes(line.name));
                outln!("{indent}{branch}{name}{suffix}");
                indents.push(below);
            }
        }
        Ok(())
    }
}

impl Splitter {
    /// The lines for a key and for those of its directories that the previous key did not have.
    fn lines<'a>(&mut self, key: &'a [u8]) -> Vec<Line<'a>> {
        let names: Vec<_> = key.split(|&byte| byte == b'/').collect();
        let directories = &names[..names.len() - 1];
        let pairs = self.open.iter().zip(directories);
        let shared = pairs.take_while(|(open, name)| open == *name).count();
        self.open.truncate(shared);
        self.open
            .extend(directories[shared..].iter().map(|name| name.to_vec()));
        let lines = names.iter().enumerate().take(self.depth_max).skip(shared);
        let lines = lines.map(|(depth, &name)| Line {
            depth,
            name,
            is_directory: depth < directories.len(),
        });
        lines.collect()
    }
}

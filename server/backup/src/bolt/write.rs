//! Writes a bbolt file as a stream: two meta pages, an empty freelist, the root bucket's only leaf,
//! and then each bucket's B+ tree.
//!
//! The meta pages come first and state the file's size, so every tree is planned from the sizes of
//! its entries before they are read. The file has no free pages.

use std::collections::VecDeque;

use super::{
    BRANCH, BUCKET, ELEMENT_BYTES, FREELIST, HEADER_BYTES, LEAF, MAGIC, META, VERSION, checksum,
};

const PAGE_BYTES: usize = 4096;
/// Leaves span several pages, because values of a few KiB would leave single pages half empty.
const LEAF_BYTES: usize = 8 * PAGE_BYTES;
const CHILDREN_MAX: usize = 64;

const FREELIST_PAGE: u64 = 2;
const ROOT_PAGE: u64 = 3;

pub(crate) type Entry = (Vec<u8>, Vec<u8>);

pub(crate) struct Bucket {
    name: &'static str,
    nodes: Vec<Plan>,
    entries: Box<dyn Iterator<Item = Entry> + Send>,
}

/// A node that is yet to be written. Its parent repeats its first key.
#[derive(Clone, Copy)]
struct Plan {
    kind: u16,
    count: usize,
    bytes: usize,
    first_key_bytes: usize,
}

impl Plan {
    const fn empty(kind: u16) -> Self {
        Self {
            kind,
            count: 0,
            bytes: HEADER_BYTES,
            first_key_bytes: 0,
        }
    }

    const fn add(&mut self, key: usize, value: usize) {
        if self.count == 0 {
            self.first_key_bytes = key;
        }
        self.count += 1;
        self.bytes += ELEMENT_BYTES + key + value;
    }

    const fn pages(&self) -> u64 {
        self.bytes.div_ceil(PAGE_BYTES) as u64
    }
}

impl Bucket {
    /// `entries` must ascend, and `sizes` must be the lengths of their keys and values.
    pub(crate) fn new(
        name: &'static str,
        sizes: impl Iterator<Item = (usize, usize)>,
        entries: impl Iterator<Item = Entry> + Send + 'static,
    ) -> Self {
        let (mut nodes, mut leaf) = (Vec::new(), Plan::empty(LEAF));
        for (key, value) in sizes {
            if leaf.count > 0 && leaf.bytes + ELEMENT_BYTES + key + value > LEAF_BYTES {
                nodes.push(leaf);
                leaf = Plan::empty(LEAF);
            }
            leaf.add(key, value);
        }
        nodes.push(leaf);
        // Add levels of branches until one node is left. `level` is the top level's range.
        let mut level = 0..nodes.len();
        while level.len() > 1 {
            // Children are spread evenly, because bbolt panics on a branch with only one.
            let (children, parents) = (level.len(), level.len().div_ceil(CHILDREN_MAX));
            let boundary = |parent| level.start + parent * children / parents;
            for parent in 0..parents {
                let mut branch = Plan::empty(BRANCH);
                for child in &nodes[boundary(parent)..boundary(parent + 1)] {
                    branch.add(child.first_key_bytes, 0);
                }
                nodes.push(branch);
            }
            level = level.end..nodes.len();
        }
        Self {
            name,
            nodes,
            entries: Box::new(entries),
        }
    }

    pub(crate) fn of(name: &'static str, mut entries: Vec<Entry>) -> Self {
        entries.sort();
        let sizes: Vec<_> = entries.iter().map(|it| (it.0.len(), it.1.len())).collect();
        Self::new(name, sizes.into_iter(), entries.into_iter())
    }

    fn encode(self, mut page: u64) -> impl Iterator<Item = Vec<u8>> {
        // The first key and the page of each node whose parent is not yet written.
        let mut orphans = VecDeque::new();
        let mut entries = self.entries;
        self.nodes.into_iter().map(move |plan| {
            let (node, first_key) = if plan.kind == LEAF {
                let entries: Vec<_> = entries.by_ref().take(plan.count).collect();
                let first_key = entries.first().map(|(key, _)| key.clone());
                (leaf(page, 0, &entries), first_key)
            } else {
                let children: Vec<_> = orphans.drain(..plan.count).collect();
                let first_key = children.first().map(|(key, _): &(Vec<u8>, _)| key.clone());
                (branch(page, &children), first_key)
            };
            let planned = plan.bytes.next_multiple_of(PAGE_BYTES);
            assert_eq!(node.len(), planned, "the sizes match the entries");
            orphans.push_back((first_key.unwrap_or_default(), page));
            page += plan.pages();
            node
        })
    }
}

/// The file, node by node. The buckets must be sorted by name, and their names must fit in a page.
pub(crate) fn pages(buckets: Vec<Bucket>) -> impl Iterator<Item = Vec<u8>> {
    let (mut end, mut roots, mut trees) = (ROOT_PAGE + 1, Vec::new(), Vec::new());
    for bucket in buckets {
        let start = end;
        end += bucket.nodes.iter().map(Plan::pages).sum::<u64>();
        let root = end - bucket.nodes.last().map_or(0, Plan::pages);
        let sequence = 0;
        let value = [root, sequence].map(u64::to_le_bytes).concat();
        roots.push((bucket.name.into(), value));
        trees.push(bucket.encode(start));
    }
    let head = [
        meta(0, end),
        meta(1, end),
        finish(header(FREELIST_PAGE, FREELIST, 0)),
        leaf(ROOT_PAGE, BUCKET, &roots),
    ];
    head.into_iter().chain(trees.into_iter().flatten())
}

fn meta(id: u64, pages: u64) -> Vec<u8> {
    let (mut page, flags, sequence, transaction) = (header(id, META, 0), 0, 0, id);
    for field in [MAGIC, VERSION, length(PAGE_BYTES), flags] {
        page.extend(field.to_le_bytes());
    }
    for field in [ROOT_PAGE, sequence, FREELIST_PAGE, pages, transaction] {
        page.extend(field.to_le_bytes());
    }
    page.extend(checksum(&page[HEADER_BYTES..]).to_le_bytes());
    finish(page)
}

/// `flags` is set on every element: `BUCKET` if the values are buckets, or else 0.
fn leaf(id: u64, flags: u32, entries: &[Entry]) -> Vec<u8> {
    let mut node = header(id, LEAF, entries.len());
    // The offset of the next key. An element stores the distance from itself to its key.
    let mut data = HEADER_BYTES + entries.len() * ELEMENT_BYTES;
    for (key, value) in entries {
        let [distance, key_bytes, value_bytes] =
            [data - node.len(), key.len(), value.len()].map(length);
        for field in [flags, distance, key_bytes, value_bytes] {
            node.extend(field.to_le_bytes());
        }
        data += key.len() + value.len();
    }
    node.reserve(data.next_multiple_of(PAGE_BYTES) - node.len());
    for (key, value) in entries {
        node.extend_from_slice(key);
        node.extend_from_slice(value);
    }
    finish(node)
}

fn branch(id: u64, children: &[(Vec<u8>, u64)]) -> Vec<u8> {
    let mut node = header(id, BRANCH, children.len());
    let mut data = HEADER_BYTES + children.len() * ELEMENT_BYTES;
    for (key, page) in children {
        node.extend(length(data - node.len()).to_le_bytes());
        node.extend(length(key.len()).to_le_bytes());
        node.extend(page.to_le_bytes());
        data += key.len();
    }
    node.extend(children.iter().flat_map(|(key, _)| key));
    finish(node)
}

fn header(id: u64, kind: u16, count: usize) -> Vec<u8> {
    let count = u16::try_from(count).expect("a node has a few thousand elements at most");
    let mut header = id.to_le_bytes().to_vec();
    header.extend(kind.to_le_bytes());
    header.extend(count.to_le_bytes());
    header.resize(HEADER_BYTES, 0);
    header
}

fn finish(mut node: Vec<u8>) -> Vec<u8> {
    node.resize(node.len().next_multiple_of(PAGE_BYTES), 0);
    let overflow = length(node.len() / PAGE_BYTES - 1);
    node[12..HEADER_BYTES].copy_from_slice(&overflow.to_le_bytes());
    node
}

fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("keys and values are far below 4 GiB")
}

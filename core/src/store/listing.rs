//! Walks a directory of a snapshot, one node at a time and in memory proportional to its depth.
//!
//! Keys and directories are in separate tables, ordered by the bytes of their paths, and a *rank*
//! is a position in one table. `0` is the byte after `/`, so everything below `/a/b` lies in the
//! range from `/a/b/` to `/a/b0`. The sibling `/a/b!` sorts between `/a/b` and that range, which is
//! why a plain range scan is not a pre-order walk.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Range;

use super::event::NodeState;
use super::keyspace::{NodeRef, ranks_below};
use super::query::Tree;
use super::snapshot::Snapshot;
use super::{StoreError, Stored, Unreadable};
use crate::protocol::Path;

/// A cold value is read together with those of the following nodes, up to this many nodes and
/// bytes. A reader that stalls keeps them in memory.
const AHEAD_NODES_MAX: usize = 64;
const AHEAD_BYTES: usize = 128 << 10;

/// The nodes below a directory in pre-order, siblings sorted by name, without hidden nodes.
/// Later writes to the store do not affect it. Advancing it blocks for cold values.
#[derive(Clone, Debug)]
pub struct Listing {
    snapshot: Snapshot,
    recursive: bool,
    reads_disk: bool,
    levels: Vec<Level>,
    /// The nodes that were read along with a cold one, and come before those of `levels`.
    ahead: VecDeque<Result<Listed, Unreadable>>,
}

/// One node of a [`Listing`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Levels below the listed directory: 1 for its direct children.
    pub depth: usize,
    /// The node's path.
    pub path: Path,
    /// Its value, indexes and TTL.
    pub node: NodeState,
}

#[derive(Clone, Debug)]
struct Level {
    name_offset: usize,
    keys: Range<usize>,
    directories: Range<usize>,
}

impl Listing {
    pub(super) fn new(snapshot: Snapshot, directory: &Path, recursive: bool) -> Self {
        let levels = alloc::vec![Level::new(&snapshot, directory)];
        Self {
            snapshot,
            recursive,
            reads_disk: true,
            levels,
            ahead: VecDeque::new(),
        }
    }

    /// The snapshot that this listing keeps alive.
    #[must_use]
    pub const fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// The same listing, but it fails at a cold value instead of blocking.
    #[must_use]
    pub fn without_disk(self) -> Self {
        Self {
            reads_disk: false,
            ..self
        }
    }

    /// Collects a listing that has not been advanced into the directory's children.
    ///
    /// # Errors
    /// A value cannot be read.
    pub fn into_children(self) -> Result<Vec<Tree>, StoreError> {
        let (mut top, revision) = (Vec::<Tree>::new(), self.snapshot.revision());
        for listed in self {
            let Listed { depth, path, node } = listed.map_err(|error| error.at(revision))?;
            let mut siblings = &mut top;
            for _ in 1..depth {
                siblings = &mut siblings.last_mut().expect("parents come first").children;
            }
            let children = Vec::new();
            siblings.push(Tree {
                path,
                node,
                children,
            });
        }
        Ok(top)
    }

    /// The next node of `levels`, with its depth.
    fn advance(&mut self) -> Option<(usize, Path, NodeState<Stored>)> {
        loop {
            let Some((path, node)) = self.levels.last_mut()?.next(&self.snapshot) else {
                self.levels.pop();
                continue;
            };
            let depth = self.levels.len();
            if self.recursive && node.is_directory() {
                self.levels.push(Level::new(&self.snapshot, &path));
            }
            return Some((depth, path, node));
        }
    }

    /// Fills `ahead` with `first` and the nodes after it.
    fn read_ahead(&mut self, first: (usize, Path, NodeState<Stored>)) {
        let cold = |node: &NodeState<Stored>| node.value.as_ref().and_then(Stored::cold);
        let (mut nodes, mut references, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut next = Some(first);
        while let Some(node) = next.take() {
            references.extend(cold(&node.2));
            bytes += cold(&node.2).map_or(0, |it| it.length as usize);
            nodes.push(node);
            if nodes.len() < AHEAD_NODES_MAX && bytes < AHEAD_BYTES {
                next = self.advance();
            }
        }
        let mut values = self.snapshot.source().read(&references).into_iter();
        let mut next_value = |_| values.next().expect("each reference has a result");
        self.ahead
            .extend(nodes.into_iter().map(|(depth, path, node)| {
                let node = node.try_map(|value| value.resident().or_else(&mut next_value))?;
                Ok(Listed { depth, path, node })
            }));
    }
}

impl Iterator for Listing {
    type Item = Result<Listed, Unreadable>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(listed) = self.ahead.pop_front() {
            return Some(listed);
        }
        let (depth, path, node) = self.advance()?;
        match node.try_map(Stored::resident) {
            Ok(node) => Some(Ok(Listed { depth, path, node })),
            Err(_) if self.reads_disk => {
                self.read_ahead((depth, path, node));
                self.ahead.pop_front()
            }
            Err(_) => Some(Err(Unreadable("it is not in memory".into()))),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining = |level: &Level| level.keys.len() + level.directories.len();
        let unread: usize = self.levels.iter().map(remaining).sum();
        (0, Some(self.ahead.len() + unread))
    }
}

impl Level {
    fn new(snapshot: &Snapshot, directory: &Path) -> Self {
        Self {
            name_offset: directory.len() + usize::from(!directory.is_root()),
            keys: ranks_below(snapshot.keyspace.keys(), directory),
            directories: ranks_below(snapshot.keyspace.directories(), directory),
        }
    }

    /// The next visible child. Subtrees and hidden names are skipped with one seek each.
    fn next(&mut self, snapshot: &Snapshot) -> Option<(Path, NodeState<Stored>)> {
        let (keys, directories) = (snapshot.keyspace.keys(), snapshot.keyspace.directories());
        loop {
            let key = self.keys.clone().next().and_then(|rank| keys.nth(rank));
            let directory = self.directories.clone().next();
            let directory = directory.and_then(|rank| directories.nth(rank));
            let (path, found) = match key.filter(|key| directory.is_none_or(|it| key.0 < it.0)) {
                Some((path, row)) => {
                    self.keys.start += 1;
                    (path, NodeRef::Key(row))
                }
                None => {
                    let (path, row) = directory?;
                    self.directories.start += 1;
                    // v3 can write a key with the path of a directory. v2 does not see it.
                    self.keys.start += usize::from(key.is_some_and(|key| key.0 == *path));
                    (path, NodeRef::Directory(row))
                }
            };
            let name = &path[self.name_offset..];
            // A name that starts with `_` is hidden, and one with a slash belongs to a deeper
            // level. `skip` is the position of that byte.
            let skip = match name.first() {
                Some(b'_') => Some(0),
                _ => name.iter().position(|&byte| byte == b'/'),
            };
            let Some(last) = skip.map(|at| self.name_offset + at) else {
                return Some(snapshot.node(path, found));
            };
            // Skip all paths that match up to that byte, by seeking to its successor. In a listing
            // of `/a`, the path `/a/b/c` leads to `/a/b0`.
            let mut end = path[..=last].to_vec();
            end[last] += 1;
            self.keys.start = keys.rank(&*end);
            self.directories.start = directories.rank(&*end);
        }
    }
}

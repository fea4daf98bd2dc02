//! Takes the keys of a v3 range out of the keyspace at once, however many they are.
//!
//! The result equals that of deleting them one by one, so a member may choose either way. That
//! needs a range without permanent directories, which would stay, and without shadowed keys, whose
//! reappearance would take v2 indexes.
//!
//! A directory is at the range's *edge* if its name is in the range and its descendants are not, or
//! the reverse, or if only some of them are. Its name is then a prefix of one of the range's
//! bounds.

use alloc::vec::Vec;

use super::{DirectoryRow, Keyspace, RemovedNode, parent, ranks_below};
use crate::ids::ChangeId;
use crate::protocol::v3::KeyRange;
use crate::protocol::{Path, Value};
use crate::store::btree::Detached;
use crate::store::key::{Key, ranks};
use crate::store::row::{Row, RowKey};
use crate::store::tracker::ChangeTracker;

/// The keys and directories that a range delete has detached.
#[derive(Clone, Debug)]
pub(in crate::store) struct DetachedRange {
    paths: Detached<Value, Key>,
    others: Detached<Value, Key>,
    directories: Vec<Detached<Value, DirectoryRow>>,
    /// The edge directories that have stayed, each with the change that created it. They still
    /// count their detached children.
    kept: Vec<(Value, ChangeId)>,
}

impl DetachedRange {
    /// The next node: all directories, and then the keys in order. A key's name need not be a valid
    /// path, so this also returns whether it is one.
    pub(in crate::store) fn next(&mut self) -> Option<(Path, bool, RemovedNode)> {
        // The last keys are the sign that a removal is unfinished: see `Keyspace::has_children`.
        if let Some((name, row)) = self.directories.iter_mut().find_map(Iterator::next) {
            return Some((Path::unchecked(name), true, RemovedNode::Directory(row)));
        }
        let (path, other) = (self.paths.peek(), self.others.peek());
        let is_path = path.is_some_and(|path| other.is_none_or(|other| path < other));
        let (name, key) = match is_path {
            true => self.paths.next()?,
            false => self.others.next()?,
        };
        Some((Path::unchecked(name), is_path, RemovedNode::Key(key)))
    }
}

impl Keyspace {
    /// Detaches the keys of `range` and the directories that they leave empty, unless the range
    /// needs the slow way. Each node must then be passed to [`uncount`](Self::uncount) and
    /// [`untrack_removed`](Self::untrack_removed).
    pub(in crate::store) fn detach_range(
        &mut self,
        tracker: &mut ChangeTracker,
        range: &KeyRange,
    ) -> Option<DetachedRange> {
        let edges = self.edge_directories(range);
        let is_irregular =
            |name: &&Value| range.contains(name) && self.irregular.contains_key(*name);
        if ranks(&self.irregular, range).len() > edges.iter().filter(is_irregular).count()
            || edges.iter().any(|name| self.keys.paths.contains_key(name))
        {
            return None;
        }
        let mut detached = DetachedRange {
            paths: self.keys.paths.detach(ranks(&self.keys.paths, range)),
            others: self.keys.others.detach(ranks(&self.keys.others, range)),
            directories: Vec::new(),
            kept: Vec::new(),
        };
        // Detach the directories between the edges, from the last to the first.
        let mut inside = ranks(&self.directories, range);
        for name in edges.iter().rev().filter(|name| range.contains(name)) {
            let rank = self.directories.rank(name);
            let after = self.directories.detach(rank + 1..inside.end);
            detached.directories.push(after);
            inside.end = rank;
        }
        detached.directories.push(self.directories.detach(inside));
        // A child sorts after its parent, so it is pruned first.
        for name in edges.into_iter().rev() {
            let path = Path::unchecked(name.clone());
            let row = self.directories.get(&name).expect("edges are not detached");
            let is_empty = ranks_below(&self.keys.paths, &path).is_empty()
                && ranks_below(&self.directories, &path).is_empty();
            if !(row.is_transient() && is_empty) {
                detached.kept.push((name, row.changed.created()));
                continue;
            }
            let row = self.directories.remove(&name).map(Row::Directory);
            tracker.change(RowKey::Directory(name), row, None);
            self.uncount_child(tracker, &path);
        }
        Some(detached)
    }

    /// Takes the detached node at `path` out of its parent's count, if the parent has stayed.
    pub(in crate::store) fn uncount(
        &mut self,
        tracker: &mut ChangeTracker,
        detached: &DetachedRange,
        path: &Path,
    ) {
        let mut kept = detached.kept.iter();
        let Some((name, created)) = kept.find(|(name, _)| parent(path) == Some(name)) else {
            return;
        };
        // A later entry may have removed the directory, and another one created it anew.
        let row = self.directories.get(name);
        if row.is_some_and(|row| row.changed.created() == *created) {
            self.uncount_child(tracker, path);
        }
    }

    /// The existing directories that may be at the edge of `range`, in order.
    fn edge_directories(&self, range: &KeyRange) -> Vec<Value> {
        let mut names = alloc::vec![Value::new(b"/")];
        for bound in [&range.key, &range.end] {
            // The descendants of `/a` sort from `/a/` to `/a0`. So a bound can fall between `/a`
            // and the last of them only if its next byte is at most the slash.
            let ends = (2..bound.len()).filter(|&end| bound[end] <= b'/');
            let prefixes = ends.map(|end| &bound[..end]);
            names.extend(prefixes.filter(|it| self.is_directory(it)).map(Value::new));
        }
        names.sort_unstable();
        names.dedup();
        names
    }
}

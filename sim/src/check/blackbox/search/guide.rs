//! Tries the ledger's order before searching.
//!
//! The order is verified operation by operation, so it cannot make an invalid history pass. It
//! avoids an infeasible search when hundreds of writes have unknown outcomes.

use std::collections::BTreeMap;

use quorate_core::store::{Action, Path};

use super::super::intern::{PathId, ROOT};
use super::super::prepare::{Prepared, pin};
use super::super::spec::{Answer, Ask, Content};
use super::Search;
use crate::check::model::Change;
use crate::env::clock::nanos;

/// The changes of the ledger, by partition, in their order.
pub(in super::super) struct Guide<'a> {
    changes: BTreeMap<PathId, Vec<&'a Change>>,
}

impl<'a> Guide<'a> {
    /// Groups the ledger's `changes` by partition.
    pub(in super::super) fn new(prepared: &Prepared, changes: &'a [Change], whole: bool) -> Self {
        let mut parts: BTreeMap<PathId, Vec<&'a Change>> = BTreeMap::new();
        for change in changes {
            let top = if whole {
                Some(ROOT)
            } else {
                prepared.names.top(&change.path)
            };
            // No request or response mentions this partition.
            if let Some(top) = top {
                parts.entry(top).or_default().push(change);
            }
        }
        Self { changes: parts }
    }

    /// The changes in the partition of `top`.
    pub(in super::super) fn of(&self, top: PathId) -> &[&'a Change] {
        self.changes.get(&top).map_or(&[], Vec::as_slice)
    }
}

/// Maps the real paths of unobserved in-order keys to their placeholder IDs.
type Aliases<'a> = BTreeMap<&'a Path, PathId>;

impl Search<'_> {
    /// Whether the order of `changes` explains all responses. On failure, the operations placed so
    /// far stay placed.
    pub(in super::super) fn follow(&mut self, changes: &[&Change]) -> bool {
        let mut aliases = Aliases::new();
        for change in changes {
            let (_, end) = self.settle();
            if self.left == 0 {
                return true;
            }
            if !self.takes_place(change, end, &mut aliases) {
                return false;
            }
        }
        self.settle();
        self.left == 0
    }

    /// Places the operation that made `change`, before `end`.
    fn takes_place<'c>(&mut self, change: &'c Change, end: u64, aliases: &mut Aliases<'c>) -> bool {
        let head = self.head(pin(change.index, false));
        if let Some(head) = head
            && !matches!(self.ops[head].answer, Answer::Gap(..))
        {
            let fits = self.ops[head].invoked <= end && self.fits(head);
            if fits {
                self.take(head);
            }
            return fits;
        }
        if change.action == Action::Expire {
            return self.expires(change, end, aliases);
        }
        // Among identical writes use the earliest, since later changes may need the others.
        let unseen: Vec<usize> = self.open_hidden(end).collect();
        for op in unseen {
            let ask = self.ops[op].ask;
            if !could_make(&ask, change, self.prepared) {
                continue;
            }
            let before = self.marks();
            let fits = match head {
                Some(gap) => self.must_fits((gap, Some(op))),
                None => self.fits(op),
            };
            if fits && self.has_left(&ask, change) {
                head.into_iter().for_each(|gap| self.take(gap));
                self.take(op);
                if let Ask::Append { child, .. } = ask {
                    aliases.insert(&change.path, child);
                }
                return true;
            }
            self.rewind(before);
        }
        false
    }

    fn expires(&mut self, change: &Change, end: u64, aliases: &Aliases<'_>) -> bool {
        let alias = aliases.get(&change.path).copied();
        let Some(path) = alias.or_else(|| self.prepared.names.find(&change.path)) else {
            return false;
        };
        let lease = self.state.node(path).and_then(|node| node.lease);
        let is_over = lease.is_some_and(|lease| lease.earliest <= end);
        if is_over {
            self.state.expire(path);
        }
        is_over
    }

    /// Whether applying `ask` left the same node as `change`.
    fn has_left(&self, ask: &Ask, change: &Change) -> bool {
        let node = self.state.node(ask.path());
        if change.removes() {
            return node.is_none();
        }
        let value = change.node.value.as_ref();
        let value = value.map(|value| self.prepared.names.find_value(value));
        let granted = change.node.lease.map(|lease| nanos(lease.granted));
        node.is_some_and(|node| {
            // A value that is not interned belongs to no client, and matches nothing.
            node.value.map(Some) == value && node.lease.map(|lease| lease.granted) == granted
        })
    }
}

/// Whether `ask` has the path and action of `change`.
fn could_make(ask: &Ask, change: &Change, prepared: &Prepared) -> bool {
    let path = &prepared.names.place(ask.path()).path;
    if ask.action() != Some(change.action) {
        return false;
    }
    match ask {
        Ask::Get { .. } => false,
        Ask::Put { content, .. } => {
            let left = change.node.value.as_ref();
            let is_left = match *content {
                Content::Value(value) => {
                    left.is_none_or(|left| prepared.names.find_value(left) == Some(value))
                }
                Content::Directory | Content::Kept => true,
            };
            is_left && *path == change.path
        }
        Ask::Append { .. } => path.parent() == change.path.parent(),
        Ask::Delete { .. } => *path == change.path,
    }
}

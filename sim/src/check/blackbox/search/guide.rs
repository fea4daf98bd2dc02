//! Tries the order of the ledger before searching for a linearization.
//!
//! The order is verified operation by operation, so it cannot make an invalid history pass. It
//! avoids an infeasible search when hundreds of writes have unknown outcomes.

use std::collections::BTreeMap;

use quorate_core::store::{Action, Path};

use super::super::intern::{PathId, ROOT};
use super::super::prepare::{Prepared, order_key};
use super::super::spec::{Content, Observed, Request};
use super::{Candidate, Search};
use crate::check::model::Change;
use crate::env::clock::nanos;

pub(in super::super) struct Guide<'a> {
    changes: BTreeMap<PathId, Vec<&'a Change>>,
}

impl<'a> Guide<'a> {
    pub(in super::super) fn new(
        prepared: &Prepared,
        changes: &'a [Change],
        single_partition: bool,
    ) -> Self {
        let mut by_partition: BTreeMap<PathId, Vec<&'a Change>> = BTreeMap::new();
        for change in changes {
            let top = if single_partition {
                Some(ROOT)
            } else {
                prepared.interner.find_top(&change.path)
            };
            // A change is skipped if no request or response mentions its partition.
            if let Some(top) = top {
                by_partition.entry(top).or_default().push(change);
            }
        }
        Self {
            changes: by_partition,
        }
    }

    pub(in super::super) fn changes_in(&self, top: PathId) -> &[&'a Change] {
        self.changes.get(&top).map_or(&[], Vec::as_slice)
    }
}

/// The placeholder of each in-order key whose name no client saw, by its real path.
type Placeholders<'a> = BTreeMap<&'a Path, PathId>;

impl Search<'_> {
    /// Whether the order of `changes` explains all responses. It does not rewind on failure.
    pub(in super::super) fn try_order(&mut self, changes: &[&Change]) -> bool {
        let mut placeholders = Placeholders::new();
        for change in changes {
            let (_, invoked_by) = self.place_reads();
            if self.required_left == 0 {
                return true;
            }
            if !self.place_change(change, invoked_by, &mut placeholders) {
                return false;
            }
        }
        self.place_reads();
        self.required_left == 0
    }

    /// Places the operation that made `change`, which real-time order has invoked by `invoked_by`.
    fn place_change<'c>(
        &mut self,
        change: &'c Change,
        invoked_by: u64,
        placeholders: &mut Placeholders<'c>,
    ) -> bool {
        let indexed_op = self.next_ordered(order_key(change.index, false));
        if let Some(indexed_op) = indexed_op
            && !matches!(self.ops[indexed_op].observed, Observed::Gap(..))
        {
            let fits = self.ops[indexed_op].invoked <= invoked_by && self.try_apply(indexed_op);
            if fits {
                self.mark_placed(indexed_op);
            }
            return fits;
        }
        if change.action == Action::Expire {
            return self.place_expiry(change, invoked_by, placeholders);
        }
        // Among identical writes use the earliest, since later changes may need the others.
        let unacknowledged: Vec<usize> = self.placeable(&self.unindexed, invoked_by).collect();
        for op in unacknowledged {
            let request = self.ops[op].request;
            if !could_cause(&request, change, self.prepared) {
                continue;
            }
            let before = self.savepoint();
            let fits = match indexed_op {
                Some(gap) => self.try_candidate(Candidate {
                    op: gap,
                    filler: Some(op),
                }),
                None => self.try_apply(op),
            };
            if fits && self.produced_node(&request, change) {
                if let Some(gap) = indexed_op {
                    self.mark_placed(gap);
                }
                self.mark_placed(op);
                if let Request::Append { child, .. } = request {
                    placeholders.insert(&change.path, child);
                }
                return true;
            }
            self.rewind(before);
        }
        false
    }

    fn place_expiry(
        &mut self,
        change: &Change,
        invoked_by: u64,
        placeholders: &Placeholders<'_>,
    ) -> bool {
        let placeholder = placeholders.get(&change.path).copied();
        let Some(path) = placeholder.or_else(|| self.prepared.interner.find(&change.path)) else {
            return false;
        };
        let lease = self.state.node(path).and_then(|node| node.lease);
        let is_due = lease.is_some_and(|lease| lease.earliest <= invoked_by);
        if is_due {
            self.state.expire(path);
        }
        is_due
    }

    fn produced_node(&self, request: &Request, change: &Change) -> bool {
        let node = self.state.node(request.path());
        if change.removes() {
            return node.is_none();
        }
        let value = change.node.value.as_ref();
        let value = value.map(|value| self.prepared.interner.find_value(value));
        let granted = change.node.lease.map(|lease| nanos(lease.granted));
        node.is_some_and(|node| {
            // A value that is not interned belongs to no client, and matches nothing.
            node.value.map(Some) == value && node.lease.map(|lease| lease.granted) == granted
        })
    }
}

fn could_cause(request: &Request, change: &Change, prepared: &Prepared) -> bool {
    let path = &prepared.interner.info(request.path()).path;
    if request.action() != Some(change.action) {
        return false;
    }
    match request {
        Request::Get { .. } => false,
        Request::Put { content, .. } => {
            let written = change.node.value.as_ref();
            let has_value = match *content {
                Content::Value(value) => written
                    .is_none_or(|written| prepared.interner.find_value(written) == Some(value)),
                Content::Directory | Content::Kept => true,
            };
            has_value && *path == change.path
        }
        Request::Append { .. } => path.parent() == change.path.parent(),
        Request::Delete { .. } => *path == change.path,
    }
}

//! Deferred bookkeeping, which keeps a large removal from blocking the entries after it.
//!
//! Removing a directory or a large v3 range detaches its nodes in O(log n), which is all that later
//! requests can observe. Each removed node also needs a history record, a tombstone and a hash
//! update. That work is queued here, and the history updates of later entries queue behind it to
//! keep their order.
//!
//! No response depends on history, tombstones or the hash, and the state after the backlog has
//! drained does not depend on how the work was divided. Watches and checkpoints wait for it.
//!
//! Entries can queue work faster than it is done, so the backlog paces them: see
//! [`Store::is_outpacing_history`].

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::sync::Arc;
use core::num::NonZeroUsize;
use core::ops::Range;

use super::Store;
use super::event::{Action, Audience, Event};
use super::history::EventLocation;
use super::keyspace::{Descendants, DetachedRange, RemovedNode};
use super::record::Record;
use super::tag::{RevisionTag, Visibility};
use super::v3::SharedLeases;
use crate::ids::{ChangeId, Index, V2Index, V3Revision};
use crate::protocol::{Path, Settings};
use crate::time::ClusterTime;
use crate::work;

/// The backlog's budget per step counts units: one per record, plus one per this many bytes hashed.
pub(super) const BYTES_PER_UNIT: usize = 2048;

/// For each unit of work that an entry adds to a backlog, this many units must be done. A factor of
/// two would not shrink the backlog, because a value is hashed when it is written and again when it
/// is removed.
const PACE: usize = 3;

#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    tasks: VecDeque<Task>,
    /// While there are tasks: the v2 index through which history is complete.
    pub(super) recorded: V2Index,
    /// The same point as a v3 revision.
    pub(super) recorded_v3: V3Revision,
    /// Units of work per step; `None` finishes every entry at once.
    pub(super) units_per_step: Option<NonZeroUsize>,
    /// The units of work that are owed for entries applied while there was a backlog. The next
    /// entry waits while this exceeds one step.
    debt: usize,
    pub(super) nodes_before: usize,
}

#[derive(Clone, Debug)]
pub(super) enum Task {
    Event(Record),
    /// Add a record to history for every node below a removed directory.
    Records {
        nodes: Box<Descendants>,
        next: ChangeId,
        at: ClusterTime,
        action: Action,
        v3_revision: Option<V3Revision>,
    },
    /// Add the event of every key that a range delete has detached.
    Range(Box<RangeRemoval>),
    /// Enforce the history limits as of the end of an entry.
    EndOfEntry {
        settings: Arc<Settings>,
        clock: ClusterTime,
        /// The v2 index before the entry and after it. `v3_revisions` is the same for v3.
        v2_indexes: Range<V2Index>,
        v3_revisions: Range<i64>,
        index: Index,
    },
}

#[derive(Clone, Debug)]
pub(super) struct RangeRemoval {
    pub(super) nodes: DetachedRange,
    /// The v3 leases at the time of the delete, which the events show as TTLs.
    pub(super) leases: SharedLeases,
    pub(super) next: V2Index,
    pub(super) at: ClusterTime,
    pub(super) revision: V3Revision,
}

impl Store {
    /// Lets large removals leave a backlog, which the caller drains with
    /// [`work_off_backlog`](Self::work_off_backlog) in steps of about `step` nodes.
    pub fn defer_removals(&mut self, step: Option<NonZeroUsize>) {
        self.backlog.units_per_step = step;
    }

    /// Whether history lags behind the keys. Until it has caught up, [`hash`](Self::hash) and
    /// [`encode`](Self::encode) do not describe any applied index.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        !self.backlog.tasks.is_empty() || self.is_mid_entry()
    }

    /// Whether the next entry must wait until more of the backlog is recorded.
    ///
    /// This keeps the backlog bounded and makes it end, however fast clients write. Each entry adds
    /// to `debt` for its events, and in advance for the later removal of the nodes that it creates.
    /// A removal's debt therefore does not depend on its size, and the entries after it are slowed
    /// down but never stopped.
    pub(crate) fn is_outpacing_history(&self) -> bool {
        let units_per_step = self.backlog.units_per_step;
        units_per_step.is_some_and(|units| self.backlog.debt > units.get())
    }

    pub(super) fn node_count(&self) -> usize {
        self.keyspace.key_count() + self.keyspace.directories().len()
    }

    /// Does one step of deferred work. Calls `recorded` whenever an entry's events have become
    /// visible in history, since the next entry may already discard them.
    pub fn work_off_backlog(&mut self, mut recorded: impl FnMut(&Self)) {
        let mut budget = self
            .backlog
            .units_per_step
            .map_or(usize::MAX, NonZeroUsize::get);
        while self.record_entry(&mut budget) {
            recorded(self);
        }
    }

    /// Does all deferred work now. A [partly applied](Self::is_mid_entry) entry stays so.
    pub fn finish_backlog(&mut self) {
        while !self.backlog.tasks.is_empty() {
            self.work_off_backlog(|_| {});
        }
    }

    /// The v2 index through which history is complete, and watches can be served.
    #[must_use]
    pub fn recorded_revision(&self) -> V2Index {
        match self.has_backlog() {
            true => self.backlog.recorded,
            false => self.v2_index,
        }
    }

    pub(super) fn recorded_v3_revision(&self) -> V3Revision {
        match self.has_backlog() {
            true => self.backlog.recorded_v3,
            false => self.v3.revision,
        }
    }

    pub(super) fn locate(&self, index: V2Index) -> Option<EventLocation<'_>> {
        Some(self.recorded_part(self.history.locate(index)?))
    }

    pub(super) fn locate_v3(&self, revision: V3Revision) -> EventLocation<'_> {
        self.recorded_part(self.history.locate_v3(revision))
    }

    /// Leaves out the records of a partly recorded entry.
    fn recorded_part<'a>(&self, location: EventLocation<'a>) -> EventLocation<'a> {
        match location {
            EventLocation::Hot(records) if self.has_backlog() => {
                let end =
                    records.partition_point(|record| record.id().revision <= self.backlog.recorded);
                EventLocation::Hot(&records[..end])
            }
            EventLocation::Hot(_) | EventLocation::Cold(_) => location,
        }
    }

    pub(super) fn record(&mut self, event: Record) {
        self.work
            .add(record_work(&event) + work::of_parents(event.path()));
        if self.has_backlog() {
            self.backlog.debt += PACE * units(&event);
            self.defer(Task::Event(event));
        } else {
            self.record_now(event);
        }
    }

    pub(super) fn defer(&mut self, task: Task) {
        self.backlog.tasks.push_back(task);
    }

    /// Queues the end of the current entry's history, and does a first part of the queued work.
    pub(super) fn record_end_of_entry(&mut self) {
        let created = self.node_count().saturating_sub(self.backlog.nodes_before);
        self.backlog.debt += PACE * (1 + created);
        self.defer(Task::EndOfEntry {
            settings: self.settings.clone(),
            clock: self.clock,
            v2_indexes: self.v2_index_before..self.v2_index,
            v3_revisions: self.v3.before..self.v3.revision,
            index: self.applied.index,
        });
        match self.backlog.units_per_step {
            Some(step) => {
                self.record_entry(&mut step.get().min(self.thresholds.inline_history_units));
            }
            None => self.finish_backlog(),
        }
    }

    /// Works on the oldest unfinished entry. Returns whether it was finished within `budget`.
    fn record_entry(&mut self, budget: &mut usize) -> bool {
        let before = *budget;
        let is_finished = self.record_tasks(budget);
        self.backlog.debt = if self.backlog.tasks.is_empty() {
            0
        } else {
            self.backlog.debt.saturating_sub(before - *budget)
        };
        is_finished
    }

    /// Runs tasks until the end of an entry or of the budget. Returns whether it was the former.
    fn record_tasks(&mut self, budget: &mut usize) -> bool {
        while *budget > 0
            && let Some(mut task) = self.backlog.tasks.pop_front()
        {
            let event = match task {
                Task::Event(event) => event,
                Task::Records {
                    ref mut nodes,
                    ref mut next,
                    at,
                    action,
                    v3_revision,
                } => {
                    let Some((path, taken)) = nodes.next() else {
                        continue;
                    };
                    // A v3 lease may have changed since the removal, so a record omits its TTL.
                    let node = self.leases.table().state(taken.node_ref());
                    let audience = v3_revision.map_or(Audience::Records, |revision| {
                        Audience::Versioned(RevisionTag::removal(
                            Visibility::Records,
                            revision,
                            taken.node_ref().meta(),
                        ))
                    });
                    self.release(&node);
                    self.keyspace
                        .untrack_removed(&mut self.tracker, &path, taken);
                    let id = advance(next, 1);
                    let event = Event::removal(id, at, action, audience, path, node);
                    self.backlog.tasks.push_front(task);
                    event.into()
                }
                Task::Range(ref mut removal) => {
                    let Some(node) = removal.nodes.next() else {
                        continue;
                    };
                    let record = self.remove_detached(removal, node);
                    self.backlog.tasks.push_front(task);
                    let Some(record) = record else {
                        *budget -= 1;
                        continue;
                    };
                    record
                }
                Task::EndOfEntry {
                    settings,
                    clock,
                    v2_indexes,
                    v3_revisions,
                    index,
                } => {
                    self.backlog.recorded_v3 = v3_revisions.end;
                    let (tracker, v2_index) = (&mut self.tracker, v2_indexes.end);
                    self.history.enforce_limits(
                        tracker,
                        &settings,
                        clock,
                        v2_indexes,
                        v3_revisions,
                        index,
                    );
                    // A tombstone is kept only while its deletion is in history.
                    let next = ChangeId::first_of(v2_index.next());
                    let floor = self.history.first_row().unwrap_or(next);
                    *budget = budget.saturating_sub(1 + self.tombstones.retire(tracker, floor));
                    self.backlog.recorded = v2_index;
                    return true;
                }
            };
            *budget = budget.saturating_sub(units(&event));
            self.record_now(event);
        }
        false
    }

    /// Finishes the removal of one node of a range, and returns its record if it is a key.
    fn remove_detached(
        &mut self,
        removal: &mut RangeRemoval,
        (path, is_path, taken): (Path, bool, RemovedNode),
    ) -> Option<Record> {
        let (mut node, meta) = (
            self.leases.table().state(taken.node_ref()),
            taken.node_ref().meta(),
        );
        self.work.add(work::ROW);
        if is_path {
            (self.keyspace).uncount(&mut self.tracker, &removal.nodes, &path);
        }
        (self.keyspace).untrack_removed(&mut self.tracker, &path, taken);
        if let Some(lease) = removal.leases.get(meta?.lease) {
            node.lease = Some(lease.to_v2());
        }
        self.release(&node);
        let id = ChangeId::first_of(removal.next);
        removal.next = removal.next.next();
        let tag = RevisionTag::removal(Visibility::of(is_path), removal.revision, meta);
        let audience = Audience::Versioned(tag);
        Some(Event::removal(id, removal.at, Action::Delete, audience, path, node).into())
    }

    fn record_now(&mut self, event: Record) {
        self.work.add(record_work(&event));
        self.tombstones.update(&mut self.tracker, &event);
        self.history.push(&mut self.tracker, event);
        self.history.end_part(self.thresholds.matched_rows_max);
    }
}

fn units(event: &Record) -> usize {
    1 + event.resident_bytes() / BYTES_PER_UNIT
}

/// The cost of recording `event` in the finer units of `work`, which meter the whole step.
fn record_work(event: &Record) -> u64 {
    work::ROW + work::of_bytes(event.path().len() + event.resident_bytes())
}

/// Reserves `count` change IDs starting at `next`, and returns the first.
pub(super) fn advance(next: &mut ChangeId, count: usize) -> ChangeId {
    let first = *next;
    let sub = u32::try_from(u64::from(first.sub) + count as u64);
    next.sub = sub.expect("one entry removes fewer than 2^32 nodes");
    first
}

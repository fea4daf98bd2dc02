//! Checks that v3 watches deliver whole revisions in order (A4), report progress only after all
//! earlier events (A5), end only for a valid reason (A6), and catch up (A7).
//!
//! A member may send a batch while a watch's credit is positive, so the credit can become negative.

use std::collections::BTreeMap;

use quorate_core::store::v3::{Notification, Watch, WatchEvent, WatchUpdate};
use quorate_core::{EndReason, Replica, WatchId};

use crate::check::limits::queues;
use crate::check::model::{KeyEvent, Mvcc};
use crate::check::{Checks, Verdict, ensure};
use crate::marks::Mark;

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Watches {
    open: BTreeMap<WatchId, Cursor>,
    /// The streams that await progress, each with the member's revision at the last request.
    requested: BTreeMap<u64, i64>,
}

#[derive(Clone, Debug, Default)]
struct Cursor {
    stream: u64,
    filter: Watch,
    opened_at: i64,
    other_watches: usize,
    starts_compacted: bool,
    is_created: bool,
    omits_previous: bool,
    /// The first revision that neither an event nor a progress notification has covered.
    next: i64,
    /// No event through this revision is undelivered. It can be ahead of `next`.
    checked: i64,
    credit: i64,
    /// Credit that the driver took back at the revision `reclaimed_at`. It still covers the events
    /// through that revision, which may already have been queued.
    reclaimed: i64,
    reclaimed_at: i64,
    /// Whether the member installed a snapshot while the watch was open. Used only for coverage.
    crossed_snapshot: bool,
    /// Whether a history file was unreadable (fault D10) while the watch was open.
    may_lose_history: bool,
}

impl Cursor {
    /// A4: a batch holds exactly the events through `revision` that were not yet delivered.
    fn deliver(
        &mut self,
        node_index: usize,
        events: &[KeyEvent],
        revision: i64,
        model: &Mvcc,
    ) -> Verdict {
        let is_next = self.is_created && (self.next..=model.revision).contains(&revision);
        ensure(is_next, "A4", &[node_index], || {
            format!("{self:?} receives events through the wrong revision {revision}")
        })?;
        self.compare(node_index, events, revision, model)?;
        self.advance(node_index, revision)
    }

    /// Reports the first event that differs from the model's.
    fn compare(
        &self,
        node_index: usize,
        events: &[KeyEvent],
        revision: i64,
        model: &Mvcc,
    ) -> Verdict {
        let is_same = |one: &KeyEvent, other: &KeyEvent| match self.omits_previous {
            true => (one.is_delete, &one.kv) == (other.is_delete, &other.kv),
            false => one == other,
        };
        let mut model_events = model.events(&self.filter, self.next, revision);
        for position in 0..=events.len() {
            let (received, expected) = (events.get(position), model_events.next());
            let is_right = match (received, expected) {
                (Some(received), Some(expected)) => is_same(received, expected),
                (received, expected) => received.is_none() && expected.is_none(),
            };
            ensure(is_right, "A4", &[node_index], || {
                let (keys, first) = (&self.filter.keys, self.next);
                format!(
                    "a watch of {keys:?} gets the revisions {first} to {revision}, but its event \
                     {position} is {received:?} instead of {expected:?}"
                )
            })?;
        }
        Ok(())
    }

    /// A5: all events through `revision` were delivered, and none after it.
    fn report_progress(&mut self, node_index: usize, revision: i64, model: &Mvcc) -> Verdict {
        let missed = model.events(&self.filter, self.next, revision).next();
        let is_next = self.is_created && (self.next - 1..=model.revision).contains(&revision);
        ensure(is_next && missed.is_none(), "A5", &[node_index], || {
            format!("{self:?} receives progress {revision}; the first missing event is {missed:?}")
        })?;
        self.advance(node_index, revision)
    }

    fn advance(&mut self, node_index: usize, revision: i64) -> Verdict {
        self.next = revision + 1;
        ensure(!self.starts_compacted, "A6", &[node_index], || {
            format!("{self:?} starts at a compacted revision but was not canceled")
        })
    }
}

impl Watches {
    pub(in crate::check) fn add_credit(&mut self, watch: WatchId, bytes: u32) {
        if let Some(cursor) = self.open.get_mut(&watch) {
            cursor.credit += i64::from(bytes);
        }
    }

    pub(in crate::check) fn reclaim_credit(&mut self, watch: WatchId, bytes: u32, revision: i64) {
        if let Some(cursor) = self.open.get_mut(&watch) {
            cursor.credit -= i64::from(bytes);
            cursor.reclaimed += i64::from(bytes);
            cursor.reclaimed_at = revision;
        }
    }

    pub(in crate::check) fn omit_previous(&mut self, watch: WatchId) {
        if let Some(cursor) = self.open.get_mut(&watch) {
            cursor.omits_previous = true;
        }
    }

    pub(in crate::check) fn close(&mut self, watch: WatchId) {
        self.open.remove(&watch);
    }

    pub(in crate::check) fn close_stream(&mut self, stream: u64) {
        self.open.retain(|_, cursor| cursor.stream != stream);
        self.requested.remove(&stream);
    }

    pub(super) fn snapshot_installed(&mut self) {
        self.open
            .values_mut()
            .for_each(|cursor| cursor.crossed_snapshot = true);
    }

    /// A7: an idle member at `revision` has sent all events and progress for which it has credit.
    pub(super) fn check_idle(&mut self, node_index: usize, revision: i64, model: &Mvcc) -> Verdict {
        for cursor in self
            .open
            .values_mut()
            .filter(|it| it.credit > 0 && it.checked < revision)
        {
            let first = cursor.next.max(cursor.checked + 1);
            let missed = model.events(&cursor.filter, first, revision).next();
            let is_caught_up = missed.is_none() && cursor.is_created;
            ensure(is_caught_up, "A7", &[node_index], || {
                format!("n{node_index} is idle, but {cursor:?} lacks {missed:?}")
            })?;
            cursor.checked = revision;
        }
        // A progress request may wait only for a watch without credit, or from a future revision.
        for &stream in self.requested.keys() {
            let mut cursors = self.open.values().filter(|it| it.stream == stream);
            let is_blocked = cursors.any(|it| it.credit <= 0 || it.next > revision + 1);
            ensure(is_blocked, "A7", &[node_index], || {
                format!("n{node_index} is idle, but has not sent progress to stream {stream}")
            })?;
        }
        Ok(())
    }

    fn stream_progress(
        &mut self,
        node_index: usize,
        stream: u64,
        revision: i64,
        model: &Mvcc,
    ) -> Verdict {
        let requested = self.requested.remove(&stream);
        let is_requested = requested.is_some_and(|at| at <= revision);
        ensure(is_requested, "A5", &[node_index], || {
            format!("stream {stream} receives progress {revision} for a request at {requested:?}")
        })?;
        let mut cursors = self.open.values_mut().filter(|it| it.stream == stream);
        cursors.try_for_each(|cursor| cursor.report_progress(node_index, revision, model))
    }
}

impl Checks {
    pub(crate) fn on_v3_watch_open(
        &mut self,
        node_index: usize,
        stream: u64,
        watch: WatchId,
        filter: &Watch,
        credit: u32,
        replica: &Replica,
    ) {
        let store = replica.store();
        let next = match filter.start_revision {
            0 => store.v3_revision() + 1,
            start => start,
        };
        let cursor = Cursor {
            stream,
            filter: filter.clone(),
            opened_at: store.v3_revision(),
            other_watches: replica.watches().len(),
            starts_compacted: next < self.model.v3.floor(store.applied().index),
            next,
            credit: credit.into(),
            ..Cursor::default()
        };
        self.records[node_index]
            .v3
            .watches
            .open
            .insert(watch, cursor);
    }

    pub(crate) fn on_v3_progress_request(&mut self, node_index: usize, stream: u64, revision: i64) {
        self.records[node_index]
            .v3
            .watches
            .requested
            .insert(stream, revision);
    }

    pub(crate) fn on_history_unreadable(&mut self, node_index: usize) {
        self.streams.on_history_unreadable(node_index);
        let cursors = self.records[node_index].v3.watches.open.values_mut();
        cursors.for_each(|cursor| cursor.may_lose_history = true);
    }

    /// Checks an update to a v3 watch or stream (A4 to A6), and its credit (W11).
    pub(crate) fn check_v3_update(
        &mut self,
        node_index: usize,
        notification: &Notification,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let Notification {
            stream,
            watch,
            update,
            ..
        } = notification;
        let (member, model) = (&mut self.records[node_index].v3, &mut self.model);
        let watches = &mut member.watches;
        if let (None, &WatchUpdate::Progress { revision }) = (watch, update) {
            return watches.stream_progress(node_index, *stream, revision, &model.v3);
        }
        let watch = watch.expect("only progress concerns a whole stream");
        // Updates may have been queued before the client closed the watch.
        let Some(cursor) = watches.open.get_mut(&watch) else {
            return Ok(());
        };
        // Updates that keep the watch open return from their arms.
        let may_end = match *update {
            WatchUpdate::Created { revision } => {
                let is_first = !std::mem::replace(&mut cursor.is_created, true);
                let is_valid = is_first && revision == cursor.opened_at;
                return ensure(is_valid, "A4", &[node_index], || {
                    format!("{cursor:?} is created twice, or at the wrong revision {revision}")
                });
            }
            WatchUpdate::Events(ref batch) => {
                if batch.revision() > cursor.reclaimed_at {
                    cursor.reclaimed = 0;
                }
                let has_credit = cursor.credit + cursor.reclaimed > 0;
                ensure(has_credit, "W11", &[node_index], || {
                    format!("{cursor:?} receives events without credit")
                })?;
                cursor.credit -= i64::from(batch.credit());
                let convert = |event: WatchEvent| KeyEvent {
                    is_delete: event.is_delete,
                    kv: event.kv,
                    prev_kv: event.prev_kv,
                };
                let events: Vec<_> = batch.events().map(convert).collect();
                let has_multi_key_revision = events
                    .windows(2)
                    .any(|it| it[0].kv.mod_revision == it[1].kv.mod_revision);
                let is_from_v2 = events
                    .iter()
                    .any(|it| model.v2_revisions.contains(&it.kv.mod_revision));
                let delays_progress = watches
                    .requested
                    .get(stream)
                    .is_some_and(|&at| batch.revision() <= at);
                let marks = &mut model.marks;
                marks.add_if(has_multi_key_revision, Mark::LargeRevision);
                marks.add_if(is_from_v2, Mark::WatchSeesV2);
                marks.add_if(delays_progress, Mark::ProgressDelayed);
                marks.add_if(cursor.crossed_snapshot, Mark::V3WatchAcrossSnapshot);
                return cursor.deliver(node_index, &events, batch.revision(), &model.v3);
            }
            WatchUpdate::Progress { revision } => {
                return cursor.report_progress(node_index, revision, &model.v3);
            }
            WatchUpdate::Compacted { compact_revision } => {
                model.marks.add(Mark::WatchCompacted);
                // The watch must really need a revision that the member no longer has.
                let needed = cursor.next.max(cursor.checked + 1);
                cursor.is_created && needed < compact_revision && compact_revision <= member.floor
            }
            WatchUpdate::Ended(EndReason::Busy) => {
                queues::check_busy_refusal(
                    node_index,
                    "watches",
                    cursor.other_watches,
                    self.config.watches_max,
                )?;
                !cursor.is_created
            }
            WatchUpdate::Ended(EndReason::HistoryLost) => cursor.may_lose_history,
            WatchUpdate::Ended(EndReason::Stopping) => true,
            WatchUpdate::Ended(EndReason::Cleared { .. }) => false,
        };
        let cursor = watches.open.remove(&watch);
        ensure(may_end, "A6", &[node_index], || {
            format!(
                "{cursor:?} ends with {update:?}; the floor is {}",
                member.floor
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::store::v3::KeyRange;

    use super::*;
    use crate::check::testing::id_of;

    /// Revision 2 writes `a` and `b`, revision 3 writes `z`, and the watch covers `[a, c)`.
    fn fixture() -> (Mvcc, Cursor) {
        let mut model = Mvcc::default();
        model.revision = 1;
        for keys in [&["a", "b"][..], &["z"]] {
            model.begin();
            keys.iter()
                .for_each(|&key| model.put(&key.into(), "v".into(), 0));
        }
        let filter = Watch {
            keys: KeyRange::new(b"a", b"c"),
            ..Watch::default()
        };
        (
            model,
            Cursor {
                filter,
                is_created: true,
                next: 2,
                credit: 1,
                ..Cursor::default()
            },
        )
    }

    #[test]
    fn a4_a5_revisions_arrive_whole_and_once_and_before_progress() {
        let (model, mut cursor) = fixture();
        let events: Vec<_> = model.events(&cursor.filter, 1, 3).cloned().collect();
        assert_eq!(cursor.report_progress(0, 1, &model), Ok(()));
        assert_eq!(id_of(&cursor.report_progress(0, 2, &model)), "A5");
        assert_eq!(id_of(&cursor.deliver(0, &events[..1], 2, &model)), "A4");
        assert_eq!(cursor.deliver(0, &events, 2, &model), Ok(()));
        assert_eq!(id_of(&cursor.deliver(0, &events, 2, &model)), "A4");
        assert_eq!(id_of(&cursor.report_progress(0, 4, &model)), "A5");
        assert_eq!(cursor.report_progress(0, 3, &model), Ok(()));
    }

    #[test]
    fn a6_a7_compacted_watches_end_and_others_catch_up() {
        let (model, cursor) = fixture();
        let mut compacted = Cursor {
            starts_compacted: true,
            ..cursor.clone()
        };
        assert_eq!(id_of(&compacted.report_progress(0, 1, &model)), "A6");
        let mut watches = Watches::default();
        watches.open.insert(
            WatchId(1),
            Cursor {
                credit: 0,
                ..cursor
            },
        );
        watches.requested.insert(0, 3);
        assert_eq!(watches.check_idle(0, 3, &model), Ok(()));
        watches.add_credit(WatchId(1), 1);
        assert_eq!(id_of(&watches.check_idle(0, 3, &model)), "A7");
        watches.close(WatchId(1));
        let result = watches.check_idle(0, 3, &model);
        assert_eq!(id_of(&result), "A7", "progress is due");
    }
}

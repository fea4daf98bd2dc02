//! Checks that v2 watches neither skip nor repeat events (W1 to W13), and make progress (V6). The
//! manual does not list these:
//!
//! * **W2.** Only committed events are delivered.
//! * **W7.** A watch on a future index gets no earlier event.
//! * **W8.** Replay and live delivery use the same filter.
//! * **W9.** Event contents match the model.
//! * **W12.** A long poll returns the first match.
//! * **W13.** Progress notifications never overtake events.
//!
//! A watch first *replays* events from history, and is *live* once it has caught up. A gap or
//! repeat is W1 in general, W3 at the switch to live delivery, and W10 after a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::store::{Event, Filter};
use quorate_core::{EndReason, V2Index, WatchId};

use crate::check::hooks::rule::{Idle, Rules, Step};
use crate::check::model::{Change, Model};
use crate::check::{Checks, Verdict, Violation, ensure, to_usize};

pub(in crate::check) const RULES: Rules = Rules {
    step: &[track_snapshots],
    idle: &[history_is_requested],
    ..Rules::NONE
};

/// A *stream* is a client's subscription, which may be resumed at another node (W5).
#[derive(Clone, Debug, Default)]
pub(crate) struct Streams {
    open: BTreeMap<u64, Stream>,
    watches: BTreeMap<WatchId, Watch>,
    crossed_snapshot: BTreeSet<WatchId>,
    /// Watches of a member that could not read some of its history.
    may_lose_history: BTreeSet<WatchId>,
    /// The resume index of each stream's last watch that ended for lost history.
    lost_at: BTreeMap<u64, u64>,
}

#[derive(Clone, Debug)]
struct Stream {
    filter: Filter,
    requested: Option<u64>,
    /// The first v2 index that may still be delivered, once that is known.
    next: Option<u64>,
    once: bool,
}

#[derive(Clone, Copy, Debug)]
struct Watch {
    id: WatchId,
    stream: u64,
    node_index: usize,
    credit: u64,
    /// Events up to this v2 index, at which credit last arrived, are replayed.
    replay_through: u64,
    /// No event through this index was missing at the last check.
    checked_through: u64,
    other_watches: usize,
}

impl Streams {
    /// Records that a client opens or resumes `stream` as `watch` at `node_index`.
    pub(crate) fn on_open(
        &mut self,
        stream: u64,
        watch: WatchId,
        node_index: usize,
        filter: &Filter,
        since: Option<V2Index>,
        once: bool,
    ) {
        let opened = Watch {
            id: watch,
            stream,
            node_index,
            credit: 0,
            replay_through: 0,
            checked_through: 0,
            other_watches: 0,
        };
        self.watches.insert(watch, opened);
        self.open.entry(stream).or_insert_with(|| Stream {
            filter: filter.clone(),
            requested: since.map(|since| since.0),
            next: since.map(|since| since.0),
            once,
        });
    }

    /// Grants `watch` credit for more `events`. Those after `v2_index` are live.
    pub(crate) fn on_credit(&mut self, watch: WatchId, events: u32, v2_index: V2Index) {
        if let Some(watch) = self.watches.get_mut(&watch) {
            watch.credit += u64::from(events);
            watch.replay_through = v2_index.0;
        }
    }

    /// Records how many `other_watches` were open at the member when `watch` was requested.
    pub(crate) fn set_other_watches(&mut self, watch: WatchId, other_watches: usize) {
        if let Some(watch) = self.watches.get_mut(&watch) {
            watch.other_watches = other_watches;
        }
    }

    /// The node index of the member that serves `watch`, and how many other watches were open there
    /// when it was requested.
    #[must_use]
    pub(crate) fn member_and_load(&self, watch: WatchId) -> Option<(usize, usize)> {
        let watch = self.watches.get(&watch)?;
        Some((watch.node_index, watch.other_watches))
    }

    /// Records the response headers of `watch`, which carry the v2 index at which it began.
    pub(crate) fn on_started(&mut self, watch: WatchId, revision: V2Index) {
        if let Some((_, stream)) = self.find(watch) {
            stream.next.get_or_insert(revision.0 + 1);
        }
    }

    /// Records that `node_index` installed a snapshot.
    pub(crate) fn on_snapshot_installed(&mut self, node_index: usize) {
        self.crossed_snapshot.extend(self.watches_at(node_index));
    }

    /// Records a history read error (D10) at `node_index`. Its watches may then end with lost
    /// history, even after a snapshot.
    pub(crate) fn on_history_unreadable(&mut self, node_index: usize) {
        self.may_lose_history.extend(self.watches_at(node_index));
    }

    /// Checks an event delivered to `watch`. `original` is the event as first applied, if known.
    ///
    /// # Errors
    /// Fails with:
    /// - W1 if an event was skipped or repeated.
    /// - W2 if the event is not committed.
    /// - W3 if replay and live delivery leave a gap or overlap.
    /// - W4 if the event differs from `original`.
    /// - W7 if it precedes the requested index.
    /// - W8 if it does not match the filter.
    /// - W9 if it differs from the model's.
    /// - W10 instead of most of these if a snapshot was installed during the watch.
    /// - W11 if the watch had no credit.
    /// - W12 if a long poll does not get the first match.
    pub(crate) fn on_event(
        &mut self,
        watch: WatchId,
        event: &Event,
        original: Option<&Event>,
        model: &Model,
    ) -> Verdict {
        if let Some(watch) = self.watches.get_mut(&watch) {
            let credit = watch.credit;
            watch.credit = credit.saturating_sub(1);
            ensure(credit > 0, "W11", &[watch.node_index], || {
                format!("{watch:?} receives {event:?} without credit")
            })?;
        }
        let verdict = self.check_event(watch, event, original, model);
        self.attribute_to_snapshot(watch, verdict)
    }

    fn check_event(
        &mut self,
        watch: WatchId,
        event: &Event,
        original: Option<&Event>,
        model: &Model,
    ) -> Verdict {
        let Some((state, stream)) = self.find(watch) else {
            let description = format!("{watch} is not open: {event:?}");
            return Err(Violation::new("W1", &[], description));
        };
        let node_index = state.node_index;
        let index = event.id.index().0;
        let Some(change) = model.change_at(index) else {
            let description = format!("{watch} receives uncommitted {event:?}");
            return Err(Violation::new("W2", &[node_index], description));
        };
        let is_replay = index <= state.replay_through;
        let is_same = original.is_none_or(|original| original == event);
        ensure(!is_replay || is_same, "W4", &[node_index], || {
            format!("{watch} replays {event:?}; the original was {original:?}")
        })?;
        ensure(change.matches(event), "W9", &[node_index], || {
            format!("{watch} receives {event:?}; expected {change:?}")
        })?;
        let filter = &stream.filter;
        let is_match = model.matches_watch(&filter.path, filter.recursive, change);
        ensure(is_match, "W8", &[node_index], || {
            format!("{watch} of {filter:?} receives unrelated {event:?}")
        })?;
        let Some(next) = stream.next else {
            let description = format!("{watch} has not begun: {event:?}");
            return Err(Violation::new("W1", &[node_index], description));
        };
        let requested = stream.requested;
        ensure(Some(index) >= requested, "W7", &[node_index], || {
            format!("{watch} of {filter:?} starts at {requested:?} but receives {index}")
        })?;
        let id = if is_replay && next > state.replay_through {
            "W3"
        } else {
            "W1"
        };
        ensure(index >= next, id, &[node_index], || {
            format!("{watch} of {filter:?} is at {next} but receives {index}")
        })?;
        if let Some(missed) =
            first_missed(model, filter, next.max(state.checked_through + 1), index)
        {
            let id = if stream.once {
                "W12"
            } else if missed.index <= state.replay_through && !is_replay {
                "W3"
            } else {
                "W1"
            };
            return Err(state.gap_violation(id, filter, (next, index), missed));
        }
        stream.next = Some(index + 1);
        Ok(())
    }

    /// Checks a progress notification: the watch is open (W1), has had all matches below
    /// `progress`, and is not ahead of it (W13). Both become W10 if a snapshot was installed during
    /// the watch.
    pub(crate) fn on_progress(
        &mut self,
        watch: WatchId,
        progress: V2Index,
        model: &Model,
    ) -> Verdict {
        let verdict = self.check_progress(watch, progress, model);
        self.attribute_to_snapshot(watch, verdict)
    }

    fn check_progress(&mut self, watch: WatchId, progress: V2Index, model: &Model) -> Verdict {
        let Some((state, Stream { filter, next, .. })) = self.find(watch) else {
            let description = format!("closed {watch} receives progress {progress}");
            return Err(Violation::new("W1", &[], description));
        };
        // The member has already reported the watch as caught up through `checked_through`.
        let from = next.unwrap_or_default().max(state.checked_through + 1);
        ensure(progress.0 >= from, "W13", &[state.node_index], || {
            format!("{watch} is at {from} but receives progress {progress}")
        })?;
        if let Some(missed) = first_missed(model, filter, from, progress.0) {
            return Err(state.gap_violation("W13", filter, (from, progress.0), missed));
        }
        *next = Some(progress.0);
        Ok(())
    }

    /// At `v2_index`, no live watch of `node_index` has missed an event (W3), and each replaying
    /// one with credit can make progress (V6). `is_live` says whether the member regards a watch as
    /// caught up, and `is_replaying` whether any replay is scheduled or waiting for the disk.
    pub(crate) fn check_idle(
        &mut self,
        node_index: usize,
        v2_index: V2Index,
        is_live: impl Fn(WatchId) -> bool,
        is_replaying: bool,
        model: &Model,
    ) -> Verdict {
        let at_member = self
            .watches
            .iter_mut()
            .filter(|(_, state)| state.node_index == node_index);
        for (&watch, state) in at_member {
            if !is_live(watch) {
                let can_progress = is_replaying || state.credit == 0;
                ensure(can_progress, "V6", &[node_index], || {
                    let credit = state.credit;
                    format!("{watch} is stuck with credit for {credit} events")
                })?;
                continue;
            }
            let Some(Stream {
                filter,
                next: Some(next),
                ..
            }) = self.open.get(&state.stream)
            else {
                continue;
            };
            let (from, to) = ((*next).max(state.checked_through + 1), v2_index.0 + 1);
            if let Some(missed) = first_missed(model, filter, from, to) {
                let id = if self.crossed_snapshot.contains(&watch) {
                    "W10"
                } else {
                    "W3"
                };
                return Err(state.gap_violation(id, filter, (from, to), missed));
            }
            state.checked_through = v2_index.0;
        }
        Ok(())
    }

    /// Checks the end of `watch`, with its `reason` and `resume` index.
    ///
    /// # Errors
    /// Fails with:
    /// - W1 if the watch is not open.
    /// - W5 if resuming at `resume` would skip or repeat an event.
    /// - W6 if it is reported as cleared although the history that it needs is retained.
    /// - W11 if it is cleared with the wrong resume index.
    /// - W10 instead if a snapshot was installed during the watch, and also if such a watch ends
    ///   with lost history.
    pub(crate) fn on_end(
        &mut self,
        watch: WatchId,
        reason: EndReason,
        resume: V2Index,
        model: &Model,
    ) -> Verdict {
        if reason == EndReason::HistoryLost && self.crossed_snapshot.contains(&watch) {
            let had_read_error = self.may_lose_history.remove(&watch);
            ensure(had_read_error, "W10", &[], || {
                format!("{watch} is ended for lost history after a snapshot was installed")
            })?;
        }
        if reason == EndReason::HistoryLost
            && let Some(state) = self.watches.get(&watch)
        {
            self.lost_at.insert(state.stream, resume.0);
        }
        let verdict = self.check_end(watch, reason, resume, model);
        let verdict = self.attribute_to_snapshot(watch, verdict);
        self.crossed_snapshot.remove(&watch);
        verdict
    }

    /// Reports any violation as W10 if a snapshot was installed during the watch.
    fn attribute_to_snapshot(&self, watch: WatchId, mut verdict: Verdict) -> Verdict {
        if let Err(violation) = &mut verdict
            && self.crossed_snapshot.contains(&watch)
        {
            violation.id = "W10";
        }
        verdict
    }

    fn check_end(
        &mut self,
        watch: WatchId,
        reason: EndReason,
        resume: V2Index,
        model: &Model,
    ) -> Verdict {
        let Some((state, stream)) = self.find(watch) else {
            let description = format!("{watch} is ended ({reason:?}) and is not open");
            return Err(Violation::new("W1", &[], description));
        };
        let Some(next) = stream.next else {
            // The watch had no start index and never began, so it starts at the resume index.
            stream.next = Some(resume.0);
            self.watches.remove(&watch);
            return Ok(());
        };
        // The member has already reported the watch as caught up through `checked_through`.
        let from = next.max(state.checked_through + 1);
        let mut id = "W5";
        if let EndReason::Cleared { oldest } = reason {
            id = "W11";
            ensure(from < oldest.0, "W6", &[state.node_index], || {
                format!("{watch} at {from} is cleared, but history starts at {oldest}")
            })?;
        }
        ensure(resume.0 >= from, id, &[state.node_index], || {
            format!("{watch} is at {from} but gets resume index {resume}")
        })?;
        if let Some(missed) = first_missed(model, &stream.filter, from, resume.0) {
            let range = (from, resume.0);
            return Err(state.gap_violation(id, &stream.filter, range, missed));
        }
        stream.next = Some(resume.0);
        self.watches.remove(&watch);
        Ok(())
    }

    /// Records that the watch's connection closed. Events already delivered are not lost.
    pub(crate) fn on_disconnect(&mut self, watch: WatchId) {
        self.watches.remove(&watch);
    }

    /// Removes `stream`, which the client abandoned or must restart after it was cleared.
    pub(crate) fn remove_stream(&mut self, stream: u64) {
        self.open.remove(&stream);
        self.watches.retain(|_, state| state.stream != stream);
    }

    /// Returns a watch that has undelivered events, and its member, if there is one. It skips a
    /// watch that retries at the index where its stream found history lost, if `may_fail_again`
    /// holds for its member.
    pub(crate) fn find_lagging(
        &self,
        model: &Model,
        may_fail_again: impl Fn(usize) -> bool,
    ) -> Option<(WatchId, usize)> {
        let is_lagging = |state: &Watch| {
            let Some(Stream {
                filter,
                next: Some(next),
                ..
            }) = self.open.get(&state.stream)
            else {
                return false;
            };
            if self.lost_at.get(&state.stream) == Some(next) && may_fail_again(state.node_index) {
                return false;
            }
            let end = model.revision() + 1;
            first_missed(model, filter, *next, end).is_some()
        };
        let found = self.watches.iter().find(|(_, state)| is_lagging(state));
        found.map(|(&watch, state)| (watch, state.node_index))
    }

    fn watches_at(&self, node_index: usize) -> Vec<WatchId> {
        let watches = self.watches.values();
        let at_member = watches.filter(|it| it.node_index == node_index);
        at_member.map(|it| it.id).collect()
    }

    fn find(&mut self, watch: WatchId) -> Option<(Watch, &mut Stream)> {
        let state = *self.watches.get(&watch)?;
        Some((state, self.open.get_mut(&state.stream)?))
    }
}

/// V6: an idle `node_index` whose watches have `needed` slices is `reading` at least one.
pub(crate) fn check_history_requested(node_index: usize, needed: usize, reading: usize) -> Verdict {
    ensure(needed == 0 || reading > 0, "V6", &[node_index], || {
        format!(
            "watches of n{node_index} wait for {needed} slices of history, and none is being read"
        )
    })
}

/// W6: `node_index` ends `watch` at `resume` for a read error only if it retained that history,
/// from `oldest` on. Evicted history must be reported as cleared.
pub(crate) fn check_history_lost(
    node_index: usize,
    watch: WatchId,
    resume: V2Index,
    oldest: V2Index,
) -> Verdict {
    ensure(resume >= oldest, "W6", &[node_index], || {
        format!("{watch} falsely reports lost history at {resume}; it starts at {oldest}")
    })
}

fn first_missed<'a>(model: &'a Model, filter: &Filter, from: u64, to: u64) -> Option<&'a Change> {
    let first = to_usize(from.max(1) - 1);
    let changes = model.changes().iter().skip(first);
    changes
        .take_while(|change| change.index < to)
        .find(|change| model.matches_watch(&filter.path, filter.recursive, change))
}

impl Watch {
    fn gap_violation(
        self,
        id: &'static str,
        filter: &Filter,
        (from, to): (u64, u64),
        missed: &Change,
    ) -> Violation {
        let watch = self.id;
        let description =
            format!("{watch} of {filter:?} skipped {missed:?} between {from} and {to}");
        Violation::new(id, &[self.node_index], description)
    }
}

fn track_snapshots(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    if step.installed_snapshot {
        checks.streams.on_snapshot_installed(step.node_index);
    }
    Ok(())
}

fn history_is_requested(_: &mut Checks, idle: &Idle<'_>) -> Verdict {
    if idle.replica.watches().has_work() {
        return Ok(());
    }
    check_history_requested(
        idle.node_index,
        idle.replica.queues().slices,
        idle.slices_being_read,
    )
}

#[cfg(test)]
mod tests {
    use quorate_core::ClusterTime;
    use quorate_core::store::{Action, Audience, Path};

    use super::*;
    use crate::check::testing::{command_payload, id_of, node_state, set};

    const WATCH: WatchId = WatchId(1);

    /// `/a` set three times and `/b` once in between.
    fn model() -> Model {
        let mut model = Model::new();
        for name in ["a", "b", "a", "a"] {
            let operation = set(&format!("/{name}"), None);
            model.apply(ClusterTime::ZERO, &command_payload(operation));
        }
        model
    }

    fn event(index: u64, previous: Option<u64>) -> Event {
        let at = |index| node_state(Some("v"), index);
        let name = if index == 2 { b"b" } else { b"a" };
        Event {
            id: at(index).modified,
            at: ClusterTime::ZERO,
            action: Action::Set,
            audience: Audience::Everyone,
            path: Path::root().child(name),
            node: at(index),
            previous: previous.map(at),
        }
    }

    fn streams(since: u64) -> Streams {
        opened(Some(since), false, 0)
    }

    fn opened(since: Option<u64>, once: bool, v2_index: u64) -> Streams {
        let mut streams = Streams::default();
        open(&mut streams, WATCH, since, once, v2_index);
        streams
    }

    const fn cleared(oldest: u64) -> EndReason {
        let oldest = V2Index(oldest);
        EndReason::Cleared { oldest }
    }

    fn filter() -> Filter {
        Filter {
            path: Path::root().child(b"a"),
            recursive: false,
        }
    }

    fn with_credit(since: u64, credit: u32) -> Streams {
        let mut streams = Streams::default();
        streams.on_open(1, WATCH, 0, &filter(), Some(V2Index(since)), false);
        streams.on_credit(WATCH, credit, V2Index(0));
        streams
    }

    fn open(streams: &mut Streams, watch: WatchId, since: Option<u64>, once: bool, v2_index: u64) {
        streams.on_open(1, watch, 0, &filter(), since.map(V2Index), once);
        streams.on_credit(watch, 10, V2Index(v2_index));
    }

    impl Streams {
        fn deliver(&mut self, index: u64, previous: Option<u64>) -> Verdict {
            self.on_event(WATCH, &event(index, previous), None, &model())
        }
    }

    #[test]
    fn w1_v6_every_event_is_delivered_once_and_in_order() {
        let (model, mut streams) = (model(), streams(1));
        assert_eq!(id_of(&streams.deliver(3, Some(1))), "W1");
        for (index, previous) in [(1, None), (3, Some(1)), (4, Some(3))] {
            assert_eq!(streams.find_lagging(&model, |_| false), Some((WATCH, 0)));
            assert_eq!(streams.deliver(index, previous), Ok(()));
            assert_eq!(id_of(&streams.deliver(index, previous)), "W1");
        }
        assert_eq!(streams.find_lagging(&model, |_| false), None);
        streams.remove_stream(1);
        assert_eq!(id_of(&streams.deliver(4, Some(3))), "W1", "it is not open");
    }

    #[test]
    fn w2_only_committed_events_are_delivered() {
        let mut streams = streams(1);
        assert_eq!(id_of(&streams.deliver(5, Some(4))), "W2");
        assert_eq!(streams.deliver(1, None), Ok(()));
    }

    #[test]
    fn w3_replay_continues_into_live_events_without_a_gap() {
        // The store was at index 3 when the watch from 1 began.
        let fixture = || opened(Some(1), false, 3);
        let mut complete = fixture();
        for (index, previous) in [(1, None), (3, Some(1)), (4, Some(3))] {
            assert_eq!(complete.deliver(index, previous), Ok(()));
        }
        let result = complete.deliver(3, Some(1));
        assert_eq!(id_of(&result), "W3", "a replayed event is repeated");
        let mut skipping = fixture();
        assert_eq!(skipping.deliver(1, None), Ok(()));
        assert_eq!(id_of(&skipping.deliver(4, Some(3))), "W3");
        let model = model();
        let live =
            |streams: &mut Streams| streams.check_idle(0, V2Index(4), |_| true, true, &model);
        let result = live(&mut skipping);
        assert_eq!(id_of(&result), "W3", "a live watch has missed index 3");
        let result = skipping.check_idle(0, V2Index(4), |_| false, true, &model);
        assert_eq!(result, Ok(()));
        assert_eq!(live(&mut complete), Ok(()));
    }

    #[test]
    fn w4_a_replayed_event_equals_the_original() {
        let original = event(1, None);
        let mut altered = original.clone();
        altered.at = ClusterTime(7);
        let verdict = |v2_index, event: &Event| {
            let mut streams = opened(Some(1), false, v2_index);
            streams.on_event(WATCH, event, Some(&original), &model())
        };
        assert_eq!(verdict(4, &original), Ok(()));
        assert_eq!(id_of(&verdict(4, &altered)), "W4");
    }

    #[test]
    fn w1_a_watch_ends_only_once() {
        let (model, mut streams) = (model(), streams(2));
        let mut end = || streams.on_end(WATCH, EndReason::Stopping, V2Index(2), &model);
        assert_eq!(end(), Ok(()));
        assert_eq!(id_of(&end()), "W1");
    }

    #[test]
    fn w5_a_resumed_watch_neither_skips_nor_repeats() {
        let resumed_watch = WatchId(2);
        let resumed = |since| {
            let (model, mut streams) = (model(), streams(1));
            assert_eq!(streams.deliver(1, None), Ok(()));
            let end = streams.on_end(WATCH, EndReason::Stopping, V2Index(2), &model);
            assert_eq!(end, Ok(()));
            open(&mut streams, resumed_watch, Some(2), false, 0);
            streams.on_event(resumed_watch, &event(since, Some(since - 1)), None, &model)
        };
        assert_eq!(id_of(&resumed(4)), "W1");
        let model = model();
        let end = |resume| streams(2).on_end(WATCH, EndReason::Stopping, V2Index(resume), &model);
        assert_eq!(end(3), Ok(()));
        assert_eq!(id_of(&end(4)), "W5", "index 3 would be skipped");
        assert_eq!(id_of(&end(1)), "W5", "index 1 would be repeated");
    }

    #[test]
    fn w6_w11_a_cleared_watch_needed_evicted_history() {
        let model = model();
        let end =
            |oldest, resume| streams(2).on_end(WATCH, cleared(oldest), V2Index(resume), &model);
        assert_eq!(end(3, 3), Ok(()));
        assert_eq!(end(3, 2), Ok(()));
        assert_eq!(id_of(&end(2, 2)), "W6");
        assert_eq!(id_of(&end(5, 5)), "W11", "the watch is only at 2");
        assert_eq!(id_of(&end(3, 1)), "W11", "the watch is already at 2");
    }

    /// A watch from 4 that is known to be caught up through 6.
    fn caught_up() -> (Model, Streams) {
        let (model, mut streams) = (model(), streams(4));
        assert_eq!(streams.deliver(4, Some(3)), Ok(()));
        let seen = streams.check_idle(0, V2Index(6), |_| true, true, &model);
        assert_eq!(seen, Ok(()));
        (model, streams)
    }

    #[test]
    fn w5_w6_w11_an_idle_watch_resumes_where_it_caught_up() {
        let end = |reason, resume| {
            let (model, mut streams) = caught_up();
            streams.on_end(WATCH, reason, V2Index(resume), &model)
        };
        assert_eq!(end(EndReason::Stopping, 7), Ok(()));
        assert_eq!(id_of(&end(EndReason::Stopping, 6)), "W5");
        assert_eq!(end(cleared(8), 7), Ok(()));
        assert_eq!(
            id_of(&end(cleared(7), 7)),
            "W6",
            "all history that it needs is retained"
        );
        assert_eq!(id_of(&end(cleared(8), 6)), "W11");
    }

    #[test]
    fn w13_progress_skips_no_event_and_never_regresses() {
        let verdict = |at| {
            let (model, mut streams) = (model(), streams(2));
            streams.on_progress(WATCH, V2Index(at), &model)
        };
        assert_eq!(verdict(2), Ok(()));
        assert_eq!(verdict(3), Ok(()), "the event at 2 does not match");
        assert_eq!(id_of(&verdict(4)), "W13", "the event at 3 is skipped");
        assert_eq!(id_of(&verdict(1)), "W13", "the watch is already at 2");
        let (model, mut streams) = caught_up();
        let result = streams.on_progress(WATCH, V2Index(6), &model);
        assert_eq!(id_of(&result), "W13");
        assert_eq!(streams.on_progress(WATCH, V2Index(7), &model), Ok(()));
        // After a progress notification, earlier events must not be delivered.
        assert_eq!(id_of(&streams.deliver(4, Some(3))), "W1");
        streams.remove_stream(1);
        assert_eq!(id_of(&streams.on_progress(WATCH, V2Index(7), &model)), "W1");
    }

    #[test]
    fn w6_evicted_history_is_not_reported_as_lost() {
        let verdict = |resume| check_history_lost(0, WATCH, V2Index(resume), V2Index(5));
        assert_eq!(verdict(5), Ok(()));
        assert_eq!(id_of(&verdict(4)), "W6");
    }

    #[test]
    fn v6_a_watch_with_credit_makes_progress() {
        let verdict = |credit, is_live, is_replaying| {
            with_credit(5, credit).check_idle(0, V2Index(4), |_| is_live, is_replaying, &model())
        };
        assert_eq!(verdict(1, true, false), Ok(()));
        assert_eq!(verdict(1, false, true), Ok(()));
        assert_eq!(verdict(0, false, false), Ok(()), "it has no credit");
        assert_eq!(id_of(&verdict(1, false, false)), "V6");
    }

    #[test]
    fn v6_needed_history_is_being_read() {
        assert_eq!(check_history_requested(0, 0, 0), Ok(()));
        let result = check_history_requested(0, 3, 1);
        assert_eq!(result, Ok(()), "one slice is read at a time");
        assert_eq!(id_of(&check_history_requested(0, 1, 0)), "V6");
    }

    #[test]
    fn w7_no_event_precedes_the_start_index() {
        let mut streams = streams(3);
        assert_eq!(id_of(&streams.deliver(1, None)), "W7");
        assert_eq!(streams.deliver(3, Some(1)), Ok(()));
    }

    #[test]
    fn w8_events_match_the_filter() {
        let mut streams = streams(1);
        assert_eq!(id_of(&streams.deliver(2, None)), "W8");
        assert_eq!(streams.deliver(1, None), Ok(()));
    }

    #[test]
    fn w9_event_contents_match_the_model() {
        let mut streams = streams(1);
        assert_eq!(id_of(&streams.deliver(1, Some(1))), "W9");
        assert_eq!(streams.deliver(1, None), Ok(()));
    }

    #[test]
    fn w10_a_watch_survives_a_snapshot_or_ends_explicitly() {
        let (model, mut streams) = (model(), streams(1));
        streams.on_snapshot_installed(1);
        assert_eq!(streams.deliver(1, None), Ok(()));
        streams.on_snapshot_installed(0);
        assert_eq!(id_of(&streams.deliver(4, Some(3))), "W10");
        let live = streams.check_idle(0, V2Index(4), |_| true, true, &model);
        assert_eq!(id_of(&live), "W10");
        assert_eq!(streams.deliver(3, Some(1)), Ok(()));
        let end = |reason, resume| {
            streams
                .clone()
                .on_end(WATCH, reason, V2Index(resume), &model)
        };
        assert_eq!(end(cleared(5), 4), Ok(()));
        assert_eq!(id_of(&end(cleared(4), 4)), "W10");
        assert_eq!(id_of(&end(EndReason::HistoryLost, 4)), "W10");
    }

    #[test]
    fn w11_a_watch_gets_no_events_beyond_its_credit() {
        let mut streams = with_credit(1, 1);
        assert_eq!(streams.deliver(1, None), Ok(()));
        assert_eq!(id_of(&streams.deliver(3, Some(1))), "W11");
        streams.on_credit(WATCH, 1, V2Index(4));
        assert_eq!(streams.deliver(3, Some(1)), Ok(()));
    }

    #[test]
    fn w12_a_long_poll_returns_the_first_match() {
        let mut streams = opened(Some(2), true, 4);
        assert_eq!(id_of(&streams.deliver(4, Some(3))), "W12");
        assert_eq!(streams.deliver(3, Some(1)), Ok(()));
    }
}

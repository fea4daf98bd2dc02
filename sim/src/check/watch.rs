//! W1 to W13, V6: watches make progress and neither skip nor repeat events.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::store::{Event, Filter};
use quorate_core::{EndReason, V2Index, WatchId};

use super::rule::{Rest, Rules, Step};
use super::{Checks, Verdict, Violation, ensure};
use crate::check::model::{Change, Model};

pub(super) const RULES: Rules = Rules {
    step: &[streams_cross_snapshots],
    rest: &[history_is_requested],
    ..Rules::NONE
};

/// All watches of a run; a watch resumed at another node goes on as the same stream (W5).
#[derive(Clone, Debug, Default)]
pub struct Streams {
    open: BTreeMap<u64, Stream>,
    names: BTreeMap<WatchId, Watch>,
    /// Watches that were open when a snapshot was installed.
    across: BTreeSet<WatchId>,
    /// Watches of a member that could not read some of its history.
    excused: BTreeSet<WatchId>,
}

#[derive(Clone, Debug)]
struct Stream {
    filter: Filter,
    /// The first v2 index requested, or `None` for a watch from now on.
    asked: Option<u64>,
    /// The first v2 index that may still be delivered; `None` until a watch from now has begun.
    next: Option<u64>,
    /// Whether it ends after one event.
    once: bool,
}

/// One watch of a stream, at one member.
#[derive(Clone, Copy, Debug)]
struct Watch {
    stream: u64,
    node_index: usize,
    /// Events that may still be delivered.
    credit: u64,
    /// The v2 index when credit last arrived. Events up to it are replayed, and later ones are
    /// live.
    history: u64,
    /// No event through this index was missing at the last check.
    looked: u64,
    /// The number of other watches open at its member when it was requested.
    others: usize,
}

impl Streams {
    /// Records that a client opens or resumes `stream` as `watch` at `node_index`.
    pub fn opens(
        &mut self,
        stream: u64,
        watch: WatchId,
        node_index: usize,
        filter: &Filter,
        since: Option<V2Index>,
        once: bool,
    ) {
        let opened = Watch {
            stream,
            node_index,
            credit: 0,
            history: 0,
            looked: 0,
            others: 0,
        };
        self.names.insert(watch, opened);
        self.open.entry(stream).or_insert_with(|| Stream {
            filter: filter.clone(),
            asked: since.map(|since| since.0),
            next: since.map(|since| since.0),
            once,
        });
    }

    /// Grants `watch` credit for more `events`. Those after v2 index `counter` are live.
    pub fn credits(&mut self, watch: WatchId, events: u32, counter: V2Index) {
        if let Some(watch) = self.names.get_mut(&watch) {
            watch.credit += u64::from(events);
            watch.history = counter.0;
        }
    }

    /// Records how many `others` were open at the member when `watch` was requested.
    pub fn joins(&mut self, watch: WatchId, others: usize) {
        if let Some(watch) = self.names.get_mut(&watch) {
            watch.others = others;
        }
    }

    /// The member of `watch`, and how many other watches were open there when it was requested.
    #[must_use]
    pub fn joined(&self, watch: WatchId) -> Option<(usize, usize)> {
        let watch = self.names.get(&watch)?;
        Some((watch.node_index, watch.others))
    }

    /// Records the response headers of `watch`, which carry the v2 index at which it began.
    pub fn begins(&mut self, watch: WatchId, revision: V2Index) {
        if let Some((_, stream)) = self.find(watch) {
            stream.next.get_or_insert(revision.0 + 1);
        }
    }

    /// Records that `node_index` installed a snapshot.
    pub fn installs(&mut self, node_index: usize) {
        let there = self
            .names
            .iter()
            .filter(|(_, watch)| watch.node_index == node_index);
        self.across.extend(there.map(|(&watch, _)| watch));
    }

    /// Records a history read error (D10) at `node_index`. Its watches may then end with lost
    /// history, even after a snapshot.
    pub fn unreadable(&mut self, node_index: usize) {
        let there = self
            .names
            .iter()
            .filter(|(_, watch)| watch.node_index == node_index);
        self.excused.extend(there.map(|(&watch, _)| watch));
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
    pub fn delivers(
        &mut self,
        watch: WatchId,
        event: &Event,
        original: Option<&Event>,
        model: &Model,
    ) -> Verdict {
        if let Some(watch) = self.names.get_mut(&watch) {
            let credit = watch.credit;
            watch.credit = credit.saturating_sub(1);
            ensure(credit > 0, "W11", &[watch.node_index], || {
                format!("{watch:?} receives {event:?} without credit")
            })?;
        }
        let verdict = self.delivers_in_order(watch, event, original, model);
        self.across_install(watch, verdict)
    }

    fn delivers_in_order(
        &mut self,
        watch: WatchId,
        event: &Event,
        original: Option<&Event>,
        model: &Model,
    ) -> Verdict {
        let Some((of, stream)) = self.find(watch) else {
            let description = format!("{watch} is not open: {event:?}");
            return Err(Violation::new("W1", &[], description));
        };
        let node_index = of.node_index;
        let index = event.id.index().0;
        let Some(change) = model.change_at(index) else {
            let description = format!("{watch} receives uncommitted {event:?}");
            return Err(Violation::new("W2", &[node_index], description));
        };
        let is_replay = index <= of.history;
        let is_same = original.is_none_or(|original| original == event);
        ensure(!is_replay || is_same, "W4", &[node_index], || {
            format!("{watch} replays {event:?}; the original was {original:?}")
        })?;
        ensure(change.agrees(event), "W9", &[node_index], || {
            format!("{watch} receives {event:?} for {change:?}")
        })?;
        let filter = &stream.filter;
        ensure(
            model.wants(&filter.path, filter.recursive, change),
            "W8",
            &[node_index],
            || format!("{watch} of {filter:?} receives unrelated {event:?}"),
        )?;
        let Some(next) = stream.next else {
            let description = format!("{watch} has not begun: {event:?}");
            return Err(Violation::new("W1", &[node_index], description));
        };
        ensure(
            stream.asked.is_none_or(|requested| index >= requested),
            "W7",
            &[node_index],
            || {
                let requested = stream.asked;
                format!("{watch} of {filter:?} starts at {requested:?} but receives {index}")
            },
        )?;
        let id = if is_replay && next > of.history {
            "W3"
        } else {
            "W1"
        };
        ensure(index >= next, id, &[node_index], || {
            format!("{watch} of {filter:?} is at {next} but receives {index}")
        })?;
        if let Some(missed) = first_missed(model, filter, next.max(of.looked + 1), index) {
            let id = if stream.once {
                "W12"
            } else if missed.index <= of.history && !is_replay {
                "W3"
            } else {
                "W1"
            };
            return Err(gap(id, watch, of, filter, (next, index), missed));
        }
        stream.next = Some(index + 1);
        Ok(())
    }

    /// Checks a progress notification, which says that all matches below `mark` were delivered.
    ///
    /// # Errors
    /// Fails with W1 if the watch is closed, and with W13 if an event below `mark` was skipped or
    /// `mark` is behind the watch. Both become W10 if a snapshot was installed during the watch.
    pub fn marks(&mut self, watch: WatchId, mark: V2Index, model: &Model) -> Verdict {
        let verdict = self.marks_in_order(watch, mark, model);
        self.across_install(watch, verdict)
    }

    fn marks_in_order(&mut self, watch: WatchId, mark: V2Index, model: &Model) -> Verdict {
        let Some((of, Stream { filter, next, .. })) = self.find(watch) else {
            let description = format!("closed {watch} receives progress {mark}");
            return Err(Violation::new("W1", &[], description));
        };
        // The member has already reported the watch as caught up through `looked`.
        let from = next.unwrap_or_default().max(of.looked + 1);
        ensure(mark.0 >= from, "W13", &[of.node_index], || {
            format!("{watch} is at {from} but receives progress {mark}")
        })?;
        if let Some(missed) = first_missed(model, filter, from, mark.0) {
            return Err(gap("W13", watch, of, filter, (from, mark.0), missed));
        }
        *next = Some(mark.0);
        Ok(())
    }

    /// Checks the watches of `node_index` at v2 index `counter`. `is_live` says whether the member
    /// regards a watch as caught up, and `goes_on` whether any replay is scheduled or waiting for
    /// the disk.
    ///
    /// # Errors
    /// Fails with W3 if a live watch missed an event, and with V6 if a replaying watch has credit
    /// but will never make progress.
    pub fn meet(
        &mut self,
        node_index: usize,
        counter: V2Index,
        is_live: impl Fn(WatchId) -> bool,
        goes_on: bool,
        model: &Model,
    ) -> Verdict {
        let here = self
            .names
            .iter_mut()
            .filter(|(_, of)| of.node_index == node_index);
        for (&watch, of) in here {
            if !is_live(watch) {
                ensure(goes_on || of.credit == 0, "V6", &[node_index], || {
                    let credit = of.credit;
                    format!("{watch} is stuck with credit for {credit} events")
                })?;
                continue;
            }
            let Some(Stream {
                filter,
                next: Some(next),
                ..
            }) = self.open.get(&of.stream)
            else {
                continue;
            };
            let (from, to) = ((*next).max(of.looked + 1), counter.0 + 1);
            if let Some(missed) = first_missed(model, filter, from, to) {
                let id = if self.across.contains(&watch) {
                    "W10"
                } else {
                    "W3"
                };
                return Err(gap(id, watch, *of, filter, (from, to), missed));
            }
            of.looked = counter.0;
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
    pub fn ends(
        &mut self,
        watch: WatchId,
        reason: EndReason,
        resume: V2Index,
        model: &Model,
    ) -> Verdict {
        let lost = reason == EndReason::HistoryLost
            && self.across.contains(&watch)
            && !self.excused.remove(&watch);
        ensure(!lost, "W10", &[], || {
            format!("{watch} is ended for lost history after a snapshot was installed")
        })?;
        let verdict = self.ends_in_order(watch, reason, resume, model);
        let verdict = self.across_install(watch, verdict);
        self.across.remove(&watch);
        verdict
    }

    fn across_install(&self, watch: WatchId, verdict: Verdict) -> Verdict {
        verdict.map_err(|violation| Violation {
            id: match self.across.contains(&watch) {
                true => "W10",
                false => violation.id,
            },
            ..violation
        })
    }

    fn ends_in_order(
        &mut self,
        watch: WatchId,
        reason: EndReason,
        resume: V2Index,
        model: &Model,
    ) -> Verdict {
        let Some((of, stream)) = self.find(watch) else {
            let description = format!("{watch} is ended ({reason:?}) and is not open");
            return Err(Violation::new("W1", &[], description));
        };
        let Some(next) = stream.next else {
            // A watch from now that never began: its start is the resume index.
            stream.next = Some(resume.0);
            self.names.remove(&watch);
            return Ok(());
        };
        // The member has already reported the watch as caught up through `looked`.
        let from = next.max(of.looked + 1);
        let mut id = "W5";
        if let EndReason::Cleared { oldest } = reason {
            id = "W11";
            ensure(from < oldest.0, "W6", &[of.node_index], || {
                format!("{watch} at {from} is cleared, but history starts at {oldest}")
            })?;
        }
        ensure(resume.0 >= from, id, &[of.node_index], || {
            format!("{watch} is at {from} but gets resume index {resume}")
        })?;
        if let Some(missed) = first_missed(model, &stream.filter, from, resume.0) {
            let range = (from, resume.0);
            return Err(gap(id, watch, of, &stream.filter, range, missed));
        }
        // A resumed watch continues from here.
        stream.next = Some(resume.0);
        self.names.remove(&watch);
        Ok(())
    }

    /// Records that the watch's connection closed. Events already delivered are not lost.
    pub fn drops(&mut self, watch: WatchId) {
        self.names.remove(&watch);
    }

    /// Removes `stream`, which the client abandoned or must restart after it was cleared.
    pub fn forgets(&mut self, stream: u64) {
        self.open.remove(&stream);
        self.names.retain(|_, of| of.stream != stream);
    }

    /// Returns a watch that has undelivered events, and its member, if there is one.
    #[must_use]
    pub fn behind(&self, model: &Model) -> Option<(WatchId, usize)> {
        let behind = |of: &Watch| {
            let Some(Stream {
                filter,
                next: Some(next),
                ..
            }) = self.open.get(&of.stream)
            else {
                return false;
            };
            let end = model.revision() + 1;
            first_missed(model, filter, *next, end).is_some()
        };
        let found = self.names.iter().find(|(_, of)| behind(of));
        found.map(|(&watch, of)| (watch, of.node_index))
    }

    fn find(&mut self, watch: WatchId) -> Option<(Watch, &mut Stream)> {
        let of = *self.names.get(&watch)?;
        Some((of, self.open.get_mut(&of.stream)?))
    }
}

/// Checks an idle `node_index` whose watches need `needed` history slices while it reads `reading`.
///
/// # Errors
/// Fails with V6 if watches are waiting but no slice is being read.
pub fn gets_on(node_index: usize, needed: usize, reading: usize) -> Verdict {
    ensure(needed == 0 || reading > 0, "V6", &[node_index], || {
        format!(
            "watches of n{node_index} wait for {needed} slices of history, and none is being read"
        )
    })
}

/// Checks that `node_index` may end `watch` at `resume` for a history read error. `oldest` is the
/// oldest index that it retained.
///
/// # Errors
/// Fails with W6 if that history was already evicted, which must be reported as cleared.
pub fn lost(node_index: usize, watch: WatchId, resume: V2Index, oldest: V2Index) -> Verdict {
    ensure(resume >= oldest, "W6", &[node_index], || {
        format!("{watch} falsely reports lost history at {resume}; it starts at {oldest}")
    })
}

/// The first change in `from..to` that matches `filter`.
fn first_missed<'a>(model: &'a Model, filter: &Filter, from: u64, to: u64) -> Option<&'a Change> {
    let first = usize::try_from(from.max(1) - 1).expect("runs are short");
    let changes = model.changes().iter().skip(first);
    changes
        .take_while(|change| change.index < to)
        .find(|change| model.wants(&filter.path, filter.recursive, change))
}

fn gap(
    id: &'static str,
    watch: WatchId,
    of: Watch,
    filter: &Filter,
    (from, to): (u64, u64),
    missed: &Change,
) -> Violation {
    let description = format!("{watch} of {filter:?} skipped {missed:?} between {from} and {to}");
    Violation::new(id, &[of.node_index], description)
}

fn streams_cross_snapshots(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    if step.installs {
        checks.streams.installs(step.node_index);
    }
    Ok(())
}

fn history_is_requested(_: &mut Checks, rest: &Rest<'_>) -> Verdict {
    if rest.replica.watches().has_work() {
        return Ok(());
    }
    gets_on(rest.node_index, rest.replica.queues().slices, rest.reading)
}

#[cfg(test)]
mod tests {
    use quorate_core::raft::Payload;
    use quorate_core::store::{
        Action, Audience, Command, Content, NodeState, Operation, Path, Put, When,
    };
    use quorate_core::{ChangeId, ClusterTime};

    use super::super::id_of;
    use super::*;

    const WATCH: WatchId = WatchId(1);

    /// `/a` set three times and `/b` once in between.
    fn model() -> Model {
        let mut model = Model::new();
        for name in ["a", "b", "a", "a"] {
            let operation = Operation::Put(Put {
                path: Path::root().child(name.as_bytes()),
                content: Content::Value("v".into()),
                when: When::Always,
                ttl: None,
            });
            let command = Command {
                client: None,
                admitted: None,
                operation,
            };
            model.apply(ClusterTime::ZERO, &Payload::Command(command.into()));
        }
        model
    }

    fn event(index: u64, previous: Option<u64>) -> Event {
        let at = |index| NodeState {
            value: Some("v".into()),
            created: ChangeId {
                revision: V2Index(index),
                sub: 0,
            },
            modified: ChangeId {
                revision: V2Index(index),
                sub: 0,
            },
            lease: None,
        };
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

    /// A watch opened at v2 index `counter`, with credit for ten events.
    fn opened(since: Option<u64>, once: bool, counter: u64) -> Streams {
        let mut streams = Streams::default();
        open(&mut streams, WATCH, since, once, counter);
        streams
    }

    fn open(streams: &mut Streams, watch: WatchId, since: Option<u64>, once: bool, counter: u64) {
        let filter = Filter {
            path: Path::root().child(b"a"),
            recursive: false,
        };
        streams.opens(1, watch, 0, &filter, since.map(V2Index), once);
        streams.credits(watch, 10, V2Index(counter));
    }

    impl Streams {
        fn gives(&mut self, index: u64, previous: Option<u64>) -> Verdict {
            self.delivers(WATCH, &event(index, previous), None, &model())
        }
    }

    #[test]
    fn w1_v6_gaps_repeats_and_completeness() {
        let (model, mut streams) = (model(), streams(1));
        assert_eq!(id_of(&streams.gives(3, Some(1))), "W1");
        for (index, previous) in [(1, None), (3, Some(1)), (4, Some(3))] {
            assert_eq!(streams.behind(&model), Some((WATCH, 0)));
            assert_eq!(streams.gives(index, previous), Ok(()));
            assert_eq!(id_of(&streams.gives(index, previous)), "W1");
        }
        assert_eq!(streams.behind(&model), None);
        streams.forgets(1);
        assert_eq!(id_of(&streams.gives(4, Some(3))), "W1", "it is not open");
    }

    #[test]
    fn w2_not_committed_yet() {
        let mut streams = streams(1);
        assert_eq!(id_of(&streams.gives(5, Some(4))), "W2");
        assert_eq!(streams.gives(1, None), Ok(()));
    }

    #[test]
    fn w3_history_and_live_events() {
        // The store was at index 3 when the watch from 1 began.
        let fixture = || opened(Some(1), false, 3);
        let mut legal = fixture();
        for (index, previous) in [(1, None), (3, Some(1)), (4, Some(3))] {
            assert_eq!(legal.gives(index, previous), Ok(()));
        }
        assert_eq!(id_of(&legal.gives(3, Some(1))), "W3", "history once more");
        let mut early_checkpoints = fixture();
        assert_eq!(early_checkpoints.gives(1, None), Ok(()));
        assert_eq!(id_of(&early_checkpoints.gives(4, Some(3))), "W3");
        let model = model();
        let live = |streams: &mut Streams| streams.meet(0, V2Index(4), |_| true, true, &model);
        assert_eq!(
            id_of(&live(&mut early_checkpoints)),
            "W3",
            "it says that it is there"
        );
        assert_eq!(
            early_checkpoints.meet(0, V2Index(4), |_| false, true, &model),
            Ok(())
        );
        assert_eq!(live(&mut legal), Ok(()));
    }

    #[test]
    fn w4_history_differs_from_live_events() {
        let was = event(1, None);
        let mut now = was.clone();
        now.at = ClusterTime(7);
        let gives = |counter, event: &Event| {
            let mut streams = opened(Some(1), false, counter);
            streams.delivers(WATCH, event, Some(&was), &model())
        };
        assert_eq!(gives(4, &was), Ok(()));
        assert_eq!(id_of(&gives(4, &now)), "W4");
    }

    #[test]
    fn w1_a_watch_that_ends_twice() {
        let (model, mut streams) = (model(), streams(2));
        let mut end = || streams.ends(WATCH, EndReason::Stopping, V2Index(2), &model);
        assert_eq!(end(), Ok(()));
        assert_eq!(id_of(&end()), "W1");
    }

    #[test]
    fn w5_a_resumed_watch() {
        let again = WatchId(2);
        let resumed = |since| {
            let (model, mut streams) = (model(), streams(1));
            assert_eq!(streams.gives(1, None), Ok(()));
            let end = streams.ends(WATCH, EndReason::Stopping, V2Index(2), &model);
            assert_eq!(end, Ok(()));
            open(&mut streams, again, Some(2), false, 0);
            streams.delivers(again, &event(since, Some(since - 1)), None, &model)
        };
        assert_eq!(id_of(&resumed(4)), "W1");
        let model = model();
        let end = |resume| streams(2).ends(WATCH, EndReason::Stopping, V2Index(resume), &model);
        assert_eq!(end(3), Ok(()));
        assert_eq!(id_of(&end(4)), "W5", "something is left out");
        assert_eq!(id_of(&end(1)), "W5", "something is repeated");
    }

    #[test]
    fn w6_w11_cleared_indexes() {
        let model = model();
        let cleared = |oldest| EndReason::Cleared {
            oldest: V2Index(oldest),
        };
        let end = |oldest, resume| streams(2).ends(WATCH, cleared(oldest), V2Index(resume), &model);
        assert_eq!(end(3, 3), Ok(()));
        assert_eq!(end(3, 2), Ok(()));
        assert_eq!(id_of(&end(2, 2)), "W6");
        assert_eq!(id_of(&end(5, 5)), "W11", "it came to 2 only");
        assert_eq!(id_of(&end(3, 1)), "W11", "it was further");
    }

    /// A watch from 4 that is known to be caught up through 6.
    fn quiet() -> (Model, Streams) {
        let (model, mut streams) = (model(), streams(4));
        assert_eq!(streams.gives(4, Some(3)), Ok(()));
        let seen = streams.meet(0, V2Index(6), |_| true, true, &model);
        assert_eq!(seen, Ok(()));
        (model, streams)
    }

    #[test]
    fn w5_w6_w11_the_position_of_an_idle_watch() {
        let end = |reason, resume| {
            let (model, mut streams) = quiet();
            streams.ends(WATCH, reason, V2Index(resume), &model)
        };
        let cleared = |oldest| EndReason::Cleared {
            oldest: V2Index(oldest),
        };
        assert_eq!(end(EndReason::Stopping, 7), Ok(()));
        assert_eq!(id_of(&end(EndReason::Stopping, 6)), "W5");
        assert_eq!(end(cleared(8), 7), Ok(()));
        assert_eq!(
            id_of(&end(cleared(7), 7)),
            "W6",
            "it needs only what is kept"
        );
        assert_eq!(id_of(&end(cleared(8), 6)), "W11");
    }

    #[test]
    fn w13_marks_pass_nothing_and_do_not_go_back() {
        let mark = |at| {
            let (model, mut streams) = (model(), streams(2));
            streams.marks(WATCH, V2Index(at), &model)
        };
        assert_eq!(mark(2), Ok(()));
        assert_eq!(mark(3), Ok(()), "what happened at 2 is not for it");
        assert_eq!(id_of(&mark(4)), "W13", "3 is");
        assert_eq!(id_of(&mark(1)), "W13", "it is further");
        let (model, mut quiet) = quiet();
        assert_eq!(id_of(&quiet.marks(WATCH, V2Index(6), &model)), "W13");
        assert_eq!(quiet.marks(WATCH, V2Index(7), &model), Ok(()));
        // After a progress notification, earlier events must not be delivered.
        assert_eq!(id_of(&quiet.gives(4, Some(3))), "W1");
        quiet.forgets(1);
        assert_eq!(id_of(&quiet.marks(WATCH, V2Index(7), &model)), "W1");
    }

    #[test]
    fn w6_nothing_is_lost_that_was_dropped() {
        let lost = |resume| lost(0, WATCH, V2Index(resume), V2Index(5));
        assert_eq!(lost(5), Ok(()));
        assert_eq!(id_of(&lost(4)), "W6");
    }

    #[test]
    fn v6_unused_credit() {
        let meet = |credit, is_live, goes_on| {
            let mut streams = Streams::default();
            let filter = Filter {
                path: Path::root().child(b"a"),
                recursive: false,
            };
            streams.opens(1, WATCH, 0, &filter, Some(V2Index(5)), false);
            streams.credits(WATCH, credit, V2Index(0));
            streams.meet(0, V2Index(4), |_| is_live, goes_on, &model())
        };
        assert_eq!(meet(1, true, false), Ok(()));
        assert_eq!(meet(1, false, true), Ok(()));
        assert_eq!(meet(0, false, false), Ok(()), "it is not asked for more");
        assert_eq!(id_of(&meet(1, false, false)), "V6");
    }

    #[test]
    fn v6_waits_for_a_slice_that_is_not_being_read() {
        assert_eq!(gets_on(0, 0, 0), Ok(()));
        assert_eq!(gets_on(0, 3, 1), Ok(()), "its turn comes");
        assert_eq!(id_of(&gets_on(0, 1, 0)), "V6");
    }

    #[test]
    fn w7_an_event_before_the_start_index() {
        let mut streams = streams(3);
        assert_eq!(id_of(&streams.gives(1, None)), "W7");
        assert_eq!(streams.gives(3, Some(1)), Ok(()));
    }

    #[test]
    fn w8_an_event_outside_the_filter() {
        let mut streams = streams(1);
        assert_eq!(id_of(&streams.gives(2, None)), "W8");
        assert_eq!(streams.gives(1, None), Ok(()));
    }

    #[test]
    fn w9_an_event_with_wrong_contents() {
        let mut streams = streams(1);
        assert_eq!(id_of(&streams.gives(1, Some(1))), "W9");
        assert_eq!(streams.gives(1, None), Ok(()));
    }

    #[test]
    fn w10_a_snapshot_under_an_open_watch() {
        let (model, mut streams) = (model(), streams(1));
        streams.installs(1);
        assert_eq!(streams.gives(1, None), Ok(()));
        streams.installs(0);
        assert_eq!(id_of(&streams.gives(4, Some(3))), "W10");
        let live = streams.meet(0, V2Index(4), |_| true, true, &model);
        assert_eq!(id_of(&live), "W10");
        assert_eq!(streams.gives(3, Some(1)), Ok(()));
        let end = |reason, resume| streams.clone().ends(WATCH, reason, V2Index(resume), &model);
        let oldest = V2Index(5);
        assert_eq!(end(EndReason::Cleared { oldest }, 4), Ok(()));
        let oldest = V2Index(4);
        assert_eq!(id_of(&end(EndReason::Cleared { oldest }, 4)), "W10");
        assert_eq!(id_of(&end(EndReason::HistoryLost, 4)), "W10");
    }

    #[test]
    fn w11_more_than_a_slow_watcher_has_credit_for() {
        let mut streams = Streams::default();
        let filter = Filter {
            path: Path::root().child(b"a"),
            recursive: false,
        };
        streams.opens(1, WATCH, 0, &filter, Some(V2Index(1)), false);
        streams.credits(WATCH, 1, V2Index(0));
        assert_eq!(streams.gives(1, None), Ok(()));
        assert_eq!(id_of(&streams.gives(3, Some(1))), "W11");
        streams.credits(WATCH, 1, V2Index(4));
        assert_eq!(streams.gives(3, Some(1)), Ok(()));
    }

    #[test]
    fn w12_one_event_that_is_not_the_first() {
        let mut streams = opened(Some(2), true, 4);
        assert_eq!(id_of(&streams.gives(4, Some(3))), "W12");
        assert_eq!(streams.gives(3, Some(1)), Ok(()));
    }
}

//! Maintains the [`Timeline`]: reads the leader's wall clock, and exchanges spans with peers.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_core::store::Store;
use quorate_core::{ClusterTime, Duration, Index, Instant, LogId, NodeId};

use super::Driver;
use crate::times::time_map::origin;
use crate::times::timeline::{Span, Timeline};

/// How far the offset between the clocks may move before the leader starts a new span.
const DRIFT_MAX_MS: u64 = 100;

/// A longer pause between reading the two clocks would look like a jump of the wall clock, so they
/// are read again.
const CLOCK_READ_GAP_MAX: Duration = Duration::from_millis(5);
const CLOCK_READ_ATTEMPTS_MAX: usize = 3;

/// A span lasts about the history's retention time divided by this. The first entry after a longer
/// idle period therefore starts a new span, which records the revision that the store had.
const SPANS_PER_HISTORY: u32 = 16;
const SPAN_LENGTH_MIN: Duration = Duration::from_secs(1);

/// How often a peer gets the timeline even if nothing has changed, in case it missed a change.
const RESEND_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct TimesState {
    /// The last applied entry as of the previous round.
    applied: LogId,
    clock: ClusterTime,
    revision: i64,
    own_span: Option<Span>,
    /// When each peer was last sent the timeline, unless it is known to need it again.
    sent_at: BTreeMap<NodeId, Instant>,
}

impl TimesState {
    pub(super) fn new(store: &Store, timeline: &mut Timeline) -> Self {
        timeline.confirm(store.applied().term.0, store.clock());
        Self {
            applied: store.applied(),
            clock: store.clock(),
            revision: store.v3_revision(),
            own_span: None,
            sent_at: BTreeMap::new(),
        }
    }
}

impl Driver {
    /// Runs after each round of the event loop. Starts a span if one is due, extends the timeline
    /// over the newly applied entries, and saves and shares it after a new span or term.
    pub(super) fn record_times(&mut self, now: Instant) {
        let span = self.next_span(now);
        let (raft, store) = (self.replica.raft(), self.replica.store());
        let (state, applied) = (&mut self.times, store.applied());
        if span.is_none() && applied == state.applied {
            return;
        }
        let mut timeline = self.shared.times.lock();
        if let Some(span) = span {
            state.own_span = Some(span);
            timeline.insert(span);
        }
        let is_new_term = applied.term != state.applied.term;
        if is_new_term {
            // This round may also have applied the last entries of earlier terms, so extend those
            // terms' spans over them. Entries that a snapshot replaced are gone, and are skipped.
            let first = state.applied.index.max(raft.log_start().index).next();
            for entry in (first.0..applied.index.0).map_while(|index| raft.entry(Index(index))) {
                timeline.confirm(entry.id.term.0, entry.stamp);
            }
        }
        timeline.confirm(applied.term.0, store.clock());
        drop(timeline);
        (state.applied, state.clock) = (applied, store.clock());
        state.revision = store.v3_revision();
        if span.is_some() || is_new_term {
            self.shared.times.save_soon();
            self.times.sent_at.clear();
            let members = self.replica.membership().configuration().members();
            for peer in members.collect::<Vec<_>>() {
                self.share_times(now, peer);
            }
        }
    }

    fn next_span(&self, now: Instant) -> Option<Span> {
        let (raft, store) = (self.replica.raft(), self.replica.store());
        let (state, term) = (&self.times, raft.hard_state().term);
        let own_span = state.own_span.filter(|span| span.term == term.0);
        let has_applied = store.applied().term == term && store.clock() > state.clock;
        // A leader starts its first span at once, and further ones only when it applies entries.
        if !raft.is_leader() || (own_span.is_some() && !has_applied) {
            return None;
        }
        let origin_ms = self.read_origin()?;
        let start = match own_span {
            // The leader's first entry, which this round has appended, has this stamp.
            None => raft.cluster_time(now),
            Some(own_span) => {
                let length = store.settings().history_age / SPANS_PER_HISTORY;
                let is_old = store.clock().since(own_span.start) > length.max(SPAN_LENGTH_MIN);
                // The time at which a revision was reached normally comes from its event in
                // history. A purge erases those events. So if one happened during this span, start
                // another, whose `revision` and `start` give a time for that state.
                let is_purged = (store.last_purge()).is_some_and(|it| {
                    own_span.revision < it.revision && it.revision <= state.revision
                });
                let has_drifted = own_span.origin_ms.abs_diff(origin_ms) > DRIFT_MAX_MS;
                let needs_new_span = is_old || is_purged || has_drifted;
                if !needs_new_span {
                    return None;
                }
                // The new span covers the entries that this round has applied.
                state.clock.max(own_span.start) + Duration::from_nanos(1)
            }
        };
        Some(Span {
            term: term.0,
            start,
            end: None,
            origin_ms,
            revision: state.revision,
        })
    }

    /// The time of cluster time zero by this member's wall clock.
    fn read_origin(&self) -> Option<i64> {
        let mut origin_ms = None;
        for _ in 0..CLOCK_READ_ATTEMPTS_MAX {
            let (start, wall_clock, end) = (self.clock.now(), SystemTime::now(), self.clock.now());
            let unix = wall_clock.duration_since(UNIX_EPOCH).ok()?;
            let unix_ms = i64::try_from(unix.as_millis()).ok()?;
            origin_ms = Some(origin(self.replica.raft().cluster_time(end), unix_ms));
            if end.since(start) <= CLOCK_READ_GAP_MAX {
                break;
            }
        }
        origin_ms
    }

    pub(super) fn share_times(&mut self, now: Instant, peer: NodeId) {
        let sent_at = &mut self.times.sent_at;
        if sent_at
            .get(&peer)
            .is_none_or(|&at| now.since(at) > RESEND_INTERVAL)
            && let Some(transport) = self.peers.transport()
            && transport.send_times(peer, self.shared.times.lock().clone())
        {
            sent_at.insert(peer, now);
        }
    }

    pub(super) fn on_times(&mut self, from: NodeId, received: &Timeline) {
        let (mut timeline, store) = (self.shared.times.lock(), self.replica.store());
        if timeline.merge(received) {
            self.shared.times.save_soon();
        }
        timeline.confirm(store.applied().term.0, store.clock());
        if received.len() < timeline.len() {
            // The peer lacks some spans, so make the next `share_times` send them.
            self.times.sent_at.remove(&from);
        }
    }
}

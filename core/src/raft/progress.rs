//! The leader's replication progress for one peer, which determines what to send next.
//!
//! A *send slot* is a time at which the peer's window allows the next append.

use alloc::collections::VecDeque;

use crate::ids::Index;
use crate::raft::Entry;
use crate::raft::health::Health;
use crate::raft::pipeline::{Pace, Window};
use crate::time::{Duration, Instant};

/// A marker in place of a size, for a probe's batch that is still in flight when replication
/// resumes. It exceeds every window's byte limit, so no batch follows until the peer has
/// acknowledged this one. It is only half of the maximum so that a sum of sizes cannot overflow.
const FILLS_WINDOW: usize = usize::MAX / 2;

/// The earliest instant. As a send slot it means "at once", and as a last contact "never".
const DISTANT_PAST: Instant = Instant(0);

/// For this many heartbeats after a snapshot was delivered, a rejected append causes no second
/// snapshot. The peer confirms delivery before it installs the snapshot, and rejects appends until
/// then. Starting over would discard the log that the leader retained for the first snapshot.
const INSTALL_HEARTBEATS: u8 = 10;

/// The leader's view of one peer.
///
/// Invariants: `matched < next`, except while the peer is under repair or needs a snapshot; the
/// batches in flight are contiguous, end just before `next`, and exist only in `State::Replicate`.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    /// The last index known to be durable on the peer and to match the leader's log.
    matched: Index,
    next: Index,
    state: State,
    in_flight: VecDeque<InFlight>,
    pace: Pace,
    slot_used: Instant,
    /// The last index of a delivered snapshot, until the peer has caught up after it.
    catching_up: Option<Index>,
    /// The log's end when all of it had first been sent after that snapshot. The peer has caught up
    /// once it acknowledges this entry: until then an append may be lost, and be needed again.
    catch_up_end: Option<Index>,
    /// For this many more heartbeats, a rejection may predate the installation of that snapshot.
    install_heartbeats: u8,
    /// The bytes of log that the peer has acknowledged since its last snapshot began.
    replayed_bytes: usize,
    repairing: bool,
    last_contact: Instant,
    /// The latest read round that it has acknowledged (thesis §6.4).
    round: u64,
    sent_round: u64,
    /// Whether a new read round is a reason to send it a message. Every message carries the round.
    pub(super) is_asked_for_reads: bool,
    sent_committed: Index,
    /// An append is due even if there are no entries to send.
    append_due: bool,
    /// The heartbeat timer has fired, and no append or `Heartbeat` has been sent since.
    heartbeat_due: bool,
    sent_quorum_full: bool,
    /// The start of the leader's log in the last `Heartbeat`.
    sent_trimmed: Index,
    /// The last index that the leader has reported to this peer as synced on the leader's disk.
    sent_synced: Index,
    /// The end of the batch sent with the current probe.
    probed: Index,
    pub(super) health: Health,
}

/// The replication mode. While the peer's [`Window`] is full, new entries form the next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The point where the logs match is unknown. Send one append and wait for the reply; if it is
    /// lost, the next heartbeat probes again.
    Probe {
        sent: bool,
    },
    Replicate,
    /// The peer needs a trimmed entry. Each heartbeat probes it, and a snapshot is requested only
    /// after it responds, because the transfer would be wasted on a peer that is down.
    Snapshot(Sending),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sending {
    /// Not yet requested, or the last attempt failed. The peer's next rejection triggers a request.
    Due,
    Requested,
    /// In transit, with this last index.
    Through(Index),
}

/// The batch `(previous, through]`, not yet acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct InFlight {
    previous: Index,
    through: Index,
    bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    /// Entries from `next` on, as many as fit; possibly none.
    Entries,
    /// No entries: it serves as a heartbeat, or announces a read round or commit index.
    Empty,
}

impl Progress {
    pub(super) fn new(last_contact: Instant, next: Index) -> Self {
        Self {
            matched: Index::ZERO,
            next,
            state: State::Probe { sent: false },
            in_flight: VecDeque::new(),
            pace: Pace::default(),
            slot_used: last_contact,
            catching_up: None,
            catch_up_end: None,
            install_heartbeats: 0,
            replayed_bytes: 0,
            repairing: false,
            last_contact,
            round: 0,
            sent_round: 0,
            is_asked_for_reads: true,
            sent_committed: Index::ZERO,
            append_due: false,
            heartbeat_due: false,
            sent_quorum_full: false,
            sent_trimmed: Index::ZERO,
            sent_synced: Index::ZERO,
            probed: Index::ZERO,
            health: Health::new(last_contact, next),
        }
    }

    pub(super) fn on_contact(&mut self, now: Instant, round: u64) {
        self.last_contact = now;
        self.health.on_response(now);
        self.round = self.round.max(round);
    }

    pub(super) fn on_silent(&mut self) {
        self.last_contact = DISTANT_PAST;
    }

    pub(super) fn on_matched(&mut self, through: Index) {
        self.repairing = false;
        self.matched = self.matched.max(through);
        self.maybe_end_catch_up();
        self.continue_after(through);
    }

    /// Records that the peer holds the leader's entries through `through` but lost later ones, so
    /// its earlier acknowledgements of those no longer hold.
    pub(super) fn on_repairing(&mut self, through: Index) {
        self.repairing = true;
        self.matched = through;
        self.continue_after(through);
    }

    /// Handles a rejected append whose previous index was `refused`. The logs match at `agreement`
    /// at most, where `None` means before the log's start. Returns whether to request a snapshot.
    ///
    /// Rejections that match no outstanding append are stale and ignored. A rejection of an index
    /// that the peer once acknowledged is accepted, because corruption can lose entries and
    /// lowering `matched` is always safe.
    pub(super) fn on_conflict(&mut self, refused: Index, agreement: Option<Index>) -> bool {
        if !self.is_outstanding(refused) {
            return false;
        }
        let Some(agreement) = agreement else {
            return self.install_heartbeats == 0 && self.request_snapshot();
        };
        assert!(
            agreement < refused,
            "no step back from {refused}: {agreement}"
        );
        self.matched = self.matched.min(agreement);
        self.next = agreement.next();
        self.in_flight.clear();
        self.state = State::Probe { sent: false };
        false
    }

    /// Handles a transport failure, which probably lost the batches in flight. The next heartbeat
    /// probes the peer.
    pub(super) fn on_unreachable(&mut self) {
        self.probed = Index::ZERO;
        self.in_flight.clear();
        match self.state {
            State::Replicate => {
                self.next = self.matched.next();
                self.state = State::Probe { sent: true };
            }
            State::Probe { .. } | State::Snapshot(_) => {}
        }
    }

    /// Returns the index through which to tell the peer that the leader's own log is synced:
    /// `synced`, or the peer's `matched` if that is lower. The peer remembers it to detect a later
    /// rollback of the leader's disk. `None` if it was reported before, or the peer is not
    /// replicating.
    pub(super) fn take_synced_report(&mut self, synced: Index) -> Option<Index> {
        let through = synced.min(self.matched);
        let is_due = self.is_replicating() && through > self.sent_synced;
        // A peer that is not replicating may have missed a report, or forgotten it in a restart.
        self.sent_synced = if self.is_replicating() {
            through
        } else {
            Index::ZERO
        };
        is_due.then_some(through)
    }

    pub(super) fn on_heartbeat(&mut self) {
        self.install_heartbeats = self.install_heartbeats.saturating_sub(1);
        self.append_due = true;
        self.heartbeat_due = true;
        // It may have become faster than those that are asked.
        self.is_asked_for_reads = true;
    }

    /// Whether to send a `Heartbeat` message. An empty append usually serves as the heartbeat, but
    /// it queues behind the batches in flight, and carries no disk state or log start.
    pub(super) fn is_heartbeat_due(&self, round: u64, quorum_full: bool, trimmed: Index) -> bool {
        let is_busy = match self.state {
            State::Probe { sent } => sent,
            State::Replicate => !self.in_flight.is_empty(),
            State::Snapshot(_) => false,
        };
        let must_overtake_batch = is_busy && (self.heartbeat_due || self.is_round_due(round));
        // While disks are full, each heartbeat renews the peer's alarm, and its reply tells the
        // leader whether the peer has space again.
        let must_refresh_disk_state = self.heartbeat_due && (quorum_full || self.health.disk_full);
        let has_alarm_changed = self.sent_quorum_full != quorum_full;
        let must_report_trim = self.heartbeat_due && self.sent_trimmed < trimmed;
        must_overtake_batch || must_refresh_disk_state || has_alarm_changed || must_report_trim
    }

    const fn is_round_due(&self, round: u64) -> bool {
        self.is_asked_for_reads && self.sent_round < round
    }

    pub(super) fn on_heartbeat_sent(&mut self, round: u64, quorum_full: bool, trimmed: Index) {
        self.heartbeat_due = false;
        self.sent_trimmed = trimmed;
        self.sent_round = round;
        self.sent_quorum_full = quorum_full;
    }

    pub(super) fn on_trimmed(&mut self) {
        match self.state {
            State::Snapshot(_) => {}
            State::Probe { .. } | State::Replicate => {
                self.state = State::Snapshot(Sending::Due);
                self.in_flight.clear();
                self.catching_up = None;
            }
        }
    }

    pub(super) fn on_sent_all(&mut self) {
        self.catch_up_end.get_or_insert(Index(self.next.0 - 1));
        self.maybe_end_catch_up();
    }

    fn begin_catch_up(&mut self, after: Index) {
        self.catching_up = Some(after);
        self.catch_up_end = None;
        self.replayed_bytes = 0;
    }

    fn maybe_end_catch_up(&mut self) {
        if self.catch_up_end.is_some_and(|end| self.matched >= end) {
            self.catching_up = None;
        }
    }

    pub(super) fn on_snapshot_started(&mut self, last: Index) {
        if matches!(self.state, State::Snapshot(_)) {
            self.state = State::Snapshot(Sending::Through(last));
            self.replayed_bytes = 0;
        }
    }

    /// `start` is the log's start.
    pub(super) fn on_snapshot_sent(&mut self, last: Index, delivered: bool, start: Index) {
        if !matches!(self.state, State::Snapshot(_)) {
            return;
        }
        if delivered && last >= start {
            // A probe for the following entry shows whether the peer installed it.
            self.next = last.next();
            self.state = State::Probe { sent: false };
            self.begin_catch_up(last);
            self.install_heartbeats = INSTALL_HEARTBEATS;
        } else {
            self.state = State::Snapshot(Sending::Due);
        }
    }

    /// The index after which the log must be retained for this peer's snapshot: the last index of a
    /// snapshot in transit, or the peer's progress while it catches up after one.
    pub(super) fn snapshot_retention_index(&self) -> Option<Index> {
        match self.state {
            State::Snapshot(Sending::Through(last)) => Some(last),
            State::Snapshot(Sending::Due | Sending::Requested) => None,
            State::Probe { .. } | State::Replicate => {
                self.catching_up.map(|last| last.max(self.matched))
            }
        }
    }

    /// The next send slot: the time at which the window admits an append with new entries or a new
    /// commit index. `None` if there is nothing new, or if an acknowledgement must come first.
    pub(super) fn slot(&self, last: Index, committed: Index, window: Window) -> Option<Instant> {
        let has_update = self.next <= last || self.sent_committed < committed;
        if self.state != State::Replicate || !has_update {
            return None;
        }
        if self.in_flight.is_empty() {
            return Some(DISTANT_PAST);
        }
        let bytes = || self.in_flight.iter().map(|it| it.bytes).sum::<usize>();
        (self.in_flight.len() < window.depth && bytes() < window.bytes).then_some(self.pace.next)
    }

    /// Whether the peer has responded at least `delay` after the last send slot was used. If
    /// batches are still unacknowledged then, the network works and the peer's disk is probably
    /// stalled. The caller gives such a peer a larger window, so that it can keep applying entries
    /// from memory. Always `false` if the peer's disk is full, since it would never store further
    /// batches.
    pub(super) fn has_responded_after(&self, delay: Duration) -> bool {
        self.last_contact.since(self.slot_used) >= delay && !self.health.disk_full
    }

    /// The append that is due, if any. `has_slot` is whether the [`slot`](Self::slot) has come.
    pub(super) fn due(&self, last: Index, round: u64, has_slot: bool) -> Option<Due> {
        let is_requested = self.append_due || self.is_round_due(round);
        match self.state {
            State::Probe { sent: false } => Some(Due::Entries),
            State::Replicate if has_slot && self.next <= last => Some(Due::Entries),
            State::Replicate if has_slot => Some(Due::Empty),
            State::Probe { sent: true } | State::Replicate | State::Snapshot(_) => {
                is_requested.then_some(Due::Empty)
            }
        }
    }

    /// Returns the previous index of the next append. `start` is the log's start.
    pub(super) fn previous(&mut self, start: Index) -> Index {
        if matches!(self.state, State::Snapshot(_)) {
            self.next = start.next();
        }
        assert!(
            self.next > start,
            "next {} is not after the log's start {start}",
            self.next
        );
        Index(self.next.0 - 1)
    }

    pub(super) fn on_slot_used(&mut self, now: Instant, window: Window) {
        self.pace.on_sent(now, window);
        self.slot_used = now;
    }

    pub(super) fn on_sent(&mut self, due: Due, batch: &[Entry], committed: Index, round: u64) {
        let entries = batch.len() as u64;
        self.append_due = false;
        self.heartbeat_due = false;
        self.sent_round = round;
        self.sent_committed = committed;
        match (&mut self.state, due) {
            (State::Probe { sent }, Due::Entries) => {
                *sent = true;
                self.probed = Index(self.next.0 - 1 + entries);
            }
            (State::Replicate, Due::Entries) => {
                assert!(entries > 0, "an empty batch in flight");
                let previous = Index(self.next.0 - 1);
                self.next = Index(self.next.0 + entries);
                self.in_flight.push_back(InFlight {
                    previous,
                    through: Index(self.next.0 - 1),
                    bytes: batch.iter().map(Entry::weight).sum(),
                });
            }
            (State::Snapshot(_), Due::Entries) => panic!("entries to a peer that needs a snapshot"),
            (State::Probe { .. } | State::Replicate | State::Snapshot(_), Due::Empty) => {
                assert_eq!(entries, 0, "a bare message with entries");
            }
        }
    }

    pub(super) fn quorum_index(&self) -> Index {
        if self.repairing {
            Index::ZERO
        } else {
            self.matched
        }
    }

    /// The last index sent to the peer, if it can be expected to store and acknowledge it.
    pub(super) fn sent(&self) -> Option<Index> {
        let is_ready = self.state == State::Replicate && !self.repairing && !self.health.disk_full;
        is_ready.then(|| Index(self.next.0 - 1))
    }

    pub(super) fn matched(&self) -> Index {
        self.matched
    }

    pub(super) fn next(&self) -> Index {
        self.next
    }

    pub(super) fn replayed_bytes(&self) -> usize {
        self.replayed_bytes
    }

    pub(super) fn is_replicating(&self) -> bool {
        self.state == State::Replicate
    }

    pub(super) fn is_repairing(&self) -> bool {
        self.repairing
    }

    pub(super) fn needs_snapshot(&self) -> bool {
        matches!(self.state, State::Snapshot(_))
    }

    pub(super) fn last_contact(&self) -> Instant {
        self.last_contact
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    fn continue_after(&mut self, through: Index) {
        if matches!(self.state, State::Snapshot(_)) {
            if through.next() < self.next {
                // A stale reply from before the log was trimmed. The peer still needs a snapshot.
                return;
            }
            // The report of the snapshot's delivery travels apart from this reply, and may come
            // later or never.
            self.begin_catch_up(through);
        }
        self.install_heartbeats = 0;
        self.next = self.next.max(through.next());
        let acknowledged = self.in_flight.partition_point(|it| it.through <= through);
        let sizes = self.in_flight.drain(..acknowledged).map(|it| it.bytes);
        let bytes: usize = sizes.filter(|&bytes| bytes != FILLS_WINDOW).sum();
        self.replayed_bytes = self.replayed_bytes.saturating_add(bytes);
        // The reply may cover less than the probe's batch, which is then still in transit or on its
        // way to the peer's disk. Track the rest as in flight instead of resending it, and send an
        // empty append after it, which the peer rejects if the batch was lost.
        if self.state == (State::Probe { sent: true }) && self.probed >= self.next {
            self.in_flight.push_back(InFlight {
                previous: Index(self.next.0 - 1),
                through: self.probed,
                bytes: FILLS_WINDOW,
            });
            self.next = self.probed.next();
            self.append_due = true;
        }
        self.state = State::Replicate;
    }

    /// Marks a snapshot as requested. Returns `false` if it already was.
    fn request_snapshot(&mut self) -> bool {
        match self.state {
            State::Snapshot(Sending::Requested | Sending::Through(_)) => false,
            State::Snapshot(Sending::Due) | State::Probe { .. } | State::Replicate => {
                self.state = State::Snapshot(Sending::Requested);
                self.in_flight.clear();
                true
            }
        }
    }

    fn is_outstanding(&self, refused: Index) -> bool {
        // A probe or an empty append does not advance `next`, so its previous index is `next - 1`.
        let matches_empty_append = refused.next() == self.next;
        match self.state {
            State::Replicate => {
                matches_empty_append || self.in_flight.iter().any(|it| it.previous == refused)
            }
            State::Probe { .. } => matches_empty_append,
            // The log may have been trimmed since the probe was sent.
            State::Snapshot(_) => refused < self.next,
        }
    }
}

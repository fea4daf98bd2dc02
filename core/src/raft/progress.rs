//! The leader's replication progress for one peer, which determines what to send next.

use crate::ids::Index;
use crate::raft::health::Health;
use crate::time::Instant;

/// One peer, as its leader sees it.
///
/// Invariants: `matched < next`, except while the peer is being repaired or needs a snapshot; a
/// batch in flight ends just before `next`.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    /// The peer's disk is known to agree through here.
    matched: Index,
    /// Where the next append begins.
    next: Index,
    state: State,
    /// The last entry of a snapshot that has reached it, until it was sent all that followed.
    catching_up: Option<Index>,
    /// The peer lost synced entries: what it has does not count until it is whole.
    repairing: bool,
    /// When it was last heard from, in this term.
    heard: Instant,
    /// The newest round it has answered (thesis §6.4).
    round: u64,
    /// What the last message to it told of rounds and of commits.
    told_round: u64,
    told_committed: Index,
    /// A heartbeat is due.
    ping: bool,
    /// The heartbeat timer has fired, and nothing has been sent since.
    control_ping: bool,
    /// What the last `Heartbeat` said about disk space.
    told_quorum_full: bool,
    /// The start of the leader's log in the last `Heartbeat`.
    told_trimmed: Index,
    /// The end of the batch sent with the current probe.
    probed: Index,
    pub(super) health: Health,
}

/// How the peer is sent to. One batch is in flight at a time: what arrives meanwhile is the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// It is not known where the logs agree: one message, then wait for its answer. If that is
    /// lost, a heartbeat asks again.
    Probe { sent: bool },
    /// They agree up to `next`.
    Replicate { in_flight: Option<InFlight> },
    /// It needs an entry that was trimmed. Asked at each heartbeat whether that still holds: it
    /// gets a snapshot once it has said so, for one that is down would be sent it in vain.
    Snapshot(Sending),
}

/// How a snapshot for the peer stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sending {
    /// Nobody has been asked for one, or the last attempt failed: asked for when the peer next
    /// says that it lags.
    Due,
    /// It was asked for.
    Asked,
    /// It is on its way: it holds everything through here.
    Through(Index),
}

/// The batch `(previous, through]`, not yet acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct InFlight {
    previous: Index,
    through: Index,
}

/// What a message to the peer shall carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    /// Entries from `next` on, as many as fit; possibly none.
    Entries,
    /// None: a heartbeat, a round or a newer commit.
    Bare,
}

impl Progress {
    /// A peer of a new leader, whose log probably equals the leader's up to `next`.
    pub(super) fn new(heard: Instant, next: Index) -> Self {
        Self {
            matched: Index::ZERO,
            next,
            state: State::Probe { sent: false },
            catching_up: None,
            repairing: false,
            heard,
            round: 0,
            told_round: 0,
            told_committed: Index::ZERO,
            ping: false,
            control_ping: false,
            told_quorum_full: false,
            told_trimmed: Index::ZERO,
            probed: Index::ZERO,
            health: Health::new(heard, next),
        }
    }

    /// The peer answered.
    pub(super) fn on_heard(&mut self, now: Instant, round: u64) {
        self.heard = now;
        self.health.on_response(now);
        self.round = self.round.max(round);
    }

    /// It was never heard from in this term.
    pub(super) fn on_silent(&mut self) {
        self.heard = Instant::default();
    }

    /// The peer's disk agrees through `through`.
    pub(super) fn on_matched(&mut self, through: Index) {
        self.repairing = false;
        self.matched = self.matched.max(through);
        self.go_on(through);
    }

    /// The peer's disk agrees through `through`, but it has lost entries beyond: what it once
    /// acknowledged there is no longer true.
    pub(super) fn on_repairing(&mut self, through: Index) {
        self.repairing = true;
        self.matched = through;
        self.go_on(through);
    }

    /// The peer's log differs at `refused`, and agrees at `agreement` at the highest; `None` is
    /// before the log's start. Whether a snapshot is to be asked for.
    ///
    /// Only an answer to what is being asked counts: others are late. One about a place it had once
    /// acknowledged counts too, since a damaged disk forgets; believing it errs to the safe side.
    pub(super) fn on_conflict(&mut self, refused: Index, agreement: Option<Index>) -> bool {
        if !self.is_asked(refused) {
            return false;
        }
        let Some(agreement) = agreement else {
            return self.ask_for_snapshot();
        };
        assert!(
            agreement < refused,
            "no step back from {refused}: {agreement}"
        );
        self.matched = self.matched.min(agreement);
        self.next = agreement.next();
        self.state = State::Probe { sent: false };
        false
    }

    /// The transport gave up: what was in flight is probably lost. The next heartbeat asks.
    pub(super) fn on_unreachable(&mut self) {
        self.probed = Index::ZERO;
        match self.state {
            State::Replicate { .. } => {
                self.next = self.matched.next();
                self.state = State::Probe { sent: true };
            }
            State::Probe { .. } | State::Snapshot(_) => {}
        }
    }

    /// A heartbeat is due.
    pub(super) fn on_heartbeat(&mut self) {
        self.ping = true;
        self.control_ping = true;
    }

    /// Whether to send a `Heartbeat`: an append might wait behind a batch, disk space is short, or
    /// the log was trimmed.
    pub(super) fn is_heartbeat_due(&self, round: u64, quorum_full: bool, trimmed: Index) -> bool {
        let is_busy = match self.state {
            State::Probe { sent } => sent,
            State::Replicate { in_flight } => in_flight.is_some(),
            State::Snapshot(_) => false,
        };
        self.control_ping && (is_busy || quorum_full || self.health.disk_full)
            || is_busy && self.told_round < round
            || self.told_quorum_full != quorum_full
            || self.control_ping && self.told_trimmed < trimmed
    }

    pub(super) fn on_heartbeat_sent(&mut self, round: u64, quorum_full: bool, trimmed: Index) {
        self.control_ping = false;
        self.told_trimmed = trimmed;
        self.told_round = round;
        self.told_quorum_full = quorum_full;
    }

    /// The entry at `next` was trimmed.
    pub(super) fn on_trimmed(&mut self) {
        match self.state {
            State::Snapshot(_) => {}
            State::Probe { .. } | State::Replicate { .. } => {
                self.state = State::Snapshot(Sending::Due);
                self.catching_up = None;
            }
        }
    }

    /// It was sent all there is.
    pub(super) fn on_sent_all(&mut self) {
        self.catching_up = None;
    }

    /// A snapshot through `last` is on its way.
    pub(super) fn on_snapshot_started(&mut self, last: Index) {
        if matches!(self.state, State::Snapshot(_)) {
            self.state = State::Snapshot(Sending::Through(last));
        }
    }

    /// The snapshot through `last` has arrived, or has not. `start` is the log's.
    pub(super) fn on_snapshot_sent(&mut self, last: Index, delivered: bool, start: Index) {
        if !matches!(self.state, State::Snapshot(_)) {
            return;
        }
        if delivered && last >= start {
            // Whether it took it shows when it is asked about the entry after it.
            self.next = last.next();
            self.state = State::Probe { sent: false };
            self.catching_up = Some(last);
        } else {
            self.state = State::Snapshot(Sending::Due);
        }
    }

    /// Where the peer goes on after a snapshot: through where the one on its way goes, or how far
    /// it has come since it has it.
    pub(super) fn sending(&self) -> Option<Index> {
        match self.state {
            State::Snapshot(Sending::Through(last)) => Some(last),
            State::Snapshot(Sending::Due | Sending::Asked) => None,
            State::Probe { .. } | State::Replicate { .. } => {
                self.catching_up.map(|last| last.max(self.matched))
            }
        }
    }

    /// What to send now, if anything.
    pub(super) fn due(&self, last: Index, committed: Index, round: u64) -> Option<Due> {
        let asked = self.ping || self.told_round < round;
        match self.state {
            State::Probe { sent: false } => Some(Due::Entries),
            State::Replicate { in_flight: None } if self.next <= last => Some(Due::Entries),
            State::Replicate { in_flight: None } if self.told_committed < committed => {
                Some(Due::Bare)
            }
            State::Probe { sent: true } | State::Replicate { .. } | State::Snapshot(_) => {
                asked.then_some(Due::Bare)
            }
        }
    }

    /// Where the message to send begins: the entry before it. `start` is the log's.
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

    /// A message with `entries` entries from `next` on was sent.
    pub(super) fn on_sent(&mut self, due: Due, entries: u64, committed: Index, round: u64) {
        self.ping = false;
        self.control_ping = false;
        self.told_round = round;
        self.told_committed = committed;
        match (&mut self.state, due) {
            (State::Probe { sent }, Due::Entries) => {
                *sent = true;
                self.probed = Index(self.next.0 - 1 + entries);
            }
            (State::Replicate { in_flight }, Due::Entries) => {
                assert!(
                    in_flight.is_none() && entries > 0,
                    "a second batch in flight"
                );
                let previous = Index(self.next.0 - 1);
                self.next = Index(self.next.0 + entries);
                let through = Index(self.next.0 - 1);
                *in_flight = Some(InFlight { previous, through });
            }
            (State::Snapshot(_), Due::Entries) => panic!("entries to a peer that needs a snapshot"),
            (State::Probe { .. } | State::Replicate { .. } | State::Snapshot(_), Due::Bare) => {
                assert_eq!(entries, 0, "a bare message with entries");
            }
        }
    }

    /// Through where the peer's disk counts towards a quorum.
    pub(super) fn counted(&self) -> Index {
        if self.repairing {
            Index::ZERO
        } else {
            self.matched
        }
    }

    /// The peer's disk is known to agree through here.
    pub(super) fn matched(&self) -> Index {
        self.matched
    }

    /// Where the next append begins.
    pub(super) fn next(&self) -> Index {
        self.next
    }

    pub(super) fn is_repairing(&self) -> bool {
        self.repairing
    }

    pub(super) fn needs_snapshot(&self) -> bool {
        matches!(self.state, State::Snapshot(_))
    }

    /// When it was last heard from.
    pub(super) fn heard(&self) -> Instant {
        self.heard
    }

    /// The newest round it has answered.
    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// The logs agree through `through`: replicate from there on.
    fn go_on(&mut self, through: Index) {
        if matches!(self.state, State::Snapshot(_)) && through.next() < self.next {
            // A late answer, from before the log was trimmed: what follows is still missing.
            return;
        }
        self.next = self.next.max(through.next());
        self.state = match self.state {
            State::Replicate {
                in_flight: Some(batch),
            } if batch.through > through => State::Replicate {
                in_flight: Some(batch),
            },
            // The probe's batch may still be in transit, or on its way to the peer's disk. An empty
            // append behind it finds out whether it was lost.
            State::Probe { sent: true } if self.probed >= self.next => {
                let batch = InFlight {
                    previous: Index(self.next.0 - 1),
                    through: self.probed,
                };
                self.next = self.probed.next();
                self.ping = true;
                State::Replicate {
                    in_flight: Some(batch),
                }
            }
            State::Probe { .. } | State::Replicate { .. } | State::Snapshot(_) => {
                State::Replicate { in_flight: None }
            }
        };
    }

    /// Whether a snapshot is to be asked for: unless that was done already.
    fn ask_for_snapshot(&mut self) -> bool {
        match self.state {
            State::Snapshot(Sending::Asked | Sending::Through(_)) => false,
            State::Snapshot(Sending::Due) | State::Probe { .. } | State::Replicate { .. } => {
                self.state = State::Snapshot(Sending::Asked);
                true
            }
        }
    }

    /// Whether a message in flight may be asking about the entry at `refused`.
    fn is_asked(&self, refused: Index) -> bool {
        let bare = refused.next() == self.next;
        match self.state {
            State::Replicate {
                in_flight: Some(batch),
            } => bare || refused == batch.previous,
            State::Probe { .. } | State::Replicate { in_flight: None } => bare,
            // The log may have been trimmed since it was asked.
            State::Snapshot(_) => refused < self.next,
        }
    }
}

//! Tracks what a member can know about its peers from their messages. Also checks that members
//! report full disks accurately, and act on those reports (G9).
//!
//! The *quorum is full* if so many voters have full disks that no quorum can store a write.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::raft::{AppendOutcome, Message, MessageBody};
use quorate_core::{Index, Instant, NodeId, Replica, Term};

use crate::check::raft::membership::is_quorum;
use crate::check::{Checks, Verdict, ensure};
use crate::env::clock::Time;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Peer {
    pub last_response: Option<Arrival>,
    disk_reported_at: Option<Instant>,
    /// Whether its disk is full.
    pub is_full: bool,
    pub is_repairing: bool,
    /// The highest entry that it has acknowledged. The leader's own match index can be lower, after
    /// a rejection that arrived out of order.
    pub acknowledged: Index,
    caught_up: Option<CaughtUp>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    local: Instant,
    pub true_time: Time,
}

/// The first and last arrival in a series of acknowledgements of the leader's whole log, each
/// within half an election timeout of the one before.
#[derive(Clone, Copy, Debug)]
struct CaughtUp {
    first: Instant,
    last: Instant,
}

impl Peer {
    pub(super) fn has_kept_up(&self, now: Instant, timeout: Duration) -> bool {
        self.caught_up.is_some_and(|CaughtUp { first, last }| {
            last.since(first) > 2 * timeout && now.since(last) < timeout / 2
        })
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Peers {
    elected_at: Instant,
    peers: BTreeMap<NodeId, Peer>,
    /// The term and arrival time of the last heartbeat, if it said that no quorum has disk space.
    quorum_full_notice: Option<(Term, Instant)>,
}

impl Peers {
    pub(super) fn on_elected(&mut self, now: Instant) {
        *self = Self {
            elected_at: now,
            ..Self::default()
        };
    }

    pub(super) fn get(&self, id: NodeId) -> Peer {
        self.peers.get(&id).copied().unwrap_or_default()
    }

    /// The time without a response from `id`, counted from the election at most.
    pub(super) fn silence(&self, now: Instant, id: NodeId) -> Duration {
        now.since(
            self.get(id)
                .last_response
                .map_or(self.elected_at, |it| it.local),
        )
    }
}

impl Checks {
    pub(crate) fn before_message(
        &mut self,
        now: Time,
        node_index: usize,
        from: NodeId,
        message: &Message,
        replica: &Replica,
    ) {
        self.track_priorities(node_index, from, message, replica);
        let (record, raft) = (&mut self.records[node_index], replica.raft());
        // The message may complete a write, whose quota the member releases before it responds.
        record.quota.is_exact = false;
        let (member, term) = (&mut record.decisions, raft.hard_state().term);
        let Some(local) = member.clock else { return };
        if message.term < term {
            return;
        }
        if let MessageBody::Heartbeat { quorum_full, .. } = message.body {
            member.peers.quorum_full_notice = quorum_full.then_some((message.term, local));
        }
        if !raft.is_leader() || message.term != term {
            return;
        }
        member.changes.on_message(now, &message.body);
        let peer = member.peers.peers.entry(from).or_default();
        if let MessageBody::HeartbeatReply { disk_full, .. } = message.body {
            (peer.is_full, peer.disk_reported_at) = (disk_full, Some(local));
        } else if let MessageBody::AppendReply { outcome, .. } = &message.body {
            if let AppendOutcome::Matched { through } = *outcome {
                peer.acknowledged = peer.acknowledged.max(through);
                if through == raft.last().index {
                    let gap_max = self.config.election_timeout / 2;
                    let series = peer.caught_up.filter(|it| local.since(it.last) < gap_max);
                    let first = series.map_or(local, |it| it.first);
                    peer.caught_up = Some(CaughtUp { first, last: local });
                }
            }
            peer.is_repairing = match outcome {
                AppendOutcome::Matched { .. } => false,
                AppendOutcome::Repairing { .. } => true,
                AppendOutcome::Conflict { .. } => peer.is_repairing,
            };
        } else {
            return;
        }
        peer.last_response = Some(Arrival {
            local,
            true_time: now,
        });
    }

    /// G9: heartbeats and their replies carry the sender's actual state.
    pub(super) fn check_disk_report(
        &self,
        node_index: usize,
        body: &MessageBody,
        replica: &Replica,
    ) -> Verdict {
        let is_accurate = if let MessageBody::HeartbeatReply { disk_full, .. } = *body {
            disk_full == self.records[node_index].is_disk_full
        } else if let MessageBody::Heartbeat { quorum_full, .. } = *body {
            quorum_full == replica.is_quorum_full()
        } else {
            true
        };
        ensure(is_accurate, "G9", &[node_index], || {
            format!("n{node_index} misreports disk space in {body:?}")
        })
    }

    /// G9: a member treats the quorum as full exactly when the reports that it received say so.
    pub(super) fn check_disk_alarm(&self, node_index: usize, replica: &Replica) -> Verdict {
        let (record, raft) = (&self.records[node_index], replica.raft());
        let (peers, now) = (&record.decisions.peers, record.decisions.now());
        let (own_id, timeout) = (self.ids[node_index], self.config.election_timeout);
        // A report younger than half an election timeout must count, but an older one may or may
        // not. So compute both when the member may, and when it must, treat the quorum as full.
        let (may_be_full, must_be_full) = if raft.is_leader() {
            let configuration = raft.configuration();
            let is_full = |id| {
                if id == own_id {
                    record.is_disk_full
                } else {
                    peers.get(id).is_full
                }
            };
            let is_any_full = configuration
                .voters
                .iter()
                .chain(&configuration.outgoing)
                .any(|&id| is_full(id));
            let has_space = |is_up: &dyn Fn(NodeId) -> bool| {
                is_quorum(configuration, |id| {
                    !is_full(id) && (id == own_id || is_up(id))
                })
            };
            let is_surely_up = |id| {
                peers
                    .get(id)
                    .disk_reported_at
                    .is_some_and(|at| now.since(at) < timeout / 2)
            };
            let may_be_up = |id| peers.silence(now, id) < 2 * timeout;
            let has_led_for_a_timeout = now.since(peers.elected_at) > timeout;
            (
                is_any_full && !has_space(&is_surely_up),
                is_any_full && has_led_for_a_timeout && !has_space(&may_be_up),
            )
        } else {
            let quorum_full_notice = peers
                .quorum_full_notice
                .filter(|&(term, _)| term == raft.hard_state().term);
            let is_fresh = quorum_full_notice.is_some_and(|(_, at)| now.since(at) < timeout / 2);
            let is_stopping = record.shutdown_term.is_some();
            (
                quorum_full_notice.is_some() || is_stopping,
                is_fresh && raft.leader().is_some() && !is_stopping,
            )
        };
        let is_quorum_full = replica.is_quorum_full();
        let is_justified = if is_quorum_full {
            may_be_full
        } else {
            !must_be_full
        };
        ensure(is_justified, "G9", &[node_index], || {
            format!(
                "at {now:?}, n{node_index} has quorum_full={is_quorum_full}, own disk full={}, and \
                 {peers:?}",
                record.is_disk_full
            )
        })
    }
}

//! What a member has been told about its peers. G9: full disks are reported truthfully.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::raft::{AppendOutcome, Message, MessageBody};
use quorate_core::{Index, Instant, NodeId, Replica, Term};

use crate::check::membership::is_quorum;
use crate::check::{Checks, Verdict, ensure};
use crate::env::clock::Time;

/// The responses of one peer to the current leader.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Peer {
    /// The last one, by the leader's clock and in true time.
    pub responded: Option<(Instant, Time)>,
    /// The last one that reported on its disk.
    reported: Option<Instant>,
    pub is_full: bool,
    pub is_repairing: bool,
    /// The highest entry that it has acknowledged. A reordered refusal lowers the leader's record.
    pub acknowledged: Index,
    /// The first and the last of a series of prompt acknowledgements of the leader's whole log.
    current: Option<(Instant, Instant)>,
}

impl Peer {
    /// Whether it has kept up with the leader for two election timeouts.
    pub(super) fn is_current_for(&self, now: Instant, timeout: Duration) -> bool {
        self.current.is_some_and(|(first, last)| {
            last.since(first) > 2 * timeout && now.since(last) < timeout / 2
        })
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Peers {
    elected_at: Instant,
    peers: BTreeMap<NodeId, Peer>,
    /// Set while the last heartbeat said that no quorum has disk space.
    alarm: Option<(Term, Instant)>,
}

impl Peers {
    pub(super) fn elected(&mut self, now: Instant) {
        *self = Self {
            elected_at: now,
            ..Self::default()
        };
    }

    pub(super) fn get(&self, id: NodeId) -> Peer {
        self.peers.get(&id).copied().unwrap_or_default()
    }

    /// How long the leader has gone without a response from `id`.
    pub(super) fn silence(&self, now: Instant, id: NodeId) -> Duration {
        now.since(self.get(id).responded.map_or(self.elected_at, |it| it.0))
    }
}

impl Checks {
    /// Records a message from a current member before the replica handles it.
    pub(crate) fn before_message(
        &mut self,
        now: Time,
        node_index: usize,
        from: NodeId,
        message: &Message,
        replica: &Replica,
    ) {
        let (state, raft) = (&mut self.records[node_index], replica.raft());
        state.quota.is_exact = false;
        let (member, term) = (&mut state.decisions, raft.hard_state().term);
        let Some(local) = member.clock.filter(|_| message.term >= term) else {
            return;
        };
        if let MessageBody::Heartbeat { quorum_full, .. } = message.body {
            member.peers.alarm = quorum_full.then_some((message.term, local));
        }
        if !raft.is_leader() || message.term != term {
            return;
        }
        member.changes.on_message(now, &message.body);
        let peer = member.peers.peers.entry(from).or_default();
        if let MessageBody::HeartbeatReply { disk_full, .. } = message.body {
            (peer.is_full, peer.reported) = (disk_full, Some(local));
        } else if let MessageBody::AppendReply { outcome, .. } = &message.body {
            if *outcome
                == (AppendOutcome::Matched {
                    through: raft.last().index,
                })
            {
                let series = peer
                    .current
                    .filter(|it| local.since(it.1) < self.config.election_timeout / 2);
                peer.current = Some((series.map_or(local, |it| it.0), local));
            }
            if let AppendOutcome::Matched { through } = *outcome {
                peer.acknowledged = peer.acknowledged.max(through);
            }
            peer.is_repairing = match outcome {
                AppendOutcome::Matched { .. } => false,
                AppendOutcome::Repairing { .. } => true,
                AppendOutcome::Conflict { .. } => peer.is_repairing,
            };
        } else {
            return;
        }
        peer.responded = Some((local, now));
    }

    /// G9: heartbeats and their replies carry the sender's actual state.
    pub(super) fn check_disk_report(
        &self,
        node_index: usize,
        body: &MessageBody,
        replica: &Replica,
    ) -> Verdict {
        let is_true = if let MessageBody::HeartbeatReply { disk_full, .. } = *body {
            disk_full == self.records[node_index].full
        } else if let MessageBody::Heartbeat { quorum_full, .. } = *body {
            quorum_full == replica.is_quorum_full()
        } else {
            true
        };
        ensure(is_true, "G9", &[node_index], || {
            format!("n{node_index} misreports disk space in {body:?}")
        })
    }

    /// G9: a member holds that no quorum has disk space exactly when it was told so.
    pub(super) fn check_disk_alarm(&self, node_index: usize, replica: &Replica) -> Verdict {
        let (state, raft) = (&self.records[node_index], replica.raft());
        let (peers, now) = (&state.decisions.peers, state.decisions.now());
        let (own, timeout) = (self.ids[node_index], self.config.election_timeout);
        let (may, must) = if raft.is_leader() {
            let configuration = raft.configuration();
            let is_full = |id| {
                if id == own {
                    state.full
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
                is_quorum(configuration, |id| !is_full(id) && (id == own || is_up(id)))
            };
            let is_up = |id| {
                peers
                    .get(id)
                    .reported
                    .is_some_and(|at| now.since(at) < timeout / 2)
            };
            let may_be_up = |id| peers.silence(now, id) < 2 * timeout;
            let is_settled = now.since(peers.elected_at) > timeout;
            (
                is_any_full && !has_space(&is_up),
                is_any_full && is_settled && !has_space(&may_be_up),
            )
        } else {
            let alarm = peers
                .alarm
                .filter(|&(term, _)| term == raft.hard_state().term);
            let is_fresh = alarm.is_some_and(|(_, at)| now.since(at) < timeout / 2);
            let is_stopping = state.stops_in.is_some();
            (
                alarm.is_some() || is_stopping,
                is_fresh && raft.leader().is_some() && !is_stopping,
            )
        };
        let holds = replica.is_quorum_full();
        ensure(if holds { may } else { !must }, "G9", &[node_index], || {
            format!(
                "at {now:?}, n{node_index} has quorum_full={holds}, own disk full={}, and \
                 {peers:?}",
                state.full
            )
        })
    }
}

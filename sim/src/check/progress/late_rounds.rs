//! Checks that a read never waits for a heartbeat because one peer is late (V18).
//!
//! A leader may send a read round only to the peers that it expects to make a quorum. Within a few
//! milliseconds, it must have their confirmation or ask the other voters.

use std::collections::BTreeSet;

use quorate_core::membership::ClusterFormat;
use quorate_core::raft::{Message, MessageBody, Raft};
use quorate_core::{Duration, Instant, NodeId, Term};

use crate::check::hooks::rule::{Idle, Rules, Sent};
use crate::check::raft::membership::is_quorum;
use crate::check::{Checks, Verdict, ensure};

pub(in crate::check) const RULES: Rules = Rules {
    send: &[track_rounds],
    idle: &[late_rounds_go_to_all],
    ..Rules::NONE
};

const WAIT_MAX: Duration = Duration::from_millis(4);

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Member {
    /// The term and the number of the latest round that it has sent.
    latest: (Term, u64),
    /// That round, until a quorum has confirmed it.
    open: Option<Round>,
}

#[derive(Clone, Debug)]
struct Round {
    began: Instant,
    asked: BTreeSet<NodeId>,
    confirmed_by: BTreeSet<NodeId>,
}

impl Member {
    pub(in crate::check) fn on_receive(&mut self, from: NodeId, message: &Message, raft: &Raft) {
        if let MessageBody::AppendReply { round, .. } | MessageBody::HeartbeatReply { round, .. } =
            message.body
            && let Some(open) = self
                .open
                .as_mut()
                .filter(|_| self.latest == (message.term, round))
        {
            open.confirmed_by.insert(from);
            self.close_if_confirmed(raft);
        }
    }

    fn close_if_confirmed(&mut self, raft: &Raft) {
        self.open.take_if(|open| {
            let confirms = |id| id == raft.id() || open.confirmed_by.contains(&id);
            is_quorum(raft.configuration(), confirms)
        });
    }
}

fn track_rounds(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    let record = &mut checks.records[sent.node_index];
    if let MessageBody::Append { round, .. } | MessageBody::Heartbeat { round, .. } =
        sent.message.body
        && let Some(began) = record.decisions.clock().filter(|_| round > 0)
    {
        let (member, round) = (&mut record.late_round, (sent.message.term, round));
        if round > member.latest {
            member.latest = round;
            member.open = Some(Round {
                began,
                asked: BTreeSet::from([sent.replica.raft().id()]),
                confirmed_by: BTreeSet::new(),
            });
        }
        if let Some(open) = &mut member.open {
            open.asked.insert(sent.to);
        }
    }
    Ok(())
}

fn late_rounds_go_to_all(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    let (node_index, replica, raft) = (idle.node_index, idle.replica, idle.replica.raft());
    let record = &mut checks.records[node_index];
    let member = &mut record.late_round;
    member.close_if_confirmed(raft);
    let (Some(open), Some(now)) = (&member.open, record.decisions.clock()) else {
        return Ok(());
    };
    // In format 1, a round must wait for the batch in flight to each peer.
    let applies = record.leader_term == Some(member.latest.0)
        && replica.membership().format() >= ClusterFormat::V2;
    let next_step = replica.deadline().map(|at| at.max(now));
    let is_unasked = |id: &NodeId| raft.configuration().is_voter(*id) && !open.asked.contains(id);
    if !applies
        || next_step.is_some_and(|at| at <= open.began + WAIT_MAX)
        || !raft.configuration().members().any(|id| is_unasked(&id))
    {
        return Ok(());
    }
    let mut peers = replica.member_progress(now).into_iter();
    let skipped = peers.find(|(id, it)| is_unasked(id) && !it.needs_snapshot);
    ensure(skipped.is_none(), "V18", &[node_index], || {
        format!("n{node_index} does not ask {skipped:?} before {next_step:?} to confirm {open:?}")
    })
}

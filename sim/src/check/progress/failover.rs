//! Checks what a follower does after a hint that its leader's process has ended (V16).
//!
//! It gives a silent leader up soon, but not before a response could have arrived. It then keeps
//! asking for pre-votes, and keeps its clients while the others may still wait for their timeouts.
//! Time limits have a margin of a factor of two.

use std::collections::BTreeMap;

use quorate_core::raft::{Message, MessageBody};
use quorate_core::replica::Impairment;
use quorate_core::{Config, Duration, Instant, NodeId, Replica, Term};

use crate::check::hooks::rule::{Idle, Rules, Sent};
use crate::check::{Checks, Verdict, ensure};
use crate::marks::Mark;

pub(in crate::check) const RULES: Rules = Rules {
    send: &[track_pre_votes],
    idle: &[hints_are_followed],
    ..Rules::NONE
};

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Member {
    /// As its transport has reported them.
    round_trips: BTreeMap<NodeId, Duration>,
    suspicion: Option<Suspicion>,
}

#[derive(Clone, Copy, Debug)]
struct Suspicion {
    leader: NodeId,
    term: Term,
    since: Instant,
    round_trip: Duration,
    /// Whether a message has arrived that may have ended the suspicion, or the leadership.
    is_doubtful: bool,
    campaign: Option<Campaign>,
}

#[derive(Clone, Copy, Debug)]
struct Campaign {
    since: Instant,
    /// The latest of `since`, a repair's end, and a request for pre-votes, its own or a rival's.
    asked_at: Instant,
    /// Whether another member campaigns too, for which this one may wait.
    has_rival: bool,
    /// As of the previous check.
    was_repairing: bool,
}

impl Member {
    /// The time in which all voters can have had their turn to campaign.
    fn turns(&self, replica: &Replica, config: &Config) -> Duration {
        let turn = |id| self.round_trip(id) + config.heartbeat_interval / 20;
        replica.raft().configuration().members().map(turn).sum()
    }

    fn round_trip(&self, peer: NodeId) -> Duration {
        self.round_trips.get(&peer).copied().unwrap_or_default()
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest are alike")]
    pub(in crate::check) fn on_receive(&mut self, now: Instant, from: NodeId, message: &Message) {
        let Some(suspicion) = &mut self.suspicion else {
            return;
        };
        let is_leader = (from, message.term) == (suspicion.leader, suspicion.term);
        match message.body {
            MessageBody::Append { .. }
            | MessageBody::Heartbeat { .. }
            | MessageBody::PreVoteReply { granted: false }
                if is_leader =>
            {
                self.suspicion = None;
            }
            MessageBody::PreVote { .. } => {
                if let Some(campaign) = &mut suspicion.campaign {
                    (campaign.has_rival, campaign.asked_at) = (true, now);
                }
            }
            MessageBody::PreVoteReply { .. } => {}
            _ => suspicion.is_doubtful = true,
        }
    }
}

impl Checks {
    pub(crate) fn on_round_trip(&mut self, node_index: usize, peer: NodeId, time: Duration) {
        let member = &mut self.records[node_index].failover;
        member.round_trips.insert(peer, time);
        // The member may have set a timer by the old value.
        if let Some(suspicion) = &mut member.suspicion {
            suspicion.is_doubtful = true;
        }
    }

    /// Call after the replica has handled a hint about `peer`, at the local time `now`.
    pub(crate) fn on_hint(&mut self, now: Instant, node_index: usize, peer: NodeId, it: &Replica) {
        let (member, raft) = (&mut self.records[node_index].failover, it.raft());
        let term = raft.hard_state().term;
        let is_known = member.suspicion.is_some_and(|it| it.term == term);
        // No other leader could take new data while too many disks are full.
        if raft.leader_to_ask() == Some(peer) && !raft.is_quorum_full() && !is_known {
            member.suspicion = Some(Suspicion {
                leader: peer,
                term,
                since: now,
                round_trip: member.round_trip(peer),
                is_doubtful: false,
                campaign: None,
            });
        }
    }
}

fn track_pre_votes(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    let record = &mut checks.records[sent.node_index];
    if let MessageBody::PreVote { .. } = sent.message.body
        && let Some(suspicion) = &mut record.failover.suspicion
        && let (Some(campaign), Some(now)) = (&mut suspicion.campaign, record.decisions.clock())
    {
        campaign.asked_at = now;
    }
    Ok(())
}

fn hints_are_followed(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    let (node_index, replica, raft) = (idle.node_index, idle.replica, idle.replica.raft());
    let (record, config) = (&mut checks.records[node_index], &checks.config);
    let (Some(mut suspicion), Some(now)) = (record.failover.suspicion, record.decisions.clock())
    else {
        return Ok(());
    };
    let is_leaving = record.shutdown_term.is_some() || record.has_lost_directory;
    if raft.hard_state().term != suspicion.term || is_leaving || replica.is_removed() {
        record.failover.suspicion = None;
        return Ok(());
    }
    if suspicion.is_doubtful {
        return Ok(());
    }
    let fail = |holds: bool, what: &str| {
        ensure(holds, "V16", &[node_index], || {
            format!("at {now}, n{node_index} {what}, after {suspicion:?}")
        })
    };
    let waited = now.since(suspicion.since);
    if raft.leader().is_some() {
        let wait_max = 6 * suspicion.round_trip + config.heartbeat_interval;
        return fail(waited <= wait_max, "still follows a silent leader");
    }
    let is_repairing = raft.repairing().is_some();
    let Some(mut campaign) = suspicion.campaign else {
        let has_timed_out = raft.age(now) >= Some(config.election_timeout);
        let wait_min = suspicion.round_trip * 3 / 2 + config.heartbeat_interval / 4;
        fail(
            waited >= wait_min || has_timed_out,
            "gives its leader up too early",
        )?;
        (checks.model.marks).add_if(!has_timed_out, Mark::LeaderGivenUp);
        // After an ordinary timeout, the member need not hurry.
        suspicion.is_doubtful = has_timed_out;
        suspicion.campaign = Some(Campaign {
            since: now,
            asked_at: now,
            has_rival: false,
            was_repairing: is_repairing,
        });
        record.failover.suspicion = Some(suspicion);
        return Ok(());
    };
    let leaderless = now.since(campaign.since);
    let is_isolated = replica.impairment() == Some(Impairment::Isolated);
    let is_early = leaderless < config.election_timeout * 3 / 2;
    fail(!(is_isolated && is_early), "sends its clients away")?;
    // A member must not campaign during a repair, so that time is no pause.
    if campaign.was_repairing {
        campaign.asked_at = now;
    }
    campaign.was_repairing = is_repairing;
    record.failover.suspicion = Some(Suspicion {
        campaign: Some(campaign),
        ..suspicion
    });
    let may_lead = raft.configuration().is_voter(raft.id()) && !is_repairing;
    let mut pause_max = 2 * record.failover.turns(replica, config);
    if campaign.has_rival {
        pause_max += 2 * config.heartbeat_interval;
    }
    let must_hurry = may_lead && !record.is_disk_full && leaderless < config.election_timeout / 2;
    let is_late = now.since(campaign.asked_at) > pause_max;
    fail(!(must_hurry && is_late), "asks for no pre-votes")
}

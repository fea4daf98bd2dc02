//! Checks leader priorities (V14), as `docs/membership.md` describes them.
//!
//! A follower announces its priority exactly while it is healthy. A leader transfers leadership in
//! response only if the follower has been ready for the whole wait, which each transfer doubles. It
//! must do so if the follower has surely been ready, and is the best.

use std::collections::BTreeMap;

use quorate_core::membership::{ClusterFormat, MembershipMessage};
use quorate_core::raft::{AppendOutcome, Message, MessageBody};
use quorate_core::{Index, Instant, NodeId, Replica, Term};

use crate::check::hooks::rule::Step;
use crate::check::{Checks, Verdict, ensure};
use crate::marks::Mark;

#[derive(Clone, Debug, Default)]
pub(super) struct Priorities {
    /// Whether the member has been healthy, and whether unhealthy, since it was last idle.
    was_healthy: bool,
    was_unhealthy: bool,
    /// The same two at its last step.
    health: (bool, bool),
    has_slow_checkpoint: bool,
    /// The time and the commit index of its last announcement.
    announced: (Instant, Index),
    owes_announcement: bool,
    term: Term,
    followers: BTreeMap<NodeId, Follower>,
    /// The number of its recent transfers because of priorities, and the time of the last.
    transfers: (u32, Instant),
    /// Whether the message that it is handling may, and whether it must, start a transfer.
    expected: Option<(bool, bool)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Follower {
    priority: u16,
    announced_at: Instant,
    /// Since when it may have been ready to lead, and since when it surely has.
    maybe_since: Option<Instant>,
    surely_since: Option<Instant>,
    /// The last two times at which it acknowledged the whole log.
    level_at: [Instant; 2],
    /// An entry that it lacked at its last announcement, and since when.
    lacks: Option<(Index, Instant)>,
}

impl Checks {
    pub(super) fn track_priorities(
        &mut self,
        node_index: usize,
        from: NodeId,
        message: &Message,
        replica: &Replica,
    ) {
        let (member, raft) = (&mut self.records[node_index].decisions, replica.raft());
        let Some(now) = member
            .clock
            .filter(|_| message.term == raft.hard_state().term)
        else {
            return;
        };
        let (peer, timeout) = (member.peers.get(from), self.config.election_timeout);
        let (state, own) = (&mut member.priorities, replica.policy().leader_priority);
        if !raft.is_leader() {
            state.owes_announcement |= own > 0
                && matches!(message.body, MessageBody::Heartbeat { .. })
                && raft.leader_to_ask() == Some(from)
                && raft.membership().format() >= ClusterFormat::V2
                && now.since(state.announced.0) > timeout;
            return;
        }
        if std::mem::replace(&mut state.term, message.term) != message.term {
            state.followers.clear();
        }
        let (follower, last) = (state.followers.entry(from).or_default(), raft.last().index);
        if let MessageBody::AppendReply { outcome, .. } = &message.body
            && matches!(*outcome, AppendOutcome::Matched { through } if through == last)
        {
            follower.level_at = [follower.level_at[1], now];
        }
        let MessageBody::Membership(MembershipMessage::Priority { priority }) = message.body else {
            return;
        };
        let lacks = follower
            .lacks
            .filter(|&(index, _)| peer.acknowledged < index);
        follower.lacks = lacks.or(Some((last, now)));
        let may_be_ready = priority > 0
            && raft.configuration().voters.contains(&from)
            && !peer.is_full
            && !peer.is_repairing
            && lacks.is_none_or(|(_, since)| now.since(since) < 2 * timeout);
        let [earlier, later] = follower.level_at;
        let lag = later.since(earlier).max(now.since(later));
        let is_ready = may_be_ready && lag <= timeout / 4 + self.config.heartbeat_interval;
        let is_valid = |it: &Follower| now.since(it.announced_at) < 2 * timeout;
        let continues = is_valid(follower);
        let since = |it: Option<Instant>| it.filter(|_| continues).unwrap_or(now);
        follower.maybe_since = may_be_ready.then(|| since(follower.maybe_since));
        follower.surely_since = is_ready.then(|| since(follower.surely_since));
        (follower.priority, follower.announced_at) = (priority, now);

        if now.since(state.transfers.1) >= 1_280 * timeout {
            state.transfers.0 = 0;
        }
        let (follower, wait) = (*follower, timeout * (10 << state.transfers.0.min(5)));
        let has_waited = |since: Option<Instant>| since.is_some_and(|it| now.since(it) >= wait);
        let is_outranked = |since: fn(&Follower) -> Option<Instant>| {
            let voters = raft.configuration().voters.iter();
            let mut others = voters.filter_map(|it| state.followers.get(it));
            others.any(|it| it.priority > priority && is_valid(it) && since(it).is_some())
        };
        let is_sending = raft
            .sending()
            .values()
            .any(|&it| it >= raft.log_start().index);
        let is_free = priority > own && !is_sending && !raft.configuration().is_joint();
        let may =
            is_free && has_waited(follower.maybe_since) && !is_outranked(|it| it.surely_since);
        let must =
            is_free && has_waited(follower.surely_since) && !is_outranked(|it| it.maybe_since);
        state.expected = (!raft.is_handing_over()).then_some((may, must));
    }

    pub(super) fn check_priority_transfer(&mut self, step: &Step<'_>) -> Verdict {
        let (record, replica) = (&mut self.records[step.node_index], step.replica);
        let (now, state) = (record.decisions.now(), &mut record.decisions.priorities);
        if replica.policy().leader_priority > 0 {
            let raft = replica.raft();
            let is_healthy = replica.impairment().is_none()
                && !replica.holdings().is_throttled
                && raft.repairing().is_none()
                && !record.is_disk_full
                && !record.maintenance.is_failing()
                && record.shutdown_term.is_none();
            let is_unhealthy = !is_healthy
                || !raft.configuration().is_voter(raft.id())
                || replica.store().applied().index < state.announced.1;
            state.health = (is_healthy, is_unhealthy);
            state.was_healthy |= is_healthy;
            state.was_unhealthy |= is_unhealthy;
        }
        // A member with a slow checkpoint may announce zero, whether or not it has a priority.
        state.has_slow_checkpoint = replica.has_slow_checkpoint();
        state.was_unhealthy |= state.has_slow_checkpoint;
        let Some((may, must)) = state.expected.take() else {
            return Ok(());
        };
        let transfers = replica.raft().is_handing_over();
        ensure(
            if transfers { may } else { !must },
            "V14",
            &[step.node_index],
            || {
                let verb = if transfers { "transfers" } else { "keeps" };
                format!("at {now}, the leader wrongly {verb} its leadership: {state:?}")
            },
        )?;
        if transfers {
            state.transfers = (state.transfers.0 + 1, now);
            self.model.marks.add(Mark::PriorityTransfer);
        }
        Ok(())
    }

    pub(super) fn check_announcement(
        &mut self,
        node_index: usize,
        body: &MessageBody,
        replica: &Replica,
    ) -> Verdict {
        let MessageBody::Membership(MembershipMessage::Priority { priority }) = *body else {
            return Ok(());
        };
        let member = &mut self.records[node_index].decisions;
        let (now, state) = (member.now(), &mut member.priorities);
        (state.announced, state.owes_announcement) = ((now, replica.raft().committed()), false);
        let own = replica.policy().leader_priority;
        let is_true = match priority {
            0 => state.was_unhealthy,
            _ => state.was_healthy && (priority == own || own == 0),
        };
        (self.model.marks).add_if(priority == 0, Mark::PriorityWithheld);
        ensure(is_true, "V14", &[node_index], || {
            format!("n{node_index} announces the priority {priority}: {state:?}")
        })
    }
}

impl Priorities {
    pub(super) fn on_idle(&mut self, node_index: usize) -> Verdict {
        (self.was_healthy, self.was_unhealthy) = self.health;
        self.was_unhealthy |= self.has_slow_checkpoint;
        ensure(!self.owes_announcement, "V14", &[node_index], || {
            format!("n{node_index} no longer announces its priority")
        })
    }
}

//! Checks a leader's decisions on membership changes: the preconditions of a new membership (G1 to
//! G4), and the reasons for refusing one (J6). The manual does not list these:
//!
//! * **G3.** A promoted learner responds, has disk space and has caught up.
//! * **G4.** A format is activated only if every started member has announced it and is up. Format
//!   5 is exempt, because every peer of this version supports it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_core::membership::{
    ClusterFormat, Membership, MembershipChange, MembershipError, MembershipMessage,
};
use quorate_core::raft::{Configuration, MessageBody, Payload};
use quorate_core::{Index, Instant, NodeId, Replica, Thresholds};

use super::change::{Members, is_invalid};
use crate::check::hooks::rule::Step;
use crate::check::raft::membership::is_quorum;
use crate::check::{Checks, Verdict, Violation, ensure};
use crate::env::clock::Time;
use crate::marks::Mark;

/// A new cluster activates its format by this index, before its members have responded.
const BOOTSTRAP_INDEX: Index = Index(3);

#[derive(Clone, Debug)]
pub(super) struct Decision {
    at: Time,
    change: MembershipChange,
    error: Option<MembershipError>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Changes {
    /// The requests that may await a decision here, with the time of their arrival.
    local: Vec<(MembershipChange, Time)>,
    /// Likewise, the requests that peers have forwarded, by the token that identifies each.
    forwarded: BTreeMap<u64, (MembershipChange, Time)>,
    /// A retry gets the same refusal even if the state has changed, so only the first is checked.
    refused_tokens: BTreeSet<u64>,
    /// The membership, each node's announced format, and the local clock at the previous step.
    latest: Option<Arc<Membership>>,
    formats: Vec<Option<ClusterFormat>>,
    clock: Instant,
    /// Whether its version supports [`ClusterFormat::MIN`], and so must activate it first.
    must_activate: bool,
    /// While it leads: each last index that its log has had, and since when.
    log_growth: VecDeque<(Instant, Index)>,
}

impl Changes {
    pub(super) fn on_request(&mut self, now: Time, change: &MembershipChange) {
        self.local.push((change.clone(), now));
    }

    pub(super) fn on_message(&mut self, now: Time, body: &MessageBody) {
        if let MessageBody::Membership(MembershipMessage::Request { token, change, .. }) = body {
            self.forwarded
                .entry(*token)
                .or_insert_with(|| (change.clone(), now));
        }
    }
}

impl Checks {
    /// Records the highest format of the version that starts at `node_index`.
    pub(crate) fn on_version(&mut self, node_index: usize, format_max: ClusterFormat) {
        self.records[node_index].decisions.changes.must_activate = format_max >= ClusterFormat::MIN;
    }

    pub(super) fn check_new_membership(&mut self, step: &Step<'_>) -> Verdict {
        let (node_index, replica, raft) = (step.node_index, step.replica, step.replica.raft());
        let new = raft.membership();
        let changes = &mut self.records[node_index].decisions.changes;
        let previous = changes.latest.replace(new.clone());
        if previous.as_ref().unwrap_or(new).format() < ClusterFormat::MIN {
            self.check_activation_precedes_writes(step)?;
        }
        if let Some(old) = previous
            && !Arc::ptr_eq(&old, new)
            && step.leader_term.is_some()
            && old != *new
        {
            self.check_transition(step, &Members::of(&old), &Members::of(new))?;
        }
        let member = &mut self.records[node_index].decisions;
        let (now, changes) = (member.now(), &mut member.changes);
        changes.clock = now;
        if new.format() < ClusterFormat::MAX {
            changes.formats.clear();
            changes
                .formats
                .extend(self.ids.iter().map(|&id| replica.peer_format(id)));
        }
        if !step.is_still_leader() {
            changes.log_growth.clear();
        }
        let last = raft.last().index;
        let has_grown = changes
            .log_growth
            .back()
            .is_none_or(|&(_, index)| index != last);
        if step.leader_term.is_some() && has_grown {
            changes.log_growth.push_back((now, last));
        }
        Ok(())
    }

    /// G1: it ends a joint configuration, raises the format, or carries out one valid request.
    fn check_transition(&mut self, step: &Step<'_>, old: &Members, new: &Members) -> Verdict {
        let node_index = step.node_index;
        let no_valid_request = || {
            Violation::new(
                "G1",
                &[node_index],
                format!("n{node_index} changes {old:?} to {new:?} without a valid request"),
            )
        };
        if !old.configuration.outgoing.is_empty() {
            if old.finalized() != *new {
                return Err(no_valid_request());
            }
            return Ok(());
        }
        let mut activated = old.clone();
        activated.format = new.format;
        if new.format > old.format && activated == *new {
            return self.check_activation(step, new.format);
        }
        let changes = &self.records[node_index].decisions.changes;
        // An automatic promotion counts as a request from time 0. If several fit, the earliest
        // gives the weakest condition on the quorum's responses, so it cannot raise a false alarm.
        let requested = changes
            .local
            .iter()
            .chain(changes.forwarded.values())
            .cloned();
        let automatic = old.automatic_promotions().map(|change| (change, Time(0)));
        let causes = requested
            .chain(automatic)
            .filter(|(change, _)| old.after(change).as_ref() == Ok(new));
        let causes: Vec<_> = causes.collect();
        let (change, since) = causes
            .iter()
            .min_by_key(|(_, arrived)| *arrived)
            .ok_or_else(no_valid_request)?;
        self.check_quorum_responded("G2", node_index, &old.configuration, *since)?;
        self.check_quorum_responded("G2", node_index, &new.configuration, *since)?;
        if let MembershipChange::Promote { id } = *change {
            self.check_promotion(step, id)?;
        }
        let accepted = causes.into_iter().map(|(change, _)| Decision {
            at: step.now,
            change,
            error: None,
        });
        self.decisions.membership.extend(accepted);
        Ok(())
    }

    /// G2: a quorum with intact logs has responded since the request arrived.
    fn check_quorum_responded(
        &self,
        id: &'static str,
        node_index: usize,
        configuration: &Configuration,
        since: Time,
    ) -> Verdict {
        let peers = &self.records[node_index].decisions.peers;
        let is_healthy = |id| {
            let peer = peers.get(id);
            id == self.ids[node_index]
                || !peer.is_repairing && peer.last_response.is_some_and(|it| it.true_time >= since)
        };
        let has_quorum = is_quorum(configuration, is_healthy);
        ensure(has_quorum, id, &[node_index], || {
            format!(
                "no quorum of {configuration:?} has responded to n{node_index} since {since}: \
                 {peers:?}"
            )
        })
    }

    /// G3: a promoted learner responds, can store entries, and has all but the most recent ones.
    fn check_promotion(&self, step: &Step<'_>, id: NodeId) -> Verdict {
        let (node_index, member) = (step.node_index, &self.records[step.node_index].decisions);
        let (now, timeout) = (member.now(), self.config.election_timeout);
        let peer = member.peers.get(id);
        let log_growth = &member.changes.log_growth;
        let old_log_end = log_growth
            .iter()
            .rfind(|(at, _)| now.since(*at) >= 3 * timeout);
        let needed = old_log_end
            .or(log_growth.front())
            .map_or(Index::ZERO, |&(_, index)| index);
        let matched = step
            .replica
            .raft()
            .matched()
            .get(&id)
            .copied()
            .unwrap_or_default();
        let is_ready = peer.last_response.is_some()
            && member.peers.silence(now, id) < 2 * timeout
            && !peer.is_full
            && !peer.is_repairing
            && matched.max(peer.acknowledged).next() >= needed;
        ensure(is_ready, "G3", &[node_index], || {
            format!(
                "at {now:?}, n{node_index} promotes {id}, which has {matched} of {needed}: {peer:?}"
            )
        })
    }

    /// P9, for a step that began in an old format.
    fn check_activation_precedes_writes(&self, step: &Step<'_>) -> Verdict {
        let (node_index, record) = (step.node_index, &self.records[step.node_index]);
        if !record.decisions.changes.must_activate {
            return Ok(());
        }
        let is_activation = |payload: &Payload| {
            let Payload::Membership(membership) = payload else {
                return false;
            };
            membership.format() >= ClusterFormat::MIN
        };
        let write = record
            .new_entries(step.replica.raft())
            .take_while(|it| !is_activation(&it.payload))
            .filter(|it| Some(it.id.term) == step.leader_term)
            .find(|it| matches!(it.payload, Payload::Command(_)));
        ensure(write.is_none(), "P9", &[node_index], || {
            format!("n{node_index} appends {write:?} before the activation")
        })
    }

    /// G4. Each member must be up, because a stopped one may have been rolled back.
    fn check_activation(&mut self, step: &Step<'_>, format: ClusterFormat) -> Verdict {
        let (node_index, raft) = (step.node_index, step.replica.raft());
        let member = &self.records[node_index].decisions;
        let appended = self.records[node_index]
            .new_entries(raft)
            .find(|it| it.payload.configuration().is_some());
        let is_bootstrap = appended.is_some_and(|entry| entry.id.index <= BOOTSTRAP_INDEX);
        for (other, &id) in self.ids.iter().enumerate() {
            let info = raft.membership().members().get(&id);
            if other == node_index || info.is_none_or(|info| info.identity.is_none()) {
                continue;
            }
            let before = member.changes.formats.get(other).copied().flatten();
            let announced = before.max(step.replica.peer_format(id));
            let is_up = member.peers.get(id).last_response.is_some()
                && member.peers.silence(member.changes.clock, id)
                    < 2 * self.config.election_timeout;
            if format == ClusterFormat::MIN {
                let is_absent = announced < Some(format) && !is_bootstrap;
                (self.model.marks).add_if(is_absent, Mark::UpgradedByMajority);
                continue;
            }
            let is_ready = announced >= Some(format) && (is_up || is_bootstrap);
            ensure(is_ready, "G4", &[node_index, other], || {
                format!(
                    "n{node_index} activates format {format}, but n{other} has announced \
                     {announced:?}, up={is_up}"
                )
            })?;
        }
        Ok(())
    }

    /// J6, for a refusal that the leader sends to another member.
    pub(super) fn check_sent_refusal(
        &mut self,
        now: Time,
        node_index: usize,
        body: &MessageBody,
        replica: &Replica,
    ) -> Verdict {
        let changes = &mut self.records[node_index].decisions.changes;
        if let MessageBody::Membership(MembershipMessage::Refused { token, error }) = body
            && let Some((change, since)) = changes.forwarded.get(token).cloned()
        {
            if changes.refused_tokens.insert(*token) {
                self.check_refusal(node_index, &change, since, error, replica)?;
            }
            self.decisions.membership.push(Decision {
                at: now,
                change,
                error: Some(error.clone()),
            });
        }
        Ok(())
    }

    /// J6: the result is either a leader's decision, or follows from the member's own state.
    pub(super) fn check_change_result(
        &mut self,
        node_index: usize,
        change: &MembershipChange,
        since: Time,
        error: Option<&MembershipError>,
        replica: &Replica,
    ) -> Verdict {
        let decisions = self.decisions.membership.iter().rev();
        let mut recent = decisions.take_while(|it| it.at >= since);
        if recent.any(|it| it.change == *change && it.error.as_ref() == error) {
            return Ok(());
        }
        let membership = replica.membership();
        let is_justified = match (error, change) {
            // Another request may have removed the member.
            (None, MembershipChange::Remove { .. }) => true,
            (None, _) => false,
            (Some(MembershipError::InvalidMember), _) => is_invalid(change),
            (Some(MembershipError::Removed(it)), MembershipChange::Remove { id }) => {
                it == id && membership.is_removed(*id)
            }
            (Some(error), _) => {
                return self.check_refusal(node_index, change, since, error, replica);
            }
        };
        ensure(is_justified, "J6", &[node_index], || {
            format!("n{node_index} ends {change:?} with {error:?}, which no leader has decided")
        })
    }

    /// J6: checks that the leader's `error` for `change` is true of its membership and its peers.
    fn check_refusal(
        &mut self,
        node_index: usize,
        change: &MembershipChange,
        since: Time,
        error: &MembershipError,
        replica: &Replica,
    ) -> Verdict {
        let (raft, member) = (replica.raft(), &self.records[node_index].decisions);
        let old = Members::of(raft.membership());
        let is_justified = match (error, old.after(change)) {
            _ if !raft.is_leader() => false,
            (MembershipError::QuorumAtRisk { unavailable }, next) => {
                self.model.marks.add(Mark::QuorumAtRisk);
                let loses_quorum =
                    |it: &Members| !is_quorum(&it.configuration, |id| !unavailable.contains(&id));
                unavailable
                    .iter()
                    .all(|&id| self.may_be_unavailable(node_index, id, replica))
                    && (loses_quorum(&old) || next.as_ref().is_ok_and(loses_quorum))
            }
            (&MembershipError::LearnerNotReady(id), Ok(_)) => {
                let peer = member.peers.get(id);
                let timeout = self.config.election_timeout;
                let is_ready =
                    peer.has_kept_up(member.now(), timeout) && !peer.is_full && !peer.is_repairing;
                *change == MembershipChange::Promote { id } && !is_ready
            }
            (_, Ok(_)) => false,
            (_, Err(errors)) => {
                // A deposed leader's membership is outdated, so a quorum must have confirmed it.
                self.check_quorum_responded("J6", node_index, &old.configuration, since)?;
                errors.contains(error)
            }
        };
        ensure(is_justified, "J6", &[node_index], || {
            let (now, peers) = (member.now(), &member.peers);
            format!(
                "at {now:?}, n{node_index} refuses {change:?} with {error:?} in {old:?}: {peers:?}"
            )
        })
    }

    /// Whether `id` is silent, is under repair, or has a full disk that may not hold what it lacks.
    fn may_be_unavailable(&self, node_index: usize, id: NodeId, replica: &Replica) -> bool {
        let (member, raft) = (&self.records[node_index].decisions, replica.raft());
        let (peer, silence) = (member.peers.get(id), member.peers.silence(member.now(), id));
        let (limits, default_limits) = (replica.policy().thresholds, Thresholds::default());
        // The run may have lowered the limits for a full disk, or the peer may need a snapshot.
        let may_not_fit = limits.leftover_bytes_max < default_limits.leftover_bytes_max
            || limits.drain_bytes_max < default_limits.drain_bytes_max
            || raft.matched().get(&id) < Some(&raft.log_start().index);
        id != self.ids[node_index]
            && (silence >= self.config.election_timeout / 2
                || peer.is_repairing
                || peer.is_full && may_not_fit)
    }
}

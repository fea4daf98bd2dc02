//! Queries across members: their common leader, convergence and remaining work.

use std::time::Duration;

use quorate_core::raft::Raft;
use quorate_core::{LogId, Term};

use super::{Choice, Cluster};
use crate::check::progress::liveness;
use crate::check::{Verdict, without_backlog};
use crate::options::Options;
use crate::rng::{Draw, Purpose};
use crate::world::member::nodes::Nodes;

impl Cluster<'_> {
    pub(super) fn all_may_lead(&self) -> bool {
        self.roster
            .voters()
            .iter()
            .all(|&node_index| self.nodes[node_index].may_lead())
    }

    pub(super) fn find_unanswered(&self, node_indexes: &[usize]) -> Option<(usize, String)> {
        let mut clients = self.clients.iter();
        let client = clients.find_map(|client| {
            let pending = client
                .pending
                .as_ref()
                .filter(|pending| node_indexes.contains(&pending.node_index()))?;
            let description = format!("client {} waits for {pending:?}", client.number);
            Some((pending.node_index(), description))
        });
        client.or_else(|| {
            node_indexes.iter().find_map(|&node_index| {
                let process = self.nodes[node_index].process()?;
                let (request, caller) = process.requests.first_key_value()?;
                Some((
                    node_index,
                    format!("n{node_index} has {request} of {caller:?}"),
                ))
            })
        })
    }

    /// The time to allow for outstanding work: 20 ms for each unapplied or unpersisted entry, and
    /// for each timer. With the lowest limits, a cluster handles these one at a time.
    pub(super) fn backlog_time(&self, healthy: &[usize]) -> Duration {
        let replicas = || {
            healthy
                .iter()
                .filter_map(|&node_index| self.nodes[node_index].process())
        };
        let last = replicas().map(|process| process.replica.raft().last().index.0);
        let done = replicas().map(|process| {
            let applied = process.replica.store().applied().index;
            applied.min(process.replica.raft().persisted_index()).0
        });
        let leases = replicas()
            .map(|process| process.replica.store())
            .map(|store| (store.lease_count() + store.v3_lease_count()) as u64);
        let entries = last.max().unwrap_or(0) - done.min().unwrap_or(0);
        let steps = entries + leases.max().unwrap_or(0);
        Duration::from_millis(20) * u32::try_from(steps).unwrap_or(u32::MAX)
            + self.nodes.snapshot_allowance(&self.ctx.options, healthy)
    }

    /// The leader, if all voters follow it, are up to date and have no request left.
    pub(super) fn settled_leader(&self) -> Option<(Term, usize)> {
        let voters = self.roster.voters();
        let serves = |&it: &usize| self.nodes.replica(it).impairment().is_none();
        self.nodes.leader_of(&voters).filter(|_| {
            self.all_may_lead()
                && self.nodes.have_converged(&voters)
                && self.find_unanswered(&voters).is_none()
                && voters.iter().all(serves)
        })
    }

    pub(super) fn segments_to_bytes(&self, segments: usize) -> u64 {
        segments as u64 * self.ctx.options.segment_bytes
    }

    pub(super) fn draw(&self, choice: Choice) -> Draw {
        self.ctx.draw(Purpose::Heal, 0, choice as u64)
    }

    pub(super) fn is_probe_pending(&self) -> bool {
        self.clients[self.ctx.probe_client()].pending.is_some()
    }

    pub(super) fn check_converged(
        &self,
        id: &'static str,
        node_indexes: &[usize],
        holds: bool,
    ) -> Verdict {
        liveness::check_converged(id, node_indexes, holds, || {
            self.nodes.describe(node_indexes)
        })
    }

    /// The leader, if it has lost values in its open slice, so that it can send no snapshot, and
    /// cannot close that slice, because the `healthy` members that need no snapshot are no quorum.
    pub(super) fn leader_stuck_on_lost_slice(&self, healthy: &[usize]) -> Option<usize> {
        let leader = self.nodes.leader().filter(|&it| self.has_lost_slice(it))?;
        let is_needy = |it: usize| self.needs_snapshot(it, leader);
        let absent = (self.nodes).indexes_where(|it| is_needy(it) || !healthy.contains(&it));
        (healthy.iter().any(|&it| is_needy(it)) && !self.can_progress_without(&absent))
            .then_some(leader)
    }

    /// Whether the leader cannot serve or be repaired until it has handed over.
    pub(super) fn must_hand_over(&self, healthy: &[usize]) -> bool {
        let has_successor = |leader| {
            let could_lead = |&it: &usize| it != leader && self.nodes[it].may_lead();
            let voters = self.roster.voters();
            voters
                .iter()
                .any(|it| healthy.contains(it) && could_lead(it))
        };
        let needs_repair =
            |leader: usize| self.storages[leader].has_lost_values() && has_successor(leader);
        self.leader_stuck_on_lost_slice(healthy).is_some()
            || self.nodes.leader().is_some_and(needs_repair)
    }

    /// Whether the leader is stuck on a lost slice, and no `healthy` voter could take over.
    pub(super) fn is_blocked_by_lost_slice(&self, healthy: &[usize]) -> bool {
        self.leader_stuck_on_lost_slice(healthy)
            .is_some_and(|leader| {
                !self.roster.voters().iter().any(|&it| {
                    healthy.contains(&it)
                        && self.nodes[it].may_lead()
                        && !self.has_lost_slice(it)
                        && !self.needs_snapshot(it, leader)
                })
            })
    }

    fn has_lost_slice(&self, node_index: usize) -> bool {
        let store = self.nodes.replica(node_index).store();
        store.lost_slice().is_some()
    }

    fn needs_snapshot(&self, node_index: usize, leader: usize) -> bool {
        let start = self.nodes.replica(leader).raft().log_start();
        (self.nodes.raft(node_index)).is_some_and(|raft| lacks_entry(raft, start))
    }

    pub(super) fn can_progress_without(&self, excluded: &[usize]) -> bool {
        self.roster.can_progress_without(&self.nodes, excluded)
    }
}

impl Nodes {
    pub(super) fn leader_of(&self, healthy: &[usize]) -> Option<(Term, usize)> {
        let leads = |&it: &usize| self.raft(it).is_some_and(Raft::is_leader);
        let leader = healthy.iter().copied().find(leads)?;
        let (id, term) = (self[leader].id, self.raft(leader)?.hard_state().term);
        let follows = |raft: &Raft| raft.leader() == Some(id) && raft.hard_state().term == term;
        let all = healthy.iter().all(|&it| self.raft(it).is_some_and(follows));
        all.then_some((term, leader))
    }

    pub(super) fn have_converged(&self, healthy: &[usize]) -> bool {
        let mut processes = healthy.iter().filter_map(|&it| self[it].process());
        let has_hashes = processes.all(|it| it.replica.store().is_hash_comparable());
        let state_of = |&node_index: &usize| {
            let replica = &self[node_index].process()?.replica;
            let raft = replica.raft();
            // The hash describes the applied index only once history has caught up.
            let settled = without_backlog(replica);
            let store = settled.store();
            let hash = if has_hashes { store.hash() } else { 0 };
            Some((store.applied(), hash, raft.last()))
        };
        let states: Vec<_> = healthy.iter().map(state_of).collect();
        liveness::are_equal(&states)
    }

    pub(super) fn excluded_members(&self, healthy: &[usize]) -> Vec<(usize, u64, Term)> {
        let excluded = (0..self.len()).filter(|it| !healthy.contains(it));
        let state = |it: usize| Some((it, self[it].incarnation, self.raft(it)?.hard_state().term));
        excluded.filter_map(state).collect()
    }

    /// The time to allow for a snapshot. A transfer in progress may have to time out first.
    fn snapshot_allowance(&self, options: &Options, healthy: &[usize]) -> Duration {
        let rafts = || healthy.iter().map(|&node_index| self.raft(node_index));
        let starts = rafts().flatten().map(Raft::log_start);
        let start = starts.max_by_key(|start| start.index).unwrap_or_default();
        if rafts().any(|raft| raft.is_none_or(|raft| lacks_entry(raft, start))) {
            Duration::from_secs(5) + options.election_timeout_max() * 8
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn describe(&self, node_indexes: &[usize]) -> String {
        let describe = |&node_index| match self.raft(node_index) {
            None => format!("n{node_index} down"),
            Some(raft) => format!("n{node_index}: {raft}"),
        };
        let states: Vec<_> = node_indexes.iter().map(describe).collect();
        format!("{states:?}")
    }

    pub(super) fn are_running(&self, node_indexes: &[usize]) -> bool {
        node_indexes.iter().all(|&it| self.is_running(it))
    }
}

/// Whether a member's log ends before the entry `id`, or reaches its index with a conflicting one.
fn lacks_entry(raft: &Raft, id: LogId) -> bool {
    let (first, entry) = (raft.log_start(), raft.entry(id.index));
    first.index <= id.index && first != id && entry.is_none_or(|entry| entry.id != id)
}

//! Queries across members: their common leader, convergence and remaining work.

use std::time::Duration;

use quorate_core::Term;
use quorate_core::raft::Raft;

use crate::check::liveness;
use crate::check::without_backlog;
use crate::rng::Draw;
use crate::world::World;

impl World {
    /// A random voter other than `node_index`.
    pub(super) fn other_voter(&self, node_index: usize, draw: &mut Draw) -> usize {
        let mut others = self.voters();
        others.retain(|&other| other != node_index);
        *draw.pick(&others)
    }

    /// The voter after `node_index`, wrapping around.
    pub(super) fn next_voter(&self, node_index: usize) -> usize {
        let voters = self.voters();
        *voters
            .iter()
            .find(|&&it| it > node_index)
            .unwrap_or(&voters[0])
    }

    /// Whether every voter is running with an intact log.
    pub(super) fn all_may_lead(&self) -> bool {
        self.voters()
            .iter()
            .all(|&node_index| self.nodes[node_index].may_lead())
    }

    /// The leader that all of `core` follow.
    pub(super) fn leader_of(&self, core: &[usize]) -> Option<(Term, usize)> {
        let leader = core.iter().copied().find(|&node_index| {
            let process = self.nodes[node_index].process();
            process.is_some_and(|process| process.replica.raft().is_leader())
        })?;
        let id = self.nodes[leader].id;
        let term = self.nodes[leader]
            .process()?
            .replica
            .raft()
            .hard_state()
            .term;
        let all = core.iter().all(|&node_index| {
            self.nodes[node_index].process().is_some_and(|process| {
                let raft = process.replica.raft();
                raft.leader() == Some(id) && raft.hard_state().term == term
            })
        });
        all.then_some((term, leader))
    }

    pub(super) fn equal(&self, core: &[usize]) -> bool {
        let shown = |&node_index: &usize| {
            let replica = &self.nodes[node_index].process()?.replica;
            let raft = replica.raft();
            let settled = without_backlog(replica);
            let store = settled.store();
            Some((store.applied(), store.hash(), raft.last()))
        };
        let shown: Vec<_> = core.iter().map(shown).collect();
        liveness::are_equal(&shown)
    }

    /// The running members outside the core, with their incarnations and terms.
    pub(super) fn apart(&self, core: &[usize]) -> Vec<(usize, u64, Term)> {
        let outside = self.nodes.iter().enumerate();
        let outside = outside.filter(|(node_index, _)| !core.contains(node_index));
        let running = outside.filter_map(|(node_index, node)| {
            let raft = node.process()?.replica.raft();
            Some((node_index, node.incarnation, raft.hard_state().term))
        });
        running.collect()
    }

    /// Finds a request that is pending at one of `node_indexes`, as seen by a client or by the
    /// member.
    pub(super) fn still_waits(&self, node_indexes: &[usize]) -> Option<(usize, String)> {
        let mut clients = self.clients.iter();
        let client = clients.find_map(|client| {
            let pending = client
                .pending
                .as_ref()
                .filter(|p| node_indexes.contains(&p.seat))?;
            let description = format!("client {} waits for {pending:?}", client.number);
            Some((pending.seat, description))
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

    /// The time that a cluster with minimal limits needs for its outstanding work, one entry at a
    /// time: entries that a member of `core` has not applied or persisted, and expiries.
    pub(super) fn backlog(&self, core: &[usize]) -> Duration {
        let replicas = || {
            core.iter()
                .filter_map(|&node_index| self.nodes[node_index].process())
        };
        let last = replicas().map(|process| process.replica.raft().last().index.0);
        let behind = replicas().map(|process| {
            let applied = process.replica.store().applied().index;
            applied.min(process.replica.raft().persisted_index()).0
        });
        let leases = replicas()
            .map(|process| process.replica.store())
            .map(|store| (store.lease_count() + store.v3_lease_count()) as u64);
        let entries = last.max().unwrap_or(0) - behind.min().unwrap_or(0);
        let steps = entries + leases.max().unwrap_or(0);
        Duration::from_millis(20) * u32::try_from(steps).unwrap_or(u32::MAX) + self.travel(core)
    }

    /// The time to allow for a snapshot, if one may be needed. A transfer in progress may have to
    /// time out first.
    fn travel(&self, core: &[usize]) -> Duration {
        let rafts = || {
            let processes = core
                .iter()
                .map(|&node_index| self.nodes[node_index].process());
            processes.map(|process| process.map(|process| process.replica.raft()))
        };
        let starts = rafts().flatten().map(Raft::log_start);
        let start = starts.max_by_key(|start| start.index).unwrap_or_default();
        // A log can be long enough and still conflict.
        let is_behind = |raft: &Raft| {
            let first = raft.log_start();
            let entry = raft.entry(start.index).map(|entry| entry.id);
            first.index <= start.index && first != start && entry != Some(start)
        };
        if rafts().any(|raft| raft.is_none_or(is_behind)) {
            Duration::from_secs(5) + self.options.unit() * 8
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn states(&self, node_indexes: &[usize]) -> String {
        let states: Vec<_> = node_indexes
            .iter()
            .map(|&node_index| self.state(node_index))
            .collect();
        format!("{states:?}")
    }

    fn state(&self, node_index: usize) -> String {
        match self.nodes[node_index].process() {
            None => format!("n{node_index} down"),
            Some(process) => format!("n{node_index}: {}", process.replica.raft()),
        }
    }
}

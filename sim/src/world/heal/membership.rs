//! V7: after churn, the cluster finishes the change in progress and accepts new ones. These stages
//! leave only voters, with which the rest of the heal phase runs.

use quorate_core::membership::MembershipChange;

use super::{Choice, Cluster, Heal, Stage};
use crate::check::{Verdict, ensure};
use crate::env::network::Direction;
use crate::world::cluster::operator::Topic;

/// The time allowed for each stage, in longest election timeouts, on top of catching up.
const TIMEOUTS_MAX: u32 = 40;

impl Heal {
    /// In half of the runs, cuts off every node that the quorum can do without.
    pub(super) fn begin_finish_change(&mut self, cluster: &mut Cluster<'_>) {
        let mut draw = cluster.draw(Choice::FinishChange);
        let (mut node_indexes, is_minimal) = (cluster.nodes.in_service(), draw.percent(50));
        draw.shuffle(&mut node_indexes);
        let mut isolated = Vec::new();
        for node_index in node_indexes {
            cluster.start(node_index);
            isolated.push(node_index);
            if is_minimal && cluster.can_progress_without(&isolated) {
                let direction =
                    *draw.pick(&[Direction::Both, Direction::Outgoing, Direction::Incoming]);
                cluster.network_mut().block(node_index, direction);
            } else {
                self.healthy.extend(isolated.pop());
            }
        }
        self.enter_stage(cluster, Stage::FinishChange);
    }

    pub(super) fn finish_change(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let leader = cluster.nodes.leader().and_then(|it| cluster.nodes.raft(it));
        let term = leader.map(|raft| raft.hard_state().term);
        // After two election timeouts, an isolated leader has stepped down.
        let is_done = self.waited(cluster) > cluster.ctx.timeout_max() * 2
            && term == Some(cluster.roster.applied.term)
            && !cluster.roster.is_changing();
        // A change that was approved before the isolation may need an isolated node for its quorum.
        let isolated = cluster
            .nodes
            .indexes_where(|node_index| !self.healthy.contains(&node_index));
        if !is_done
            && cluster.can_progress_without(&isolated)
            && !cluster.is_blocked_by_lost_slice(&self.healthy)
        {
            return self.await_progress(cluster, "the change in progress to finish");
        }
        cluster.network_mut().heal();
        // A delayed request could change the members during the later stages.
        let now = cluster.ctx.now;
        cluster.network_mut().reset_all(now);
        // The transport redials, even between nodes that have nothing to send.
        for node_index in cluster.nodes.running() {
            cluster.connect(node_index)?;
        }
        let replaced = *Topic::ReplacedVoter
            .draw(&cluster.ctx)
            .pick(&cluster.roster.voters());
        self.enter_stage(cluster, Stage::Replace(replaced));
        Ok(())
    }

    pub(super) fn replace(&mut self, cluster: &mut Cluster<'_>, replaced: usize) -> Verdict {
        cluster.run_operator()?;
        for node_index in cluster.nodes.indexes_where(|node_index| {
            cluster.roster.is_removed(node_index) && knows_no_member(cluster, node_index)
        }) {
            cluster.decommission(node_index);
        }
        let (reserve, committed) = (cluster.nodes.len() - 1, cluster.roster.committed.clone());
        let mut draw = Topic::Replacement.draw(&cluster.ctx);
        let is_alive = |node_index: usize| {
            !cluster.nodes[node_index].dead || cluster.nodes.is_running(node_index)
        };
        let awaited = if !cluster.operator.pending.is_empty() || cluster.roster.is_changing() {
            "a request to complete"
        } else if !cluster.roster.is_member(reserve) {
            cluster.add_member(reserve, draw.percent(30), &mut draw)?;
            "an addition"
        } else if let Some(&id) = committed.configuration().learners.first() {
            if !committed.members()[&id].auto_promote {
                cluster.submit(MembershipChange::Promote { id }, &mut draw)?;
            }
            "a promotion"
        } else if cluster.roster.is_member(replaced) {
            cluster.submit(cluster.roster.removal(replaced), &mut draw)?;
            "a removal"
        } else if cluster.nodes.indexes_where(is_alive) != cluster.roster.voters() {
            "removed members to exit"
        } else {
            self.choose_majority(cluster);
            return Ok(());
        };
        self.await_progress(cluster, awaited)
    }

    fn await_progress(&mut self, cluster: &Cluster<'_>, awaited: &str) -> Verdict {
        let waited = self.waited(cluster);
        let node_indexes = cluster.nodes.in_service();
        self.backlog_time = self.backlog_time.max(cluster.backlog_time(&node_indexes));
        if waited <= cluster.ctx.timeout_max() * TIMEOUTS_MAX + self.backlog_time * 2 {
            return Ok(());
        }
        // The only excuse is a lost quorum. That needs no bug: a disk can fail between the leader's
        // health check and the change that relies on it.
        let lacks_quorum =
            !cluster.can_progress_without(&[]) || cluster.is_blocked_by_lost_slice(&node_indexes);
        ensure(lacks_quorum, "V7", &node_indexes, || {
            format!(
                "waited {waited:?} for {awaited} in {:?} with {:?} pending: {}",
                cluster.roster.committed.configuration(),
                cluster.operator.pending,
                cluster.nodes.describe(&node_indexes)
            )
        })?;
        self.enter_stage(cluster, Stage::NoQuorum);
        Ok(())
    }
}

/// Whether all voters known to `node_index` have left, so that none can report its removal.
fn knows_no_member(cluster: &Cluster<'_>, node_index: usize) -> bool {
    cluster.nodes[node_index].process().is_some_and(|process| {
        let (replica, current) = (&process.replica, cluster.roster.committed.members());
        let mut peers = replica.peer_directory().peers.keys();
        !peers.any(|id| current.contains_key(id) && replica.raft().configuration().is_voter(*id))
    })
}

//! Scenario: with full disks, leadership moves if it can and reads keep working (D12).

use super::{Choice, Cluster, Heal, Stage};
use crate::check::Verdict;
use crate::check::progress::liveness;
use crate::env::file_system::Fullness;

/// The space that a full disk keeps for votes, in WAL segments: enough for a few elections.
const FEW_ELECTIONS_SEGMENTS: usize = 4;

/// Enough segments for the case in which all disks are full and leadership keeps moving.
pub(super) const MANY_ELECTIONS_SEGMENTS: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FullDisk {
    node_index: usize,
    pub(super) served: Served,
    pub(super) drops_next_transfer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Served {
    Nothing,
    Read,
    ReadAndWrite,
}

impl Served {
    /// Returns whether a response counts as progress. That to a write does not before a read has
    /// been served, since the write may date from before the disk was full.
    pub(super) const fn on_response(&mut self, is_read: bool) -> bool {
        *self = match self {
            Self::Nothing if !is_read => return false,
            Self::Nothing => Self::Read,
            Self::Read | Self::ReadAndWrite => Self::ReadAndWrite,
        };
        true
    }
}

impl Heal {
    pub(super) fn begin_full_disk(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let mut draw = cluster.draw(Choice::FullDisk);
        let (is_chosen, node_index) = (draw.percent(40), *draw.pick(&cluster.roster.voters()));
        let all = cluster.roster.voters();
        let Some((_, leader)) = cluster.nodes.leader_of(&all).filter(|_| is_chosen) else {
            return self.maybe_shut_down(cluster);
        };
        if all.len() > 2 && draw.percent(45) && cluster.all_may_lead() {
            self.healthy.retain(|&other| other != leader);
            self.enter_stage(cluster, Stage::FollowersFull(leader, Served::Nothing));
            return self
                .healthy
                .iter()
                .try_for_each(|&other| cluster.fill_member_disk(other, MANY_ELECTIONS_SEGMENTS));
        }
        let full = FullDisk {
            node_index,
            served: Served::Nothing,
            drops_next_transfer: node_index == leader,
        };
        self.enter_stage(cluster, Stage::FullDisk(full));
        if all.len() == 1 {
            cluster.restart(node_index);
            let free = cluster.segments_to_bytes(FEW_ELECTIONS_SEGMENTS);
            cluster.set_fullness(node_index, Fullness::AllBut(free));
            return Ok(());
        }
        cluster.fill_member_disk(node_index, FEW_ELECTIONS_SEGMENTS)?;
        if node_index != leader {
            cluster.transfer_leadership(leader, node_index)?;
        }
        Ok(())
    }

    /// Checks that another member soon leads, if there is one, and that reads succeed.
    pub(super) fn check_full_disk(&mut self, cluster: &mut Cluster<'_>, full: FullDisk) -> Verdict {
        let waited = self.waited(cluster);
        let (node_index, has_read) = (full.node_index, full.served != Served::Nothing);
        let timeout_max = cluster.ctx.timeout_max();
        let all = cluster.roster.voters();
        let leader = cluster.nodes.leader_of(&all).map(|(_, leader)| leader);
        // The full member may first become leader, and its first transfer may be dropped.
        let has_moved =
            waited > timeout_max * 2 && leader.is_some_and(|leader| leader != node_index);
        let has_moved = all.len() == 1 || has_moved;
        if has_moved && !has_read {
            cluster.send_read_probe(leader.unwrap_or(node_index));
        }
        let mut draw = cluster.draw(Choice::ShutdownWhileFull);
        if has_moved && has_read && all.len() > 2 && draw.percent(50) {
            // Shut it down (P10) while it holds a write for which it has no space.
            if full.served == Served::ReadAndWrite {
                return self.begin_shutdown(cluster, node_index, None);
            }
            if cluster.is_probe_pending() {
                return liveness::check_full_disk_failover(node_index, false, waited, timeout_max);
            }
            cluster.send_write_probe(leader.unwrap_or(node_index));
            return Ok(());
        }
        // A lone member has no successor. It must keep recording cluster time on its full disk.
        if all.len() == 1 && has_read {
            if waited < timeout_max * 4 {
                return Ok(());
            }
            self.check_cluster_time(cluster)?;
        }
        let is_done = has_moved && has_read;
        liveness::check_full_disk_failover(node_index, is_done, waited, timeout_max)?;
        if is_done {
            cluster.set_fullness(node_index, Fullness::None);
            return self.maybe_shut_down(cluster);
        }
        Ok(())
    }

    /// Sends a write once all followers' disks are full. The leader then dies or fills up too.
    pub(super) fn await_full_followers(
        &mut self,
        cluster: &mut Cluster<'_>,
        leader: usize,
        served: Served,
    ) -> Verdict {
        let waited = self.waited(cluster);
        if cluster.clients[0].pending.is_some() {
            self.enter_stage(cluster, Stage::QuorumFull(served));
            if cluster.draw(Choice::LastFreeDisk).percent(50) {
                cluster.decommission(leader);
                return Ok(());
            }
            self.healthy = cluster.roster.voters();
            return cluster.fill_member_disk(leader, MANY_ELECTIONS_SEGMENTS);
        }
        let is_full = |&it: &usize| cluster.nodes[it].process().is_some_and(|it| it.disk_full);
        if self.healthy.iter().all(is_full) {
            cluster.send_request(0, cluster.long_ttl_write(), leader);
        }
        liveness::check_full_disk_failover(leader, false, waited, cluster.ctx.timeout_max())
    }

    pub(super) fn check_full_quorum(
        &mut self,
        cluster: &mut Cluster<'_>,
        served: Served,
    ) -> Verdict {
        let waited = self.waited(cluster);
        let timeout_max = cluster.ctx.timeout_max();
        let has_read = served != Served::Nothing;
        let leader = cluster.nodes.leader_of(&self.healthy);
        if let Some((_, leader)) = leader.filter(|_| !has_read) {
            cluster.send_read_probe(leader);
        }
        liveness::check_full_disk_failover(self.healthy[0], has_read, waited, timeout_max * 2)?;
        if has_read && waited >= timeout_max * 8 {
            self.check_cluster_time(cluster)?;
            match leader {
                Some((_, leader)) if self.healthy == cluster.roster.voters() => {
                    let followers = self.healthy.iter().filter(|&&it| it != leader);
                    followers.for_each(|&it| cluster.set_fullness(it, Fullness::None));
                    self.enter_stage(cluster, Stage::LeaderStillFull(leader));
                }
                Some(_) | None => cluster.finish(),
            }
        }
        Ok(())
    }

    pub(super) fn await_leader_with_space(
        &self,
        cluster: &mut Cluster<'_>,
        full: usize,
    ) -> Verdict {
        let leader = cluster.nodes.leader_of(&self.healthy);
        let has_moved = leader.is_some_and(|(_, leader)| leader != full);
        if has_moved {
            cluster.finish();
        }
        let timeout = cluster.ctx.timeout_max() * 2;
        liveness::check_full_disk_failover(full, has_moved, self.waited(cluster), timeout)
    }
}

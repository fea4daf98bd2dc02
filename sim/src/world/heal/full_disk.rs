//! Scenario: with full disks, leadership moves if it can and reads keep working (D12).

use std::time::Duration;

use quorate_core::store::{Consistency, Path, Query};

use super::{Heal, Stage};
use crate::check::linearizability::Invocation;
use crate::check::{Verdict, liveness};
use crate::rng::Purpose;
use crate::world::Simulation;
use crate::world::node::LogTask;

/// Enough segments for a few elections.
const FEW_ELECTIONS_SEGMENTS: usize = 4;

/// Enough segments for the case in which all disks are full and leadership keeps moving.
pub(super) const MANY_ELECTIONS_SEGMENTS: usize = 200;

impl Simulation {
    /// Sometimes fills the disk (D12) of the leader, of a member to which leadership is then
    /// transferred, or of all followers.
    pub(super) fn begin_full_disk(&mut self, heal: &mut Heal) -> Verdict {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 4);
        let (is_chosen, node_index) = (draw.percent(40), *draw.pick(&self.roster.voters()));
        let all = self.roster.voters();
        let Some((_, leader)) = self.nodes.leader_of(&all).filter(|_| is_chosen) else {
            return self.maybe_shut_down(heal);
        };
        heal.probes_done = 0;
        if all.len() > 2 && draw.percent(30) && self.all_may_lead() {
            heal.healthy.retain(|&other| other != leader);
            self.enter_stage(heal, Stage::FollowersFull(leader));
            return heal
                .healthy
                .iter()
                .try_for_each(|&other| self.fill_member_disk(other, MANY_ELECTIONS_SEGMENTS));
        }
        heal.drops_next_transfer = node_index == leader;
        self.enter_stage(heal, Stage::FullDisk(node_index));
        if all.len() == 1 {
            self.crash(node_index, Some(Duration::from_millis(1)));
            self.nodes[node_index]
                .disk
                .borrow_mut()
                .fill(self.segments_to_bytes(FEW_ELECTIONS_SEGMENTS));
            return Ok(());
        }
        self.fill_member_disk(node_index, FEW_ELECTIONS_SEGMENTS)?;
        if node_index != leader {
            let to = self.nodes[node_index].id;
            self.transfer_leadership(leader, to)?;
        }
        Ok(())
    }

    /// Checks that another member soon leads, if there is one, and that reads succeed.
    pub(super) fn check_full_disk(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        waited: Duration,
    ) -> Verdict {
        let timeout_max = self.options.election_timeout_max();
        let all = self.roster.voters();
        let leader = self.nodes.leader_of(&all).map(|(_, leader)| leader);
        // The full member may become leader first, and one transfer message is lost.
        let has_moved =
            waited > timeout_max * 2 && leader.is_some_and(|leader| leader != node_index);
        let has_moved = all.len() == 1 || has_moved;
        if has_moved && heal.probes_done == 0 {
            self.send_read_probe(leader.unwrap_or(node_index));
        }
        let mut draw = self.seed.draw(Purpose::Heal, 0, 6);
        if has_moved && heal.probes_done > 0 && all.len() > 2 && draw.percent(50) {
            // Shut it down (P10) while it holds a write for which it has no space.
            return match heal.probes_done {
                1 if self.clients[self.probe_client()].pending.is_none() => {
                    self.send_probe(
                        self.unique_write(self.probe_client()),
                        leader.unwrap_or(node_index),
                    );
                    Ok(())
                }
                1 => liveness::check_full_disk_failover(node_index, false, waited, timeout_max),
                _ => self.begin_shutdown(heal, node_index, None),
            };
        }
        if all.len() == 1 && heal.probes_done > 0 {
            if waited < timeout_max * 4 {
                return Ok(());
            }
            self.check_cluster_time(heal)?;
        }
        let is_done = has_moved && heal.probes_done > 0;
        liveness::check_full_disk_failover(node_index, is_done, waited, timeout_max)?;
        if is_done {
            self.nodes[node_index].disk.borrow_mut().set_full(false);
            return self.maybe_shut_down(heal);
        }
        Ok(())
    }

    /// All followers' disks are full when a write arrives, and then the leader dies or fills up
    /// too. Reads must still succeed and cluster time must advance.
    pub(super) fn check_full_quorum(
        &mut self,
        heal: &mut Heal,
        former_leader: usize,
        waited: Duration,
    ) -> Verdict {
        let timeout_max = self.options.election_timeout_max();
        if !self.nodes[former_leader].dead && !heal.healthy.contains(&former_leader) {
            let mut others = heal
                .healthy
                .iter()
                .map(|&node_index| &self.nodes[node_index]);
            let are_full = others.all(|node| node.process().is_some_and(|it| it.disk_full));
            if self.clients[0].pending.is_some() {
                return self.kill_leader_or_fill_its_disk(heal, former_leader);
            }
            if are_full {
                self.send_request(0, self.long_ttl_write(), former_leader);
            }
            return liveness::check_full_disk_failover(former_leader, false, waited, timeout_max);
        }
        let leader = self.nodes.leader_of(&heal.healthy);
        if let Some((_, leader)) = leader.filter(|_| heal.probes_done == 0) {
            self.send_read_probe(leader);
        }
        liveness::check_full_disk_failover(
            heal.healthy[0],
            heal.probes_done > 0,
            waited,
            timeout_max * 2,
        )?;
        if heal.probes_done > 0 && waited >= timeout_max * 8 {
            self.check_cluster_time(heal)?;
            self.finish();
        }
        Ok(())
    }

    /// Kills the only member with free space, or fills its disk too.
    fn kill_leader_or_fill_its_disk(&mut self, heal: &mut Heal, former_leader: usize) -> Verdict {
        self.enter_stage(heal, heal.stage);
        if self.seed.draw(Purpose::Heal, 0, 8).percent(50) {
            self.decommission(former_leader);
            return Ok(());
        }
        heal.healthy = self.roster.voters();
        self.fill_member_disk(former_leader, MANY_ELECTIONS_SEGMENTS)
    }

    /// Sends a read to `node_index`, unless a probe is pending.
    fn send_read_probe(&mut self, node_index: usize) {
        if self.clients[self.probe_client()].pending.is_none() {
            let query = Query {
                path: Path::root(),
                recursive: false,
                consistency: Consistency::Linearizable,
            };
            self.send_probe(Invocation::Read(query), node_index);
        }
    }

    /// Fills the disk of `node_index`, leaving `segments` for votes. In a two-member cluster,
    /// neither can lead without the other's vote.
    pub(super) fn fill_member_disk(&mut self, node_index: usize, segments: usize) -> Verdict {
        let capacity = self.segments_to_bytes(segments);
        let node = &mut self.nodes[node_index];
        node.disk.borrow_mut().fill(capacity);
        if let Some(process) = node.process_mut() {
            process.backlog.push_back(LogTask::NoRoom);
        }
        self.start_wal_job(node_index)
    }

    /// The size of this many WAL segments in bytes.
    fn segments_to_bytes(&self, segments: usize) -> usize {
        segments * usize::try_from(self.options.segment_bytes).expect("a small segment")
    }
}

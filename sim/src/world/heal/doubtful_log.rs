//! Scenario: a follower loses the list of its WAL's segments, so that nothing proves its log to be
//! complete. It must neither vote nor count until a leader has repaired it (R10), although it
//! restarts again meanwhile (R11), and the other members need its vote.

use super::Cluster;
use crate::check::Violation;
use crate::env::clock::Time;
use crate::marks::Mark;
use crate::rng::Draw;

/// For so many steps of half an election timeout, the former leader stays down.
const STEPS_WITHOUT_LEADER: u64 = 10;

#[derive(Clone, Debug)]
pub(super) struct DoubtfulLog {
    victim: usize,
    leader: usize,
    /// The steps at which the victim loses power again.
    restarts: [u64; 2],
    steps: u64,
    since: Time,
}

impl DoubtfulLog {
    pub(super) fn plan(cluster: &Cluster<'_>, draw: &mut Draw) -> Option<Self> {
        let leader = cluster
            .nodes
            .leader()
            .filter(|_| cluster.roster.voters().len() > 2)?;
        let victim = cluster.roster.other_voter(leader, draw);
        // Only the list tells where a segment with older corruption ends, so a member that lacks
        // both may refuse to start.
        let is_possible = cluster.roster.can_repair(&cluster.nodes, victim)
            && !cluster.storages[victim].had_corrupt_log;
        is_possible.then(|| Self {
            victim,
            leader,
            restarts: [(); 2].map(|()| draw.between(1, STEPS_WITHOUT_LEADER + 4)),
            steps: 0,
            since: cluster.ctx.now,
        })
    }

    /// Returns whether the scenario is over.
    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Result<bool, Violation> {
        let (victim, voters) = (self.victim, cluster.roster.voters());
        let waited = cluster.ctx.now.since(self.since);
        if self.steps == 0 {
            // An idle cluster with TTLs may be writing at every step.
            if !cluster.nodes.is_disk_idle(victim) {
                return Ok(waited > cluster.ctx.timeout_max() * 5);
            }
            cluster.crash(self.leader, None);
            cluster.lose_segment_list(victim);
        } else if self.restarts.contains(&self.steps) && cluster.nodes.is_running(victim) {
            cluster.restart(victim);
        }
        self.steps += 1;
        if self.steps <= STEPS_WITHOUT_LEADER {
            self.since = cluster.ctx.now;
            return Ok(false);
        }
        cluster.start(self.leader);
        let is_repaired = cluster.settled_leader().is_some();
        cluster.mark_if(is_repaired, Mark::DoubtfulLogRepaired);
        let timeout = cluster.ctx.timeout_max() * 20 + cluster.backlog_time(&voters);
        cluster.check_converged("V9", &voters, is_repaired || waited <= timeout)?;
        Ok(is_repaired)
    }
}

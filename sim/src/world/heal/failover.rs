//! Scenario: followers get hints that their leader is gone, several times in a row (V16).
//!
//! After true hints, a write pauses for less than half an election timeout. False ones cause no
//! election if only a minority has them, or if the leader responds. A transfer of leadership to a
//! member that is gone pauses writes for one election timeout (M8).

use std::time::Duration;

use quorate_core::Term;

use super::Cluster;
use crate::check::{Violation, ensure};
use crate::env::clock::Time;
use crate::marks::Mark;
use crate::rng::{Draw, Purpose};

const ROUNDS: u64 = 3;
/// Separates the draws of each round from the other ones of the heal phase.
const STREAM: u64 = 0xfa11;

/// With less, syncs and processing would take too much of the allowed pause.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);

#[derive(Clone, Debug)]
pub(super) struct Failover {
    round: u64,
    crashes: u64,
    phase: Phase,
    since: Time,
    has_written: bool,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Settle,
    /// The leader's last write reaches only one follower, which will then vote for no other.
    Diverge(usize),
    /// This leader has crashed, when members had installed so many snapshots.
    Crashed(usize, u64),
    /// This leader's last write does not reach this follower, which is about to be its successor.
    Behind(usize, usize),
    Transferring,
    /// The leader of this term has been suspected without reason.
    Suspected(Term),
}

impl Failover {
    pub(super) fn plan(cluster: &Cluster<'_>) -> Option<Self> {
        let voters = cluster.roster.voters();
        let is_possible =
            voters.len() > 2 && cluster.ctx.options.config.heartbeat_interval >= HEARTBEAT_MIN;
        is_possible.then_some(Self {
            round: 0,
            crashes: 0,
            phase: Phase::Settle,
            since: cluster.ctx.now,
            has_written: false,
        })
    }

    pub(super) fn on_success(&mut self, is_probe: bool) {
        self.has_written |= is_probe;
    }

    /// Runs every half of an election timeout. Returns whether the scenario is over.
    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Result<bool, Violation> {
        let (voters, timeout_max) = (cluster.roster.voters(), cluster.ctx.timeout_max());
        let waited = cluster.ctx.now.since(self.since);
        let draw = &mut cluster.ctx.draw(Purpose::Heal, STREAM, cluster.ctx.now.0);
        self.phase = match self.phase {
            Phase::Settle => {
                let Some(leader) = cluster.settled_leader() else {
                    let timeout = timeout_max * 20 + cluster.backlog_time(&voters);
                    cluster.check_converged("V9", &voters, waited <= timeout)?;
                    return Ok(false);
                };
                if self.round == ROUNDS {
                    cluster.mark_if(self.crashes > 1, Mark::FailedOverTwice);
                    cluster.network_mut().heal();
                    return Ok(true);
                }
                self.round += 1;
                self.begin_round(cluster, leader, draw)?
            }
            Phase::Diverge(leader) => {
                cluster.abandon(0)?;
                cluster.network_mut().heal();
                self.crash(cluster, leader, draw)?
            }
            Phase::Crashed(former, installed) => {
                let is_done = self.has_written
                    || cluster.transfers.installed > installed
                    || new_leader_sends_snapshot(cluster, former);
                ensure(is_done, "V16", &voters, || {
                    let states = cluster.nodes.describe(&voters);
                    format!("a write still waits {waited:?} after true hints: {states}")
                })?;
                cluster.start(former);
                Phase::Settle
            }
            Phase::Behind(leader, target) => {
                cluster.abandon(0)?;
                cluster.transfer_leadership(leader, target)?;
                self.has_written = false;
                cluster.send_write_probe(leader);
                Phase::Transferring
            }
            Phase::Suspected(_) | Phase::Transferring if waited < timeout_max => return Ok(false),
            Phase::Transferring => {
                ensure(self.has_written, "M8", &voters, || {
                    format!("a write waits {waited:?} for a successor that is gone")
                })?;
                cluster.network_mut().heal();
                Phase::Settle
            }
            Phase::Suspected(term) => {
                let current = cluster.nodes.leader_of(&voters).map(|(term, _)| term);
                ensure(
                    current == Some(term) && self.has_written,
                    "V16",
                    &voters,
                    || {
                        let states = cluster.nodes.describe(&voters);
                        format!(
                            "false hints in term {term} fail a write or depose a leader: {states}"
                        )
                    },
                )?;
                cluster.network_mut().heal();
                Phase::Settle
            }
        };
        self.since = cluster.ctx.now;
        Ok(false)
    }

    fn begin_round(
        &mut self,
        cluster: &mut Cluster<'_>,
        (term, leader): (Term, usize),
        draw: &mut Draw,
    ) -> Result<Phase, Violation> {
        let (timeout, mut followers) = (cluster.ctx.timeout_max() / 2, cluster.roster.voters());
        followers.retain(|&it| it != leader);
        draw.shuffle(&mut followers);
        match draw.below(6) {
            0 => return self.crash(cluster, leader, draw),
            1 | 2 => {
                for &follower in &followers[1..] {
                    cluster.network_mut().cut_between(leader, follower);
                }
                cluster.send_request(0, cluster.unique_write(0), leader);
                return Ok(Phase::Diverge(leader));
            }
            5 => {
                cluster.set_round_trip(timeout / 300)?;
                cluster.network_mut().cut_between(leader, followers[0]);
                cluster.send_request(0, cluster.unique_write(0), leader);
                return Ok(Phase::Behind(leader, followers[0]));
            }
            // The leader responds, though perhaps only after a heartbeat interval.
            3 => cluster.set_round_trip(timeout / *draw.pick(&[6, 30, 300]))?,
            _ => {
                cluster.set_round_trip(timeout / 300)?;
                let until = cluster.ctx.now + timeout * 2 / 5;
                cluster.node_mut(leader).paused_until = until;
                followers.truncate(followers.len() / 2);
            }
        }
        self.hint(cluster, leader, &followers, draw);
        Ok(Phase::Suspected(term))
    }

    fn crash(
        &mut self,
        cluster: &mut Cluster<'_>,
        leader: usize,
        draw: &mut Draw,
    ) -> Result<Phase, Violation> {
        let heartbeat = cluster.ctx.options.config.heartbeat_interval;
        cluster.set_round_trip(heartbeat / *draw.pick(&[50, 500]))?;
        cluster.crash(leader, None);
        self.crashes += 1;
        let mut followers = cluster.roster.voters();
        followers.retain(|&it| it != leader);
        // A true hint is the end of a connection, so no heartbeat follows it and calls it off.
        let ended = cluster.ctx.now + Duration::from_nanos(1);
        for &follower in &followers {
            cluster.network_mut().reset(ended, leader, follower);
        }
        self.hint(cluster, leader, &followers, draw);
        Ok(Phase::Crashed(leader, cluster.transfers.installed))
    }

    /// Gives these followers the hint, and one of them a write.
    fn hint(&mut self, cluster: &mut Cluster<'_>, leader: usize, to: &[usize], draw: &mut Draw) {
        // The hints are so far apart that some pre-votes come too early.
        let spread = cluster.ctx.options.config.heartbeat_interval * 2 / 5;
        for &follower in to {
            cluster.schedule_hint(follower, leader, draw.duration_below(spread));
        }
        self.has_written = false;
        cluster.send_write_probe(*draw.pick(to));
    }
}

/// Whether `former` has been replaced by a member that has already trimmed the entries that one of
/// its followers lacks. A write may then have to wait for the snapshot.
fn new_leader_sends_snapshot(cluster: &Cluster<'_>, former: usize) -> bool {
    let mut survivors = cluster.roster.voters();
    survivors.retain(|&it| it != former);
    let raft = |node: usize| cluster.nodes[node].running().replica.raft();
    let leader = cluster.nodes.leader_of(&survivors);
    leader.is_some_and(|(_, leader)| {
        let start = raft(leader).log_start().index;
        survivors
            .iter()
            .any(|&it| raft(it).persisted_index() < start)
    })
}

//! Checks that leadership moves to the healthy member with the highest priority, and stays there
//! (V14).
//!
//! Priorities must not delay the first election, and the transfer must not fail any write. If the
//! preferred member fails whenever it leads, it must wait longer and longer to lead again.

use std::cmp::Reverse;

use quorate_core::replica::{Input, Output};
use quorate_core::{Duration, Instant, RequestId};

use super::cluster::{Cluster, LATENCY, MEMBERS};
use super::requests::{call, put};
use crate::check::{Verdict, Violation, ensure};
use crate::rng::{Draw, Purpose, Seed};

const WRITE_INTERVAL: Duration = Duration::from_millis(400);
/// Enough time for an election and a leadership transfer, even if it is the target's second one.
const SETTLING_TIME: Duration = Duration::from_secs(35);
/// How long a flapping member is observed, and how many terms may pass meanwhile. Without a growing
/// wait between its transfers, the leader would change more than thirty times.
const FLAPPING_TIME: Duration = Duration::from_secs(200);
const FLAPPING_TERMS_MAX: u64 = 16;
/// A stalled sync and a crashed member's downtime both outlast the drill.
const STALL_TIME: Duration = Duration::from_secs(200);
const DOWNTIME: Duration = Duration::from_secs(2_000);

/// The fault that is injected into the leader once leadership has settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderFault {
    None,
    Crash,
    FullDisk,
    StalledDisk,
    /// The member's disk is full whenever it leads, and only then.
    Flapping,
}

impl LeaderFault {
    const ALL: [Self; 5] = [
        Self::None,
        Self::Crash,
        Self::FullDisk,
        Self::StalledDisk,
        Self::Flapping,
    ];
}

struct Drill {
    cluster: Cluster,
    priorities: [u16; MEMBERS],
    /// The member that has the fault, once it is injected.
    faulty: Option<(usize, LeaderFault)>,
    next_write: Instant,
    writes: usize,
}

pub(super) fn run(mut draw: Draw) -> Verdict {
    // These values give ties, members with the default of 0, and the highest possible priority.
    let priorities = [(); MEMBERS].map(|()| *draw.pick(&[0, 0, 1, 2, u16::MAX]));
    let fault = *draw.pick(&LeaderFault::ALL);
    run_with(priorities, fault, Seed::new(draw.next_u64()))
}

fn run_with(priorities: [u16; MEMBERS], fault: LeaderFault, seed: Seed) -> Verdict {
    // With the same seed, the first election must end at the same time with or without priorities.
    let without_priorities = Drill::elect([0; MEMBERS], seed)?;
    let mut drill = Drill::elect(priorities, seed)?;
    let (elected, expected) = (drill.cluster.now, without_priorities.cluster.now);
    ensure(elected == expected, "V14", &[], || {
        format!("priorities move the election from {expected:?} to {elected:?}")
    })?;
    // Leadership must reach the highest priority in at most one transfer, which takes one term.
    drill.cluster.start()?;
    let (first, term) = drill.leader();
    drill.run_for(SETTLING_TIME)?;
    let needs_transfer = priorities.iter().any(|&it| it > priorities[first]);
    drill.check_leader(term + u64::from(needs_transfer))?;

    let (leader, term) = drill.leader();
    let member = &mut drill.cluster.members[leader];
    match fault {
        LeaderFault::None => return Ok(()),
        // This cluster cannot crash a member. To its peers, one that takes no step looks the same.
        LeaderFault::Crash => member.busy_until = elected + DOWNTIME,
        LeaderFault::StalledDisk => member.sync_time = STALL_TIME,
        LeaderFault::FullDisk => drill.cluster.send(leader, Input::DiskFull(true)),
        // `run_for` fills and frees the disk.
        LeaderFault::Flapping => {}
    }
    drill.faulty = Some((leader, fault));
    if fault == LeaderFault::Flapping {
        drill.run_for(FLAPPING_TIME)?;
        let (_, last_term) = drill.leader();
        let terms = last_term - term;
        return ensure(terms <= FLAPPING_TERMS_MAX, "V14", &[leader], || {
            format!("with priorities {priorities:?}, the leader changes {terms} times")
        });
    }
    // The best healthy member must take over, in any number of terms, and then keep leading.
    drill.run_for(SETTLING_TIME)?;
    // No limit on the term.
    drill.check_leader(u64::MAX)?;
    let (_, term) = drill.leader();
    drill.run_for(SETTLING_TIME)?;
    drill.check_leader(term)
}

impl Drill {
    /// Runs a new cluster until it has a leader.
    fn elect(priorities: [u16; MEMBERS], seed: Seed) -> Result<Self, Violation> {
        let mut cluster = Cluster::new(&mut seed.draw(Purpose::Options, 0, 0), 2 * LATENCY);
        for (member, priority) in cluster.members.iter_mut().zip(priorities) {
            let mut policy = member.replica.policy().clone();
            policy.leader_priority = priority;
            (member.replica).handle_input(cluster.now, Input::SetPolicy(policy));
        }
        while cluster.leader().is_none() {
            cluster.step()?;
        }
        Ok(Self {
            next_write: cluster.now,
            cluster,
            priorities,
            faulty: None,
            writes: 0,
        })
    }

    /// The member in the latest term, preferably its leader, and that term.
    fn leader(&self) -> (usize, u64) {
        let rafts = self.cluster.members.iter().map(|it| it.replica.raft());
        let states = rafts.map(|it| (it.hard_state().term.0, it.is_leader()));
        let latest = states.enumerate().min_by_key(|&(_, state)| Reverse(state));
        latest.map_or((0, 0), |(member, (term, _))| (member, term))
    }

    /// Runs the cluster under steady writes, which must succeed until a fault is injected.
    fn run_for(&mut self, time: Duration) -> Verdict {
        let end = self.cluster.now + time;
        while self.cluster.now < end {
            if self.cluster.now >= self.next_write {
                self.next_write = self.cluster.now + WRITE_INTERVAL;
                self.writes += 1;
                let write = call(RequestId(self.writes as u64), put("/key", 0));
                self.cluster.send(self.writes % MEMBERS, write);
                if let Some((member, LeaderFault::Flapping)) = self.faulty {
                    let leads = self.cluster.leader() == Some(member);
                    self.cluster.send(member, Input::DiskFull(leads));
                }
            }
            let (member, outputs) = self.cluster.step()?;
            for output in outputs {
                if let (Output::Reply { result, .. }, None) = (output, self.faulty) {
                    ensure(result.is_ok(), "V14", &[member], || {
                        format!("a write to a healthy cluster fails: {result:?}")
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Checks that the leader is healthy, that no healthy member has a higher priority, and that
    /// the term is at most `term_max`.
    fn check_leader(&self, term_max: u64) -> Verdict {
        let ((leader, term), priorities) = (self.leader(), self.priorities);
        let is_healthy = |&member: &usize| self.faulty.is_none_or(|(it, _)| it != member);
        let mut healthy = (0..MEMBERS).filter(is_healthy);
        let is_right = self.cluster.members[leader].replica.raft().is_leader()
            && is_healthy(&leader)
            && healthy.all(|member| priorities[member] <= priorities[leader]);
        ensure(is_right && term <= term_max, "V14", &[leader], || {
            format!(
                "with priorities {priorities:?} and {:?}, n{leader} has the latest term, {term}",
                self.faulty
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_follows_the_priorities_in_every_trouble() {
        for fault in LeaderFault::ALL {
            for priorities in [[0, 0, 1], [1, 1, 0], [1, 3, 2]] {
                for seed in 0..3 {
                    let verdict = run_with(priorities, fault, Seed::new(seed));
                    assert!(verdict.is_ok(), "seed {seed}: {verdict:?}");
                }
            }
        }
    }
}

//! V14: leadership moves to the healthy member with the highest priority, and stays there.
//!
//! That fails no write and delays no election. A member that fails whenever it leads gets
//! leadership less and less often.

use std::cmp::Reverse;

use quorate_core::replica::{Input, Output};
use quorate_core::{Duration, Instant, RequestId};

use super::cluster::{Cluster, LATENCY, MEMBERS};
use super::requests::{call, put};
use crate::check::{Verdict, Violation, ensure};
use crate::rng::{Draw, Purpose, Seed};

const WRITE_INTERVAL: Duration = Duration::from_millis(400);
/// The time for an election and a transfer, also a member's second one.
const SETTLING_TIME: Duration = Duration::from_secs(35);
/// Without a growing wait, the leader would change more than thirty times in this period.
const RELAPSE_TIME: Duration = Duration::from_secs(200);
const RELAPSE_TERMS_MAX: u64 = 16;

/// The fault that is injected into the leader once leadership has settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    Crash,
    FullDisk,
    StalledDisk,
    /// Its disk is full whenever it leads, and only then.
    Relapse,
}

impl Trouble {
    const ALL: [Self; 5] = [
        Self::None,
        Self::Crash,
        Self::FullDisk,
        Self::StalledDisk,
        Self::Relapse,
    ];
}

struct Drill {
    cluster: Cluster,
    priorities: [u16; MEMBERS],
    troubled: Option<(usize, Trouble)>,
    next_write: Instant,
    writes: usize,
}

pub(super) fn run(mut draw: Draw) -> Verdict {
    let priorities = [(); MEMBERS].map(|()| *draw.pick(&[0, 0, 1, 2, u16::MAX]));
    let trouble = *draw.pick(&Trouble::ALL);
    run_with(priorities, trouble, Seed::new(draw.next_u64()))
}

fn run_with(priorities: [u16; MEMBERS], trouble: Trouble, seed: Seed) -> Verdict {
    let plain = Drill::elect([0; MEMBERS], seed)?;
    let mut drill = Drill::elect(priorities, seed)?;
    let (elected, expected) = (drill.cluster.now, plain.cluster.now);
    ensure(elected == expected, "V14", &[], || {
        format!("priorities move the election from {expected:?} to {elected:?}")
    })?;
    drill.cluster.start()?;
    let (first, term) = drill.leader();
    drill.run_for(SETTLING_TIME)?;
    let is_misplaced = priorities.iter().any(|&it| it > priorities[first]);
    drill.check_leader(term + u64::from(is_misplaced))?;

    let (leader, term) = drill.leader();
    let member = &mut drill.cluster.members[leader];
    match trouble {
        Trouble::None => return Ok(()),
        Trouble::Crash => member.busy_until = elected + 10 * RELAPSE_TIME,
        Trouble::StalledDisk => member.sync_time = RELAPSE_TIME,
        Trouble::FullDisk => drill.cluster.send(leader, Input::DiskFull(true)),
        Trouble::Relapse => {}
    }
    drill.troubled = Some((leader, trouble));
    if trouble == Trouble::Relapse {
        drill.run_for(RELAPSE_TIME)?;
        let terms = drill.leader().1 - term;
        return ensure(terms <= RELAPSE_TERMS_MAX, "V14", &[leader], || {
            format!("with priorities {priorities:?}, the leader changes {terms} times")
        });
    }
    drill.run_for(SETTLING_TIME)?;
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
            troubled: None,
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

    fn run_for(&mut self, time: Duration) -> Verdict {
        let end = self.cluster.now + time;
        while self.cluster.now < end {
            if self.cluster.now >= self.next_write {
                self.next_write = self.cluster.now + WRITE_INTERVAL;
                self.writes += 1;
                let write = call(RequestId(self.writes as u64), put("/key", 0));
                self.cluster.send(self.writes % MEMBERS, write);
                if let Some((member, Trouble::Relapse)) = self.troubled {
                    let leads = self.cluster.leader() == Some(member);
                    self.cluster.send(member, Input::DiskFull(leads));
                }
            }
            let (member, outputs) = self.cluster.step()?;
            for output in outputs {
                if let (Output::Reply { result, .. }, None) = (output, self.troubled) {
                    ensure(result.is_ok(), "V14", &[member], || {
                        format!("a write to a healthy cluster fails: {result:?}")
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Checks that no healthy member has a higher priority than the leader.
    fn check_leader(&self, term_max: u64) -> Verdict {
        let ((leader, term), priorities) = (self.leader(), self.priorities);
        let is_healthy = |&member: &usize| self.troubled.is_none_or(|it| it.0 != member);
        let mut healthy = (0..MEMBERS).filter(is_healthy);
        let is_right = self.cluster.members[leader].replica.raft().is_leader()
            && is_healthy(&leader)
            && healthy.all(|member| priorities[member] <= priorities[leader]);
        ensure(is_right && term <= term_max, "V14", &[leader], || {
            format!(
                "with priorities {priorities:?} and {:?}, n{leader} has the latest term, {term}",
                self.troubled
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_follows_the_priorities_in_every_trouble() {
        for trouble in Trouble::ALL {
            for priorities in [[0, 0, 1], [1, 1, 0], [1, 3, 2]] {
                for seed in 0..3 {
                    let verdict = run_with(priorities, trouble, Seed::new(seed));
                    assert!(verdict.is_ok(), "seed {seed}: {verdict:?}");
                }
            }
        }
    }
}

//! V16: after true hints that the leader is gone, writes pause only for some round trips. False
//! hints cause no election if only a minority has them, or if the leader responds. No write fails
//! in any of these cases.

use quorate_core::replica::{Input, Output};
use quorate_core::{Config, Duration, RequestId};

use super::cluster::Cluster;
use super::requests::{call, put};
use crate::check::{Verdict, Violation, ensure};
use crate::rng::Draw;

const FOREVER: Duration = Duration::from_secs(3600);
const FREEZE: Duration = Duration::from_millis(400);

/// Hints reach the followers up to this far apart, so some pre-votes come too early.
const HINT_SPREAD: Duration = Duration::from_millis(40);

/// The longest pause after true hints: this, and so many round trips.
const PAUSE_MAX: Duration = Duration::from_millis(150);
const PAUSE_ROUND_TRIPS: u32 = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    Crash,
    /// Only a minority gets hints, as among members of an older release.
    CrashSeenByFew,
    FreezeSuspectedByFew,
    HealthySuspectedByAll,
}

struct Drill {
    cluster: Cluster,
    round_trip: Duration,
    leader: usize,
}

pub(super) fn run(mut draw: Draw) -> Verdict {
    let round_trip = Duration::from_micros(*draw.pick(&[200, 2_000, 30_000]));
    let members = *draw.pick(&[3, 5]);
    let case = *draw.pick(&[
        Case::Crash,
        Case::Crash,
        Case::CrashSeenByFew,
        Case::FreezeSuspectedByFew,
        Case::HealthySuspectedByAll,
    ]);
    let mut cluster = Cluster::with_members(&mut draw, round_trip, Config::default(), members);
    cluster.start()?;
    let leader = cluster.leader().expect("the cluster has started");
    let term = cluster.members[leader].replica.raft().hard_state().term;
    let followers = Vec::from_iter((1..members).map(|it| (leader + it) % members));
    let mut drill = Drill {
        cluster,
        round_trip,
        leader,
    };
    drill.write_at(&followers, 0)?;
    if case == Case::Crash && !draw.one_in(3) {
        drill.append_only_to(*draw.pick(&followers))?;
    }
    let hinted = match case {
        Case::Crash | Case::HealthySuspectedByAll => members - 1,
        Case::CrashSeenByFew | Case::FreezeSuspectedByFew => members / 2,
    };
    for &follower in &followers[..hinted] {
        drill.hint(follower, draw.duration_below(HINT_SPREAD));
    }
    match case {
        Case::Crash | Case::CrashSeenByFew => drill.cluster.freeze(leader, FOREVER),
        Case::FreezeSuspectedByFew => drill.cluster.freeze(leader, FREEZE),
        Case::HealthySuspectedByAll => drill.idle(FREEZE)?,
    }
    let pause = drill.write_at(&followers[draw.index(followers.len())..], 100)?;
    drill.idle(FREEZE)?;
    let mut members = drill.cluster.members.iter();
    let holds = match case {
        Case::Crash => pause <= PAUSE_MAX + round_trip * PAUSE_ROUND_TRIPS,
        Case::CrashSeenByFew => true,
        Case::FreezeSuspectedByFew | Case::HealthySuspectedByAll => {
            members.all(|it| it.replica.raft().hard_state().term == term)
        }
    };
    ensure(holds, "V16", &[leader], || {
        format!(
            "{case:?} causes an election and a pause of {pause:?}; a round trip is {round_trip:?}"
        )
    })
}

impl Drill {
    /// Returns the time until one write at each of these members has succeeded.
    fn write_at(&mut self, members: &[usize], first_id: u64) -> Result<Duration, Violation> {
        for (&member, id) in members.iter().zip(first_id..) {
            self.cluster
                .send(member, call(RequestId(id), put("/key", 0)));
        }
        let (began, mut open) = (self.cluster.now, members.len());
        while open > 0 {
            open -= self.step()?;
            let is_in_time =
                self.cluster.now.since(began) < self.cluster.config.election_timeout * 20;
            ensure(is_in_time, "V16", &[], || "writes do not resume".to_owned())?;
        }
        Ok(self.cluster.now.since(began))
    }

    /// Has the leader send an entry that reaches one follower, which then votes for no other.
    fn append_only_to(&mut self, follower: usize) -> Verdict {
        let last = |it: &Self| it.cluster.members[it.leader].replica.raft().last();
        self.idle(self.round_trip * 2)?;
        let (before, end) = (last(self), self.cluster.now + PAUSE_MAX);
        self.cluster
            .send(self.leader, call(RequestId(50), put("/key", 0)));
        while last(self) == before && self.cluster.now < end {
            self.step()?;
        }
        for other in (0..self.cluster.members.len()).filter(|&it| it != follower) {
            self.cluster.lose_messages_to(other);
        }
        Ok(())
    }

    fn idle(&mut self, duration: Duration) -> Verdict {
        let end = self.cluster.now + duration;
        while self.cluster.now < end {
            self.step()?;
        }
        Ok(())
    }

    /// Returns the number of writes that have succeeded in it.
    fn step(&mut self) -> Result<usize, Violation> {
        let (member, outputs) = self.cluster.step()?;
        let mut replies = 0;
        for output in outputs {
            if let Output::Reply { result, .. } = output {
                ensure(result.is_ok(), "V16", &[member], || {
                    format!("a write at n{member} fails: {result:?}")
                })?;
                replies += 1;
            }
        }
        Ok(replies)
    }

    /// The close of a connection takes half a round trip, and the refusal of the next a whole one.
    fn hint(&mut self, member: usize, delay: Duration) {
        let arrival = self.cluster.now + self.round_trip * 3 / 2 + delay;
        let peer = self.cluster.id(self.leader);
        self.cluster
            .deliver(member, arrival, Input::PeerGone { peer });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Purpose, Seed};

    #[test]
    fn only_true_hints_replace_the_leader_and_they_do_so_quickly() {
        let failures = (0..1_000).filter_map(|seed| {
            let verdict = run(Seed::new(seed).draw(Purpose::Options, 0, 0));
            Some(format!("{seed}: {}", verdict.err()?))
        });
        assert_eq!(Vec::from_iter(failures), [""; 0]);
    }
}

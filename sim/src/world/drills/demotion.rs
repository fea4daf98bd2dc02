//! V17: a leader that is demoted completes every write and read of its clients, whenever it has
//! arrived, and hands over within some round trips.

use quorate_core::membership::MembershipChange;
use quorate_core::replica::{Input, Output};
use quorate_core::store::v3::{KeyRange, Op, Request};
use quorate_core::{Duration, RequestId};

use super::cluster::Cluster;
use super::requests::{call, put};
use crate::check::{Verdict, ensure};
use crate::rng::Draw;

const REQUESTS: u32 = 100;
const REQUESTS_PER_ROUND_TRIP: u32 = 8;

/// The time after the last request in which all must end. It is below the election timeout.
const PAUSE_MAX: Duration = Duration::from_millis(400);

pub(super) fn run(mut draw: Draw) -> Verdict {
    let round_trip = Duration::from_millis(*draw.pick(&[5, 30]));
    let mut cluster = Cluster::new(&mut draw, round_trip);
    cluster.start()?;
    let leader = cluster.leader().expect("the cluster has started");
    let id = cluster.id(leader);
    let demotion = Input::ChangeMembership {
        request: RequestId(0),
        change: MembershipChange::Demote { id },
    };
    cluster.send(draw.index(cluster.members.len()), demotion);
    let mut arrival = cluster.now;
    for number in 1..=REQUESTS {
        let read = Request::Kv(Op::Range(KeyRange::new(b"/key", b"").into()));
        let request = if draw.percent(50) {
            put("/key", 0)
        } else {
            read
        };
        arrival = arrival + round_trip / REQUESTS_PER_ROUND_TRIP;
        cluster.deliver(leader, arrival, call(RequestId(number.into()), request));
    }
    let mut succeeded = 0;
    while cluster.now < arrival + PAUSE_MAX {
        let (_, outputs) = cluster.step()?;
        let replies = outputs
            .iter()
            .filter(|it| matches!(it, Output::Reply { result: Ok(_), .. }));
        succeeded += replies.count();
    }
    let is_learner = cluster.members[leader].replica.membership().is_learner(id);
    let all = REQUESTS as usize + 1;
    ensure(is_learner && succeeded == all, "V17", &[leader], || {
        format!(
            "{succeeded} of {all} requests succeed while n{leader} is demoted; learner={is_learner}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Purpose, Seed};

    #[test]
    fn a_demoted_leader_completes_its_requests() {
        for seed in 0..100 {
            assert_eq!(
                run(Seed::new(seed).draw(Purpose::Options, 0, 0)),
                Ok(()),
                "{seed}"
            );
        }
    }
}

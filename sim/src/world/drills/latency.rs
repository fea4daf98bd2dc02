//! V12: on a healthy network, a write or a linearizable read at any of three members takes one
//! round trip. It does not wait for those of earlier requests.

use std::collections::BTreeMap;

use quorate_core::replica::Output;
use quorate_core::store::v3::{KeyRange, Op, Request};
use quorate_core::{Duration, RequestId};

use super::cluster::{Cluster, MEMBERS};
use super::requests::{call, put};
use crate::check::{Verdict, ensure};
use crate::rng::Draw;

const REQUESTS: u64 = 60;

pub(super) fn run(mut draw: Draw) -> Verdict {
    let round_trip = Duration::from_millis(*draw.pick(&[30, 80, 150]));
    measure(Cluster::new(&mut draw, round_trip), round_trip, &mut draw)
}

fn measure(mut cluster: Cluster, round_trip: Duration, draw: &mut Draw) -> Verdict {
    cluster.start()?;
    let mut pending = BTreeMap::new();
    for request in (1..=REQUESTS).map(RequestId) {
        let (member, is_write) = (draw.index(MEMBERS), draw.percent(60));
        let offset = u32::try_from(draw.below(300)).unwrap_or_default();
        let arrival = cluster.now + round_trip * offset / 100;
        pending.insert(request, (member, arrival));
        let read = Request::Kv(Op::Range(KeyRange::new(b"/key", b"").into()));
        let body = if is_write { put("/key", 0) } else { read };
        cluster.deliver(member, arrival, call(request, body));
    }
    while !pending.is_empty() {
        let (_, outputs) = cluster.step()?;
        for (request, &(member, arrival)) in &pending {
            // The allowance covers the syncs, the steps and the spacing of messages.
            let (waited, limit) = (cluster.now.since(arrival), round_trip * 5 / 4);
            ensure(waited <= limit, "V12", &[member], || {
                format!("request {request} takes over {limit:?} at a round trip of {round_trip:?}")
            })?;
        }
        for output in outputs {
            if let Output::Reply { request, result } = output {
                ensure(result.is_ok(), "V12", &[], || {
                    format!("request {request} fails on a healthy network: {result:?}")
                })?;
                pending.remove(&request);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::replica::Input;

    use super::*;
    use crate::check::id_of;
    use crate::rng::{Purpose, Seed};

    #[test]
    fn requests_take_one_round_trip_only_with_a_pipeline() {
        let round_trip = Duration::from_millis(30);
        for (seed, depth, expected) in (0..20).map(|it| (it, 64, "holds")).chain([(0, 1, "V12")]) {
            let mut draw = Seed::new(seed).draw(Purpose::Options, 0, 0);
            let mut cluster = Cluster::new(&mut draw, round_trip);
            for member in &mut cluster.members {
                let mut policy = member.replica.policy().clone();
                policy.thresholds.pipeline_depth_max = depth;
                (member.replica).handle_input(cluster.now, Input::SetPolicy(policy));
            }
            let verdict = measure(cluster, round_trip, &mut draw);
            assert_eq!(id_of(&verdict), expected, "seed {seed}: {verdict:?}");
        }
    }
}

//! B16: while slow checkpoints progress, no write fails or nears its timeout. Leadership moves
//! only if the leader's alone are slow, and then soon. A burst that fits in the backlog is not
//! delayed.
//!
//! The main simulation paces writes too, but its other faults would excuse their failures.

use std::collections::BTreeMap;

use quorate_core::replica::{Input, Output};
use quorate_core::{Config, Duration, Instant, RequestId};

use super::cluster::{Cluster, LATENCY};
use super::requests::{call, put};
use crate::check::{Verdict, ensure};
use crate::rng::Draw;

/// A few hundred writes.
const BACKLOG_BYTES: usize = 128 << 10;
const DURATION: Duration = Duration::from_secs(45);
const WAIT_MAX: Duration = Duration::from_secs(3);
/// A leader with healthy peers hands over after an election timeout, and a few heartbeats.
const HANDOVER_TIME: Duration = Duration::from_secs(2);
/// So many writes with keys of this size nearly fill the backlog.
const BURST_WRITES: u64 = 100;
const BURST_KEY_BYTES: usize = 1_000;
const BURST_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn run(mut draw: Draw) -> Verdict {
    // The slow members, as offsets from the leader's index.
    let (members, slow) =
        *draw.pick::<(_, &[_])>(&[(1, &[0]), (3, &[0]), (3, &[1, 2]), (3, &[0, 1, 2])]);
    let mut cluster = Cluster::with_members(&mut draw, 2 * LATENCY, config(), members);
    cluster.start()?;
    let leader = cluster.leader().expect("the cluster has started");
    for index in slow.iter().map(|offset| (leader + offset) % members) {
        slow_down(&mut cluster, index, &mut draw);
    }
    if draw.between(0, 3) == 0 {
        let member = *draw.pick(&[0, 1, 2]) % members;
        return burst(&mut cluster, member);
    }
    let must_move = (members, slow.len()) == (3, 1);
    write(
        &mut cluster,
        leader,
        if must_move { HANDOVER_TIME } else { DURATION },
    )?;
    let has_moved = cluster.leader() != Some(leader);
    ensure(has_moved == must_move, "B16", &[leader], || {
        format!("of {members} members, {slow:?} are slow, and leadership has moved: {has_moved}")
    })
}

fn config() -> Config {
    Config {
        checkpoint_bytes: BACKLOG_BYTES / 4,
        ..Config::default()
    }
}

fn slow_down(cluster: &mut Cluster, index: usize, draw: &mut Draw) {
    let member = &mut cluster.members[index];
    member.checkpoint_time = Duration::from_secs(draw.between(8, 20));
    // The work is not proportional to the time: this percentage is done after half of it.
    let half = draw.between(30, 70);
    let done = |step: u64| (half * step.min(50) + (100 - half) * step.saturating_sub(50)) / 50;
    // The final syncs take up to twice as long as the work, and report nothing.
    let steps = 1..=*draw.pick(&[100, 150, 300]);
    member.checkpoint_reports = steps.map(|it| done(it.min(100))).collect();
    let mut policy = member.replica.policy().clone();
    policy.checkpoint_backlog_max = Some(BACKLOG_BYTES);
    cluster.send(index, Input::SetPolicy(policy));
    // Stands for the report of an earlier checkpoint.
    cluster.send(index, Input::CheckpointProgress { done: 1, total: 1 });
}

/// Two clients write for [`DURATION`], until another member leads, or until `paced_max` after the
/// leader has begun to pace them.
fn write(cluster: &mut Cluster, leader: usize, paced_max: Duration) -> Verdict {
    let (mut end, mut last_id) = (cluster.now + DURATION, 0);
    let mut pending = BTreeMap::<RequestId, Instant>::new();
    while cluster.now < end && cluster.leader().is_none_or(|it| it == leader) {
        while pending.len() < 2 {
            last_id += 1;
            let (request, arrival) = (RequestId(last_id), cluster.now + 20 * LATENCY);
            pending.insert(request, arrival);
            cluster.deliver(leader, arrival, call(request, put("/key", 0)));
        }
        let (member, outputs) = cluster.step()?;
        for output in outputs {
            if let Output::Reply { request, result } = output {
                pending.remove(&request);
                ensure(result.is_ok(), "B16", &[member], || {
                    format!("a write fails beside a slow checkpoint: {result:?}")
                })?;
            }
        }
        if cluster.members[leader].replica.is_paced() {
            end = end.min(cluster.now + paced_max);
        }
        let is_late = pending.values().any(|&it| cluster.now.since(it) > WAIT_MAX);
        ensure(!is_late, "B16", &[leader], || {
            format!("a write waits over {WAIT_MAX:?} for a checkpoint that progresses")
        })?;
    }
    Ok(())
}

/// One client sends [`BURST_WRITES`] writes with the same deadline. Only two at a time pass the
/// write window.
fn burst(cluster: &mut Cluster, member: usize) -> Verdict {
    let (start, mut sent, mut done) = (cluster.now, 0, 0);
    let key = "k".repeat(BURST_KEY_BYTES);
    while done < BURST_WRITES {
        while sent < BURST_WRITES.min(done + 2) {
            sent += 1;
            let arrival = cluster.now + 20 * LATENCY;
            cluster.deliver(member, arrival, call(RequestId(sent), put(&key, 0)));
        }
        let is_done = |it: &&Output| matches!(it, Output::Reply { result: Ok(_), .. });
        done += cluster.step()?.1.iter().filter(is_done).count() as u64;
        let is_in_time = cluster.now.since(start) < BURST_TIMEOUT;
        ensure(is_in_time, "B16", &[member], || {
            format!("only {done} writes of a burst that fits in the backlog meet its deadline")
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::RequestError;
    use quorate_core::store::v3::Request;

    use super::*;
    use crate::rng::{Purpose, Seed};

    #[test]
    fn a_slow_checkpoint_that_progresses_fails_no_write() {
        for seed in 0..40 {
            let draw = Seed::new(seed).draw(Purpose::Options, 0, 0);
            assert_eq!(run(draw), Ok(()), "seed {seed}");
        }
    }

    #[test]
    fn a_burst_that_fits_in_the_backlog_takes_no_longer_for_slow_checkpoints() {
        // The member that gets the burst, and the slow members, as offsets from the leader's index.
        let duration = |member: usize, slow: &[usize]| {
            let mut draw = Seed::new(0).draw(Purpose::Options, 0, 0);
            let mut cluster = Cluster::with_config(&mut draw, 2 * LATENCY, config());
            cluster.start().unwrap();
            let (leader, start) = (cluster.leader().unwrap(), cluster.now);
            for offset in slow {
                slow_down(&mut cluster, (leader + offset) % 3, &mut draw);
            }
            assert_eq!(burst(&mut cluster, (leader + member) % 3), Ok(()));
            cluster.now.since(start)
        };
        for (member, slow) in [(0, &[0][..]), (1, &[0]), (0, &[1, 2]), (1, &[0, 1, 2])] {
            assert!(
                duration(member, slow) <= duration(member, &[]),
                "{member} {slow:?}"
            );
        }
    }

    /// One member, whose backlog has just passed its limit beside a slow checkpoint.
    fn paced_member() -> Cluster {
        let mut draw = Seed::new(0).draw(Purpose::Options, 0, 0);
        let mut cluster = Cluster::with_members(&mut draw, 2 * LATENCY, config(), 1);
        cluster.start().unwrap();
        slow_down(&mut cluster, 0, &mut draw);
        let key = "k".repeat(BURST_KEY_BYTES);
        for id in 0..2 * BURST_WRITES {
            cluster.deliver(0, cluster.now + LATENCY, call(RequestId(id), put(&key, 0)));
            let is_done = |it: &Output| matches!(it, Output::Reply { result: Ok(_), .. });
            while !cluster.step().unwrap().1.iter().any(is_done) {}
            if cluster.members[0].replica.is_paced() {
                return cluster;
            }
        }
        panic!("writes of twice the limit are not paced");
    }

    #[test]
    fn paced_writes_leave_the_whole_margin_for_keepalives() {
        let mut cluster = paced_member();
        let mut policy = cluster.members[0].replica.policy().clone();
        // Production's proportion.
        policy.apply_backlog_max = Some(BACKLOG_BYTES / 4);
        cluster.send(0, Input::SetPolicy(policy));
        // Sixteen writes at a time outrun the checkpoint, even with the longest delay.
        let (key, mut id) = ("k".repeat(BURST_KEY_BYTES), 2 * BURST_WRITES);
        let (end, mut pending) = (cluster.now + DURATION, 0);
        while !cluster.members[0].replica.holdings().is_throttled {
            assert!(cluster.now < end, "the writes are never stopped");
            for _ in pending..16 {
                id += 1;
                cluster.deliver(0, cluster.now + LATENCY, call(RequestId(id), put(&key, 0)));
            }
            let is_reply = |it: &&Output| matches!(it, Output::Reply { .. });
            pending = 16 - cluster.step().unwrap().1.iter().filter(is_reply).count();
        }
        let keepalive = RequestId(id + 1);
        cluster.deliver(
            0,
            cluster.now + LATENCY,
            call(keepalive, Request::Renew(vec![1])),
        );
        assert_eq!(error_of(&mut cluster, keepalive), None);
    }

    fn error_of(cluster: &mut Cluster, id: RequestId) -> Option<RequestError> {
        loop {
            for output in cluster.step().unwrap().1 {
                if let Output::Reply { request, result } = output
                    && request == id
                {
                    return result.err();
                }
            }
        }
    }

    #[test]
    fn a_paced_write_that_is_canceled_reports_overload() {
        let mut cluster = paced_member();
        let (arrival, last) = (cluster.now + LATENCY, RequestId(220));
        for id in 200..=last.0 {
            cluster.deliver(0, arrival, call(RequestId(id), put("/key", 0)));
        }
        cluster.deliver(0, arrival, Input::Cancel { request: last });
        assert_eq!(error_of(&mut cluster, last), Some(RequestError::Busy));
    }
}

//! Checks that all members detect a corrupt one by comparing state hashes, and that the corrupt
//! member gives up leadership and steps aside until its state agrees again (E7).
//!
//! No store is really corrupted. `HashChecks::corruption` makes one member report wrong hashes for
//! a range of log indexes.

use quorate_core::hash_check::Output;
use quorate_core::replica::{Impairment, Input};
use quorate_core::{Duration, Index, Instant, RequestId};

use super::cluster::{Cluster, LATENCY, MEMBERS};
use super::requests::{call, put};
use crate::check::consistency::hashes::HashChecks;
use crate::check::{Verdict, ensure};
use crate::rng::Draw;

const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// The time limit of each phase. It allows for many retries, since messages can be lost.
const PHASE_MAX: Duration = Duration::from_secs(30);

pub(super) fn run(mut draw: Draw) -> Verdict {
    let corrupt = draw.index(MEMBERS);
    let mut drill = Drill {
        cluster: Cluster::new(&mut draw, 2 * LATENCY),
        checks: HashChecks::new(draw, Duration::from_millis(500)),
        next_write: Instant::default(),
        requests: 0,
    };
    drill.cluster.start()?;
    drill.run_until("all members compare their hashes", |it| {
        it.checks
            .members
            .values()
            .filter(|it| it.compared.len() == MEMBERS - 1)
            .count()
            == MEMBERS
    })?;

    let (id, since) = (drill.cluster.id(corrupt), drill.next_index());
    let impairment = |it: &Drill| it.cluster.members[corrupt].replica.impairment();
    drill.checks.corruption = Some((id, since..Index(u64::MAX)));
    drill.run_until("all name the corrupt member, which steps aside", |it| {
        it.checks
            .members
            .values()
            .all(|it| it.alarm.corrupt.contains(&id))
            && impairment(it) == Some(Impairment::Corrupt)
            && it.cluster.leader().is_some_and(|leader| leader != corrupt)
    })?;

    for (input, goal) in [
        (Input::DirectoryLost, "it stays aside without its files"),
        (Input::DirectoryReturned, "it stays aside with them again"),
    ] {
        drill.cluster.send(corrupt, input);
        let end = drill.cluster.now + WRITE_INTERVAL;
        drill.run_until(goal, |it| {
            it.cluster.now >= end && impairment(it) == Some(Impairment::Corrupt)
        })?;
    }

    drill.checks.corruption = Some((id, since..drill.next_index()));
    drill.run_until("the alarm ends once the states agree", |it| {
        it.checks.members.values().all(|it| !it.alarm.is_raised()) && impairment(it).is_none()
    })
}

struct Drill {
    cluster: Cluster,
    checks: HashChecks,
    next_write: Instant,
    requests: u64,
}

impl Drill {
    /// Runs under steady writes, and passes the hash checks' decisions on to the replicas.
    fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) -> Verdict {
        let start = self.cluster.now;
        while !is_reached(self) {
            let (member, _) = self.cluster.step()?;
            let now = self.cluster.now;
            let replica = &self.cluster.members[member].replica;
            let (id, is_leader) = (replica.raft().id(), replica.raft().is_leader());
            for output in self.checks.step(now, member, replica)? {
                if let Output::Alarm(alarm) = output {
                    let is_corrupt = alarm.corrupt.contains(&id);
                    self.cluster.send(member, Input::Corrupt(is_corrupt));
                } else if let (Output::TransferLeadership(to), true) = (output, is_leader) {
                    let request = self.next_request();
                    (self.cluster).send(member, Input::TransferLeadership { request, to });
                }
            }
            if now >= self.next_write {
                self.next_write = now + WRITE_INTERVAL;
                let write = call(self.next_request(), put("/key", 0));
                self.cluster.send(self.cluster.leader().unwrap_or(0), write);
            }
            ensure(now.since(start) <= PHASE_MAX, "E7", &[], || {
                format!("expected that {goal} within {PHASE_MAX:?}")
            })?;
        }
        Ok(())
    }

    const fn next_request(&mut self) -> RequestId {
        self.requests += 1;
        RequestId(self.requests)
    }

    fn next_index(&self) -> Index {
        let members = self.cluster.members.iter();
        members
            .map(|it| it.replica.store().applied().index)
            .max()
            .unwrap_or_default()
            .next()
    }
}

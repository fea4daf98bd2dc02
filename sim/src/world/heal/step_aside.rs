//! Scenario: one member cannot keep up while the others are healthy, so it must either serve or
//! step aside (V11).
//!
//! A client that tries all members in turn must see no lasting failure, and no watch may stay
//! silent. Its `Failover` class says how soon a member that steps aside sends it away. A client
//! that renews a lease at a member with a full or stalled disk must keep it (T11).

use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::{Failover, V2Index};

use super::Cluster;
use super::checkpoints::{Backlog, Turn};
use super::full_disk::MANY_ELECTIONS_SEGMENTS;
use super::holder::Holder;
use crate::check::expiry::ttl;
use crate::check::progress::liveness::{self, Service};
use crate::check::{Verdict, failover_of};
use crate::env::clock::Time;
use crate::env::file_system::Fullness;
use crate::env::network::Direction;
use crate::faults::kind::Fault;
use crate::rng::Draw;

const CHECKPOINT_RETRY_MAX: Duration = Duration::from_secs(32);

/// A watch from this index gets no event.
const NEVER_REACHED: V2Index = V2Index(u64::MAX >> 2);

#[derive(Clone, Debug)]
pub(super) struct StepAside {
    cause: Cause,
    victim: usize,
    start: Time,
    /// From when each member must either serve or step aside.
    settled: Time,
    end: Time,
    is_injected: bool,
    writes: usize,
    last: Option<Probe>,
    /// Obstructs checkpoints. `settled` and `end` are postponed until the victims are throttled.
    backlog: Option<Backlog>,
    /// Renews a lease at the victim. The fault is postponed until that is granted.
    holder: Option<Holder>,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    node_index: usize,
    sent: Time,
    /// The highest v2 index of any member.
    index: V2Index,
    /// The last of the [`Failover`] classes whose requests the member was refusing.
    sent_away: Option<Failover>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    FullDisk,
    StalledDisk,
    Isolated,
    /// It receives messages, but its own are lost.
    CannotSend,
    CutFromLeader,
    CheckpointsFail,
    CheckpointHangs,
}

impl StepAside {
    pub(super) fn disk_stalled_until(&self, node_index: usize) -> Option<Time> {
        let is_stalled = self.cause == Cause::StalledDisk && self.is_injected;
        (is_stalled && node_index == self.victim).then_some(self.end)
    }

    pub(super) fn on_success(&mut self, client: usize) {
        let holder = self.backlog.as_mut().map(|it| &mut it.holder);
        if let Some(holder) = holder
            .or(self.holder.as_mut())
            .filter(|it| it.client == client)
        {
            holder.on_success();
        }
    }

    pub(super) fn plan(cluster: &Cluster<'_>, draw: &mut Draw) -> Option<Self> {
        let voters = cluster.roster.voters();
        let timeout_max = cluster.ctx.timeout_max();
        let is_possible = voters.len() > 2 && !cluster.ctx.options.enables(Fault::EXCESSIVE_DRIFT);
        let is_checkpoint = draw.percent(50);
        let causes: &[Cause] = if is_checkpoint {
            &[Cause::CheckpointsFail, Cause::CheckpointHangs]
        } else {
            &[
                Cause::FullDisk,
                Cause::StalledDisk,
                Cause::Isolated,
                Cause::CannotSend,
                Cause::CutFromLeader,
            ]
        };
        let (cause, victim) = (*draw.pick(causes), *draw.pick(&voters));
        let backlog = is_checkpoint.then(|| Backlog::plan(cluster, victim, draw));
        // Allow time for an election, and for the victim to notice that it cannot keep up.
        let settled = cluster.ctx.now + timeout_max * 8 + Duration::from_secs(4);
        let ttl = backlog
            .as_ref()
            .map_or(Duration::ZERO, |it| it.holder.timer.ttl);
        let timer = cluster.timer(0, true, timeout_max * 2);
        // A keepalive must not take the only place for a probe.
        let has_holder = matches!(cause, Cause::FullDisk | Cause::StalledDisk)
            && timer.is_lease
            && cluster.ctx.options.config.proposals_max > voters.len();
        is_possible.then(|| Self {
            cause,
            victim: backlog.as_ref().map_or(victim, |it| it.victims[0]),
            start: cluster.ctx.now,
            settled,
            end: settled + ttl.max(timeout_max * 8),
            is_injected: false,
            writes: 0,
            last: None,
            backlog,
            holder: has_holder.then(|| Holder::new(0, timer, Duration::ZERO)),
        })
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        if let Some(holder) = &mut self.holder {
            holder.renew_at(cluster, self.victim);
            if !holder.is_granted {
                let is_in_time = cluster.ctx.now < self.settled;
                return cluster.check_converged("V3", &cluster.roster.voters(), is_in_time);
            }
            if cluster.checks.is_enabled() {
                ttl::check_survived(
                    &cluster.checks.model,
                    &holder.timer.path(),
                    "a lagging member",
                )?;
            }
        }
        if !self.is_injected {
            self.start_deadlines(cluster.ctx.now);
            self.is_injected = true;
            self.inject_fault(cluster)?;
        }
        if let Some(backlog) = &mut self.backlog {
            match backlog.step(cluster)? {
                Turn::Taken => return Ok(()),
                Turn::Begin => self.start_deadlines(cluster.ctx.now),
                Turn::Continue => {}
                Turn::End => self.end = cluster.ctx.now,
            }
        }
        if cluster.ctx.now >= self.end {
            return self.await_victim_recovery(cluster);
        }
        // Several victims leave no healthy majority to serve probes, so only leadership is checked.
        match self.backlog.as_mut().filter(|it| it.victims.len() > 1) {
            Some(_) if cluster.ctx.now < self.settled => Ok(()),
            Some(backlog) => backlog.check_leader_stays(cluster),
            None => self.probe_next_member(cluster),
        }
    }

    fn start_deadlines(&mut self, now: Time) {
        let delay = now.since(self.start);
        (self.start, self.settled, self.end) = (now, self.settled + delay, self.end + delay);
    }

    fn probe_next_member(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let (voters, timeout_max) = (cluster.roster.voters(), cluster.ctx.timeout_max());
        let client = cluster.ctx.probe_client();
        let is_pending = cluster.clients[client].pending.is_some();
        if let Some(probe) = self.last {
            if is_pending && cluster.ctx.now.since(probe.sent) < timeout_max {
                return Ok(());
            }
            let replica = cluster.nodes.replica(probe.node_index);
            let watches = replica.watches().failovers();
            let service = Service {
                is_healthy: probe.node_index != self.victim,
                has_responded: !is_pending,
                has_written: replica.store().revision() > probe.index,
                is_current: replica.store().revision() >= probe.index,
                impairment: replica.impairment(),
                may_wait: probe.may_wait(cluster),
                watches: watches.filter(|&it| it == Failover::Immediate).count(),
            };
            if probe.sent >= self.settled {
                liveness::check_serves_or_steps_aside(probe.node_index, &service)?;
            }
            cluster.abandon(client)?;
        }
        let stores = cluster.nodes.iter().filter_map(|node| node.process());
        let latest = stores.map(|it| it.replica.store().revision()).max();
        self.writes += 1;
        let node_index = voters[self.writes % voters.len()];
        let replica = cluster.nodes.replica(node_index);
        let mut classes = Failover::ALL.iter().copied();
        self.last = Some(Probe {
            node_index,
            sent: cluster.ctx.now,
            index: latest.unwrap_or_default(),
            sent_away: classes.rfind(|&it| replica.sends_away(it)),
        });
        cluster.send_probe(cluster.unique_write(client), node_index);
        Ok(())
    }

    fn inject_fault(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        for node_index in cluster.roster.voters() {
            let replica = cluster.nodes.replica(node_index);
            let mut policy = replica.policy().clone();
            policy.steps_aside = true;
            cluster.step_replica(node_index, Input::SetPolicy(policy))?;
        }
        let leader = cluster
            .nodes
            .leader()
            .expect("a scenario begins with a leader");
        if self.cause == Cause::CutFromLeader && self.victim == leader {
            self.victim = cluster.roster.next_voter(leader);
        }
        let victim = self.victim;
        cluster.open_watch(victim, NEVER_REACHED)?;
        match self.cause {
            Cause::FullDisk => return cluster.fill_member_disk(victim, MANY_ELECTIONS_SEGMENTS),
            Cause::StalledDisk => {}
            Cause::Isolated => cluster.network_mut().block(victim, Direction::Both),
            Cause::CannotSend => cluster.network_mut().block(victim, Direction::Outgoing),
            Cause::CutFromLeader => cluster.network_mut().cut_between(victim, leader),
            Cause::CheckpointsFail | Cause::CheckpointHangs => {
                let backlog = self.backlog.as_ref().expect("planned with the cause");
                backlog.obstruct_checkpoints(cluster, self.cause == Cause::CheckpointHangs);
            }
        }
        Ok(())
    }

    fn await_victim_recovery(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let (victim, voters) = (self.victim, cluster.roster.voters());
        cluster.network_mut().heal();
        cluster.set_fullness(victim, Fullness::None);
        let mut timeout = self.end.since(self.start) + cluster.ctx.timeout_max() * 20;
        let is_recovered = if let Some(backlog) = &mut self.backlog {
            timeout += CHECKPOINT_RETRY_MAX;
            backlog.end(cluster)?
        } else {
            cluster.nodes.replica(victim).impairment().is_none()
        };
        if is_recovered {
            cluster.finish();
        }
        let is_in_time = cluster.finished || cluster.ctx.now.since(self.end) <= timeout;
        cluster.check_converged("V11", &voters, is_in_time)
    }
}

impl Probe {
    /// A member that steps aside may leave the probe unanswered if it does not yet refuse this
    /// class of client, or had already forwarded the write, which may succeed.
    fn may_wait(&self, cluster: &Cluster<'_>) -> bool {
        let process = cluster.nodes[self.node_index].running();
        let mut requests = process.requests.iter();
        let own = requests.rfind(|(_, it)| it.attempt().client == cluster.ctx.probe_client());
        own.is_some_and(|(&request, _)| {
            let failover = failover_of(request.0);
            // When the probe was sent, the member refused only classes before the probe's own.
            let was_accepted = self.sent_away.is_some_and(|last| last < failover);
            let is_forwarded = cluster.checks.may_be_forwarded(self.node_index, request);
            !process.replica.sends_away(failover) || was_accepted && is_forwarded
        })
    }
}

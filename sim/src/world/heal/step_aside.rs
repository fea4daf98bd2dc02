//! Scenario: one member cannot keep up while the others are healthy, so it must either serve or
//! step aside (V11).
//!
//! To *step aside* is to refuse requests and end watches, so that clients move to another member. A
//! client that tries all members in turn must see no lasting failure, and no watch may stay silent.

use std::time::Duration;

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::Input;
use quorate_core::{Failover, V2Index};

use super::checkpoints::{Backlog, Turn};
use super::full_disk::MANY_ELECTIONS_SEGMENTS;
use crate::check::liveness::{self, Service};
use crate::check::{Verdict, failover_of};
use crate::env::clock::Time;
use crate::env::network::Direction;
use crate::faults::kind::Fault;
use crate::rng::Draw;
use crate::world::Simulation;

/// The longest pause before a member repeats a failed checkpoint.
const CHECKPOINT_RETRY_MAX: Duration = Duration::from_secs(32);

#[derive(Clone, Debug)]
pub(super) struct StepAside {
    cause: Cause,
    victim: usize,
    /// When the fault begins, when clients may rely on the members again, and when it ends.
    start: Time,
    settled: Time,
    end: Time,
    is_injected: bool,
    writes: usize,
    last: Option<Probe>,
    /// Set if the cause is a checkpoint. The times above then count from when members throttle.
    backlog: Option<Backlog>,
}

/// A write of the probe client, and the state at the time that it was sent.
#[derive(Clone, Copy, Debug)]
struct Probe {
    node_index: usize,
    sent: Time,
    /// The latest revision of any member.
    revision: V2Index,
    /// The last class of clients that its member sent away.
    sent_away: Option<Failover>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    FullDisk,
    StalledDisk,
    Isolated,
    /// It receives messages, but its own are lost.
    CannotSend,
    /// It reaches all members but the leader.
    CutFromLeader,
    CheckpointsFail,
    CheckpointHangs,
}

impl StepAside {
    pub(super) fn disk_stalled_until(&self, node_index: usize) -> Option<Time> {
        (self.cause == Cause::StalledDisk && node_index == self.victim).then_some(self.end)
    }

    pub(super) fn on_success(&mut self, client: usize) {
        if let Some(backlog) = self
            .backlog
            .as_mut()
            .filter(|it| it.holder.client == client)
        {
            backlog.holder.on_success();
        }
    }
}

impl Simulation {
    pub(super) fn plan_step_aside(&self, draw: &mut Draw) -> Option<StepAside> {
        let voters = self.roster.voters();
        let timeout_max = self.options.election_timeout_max();
        let is_possible = voters.len() > 2
            && self.roster.committed.format() >= ClusterFormat::V2
            && !self.options.enables(Fault::EXCESSIVE_DRIFT);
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
        let backlog = is_checkpoint.then(|| self.plan_backlog(victim, draw));
        // This allows for an election, and for the member to notice.
        let settled = self.now + timeout_max * 8 + Duration::from_secs(4);
        let ttl = backlog
            .as_ref()
            .map_or(Duration::ZERO, |it| it.holder.timer.ttl);
        is_possible.then(|| StepAside {
            cause,
            victim: backlog.as_ref().map_or(victim, |it| it.victims[0]),
            start: self.now,
            settled,
            end: settled + ttl.max(timeout_max * 8),
            is_injected: false,
            writes: 0,
            last: None,
            backlog,
        })
    }

    pub(super) fn continue_step_aside(&mut self, scenario: &mut StepAside) -> Verdict {
        if !std::mem::replace(&mut scenario.is_injected, true) {
            self.inject_step_aside_fault(scenario)?;
        }
        if let Some(backlog) = &mut scenario.backlog {
            match self.continue_backlog(backlog)? {
                Turn::Taken => return Ok(()),
                Turn::Begin => {
                    let delay = self.now.since(scenario.start);
                    (scenario.settled, scenario.end) =
                        (scenario.settled + delay, scenario.end + delay);
                }
                Turn::Continue => {}
                Turn::End => scenario.end = self.now,
            }
        }
        if self.now >= scenario.end {
            return self.await_victim_recovery(scenario);
        }
        match scenario.backlog.as_mut().filter(|it| it.victims.len() > 1) {
            Some(_) if self.now < scenario.settled => Ok(()),
            Some(backlog) => self.check_leader_stays(backlog),
            None => self.probe_next_member(scenario),
        }
    }

    /// Checks the outcome of the last probe, and sends the next one to another member.
    fn probe_next_member(&mut self, scenario: &mut StepAside) -> Verdict {
        let (voters, timeout_max) = (self.roster.voters(), self.options.election_timeout_max());
        let client = self.probe_client();
        let is_pending = self.clients[client].pending.is_some();
        if let Some(probe) = scenario.last {
            if is_pending && self.now.since(probe.sent) < timeout_max {
                return Ok(());
            }
            let replica = &self.nodes[probe.node_index].running().replica;
            let watches = replica.watches().failovers();
            let service = Service {
                is_healthy: probe.node_index != scenario.victim,
                has_responded: !is_pending,
                has_written: replica.store().revision() > probe.revision,
                is_current: replica.store().revision() >= probe.revision,
                impairment: replica.impairment(),
                may_wait: self.may_wait(probe),
                watches: watches.filter(|&it| it == Failover::Immediate).count(),
            };
            if probe.sent >= scenario.settled {
                liveness::check_serves_or_steps_aside(probe.node_index, &service)?;
            }
            self.abandon(client)?;
        }
        let stores = self.nodes.iter().filter_map(|node| node.process());
        let latest = stores.map(|it| it.replica.store().revision()).max();
        scenario.writes += 1;
        let node_index = voters[scenario.writes % voters.len()];
        let replica = &self.nodes[node_index].running().replica;
        let mut classes = Failover::ALL.iter().copied();
        scenario.last = Some(Probe {
            node_index,
            sent: self.now,
            revision: latest.unwrap_or_default(),
            sent_away: classes.rfind(|&it| replica.sends_away(it)),
        });
        self.send_probe(self.unique_write(client), node_index);
        Ok(())
    }

    /// Whether a member that steps aside may leave `probe` unanswered: it does not send that client
    /// away, or began to only after it had forwarded the write, which may therefore still succeed.
    fn may_wait(&self, probe: Probe) -> bool {
        let process = self.nodes[probe.node_index].running();
        let mut requests = process.requests.iter();
        let own = requests.rfind(|(_, it)| it.attempt().client == self.probe_client());
        own.is_some_and(|(&request, _)| {
            let failover = failover_of(request.0);
            let was_accepted = probe.sent_away.is_some_and(|last| last < failover);
            let is_forwarded = self.checks.may_be_forwarded(probe.node_index, request);
            !process.replica.sends_away(failover) || was_accepted && is_forwarded
        })
    }

    /// Gives all members production's policy, opens a watch at the victim, and injects the fault.
    fn inject_step_aside_fault(&mut self, scenario: &mut StepAside) -> Verdict {
        self.enable_stepping_aside()?;
        let leader = self
            .nodes
            .leader()
            .expect("a scenario begins with a leader");
        if scenario.cause == Cause::CutFromLeader && scenario.victim == leader {
            scenario.victim = self.roster.next_voter(leader);
        }
        let (victim, client) = (scenario.victim, self.probe_client());
        let stream = self.clients[client].add_history_watch(V2Index(u64::MAX >> 2));
        self.open_stream(client, stream, Some(victim))?;
        match scenario.cause {
            Cause::FullDisk => return self.fill_member_disk(victim, MANY_ELECTIONS_SEGMENTS),
            Cause::StalledDisk => {}
            Cause::Isolated => self.network.block(victim, Direction::Both),
            Cause::CannotSend => self.network.block(victim, Direction::Outgoing),
            Cause::CutFromLeader => self.network.cut_between(victim, leader),
            Cause::CheckpointsFail | Cause::CheckpointHangs => {
                let backlog = scenario.backlog.as_ref().expect("planned with the cause");
                self.obstruct_checkpoints(backlog, scenario.cause == Cause::CheckpointHangs);
            }
        }
        Ok(())
    }

    fn enable_stepping_aside(&mut self) -> Verdict {
        for node_index in self.roster.voters() {
            let replica = &self.nodes[node_index].running().replica;
            let mut policy = replica.policy().clone();
            policy.steps_aside = true;
            self.step_replica(node_index, Input::SetPolicy(policy))?;
        }
        Ok(())
    }

    /// Ends the fault. The member must serve again.
    fn await_victim_recovery(&mut self, scenario: &mut StepAside) -> Verdict {
        let (victim, voters) = (scenario.victim, self.roster.voters());
        self.network.heal();
        self.nodes[victim].disk.borrow_mut().set_full(false);
        let mut timeout =
            scenario.end.since(scenario.start) + self.options.election_timeout_max() * 20;
        let is_recovered = if let Some(backlog) = &mut scenario.backlog {
            timeout += CHECKPOINT_RETRY_MAX;
            self.end_backlog(backlog)?
        } else {
            self.nodes[victim].running().replica.impairment().is_none()
        };
        if is_recovered {
            self.finish();
        }
        let is_in_time = self.finished || self.now.since(scenario.end) <= timeout;
        liveness::check_converged("V11", &voters, is_in_time, || self.nodes.describe(&voters))
    }
}

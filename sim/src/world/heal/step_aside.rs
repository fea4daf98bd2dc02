//! Scenario: one member cannot keep up while the others are healthy. A client that tries all
//! members in turn must see no lasting failure, and no watch may stay silent (V11).

use std::time::Duration;

use quorate_core::V2Index;
use quorate_core::membership::ClusterFormat;
use quorate_core::replica::Input;

use super::full_disk::MANY_VOTES;
use crate::check::Verdict;
use crate::check::liveness::{self, Service};
use crate::env::clock::Time;
use crate::faults::kind::Fault;
use crate::rng::Draw;
use crate::world::World;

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
    /// The last write: its member, when it was sent, and the latest revision then.
    last: Option<(usize, Time, V2Index)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    FullDisk,
    StalledDisk,
    Isolated,
    /// It hears the others, but they do not hear it.
    Muted,
    /// It reaches all members but the leader.
    PartedFromLeader,
}

impl StepAside {
    pub(super) fn disk_stalled_until(&self, node_index: usize) -> Option<Time> {
        (self.cause == Cause::StalledDisk && node_index == self.victim).then_some(self.end)
    }
}

impl World {
    pub(super) fn plan_step_aside(&self, draw: &mut Draw) -> Option<StepAside> {
        let voters = self.voters();
        let unit = self.options.unit();
        let causes = [
            Cause::FullDisk,
            Cause::StalledDisk,
            Cause::Isolated,
            Cause::Muted,
            Cause::PartedFromLeader,
        ];
        // This allows for an election, and for the member to notice.
        let settled = self.now + unit * 8 + Duration::from_secs(4);
        let is_possible = voters.len() > 2
            && self.roster.committed.format() >= ClusterFormat::V2
            && !self.options.dials.on(Fault::C4);
        is_possible.then(|| StepAside {
            cause: *draw.pick(&causes),
            victim: *draw.pick(&voters),
            start: self.now,
            settled,
            end: settled + unit * 8,
            is_injected: false,
            writes: 0,
            last: None,
        })
    }

    pub(super) fn continue_step_aside(&mut self, scenario: &mut StepAside) -> Verdict {
        let (voters, unit) = (self.voters(), self.options.unit());
        if !std::mem::replace(&mut scenario.is_injected, true) {
            self.impair(scenario)?;
        }
        if self.now >= scenario.end {
            return self.await_return(scenario);
        }
        let client = self.options.clients;
        let is_pending = self.clients[client].pending.is_some();
        if let Some((node_index, sent, before)) = scenario.last {
            if is_pending && self.now.since(sent) < unit {
                return Ok(());
            }
            let replica = &self.nodes[node_index]
                .process()
                .expect("the process runs")
                .replica;
            let service = Service {
                is_healthy: node_index != scenario.victim,
                has_responded: !is_pending,
                has_written: replica.store().revision() > before,
                is_current: replica.store().revision() >= before,
                impairment: replica.impairment(),
                watches: replica.watches().len(),
            };
            if sent >= scenario.settled {
                liveness::serves_or_steps_aside(node_index, &service)?;
            }
            self.abandon(client)?;
        }
        let stores = self.nodes.iter().filter_map(|node| node.process());
        let latest = stores.map(|it| it.replica.store().revision()).max();
        scenario.writes += 1;
        let node_index = voters[scenario.writes % voters.len()];
        scenario.last = Some((node_index, self.now, latest.unwrap_or_default()));
        self.send_probe(self.fresh(client), node_index);
        Ok(())
    }

    /// Gives all members production's policy, opens a watch at the victim, and injects the fault.
    fn impair(&mut self, scenario: &mut StepAside) -> Verdict {
        self.enable_stepping_aside()?;
        let leader = self.leader().expect("a scenario begins with a leader");
        if scenario.cause == Cause::PartedFromLeader && scenario.victim == leader {
            scenario.victim = self.next_voter(leader);
        }
        let (victim, client) = (scenario.victim, self.options.clients);
        let stream = self.clients[client].looks_back(V2Index(u64::MAX >> 2));
        self.open_stream(client, stream, Some(victim))?;
        match scenario.cause {
            Cause::FullDisk => return self.fill(victim, MANY_VOTES),
            Cause::StalledDisk => {}
            Cause::Isolated => self.network.isolate(victim, false, false),
            Cause::Muted => self.network.isolate(victim, true, false),
            Cause::PartedFromLeader => self.network.part(victim, leader),
        }
        Ok(())
    }

    fn enable_stepping_aside(&mut self) -> Verdict {
        for node_index in self.voters() {
            let replica = &self.nodes[node_index]
                .process()
                .expect("the process runs")
                .replica;
            let mut policy = replica.policy().clone();
            policy.steps_aside = true;
            self.input(node_index, Input::SetPolicy(policy))?;
        }
        Ok(())
    }

    /// Ends the fault. The member must serve again.
    fn await_return(&mut self, scenario: &StepAside) -> Verdict {
        let (victim, voters) = (scenario.victim, self.voters());
        self.network.heal();
        self.nodes[victim].disk.borrow_mut().set_full(false);
        let replica = &self.nodes[victim]
            .process()
            .expect("the process runs")
            .replica;
        if replica.impairment().is_none() {
            self.finish();
        }
        let timeout = scenario.end.since(scenario.start) + self.options.unit() * 20;
        let is_in_time = self.finished || self.now.since(scenario.end) <= timeout;
        liveness::converged("V11", &voters, is_in_time, || self.states(&voters))
    }
}

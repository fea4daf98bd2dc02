//! Scenario: a client that keeps retrying holds its TTL or lease through an outage (T11). Then it
//! dies, and its key must expire although the leader keeps changing (T4).

use std::time::Duration;

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::Input;
use quorate_core::store::v3::{Call, Request};
use quorate_core::store::{Command, Content, Operation, Path, Put, When};

use crate::check::linearizability::Invocation;
use crate::check::model::Lease;
use crate::check::{Verdict, ensure, liveness, ttl};
use crate::env::clock::Time;
use crate::faults::kind::Fault;
use crate::rng::Draw;
use crate::world::World;
use crate::world::event::Event;

/// The client that holds the key. It speaks v3 in mixed runs.
const HOLDER: usize = 0;
const LEASE: i64 = 0x401d;

#[derive(Clone, Debug)]
pub(super) struct Outage {
    cause: Cause,
    length: Duration,
    ttl: Duration,
    is_lease: bool,
    /// Whether the holder backs off as gRPC does, instead of retrying at a fixed rate.
    backs_off: bool,
    phase: Phase,
    since: Time,
    /// The members that the outage affects.
    victims: Vec<usize>,
    attempts: usize,
    next_attempt: Time,
    next_election: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// Crashes enough members to lose the quorum.
    Crash {
        spares_leader: bool,
    },
    Restart,
    Partition,
    /// The leader keeps its term, because followers still respond to heartbeats.
    StalledDisks,
    Pause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Grant,
    Before,
    During,
    After,
    Abandoned,
}

impl Outage {
    pub(super) fn disk_stalled_until(&self, node_index: usize) -> Option<Time> {
        let is_stalled = (self.phase, self.cause) == (Phase::During, Cause::StalledDisks);
        (is_stalled && self.victims.contains(&node_index)).then(|| self.since + self.length)
    }

    fn path(&self) -> Path {
        match self.is_lease {
            true => Lease::label(LEASE),
            false => Path::root().child(b"_held"),
        }
    }

    /// The request that creates the key, or renews it if it still exists.
    fn request(&self) -> Invocation {
        let is_grant = self.phase == Phase::Grant;
        let operation = if self.is_lease {
            let ttl = self.ttl.as_secs().cast_signed();
            let (user, request) = match is_grant {
                // The checkers identify a grant in the log by its user.
                true => (
                    Some(format!("holder.{}", self.attempts)),
                    Request::Grant { id: LEASE, ttl },
                ),
                false => (None, Request::KeepAlive(LEASE)),
            };
            Operation::V3(Box::new(Call { user, request }))
        } else {
            Operation::Put(Put {
                path: self.path(),
                content: Content::Value(format!("held {}", self.attempts).as_str().into()),
                when: if is_grant { When::Always } else { When::Exists },
                ttl: Some(self.ttl),
            })
        };
        let command = Command {
            client: None,
            admitted: None,
            operation,
        };
        Invocation::Write(command.into())
    }
}

impl World {
    pub(super) fn plan_outage(&self, draw: &mut Draw) -> Option<Outage> {
        let config = &self.options.config;
        let tick = config.election_timeout.max(config.seal_after * 4);
        let ttl = tick * *draw.pick(&[6, 8, 10]);
        let causes = [
            Cause::Crash {
                spares_leader: true,
            },
            Cause::Crash {
                spares_leader: false,
            },
            Cause::Restart,
            Cause::Partition,
            Cause::StalledDisks,
            Cause::Pause,
        ];
        let has_v3 =
            self.options.speaks_v3(HOLDER) && self.roster.committed.format() >= ClusterFormat::V3;
        let cause = *draw.pick(&causes);
        let outage = Outage {
            cause,
            length: ttl * *draw.pick(&[1, 3, 4, 5, 8]) / 4,
            ttl: Duration::from_secs(ttl.as_secs() + 1),
            is_lease: has_v3,
            // After a restart, no member knows how long the outage was.
            backs_off: cause != Cause::Restart && self.voters().len() > 1 && draw.percent(50),
            phase: Phase::Grant,
            since: self.now,
            victims: Vec::new(),
            attempts: 0,
            next_attempt: self.now,
            next_election: self.now,
        };
        (!self.options.dials.on(Fault::C4)).then_some(outage)
    }

    pub(super) fn continue_outage(&mut self, outage: &mut Outage) -> Verdict {
        let (waited, unit) = (self.now.since(outage.since), self.options.unit());
        let path = outage.path();
        let next = match outage.phase {
            Phase::Grant => {
                ensure(waited <= unit * 20, "V3", &[], || {
                    format!("{path} was not granted in {waited:?}")
                })?;
                let is_granted = outage.attempts > 0 && self.clients[HOLDER].pending.is_none();
                is_granted.then_some(Phase::Before)
            }
            Phase::Before => (waited >= outage.ttl / 2).then_some(Phase::During),
            Phase::During => (waited >= outage.length).then_some(Phase::After),
            Phase::After => (waited >= outage.ttl * 2 + unit * 4).then_some(Phase::Abandoned),
            Phase::Abandoned => return self.change_leaders(outage, waited),
        };
        if outage.phase != Phase::Grant && self.checks.are_on() {
            ttl::survives(&self.checks.model, &path, outage.cause)?;
        }
        if let Some(phase) = next {
            (outage.phase, outage.since) = (phase, self.now);
            match phase {
                Phase::During => self.begin_outage(outage),
                Phase::After => self.end_outage(outage),
                Phase::Abandoned => return self.abandon(HOLDER),
                Phase::Grant | Phase::Before => {}
            }
        }
        if outage.phase == Phase::During && matches!(outage.cause, Cause::Crash { .. }) {
            self.report_crashes(&outage.victims)?;
        }
        self.renew(outage)
    }

    /// Tells the survivors who is down, as the server's probes do. None of them may step aside.
    fn report_crashes(&mut self, victims: &[usize]) -> Verdict {
        for node_index in self.voters() {
            let down = victims.iter().map(|&it| self.nodes[it].id).collect();
            self.input(node_index, Input::PeersDown(down))?;
            let process = self.nodes[node_index].process();
            liveness::stays(node_index, process.and_then(|it| it.replica.impairment()))?;
        }
        Ok(())
    }

    /// Sends the holder's next attempt, if it is due, to the next member.
    fn renew(&mut self, outage: &mut Outage) -> Verdict {
        if self.now < outage.next_attempt {
            return Ok(());
        }
        self.abandon(HOLDER)?;
        let voters = self.voters();
        outage.attempts += 1;
        let node_index = voters[outage.attempts % voters.len()];
        self.ask_as(HOLDER, outage.request(), node_index);
        let pause = match outage.phase {
            // gRPC multiplies its delay by 1.6, so it waits 0.6 times as long as it has so far.
            Phase::During if outage.backs_off => {
                // The guarantee requires a retry within the TTL and 30 election timeouts.
                let pause_max = outage.ttl.min(self.options.config.election_timeout * 30);
                (self.now.since(outage.since) * 3 / 5).min(pause_max)
            }
            Phase::Grant | Phase::Before | Phase::During | Phase::After | Phase::Abandoned => {
                Duration::ZERO
            }
        };
        outage.next_attempt = self.now + pause;
        Ok(())
    }

    fn begin_outage(&mut self, outage: &mut Outage) {
        let (mut victims, leader) = (self.voters(), self.leader());
        let blocking = victims.len().div_ceil(2);
        match outage.cause {
            Cause::Crash { spares_leader } => {
                victims.sort_by_key(|&node_index| (Some(node_index) == leader) == spares_leader);
                victims.truncate(blocking);
            }
            Cause::StalledDisks => {
                victims.sort_by_key(|&node_index| Some(node_index) == leader);
                victims.truncate(blocking);
            }
            Cause::Restart | Cause::Partition | Cause::Pause => {}
        }
        for &node_index in &victims {
            match outage.cause {
                Cause::Crash { .. } | Cause::Restart => self.crash(node_index, None),
                Cause::Partition => self.network.isolate(node_index, false, false),
                Cause::Pause => self.nodes[node_index].paused_until = self.now + outage.length,
                Cause::StalledDisks => {}
            }
        }
        outage.victims = victims;
    }

    fn end_outage(&mut self, outage: &Outage) {
        self.network.heal();
        for &node_index in &outage.victims {
            self.queue.push(self.now, Event::Start { seat: node_index });
        }
    }

    /// Replaces each leader soon after its election, until the dead holder's key has expired.
    fn change_leaders(&mut self, outage: &mut Outage, dead: Duration) -> Verdict {
        let (unit, voters) = (self.options.unit(), self.voters());
        let limit = outage.ttl * 4 + unit * 4;
        if self.checks.are_on() {
            ttl::abandoned(&self.checks.model, &outage.path(), dead, limit)?;
        }
        let has_expired = voters.iter().all(|&node_index| {
            self.nodes[node_index].process().is_some_and(|process| {
                let store = process.replica.store();
                match outage.is_lease {
                    true => store.v3_lease_count() == 0,
                    false => store.get(&outage.path(), false).is_err(),
                }
            })
        });
        if has_expired || dead > limit {
            self.finish();
        }
        let leader = self.leader_of(&voters).filter(|_| voters.len() > 1);
        let Some((term, leader)) = leader.filter(|_| self.now >= outage.next_election) else {
            return Ok(());
        };
        outage.next_election = self.now + unit / 2;
        if term.0.is_multiple_of(4) {
            self.crash(leader, Some(Duration::from_millis(1)));
            return Ok(());
        }
        let to = self.nodes[self.next_voter(leader)].id;
        self.transfer_leadership(leader, to)
    }
}

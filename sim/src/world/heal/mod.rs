//! The heal phase: random faults stop, and the cluster must make progress.
//!
//! A healthy majority recovers first, then the remaining members. Single-fault
//! scenarios chosen by the seed follow, roughly in the order of `Stage`.
//!
//! A *probe* is a request that an extra client sends to test the cluster. `timeout_max` is the
//! longest election timeout, in which most deadlines are measured.

mod begin;
mod checkpoints;
mod divergent_leader;
mod full_disk;
mod holder;
mod membership;
mod outage;
mod partition;
mod probe;
mod rejoin;
mod rollback;
mod scenario;
mod shutdown;
mod slow_link;
mod step_aside;
mod view;

use std::time::Duration;

use quorate_core::Term;

pub(super) use self::checkpoints::Obstruction;
use self::probe::PROBES;
pub(super) use self::rollback::DiskCopy;
use self::scenario::Scenario;
use crate::check::liveness::Leader;
use crate::check::traffic::IdleBaseline;
use crate::check::ttl::HealthyPeriod;
use crate::check::{Verdict, liveness};
use crate::env::clock::Time;
use crate::faults::kind::Fault;
use crate::rng::Purpose;
use crate::trace::event::Event;
use crate::world::Simulation;

/// The state of the heal phase.
#[derive(Clone, Debug)]
pub struct Heal {
    /// The members that have no faults from now on. They form a majority.
    healthy: Vec<usize>,
    /// When random faults ended.
    begun: Time,
    stage: Stage,
    /// When the stage began.
    since: Time,
    /// The time allowed for the work that was outstanding when the stage began.
    backlog_time: Duration,
    /// Whether all members have been seen running since the rest were healed.
    all_running: bool,
    /// The healthy members' term and leader, once elected.
    leader: Option<(Term, usize)>,
    /// The period in which overdue keys must expire (T2).
    expiry_window: Option<HealthyPeriod>,
    /// The members running outside the healthy majority at that election, with incarnation and
    /// term.
    excluded: Vec<(usize, u64, Term)>,
    /// Whether the healthy members' stores were seen to be equal.
    has_converged: bool,
    /// The traffic counters at the start of the idle period.
    idle_baseline: Option<IdleBaseline>,
    /// The number of probes that got a response.
    probes_done: u64,
    /// The latency of the last probe, which is meaningful only in an idle cluster.
    probe_latency: Duration,
    /// Whether to drop the next leadership transfer message.
    drops_next_transfer: bool,
    /// The member whose next WAL write is slow, though shorter than an election timeout.
    slow_writer: Option<usize>,
    /// The number of large messages sent over slow links.
    large_messages: u64,
    scenario: Option<Scenario>,
}

/// What the heal phase is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// A bare quorum must finish the membership change in progress.
    FinishChange,
    /// All nodes are connected, and this voter is being replaced.
    Replace(usize),
    /// This leader replicates large writes over slow links.
    SlowLink(Leader),
    /// A [`Scenario`] runs, and ends the run.
    Scenario,
    /// Waits for the healthy majority to run and to have a leader.
    AwaitLeader,
    /// Waits for the probe requests to succeed.
    Probe,
    /// Observes the healthy majority for a while.
    Observe,
    /// The leader and one follower are partitioned from each other, but not from the rest.
    BridgedPartition,
    /// The members outside the healthy majority are healed too.
    HealRest,
    /// This former leader is partitioned, and the others continue.
    ForceSnapshot(usize),
    /// This leader is partitioned, and appends more entries than the others do meanwhile.
    LeaderIsolated(usize),
    /// This member has reconnected and must catch up.
    LeaderRejoined(usize),
    /// Leadership is being transferred back to this member.
    TransferBack(usize),
    /// That member leads again, and a TTL is about to expire.
    AwaitExpiry(Leader),
    /// All members are partitioned from each other. This was the leader.
    AllIsolated(Leader),
    /// The partition has healed, and this former leader may be reelected.
    AwaitReelection(Leader),
    /// All members are connected, and pending requests must finish.
    AwaitResponses,
    /// This member's disk is full.
    FullDisk(usize),
    /// Only this leader has free disk space, and it is about to crash.
    FollowersFull(usize),
    /// The leader is dead, and the others time out simultaneously.
    SimultaneousElection,
    /// A member is dead, and this leader will be shut down once it has noticed.
    StopBesideDeadMember(usize),
    /// This member will be shut down right after it receives a request.
    StopOnRequest(usize),
    /// This member is partitioned, and will be shut down.
    StopIsolated(usize),
    /// This member is shutting down. `led_term` is its term if it should transfer leadership.
    Stop {
        node_index: usize,
        incarnation: u64,
        led_term: Option<Term>,
    },
    /// Corruption has left no intact majority.
    NoQuorum,
    /// The cluster is idle, and must respond without delay.
    CheckLatency,
    /// Leadership is being transferred to this member, from the leader of this term.
    TransferLeadership(Leader),
}

impl Heal {
    /// Whether to drop a message sent at `sent`. Messages from before the heal phase are dropped
    /// once the healthy majority has served its probes.
    pub(crate) fn drops_old_message(&self, sent: Time) -> bool {
        let accepts_old = matches!(
            self.stage,
            Stage::AwaitLeader | Stage::Probe | Stage::FinishChange | Stage::NoQuorum
        );
        !accepts_old && sent < self.begun
    }

    /// Whether `node_index` is a leader that is shutting down, and whose followers could all take
    /// over.
    pub(crate) fn expects_transfer_from(&self, node_index: usize) -> bool {
        let Stage::Stop {
            node_index: stopping,
            led_term,
            ..
        } = self.stage
        else {
            return false;
        };
        stopping == node_index && led_term.is_some()
    }

    /// Whether to drop an arriving leadership transfer message. Transfers requested before the heal
    /// phase (M8) must not depose the new leader, and a leader with a full disk (D12) must retry.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other stages need transfers"
    )]
    pub(crate) fn drops_transfer(&mut self) -> bool {
        match self.stage {
            Stage::AwaitLeader
            | Stage::Probe
            | Stage::Observe
            | Stage::BridgedPartition
            | Stage::HealRest => true,
            Stage::FullDisk(_) => std::mem::take(&mut self.drops_next_transfer),
            _ => false,
        }
    }
}

impl Simulation {
    /// Called when `node_index` receives a request. Shuts it down if the stage waits for that.
    pub(crate) fn maybe_stop_on_request(&mut self, node_index: usize) -> Verdict {
        let Some(mut heal) = self
            .heal
            .take_if(|heal| heal.stage == Stage::StopOnRequest(node_index))
        else {
            return Ok(());
        };
        let led_term = self.transferable_term(&heal.healthy, node_index);
        let verdict = self.begin_shutdown(&mut heal, node_index, led_term);
        self.heal = Some(heal);
        verdict
    }

    /// Checks progress and advances the stage.
    pub(crate) fn on_heal_tick(&mut self) -> Verdict {
        let Some(mut heal) = self.heal.take() else {
            return Ok(());
        };
        let timeout_max = self.options.election_timeout_max();
        let waited = self.now.since(heal.since);
        let verdict = match heal.stage {
            Stage::FinishChange => self.finish_change(&mut heal, waited),
            Stage::Replace(node_index) => self.replace(&mut heal, node_index, waited),
            Stage::SlowLink(leader) => self.check_slow_link(&heal, leader, waited),
            Stage::Scenario => self.continue_scenario(&mut heal),
            Stage::AwaitLeader => self.await_leader(&mut heal, waited),
            Stage::Probe => self.run_probes(&mut heal, waited),
            Stage::Observe => self.observe_majority(&mut heal, waited),
            Stage::BridgedPartition => self.check_bridged_partition(&mut heal, waited),
            Stage::HealRest => self.check_rest_catches_up(&mut heal, waited),
            Stage::NoQuorum => {
                // Only safety is checked here, not progress.
                if waited >= timeout_max * 20 {
                    self.finish();
                }
                Ok(())
            }
            Stage::CheckLatency => self.check_latency(&mut heal, waited),
            Stage::TransferLeadership(target) => self.check_transfer(&mut heal, target, waited),
            Stage::ForceSnapshot(node_index) => self.force_snapshot(&mut heal, node_index, waited),
            Stage::LeaderIsolated(node_index) => {
                self.isolate_with_writes(&mut heal, node_index, waited)
            }
            Stage::LeaderRejoined(node_index) => self.await_repair(&mut heal, node_index, waited),
            Stage::TransferBack(node_index) => {
                self.check_leads_again(&mut heal, node_index, waited)
            }
            Stage::AwaitExpiry(leader) => self.check_expiry(&mut heal, leader, waited),
            Stage::AllIsolated(leader) => self.keep_all_isolated(&mut heal, leader, waited),
            Stage::AwaitReelection(_) | Stage::AwaitResponses => {
                self.await_responses(&mut heal, waited)
            }
            Stage::FullDisk(node_index) => self.check_full_disk(&mut heal, node_index, waited),
            Stage::FollowersFull(leader) => self.check_full_quorum(&mut heal, leader, waited),
            Stage::SimultaneousElection => self.check_simultaneous_election(&heal, waited),
            Stage::StopBesideDeadMember(_) if waited < timeout_max => Ok(()),
            Stage::StopBesideDeadMember(node_index) => {
                let led_term = self.transferable_term(&heal.healthy, node_index);
                self.begin_shutdown(&mut heal, node_index, led_term)
            }
            Stage::StopOnRequest(_) if waited < timeout_max => Ok(()),
            Stage::StopOnRequest(node_index) | Stage::StopIsolated(node_index) => {
                self.begin_shutdown(&mut heal, node_index, None)
            }
            Stage::Stop {
                node_index,
                incarnation,
                led_term,
            } => self.check_shutdown(node_index, incarnation, led_term, waited),
        };
        self.heal = Some(heal);
        self.queue.push(self.now + timeout_max / 4, Event::Tick);
        verdict
    }

    /// Waits for the healthy members to elect a leader (V1), then starts the probes.
    fn await_leader(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        let timeout_max = self.options.election_timeout_max();
        let running = heal
            .healthy
            .iter()
            .all(|&node_index| self.nodes[node_index].process().is_some());
        // A leader that was partitioned until now may be about to step down.
        let settled = running && waited >= timeout_max;
        let leader = self.nodes.leader_of(&heal.healthy).filter(|_| settled);
        liveness::check_elected(&heal.healthy, leader, waited, timeout_max, || {
            self.nodes.describe(&heal.healthy)
        })?;
        let Some(leader) = leader else {
            return Ok(());
        };
        let (_, leader_index) = leader;
        heal.leader = Some(leader);
        heal.expiry_window = Some(self.expiry_window(&heal.healthy));
        heal.excluded = self.nodes.excluded_members(&heal.healthy);
        self.enter_stage(heal, Stage::Probe);
        self.send_next_probe(heal, leader_index);
        Ok(())
    }

    /// Starts the period in which the expiry bound (T2) applies to the `healthy` members.
    fn expiry_window(&self, healthy: &[usize]) -> HealthyPeriod {
        let config = &self.options.config;
        HealthyPeriod {
            since: self.now,
            clock: self.checks.model.clock(),
            // Two heartbeats, two election timeouts, the probe's first attempt and one commit, plus
            // the time by which a late response postpones expiry.
            slack: self.options.election_timeout_max() * 3
                + config.election_timeout * 2
                + config.expiry_interval * 2
                + self.backlog_time(healthy),
        }
    }

    /// Sends one probe after another, all of which must be served in time (V3).
    fn run_probes(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        if heal.probes_done == PROBES {
            self.enter_stage(heal, Stage::Observe);
            return self.open_competing_watches(heal.healthy[0]);
        }
        if self.clients[self.probe_client()].pending.is_none()
            && let Some((_, leader)) = self.nodes.leader_of(&heal.healthy)
        {
            self.send_next_probe(heal, leader);
        }
        let timeout_max = self.options.election_timeout_max();
        liveness::check_served(
            &heal.healthy,
            waited,
            timeout_max,
            heal.backlog_time,
            || {
                let probe = self.clients[self.probe_client()].pending.as_ref();
                format!(
                    "{probe:?} has no response: {}",
                    self.nodes.describe(&heal.healthy)
                )
            },
        )
    }

    /// Checks that the leader stays (V2), the members converge (V4), and an idle cluster sends
    /// little (B6).
    fn observe_majority(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        let timeout_max = self.options.election_timeout_max();
        heal.has_converged |= self.nodes.have_converged(&heal.healthy);
        liveness::check_leader_stable(
            &heal.healthy,
            heal.leader,
            self.nodes.leader_of(&heal.healthy),
        )?;
        if waited >= timeout_max * 10 + heal.backlog_time && heal.idle_baseline.is_none() {
            heal.idle_baseline = self.begin_idle_period(&heal.healthy);
        }
        if waited < timeout_max * 20 + heal.backlog_time {
            return Ok(());
        }
        liveness::check_still_has_leader(&heal.healthy, self.nodes.leader_of(&heal.healthy))?;
        let states = || self.nodes.describe(&heal.healthy);
        liveness::check_converged("V4", &heal.healthy, heal.has_converged, states)?;
        self.check_nothing_overdue(heal)?;
        self.check_cluster_time(heal)?;
        self.check_excluded_terms(heal)?;
        self.check_idle_traffic(heal)?;
        self.check_purges_finished(&heal.healthy)?;
        if heal.healthy.len() == self.roster.voters().len() {
            return if self.begin_bridged_partition(heal) {
                Ok(())
            } else {
                self.begin_latency_check(heal)
            };
        }
        self.heal_rest(heal);
        Ok(())
    }

    /// Checks that the members outside the healthy majority do not raise their terms.
    fn check_excluded_terms(&self, heal: &Heal) -> Verdict {
        let led_term = heal.leader.map_or(Term::default(), |(term, _)| term);
        let excluded = self.nodes.excluded_members(&heal.healthy);
        liveness::check_outsider_terms(&heal.excluded, &excluded, led_term)
    }

    /// Sometimes partitions the leader from one up-to-date follower (N8), and returns whether it
    /// did. Members that still hear the leader must not help depose it (thesis §4.2.3).
    fn begin_bridged_partition(&mut self, heal: &mut Heal) -> bool {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 1);
        let is_chosen = self.roster.voters().len() > 2 && draw.percent(30);
        let Some((_, leader)) = heal.leader.filter(|_| is_chosen) else {
            return false;
        };
        let other = self.roster.other_voter(leader, &mut draw);
        self.network.cut_between(leader, other);
        heal.healthy.retain(|&node_index| node_index != other);
        heal.excluded = self.nodes.excluded_members(&heal.healthy);
        self.enter_stage(heal, Stage::BridgedPartition);
        true
    }

    /// Checks that the partitioned follower does not depose the leader.
    fn check_bridged_partition(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        liveness::check_leader_stable(
            &heal.healthy,
            heal.leader,
            self.nodes.leader_of(&heal.healthy),
        )?;
        if waited >= self.options.election_timeout_max() * 10 {
            liveness::check_still_has_leader(&heal.healthy, self.nodes.leader_of(&heal.healthy))?;
            self.check_excluded_terms(heal)?;
            self.heal_rest(heal);
        }
        Ok(())
    }

    /// Heals the members outside the healthy majority.
    fn heal_rest(&mut self, heal: &mut Heal) {
        self.network.heal();
        let all = self.roster.voters();
        for &node_index in &all {
            self.nodes[node_index].dead = false;
            if self.nodes[node_index].is_down() {
                self.queue.push(self.now, Event::start(node_index));
            }
        }
        heal.healthy = all;
        (heal.has_converged, heal.all_running) = (false, false);
        self.enter_stage(heal, Stage::HealRest);
    }

    /// Checks that all members catch up and are repaired (V9).
    fn check_rest_catches_up(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        heal.has_converged |= self.nodes.have_converged(&heal.healthy);
        if !heal.all_running
            && heal
                .healthy
                .iter()
                .all(|&node_index| self.nodes[node_index].process().is_some())
        {
            // The last member's backlog was unknown while it was down.
            heal.all_running = true;
            heal.backlog_time = heal
                .backlog_time
                .max(waited + self.backlog_time(&heal.healthy));
        }
        if waited < self.options.election_timeout_max() * 20 + heal.backlog_time {
            return Ok(());
        }
        let states = || self.nodes.describe(&heal.healthy);
        liveness::check_converged("V9", &heal.healthy, heal.has_converged, states)?;
        for (node_index, node) in self.nodes.iter().enumerate() {
            if let Some(process) = node.process() {
                liveness::check_repaired(node_index, process.replica.raft().repairing())?;
            }
        }
        self.begin_latency_check(heal)
    }

    /// The extra latency (D1) of the WAL write that `node_index` starts now.
    pub(crate) fn extra_write_latency(&mut self, node_index: usize) -> Duration {
        let scenario = self.heal.as_ref().and_then(|heal| heal.scenario.as_ref());
        if let Some(until) = scenario.and_then(|it| it.disk_stalled_until(node_index)) {
            return until.since(self.now);
        }
        self.heal
            .as_mut()
            .and_then(|heal| heal.slow_writer.take_if(|slow| *slow == node_index))
            .map_or(Duration::ZERO, |_| {
                self.options.config.election_timeout * 2 / 5
            })
    }

    /// Ends the run.
    fn finish(&mut self) {
        self.coverage.on_healed();
        self.finished = true;
    }

    /// Checks that no key has outlived its expiry bound (T2).
    fn check_nothing_overdue(&self, heal: &Heal) -> Verdict {
        match heal.expiry_window {
            Some(window)
                if self.checks.is_enabled() && !self.options.enables(Fault::EXCESSIVE_DRIFT) =>
            {
                crate::check::ttl::check_not_overdue(&self.checks.model, self.now, window)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the last entry is recent while any TTL exists, because a restart resumes cluster
    /// time from its timestamp (T5).
    fn check_cluster_time(&self, heal: &Heal) -> Verdict {
        let (ledger, model) = (&self.checks.ledger, &self.checks.model);
        let last = ledger.get(ledger.last());
        match last.filter(|_| self.checks.is_enabled() && model.timers().next().is_some()) {
            Some(last) => {
                let idle_time = self.options.config.seal_after.saturating_mul(4);
                let age_max = (self.options.election_timeout_max() * 3).saturating_add(idle_time);
                crate::check::ttl::check_time_recorded(&heal.healthy, last, self.now, age_max)
            }
            None => Ok(()),
        }
    }

    /// Starts an idle period for the traffic bound (B6). Returns `None` if a client still waits.
    fn begin_idle_period(&self, healthy: &[usize]) -> Option<IdleBaseline> {
        let is_quiet = self.checks.is_enabled() && self.find_unanswered(healthy).is_none();
        is_quiet.then(|| self.checks.idle_baseline(self.now, healthy))
    }

    fn check_idle_traffic(&self, heal: &Heal) -> Verdict {
        match &heal.idle_baseline {
            Some(idle_baseline) => {
                self.checks
                    .check_idle_traffic(self.now, &heal.healthy, idle_baseline)
            }
            None => Ok(()),
        }
    }

    /// Enters `stage`.
    fn enter_stage(&self, heal: &mut Heal, stage: Stage) {
        heal.stage = stage;
        heal.since = self.now;
        heal.backlog_time = self.backlog_time(&heal.healthy);
    }
}

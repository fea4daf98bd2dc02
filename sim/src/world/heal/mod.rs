//! The heal phase: random faults stop, and the cluster must make progress.
//!
//! A healthy majority recovers first, then the remaining members. Scenarios chosen by the seed
//! follow, roughly in the order of `Stage`. They own their state, and act through a `Cluster`.

mod aftermath;
mod begin;
mod checkpoints;
mod cluster;
mod cold_values;
mod divergent_leader;
mod doubtful_log;
mod failover;
mod full_disk;
mod holder;
mod lost_files;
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

use self::full_disk::{FullDisk, Served};
use self::probe::ProbePhase;
use self::scenario::Scenario;
use self::shutdown::check_shutdown;
use self::slow_link::SlowLink;
use crate::check::Verdict;
use crate::check::expiry::ttl::{self, HealthyPeriod};
use crate::check::limits::traffic::IdleBaseline;
use crate::check::progress::liveness::{self, Leader};
use crate::env::clock::Time;
use crate::faults::kind::Fault;
use crate::world::event_loop::context::Context;

pub(super) use self::checkpoints::Obstruction;
pub(super) use self::cluster::Cluster;
pub(super) use self::rollback::DiskCopies;

/// The state of the heal phase.
#[derive(Clone, Debug)]
pub struct Heal {
    /// The members that have no faults from now on. They form a majority.
    healthy: Vec<usize>,
    begun: Time,
    stage: Stage,
    since: Time,
    /// The time allowed for the work that was outstanding when the stage began.
    backlog_time: Duration,
    all_running: bool,
    leader: Option<Leader>,
    /// The period in which overdue keys must expire (T2).
    expiry_window: Option<HealthyPeriod>,
    /// The node index, incarnation and term of each other running member when `leader` was elected.
    excluded: Vec<(usize, u64, Term)>,
    has_converged: bool,
    idle_baseline: Option<IdleBaseline>,
    probe_phase: ProbePhase,
    /// The latency of the last probe, in the stage `CheckLatency`.
    probe_latency: Duration,
    /// The member whose next WAL write is slow, and by how much.
    slow_writer: Option<(usize, Duration)>,
    scenario: Option<Scenario>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// A bare quorum must finish the membership change in progress.
    FinishChange,
    /// All nodes are connected, and this voter is being replaced.
    Replace(usize),
    SlowLink(SlowLink),
    Scenario,
    AwaitLeader,
    Probe,
    /// The leader cannot send the snapshot that the healthy majority needs, and must hand over.
    AwaitHandover,
    Observe,
    /// The leader and one follower are partitioned from each other, but not from the rest.
    BridgedPartition,
    HealRest,
    /// This former leader is partitioned, and the others have been sent `writes` large writes.
    ForceSnapshot {
        node_index: usize,
        writes: u64,
    },
    /// This leader grants a short TTL, and is about to be partitioned.
    GrantBeforeIsolation(usize),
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
    AwaitResponses,
    FullDisk(FullDisk),
    /// Only this leader has free disk space, and it is about to crash.
    FollowersFull(usize, Served),
    QuorumFull(Served),
    /// All members but this leader have free disk space again.
    LeaderStillFull(usize),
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
    NoQuorum,
    /// The cluster is idle, and must respond without delay.
    CheckLatency,
    /// Leadership is being transferred to this member, from the leader of this term.
    TransferLeadership(Leader),
}

/// The random choices of the heal phase. Saved seeds and plans depend on the numbers.
#[derive(Clone, Copy)]
enum Choice {
    Majority = 0,
    BridgedPartition = 1,
    Transfer = 2,
    Shutdown = 3,
    FullDisk = 4,
    Partition = 5,
    ShutdownWhileFull = 6,
    CorruptLogTail = 7,
    LastFreeDisk = 8,
    FinishChange = 9,
    SlowLink = 10,
    Scenario = 11,
    Aftermath = 12,
    Prelude = 13,
    StalledLeader = 14,
    LosesFiles = 20,
    LostFile = 21,
    TimeOfLoss = 22,
}

impl Heal {
    /// Messages from the fault phase are dropped once the healthy majority has served its probes.
    pub(crate) fn drops_old_message(&self, sent: Time) -> bool {
        let accepts_old = matches!(
            self.stage,
            Stage::AwaitLeader | Stage::Probe | Stage::FinishChange | Stage::NoQuorum
        );
        !accepts_old && sent < self.begun
    }

    /// Whether `node_index` is a leader that shuts down, and whose followers could all take over.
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

    /// The early stages drop all leadership transfers, since the new leader must stay (V2) despite
    /// one from the fault phase (M8). With a full disk (D12), one is dropped to test the retry.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other stages need transfers"
    )]
    pub(crate) fn drops_transfer(&mut self) -> bool {
        match &mut self.stage {
            Stage::AwaitLeader
            | Stage::Probe
            | Stage::Observe
            | Stage::BridgedPartition
            | Stage::HealRest => true,
            Stage::FullDisk(full) => std::mem::take(&mut full.drops_next_transfer),
            _ => false,
        }
    }

    pub(super) fn on_request(&mut self, cluster: &mut Cluster<'_>, node_index: usize) -> Verdict {
        if self.stage != Stage::StopOnRequest(node_index) {
            return Ok(());
        }
        let led_term = self.transferable_term(cluster, node_index);
        self.begin_shutdown(cluster, node_index, led_term)
    }

    /// The extra latency (D1) of the WAL write that `node_index` starts now.
    pub(super) fn extra_write_latency(&mut self, ctx: &Context, node_index: usize) -> Duration {
        let scenario = self.scenario.as_ref();
        if let Some(until) = scenario.and_then(|it| it.disk_stalled_until(node_index)) {
            until.since(ctx.now)
        } else if let Some((_, delay)) = self.slow_writer.take_if(|(it, _)| *it == node_index) {
            delay
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn on_tick(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let timeout_max = cluster.ctx.timeout_max();
        let waited = self.waited(cluster);
        match self.stage {
            Stage::Probe if cluster.must_hand_over(&self.healthy) => {
                self.enter_stage(cluster, Stage::AwaitHandover);
                cluster.abandon(cluster.ctx.probe_client())
            }
            Stage::AwaitHandover => self.await_handover(cluster),
            Stage::FinishChange => self.finish_change(cluster),
            Stage::Replace(node_index) => self.replace(cluster, node_index),
            Stage::SlowLink(link) => self.check_slow_link(cluster, link),
            Stage::Scenario => self.continue_scenario(cluster),
            Stage::AwaitLeader => self.await_leader(cluster),
            Stage::Probe => self.run_probes(cluster),
            Stage::Observe => self.observe_majority(cluster),
            Stage::BridgedPartition => self.check_bridged_partition(cluster),
            Stage::HealRest => self.check_rest_catches_up(cluster),
            Stage::NoQuorum => {
                // Only safety is checked here, not progress.
                if waited >= timeout_max * 20 {
                    cluster.finish();
                }
                Ok(())
            }
            Stage::CheckLatency => self.check_latency(cluster),
            Stage::TransferLeadership(target) => self.check_transfer(cluster, target),
            Stage::ForceSnapshot { node_index, writes } => {
                self.force_snapshot(cluster, node_index, writes)
            }
            Stage::GrantBeforeIsolation(leader) => {
                self.isolate_with_writes(cluster, leader);
                Ok(())
            }
            Stage::LeaderIsolated(node_index) => self.await_successor(cluster, node_index),
            Stage::LeaderRejoined(node_index) => self.await_repair(cluster, node_index),
            Stage::TransferBack(node_index) => self.check_leads_again(cluster, node_index),
            Stage::AwaitExpiry(leader) => self.check_expiry(cluster, leader),
            // Keep the partition for two election timeouts, by which the leader has stepped down.
            Stage::AllIsolated(_) if waited < timeout_max * 2 => Ok(()),
            Stage::AllIsolated(leader) => {
                self.reconnect_all(cluster, Stage::AwaitReelection(leader));
                Ok(())
            }
            Stage::AwaitReelection(_) | Stage::AwaitResponses => self.await_responses(cluster),
            Stage::FullDisk(full) => self.check_full_disk(cluster, full),
            Stage::FollowersFull(leader, served) => {
                self.await_full_followers(cluster, leader, served)
            }
            Stage::QuorumFull(served) => self.check_full_quorum(cluster, served),
            Stage::LeaderStillFull(leader) => self.await_leader_with_space(cluster, leader),
            Stage::SimultaneousElection => self.check_simultaneous_election(cluster),
            Stage::StopBesideDeadMember(_) if waited < timeout_max => Ok(()),
            Stage::StopBesideDeadMember(node_index) => {
                let led_term = self.transferable_term(cluster, node_index);
                self.begin_shutdown(cluster, node_index, led_term)
            }
            Stage::StopOnRequest(_) if waited < timeout_max => Ok(()),
            Stage::StopOnRequest(node_index) | Stage::StopIsolated(node_index) => {
                self.begin_shutdown(cluster, node_index, None)
            }
            Stage::Stop {
                node_index,
                incarnation,
                led_term,
            } => check_shutdown(cluster, node_index, incarnation, led_term, waited),
        }
    }

    fn await_leader(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let waited = self.waited(cluster);
        let timeout_max = cluster.ctx.timeout_max();
        // A leader that was partitioned until the heal phase may be about to step down.
        let settled = cluster.nodes.are_running(&self.healthy) && waited >= timeout_max;
        let leader = cluster.nodes.leader_of(&self.healthy).filter(|_| settled);
        self.check_elected(cluster, leader, waited, timeout_max)?;
        let Some(leader) = leader else {
            return Ok(());
        };
        let (_, leader_index) = leader;
        self.leader = Some(leader);
        self.expiry_window = Some(self.new_expiry_window(cluster));
        self.excluded = cluster.nodes.excluded_members(&self.healthy);
        self.enter_stage(cluster, Stage::Probe);
        self.send_next_probe(cluster, leader_index);
        Ok(())
    }

    /// Starts over once a leader that has lost a slice or a value has handed over (V15).
    fn await_handover(&mut self, cluster: &Cluster<'_>) -> Verdict {
        if !cluster.must_hand_over(&self.healthy) {
            self.enter_stage(cluster, Stage::AwaitLeader);
        } else if cluster.is_blocked_by_lost_slice(&self.healthy) {
            self.enter_stage(cluster, Stage::NoQuorum);
        }
        let timeout = cluster.ctx.timeout_max() * 60 + self.backlog_time;
        cluster.check_converged("V15", &self.healthy, self.waited(cluster) <= timeout)
    }

    fn new_expiry_window(&self, cluster: &Cluster<'_>) -> HealthyPeriod {
        let config = &cluster.ctx.options.config;
        HealthyPeriod {
            since: cluster.ctx.now,
            clock: cluster.checks.model.clock(),
            // Two heartbeats, two election timeouts, the probe's first attempt, one commit, the
            // time by which a late response postpones expiry, and outstanding work.
            slack: cluster.ctx.timeout_max() * 3
                + config.election_timeout * 2
                + config.expiry_interval * 2
                + cluster.backlog_time(&self.healthy),
        }
    }

    fn run_probes(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let waited = self.waited(cluster);
        if self.probe_phase == ProbePhase::Done {
            self.enter_stage(cluster, Stage::Observe);
            return cluster.open_competing_watches(self.healthy[0]);
        }
        if !cluster.is_probe_pending()
            && let Some((_, leader)) = cluster.nodes.leader_of(&self.healthy)
        {
            self.send_next_probe(cluster, leader);
        }
        let timeout_max = cluster.ctx.timeout_max();
        let states = || {
            let probe = cluster.clients[cluster.ctx.probe_client()].pending.as_ref();
            let states = cluster.nodes.describe(&self.healthy);
            format!("{probe:?} has no response: {states}")
        };
        liveness::check_served(
            &self.healthy,
            waited,
            timeout_max,
            self.backlog_time,
            states,
        )
    }

    /// The leader must stay (V2), the members converge (V4), and an idle cluster send little (B5).
    fn observe_majority(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let waited = self.waited(cluster);
        let timeout_max = cluster.ctx.timeout_max();
        self.has_converged |= cluster.nodes.have_converged(&self.healthy);
        self.check_leader_stable(cluster, self.leader)?;
        // The idle period of the traffic bound (B5) begins once no client waits.
        if waited >= timeout_max * 10 + self.backlog_time
            && self.idle_baseline.is_none()
            && cluster.checks.is_enabled()
            && cluster.find_unanswered(&self.healthy).is_none()
        {
            self.idle_baseline = Some(cluster.checks.idle_baseline(cluster.ctx.now, &self.healthy));
        }
        if waited < timeout_max * 20 + self.backlog_time {
            return Ok(());
        }
        liveness::check_still_has_leader(&self.healthy, cluster.nodes.leader_of(&self.healthy))?;
        cluster.check_converged("V4", &self.healthy, self.has_converged)?;
        self.check_nothing_overdue(cluster)?;
        self.check_cluster_time(cluster)?;
        self.check_excluded_terms(cluster)?;
        if let Some(baseline) = &self.idle_baseline {
            cluster
                .checks
                .check_idle_traffic(cluster.ctx.now, &self.healthy, baseline)?;
        }
        for &node_index in &self.healthy {
            if let Some(process) = cluster.nodes[node_index].process() {
                cluster
                    .checks
                    .check_purge_finished(node_index, &process.replica)?;
            }
        }
        if self.healthy.len() == cluster.roster.voters().len() {
            return if self.begin_bridged_partition(cluster) {
                Ok(())
            } else {
                self.begin_latency_check(cluster)
            };
        }
        self.heal_rest(cluster);
        Ok(())
    }

    fn check_excluded_terms(&self, cluster: &Cluster<'_>) -> Verdict {
        let led_term = self.leader.map_or(Term::default(), |(term, _)| term);
        let excluded = cluster.nodes.excluded_members(&self.healthy);
        liveness::check_outsider_terms(&self.excluded, &excluded, led_term)
    }

    /// Sometimes partitions the leader from one up-to-date follower (N8), and returns whether it
    /// did. Members that still hear the leader must not help depose it (thesis §4.2.3).
    fn begin_bridged_partition(&mut self, cluster: &mut Cluster<'_>) -> bool {
        let mut draw = cluster.draw(Choice::BridgedPartition);
        let is_chosen = cluster.roster.voters().len() > 2 && draw.percent(30);
        let Some((_, leader)) = self.leader.filter(|_| is_chosen) else {
            return false;
        };
        let other = cluster.roster.other_voter(leader, &mut draw);
        cluster.network_mut().cut_between(leader, other);
        self.healthy.retain(|&node_index| node_index != other);
        self.excluded = cluster.nodes.excluded_members(&self.healthy);
        self.enter_stage(cluster, Stage::BridgedPartition);
        true
    }

    fn check_bridged_partition(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        self.check_leader_stable(cluster, self.leader)?;
        if self.waited(cluster) >= cluster.ctx.timeout_max() * 10 {
            liveness::check_still_has_leader(
                &self.healthy,
                cluster.nodes.leader_of(&self.healthy),
            )?;
            self.check_excluded_terms(cluster)?;
            self.heal_rest(cluster);
        }
        Ok(())
    }

    fn heal_rest(&mut self, cluster: &mut Cluster<'_>) {
        cluster.network_mut().heal();
        let all = cluster.roster.voters();
        for &node_index in &all {
            cluster.node_mut(node_index).dead = false;
            if cluster.nodes[node_index].is_down() {
                cluster.start(node_index);
            }
        }
        self.healthy = all;
        (self.has_converged, self.all_running) = (false, false);
        self.enter_stage(cluster, Stage::HealRest);
    }

    fn check_rest_catches_up(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let waited = self.waited(cluster);
        self.has_converged |= cluster.nodes.have_converged(&self.healthy);
        if !self.all_running && cluster.nodes.are_running(&self.healthy) {
            // The last member's backlog was unknown while it was down.
            self.all_running = true;
            self.backlog_time = self
                .backlog_time
                .max(waited + cluster.backlog_time(&self.healthy));
        }
        if waited < cluster.ctx.timeout_max() * 20 + self.backlog_time {
            return Ok(());
        }
        cluster.check_converged("V9", &self.healthy, self.has_converged)?;
        for (node_index, node) in cluster.nodes.iter().enumerate() {
            if let Some(process) = node.process() {
                liveness::check_repaired(node_index, process.replica.raft().repairing())?;
            }
        }
        self.begin_latency_check(cluster)
    }

    fn check_nothing_overdue(&self, cluster: &Cluster<'_>) -> Verdict {
        match self.expiry_window {
            Some(window)
                if cluster.checks.is_enabled()
                    && !cluster.ctx.options.enables(Fault::EXCESSIVE_DRIFT) =>
            {
                ttl::check_not_overdue(&cluster.checks.model, cluster.ctx.now, window)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// While any TTL exists, the last committed entry must be recent. A restart resumes cluster
    /// time from its stamp, so an old one would prolong the TTLs (T5).
    fn check_cluster_time(&self, cluster: &Cluster<'_>) -> Verdict {
        let (ledger, model) = (&cluster.checks.ledger, &cluster.checks.model);
        let last = ledger.get(ledger.last());
        match last.filter(|_| cluster.checks.is_enabled() && model.timers().next().is_some()) {
            Some(last) => {
                // An idle leader may leave this long between the entries that record the time.
                let idle_time = cluster.ctx.options.config.seal_after.saturating_mul(4);
                // Far from any deadline it may wait longer, up to a tenth of its term so far.
                let entries = ledger.entries();
                let first = &entries[entries.partition_point(|it| it.id.term < last.id.term)];
                let tick = cluster.checks.tick_after(last.id.index).unwrap_or_default();
                let idle_time = idle_time.max(tick.min(last.stamp.since(first.stamp) / 10));
                let age_max = (cluster.ctx.timeout_max() * 3).saturating_add(idle_time);
                ttl::check_time_recorded(&self.healthy, last, cluster.ctx.now, age_max)
            }
            None => Ok(()),
        }
    }

    fn waited(&self, cluster: &Cluster<'_>) -> Duration {
        cluster.ctx.now.since(self.since)
    }

    fn enter_stage(&mut self, cluster: &Cluster<'_>, stage: Stage) {
        self.stage = stage;
        self.since = cluster.ctx.now;
        self.backlog_time = cluster.backlog_time(&self.healthy);
    }

    fn check_elected(
        &self,
        cluster: &Cluster<'_>,
        leader: Option<Leader>,
        waited: Duration,
        timeout: Duration,
    ) -> Verdict {
        let states = || cluster.nodes.describe(&self.healthy);
        liveness::check_elected(&self.healthy, leader, waited, timeout, states)
    }

    fn check_leader_stable(&self, cluster: &Cluster<'_>, leader: Option<Leader>) -> Verdict {
        let current = cluster.nodes.leader_of(&self.healthy);
        liveness::check_leader_stable(&self.healthy, leader, current)
    }
}

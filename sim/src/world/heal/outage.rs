//! Scenario: an outage of random cause and length, from which members return one after another.
//!
//! Holders must keep their timers through the outage (T11). Another client reads the remaining
//! times at all members, and creates keys that it never renews. None may expire in the grace
//! period.
//!
//! Some runs begin with an idle period without any TTL, or with one so long that ticks are long. In
//! some the holders die at the end, and their keys must expire although the leader keeps changing
//! (T4).

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_core::V2Index;
use quorate_core::replica::Input;
use quorate_core::store::v3::{Reply, Request};
use quorate_core::store::{Consistency, Path, Scope};

use super::Cluster;
use super::holder::{Holder, Timer, call, read_now, write};
use crate::check::consistency::linearizability::Invocation;
use crate::check::expiry::cluster_time::{outage_threshold, tick};
use crate::check::expiry::ttl;
use crate::check::progress::liveness;
use crate::check::{Verdict, ensure};
use crate::env::clock::Time;
use crate::env::network::Direction;
use crate::faults::kind::Fault;
use crate::make;
use crate::marks::Mark;
use crate::options::Role;
use crate::rng::{Draw, Purpose};

const HOLDERS_MAX: usize = 3;
/// Separates the draws of each step from the other ones of the heal phase.
const STREAM: u64 = 0x401d;

#[derive(Clone, Debug)]
pub(super) struct Outage {
    cause: Cause,
    idle: Duration,
    before: Duration,
    length: Duration,
    ttl_max: Duration,
    holders: Vec<Holder>,
    /// The timers that are never renewed, each with the time of its grant.
    unrenewed: Vec<(Timer, Time)>,
    cleanup: Vec<Invocation>,
    phase: Phase,
    since: Time,
    steps: u64,
    victims: Vec<usize>,
    /// When the leader may be replaced next. `None` is never in `After`, and now in `Abandoned`.
    next_election: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// Of just enough members to lose the quorum. `Restart`, `Partition` and `Pause` affect all.
    Crash {
        spares_leader: bool,
    },
    Restart,
    Partition,
    /// Of just enough followers to block a quorum. They respond to heartbeats, so the leader stays.
    StalledDisks,
    Pause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// The workload's TTLs may be removed, and the holders have none yet.
    Idle,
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

    pub(super) fn on_success(&mut self, client: usize) {
        if let Some(holder) = self.holders.get_mut(client) {
            holder.on_success();
        }
    }

    /// Returns `None` if clocks drift so much that TTLs have no guarantees.
    pub(super) fn plan(cluster: &Cluster<'_>, draw: &mut Draw) -> Option<Self> {
        let (tick, timeout) = (
            tick(&cluster.ctx.options.config),
            cluster.ctx.options.config.election_timeout,
        );
        let spares_leader = draw.percent(50);
        let cause = *draw.pick(&[
            Cause::Crash { spares_leader },
            Cause::Restart,
            Cause::Restart,
            Cause::Partition,
            Cause::StalledDisks,
            Cause::Pause,
        ]);
        let holders = (0..cluster.ctx.options.clients.min(HOLDERS_MAX)).map(|client| {
            let (is_lease, ttl) = (
                cluster.ctx.options.role(client) != Role::V2,
                tick * *draw.pick(&[8, 10]),
            );
            let timer = cluster.timer(client as u64, is_lease, ttl);
            // Short enough for a retry to arrive within the grace period.
            let pause_max = match cause {
                _ if draw.one_in(4) => Duration::ZERO,
                // A restarted member cannot know the outage's length, and allow for it.
                Cause::Crash { .. } | Cause::Restart => timer.ttl / 3,
                Cause::Partition | Cause::StalledDisks | Cause::Pause => {
                    timer.ttl.min(timeout * 30) - timeout * 2
                }
            };
            Holder::new(client, timer, pause_max)
        });
        let holders: Vec<_> = holders.collect();
        // 36 election timeouts are beyond the grace period's limit of 30.
        let ttl_max = timeout * *draw.pick(&[0, 0, 0, 36]);
        let ttls = holders.iter().map(|holder| holder.timer.ttl);
        let is_idle = draw.percent(50);
        let idle = draw.duration_below(timeout * 20);
        let mut outage = Self {
            cause,
            idle: if is_idle { idle } else { Duration::ZERO },
            before: draw.duration_below(tick * 8),
            length: {
                let length_max = tick * *draw.pick(&[5, 10, 20, 40]);
                draw.duration_below(length_max)
            },
            ttl_max: ttls.fold(ttl_max, Duration::max),
            holders,
            unrenewed: Vec::new(),
            cleanup: is_idle
                .then(|| cleanup_requests(cluster))
                .flatten()
                .unwrap_or_default(),
            phase: Phase::Idle,
            since: cluster.ctx.now,
            steps: 0,
            victims: Vec::new(),
            next_election: None,
        };
        if is_idle && draw.percent(50) {
            // Requests leave from the end. The steps that number other timers begin at 1.
            let timer = cluster.timer(HOLDERS_MAX as u64, draw.percent(50), tick * 1_000);
            (outage.cleanup).insert(0, timer.write(true, HOLDERS_MAX as u64));
        }
        (!cluster.ctx.options.enables(Fault::EXCESSIVE_DRIFT)).then_some(outage)
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        self.steps += 1;
        let mut draw = cluster.ctx.draw(Purpose::Heal, STREAM, self.steps);
        let (waited, timeout_max) = (cluster.ctx.now.since(self.since), cluster.ctx.timeout_max());
        let next = match self.phase {
            Phase::Idle if !self.cleanup.is_empty() => return self.send_cleanup_requests(cluster),
            Phase::Idle => (waited >= self.idle).then_some(Phase::Grant),
            Phase::Grant => {
                let is_granted = self.holders.iter().all(|holder| holder.is_granted);
                ensure(is_granted || waited <= timeout_max * 20, "V3", &[], || {
                    format!("{:?} were not granted in {waited:?}", self.holders)
                })?;
                is_granted.then_some(Phase::Before)
            }
            Phase::Before => (waited >= self.before).then_some(Phase::During),
            Phase::During => (waited >= self.length).then_some(Phase::After),
            Phase::After => (waited >= self.ttl_max + timeout_max * 3).then_some(Phase::Abandoned),
            Phase::Abandoned => return self.change_leaders(cluster, waited),
        };
        for holder in self.holders.iter().filter(|holder| holder.is_granted) {
            if cluster.checks.is_enabled() {
                ttl::check_survived(&cluster.checks.model, &holder.timer.path(), self.cause)?;
            }
        }
        if self.phase == Phase::After && cluster.checks.is_enabled() {
            self.check_grace_period(cluster, waited)?;
        }
        if let Some(phase) = next {
            (self.phase, self.since) = (phase, cluster.ctx.now);
            match phase {
                Phase::During => self.begin(cluster, &mut draw),
                Phase::After => {
                    cluster.network_mut().heal();
                    let at = cluster.ctx.now + draw.duration_below(timeout_max * 4);
                    self.next_election = draw.percent(70).then_some(at);
                }
                Phase::Abandoned if draw.percent(60) => cluster.finish(),
                Phase::Idle | Phase::Grant | Phase::Before | Phase::Abandoned => {}
            }
        }
        self.disturb(cluster, &mut draw)?;
        self.observe_timers(cluster, &mut draw)?;
        if self.phase == Phase::Idle {
            return Ok(());
        }
        // A partition does not affect a lone member, so its holders must not back off.
        let is_unaffected = self.cause == Cause::Partition && cluster.roster.voters().len() == 1;
        let downtime = if self.phase == Phase::During && !is_unaffected {
            cluster.ctx.now.since(self.since)
        } else {
            Duration::ZERO
        };
        (self.holders.iter_mut()).try_for_each(|holder| holder.renew(cluster, downtime))
    }

    /// T11: `waited` after the outage, every timer that is promised a longer grace period exists.
    fn check_grace_period(&self, cluster: &mut Cluster<'_>, waited: Duration) -> Verdict {
        // A partition does not affect a lone member.
        if self.cause == Cause::Partition && cluster.roster.voters().len() == 1 {
            return Ok(());
        }
        let config = cluster.ctx.options.config.clone();
        let has_restarted = matches!(self.cause, Cause::Crash { .. } | Cause::Restart);
        // The margins cover the disk writes in flight at its start, and the members' clocks.
        let margin = config.election_timeout / 2;
        let length = self.length.saturating_sub(margin);
        for (timer, _) in &self.unrenewed {
            if waited + margin < ttl::grace_period(&config, timer.ttl, length, has_restarted) {
                ttl::check_survived(&cluster.checks.model, &timer.path(), self.cause)?;
                let is_long = waited > config.election_timeout * 5;
                cluster
                    .coverage_mut()
                    .marks
                    .add_if(is_long, Mark::LongGrace);
            }
        }
        Ok(())
    }

    fn send_cleanup_requests(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        self.since = cluster.ctx.now;
        for client in 0..cluster.ctx.options.clients {
            cluster.abandon(client)?;
            if let Some(request) = self.cleanup.pop() {
                cluster.send_request(client, request, cluster.roster.voters()[0]);
            }
        }
        Ok(())
    }

    /// Restarts members and moves leadership while idle. In the grace period, it moves leadership
    /// or pauses all members for a short second outage, at most once.
    fn disturb(&mut self, cluster: &mut Cluster<'_>, draw: &mut Draw) -> Verdict {
        let node_index = *draw.pick(&cluster.roster.voters());
        let is_due = match self.phase {
            Phase::Idle if draw.one_in(6) => {
                cluster.restart(node_index);
                false
            }
            Phase::Idle => draw.one_in(4),
            Phase::During if matches!(self.cause, Cause::Crash { .. }) => {
                return self.report_crashes(cluster);
            }
            Phase::After => self.next_election.is_some_and(|at| at <= cluster.ctx.now),
            Phase::Grant | Phase::Before | Phase::During | Phase::Abandoned => false,
        };
        if is_due && self.phase == Phase::After && draw.percent(50) {
            let until = cluster.ctx.now + outage_threshold(&cluster.ctx.options.config) * 5 / 4;
            for node_index in cluster.roster.voters() {
                let node = cluster.node_mut(node_index);
                node.paused_until = node.paused_until.max(until);
            }
            self.next_election = None;
            return Ok(());
        }
        let is_ready =
            is_due && cluster.is_unpaused(node_index) && cluster.nodes[node_index].may_lead();
        let leader = cluster
            .nodes
            .leader()
            .filter(|&it| it != node_index && cluster.is_unpaused(it));
        let Some(leader) = leader.filter(|_| is_ready) else {
            return Ok(());
        };
        self.next_election = None;
        cluster.transfer_leadership(leader, node_index)
    }

    /// The probe client reads a remaining time at any member, or starts a TTL that it never renews.
    fn observe_timers(&mut self, cluster: &mut Cluster<'_>, draw: &mut Draw) -> Verdict {
        let request = if self.phase == Phase::Before {
            // Half of the TTLs are near the longest, so that they fall due in a long grace period.
            let spread = self.ttl_max / *draw.pick(&[1, 8]);
            let ttl = self.ttl_max - draw.duration_below(spread);
            let number = self.steps + HOLDERS_MAX as u64;
            let timer = cluster.timer(number, draw.percent(50), ttl);
            self.unrenewed.push((timer, cluster.ctx.now));
            // The low byte of a holder's serial is its client number, so this differs from those.
            timer.write(true, (number << 8) + HOLDERS_MAX as u64)
        } else if draw.percent(40) {
            let at_least = V2Index::ZERO;
            let choices = [Consistency::Linearizable, Consistency::Local { at_least }];
            draw.pick(&self.holders).timer.read(*draw.pick(&choices))
        } else {
            return Ok(());
        };
        cluster.abandon(cluster.ctx.probe_client())?;
        cluster.send_probe(request, *draw.pick(&cluster.roster.voters()));
        Ok(())
    }

    /// Tells the survivors which members are down, as the server's probes do. None may step aside.
    fn report_crashes(&self, cluster: &mut Cluster<'_>) -> Verdict {
        for node_index in cluster.roster.voters() {
            let down_ids = self
                .victims
                .iter()
                .map(|&it| cluster.nodes[it].id)
                .collect();
            cluster.step_replica(node_index, Input::PeersDown(down_ids))?;
            let process = cluster.nodes[node_index].process();
            liveness::check_survivor_stays(
                node_index,
                process.and_then(|it| it.replica.impairment()),
            )?;
        }
        Ok(())
    }

    fn begin(&mut self, cluster: &mut Cluster<'_>, draw: &mut Draw) {
        // Only a timer that exists, and does not fall due before time stops, gets a grace period.
        let config = &cluster.ctx.options.config;
        let stops_at = cluster.ctx.now + outage_threshold(config) + config.election_timeout / 2;
        self.unrenewed.retain(|&(timer, granted)| {
            granted + timer.ttl > stops_at && ttl::is_alive(&cluster.checks.model, &timer.path())
        });
        let (mut victims, leader) = (cluster.roster.voters(), cluster.nodes.leader());
        draw.shuffle(&mut victims);
        // The fewest members without which there is no quorum: 2 of 3, or 3 of 5.
        let quorum_blockers = victims.len().div_ceil(2);
        let leader_last = |&node_index: &usize| Some(node_index) == leader;
        match self.cause {
            Cause::Crash {
                spares_leader: true,
            }
            | Cause::StalledDisks => victims.sort_by_key(leader_last),
            Cause::Crash { .. } => victims.sort_by_key(|it| !leader_last(it)),
            Cause::Restart | Cause::Partition | Cause::Pause => {}
        }
        if matches!(self.cause, Cause::Crash { .. } | Cause::StalledDisks) {
            victims.truncate(quorum_blockers);
        }
        for (position, &node_index) in victims.iter().enumerate() {
            // The quorum is back at `length`. The first victim returns then, the others of the
            // first `quorum_blockers` then or later, and the rest then or earlier.
            let offset = match position {
                0 => Duration::ZERO,
                _ if position < quorum_blockers => draw.duration_below(self.ttl_max),
                _ => self.length,
            };
            let offset = *draw.pick(&[Duration::ZERO, offset / 2, offset]);
            let downtime = if position < quorum_blockers {
                self.length + offset
            } else {
                self.length - offset
            };
            match self.cause {
                Cause::Crash { .. } | Cause::Restart => cluster.crash(node_index, Some(downtime)),
                Cause::Partition => cluster.network_mut().block(node_index, Direction::Both),
                Cause::Pause => {
                    cluster.node_mut(node_index).paused_until = cluster.ctx.now + downtime
                }
                Cause::StalledDisks => {}
            }
        }
        self.victims = victims;
    }

    /// Replaces each leader soon after its election, until the dead holders' keys have expired.
    fn change_leaders(&mut self, cluster: &mut Cluster<'_>, since_death: Duration) -> Verdict {
        let (timeout_max, voters) = (cluster.ctx.timeout_max(), cluster.roster.voters());
        let timers = || self.holders.iter().map(|holder| holder.timer);
        let limit = timers().map(|timer| timer.ttl).max().unwrap_or_default() * 4 + timeout_max * 4;
        for timer in timers().filter(|_| cluster.checks.is_enabled()) {
            ttl::check_abandoned_expires(&cluster.checks.model, &timer.path(), since_death, limit)?;
        }
        let have_expired = voters.iter().all(|&node_index| {
            cluster.nodes[node_index]
                .process()
                .is_some_and(|it| timers().all(|timer| !timer.exists_in(it.replica.store())))
        });
        if have_expired || since_death > limit {
            cluster.finish();
        }
        let leader = cluster
            .nodes
            .leader_of(&voters)
            .filter(|_| voters.len() > 1);
        let Some((term, leader)) = leader.filter(|_| self.next_election <= Some(cluster.ctx.now))
        else {
            return Ok(());
        };
        self.next_election = Some(cluster.ctx.now + timeout_max / 2);
        if term.0.is_multiple_of(4) {
            cluster.restart(leader);
            return Ok(());
        }
        cluster.transfer_leadership(leader, cluster.roster.next_voter(leader))
    }
}

fn cleanup_requests(cluster: &Cluster<'_>) -> Option<Vec<Invocation>> {
    let store = cluster.nodes[cluster.nodes.leader()?]
        .process()?
        .replica
        .store();
    let mut requests = Vec::new();
    if let Some(Reply::Leases(ids)) = read_now(store, Request::Leases) {
        let revoke = |(id, serial)| call(Some(u64::MAX - serial), Request::Revoke(id));
        requests.extend(ids.into_iter().zip(0..).map(revoke));
    }
    let paths = cluster
        .clients
        .paths
        .iter()
        .cloned()
        .chain([super::probe::probe_key()]);
    let paths = paths.flat_map(|path| path.ancestors().chain([path.clone()]).collect::<Vec<_>>());
    let is_top_level = |path: &Path| path.parent().is_some_and(|parent| parent.is_root());
    for path in paths.filter(is_top_level).collect::<BTreeSet<_>>() {
        requests.push(write(make::delete(path, Scope::Tree)));
    }
    Some(requests)
}

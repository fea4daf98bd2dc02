//! Overloads a cluster: clients send more writes than the members can apply, until the log has
//! grown by many times any limit.
//!
//! The seed chooses the writes, whether their clients wait or give up, the large operations beside
//! them, and which members have a slow CPU, log or checkpoint. Backlogs must stay bounded, and the
//! *light* requests (reads, keepalives and membership changes) must not starve (B10). Afterwards,
//! the members must release all resources (B11).

mod backlogs;
mod workload;

use std::collections::BTreeMap;

use quorate_core::membership::MembershipChange;
use quorate_core::replica::{Holdings, Input, Output, ReplyBody};
use quorate_core::session::Renewal;
use quorate_core::store::v3::{self, Call, Error, KeyRange, Op, Reply, Request, WatchUpdate};
use quorate_core::store::{Command, HistoryLost};
use quorate_core::{Config, Duration, Instant, RequestError, RequestId, WatchId};

use super::cluster::{Cluster, LATENCY, MEMBERS, Member};
use crate::check::{Verdict, Violation, ensure};
use crate::rng::Draw;
use crate::world::drills::requests::{USER, call};
use backlogs::{Backlogs, LOG_BOUND, UNAPPLIED_MAX, UNCOMMITTED_MAX, UNSAVED_MAX};
use workload::{CHANGE_BYTES, Large, PRIVATE_LEASE, Write};

const LOAD_BYTES: usize = 3 * LOG_BOUND;
const LARGE_OPERATIONS: usize = 2;
/// So long that the load lasts until leases expire and members lag.
const WORK_UNIT: Duration = Duration::from_micros(40);
/// Applying one change takes about this many units.
const UNITS_PER_CHANGE: u32 = 16;
/// The changes in flight from all clients that wait for responses. It is below every limit.
const WAITING_CLIENTS_CHANGES: usize = 42;
/// The pause after a refusal, and between the requests of the light clients.
const PAUSE: Duration = Duration::from_millis(30);
const PHASE_MAX: Duration = Duration::from_secs(120);
/// The time to become idle once everything is applied, which includes two slow checkpoints.
const SETTLING_MAX: Duration = Duration::from_secs(4);

pub(super) fn run(mut draw: Draw) -> Verdict {
    Drill::new(&mut draw)?.run()
}

#[derive(Debug)]
struct Load {
    write: Write,
    changes: usize,
    /// After this long, a client cancels its write and sends another.
    timeout: Option<Duration>,
    large: [Large; LARGE_OPERATIONS],
    /// The part that is slow, and the slow members as offsets from the leader's index.
    slow: Option<(Part, &'static [usize])>,
}

#[derive(Clone, Copy, Debug)]
enum Part {
    Cpu,
    Log,
    Checkpoint,
}

struct Writer {
    member: usize,
    request: Option<RequestId>,
    /// When it sends its next write, or `None` while it waits for a response without a timeout.
    due: Option<Instant>,
}

#[derive(Debug)]
enum Pending {
    Write {
        writer: usize,
    },
    /// A write that must succeed, and is repeated while the member is busy.
    Required(Command),
    /// Must be answered before its member has applied more than `by` bytes of the log.
    Probe {
        name: &'static str,
        by: usize,
    },
    Keepalive {
        /// The response that the keepalive must get if it is served.
        expected: Result<Reply, Error>,
        is_cancelled: bool,
    },
}

struct Drill<'a> {
    draw: &'a mut Draw,
    load: Load,
    cluster: Cluster,
    leader: usize,
    backlogs: Backlogs,
    writers: Vec<Writer>,
    pending: BTreeMap<RequestId, (usize, Pending)>,
    last_id: u64,
    watched: Option<i64>,
    was_throttled: [bool; MEMBERS],
    /// When the leader was last seen giving up leadership because of its throttle.
    handed_over_at: Option<Instant>,
    former_leaders: Vec<usize>,
}

impl<'a> Drill<'a> {
    fn new(draw: &'a mut Draw) -> Result<Self, Violation> {
        let config = Config {
            batch_bytes_max: 20 * CHANGE_BYTES,
            uncommitted_bytes_max: UNCOMMITTED_MAX,
            checkpoint_bytes: UNSAVED_MAX / 4,
            expiry_interval: Duration::from_millis(20),
            ..Config::default()
        };
        let mut cluster = Cluster::with_config(draw, 2 * LATENCY, config);
        for member in 0..MEMBERS {
            let mut policy = cluster.members[member].replica.policy().clone();
            policy.quota_bytes = Some(8 << 30);
            policy.apply_backlog_max = Some(UNAPPLIED_MAX);
            policy.thresholds.pipeline_bytes_max = cluster.config.batch_bytes_max;
            policy.thresholds.inline_history_units = 1;
            policy.thresholds.view_idle_max = Duration::from_secs(1);
            policy.thresholds.keepalive_batch_max = *draw.pick(&[2, 3, 1024]);
            cluster.send(member, Input::SetPolicy(policy));
        }
        cluster.start()?;
        let leader = cluster.leader().expect("the cluster has started");
        let write = *draw.pick(&Write::ALL);
        let changes = match write {
            Write::Puts | Write::Directories | Write::Deletes => *draw.pick(&[3, 7, 7, 14]),
            Write::DeepKeys | Write::ShortTtl => 1,
        };
        let timeout =
            WORK_UNIT * UNITS_PER_CHANGE * 2 * u32::try_from(changes).expect("few changes");
        let timeout = draw.percent(60).then_some(timeout);
        let count = timeout.map_or(WAITING_CLIENTS_CHANGES / changes, |_| 6);
        let is_spread = draw.percent(50);
        let writers = (0..count).map(|n| Writer {
            member: if is_spread { n % MEMBERS } else { leader },
            request: None,
            due: Some(Instant::default()),
        });
        let part = *draw.pick(&[Part::Cpu, Part::Log, Part::Checkpoint]);
        let offsets = *draw.pick::<&[usize]>(&[&[0], &[0], &[1], &[1], &[1, 2], &[0, 1, 2]]);
        let load = Load {
            write,
            changes,
            timeout,
            large: [(); LARGE_OPERATIONS].map(|()| *draw.pick(&Large::ALL)),
            slow: draw.percent(60).then_some((part, offsets)),
        };
        Ok(Self {
            draw,
            load,
            cluster,
            leader,
            backlogs: Backlogs::default(),
            writers: writers.collect(),
            pending: BTreeMap::new(),
            last_id: 0,
            watched: None,
            was_throttled: [false; MEMBERS],
            handed_over_at: None,
            former_leaders: Vec::new(),
        })
    }

    fn run(mut self) -> Verdict {
        (self.prepare())
            .and_then(|()| self.overload())
            .and_then(|()| self.become_idle())
            .map_err(|mut violation| {
                violation.what += &format!(", under {:?}", self.load);
                violation
            })
    }

    fn prepare(&mut self) -> Verdict {
        // After a purge, a lagging follower would need a snapshot, which this cluster cannot send.
        if self.load.large.iter().any(|it| matches!(it, Large::Purge)) {
            self.load.slow = None;
        }
        let mut commands = workload::setup();
        for (id, large) in (10..).zip(self.load.large) {
            commands.extend(large.prepare(id, 4 + self.draw.index(5)));
        }
        for command in commands {
            self.send_until_accepted(self.leader, command);
            self.run_until("B10", PHASE_MAX, |it| it.pending.is_empty())?;
        }
        // Only slow checkpoints and deletes, which grow the log but not the history, need this
        // limit. It would slow other loads down, and hide a missing bound on history's lag.
        let needs_throttle = matches!(self.load.write, Write::Deletes)
            || matches!(self.load.slow, Some((Part::Checkpoint, _)));
        for member in 0..MEMBERS {
            self.cluster.members[member].work_unit = WORK_UNIT;
            let mut policy = self.cluster.members[member].replica.policy().clone();
            policy.checkpoint_backlog_max = needs_throttle.then_some(UNSAVED_MAX);
            self.cluster.send(member, Input::SetPolicy(policy));
        }
        if let Some((part, offsets)) = self.load.slow {
            for offset in offsets {
                let member = &mut self.cluster.members[(self.leader + offset) % MEMBERS];
                match part {
                    Part::Cpu => member.work_unit *= 5,
                    Part::Log => member.sync_time = Duration::from_millis(60),
                    Part::Checkpoint => member.checkpoint_time = Duration::from_millis(700),
                }
            }
        }
        Ok(())
    }

    fn overload(&mut self) -> Verdict {
        let (start, first) = (self.cluster.now, self.backlogs.total());
        let (mut large, mut next_light) = ((10..).zip(self.load.large).peekable(), start);
        let mut next_large = first + LOAD_BYTES / 10;
        self.open_watch();
        while self.backlogs.total() < first + LOAD_BYTES {
            let now = self.cluster.now;
            ensure(now.since(start) <= PHASE_MAX, "B10", &[], || {
                format!("the log has stopped growing: {}", self.describe())
            })?;
            (0..self.writers.len()).for_each(|writer| self.maybe_write(writer));
            if let Some((id, large)) = large.next_if(|_| self.backlogs.total() >= next_large) {
                next_large += self.draw.index(LOAD_BYTES / 3);
                let revision = self.leader().replica.store().v3_revision();
                if let Some(command) = large.command(id, revision) {
                    self.send_until_accepted(self.leader, command);
                }
            }
            if now >= next_light {
                next_light = now + PAUSE;
                self.send_light_request();
            }
            self.step()?;
        }
        Ok(())
    }

    /// B11: the members catch up, release all resources, and serve writes again.
    fn become_idle(&mut self) -> Verdict {
        self.run_until("B11", PHASE_MAX, |it| {
            let last = it.leader().replica.raft().last();
            let mut stores = it.cluster.members.iter().map(|it| it.replica.store());
            it.pending.is_empty() && stores.all(|store| store.applied() == last)
        })?;
        self.run_until("B11", SETTLING_MAX, |it| {
            let replicas = || it.cluster.members.iter().map(|it| &it.replica);
            let saved = replicas().map(|it| it.checkpointed().index).min();
            replicas().all(|replica| {
                let queues = replica.queues();
                replica.holdings() == Holdings::default()
                    && replica.impairment().is_none()
                    && !replica.has_deferred_work()
                    && queues.writes + queues.forwarded_bytes + queues.reads == 0
                    && Some(replica.raft().log_start().index) >= saved
            }) && it.watched == Some(it.leader().replica.store().v3_revision())
        })?;
        for member in 0..MEMBERS {
            let command = Write::Puts.command(0, 1, self.draw);
            self.send_until_accepted(member, command);
        }
        self.run_until("B11", SETTLING_MAX, |it| it.pending.is_empty())
    }

    fn run_until(
        &mut self,
        id: &'static str,
        limit: Duration,
        is_done: impl Fn(&Self) -> bool,
    ) -> Verdict {
        let start = self.cluster.now;
        while !is_done(self) {
            ensure(self.cluster.now.since(start) <= limit, id, &[], || {
                format!(
                    "members are still busy after {limit:?}: {}",
                    self.describe()
                )
            })?;
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Verdict {
        let (member, outputs) = self.cluster.step()?;
        self.check_leadership()?;
        let (cluster, replica) = (&self.cluster, &self.cluster.members[member].replica);
        (self.backlogs).check(cluster.now, member, replica, &cluster.config)?;
        let applied = self
            .backlogs
            .weight_through(replica.store().applied().index);
        let is_throttled = replica.holdings().is_throttled;
        let was_throttled = std::mem::replace(&mut self.was_throttled[member], is_throttled);
        for (at, pending) in self.pending.values() {
            if let Pending::Probe { name, by } = pending {
                ensure(*at != member || applied <= *by, "B10", &[member], || {
                    format!("{name} at n{member} starves")
                })?;
            }
        }
        for output in outputs {
            if let Output::Reply { request, result } = output {
                let result = result.map(|reply| evaluate(reply.body));
                self.on_reply(request, &result, was_throttled)?;
            } else if let Output::WatchUpdate(notification) = output
                && member == self.leader
            {
                self.on_watch_update(notification.update);
            }
        }
        let revision = self.leader().replica.store().v3_revision();
        let behind = self.watched.map_or(0, |it| revision.abs_diff(it));
        ensure(behind <= self.backlogs.history_bound(), "B10", &[], || {
            format!("a watch is {behind} revisions behind")
        })
    }

    /// B9: leadership moves only from a leader that has been throttled for an election timeout, and
    /// does not come back to it.
    fn check_leadership(&mut self) -> Verdict {
        let (now, timeout) = (self.cluster.now, self.cluster.config.election_timeout);
        if self.leader().replica.raft().is_handing_over()
            && self.backlogs.leader_throttled_for(now) >= timeout
        {
            self.handed_over_at = Some(now);
        }
        let (leader, is_handing_over) = (self.cluster.leader(), self.is_handing_over());
        if leader == Some(self.leader) || leader.is_none() && is_handing_over {
            return Ok(());
        }
        self.former_leaders.push(self.leader);
        let successor = leader.filter(|it| is_handing_over && !self.former_leaders.contains(it));
        ensure(successor.is_some(), "B9", &[], || {
            let former = &self.former_leaders;
            format!("the load moves leadership from {former:?} to {leader:?}")
        })?;
        self.leader = successor.expect("just checked");
        self.backlogs
            .on_new_leader(&self.cluster.members[self.leader].replica);
        self.open_watch();
        Ok(())
    }

    fn is_handing_over(&self) -> bool {
        let (now, timeout) = (self.cluster.now, self.cluster.config.election_timeout);
        (self.handed_over_at).is_some_and(|it| now.since(it) <= timeout)
    }

    /// The outer error is the member's refusal. `was_throttled` is its state before the step.
    fn on_reply(
        &mut self,
        request: RequestId,
        result: &Result<Result<Reply, Error>, RequestError>,
        was_throttled: bool,
    ) -> Verdict {
        let (member, pending) = self
            .pending
            .remove(&request)
            .expect("one reply per request");
        let is_busy = matches!(result, Err(RequestError::Busy));
        let is_cancellation_error = matches!(
            result,
            Err(RequestError::Dropped | RequestError::NotLeader { .. })
        );
        let (id, is_expected) = match &pending {
            Pending::Write { writer } => {
                let writer = &mut self.writers[*writer];
                if writer.request == Some(request) {
                    let pause = if is_busy { PAUSE } else { Duration::ZERO };
                    (writer.request, writer.due) = (None, Some(self.cluster.now + pause));
                }
                // Only a throttled member or a full queue may refuse a write as busy. Clients that
                // wait have too few writes in flight to fill one, unless a member is slow.
                let may_fill = self.load.timeout.is_some() || self.load.slow.is_some();
                (
                    "B1",
                    !is_busy || may_fill || was_throttled || self.is_handing_over(),
                )
            }
            Pending::Required(command) if is_busy => {
                let (command, at) = (command.clone(), self.cluster.now + PAUSE / 10);
                let request = self.track_request(member, Pending::Required(command.clone()));
                (self.cluster).deliver(member, at, Input::Propose { request, command });
                return Ok(());
            }
            // Only a member that steps aside may refuse a read as busy.
            Pending::Probe { .. } if is_busy => {
                let impairment = self.cluster.members[member].replica.impairment();
                ("B4", impairment.is_some() || self.is_handing_over())
            }
            Pending::Required(_) | Pending::Probe { .. } => {
                ("B10", matches!(result, Ok(Ok(_) | Err(Error::Compacted))))
            }
            Pending::Keepalive {
                expected,
                is_cancelled,
            } => {
                let is_correct = result.as_ref() == Ok(expected);
                (
                    "A1",
                    is_correct || is_busy || *is_cancelled && is_cancellation_error,
                )
            }
        };
        ensure(is_expected, id, &[member], || {
            format!("n{member} responds to {pending:?} with {result:?}")
        })
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others end the watch")]
    fn on_watch_update(&mut self, update: WatchUpdate) {
        match update {
            WatchUpdate::Created { revision } => self.watched = Some(revision),
            WatchUpdate::Events(batch) => self.watched = Some(batch.revision()),
            _ => self.open_watch(),
        }
    }

    fn open_watch(&mut self) {
        (self.last_id, self.watched) = (self.last_id + 1, None);
        let input = Input::WatchV3 {
            stream: 1,
            watch: WatchId(self.last_id),
            filter: v3::Watch {
                keys: KeyRange::all(),
                ..v3::Watch::default()
            },
            credit: u32::MAX,
        };
        self.cluster.send(self.leader, input);
    }

    fn maybe_write(&mut self, writer: usize) {
        let (now, Writer { member, due, .. }) = (self.cluster.now, &self.writers[writer]);
        let member = *member;
        if due.is_none_or(|due| due > now) {
            return;
        }
        let request = self.track_request(member, Pending::Write { writer });
        self.writers[writer].due = self.load.timeout.map(|timeout| now + timeout);
        if let Some(request) = self.writers[writer].request.replace(request) {
            self.cluster.send(member, Input::Cancel { request });
        }
        let command = (self.load.write).command(request.0, self.load.changes, self.draw);
        self.cluster
            .send(member, Input::Propose { request, command });
    }

    fn send_light_request(&mut self) {
        let member = self.draw.index(MEMBERS);
        let mut page = v3::Range::from(KeyRange::all());
        page.limit = 1;
        let is_probing = |(_, it): &(_, Pending)| matches!(it, Pending::Probe { .. });
        let (member, name) = match self.draw.below(6) {
            0 | 1 => {
                let revision = self.cluster.members[member].replica.store().v3_revision();
                (page.revision, page.serializable) = (revision - 1, true);
                (member, "a read of a past revision")
            }
            2 => (self.leader, "a linearizable read"),
            3 if !self.pending.values().any(is_probing) => {
                let id = self.cluster.id(member);
                let peer_urls = vec![format!("http://moved:{}", self.last_id)];
                return self.change_membership(MembershipChange::UpdateUrls { id, peer_urls });
            }
            _ => return (0..self.draw.between(1, 6)).for_each(|_| self.keep_alive(member)),
        };
        let request = self.track_probe(member, name);
        let read = call(request, Request::Kv(Op::Range(page)));
        self.cluster.send(member, read);
    }

    fn keep_alive(&mut self, member: usize) {
        let id = (self.draw.between(1, PRIVATE_LEASE.cast_unsigned() + 1)).cast_signed();
        let user = self.draw.percent(50).then(|| USER.to_owned());
        let expected = match id {
            PRIVATE_LEASE if user.is_some() => Err(Error::PermissionDenied),
            ..=PRIVATE_LEASE => Ok(workload::ttl_of(id)),
            _ => Ok(0),
        };
        let is_cancelled = self.draw.one_in(5);
        let pending = Pending::Keepalive {
            expected: Ok(Reply::Renewed(vec![expected])),
            is_cancelled,
        };
        let request = self.track_request(member, pending);
        let renewal = Call {
            user,
            request: Renewal::new(vec![id]).request(),
        };
        self.cluster.send(member, call(request, renewal));
        if is_cancelled {
            let at = self.cluster.now + LATENCY + Duration::from_micros(self.draw.skewed(15_000));
            self.cluster.deliver(member, at, Input::Cancel { request });
        }
    }

    fn change_membership(&mut self, change: MembershipChange) {
        let request = self.track_probe(self.leader, "a membership change");
        (self.cluster).send(self.leader, Input::ChangeMembership { request, change });
    }

    fn send_until_accepted(&mut self, member: usize, command: Command) {
        let request = self.track_request(member, Pending::Required(command.clone()));
        self.cluster
            .send(member, Input::Propose { request, command });
    }

    fn track_probe(&mut self, member: usize, name: &'static str) -> RequestId {
        let by = self.backlogs.total() + LOG_BOUND;
        self.track_request(member, Pending::Probe { name, by })
    }

    fn track_request(&mut self, member: usize, pending: Pending) -> RequestId {
        self.last_id += 1;
        self.pending
            .insert(RequestId(self.last_id), (member, pending));
        RequestId(self.last_id)
    }

    fn leader(&self) -> &Member {
        &self.cluster.members[self.leader]
    }

    fn describe(&self) -> String {
        let members = self.cluster.members.iter().map(|member| {
            let it = &member.replica;
            (
                it.raft().to_string(),
                it.impairment(),
                it.holdings(),
                it.queues(),
            )
        });
        let (pending, watched) = (self.pending.first_key_value(), self.watched);
        format!(
            "{:?}, {pending:?}, watch at {watched:?}",
            Vec::from_iter(members)
        )
    }
}

/// The result of a small request. Only the fact that a large one was answered matters here.
fn evaluate(body: ReplyBody) -> Result<Reply, Error> {
    if let ReplyBody::V3(outcome) = body
        && outcome.is_cheap()
    {
        return outcome.evaluate(|_| Err(HistoryLost)).0;
    }
    Ok(Reply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Purpose, Seed};

    #[test]
    fn backlogs_stay_bounded_beside_every_large_operation() {
        for (seed, large) in (0..).zip(Large::ALL) {
            let mut draw = Seed::new(seed).draw(Purpose::Options, 0, 0);
            let mut drill = Drill::new(&mut draw).expect("the cluster starts");
            drill.load.large[0] = large;
            assert_eq!(drill.run(), Ok(()), "seed {seed}");
        }
    }
}

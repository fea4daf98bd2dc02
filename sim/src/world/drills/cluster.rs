//! A cluster for the drills: members on a healthy network, whose disk jobs succeed after a fixed
//! time. Each step takes time in proportion to the replica's `work_done`.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;

use quorate_core::membership::{ClusterFormat, ClusterOptions, ClusterSecret};
use quorate_core::replica::{Input, Output};
use quorate_core::store::Changes;
use quorate_core::wal::LogPurge;
use quorate_core::{Config, Duration, Instant, NodeId, Policy, RecoveredState, Replica};

use crate::check::{Verdict, Violation, ensure};
use crate::rng::Draw;
use crate::world::member::node::bootstrap_record;

pub(super) const MEMBERS: usize = 3;

/// Fifty times slower than a real member, so that a thousand keys or watches are a large load.
const WORK_UNIT: Duration = Duration::from_micros(10);
const STEP_MIN: Duration = Duration::from_micros(50);
/// The time for a sync, or for a message within a site.
pub(super) const LATENCY: Duration = Duration::from_micros(300);
/// The extra work that a step may do for the largest single request of any drill.
const REQUEST_WORK_MAX: u64 = 200;
/// The longest that a member may leave a committed entry unapplied, or the cluster take to start.
const STALL_MAX: Duration = Duration::from_secs(8);

pub(super) struct Cluster {
    pub(super) members: Vec<Member>,
    pub(super) now: Instant,
    pub(super) config: Config,
    round_trip: Duration,
    inputs: u64,
}

pub(super) struct Member {
    pub(super) replica: Replica,
    pub(super) work_unit: Duration,
    pub(super) sync_time: Duration,
    pub(super) checkpoint_time: Duration,
    /// The last checkpoint, which the disk holds in memory until it is durable.
    checkpoint: Option<Changes>,
    /// Pending inputs, by time of arrival and then by sequence number.
    inbox: BTreeMap<(Instant, u64), Input>,
    busy_until: Instant,
    progress_at: Instant,
}

/// Production's policy, with lower limits on the work of one step, to match the slow members.
fn policy(config: &Config) -> Policy {
    let mut policy = Policy::production(config, 0);
    policy.removal_step = NonZeroUsize::new(8);
    policy.write_cost_max = Some(8_192);
    let limits = &mut policy.thresholds;
    (limits.step_work_max, limits.offer_backlog_max) = (128, 1_024);
    (limits.matched_rows_max, limits.inline_history_units) = (4, 4);
    // With production's batch, the bound of a step would exceed the work of a whole greedy load.
    limits.value_batch_max = 8;
    policy
}

impl Cluster {
    pub(super) fn new(draw: &mut Draw, round_trip: Duration) -> Self {
        Self::with_config(draw, round_trip, Config::default())
    }

    pub(super) fn with_config(draw: &mut Draw, round_trip: Duration, config: Config) -> Self {
        Self::with_members(draw, round_trip, config, MEMBERS)
    }

    pub(super) fn with_members(
        draw: &mut Draw,
        round_trip: Duration,
        config: Config,
        members: usize,
    ) -> Self {
        let config = Config {
            watch_scan_max: 16,
            expiry_batch_max: 4,
            ..config
        };
        let (record, now) = (bootstrap_record(members), Instant::default());
        let members = record.nodes().map(|(node, _)| {
            let recovered = RecoveredState::empty(record.clone(), node, draw.next_u64());
            let options = ClusterOptions::new(ClusterSecret([0; 32]));
            let mut replica = Replica::builder(recovered, options)
                .config(config.clone())
                .policy(policy(&config))
                .start(now);
            for (peer, identity) in record.nodes().filter(|&(peer, _)| peer != node) {
                let connected = Input::PeerConnected {
                    peer,
                    disk: identity.disk,
                    format_max: ClusterFormat::MAX,
                };
                replica.handle_input(now, connected);
                let time = round_trip;
                replica.handle_input(now, Input::RoundTrip { peer, time });
            }
            Member {
                replica,
                work_unit: WORK_UNIT,
                sync_time: LATENCY,
                checkpoint_time: LATENCY,
                checkpoint: None,
                inbox: BTreeMap::new(),
                busy_until: now,
                progress_at: now,
            }
        });
        Self {
            members: members.collect(),
            now,
            config,
            round_trip,
            inputs: 0,
        }
    }

    pub(super) fn send(&mut self, member: usize, input: Input) {
        self.deliver(member, self.now + LATENCY, input);
    }

    pub(super) fn deliver(&mut self, member: usize, arrival: Instant, input: Input) {
        self.inputs += 1;
        let inbox = &mut self.members[member].inbox;
        inbox.insert((arrival, self.inputs), input);
    }

    /// Runs the next step of any member. Returns the member, and its outputs for clients.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest go to clients")]
    pub(super) fn step(&mut self) -> Result<(usize, Vec<Output>), Violation> {
        let due = self.members.iter().map(Member::next_step);
        let (now, index) = due.zip(0..).min().expect("there are members");
        self.now = now;
        let outputs = self.members[index].step(now, index, &self.config)?;
        let (from, end) = (self.id(index), self.members[index].busy_until);
        let mut for_clients = Vec::new();
        for output in outputs {
            match output {
                Output::Persist(write) => {
                    let done = end + self.members[index].sync_time;
                    self.deliver(index, done, Input::Persisted { through: write.seq });
                }
                Output::Checkpoint(changes) => {
                    let (time, applied) = (self.members[index].checkpoint_time, changes.applied);
                    self.deliver(index, end + time, Input::Checkpointed { applied });
                    self.members[index].checkpoint = Some(changes);
                }
                Output::PurgeLog { index: at, .. } => {
                    let result = LogPurge::Done;
                    self.deliver(index, end, Input::LogPurged { index: at, result });
                }
                Output::PurgeTables { index: at } => {
                    self.deliver(index, end, Input::Purged { index: at });
                }
                Output::Send { to, message } => {
                    let to = (0..self.members.len()).find(|&it| self.id(it) == to);
                    let to = to.expect("members send to members");
                    self.deliver(
                        to,
                        end + self.round_trip / 2,
                        Input::Receive { from, message },
                    );
                }
                other => for_clients.push(other),
            }
        }
        Ok((index, for_clients))
    }

    /// Runs until every member has applied the activation of v3, which shows as a v2 index of 2.
    pub(super) fn start(&mut self) -> Verdict {
        let has_v3 = |it: &Member| it.replica.store().revision().0 >= 2;
        while !self.members.iter().all(has_v3) {
            ensure(
                self.now <= Instant::default() + STALL_MAX,
                "V1",
                &[],
                || "a healthy cluster does not start".to_owned(),
            )?;
            self.step()?;
        }
        Ok(())
    }

    pub(super) fn leader(&self) -> Option<usize> {
        let raft = |member: &usize| self.members[*member].replica.raft();
        let leaders = (0..self.members.len()).filter(|it| raft(it).is_leader());
        leaders.max_by_key(|it| raft(it).hard_state().term)
    }

    pub(super) fn id(&self, member: usize) -> NodeId {
        self.members[member].replica.raft().id()
    }
}

impl Member {
    fn next_step(&self) -> Instant {
        let arrival = self.inbox.keys().next().map(|&(at, _)| at);
        let due = arrival.into_iter().chain(self.replica.deadline()).min();
        due.expect("a member has timers").max(self.busy_until)
    }

    /// Handles the inputs and the timer that are due, and checks the bound on a step's work (B8).
    fn step(
        &mut self,
        now: Instant,
        index: usize,
        config: &Config,
    ) -> Result<Vec<Output>, Violation> {
        let (replica, mut outputs) = (&mut self.replica, Vec::new());
        let mut before = replica.work_done();
        let (mut total, applied) = (0, replica.store().applied().index);
        // A timer is checked apart from the inputs before it.
        let mut check = |replica: &Replica| {
            let work = replica.work_done() - before;
            before = replica.work_done();
            total += work;
            let bound = replica.policy().step_work_bound(config).unwrap_or(0);
            let bound = bound + REQUEST_WORK_MAX + replica.watches().len() as u64 / 4;
            ensure(work <= bound, "B8", &[index], || {
                format!("a step of n{index} does {work} units of work; the bound is {bound}")
            })
        };
        while let Some(entry) = self.inbox.first_entry().filter(|it| it.key().0 <= now) {
            replica.handle_input(now, entry.remove());
        }
        if replica.deadline().is_some_and(|at| at <= now) {
            check(replica)?;
            replica.handle_input(now, Input::Deadline);
        }
        (self.checkpoint).take_if(|it| it.applied <= replica.checkpointed());
        outputs.extend(std::iter::from_fn(|| replica.poll_output(now)));
        check(replica)?;
        self.busy_until =
            now + STEP_MIN + self.work_unit * u32::try_from(total).unwrap_or(u32::MAX);
        if replica.store().applied().index > applied || applied >= replica.raft().committed() {
            self.progress_at = now;
        }
        ensure(
            now.since(self.progress_at) <= STALL_MAX,
            "B10",
            &[index],
            || format!("n{index} has stopped applying entries after index {applied}"),
        )?;
        Ok(outputs)
    }
}

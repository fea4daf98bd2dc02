//! Scenario: a restarted member has none of its values in memory, and meets what the fault phase
//! rarely combines with that: a range delete, a new disk size, a lost value and a slow client.
//!
//! * **V15.** A member that has lost a cold value is repaired, also if it leads, if the cluster is
//!   idle, or if a transfer fails. The others learn of a change in its capacity.

use std::collections::VecDeque;

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::{Input, MemoryLimit};
use quorate_core::store::v3::{KeyRange, Request};
use quorate_core::store::{Operation, Settings, Value};

use super::Cluster;
use super::holder::{call, write};
use crate::check::{Verdict, Violation, ensure};
use crate::env::clock::Time;
use crate::make;
use crate::rng::Draw;

const PREFIX: &str = "/_cold/";
const KEY: &str = "/_cold_value";

/// Large enough for a value file in every run.
const VALUE_BYTES: usize = 1_100;

/// The time allowed for one action, in longest election timeouts, on top of catching up.
const TIMEOUTS_MAX: u32 = 60;

/// Sets the user names of this scenario's v3 writes apart from those of the others.
const FIRST_SERIAL: u64 = 1 << 32;

#[derive(Clone, Debug)]
pub(super) struct ColdValues {
    victim: usize,
    /// Whether the next snapshot transfer is to fail.
    pub(super) fails_transfer: bool,
    actions: VecDeque<Action>,
    since: Time,
    serial: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Writes this key below the prefix.
    Put(&'static str),
    DeletePrefix,
    /// Overwrites one key with the value of this number.
    Write(u8),
    Checkpoint,
    Restart,
    /// Makes the victim evict all large values, and detach every range that it deletes.
    Evict,
    /// Gives the victim a disk of this size, and waits until the leader knows that.
    Resize(u64),
    Lead,
    /// Flips a bit in the victim's copy of the value of this number.
    Corrupt(u8),
    /// Reads the victim's cold values, until it can.
    AwaitRepair,
    /// Lowers the history limits, so that only a view refers to an overwritten value.
    ShortenHistory,
    OpenView,
    Defragment,
    /// Waits for the defragmentation, and then reads the view.
    ReadView,
}

impl ColdValues {
    pub(super) fn plan(cluster: &Cluster<'_>, draw: &mut Draw) -> Option<Self> {
        use Action::{Checkpoint, Put, Resize, Restart, Write};
        let (voters, options) = (cluster.roster.voters(), &cluster.ctx.options);
        let has_format =
            |it| cluster.nodes.replica(it).store().cluster_format() >= ClusterFormat::V6;
        let is_ready = |&it: &usize| cluster.checks.has_checkpoints(it) && has_format(it);
        if !options.run.has_v3 || !voters.iter().all(is_ready) {
            return None;
        }
        // The second key shadows the first. After the restart, no event has a value in memory.
        let mut actions = vec![Put("a"), Put("a/b"), Write(0), Checkpoint, Restart];
        actions.extend([Action::Evict, Action::DeletePrefix]);
        actions.extend([Resize(1 << 41), Resize(1 << 42)]);
        if voters.len() > 2 {
            actions.extend(draw.percent(40).then_some(Action::Lead));
            actions.extend([Action::Corrupt(0), Action::AwaitRepair]);
        }
        if !options.keeps_history() {
            actions.extend([
                Action::ShortenHistory,
                Write(1),
                Checkpoint,
                Action::OpenView,
            ]);
            actions.extend((2..=5).flat_map(|number| [Write(number), Checkpoint]));
            actions.extend([Action::Defragment, Action::ReadView]);
        }
        actions.push(Restart);
        Some(Self {
            victim: *draw.pick(&voters),
            fails_transfer: draw.percent(50),
            actions: actions.into(),
            since: cluster.ctx.now,
            serial: FIRST_SERIAL,
        })
    }

    /// Returns whether the scenario is over.
    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Result<bool, Violation> {
        let voters = cluster.roster.voters();
        self.check_deadline(cluster, &voters)?;
        let is_settled = cluster.nodes.have_converged(&voters) && !cluster.is_probe_pending();
        let Some((_, leader)) = cluster.nodes.leader_of(&voters).filter(|_| is_settled) else {
            return Ok(false);
        };
        let Some(&action) = self.actions.front() else {
            return Ok(true);
        };
        if self.run(cluster, action, leader)? {
            self.actions.pop_front();
            (self.since, self.serial) = (cluster.ctx.now, self.serial + 1);
        }
        Ok(false)
    }

    fn check_deadline(&self, cluster: &Cluster<'_>, voters: &[usize]) -> Verdict {
        let timeout = cluster.ctx.timeout_max() * TIMEOUTS_MAX + cluster.backlog_time(voters);
        ensure(
            cluster.ctx.now.since(self.since) <= timeout,
            "V15",
            voters,
            || {
                let (victim, action) = (self.victim, self.actions.front());
                let states = cluster.nodes.describe(voters);
                format!(
                    "with cold values at n{victim}, the cluster is stuck at {action:?}: {states}"
                )
            },
        )
    }

    /// Runs an action in an idle cluster. Returns whether it is done.
    fn run(
        &self,
        cluster: &mut Cluster<'_>,
        action: Action,
        leader: usize,
    ) -> Result<bool, Violation> {
        let (victim, store) = (self.victim, cluster.nodes.replica(leader).store());
        let kv = |op| call(Some(self.serial), Request::Kv(op));
        match action {
            Action::Put(name) => {
                let key = format!("{PREFIX}{name}");
                cluster.send_probe(
                    kv(make::v3_put(key.as_str().into(), name.into(), 0)),
                    leader,
                );
            }
            Action::DeletePrefix => {
                let keys = KeyRange::of_prefix(PREFIX.as_bytes());
                cluster.send_probe(kv(make::v3_delete(keys)), leader);
            }
            Action::Write(number) => {
                cluster.send_probe(write(make::set(make::path(KEY), value(number))), leader);
            }
            Action::Checkpoint => {
                if cluster.nodes.replica(victim).checkpointed().index < store.applied().index {
                    cluster.step_replica(victim, Input::CheckpointNow)?;
                    return Ok(false);
                }
            }
            Action::Restart => cluster.restart(victim),
            Action::Evict => {
                cluster.change_policy(victim, |policy| {
                    let memory = policy.memory.get_or_insert(MemoryLimit::new(u64::MAX, 0));
                    memory.cache_bytes_max = Some(0);
                    policy.thresholds.detached_keys_min = 1;
                });
                cluster.request_poll(victim)?;
            }
            Action::Resize(bytes) => {
                let known = store.capacity_of(cluster.nodes.replica(victim).raft().id());
                cluster.change_policy(victim, |policy| policy.disk_bytes = Some(bytes));
                cluster.request_poll(victim)?;
                return Ok(known.is_some_and(|it| it.disk_bytes == bytes));
            }
            Action::Lead if leader != victim => {
                if !cluster.nodes.replica(leader).raft().is_handing_over() {
                    cluster.transfer_leadership(leader, victim)?;
                }
                return Ok(false);
            }
            Action::Lead => {}
            Action::Corrupt(number) => cluster.lose_value(victim, &value(number))?,
            Action::AwaitRepair => {
                let (storages, store) = (&cluster.storages, cluster.nodes.replica(victim).store());
                let (_, reads) = storages.oracle.on_disk(|| store.verify_values());
                storages.check_reads(victim, &reads)?;
                return Ok(!reads.has_failed() && !storages[victim].has_lost_values());
            }
            Action::ShortenHistory => {
                let settings = Settings {
                    history_events: 1,
                    history_bytes: VALUE_BYTES as u64,
                    slice_bytes: VALUE_BYTES as u64,
                    ..store.settings().clone()
                };
                cluster.send_probe(write(Operation::Configure(settings)), leader);
            }
            Action::OpenView => cluster.open_slow_view(victim),
            Action::Defragment => cluster.defragment(victim)?,
            Action::ReadView => {
                cluster.storages.check_slow_view(victim)?;
                return Ok(cluster.storages[victim].has_defragmented());
            }
        }
        Ok(true)
    }
}

fn value(number: u8) -> Value {
    Value::new(&[b'a' + number; VALUE_BYTES])
}

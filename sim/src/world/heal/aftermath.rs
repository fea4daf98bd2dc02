//! Scenario: a disk fault at one member is followed by an operator's routine work, in random order:
//! purges, a defragmentation, backups, restarts, a new member, and reads at old revisions.
//!
//! * **V15.** Each of these finishes, and a member that needs a snapshot catches up even if the
//!   leader cannot read its own. A member that has lost its newest history soon has a checkpoint
//!   without that history.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_core::Index;
use quorate_core::replica::Input;
use quorate_core::store::v3::{KeyRange, Op, Range, Request};
use quorate_core::store::{Operation, Settings, Value};

use super::holder::{call, write};
use super::{Choice, Cluster};
use crate::check::{Verdict, Violation, ensure};
use crate::env::clock::Time;
use crate::env::file_system::{self, Failure, FileKind};
use crate::env::network::Direction;
use crate::make;
use crate::marks::Mark;
use crate::rng::Draw;

/// Large enough for a value file in every run.
const VALUE_BYTES: usize = 1_100;

/// The time allowed for one action, in longest election timeouts, on top of catching up.
const TIMEOUTS_MAX: u32 = 60;

#[derive(Clone, Debug)]
pub(super) struct Aftermath {
    victim: usize,
    absent: Option<usize>,
    /// The end of the common log when a member was isolated. A leader appends more to its own.
    isolated_at: Index,
    actions: VecDeque<Action>,
    since: Time,
    serial: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Raises the history limits, so that the newest slice stays open.
    KeepHistory,
    /// Overwrites one key with the value of this number.
    Write(u8),
    Checkpoint,
    /// Flips a bit in the victim's copy of the value of this number.
    Corrupt(u8),
    Fail(FileKind, file_system::Operation),
    Endure,
    EndFailures,
    Stop,
    Restart,
    Isolate(usize),
    /// Waits until the isolated member needs a snapshot from each of the others.
    AwaitTrim,
    Reconnect,
    Lead,
    Purge(i64),
    /// Reads all keys at the victim, this many revisions back.
    Read(i64),
    Defragment,
    Backup,
    Join(usize),
    /// Waits until the victim would start without losing history again.
    AwaitRecovery,
}

impl Aftermath {
    pub(super) fn plan(cluster: &Cluster<'_>, draw: &mut Draw) -> Option<Self> {
        use Action::{Checkpoint, Corrupt, EndFailures, Fail, Purge, Restart, Write};
        let victim = *draw.pick(&cluster.roster.voters());
        let mut scenario = Self::after_fault(cluster, victim, draw)?;
        let has_spare_voter = cluster.roster.voters().len() > 2;
        let mut actions = vec![Action::KeepHistory];
        let needs_snapshot = has_spare_voter && draw.percent(60);
        if needs_snapshot {
            // A purge makes the others discard their logs.
            let lagging = cluster.roster.other_voter(victim, draw);
            actions.extend([
                Action::Isolate(lagging),
                Write(0),
                Purge(0),
                Action::AwaitTrim,
            ]);
        }
        actions.extend([Write(1), Write(2), Write(3), Write(4), Checkpoint]);
        let corrupt = Corrupt(*draw.pick(&[1, 2, 3]));
        match draw.below(6) {
            0 => actions.push(corrupt),
            1 => {
                let kind = *draw.pick(&[FileKind::Log, FileKind::Tables, FileKind::Values]);
                let fail = Fail(kind, file_system::Operation::Sync);
                actions.extend([fail, Write(5), Action::Endure, EndFailures]);
            }
            2..=4 if needs_snapshot => {
                let fail = Fail(FileKind::Tables, file_system::Operation::Read);
                actions.extend([
                    Action::Lead,
                    fail,
                    Action::Reconnect,
                    Action::Read(0),
                    EndFailures,
                ]);
            }
            // The victim finds a purge in its log, before any entry could close its slice.
            2..=4 if has_spare_voter => {
                actions.extend([
                    Action::Stop,
                    corrupt,
                    Purge(draw.below(4).cast_signed()),
                    Restart,
                ]);
            }
            _ => actions.extend([Action::Stop, corrupt, Restart]),
        }
        if needs_snapshot && !actions.contains(&Action::Reconnect) {
            actions.extend([Action::Lead, Action::Reconnect]);
        }
        scenario.actions = actions.into_iter().chain(scenario.actions).collect();
        Some(scenario)
    }

    pub(super) fn after_fault(
        cluster: &Cluster<'_>,
        victim: usize,
        draw: &mut Draw,
    ) -> Option<Self> {
        let roster = &cluster.roster;
        let is_possible = cluster.ctx.options.run.has_v3
            && (roster.voters().iter()).all(|&it| cluster.checks.has_checkpoints(it));
        let mut recent = || draw.below(5).cast_signed();
        let mut actions = vec![
            Action::Purge(recent()),
            Action::Read(recent()),
            Action::Read(recent()),
            Action::Defragment,
            Action::Backup,
            Action::Restart,
            Action::Write(6),
        ];
        let is_unused = |it: usize| {
            let is_known = roster.is_member(it) || roster.has_joined(it) || roster.is_removed(it);
            cluster.ctx.options.has_churn() && cluster.nodes[it].dead && !is_known
        };
        actions.extend(
            (0..cluster.nodes.len())
                .find(|&it| is_unused(it))
                .map(Action::Join),
        );
        draw.shuffle(&mut actions);
        actions.extend([Action::Restart, Action::Read(2), Action::AwaitRecovery]);
        is_possible.then(|| Self {
            victim,
            absent: None,
            isolated_at: Index::default(),
            actions: actions.into(),
            since: cluster.ctx.now,
            serial: 0,
        })
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let mut voters = cluster.roster.voters();
        voters.retain(|&it| Some(it) != self.absent);
        let Some(&action) = self.actions.front() else {
            cluster.mark_if(true, Mark::OperatedAfterFault);
            cluster.finish();
            return Ok(());
        };
        // A checkpoint that keeps failing is retried after up to 32 seconds.
        let timeout = cluster.ctx.timeout_max() * TIMEOUTS_MAX
            + cluster.backlog_time(&voters)
            + Duration::from_secs(32);
        let is_in_time = cluster.ctx.now.since(self.since) <= timeout;
        ensure(is_in_time, "V15", &voters, || {
            let (victim, states) = (self.victim, cluster.nodes.describe(&voters));
            format!("after a fault at n{victim}, the cluster does not get to {action:?}: {states}")
        })?;
        if matches!(action, Action::Join(_)) {
            cluster.run_operator()?;
        }
        let is_settled = cluster.nodes.have_converged(&voters) && !cluster.is_probe_pending();
        let leader = cluster.nodes.leader_of(&voters).filter(|_| is_settled);
        let is_done = match (action, leader) {
            (Action::Corrupt(number), _) => {
                cluster.corrupt_value(self.victim, &value(number))?;
                true
            }
            (Action::Endure, _) => self.endure(cluster)?,
            (Action::EndFailures, _) => {
                cluster.storages[self.victim].files.set_failure(None);
                cluster.abandon(cluster.ctx.probe_client())?;
                cluster.start(self.victim);
                true
            }
            (Action::Restart, _)
                if self.absent == Some(self.victim) && !cluster.is_probe_pending() =>
            {
                self.absent = None;
                cluster.start(self.victim);
                true
            }
            (_, Some((_, leader))) => self.run_settled(cluster, action, leader)?,
            (_, None) => false,
        };
        if is_done {
            self.actions.pop_front();
            (self.since, self.serial) = (cluster.ctx.now, self.serial + 1);
        }
        Ok(())
    }

    fn endure(&self, cluster: &mut Cluster<'_>) -> Result<bool, Violation> {
        if cluster.nodes.is_running(self.victim) {
            cluster.step_replica(self.victim, Input::CheckpointNow)?;
        }
        Ok(cluster.ctx.now.since(self.since) >= cluster.ctx.timeout_max())
    }

    /// Runs an action that needs a leader and an idle cluster. Returns whether it is done.
    fn run_settled(
        &mut self,
        cluster: &mut Cluster<'_>,
        action: Action,
        leader: usize,
    ) -> Result<bool, Violation> {
        let (victim, store) = (self.victim, cluster.nodes.replica(leader).store());
        let revision = |back: i64| (store.v3_revision() - back).max(1);
        let mut draw = cluster.draw(Choice::Aftermath);
        match action {
            Action::KeepHistory => {
                let defaults = Settings::default();
                let settings = Settings {
                    history_age: defaults.history_age,
                    history_bytes: defaults.history_bytes,
                    history_events: defaults.history_events,
                    slice_bytes: defaults.slice_bytes,
                    ..store.settings().clone()
                };
                cluster.send_probe(write(Operation::Configure(settings)), leader);
            }
            Action::Write(number) => {
                let put = make::set(make::path("/_aftermath"), value(number));
                cluster.send_probe(write(put), leader);
            }
            Action::Purge(back) => {
                let purge = call(Some(self.serial), Request::Purge(revision(back)));
                cluster.send_probe(purge, leader);
            }
            Action::Read(back) => {
                let range = Range {
                    revision: revision(back),
                    ..KeyRange::of_prefix(b"/").into()
                };
                cluster.send_probe(call(None, Request::Kv(Op::Range(range))), victim);
            }
            Action::Checkpoint => {
                let saved = cluster.nodes.replica(victim).checkpointed().index;
                if saved < store.applied().index {
                    cluster.step_replica(victim, Input::CheckpointNow)?;
                    return Ok(false);
                }
            }
            Action::Fail(kind, operation) => {
                let failure = Failure {
                    kind,
                    operation,
                    percent: 100,
                };
                cluster.storages[victim].files.set_failure(Some(failure));
            }
            Action::Stop => {
                self.absent = self.absent.or(Some(victim));
                // Beside an isolated member, the victim is needed again at once.
                let downtime = (self.absent != Some(victim)).then(|| cluster.ctx.timeout_max());
                cluster.crash(victim, downtime);
            }
            Action::Restart => cluster.restart(victim),
            Action::Isolate(node_index) => {
                self.absent = Some(node_index);
                self.isolated_at = cluster.nodes.replica(node_index).raft().last().index;
                cluster.network_mut().block(node_index, Direction::Both);
            }
            Action::AwaitTrim => {
                let raft = |it: usize| cluster.nodes.replica(it).raft();
                let mut others = cluster.roster.voters().into_iter();
                let is_trimmed = |it| raft(it).log_start().index > self.isolated_at;
                return Ok(others.all(|it| Some(it) == self.absent || is_trimmed(it)));
            }
            Action::Reconnect => {
                self.absent = None;
                cluster.network_mut().heal();
            }
            Action::Lead if leader != victim => {
                if !cluster.nodes.replica(leader).raft().is_handing_over() {
                    cluster.transfer_leadership(leader, victim)?;
                }
                return Ok(false);
            }
            Action::Defragment => cluster.defragment(victim)?,
            Action::Backup => cluster.back_up(victim, &mut draw)?,
            Action::Join(node_index) => {
                if !cluster.roster.is_member(node_index) {
                    cluster.add_member(node_index, false, &mut draw)?;
                }
                return Ok(cluster.roster.voters().contains(&node_index));
            }
            Action::AwaitRecovery => return Ok(!cluster.storages.would_lose_open_slice(victim)),
            Action::Lead | Action::Corrupt(_) | Action::Endure | Action::EndFailures => {}
        }
        Ok(true)
    }
}

fn value(number: u8) -> Value {
    Value::new(&[b'A' + number; VALUE_BYTES])
}

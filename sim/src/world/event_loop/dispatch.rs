//! Routes each event to its handler.

use quorate_core::replica::Input;

use crate::check::Verdict;
use crate::env::file_system::Fullness;
use crate::faults::kind::Fault;
use crate::trace::event::Event;
use crate::workload::client::AttemptId;
use crate::world::Simulation;
use crate::world::clients::requests::Failure;
use crate::world::cluster::transfers::SnapshotIo;
use crate::world::heal::{Cluster, Heal};
use crate::world::observers::power_cuts;

impl Simulation {
    pub(in crate::world) fn handle(&mut self, event: Event) -> Verdict {
        if let (Some(node), Some(incarnation)) = (event.node_index(), incarnation_of(&event))
            && !self.nodes.is_current_process(node, incarnation)
        {
            return Ok(());
        }
        let id = |client, operation, number| AttemptId {
            client,
            operation,
            number,
        };
        match event {
            Event::Deliver {
                to,
                from,
                kind,
                packet,
                sent,
            } => self.deliver(to, from, kind, &packet, sent),
            Event::Timer { node, number } => self.on_timer(node, number),
            Event::Poll { node, .. } => self.on_poll(node),
            Event::WalDone { node, job, .. } => self.on_wal_done(node, job),
            Event::WalRetry { node, .. } => self.on_wal_retry(node),
            Event::CheckpointDone { node, .. } => self.on_checkpoint_done(node),
            Event::SliceRead { node, slice, .. } => self.on_slice_read(node, slice),
            Event::SnapshotFrame { transfer } => {
                self.step_snapshots(|it| it.on_snapshot_frame(transfer))
            }
            Event::SnapshotStored { node, number, .. } => {
                self.step_snapshots(|it| it.build_snapshot(node, number))
            }
            Event::SnapshotResult {
                node,
                peer,
                last,
                delivered,
                ..
            } => self.on_snapshot_result(node, peer, last, delivered),
            Event::SnapshotReplay { node, snapshot } => {
                self.snapshots().replay_snapshot(node, snapshot)
            }
            Event::Resume { node } => {
                self.nodes.resume(&mut self.ctx, node);
                Ok(())
            }
            Event::Watchdog => self.run_periodic_work(),
            Event::Cancel { node, request, .. } => self.on_cancel(node, request),
            Event::Start { node } => self.start(node),
            Event::RecoveryDone { node, incarnation } => self.on_recovery_done(node, incarnation),
            Event::CrashInRecovery { node, incarnation } => {
                self.on_crash_in_recovery(node, incarnation);
                Ok(())
            }
            // A crash at a time that an earlier fault injection chose.
            Event::Crash { node, incarnation } => {
                if self.crash_unless_healing(node, incarnation) {
                    self.ctx.faults.count(Fault::CRASH_MID_STEP);
                }
                Ok(())
            }
            // The time allowed for a graceful shutdown is over.
            Event::ShutdownTimeout { node, incarnation } => {
                self.crash_unless_healing(node, incarnation);
                Ok(())
            }
            Event::PeerUnreachable { node, peer } => {
                let peer = self.nodes[peer].id;
                self.step_replica(node, Input::Unreachable { peer })
            }
            Event::Inject { fault, count } => self.inject(fault, count),
            Event::KillLeader { count } => self.kill_leader(count),
            // A full disk has space again, unless the heal phase has taken control of the disks.
            Event::DiskFreed { node } => {
                if self.heal.is_none() {
                    self.storages[node].files.set_fullness(Fullness::None);
                }
                Ok(())
            }
            Event::NextOperation { client } => self.start_operation(client),
            Event::Request { attempt } => self.on_request(&attempt),
            Event::Response { attempt, result } => self.on_response(&attempt, &result),
            Event::ConnectionLost {
                client,
                operation,
                attempt: number,
            } => self.on_attempt_failed(id(client, operation, number), Failure::ConnectionLost),
            Event::Timeout {
                client,
                operation,
                attempt: number,
            } => self.on_attempt_failed(id(client, operation, number), Failure::Timeout),
            Event::OpenWatch { client, stream } => self.open_stream(client, stream, None),
            Event::Credit {
                client,
                stream,
                watch,
            } => self.grant_credit(client, stream, watch),
            Event::ProgressRequest {
                client,
                stream,
                watch,
            } => self.request_progress(client, stream, watch),
            // Checks on copies of the disks, which do not affect the run.
            Event::PowerCutCheck { count } => {
                power_cuts::schedule_check(&mut self.ctx, count + 1);
                self.auditor().check_power_cut(count)?;
                self.auditor().check_site_loss(count)?;
                self.auditor().check_forced_recovery(count)
            }
            Event::Heal => self.end_fault_phase(),
            // The run ends without a heal phase.
            Event::Cut => {
                self.finished = true;
                Ok(())
            }
            Event::Tick => self.on_heal_tick(),
        }
    }

    fn run_periodic_work(&mut self) -> Verdict {
        if self.ctx.options.has_churn() && self.heal.is_none() {
            self.run_operator()?;
        }
        for node_index in 0..self.nodes.len() {
            self.storages
                .expire_interrupted(&self.ctx, &self.nodes, node_index);
        }
        if self.heal.is_none() && self.checks.is_enabled() {
            self.inspection().run()?;
        }
        // Also if the checks are off, so that the run has the same events without them.
        self.ctx
            .schedule(self.ctx.timeout_max() / 4, Event::Watchdog);
        Ok(())
    }

    fn crash_unless_healing(&mut self, node_index: usize, incarnation: u64) -> bool {
        let crashes = self.nodes.is_current_process(node_index, incarnation) && self.heal.is_none();
        if crashes {
            self.crash_and_restart(node_index);
        }
        crashes
    }

    fn end_fault_phase(&mut self) -> Verdict {
        self.ctx.fault_phase_ended = Some(self.ctx.now);
        self.ctx.faults.stop();
        self.network.heal();
        self.upgrade_all(self.nodes.versions.last);
        (0..self.nodes.len()).for_each(|node_index| self.end_faults(node_index));
        self.restore_timeouts();
        self.heal = Some(Heal::begin(&mut Cluster::new(self)));
        self.ctx.schedule_now(Event::Tick);
        self.end_sessions()?;
        // The heal phase's deadlines assume production's limits, which a seed may have lowered.
        for node_index in self.nodes.running() {
            let policy = self.policy(node_index);
            self.step_replica(node_index, Input::SetPolicy(policy))?;
        }
        Ok(())
    }

    fn on_heal_tick(&mut self) -> Verdict {
        let verdict = self.step_heal(Heal::on_tick);
        self.ctx.schedule(self.ctx.timeout_max() / 4, Event::Tick);
        verdict.expect("the heal phase has begun")
    }

    pub(in crate::world) fn step_heal<T>(
        &mut self,
        step: impl FnOnce(&mut Heal, &mut Cluster<'_>) -> T,
    ) -> Option<T> {
        let mut heal = self.heal.take()?;
        let result = step(&mut heal, &mut Cluster::new(self));
        self.heal = Some(heal);
        Some(result)
    }

    fn step_snapshots(&mut self, step: impl FnOnce(&mut SnapshotIo<'_>) -> Verdict) -> Verdict {
        let mut snapshots = self.snapshots();
        step(&mut snapshots)?;
        snapshots
            .needs_poll
            .map_or(Ok(()), |it| self.request_poll(it))
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the others outlive it")]
const fn incarnation_of(event: &Event) -> Option<u64> {
    match *event {
        Event::Poll { incarnation, .. }
        | Event::WalDone { incarnation, .. }
        | Event::WalRetry { incarnation, .. }
        | Event::CheckpointDone { incarnation, .. }
        | Event::SliceRead { incarnation, .. }
        | Event::SnapshotStored { incarnation, .. }
        | Event::SnapshotResult { incarnation, .. }
        | Event::Cancel { incarnation, .. } => Some(incarnation),
        _ => None,
    }
}

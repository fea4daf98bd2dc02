//! Routes each event to its handler.

use quorate_core::replica::Input;

use super::Simulation;
use crate::check::Verdict;
use crate::faults::kind::Fault;
use crate::trace::event::Event;
use crate::workload::client::AttemptId;
use crate::world::requests::Failure;

impl Simulation {
    /// Handles one event. [`Event`] explains the released names of its variants and fields.
    pub(super) fn handle(&mut self, event: Event) -> Verdict {
        match event {
            Event::Deliver {
                to,
                from,
                kind,
                packet,
                sent,
            } => self.deliver(to, from, kind, &packet, sent),
            Event::Alarm { seat: node, number } => self.on_timer(node, number),
            Event::Turn {
                seat: node,
                incarnation,
            } => self.on_poll(node, incarnation),
            Event::LogDone {
                seat: node,
                incarnation,
                job,
            } => self.on_wal_done(node, incarnation, job),
            Event::LogRetry {
                seat: node,
                incarnation,
            } => self.on_wal_retry(node, incarnation),
            Event::CheckpointDone {
                seat: node,
                incarnation,
            } => self.on_checkpoint_done(node, incarnation),
            Event::SliceRead {
                seat: node,
                incarnation,
                slice,
            } => self.on_slice_read(node, incarnation, slice),
            Event::Piece { transfer } => self.on_snapshot_frame(transfer),
            Event::SnapshotStored {
                seat: node,
                incarnation,
                number,
            } => self.on_snapshot_stored(node, incarnation, number),
            Event::SnapshotTold {
                seat: node,
                incarnation,
                peer,
                last,
                delivered,
            } => self.on_snapshot_result(node, incarnation, peer, last, delivered),
            Event::SnapshotAgain {
                seat: node,
                parcel: snapshot,
            } => self.replay_snapshot(node, snapshot),
            Event::Switched {
                seat: node,
                incarnation,
            } => self.on_tables_switched(node, incarnation),
            Event::Resume { seat: node } => {
                self.resume(node);
                Ok(())
            }
            Event::Watchdog => self.run_periodic_work(),
            Event::Cancel {
                seat: node,
                incarnation,
                request,
            } => self.on_cancel(node, incarnation, request),
            Event::Start { seat: node } => self.start(node),
            Event::Started {
                seat: node,
                incarnation,
            } => self.on_recovery_done(node, incarnation),
            Event::FailStart {
                seat: node,
                incarnation,
            } => {
                self.on_crash_in_recovery(node, incarnation);
                Ok(())
            }
            Event::Burn {
                seat: node,
                incarnation,
            } => {
                if self.crash_unless_healing(node, incarnation) {
                    self.faults.count(Fault::CRASH_MID_STEP);
                }
                Ok(())
            }
            Event::Stopped {
                seat: node,
                incarnation,
            } => {
                self.crash_unless_healing(node, incarnation);
                Ok(())
            }
            Event::GaveUp { seat: node, peer } => {
                let peer = self.nodes[peer].id;
                self.step_replica(node, Input::Unreachable { peer })
            }
            Event::Strike { fault, count } => self.inject(fault, count),
            Event::KillLeader { count } => self.kill_leader(count),
            Event::Unfull { seat: node } => {
                if self.heal.is_none() {
                    self.nodes[node].disk.borrow_mut().set_full(false);
                }
                Ok(())
            }
            Event::Begin { client } => self.start_operation(client),
            Event::Arrive { letter: attempt } => self.on_request(&attempt),
            Event::Answer {
                letter: attempt,
                result,
            } => self.on_response(&attempt, &result),
            Event::Lose {
                client,
                operation,
                attempt: number,
            } => self.on_attempt_failed(
                AttemptId {
                    client,
                    operation,
                    number,
                },
                Failure::ConnectionLost,
            ),
            Event::Timeout {
                client,
                operation,
                attempt: number,
            } => self.on_attempt_failed(
                AttemptId {
                    client,
                    operation,
                    number,
                },
                Failure::Timeout,
            ),
            Event::Open { client, stream } => self.open_stream(client, stream, None),
            Event::Credit {
                client,
                stream,
                watch,
            } => self.grant_credit(client, stream, watch),
            Event::Mark {
                client,
                stream,
                watch,
            } => self.request_progress(client, stream, watch),
            Event::Fork { count } => self.on_power_cut_check(count),
            Event::Heal => {
                self.fault_phase_ended = Some(self.now);
                self.begin_heal();
                self.end_sessions()?;
                self.restore_policies()
            }
            Event::Cut => {
                self.finished = true;
                Ok(())
            }
            Event::Tick => self.on_heal_tick(),
        }
    }

    fn run_periodic_work(&mut self) -> Verdict {
        if self.options.has_churn() && self.heal.is_none() {
            self.run_operator()?;
        }
        self.request_purge_format()?;
        for node_index in 0..self.nodes.len() {
            self.expire_snapshot(node_index)?;
        }
        self.run_watchdog()
    }

    /// Crashes a process that still runs in the fault phase, and returns whether it did.
    fn crash_unless_healing(&mut self, node_index: usize, incarnation: u64) -> bool {
        let crashes = self.nodes.is_current_process(node_index, incarnation) && self.heal.is_none();
        if crashes {
            self.crash_and_restart(node_index);
        }
        crashes
    }
}

//! Makes syncs of the WAL fail (D11), and checks its files.
//!
//! Most checks here recover only the log, which is cheap enough to do in the middle of many writes.

use quorate_core::wal::{Files as _, Recovered, Wal};
use quorate_core::{LogId, RecoveredState};

use super::{STREAM, Storage};
use crate::check::limits::space;
use crate::check::raft::durability::{Image, check_all_synced, check_unreadable_tail};
use crate::check::{Verdict, Violation, ensure};
use crate::env::file_system::SimFileSystem;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::{Draw, Purpose};
use crate::world::event_loop::context::Context;
use crate::world::event_loop::streams;
use crate::world::member::node::{Node, WalJob};
use crate::world::observers::power_cuts::Auditor;

/// Set in the sequence number of a sync error during recovery, to tell it from those of WAL jobs.
pub(super) const RECOVERY_BIT: u64 = 1 << 45;
/// At full intensity, one WAL job and one recovery in this many get a sync error.
const JOBS_PER_SYNC_ERROR: u64 = 100;
const RECOVERIES_PER_SYNC_ERROR: u64 = 8;

const AUDIT_STREAM: u64 = STREAM | 8 << 32;

impl Storage {
    /// May make one of the next few syncs of the log fail. `count` numbers the job or recovery.
    pub(super) fn arm_sync_error(&self, ctx: &Context, node_index: usize, count: u64) {
        let (fault, stream) = (Fault::SYNC_ERROR, streams::SYNC_ERROR | node_index as u64);
        if !ctx.faults.is_enabled(fault) {
            return;
        }
        let one_in = if count & RECOVERY_BIT == 0 {
            JOBS_PER_SYNC_ERROR
        } else {
            RECOVERIES_PER_SYNC_ERROR
        };
        let mut draw = ctx.draw(Purpose::DiskLatency, stream, count);
        let chance = draw.below(100 * one_in) < ctx.faults.intensity(fault);
        if (ctx.faults).should_inject(fault, Place::Node(node_index), count, chance) {
            (self.files).arm_sync_error(*draw.pick(&[0, 0, 0, 1, 1, 2, 3]));
        }
    }

    /// Whether the armed sync error has occurred. It must be reported, and the log's last change.
    pub(super) fn has_sync_failed(
        &self,
        ctx: &mut Context,
        node_index: usize,
        count: u64,
        is_reported: bool,
    ) -> Result<bool, Violation> {
        let Some(later_changes) = self.files.disarm_sync_error() else {
            return Ok(false);
        };
        ctx.record(Fault::SYNC_ERROR, node_index, count);
        ensure(
            is_reported && later_changes == 0,
            "D11",
            &[node_index],
            || format!("n{node_index} must report a failed sync and not use the disk afterwards"),
        )?;
        Ok(true)
    }
}

impl Auditor<'_> {
    /// Sometimes has the volume copy itself in the middle of `job`. Returns the audit's draw.
    pub(super) fn plan_log_audit(&self, node_index: usize, job: &WalJob) -> Draw {
        let stream = AUDIT_STREAM | node_index as u64;
        let mut draw = self.ctx.draw(Purpose::PowerCutCheck, stream, job.number);
        // A plain job is a write and a sync. Others also change segments, or install a snapshot.
        let (percent, changes) = if job.writes.iter().any(|write| write.install.is_some()) {
            (100, draw.below(24))
        } else if job.replaces || job.trims > 0 || self.ctx.options.power_cut_interval().is_none() {
            (20, 1 + draw.skewed(2))
        } else {
            (2, 1 + draw.skewed(2))
        };
        if self.is_active() && draw.percent(percent) {
            self.storages[node_index].files.copy_after(changes);
        }
        draw
    }

    /// Checks a power cut in the middle of a WAL job (R11). Recovery must find all earlier writes,
    /// and no corruption. If the last of them is also unreadable (D10), it must notice the loss.
    pub(super) fn audit_log(
        &self,
        node_index: usize,
        midway: &SimFileSystem,
        draw: &mut Draw,
    ) -> Verdict {
        let (storage, mut volume) = (&self.storages[node_index], midway.copy());
        volume.end_process(Some(draw));
        let recover = || Wal::salvage(storage.layout_of(&volume).wal(), self.ctx.limits);
        let in_flight = storage.running().unsynced.front().map(|write| write.seq);
        let log = match recover().map(|(_, log)| log) {
            Ok(log) if log.damage.is_none() && in_flight <= Some(log.persisted.next()) => log,
            found => {
                let found = found.map(|log| (log.persisted, log.damage));
                let description =
                    format!("a power cut in {in_flight:?} leaves n{node_index} with {found:?}");
                return Err(Violation::new("R11", &[node_index], description));
            }
        };
        volume.make_log_end_unreadable(draw);
        match recover() {
            // A member that refuses to start is replaced.
            Err(_) => return Ok(()),
            Ok((wal, found)) if wal.doubt().is_none() => {
                return check_unreadable_tail(node_index, &image_of(&found), &image_of(&log));
            }
            Ok(_) => {}
        }
        self.storages
            .start_twice(node_index, volume, draw)
            .map(drop)
    }

    /// Checks that an idle member has synced its log (R10), and keeps no other file beside it (B2).
    pub(in crate::world) fn check_idle_log(&self, node_index: usize) -> Verdict {
        let (storage, process) = (&self.storages[node_index], self.nodes[node_index].running());
        if process.writing.is_none() && process.backlog.is_empty() {
            check_all_synced(node_index, storage.files.find_unsynced_log())?;
        }
        let directory = storage.layout_of(&storage.files.copy()).wal();
        let names = directory.list().unwrap_or_default().into_iter();
        let files = Vec::from_iter(names.map(|it| (directory.len(&it).unwrap_or_default(), it)));
        let spare = self.ctx.limits.spare_segments as u64 * self.ctx.limits.segment_bytes;
        let log = (storage.running().workers.log.disk_bytes(), spare);
        space::check_files(node_index, &files, log)
    }
}

/// Checks that recovery finds entries missing only from a log that a fault has corrupted (R11).
pub(in crate::world) fn check_repair_is_due(
    node_index: usize,
    node: &Node,
    state: &RecoveredState,
) -> Verdict {
    ensure(
        state.held.is_none() || node.impaired,
        "R11",
        &[node_index],
        || {
            format!(
                "n{node_index} finds its intact log corrupt through {:?}",
                state.held
            )
        },
    )
}

fn image_of(log: &Recovered) -> Image {
    Image::recovered(log.hard_state, LogId::ZERO, log.start, &log.entries).needing_repair(log.held)
}

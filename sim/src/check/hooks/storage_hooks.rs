//! The hooks that run the checkers on WAL writes, checkpoints and snapshots.

use quorate_core::store::{Changes, Store};
use quorate_core::{Index, LogId, Write};

use crate::check::consistency::state::{States, StoreSummary};
use crate::check::limits::maintenance;
use crate::check::limits::space::{self, WalUsage};
use crate::check::raft::durability::{Image, check_power_loss};
use crate::check::{Checks, Verdict, ensure};
use crate::env::tables::Rows;
use crate::marks::Mark;

impl Checks {
    /// Records the size of the WAL that recovery found at `node_index`.
    pub(crate) fn on_wal_recovered(&mut self, node_index: usize, bytes: u64) {
        let machine = &mut self.machines[node_index];
        machine.wal_usage =
            WalUsage::recovered(machine.highest_written, bytes, machine.largest_write);
        machine.pending_trims.clear();
    }

    /// R14: a WAL write that `node_index` submits truncates the log only for a conflict.
    pub(crate) fn on_write_submitted(&mut self, node_index: usize, write: &Write) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let submitted = &mut self.records[node_index].submitted_image;
        if let Some(first) = write.entries.first() {
            let existing_term = submitted.term_at(first.id.index);
            self.logs
                .check_overwrite(node_index, first.id, existing_term)?;
        }
        submitted.on_synced(write);
        self.records[node_index].maintenance.on_write_submitted();
        self.records[node_index].is_installing |= write.install.is_some();
        if self.keeps_counters {
            let machine = &mut self.machines[node_index];
            machine.largest_write = space::write_bytes_max(write).max(machine.largest_write);
            let last = write.entries.last().map(|last| last.id.index);
            machine.highest_written = machine.highest_written.max(last.unwrap_or_default());
        }
        Ok(())
    }

    /// Records that `writes` became durable at `node_index`.
    pub(crate) fn on_writes_durable(&mut self, node_index: usize, writes: &[Write]) {
        for write in writes {
            self.durability.image_mut(node_index).on_synced(write);
            self.records[node_index].maintenance.on_write_durable(write);
            self.records[node_index].is_installing &= write.install.is_none();
            let machine = &mut self.machines[node_index];
            if self.keeps_counters {
                machine.wal_usage.on_write(write);
            }
        }
    }

    /// Records a request by `node_index` to trim its WAL below `below`.
    pub(crate) fn on_trim_requested(&mut self, node_index: usize, below: Index) {
        self.machines[node_index].pending_trims.push(below);
    }

    /// Records that the WAL handled the oldest `count` trim requests. A full disk may have
    /// prevented the trimming.
    pub(crate) fn on_trimmed(&mut self, node_index: usize, count: usize, is_full: bool) {
        let machine = &mut self.machines[node_index];
        let count = count.min(machine.pending_trims.len());
        for below in machine.pending_trims.drain(..count) {
            machine.wal_usage.on_trim(below, is_full);
        }
    }

    /// B2: a WAL of `bytes` on disk, in segments of `segment` bytes, is within its size bound.
    pub(crate) fn check_wal_size(&self, node_index: usize, bytes: u64, segment: u64) -> Verdict {
        // A log that has been moved away is trimmed only once it is back.
        if !self.enabled || self.records[node_index].has_lost_directory {
            return Ok(());
        }
        self.machines[node_index]
            .wal_usage
            .check_size(node_index, bytes, segment)
    }

    /// A checkpoint describes its slices correctly (W6), and does not start while a snapshot is
    /// being installed (E4).
    pub(crate) fn on_checkpoint_start(&mut self, node_index: usize, changes: &Changes) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let record = &mut self.records[node_index];
        record.maintenance.on_checkpoint_start();
        ensure(!record.is_installing, "E4", &[node_index], || {
            format!("n{node_index} takes a checkpoint while installing a snapshot")
        })?;
        for event in changes.closed.iter().flat_map(|it| it.events.iter()) {
            let last = self.sliced_keys.entry(event.key()).or_default();
            *last = event.id().revision.max(*last);
        }
        let mut closed = changes.closed.iter();
        closed.try_for_each(|closed| maintenance::check_closed_slice(node_index, closed))
    }

    /// Records that a snapshot is installed in place of a checkpoint.
    pub(crate) fn on_switch_start(&mut self, node_index: usize) {
        self.records[node_index].maintenance.on_checkpoint_start();
    }

    /// Records that a received snapshot durably replaced the tables, before the WAL records it.
    pub(crate) fn on_snapshot_installed(&mut self, node_index: usize, last: LogId) {
        self.durability
            .image_mut(node_index)
            .on_snapshot_installed(last);
    }

    /// A received snapshot, once verified and loaded, matches the ledger (R15) and its rows (E2).
    pub(crate) fn on_snapshot_received(
        &mut self,
        node_index: usize,
        store: &Store,
        rows: &Rows,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        self.states
            .check_snapshot(node_index, StoreSummary::of(store), &self.ledger)?;
        States::check_round_trip(node_index, store, rows)
    }

    pub(crate) fn check_stored(&mut self, node_index: usize, store: &Store) -> Verdict {
        if store.applied() == LogId::ZERO {
            return Ok(());
        }
        (self.states).check_snapshot(node_index, StoreSummary::of(store), &self.ledger)
    }

    pub(crate) fn on_open_slice_lost(&mut self, node_index: usize, store: &Store) -> Verdict {
        self.model.marks.add(Mark::OpenSliceLost);
        self.machines[node_index].lost.observe(store);
        self.check_image(node_index, store)
    }

    pub(crate) fn on_values_lost(&mut self, node_index: usize, is_lost: bool, store: &Store) {
        let lost = &mut self.machines[node_index].lost;
        lost.lacks_values = is_lost;
        lost.observe(store);
    }

    /// Whether checkpoints work at `node_index`: false while it waits to retry one that failed.
    pub(crate) fn has_checkpoints(&self, node_index: usize) -> bool {
        !self.records[node_index].maintenance.is_failing()
    }

    /// R11: the images recovered after a simulated power cut cannot lose an acknowledged write.
    pub(crate) fn check_power_loss(&self, recovered: &[Image]) -> Verdict {
        let acknowledged = self.ledger.get(self.witness.acknowledged());
        let is_electable = |image: &Image, voters: &[usize]| {
            let term_at = |index| image.term_at(index);
            let (_, configuration) = self.configuration_of(image.start.index, &term_at);
            self.is_quorum(configuration, voters)
        };
        check_power_loss(recovered, acknowledged.map(|entry| entry.id), is_electable)
    }
}

//! Runs the checkers on WAL writes, checkpoints and snapshots.

use std::collections::BTreeSet;

use quorate_core::store::{Changes, SliceId, Store};
use quorate_core::{Index, LogId, Write};

use super::durability::{Image, survives_with};
use super::space::{self, Written};
use super::state::{Shown, States};
use super::{Checks, Verdict, ensure, maintenance};
use crate::env::clock::Time;
use crate::env::tables::Rows;

impl Checks {
    /// Records the size of the WAL that recovery found at `node_index`.
    pub fn log_found(&mut self, node_index: usize, bytes: u64) {
        let machine = &mut self.machines[node_index];
        machine.written = Written::found(machine.highest, bytes, machine.longest);
        machine.trims.clear();
    }

    /// Checks a WAL write that `node_index` submits to its disk.
    ///
    /// # Errors
    /// Fails with R14 if it truncates the log without a conflict.
    pub fn persists(&mut self, node_index: usize, write: &Write) -> Verdict {
        if !self.on {
            return Ok(());
        }
        let handed = &mut self.records[node_index].handed;
        if let Some(first) = write.entries.first() {
            let there = handed.term_at(first.id.index);
            self.logs.overwrites(node_index, first.id, there)?;
        }
        handed.written(write);
        self.records[node_index].upkeep.writes();
        self.records[node_index].switching |= write.install.is_some();
        if self.counts {
            let machine = &mut self.machines[node_index];
            machine.longest = space::weight(write).max(machine.longest);
            let last = write.entries.last().map(|last| last.id.index);
            machine.highest = machine.highest.max(last.unwrap_or_default());
        }
        Ok(())
    }

    /// Records that `writes` became durable at `node_index`.
    pub fn durable(&mut self, node_index: usize, writes: &[Write]) {
        for write in writes {
            self.durability.image_mut(node_index).written(write);
            self.records[node_index].upkeep.written(write);
            self.records[node_index].switching &= write.install.is_none();
            let machine = &mut self.machines[node_index];
            if self.counts {
                machine.written.adds(write);
            }
        }
    }

    /// Records a request by `node_index` to trim its WAL below `below`.
    pub fn trims(&mut self, node_index: usize, below: Index) {
        self.machines[node_index].trims.push(below);
    }

    /// Records that the WAL handled the oldest `trims` trim requests. A full disk may have
    /// prevented the trimming.
    pub fn trimmed(&mut self, node_index: usize, trims: usize, is_full: bool) {
        let machine = &mut self.machines[node_index];
        let trims = trims.min(machine.trims.len());
        for below in machine.trims.drain(..trims) {
            machine.written.trims(below, is_full);
        }
    }

    /// Checks a WAL that takes `bytes` on disk, in segments of `segment` bytes.
    ///
    /// # Errors
    /// Fails with B2 if it retains too much.
    pub fn log_holds(&self, node_index: usize, bytes: u64, segment: u64) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.machines[node_index]
            .written
            .holds(node_index, bytes, segment)
    }

    /// Checks the `files` of an idle node. `log` holds the WAL's size and its allowance for
    /// recycled segments, and `listed` the history slices that are still referenced.
    ///
    /// # Errors
    /// Fails with B3 if disk use exceeds its bound.
    pub fn on_disk(
        &self,
        node_index: usize,
        files: &[(u64, String)],
        log: (u64, u64),
        listed: &BTreeSet<SliceId>,
    ) -> Verdict {
        if !self.on {
            return Ok(());
        }
        space::disk(node_index, files, log, listed)
    }

    /// Checks a checkpoint that `node_index` starts.
    ///
    /// # Errors
    /// Fails with B3 or W6 if it breaks the rules for checkpoints or history slices, and with E4 if
    /// a snapshot is being installed.
    pub fn saves(&mut self, now: Time, node_index: usize, changes: &Changes) -> Verdict {
        if !self.on {
            return Ok(());
        }
        let state = &mut self.records[node_index];
        state.upkeep.saves(node_index, now, &self.config)?;
        ensure(!state.switching, "E4", &[node_index], || {
            format!("n{node_index} takes a checkpoint while installing a snapshot")
        })?;
        let mut closed = changes.closed.iter();
        closed.try_for_each(|closed| maintenance::closes(node_index, closed))
    }

    /// Records that a received snapshot durably replaced the tables, before the WAL records it.
    pub fn switched(&mut self, node_index: usize, last: LogId) {
        self.durability.image_mut(node_index).switched(last);
    }

    /// Checks a snapshot that was received, verified and loaded.
    ///
    /// # Errors
    /// Fails with R15 if it does not match the ledger, and with E2 if it does not match its rows.
    pub fn received(&mut self, node_index: usize, store: &Store, rows: &Rows) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.states
            .receives(node_index, Shown::of(store), &self.ledger)?;
        States::restored(node_index, store, rows)
    }

    /// Checks the images recovered from copies of all disks after a simulated power cut.
    ///
    /// # Errors
    /// Fails with R11 if an acknowledged write could be lost.
    pub fn forked(&self, recovered: &[Image]) -> Verdict {
        let acknowledged = self.ledger.get(self.witness.acknowledged());
        let elects = |image: &Image, voters: &[usize]| {
            let term_at = |index| image.term_at(index);
            self.is_quorum(self.configuration_of(image.start.index, &term_at).1, voters)
        };
        survives_with(recovered, acknowledged.map(|entry| entry.id), elects)
    }
}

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
    /// Its log has so many bytes on disk.
    pub fn log_found(&mut self, seat: usize, bytes: u64) {
        let machine = &mut self.machines[seat];
        machine.written = Written::found(machine.highest, bytes, machine.longest);
        machine.trims.clear();
    }

    /// A node hands this to its disk.
    ///
    /// # Errors
    /// R14.
    pub fn persists(&mut self, seat: usize, write: &Write) -> Verdict {
        if !self.on {
            return Ok(());
        }
        let handed = &mut self.seats[seat].handed;
        if let Some(first) = write.entries.first() {
            let there = handed.term_at(first.id.index);
            self.logs.overwrites(seat, first.id, there)?;
        }
        handed.written(write);
        self.seats[seat].upkeep.writes();
        self.seats[seat].switching |= write.install.is_some();
        if self.counts {
            let machine = &mut self.machines[seat];
            machine.longest = space::weight(write).max(machine.longest);
            let last = write.entries.last().map(|last| last.id.index);
            machine.highest = machine.highest.max(last.unwrap_or_default());
        }
        Ok(())
    }

    /// These are durable on the disk of a node.
    pub fn durable(&mut self, seat: usize, writes: &[Write]) {
        for write in writes {
            self.durability.image_mut(seat).written(write);
            self.seats[seat].upkeep.written(write);
            self.seats[seat].switching &= write.install.is_none();
            let machine = &mut self.machines[seat];
            if self.counts {
                machine.written.adds(write);
            }
        }
    }

    /// A node tells its log what it needs no longer.
    pub fn trims(&mut self, seat: usize, below: Index) {
        self.machines[seat].trims.push(below);
    }

    /// The log was told `trims` times what to give up, and kept from it where the disk `is_full`.
    pub fn trimmed(&mut self, seat: usize, trims: usize, is_full: bool) {
        let machine = &mut self.machines[seat];
        let trims = trims.min(machine.trims.len());
        for below in machine.trims.drain(..trims) {
            machine.written.trims(below, is_full);
        }
    }

    /// The log has so many bytes on disk, in segments of `segment` bytes.
    ///
    /// # Errors
    /// B2.
    pub fn log_holds(&self, seat: usize, bytes: u64, segment: u64) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.machines[seat].written.holds(seat, bytes, segment)
    }

    /// At rest: the files of a node, its `log` and what that may keep to be used again, and the
    /// slices that something lists.
    ///
    /// # Errors
    /// B3.
    pub fn on_disk(
        &self,
        seat: usize,
        files: &[(u64, String)],
        log: (u64, u64),
        listed: &BTreeSet<SliceId>,
    ) -> Verdict {
        if !self.on {
            return Ok(());
        }
        space::disk(seat, files, log, listed)
    }

    /// A node hands out a checkpoint.
    ///
    /// # Errors
    /// B3, E4, W6.
    pub fn saves(&mut self, now: Time, seat: usize, changes: &Changes) -> Verdict {
        if !self.on {
            return Ok(());
        }
        let state = &mut self.seats[seat];
        state.upkeep.saves(seat, now, &self.config)?;
        ensure(!state.switching, "E4", &[seat], || {
            format!("n{seat} takes a checkpoint while installing a snapshot")
        })?;
        let mut closed = changes.closed.iter();
        closed.try_for_each(|closed| maintenance::closes(seat, closed))
    }

    /// A received snapshot is the tables of a node, durably; its log does not know yet.
    pub fn switched(&mut self, seat: usize, last: LogId) {
        self.durability.image_mut(seat).switched(last);
    }

    /// A snapshot was received, found whole, and loaded.
    ///
    /// # Errors
    /// R15, E2.
    pub fn received(&mut self, seat: usize, store: &Store, rows: &Rows) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.states.receives(seat, Shown::of(store), &self.ledger)?;
        States::restored(seat, store, rows)
    }

    /// Nodes were recovered from forks of all disks.
    ///
    /// # Errors
    /// R11.
    pub fn forked(&self, recovered: &[Image]) -> Verdict {
        let acknowledged = self.ledger.get(self.witness.acknowledged());
        let elects = |image: &Image, voters: &[usize]| {
            let term_at = |index| image.term_at(index);
            self.is_quorum(self.configuration_of(image.start.index, &term_at).1, voters)
        };
        survives_with(recovered, acknowledged.map(|entry| entry.id), elects)
    }
}

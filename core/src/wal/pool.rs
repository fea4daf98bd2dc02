//! Manages the log's segment files: live ones that hold the log, ready ones that are preallocated,
//! and spare ones that are kept for recycling.
//!
//! The generation is part of each record's checksum, so the old records in a recycled file do not
//! verify under its new name. For a purge, files are deleted instead of recycled.

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use core::mem;

use super::disk::Disk;
use super::error::WalError;
use super::files::Files;
use super::list::List;
use super::metadata_file;
use super::record::Position;
use super::segment::{Cut, Listed, Live, first_generation, generation_of, segment_name};
use super::writer::WalLimits;
use crate::ids::{Index, LogId};

/// The in-memory copy of the segment list, plus unlisted files kept for recycling.
///
/// Invariants:
/// - Every segment that has been written to is in the list on disk.
/// - Generations increase from the first live segment to the last ready one.
/// - `generation` is above that of every existing file.
#[derive(Debug)]
pub(super) struct Pool {
    limits: WalLimits,
    /// The segments that hold the log, with the active one last. Never empty once the log exists.
    live: VecDeque<Live>,
    /// Listed segments that follow the live ones and have not been written to yet.
    ready: VecDeque<Listed>,
    spare: Vec<String>,
    /// The generation of the next segment.
    generation: u64,
    /// The segments below this generation may hold purged entries, and are never recycled.
    delete_below: u64,
    pub(super) repair_target: Option<Index>,
}

impl Pool {
    pub(super) fn new(
        limits: WalLimits,
        live: Vec<Live>,
        ready: Vec<Listed>,
        repair_target: Option<Index>,
        files: &[String],
    ) -> Self {
        let mut pool = Self {
            limits,
            live: live.into(),
            ready: ready.into(),
            spare: Vec::new(),
            generation: 1,
            delete_below: 0,
            repair_target,
        };
        // Exceed the generation of every existing file, so that stale records never verify.
        let found = files.iter().filter_map(|name| generation_of(name));
        let listed = pool.listed().map(|listed| listed.generation);
        if let Some(highest) = found.chain(listed).max() {
            pool.generation = highest + 1;
        }
        pool
    }

    /// Chooses the first generation of a new log. It derives from the random `secret`, so that a
    /// client cannot compute checksums and store a value that looks like a record.
    pub(super) fn begin(&mut self, secret: u64) {
        self.generation = self.generation.max(first_generation(secret));
    }

    pub(super) fn tail(&self) -> Listed {
        self.live.back().expect("a log has a segment").listed
    }

    /// The position before the first write of the active segment.
    pub(super) fn tail_start(&self) -> Position {
        self.live.back().expect("a log has a segment").start
    }

    /// Gives up the ready segments, as [`abandon_after`](Self::abandon_after) requires.
    pub(super) fn forget_ready(&mut self) {
        self.ready.clear();
    }

    pub(super) fn record_entry(&mut self, index: Index) {
        let live = self.live.back_mut().expect("a log has a segment");
        live.last = live.last.max(index);
    }

    pub(super) fn listed(&self) -> impl Iterator<Item = &Listed> {
        self.live().chain(&self.ready)
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &Listed> {
        self.live.iter().map(|live| &live.listed)
    }

    pub(super) fn enter_next(&mut self, start: Position) {
        let listed = self.ready.pop_front().expect("a segment is preallocated");
        self.live.push_back(Live {
            listed,
            start,
            last: Index::ZERO,
        });
    }

    pub(super) fn prepare<F: Files>(&mut self, disk: &mut Disk<F>) -> Result<(), WalError> {
        while self.ready.len() < self.limits.ready_segments {
            self.add(disk, self.limits.segment_bytes)?;
        }
        Ok(())
    }

    /// The size of the file that [`prepare`](Self::prepare) would allocate, if any.
    pub(super) fn next_allocation(&self) -> Option<u64> {
        let is_short = self.ready.len() < self.limits.ready_segments && self.spare.is_empty();
        is_short.then_some(self.limits.segment_bytes)
    }

    /// Ensures that the next ready segment has at least `bytes`. 0 asks for the standard size.
    pub(super) fn prepare_one<F: Files>(
        &mut self,
        disk: &mut Disk<F>,
        bytes: u64,
    ) -> Result<(), WalError> {
        let bytes = bytes.max(self.limits.segment_bytes);
        if self.ready.front().is_some_and(|next| next.bytes >= bytes) {
            return Ok(());
        }
        // Segments are used in list order, so the larger one must replace the ready ones.
        self.replace_ready(disk, bytes)
    }

    fn replace_ready<F: Files>(&mut self, disk: &mut Disk<F>, bytes: u64) -> Result<(), WalError> {
        let old = mem::take(&mut self.ready);
        if let Err(error) = self.add(disk, bytes) {
            self.ready = old;
            return Err(error);
        }
        self.retire(disk, old)
    }

    /// Unlists the leading segments whose entries are all below `below`, except the active one.
    pub(super) fn trim<F: Files>(
        &mut self,
        disk: &mut Disk<F>,
        below: Index,
    ) -> Result<(), WalError> {
        let old = self.live.iter().take_while(|live| live.last < below);
        // Keep the last segment: it alone records the current term, vote and end of the log.
        let old = old.count().min(self.live.len() - 1);
        self.unlist(disk, old)
    }

    /// For a purge, marks all existing files for deletion instead of recycling, and replaces the
    /// ready ones with a new file.
    pub(super) fn mark_for_deletion<F: Files>(
        &mut self,
        disk: &mut Disk<F>,
    ) -> Result<(), WalError> {
        self.delete_below = self.generation;
        self.remove_unlisted(disk)?;
        self.replace_ready(disk, self.limits.segment_bytes)
    }

    /// Unlists and deletes the segments marked for deletion, which must not include the active one.
    pub(super) fn remove_marked<F: Files>(&mut self, disk: &mut Disk<F>) -> Result<(), WalError> {
        let is_marked = |live: &&Live| live.listed.generation < self.delete_below;
        let old = self.live.iter().take_while(is_marked).count();
        assert!(old < self.live.len(), "the active segment is condemned");
        self.unlist(disk, old)?;
        disk.sync_dir()
    }

    fn unlist<F: Files>(&mut self, disk: &mut Disk<F>, old: usize) -> Result<(), WalError> {
        if old == 0 {
            return Ok(());
        }
        let kept = self.live.split_off(old);
        let dropped = mem::replace(&mut self.live, kept);
        if let Err(error) = self.store(disk) {
            let kept = mem::replace(&mut self.live, dropped);
            self.live.extend(kept);
            return Err(error);
        }
        self.retire(disk, dropped.into_iter().map(|live| live.listed))
    }

    /// Unlists all live segments and continues in the next one, with the log positioned at `start`.
    pub(super) fn restart<F: Files>(
        &mut self,
        disk: &mut Disk<F>,
        start: Position,
    ) -> Result<(), WalError> {
        self.prepare_one(disk, 0)?;
        let dropped = mem::take(&mut self.live);
        let repair_target = self.repair_target;
        self.clear_repair_target_if_reached(start.last);
        self.enter_next(start);
        if let Err(error) = self.store(disk) {
            // Undo the changes in memory, so that the call can be repeated.
            let entered = mem::replace(&mut self.live, dropped);
            self.ready.push_front(entered[0].listed);
            self.repair_target = repair_target;
            return Err(error);
        }
        self.retire(disk, dropped.into_iter().map(|live| live.listed))
    }

    /// Records the truncation point `cut`, which abandons the rest of the active segment, and
    /// continues in a new segment.
    pub(super) fn abandon_after<F: Files>(
        &mut self,
        disk: &mut Disk<F>,
        cut: Cut,
    ) -> Result<(), WalError> {
        assert!(
            self.ready.is_empty(),
            "preallocated segments remain after corruption"
        );
        let tail = self.live.back_mut().expect("a log has a segment");
        let uncut = tail.listed.cut.replace(cut);
        if let Err(error) = self.add(disk, self.limits.segment_bytes) {
            let tail = self.live.back_mut().expect("a log has a segment");
            tail.listed.cut = uncut;
            return Err(error);
        }
        self.enter_next(cut.then);
        Ok(())
    }

    pub(super) fn clear_repair_target_if_reached(&mut self, last: LogId) {
        self.repair_target = self.repair_target.filter(|&target| last.index < target);
    }

    pub(super) fn store<F: Files>(&mut self, disk: &mut Disk<F>) -> Result<(), WalError> {
        let list = List {
            start: self
                .live
                .front()
                .map_or_else(Position::default, |live| live.start),
            segments: self.listed().copied().collect(),
            held: self.repair_target,
        };
        let mut stored = list.store(&mut disk.files);
        if stored == Err(WalError::Full)
            && let Some(spare) = self.spare.pop()
        {
            // Free a spare file, so that a full disk does not prevent trimming the log.
            disk.remove(&spare)?;
            stored = list.store(&mut disk.files);
        }
        disk.record_failure(stored)
    }

    /// Removes unlisted segments and leftover temporary files. Spare files of an earlier process
    /// are not recycled, because they may have bad sectors that this process has not seen.
    pub(super) fn remove_unlisted<F: Files>(&mut self, disk: &mut Disk<F>) -> Result<(), WalError> {
        // A spare file that was deleted is not among the names, but may still be open.
        for name in mem::take(&mut self.spare) {
            disk.remove(&name)?;
        }
        let names = disk.files.list().map_err(|error| WalError::of("", error));
        let known: Vec<u64> = self.listed().map(|listed| listed.generation).collect();
        for name in disk.record_failure(names)? {
            let unlisted = generation_of(&name).is_some_and(|g| !known.contains(&g));
            if unlisted || metadata_file::is_leftover(&name) {
                disk.remove(&name)?;
            }
        }
        Ok(())
    }

    fn add<F: Files>(&mut self, disk: &mut Disk<F>, bytes: u64) -> Result<(), WalError> {
        let name = segment_name(self.generation);
        // Spare files have the standard size, so only such a segment can take one.
        let spare = self.spare.pop_if(|_| bytes == self.limits.segment_bytes);
        match spare {
            Some(spare) if disk.files.len(&spare) == Ok(bytes) => disk
                .rename(&spare, &name)
                .inspect_err(|_| self.spare.push(spare))?,
            Some(corrupt) => disk
                .remove(&corrupt)
                .and_then(|()| disk.allocate(&name, bytes))?,
            None => disk.allocate(&name, bytes)?,
        }
        self.ready.push_back(Listed {
            generation: self.generation,
            bytes,
            cut: None,
        });
        self.generation += 1;
        disk.sync(&name)?;
        disk.sync_dir()?;
        if let Err(error) = self.store(disk) {
            self.ready.pop_back();
            // Only `Full` proves that the list on disk is unchanged. After any other error it may
            // already name the segment, so the file must stay.
            if error == WalError::Full {
                self.retire_file(disk, name)?;
            }
            return Err(error);
        }
        Ok(())
    }

    fn retire<F: Files>(
        &mut self,
        disk: &mut Disk<F>,
        listed: impl IntoIterator<Item = Listed>,
    ) -> Result<(), WalError> {
        for listed in listed {
            let name = segment_name(listed.generation);
            if listed.cut.is_some() {
                // Never recycle a corrupt segment. If the log later ended just before an unreadable
                // sector, recovery could not tell whether records were lost there.
                disk.remove(&name)?;
            } else if listed.generation < self.delete_below {
                disk.remove(&name)?;
            } else {
                self.retire_file(disk, name)?;
            }
        }
        Ok(())
    }

    fn retire_file<F: Files>(&mut self, disk: &mut Disk<F>, name: String) -> Result<(), WalError> {
        let is_intact = disk.files.len(&name) == Ok(self.limits.segment_bytes);
        if is_intact && self.spare.len() < self.limits.spare_segments {
            self.spare.push(name);
            Ok(())
        } else {
            disk.remove(&name)
        }
    }
}

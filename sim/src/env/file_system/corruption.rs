//! Corrupts the durable WAL records of a stopped node (D6 to D10).
//!
//! A record is one write to a file of the log. Without a seal, a corrupt last record looks like an
//! interrupted write. Writes are numbered across all files, so a seal covers the lower numbers.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::file::{FileData, sectors};
use super::tree::{Inode, Tree};
use crate::env::disk::{SECTOR, Sector, is_segment};
use crate::faults::kind::Fault;
use crate::rng::Draw;

const SEALS: &str = "wal.seals";

const RECENT_RECORDS: usize = 6;

#[derive(Clone, Debug)]
pub(super) struct Record {
    number: u64,
    inode: Inode,
    range: Range<usize>,
    /// What the device held there before.
    before: Arc<[u8]>,
}

/// What guides the choice of a record. Records are named by their numbers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Targets {
    writes: u64,
    /// The last record that overwrote earlier entries, and whether it has been corrupted.
    overwrite: Option<u64>,
    is_overwrite_corrupted: bool,
    /// The last record of the log at the time when it was corrupted.
    corrupted_last: Option<u64>,
}

impl FileData {
    /// Forgets the records that end after `offset`. The log is written in order, so a write in
    /// front of a record, or the recycling of its segment, takes it out of the log.
    pub(in crate::env) fn forget_records_after(&mut self, offset: usize) {
        let kept = self.records.partition_point(|it| it.range.end <= offset);
        if kept < self.records.len() {
            Arc::make_mut(&mut self.records).truncate(kept);
            self.durable_records = self.durable_records.min(kept);
        }
    }
}

impl Tree {
    /// Writes to a file of the log, and remembers the record. Zeros only erase records.
    pub(in crate::env) fn write_record(&mut self, inode: Inode, offset: usize, bytes: &[u8]) {
        self.targets.writes += 1;
        let (number, range) = (self.targets.writes, offset..offset + bytes.len());
        let file = self.file(inode);
        file.write(offset, bytes);
        // Recovery writes the last record again, which leaves it durable.
        let is_tracked = file.records.last().is_some_and(|it| it.range.end > offset);
        if is_tracked && file.durable.get(range.clone()) == Some(bytes) {
            return;
        }
        file.forget_records_after(offset);
        if bytes.iter().any(|&byte| byte != 0) {
            let before = file.durable.get(range.clone());
            Arc::make_mut(&mut file.records).push(Record {
                number,
                inode,
                range,
                before: before.map_or_else(|| vec![0; bytes.len()].into(), Arc::from),
            });
        }
    }

    /// Applies `fault` to a durable record of the log in `directory`, and returns whether there was
    /// a suitable one. An unsealed last record is spared, because its loss would be undetectable.
    /// With a probability of `overwrite_percent`, the target is the last overwrite of entries.
    pub(in crate::env) fn corrupt_log(
        &mut self,
        directory: &Path,
        fault: Fault,
        overwrite_percent: u64,
        draw: &mut Draw,
    ) -> bool {
        let mut records = self.records(directory, is_segment);
        let Some(last) = records.pop() else {
            return false;
        };
        let last_number = last.number;
        if fault == Fault::READ_ERROR {
            // Recovering from an unreadable sector needs an intact last record.
            return self.targets.corrupted_last != Some(last_number)
                && self.make_earlier_sector_unreadable(&records, &last, draw);
        }
        // Recovery from an unreadable sector needs the last record, since a seal does not show
        // whether more followed.
        let is_readable = |record: &Record| self.files[&record.inode].unreadable.is_empty();
        let seal = self.records(directory, |name| name == SEALS).pop();
        if seal.is_some_and(|seal| seal.number > last_number)
            && records.iter().chain([&last]).all(is_readable)
        {
            records.push(last);
        }
        if records.is_empty() {
            return false;
        }
        let is_overwrite = |record: &Record| Some(record.number) == self.targets.overwrite;
        let first = match records.iter().position(is_overwrite) {
            Some(overwrite) if overwrite_percent > 0 && draw.percent(overwrite_percent) => {
                // Hit that record or the one before it, which still holds the old entries.
                let is_before = self.targets.is_overwrite_corrupted || draw.percent(50);
                self.targets.is_overwrite_corrupted |= !is_before;
                overwrite.saturating_sub(usize::from(is_before))
            }
            Some(_) | None => pick_record(&records, draw),
        };
        let count = if fault == Fault::ZEROED_RECORDS {
            1 + draw.index(3)
        } else {
            1
        };
        let hit = &records[first..records.len().min(first + count)];
        if hit.iter().any(|record| record.number == last_number) {
            self.targets.corrupted_last = Some(last_number);
        }
        let misdirected = &records[pick_record(&records, draw)];
        self.corrupt_records(fault, hit, misdirected, draw);
        true
    }

    /// Changes the bytes of the records `hit`. A misdirected write (D8) copies `misdirected`.
    fn corrupt_records(
        &mut self,
        fault: Fault,
        hit: &[Record],
        misdirected: &Record,
        draw: &mut Draw,
    ) {
        // The bytes for a misdirected write. If they equal the target's, it is zeroed instead.
        let source = self.files[&misdirected.inode].durable[misdirected.range.clone()].to_vec();
        let (first, file) = (&hit[0], self.file(hit[0].inode));
        let mut contents = file.durable.to_vec();
        for record in hit[1..].iter().filter(|it| it.inode == first.inode) {
            contents[record.range.clone()].fill(0);
        }
        let bytes = &mut contents[first.range.clone()];
        let length = source.len().min(bytes.len());
        if fault == Fault::BIT_ROT {
            bytes[draw.index(bytes.len())] ^= 1 << draw.below(8);
        } else if fault == Fault::MISDIRECTED_WRITE && bytes[..length] != source[..length] {
            bytes[..length].copy_from_slice(&source[..length]);
        } else if fault == Fault::LOST_WRITE {
            bytes.copy_from_slice(&first.before);
        } else {
            bytes.fill(0);
        }
        file.replace(Arc::new(contents));
    }

    pub(in crate::env) fn note_overwrite(&mut self, directory: &Path) {
        self.targets.overwrite = self
            .records(directory, is_segment)
            .pop()
            .map(|it| it.number);
        self.targets.is_overwrite_corrupted = false;
    }

    pub(in crate::env) fn end_of_log(&self, directory: &Path, draw: &mut Draw) -> Option<Sector> {
        let last = self.records(directory, is_segment).pop()?;
        let sectors = sectors(&last.range);
        Some((last.inode, sectors.start + draw.index(sectors.len())))
    }

    /// The durable records of the wanted files, in the order in which they were written.
    fn records(&self, directory: &Path, is_wanted: fn(&str) -> bool) -> Vec<Record> {
        let files = self.files_in(directory).filter(|(name, _)| is_wanted(name));
        let records = files.flat_map(|(_, file)| &file.records[..file.durable_records]);
        let mut records = Vec::from_iter(records.cloned());
        records.sort_unstable_by_key(|record| record.number);
        records
    }

    /// Makes a sector of the last segment unreadable (D10), and returns whether it found one. It
    /// must be before the `last` record: a member cannot start if the end of its log is unreadable,
    /// and the sectors after that record hold only leftovers from the file's earlier use.
    fn make_earlier_sector_unreadable(
        &mut self,
        records: &[Record],
        last: &Record,
        draw: &mut Draw,
    ) -> bool {
        let earlier: BTreeSet<usize> = records
            .iter()
            .filter(|record| record.inode == last.inode)
            .flat_map(|record| sectors(&record.range))
            .filter(|&sector| sector < last.range.start / SECTOR)
            .collect();
        let chosen = earlier.iter().nth(draw.index(earlier.len().max(1)));
        self.file(last.inode).unreadable.extend(chosen);
        chosen.is_some()
    }
}

fn pick_record(records: &[Record], draw: &mut Draw) -> usize {
    let first = if draw.percent(60) {
        records.len().saturating_sub(RECENT_RECORDS)
    } else {
        0
    };
    first + draw.index(records.len() - first)
}

//! Corrupts the durable WAL records of a stopped node, by bit rot, zeroed records, a misdirected or
//! lost write, or an unreadable sector (faults D6 to D10).
//!
//! A *seal* is a small record in a separate file, with which an idle WAL notes where it ends.
//! Without a seal, a corrupt last record looks like a write that a crash interrupted.
//!
//! Writes are numbered across all files, so a seal covers the records with lower write numbers.

use std::collections::BTreeSet;

use super::device::Written;
use super::{Disk, Inode, SECTOR, Sector, is_segment, sectors};
use crate::faults::kind::Fault;
use crate::rng::Draw;

/// The file that holds the seals.
const SEALS: &str = "wal.seals";

/// Corruption favors this many of the latest records.
const RECENT_RECORDS: usize = 6;

/// A durable WAL record.
struct Record {
    inode: Inode,
    write: Written,
}

impl Disk {
    /// Applies `fault` to a durable WAL record, and returns whether there was a suitable one. An
    /// unsealed last record is spared, because its loss would be undetectable. With a probability
    /// of `overwrite_percent`, the target is where log entries were last overwritten.
    pub fn corrupt(&mut self, fault: Fault, overwrite_percent: u64, draw: &mut Draw) -> bool {
        let mut records = self.log_records();
        let Some(last) = records.pop() else {
            return false;
        };
        let last_write = last.write.number;
        if fault == Fault::READ_ERROR {
            // Recovering from an unreadable sector needs an intact last record, so skip this fault
            // if that record was corrupted earlier.
            return self.corrupted_last_write != Some(last_write)
                && self.make_earlier_sector_unreadable(&records, &last, draw);
        }
        // The last record may be a target only if a seal covers it and every sector is readable.
        // Recovery from an unreadable sector needs that record, since a seal does not show whether
        // more records followed.
        let is_readable = records.iter().chain([&last]).all(|record| {
            self.unreadable
                .iter()
                .all(|&(inode, _)| inode != record.inode)
        });
        if self.last_seal() > Some(last_write) && is_readable {
            records.push(last);
        }
        if records.is_empty() {
            return false;
        }
        let first = match self.find_last_overwrite(&records) {
            Some(overwrite) if overwrite_percent > 0 && draw.percent(overwrite_percent) => {
                // Hit that record or the one before it, which still holds the old entries.
                let is_before = self.is_overwrite_corrupted || draw.percent(50);
                self.is_overwrite_corrupted |= !is_before;
                overwrite.saturating_sub(usize::from(is_before))
            }
            Some(_) | None => pick_record(&records, draw),
        };
        let count = if fault == Fault::ZEROED_RECORDS {
            1 + draw.index(3)
        } else {
            1
        };
        let targets = &records[first..records.len().min(first + count)];
        if targets
            .iter()
            .any(|record| record.write.number == last_write)
        {
            self.corrupted_last_write = Some(last_write);
        }
        let misdirected = &records[pick_record(&records, draw)];
        self.corrupt_records(fault, targets, misdirected, draw);
        true
    }

    /// Changes the bytes of `targets`. A misdirected write (D8) copies those of `misdirected`.
    fn corrupt_records(
        &mut self,
        fault: Fault,
        targets: &[Record],
        misdirected: &Record,
        draw: &mut Draw,
    ) {
        // The bytes for a misdirected write. If they equal the target's, it is zeroed instead.
        let source = &self.device.files[&misdirected.inode];
        let source = source.bytes[misdirected.write.range.clone()].to_vec();
        let Record { inode, write } = &targets[0];
        let file = self
            .device
            .files
            .get_mut(inode)
            .expect("a file with records exists");
        if fault == Fault::ZEROED_RECORDS {
            for record in targets.iter().filter(|record| record.inode == *inode) {
                file.bytes[record.write.range.clone()].fill(0);
            }
        }
        let bytes = &mut file.bytes[write.range.clone()];
        let length = source.len().min(bytes.len());
        if fault == Fault::BIT_ROT {
            bytes[draw.index(bytes.len())] ^= 1 << draw.below(8);
        } else if fault == Fault::MISDIRECTED_WRITE && bytes[..length] != source[..length] {
            bytes[..length].copy_from_slice(&source[..length]);
        } else if fault == Fault::LOST_WRITE {
            bytes.copy_from_slice(&write.before);
        } else {
            bytes.fill(0);
        }
        self.view.files.insert(*inode, file.bytes.clone());
    }

    /// Notes that the newest WAL record overwrites earlier entries.
    pub fn note_overwrite(&mut self) {
        self.is_overwrite_corrupted = false;
        self.last_overwrite = self.log_records().last().map(Record::position);
    }

    /// A random sector of the last durable WAL record, if there is one.
    pub fn end_of_log(&self, draw: &mut Draw) -> Option<Sector> {
        let last = self.log_records().pop()?;
        let sectors = sectors(&last.write.range);
        Some((last.inode, sectors.start + draw.index(sectors.len())))
    }

    /// The durable WAL records, in the order in which they were written.
    fn log_records(&self) -> Vec<Record> {
        let mut records = Vec::new();
        for (name, &inode) in &self.device.names {
            if is_segment(name)
                && let Some(file) = self.device.files.get(&inode)
            {
                records.extend(
                    file.records
                        .iter()
                        .cloned()
                        .map(|write| Record { inode, write }),
                );
            }
        }
        records.sort_unstable_by_key(|record| record.write.number);
        records
    }

    /// The index of the record that last overwrote earlier entries.
    fn find_last_overwrite(&self, records: &[Record]) -> Option<usize> {
        let overwrite = self.last_overwrite?;
        records
            .iter()
            .position(|record| record.position() == overwrite)
    }

    /// The write number of the last durable seal.
    fn last_seal(&self) -> Option<u64> {
        let seals = self.device.files.get(self.device.names.get(SEALS)?)?;
        seals.records.iter().map(|seal| seal.number).max()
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
            .flat_map(|record| sectors(&record.write.range))
            .filter(|&sector| sector < last.write.range.start / SECTOR)
            .collect();
        let chosen = earlier.iter().nth(draw.index(earlier.len().max(1)));
        chosen.is_some_and(|&sector| self.unreadable.insert((last.inode, sector)))
    }
}

impl Record {
    /// Its file and byte offset.
    const fn position(&self) -> (Inode, usize) {
        (self.inode, self.write.range.start)
    }
}

/// The index of a random record, usually a recent one.
fn pick_record(records: &[Record], draw: &mut Draw) -> usize {
    let first = if draw.percent(60) {
        records.len().saturating_sub(RECENT_RECORDS)
    } else {
        0
    };
    first + draw.index(records.len() - first)
}

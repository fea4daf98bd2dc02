//! The seal file. It has two *slots*, numbered 0 and 1, so `1 - slot` is the other one.
//!
//! Without a seal, losing the last record would be indistinguishable from an unfinished write.

use alloc::vec;

use super::disk::Disk;
use super::error::WalError;
use super::files::Files;
use super::record::{self, Kind, Position, Record};
use super::{frame, metadata_file};

pub(super) const SEALS: &str = "wal.seals";

/// The offset of the second seal, chosen so that no sector holds both.
const SPACING: u64 = 4096;

/// Two seals that are written alternately, so that a torn write leaves one intact.
#[derive(Clone, Debug, Default)]
pub(super) struct Seals {
    pub(super) newest: Option<Position>,
    next_slot: u64,
    /// Whether the file may be corrupt, so that [`create`](Self::create) replaces it.
    pub(super) is_suspect: bool,
    /// The seal to write. It stays here while the disk is too full for it.
    pub(super) due: Option<Position>,
}

impl Seals {
    /// Loads the readable seals. Finding none is not an error, because they only supplement the
    /// log.
    pub(super) fn load<F: Files>(files: &F) -> Self {
        let mut seals = Self::default();
        for slot in 0..2 {
            let mut bytes = vec![0; record::EMPTY_BYTES];
            if files.read_at(SEALS, slot * SPACING, &mut bytes).is_err() {
                continue;
            }
            let Some(frame) = frame::parse(&bytes, owner_of_slot(slot), 0) else {
                continue;
            };
            if let Ok(record) = Record::decode(frame.body)
                && record.kind == Kind::Seal
                && seals.newest.is_none_or(|seal| seal.seq < record.after.seq)
            {
                seals.newest = Some(record.after);
                seals.next_slot = 1 - slot;
            }
        }
        seals
    }

    /// Recreates the file if it is missing or has the wrong size, keeping the newest seal that
    /// [`load`](Self::load) found.
    pub(super) fn create<F: Files>(&mut self, files: &mut F) -> Result<(), WalError> {
        if !self.is_suspect && files.len(SEALS) == Ok(2 * SPACING) {
            return Ok(());
        }
        let mut bytes = vec![0; usize::try_from(2 * SPACING).expect("two pages")];
        if let Some(seal) = &self.newest {
            let slot = 1 - self.next_slot;
            let at = usize::try_from(slot * SPACING).expect("a page");
            let record = record::empty(Kind::Seal, seal, owner_of_slot(slot), 0);
            bytes[at..at + record.len()].copy_from_slice(&record);
        }
        metadata_file::replace(files, SEALS, &bytes)?;
        self.is_suspect = false;
        Ok(())
    }

    pub(super) fn write_due<F: Files>(&mut self, disk: &mut Disk<F>) -> Result<(), WalError> {
        let Some(position) = &self.due else {
            return Ok(());
        };
        let bytes = record::empty(Kind::Seal, position, owner_of_slot(self.next_slot), 0);
        disk.write(SEALS, self.next_slot * SPACING, &bytes)?;
        disk.sync(SEALS)?;
        self.newest = self.due.take();
        self.next_slot = 1 - self.next_slot;
        Ok(())
    }
}

/// The number that goes into a slot's checksum, in place of a segment's generation. Each slot has
/// its own, so a seal that is written to the wrong place does not verify.
fn owner_of_slot(slot: u64) -> u64 {
    u64::MAX - slot
}

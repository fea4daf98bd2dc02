//! Decodes etcd's write-ahead log.
//!
//! A segment is a series of frames. Each starts with 64 little-endian bits: the record's length in
//! the low 56, and the number of padding bytes in the next three. Unused space is zero.

use prost::Message;

use super::proto::{Entry, Envelope, HardState, Metadata, NORMAL, Position, Record};

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The unit that a disk writes completely or not at all.
const SECTOR_BYTES: usize = 512;

/// The Raft log, rebuilt from the segments that were read so far.
#[derive(Debug, Default)]
pub struct Log {
    pub(super) metadata: Option<Metadata>,
    pub(super) commit: u64,
    /// Ascending, with a gap wherever the member installed a snapshot.
    pub(super) entries: Vec<Entry>,
    pub(super) torn: bool,
    /// The running checksum, which continues across records and segments.
    crc: Option<u32>,
    /// The v3 requests up to this index are in the database, and are dropped to save memory.
    applied: u64,
}

impl Log {
    pub(super) fn for_database_at(applied: u64) -> Self {
        Self {
            applied,
            ..Self::default()
        }
    }

    /// Appends the next segment. Fails if it is corrupt, or does not continue the previous one.
    pub fn read_segment(&mut self, segment: &[u8]) -> Result<(), String> {
        if self.torn {
            return Err("the previous segment is truncated".to_owned());
        }
        let mut offset = 0;
        while let Some((record, end)) = frame(segment, offset) {
            match self.read_record(record) {
                Ok(()) => offset = end,
                // As in etcd, a bad record with an all-zero sector is an interrupted write. The
                // record starts after the frame's 8-byte prefix.
                Err(_) if has_unwritten_sector(segment, offset + 8, end) => break,
                Err(error) => return Err(format!("corrupt record at offset {offset}: {error}")),
            }
        }
        let mut rest = segment[offset..].chunks(SECTOR_BYTES);
        self.torn = !rest.all(is_zero);
        if self.torn && self.commits_more(segment, offset) {
            return Err(format!(
                "corrupt record at offset {offset}, before committed entries"
            ));
        }
        Ok(())
    }

    /// Whether etcd's restore wrote this log and the snapshot at `snapshot`, and no leader has
    /// continued it. The restore uses term 1, and the first election begins term 2.
    pub(super) fn is_unused_restore(&self, snapshot: &Position) -> bool {
        snapshot.term == 1 && self.entries.iter().all(|entry| entry.term == 1)
    }

    fn read_record(&mut self, bytes: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
        let Record { kind, crc, data } = Record::decode(bytes)?;
        // Old segments are purged, so the first one read supplies the checksum to continue from.
        let expected = crc32c::crc32c_append(self.crc.unwrap_or(crc), &data);
        // Fuzzers cannot guess checksums.
        if crc != expected && !cfg!(fuzzing) {
            return Err("checksum mismatch".into());
        }
        self.crc = Some(crc);
        match kind {
            METADATA => self.metadata = Some(Metadata::decode(&*data)?),
            ENTRY => {
                let mut entry = Entry::decode(&*data)?;
                if entry.index <= self.applied && is_v3(&entry) {
                    entry.data = Vec::new();
                }
                // A new leader's entry replaces the one at its index and all that follow.
                let kept = self.entries.partition_point(|old| old.index < entry.index);
                self.entries.truncate(kept);
                self.entries.push(entry);
            }
            HARD_STATE => self.commit = HardState::decode(&*data)?.commit,
            CHECKSUM | SNAPSHOT => {}
            _ => return Err(format!("unknown record type {kind}").into()),
        }
        Ok(())
    }

    /// Whether a record after `offset` commits entries that could not be read. What looks like an
    /// interrupted last write is then corruption, and ignoring it would lose acknowledged writes.
    fn commits_more(&self, segment: &[u8], offset: usize) -> bool {
        const HARD_STATE_BYTES_MAX: usize = 64;
        let last = self
            .entries
            .last()
            .map_or(0, |entry| entry.index)
            .max(self.commit);
        // The frame boundaries after a bad record are unknown, but frames are aligned to 8 bytes.
        // So try every such offset for a hard state, the record that holds the commit index.
        (offset..segment.len())
            .step_by(8)
            .filter_map(|offset| frame(segment, offset))
            .filter(|(record, _)| record.len() <= HARD_STATE_BYTES_MAX)
            .filter_map(|(record, _)| Record::decode(record).ok())
            .filter(|record| record.kind == HARD_STATE)
            .any(|record| HardState::decode(&*record.data).is_ok_and(|state| state.commit > last))
    }
}

fn is_v3(entry: &Entry) -> bool {
    let envelope = Envelope::decode(&*entry.data);
    entry.kind == NORMAL && envelope.is_ok_and(|it| it.v2.is_none() && it.publication.is_none())
}

/// The record at `offset` and the offset of the next frame, if the segment holds all of it.
fn frame(segment: &[u8], offset: usize) -> Option<(&[u8], usize)> {
    let (prefix, rest) = segment.get(offset..)?.split_first_chunk::<8>()?;
    let length = usize::try_from(u64::from_le_bytes(*prefix) & (u64::MAX >> 8)).ok()?;
    let record = rest.get(..length)?;
    let end = offset + prefix.len() + length + usize::from(prefix[7] & 7);
    (length > 0 && end <= segment.len()).then_some((record, end))
}

/// Whether the bytes `start..end`, split at sector boundaries, have a piece that is all zero.
fn has_unwritten_sector(segment: &[u8], start: usize, end: usize) -> bool {
    let boundary = (start + 1).next_multiple_of(SECTOR_BYTES).min(end);
    is_zero(&segment[start..boundary]) || segment[boundary..end].chunks(SECTOR_BYTES).any(is_zero)
}

fn is_zero(sector: &[u8]) -> bool {
    [0; SECTOR_BYTES].starts_with(sector)
}

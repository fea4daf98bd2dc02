//! Checks that the log stays within its size limits, in memory and on disk, and that a member
//! leaves no obsolete files (B2).

use std::collections::VecDeque;

use quorate_core::raft::Entry;
use quorate_core::{Index, Write};

use crate::check::hooks::rule::{Idle, Rules, Step};
use crate::check::limits::views::cached_views_are_bounded;
use crate::check::{Checks, Verdict, ensure};
use crate::env::disk::is_segment;

pub(in crate::check) const RULES: Rules = Rules {
    step: &[obsolete_log_is_removed],
    idle: &[received_snapshots_are_bounded, cached_views_are_bounded],
    ..Rules::NONE
};

/// A WAL record's overhead beyond its entries' weight: framing, headers and padding.
const RECORD_BYTES: u64 = 160;

const PAGE_BYTES: u64 = 4 << 10;

/// B2: a trimmed log of `bytes` that starts after `start` retains at most `limit` for peers. The
/// member itself needs only the entries from `needed_from` on.
pub(crate) fn check_log_retention(
    node_index: usize,
    start: Index,
    needed_from: Index,
    bytes: usize,
    limit: usize,
) -> Verdict {
    let first = start.next();
    let is_bounded = first >= needed_from || bytes <= limit;
    ensure(is_bounded, "B2", &[node_index], || {
        format!(
            "n{node_index} needs its log from {needed_from} but keeps {bytes} bytes from {first}; \
             the limit for lagging peers is {limit}"
        )
    })
}

/// B2: the leader of a converged cluster is `sending` no snapshot, for which it would keep its
/// extended log retention forever.
pub(crate) fn check_no_snapshot_transfers(node_index: usize, sending: usize) -> Verdict {
    ensure(sending == 0, "B2", &[node_index], || {
        format!("n{node_index} still retains log for {sending} finished snapshot transfers")
    })
}

/// The expected size of one member's WAL, derived from its writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct WalUsage {
    /// The last index and size of each write that is still needed.
    writes: VecDeque<(Index, u64)>,
    bytes: u64,
    largest_write: u64,
    is_trim_delayed: bool,
}

impl WalUsage {
    /// A recovered WAL: its last index, its size, and the largest write that it may hold. Such a
    /// write has a segment of its own.
    #[must_use]
    pub(crate) fn recovered(last: Index, bytes: u64, largest_write: u64) -> Self {
        Self {
            writes: VecDeque::from([(last, bytes)]),
            bytes,
            largest_write,
            is_trim_delayed: false,
        }
    }

    /// Records a durable write.
    pub(crate) fn on_write(&mut self, write: &Write) {
        if write.install.is_some() {
            (self.bytes, self.writes) = (0, VecDeque::new());
        }
        let bytes = write_bytes_max(write);
        let last = write
            .entries
            .last()
            .map_or(Index::ZERO, |last| last.id.index);
        self.writes.push_back((last, bytes));
        self.bytes += bytes;
        self.largest_write = self.largest_write.max(bytes);
    }

    /// Records that a purge has closed a segment of `bytes` early, after the entry `last`.
    pub(in crate::check) fn on_rotation(&mut self, last: Index, bytes: u64) {
        self.writes.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Records a trim below `below`, which a full disk delays.
    pub(crate) fn on_trim(&mut self, below: Index, is_disk_full: bool) {
        self.is_trim_delayed = is_disk_full;
        while let Some(&(last, bytes)) = self.writes.front()
            && last < below
        {
            self.writes.pop_front();
            self.bytes -= bytes;
        }
    }

    /// B2: a WAL of `bytes` takes at most twice the needed writes (a segment's end may stay empty),
    /// plus spare segments: the preceding one, the preallocated one and the one being written.
    pub(crate) fn check_size(&self, node_index: usize, bytes: u64, segment: u64) -> Verdict {
        // A segment may be rounded up to pages.
        let segment = segment.max(self.largest_write).next_multiple_of(PAGE_BYTES);
        let limit = 2 * self.bytes + 4 * segment;
        let is_bounded = bytes <= limit || self.is_trim_delayed;
        ensure(is_bounded, "B2", &[node_index], || {
            let written = self.bytes;
            format!("n{node_index} uses {bytes} bytes of disk for {written} bytes of log")
        })
    }
}

/// An upper bound on the size of `write` in the WAL.
pub(crate) fn write_bytes_max(write: &Write) -> u64 {
    let entries: usize = write.entries.iter().map(Entry::weight).sum();
    RECORD_BYTES + entries as u64
}

/// B2: the WAL's `files`, given with their lengths, have no excess segment and no stray file. The
/// WAL takes `log` bytes, and may keep `spare` more for recycling.
pub(crate) fn check_files(
    node_index: usize,
    files: &[(u64, String)],
    (log, spare): (u64, u64),
) -> Verdict {
    let is_metadata = |name: &str| ["wal.segments", "wal.seals"].contains(&name);
    let (segments, others): (Vec<_>, Vec<_>) = files.iter().partition(|(_, name)| is_segment(name));
    let stray = others.iter().find(|(_, name)| !is_metadata(name));
    ensure(stray.is_none(), "B2", &[node_index], || {
        format!("n{node_index} leaked a file: {stray:?}")
    })?;
    let bytes: u64 = segments.iter().map(|(bytes, _)| bytes).sum();
    ensure(bytes <= log + spare, "B2", &[node_index], || {
        format!(
            "n{node_index} has segments of {bytes} bytes; {log} are its log, {spare} may be spare"
        )
    })
}

/// B2: `node_index` has at most two received snapshots: one being installed and one waiting.
pub(crate) fn check_snapshot_count(node_index: usize, count: usize) -> Verdict {
    ensure(count <= 2, "B2", &[node_index], || {
        format!("n{node_index} keeps {count} received snapshots; the limit is 2")
    })
}

/// B2: once a trim has finished, the log keeps no more than the limit for lagging peers.
fn obsolete_log_is_removed(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (raft, record) = (step.replica.raft(), &mut checks.records[step.node_index]);
    if raft.is_trimming() {
        return Ok(());
    }
    let Some(trimmable_through) = record.trimmable_through.take() else {
        return Ok(());
    };
    let needed_from = trimmable_through.min(raft.persisted_index()).next();
    let is_sending_snapshot = !record.snapshot_targets.is_empty() || !raft.sending().is_empty();
    let mut limit = checks.config.log_bytes_max;
    // A peer that receives a snapshot needs the log after it, so the limit grows.
    if is_sending_snapshot {
        let snapshot_bytes = usize::try_from(record.snapshot_bytes).unwrap_or(usize::MAX);
        limit = limit.saturating_add(limit.max(snapshot_bytes));
    }
    // Entries appended since the trim may stay until the next one.
    let retained = raft.log_start().index.0 + 1..=record.last_index.0;
    let retained = retained.filter_map(|index| raft.entry(Index(index)));
    let bytes = retained.map(Entry::weight).sum();
    check_log_retention(
        step.node_index,
        raft.log_start().index,
        needed_from,
        bytes,
        limit,
    )
}

fn received_snapshots_are_bounded(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    if checks.clocks_drift {
        return Ok(());
    }
    check_snapshot_count(idle.node_index, idle.received_snapshots)
}

#[cfg(test)]
mod tests {
    use quorate_core::LogId;

    use super::*;
    use crate::check::testing::{entries, id_of, wal_write};

    #[test]
    fn b2_the_log_retained_for_peers_is_bounded() {
        let retained = |start, bytes| check_log_retention(0, Index(start), Index(10), bytes, 500);
        let result = retained(9, 900);
        assert_eq!(result, Ok(()), "the member itself needs all of it");
        assert_eq!(retained(3, 500), Ok(()));
        assert_eq!(id_of(&retained(3, 501)), "B2");
    }

    #[test]
    fn b2_snapshot_transfers_end() {
        assert_eq!(check_no_snapshot_transfers(0, 0), Ok(()));
        assert_eq!(id_of(&check_no_snapshot_transfers(0, 1)), "B2");
    }

    #[test]
    fn b2_trimmed_segments_are_removed() {
        let mut usage = WalUsage::recovered(Index(5), 8_000, 0);
        for index in 6..=9 {
            usage.on_write(&wal_write(0, &entries(index..=index)));
        }
        let (write_bytes, segment) = (RECORD_BYTES + 64, PAGE_BYTES);
        let verdict = |usage: &WalUsage, bytes| usage.check_size(0, bytes, segment);
        let limit = 2 * (8_000 + 4 * write_bytes) + 4 * segment;
        assert_eq!(verdict(&usage, limit), Ok(()));
        assert_eq!(id_of(&verdict(&usage, limit + 1)), "B2");
        usage.on_trim(Index(8), false);
        let limit = 2 * 2 * write_bytes + 4 * segment;
        assert_eq!(verdict(&usage, limit), Ok(()));
        assert_eq!(id_of(&verdict(&usage, limit + 1)), "B2");
        let large = WalUsage::recovered(Index(5), 0, 3 * PAGE_BYTES);
        let large_limit = 4 * 3 * PAGE_BYTES;
        let result = verdict(&large, large_limit);
        assert_eq!(result, Ok(()), "a large write preceded the crash");
        assert_eq!(id_of(&verdict(&large, large_limit + 1)), "B2");
        usage.on_trim(Index(9), true);
        assert_eq!(verdict(&usage, limit), Ok(()), "the disk is full");
        let install = Some(LogId::ZERO);
        let install_write = Write {
            install,
            ..wal_write(0, &[])
        };
        usage.on_trim(Index(9), false);
        usage.on_write(&install_write);
        assert_eq!(id_of(&verdict(&usage, 2 * write_bytes + 4 * segment)), "B2");
    }

    #[test]
    fn b2_obsolete_files_are_removed() {
        let verdict = |bytes, name: &str| {
            let files = [
                (100, "wal.segments"),
                (4_000, "wal.0000000007"),
                (bytes, name),
            ];
            let files = files.map(|(bytes, name)| (bytes, name.to_owned()));
            id_of(&check_files(0, &files, (4_000, 1_000)))
        };
        assert_eq!(verdict(1_000, "wal.0000000001"), "holds");
        assert_eq!(verdict(1_001, "wal.0000000001"), "B2");
        assert_eq!(verdict(1, "wal.segments.new"), "B2");
        assert_eq!(check_snapshot_count(0, 2), Ok(()));
        assert_eq!(id_of(&check_snapshot_count(0, 3)), "B2");
    }
}

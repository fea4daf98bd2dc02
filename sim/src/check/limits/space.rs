//! Checks that the log stays within its size limits, in memory and on disk (B2), and that a member
//! leaves no obsolete files (B3).

use std::collections::{BTreeSet, VecDeque};

use quorate_core::raft::Entry;
use quorate_core::store::SliceId;
use quorate_core::wal::slice;
use quorate_core::{Index, NodeId, Write};

use crate::check::hooks::rule::{Apply, Idle, Rules, Step};
use crate::check::limits::views::cached_views_are_bounded;
use crate::check::{Checks, Verdict, ensure};
use crate::env::disk::is_segment;

pub(in crate::check) const RULES: Rules = Rules {
    step: &[obsolete_log_is_removed, log_is_retained_for_peers],
    audit: &[log_size_is_accounted],
    idle: &[received_snapshots_are_bounded, cached_views_are_bounded],
    ..Rules::NONE
};

/// A WAL record's overhead beyond its entries' weight: framing, headers and padding.
const RECORD_BYTES: u64 = 160;

/// The total size of the WAL's segment list and seal files, for any page size.
const METADATA_BYTES_MAX: u64 = 256 << 10;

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

/// B2: a trim removes `trimmed` bytes that a peer may still need, and leaves `bytes`, only if the
/// log was larger than `retention_min`.
pub(crate) fn check_trim(
    node_index: usize,
    trimmed: usize,
    bytes: usize,
    retention_min: usize,
) -> Verdict {
    ensure(bytes + trimmed > retention_min, "B2", &[node_index], || {
        format!(
            "n{node_index} trims {trimmed} log bytes that a peer may need and keeps {bytes}; \
             the minimum is {retention_min}"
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

/// B2: the `reported` size of a member's log, on which trimming relies, is exact.
pub(crate) fn check_log_size(node_index: usize, reported: usize, actual: usize) -> Verdict {
    ensure(reported == actual, "B2", &[node_index], || {
        format!("n{node_index} accounts {reported} bytes for a log of {actual}")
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

/// B3: `files`, given with their lengths, have no excess segment, no slice that is not `listed`,
/// and no other stray file. The WAL takes `log` bytes, and may keep `spare` more for recycling.
pub(crate) fn check_files(
    node_index: usize,
    files: &[(u64, String)],
    (log, spare): (u64, u64),
    listed: &BTreeSet<SliceId>,
) -> Verdict {
    let is_metadata = |name: &str| ["wal.segments", "wal.seals"].contains(&name);
    let is_needed = |name: &str| match slice::id_of(name) {
        Some(id) => listed.contains(&id),
        None => is_metadata(name),
    };
    let (segments, others): (Vec<_>, Vec<_>) = files.iter().partition(|(_, name)| is_segment(name));
    let stray = others.iter().find(|(_, name)| !is_needed(name));
    ensure(stray.is_none(), "B3", &[node_index], || {
        format!("n{node_index} leaked a file: {stray:?}")
    })?;
    let metadata = others.iter().filter(|(_, name)| is_metadata(name));
    let metadata: u64 = metadata.map(|(bytes, _)| bytes).sum();
    ensure(metadata <= METADATA_BYTES_MAX, "B3", &[node_index], || {
        format!("n{node_index} has {metadata} bytes of WAL metadata")
    })?;
    let bytes: u64 = segments.iter().map(|(bytes, _)| bytes).sum();
    ensure(bytes <= log + spare, "B3", &[node_index], || {
        format!(
            "n{node_index} has segments of {bytes} bytes; {log} are its log, {spare} may be spare"
        )
    })
}

/// B3: `node_index` has at most two received snapshots: one being installed and one waiting.
pub(crate) fn check_snapshot_count(node_index: usize, count: usize) -> Verdict {
    ensure(count <= 2, "B3", &[node_index], || {
        format!("n{node_index} keeps {count} received snapshots; the limit is 2")
    })
}

/// B2: once a trim has finished, the log keeps no more than the limit for lagging peers.
fn obsolete_log_is_removed(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let sizes = checks.sizes(step.node_index, step.replica);
    let (raft, record) = (step.replica.raft(), &mut checks.records[step.node_index]);
    if raft.is_trimming() {
        return Ok(());
    }
    let Some(trimmable_through) = record.trimmable_through.take() else {
        return Ok(());
    };
    let needed_from = trimmable_through.min(raft.persisted_index()).next();
    // Entries appended since the trim may stay until the next one.
    let appended_bytes: usize = record.new_entries(raft).map(Entry::weight).sum();
    let is_sending_snapshot = !record.snapshot_targets.is_empty() || !raft.sending().is_empty();
    let mut limit = sizes.log_bytes;
    // A peer that receives a snapshot needs the log after it, so the limit grows.
    if is_sending_snapshot {
        let snapshot_bytes = usize::try_from(record.snapshot_bytes).unwrap_or(usize::MAX);
        limit = limit.saturating_add(sizes.snapshot_log_bytes.max(snapshot_bytes));
    }
    let bytes = raft.log_bytes() - appended_bytes;
    check_log_retention(
        step.node_index,
        raft.log_start().index,
        needed_from,
        bytes,
        limit,
    )
}

/// B2: a leader trims entries that a responsive peer still needs only if its log is large.
fn log_is_retained_for_peers(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft) = (step.node_index, step.replica.raft());
    if step.elected_term().is_some() {
        checks
            .last_response
            .retain(|(leader, _), _| *leader != node_index);
    }
    let is_new_transfer = std::mem::take(&mut checks.records[node_index].just_began_transfer);
    let (record, start) = (&checks.records[node_index], raft.log_start().index);
    let has_trimmed = record.log_start != start && !record.just_loaded && !record.just_installed;
    if !has_trimmed || step.leader_term != step.previous_leader_term {
        return Ok(());
    }
    // Only a leader knows its peers' progress, and it need not retain log for silent peers.
    let has_contact = |peer: &NodeId| {
        let responded_at = checks.last_response.get(&(node_index, *peer));
        responded_at.is_some_and(|&responded_at| {
            step.now.since(responded_at) < checks.config.election_timeout / 2
        })
    };
    let peers = raft.matched().into_iter();
    let matched_indexes = peers.filter_map(|(peer, matched)| has_contact(&peer).then_some(matched));
    // Entries that a purge has erased are not retained for any peer.
    let applied = step.replica.store().applied().index;
    let purged = checks.model.v3.purge(applied).index;
    let lowest = matched_indexes.min().map(|lowest| lowest.max(purged));
    let Some(lowest) = lowest.filter(|lowest| *lowest < start) else {
        return Ok(());
    };
    let trimmed = (lowest.max(record.log_start).0 + 1..=start.0).map(Index);
    let trimmed = trimmed.filter_map(|index| checks.ledger.get(index));
    let trimmed = trimmed.map(|entry| entry.entry().weight()).sum();
    // More is retained for a peer that is receiving a snapshot.
    let is_sending_snapshot = raft.sending().values().any(|last| last.next() >= start);
    let limit = checks.sizes(node_index, step.replica).log_bytes;
    // The log size up to which such a trim is a violation.
    let retention_min = if is_sending_snapshot && !is_new_transfer {
        limit.saturating_add(limit / 8)
    } else {
        limit / 16 * 7
    };
    check_trim(node_index, trimmed, raft.log_bytes(), retention_min)
}

fn log_size_is_accounted(_: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let raft = apply.replica.raft();
    let retained = raft.log_start().index.0 + 1..=raft.last().index.0;
    let retained = retained.filter_map(|index| raft.entry(Index(index)));
    check_log_size(
        apply.node_index,
        raft.log_bytes(),
        retained.map(Entry::weight).sum(),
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
    use crate::check::testing::{change_id, entries, id_of, wal_write};

    #[test]
    fn b2_the_log_retained_for_peers_is_bounded() {
        let retained = |start, bytes| check_log_retention(0, Index(start), Index(10), bytes, 500);
        let result = retained(9, 900);
        assert_eq!(result, Ok(()), "the member itself needs all of it");
        assert_eq!(retained(3, 500), Ok(()));
        assert_eq!(id_of(&retained(3, 501)), "B2");
    }

    #[test]
    fn b2_log_that_a_peer_needs_is_retained() {
        assert_eq!(check_trim(0, 100, 401, 500), Ok(()));
        assert_eq!(id_of(&check_trim(0, 100, 400, 500)), "B2");
    }

    #[test]
    fn b2_snapshot_transfers_end() {
        assert_eq!(check_no_snapshot_transfers(0, 0), Ok(()));
        assert_eq!(id_of(&check_no_snapshot_transfers(0, 1)), "B2");
    }

    #[test]
    fn b2_the_reported_log_size_is_exact() {
        assert_eq!(check_log_size(0, 64, 64), Ok(()));
        assert_eq!(id_of(&check_log_size(0, 65, 64)), "B2");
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
    fn b3_obsolete_files_are_removed() {
        let id = change_id;
        let listed = BTreeSet::from([id(1), id(3)]);
        let verdict = |more: &[(u64, &str)]| {
            let base_files = [(100, "wal.segments"), (4_000, "wal.0000000007")];
            let files = base_files.iter().chain(more);
            let files: Vec<_> = files
                .map(|&(bytes, name)| (bytes, name.to_owned()))
                .collect();
            check_files(0, &files, (4_000, 1_000), &listed)
        };
        let slice = |revision| slice::file_name(id(revision));
        let result = verdict(&[(9_999, &slice(3)), (1_000, "wal.0000000001")]);
        assert_eq!(result, Ok(()));
        for stray in [&slice(4), "wal.0000000001", "wal.segments.new"] {
            assert_eq!(id_of(&verdict(&[(1_001, stray)])), "B3", "{stray}");
        }
        let limit = METADATA_BYTES_MAX - 100;
        assert_eq!(verdict(&[(limit, "wal.seals")]), Ok(()));
        assert_eq!(id_of(&verdict(&[(limit + 1, "wal.seals")])), "B3");
        assert_eq!(check_snapshot_count(0, 2), Ok(()));
        assert_eq!(id_of(&check_snapshot_count(0, 3)), "B3");
    }
}

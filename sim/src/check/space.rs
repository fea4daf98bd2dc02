//! B2, B3: bounds on log size and disk usage.

use std::collections::{BTreeSet, VecDeque};

use quorate_core::raft::Entry;
use quorate_core::store::SliceId;
use quorate_core::wal::slice;
use quorate_core::{Index, NodeId, Write};

use super::rule::{Apply, Rest, Rules, Step};
use super::{Checks, Verdict, ensure};
use crate::env::disk::is_segment;

pub(super) const RULES: Rules = Rules {
    step: &[obsolete_log_is_removed, needed_log_stays],
    audit: &[logs_know_their_weight],
    rest: &[snapshots_do_not_pile_up],
    ..Rules::NONE
};

/// A WAL record's overhead beyond its entries' weight: framing, headers and padding.
const RECORD_BYTES: u64 = 160;

/// The total size of the WAL's segment list and seal files, for any page size.
const SMALL_FILES_BYTES: u64 = 256 << 10;

/// The disk's allocation unit.
const PAGE_BYTES: u64 = 4 << 10;

/// Checks a trimmed log of `bytes` that starts after `start`. The member itself needs only the
/// entries from `own` on.
///
/// # Errors
/// Fails with B2 if it retains more than `most` for its peers.
pub fn retained(node_index: usize, start: Index, own: Index, bytes: usize, most: usize) -> Verdict {
    ensure(
        start.next() >= own || bytes <= most,
        "B2",
        &[node_index],
        || {
            format!(
                "n{node_index} needs its log from {own} but keeps {bytes} bytes from {}; \
                 the limit for lagging peers is {most}",
                start.next()
            )
        },
    )
}

/// Checks a trim of `gone` bytes that a peer may still need, which leaves `bytes`.
///
/// # Errors
/// Fails with B2 if the log was within the `least` that must be retained for peers.
pub fn forgotten(node_index: usize, gone: usize, bytes: usize, least: usize) -> Verdict {
    ensure(bytes + gone > least, "B2", &[node_index], || {
        format!(
            "n{node_index} trims {gone} log bytes that a peer may need and keeps {bytes}; \
             the minimum is {least}"
        )
    })
}

/// Checks the leader of a converged cluster, which retains log for `sending` snapshot transfers.
///
/// # Errors
/// Fails with B2 if there is one, since it would keep its doubled retention forever.
pub fn sent_all(node_index: usize, sending: usize) -> Verdict {
    ensure(sending == 0, "B2", &[node_index], || {
        format!("n{node_index} still retains log for {sending} finished snapshot transfers")
    })
}

/// Compares the log size that a member reports, `reported`, with the actual one.
///
/// # Errors
/// Fails with B2 if they differ, since the member would trim too much or too little.
pub fn counted(node_index: usize, reported: usize, weighs: usize) -> Verdict {
    ensure(reported == weighs, "B2", &[node_index], || {
        format!("n{node_index} accounts {reported} bytes for a log of {weighs}")
    })
}

/// The expected size of one member's WAL, derived from its writes.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// The last index and size of each write that is still needed.
    writes: VecDeque<(Index, u64)>,
    /// The sum of these bytes, and the longest of these writes.
    bytes: u64,
    longest: u64,
    /// Whether a full disk delayed the removal of segments.
    is_behind: bool,
}

impl Written {
    /// A recovered WAL: its last index, its size, and the largest write that it may hold. Such a
    /// write has a segment of its own.
    #[must_use]
    pub fn found(last: Index, bytes: u64, longest: u64) -> Self {
        Self {
            writes: VecDeque::from([(last, bytes)]),
            bytes,
            longest,
            is_behind: false,
        }
    }

    /// Records a durable write.
    pub fn adds(&mut self, write: &Write) {
        if write.install.is_some() {
            (self.bytes, self.writes) = (0, VecDeque::new());
        }
        let bytes = weight(write);
        let last = write
            .entries
            .last()
            .map_or(Index::ZERO, |last| last.id.index);
        self.writes.push_back((last, bytes));
        self.bytes += bytes;
        self.longest = self.longest.max(bytes);
    }

    /// Records that a purge has left a segment of `bytes`, after the entry `last`.
    pub(super) fn rotates(&mut self, last: Index, bytes: u64) {
        self.writes.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Records a trim below `below`, which a `full` disk delays.
    pub fn trims(&mut self, below: Index, full: bool) {
        self.is_behind = full;
        while let Some(&(last, bytes)) = self.writes.front()
            && last < below
        {
            self.writes.pop_front();
            self.bytes -= bytes;
        }
    }

    /// Checks a WAL that takes `bytes` on disk, in segments of `segment` bytes.
    ///
    /// # Errors
    /// Fails with B2 if it exceeds twice the needed writes (a segment's end may stay empty), plus
    /// spare segments: the preceding one, the preallocated one and the one being written.
    pub fn holds(&self, node_index: usize, bytes: u64, segment: u64) -> Verdict {
        // A segment may be rounded up to pages.
        let segment = segment.max(self.longest).next_multiple_of(PAGE_BYTES);
        let most = 2 * self.bytes + 4 * segment;
        ensure(bytes <= most || self.is_behind, "B2", &[node_index], || {
            let written = self.bytes;
            format!("n{node_index} uses {bytes} bytes of disk for {written} bytes of log")
        })
    }
}

/// The bytes of a write in the log, at most.
pub fn weight(write: &Write) -> u64 {
    let entries: usize = write.entries.iter().map(Entry::weight).sum();
    RECORD_BYTES + entries as u64
}

/// Checks a member's `files`, given with their lengths. Its WAL takes `log` bytes and may keep
/// `spare` more for recycling. The `listed` history slices are still referenced.
///
/// # Errors
/// Fails with B3 for excess segments, an unreferenced slice or any other stray file.
pub fn disk(
    node_index: usize,
    files: &[(u64, String)],
    (log, spare): (u64, u64),
    listed: &BTreeSet<SliceId>,
) -> Verdict {
    let is_small = |name: &str| ["wal.segments", "wal.seals"].contains(&name);
    let is_needed = |name: &str| match slice::id_of(name) {
        Some(id) => listed.contains(&id),
        None => is_small(name),
    };
    let (segments, others): (Vec<_>, Vec<_>) = files.iter().partition(|(_, name)| is_segment(name));
    let stray = others.iter().find(|(_, name)| !is_needed(name));
    ensure(stray.is_none(), "B3", &[node_index], || {
        format!("n{node_index} leaked a file: {stray:?}")
    })?;
    let small = others.iter().filter(|(_, name)| is_small(name));
    let small: u64 = small.map(|(bytes, _)| bytes).sum();
    ensure(small <= SMALL_FILES_BYTES, "B3", &[node_index], || {
        format!("n{node_index} has {small} bytes of WAL metadata")
    })?;
    let bytes: u64 = segments.iter().map(|(bytes, _)| bytes).sum();
    ensure(bytes <= log + spare, "B3", &[node_index], || {
        format!(
            "n{node_index} has segments of {bytes} bytes; {log} are its log, {spare} may be spare"
        )
    })
}

/// Checks the number of received snapshots at `node_index`: one being installed and one waiting at
/// most.
///
/// # Errors
/// Fails with B3 if there are more.
pub fn snapshots(node_index: usize, waiting: usize) -> Verdict {
    ensure(waiting <= 2, "B3", &[node_index], || {
        format!("n{node_index} keeps {waiting} received snapshots")
    })
}

fn obsolete_log_is_removed(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (raft, state) = (step.replica.raft(), &mut checks.records[step.node_index]);
    let Some(needless) = state.needless.take_if(|_| !raft.is_trimming()) else {
        return Ok(());
    };
    let own = needless.min(raft.persisted_index()).next();
    // Entries appended since the trim may stay until the next one.
    let new: usize = state.new_entries(raft).map(Entry::weight).sum();
    let is_followed = !state.sending.is_empty() || !raft.sending().is_empty();
    let times = if is_followed { 2 } else { 1 };
    let most = checks.config.log_bytes_max.saturating_mul(times);
    let bytes = raft.log_bytes() - new;
    retained(step.node_index, raft.log_start().index, own, bytes, most)
}

fn needed_log_stays(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft) = (step.node_index, step.replica.raft());
    if step.elected().is_some() {
        checks.heard.retain(|(of, _), _| *of != node_index);
    }
    let (state, start) = (&checks.records[node_index], raft.log_start().index);
    let has_trimmed = state.start != start && !state.loaded && !state.installed;
    if !has_trimmed || step.leads != step.led {
        return Ok(());
    }
    // Only a leader knows its peers' progress, and it need not retain log for silent peers.
    let has_contact = |peer: &NodeId| {
        let heard = checks.heard.get(&(node_index, *peer));
        heard.is_some_and(|&heard| step.now.since(heard) < checks.config.election_timeout / 2)
    };
    let peers = raft.matched().into_iter();
    let heard = peers.filter_map(|(peer, matched)| has_contact(&peer).then_some(matched));
    // Purged entries are not retained for anyone.
    let (purged, _) = checks.model.v3.purge(step.replica.store().applied().index);
    let lowest = heard.min().map(|lowest| lowest.max(purged));
    let Some(lowest) = lowest.filter(|lowest| *lowest < start) else {
        return Ok(());
    };
    let gone = (lowest.max(state.start).0 + 1..=start.0).map(Index);
    let gone = gone.filter_map(|index| checks.ledger.get(index));
    let gone = gone.map(|entry| entry.entry().weight()).sum();
    // More is retained for a peer that is receiving a snapshot.
    let is_followed = raft.sending().values().any(|last| last.next() >= start);
    // A member that is short of space may keep only an eighth.
    let most = checks.config.log_bytes_max / if state.is_under_pressure { 8 } else { 1 };
    let least = match is_followed {
        true => most.saturating_add(most / 8),
        false => most / 16 * 7,
    };
    forgotten(node_index, gone, raft.log_bytes(), least)
}

fn logs_know_their_weight(_: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let raft = apply.replica.raft();
    let kept = raft.log_start().index.0 + 1..=raft.last().index.0;
    let kept = kept.filter_map(|index| raft.entry(Index(index)));
    counted(
        apply.node_index,
        raft.log_bytes(),
        kept.map(Entry::weight).sum(),
    )
}

fn snapshots_do_not_pile_up(checks: &mut Checks, rest: &Rest<'_>) -> Verdict {
    if checks.drifts {
        return Ok(());
    }
    snapshots(rest.node_index, rest.snapshots)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::{ChangeId, HardState, LogId, V2Index, WriteSeq};

    use super::super::{entries, id_of};
    use super::*;

    fn write(entries: Vec<Entry>) -> Write {
        Write {
            seq: WriteSeq(1),
            hard_state: HardState::default(),
            entries: Arc::from(entries),
            install: None,
        }
    }

    #[test]
    fn b2_a_log_that_is_kept_too_long() {
        let kept = |start, bytes| retained(0, Index(start), Index(10), bytes, 500);
        assert_eq!(kept(9, 900), Ok(()), "it needs all of it");
        assert_eq!(kept(3, 500), Ok(()));
        assert_eq!(id_of(&kept(3, 501)), "B2");
    }

    #[test]
    fn b2_a_log_that_is_forgotten_too_soon() {
        assert_eq!(forgotten(0, 100, 401, 500), Ok(()));
        assert_eq!(id_of(&forgotten(0, 100, 400, 500)), "B2");
    }

    #[test]
    fn b2_a_snapshot_that_is_never_over() {
        assert_eq!(sent_all(0, 0), Ok(()));
        assert_eq!(id_of(&sent_all(0, 1)), "B2");
    }

    #[test]
    fn b2_a_log_that_weighs_something_else() {
        assert_eq!(counted(0, 64, 64), Ok(()));
        assert_eq!(id_of(&counted(0, 65, 64)), "B2");
    }

    #[test]
    fn b2_segments_that_are_not_given_up() {
        let mut written = Written::found(Index(5), 8_000, 0);
        for index in 6..=9 {
            written.adds(&write(entries(index..=index)));
        }
        let (one, segment) = (RECORD_BYTES + 64, PAGE_BYTES);
        let holds = |written: &Written, bytes| written.holds(0, bytes, segment);
        let most = 2 * (8_000 + 4 * one) + 4 * segment;
        assert_eq!(holds(&written, most), Ok(()));
        assert_eq!(id_of(&holds(&written, most + 1)), "B2");
        written.trims(Index(8), false);
        let most = 2 * 2 * one + 4 * segment;
        assert_eq!(holds(&written, most), Ok(()));
        assert_eq!(id_of(&holds(&written, most + 1)), "B2");
        let large = Written::found(Index(5), 0, 3 * PAGE_BYTES);
        let most_of_large = 4 * 3 * PAGE_BYTES;
        assert_eq!(
            holds(&large, most_of_large),
            Ok(()),
            "what crashed was large"
        );
        assert_eq!(id_of(&holds(&large, most_of_large + 1)), "B2");
        written.trims(Index(9), true);
        assert_eq!(holds(&written, most), Ok(()), "the disk is full");
        let install = Some(LogId::ZERO);
        let installs = Write {
            install,
            ..write(Vec::new())
        };
        written.trims(Index(9), false);
        written.adds(&installs);
        assert_eq!(id_of(&holds(&written, 2 * one + 4 * segment)), "B2");
    }

    #[test]
    fn b3_obsolete_files() {
        let id = |revision| ChangeId {
            revision: V2Index(revision),
            sub: 0,
        };
        let listed = BTreeSet::from([id(1), id(3)]);
        let there = |more: &[(u64, &str)]| {
            let own = [(100, "wal.segments"), (4_000, "wal.0000000007")];
            let files = own.iter().chain(more);
            let files: Vec<_> = files
                .map(|&(bytes, name)| (bytes, name.to_owned()))
                .collect();
            disk(0, &files, (4_000, 1_000), &listed)
        };
        let slice = |revision| slice::file_name(id(revision));
        assert_eq!(
            there(&[(9_999, &slice(3)), (1_000, "wal.0000000001")]),
            Ok(())
        );
        for stray in [&slice(4), "wal.0000000001", "wal.segments.new"] {
            assert_eq!(id_of(&there(&[(1_001, stray)])), "B3", "{stray}");
        }
        let most = SMALL_FILES_BYTES - 100;
        assert_eq!(there(&[(most, "wal.seals")]), Ok(()));
        assert_eq!(id_of(&there(&[(most + 1, "wal.seals")])), "B3");
        assert_eq!(snapshots(0, 2), Ok(()));
        assert_eq!(id_of(&snapshots(0, 3)), "B3");
    }
}

//! Checks Raft's Log Matching, Leader Completeness (R6) and State Machine Safety (R7), and the
//! related rules that the manual does not list:
//!
//! * **R4.** Logs that agree on an index and term are identical up to it.
//! * **R5.** Leaders only append.
//! * **R9.** Snapshot, applied, commit and last index stay ordered and do not regress.
//! * **R12.** The newest configuration in the log or snapshot is the active one.
//! * **R14.** Only conflicting, uncommitted entries are truncated.
//! * **R15.** Snapshots match the ledger, and installing one keeps later matching entries.
//!
//! Logs are compared by *chain* hashes, each of which covers an entry and all entries before it.

use std::collections::BTreeMap;

use quorate_core::raft::{Configuration, Entry};
use quorate_core::{Index, LogId, Term};

use crate::check::hooks::rule::{Rules, Step};
use crate::check::ledger::{Committed, Ledger, chain_hash};
use crate::check::{Checks, Verdict, ensure};
use crate::env::clock::Time;

pub(in crate::check) const RULES: Rules = Rules {
    step: &[snapshots_match_the_ledger, logs_match, leaders_are_complete],
    ..Rules::NONE
};

/// Tracks the log of every node as a chain of hashes.
#[derive(Clone, Debug)]
pub(crate) struct Logs {
    /// The hash of the log through each (term, index). By Log Matching, it is unique.
    known: BTreeMap<LogId, KnownEntry>,
    tracked: Vec<TrackedLog>,
    indexes: Vec<LogIndexes>,
    /// Per node: the lowest index truncated since it last submitted entries to its disk.
    truncated_from: Vec<Option<Index>>,
}

#[derive(Clone, Copy, Debug)]
struct KnownEntry {
    chain: u128,
    appended_at: Time,
}

#[derive(Clone, Debug, Default)]
struct TrackedLog {
    /// The entry before the first tracked one, and the hash of the log through it.
    base: LogId,
    base_chain: u128,
    /// The last observed start of the node's real log, which compaction moves beyond `base`.
    start: LogId,
    entries: Vec<TrackedEntry>,
}

#[derive(Clone, Copy, Debug)]
struct TrackedEntry {
    term: Term,
    chain: u128,
}

/// A node's log indexes, which must stay ordered and must not regress (R9).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogIndexes {
    /// The first index of the log in memory.
    pub first: Index,
    /// The last index checkpointed to its tables.
    pub checkpointed: Index,
    /// The last index applied to its store.
    pub applied: Index,
    /// Its commit index.
    pub committed: Index,
    /// The last index of its log.
    pub last: Index,
}

impl Logs {
    /// Empty logs of `node_count` nodes.
    #[must_use]
    pub(crate) fn new(node_count: usize) -> Self {
        Self {
            known: BTreeMap::new(),
            tracked: vec![TrackedLog::default(); node_count],
            indexes: vec![LogIndexes::default(); node_count],
            truncated_from: vec![None; node_count],
        }
    }

    /// Records that `node_index` recovered the log `entries`, which follow the committed entry
    /// `start`. They must equal those seen earlier with the same IDs (R4), and its tables must
    /// match the ledger (R7).
    pub(crate) fn on_restart<'a>(
        &mut self,
        now: Time,
        node_index: usize,
        start: LogId,
        entries: impl IntoIterator<Item = &'a Entry>,
        applied: Index,
        ledger: &Ledger,
    ) -> Verdict {
        let Some(base) = chain_of(start, ledger) else {
            return ensure(false, "R4", &[node_index], || {
                format!("n{node_index} starts after uncommitted entry {start}")
            });
        };
        self.tracked[node_index] = TrackedLog::starting_at(start, base);
        self.truncated_from[node_index] = None;
        self.indexes[node_index] = LogIndexes {
            applied,
            checkpointed: applied,
            ..LogIndexes::default()
        };
        ensure(applied <= ledger.last(), "R7", &[node_index], || {
            format!(
                "n{node_index} starts with {applied} applied, but only {} is committed",
                ledger.last()
            )
        })?;
        for entry in entries {
            self.push(now, node_index, entry)?;
        }
        Ok(())
    }

    /// Whether a snapshot has replaced the log of `node_index`, which now begins after `start`.
    #[must_use]
    pub(crate) fn is_replaced(&self, node_index: usize, start: LogId) -> bool {
        let log = &self.tracked[node_index];
        start != log.start && log.id_at(start.index) != Some(start)
    }

    /// Records that a snapshot through `start` replaced the log of `node_index`. It must be in the
    /// ledger, and beyond the commit index (R15).
    pub(crate) fn on_snapshot_installed(
        &mut self,
        node_index: usize,
        start: LogId,
        ledger: &Ledger,
    ) -> Verdict {
        let indexes = self.indexes[node_index];
        let Some(chain) = chain_of(start, ledger) else {
            return ensure(false, "R15", &[node_index], || {
                format!("n{node_index} installs a snapshot of uncommitted entry {start}")
            });
        };
        let is_newer = start.index > indexes.committed;
        ensure(is_newer, "R15", &[node_index], || {
            format!("n{node_index} installs an outdated snapshot of {start} at {indexes:?}")
        })?;
        self.tracked[node_index] = TrackedLog::starting_at(start, chain);
        Ok(())
    }

    /// Records that the log of `node_index` now begins after `start` and ends at `last`.
    ///
    /// # Errors
    /// Fails with:
    /// - R4 if Log Matching is violated.
    /// - R5 if a leader truncated its own log.
    /// - R14 if a committed entry was truncated.
    /// - R15 if a snapshot discarded the entries after it.
    pub(crate) fn observe<'a>(
        &mut self,
        now: Time,
        node_index: usize,
        is_still_leader: bool,
        start: LogId,
        last: LogId,
        term_at: impl Fn(Index) -> Option<Term>,
        entry: impl Fn(Index) -> &'a Entry,
    ) -> Verdict {
        let log = &mut self.tracked[node_index];
        let was_compacted = std::mem::replace(&mut log.start, start) != start;
        if log.last() == last {
            return Ok(());
        }
        // By Log Matching (R4), only a suffix can differ.
        let mut removed = Vec::new();
        while log.last().index > log.base.index
            && term_at(log.last().index) != Some(log.last().term)
        {
            removed.push(log.last());
            log.entries.pop();
        }
        if let (Some(first), Some(through)) = (removed.last(), removed.first()) {
            let truncated_from = self.truncated_from[node_index].get_or_insert(first.index);
            *truncated_from = first.index.min(*truncated_from);
            let committed = self.indexes[node_index].committed;
            // Entries truncated for a conflict are replaced in the same step.
            let is_replaced = term_at(first.index).is_some();
            ensure(!was_compacted || is_replaced, "R15", &[node_index], || {
                format!("n{node_index} compacts through {start} and drops {first} to {through}")
            })?;
            ensure(!is_still_leader, "R5", &[node_index], || {
                format!("leader n{node_index} truncates {first} to {through} from its own log")
            })?;
            ensure(first.index > committed, "R14", &[node_index], || {
                format!("n{node_index} truncates {first}, although {committed} is committed")
            })?;
        }
        while self.tracked[node_index].last().index < last.index {
            let next = self.tracked[node_index].last().index.next();
            self.push(now, node_index, entry(next))?;
        }
        Ok(())
    }

    /// R6: `node_index`, which has just become leader, has every committed entry.
    pub(crate) fn check_new_leader(
        &self,
        node_index: usize,
        term: Term,
        ledger: &Ledger,
    ) -> Verdict {
        // A delayed vote can elect a leader for a term that has already been superseded.
        let last = ledger.last_before(term);
        let base = self.tracked[node_index].base.index;
        let is_complete =
            last <= base || self.tracked[node_index].chain(last) == ledger.chain(last);
        ensure(is_complete, "R6", &[node_index], || {
            let own = self.tracked[node_index].last();
            format!(
                "n{node_index} leads term {term}, but its log at {own} lacks committed entry {last}"
            )
        })
    }

    /// Records the log indexes of `node_index`, which must be ordered and must not regress (R9).
    pub(crate) fn observe_indexes(&mut self, node_index: usize, indexes: LogIndexes) -> Verdict {
        let before = std::mem::replace(&mut self.indexes[node_index], indexes);
        let is_ordered = indexes.first.0 <= indexes.checkpointed.0 + 1
            && indexes.checkpointed <= indexes.applied
            && indexes.applied <= indexes.committed
            && indexes.committed <= indexes.last;
        ensure(is_ordered, "R9", &[node_index], || {
            format!("n{node_index} has indexes out of order: {indexes:?}")
        })?;
        let is_monotonic =
            indexes.committed >= before.committed && indexes.applied >= before.applied;
        ensure(is_monotonic, "R9", &[node_index], || {
            format!("the indexes of n{node_index} regress from {before:?} to {indexes:?}")
        })
    }

    /// The last observed commit index of `node_index`.
    #[must_use]
    pub(crate) fn committed(&self, node_index: usize) -> Index {
        self.indexes[node_index].committed
    }

    /// Records the commit index of `node_index` in `term`, and adds newly committed entries to the
    /// ledger, which its log must match (R7). `entry` looks those up in that log.
    pub(crate) fn on_commit<'a>(
        &self,
        now: Time,
        node_index: usize,
        term: Term,
        committed: Index,
        ledger: &mut Ledger,
        entry: impl Fn(Index) -> &'a Entry,
    ) -> Verdict {
        let log = &self.tracked[node_index];
        while ledger.last() < committed {
            let entry = entry(ledger.last().next());
            let chain = log.chain(entry.id.index);
            let known = self.known.get(&entry.id);
            let (Some(chain), Some(known)) = (chain, known) else {
                return ensure(false, "R7", &[node_index], || {
                    format!(
                        "n{node_index} commits {}, which is not in its log",
                        entry.id
                    )
                });
            };
            ledger.push(Committed {
                id: entry.id,
                chain,
                stamp: entry.stamp,
                payload: entry.payload.clone(),
                stamped: known.appended_at,
                committed_in: term,
                committed: now,
            });
        }
        // Entries before the tracked log's base were compared when they committed.
        let matches_ledger =
            committed <= log.base.index || log.chain(committed) == ledger.chain(committed);
        ensure(matches_ledger, "R7", &[node_index], || {
            let expected = ledger.get(committed).map(|entry| entry.id);
            format!(
                "n{node_index} commits its own log through {committed}; the ledger has {expected:?}"
            )
        })
    }

    /// R14: a WAL write that begins with `first` does not overwrite an entry with itself, which
    /// discards the entries after it. `existing_term` is the term previously written at that index.
    pub(crate) fn check_overwrite(
        &mut self,
        node_index: usize,
        first: LogId,
        existing_term: Option<Term>,
    ) -> Verdict {
        // While the disk was full, the entry may have been replaced and restored in memory only.
        let truncated_from = self.truncated_from[node_index].take();
        let was_truncated =
            truncated_from.is_some_and(|truncated_from| truncated_from <= first.index);
        let is_conflict = existing_term != Some(first.term) || was_truncated;
        ensure(is_conflict, "R14", &[node_index], || {
            format!("n{node_index} truncates its log at {first} without a conflict")
        })
    }

    fn push(&mut self, now: Time, node_index: usize, entry: &Entry) -> Verdict {
        let log = &mut self.tracked[node_index];
        let before = log.entries.last().map_or(log.base_chain, |last| last.chain);
        let is_contiguous = entry.id.index == log.last().index.next();
        ensure(is_contiguous, "R4", &[node_index], || {
            format!(
                "the log of n{node_index} has a gap: {} follows {}",
                entry.id,
                log.last()
            )
        })?;
        let chain = chain_hash(before, entry);
        log.entries.push(TrackedEntry {
            term: entry.id.term,
            chain,
        });
        let known = *self.known.entry(entry.id).or_insert(KnownEntry {
            chain,
            appended_at: now,
        });
        ensure(known.chain == chain, "R4", &[node_index], || {
            format!(
                "the log of n{node_index} through {} differs from its peers'",
                entry.id
            )
        })
    }
}

fn chain_of(id: LogId, ledger: &Ledger) -> Option<u128> {
    let entry = ledger.get(id.index).map(|entry| entry.id);
    let is_known = id == LogId::ZERO || entry == Some(id);
    ledger.chain(id.index).filter(|_| is_known)
}

/// R12: after a restart or a snapshot, `node_index` uses the ledger's latest configuration through
/// `start`, or else the initial one.
pub(crate) fn check_configuration(
    node_index: usize,
    active: &Configuration,
    initial_members: &Configuration,
    start: LogId,
    ledger: &Ledger,
) -> Verdict {
    let entries = ledger.iter().rev().skip_while(|e| e.id.index > start.index);
    let mut changes = entries.filter_map(|entry| entry.payload.configuration());
    let expected = changes.next().unwrap_or(initial_members);
    ensure(active == expected, "R12", &[node_index], || {
        format!("at {start}, n{node_index} uses configuration {active:?} instead of {expected:?}")
    })
}

impl TrackedLog {
    const fn starting_at(start: LogId, base_chain: u128) -> Self {
        Self {
            base: start,
            base_chain,
            start,
            entries: Vec::new(),
        }
    }

    fn get(&self, index: Index) -> Option<TrackedEntry> {
        let offset = index.0.checked_sub(self.base.index.0)?;
        match offset.checked_sub(1) {
            None => Some(TrackedEntry {
                term: self.base.term,
                chain: self.base_chain,
            }),
            Some(position) => self.entries.get(usize::try_from(position).ok()?).copied(),
        }
    }

    fn id_at(&self, index: Index) -> Option<LogId> {
        let term = self.get(index)?.term;
        Some(LogId { term, index })
    }

    fn last(&self) -> LogId {
        self.entries.last().map_or(self.base, |last| LogId {
            term: last.term,
            index: Index(self.base.index.0 + self.entries.len() as u64),
        })
    }

    fn chain(&self, index: Index) -> Option<u128> {
        Some(self.get(index)?.chain)
    }
}

fn snapshots_match_the_ledger(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    if !step.installed_snapshot {
        return Ok(());
    }
    let (node_index, raft) = (step.node_index, step.replica.raft());
    let (start, ledger) = (raft.log_start(), &checks.ledger);
    checks
        .logs
        .on_snapshot_installed(node_index, start, ledger)?;
    let initial_members = &checks.initial_members;
    check_configuration(
        node_index,
        raft.configuration(),
        initial_members,
        start,
        ledger,
    )
}

fn logs_match(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let raft = step.replica.raft();
    let (start, last, is_leader) = (raft.log_start(), raft.last(), step.is_still_leader());
    let term_at = |index| {
        if index == start.index {
            return Some(start.term);
        }
        raft.entry(index).map(|entry| entry.id.term)
    };
    let entry = |index| raft.entry(index).expect("new entries are in memory");
    checks.logs.observe(
        step.now,
        step.node_index,
        is_leader,
        start,
        last,
        term_at,
        entry,
    )
}

fn leaders_are_complete(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    match step.elected_term() {
        Some(term) => checks
            .logs
            .check_new_leader(step.node_index, term, &checks.ledger),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::raft::Payload;
    use quorate_core::{ClusterTime, NodeId};

    use super::*;
    use crate::check::testing::{id_of, log_id};

    fn entry(term: u64, index: u64, stamp: u64) -> Entry {
        Entry {
            id: log_id(term, index),
            stamp: ClusterTime(stamp),
            payload: Payload::Empty,
        }
    }

    fn observe(logs: &mut Logs, node_index: usize, is_leader: bool, log: &[Entry]) -> Verdict {
        let at = |index: Index| log.iter().find(|entry| entry.id.index == index);
        let last = log.last().map_or(LogId::ZERO, |entry| entry.id);
        let term_at = |index| at(index).map(|entry| entry.id.term);
        let start = LogId::ZERO;
        logs.observe(
            Time(1),
            node_index,
            is_leader,
            start,
            last,
            term_at,
            |index| at(index).expect("the entry is in the log"),
        )
    }

    #[test]
    fn r12_r15_snapshots_match_the_ledger_and_keep_later_entries() {
        let log = [entry(1, 1, 5), entry(1, 2, 5), entry(1, 3, 5)];
        let (mut logs, mut ledger) = (Logs::new(2), Ledger::default());
        assert_eq!(observe(&mut logs, 0, true, &log), Ok(()));
        let entry_at = |index: Index| &log[crate::check::to_usize(index.0 - 1)];
        let verdict = logs.on_commit(Time(2), 0, Term(1), Index(2), &mut ledger, entry_at);
        assert_eq!(verdict, Ok(()));
        let two = log[1].id;
        assert!(logs.is_replaced(1, two) && !logs.is_replaced(0, two));
        let installed = |logs: &Logs, id| logs.clone().on_snapshot_installed(1, id, &ledger);
        assert_eq!(installed(&logs, two), Ok(()));
        assert_eq!(id_of(&installed(&logs, log[2].id)), "R15", "not committed");
        let other = entry(2, 2, 5).id;
        assert_eq!(id_of(&installed(&logs, other)), "R15");
        let indexes = LogIndexes {
            committed: Index(2),
            last: Index(2),
            ..LogIndexes::default()
        };
        let mut caught_up = logs.clone();
        caught_up.indexes[1] = indexes;
        let result = installed(&caught_up, two);
        assert_eq!(id_of(&result), "R15", "the snapshot is outdated");

        let only = |id: LogId| move |index| (index == id.index).then_some(id.term);
        let shrunk = logs.observe(Time(3), 0, false, two, two, only(two), entry_at);
        assert_eq!(id_of(&shrunk), "R15", "a later entry was dropped");

        let three = Configuration::of([1, 2, 3].map(NodeId));
        let fewer = Configuration::of([1, 2].map(NodeId));
        assert_eq!(check_configuration(1, &three, &three, two, &ledger), Ok(()));
        let result = check_configuration(1, &fewer, &three, two, &ledger);
        assert_eq!(id_of(&result), "R12");
    }

    #[test]
    fn r4_r7_a_recovered_log_matches_the_ledger() {
        let (written, other) = ([entry(1, 1, 5)], [entry(1, 1, 6)]);
        let (mut logs, ledger) = (Logs::new(1), Ledger::default());
        assert_eq!(observe(&mut logs, 0, true, &written), Ok(()));
        let mut restart = |start, log: &[Entry], applied| {
            id_of(&logs.on_restart(Time(2), 0, start, log, Index(applied), &ledger))
        };
        assert_eq!(restart(LogId::ZERO, &written, 0), "holds");
        assert_eq!(restart(LogId::ZERO, &other, 0), "R4");
        let result = restart(written[0].id, &[], 0);
        assert_eq!(result, "R4", "trimmed before commit");
        assert_eq!(restart(LogId::ZERO, &written, 1), "R7");
    }

    #[test]
    fn r4_entries_with_one_id_have_the_same_prefix() {
        let mut logs = Logs::new(2);
        assert_eq!(observe(&mut logs, 0, true, &[entry(1, 1, 5)]), Ok(()));
        let result = observe(&mut logs, 1, false, &[entry(1, 1, 6)]);
        assert_eq!(id_of(&result), "R4");
        let mut logs = Logs::new(2);
        let result = observe(&mut logs, 0, true, &[entry(1, 1, 5), entry(2, 2, 6)]);
        assert_eq!(result, Ok(()));
        let other_prefix = [entry(2, 1, 5), entry(2, 2, 6)];
        assert_eq!(id_of(&observe(&mut logs, 1, false, &other_prefix)), "R4");
    }

    #[test]
    fn r5_r14_only_followers_truncate_and_only_uncommitted_conflicts() {
        let long = [entry(1, 1, 5), entry(1, 2, 5)];
        let other = [entry(1, 1, 5), entry(2, 2, 5)];
        let mut logs = Logs::new(1);
        assert_eq!(observe(&mut logs, 0, false, &long), Ok(()));
        assert_eq!(observe(&mut logs, 0, false, &other), Ok(()));
        assert_eq!(id_of(&observe(&mut logs, 0, true, &other[..1])), "R5");
        let mut logs = Logs::new(1);
        assert_eq!(observe(&mut logs, 0, false, &long), Ok(()));
        let two = Index(2);
        let indexes = LogIndexes {
            first: Index(1),
            committed: two,
            last: two,
            ..LogIndexes::default()
        };
        assert_eq!(logs.observe_indexes(0, indexes), Ok(()));
        assert_eq!(id_of(&observe(&mut logs, 0, false, &other)), "R14");
        let overwritten = log_id(2, 2);
        logs.truncated_from[0] = None;
        assert_eq!(logs.check_overwrite(0, overwritten, Some(Term(1))), Ok(()));
        let result = logs.check_overwrite(0, overwritten, Some(Term(2)));
        assert_eq!(id_of(&result), "R14");
        logs.truncated_from[0] = Some(Index(2));
        let again = logs.check_overwrite(0, overwritten, Some(Term(2)));
        assert_eq!(again, Ok(()), "it was replaced in memory meanwhile");
        let result = logs.check_overwrite(0, overwritten, Some(Term(2)));
        assert_eq!(id_of(&result), "R14");
    }

    #[test]
    fn r6_r7_leaders_have_all_committed_entries_and_never_change_them() {
        let log = [entry(1, 1, 5), entry(1, 2, 5)];
        let (mut logs, mut ledger) = (Logs::new(2), Ledger::default());
        assert_eq!(observe(&mut logs, 0, true, &log), Ok(()));
        let entry_at = |index: Index| &log[crate::check::to_usize(index.0 - 1)];
        let result = logs.on_commit(Time(2), 0, Term(1), Index(2), &mut ledger, entry_at);
        assert_eq!(result, Ok(()));
        assert_eq!(ledger.last(), Index(2));
        assert_eq!(logs.check_new_leader(0, Term(2), &ledger), Ok(()));
        let other = [entry(1, 1, 5), entry(2, 2, 6)];
        assert_eq!(observe(&mut logs, 1, false, &other), Ok(()));
        let result = logs.check_new_leader(1, Term(1), &ledger);
        assert_eq!(result, Ok(()), "a superseded term");
        assert_eq!(id_of(&logs.check_new_leader(1, Term(2), &ledger)), "R6");
        let result = logs.on_commit(Time(2), 1, Term(2), Index(2), &mut ledger, entry_at);
        assert_eq!(id_of(&result), "R7");
    }

    #[test]
    fn r9_log_indexes_are_ordered_and_monotonic() {
        let mut logs = Logs::new(1);
        let ordered = LogIndexes {
            first: Index(2),
            checkpointed: Index(1),
            applied: Index(2),
            committed: Index(3),
            last: Index(4),
        };
        assert_eq!(logs.observe_indexes(0, ordered), Ok(()));
        let regressed = LogIndexes {
            applied: Index(1),
            ..ordered
        };
        assert_eq!(id_of(&logs.observe_indexes(0, regressed)), "R9");
        let (mut ahead, mut purged) = (ordered, ordered);
        ahead.applied = Index(4);
        purged.first = Index(3);
        for unordered in [ahead, purged] {
            assert_eq!(id_of(&Logs::new(1).observe_indexes(0, unordered)), "R9");
        }
    }
}

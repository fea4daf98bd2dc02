//! R4 to R7, R9, R12, R14, R15: log matching, leader completeness and state machine safety.

use std::collections::BTreeMap;

use quorate_core::raft::{Configuration, Entry};
use quorate_core::{Index, LogId, Term};

use super::rule::{Rules, Step};
use super::{Checks, Verdict, ensure};
use crate::check::ledger::{Committed, Ledger, chained};
use crate::env::clock::Time;

pub(super) const RULES: Rules = Rules {
    step: &[
        beginnings_are_of_the_ledger,
        logs_match,
        leaders_are_complete,
    ],
    ..Rules::NONE
};

/// Tracks the log of every node as a chain of hashes.
#[derive(Clone, Debug)]
pub struct Logs {
    /// The hash of the log through each (term, index). By Log Matching, it is unique.
    known: BTreeMap<LogId, Known>,
    mirrors: Vec<Mirror>,
    /// Per node: its last observed log indexes.
    marks: Vec<Marks>,
    /// Per node: the lowest index truncated since it last submitted entries to its disk.
    cuts: Vec<Option<Index>>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    chain: u128,
    /// When the entry was first observed, which is when its leader appended it.
    seen: Time,
}

/// The terms and chained hashes of a suffix of one node's log.
#[derive(Clone, Debug, Default)]
struct Mirror {
    /// The entry before the first, and the hash of the log through it.
    base: (LogId, u128),
    /// The last observed start of the node's real log.
    start: LogId,
    entries: Vec<(Term, u128)>,
}

/// A node's log indexes, which must stay ordered and must not regress (R9).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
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
    pub fn new(node_count: usize) -> Self {
        Self {
            known: BTreeMap::new(),
            mirrors: vec![Mirror::default(); node_count],
            marks: vec![Marks::default(); node_count],
            cuts: vec![None; node_count],
        }
    }

    /// Records that `node_index` recovered the log `entries`, which follow the committed entry
    /// `start`.
    ///
    /// # Errors
    /// Fails with R4 if they differ from entries seen earlier with the same IDs, and with R7 if its
    /// tables do not match the ledger.
    pub fn restarted<'a>(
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
        self.mirrors[node_index] = Mirror {
            base: (start, base),
            start,
            entries: Vec::new(),
        };
        self.cuts[node_index] = None;
        self.marks[node_index] = Marks {
            applied,
            checkpointed: applied,
            ..Marks::default()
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
    pub fn is_replaced(&self, node_index: usize, start: LogId) -> bool {
        let mirror = &self.mirrors[node_index];
        start != mirror.start && mirror.id_at(start.index) != Some(start)
    }

    /// Records that a snapshot through `start` replaced the log of `node_index`.
    ///
    /// # Errors
    /// Fails with R15 if the snapshot is not in the ledger or not beyond the commit index.
    pub fn installs(&mut self, node_index: usize, start: LogId, ledger: &Ledger) -> Verdict {
        let marks = self.marks[node_index];
        let Some(chain) = chain_of(start, ledger) else {
            return ensure(false, "R15", &[node_index], || {
                format!("n{node_index} installs a snapshot of uncommitted entry {start}")
            });
        };
        ensure(start.index > marks.committed, "R15", &[node_index], || {
            format!("n{node_index} installs an outdated snapshot of {start} at {marks:?}")
        })?;
        self.mirrors[node_index] = Mirror {
            base: (start, chain),
            start,
            entries: Vec::new(),
        };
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
    pub fn observe<'a>(
        &mut self,
        now: Time,
        node_index: usize,
        leads_since_before: bool,
        start: LogId,
        last: LogId,
        term_at: impl Fn(Index) -> Option<Term>,
        entry: impl Fn(Index) -> &'a Entry,
    ) -> Verdict {
        let mirror = &mut self.mirrors[node_index];
        let moved = std::mem::replace(&mut mirror.start, start) != start;
        if mirror.last() == last {
            return Ok(());
        }
        // By Log Matching (R4), only a suffix can differ.
        let mut removed = Vec::new();
        while mirror.last().index > mirror.base.0.index
            && term_at(mirror.last().index) != Some(mirror.last().term)
        {
            removed.push(mirror.last());
            mirror.entries.pop();
        }
        if let (Some(first), Some(through)) = (removed.last(), removed.first()) {
            let cut = self.cuts[node_index].get_or_insert(first.index);
            *cut = first.index.min(*cut);
            let committed = self.marks[node_index].committed;
            // Entries truncated for a conflict are replaced in the same step.
            let is_replaced = term_at(first.index).is_some();
            ensure(!moved || is_replaced, "R15", &[node_index], || {
                format!("n{node_index} compacts through {start} and drops {first} to {through}")
            })?;
            ensure(!leads_since_before, "R5", &[node_index], || {
                format!("leader n{node_index} truncates {first} to {through} from its own log")
            })?;
            ensure(first.index > committed, "R14", &[node_index], || {
                format!("n{node_index} truncates {first}, although {committed} is committed")
            })?;
        }
        while self.mirrors[node_index].last().index < last.index {
            let next = self.mirrors[node_index].last().index.next();
            self.push(now, node_index, entry(next))?;
        }
        Ok(())
    }

    /// Checks the log of `node_index`, which has just become leader.
    ///
    /// # Errors
    /// Fails with R6 if it lacks a committed entry.
    pub fn elected(&self, node_index: usize, term: Term, ledger: &Ledger) -> Verdict {
        // A delayed vote can elect a leader for a term that has already been superseded.
        let last = ledger.last_before(term);
        let base = self.mirrors[node_index].base.0.index;
        let holds = last <= base || self.mirrors[node_index].chain(last) == ledger.chain(last);
        ensure(holds, "R6", &[node_index], || {
            let own = self.mirrors[node_index].last();
            format!(
                "n{node_index} leads term {term}, but its log at {own} lacks committed entry {last}"
            )
        })
    }

    /// Records the current log indexes of `node_index`.
    ///
    /// # Errors
    /// Fails with R9 if they are out of order or have regressed.
    pub fn progress(&mut self, node_index: usize, marks: Marks) -> Verdict {
        let before = std::mem::replace(&mut self.marks[node_index], marks);
        let ordered = marks.first.0 <= marks.checkpointed.0 + 1
            && marks.checkpointed <= marks.applied
            && marks.applied <= marks.committed
            && marks.committed <= marks.last;
        ensure(ordered, "R9", &[node_index], || {
            format!("n{node_index} has indexes out of order: {marks:?}")
        })?;
        let forward = marks.committed >= before.committed && marks.applied >= before.applied;
        ensure(forward, "R9", &[node_index], || {
            format!("n{node_index} goes back from {before:?} to {marks:?}")
        })
    }

    /// The last observed commit index of `node_index`.
    #[must_use]
    pub fn committed(&self, node_index: usize) -> Index {
        self.marks[node_index].committed
    }

    /// Records the commit index of `node_index` in `term`, and adds newly committed entries to the
    /// ledger. `entry` looks those up in the node's log.
    ///
    /// # Errors
    /// Fails with R7 if its log differs from the ledger.
    pub fn commits<'a>(
        &self,
        now: Time,
        node_index: usize,
        term: Term,
        committed: Index,
        ledger: &mut Ledger,
        entry: impl Fn(Index) -> &'a Entry,
    ) -> Verdict {
        let mirror = &self.mirrors[node_index];
        while ledger.last() < committed {
            let entry = entry(ledger.last().next());
            let chain = mirror.chain(entry.id.index);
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
                stamped: known.seen,
                committed_in: term,
                committed: now,
            });
        }
        // Entries before the mirror's base were compared when they committed.
        let holds =
            committed <= mirror.base.0.index || mirror.chain(committed) == ledger.chain(committed);
        ensure(holds, "R7", &[node_index], || {
            let theirs = ledger.get(committed).map(|entry| entry.id);
            format!(
                "n{node_index} commits its own log through {committed}; the ledger has {theirs:?}"
            )
        })
    }

    /// Checks a WAL write by `node_index` that begins with `first`. `there` is the term of the
    /// entry previously written at that index.
    ///
    /// # Errors
    /// Fails with R14 if it overwrites an entry with itself, which discards the entries after it.
    pub fn overwrites(&mut self, node_index: usize, first: LogId, there: Option<Term>) -> Verdict {
        // While the disk was full, the entry may have been replaced and restored in memory only.
        let cut = self.cuts[node_index].take();
        let was_cut = cut.is_some_and(|cut| cut <= first.index);
        ensure(
            there != Some(first.term) || was_cut,
            "R14",
            &[node_index],
            || format!("n{node_index} truncates its log at {first} without a conflict"),
        )
    }

    fn push(&mut self, now: Time, node_index: usize, entry: &Entry) -> Verdict {
        let mirror = &mut self.mirrors[node_index];
        let before = mirror.entries.last().map_or(mirror.base.1, |last| last.1);
        let follows = entry.id.index == mirror.last().index.next();
        ensure(follows, "R4", &[node_index], || {
            format!("n{node_index} has {} after {}", entry.id, mirror.last())
        })?;
        let chain = chained(before, entry);
        mirror.entries.push((entry.id.term, chain));
        let known = *self
            .known
            .entry(entry.id)
            .or_insert(Known { chain, seen: now });
        ensure(known.chain == chain, "R4", &[node_index], || {
            format!(
                "the log of n{node_index} through {} differs from its peers'",
                entry.id
            )
        })
    }
}

/// The hash of the ledger through `id`, if `id` is committed.
fn chain_of(id: LogId, ledger: &Ledger) -> Option<u128> {
    let entry = ledger.get(id.index).map(|entry| entry.id);
    let is_known = id == LogId::ZERO || entry == Some(id);
    ledger.chain(id.index).filter(|_| is_known)
}

/// Checks the configuration that `node_index` uses at `start`, after a restart or a snapshot.
///
/// # Errors
/// Fails with R12 unless it is the ledger's latest through `start`, or else the initial one.
pub fn in_force(
    node_index: usize,
    shown: &Configuration,
    initial_members: &Configuration,
    start: LogId,
    ledger: &Ledger,
) -> Verdict {
    let entries = ledger.iter().rev().skip_while(|e| e.id.index > start.index);
    let mut changes = entries.filter_map(|entry| entry.payload.configuration());
    let due = changes.next().unwrap_or(initial_members);
    ensure(shown == due, "R12", &[node_index], || {
        format!("at {start}, n{node_index} uses configuration {shown:?} instead of {due:?}")
    })
}

impl Mirror {
    fn id_at(&self, index: Index) -> Option<LogId> {
        let after = index.0.checked_sub(self.base.0.index.0)?;
        match after.checked_sub(1) {
            None => Some(self.base.0),
            Some(place) => {
                let &(term, _) = self.entries.get(usize::try_from(place).ok()?)?;
                Some(LogId { term, index })
            }
        }
    }

    fn last(&self) -> LogId {
        match self.entries.last() {
            Some(&(term, _)) => LogId {
                term,
                index: Index(self.base.0.index.0 + self.entries.len() as u64),
            },
            None => self.base.0,
        }
    }

    fn chain(&self, index: Index) -> Option<u128> {
        let after = index.0.checked_sub(self.base.0.index.0)?;
        match after.checked_sub(1) {
            None => Some(self.base.1),
            Some(place) => Some(self.entries.get(usize::try_from(place).ok()?)?.1),
        }
    }
}

fn beginnings_are_of_the_ledger(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft) = (step.node_index, step.replica.raft());
    let (shown, initial_members, ledger) = (
        raft.configuration(),
        &checks.initial_members,
        &checks.ledger,
    );
    if step.installs {
        checks.logs.installs(node_index, raft.log_start(), ledger)?;
        in_force(node_index, shown, initial_members, raft.log_start(), ledger)?;
    }

    Ok(())
}

fn logs_match(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let raft = step.replica.raft();
    let (start, last, leads) = (raft.log_start(), raft.last(), step.still_leads());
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
        leads,
        start,
        last,
        term_at,
        entry,
    )
}

fn leaders_are_complete(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    match step.elected() {
        Some(term) => checks.logs.elected(step.node_index, term, &checks.ledger),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::raft::Payload;
    use quorate_core::{ClusterTime, NodeId};

    use super::super::id_of;
    use super::*;

    fn entry(term: u64, index: u64, stamp: u64) -> Entry {
        Entry {
            id: LogId {
                term: Term(term),
                index: Index(index),
            },
            stamp: ClusterTime(stamp),
            payload: Payload::Empty,
        }
    }

    fn observe(logs: &mut Logs, node_index: usize, leads: bool, log: &[Entry]) -> Verdict {
        let at = |index: Index| log.iter().find(|entry| entry.id.index == index);
        let last = log.last().map_or(LogId::ZERO, |entry| entry.id);
        let term_at = |index| at(index).map(|entry| entry.id.term);
        let start = LogId::ZERO;
        logs.observe(Time(1), node_index, leads, start, last, term_at, |index| {
            at(index).expect("there")
        })
    }

    #[test]
    fn r12_r15_snapshots_match_the_ledger_and_keep_later_entries() {
        let log = [entry(1, 1, 5), entry(1, 2, 5), entry(1, 3, 5)];
        let (mut logs, mut ledger) = (Logs::new(2), Ledger::default());
        assert_eq!(observe(&mut logs, 0, true, &log), Ok(()));
        let place = |index: Index| &log[usize::try_from(index.0 - 1).expect("small")];
        let commits = logs.commits(Time(2), 0, Term(1), Index(2), &mut ledger, place);
        assert_eq!(commits, Ok(()));
        let two = log[1].id;
        assert!(logs.is_replaced(1, two) && !logs.is_replaced(0, two));
        let installed = |logs: &Logs, id| logs.clone().installs(1, id, &ledger);
        assert_eq!(installed(&logs, two), Ok(()));
        assert_eq!(id_of(&installed(&logs, log[2].id)), "R15", "not committed");
        let other = entry(2, 2, 5).id;
        assert_eq!(id_of(&installed(&logs, other)), "R15");
        let marks = Marks {
            committed: Index(2),
            last: Index(2),
            ..Marks::default()
        };
        let mut behind = logs.clone();
        behind.marks[1] = marks;
        assert_eq!(id_of(&installed(&behind, two)), "R15", "it takes it back");

        let kept = |id: LogId| move |index| (index == id.index).then_some(id.term);
        let shrinks = logs.observe(Time(3), 0, false, two, two, kept(two), place);
        assert_eq!(id_of(&shrinks), "R15", "what followed is gone");

        let (three, five) = ([1, 2, 3].map(NodeId), [1, 2].map(NodeId));
        let (three, two_of) = (Configuration::of(three), Configuration::of(five));
        assert_eq!(in_force(1, &three, &three, two, &ledger), Ok(()));
        assert_eq!(id_of(&in_force(1, &two_of, &three, two, &ledger)), "R12");
    }

    #[test]
    fn r4_r7_a_start_from_an_impossible_log() {
        let (written, other) = ([entry(1, 1, 5)], [entry(1, 1, 6)]);
        let (mut logs, ledger) = (Logs::new(1), Ledger::default());
        assert_eq!(observe(&mut logs, 0, true, &written), Ok(()));
        let mut starts = |start, log: &[Entry], applied| {
            id_of(&logs.restarted(Time(2), 0, start, log, Index(applied), &ledger))
        };
        assert_eq!(starts(LogId::ZERO, &written, 0), "holds");
        assert_eq!(starts(LogId::ZERO, &other, 0), "R4");
        assert_eq!(starts(written[0].id, &[], 0), "R4", "trimmed before commit");
        assert_eq!(starts(LogId::ZERO, &written, 1), "R7");
    }

    #[test]
    fn r4_one_id_for_two_entries() {
        let mut logs = Logs::new(2);
        assert_eq!(observe(&mut logs, 0, true, &[entry(1, 1, 5)]), Ok(()));
        assert_eq!(
            id_of(&observe(&mut logs, 1, false, &[entry(1, 1, 6)])),
            "R4"
        );
        let mut logs = Logs::new(2);
        assert_eq!(
            observe(&mut logs, 0, true, &[entry(1, 1, 5), entry(2, 2, 6)]),
            Ok(())
        );
        let other_prefix = [entry(2, 1, 5), entry(2, 2, 6)];
        assert_eq!(id_of(&observe(&mut logs, 1, false, &other_prefix)), "R4");
    }

    #[test]
    fn r5_r14_allowed_truncation_and_trimming() {
        let long = [entry(1, 1, 5), entry(1, 2, 5)];
        let other = [entry(1, 1, 5), entry(2, 2, 5)];
        let mut logs = Logs::new(1);
        assert_eq!(observe(&mut logs, 0, false, &long), Ok(()));
        assert_eq!(observe(&mut logs, 0, false, &other), Ok(()));
        assert_eq!(id_of(&observe(&mut logs, 0, true, &other[..1])), "R5");
        let mut logs = Logs::new(1);
        assert_eq!(observe(&mut logs, 0, false, &long), Ok(()));
        let two = Index(2);
        let marks = Marks {
            first: Index(1),
            committed: two,
            last: two,
            ..Marks::default()
        };
        assert_eq!(logs.progress(0, marks), Ok(()));
        assert_eq!(id_of(&observe(&mut logs, 0, false, &other)), "R14");
        let over = LogId {
            term: Term(2),
            index: Index(2),
        };
        logs.cuts[0] = None;
        assert_eq!(logs.overwrites(0, over, Some(Term(1))), Ok(()));
        assert_eq!(id_of(&logs.overwrites(0, over, Some(Term(2)))), "R14");
        logs.cuts[0] = Some(Index(2));
        let again = logs.overwrites(0, over, Some(Term(2)));
        assert_eq!(again, Ok(()), "another took its place meanwhile");
        assert_eq!(id_of(&logs.overwrites(0, over, Some(Term(2)))), "R14");
    }

    #[test]
    fn r6_r7_the_ledger_is_held_and_never_changes() {
        let log = [entry(1, 1, 5), entry(1, 2, 5)];
        let (mut logs, mut ledger) = (Logs::new(2), Ledger::default());
        assert_eq!(observe(&mut logs, 0, true, &log), Ok(()));
        let place = |index: Index| &log[usize::try_from(index.0 - 1).expect("small")];
        assert_eq!(
            logs.commits(Time(2), 0, Term(1), Index(2), &mut ledger, place),
            Ok(())
        );
        assert_eq!(ledger.last(), Index(2));
        assert_eq!(logs.elected(0, Term(2), &ledger), Ok(()));
        let other = [entry(1, 1, 5), entry(2, 2, 6)];
        assert_eq!(observe(&mut logs, 1, false, &other), Ok(()));
        assert_eq!(
            logs.elected(1, Term(1), &ledger),
            Ok(()),
            "an election that is over"
        );
        assert_eq!(id_of(&logs.elected(1, Term(2), &ledger)), "R6");
        assert_eq!(
            id_of(&logs.commits(Time(2), 1, Term(2), Index(2), &mut ledger, place)),
            "R7"
        );
    }

    #[test]
    fn r9_marks_out_of_order() {
        let mut logs = Logs::new(1);
        let good = Marks {
            first: Index(2),
            checkpointed: Index(1),
            applied: Index(2),
            committed: Index(3),
            last: Index(4),
        };
        assert_eq!(logs.progress(0, good), Ok(()));
        let back = Marks {
            applied: Index(1),
            ..good
        };
        assert_eq!(id_of(&logs.progress(0, back)), "R9");
        let mut logs = Logs::new(1);
        let ahead = Marks {
            applied: Index(4),
            ..good
        };
        assert_eq!(id_of(&logs.progress(0, ahead)), "R9");
        let mut logs = Logs::new(1);
        let purged = Marks {
            first: Index(3),
            ..good
        };
        assert_eq!(id_of(&logs.progress(0, purged)), "R9");
    }
}

//! E1, E2, E4, E5, R15: stores are equal at equal indexes. W6, B3: history retention.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::store::{Auth, Member, Path, Row, RowKey, Settings, SliceInfo, Store, Tree};
use quorate_core::{ClusterTime, Index, LogId, NodeId, V2Index};

use super::rule::{Apply, Rules};
use super::{Checks, Verdict, Violation, ensure};
use crate::check::ledger::Ledger;
use crate::check::model::{Model, Tally};
use crate::env::tables::Rows;

pub(super) const RULES: Rules = Rules {
    apply: &[stores_agree, statistics_count_all, the_past_is_the_models],
    audit: &[history_keeps_its_limits, tables_are_the_models],
    ..Rules::NONE
};

/// A summary of a store's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shown {
    /// The last entry applied.
    pub applied: LogId,
    /// Its set hash: keys, order of TTLs, clock, sessions, history.
    pub hash: u128,
    /// Its v2 index.
    pub revision: V2Index,
    /// Its clock.
    pub clock: ClusterTime,
    /// The oldest event it keeps.
    pub oldest: V2Index,
}

/// How a store reached its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It applied entries.
    Log,
    /// It was just loaded from its own disk.
    Disk,
    /// It was just installed from a snapshot.
    Snapshot,
}

impl Shown {
    /// Summarizes `store`.
    #[must_use]
    pub fn of(store: &Store) -> Self {
        Self {
            applied: store.applied(),
            hash: store.hash(),
            revision: store.revision(),
            clock: store.clock(),
            oldest: store.oldest(),
        }
    }
}

/// The history of a store at one moment.
#[derive(Clone, Debug, Default)]
pub struct Kept {
    /// The oldest event that it serves.
    pub oldest: V2Index,
    /// Its v2 index.
    pub revision: V2Index,
    /// Its clock.
    pub clock: ClusterTime,
    /// Bytes of all history.
    pub bytes: u64,
    /// The closed slices, oldest first.
    pub slices: Vec<Arc<SliceInfo>>,
}

impl Kept {
    /// The history of `store`.
    #[must_use]
    pub fn of(store: &Store) -> Self {
        Self {
            oldest: store.oldest(),
            revision: store.revision(),
            clock: store.clock(),
            bytes: store.history_bytes(),
            slices: store.slices().cloned().collect(),
        }
    }

    /// Checks the retained history against `limits` and against the history `before`, which had the
    /// same limits. The count limit retains events from `by_count` on. Events after `seen` belong
    /// to the last entry and are always retained.
    ///
    /// # Errors
    /// Fails with W6 if history was evicted too early or too late.
    pub fn is_due(
        &self,
        node_index: usize,
        before: &Self,
        limits: &Settings,
        (by_count, seen): (u64, u64),
    ) -> Verdict {
        let too_old = |slice: &SliceInfo| self.clock.since(slice.at) > limits.history_age;
        let wrong = |description: &str| {
            let (oldest, first) = (self.oldest, self.slices.first());
            let at = format!("{} of {} bytes", self.revision, self.bytes);
            let description = format!(
                "n{node_index} at {at} retains history from {oldest}, {first:?}: {description}"
            );
            Err(Violation::new("W6", &[node_index], description))
        };
        let closed: u64 = self.slices.iter().map(|slice| slice.bytes).sum();
        let open = self.bytes.checked_sub(closed);
        let slice_max = limits.slice_bytes.min(limits.history_bytes / 2);
        if open.is_none_or(|open| open > slice_max) {
            return wrong("the open slice is too large, or its bytes are not counted");
        }
        let Some(first) = self.slices.first() else {
            return if self.oldest.0 < by_count {
                wrong("too many events are retained")
            } else {
                Ok(())
            };
        };
        if self.oldest.0 != by_count.max(first.id.revision.0) {
            return wrong("the oldest index does not match the retention settings");
        }
        // Each entry evicts at most one slice, however many are due.
        let was_first = before.slices.first().is_some_and(|it| it.id == first.id);
        let is_new = first.last_index.0 > seen;
        if was_first
            && !is_new
            && (too_old(first)
                || self.bytes > limits.history_bytes
                || first.last_index.0 < by_count)
        {
            return wrong("the first slice should have been dropped");
        }
        let last_dropped = before
            .slices
            .iter()
            // A slice that was kept only for its v3 revision had already been evicted for v2.
            .filter(|slice| slice.last_index >= before.oldest)
            .find(|slice| slice.last_index.next() == first.id.revision);
        match last_dropped {
            Some(slice)
                if !too_old(slice)
                    && slice.last_index.0 >= by_count
                    && self.bytes + slice.bytes <= limits.history_bytes / 8 * 7 =>
            {
                wrong("the previous slice should have been kept")
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// The first store state seen at each index.
#[derive(Clone, Debug, Default)]
pub struct States {
    first: BTreeMap<Index, (usize, Shown)>,
}

impl States {
    /// Compares the store of `node_index` with other stores at the same index and with the model.
    ///
    /// # Errors
    /// Fails with E1 if another store differed (E4 after recovery, R15 after a snapshot), and with
    /// E5 if the model has another v2 index or clock.
    pub fn shows(
        &mut self,
        node_index: usize,
        shown: Shown,
        origin: Origin,
        model: &Model,
    ) -> Verdict {
        let index = shown.applied.index;
        let &mut (other, first) = self.first.entry(index).or_insert((node_index, shown));
        let id = match origin {
            Origin::Log => "E1",
            Origin::Disk => "E4",
            Origin::Snapshot => "R15",
        };
        ensure(first == shown, id, &[other, node_index], || {
            format!("at index {index}, n{other} has {first:?}, and n{node_index} has {shown:?}")
        })?;
        let revision = model.revision_at(index);
        ensure(
            revision == Some(shown.revision.0),
            "E5",
            &[node_index],
            || {
                format!(
                    "at index {index}, n{node_index} has v2 index {}; expected {revision:?}",
                    shown.revision
                )
            },
        )
    }

    /// Checks a snapshot that `node_index` received.
    ///
    /// # Errors
    /// Fails with R15 if it is not the ledger's state at its index.
    pub fn receives(&mut self, node_index: usize, shown: Shown, ledger: &Ledger) -> Verdict {
        let index = shown.applied.index;
        let entry = ledger.get(index).map(|entry| entry.id);
        ensure(entry == Some(shown.applied), "R15", &[node_index], || {
            let last = shown.applied;
            format!("n{node_index} is sent a snapshot of {last}, where the ledger has {entry:?}")
        })?;
        let (other, first) = *self.first.entry(index).or_insert((node_index, shown));
        ensure(first == shown, "R15", &[other, node_index], || {
            format!("at index {index}, n{other} had {first:?}, and n{node_index} is sent {shown:?}")
        })
    }

    /// Checks the `store` that `node_index` loaded from `rows`.
    ///
    /// # Errors
    /// Fails with E2 if it encodes to other rows, with W6 if its history size is wrong, and with B3
    /// if it has tombstones older than its history.
    pub fn restored(node_index: usize, store: &Store, rows: &Rows) -> Verdict {
        let again: Rows = store.encode().collect();
        ensure(again == *rows, "E2", &[node_index], || {
            let key = again.iter().find(|(key, row)| rows.get(*key) != Some(*row));
            let lost = rows.keys().find(|key| !again.contains_key(*key));
            let last = store.applied();
            format!(
                "n{node_index} re-encodes the snapshot of {last} differently: {key:x?}, {lost:x?}"
            )
        })?;
        let is_event = |key: &[u8]| matches!(RowKey::decode(key), Some(RowKey::Event(_)));
        let open = rows.iter().filter(|(key, _)| is_event(key));
        let open: usize = open.map(|(key, row)| key.len() + row.len()).sum();
        let closed: u64 = store.slices().map(|slice| slice.bytes).sum();
        let bytes = closed + open as u64;
        ensure(store.history_bytes() == bytes, "W6", &[node_index], || {
            let counted = store.history_bytes();
            format!("n{node_index} accounts {counted} bytes for a history of {bytes}")
        })?;
        let closed = store.slices().next().map(|slice| slice.id.revision);
        let open = rows.keys().find_map(|key| match RowKey::decode(key) {
            Some(RowKey::Event(id)) => Some(id.revision),
            _ => None,
        });
        let first = closed.or(open).unwrap_or(store.revision().next());
        Self::forgets(node_index, first, rows)
    }

    /// Checks the tombstones in `rows`, given that history starts at `first`.
    ///
    /// # Errors
    /// Fails with B3 if older ones remain.
    fn forgets(node_index: usize, first: V2Index, rows: &Rows) -> Verdict {
        let tombstones = rows.iter().filter_map(|(key, row)| {
            let key = RowKey::decode(key).filter(|key| matches!(key, RowKey::Tombstone(_)))?;
            if let Row::Tombstone(id) = Row::decode(&key, row)? {
                Some(id.revision)
            } else {
                None
            }
        });
        let stale = tombstones.filter(|removed| *removed < first).count() as u64;
        // An entry retires a bounded number, and each tombstone had an event of its own.
        let is_under_way = first.0 > Settings::TOMBSTONES_RETIRED_MAX as u64 + stale;
        ensure(stale == 0 || is_under_way, "B3", &[node_index], || {
            format!(
                "n{node_index} has {stale} tombstones older than its history, which \
                 starts at {first}"
            )
        })
    }

    /// The operations from before `store` was loaded, which its statistics omit. `None` if the
    /// model is behind the store.
    #[must_use]
    pub fn uncounted(store: &Store, model: &Model) -> Option<Tally> {
        let all = model.tally(store.applied().index)?;
        Some(all.without(&Tally::of(store.stats())))
    }

    /// Compares the subtree of `node_index` at `path` with the model's at `applied`.
    ///
    /// # Errors
    /// Fails with E5 if they differ.
    pub fn holds(
        node_index: usize,
        applied: Index,
        tree: Option<&Tree>,
        path: &Path,
        model: &Model,
    ) -> Verdict {
        let expected = model.get(applied, path, true);
        let agree = match (tree, &expected) {
            (Some(tree), Ok(found)) => found.agrees(tree),
            (None, Err(_)) => true,
            (Some(_), Err(_)) | (None, Ok(_)) => false,
        };
        if agree {
            return Ok(());
        }
        Err(Violation::new(
            "E5",
            &[node_index],
            format!(
                "at index {applied}, n{node_index} has {tree:?} at {path}; expected {expected:?}"
            ),
        ))
    }

    /// Compares the number of cached responses at `node_index` with the model's at `applied`.
    ///
    /// # Errors
    /// Fails with E5 if they differ.
    pub fn keeps(node_index: usize, applied: Index, answers: usize, model: &Model) -> Verdict {
        let expected = model.kept(applied);
        ensure(expected == Some(answers), "E5", &[node_index], || {
            format!(
                "at index {applied}, n{node_index} caches {answers} responses; expected \
                 {expected:?}"
            )
        })
    }

    /// Checks the `oldest` event that `node_index` retains at `applied`.
    ///
    /// # Errors
    /// Fails with W6 if the last entry's events were evicted before watchers could get them.
    pub fn reaches(node_index: usize, applied: Index, oldest: V2Index, model: &Model) -> Verdict {
        let seen = model.revision_at(Index(applied.0.saturating_sub(1)));
        let cleared = model.cleared_through(applied);
        ensure(
            cleared == 0 || oldest.0 > cleared,
            "W6",
            &[node_index],
            || {
                format!(
                    "n{node_index} retains history from {oldest}, but the index skipped \
                     to {cleared}"
                )
            },
        )?;
        ensure(
            seen.is_none_or(|seen| oldest.0 <= seen.max(cleared) + 1),
            "W6",
            &[node_index],
            || {
                format!(
                    "n{node_index} retains history from {oldest} at {applied}; previously {seen:?}"
                )
            },
        )
    }

    /// Compares the member attributes at `node_index` with the model's at `applied`.
    ///
    /// # Errors
    /// Fails with E5 if they differ.
    pub fn knows(
        node_index: usize,
        applied: Index,
        members: &BTreeMap<NodeId, Arc<Member>>,
        model: &Model,
    ) -> Verdict {
        let known = members.iter();
        let known = known.map(|(node, member)| (*node, &member.name, &member.client_urls));
        let expected = model.members(applied);
        let expected =
            expected.map(|reported| (reported.member, &reported.name, &reported.client_urls));
        ensure(known.eq(expected), "E5", &[node_index], || {
            let expected: Vec<_> = model.members(applied).collect();
            format!(
                "at index {applied}, n{node_index} has members {members:?}; expected {expected:?}"
            )
        })
    }

    /// Compares the users and roles at `node_index` with the model's at `applied`.
    ///
    /// # Errors
    /// Fails with E5 if they differ.
    pub fn permits(node_index: usize, applied: Index, auth: &Auth, model: &Model) -> Verdict {
        let expected = model.users(applied);
        let users = auth.users().iter().map(|(name, user)| (name, &**user));
        let roles = auth.roles().iter().map(|(name, role)| (name, &**role));
        let is_same = auth.changed() == expected.changed
            && auth.is_enabled() == expected.enabled
            && users.eq(&expected.users)
            && roles.eq(&expected.roles);
        ensure(is_same, "E5", &[node_index], || {
            format!("at index {applied}, n{node_index} has {auth:?}; expected {expected:?}")
        })
    }
}

/// E5: within one process, statistics never fall.
fn counts_on(node_index: usize, before: &Tally, now: &Tally) -> Verdict {
    ensure(now.covers(before), "E5", &[node_index], || {
        format!("the statistics of n{node_index} fell from {before:?} to {now:?}")
    })
}

/// E5: the offset between a process's statistics and the model's stays constant.
fn counts_all(node_index: usize, lacked: Option<Tally>, lacks: Option<Tally>) -> Verdict {
    ensure(lacked == lacks, "E5", &[node_index], || {
        format!("the statistics offset of n{node_index} changed from {lacked:?} to {lacks:?}")
    })
}

fn stores_agree(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let shown = Shown::of(apply.replica.store());
    checks
        .states
        .shows(apply.node_index, shown, apply.origin, &checks.model)
}

fn statistics_count_all(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, store) = (apply.node_index, apply.replica.store());
    let tally = Tally::of(store.stats());
    let before = std::mem::replace(&mut checks.records[node_index].tally, tally);
    if apply.origin != Origin::Disk {
        counts_on(node_index, &before, &tally)?;
    }
    let uncounted = States::uncounted(store, &checks.model);
    let before = std::mem::replace(&mut checks.records[node_index].uncounted, uncounted);
    if apply.origin == Origin::Log {
        counts_all(node_index, before, uncounted)?;
    }
    Ok(())
}

fn the_past_is_the_models(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let store = apply.replica.store();
    States::keeps(
        apply.node_index,
        apply.index,
        store.answer_count(),
        &checks.model,
    )?;
    States::reaches(apply.node_index, apply.index, store.oldest(), &checks.model)
}

fn history_keeps_its_limits(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (model, state) = (&checks.model, &mut checks.records[apply.node_index]);
    if apply.index >= model.configured()
        && let Some(by_count) = model.counted(apply.index)
        && let Some(seen) = model.revision_at(Index(apply.index.0.saturating_sub(1)))
    {
        if apply.since < model.configured().max(model.v3.purge(apply.index).0) {
            // History that was purged, or evicted under other limits, says nothing about these.
            state.kept = Kept::default();
        }
        let kept = Kept::of(apply.replica.store());
        // The slice with the newest v3 revision outlives the limits, hidden from v2.
        let newest = model.v3.revision_at(apply.index);
        let is_pinned = kept.slices.first().is_some_and(|first| {
            first.last_index < kept.oldest
                && newest > 0
                && model.v3.revision_at_v2_index(first.last_index.0) == newest
        });
        if !is_pinned {
            kept.is_due(
                apply.node_index,
                &state.kept,
                model.settings(),
                (by_count, seen),
            )?;
        }
        state.kept = kept;
    }
    Ok(())
}

fn tables_are_the_models(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, at, store) = (apply.node_index, apply.index, apply.replica.store());
    States::knows(node_index, at, store.members(), &checks.model)?;
    States::permits(node_index, at, store.auth(), &checks.model)?;
    let root = Path::root();
    let tree = store.get(&root, true).ok();
    States::holds(node_index, at, tree.as_ref(), &root, &checks.model)
}

#[cfg(test)]
mod tests {
    use quorate_core::raft::Payload;
    use quorate_core::store::{
        Append, AuthEdit, ClientRequest, Command, NodeState, Operation, Path, Publish,
    };
    use quorate_core::{ChangeId, Term};

    use super::super::id_of;
    use super::*;
    use crate::check::ledger::Committed;
    use crate::env::clock::Time;

    fn shown(hash: u128, revision: u64) -> Shown {
        Shown {
            applied: LogId {
                term: Term(1),
                index: Index(1),
            },
            hash,
            revision: V2Index(revision),
            clock: ClusterTime::ZERO,
            oldest: V2Index::ZERO,
        }
    }

    fn model() -> Model {
        let mut model = Model::new();
        model.apply(ClusterTime::ZERO, &Payload::Empty);
        model
    }

    #[test]
    fn e5_statistics_that_fall_or_miss_something() {
        let stats = quorate_core::store::StoreStats {
            expired: 1,
            ..Default::default()
        };
        let (none, one) = (Tally::default(), Tally::of(&stats));
        assert_eq!(counts_on(0, &one, &one), Ok(()));
        assert_eq!(id_of(&counts_on(0, &one, &none)), "E5");
        assert_eq!(counts_all(0, Some(one), Some(one)), Ok(()));
        assert_eq!(id_of(&counts_all(0, Some(none), Some(one))), "E5");
    }

    #[test]
    fn e1_e4_two_states_at_one_index() {
        let mut states = States::default();
        assert_eq!(states.shows(0, shown(7, 0), Origin::Log, &model()), Ok(()));
        assert_eq!(states.shows(1, shown(7, 0), Origin::Disk, &model()), Ok(()));
        assert_eq!(
            id_of(&states.shows(1, shown(8, 0), Origin::Log, &model())),
            "E1"
        );
        assert_eq!(
            id_of(&states.shows(0, shown(8, 0), Origin::Disk, &model())),
            "E4"
        );
        let came = states.shows(0, shown(8, 0), Origin::Snapshot, &model());
        assert_eq!(id_of(&came), "R15");
    }

    #[test]
    fn r15_a_snapshot_of_another_state() {
        let mut ledger = Ledger::default();
        ledger.push(Committed {
            id: shown(7, 0).applied,
            chain: 0,
            stamp: ClusterTime::ZERO,
            payload: Payload::Empty,
            stamped: Time(0),
            committed_in: Term(1),
            committed: Time(0),
        });
        let mut states = States::default();
        assert_eq!(states.receives(0, shown(7, 0), &ledger), Ok(()));
        assert_eq!(states.receives(1, shown(7, 0), &ledger), Ok(()));
        assert_eq!(id_of(&states.receives(1, shown(8, 0), &ledger)), "R15");
        let other = Shown {
            applied: LogId {
                term: Term(2),
                index: Index(1),
            },
            ..shown(7, 0)
        };
        assert_eq!(id_of(&states.receives(1, other, &ledger)), "R15");
    }

    #[test]
    fn e2_rows_that_do_not_come_back() {
        let mut store = Store::new();
        let id = shown(7, 0).applied;
        store.skip(id, ClusterTime(5));
        let mut rows: Rows = store.encode().collect();
        let loaded = Store::load(rows.iter()).expect("whole");
        assert_eq!(States::restored(0, &loaded, &rows), Ok(()));
        rows.pop_last();
        assert_eq!(id_of(&States::restored(0, &loaded, &rows)), "E2");
    }

    #[test]
    fn b3_tombstones_that_outlive_their_history() {
        let tombstones = |revisions: std::ops::Range<u64>| {
            let rows = revisions.map(|revision| {
                let key = RowKey::Tombstone(revision.to_string().as_str().into());
                let id = ChangeId {
                    revision: V2Index(revision),
                    sub: 0,
                };
                (key.encode(), Row::Tombstone(id).encode())
            });
            rows.collect::<Rows>()
        };
        let forgets = |first, rows| id_of(&States::forgets(0, V2Index(first), &rows));
        assert_eq!(forgets(9, tombstones(9..20)), "holds");
        assert_eq!(forgets(9, tombstones(8..20)), "B3");
        assert_eq!(
            forgets(300, tombstones(260..300)),
            "holds",
            "more in a moment"
        );
        assert_eq!(forgets(300, tombstones(250..300)), "B3");
    }

    #[test]
    fn w6_history_kept_too_long_or_dropped_too_early() {
        let slice = |first, last| {
            let id = |revision| ChangeId {
                revision: V2Index(revision),
                sub: 0,
            };
            Arc::new(SliceInfo {
                id: id(first),
                last: id(last),
                last_index: V2Index(last),
                rows: 5,
                bytes: 50,
                hash: 0,
                at: ClusterTime(last),
            })
        };
        let kept = |oldest, first| Kept {
            oldest: V2Index(oldest),
            revision: V2Index(20),
            clock: ClusterTime(20),
            bytes: if first == 1 { 150 } else { 100 },
            slices: if first == 1 {
                vec![slice(1, 5), slice(6, 15)]
            } else {
                vec![slice(6, 15)]
            },
        };
        let limits = |events: u64, bytes, age| {
            let limits = Settings {
                history_events: events,
                history_bytes: bytes,
                history_age: std::time::Duration::from_nanos(age),
                ..Settings::default()
            };
            (limits, if events == 0 { 0 } else { 21 - events })
        };
        let before = kept(1, 1);
        let due = |now: &Kept, (limits, by_count): (Settings, u64)| {
            now.is_due(0, &before, &limits, (by_count, 15))
        };
        assert_eq!(due(&kept(1, 1), limits(0, 150, 15)), Ok(()));
        assert_eq!(id_of(&due(&kept(1, 1), limits(0, 149, 15))), "W6");
        assert_eq!(id_of(&due(&kept(1, 1), limits(0, 150, 14))), "W6");
        assert_eq!(due(&kept(6, 6), limits(0, 149, 15)), Ok(()));
        assert_eq!(due(&kept(6, 6), limits(0, 150, 14)), Ok(()));
        assert_eq!(
            due(&kept(6, 6), limits(0, 160, 15)),
            Ok(()),
            "almost too much"
        );
        assert_eq!(id_of(&due(&kept(6, 6), limits(0, 176, 15))), "W6");
        assert_eq!(due(&kept(11, 6), limits(10, 150, 15)), Ok(()));
        assert_eq!(id_of(&due(&kept(12, 6), limits(10, 150, 15))), "W6");
        for wrong in [49, 101 + Settings::default().slice_bytes] {
            let miscounted = Kept {
                bytes: wrong,
                ..kept(6, 6)
            };
            assert_eq!(id_of(&due(&miscounted, limits(0, wrong, 15))), "W6");
        }
    }

    #[test]
    fn w6_the_newest_event_is_kept() {
        let mut model = model();
        let seen = model.revision_at(Index(0)).expect("before all");
        let reaches = |oldest, model: &Model| States::reaches(0, Index(1), V2Index(oldest), model);
        model.apply(ClusterTime::ZERO, &Payload::Empty);
        assert_eq!(reaches(seen + 1, &model), Ok(()));
        assert_eq!(id_of(&reaches(seen + 2, &model)), "W6");
    }

    #[test]
    fn w6_events_dropped_by_count_do_not_return() {
        let configure = |history_events| {
            let operation = Operation::Configure(Settings {
                history_events,
                ..Settings::default()
            });
            let client = None;
            Payload::Command(Arc::new(Command {
                client,
                admitted: None,
                operation,
            }))
        };
        let mut model = model();
        model.apply(ClusterTime::ZERO, &configure(1));
        for name in [b"a", b"b", b"c"] {
            let operation = Operation::Append(Append {
                directory: Path::root().child(name),
                value: None,
                ttl: None,
            });
            let client = None;
            let command = Arc::new(Command {
                client,
                admitted: None,
                operation,
            });
            model.apply(ClusterTime::ZERO, &Payload::Command(command));
        }
        model.apply(ClusterTime::ZERO, &configure(2));
        let counted = |index| model.counted(Index(index));
        assert_eq!([3, 4, 5, 6].map(counted), [1, 2, 3, 3].map(Some));
        assert_eq!(counted(7), None);
    }

    #[test]
    fn e5_answers_kept_beyond_the_limits_or_forgotten_within_them() {
        let mut model = model();
        let mut apply = |id: &str, operation| {
            let client = Some(ClientRequest::Opaque(id.into()));
            let command = Command {
                client,
                admitted: None,
                operation,
            };
            model.apply(ClusterTime::ZERO, &Payload::Command(command.into()));
        };
        let make = || {
            Operation::Append(Append {
                directory: Path::root(),
                value: Some("a value".into()),
                ttl: None,
            })
        };
        let most = |request_bytes_max| {
            Operation::Configure(Settings {
                request_bytes_max,
                ..Settings::default()
            })
        };
        // An append's answer takes some seventy bytes, any other a dozen.
        for (id, operation) in [
            ("a", make()),
            ("b", make()),
            ("c", most(100)),
            ("d", most(1_000)),
            ("e", make()),
        ] {
            apply(id, operation);
        }
        let keeps = |index, answers| States::keeps(0, Index(index), answers, &model);
        for (index, answers) in [(1, 0), (2, 1), (3, 2), (4, 2), (5, 3), (6, 4)] {
            assert_eq!(keeps(index, answers), Ok(()), "at {index}");
        }
        assert_eq!(id_of(&keeps(4, 3)), "E5", "not forgotten");
        assert_eq!(id_of(&keeps(6, 3)), "E5", "forgotten, and need not be");
    }

    #[test]
    fn e5_members_that_differ_from_their_announcements() {
        let publish = |name: &str| {
            let operation = Operation::Publish(Publish {
                member: NodeId(2),
                name: name.to_owned(),
                client_urls: Vec::new(),
            });
            let client = None;
            Payload::Command(Arc::new(Command {
                client,
                admitted: None,
                operation,
            }))
        };
        let members = |name: &str| {
            let member = Member {
                name: name.to_owned(),
                client_urls: Vec::new(),
            };
            BTreeMap::from([(NodeId(2), Arc::new(member))])
        };
        let mut model = model();
        model.apply(ClusterTime::ZERO, &publish("old"));
        model.apply(ClusterTime::ZERO, &publish("new"));
        let knows = |index, members| States::knows(0, Index(index), &members, &model);
        assert_eq!(knows(1, BTreeMap::new()), Ok(()));
        assert_eq!(knows(2, members("old")), Ok(()));
        assert_eq!(knows(3, members("new")), Ok(()));
        assert_eq!(id_of(&knows(3, members("old"))), "E5");
        assert_eq!(id_of(&knows(3, BTreeMap::new())), "E5");
        assert_eq!(id_of(&knows(1, members("old"))), "E5");
    }

    #[test]
    fn e5_users_unlike_the_last_change_of_them() {
        let change = |admitted, enabled| Command {
            client: None,
            admitted,
            operation: Operation::Authorize(vec![AuthEdit::Enabled(enabled)]),
        };
        let mut model = Model::new();
        let mut store = Store::new();
        let mut stores = vec![store.auth().clone()];
        // The second command was authorized before the first changed the permissions.
        for (index, admitted, enabled) in [(1, 0, true), (2, 0, false), (3, 1, false)] {
            let command = change(Some(Index(admitted)), enabled);
            let id = LogId {
                term: Term(1),
                index: Index(index),
            };
            let done = store.apply(id, ClusterTime::ZERO, &command).is_ok();
            assert_eq!(done, index != 2);
            model.apply(ClusterTime::ZERO, &Payload::Command(command.into()));
            stores.push(store.auth().clone());
        }
        let permits = |index: usize, auth: usize| {
            States::permits(0, Index(index as u64), &stores[auth], &model)
        };
        for index in 0..=3 {
            assert_eq!(permits(index, index), Ok(()), "{index}");
        }
        assert_eq!(id_of(&permits(1, 0)), "E5");
        assert_eq!(id_of(&permits(2, 3)), "E5");
    }

    #[test]
    fn e5_a_store_unlike_the_model() {
        let mut states = States::default();
        assert_eq!(
            id_of(&states.shows(0, shown(7, 1), Origin::Log, &model())),
            "E5"
        );
        let mut tree = Tree {
            path: Path::root(),
            node: NodeState {
                value: None,
                created: ChangeId::ZERO,
                modified: ChangeId::ZERO,
                lease: None,
            },
            children: Vec::new(),
        };
        let root = Path::root();
        assert_eq!(
            States::holds(0, Index(1), Some(&tree), &root, &model()),
            Ok(())
        );
        tree.children.push(tree.clone());
        assert_eq!(
            id_of(&States::holds(0, Index(1), Some(&tree), &root, &model())),
            "E5"
        );
    }
}

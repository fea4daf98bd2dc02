//! Checks that stores are equal at equal log indexes, also after a restart or a snapshot, and match
//! the model (E1, E2, E4, E5, R15). Also checks how much history they retain (W6).
//!
//! * **E1.** Equal applied indexes have equal state hashes.
//! * **E2.** Saving and loading a store reproduces it.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::store::{Auth, Member, Path, RowKey, Settings, SliceInfo, Store, Tree};
use quorate_core::{ClusterTime, Index, LogId, NodeId, V2Index};

use crate::check::hooks::rule::{Apply, Rules};
use crate::check::ledger::Ledger;
use crate::check::model::{Model, OperationCounts};
use crate::check::{Checks, Verdict, Violation, ensure};
use crate::env::tables::Rows;

pub(in crate::check) const RULES: Rules = Rules {
    apply: &[
        stores_agree,
        statistics_match_the_model,
        caches_match_the_model,
    ],
    audit: &[history_is_within_limits, tables_match_the_model],
    ..Rules::NONE
};

/// A summary of a store's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoreSummary {
    /// The last entry applied.
    pub applied: LogId,
    /// Its state hash, which covers the keys, the order of TTLs, the clock, sessions and history.
    /// It is 0 while the store's hash is not comparable.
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
pub(crate) enum Origin {
    /// It applied entries.
    Log,
    /// It was just loaded from its own disk.
    Disk,
    /// It was just installed from a snapshot.
    Snapshot,
}

impl StoreSummary {
    /// Summarizes `store`.
    #[must_use]
    pub(crate) fn of(store: &Store) -> Self {
        Self {
            applied: store.applied(),
            hash: if store.is_hash_comparable() {
                store.hash()
            } else {
                0
            },
            revision: store.revision(),
            clock: store.clock(),
            oldest: store.oldest(),
        }
    }
}

/// The history of a store at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetainedHistory {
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

impl RetainedHistory {
    /// The history of `store`.
    #[must_use]
    pub(crate) fn of(store: &Store) -> Self {
        Self {
            oldest: store.oldest(),
            revision: store.revision(),
            clock: store.clock(),
            bytes: store.history_bytes(),
            slices: store.slices().cloned().collect(),
        }
    }

    /// W6: history is evicted neither too early nor too late, given `limits` and the history
    /// `before`, which had the same limits. The count limit retains events from `oldest_by_count`
    /// on. Events after `previous_index` belong to the last entry and are always retained.
    pub(crate) fn check_retention(
        &self,
        node_index: usize,
        before: &Self,
        limits: &Settings,
        (oldest_by_count, previous_index): (u64, u64),
    ) -> Verdict {
        let too_old = |slice: &SliceInfo| self.clock.since(slice.at) > limits.history_age;
        let fail = |description: &str| {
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
            return fail("the open slice is too large, or its bytes are not counted");
        }
        let Some(first) = self.slices.first() else {
            return if self.oldest.0 < oldest_by_count {
                fail("too many events are retained")
            } else {
                Ok(())
            };
        };
        if self.oldest.0 != oldest_by_count.max(first.id.revision.0) {
            return fail("the oldest index does not match the retention settings");
        }
        // An entry evicts at most one slice. So one over a limit is an error only if it was already
        // the first at the previous check, and has no event of the last entry.
        let was_first = before.slices.first().is_some_and(|it| it.id == first.id);
        let is_new = first.last_index.0 > previous_index;
        if was_first
            && !is_new
            && (too_old(first)
                || self.bytes > limits.history_bytes
                || first.last_index.0 < oldest_by_count)
        {
            return fail("the first slice should have been dropped");
        }
        // The last evicted slice must have been over a limit, or over 7/8 of that on size.
        let last_dropped = before
            .slices
            .iter()
            // A slice that was kept only for its v3 revision had already been evicted for v2.
            .filter(|slice| slice.last_index >= before.oldest)
            .find(|slice| slice.last_index.next() == first.id.revision);
        match last_dropped {
            Some(slice)
                if !too_old(slice)
                    && slice.last_index.0 >= oldest_by_count
                    && self.bytes + slice.bytes <= limits.history_bytes / 8 * 7 =>
            {
                fail("the previous slice should have been kept")
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// The first store state seen at each log index, with the node that had it.
#[derive(Clone, Debug, Default)]
pub(crate) struct States {
    first: BTreeMap<Index, (usize, StoreSummary)>,
}

impl States {
    /// The first store that was seen at the index of `summary`, and its node. If either hash is not
    /// comparable, the result has that of `summary`.
    fn first(&mut self, node_index: usize, summary: StoreSummary) -> (usize, StoreSummary) {
        let entry = self.first.entry(summary.applied.index);
        let (other, first) = entry.or_insert((node_index, summary));
        if first.hash == 0 {
            first.hash = summary.hash;
        }
        let hash = if summary.hash == 0 { 0 } else { first.hash };
        (*other, StoreSummary { hash, ..*first })
    }

    /// The store of `node_index` equals the others at the same index (E1; E4 after recovery, R15
    /// after a snapshot), and has the model's v2 index and clock (E5).
    pub(crate) fn check_store(
        &mut self,
        node_index: usize,
        summary: StoreSummary,
        origin: Origin,
        model: &Model,
    ) -> Verdict {
        let index = summary.applied.index;
        let (other, first) = self.first(node_index, summary);
        let id = match origin {
            Origin::Log => "E1",
            Origin::Disk => "E4",
            Origin::Snapshot => "R15",
        };
        ensure(first == summary, id, &[other, node_index], || {
            format!("at index {index}, n{other} has {first:?}, and n{node_index} has {summary:?}")
        })?;
        let revision = model.revision_at(index);
        let found = summary.revision.0;
        ensure(revision == Some(found), "E5", &[node_index], || {
            format!("at index {index}, n{node_index} has v2 index {found}; expected {revision:?}")
        })
    }

    /// R15: a snapshot that `node_index` received is the ledger's state at its index.
    pub(crate) fn check_snapshot(
        &mut self,
        node_index: usize,
        summary: StoreSummary,
        ledger: &Ledger,
    ) -> Verdict {
        let index = summary.applied.index;
        let entry = ledger.get(index).map(|entry| entry.id);
        ensure(entry == Some(summary.applied), "R15", &[node_index], || {
            let last = summary.applied;
            format!("n{node_index} is sent a snapshot of {last}, where the ledger has {entry:?}")
        })?;
        let (other, first) = self.first(node_index, summary);
        ensure(first == summary, "R15", &[other, node_index], || {
            format!(
                "at index {index}, n{other} had {first:?}, and n{node_index} is sent {summary:?}"
            )
        })
    }

    /// The `store` that `node_index` loaded from `rows` encodes to the same rows (E2), and has
    /// the right history size (W6).
    pub(crate) fn check_round_trip(node_index: usize, store: &Store, rows: &Rows) -> Verdict {
        let encoded: Rows = store.encode().collect();
        ensure(encoded == *rows, "E2", &[node_index], || {
            let key = encoded
                .iter()
                .find(|(key, row)| rows.get(*key) != Some(*row));
            let lost = rows.keys().find(|key| !encoded.contains_key(*key));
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
        })
    }

    /// The operations from before `store` was loaded, which its statistics omit. `None` if the
    /// model is behind the store.
    #[must_use]
    pub(crate) fn stats_offset(store: &Store, model: &Model) -> Option<OperationCounts> {
        let all = model.stats_at(store.applied().index)?;
        Some(all.minus(&OperationCounts::of(store.stats())))
    }

    /// E5: the subtree of `node_index` at `path` equals the model's at `applied`.
    pub(crate) fn check_subtree(
        node_index: usize,
        applied: Index,
        tree: Option<&Tree>,
        path: &Path,
        model: &Model,
    ) -> Verdict {
        let expected = model.get(applied, path, true);
        let is_equal = match (tree, &expected) {
            (Some(tree), Ok(found)) => found.matches(tree),
            (None, Err(_)) => true,
            (Some(_), Err(_)) | (None, Ok(_)) => false,
        };
        ensure(is_equal, "E5", &[node_index], || {
            format!(
                "at index {applied}, n{node_index} has {tree:?} at {path}; expected {expected:?}"
            )
        })
    }

    /// E5: `node_index` has as many cached responses as the model at `applied`.
    pub(crate) fn check_response_count(
        node_index: usize,
        applied: Index,
        responses: usize,
        model: &Model,
    ) -> Verdict {
        let expected = model.cached_count(applied);
        ensure(expected == Some(responses), "E5", &[node_index], || {
            format!(
                "at index {applied}, n{node_index} caches {responses} responses; expected \
                 {expected:?}"
            )
        })
    }

    /// W6: the `oldest` event that `node_index` retains at `applied` is no later than the last
    /// entry's events, so that watchers can get those.
    pub(crate) fn check_oldest_event(
        node_index: usize,
        applied: Index,
        oldest: V2Index,
        model: &Model,
    ) -> Verdict {
        let previous_index = model.revision_at(Index(applied.0.saturating_sub(1)));
        let cleared = model.cleared_through(applied);
        let has_no_cleared_event = cleared == 0 || oldest.0 > cleared;
        ensure(has_no_cleared_event, "W6", &[node_index], || {
            format!(
                "n{node_index} retains history from {oldest}, but the index skipped to {cleared}"
            )
        })?;
        let has_newest = previous_index.is_none_or(|index| oldest.0 <= index.max(cleared) + 1);
        ensure(has_newest, "W6", &[node_index], || {
            format!(
                "at {applied}, n{node_index} retains history from {oldest}; expected all events \
                 after {previous_index:?}"
            )
        })
    }

    /// E5: the member attributes at `node_index` equal the model's at `applied`.
    pub(crate) fn check_members(
        node_index: usize,
        applied: Index,
        members: &BTreeMap<NodeId, Arc<Member>>,
        model: &Model,
    ) -> Verdict {
        let actual = members.iter();
        let actual = actual.map(|(node, member)| (*node, &member.name, &member.client_urls));
        let expected = model.members(applied);
        let expected =
            expected.map(|published| (published.member, &published.name, &published.client_urls));
        ensure(actual.eq(expected), "E5", &[node_index], || {
            let expected: Vec<_> = model.members(applied).collect();
            format!(
                "at index {applied}, n{node_index} has members {members:?}; expected {expected:?}"
            )
        })
    }

    /// E5: the users and roles at `node_index` equal the model's at `applied`.
    pub(crate) fn check_auth(
        node_index: usize,
        applied: Index,
        auth: &Auth,
        model: &Model,
    ) -> Verdict {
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

fn check_stats_monotonic(
    node_index: usize,
    before: &OperationCounts,
    now: &OperationCounts,
) -> Verdict {
    ensure(now.is_at_least(before), "E5", &[node_index], || {
        format!("the statistics of n{node_index} fell from {before:?} to {now:?}")
    })
}

/// E5: the offset between a process's statistics and the model's stays constant.
fn check_stats_offset(
    node_index: usize,
    before: Option<OperationCounts>,
    after: Option<OperationCounts>,
) -> Verdict {
    ensure(before == after, "E5", &[node_index], || {
        format!("the statistics offset of n{node_index} changed from {before:?} to {after:?}")
    })
}

fn stores_agree(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, store) = (apply.node_index, apply.replica.store());
    let lost = &mut checks.machines[node_index].lost;
    lost.observe(store);
    let is_justified = || lost.has_lost_slice(store) && store.last_purge().is_some();
    ensure(
        store.is_hash_comparable() || is_justified(),
        "E1",
        &[node_index],
        || format!("n{node_index} has no state hash, although no purge has divided lost events"),
    )?;
    let summary = StoreSummary::of(store);
    checks
        .states
        .check_store(apply.node_index, summary, apply.origin, &checks.model)
}

fn statistics_match_the_model(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, store) = (apply.node_index, apply.replica.store());
    let stats = OperationCounts::of(store.stats());
    let before = std::mem::replace(&mut checks.records[node_index].stats, stats);
    if apply.origin != Origin::Disk {
        check_stats_monotonic(node_index, &before, &stats)?;
    }
    let stats_offset = States::stats_offset(store, &checks.model);
    let before = std::mem::replace(&mut checks.records[node_index].stats_offset, stats_offset);
    if apply.origin == Origin::Log {
        check_stats_offset(node_index, before, stats_offset)?;
    }
    Ok(())
}

fn caches_match_the_model(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let store = apply.replica.store();
    States::check_response_count(
        apply.node_index,
        apply.index,
        store.answer_count(),
        &checks.model,
    )?;
    States::check_oldest_event(apply.node_index, apply.index, store.oldest(), &checks.model)
}

fn history_is_within_limits(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (model, record) = (&checks.model, &mut checks.records[apply.node_index]);
    if apply.index >= model.configured()
        && let Some(oldest_by_count) = model.oldest_by_count(apply.index)
        && let Some(previous_index) = model.revision_at(Index(apply.index.0.saturating_sub(1)))
    {
        if apply.since < model.configured().max(model.v3.purge(apply.index).index) {
            // The earlier history was purged since, or kept under other limits.
            record.retained_history = RetainedHistory::default();
        }
        let history = RetainedHistory::of(apply.replica.store());
        // The slice with the newest v3 revision is kept beyond the limits, but is hidden from v2.
        let newest = model.v3.revision_at(apply.index);
        let is_pinned = history.slices.first().is_some_and(|first| {
            first.last_index < history.oldest
                && newest > 0
                && model.v3.revision_at_v2_index(first.last_index.0) == newest
        });
        if !is_pinned {
            history.check_retention(
                apply.node_index,
                &record.retained_history,
                model.settings(),
                (oldest_by_count, previous_index),
            )?;
        }
        record.retained_history = history;
    }
    Ok(())
}

fn tables_match_the_model(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, at, store) = (apply.node_index, apply.index, apply.replica.store());
    States::check_members(node_index, at, store.members(), &checks.model)?;
    States::check_auth(node_index, at, store.auth(), &checks.model)?;
    let root = Path::root();
    let tree = store.get(&root, true).ok();
    States::check_subtree(node_index, at, tree.as_ref(), &root, &checks.model)
}

#[cfg(test)]
mod tests {
    use quorate_core::raft::Payload;
    use quorate_core::store::{AuthEdit, ClientRequest, Command, Operation, Path, Publish};

    use super::*;
    use crate::check::testing::{
        append_to, change_id, command_payload, command_with, id_of, log_id, node_state,
    };
    use crate::make;

    fn summary(hash: u128, revision: u64) -> StoreSummary {
        StoreSummary {
            applied: log_id(1, 1),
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
    fn e5_statistics_never_fall_and_count_every_operation() {
        let stats = quorate_core::store::StoreStats {
            expired: 1,
            ..Default::default()
        };
        let (none, one) = (OperationCounts::default(), OperationCounts::of(&stats));
        assert_eq!(check_stats_monotonic(0, &one, &one), Ok(()));
        assert_eq!(id_of(&check_stats_monotonic(0, &one, &none)), "E5");
        assert_eq!(check_stats_offset(0, Some(one), Some(one)), Ok(()));
        assert_eq!(id_of(&check_stats_offset(0, Some(none), Some(one))), "E5");
    }

    #[test]
    fn e1_e4_stores_at_one_index_are_equal() {
        let mut states = States::default();
        let mut verdict = |node_index, hash, origin| {
            id_of(&states.check_store(node_index, summary(hash, 0), origin, &model()))
        };
        assert_eq!(verdict(0, 7, Origin::Log), "holds");
        assert_eq!(verdict(1, 7, Origin::Disk), "holds");
        assert_eq!(verdict(1, 8, Origin::Log), "E1");
        assert_eq!(verdict(0, 8, Origin::Disk), "E4");
        assert_eq!(verdict(0, 8, Origin::Snapshot), "R15");
    }

    #[test]
    fn r15_a_snapshot_matches_the_ledger() {
        let mut ledger = Ledger::default();
        append_to(&mut ledger, ClusterTime::ZERO, Payload::Empty);
        let mut states = States::default();
        assert_eq!(states.check_snapshot(0, summary(7, 0), &ledger), Ok(()));
        assert_eq!(states.check_snapshot(1, summary(7, 0), &ledger), Ok(()));
        let result = states.check_snapshot(1, summary(8, 0), &ledger);
        assert_eq!(id_of(&result), "R15");
        let other = StoreSummary {
            applied: log_id(2, 1),
            ..summary(7, 0)
        };
        assert_eq!(id_of(&states.check_snapshot(1, other, &ledger)), "R15");
    }

    #[test]
    fn e2_a_loaded_store_encodes_to_the_same_rows() {
        let mut store = Store::new();
        let id = summary(7, 0).applied;
        store.skip(id, ClusterTime(5));
        let mut rows: Rows = store.encode().collect();
        let loaded = Store::load(rows.iter()).expect("the rows are intact");
        assert_eq!(States::check_round_trip(0, &loaded, &rows), Ok(()));
        rows.pop_last();
        assert_eq!(id_of(&States::check_round_trip(0, &loaded, &rows)), "E2");
    }

    #[test]
    fn w6_history_is_evicted_neither_early_nor_late() {
        let slice = |first, last| {
            let id = change_id;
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
        let history = |oldest, first| RetainedHistory {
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
        let before = history(1, 1);
        let verdict = |now: &RetainedHistory, (limits, oldest_by_count): (Settings, u64)| {
            now.check_retention(0, &before, &limits, (oldest_by_count, 15))
        };
        assert_eq!(verdict(&history(1, 1), limits(0, 150, 15)), Ok(()));
        assert_eq!(id_of(&verdict(&history(1, 1), limits(0, 149, 15))), "W6");
        assert_eq!(id_of(&verdict(&history(1, 1), limits(0, 150, 14))), "W6");
        assert_eq!(verdict(&history(6, 6), limits(0, 149, 15)), Ok(()));
        assert_eq!(verdict(&history(6, 6), limits(0, 150, 14)), Ok(()));
        let result = verdict(&history(6, 6), limits(0, 160, 15));
        assert_eq!(result, Ok(()), "close to the limit");
        assert_eq!(id_of(&verdict(&history(6, 6), limits(0, 176, 15))), "W6");
        assert_eq!(verdict(&history(11, 6), limits(10, 150, 15)), Ok(()));
        assert_eq!(id_of(&verdict(&history(12, 6), limits(10, 150, 15))), "W6");
        for wrong_bytes in [49, 101 + Settings::default().slice_bytes] {
            let miscounted = RetainedHistory {
                bytes: wrong_bytes,
                ..history(6, 6)
            };
            let result = verdict(&miscounted, limits(0, wrong_bytes, 15));
            assert_eq!(id_of(&result), "W6");
        }
    }

    #[test]
    fn w6_the_newest_event_is_kept() {
        let mut model = model();
        let previous_index = model.revision_at(Index(0)).expect("the initial index");
        let verdict =
            |oldest, model: &Model| States::check_oldest_event(0, Index(1), V2Index(oldest), model);
        model.apply(ClusterTime::ZERO, &Payload::Empty);
        assert_eq!(verdict(previous_index + 1, &model), Ok(()));
        assert_eq!(id_of(&verdict(previous_index + 2, &model)), "W6");
    }

    #[test]
    fn w6_events_dropped_by_count_do_not_return() {
        let configure = |history_events| {
            let operation = Operation::Configure(Settings {
                history_events,
                ..Settings::default()
            });
            command_payload(operation)
        };
        let mut model = model();
        model.apply(ClusterTime::ZERO, &configure(1));
        for name in [b"a", b"b", b"c"] {
            let operation = make::append(Path::root().child(name), None, None);
            model.apply(ClusterTime::ZERO, &command_payload(operation));
        }
        model.apply(ClusterTime::ZERO, &configure(2));
        let counted = |index| model.oldest_by_count(Index(index));
        assert_eq!([3, 4, 5, 6].map(counted), [1, 2, 3, 3].map(Some));
        assert_eq!(counted(7), None);
    }

    #[test]
    fn e5_responses_are_cached_exactly_within_the_limits() {
        let mut model = model();
        let mut apply = |id: &str, operation| {
            let command = command_with(Some(ClientRequest::Opaque(id.into())), operation);
            model.apply(ClusterTime::ZERO, &Payload::Command(command.into()));
        };
        let append = || make::append(Path::root(), Some("a value".into()), None);
        let limit_bytes = |request_bytes_max| {
            Operation::Configure(Settings {
                request_bytes_max,
                ..Settings::default()
            })
        };
        // The response to an append takes about 70 bytes, and any other about 12.
        apply("a", append());
        apply("b", append());
        apply("c", limit_bytes(100));
        apply("d", limit_bytes(1_000));
        apply("e", append());
        let verdict =
            |index, responses| States::check_response_count(0, Index(index), responses, &model);
        for (index, responses) in [(1, 0), (2, 1), (3, 2), (4, 2), (5, 3), (6, 4)] {
            assert_eq!(verdict(index, responses), Ok(()), "at {index}");
        }
        assert_eq!(id_of(&verdict(4, 3)), "E5", "evicted too late");
        assert_eq!(id_of(&verdict(6, 3)), "E5", "evicted too early");
    }

    #[test]
    fn e5_member_attributes_match_the_latest_announcement() {
        let publish = |name: &str| {
            let operation = Operation::Publish(Publish {
                member: NodeId(2),
                name: name.to_owned(),
                client_urls: Vec::new(),
            });
            command_payload(operation)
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
        let verdict = |index, members| States::check_members(0, Index(index), &members, &model);
        assert_eq!(verdict(1, BTreeMap::new()), Ok(()));
        assert_eq!(verdict(2, members("old")), Ok(()));
        assert_eq!(verdict(3, members("new")), Ok(()));
        assert_eq!(id_of(&verdict(3, members("old"))), "E5");
        assert_eq!(id_of(&verdict(3, BTreeMap::new())), "E5");
        assert_eq!(id_of(&verdict(1, members("old"))), "E5");
    }

    #[test]
    fn e5_users_match_the_latest_change() {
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
            let id = log_id(1, index);
            let is_applied = store.apply(id, ClusterTime::ZERO, &command).is_ok();
            assert_eq!(is_applied, index != 2);
            model.apply(ClusterTime::ZERO, &Payload::Command(command.into()));
            stores.push(store.auth().clone());
        }
        let verdict = |index: usize, auth: usize| {
            States::check_auth(0, Index(index as u64), &stores[auth], &model)
        };
        for index in 0..=3 {
            assert_eq!(verdict(index, index), Ok(()), "{index}");
        }
        assert_eq!(id_of(&verdict(1, 0)), "E5");
        assert_eq!(id_of(&verdict(2, 3)), "E5");
    }

    #[test]
    fn e5_a_store_matches_the_model() {
        let mut states = States::default();
        let result = states.check_store(0, summary(7, 1), Origin::Log, &model());
        assert_eq!(id_of(&result), "E5");
        let mut tree = Tree {
            path: Path::root(),
            node: node_state(None, 0),
            children: Vec::new(),
        };
        let root = Path::root();
        let result = States::check_subtree(0, Index(1), Some(&tree), &root, &model());
        assert_eq!(result, Ok(()));
        tree.children.push(tree.clone());
        let result = States::check_subtree(0, Index(1), Some(&tree), &root, &model());
        assert_eq!(id_of(&result), "E5");
    }
}

//! Tests the black-box linearizability checker on example histories, and compares it with a
//! brute-force search on random small ones. The two numbers of a call are its start and end.

use std::time::Duration;

use quorate_core::raft::Payload;
use quorate_core::store::{
    Body, ClientRequest, Compare, Consistency, Content, Header, Operation, Query, Refusal,
    Response, Scope, Settings, Store, StoreError, Value, When,
};
use quorate_core::{ClusterTime, LogId, NodeId, RequestError, Term, V2Index};

use super::super::consistency::linearizability::Invocation;
use super::intern::ROOT;
use super::prepare::{Inference, Op, Prepared, order_key};
use super::spec::{Index as EffectIndex, NodeView, Observed, Reason, State};
use super::*;
use crate::check::model::Model;
use crate::check::testing::{command, command_with, id_of, log_id, numbered, path_of, put_content};
use crate::env::clock::Time;
use crate::make;
use crate::rng::{Draw, Purpose, Seed};

/// A store, and a client history that may or may not match it.
struct TestHistory {
    store: Store,
    /// Guides the search. It diverges if a test rolls the store back.
    model: Model,
    applied: u64,
    clock: ClusterTime,
    history: History,
    last_operation: u64,
    clocks: Clocks,
}

impl TestHistory {
    fn new() -> Self {
        Self {
            store: Store::new(),
            model: Model::new(),
            applied: 0,
            clock: ClusterTime::ZERO,
            history: History::new(true, &Settings::default()),
            last_operation: 0,
            clocks: Clocks::default(),
        }
    }

    fn next_log_id(&mut self) -> LogId {
        self.applied += 1;
        log_id(1, self.applied)
    }

    fn apply(&mut self, operation: &Operation) -> ClientResponse {
        let id = self.next_log_id();
        let command = command(operation.clone());
        let payload = Payload::Command(command.clone().into());
        self.model.apply(self.clock, &payload);
        let applied = self.store.apply(id, self.clock, &command)?;
        Ok(Body::Changed(applied.event.expect("writes make events")))
    }

    fn apply_unrecorded(&mut self, operation: &Operation) {
        self.apply(operation).expect("the write succeeds");
    }

    fn expire(&mut self) {
        let id = self.next_log_id();
        self.clock = self.clock + Duration::from_secs(1);
        let (limit, until) = (100, self.clock);
        self.model.apply(until, &Payload::Expire { limit, until });
        self.store.expire(id, self.clock, limit, until);
    }

    fn get(&self, path: &str, recursive: bool) -> ClientResponse {
        self.store.get(&path_of(path), recursive).map(Body::Found)
    }

    fn record(
        &mut self,
        from: u64,
        to: u64,
        invocation: Invocation,
        response: Option<ClientResponse>,
    ) {
        self.last_operation += 1;
        let operation = self.last_operation;
        self.history.on_invoke(Time(from), operation, &invocation);
        self.history.on_submit(operation);
        let Some(response) = response else {
            return;
        };
        let header = Header {
            member: NodeId(1),
            term: Term(1),
            applied: log_id(1, 0),
            revision: V2Index::ZERO,
            now: ClusterTime::ZERO,
        };
        let result = response
            .map(|body| Response { header, body })
            .map_err(|error| RequestError::Store { header, error });
        self.history.on_response(Time(to), operation, &result);
    }

    fn write(&mut self, from: u64, to: u64, operation: Operation) {
        let response = self.apply(&operation);
        self.record(from, to, write(operation), Some(response));
    }

    fn record_unanswered(&mut self, from: u64, operation: Operation) {
        self.record(from, 0, write(operation), None);
    }

    fn read(&mut self, from: u64, to: u64, path: &str) {
        let response = self.get(path, true);
        self.record(from, to, read(path), Some(response));
    }

    fn verdict(&self) -> Verdict {
        self.check_with(false)
    }

    /// The checker's verdict, which must be the same with and without a guide.
    fn check_with(&self, single_partition: bool) -> Verdict {
        let check_with = |changes| {
            let counts = &mut PartitionCounts::default();
            check(
                &self.history,
                &self.clocks,
                changes,
                single_partition,
                counts,
            )
        };
        let unguided = check_with(&[]);
        assert_eq!(id_of(&check_with(self.model.changes())), id_of(&unguided));
        unguided
    }

    fn is_explained_by(&self, changes: &[Change]) -> bool {
        let prepared = Prepared::new(&self.history, &self.clocks, true, Inference::Full);
        let guide = Guide::new(&prepared, changes, true);
        Search::new(&prepared, &prepared.partitions[&ROOT]).try_order(guide.changes_in(ROOT))
    }

    fn violation_id(&self) -> &'static str {
        let single_partition = self.check_with(true);
        let partitioned = self.verdict();
        assert_eq!(
            id_of(&single_partition),
            id_of(&partitioned),
            "{single_partition:?} {partitioned:?}"
        );
        id_of(&partitioned)
    }
}

fn write(operation: Operation) -> Invocation {
    Invocation::Write(command(operation).into())
}

fn read(path: &str) -> Invocation {
    Invocation::Read(Query {
        path: path_of(path),
        recursive: true,
        consistency: Consistency::Linearizable,
    })
}

fn put(path: &str, value: &str, when: When, ttl: Option<u64>) -> Operation {
    put_content(
        path,
        Content::Value(value.into()),
        when,
        ttl.map(Duration::from_nanos),
    )
}

fn set(path: &str, value: &str) -> Operation {
    put(path, value, When::Always, None)
}

fn swap(path: &str, from: &str, to: &str) -> Operation {
    let compare = Compare {
        value: Some(from.into()),
        modified: None,
    };
    put(path, to, When::Matches(compare), None)
}

fn delete(path: &str, scope: Scope) -> Operation {
    make::delete(path_of(path), scope)
}

fn append(path: &str, value: &str) -> Operation {
    make::append(path_of(path), Some(value.into()), None)
}

#[test]
fn l1_a_read_after_a_write_is_not_stale() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let old = fixture.get("/a", true);
    fixture.write(30, 40, set("/a", "2"));
    fixture.read(41, 50, "/a");
    fixture.record(40, 50, read("/a"), Some(old.clone()));
    let result = fixture.violation_id();
    assert_eq!(result, "holds", "the read overlaps the write at time 40");
    fixture.record(41, 50, read("/a"), Some(old));
    assert_eq!(fixture.violation_id(), "L1");
}

#[test]
fn l1_a_later_read_does_not_return_an_older_value() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let old = fixture.get("/a", true);
    fixture.write(30, 90, set("/a", "2"));
    fixture.record(40, 50, read("/a"), Some(old.clone()));
    fixture.read(60, 70, "/a");
    assert_eq!(fixture.violation_id(), "holds");
    fixture.record(71, 80, read("/a"), Some(old));
    assert_eq!(fixture.violation_id(), "L1");
}

#[test]
fn l1_only_one_compare_and_swap_wins() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let mut rolled_back_store = fixture.store.clone();
    fixture.write(30, 40, swap("/a", "1", "2"));
    assert_eq!(fixture.violation_id(), "holds");
    std::mem::swap(&mut fixture.store, &mut rolled_back_store);
    fixture.applied = 1;
    fixture.write(30, 40, swap("/a", "1", "3"));
    assert_eq!(fixture.violation_id(), "L1");
}

#[test]
fn l1_an_update_is_not_lost() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let rolled_back_store = fixture.store.clone();
    fixture.write(30, 40, set("/b", "x"));
    fixture.write(50, 60, put("/a", "2", When::Exists, None));
    fixture.store = rolled_back_store;
    fixture.applied = 1;
    fixture.record_unanswered(61, set("/c", "x"));
    fixture.apply_unrecorded(&set("/c", "x"));
    fixture.apply_unrecorded(&set("/c", "y"));
    fixture.write(70, 80, set("/a", "3"));
    assert_eq!(
        fixture.violation_id(),
        "L1",
        "the last write returns a previous value from before the update"
    );
}

#[test]
fn l2_in_order_keys_follow_real_time() {
    let mut fixture = TestHistory::new();
    let first = fixture.apply(&append("/d", "1"));
    let second = fixture.apply(&append("/d", "2"));
    fixture.record(10, 20, write(append("/d", "2")), Some(second));
    let mut late = TestHistory {
        history: fixture.history.clone(),
        ..TestHistory::new()
    };
    late.last_operation = 1;
    fixture.record(20, 30, write(append("/d", "1")), Some(first.clone()));
    assert_eq!(fixture.violation_id(), "holds");
    late.record(21, 30, write(append("/d", "1")), Some(first));
    assert_eq!(late.violation_id(), "L2");
}

#[test]
fn l1_a_deleted_key_does_not_reappear() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let existing = fixture.get("/a", true);
    fixture.write(30, 40, delete("/a", Scope::Key));
    fixture.read(41, 50, "/a");
    assert_eq!(fixture.violation_id(), "holds");
    fixture.record(51, 60, read("/a"), Some(existing));
    assert_eq!(fixture.violation_id(), "L1");
}

#[test]
fn l1_an_unanswered_write_may_apply_late_but_only_once() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    fixture.record_unanswered(11, set("/a", "lost"));
    fixture.read(30, 40, "/a");
    fixture.apply_unrecorded(&set("/a", "lost"));
    let lost = fixture.get("/a", true);
    fixture.read(50, 60, "/a");
    assert_eq!(fixture.violation_id(), "holds");
    fixture.write(70, 80, set("/a", "2"));
    fixture.read(81, 90, "/a");
    assert_eq!(fixture.violation_id(), "holds");
    fixture.record(91, 99, read("/a"), Some(lost));
    assert_eq!(fixture.violation_id(), "L1");
}

#[test]
fn l1_a_write_is_not_visible_before_its_invocation() {
    let mut fixture = TestHistory::new();
    fixture.apply_unrecorded(&set("/a", "1"));
    fixture.read(10, 20, "/a");
    fixture.record_unanswered(21, set("/a", "1"));
    assert_eq!(fixture.violation_id(), "L1");
    fixture.record_unanswered(20, set("/a", "2"));
    assert_eq!(fixture.violation_id(), "L1");
    fixture.record_unanswered(20, set("/a", "1"));
    assert_eq!(fixture.violation_id(), "holds");
}

/// Hundreds of unacknowledged writes, many of which took effect: too many for an unguided search.
#[test]
fn the_committed_order_explains_hundreds_of_unanswered_writes() {
    let mut fixture = TestHistory::new();
    for number in 0..400 {
        let operation = match number % 4 {
            0 => set("/a/b", &number.to_string()),
            1 => delete("/a/b", Scope::Key),
            2 => append("/a/q", &number.to_string()),
            _ => put("/a/c", &number.to_string(), When::Always, Some(5)),
        };
        let at = 10 * number;
        fixture.record_unanswered(at, operation.clone());
        if number % 3 > 0 {
            let _ = fixture.apply(&operation);
        }
        if number % 7 == 0 {
            fixture.expire();
        }
        if number % 5 == 0 {
            fixture.read(at + 7, at + 8, "/a/b");
            fixture.read(at + 8, at + 9, "/a/c");
        }
    }
    let changes = fixture.model.changes();
    assert!(fixture.is_explained_by(changes));
    assert!(!fixture.is_explained_by(&changes[..changes.len() / 2]));
    let mut others = changes.to_vec();
    others.retain(|change| change.path != path_of("/a/c"));
    assert!(
        !fixture.is_explained_by(&others),
        "an observed write is missing from the order"
    );
}

#[test]
fn l1_a_refused_write_is_not_visible() {
    let mut fixture = TestHistory::new();
    fixture.record_unanswered(10, set("/a", "1"));
    fixture.apply_unrecorded(&set("/a", "1"));
    fixture.read(20, 30, "/a");
    assert_eq!(fixture.violation_id(), "holds");
    fixture.history.on_refusal(1);
    assert_eq!(fixture.violation_id(), "L1");
}

#[test]
fn l1_a_key_does_not_expire_early() {
    for (read_end, grain, expected) in [(59, 0, "L1"), (60, 0, "holds"), (58, 2, "holds")] {
        let mut fixture = TestHistory::new();
        fixture.clocks.grain = Duration::from_nanos(grain);
        fixture.write(10, 20, put("/a", "1", When::Always, Some(50)));
        fixture.read(25, 40, "/a");
        fixture.expire();
        fixture.read(50, read_end, "/a");
        assert_eq!(fixture.violation_id(), expected);
    }
}

#[test]
fn l1_a_refresh_postpones_expiry() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, put("/a", "1", When::Always, Some(50)));
    let ttl = Some(Duration::from_nanos(50));
    let refresh = put_content("/a", Content::Kept, When::Exists, ttl);
    fixture.write(40, 50, refresh);
    fixture.expire();
    fixture.read(60, 89, "/a");
    assert_eq!(fixture.violation_id(), "L1");
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, put("/a", "1", When::Always, Some(50)));
    fixture.expire();
    fixture.read(60, 89, "/a");
    assert_eq!(fixture.violation_id(), "holds");
}

#[test]
fn l2_a_recreated_directory_is_empty() {
    let ttl = Some(Duration::from_nanos(50));
    let directory = put_content("/d", Content::Directory, When::Missing, ttl);
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, directory);
    fixture.write(21, 30, set("/d/a", "1"));
    let before = fixture.get("/d", true);
    fixture.expire();
    fixture.write(70, 80, set("/d/b", "2"));
    fixture.read(81, 90, "/d");
    assert_eq!(
        fixture.violation_id(),
        "holds",
        "it expired unobserved before the second write"
    );
    fixture.record(81, 90, read("/d"), Some(before));
    assert_eq!(fixture.violation_id(), "L2");
}

#[test]
fn l2_a_listing_shows_a_state_that_existed() {
    let mut fixture = TestHistory::new();
    let mut only_b = TestHistory::new();
    fixture.write(10, 20, set("/d/a", "1"));
    fixture.write(30, 40, set("/d/b", "2"));
    fixture.read(10, 50, "/d");
    assert_eq!(fixture.violation_id(), "holds");
    only_b.apply_unrecorded(&set("/d/x", "0"));
    only_b.apply_unrecorded(&set("/d/b", "2"));
    only_b.apply_unrecorded(&delete("/d/x", Scope::Key));
    fixture.record(10, 50, read("/d"), Some(only_b.get("/d", true)));
    assert_eq!(fixture.violation_id(), "L2");
}

#[test]
fn l2_a_listing_of_the_root_is_checked_per_partition() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a/x", "1"));
    let old = fixture.get("/", true);
    fixture.write(30, 40, set("/b", "2"));
    fixture.read(41, 50, "/");
    assert_eq!(fixture.violation_id(), "holds");
    fixture.record(41, 50, read("/"), Some(old));
    let verdict = fixture.verdict();
    assert!(verdict.is_err(), "/b is missing in its own partition");
}

#[test]
fn l1_errors_are_linearized_like_reads() {
    let refused = |reason, revision| {
        let revision = V2Index(revision);
        Some(Err(StoreError { reason, revision }))
    };
    let create = || write(put("/a", "9", When::Missing, None));
    let mut fixture = TestHistory::new();
    fixture.record(10, 20, create(), refused(Refusal::Exists(path_of("/a")), 0));
    assert_eq!(fixture.violation_id(), "L1", "the key was never created");
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    fixture.record(21, 30, create(), refused(Refusal::Exists(path_of("/a")), 1));
    fixture.write(40, 50, delete("/a", Scope::Key));
    assert_eq!(fixture.violation_id(), "holds");
    fixture.record(30, 60, create(), refused(Refusal::Exists(path_of("/a")), 2));
    let result = fixture.violation_id();
    assert_eq!(result, "L1", "the key was deleted at index 2");
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let failed = Refusal::CompareFailed {
        value: Some(("x".into(), "2".into())),
        modified: None,
    };
    fixture.record(30, 40, write(swap("/a", "x", "y")), refused(failed, 1));
    assert_eq!(fixture.violation_id(), "L1", "the key never had that value");
}

#[test]
fn l1_an_unanswered_write_can_explain_an_error() {
    let mut fixture = TestHistory::new();
    fixture.record_unanswered(10, set("/d/a", "1"));
    fixture.apply_unrecorded(&set("/d/a", "1"));
    fixture.write(20, 30, put("/d/a", "2", When::Missing, None));
    fixture.write(31, 40, delete("/d", Scope::EmptyDirectory));
    fixture.write(41, 50, delete("/d", Scope::Tree));
    assert_eq!(fixture.violation_id(), "holds");
    fixture.history.on_refusal(1);
    assert_eq!(fixture.violation_id(), "L1");
}

#[test]
fn l1_a_write_with_an_id_applies_once() {
    for (has_id, expected) in [(false, "holds"), (true, "L2")] {
        let mut fixture = TestHistory::new();
        let response = fixture.apply(&append("/d", "1"));
        fixture.apply_unrecorded(&append("/d", "1"));
        let command = command_with(numbered(1, 1, 0).filter(|_| has_id), append("/d", "1"));
        fixture.record(10, 20, Invocation::Write(command.into()), Some(response));
        fixture.history.on_submit(1);
        fixture.read(30, 40, "/d");
        assert_eq!(fixture.violation_id(), expected);
    }
}

#[test]
fn l1_indexes_increase_in_real_time_order() {
    let mut fixture = TestHistory::new();
    fixture.apply_unrecorded(&set("/a/x", "0"));
    let second = fixture.apply(&set("/a/1", "1"));
    fixture.record(10, 20, write(set("/a/1", "1")), Some(second));
    let mut other = TestHistory::new();
    let first = other.apply(&set("/a/2", "2"));
    fixture.record(21, 30, write(set("/a/2", "2")), Some(first));
    assert_eq!(fixture.violation_id(), "L1");
}

#[test]
fn a_report_covers_the_shortest_failing_prefix() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let old = fixture.get("/a", true);
    fixture.write(30, 40, set("/a", "2"));
    fixture.record(41, 50, read("/a"), Some(old));
    fixture.write(51, 60, set("/a", "late"));
    fixture.write(51, 60, set("/b", "apart"));
    let description = fixture.verdict().expect_err("a stale read").what;
    assert!(description.contains("history of /a"), "{description}");
    assert!(
        description.contains("from 0.000000s to 0.000000s: recursive read of /a"),
        "{description}"
    );
    assert!(
        !description.contains("late") && !description.contains("apart"),
        "{description}"
    );
}

#[test]
fn too_many_undecided_partitions_fail_a_sweep() {
    let mut counts = PartitionCounts::default();
    counts.add(PartitionCounts {
        partitions: 2_000,
        undecided: 2_000 * UNDECIDED_PER_MILLE_MAX / 1_000 - 1,
    });
    assert!(counts.is_decided());
    counts.undecided += 1;
    assert!(!counts.is_decided());
    counts.undecided = 2;
    assert_eq!(
        counts.to_string(),
        "black box: 2000 partitions, 2 undecided (0.100 %)"
    );
}

struct BruteForce<'a> {
    ops: Vec<&'a Op>,
    /// All observed indexes. An unacknowledged write has one of these or an unobserved one.
    indexes: Vec<u64>,
    placed: Vec<bool>,
    state: State<'a>,
}

impl<'a> BruteForce<'a> {
    fn new(prepared: &'a Prepared, positions: &[usize]) -> Self {
        let ops: Vec<&Op> = positions.iter().map(|&op| &prepared.ops[op]).collect();
        let order_keys: Vec<u64> = ops.iter().filter_map(|op| op.order_key).collect();
        let mut indexes: Vec<u64> = ops.iter().flat_map(|op| indexes_in(&op.observed)).collect();
        indexes.sort_unstable();
        indexes.dedup();
        indexes.retain(|&index| index > 0 && !order_keys.contains(&order_key(index, false)));
        Self {
            indexes,
            placed: vec![false; ops.len()],
            state: State::new(&prepared.interner),
            ops,
        }
    }

    fn has_order(&mut self, highest_index: u64) -> bool {
        let ops = 0..self.ops.len();
        let open: Vec<usize> = ops.filter(|&op| !self.placed[op]).collect();
        if open.iter().all(|&op| !self.ops[op].is_required) {
            return true;
        }
        let required = open.iter().filter(|&&op| self.ops[op].is_required);
        let deadline = required
            .map(|&op| self.ops[op].returned)
            .min()
            .expect("a required operation is unplaced");
        for op in open {
            let candidate = self.ops[op];
            if candidate.invoked > deadline {
                continue;
            }
            let found = match &candidate.observed {
                Observed::Unacknowledged(EffectIndex::Unobserved) => {
                    let indexes = self.indexes.clone();
                    let known = indexes.into_iter().filter(|&index| index > highest_index);
                    let mut options: Vec<_> = known
                        .map(|index| (EffectIndex::Known(index), index))
                        .collect();
                    options.push((EffectIndex::Unobserved, highest_index));
                    options.into_iter().any(|(index, next)| {
                        self.continues_with(op, &Observed::Unacknowledged(index), next)
                    })
                }
                Observed::Changed(_) | Observed::Unacknowledged(EffectIndex::Known(_)) => {
                    let index = candidate.order_key.expect("its index is known") / 2;
                    index > highest_index && self.continues_with(op, &candidate.observed, index)
                }
                Observed::Found(_) | Observed::Refused(_) | Observed::Gap(..) => {
                    let index = candidate
                        .order_key
                        .map_or(highest_index, |order_key| order_key / 2);
                    index >= highest_index && self.continues_with(op, &candidate.observed, index)
                }
            };
            if found {
                return true;
            }
        }
        let leased: Vec<_> = self.state.leased().collect();
        for (path, _) in leased
            .into_iter()
            .filter(|&(_, earliest)| earliest <= deadline)
        {
            let mark = self.state.mark();
            self.state.expire(path);
            let found = self.has_order(highest_index);
            self.state.undo(mark);
            if found {
                return true;
            }
        }
        false
    }
    fn continues_with(&mut self, op: usize, observed: &Observed, next: u64) -> bool {
        let mark = self.state.mark();
        if !self.state.try_apply(&self.ops[op].request, observed) {
            return false;
        }
        self.placed[op] = true;
        let found = self.has_order(next);
        self.placed[op] = false;
        self.state.undo(mark);
        found
    }
}

fn indexes_in(observed: &Observed) -> Vec<u64> {
    let indexes_of = |node: &NodeView| [node.created, node.modified];
    match observed {
        Observed::Found(found) => found
            .iter()
            .flat_map(|(_, node)| indexes_of(node))
            .collect(),
        Observed::Changed(changed) => {
            let nodes = [Some(changed.node), changed.previous];
            nodes.iter().flatten().flat_map(indexes_of).collect()
        }
        Observed::Refused(Reason::CompareFailed { modified, .. }) => {
            modified.iter().copied().collect()
        }
        Observed::Refused(_) | Observed::Unacknowledged(_) | Observed::Gap(..) => Vec::new(),
    }
}

/// A short history of a real store, with some responses lost, swapped or delayed.
fn random_history(draw: &mut Draw) -> TestHistory {
    const PATHS: [&str; 6] = ["/d", "/d/a", "/d/b", "/d/a/x", "/d/_h", "/d/a/y"];
    let mut fixture = TestHistory::new();
    let mut time = 10;
    let mut responses: Vec<ClientResponse> = Vec::new();
    let loss_percent = *draw.pick(&[10, 40, 70]);
    for number in 0..draw.between(3, 7) {
        let last_path = draw.index(PATHS.len());
        let path = PATHS[draw.index(1 + last_path)];
        let is_read = draw.percent(30);
        let operation = random_write(draw, &fixture, path, number);
        let invocation = if is_read {
            read(path)
        } else {
            write(operation.clone())
        };
        let is_applied = !draw.percent(10);
        let mut response = if is_read {
            Some(fixture.get(path, true))
        } else if is_applied {
            Some(fixture.apply(&operation))
        } else {
            None
        };
        if !is_read && is_applied && draw.percent(8) {
            fixture.apply(&operation).ok();
        }
        responses.extend(response.clone());
        if draw.percent(20) && !responses.is_empty() {
            response = Some(responses[draw.index(responses.len())].clone());
        }
        response = response.filter(|_| !draw.percent(if is_read { 0 } else { loss_percent }));
        let from = time - draw.below(9);
        fixture.record(from, time + draw.below(15), invocation, response);
        if draw.percent(8) {
            fixture.history.on_submit(fixture.last_operation);
        }
        time += draw.below(12);
        if draw.percent(15) {
            fixture.expire();
        }
    }
    fixture
}

fn random_write(draw: &mut Draw, fixture: &TestHistory, path: &str, number: u64) -> Operation {
    let value = format!("v{number}");
    let ttl = draw.percent(30).then(|| draw.below(20));
    let existing = fixture.store.get(&path_of(path), false).ok();
    let current = existing.as_ref().and_then(|tree| tree.node.value.clone());
    let modified = existing.map_or(V2Index(1), |tree| tree.node.modified.index());
    let by_value = draw.percent(50);
    let compare = Compare {
        value: by_value.then(|| current.unwrap_or_else(|| Value::from("none"))),
        modified: (!by_value).then_some(modified),
    };
    let put_of = |content, when| put_content(path, content, when, ttl.map(Duration::from_nanos));
    match draw.below(11) {
        0 | 1 => put(path, &value, When::Always, ttl),
        2 => put(path, &value, When::Missing, ttl),
        3 => put(path, &value, When::Exists, ttl),
        4 => put(path, &value, When::Matches(compare), ttl),
        5 => put_of(Content::Directory, When::Missing),
        6 => put_of(Content::Kept, When::Exists),
        7 => append("/d", &value),
        8 => delete(path, Scope::EmptyDirectory),
        9 => delete(path, Scope::Matches(compare)),
        _ => delete(path, Scope::Tree),
    }
}

#[test]
fn the_search_agrees_with_brute_force() {
    let mut linearizable = 0;
    for seed in 0..HISTORIES {
        let mut draw = Seed::new(seed).draw(Purpose::Workload, 0, 0);
        let fixture = random_history(&mut draw);
        let minimal = Prepared::new(&fixture.history, &fixture.clocks, false, Inference::Minimal);
        let has_order = minimal
            .partitions
            .values()
            .all(|ops| BruteForce::new(&minimal, ops).has_order(0));
        let verdict = fixture.verdict();
        assert_eq!(
            verdict.is_ok(),
            has_order,
            "{seed}: {verdict:?} {:#?}",
            fixture.history
        );
        linearizable += u64::from(has_order);
    }
    let not_linearizable = HISTORIES - linearizable;
    assert!(
        linearizable.min(not_linearizable) * 10 > HISTORIES,
        "{linearizable} legal, {not_linearizable} not"
    );
}

const HISTORIES: u64 = 20_000;

#[test]
fn a_write_with_an_expired_id_may_apply_again() {
    let effects = |initial: Settings, invocation: Settings| {
        let mut history = History::new(true, &initial);
        let command = |client, operation| Invocation::Write(command_with(client, operation).into());
        history.on_invoke(Time(0), 1, &command(None, Operation::Configure(invocation)));
        history.on_submit(1);
        let name = Some(ClientRequest::Opaque("x".into()));
        history.on_invoke(Time(1), 2, &command(name, set("/a", "v")));
        history.on_submit(2);
        history.on_submit(2);
        let record = &history.records()[1];
        let Invocation::Write(command) = &record.asked else {
            unreachable!("it is a write");
        };
        history.unacknowledged_effects(record, command)
    };
    let defaults = Settings::default;
    let limited = |request_bytes_max| Settings {
        request_bytes_max,
        ..defaults()
    };
    let (once, twice) = (1, 2);
    assert_eq!(effects(defaults(), defaults()), once);
    let result = effects(limited(1_000), limited(1_000));
    assert_eq!(result, once, "both responses fit in the cache");
    let result = effects(limited(100), defaults());
    assert_eq!(result, twice, "once per submission");
    let result = effects(defaults(), limited(100));
    assert_eq!(result, twice, "the limit was lowered later");
}

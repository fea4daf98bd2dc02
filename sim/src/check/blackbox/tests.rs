//! Example histories, and random small ones compared with a brute-force search.

use std::time::Duration;

use quorate_core::raft::Payload;
use quorate_core::store::{
    Append, Body, ClientRequest, Command, Compare, Consistency, Content, Delete, Header, Operation,
    Path, Put, Query, Refusal, Response, Scope, Settings, Store, StoreError, Value, When,
};
use quorate_core::{ClusterTime, Index, LogId, NodeId, RequestError, Term, V2Index};

use super::super::id_of;
use super::super::linearizability::Invocation;
use super::intern::ROOT;
use super::prepare::{Depth, Op, Prepared, pin};
use super::spec::{Answer, Index as Stamped, Reason, Shown, State};
use super::*;
use crate::check::model::Model;
use crate::env::clock::Time;
use crate::rng::{Draw, Purpose, Seed};

/// A store, and a client history that may or may not match it.
struct TestHistory {
    store: Store,
    /// Guides the search. It diverges if a test rolls the store back.
    model: Model,
    applied: u64,
    clock: ClusterTime,
    history: History,
    told: u64,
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
            told: 0,
            clocks: Clocks::default(),
        }
    }

    fn next(&mut self) -> LogId {
        self.applied += 1;
        LogId {
            term: Term(1),
            index: Index(self.applied),
        }
    }

    /// Applies `operation` to the store and returns its response.
    fn done(&mut self, operation: &Operation) -> ClientResponse {
        let id = self.next();
        let command = Command {
            client: None,
            admitted: None,
            operation: operation.clone(),
        };
        let payload = Payload::Command(command.clone().into());
        self.model.apply(self.clock, &payload);
        let applied = self.store.apply(id, self.clock, &command)?;
        Ok(Body::Changed(applied.event.expect("writes make events")))
    }

    /// Expires all TTLs.
    fn expire(&mut self) {
        let id = self.next();
        self.clock = self.clock + Duration::from_secs(1);
        let (limit, until) = (100, self.clock);
        self.model.apply(until, &Payload::Expire { limit, until });
        self.store.expire(id, self.clock, limit, until);
    }

    fn found(&self, path: &str, recursive: bool) -> ClientResponse {
        self.store.get(&at(path), recursive).map(Body::Found)
    }

    /// Records an operation and its response.
    fn tells(&mut self, from: u64, to: u64, asked: Invocation, response: Option<ClientResponse>) {
        self.told += 1;
        let operation = self.told;
        self.history.asks(Time(from), operation, &asked);
        self.history.hands_in(operation);
        let Some(response) = response else {
            return;
        };
        let header = Header {
            member: NodeId(1),
            term: Term(1),
            applied: LogId {
                term: Term(1),
                index: Index(0),
            },
            revision: V2Index::ZERO,
            now: ClusterTime::ZERO,
        };
        let result = response
            .map(|body| Response { header, body })
            .map_err(|error| RequestError::Store { header, error });
        self.history.returns(Time(to), operation, &result);
    }

    /// Applies and records an acknowledged write.
    fn write(&mut self, from: u64, to: u64, operation: Operation) {
        let response = self.done(&operation);
        self.tells(from, to, write(operation), Some(response));
    }

    /// Records a write without a response.
    fn loses(&mut self, from: u64, operation: Operation) {
        self.tells(from, 0, write(operation), None);
    }

    /// Records a read of the current state.
    fn read(&mut self, from: u64, to: u64, path: &str) {
        let response = self.found(path, true);
        self.tells(from, to, read(path), Some(response));
    }

    fn verdict(&self) -> Verdict {
        self.judged(false)
    }

    /// The checker's verdict, which must be the same with and without a guide.
    fn judged(&self, whole: bool) -> Verdict {
        let judged = |changes| {
            let tally = &mut Tally::default();
            judge(&self.history, &self.clocks, changes, whole, tally)
        };
        let alone = judged(&[]);
        assert_eq!(id_of(&judged(self.model.changes())), id_of(&alone));
        alone
    }

    /// Whether the order of `changes` explains all responses without a search.
    fn follows(&self, changes: &[Change]) -> bool {
        let prepared = Prepared::new(&self.history, &self.clocks, true, Depth::Sighted);
        let guide = Guide::new(&prepared, changes, true);
        Search::new(&prepared, &prepared.partitions[&ROOT]).follow(guide.of(ROOT))
    }

    fn id(&self) -> &'static str {
        let whole = self.judged(true);
        let parts = self.verdict();
        assert_eq!(id_of(&whole), id_of(&parts), "{whole:?} {parts:?}");
        id_of(&parts)
    }
}

fn at(path: &str) -> Path {
    Path::new(path.as_bytes()).expect("a clean path")
}

fn write(operation: Operation) -> Invocation {
    let command = Command {
        client: None,
        admitted: None,
        operation,
    };
    Invocation::Write(command.into())
}

fn read(path: &str) -> Invocation {
    Invocation::Read(Query {
        path: at(path),
        recursive: true,
        consistency: Consistency::Linearizable,
    })
}

fn put(path: &str, value: &str, when: When, ttl: Option<u64>) -> Operation {
    Operation::Put(Put {
        path: at(path),
        content: Content::Value(value.into()),
        when,
        ttl: ttl.map(Duration::from_nanos),
    })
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
    Operation::Delete(Delete {
        path: at(path),
        scope,
    })
}

fn append(path: &str, value: &str) -> Operation {
    Operation::Append(Append {
        directory: at(path),
        value: Some(value.into()),
        ttl: None,
    })
}

#[test]
fn l1_stale_read_after_write() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let old = fixture.found("/a", true);
    fixture.write(30, 40, set("/a", "2"));
    fixture.read(41, 50, "/a");
    fixture.tells(40, 50, read("/a"), Some(old.clone()));
    assert_eq!(
        fixture.id(),
        "holds",
        "a closed interval may touch the write's"
    );
    fixture.tells(41, 50, read("/a"), Some(old));
    assert_eq!(fixture.id(), "L1");
}

#[test]
fn l1_two_reads_against_each_other() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let old = fixture.found("/a", true);
    fixture.write(30, 90, set("/a", "2"));
    fixture.tells(40, 50, read("/a"), Some(old.clone()));
    fixture.read(60, 70, "/a");
    assert_eq!(fixture.id(), "holds");
    fixture.tells(71, 80, read("/a"), Some(old));
    assert_eq!(fixture.id(), "L1");
}

#[test]
fn l1_swapped_twice() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let mut fork = fixture.store.clone();
    fixture.write(30, 40, swap("/a", "1", "2"));
    assert_eq!(fixture.id(), "holds");
    std::mem::swap(&mut fixture.store, &mut fork);
    fixture.applied = 1;
    fixture.write(30, 40, swap("/a", "1", "3"));
    assert_eq!(fixture.id(), "L1");
}

#[test]
fn l1_lost_update() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let fork = fixture.store.clone();
    fixture.write(30, 40, set("/b", "x"));
    fixture.write(50, 60, put("/a", "2", When::Exists, None));
    fixture.store = fork;
    fixture.applied = 1;
    fixture.loses(61, set("/c", "x"));
    fixture.done(&set("/c", "x")).expect("done");
    fixture.done(&set("/c", "y")).expect("done");
    fixture.write(70, 80, set("/a", "3"));
    assert_eq!(
        fixture.id(),
        "L1",
        "it shows as the node before what was there before the update"
    );
}

#[test]
fn l2_children_out_of_order() {
    let mut fixture = TestHistory::new();
    let first = fixture.done(&append("/d", "1"));
    let second = fixture.done(&append("/d", "2"));
    fixture.tells(10, 20, write(append("/d", "2")), Some(second));
    let mut late = TestHistory {
        history: fixture.history.clone(),
        ..TestHistory::new()
    };
    late.told = 1;
    fixture.tells(20, 30, write(append("/d", "1")), Some(first.clone()));
    assert_eq!(fixture.id(), "holds");
    late.tells(21, 30, write(append("/d", "1")), Some(first));
    assert_eq!(late.id(), "L2");
}

#[test]
fn l1_deleted_and_there_again() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let there = fixture.found("/a", true);
    fixture.write(30, 40, delete("/a", Scope::Key));
    fixture.read(41, 50, "/a");
    assert_eq!(fixture.id(), "holds");
    fixture.tells(51, 60, read("/a"), Some(there));
    assert_eq!(fixture.id(), "L1");
}

#[test]
fn l1_unknown_write_seen_late_and_again_after_it_was_undone() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    fixture.loses(11, set("/a", "lost"));
    fixture.read(30, 40, "/a");
    fixture.done(&set("/a", "lost")).expect("done");
    let lost = fixture.found("/a", true);
    fixture.read(50, 60, "/a");
    assert_eq!(fixture.id(), "holds");
    fixture.write(70, 80, set("/a", "2"));
    fixture.read(81, 90, "/a");
    assert_eq!(fixture.id(), "holds");
    fixture.tells(91, 99, read("/a"), Some(lost));
    assert_eq!(fixture.id(), "L1");
}

#[test]
fn l1_an_unknown_write_is_seen_before_its_request() {
    let mut fixture = TestHistory::new();
    fixture.done(&set("/a", "1")).expect("done");
    fixture.read(10, 20, "/a");
    fixture.loses(21, set("/a", "1"));
    assert_eq!(fixture.id(), "L1");
    fixture.loses(20, set("/a", "2"));
    assert_eq!(fixture.id(), "L1");
    fixture.loses(20, set("/a", "1"));
    assert_eq!(fixture.id(), "holds");
}

/// Hundreds of unacknowledged writes, many of which took effect: too many for an unguided search.
#[test]
fn the_ledger_shows_which_unanswered_writes_committed() {
    let mut fixture = TestHistory::new();
    for number in 0..400 {
        let operation = match number % 4 {
            0 => set("/a/b", &number.to_string()),
            1 => delete("/a/b", Scope::Key),
            2 => append("/a/q", &number.to_string()),
            _ => put("/a/c", &number.to_string(), When::Always, Some(5)),
        };
        let at = 10 * number;
        fixture.loses(at, operation.clone());
        if number % 3 > 0 {
            let _ = fixture.done(&operation);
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
    assert!(fixture.follows(changes));
    assert!(!fixture.follows(&changes[..changes.len() / 2]));
    let mut others = changes.to_vec();
    others.retain(|change| change.path != at("/a/c"));
    assert!(
        !fixture.follows(&others),
        "what was seen did not take place"
    );
}

#[test]
fn l1_refused_and_seen() {
    let mut fixture = TestHistory::new();
    fixture.loses(10, set("/a", "1"));
    fixture.done(&set("/a", "1")).expect("done");
    fixture.read(20, 30, "/a");
    assert_eq!(fixture.id(), "holds");
    fixture.history.refuses(1);
    assert_eq!(fixture.id(), "L1");
}

#[test]
fn l1_gone_too_early() {
    for (end, grain, expected) in [(59, 0, "L1"), (60, 0, "holds"), (58, 2, "holds")] {
        let mut fixture = TestHistory::new();
        fixture.clocks.grain = Duration::from_nanos(grain);
        fixture.write(10, 20, put("/a", "1", When::Always, Some(50)));
        fixture.read(25, 40, "/a");
        fixture.expire();
        fixture.read(50, end, "/a");
        assert_eq!(fixture.id(), expected);
    }
}

#[test]
fn l1_gone_in_spite_of_a_refresh() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, put("/a", "1", When::Always, Some(50)));
    let refresh = Operation::Put(Put {
        path: at("/a"),
        content: Content::Kept,
        when: When::Exists,
        ttl: Some(Duration::from_nanos(50)),
    });
    fixture.write(40, 50, refresh);
    fixture.expire();
    fixture.read(60, 89, "/a");
    assert_eq!(fixture.id(), "L1");
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, put("/a", "1", When::Always, Some(50)));
    fixture.expire();
    fixture.read(60, 89, "/a");
    assert_eq!(fixture.id(), "holds");
}

#[test]
fn l2_a_recreated_directory_is_empty() {
    let directory = Operation::Put(Put {
        path: at("/d"),
        content: Content::Directory,
        when: When::Missing,
        ttl: Some(Duration::from_nanos(50)),
    });
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, directory);
    fixture.write(21, 30, set("/d/a", "1"));
    let before = fixture.found("/d", true);
    fixture.expire();
    fixture.write(70, 80, set("/d/b", "2"));
    fixture.read(81, 90, "/d");
    assert_eq!(
        fixture.id(),
        "holds",
        "it went, unseen, before the second write"
    );
    fixture.tells(81, 90, read("/d"), Some(before));
    assert_eq!(fixture.id(), "L2");
}

#[test]
fn l2_a_listing_that_never_was() {
    let mut fixture = TestHistory::new();
    let mut only_b = TestHistory::new();
    fixture.write(10, 20, set("/d/a", "1"));
    fixture.write(30, 40, set("/d/b", "2"));
    fixture.read(10, 50, "/d");
    assert_eq!(fixture.id(), "holds");
    only_b.done(&set("/d/x", "0")).expect("done");
    only_b.done(&set("/d/b", "2")).expect("done");
    only_b.done(&delete("/d/x", Scope::Key)).expect("done");
    fixture.tells(10, 50, read("/d"), Some(only_b.found("/d", true)));
    assert_eq!(fixture.id(), "L2");
}

#[test]
fn l2_a_listing_of_the_root() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a/x", "1"));
    let old = fixture.found("/", true);
    fixture.write(30, 40, set("/b", "2"));
    fixture.read(41, 50, "/");
    assert_eq!(fixture.id(), "holds");
    fixture.tells(41, 50, read("/"), Some(old));
    let verdict = fixture.verdict();
    assert!(verdict.is_err(), "/b is missing in its own partition");
}

#[test]
fn l1_errors_are_reads() {
    let refused = |reason, revision| {
        let revision = V2Index(revision);
        Some(Err(StoreError { reason, revision }))
    };
    let create = || write(put("/a", "9", When::Missing, None));
    let mut fixture = TestHistory::new();
    fixture.tells(10, 20, create(), refused(Refusal::Exists(at("/a")), 0));
    assert_eq!(fixture.id(), "L1", "a phantom is in the way");
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    fixture.tells(21, 30, create(), refused(Refusal::Exists(at("/a")), 1));
    fixture.write(40, 50, delete("/a", Scope::Key));
    assert_eq!(fixture.id(), "holds");
    fixture.tells(30, 60, create(), refused(Refusal::Exists(at("/a")), 2));
    assert_eq!(
        fixture.id(),
        "L1",
        "the index says that it was gone already"
    );
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let failed = Refusal::CompareFailed {
        value: Some(("x".into(), "2".into())),
        modified: None,
    };
    fixture.tells(30, 40, write(swap("/a", "x", "y")), refused(failed, 1));
    assert_eq!(fixture.id(), "L1", "that value was never there");
}

#[test]
fn l1_an_unseen_write_is_needed() {
    let mut fixture = TestHistory::new();
    fixture.loses(10, set("/d/a", "1"));
    fixture.done(&set("/d/a", "1")).expect("done");
    fixture.write(20, 30, put("/d/a", "2", When::Missing, None));
    fixture.write(31, 40, delete("/d", Scope::EmptyDirectory));
    fixture.write(41, 50, delete("/d", Scope::Tree));
    assert_eq!(fixture.id(), "holds");
    fixture.history.refuses(1);
    assert_eq!(fixture.id(), "L1");
}

#[test]
fn l1_a_write_with_an_id_applies_once() {
    for (named, expected) in [(false, "holds"), (true, "L2")] {
        let mut fixture = TestHistory::new();
        let response = fixture.done(&append("/d", "1"));
        fixture.done(&append("/d", "1")).expect("done");
        let command = Command {
            client: named.then_some(ClientRequest::Numbered {
                client: 1,
                sequence: 1,
                acked: 0,
            }),
            admitted: None,
            operation: append("/d", "1"),
        };
        fixture.tells(10, 20, Invocation::Write(command.into()), Some(response));
        fixture.history.hands_in(1);
        fixture.read(30, 40, "/d");
        assert_eq!(fixture.id(), expected);
    }
}

#[test]
fn l1_an_index_that_does_not_rise() {
    let mut fixture = TestHistory::new();
    let second = {
        fixture.done(&set("/a/x", "0")).expect("done");
        fixture.done(&set("/a/1", "1"))
    };
    fixture.tells(10, 20, write(set("/a/1", "1")), Some(second));
    let mut other = TestHistory::new();
    let first = other.done(&set("/a/2", "2"));
    fixture.tells(21, 30, write(set("/a/2", "2")), Some(first));
    assert_eq!(fixture.id(), "L1");
}

#[test]
fn a_failure_names_the_shortest_beginning() {
    let mut fixture = TestHistory::new();
    fixture.write(10, 20, set("/a", "1"));
    let old = fixture.found("/a", true);
    fixture.write(30, 40, set("/a", "2"));
    fixture.tells(41, 50, read("/a"), Some(old));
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
fn undecided_is_counted_and_no_pass() {
    let mut tally = Tally::default();
    tally.add(Tally {
        partitions: 2_000,
        undecided: 2_000 * UNDECIDED_PER_MILLE_MAX / 1_000 - 1,
    });
    assert!(tally.is_decided());
    tally.undecided += 1;
    assert!(!tally.is_decided());
    tally.undecided = 2;
    assert_eq!(
        tally.to_string(),
        "black box: 2000 partitions, 2 undecided (0.100 %)"
    );
}

/// A brute-force search over all orders, without pruning or inferred indexes.
struct BruteForce<'a> {
    ops: Vec<&'a Op>,
    /// All observed indexes. An unacknowledged write has one of these or a hidden one.
    indexes: Vec<u64>,
    placed: Vec<bool>,
    state: State<'a>,
}

impl<'a> BruteForce<'a> {
    fn new(prepared: &'a Prepared, places: &[usize]) -> Self {
        let ops: Vec<&Op> = places.iter().map(|&op| &prepared.ops[op]).collect();
        let pins: Vec<u64> = ops.iter().filter_map(|op| op.pin).collect();
        let mut indexes: Vec<u64> = ops.iter().flat_map(|op| shown(&op.answer)).collect();
        indexes.sort_unstable();
        indexes.dedup();
        indexes.retain(|&index| index > 0 && !pins.contains(&pin(index, false)));
        Self {
            indexes,
            placed: vec![false; ops.len()],
            state: State::new(&prepared.names),
            ops,
        }
    }

    fn has_order(&mut self, floor: u64) -> bool {
        let ops = 0..self.ops.len();
        let open: Vec<usize> = ops.filter(|&op| !self.placed[op]).collect();
        if open.iter().all(|&op| !self.ops[op].must) {
            return true;
        }
        let constraints = open.iter().filter(|&&op| self.ops[op].must);
        let end = constraints
            .map(|&op| self.ops[op].returned)
            .min()
            .expect("one is left");
        for op in open {
            let at = self.ops[op];
            if at.invoked > end {
                continue;
            }
            let found = match &at.answer {
                Answer::Unseen(Stamped::Hidden) => {
                    let indexes = self.indexes.clone();
                    let known = indexes.into_iter().filter(|&index| index > floor);
                    let mut ways: Vec<_> =
                        known.map(|index| (Stamped::Known(index), index)).collect();
                    ways.push((Stamped::Hidden, floor));
                    ways.into_iter()
                        .any(|(index, next)| self.goes(op, &Answer::Unseen(index), next))
                }
                Answer::Changed(_) | Answer::Unseen(Stamped::Known(_)) => {
                    let index = at.pin.expect("it was shown") / 2;
                    index > floor && self.goes(op, &at.answer, index)
                }
                Answer::Found(_) | Answer::Refused(_) | Answer::Gap(..) => {
                    let index = at.pin.map_or(floor, |pin| pin / 2);
                    index >= floor && self.goes(op, &at.answer, index)
                }
            };
            if found {
                return true;
            }
        }
        let leased: Vec<_> = self.state.leased().collect();
        for (path, _) in leased.into_iter().filter(|&(_, earliest)| earliest <= end) {
            let mark = self.state.mark();
            self.state.expire(path);
            let found = self.has_order(floor);
            self.state.undo(mark);
            if found {
                return true;
            }
        }
        false
    }
}

impl BruteForce<'_> {
    /// Whether a linearization continues with `op`.
    fn goes(&mut self, op: usize, answer: &Answer, next: u64) -> bool {
        let mark = self.state.mark();
        if !self.state.place(&self.ops[op].ask, answer) {
            return false;
        }
        self.placed[op] = true;
        let found = self.has_order(next);
        self.placed[op] = false;
        self.state.undo(mark);
        found
    }
}

/// All indexes in an answer.
fn shown(answer: &Answer) -> Vec<u64> {
    let of = |node: &Shown| [node.created, node.modified];
    match answer {
        Answer::Found(found) => found.iter().flat_map(|(_, node)| of(node)).collect(),
        Answer::Changed(changed) => {
            let nodes = [Some(changed.node), changed.previous];
            nodes.iter().flatten().flat_map(of).collect()
        }
        Answer::Refused(Reason::CompareFailed { modified, .. }) => {
            modified.iter().copied().collect()
        }
        Answer::Refused(_) | Answer::Unseen(_) | Answer::Gap(..) => Vec::new(),
    }
}

/// A short history of a real store, with some responses lost, swapped or delayed.
fn gossip(draw: &mut Draw) -> TestHistory {
    const PATHS: [&str; 6] = ["/d", "/d/a", "/d/b", "/d/a/x", "/d/_h", "/d/a/y"];
    let mut fixture = TestHistory::new();
    let mut time = 10;
    let mut answers: Vec<ClientResponse> = Vec::new();
    let lost = *draw.pick(&[10, 40, 70]);
    for number in 0..draw.between(3, 7) {
        let end = draw.place(PATHS.len());
        let path = PATHS[draw.place(1 + end)];
        let is_read = draw.percent(30);
        let operation = some_write(draw, &fixture, path, number);
        let asked = if is_read {
            read(path)
        } else {
            write(operation.clone())
        };
        let is_done = !draw.percent(10);
        let mut response = if is_read {
            Some(fixture.found(path, true))
        } else if is_done {
            Some(fixture.done(&operation))
        } else {
            None
        };
        if !is_read && is_done && draw.percent(8) {
            fixture.done(&operation).ok();
        }
        answers.extend(response.clone());
        if draw.percent(20) && !answers.is_empty() {
            response = Some(answers[draw.place(answers.len())].clone());
        }
        response = response.filter(|_| !draw.percent(if is_read { 0 } else { lost }));
        let from = time - draw.below(9);
        fixture.tells(from, time + draw.below(15), asked, response);
        if draw.percent(8) {
            fixture.history.hands_in(fixture.told);
        }
        time += draw.below(12);
        if draw.percent(15) {
            fixture.expire();
        }
    }
    fixture
}

fn some_write(draw: &mut Draw, fixture: &TestHistory, path: &str, number: u64) -> Operation {
    let value = format!("v{number}");
    let ttl = draw.percent(30).then(|| draw.below(20));
    let there = fixture.store.get(&at(path), false).ok();
    let known = there.as_ref().and_then(|tree| tree.node.value.clone());
    let modified = there.map_or(V2Index(1), |tree| tree.node.modified.index());
    let by_value = draw.percent(50);
    let compare = Compare {
        value: by_value.then(|| known.unwrap_or_else(|| Value::from("none"))),
        modified: (!by_value).then_some(modified),
    };
    let of = |content, when| {
        Operation::Put(Put {
            path: at(path),
            content,
            when,
            ttl: ttl.map(Duration::from_nanos),
        })
    };
    match draw.below(11) {
        0 | 1 => put(path, &value, When::Always, ttl),
        2 => put(path, &value, When::Missing, ttl),
        3 => put(path, &value, When::Exists, ttl),
        4 => put(path, &value, When::Matches(compare), ttl),
        5 => of(Content::Directory, When::Missing),
        6 => of(Content::Kept, When::Exists),
        7 => append("/d", &value),
        8 => delete(path, Scope::EmptyDirectory),
        9 => delete(path, Scope::Matches(compare)),
        _ => delete(path, Scope::Tree),
    }
}

#[test]
fn the_search_agrees_with_brute_force() {
    let (mut legal, mut illegal) = (0, 0);
    for seed in 0..GOSSIPS {
        let mut draw = Seed::new(seed).draw(Purpose::Workload, 0, 0);
        let fixture = gossip(&mut draw);
        let plain = Prepared::new(&fixture.history, &fixture.clocks, false, Depth::Plain);
        let has_order = plain
            .partitions
            .values()
            .all(|ops| BruteForce::new(&plain, ops).has_order(0));
        let verdict = fixture.verdict();
        assert_eq!(
            verdict.is_ok(),
            has_order,
            "{seed}: {verdict:?} {:#?}",
            fixture.history
        );
        *(if has_order { &mut legal } else { &mut illegal }) += 1;
    }
    assert!(
        legal.min(illegal) * 10 > GOSSIPS,
        "{legal} legal, {illegal} not"
    );
}

const GOSSIPS: u64 = 20_000;

#[test]
fn a_write_with_an_expired_id_may_apply_again() {
    let unseen = |initial: Settings, asked: Settings| {
        let mut history = History::new(true, &initial);
        let command = |client, operation| {
            let command = Command {
                client,
                admitted: None,
                operation,
            };
            Invocation::Write(command.into())
        };
        history.asks(Time(0), 1, &command(None, Operation::Configure(asked)));
        history.hands_in(1);
        let name = Some(ClientRequest::Opaque("x".into()));
        history.asks(Time(1), 2, &command(name, set("/a", "v")));
        history.hands_in(2);
        history.hands_in(2);
        let record = &history.records()[1];
        let Invocation::Write(command) = &record.asked else {
            unreachable!("it is a write");
        };
        history.unseen(record, command)
    };
    let shipped = Settings::default;
    let few = |request_bytes_max| Settings {
        request_bytes_max,
        ..shipped()
    };
    let (once, twice) = (1, 2);
    assert_eq!(unseen(shipped(), shipped()), once);
    assert_eq!(
        unseen(few(1_000), few(1_000)),
        once,
        "there is room for two"
    );
    assert_eq!(
        unseen(few(100), shipped()),
        twice,
        "as often as it was asked"
    );
    assert_eq!(
        unseen(shipped(), few(100)),
        twice,
        "less was asked for later"
    );
}

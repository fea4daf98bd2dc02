//! Prepares a history for the search, and narrows down when unacknowledged writes took effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::V2Index;
use quorate_core::store::{
    self, Body, Command, Consistency, NodeState, Operation, Path, Refusal, Tree, Value,
};

use super::super::linearizability::Invocation;
use super::history::{ClientResponse, History, Record};
use super::intern::{Interner, NUMBERED, PathId, Paths, ROOT, ValueId};
use super::spec::{
    Answer, Ask, Changed, Compare, Content, Index, Lease, Reason, Scope, Shown, When,
};
use crate::check::ledger::Ledger;
use crate::env::clock::{Time, nanos};

/// Bounds on the error of the members' clocks.
#[derive(Clone, Debug, Default)]
pub struct Clocks {
    /// The coarsest clock resolution, by which each leader may overestimate elapsed time.
    pub grain: Duration,
    /// When each leader took office, in ascending order.
    pub leaders: Vec<Time>,
}

impl Clocks {
    /// Takes the leaders from the ledger. A leader that committed nothing cannot affect cluster
    /// time.
    #[must_use]
    pub fn new(grain: Duration, ledger: &Ledger) -> Self {
        let mut leaders = Vec::new();
        let mut last = None;
        for entry in ledger.iter() {
            if last.replace(entry.id.term) != Some(entry.id.term) {
                leaders.push(entry.stamped);
            }
        }
        Self { grain, leaders }
    }

    /// The earliest time at which a `ttl` granted at `from` may expire.
    fn earliest(&self, from: Time, ttl: Duration) -> u64 {
        let end = from + ttl;
        let before = |time| self.leaders.partition_point(|&leader| leader <= time);
        let leaders = 1 + before(end) - before(from);
        let error = self.grain * u32::try_from(leaders).unwrap_or(u32::MAX);
        (end - error).0.max(from.0)
    }
}

/// An operation, as the search sees it.
#[derive(Clone, Debug)]
pub(super) struct Op {
    /// Its index in the history.
    pub(super) record: usize,
    pub(super) ask: Ask,
    pub(super) answer: Answer,
    /// Invocation and return in true time. `u64::MAX` means never.
    pub(super) invoked: u64,
    pub(super) returned: u64,
    /// Its position among the writes, if its own or another response shows that.
    pub(super) pin: Option<u64>,
    /// The paths on which its response depends.
    pub(super) reads: Paths,
    /// Whether it must be linearized, because it got a response or its effect was observed.
    pub(super) must: bool,
    /// An identical copy of the same write, which must be placed first.
    pub(super) twin: Option<usize>,
    /// The paths that responses show as created or changed by it, including new parent directories.
    pub(super) made: Vec<PathId>,
}

/// The sort key of a write whose response shows `index`. An error shows the index of the last
/// change before it, and so sorts after that change.
pub(super) const fn pin(index: u64, is_error: bool) -> u64 {
    2 * index + is_error as u64
}

/// A history prepared for the search.
#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) names: Interner,
    pub(super) ops: Vec<Op>,
    /// The operations of each partition, in the order in which they began.
    pub(super) partitions: BTreeMap<PathId, Vec<usize>>,
}

/// How much is inferred about writes without a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Depth {
    /// Use every observation of their effects.
    Sighted,
    /// Use observations only to name the in-order keys that they created.
    #[cfg(test)]
    Plain,
}

/// An observed value or key name that no acknowledged write explains.
#[derive(Clone, Copy, Debug)]
struct UnattributedValue {
    path: PathId,
    /// The node's modification index, if the response showed it.
    modified: Option<u64>,
    at: u64,
}

struct Binder<'a> {
    history: &'a History,
    clocks: &'a Clocks,
    whole: bool,
    depth: Depth,
    names: Interner,
    /// The record, request and response of each answered operation.
    known: Vec<(usize, Ask, Answer)>,
    /// The indexes of all answered changes.
    indexes: BTreeSet<u64>,
    /// The records of writes that may have taken effect without a response, and how often.
    unanswered: Vec<(usize, usize)>,
    /// By value: the record in `unanswered` that wrote it.
    writers: BTreeMap<ValueId, usize>,
    /// The observations of each record's effects.
    unattributed_values: BTreeMap<usize, Vec<UnattributedValue>>,
    /// Valueless in-order keys that unacknowledged writes may have created, by directory and TTL.
    /// Only the TTL distinguishes such writes.
    in_order_groups: BTreeMap<(PathId, Option<u64>), InOrderKeys>,
    /// Keys whose last change may be an unacknowledged refresh.
    refreshed: BTreeSet<PathId>,
    /// By partition and observed index: the paths shown with it, and when the first such response
    /// returned.
    shown: BTreeMap<(PathId, u64), (BTreeSet<PathId>, u64)>,
    /// The node that a change left at its path, if a response shows it.
    looks: BTreeMap<(PathId, u64), Shown>,
    /// All top-level names that are not hidden.
    tops: Vec<PathId>,
    ops: Vec<Op>,
}

/// Indistinguishable in-order keys of one directory.
#[derive(Clone, Debug)]
struct InOrderKeys {
    /// The earliest invocation of a write that may have created one.
    since: Time,
    seen: Vec<UnattributedValue>,
    /// How many of them have been accounted for.
    taken: usize,
}

impl Prepared {
    pub(super) fn new(history: &History, clocks: &Clocks, whole: bool, depth: Depth) -> Self {
        let mut binder = Binder {
            history,
            clocks,
            whole,
            depth,
            names: Interner::new(whole),
            known: Vec::new(),
            indexes: BTreeSet::new(),
            unanswered: Vec::new(),
            writers: BTreeMap::new(),
            unattributed_values: BTreeMap::new(),
            in_order_groups: BTreeMap::new(),
            refreshed: BTreeSet::new(),
            shown: BTreeMap::new(),
            looks: BTreeMap::new(),
            tops: Vec::new(),
            ops: Vec::new(),
        };
        for place in 0..history.records().len() {
            binder.read(place);
        }
        binder.look();
        for place in 0..binder.unanswered.len() {
            binder.unseen(place);
        }
        if depth == Depth::Sighted {
            binder.fill_gaps();
        }
        binder.tops = binder.first_names();
        for (record, ask, answer) in std::mem::take(&mut binder.known) {
            binder.answered(record, ask, answer);
        }
        binder.finish()
    }
}

impl Binder<'_> {
    /// Interns one record, and notes whether it has a response.
    fn read(&mut self, place: usize) {
        let history = self.history;
        let record = &history.records()[place];
        match &record.asked {
            Invocation::Read(query) => {
                if let Some((_, response)) = &record.answer
                    && query.consistency == Consistency::Linearizable
                {
                    let path = self.names.path(&query.path);
                    let recursive = query.recursive;
                    let answer = self.answer(None, response);
                    self.known
                        .push((place, Ask::Get { path, recursive }, answer));
                }
            }
            Invocation::Write(command) => self.read_command(place, record, command),
        }
    }

    fn read_command(&mut self, place: usize, record: &Record, command: &Command) {
        let times = self.history.unseen(record, command);
        let ask = record.answer.as_ref().and_then(|(_, response)| {
            let child = child_of(&command.operation, response);
            Some((self.ask(record, command, child.as_ref())?, response))
        });
        if let Some((ask, response)) = ask {
            let answer = self.answer(Some(&ask), response);
            if let Answer::Changed(changed) = &answer {
                self.indexes.insert(changed.index);
            }
            self.known.push((place, ask, answer));
        }
        if times > 0 {
            self.add_unanswered(place, command, times);
        }
    }

    fn add_unanswered(&mut self, place: usize, command: &Command, times: usize) {
        let value = match &command.operation {
            Operation::Put(put) => match &put.content {
                store::Content::Value(value) => Some(value),
                store::Content::Kept => {
                    let path = self.names.path(&put.path);
                    self.refreshed.insert(path);
                    None
                }
                store::Content::Directory => None,
            },
            Operation::Append(append) => {
                if append.value.is_none() {
                    let directory = self.names.path(&append.directory);
                    let granted = append.ttl.map(nanos);
                    let since = self.history.records()[place].invoked;
                    let in_order_keys = self.in_order_groups.entry((directory, granted));
                    in_order_keys.or_insert(InOrderKeys {
                        since,
                        seen: Vec::new(),
                        taken: 0,
                    });
                }
                append.value.as_ref()
            }
            Operation::Delete(_) => None,
            Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Authorize(_)
            | Operation::V3(_)
            | Operation::Guarded { .. } => return,
        };
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            let value = self.names.value(value);
            self.writers.insert(value, place);
        }
        self.unanswered.push((place, times));
    }

    /// Converts a command to interned form, or returns `None` if it does not concern keys. `child`
    /// is the key that an append created, if known.
    fn ask(&mut self, record: &Record, command: &Command, child: Option<&Path>) -> Option<Ask> {
        let clocks = self.clocks;
        let lease = |ttl: Option<Duration>| {
            ttl.map(|ttl| Lease {
                granted: nanos(ttl),
                earliest: clocks.earliest(record.invoked, ttl),
            })
        };
        Some(match &command.operation {
            Operation::Put(put) => Ask::Put {
                path: self.names.path(&put.path),
                content: match &put.content {
                    store::Content::Value(value) => Content::Value(self.names.value(value)),
                    store::Content::Directory => Content::Directory,
                    store::Content::Kept => Content::Kept,
                },
                when: match &put.when {
                    store::When::Always => When::Always,
                    store::When::Missing => When::Missing,
                    store::When::Exists => When::Exists,
                    store::When::Matches(compare) => When::Matches(self.compare(compare)),
                },
                lease: lease(put.ttl),
            },
            Operation::Append(append) => {
                // No name in use has a question mark.
                let unnamed = format!("?{}", self.names.len());
                let unnamed = || append.directory.child(unnamed.as_bytes());
                let child = child.cloned().unwrap_or_else(unnamed);
                Ask::Append {
                    child: self.names.path(&child),
                    value: append.value.as_ref().map(|value| self.names.value(value)),
                    lease: lease(append.ttl),
                }
            }
            Operation::Delete(delete) => Ask::Delete {
                path: self.names.path(&delete.path),
                scope: match &delete.scope {
                    store::Scope::Key => Scope::Key,
                    store::Scope::EmptyDirectory => Scope::EmptyDirectory,
                    store::Scope::Tree => Scope::Tree,
                    store::Scope::Matches(compare) => Scope::Matches(self.compare(compare)),
                },
            },
            Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Authorize(_)
            | Operation::V3(_)
            | Operation::Guarded { .. } => {
                return None;
            }
        })
    }

    fn compare(&mut self, compare: &store::Compare) -> Compare {
        Compare {
            value: compare.value.as_ref().map(|value| self.names.value(value)),
            modified: compare.modified.map(|modified| modified.0),
        }
    }

    fn answer(&mut self, ask: Option<&Ask>, response: &ClientResponse) -> Answer {
        match response {
            Ok(Body::Found(tree)) => {
                let mut found = Vec::new();
                self.flatten(tree, &mut found);
                Answer::Found(found)
            }
            Ok(Body::Changed(event)) => {
                let previous = event.previous.as_ref();
                Answer::Changed(Box::new(Changed {
                    index: event.id.index().0,
                    action: event.action,
                    path: self.names.path(&event.path),
                    node: self.shown(&event.node),
                    previous: previous.map(|previous| self.shown(previous)),
                }))
            }
            Ok(Body::Done) => Answer::Refused(Reason::Strange),
            Err(error) => Answer::Refused(self.reason(ask, &error.reason)),
        }
    }

    fn flatten(&mut self, tree: &Tree, found: &mut Vec<(PathId, Shown)>) {
        let path = self.names.path(&tree.path);
        let node = self.shown(&tree.node);
        found.push((path, node));
        for child in &tree.children {
            self.flatten(child, found);
        }
    }

    fn shown(&mut self, node: &NodeState) -> Shown {
        Shown {
            value: node.value.as_ref().map(|value| self.names.value(value)),
            created: node.created.index().0,
            modified: node.modified.index().0,
            granted: node.lease.map(|lease| nanos(lease.granted)),
        }
    }

    fn reason(&mut self, ask: Option<&Ask>, refusal: &Refusal) -> Reason {
        match refusal {
            Refusal::NotFound(path) => Reason::NotFound(self.names.path(path)),
            Refusal::CompareFailed { value, modified } => self.failed(ask, value, modified),
            Refusal::NotAKey(path) => {
                Reason::NotAKey(path.as_ref().map(|path| self.names.path(path)))
            }
            Refusal::NotADirectory(path) => Reason::NotADirectory(self.names.path(path)),
            Refusal::Exists(path) => Reason::Exists(self.names.path(path)),
            Refusal::RootIsReadOnly => Reason::RootIsReadOnly,
            Refusal::NotEmpty(path) => Reason::NotEmpty(self.names.path(path)),
            Refusal::Expired
            | Refusal::TooLong(_)
            | Refusal::AuthChanged
            | Refusal::QuotaExceeded { .. }
            | Refusal::Membership(_) => Reason::Strange,
        }
    }

    /// Converts a failed comparison, whose error must also repeat the requested conditions.
    fn failed(
        &mut self,
        ask: Option<&Ask>,
        value: &Option<(Value, Value)>,
        modified: &Option<(V2Index, V2Index)>,
    ) -> Reason {
        let Some(compare) = ask.and_then(Ask::compare) else {
            return Reason::Strange;
        };
        let value = value.as_ref().map(|(expected, found)| {
            let expected = self.names.value(expected);
            (expected, self.names.value(found))
        });
        let modified = modified.map(|(expected, found)| (expected.0, found.0));
        let repeats = value.is_none_or(|(expected, _)| compare.value == Some(expected))
            && modified.is_none_or(|(expected, _)| compare.modified == Some(expected));
        if !repeats {
            return Reason::Strange;
        }
        Reason::CompareFailed {
            path: ask.map_or(ROOT, Ask::path),
            value: value.map(|(_, found)| found),
            modified: modified.map(|(_, found)| found),
        }
    }

    /// Collects the effects of unacknowledged writes from all responses.
    fn look(&mut self) {
        for (record, ask, answer) in std::mem::take(&mut self.known) {
            let at = self.returned(record);
            match &answer {
                Answer::Found(found) => {
                    for &(path, node) in found {
                        self.sees_indexes(path, &node, at);
                        self.sees(path, &node, at);
                    }
                }
                Answer::Changed(changed) => {
                    // The modification index is not reliable here: the node may be removed, or a
                    // directory, which keeps its index.
                    self.sees_index(changed.path, Some(changed.node.created), at);
                    self.sees(changed.path, &changed.node, at);
                    if let Some(previous) = &changed.previous {
                        self.sees_indexes(changed.path, previous, at);
                        self.sees(changed.path, previous, at);
                    }
                }
                Answer::Refused(Reason::CompareFailed {
                    path,
                    value,
                    modified,
                }) => {
                    if let Some(value) = value {
                        self.sees_value(*path, *value, None, at);
                    }
                    // A condition that the error does not mention was met.
                    let met = ask.compare().and_then(|compare| compare.modified);
                    self.sees_index(*path, modified.or(met), at);
                }
                Answer::Refused(_) | Answer::Unseen(_) | Answer::Gap(..) => {}
            }
            self.known.push((record, ask, answer));
        }
    }

    fn sees_index(&mut self, path: PathId, index: Option<u64>, at: u64) {
        let Some(index) = index.filter(|index| *index > 0) else {
            return;
        };
        let shown = self.shown.entry((self.partition(path), index));
        let (paths, first) = shown.or_insert((BTreeSet::new(), at));
        paths.insert(path);
        *first = at.min(*first);
    }

    fn sees_indexes(&mut self, path: PathId, node: &Shown, at: u64) {
        self.sees_index(path, Some(node.created), at);
        self.sees_index(path, Some(node.modified), at);
        self.looks.entry((path, node.modified)).or_insert(*node);
    }

    fn partition(&self, path: PathId) -> PathId {
        if self.whole {
            ROOT
        } else {
            self.names.place(path).top
        }
    }

    /// The paths that responses show with `index`, in the partition of `path`.
    fn made(&self, path: PathId, index: u64) -> Vec<PathId> {
        let shown = self.shown.get(&(self.partition(path), index));
        shown.map_or_else(Vec::new, |(paths, _)| paths.iter().copied().collect())
    }

    /// Adds a gap for each observed index that no known write accounts for.
    fn fill_gaps(&mut self) {
        let mut filled = BTreeSet::new();
        for place in 0..self.ops.len() {
            if let Answer::Unseen(Index::Known(index)) = self.ops[place].answer {
                self.ops[place].made = self.made(self.ops[place].ask.path(), index);
                filled.insert(index);
            }
        }
        for (&(_, index), (paths, at)) in &self.shown {
            let Some(&path) = paths.first() else {
                continue;
            };
            if self.indexes.contains(&index) || filled.contains(&index) {
                continue;
            }
            self.ops.push(Op {
                record: self.unanswered.first().map_or(0, |&(record, _)| record),
                ask: Ask::Get {
                    path,
                    recursive: false,
                },
                answer: Answer::Gap(
                    index,
                    paths
                        .iter()
                        .map(|&path| (path, self.looks.get(&(path, index)).copied()))
                        .collect(),
                ),
                invoked: 0,
                returned: *at,
                pin: Some(pin(index, false)),
                reads: 0,
                must: true,
                twin: None,
                made: Vec::new(),
            });
        }
    }

    fn sees(&mut self, path: PathId, node: &Shown, at: u64) {
        if let Some(value) = node.value {
            self.sees_value(path, value, Some(node.modified), at);
            return;
        }
        let above = self.names.place(path).above.last().copied();
        let key = (above.unwrap_or(ROOT), node.granted);
        if self.in_order_groups.contains_key(&key)
            && let Some(index) = self.numbered(path)
            && !self.indexes.contains(&index)
            && let Some(in_order_keys) = self.in_order_groups.get_mut(&key)
        {
            in_order_keys.seen.push(UnattributedValue {
                path,
                modified: Some(index),
                at,
            });
        }
    }

    fn sees_value(&mut self, path: PathId, value: ValueId, modified: Option<u64>, at: u64) {
        if let Some(&writer) = self.writers.get(&value) {
            let unattributed = UnattributedValue { path, modified, at };
            self.unattributed_values
                .entry(writer)
                .or_default()
                .push(unattributed);
        }
    }

    /// The index in the name of an in-order key.
    fn numbered(&self, path: PathId) -> Option<u64> {
        let name = self.names.place(path).path.name();
        let text = std::str::from_utf8(name)
            .ok()
            .filter(|text| text.len() == NUMBERED)?;
        text.parse().ok()
    }

    fn returned(&self, record: usize) -> u64 {
        let answer = &self.history.records()[record].answer;
        answer.as_ref().map_or(u64::MAX, |(at, _)| at.0)
    }

    /// Adds the operations that one record in `unanswered` may have performed without a response.
    fn unseen(&mut self, place: usize) {
        let (record, times) = self.unanswered[place];
        let history = self.history;
        let of = &history.records()[record];
        let Invocation::Write(command) = &of.asked else {
            unreachable!("reads do not change state");
        };
        let seen = self.unattributed_values.remove(&record).unwrap_or_default();
        let mut invoked = of.invoked;
        let exact = match &command.operation {
            Operation::Append(append) if append.value.is_some() => self.children(append, &seen),
            Operation::Append(append) => self.adopt(append, times, &mut invoked),
            Operation::Put(put) if self.depth == Depth::Sighted => self.indexes_of(put, &seen),
            Operation::Put(_) => Vec::new(),
            Operation::Delete(_)
            | Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Authorize(_)
            | Operation::V3(_)
            | Operation::Guarded { .. } => Vec::new(),
        };
        let seen_first = seen.iter().map(|unattributed| unattributed.at).min();
        // An observation cannot be attributed if several copies or an acknowledged one could
        // explain it.
        let is_one = times == 1 || exact.is_empty();
        let seen_first = seen_first.filter(|_| is_one);
        let seen_first = seen_first.filter(|_| of.answer.is_none() && self.depth == Depth::Sighted);
        let mut twin = None;
        for copy in 0..times {
            let unattributed = exact.get(copy);
            let child =
                unattributed.map(|unattributed| self.names.place(unattributed.path).path.clone());
            let index = unattributed.and_then(|unattributed| unattributed.modified);
            let seen_at = [unattributed.map(|unattributed| unattributed.at), seen_first];
            let seen_at = seen_at[..2 - usize::from(copy > 0)].iter().flatten().min();
            let of = Record {
                invoked,
                ..of.clone()
            };
            let ask = self.ask(&of, command, child.as_ref());
            let op = Op {
                record,
                ask: ask.expect("hazy records are about keys"),
                answer: Answer::Unseen(index.map_or(Index::Hidden, Index::Known)),
                invoked: invoked.0,
                returned: seen_at.copied().unwrap_or(u64::MAX),
                pin: index.map(|index| pin(index, false)),
                reads: 0,
                must: seen_at.is_some(),
                twin,
                made: Vec::new(),
            };
            if !op.must {
                twin = Some(self.ops.len());
            }
            self.ops.push(op);
        }
    }

    /// Each index at which a put's unique value was observed is a separate effect of that put,
    /// unless the key may have been refreshed.
    fn indexes_of(&self, put: &store::Put, seen: &[UnattributedValue]) -> Vec<UnattributedValue> {
        let is_here = |unattributed: &&UnattributedValue| {
            let place = self.names.place(unattributed.path);
            place.path == put.path && !self.refreshed.contains(&unattributed.path)
        };
        let strange = |unattributed: &&UnattributedValue| {
            unattributed
                .modified
                .is_some_and(|modified| !self.indexes.contains(&modified))
        };
        first_of_each(seen.iter().filter(is_here).filter(strange))
    }

    /// The observed in-order keys of `append`. Their names give the indexes that created them.
    fn children(
        &self,
        append: &store::Append,
        seen: &[UnattributedValue],
    ) -> Vec<UnattributedValue> {
        let is_child = |unattributed: &UnattributedValue| {
            let place = self.names.place(unattributed.path);
            if place.path.parent().as_ref() != Some(&append.directory) {
                return None;
            }
            let index = self.numbered(unattributed.path)?;
            let modified = Some(index).filter(|index| !self.indexes.contains(index))?;
            Some(UnattributedValue {
                modified: Some(modified),
                ..*unattributed
            })
        };
        let found: Vec<_> = seen.iter().filter_map(is_child).collect();
        first_of_each(found.iter())
    }

    /// Attributes the next `times` observed valueless keys of the directory to `append`. The
    /// attribution is arbitrary, so `invoked` moves back to the earliest candidate write: the one
    /// that really created a key may have been invoked long before.
    fn adopt(
        &mut self,
        append: &store::Append,
        times: usize,
        invoked: &mut Time,
    ) -> Vec<UnattributedValue> {
        let directory = self.names.path(&append.directory);
        let Some(in_order_keys) = self
            .in_order_groups
            .get_mut(&(directory, append.ttl.map(nanos)))
        else {
            return Vec::new();
        };
        let seen = first_of_each(in_order_keys.seen.iter());
        let taken = in_order_keys.taken;
        in_order_keys.taken += times;
        if !seen.is_empty() {
            *invoked = in_order_keys.since;
        }
        seen.into_iter().skip(taken).take(times).collect()
    }

    /// The top-level names that a listing of the root shows.
    fn first_names(&self) -> Vec<PathId> {
        let all = (1..self.names.len()).map(|path| (path, self.names.place(path)));
        let shown = all.filter(|(path, place)| place.top == *path && !place.hidden);
        shown.map(|(path, _)| path).collect()
    }

    fn answered(&mut self, record: usize, ask: Ask, answer: Answer) {
        let of = &self.history.records()[record];
        let Some((at, response)) = &of.answer else {
            return;
        };
        if let (
            Ask::Get {
                path: ROOT,
                recursive: true,
            },
            Answer::Found(found),
            false,
        ) = (&ask, &answer, self.whole)
        {
            self.parts(record, found);
            return;
        }
        let pin = match response {
            Ok(Body::Changed(event)) => Some(pin(event.id.index().0, false)),
            Err(error) => Some(pin(error.revision.0, true)),
            Ok(Body::Done | Body::Found(_)) => None,
        };
        let made = match &answer {
            Answer::Changed(changed) => self.made(changed.path, changed.index),
            Answer::Found(_) | Answer::Refused(_) | Answer::Unseen(_) | Answer::Gap(..) => {
                Vec::new()
            }
        };
        self.ops.push(Op {
            record,
            ask,
            answer,
            invoked: of.invoked.0,
            returned: at.0,
            pin,
            reads: 0,
            must: true,
            twin: None,
            made,
        });
    }

    /// Splits a recursive listing of the root into one listing per partition.
    fn parts(&mut self, record: usize, found: &[(PathId, Shown)]) {
        let of = &self.history.records()[record];
        let mut parts: BTreeMap<PathId, Vec<(PathId, Shown)>> = BTreeMap::new();
        for shown in found.iter().filter(|(path, _)| *path != ROOT) {
            let top = self.names.place(shown.0).top;
            parts.entry(top).or_default().push(*shown);
        }
        for &top in &self.tops {
            let part = parts.remove(&top);
            let answer = part.map_or(Answer::Refused(Reason::NotFound(top)), Answer::Found);
            self.ops.push(Op {
                record,
                ask: Ask::Get {
                    path: top,
                    recursive: true,
                },
                answer,
                invoked: of.invoked.0,
                returned: self.returned(record),
                pin: None,
                reads: 0,
                must: true,
                twin: None,
                made: Vec::new(),
            });
        }
    }

    fn finish(mut self) -> Prepared {
        self.names.sort();
        let mut partitions: BTreeMap<PathId, Vec<usize>> = BTreeMap::new();
        for (place, op) in self.ops.iter_mut().enumerate() {
            op.reads = op.ask.reads(&self.names);
            let top = self.names.place(op.ask.path()).top;
            // The root belongs to no partition and cannot change, so operations on it only matter
            // when the history is checked as a whole.
            if self.whole {
                partitions.entry(ROOT).or_default().push(place);
            } else if top != ROOT {
                partitions.entry(top).or_default().push(place);
            }
        }
        for ops in partitions.values_mut() {
            ops.sort_by_key(|&place| self.ops[place].invoked);
        }
        Prepared {
            names: self.names,
            ops: self.ops,
            partitions,
        }
    }
}

/// The earliest observation of each change.
fn first_of_each<'a>(seen: impl Iterator<Item = &'a UnattributedValue>) -> Vec<UnattributedValue> {
    let mut firsts: BTreeMap<Option<u64>, UnattributedValue> = BTreeMap::new();
    for unattributed in seen {
        let first = firsts.entry(unattributed.modified).or_insert(*unattributed);
        first.at = first.at.min(unattributed.at);
    }
    firsts.into_values().collect()
}

/// The key that an acknowledged append created.
fn child_of(operation: &Operation, response: &ClientResponse) -> Option<Path> {
    let (Operation::Append(append), Ok(Body::Changed(event))) = (operation, response) else {
        return None;
    };
    let name = format!("{:020}", event.id.index().0);
    append.directory.try_child(name.as_bytes())
}

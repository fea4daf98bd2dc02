//! Converts a client history into the operations that the search for a linearization orders.
//!
//! A write without a response may have taken effect zero or more times, so it becomes one optional
//! operation (a *copy*) for each possible effect. If another response shows its value, that
//! operation becomes required, and its time and v2 index are narrowed down. A v2 index that
//! responses show, but no known write has, becomes a *gap* operation, which one of the copies must
//! fill.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::V2Index;
use quorate_core::store::{
    self, Body, Command, Consistency, NodeState, Operation, Path, Refusal, Tree, Value,
};

use super::super::consistency::linearizability::Invocation;
use super::history::{ClientResponse, History, Record};
use super::intern::{IN_ORDER_NAME_LEN, Interner, PathId, PathSet, ROOT, ValueId};
use super::spec::{
    Changed, Compare, Content, Index, Lease, NodeView, Observed, Reason, Request, Scope, When,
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
    /// Takes the leaders from the ledger. One that committed nothing cannot affect expiry.
    #[must_use]
    pub(crate) fn new(grain: Duration, ledger: &Ledger) -> Self {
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
    fn earliest_expiry(&self, from: Time, ttl: Duration) -> u64 {
        let end = from + ttl;
        let leaders_by = |time| self.leaders.partition_point(|&leader| leader <= time);
        let leaders = 1 + leaders_by(end) - leaders_by(from);
        let error = self.grain * u32::try_from(leaders).unwrap_or(u32::MAX);
        (end - error).0.max(from.0)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Op {
    pub(super) record: usize,
    pub(super) request: Request,
    pub(super) observed: Observed,
    /// Invocation and return in true time. `u64::MAX` means never.
    pub(super) invoked: u64,
    pub(super) returned: u64,
    /// Its [`order_key`], if its own or another response shows its index.
    pub(super) order_key: Option<u64>,
    pub(super) reads: PathSet,
    /// Whether it must be linearized, because it got a response or its effect was observed.
    pub(super) is_required: bool,
    /// An identical copy of the same write, which must be placed first.
    pub(super) previous_copy: Option<usize>,
    /// The paths that responses show as created or changed by it, including new parent directories.
    pub(super) written_paths: Vec<PathId>,
}

/// The sort key of a write whose response shows `index`. An error shows the index of the last
/// change before it, and so sorts after that change.
pub(super) const fn order_key(index: u64, is_error: bool) -> u64 {
    2 * index + is_error as u64
}

#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) interner: Interner,
    pub(super) ops: Vec<Op>,
    /// The operations of each partition, in the order in which they began.
    pub(super) partitions: BTreeMap<PathId, Vec<usize>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Inference {
    /// Use every observation of their effects.
    Full,
    /// Use observations only to name the in-order keys that they created.
    #[cfg(test)]
    Minimal,
}

/// An observed value or key name that no acknowledged write explains.
#[derive(Clone, Copy, Debug)]
struct UnattributedValue {
    path: PathId,
    /// The node's modification index, if the response showed it.
    modified: Option<u64>,
    at: u64,
}

struct Builder<'a> {
    history: &'a History,
    clocks: &'a Clocks,
    single_partition: bool,
    inference: Inference,
    interner: Interner,
    answered: Vec<Answered>,
    acknowledged_indexes: BTreeSet<u64>,
    unanswered: Vec<Unanswered>,
    /// By value: the history index of the unanswered write that has this value.
    writers: BTreeMap<ValueId, usize>,
    unattributed_values: BTreeMap<usize, Vec<UnattributedValue>>,
    /// Only the directory and the TTL distinguish the writes of valueless in-order keys.
    in_order_groups: BTreeMap<(PathId, Option<u64>), InOrderKeys>,
    /// Keys whose last change may be an unacknowledged refresh.
    refreshed: BTreeSet<PathId>,
    /// Where responses show each v2 index, by partition and index.
    index_observations: BTreeMap<(PathId, u64), IndexObservation>,
    /// The node that a change left at its path, if a response shows it.
    nodes_by_index: BTreeMap<(PathId, u64), NodeView>,
    top_level: Vec<PathId>,
    ops: Vec<Op>,
}

struct Answered {
    record: usize,
    request: Request,
    observed: Observed,
}

#[derive(Clone, Copy)]
struct Unanswered {
    record: usize,
    /// How often it may have taken effect.
    copies: usize,
}

/// The paths at which responses show one v2 index.
struct IndexObservation {
    paths: BTreeSet<PathId>,
    first_at: u64,
}

/// The valueless in-order keys of one directory that have the same TTL.
#[derive(Clone, Debug)]
struct InOrderKeys {
    /// The earliest invocation of a write that may have created one.
    since: Time,
    seen: Vec<UnattributedValue>,
    attributed: usize,
}

impl Prepared {
    pub(super) fn new(
        history: &History,
        clocks: &Clocks,
        single_partition: bool,
        inference: Inference,
    ) -> Self {
        let mut builder = Builder {
            history,
            clocks,
            single_partition,
            inference,
            interner: Interner::new(single_partition),
            answered: Vec::new(),
            acknowledged_indexes: BTreeSet::new(),
            unanswered: Vec::new(),
            writers: BTreeMap::new(),
            unattributed_values: BTreeMap::new(),
            in_order_groups: BTreeMap::new(),
            refreshed: BTreeSet::new(),
            index_observations: BTreeMap::new(),
            nodes_by_index: BTreeMap::new(),
            top_level: Vec::new(),
            ops: Vec::new(),
        };
        for position in 0..history.records().len() {
            builder.add_record(position);
        }
        builder.collect_observations();
        for position in 0..builder.unanswered.len() {
            builder.add_unacknowledged_ops(position);
        }
        if inference == Inference::Full {
            builder.add_gaps();
        }
        builder.top_level = builder.visible_top_level();
        for answered in std::mem::take(&mut builder.answered) {
            builder.add_answered_op(answered);
        }
        builder.finish()
    }
}

impl Builder<'_> {
    fn add_record(&mut self, position: usize) {
        let history = self.history;
        let record = &history.records()[position];
        match &record.asked {
            Invocation::Read(query) => {
                if let Some((_, response)) = &record.answer
                    && query.consistency == Consistency::Linearizable
                {
                    let path = self.interner.intern_path(&query.path);
                    let recursive = query.recursive;
                    let observed = self.intern_response(None, response);
                    let request = Request::Get { path, recursive };
                    self.answered.push(Answered {
                        record: position,
                        request,
                        observed,
                    });
                }
            }
            Invocation::Write(command) => self.add_command(position, record, command),
        }
    }

    fn add_command(&mut self, position: usize, record: &Record, command: &Command) {
        let copies = self.history.unacknowledged_effects(record, command);
        let request = record.answer.as_ref().and_then(|(_, response)| {
            let child = appended_key(&command.operation, response);
            Some((
                self.intern_request(record, command, child.as_ref())?,
                response,
            ))
        });
        if let Some((request, response)) = request {
            let observed = self.intern_response(Some(&request), response);
            if let Observed::Changed(changed) = &observed {
                self.acknowledged_indexes.insert(changed.index);
            }
            self.answered.push(Answered {
                record: position,
                request,
                observed,
            });
        }
        if copies > 0 {
            self.add_unanswered(position, command, copies);
        }
    }

    fn add_unanswered(&mut self, position: usize, command: &Command, copies: usize) {
        let value = match &command.operation {
            Operation::Put(put) => match &put.content {
                store::Content::Value(value) => Some(value),
                store::Content::Kept => {
                    let path = self.interner.intern_path(&put.path);
                    self.refreshed.insert(path);
                    None
                }
                store::Content::Directory => None,
            },
            Operation::Append(append) => {
                if append.value.is_none() {
                    let directory = self.interner.intern_path(&append.directory);
                    let granted = append.ttl.map(nanos);
                    let since = self.history.records()[position].invoked;
                    let in_order_keys = self.in_order_groups.entry((directory, granted));
                    in_order_keys.or_insert(InOrderKeys {
                        since,
                        seen: Vec::new(),
                        attributed: 0,
                    });
                }
                append.value.as_ref()
            }
            Operation::Delete(_) => None,
            Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Capacity(_)
            | Operation::Authorize(_)
            | Operation::V3(_)
            | Operation::Guarded { .. } => return,
        };
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            let value = self.interner.intern_value(value);
            self.writers.insert(value, position);
        }
        self.unanswered.push(Unanswered {
            record: position,
            copies,
        });
    }

    /// `None` if the command concerns no key. `child` is the key that an append created, if known.
    fn intern_request(
        &mut self,
        record: &Record,
        command: &Command,
        child: Option<&Path>,
    ) -> Option<Request> {
        let clocks = self.clocks;
        let lease = |ttl: Option<Duration>| {
            ttl.map(|ttl| Lease {
                granted: nanos(ttl),
                earliest: clocks.earliest_expiry(record.invoked, ttl),
            })
        };
        Some(match &command.operation {
            Operation::Put(put) => Request::Put {
                path: self.interner.intern_path(&put.path),
                content: match &put.content {
                    store::Content::Value(value) => {
                        Content::Value(self.interner.intern_value(value))
                    }
                    store::Content::Directory => Content::Directory,
                    store::Content::Kept => Content::Kept,
                },
                when: match &put.when {
                    store::When::Always => When::Always,
                    store::When::Missing => When::Missing,
                    store::When::Exists => When::Exists,
                    store::When::Matches(compare) => When::Matches(self.intern_compare(compare)),
                },
                lease: lease(put.ttl),
            },
            Operation::Append(append) => {
                // Real names never contain a question mark.
                let placeholder = format!("?{}", self.interner.len());
                let placeholder = || append.directory.child(placeholder.as_bytes());
                let child = child.cloned().unwrap_or_else(placeholder);
                Request::Append {
                    child: self.interner.intern_path(&child),
                    value: self.intern_optional(append.value.as_ref()),
                    lease: lease(append.ttl),
                }
            }
            Operation::Delete(delete) => Request::Delete {
                path: self.interner.intern_path(&delete.path),
                scope: match &delete.scope {
                    store::Scope::Key => Scope::Key,
                    store::Scope::EmptyDirectory => Scope::EmptyDirectory,
                    store::Scope::Tree => Scope::Tree,
                    store::Scope::Matches(compare) => Scope::Matches(self.intern_compare(compare)),
                },
            },
            Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Capacity(_)
            | Operation::Authorize(_)
            | Operation::V3(_)
            | Operation::Guarded { .. } => {
                return None;
            }
        })
    }

    fn intern_optional(&mut self, value: Option<&Value>) -> Option<ValueId> {
        value.map(|value| self.interner.intern_value(value))
    }

    fn intern_compare(&mut self, compare: &store::Compare) -> Compare {
        Compare {
            value: self.intern_optional(compare.value.as_ref()),
            modified: compare.modified.map(|modified| modified.0),
        }
    }

    fn intern_response(
        &mut self,
        request: Option<&Request>,
        response: &ClientResponse,
    ) -> Observed {
        match response {
            Ok(Body::Found(tree)) => {
                let mut found = Vec::new();
                self.flatten(tree, &mut found);
                Observed::Found(found)
            }
            Ok(Body::Changed(event)) => {
                let previous = event.previous.as_ref();
                Observed::Changed(Box::new(Changed {
                    index: event.id.index().0,
                    action: event.action,
                    path: self.interner.intern_path(&event.path),
                    node: self.intern_node(&event.node),
                    previous: previous.map(|previous| self.intern_node(previous)),
                }))
            }
            Ok(Body::Done) => Observed::Refused(Reason::Invalid),
            Err(error) => Observed::Refused(self.intern_refusal(request, &error.reason)),
        }
    }

    fn flatten(&mut self, tree: &Tree, found: &mut Vec<(PathId, NodeView)>) {
        let path = self.interner.intern_path(&tree.path);
        let node = self.intern_node(&tree.node);
        found.push((path, node));
        for child in &tree.children {
            self.flatten(child, found);
        }
    }

    fn intern_node(&mut self, node: &NodeState) -> NodeView {
        NodeView {
            value: self.intern_optional(node.value.as_ref()),
            created: node.created.index().0,
            modified: node.modified.index().0,
            granted: node.lease.map(|lease| nanos(lease.granted)),
        }
    }

    fn intern_refusal(&mut self, request: Option<&Request>, refusal: &Refusal) -> Reason {
        match refusal {
            Refusal::NotFound(path) => Reason::NotFound(self.interner.intern_path(path)),
            Refusal::CompareFailed { value, modified } => {
                self.intern_compare_failure(request, value, modified)
            }
            Refusal::NotAKey(path) => {
                Reason::NotAKey(path.as_ref().map(|path| self.interner.intern_path(path)))
            }
            Refusal::NotADirectory(path) => Reason::NotADirectory(self.interner.intern_path(path)),
            Refusal::Exists(path) => Reason::Exists(self.interner.intern_path(path)),
            Refusal::RootIsReadOnly => Reason::RootIsReadOnly,
            Refusal::NotEmpty(path) => Reason::NotEmpty(self.interner.intern_path(path)),
            Refusal::Expired
            | Refusal::TooLong(_)
            | Refusal::AuthChanged
            | Refusal::Unreadable(_)
            | Refusal::QuotaExceeded { .. }
            | Refusal::Membership(_) => Reason::Invalid,
        }
    }

    /// Converts a failed comparison, whose error must also repeat the requested conditions.
    fn intern_compare_failure(
        &mut self,
        request: Option<&Request>,
        value: &Option<(Value, Value)>,
        modified: &Option<(V2Index, V2Index)>,
    ) -> Reason {
        let Some(compare) = request.and_then(Request::compare) else {
            return Reason::Invalid;
        };
        let value = value.as_ref().map(|(expected, found)| {
            let expected = self.interner.intern_value(expected);
            (expected, self.interner.intern_value(found))
        });
        let modified = modified.map(|(expected, found)| (expected.0, found.0));
        let repeats_conditions = value.is_none_or(|(expected, _)| compare.value == Some(expected))
            && modified.is_none_or(|(expected, _)| compare.modified == Some(expected));
        if !repeats_conditions {
            return Reason::Invalid;
        }
        Reason::CompareFailed {
            path: request.map_or(ROOT, Request::path),
            value: value.map(|(_, found)| found),
            modified: modified.map(|(_, found)| found),
        }
    }

    fn collect_observations(&mut self) {
        for answered in std::mem::take(&mut self.answered) {
            let at = self.return_time(answered.record);
            match &answered.observed {
                Observed::Found(found) => {
                    for &(path, node) in found {
                        self.observe_node_indexes(path, &node, at);
                        self.observe_node(path, &node, at);
                    }
                }
                Observed::Changed(changed) => {
                    // Its modification index is unreliable: it may be removed, or a directory.
                    self.observe_index(changed.path, Some(changed.node.created), at);
                    self.observe_node(changed.path, &changed.node, at);
                    if let Some(previous) = &changed.previous {
                        self.observe_node_indexes(changed.path, previous, at);
                        self.observe_node(changed.path, previous, at);
                    }
                }
                Observed::Refused(Reason::CompareFailed {
                    path,
                    value,
                    modified,
                }) => {
                    if let Some(value) = value {
                        self.observe_value(*path, *value, None, at);
                    }
                    // A condition that the error does not mention was met.
                    let met_condition = answered
                        .request
                        .compare()
                        .and_then(|compare| compare.modified);
                    self.observe_index(*path, modified.or(met_condition), at);
                }
                Observed::Refused(_) | Observed::Unacknowledged(_) | Observed::Gap(..) => {}
            }
            self.answered.push(answered);
        }
    }

    fn observe_index(&mut self, path: PathId, index: Option<u64>, at: u64) {
        let Some(index) = index.filter(|index| *index > 0) else {
            return;
        };
        let observation = self.index_observations.entry((self.partition(path), index));
        let observation = observation.or_insert(IndexObservation {
            paths: BTreeSet::new(),
            first_at: at,
        });
        observation.paths.insert(path);
        observation.first_at = at.min(observation.first_at);
    }

    fn observe_node_indexes(&mut self, path: PathId, node: &NodeView, at: u64) {
        self.observe_index(path, Some(node.created), at);
        self.observe_index(path, Some(node.modified), at);
        self.nodes_by_index
            .entry((path, node.modified))
            .or_insert(*node);
    }

    fn partition(&self, path: PathId) -> PathId {
        if self.single_partition {
            ROOT
        } else {
            self.interner.info(path).top
        }
    }

    fn paths_at_index(&self, path: PathId, index: u64) -> Vec<PathId> {
        let observation = self.index_observations.get(&(self.partition(path), index));
        observation.map_or_else(Vec::new, |it| it.paths.iter().copied().collect())
    }

    fn add_gaps(&mut self) {
        let mut attributed_indexes = BTreeSet::new();
        for position in 0..self.ops.len() {
            if let Observed::Unacknowledged(Index::Known(index)) = self.ops[position].observed {
                self.ops[position].written_paths =
                    self.paths_at_index(self.ops[position].request.path(), index);
                attributed_indexes.insert(index);
            }
        }
        for (&(_, index), IndexObservation { paths, first_at }) in &self.index_observations {
            let Some(&path) = paths.first() else {
                continue;
            };
            if self.acknowledged_indexes.contains(&index) || attributed_indexes.contains(&index) {
                continue;
            }
            self.ops.push(Op {
                record: self.unanswered.first().map_or(0, |it| it.record),
                request: Request::Get {
                    path,
                    recursive: false,
                },
                observed: Observed::Gap(
                    index,
                    paths
                        .iter()
                        .map(|&path| (path, self.nodes_by_index.get(&(path, index)).copied()))
                        .collect(),
                ),
                invoked: 0,
                returned: *first_at,
                order_key: Some(order_key(index, false)),
                reads: 0,
                is_required: true,
                previous_copy: None,
                written_paths: Vec::new(),
            });
        }
    }

    fn observe_node(&mut self, path: PathId, node: &NodeView, at: u64) {
        if let Some(value) = node.value {
            self.observe_value(path, value, Some(node.modified), at);
            return;
        }
        let parent = self.interner.info(path).ancestors.last().copied();
        let key = (parent.unwrap_or(ROOT), node.granted);
        if self.in_order_groups.contains_key(&key)
            && let Some(index) = self.in_order_index(path)
            && !self.acknowledged_indexes.contains(&index)
            && let Some(in_order_keys) = self.in_order_groups.get_mut(&key)
        {
            in_order_keys.seen.push(UnattributedValue {
                path,
                modified: Some(index),
                at,
            });
        }
    }

    fn observe_value(&mut self, path: PathId, value: ValueId, modified: Option<u64>, at: u64) {
        if let Some(&writer) = self.writers.get(&value) {
            let unattributed = UnattributedValue { path, modified, at };
            self.unattributed_values
                .entry(writer)
                .or_default()
                .push(unattributed);
        }
    }

    fn in_order_index(&self, path: PathId) -> Option<u64> {
        let name = self.interner.info(path).path.name();
        let text = std::str::from_utf8(name)
            .ok()
            .filter(|text| text.len() == IN_ORDER_NAME_LEN)?;
        text.parse().ok()
    }

    fn return_time(&self, record: usize) -> u64 {
        let response = &self.history.records()[record].answer;
        response.as_ref().map_or(u64::MAX, |(at, _)| at.0)
    }

    fn add_unacknowledged_ops(&mut self, position: usize) {
        let Unanswered { record, copies } = self.unanswered[position];
        let history = self.history;
        let source = &history.records()[record];
        let Invocation::Write(command) = &source.asked else {
            unreachable!("reads do not change state");
        };
        let seen = self.unattributed_values.remove(&record).unwrap_or_default();
        let mut invoked = source.invoked;
        let effects = match &command.operation {
            Operation::Append(append) if append.value.is_some() => {
                self.effects_of_append(append, &seen)
            }
            Operation::Append(append) => self.attribute_in_order_keys(append, copies, &mut invoked),
            Operation::Put(put) if self.inference == Inference::Full => {
                self.effects_of_put(put, &seen)
            }
            Operation::Put(_) => Vec::new(),
            Operation::Delete(_)
            | Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Capacity(_)
            | Operation::Authorize(_)
            | Operation::V3(_)
            | Operation::Guarded { .. } => Vec::new(),
        };
        let first_seen_at = seen.iter().map(|it| it.at).min();
        // Several copies, or an acknowledged one, could explain the same observation.
        let is_unambiguous = copies == 1 || effects.is_empty();
        let may_infer = source.answer.is_none() && self.inference == Inference::Full;
        let first_seen_at = first_seen_at.filter(|_| is_unambiguous && may_infer);
        let mut previous_copy = None;
        for copy in 0..copies {
            let effect = effects.get(copy);
            let child = effect.map(|it| self.interner.info(it.path).path.clone());
            let index = effect.and_then(|it| it.modified);
            let seen_at = effect.map(|it| it.at).into_iter();
            let seen_at = seen_at.chain(first_seen_at.filter(|_| copy == 0)).min();
            let source = Record {
                invoked,
                ..source.clone()
            };
            let request = self.intern_request(&source, command, child.as_ref());
            let op = Op {
                record,
                request: request.expect("only writes to keys are unanswered"),
                observed: Observed::Unacknowledged(index.map_or(Index::Unobserved, Index::Known)),
                invoked: invoked.0,
                returned: seen_at.unwrap_or(u64::MAX),
                order_key: index.map(|index| order_key(index, false)),
                reads: 0,
                is_required: seen_at.is_some(),
                previous_copy,
                written_paths: Vec::new(),
            };
            if !op.is_required {
                previous_copy = Some(self.ops.len());
            }
            self.ops.push(op);
        }
    }

    /// Each index at which a put's unique value was observed is a separate effect of that put,
    /// unless the key may have been refreshed.
    fn effects_of_put(
        &self,
        put: &store::Put,
        seen: &[UnattributedValue],
    ) -> Vec<UnattributedValue> {
        let is_at_path = |unattributed: &&UnattributedValue| {
            let info = self.interner.info(unattributed.path);
            info.path == put.path && !self.refreshed.contains(&unattributed.path)
        };
        let is_unacknowledged = |unattributed: &&UnattributedValue| {
            unattributed
                .modified
                .is_some_and(|modified| !self.acknowledged_indexes.contains(&modified))
        };
        earliest_per_index(seen.iter().filter(is_at_path).filter(is_unacknowledged))
    }

    /// The observed in-order keys of `append`. Their names give the indexes that created them.
    fn effects_of_append(
        &self,
        append: &store::Append,
        seen: &[UnattributedValue],
    ) -> Vec<UnattributedValue> {
        let is_child = |unattributed: &UnattributedValue| {
            let info = self.interner.info(unattributed.path);
            if info.path.parent().as_ref() != Some(&append.directory) {
                return None;
            }
            let index = self.in_order_index(unattributed.path)?;
            let modified =
                Some(index).filter(|index| !self.acknowledged_indexes.contains(index))?;
            Some(UnattributedValue {
                modified: Some(modified),
                ..*unattributed
            })
        };
        let found: Vec<_> = seen.iter().filter_map(is_child).collect();
        earliest_per_index(found.iter())
    }

    /// Attributes the next `copies` observed valueless keys of the directory to `append`. The
    /// attribution is arbitrary, so `invoked` moves back to the earliest candidate write: the one
    /// that really created a key may have been invoked long before.
    fn attribute_in_order_keys(
        &mut self,
        append: &store::Append,
        copies: usize,
        invoked: &mut Time,
    ) -> Vec<UnattributedValue> {
        let directory = self.interner.intern_path(&append.directory);
        let Some(in_order_keys) = self
            .in_order_groups
            .get_mut(&(directory, append.ttl.map(nanos)))
        else {
            return Vec::new();
        };
        let seen = earliest_per_index(in_order_keys.seen.iter());
        let attributed = in_order_keys.attributed;
        in_order_keys.attributed += copies;
        if !seen.is_empty() {
            *invoked = in_order_keys.since;
        }
        seen.into_iter().skip(attributed).take(copies).collect()
    }

    fn visible_top_level(&self) -> Vec<PathId> {
        let all = (1..self.interner.len()).map(|path| (path, self.interner.info(path)));
        let visible = all.filter(|(path, info)| info.top == *path && !info.is_hidden);
        visible.map(|(path, _)| path).collect()
    }

    fn add_answered_op(&mut self, answered: Answered) {
        let Answered {
            record,
            request,
            observed,
        } = answered;
        let source = &self.history.records()[record];
        let Some((at, response)) = &source.answer else {
            return;
        };
        if let Request::Get {
            path: ROOT,
            recursive: true,
        } = request
            && let Observed::Found(found) = &observed
            && !self.single_partition
        {
            self.split_root_listing(record, found);
            return;
        }
        let order_key = match response {
            Ok(Body::Changed(event)) => Some(order_key(event.id.index().0, false)),
            Err(error) => Some(order_key(error.revision.0, true)),
            Ok(Body::Done | Body::Found(_)) => None,
        };
        let written_paths = match &observed {
            Observed::Changed(changed) => self.paths_at_index(changed.path, changed.index),
            Observed::Found(_)
            | Observed::Refused(_)
            | Observed::Unacknowledged(_)
            | Observed::Gap(..) => Vec::new(),
        };
        self.ops.push(Op {
            record,
            request,
            observed,
            invoked: source.invoked.0,
            returned: at.0,
            order_key,
            reads: 0,
            is_required: true,
            previous_copy: None,
            written_paths,
        });
    }

    fn split_root_listing(&mut self, record: usize, found: &[(PathId, NodeView)]) {
        let source = &self.history.records()[record];
        let mut parts: BTreeMap<PathId, Vec<(PathId, NodeView)>> = BTreeMap::new();
        for &(path, node) in found.iter().filter(|(path, _)| *path != ROOT) {
            let top = self.interner.info(path).top;
            parts.entry(top).or_default().push((path, node));
        }
        for &top in &self.top_level {
            let part = parts.remove(&top);
            let observed = part.map_or(Observed::Refused(Reason::NotFound(top)), Observed::Found);
            self.ops.push(Op {
                record,
                request: Request::Get {
                    path: top,
                    recursive: true,
                },
                observed,
                invoked: source.invoked.0,
                returned: self.return_time(record),
                order_key: None,
                reads: 0,
                is_required: true,
                previous_copy: None,
                written_paths: Vec::new(),
            });
        }
    }

    fn finish(mut self) -> Prepared {
        self.interner.finish();
        let mut partitions: BTreeMap<PathId, Vec<usize>> = BTreeMap::new();
        for (position, op) in self.ops.iter_mut().enumerate() {
            op.reads = op.request.reads(&self.interner);
            let top = self.interner.info(op.request.path()).top;
            // The root belongs to no partition, and cannot change.
            if self.single_partition {
                partitions.entry(ROOT).or_default().push(position);
            } else if top != ROOT {
                partitions.entry(top).or_default().push(position);
            }
        }
        for ops in partitions.values_mut() {
            ops.sort_by_key(|&position| self.ops[position].invoked);
        }
        Prepared {
            interner: self.interner,
            ops: self.ops,
            partitions,
        }
    }
}

fn earliest_per_index<'a>(
    seen: impl Iterator<Item = &'a UnattributedValue>,
) -> Vec<UnattributedValue> {
    let mut firsts: BTreeMap<Option<u64>, UnattributedValue> = BTreeMap::new();
    for unattributed in seen {
        let first = firsts.entry(unattributed.modified).or_insert(*unattributed);
        first.at = first.at.min(unattributed.at);
    }
    firsts.into_values().collect()
}

fn appended_key(operation: &Operation, response: &ClientResponse) -> Option<Path> {
    let (Operation::Append(append), Ok(Body::Changed(event))) = (operation, response) else {
        return None;
    };
    let name = format!("{:020}", event.id.index().0);
    append.directory.try_child(name.as_bytes())
}

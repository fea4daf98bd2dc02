//! Searches for a linearization of one partition (Wing and Gong, with Lowe's memoization). An
//! operation is *required* if it got a response or its effect was observed; the others need not
//! have happened.
//!
//! The search builds an order by *placing* one operation after another. An operation *fits* if the
//! state at that point would produce its response. If it does not, its *conflict* is the set of
//! paths that caused the mismatch. A gap's *filler* is the unacknowledged write that is assumed to
//! have its index.
//!
//! Four rules prune the search without excluding a valid order:
//!
//! * Acknowledged writes carry indexes, which fix their relative order.
//! * A read or failed write that matches the current state is placed immediately.
//! * An unobserved change (an unacknowledged write or an expiry) is tried last, and only directly
//!   before an operation that it affects.
//! * Backtracking tries only unobserved changes to paths that the failure depends on.
//!
//! The order suggested by [`guide`] is tried first, then those with few unobserved changes.
//!
//! A `PathSet` is a bit mask of paths. An *order key* is twice the v2 index of a response, plus one
//! for an error, so that an error sorts after the write whose index it reports.

mod guide;

use std::collections::BTreeMap;

use super::intern::{PathId, PathSet, SHARED_BIT};
use super::prepare::{Op, Prepared, order_key};
use super::spec::{Index, NodeView, Observed, Request, Scope, State};
use crate::check::model::Change;

pub(super) use self::guide::Guide;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Linearizable,
    Undecided,
    NotLinearizable(DeadEnd),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeadEnd {
    pub(super) placed: usize,
    /// The candidates for the next operation, none of which fits.
    pub(super) blocked: Vec<usize>,
}

/// The passes, tried in order. Only the last is exhaustive.
const PASSES: [Pass; 4] = [
    Pass::quick(1, 200_000),
    Pass::quick(3, 400_000),
    Pass::quick(u32::MAX, 400_000),
    Pass {
        unobserved_max: u32::MAX,
        is_exhaustive: true,
        tries: 1_000_000,
    },
];

#[derive(Clone, Copy, Debug)]
struct Pass {
    unobserved_max: u32,
    /// Whether memoized failures include the set of unobserved writes used. Without it the pass may
    /// miss a linearization, but any that it finds is valid.
    is_exhaustive: bool,
    tries: u64,
}

impl Pass {
    const fn quick(unobserved_max: u32, tries: u64) -> Self {
        Self {
            unobserved_max,
            is_exhaustive: false,
            tries,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Choice {
    Op(usize),
    Expiry(PathId),
}

#[derive(Clone, Copy, Debug)]
struct Candidate {
    op: usize,
    /// If `op` is a gap: the unacknowledged write that may fill it.
    filler: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Benefit {
    /// It changes a relevant path.
    Relevant,
    /// It removes one conflict, but another remains.
    Partial,
    /// It makes an operation fit.
    Complete,
}

#[derive(Clone, Copy, Debug)]
struct Savepoint {
    placed_order: usize,
    undo_log: usize,
    ordered: usize,
}

#[derive(Debug)]
struct SearchNode {
    before: Savepoint,
    /// The position after that choice, and after placing all reads that then fit.
    after_reads: Savepoint,
    key: u128,
    candidates: Vec<Candidate>,
    next_candidate: usize,
    /// Those that do not fit here, each with the paths that conflict.
    mismatches: Vec<(Candidate, PathSet)>,
    /// The earliest return time of a required operation. The next one must be invoked by then.
    deadline: u64,
    tried: Vec<Choice>,
    conflict: PathSet,
    consecutive_unobserved: u32,
    /// The paths that the current choice overwrites regardless of their previous state.
    overwritten: PathSet,
}

impl SearchNode {
    fn add_conflict(&mut self, conflict: PathSet) {
        self.conflict |= conflict & !self.overwritten;
    }
}

enum Entered {
    Done,
    Failed(PathSet),
    Open(SearchNode),
}

/// The search in one partition. Operations are identified by their position in `ops`.
pub(super) struct Search<'a> {
    prepared: &'a Prepared,
    /// The operations of the partition, in order of invocation.
    ops: Vec<&'a Op>,
    /// The operations with a known position among the writes, in order, and how many are placed.
    ordered: Vec<usize>,
    ordered_placed: usize,
    /// The unplaced required operations, as a circular linked list with its head at `ops.len()`.
    next: Vec<usize>,
    previous: Vec<usize>,
    optional: Vec<usize>,
    unindexed: Vec<usize>,
    positions: BTreeMap<usize, usize>,
    placed: Vec<bool>,
    placed_order: Vec<usize>,
    required_left: usize,
    state: State<'a>,
    placed_hash: u128,
    /// The conflict of each search node that has failed, by its memoization key.
    known_failures: BTreeMap<u128, PathSet>,
    tries: u64,
    pass: Pass,
    was_pruned: bool,
    dead_end: DeadEnd,
}

impl<'a> Search<'a> {
    pub(super) fn new(prepared: &'a Prepared, ops: &[usize]) -> Self {
        let positions = ops.iter().enumerate();
        let positions = positions.map(|(position, &op)| (op, position)).collect();
        let ops: Vec<&Op> = ops.iter().map(|&op| &prepared.ops[op]).collect();
        let mut ordered: Vec<usize> = (0..ops.len())
            .filter(|&op| ops[op].order_key.is_some())
            .collect();
        ordered.sort_by_key(|&op| ops[op].order_key);
        let count = ops.len();
        let mut search = Self {
            prepared,
            ordered,
            ordered_placed: 0,
            next: vec![count; count + 1],
            previous: vec![count; count + 1],
            optional: (0..count).filter(|&op| !ops[op].is_required).collect(),
            unindexed: (0..count).filter(|&op| ops[op].is_unindexed()).collect(),
            positions,
            placed: vec![false; count],
            placed_order: Vec::new(),
            required_left: 0,
            state: State::new(&prepared.interner),
            placed_hash: 0,
            known_failures: BTreeMap::new(),
            tries: 0,
            pass: PASSES[0],
            was_pruned: false,
            dead_end: DeadEnd::default(),
            ops,
        };
        for op in (0..count).filter(|&op| search.ops[op].is_required) {
            let previous = search.previous[count];
            search.next[previous] = op;
            search.previous[op] = previous;
            search.previous[count] = op;
            search.required_left += 1;
        }
        search
    }

    pub(super) fn run(&mut self, changes: &[&Change]) -> Outcome {
        let start = self.savepoint();
        if self.try_order(changes) {
            return Outcome::Linearizable;
        }
        self.rewind(start);
        for pass in PASSES {
            self.pass = pass;
            self.was_pruned = false;
            self.known_failures.clear();
            self.tries = 0;
            match self.explore() {
                Some(true) => return Outcome::Linearizable,
                // A quick pass is conclusive if it pruned nothing, and all indexes are known.
                Some(false)
                    if pass.is_exhaustive || !self.was_pruned && self.unindexed.is_empty() =>
                {
                    return Outcome::NotLinearizable(self.dead_end.clone());
                }
                Some(false) | None => self.rewind(start),
            }
        }
        Outcome::Undecided
    }

    /// Returns whether a linearization exists, or `None` once the tries are used up.
    fn explore(&mut self) -> Option<bool> {
        let mut stack: Vec<SearchNode> = Vec::new();
        let mut entered = self.enter(self.savepoint(), 0);
        loop {
            match entered {
                Entered::Done => return Some(true),
                Entered::Open(node) => stack.push(node),
                Entered::Failed(conflict) => match stack.last_mut() {
                    Some(node) => node.add_conflict(conflict),
                    None => return Some(false),
                },
            }
            if self.tries > self.pass.tries {
                return None;
            }
            let node = stack.last_mut().expect("the stack has an open node");
            entered = match self.advance(node) {
                Some(consecutive_unobserved) => {
                    let before = node.after_reads;
                    self.enter(before, consecutive_unobserved)
                }
                None => {
                    let node = stack.pop().expect("the stack has an open node");
                    self.rewind(node.before);
                    self.known_failures.insert(node.key, node.conflict);
                    Entered::Failed(node.conflict)
                }
            };
        }
    }

    fn enter(&mut self, before: Savepoint, consecutive_unobserved: u32) -> Entered {
        let (next_required, deadline) = self.place_reads();
        if self.required_left == 0 {
            return Entered::Done;
        }
        // The remaining allowance of unobserved changes is part of the memoization key.
        let allowance_key = match self.pass.unobserved_max {
            u32::MAX => 0,
            _ => u128::from(consecutive_unobserved) << 64,
        };
        let key = self.placed_hash ^ self.state.hash() ^ allowance_key;
        if let Some(&conflict) = self.known_failures.get(&key) {
            self.rewind(before);
            return Entered::Failed(conflict);
        }
        let mut candidates: Vec<Candidate> = Vec::new();
        for op in next_required.into_iter().filter(|&op| self.may_be_next(op)) {
            if let Observed::Gap(_, paths) = &self.ops[op].observed {
                let fillers = self.fillers(paths, deadline);
                candidates.extend(fillers.map(|it| Candidate {
                    op,
                    filler: Some(it),
                }));
            } else {
                candidates.push(Candidate { op, filler: None });
            }
        }
        candidates.sort_by_key(|it| self.ops[it.op].priority());
        Entered::Open(SearchNode {
            before,
            after_reads: self.savepoint(),
            key,
            candidates,
            next_candidate: 0,
            mismatches: Vec::new(),
            deadline,
            tried: Vec::new(),
            conflict: 0,
            consecutive_unobserved,
            overwritten: 0,
        })
    }

    /// Takes the next untried choice. Returns the number of consecutive unobserved changes.
    fn advance(&mut self, node: &mut SearchNode) -> Option<u32> {
        while let Some(&candidate) = node.candidates.get(node.next_candidate) {
            node.next_candidate += 1;
            if self.try_candidate(candidate) {
                let Candidate { op, filler } = candidate;
                node.overwritten = self.overwritten_paths(Choice::Op(filler.unwrap_or(op)));
                self.mark_placed(op);
                if let Some(filler) = filler {
                    self.mark_placed(filler);
                }
                return Some(0);
            }
            node.mismatches.push((candidate, self.state.conflict()));
            node.conflict |= self.state.conflict();
        }
        self.record_dead_end(node);
        let choice = self.choose_unobserved(node)?;
        node.tried.push(choice);
        self.apply_choice(choice);
        node.overwritten = self.overwritten_paths(choice);
        if let Choice::Op(op) = choice {
            self.mark_placed(op);
        }
        Some(node.consecutive_unobserved.saturating_add(1))
    }

    /// Selects the untried unobserved change that helps most, among those that touch a path in the
    /// node's conflict. If none helps, it adds the paths on which those changes depend to the
    /// conflict, and looks again. For example, a create of `/a` has no effect while `/a` exists,
    /// but would have after an unobserved delete.
    fn choose_unobserved(&mut self, node: &mut SearchNode) -> Option<Choice> {
        let choices = self.choices(node);
        if node.consecutive_unobserved >= self.pass.unobserved_max {
            self.was_pruned |= !choices.is_empty();
            return None;
        }
        loop {
            let mut best = None;
            let mut has_conflict_grown = false;
            for &choice in &choices {
                let affected = self.writable_paths(choice) | self.expirable_paths(choice);
                if affected & node.conflict == 0 || node.tried.contains(&choice) {
                    continue;
                }
                if self.apply_choice(choice) {
                    let changed = self.state.changed_since(node.after_reads.undo_log)
                        | self.expirable_paths(choice);
                    let is_relevant = changed & node.conflict != 0;
                    let benefit = is_relevant.then(|| self.benefit(&node.mismatches));
                    self.state.undo(node.after_reads.undo_log);
                    if benefit == Some(Benefit::Complete) {
                        return Some(choice);
                    }
                    best = best.max(benefit.map(|benefit| (benefit, choice)));
                    continue;
                }
                // It has no effect here, but a change that enables it may help.
                let dependencies = self.dependencies(choice);
                if dependencies & !node.conflict != 0 {
                    node.conflict |= dependencies;
                    has_conflict_grown = true;
                }
            }
            if best.is_some() || !has_conflict_grown {
                return best.map(|(_, choice)| choice);
            }
        }
    }

    fn choices(&self, node: &SearchNode) -> Vec<Choice> {
        // Latest first, since most writes take effect soon after their invocation or never.
        let open = self.placeable(&self.optional, node.deadline);
        let leased = self.state.leased();
        let expirable = leased.filter(|&(_, earliest)| earliest <= node.deadline);
        expirable
            .map(|(path, _)| Choice::Expiry(path))
            .chain(open.rev().map(Choice::Op))
            .collect()
    }

    /// Identical writes are interchangeable, so trying them in one order is enough.
    fn is_next_copy(&self, op: usize) -> bool {
        let previous = self.ops[op].previous_copy;
        let previous = previous.and_then(|it| self.positions.get(&it));
        previous.is_none_or(|&it| self.placed[it])
    }

    /// The writes invoked by `deadline` that may fill a gap observed in `paths`, latest first.
    fn fillers(
        &self,
        paths: &[(PathId, Option<NodeView>)],
        deadline: u64,
    ) -> impl Iterator<Item = usize> {
        let open = self.placeable(&self.unindexed, deadline).rev();
        open.filter(move |&op| {
            State::could_fill_gap(&self.ops[op].request, &self.prepared.interner, paths)
        })
    }

    fn placeable(&self, ops: &[usize], deadline: u64) -> impl DoubleEndedIterator<Item = usize> {
        let count = ops.partition_point(|&op| self.ops[op].invoked <= deadline);
        let invoked = ops[..count].iter().copied();
        invoked.filter(|&op| !self.placed[op] && self.is_next_copy(op))
    }

    fn next_ordered(&self, order_key: u64) -> Option<usize> {
        let next_write = self.ordered.get(self.ordered_placed).copied();
        next_write.filter(|&next_write| self.ops[next_write].order_key == Some(order_key))
    }

    fn place_reads(&mut self) -> (Vec<usize>, u64) {
        loop {
            let (next_required, deadline) = self.next_required();
            let mut is_stable = true;
            for &op in &next_required {
                let is_read_only = self.ops[op].priority() == 0;
                if !is_read_only || !self.may_be_next(op) {
                    continue;
                }
                if self.try_apply(op) {
                    self.mark_placed(op);
                    is_stable = false;
                }
            }
            if is_stable {
                return (next_required, deadline);
            }
        }
    }

    /// The unplaced required operations invoked before any of them returned, and that `deadline`.
    fn next_required(&self) -> (Vec<usize>, u64) {
        let (mut next_required, mut deadline) = (Vec::new(), u64::MAX);
        let mut op = self.next[self.ops.len()];
        while let Some(next_op) = self.ops.get(op)
            && next_op.invoked <= deadline
        {
            deadline = deadline.min(next_op.returned);
            next_required.push(op);
            op = self.next[op];
        }
        (next_required, deadline)
    }

    fn may_be_next(&self, op: usize) -> bool {
        let Some(key) = self.ops[op].order_key else {
            return true;
        };
        // Errors have odd keys, and those at the same index may come in any order.
        let next_write = self.ordered.get(self.ordered_placed);
        let is_tied =
            |&next_write: &usize| self.ops[next_write].order_key == Some(key) && key % 2 == 1;
        next_write.is_some_and(|next_write| *next_write == op || is_tied(next_write))
    }

    fn highest_index(&self) -> u64 {
        let last = self
            .ordered_placed
            .checked_sub(1)
            .map(|position| self.ordered[position]);
        last.and_then(|op| self.ops[op].order_key)
            .map_or(0, |order_key| order_key / 2)
    }

    fn try_apply(&mut self, op: usize) -> bool {
        self.tries += 1;
        let Op {
            request,
            observed,
            written_paths,
            order_key,
            ..
        } = self.ops[op];
        let mark = self.state.mark();
        if !self.is_index_increasing(observed) || !self.state.try_apply(request, observed) {
            return false;
        }
        // Other responses show the parent directories that it created.
        let index = order_key.map_or(0, |order_key| order_key / 2);
        let fits = written_paths.is_empty()
            || self
                .state
                .was_written_at(index, written_paths.iter().copied());
        if !fits {
            self.state.undo(mark);
        }
        fits
    }

    fn is_index_increasing(&self, observed: &Observed) -> bool {
        match observed {
            Observed::Changed(changed) => changed.index > self.highest_index(),
            Observed::Unacknowledged(Index::Known(index)) => *index > self.highest_index(),
            Observed::Unacknowledged(Index::Unobserved)
            | Observed::Found(_)
            | Observed::Refused(_)
            | Observed::Gap(..) => true,
        }
    }

    fn try_candidate(&mut self, Candidate { op, filler }: Candidate) -> bool {
        let (Some(filler), Observed::Gap(index, paths)) = (filler, &self.ops[op].observed) else {
            return self.try_apply(op);
        };
        self.tries += 1;
        let mark = self.state.mark();
        let observed = Observed::Unacknowledged(Index::Known(*index));
        let fits = self.is_index_increasing(&observed)
            && self.state.try_apply(&self.ops[filler].request, &observed)
            && self
                .state
                .was_written_at(*index, paths.iter().map(|(path, _)| *path));
        if !fits {
            self.state.undo(mark);
        }
        fits
    }

    fn benefit(&mut self, mismatches: &[(Candidate, PathSet)]) -> Benefit {
        let mut benefit = Benefit::Relevant;
        for &(candidate, conflict) in mismatches {
            let is_used = candidate.filler.is_some_and(|filler| self.placed[filler]);
            let mark = self.state.mark();
            if !is_used && self.try_candidate(candidate) {
                self.state.undo(mark);
                return Benefit::Complete;
            }
            if self.state.conflict() & conflict == 0 {
                benefit = Benefit::Partial;
            }
        }
        benefit
    }

    fn apply_choice(&mut self, choice: Choice) -> bool {
        match choice {
            Choice::Op(op) => self.try_apply(op),
            Choice::Expiry(path) => {
                self.tries += 1;
                self.state.expire(path);
                true
            }
        }
    }

    fn overwritten_paths(&self, choice: Choice) -> PathSet {
        let interner = &self.prepared.interner;
        match choice {
            Choice::Op(op) => self.ops[op]
                .request
                .overwritten_paths(&self.ops[op].observed, interner),
            Choice::Expiry(path) => interner.info(path).subtree & !SHARED_BIT,
        }
    }

    fn dependencies(&self, choice: Choice) -> PathSet {
        match choice {
            Choice::Op(op) => self.ops[op].reads,
            Choice::Expiry(path) => {
                let info = self.prepared.interner.info(path);
                info.ancestry | info.subtree
            }
        }
    }

    /// The paths that a TTL granted by an unobserved change would remove on expiry.
    fn expirable_paths(&self, choice: Choice) -> PathSet {
        match choice {
            Choice::Op(op) if self.ops[op].request.sets_ttl() => {
                self.prepared
                    .interner
                    .info(self.ops[op].request.path())
                    .subtree
            }
            Choice::Op(_) | Choice::Expiry(_) => 0,
        }
    }

    fn writable_paths(&self, choice: Choice) -> PathSet {
        let op = match choice {
            Choice::Op(op) => op,
            Choice::Expiry(path) => return self.prepared.interner.info(path).subtree,
        };
        let request = &self.ops[op].request;
        let info = self.prepared.interner.info(request.path());
        let missing = info
            .ancestors
            .iter()
            .filter(|&&ancestor| self.state.node(ancestor).is_none());
        let missing = missing.fold(0, |all, &ancestor| {
            all | self.prepared.interner.info(ancestor).bit
        });
        match request {
            Request::Delete {
                scope: Scope::EmptyDirectory | Scope::Tree,
                ..
            } => info.subtree,
            Request::Get { .. }
            | Request::Put { .. }
            | Request::Append { .. }
            | Request::Delete { .. } => info.bit | missing,
        }
    }

    fn mark_placed(&mut self, op: usize) {
        assert!(!self.placed[op], "placed twice");
        self.placed[op] = true;
        self.placed_order.push(op);
        self.placed_hash ^= self.op_hash(op);
        if self.ops[op].is_required {
            let (previous, next) = (self.previous[op], self.next[op]);
            self.next[previous] = next;
            self.previous[next] = previous;
            self.required_left -= 1;
        }
        while self
            .ordered
            .get(self.ordered_placed)
            .is_some_and(|&op| self.placed[op])
        {
            self.ordered_placed += 1;
        }
    }

    fn op_hash(&self, op: usize) -> u128 {
        if self.pass.is_exhaustive || self.ops[op].is_required {
            xxhash_rust::xxh3::xxh3_128(&(op as u64).to_le_bytes())
        } else {
            0
        }
    }

    fn savepoint(&self) -> Savepoint {
        Savepoint {
            placed_order: self.placed_order.len(),
            undo_log: self.state.mark(),
            ordered: self.ordered_placed,
        }
    }

    fn rewind(&mut self, savepoint: Savepoint) {
        while self.placed_order.len() > savepoint.placed_order {
            let op = self.placed_order.pop().expect("the trail is not empty");
            self.placed[op] = false;
            self.placed_hash ^= self.op_hash(op);
            if self.ops[op].is_required {
                let (previous, next) = (self.previous[op], self.next[op]);
                self.next[previous] = op;
                self.previous[next] = op;
                self.required_left += 1;
            }
        }
        self.state.undo(savepoint.undo_log);
        self.ordered_placed = savepoint.ordered;
    }

    fn record_dead_end(&mut self, node: &SearchNode) {
        let placed = self.placed_order.len();
        if placed >= self.dead_end.placed && node.tried.is_empty() {
            let is_mismatch = |op| node.mismatches.iter().any(|(it, _)| it.op == op);
            let is_next = |op| node.candidates.iter().any(|it| it.op == op);
            let fits = |op: &usize| is_next(*op) && !is_mismatch(*op);
            let (mut blocked, _) = self.next_required();
            blocked.retain(|op| !fits(op));
            self.dead_end = DeadEnd { placed, blocked };
        }
    }
}

impl Op {
    /// Reads and errors are tried first, then writes with a known index, then observed ones.
    const fn priority(&self) -> u8 {
        match (&self.observed, self.order_key) {
            (Observed::Found(_) | Observed::Refused(_), _) => 0,
            (_, Some(_)) => 1,
            (_, None) => 2,
        }
    }

    fn is_unindexed(&self) -> bool {
        matches!(self.observed, Observed::Unacknowledged(Index::Unobserved))
    }
}

// This file recovers an index from its order key by halving it.
const _: () = assert!(order_key(1, false) / 2 == 1 && order_key(1, true) / 2 == 1);

//! Searches for a linearization of one partition (Wing and Gong, with Lowe's memoization).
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

mod guide;

use std::collections::BTreeMap;

use super::intern::{PathId, Paths, REST};
use super::prepare::{Op, Prepared, pin};
use super::spec::{Answer, Ask, Index, Scope, Shown, State};
use crate::check::model::Change;

pub(super) use self::guide::Guide;

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// A linearization exists.
    Legal,
    /// The step limit was reached.
    Undecided,
    /// No linearization exists.
    Illegal(DeadEnd),
}

/// The furthest point that a failed search reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeadEnd {
    /// The number of operations placed.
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
        run_max: u32::MAX,
        is_strict: true,
        steps: 1_000_000,
    },
];

/// How thorough a search is.
#[derive(Clone, Copy, Debug)]
struct Pass {
    /// The maximum number of consecutive unobserved changes.
    run_max: u32,
    /// Whether memoized failures include the set of unobserved writes used. Without it the pass may
    /// miss a linearization, but any that it finds is valid.
    is_strict: bool,
    /// The limit on attempts to place an operation.
    steps: u64,
}

impl Pass {
    const fn quick(run_max: u32, steps: u64) -> Self {
        Self {
            run_max,
            is_strict: false,
            steps,
        }
    }
}

/// An unobserved change to try.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Choice {
    /// The operation at this index of the partition.
    Op(usize),
    Expiry(PathId),
}

/// An operation known to have happened, or a gap together with a write that may fill it.
type OrderConstraint = (usize, Option<usize>);

/// How much an unobserved change helps the operations that did not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Help {
    /// It changes a relevant path.
    Little,
    /// It removes one conflict, but another remains.
    More,
    /// It makes an operation fit.
    AtOnce,
}

/// A position to which the search can backtrack.
#[derive(Clone, Copy, Debug)]
struct Marks {
    trail: usize,
    log: usize,
    chain: usize,
}

/// A node of the search tree, with the choices tried from it and why they failed.
#[derive(Debug)]
struct SearchNode {
    before: Marks,
    here: Marks,
    key: u128,
    /// The required operations that may come next.
    constraints: Vec<OrderConstraint>,
    next: usize,
    /// Those that do not fit here, each with the paths that conflict.
    mismatches: Vec<(OrderConstraint, Paths)>,
    /// The earliest return time of a required operation. The next one must be invoked by then.
    end: u64,
    tried: Vec<Choice>,
    conflict: Paths,
    /// The number of consecutive unobserved changes that led here.
    run: u32,
    /// The paths that the current choice overwrites regardless of their previous state.
    determined: Paths,
}

impl SearchNode {
    /// Records that the current choice failed because of the paths in `conflict`.
    fn fails(&mut self, conflict: Paths) {
        self.conflict |= conflict & !self.determined;
    }
}

/// The result of entering a search node.
enum Entered {
    Done,
    Failed(Paths),
    Open(SearchNode),
}

pub(super) struct Search<'a> {
    prepared: &'a Prepared,
    /// The operations of the partition, in order of invocation.
    ops: Vec<&'a Op>,
    /// The operations with a known position among the writes, in order, and how many are placed.
    chain: Vec<usize>,
    placed_chain: usize,
    /// The required operations not yet placed, as a circular linked list with a sentinel.
    next: Vec<usize>,
    last: Vec<usize>,
    optional: Vec<usize>,
    /// The unacknowledged writes whose index is unknown.
    hidden: Vec<usize>,
    /// Maps indexes in the whole history to indexes in the partition, for looking up twins.
    twins: BTreeMap<usize, usize>,
    placed: Vec<bool>,
    trail: Vec<usize>,
    left: usize,
    state: State<'a>,
    set: u128,
    failed: BTreeMap<u128, Paths>,
    steps: u64,
    pass: Pass,
    /// Whether `run_max` pruned any choice.
    is_cut: bool,
    stuck: DeadEnd,
}

impl<'a> Search<'a> {
    /// Creates a search over `ops`, which are indexes into `prepared`.
    pub(super) fn new(prepared: &'a Prepared, ops: &[usize]) -> Self {
        let twins = ops.iter().enumerate();
        let twins = twins.map(|(place, &op)| (op, place)).collect();
        let ops: Vec<&Op> = ops.iter().map(|&op| &prepared.ops[op]).collect();
        let mut chain: Vec<usize> = (0..ops.len()).filter(|&op| ops[op].pin.is_some()).collect();
        chain.sort_by_key(|&op| ops[op].pin);
        let count = ops.len();
        let mut search = Self {
            prepared,
            chain,
            placed_chain: 0,
            next: vec![count; count + 1],
            last: vec![count; count + 1],
            optional: (0..count).filter(|&op| !ops[op].must).collect(),
            hidden: (0..count).filter(|&op| ops[op].is_hidden()).collect(),
            twins,
            placed: vec![false; count],
            trail: Vec::new(),
            left: 0,
            state: State::new(&prepared.names),
            set: 0,
            failed: BTreeMap::new(),
            steps: 0,
            pass: PASSES[0],
            is_cut: false,
            stuck: DeadEnd::default(),
            ops,
        };
        for op in (0..count).filter(|&op| search.ops[op].must) {
            let last = search.last[count];
            search.next[last] = op;
            search.last[op] = last;
            search.last[count] = op;
            search.left += 1;
        }
        search
    }

    /// Tries the order of `changes`, and if that fails, searches up to the step limit.
    pub(super) fn run(&mut self, changes: &[&Change]) -> Outcome {
        let begin = self.marks();
        if self.follow(changes) {
            return Outcome::Legal;
        }
        self.rewind(begin);
        for pass in PASSES {
            self.pass = pass;
            self.is_cut = false;
            self.failed.clear();
            self.steps = 0;
            match self.explore() {
                Some(true) => return Outcome::Legal,
                Some(false) if pass.is_strict || !self.is_cut && self.hidden.is_empty() => {
                    return Outcome::Illegal(self.stuck.clone());
                }
                Some(false) | None => self.rewind(begin),
            }
        }
        Outcome::Undecided
    }

    /// Returns whether a linearization exists, or `None` if the step limit is reached.
    fn explore(&mut self) -> Option<bool> {
        let mut moments: Vec<SearchNode> = Vec::new();
        let mut entered = self.enter(self.marks(), 0);
        loop {
            match entered {
                Entered::Done => return Some(true),
                Entered::Open(moment) => moments.push(moment),
                Entered::Failed(conflict) => match moments.last_mut() {
                    Some(moment) => moment.fails(conflict),
                    None => return Some(false),
                },
            }
            if self.steps > self.pass.steps {
                return None;
            }
            let moment = moments.last_mut().expect("one was opened or has failed");
            entered = match self.advance(moment) {
                Some(run) => {
                    let before = moment.here;
                    self.enter(before, run)
                }
                None => {
                    let moment = moments.pop().expect("it was there a moment ago");
                    self.rewind(moment.before);
                    self.failed.insert(moment.key, moment.conflict);
                    Entered::Failed(moment.conflict)
                }
            };
        }
    }

    /// Enters a search node that follows `run` consecutive unobserved changes.
    fn enter(&mut self, before: Marks, run: u32) -> Entered {
        let (window, end) = self.settle();
        if self.left == 0 {
            return Entered::Done;
        }
        // The remaining allowance of unobserved changes is part of the memoization key.
        let run_left = match self.pass.run_max {
            u32::MAX => 0,
            _ => u128::from(run) << 64,
        };
        let key = self.set ^ self.state.hash() ^ run_left;
        if let Some(&conflict) = self.failed.get(&key) {
            self.rewind(before);
            return Entered::Failed(conflict);
        }
        let mut constraints: Vec<OrderConstraint> = Vec::new();
        for op in window.into_iter().filter(|&op| self.may_be_next(op)) {
            match &self.ops[op].answer {
                Answer::Gap(_, paths) => {
                    let fillers = self.fillers(paths, end);
                    constraints.extend(fillers.map(|filler| (op, Some(filler))));
                }
                Answer::Found(_) | Answer::Changed(_) | Answer::Refused(_) | Answer::Unseen(_) => {
                    constraints.push((op, None))
                }
            }
        }
        constraints.sort_by_key(|&(op, _)| self.ops[op].rank());
        Entered::Open(SearchNode {
            before,
            here: self.marks(),
            key,
            constraints,
            next: 0,
            mismatches: Vec::new(),
            end,
            tried: Vec::new(),
            conflict: 0,
            run,
            determined: 0,
        })
    }

    /// Takes the next untried choice, and returns the resulting number of consecutive unobserved
    /// changes.
    fn advance(&mut self, moment: &mut SearchNode) -> Option<u32> {
        while let Some(&must) = moment.constraints.get(moment.next) {
            moment.next += 1;
            if self.must_fits(must) {
                moment.determined = self.determines(Choice::Op(must.1.unwrap_or(must.0)));
                self.take(must.0);
                if let Some(filler) = must.1 {
                    self.take(filler);
                }
                return Some(0);
            }
            moment.mismatches.push((must, self.state.blame()));
            moment.conflict |= self.state.blame();
        }
        self.note(moment);
        let choice = self.unseen(moment)?;
        moment.tried.push(choice);
        self.apply(choice);
        moment.determined = self.determines(choice);
        if let Choice::Op(op) = choice {
            self.take(op);
        }
        Some(moment.run.saturating_add(1))
    }

    /// Selects the unobserved change to try next.
    fn unseen(&mut self, moment: &mut SearchNode) -> Option<Choice> {
        let choices = self.choices(moment);
        if moment.run >= self.pass.run_max {
            self.is_cut |= !choices.is_empty();
            return None;
        }
        loop {
            let mut best = None;
            let mut has_grown = false;
            for &choice in &choices {
                let would = self.would_write(choice) | self.would_end(choice);
                if would & moment.conflict == 0 || moment.tried.contains(&choice) {
                    continue;
                }
                if self.apply(choice) {
                    let wrote = self.state.changed(moment.here.log) | self.would_end(choice);
                    let helps = wrote & moment.conflict != 0;
                    let help = helps.then(|| self.help(&moment.mismatches));
                    self.state.undo(moment.here.log);
                    if help == Some(Help::AtOnce) {
                        return Some(choice);
                    }
                    best = best.max(help.map(|help| (help, choice)));
                    continue;
                }
                // It has no effect here, but a change that enables it may help.
                let depends = self.depends(choice);
                if depends & !moment.conflict != 0 {
                    moment.conflict |= depends;
                    has_grown = true;
                }
            }
            if best.is_some() || !has_grown {
                return best.map(|(_, choice)| choice);
            }
        }
    }

    /// All unobserved changes that may come next.
    fn choices(&self, moment: &SearchNode) -> Vec<Choice> {
        // Latest first, since most writes take effect soon after their invocation or never.
        let end = self
            .optional
            .partition_point(|&op| self.ops[op].invoked <= moment.end);
        let begun = self.optional[..end].iter().copied();
        let open = begun.filter(|&op| !self.placed[op] && self.is_first(op));
        let leased = self.state.leased();
        let over = leased.filter(|&(_, earliest)| earliest <= moment.end);
        over.map(|(path, _)| Choice::Expiry(path))
            .chain(open.rev().map(Choice::Op))
            .collect()
    }

    /// Whether the earlier copies of the same write are placed.
    fn is_first(&self, op: usize) -> bool {
        let twin = self.ops[op].twin.and_then(|twin| self.twins.get(&twin));
        twin.is_none_or(|&twin| self.placed[twin])
    }

    /// The writes invoked by `end` that may fill a gap observed in `paths`, latest first.
    fn fillers(&self, paths: &[(PathId, Option<Shown>)], end: u64) -> impl Iterator<Item = usize> {
        let open = self.open_hidden(end).rev();
        open.filter(move |&op| State::leaves(&self.ops[op].ask, &self.prepared.names, paths))
    }

    /// The unplaced writes with an unknown index that were invoked by `end`.
    fn open_hidden(&self, end: u64) -> impl DoubleEndedIterator<Item = usize> {
        let end = self
            .hidden
            .partition_point(|&op| self.ops[op].invoked <= end);
        let begun = self.hidden[..end].iter().copied();
        begun.filter(|&op| !self.placed[op] && self.is_first(op))
    }

    /// The next operation of the chain, if its position is `pin`.
    fn head(&self, pin: u64) -> Option<usize> {
        let head = self.chain.get(self.placed_chain).copied();
        head.filter(|&head| self.ops[head].pin == Some(pin))
    }

    /// Places every read and failed write that fits. Returns the operations that real-time order
    /// allows next, and their earliest return time.
    fn settle(&mut self) -> (Vec<usize>, u64) {
        loop {
            let (window, end) = self.window();
            let mut is_still = true;
            for &op in &window {
                let is_still_then = self.ops[op].rank() == 0;
                if !is_still_then || !self.may_be_next(op) {
                    continue;
                }
                if self.fits(op) {
                    self.take(op);
                    is_still = false;
                }
            }
            if is_still {
                return (window, end);
            }
        }
    }

    /// The unplaced required operations that were invoked before any of them returned.
    fn window(&self) -> (Vec<usize>, u64) {
        let (mut window, mut end) = (Vec::new(), u64::MAX);
        let mut op = self.next[self.ops.len()];
        while let Some(at) = self.ops.get(op).filter(|at| at.invoked <= end) {
            end = end.min(at.returned);
            window.push(op);
            op = self.next[op];
        }
        (window, end)
    }

    /// Whether all writes that precede `op` are placed.
    fn may_be_next(&self, op: usize) -> bool {
        let Some(at) = self.ops[op].pin else {
            return true;
        };
        // Errors at the same index may come in any order.
        let head = self.chain.get(self.placed_chain);
        let is_level = |&head: &usize| self.ops[head].pin == Some(at) && at % 2 == 1;
        head.is_some_and(|head| *head == op || is_level(head))
    }

    /// The highest index shown so far.
    fn floor(&self) -> u64 {
        let last = self.placed_chain.checked_sub(1).map(|at| self.chain[at]);
        last.and_then(|op| self.ops[op].pin)
            .map_or(0, |pin| pin / 2)
    }

    /// Applies the operation if it fits, and returns whether it did.
    fn fits(&mut self, op: usize) -> bool {
        self.steps += 1;
        let Op {
            ask,
            answer,
            made,
            pin,
            ..
        } = self.ops[op];
        let mark = self.state.mark();
        if !self.rises(answer) || !self.state.place(ask, answer) {
            return false;
        }
        // Other responses show the parent directories that it created.
        let index = pin.map_or(0, |pin| pin / 2);
        let fits = made.is_empty() || self.state.wrote(index, made.iter().copied());
        if !fits {
            self.state.undo(mark);
        }
        fits
    }

    /// Whether the index of a change is higher than all before it.
    fn rises(&self, answer: &Answer) -> bool {
        match answer {
            Answer::Changed(changed) => changed.index > self.floor(),
            Answer::Unseen(Index::Known(index)) => *index > self.floor(),
            Answer::Unseen(Index::Hidden)
            | Answer::Found(_)
            | Answer::Refused(_)
            | Answer::Gap(..) => true,
        }
    }

    /// Applies a required operation, or fills a gap, if it fits.
    fn must_fits(&mut self, (op, filler): OrderConstraint) -> bool {
        let (Some(filler), Answer::Gap(index, paths)) = (filler, &self.ops[op].answer) else {
            return self.fits(op);
        };
        self.steps += 1;
        let mark = self.state.mark();
        let answer = Answer::Unseen(Index::Known(*index));
        let fits = self.rises(&answer)
            && self.state.place(&self.ops[filler].ask, &answer)
            && self
                .state
                .wrote(*index, paths.iter().map(|(path, _)| *path));
        if !fits {
            self.state.undo(mark);
        }
        fits
    }

    /// How much closer the `mismatches` are to fitting in the current state.
    fn help(&mut self, mismatches: &[(OrderConstraint, Paths)]) -> Help {
        let mut help = Help::Little;
        for &(must, blame) in mismatches {
            let is_used = must.1.is_some_and(|filler| self.placed[filler]);
            let mark = self.state.mark();
            if !is_used && self.must_fits(must) {
                self.state.undo(mark);
                return Help::AtOnce;
            }
            if self.state.blame() & blame == 0 {
                help = Help::More;
            }
        }
        help
    }

    /// Applies an unobserved change, and returns whether it had an effect.
    fn apply(&mut self, choice: Choice) -> bool {
        match choice {
            Choice::Op(op) => self.fits(op),
            Choice::Expiry(path) => {
                self.steps += 1;
                self.state.expire(path);
                true
            }
        }
    }

    fn determines(&self, choice: Choice) -> Paths {
        let names = &self.prepared.names;
        match choice {
            Choice::Op(op) => self.ops[op].ask.determines(&self.ops[op].answer, names),
            Choice::Expiry(path) => names.place(path).tree & !REST,
        }
    }

    /// The paths on which the effect of an unobserved change depends.
    fn depends(&self, choice: Choice) -> Paths {
        match choice {
            Choice::Op(op) => self.ops[op].reads,
            Choice::Expiry(path) => {
                let place = self.prepared.names.place(path);
                place.way | place.tree
            }
        }
    }

    /// The paths that a TTL granted by an unobserved change would remove on expiry.
    fn would_end(&self, choice: Choice) -> Paths {
        match choice {
            Choice::Op(op) if self.ops[op].ask.grants() => {
                self.prepared.names.place(self.ops[op].ask.path()).tree
            }
            Choice::Op(_) | Choice::Expiry(_) => 0,
        }
    }

    /// The paths that an unobserved change could write if it succeeded.
    fn would_write(&self, choice: Choice) -> Paths {
        let op = match choice {
            Choice::Op(op) => op,
            Choice::Expiry(path) => return self.prepared.names.place(path).tree,
        };
        let ask = &self.ops[op].ask;
        let place = self.prepared.names.place(ask.path());
        let missing = place
            .above
            .iter()
            .filter(|&&above| self.state.node(above).is_none());
        let missing = missing.fold(0, |all, &above| all | self.prepared.names.place(above).own);
        match ask {
            Ask::Delete {
                scope: Scope::EmptyDirectory | Scope::Tree,
                ..
            } => place.tree,
            Ask::Get { .. } | Ask::Put { .. } | Ask::Append { .. } | Ask::Delete { .. } => {
                place.own | missing
            }
        }
    }

    /// Marks an operation as placed.
    fn take(&mut self, op: usize) {
        assert!(!self.placed[op], "placed twice");
        self.placed[op] = true;
        self.trail.push(op);
        self.set ^= self.name(op);
        if self.ops[op].must {
            let (last, next) = (self.last[op], self.next[op]);
            self.next[last] = next;
            self.last[next] = last;
            self.left -= 1;
        }
        while self
            .chain
            .get(self.placed_chain)
            .is_some_and(|&op| self.placed[op])
        {
            self.placed_chain += 1;
        }
    }

    /// The operation's contribution to the XOR hash of the placed set.
    fn name(&self, op: usize) -> u128 {
        if self.pass.is_strict || self.ops[op].must {
            xxhash_rust::xxh3::xxh3_128(&(op as u64).to_le_bytes())
        } else {
            0
        }
    }

    fn marks(&self) -> Marks {
        Marks {
            trail: self.trail.len(),
            log: self.state.mark(),
            chain: self.placed_chain,
        }
    }

    fn rewind(&mut self, marks: Marks) {
        while self.trail.len() > marks.trail {
            let op = self.trail.pop().expect("longer than the mark");
            self.placed[op] = false;
            self.set ^= self.name(op);
            if self.ops[op].must {
                let (last, next) = (self.last[op], self.next[op]);
                self.next[last] = op;
                self.last[next] = op;
                self.left += 1;
            }
        }
        self.state.undo(marks.log);
        self.placed_chain = marks.chain;
    }

    /// Records the furthest point reached.
    fn note(&mut self, moment: &SearchNode) {
        let placed = self.trail.len();
        if placed >= self.stuck.placed && moment.tried.is_empty() {
            let is_mismatch = |op| {
                moment
                    .mismatches
                    .iter()
                    .any(|&((mismatch, _), _)| mismatch == op)
            };
            let is_next = |op| moment.constraints.iter().any(|&(next, _)| next == op);
            let fits = |op: &usize| is_next(*op) && !is_mismatch(*op);
            let mut blocked = self.window().0;
            blocked.retain(|op| !fits(op));
            self.stuck = DeadEnd { placed, blocked };
        }
    }
}

impl Op {
    /// The order in which to try operations: reads and errors, then writes with a known index, then
    /// writes that were only observed.
    const fn rank(&self) -> u8 {
        match (&self.answer, self.pin) {
            (Answer::Found(_) | Answer::Refused(_), _) => 0,
            (_, Some(_)) => 1,
            (_, None) => 2,
        }
    }

    /// Whether it is an unacknowledged write with an unknown index.
    fn is_hidden(&self) -> bool {
        matches!(self.answer, Answer::Unseen(Index::Hidden))
    }
}

const _: () = assert!(pin(1, false) / 2 == 1 && pin(1, true) / 2 == 1);

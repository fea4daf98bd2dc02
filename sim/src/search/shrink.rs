//! Minimizes a failing plan while the same property keeps failing, until nothing more can be
//! removed or the time limit is reached.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_core::store::Settings;
use quorate_core::{Config, V2Index};
use xxhash_rust::xxh3::xxh3_128;

use crate::env::clock::Time;
use crate::faults::kind::{Fault, kinds};
use crate::faults::schedule::{Place, index_after_removal};
use crate::marks::Mark;
use crate::options::{Options, longest_election};
use crate::plan::{End, LEADER_KILL, Parameters, Plan, PlannedOperation};
use crate::run::{Failure, Instrumentation, Report, run_and_record, run_plan_and_record};
use crate::workload::PlannedRequest;

/// The state of a minimization.
#[derive(Debug)]
pub struct Shrink {
    /// The smallest plan so far that fails.
    pub plan: Plan,
    /// How it fails.
    pub failure: Failure,
    tries: AtomicU64,
    /// Hashes of plans known not to reproduce the failure.
    rejected_plans: Mutex<HashSet<u128>>,
    instrumentation: Instrumentation,
    /// The deadline, in real time, after which no attempt is started.
    end: Instant,
}

/// As the `parts` of `remove_ranges`, makes it halve its pieces down to one item.
const DOWN_TO_SINGLE_ITEMS: usize = usize::MAX;

type FailingRun = (Plan, Failure);

impl Shrink {
    /// Prepares to minimize `plan` within `limit`, or returns `None` if it passes. With a `mark`,
    /// reaching that mark counts as the failure.
    #[must_use]
    pub fn new(plan: &Plan, mark: Option<Mark>, limit: Duration) -> Option<Self> {
        let instrumentation = Instrumentation {
            mark,
            ..Instrumentation::default()
        };
        // An attempt cannot be interrupted, so leave time for the last one and for the report.
        let end = Instant::now() + limit / 10 * 9;
        let (report, plan) = run_plan_and_record(plan, instrumentation);
        let mut shrink = Self {
            plan,
            failure: report.failure?,
            tries: AtomicU64::new(1),
            rejected_plans: Mutex::default(),
            instrumentation,
            end,
        };
        shrink.sample_constantly();
        Some(shrink)
    }

    /// How many runs were tried.
    #[must_use]
    pub fn tries(&self) -> u64 {
        self.tries.load(Ordering::Relaxed)
    }

    /// Checks a sampled property as often as possible. Otherwise a removal that shifts the timing
    /// could move the violation between two checks, and the smaller plan would wrongly pass.
    fn sample_constantly(&mut self) {
        if SAMPLED_PROPERTIES.contains(&self.failure.violation.id) {
            let mut plan = self.plan.clone();
            plan.parameters.power_cut_gap = 0;
            self.adopt_first_failing(vec![plan]);
        }
    }

    /// Minimizes the plan, calling `on_progress` after each round.
    ///
    /// Each round removes smaller pieces than the one before. Most of a plan goes in large pieces,
    /// and every removal speeds up later attempts.
    pub fn run(&mut self, on_progress: impl Fn(&Self)) {
        self.try_early_checkpoints();
        self.try_shorter_runs();
        // The smallest piece that a round removes is this fraction of a list: 1/4, then 1/16, ...
        let mut parts = 4;
        loop {
            let before = self.plan.clone();
            self.remove_fault_kinds();
            self.try_timed_crashes();
            self.remove_nodes();
            self.remove_clients();
            self.remove_time(parts);
            self.remove_faults(parts);
            self.remove_operations(parts);
            self.remove_writes_and_shift_watches(parts);
            self.try_earlier_faults();
            self.reset_parameters();
            on_progress(self);
            let is_finest = parts >= item_count_max(&self.plan);
            if is_finest && self.plan == before || self.is_out_of_time() {
                return;
            }
            parts = parts.saturating_mul(4);
        }
    }

    /// Tries frequent checkpoints, which expose sooner any failure that needs one.
    fn try_early_checkpoints(&mut self) {
        let mut plan = self.plan.clone();
        plan.parameters.config.checkpoint_interval = Duration::from_millis(100);
        plan.parameters.config.checkpoint_bytes = 1;
        if plan != self.plan {
            self.adopt_first_failing(vec![plan]);
        }
    }

    /// Looks for a shorter run of another seed with the same failure, for up to a third of the
    /// time. For a common failure this is faster than shrinking a long run.
    fn try_shorter_runs(&mut self) {
        let now = Instant::now();
        let end = self.end;
        self.end = now + end.saturating_duration_since(now) / 3;
        self.find_shorter_run();
        self.end = end;
    }

    fn find_shorter_run(&mut self) {
        let options = self.plan.options();
        let length = self.plan.operations.len();
        for part in [32, 8, 2] {
            let candidates = (1..=SHORTER_RUNS_PER_LENGTH).map(|n| {
                let mut shorter = options.clone();
                shorter.run.seed = options.run.seed.wrapping_add(n);
                shorter.operations = options.operations / u64::from(part);
                if n % 2 == 0 {
                    // Keep the run as long as before. Some failures need time, but few operations.
                    shorter.think *= part;
                }
                shorter
            });
            let candidates: Vec<Options> = candidates.collect();
            let found = self.first_failing(&candidates, |options| {
                let (plan, _) =
                    self.same_failure(run_and_record(options.clone(), self.instrumentation))?;
                if plan.operations.len() >= length {
                    return None;
                }
                self.same_failure(run_plan_and_record(&plan, self.instrumentation))
            });
            if self.accept(found).is_some() {
                return;
            }
        }
    }

    fn is_out_of_time(&self) -> bool {
        Instant::now() >= self.end
    }

    /// Adopts the first candidate that fails, as it actually ran, and returns its index.
    fn adopt_first_failing(&mut self, candidates: Vec<Plan>) -> Option<usize> {
        let found = self.first_failing(&candidates, |plan| {
            let hash = xxh3_128(plan.to_string().as_bytes());
            let rejected = || {
                self.rejected_plans
                    .lock()
                    .expect("the lock is not poisoned")
            };
            if rejected().contains(&hash) {
                return None;
            }
            let found = self.same_failure(run_plan_and_record(
                &with_extra_time(plan),
                self.instrumentation,
            ));
            if found.is_none() {
                rejected().insert(hash);
            }
            found
        });
        self.accept(found)
    }

    fn accept(&mut self, found: Option<(usize, FailingRun)>) -> Option<usize> {
        let (index, failed) = found?;
        (self.plan, self.failure) = failed;
        Some(index)
    }

    fn same_failure(&self, (report, plan): (Report, Plan)) -> Option<FailingRun> {
        self.tries.fetch_add(1, Ordering::Relaxed);
        let id = self.failure.violation.id;
        let failure = report.failure.filter(|it| it.violation.id == id)?;
        Some((plan, failure))
    }

    fn first_failing<T: Sync>(
        &self,
        candidates: &[T],
        attempt: impl Fn(&T) -> Option<FailingRun> + Sync,
    ) -> Option<(usize, FailingRun)> {
        let found = Mutex::new(None::<(usize, FailingRun)>);
        let next = AtomicUsize::new(0);
        let is_found = AtomicBool::new(false);
        let threads = thread::available_parallelism().map_or(1, usize::from);
        thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    loop {
                        let index = next.fetch_add(1, Ordering::Relaxed);
                        if is_found.load(Ordering::Relaxed) || self.is_out_of_time() {
                            return;
                        }
                        let Some(candidate) = candidates.get(index) else {
                            return;
                        };
                        let Some(failed) = attempt(candidate) else {
                            continue;
                        };
                        is_found.store(true, Ordering::Relaxed);
                        let mut found = found.lock().expect("the lock is not poisoned");
                        if found.as_ref().is_none_or(|(first, _)| index < *first) {
                            *found = Some((index, failed));
                        }
                    }
                });
            }
        });
        found.into_inner().expect("the lock is not poisoned")
    }

    fn remove_fault_kinds(&mut self) {
        self.remove_ranges(
            DOWN_TO_SINGLE_ITEMS,
            |plan| kinds_in(plan).len(),
            |plan, range| {
                for &kind in &kinds_in(plan)[range] {
                    plan.faults.retain(|planned| kind != planned.fault.fault);
                    plan.parameters.intensities.set(kind, 0);
                }
            },
        );
    }

    /// Moves crashes from the n-th write to a fixed time, so that earlier writes can be removed.
    fn try_timed_crashes(&mut self) {
        loop {
            let faults = self.plan.faults.iter().map(|planned| planned.fault.fault);
            let counted = faults
                .enumerate()
                .filter(|(_, fault)| COUNTED_CRASHES.contains(fault));
            let unused = unused_crash_number(&self.plan);
            let candidates = counted
                .take(COUNTED_CRASHES_PER_ROUND)
                .flat_map(|(index, _)| {
                    (0..TIMED_CRASH_VARIANTS).map(move |draw| (index, unused + draw))
                });
            let candidates = candidates.map(|(index, count)| {
                let mut plan = self.plan.clone();
                let crash = &mut plan.faults[index].fault;
                (crash.fault, crash.count) = (Fault::CRASH, count);
                plan
            });
            if self.adopt_first_failing(candidates.collect()).is_none() {
                return;
            }
        }
    }

    /// Tries each fault with lower sequence numbers. A fault on the 100th message needs 99 messages
    /// before it, so moving it earlier lets more operations be removed.
    fn try_earlier_faults(&mut self) {
        if self.plan.faults.len() > FAULTS_TO_MOVE_MAX {
            return;
        }
        loop {
            let faults = self.plan.faults.iter().enumerate();
            let counts = faults.flat_map(|(index, planned)| {
                // The high 32 bits identify the counter, and the low 32 bits are its value.
                let counter_kind = planned.fault.count >> 32 << 32;
                let count = planned.fault.count - counter_kind;
                let parts = (0..16).map(|part| count * part / 16);
                let earlier: BTreeSet<u64> = parts.chain(count.checked_sub(1)).collect();
                earlier
                    .into_iter()
                    .filter(move |it| *it < count)
                    .map(move |it| (index, counter_kind + it))
            });
            let candidates = counts.map(|(index, count)| {
                let mut plan = self.plan.clone();
                plan.faults[index].fault.count = count;
                plan
            });
            if self.adopt_first_failing(candidates.collect()).is_none() {
                return;
            }
        }
    }

    fn remove_nodes(&mut self) {
        while self.plan.parameters.members > 1 {
            let node_indexes = 0..self.plan.parameters.members;
            let candidates = node_indexes
                .rev()
                .map(|node_index| without_node(&self.plan, node_index));
            if self.adopt_first_failing(candidates.collect()).is_none() {
                return;
            }
        }
    }

    fn remove_clients(&mut self) {
        self.remove_ranges(
            DOWN_TO_SINGLE_ITEMS,
            |plan| clients(plan).len(),
            |plan, range| {
                let removed = &clients(plan)[range];
                plan.operations.retain(|it| !removed.contains(&it.client));
            },
        );
    }

    fn remove_faults(&mut self, parts: usize) {
        self.remove_ranges(
            parts,
            |plan| plan.faults.len(),
            |plan, range| drop(plan.faults.drain(range)),
        );
    }

    fn remove_operations(&mut self, parts: usize) {
        self.remove_ranges(
            parts,
            |plan| plan.operations.len(),
            |plan, range| drop(plan.operations.drain(range)),
        );
    }

    fn remove_writes_and_shift_watches(&mut self, parts: usize) {
        let mut operations = self.plan.operations.iter_mut();
        if operations.all(|operation| watch_start(operation).is_none()) {
            return;
        }
        self.remove_ranges(
            parts,
            |plan| plan.operations.len(),
            |plan, range| {
                let start = range.start;
                let removed = plan.operations.drain(range).filter(is_write).count() as u64;
                for since in plan.operations[start..].iter_mut().filter_map(watch_start) {
                    since.0 = since.0.saturating_sub(removed).max(1);
                }
            },
        );
    }

    /// Delta debugging: removes pieces of a list, and keeps each removal after which the plan still
    /// fails. The first piece is the whole list, and the size is halved down to `1 / parts` of it.
    fn remove_ranges(
        &mut self,
        parts: usize,
        len: fn(&Plan) -> usize,
        drain: fn(&mut Plan, Range<usize>),
    ) {
        let smallest = (len(&self.plan) / parts).max(1);
        let mut piece = len(&self.plan);
        while piece >= smallest {
            // Start at the end, since removing later items does not affect earlier ones.
            let mut end = len(&self.plan);
            while end > 0 && !self.is_out_of_time() {
                // Try the four pieces before `end` in parallel, each as its own candidate.
                let starts: Vec<usize> = (0..4)
                    .map_while(|n| {
                        (end > n * piece).then(|| (end - n * piece).saturating_sub(piece))
                    })
                    .collect();
                let candidates = starts.iter().enumerate().map(|(n, &start)| {
                    let mut plan = self.plan.clone();
                    drain(&mut plan, start..end - n * piece);
                    plan
                });
                end = match self.adopt_first_failing(candidates.collect()) {
                    Some(index) => starts[index].min(len(&self.plan)),
                    None => starts.last().copied().unwrap_or(0),
                };
            }
            piece = if piece == 1 { 0 } else { piece.div_ceil(2) };
        }
    }

    fn remove_time(&mut self, parts: usize) {
        self.remove_ranges(parts, time_slices, |plan, range| {
            let [from, to] = [range.start, range.end].map(|n| Time(n as u64 * TIME_SLICE_NANOS));
            cut_out(plan, from, to);
        });
    }

    fn reset_parameters(&mut self) {
        for reset in PARAMETER_RESETS {
            let mut plan = self.plan.clone();
            reset(&mut plan.parameters);
            if plan != self.plan {
                self.adopt_first_failing(vec![plan]);
            }
        }
        while let End::Heal(at) = self.plan.end {
            let mut plan = self.plan.clone();
            plan.end = End::Heal(Time(at.0 / 2));
            if at.0 < 1_000_000 || self.adopt_first_failing(vec![plan]).is_none() {
                return;
            }
        }
    }
}

/// The properties that are checked only at intervals, since that copies a disk or a whole store.
const SAMPLED_PROPERTIES: [&str; 4] = ["R11", "B2", "E5", "W6"];

const PARAMETER_RESETS: [fn(&mut Parameters); 18] = [
    // No bootstrap simulation, no poll delay, and normal client timeouts.
    |parameters| parameters.simulates_bootstrap = false,
    |parameters| parameters.poll_delay = Duration::ZERO,
    |parameters| parameters.timeout_factor = 1,
    |parameters| parameters.segment_bytes = 65_536,
    |parameters| parameters.settings = Settings::default(),
    |parameters| parameters.client_timeout = longest_election(&parameters.config),
    |parameters| parameters.config.batch_bytes_max = Config::default().batch_bytes_max,
    |parameters| parameters.config.batch_entries_max = Config::default().batch_entries_max,
    |parameters| parameters.config.uncommitted_bytes_max = Config::default().uncommitted_bytes_max,
    |parameters| parameters.config.proposals_max = Config::default().proposals_max,
    |parameters| parameters.config.reads_max = Config::default().reads_max,
    |parameters| parameters.config.watches_max = Config::default().watches_max,
    |parameters| parameters.config.watch_scan_max = Config::default().watch_scan_max,
    |parameters| parameters.config.history_hot_bytes = Config::default().history_hot_bytes,
    |parameters| parameters.config.cold_slices_max = Config::default().cold_slices_max,
    |parameters| parameters.config.expiry_batch_max = Config::default().expiry_batch_max,
    |parameters| parameters.config.checkpoint_interval = Config::default().checkpoint_interval,
    |parameters| {
        parameters.config.checkpoint_bytes = Config::default().checkpoint_bytes;
        parameters.config.log_bytes_max = Config::default().log_bytes_max;
    },
];

/// Extends a plan that is cut off at its failure, since a smaller plan may fail later.
fn with_extra_time(plan: &Plan) -> Plan {
    let mut plan = plan.clone();
    if let End::Cut(at) = &mut plan.end {
        at.0 += at.0 / 4 + 1_000_000_000;
    }
    plan
}

/// The crashes that are triggered by a count, such as a node's n-th write, and not by the time.
const COUNTED_CRASHES: [Fault; 2] = [Fault::SYNC_ERROR, Fault::CRASH_MID_STEP];

const COUNTED_CRASHES_PER_ROUND: usize = 4;

/// How many variants of a timed crash are tried. They differ in power loss and downtime.
const TIMED_CRASH_VARIANTS: u64 = 8;

const SHORTER_RUNS_PER_LENGTH: u64 = 200;

/// Earlier occasions are tried only for a plan with at most this many faults.
const FAULTS_TO_MOVE_MAX: usize = 4;

fn unused_crash_number(plan: &Plan) -> u64 {
    plan.faults
        .iter()
        .map(|planned| planned.fault)
        .filter(|fault| fault.fault == Fault::CRASH && fault.count < LEADER_KILL)
        .map(|fault| fault.count + 1)
        .max()
        .unwrap_or(0)
}

const TIME_SLICE_NANOS: u64 = 50_000_000;

/// Removes the span from `from` to `to` and everything in it. Items at time zero stay.
fn cut_out(plan: &mut Plan, from: Time, to: Time) {
    let stays = |at: Time| at.0 == 0 || at < from || at >= to;
    let moved = |at: Time| {
        if at < to {
            at
        } else {
            Time(at.0 - (to.0 - from.0))
        }
    };
    plan.faults.retain(|planned| stays(planned.at));
    plan.operations.retain(|operation| stays(operation.at));
    let faults = plan.faults.iter_mut().map(|planned| &mut planned.at);
    let operations = plan
        .operations
        .iter_mut()
        .map(|operation| &mut operation.at);
    for at in faults.chain(operations) {
        *at = moved(*at);
    }
    plan.end = match plan.end {
        End::Heal(at) => End::Heal(moved(at)),
        End::Cut(at) => End::Cut(moved(at)),
    };
}

fn without_node(plan: &Plan, removed: usize) -> Plan {
    let mut plan = plan.clone();
    plan.parameters.members -= 1;
    let renumber = |place: &mut Place| place.without(removed).map(|new| *place = new).is_some();
    plan.faults.retain_mut(|it| renumber(&mut it.fault.place));
    for operation in &mut plan.operations {
        let node_index = &mut operation.details.node_index;
        *node_index = index_after_removal(*node_index, removed).unwrap_or_default();
    }
    plan
}

fn is_write(operation: &PlannedOperation) -> bool {
    matches!(operation.details.request(), PlannedRequest::Write(_))
}

fn watch_start(operation: &mut PlannedOperation) -> Option<&mut V2Index> {
    match &mut operation.details.request {
        PlannedRequest::Watch { since, .. } => since.as_mut(),
        PlannedRequest::Write(_) | PlannedRequest::Read(_) => None,
    }
}

fn kinds_in(plan: &Plan) -> Vec<Fault> {
    let planned = plan.faults.iter().map(|it| it.fault.fault);
    let all = kinds().map(|kind| kind.fault);
    let enabled = all.filter(|&fault| plan.parameters.intensities.is_enabled(fault));
    Vec::from_iter(BTreeSet::from_iter(planned.chain(enabled)))
}

fn clients(plan: &Plan) -> Vec<usize> {
    let clients: BTreeSet<usize> = plan.operations.iter().map(|it| it.client).collect();
    clients.into_iter().collect()
}

fn item_count_max(plan: &Plan) -> usize {
    let time_slices = time_slices(plan);
    time_slices
        .max(plan.faults.len())
        .max(plan.operations.len())
}

fn time_slices(plan: &Plan) -> usize {
    (plan.end.time().0 / TIME_SLICE_NANOS) as usize
}

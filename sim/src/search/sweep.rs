//! Runs a range of seeds in parallel and aggregates the results.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use crate::check::blackbox::PartitionCounts;
use crate::faults::kind::Counters;
use crate::faults::kind::kinds;
use crate::marks::{Reach, SEEDS};
use crate::options::{Profile, Run};
use crate::run::{Failure, Instrumentation, Report, run};
use crate::trace::coverage::Marks;
use crate::trace::log::FAILURE_LOG_LINES;

/// The totals of a sweep.
#[derive(Debug, Default)]
pub struct Totals {
    /// The number of seeds that passed.
    pub passed: u64,
    /// The number of seeds that failed.
    pub failed: u64,
    /// The number of events.
    pub steps: u64,
    /// The simulated time of all runs.
    pub simulated: Duration,
    /// Real time on all threads.
    pub real: Duration,
    /// Client operations.
    pub operations: u64,
    /// Entries committed.
    pub entries: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// Statistics of the black-box checker.
    pub tally: PartitionCounts,
    /// The number of faults of each kind.
    pub counters: Counters,
    /// The coverage marks reached.
    pub marks: Marks,
}

impl Totals {
    /// Adds a run that took `real`.
    pub fn add(&mut self, report: &Report, real: Duration) {
        match report.failure {
            None => self.passed += 1,
            Some(_) => self.failed += 1,
        }
        self.steps += report.steps;
        self.simulated += report.simulated;
        self.real += real;
        self.operations += report.operations;
        self.entries += report.ledger.last().0;
        self.snapshots += report.snapshots;
        self.tally.add(report.tally);
        self.counters.add(&report.counters);
        self.marks.merge(&report.marks);
    }

    /// The names of the required marks and faults that were not reached. Empty if the sweep was too
    /// short to require them.
    #[must_use]
    pub fn missing_coverage(&self) -> Vec<String> {
        if self.passed + self.failed < SEEDS {
            return Vec::new();
        }
        let marks = self.marks.missing(Reach::Due).into_iter();
        let faults = kinds()
            .filter(|kind| self.counters.of(kind.fault) == 0)
            .map(|kind| kind.fault.to_string());
        marks.map(str::to_owned).chain(faults).collect()
    }

    /// The ratio of simulated to real time, on one thread.
    #[must_use]
    pub const fn speed(&self) -> u128 {
        let real = self.real.as_micros();
        self.simulated.as_micros() / if real == 0 { 1 } else { real }
    }

    /// Client operations in a second of real time, on one thread.
    #[must_use]
    pub fn rate(&self) -> u128 {
        u128::from(self.operations) * 1_000_000 / self.real.as_micros().max(1)
    }
}

/// The runs of a sweep that are in progress, each with the time at which it began.
#[derive(Debug, Default)]
pub struct Running(Mutex<Vec<(Run, Instant)>>);

impl Running {
    /// The runs that have taken at least `duration` so far, each with its time.
    #[must_use]
    pub(crate) fn slower_than(&self, duration: Duration) -> Vec<(Run, Duration)> {
        let runs = self.lock();
        let times = runs.iter().map(|(run, start)| (*run, start.elapsed()));
        times.filter(|(_, time)| *time >= duration).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(Run, Instant)>> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

/// Runs the seeds `from..from + seeds` on all processors. Calls `on_failure` for each failure and
/// `on_progress` after each seed. With `fail_fast`, stops at the first failure. It keeps `running`
/// up to date, so that another thread can name a slow run.
pub fn sweep(
    selection: Selection,
    from: u64,
    seeds: u64,
    fail_fast: bool,
    running: &Running,
    on_failure: impl Fn(&Failure) + Sync,
    on_progress: impl Fn(&Totals) + Sync,
) -> Totals {
    let next = AtomicU64::new(0);
    let totals = Mutex::new(Totals::default());
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let advance = |offset| (offset < seeds).then(|| offset + 1);
                    let Ok(offset) =
                        next.fetch_update(Ordering::Relaxed, Ordering::Relaxed, advance)
                    else {
                        return;
                    };
                    let name = selection.run(from + offset);
                    let start = Instant::now();
                    running.lock().push((name, start));
                    let report = run(name, Instrumentation::default());
                    let real = start.elapsed();
                    if let Some(failure) = &report.failure {
                        if fail_fast {
                            next.store(seeds, Ordering::Relaxed);
                        }
                        on_failure(&with_last_events(failure, |instrumentation| {
                            run(failure.run, instrumentation)
                        }));
                    }
                    running.lock().retain(|(other, _)| *other != name);
                    let mut totals = totals.lock().expect("the lock is not poisoned");
                    totals.add(&report, real);
                    on_progress(&totals);
                }
            });
        }
    });
    totals.into_inner().expect("the lock is not poisoned")
}

/// Reruns a failure through `rerun` with logging enabled, to add its last events. If the rerun
/// passes, the simulation is not deterministic, which is reported as a violation of X1.
#[must_use]
pub fn with_last_events(
    failure: &Failure,
    rerun: impl FnOnce(Instrumentation) -> Report,
) -> Failure {
    let instrumentation = Instrumentation {
        lines: FAILURE_LOG_LINES,
        ..Instrumentation::default()
    };
    rerun(instrumentation).failure.unwrap_or_else(|| Failure {
        violation: crate::check::Violation::new(
            "X1",
            &[],
            format!("the failure did not reproduce: {}", failure.violation),
        ),
        step: failure.step,
        time: failure.time,
        header: failure.header.clone(),
        counters: failure.counters.clone(),
        lines: Vec::new(),
        replay: failure.replay.clone(),
        run: failure.run,
    })
}

/// The runs that a sweep makes of its seeds.
#[derive(Clone, Copy, Debug)]
pub enum Selection {
    /// The [default mix](default_run).
    Mix,
    /// The default mix, with v3 clients in every run.
    V3Mix,
    /// Runs that differ from this one only in their seed.
    Like(Run),
}

impl Selection {
    fn run(self, seed: u64) -> Run {
        match self {
            Self::Mix => default_run(seed),
            Self::V3Mix => default_run(seed).with_v3(),
            Self::Like(run) => Run { seed, ..run },
        }
    }
}

/// The run for a seed of the default sweep. Of ten seeds, five take `swarm`, two have churn, two
/// take the next of the focused profiles in turn, and one is calm. Five in seven have v3 clients.
#[must_use]
pub fn default_run(seed: u64) -> Run {
    let focused = Profile::FOCUSED;
    let round = usize::try_from(seed / 5 % focused.len() as u64).expect("it is below a length");
    let run = match seed % 10 {
        3 | 8 => Run::churn(seed),
        4 | 9 => Run::new(focused[round], seed),
        2 => Run::new(Profile::Calm, seed),
        _ => Run::new(Profile::Swarm, seed),
    };
    if seed % 7 < 5 { run.with_v3() } else { run }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::kind::Fault;
    use crate::marks::{Mark, TABLE};

    #[test]
    fn a_sweep_of_enough_seeds_must_have_seen_every_mark_and_fault() {
        let mut totals = Totals {
            passed: SEEDS - 1,
            ..Totals::default()
        };
        for entry in TABLE.iter().filter(|entry| entry.mark != Mark::TwoLeaders) {
            totals.marks.add_if(entry.reach == Reach::Due, entry.mark);
        }
        for kind in kinds().filter(|kind| kind.fault != Fault::READ_ERROR) {
            totals.counters.count(kind.fault);
        }
        assert_eq!(
            totals.missing_coverage(),
            [] as [&str; 0],
            "a short sweep requires nothing"
        );
        totals.failed = 1;
        assert_eq!(totals.missing_coverage(), ["two-leaders", "D10"]);
    }
}

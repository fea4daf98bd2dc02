//! Runs a range of seeds in parallel and aggregates the results.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::check::blackbox::Tally;
use crate::faults::id::FaultId;
use crate::faults::kind::Counters;
use crate::options::{Profile, Run};
use crate::run::{Failure, Instrumentation, Report, run};
use crate::trace::coverage::{Marks, SEEDS};
use crate::trace::log::LAST;

/// The totals of a sweep.
#[derive(Debug, Default)]
pub struct Totals {
    /// Seeds that passed.
    pub passed: u64,
    /// Seeds that failed.
    pub failed: u64,
    /// Events.
    pub steps: u64,
    /// True time in all of them.
    pub simulated: Duration,
    /// Real time on all threads.
    pub real: Duration,
    /// Client operations.
    pub operations: u64,
    /// Entries committed.
    pub entries: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// The black-box checker's partition counts.
    pub tally: Tally,
    /// Faults.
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
    pub fn lacking(&self) -> Vec<String> {
        if self.passed + self.failed < SEEDS {
            return Vec::new();
        }
        let marks = self.marks.missing_due().into_iter();
        let faults = FaultId::all().filter(|&id| self.counters.times(id) == 0);
        let faults = faults.map(String::from);
        marks.map(str::to_owned).chain(faults).collect()
    }

    /// True time over real time, on one thread.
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

/// Runs the seeds `from..from + seeds` of `profile` on all processors. Without a profile,
/// [`default_run`] picks each run. Calls `failed` for each failure and `on_progress` after each
/// seed. With
/// `fail_fast`, stops at the first failure.
pub fn sweep(
    profile: Option<Profile>,
    from: u64,
    seeds: u64,
    fail_fast: bool,
    failed: impl Fn(&Failure) + Sync,
    on_progress: impl Fn(&Totals) + Sync,
) -> Totals {
    let next = AtomicU64::new(0);
    let totals = Mutex::new(Totals::default());
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let more = |taken| (taken < seeds).then(|| taken + 1);
                    let Ok(taken) = next.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more)
                    else {
                        return;
                    };
                    let seed = from + taken;
                    let name = match profile {
                        None => default_run(seed),
                        Some(profile) => Run { profile, seed },
                    };
                    let begun = Instant::now();
                    let report = run(name, Instrumentation::default());
                    let real = begun.elapsed();
                    if let Some(failure) = &report.failure {
                        if fail_fast {
                            next.store(seeds, Ordering::Relaxed);
                        }
                        failed(&explained(failure, |look| run(failure.run, look)));
                    }
                    let mut totals = totals.lock().expect("the lock is not poisoned");
                    totals.add(&report, real);
                    on_progress(&totals);
                }
            });
        }
    });
    totals.into_inner().expect("the lock is not poisoned")
}

/// Reruns a failure through `again` with logging enabled, to add its last events.
#[must_use]
pub fn explained(failure: &Failure, again: impl FnOnce(Instrumentation) -> Report) -> Failure {
    let look = Instrumentation {
        lines: LAST,
        ..Instrumentation::default()
    };
    again(look).failure.unwrap_or_else(|| Failure {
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

/// The run of a seed where no profile is named. One in five has churn, and five in seven have v3
/// clients, as does every seed from [`Run::with_v3`].
#[must_use]
pub fn default_run(seed: u64) -> Run {
    let given = Run {
        profile: Profile::Swarm,
        seed,
    };
    let seed = given.number();
    let run = match seed % 5 {
        3 => Run::churn(seed),
        _ => Run {
            profile: usual(seed),
            seed,
        },
    };
    if given.has_v3() || seed % 7 < 5 {
        run.with_v3()
    } else {
        run
    }
}

/// The profile of a seed where none is named.
#[must_use]
pub fn usual(seed: u64) -> Profile {
    let directed = &Profile::ALL[1..];
    match (seed % 5, usize::try_from(seed / 5)) {
        (4, Ok(turn)) => directed[turn % directed.len()],
        (_, _) => Profile::Swarm,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::kind::Fault;
    use crate::trace::coverage::{Mark, Reach, TABLE};

    #[test]
    fn a_sweep_of_enough_seeds_must_have_seen_every_mark_and_fault() {
        let mut totals = Totals {
            passed: SEEDS - 1,
            ..Totals::default()
        };
        for row in TABLE.iter().filter(|row| row.mark != Mark::TwoLeaders) {
            totals.marks.add_if(row.reach == Reach::Due, row.mark);
        }
        for id in FaultId::all().filter(|&id| id != Fault::D10.into()) {
            totals.counters.record(id);
        }
        assert_eq!(totals.lacking(), [] as [&str; 0], "too few to tell");
        totals.failed = 1;
        let added = crate::marks::NAMES;
        assert_eq!(
            totals.lacking(),
            [&["two-leaders"], added, &["D10"]].concat()
        );
    }
}

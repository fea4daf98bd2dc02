//! Checks of whole runs.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

use quorate_sim::options::Run;
use quorate_sim::run::{Instrumentation, Report, run};
use quorate_sim::search::sweep::with_last_events;

/// Runs `check` for all `runs` in parallel. Returns its results, or fails with all its errors.
pub(crate) fn for_each_run<T: Send>(
    runs: &[Run],
    check: impl Fn(Run) -> Result<T, String> + Sync,
) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let (sender, receiver) = mpsc::channel();
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(&run) = runs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    sender.send(check(run)).expect("the receiver exists");
                }
            });
        }
    });
    let results = Vec::from_iter(receiver.try_iter());
    let failures = Vec::from_iter(results.iter().filter_map(|it| it.as_ref().err().cloned()));
    assert!(
        failures.is_empty(),
        "{} failed:\n{}",
        failures.len(),
        failures.join("\n\n")
    );
    results.into_iter().flatten().collect()
}

/// Fails if the run has a violation. `rerun` repeats the run, to add its last events to the error.
pub(crate) fn check_passed(
    report: &Report,
    rerun: impl FnOnce(Instrumentation) -> Report,
) -> Result<(), String> {
    match &report.failure {
        None => Ok(()),
        Some(failure) => Err(with_last_events(failure, rerun).to_string()),
    }
}

pub(crate) fn check_run(name: Run) -> Result<Report, String> {
    let report = run(name, Instrumentation::default());
    check_passed(&report, |instrumentation| run(name, instrumentation))?;
    Ok(report)
}

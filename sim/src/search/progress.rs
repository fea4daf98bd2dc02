//! Reports the progress of a sweep, and its slow seeds: with a bar on a terminal, and otherwise in
//! lines.

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use super::sweep::{Running, Totals};
use crate::options::Run;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// The time between lines. A seed that has run this long is slow, since most take a second.
const LINE_INTERVAL: Duration = Duration::from_secs(30);

/// The progress of one sweep.
#[derive(Debug)]
pub struct Progress {
    seeds: u64,
    /// When the sweep began.
    pub start: Instant,
    is_terminal: bool,
    done: AtomicU64,
    failed: AtomicU64,
}

impl Progress {
    /// Begins a sweep of so many seeds.
    #[must_use]
    pub fn new(seeds: u64) -> Self {
        Self {
            seeds,
            start: Instant::now(),
            is_terminal: io::stderr().is_terminal(),
            done: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        }
    }

    /// Runs `sweep`, and reports from another thread, which a seed that never ends cannot hold up.
    pub fn report_during(&self, sweep: impl FnOnce(&Running) -> Totals) -> Totals {
        let running = &Running::default();
        let totals = thread::scope(|scope| {
            let (_until_end, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                let mut last_lines = self.start;
                while ended.recv_timeout(REDRAW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if last_lines.elapsed() >= LINE_INTERVAL {
                        last_lines = Instant::now();
                        self.print(&self.lines(&running.slower_than(LINE_INTERVAL)));
                    }
                    self.draw_bar();
                }
            });
            sweep(running)
        });
        self.print("");
        totals
    }

    /// Takes the counts for the next report.
    pub fn update(&self, totals: &Totals) {
        self.done
            .store(totals.passed + totals.failed, Ordering::Relaxed);
        self.failed.store(totals.failed, Ordering::Relaxed);
    }

    /// Prints `text` in the place of the bar.
    pub fn print(&self, text: &str) {
        let clear = if self.is_terminal { "\r\x1b[K" } else { "" };
        let _ = write!(io::stderr(), "{clear}{text}");
    }

    fn lines(&self, slow: &[(Run, Duration)]) -> String {
        let counts = (!self.is_terminal).then(|| format!("{}\n", self.counts()));
        let slow = slow
            .iter()
            .map(|(run, time)| format!("{run} is slow: no verdict after {time:.0?}\n"));
        counts.into_iter().chain(slow).collect()
    }

    fn draw_bar(&self) {
        if self.is_terminal {
            let filled = self.done.load(Ordering::Relaxed) * 30 / self.seeds.max(1);
            let bar = "#".repeat(usize::try_from(filled).unwrap_or(30));
            self.print(&format!("[{bar:<30}] {} ", self.counts()));
        }
    }

    fn counts(&self) -> String {
        let done = self.done.load(Ordering::Relaxed);
        let failed = self.failed.load(Ordering::Relaxed);
        let rate = done as f64 / self.start.elapsed().as_secs_f64();
        format!(
            "{done} of {} seeds, {failed} failed, {rate:.1}/s",
            self.seeds
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_gets_the_counts_and_the_names_of_slow_seeds() {
        let progress = Progress {
            is_terminal: false,
            ..Progress::new(9)
        };
        progress.update(&Totals {
            passed: 3,
            failed: 1,
            ..Totals::default()
        });
        let run = "v3-swarm:7".parse().expect("a run");
        let lines = progress.lines(&[(run, Duration::from_secs(60))]);
        assert!(lines.starts_with("4 of 9 seeds, 1 failed, "), "{lines}");
        assert!(
            lines.ends_with("\nv3-swarm:7 is slow: no verdict after 60s\n"),
            "{lines}"
        );
    }
}

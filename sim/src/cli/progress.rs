//! The progress bar of a sweep.

use std::io::{self, IsTerminal, Write};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_sim::search::sweep::Totals;

#[derive(Debug)]
pub(super) struct Progress {
    seeds: u64,
    pub(super) start: Instant,
    /// When the line was last drawn, or `None` if stderr is not a terminal.
    last_drawn: Option<Mutex<Instant>>,
}

impl Progress {
    const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

    pub(super) fn new(seeds: u64) -> Self {
        let start = Instant::now();
        Self {
            seeds,
            start,
            last_drawn: io::stderr().is_terminal().then(|| Mutex::new(start)),
        }
    }

    pub(super) fn update(&self, totals: &Totals) {
        let Some(last_drawn) = &self.last_drawn else {
            return;
        };
        let mut last_drawn = last_drawn.lock().expect("the lock is not poisoned");
        if last_drawn.elapsed() < Self::REDRAW_INTERVAL {
            return;
        }
        *last_drawn = Instant::now();
        let done = totals.passed + totals.failed;
        let (seeds, failed) = (self.seeds, totals.failed);
        let rate = u128::from(done) * 1_000 / self.start.elapsed().as_millis().max(1);
        let filled = usize::try_from(done * 30 / seeds.max(1)).unwrap_or(30);
        let bar = "#".repeat(filled.min(30));
        let _ = write!(
            io::stderr(),
            "\r[{bar:<30}] {done} of {seeds} seeds, {rate}/s, {failed} failed "
        );
    }

    pub(super) fn clear(&self) {
        if self.last_drawn.is_some() {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}

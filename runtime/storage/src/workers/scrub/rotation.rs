//! Chooses the files that a pass of the scrub reads.
//!
//! Every pass reads the files that the last one did not list. Each older file has a *turn* once per
//! *period*, which is a number of scrub intervals that grows with the size of all files. So a small
//! store is read in every pass, and a large one about once a day, evenly spread.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use crate::disk::Limits;

/// The longest period, which is 21 hours in production. All periods are powers of two, so a file
/// keeps its turn in this one however the size changes.
const PERIOD_MAX: u64 = 128;

#[derive(Default)]
pub(super) struct Rotation {
    period: u64,
    current: Pass,
    previous: Pass,
}

#[derive(Default)]
struct Pass {
    /// The number of the scrub interval in which it began. A long pass spans several.
    interval: u64,
    /// The hashes of the names of its files.
    listed: BTreeSet<u64>,
}

impl Rotation {
    /// Begins a pass over files of `bytes` in all, after the member has run for `uptime`.
    pub(super) fn begin_pass(&mut self, uptime: Duration, bytes: u64, limits: &Limits) {
        let intervals = uptime.as_nanos() / limits.scrub_interval.as_nanos();
        self.previous = mem::take(&mut self.current);
        self.current.interval = intervals.try_into().unwrap_or(u64::MAX);
        self.period = bytes
            .div_ceil(limits.scrub_pass_bytes)
            .min(PERIOD_MAX)
            .next_power_of_two();
    }

    /// Lists a file in this pass, and returns whether to read it.
    pub(super) fn is_due(&mut self, name: &str) -> bool {
        let hash = xxh3_64(name.as_bytes());
        self.current.listed.insert(hash);
        let turns = |pass: &Pass| pass.interval.saturating_add(hash % PERIOD_MAX) / self.period;
        !self.previous.listed.contains(&hash) || turns(&self.previous) < turns(&self.current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: usize = 1_000;

    /// How often each file is read in the longest period after the first pass, and the most files
    /// in one pass. Each takes `intervals`.
    fn reads(intervals: usize, bytes_at: fn(u32) -> u64) -> (Vec<u32>, usize) {
        let (mut rotation, limits) = (Rotation::default(), Limits::default());
        let mut pass = |at: u32| {
            rotation.begin_pass(limits.scrub_interval * at, bytes_at(at), &limits);
            Vec::from_iter((0..FILES).filter(|file| rotation.is_due(&file.to_string())))
        };
        assert_eq!(pass(0).len(), FILES, "new files are read at once");
        let (mut counts, mut most) = (vec![0; FILES], 0);
        for due in (0..=128).step_by(intervals).skip(1).map(pass) {
            most = most.max(due.len());
            due.into_iter().for_each(|file| counts[file] += 1);
        }
        (counts, most)
    }

    #[test]
    fn a_small_store_is_read_in_every_pass() {
        assert_eq!(reads(1, |_| 1 << 20), (vec![128; FILES], FILES));
    }

    #[test]
    fn a_large_store_is_read_once_a_day_in_even_parts() {
        let (counts, most) = reads(1, |_| 3 << 30);
        assert_eq!(counts, [1; FILES]);
        assert!(most < FILES / 50, "{most}");
    }

    #[test]
    fn no_file_loses_its_turn_to_long_passes_or_a_changing_size() {
        for intervals in [1, 16] {
            let (counts, _) = reads(intervals, |at| u64::from(1 + at % 7) << 28);
            assert!(!counts.contains(&0), "{intervals}");
        }
    }
}

//! Seeded randomness, with an independent stream for each purpose and entity.
//!
//! Draws are keyed by content, not call order, so that removing one operation during shrinking does
//! not change every later delay. Ranges and picks are built on `next_u64` because the output of
//! `rand`'s own may change between versions.

use std::time::Duration;

use rand::rngs::ChaCha12Rng;
use rand::{Rng, SeedableRng};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128_with_seed};

use crate::time::nanos;

/// What a random stream is used for. The values key the streams, so they are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The run's options: cluster size, limits and fault intensities.
    Options = 1,
    /// The delay and faults of one message on one link.
    Message = 2,
    /// The time and effect of the next fault of a kind.
    Fault = 3,
    /// How long one job of a disk takes.
    DiskLatency = 4,
    /// What a crash leaves on one disk.
    DiskCrash = 5,
    /// The clocks of one node.
    Clock = 6,
    /// The generator inside one incarnation of a replica.
    Replica = 7,
    /// The next operation of one client.
    Workload = 8,
    /// The latency of one request and its response.
    ClientLink = 9,
    /// The reading pace of one watcher.
    Watcher = 10,
    /// When to check recovery from copies of the disks.
    PowerCutCheck = 11,
    /// What one checkpoint does.
    Checkpoint = 12,
    /// Keys and their spread.
    Keys = 13,
    /// The choice of the majority that is healed first.
    Heal = 14,
    /// The bootstrap simulation.
    Bootstrap = 15,
    /// Corruption of durable records while a node is down.
    DiskCorruption = 16,
    /// One snapshot transfer.
    Snapshot = 17,
    /// Faults of one request in transit, other than latency.
    Request = 18,
    /// Corruption of a message.
    FrameCorruption = 19,
    /// How late one timer fires.
    Timer = 20,
    /// Variations of one client operation.
    Variation = 21,
}

/// The seed of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seed {
    key: [u8; 32],
}

impl Seed {
    /// Creates the seed for `number`.
    #[must_use]
    pub(crate) fn new(number: u64) -> Self {
        let mut key = [0; 32];
        for (half, salt) in key.chunks_exact_mut(16).zip(1..) {
            half.copy_from_slice(&xxh3_128_with_seed(&number.to_le_bytes(), salt).to_le_bytes());
        }
        Self { key }
    }

    /// The random stream of `purpose` for `entity` and its `sequence`-th use.
    #[must_use]
    pub(crate) fn draw(&self, purpose: Purpose, entity: u64, sequence: u64) -> Draw {
        let mut name = [0; 16];
        name[..8].copy_from_slice(&entity.to_le_bytes());
        name[8..].copy_from_slice(&sequence.to_le_bytes());
        let mut stream = ChaCha12Rng::from_seed(self.key);
        stream.set_stream(xxh3_64_with_seed(&name, purpose as u64));
        Draw(stream)
    }
}

/// A stream of random numbers.
#[derive(Debug)]
pub(crate) struct Draw(ChaCha12Rng);

impl Draw {
    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.index(last + 1));
        }
    }

    /// The next 64 bits.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `bound`.
    ///
    /// # Panics
    /// Panics if `bound` is zero.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the upper bound must be positive");
        // The high half of a widening product: biased by less than bound / 2^64.
        let product = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(product >> 64).expect("the high half of 128 bits fits 64")
    }

    /// A number from `min` through `max`.
    pub(crate) fn between(&mut self, min: u64, max: u64) -> u64 {
        assert!(min <= max, "empty range {min}..={max}");
        min + self.below(max - min + 1)
    }

    pub(crate) fn duration_below(&mut self, bound: Duration) -> Duration {
        Duration::from_nanos(self.below(nanos(bound)))
    }

    pub(crate) fn duration_between(&mut self, min: Duration, max: Duration) -> Duration {
        Duration::from_nanos(self.between(nanos(min), nanos(max)))
    }

    pub(crate) fn duration_around(&mut self, mean: Duration) -> Duration {
        Duration::from_nanos(self.skewed(nanos(mean)))
    }

    /// An index below `len`.
    pub(crate) fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).expect("the position fits usize")
    }

    /// True with a probability of `percent` percent.
    pub(crate) fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// True with a probability of one in `times`.
    pub(crate) fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    /// One of `choices`.
    pub(crate) fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        &choices[self.index(choices.len())]
    }

    /// One of the last three `items`, unless there is none.
    pub(crate) fn recent<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        let recent = &items[items.len().saturating_sub(3)..];
        (!recent.is_empty()).then(|| self.pick(recent).clone())
    }

    /// An index into `weights`, with a probability proportional to its weight.
    ///
    /// # Panics
    /// Panics if all weights are zero.
    pub(crate) fn weighted(&mut self, weights: &[u64]) -> usize {
        let mut rest = self.below(weights.iter().sum());
        for (position, &weight) in weights.iter().enumerate() {
            if rest < weight {
                return position;
            }
            rest -= weight;
        }
        unreachable!("the rest is below the sum of the weights")
    }

    /// A number around `mean` with a long tail, up to 12 times the mean. From a table, since
    /// logarithms differ between machines.
    pub(crate) fn skewed(&mut self, mean: u64) -> u64 {
        // The exponential distribution's quantiles at 1/32, 3/32, … 31/32, in thousandths.
        const QUANTILES: [u64; 16] = [
            32, 98, 170, 247, 330, 421, 521, 632, 757, 898, 1_065, 1_263, 1_511, 1_846, 2_360,
            3_466,
        ];
        let position = self.index(QUANTILES.len());
        let base = QUANTILES[position];
        let factor = if position == QUANTILES.len() - 1 && self.one_in(4) {
            self.between(base, 12_000)
        } else {
            base
        };
        let scaled = u128::from(mean) * u128::from(factor) / 1_000;
        u64::try_from(scaled).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_depends_only_on_purpose_entity_and_sequence() {
        let seed = Seed::new(1);
        let first = |purpose, entity, sequence| seed.draw(purpose, entity, sequence).next_u64();
        assert_eq!(first(Purpose::Message, 2, 3), first(Purpose::Message, 2, 3));
        assert_ne!(first(Purpose::Message, 2, 3), first(Purpose::Message, 3, 2));
        assert_ne!(first(Purpose::Message, 2, 3), first(Purpose::Fault, 2, 3));
        assert_ne!(
            first(Purpose::Message, 2, 3),
            Seed::new(2).draw(Purpose::Message, 2, 3).next_u64()
        );
    }

    /// Saved seeds are only meaningful if every version and machine draws these numbers.
    #[test]
    fn streams_never_change() {
        let mut draw = Seed::new(42).draw(Purpose::Message, 7, 9);
        let drawn = [draw.next_u64(), draw.next_u64(), draw.next_u64()];
        assert_eq!(
            drawn,
            [
                8_408_959_579_507_469_123,
                12_694_898_134_808_207_131,
                14_694_649_881_303_787_145
            ]
        );
    }

    #[test]
    fn numbers_stay_in_their_ranges() {
        let mut draw = Seed::new(3).draw(Purpose::Options, 0, 0);
        for _ in 0..1000 {
            assert!((5..=7).contains(&draw.between(5, 7)));
            assert!(draw.skewed(1000) <= 12_000);
            assert!([1, 3].contains(&draw.weighted(&[0, 2, 0, 1])));
        }
    }
}

//! Counts a replica's work, so that no step takes long, whatever clients request.
//!
//! Applying entries, serving reads, offering events to the watches of each API and scanning history
//! each have their own budget per step, so that none can starve another. The replica begins new
//! budgets when the driver's clock has moved. Work beyond a budget waits for the next
//! [`Input::Deadline`](crate::replica::Input::Deadline), which
//! [`Replica::deadline`](crate::Replica::deadline) requests at once. Heartbeats, votes and
//! replication run in between.
//!
//! A unit of work takes roughly 200 ns. The constants below are the costs of the basic operations.

use core::fmt;

/// Comparing one key, or visiting one record or watch.
pub(crate) const VISIT: u64 = 1;
pub(crate) const LOOKUP: u64 = 2;
pub(crate) const DELIVERY: u64 = 4;
/// Changing one key, adding one record to history, or serving one small read.
pub(crate) const ROW: u64 = 8;

pub(crate) const fn of_bytes(bytes: usize) -> u64 {
    bytes as u64 / 256
}

/// The cost of creating or removing the directories above a key. [`ROW`] covers the first few.
pub(crate) fn of_parents(key: &[u8]) -> u64 {
    (count_slashes(key) as u64).saturating_sub(8) * ROW / 2
}

/// In production, the most that one write, or a member's costly writes in flight, may cost.
pub(crate) const WRITE_COST_MAX: u64 = 1 << 20;

/// Counts in `u8`, which compiles to vector instructions.
pub(crate) fn count_slashes(key: &[u8]) -> usize {
    let add = |count: u8, &byte: &u8| count.wrapping_add(u8::from(byte == b'/'));
    let counts = key.chunks(u8::MAX.into()).map(|it| it.iter().fold(0, add));
    counts.map(usize::from).sum()
}

#[derive(Clone, Copy)]
pub(crate) struct Meter {
    done: u64,
    limit: u64,
}

impl Default for Meter {
    fn default() -> Self {
        Self {
            done: 0,
            limit: u64::MAX,
        }
    }
}

impl Meter {
    pub(crate) const fn add(&mut self, units: u64) {
        self.done += units;
    }

    /// Whether the step may begin another operation, which can then exceed the budget.
    pub(crate) const fn has_budget(&self) -> bool {
        self.done < self.limit
    }

    pub(crate) const fn begin_step(&mut self, budget: u64) {
        self.limit = self.done.saturating_add(budget);
    }

    pub(crate) const fn done(&self) -> u64 {
        self.done
    }
}

/// Omits the count, because the simulator's exhaustive search compares states by their `Debug`
/// output.
impl fmt::Debug for Meter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Meter").field(&self.has_budget()).finish()
    }
}

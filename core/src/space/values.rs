//! Decides when to collect the garbage in a member's value files, and which files to rewrite.
//!
//! A collection copies the live values out of the files that have the fewest. Waiting longer costs
//! disk space but saves copying, because fewer values in the old files are still live.

use alloc::vec::Vec;

/// A collection is not worth its scan of the tables for less garbage than this.
const GARBAGE_BYTES_MIN: u64 = 64 << 20;
/// An idle member's checkpoints write smaller files than this, which collections combine.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// More small files than this start a collection.
const SMALL_FILES_MAX: usize = 256;
/// An idle member scans at most this many bytes of rows for each byte of garbage.
const ROWS_PER_GARBAGE_MAX: u64 = 16;

/// The sizes that the policy depends on, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueUsage {
    /// All values in the files.
    pub stored_bytes: u64,
    /// The number of files for which [`ValueFile::is_small`] holds.
    pub small_files: usize,
    /// The store's rows, including their values.
    pub row_bytes: u64,
    /// The history on this member's disk, including its values.
    pub history_bytes: u64,
    /// The free disk space.
    pub available_bytes: u64,
    /// Whether history is being evicted for lack of space, or would be if there were any.
    pub is_short: bool,
    /// See [`Reclaimer::shortage_bytes`](super::Reclaimer::shortage_bytes).
    pub shortage_bytes: u64,
    /// The garbage that the last collection left, and that evictions have added since.
    pub known_garbage_bytes: u64,
    /// The values that only outgoing snapshots need, as of the last collection.
    pub pinned_bytes: u64,
    /// Whether writes are so few that no checkpoint has been needed for a while.
    pub is_idle: bool,
}

impl ValueUsage {
    const fn garbage_bytes_min(&self) -> u64 {
        let live_max = self.row_bytes.saturating_add(self.history_bytes);
        (self.stored_bytes).saturating_sub(live_max.saturating_add(self.pinned_bytes))
    }

    /// The space that a collection is about to free.
    ///
    /// A [thorough](Collection::Thorough) collection is cheap, but leaves up to a fifth of each
    /// file. An [urgent](Collection::Urgent) one frees the rest too, but may copy much to free
    /// little. That garbage therefore counts only up to the space that is still free. If writes
    /// outrun the collection, history is evicted, which makes collections cheaper.
    ///
    /// For example, of 100 MB stored with at least 50 MB of garbage, 30 MB are cheap to collect.
    /// With 50 MB of known garbage and 40 MB free, the result is 40 MB.
    #[must_use]
    pub const fn collectable_bytes(&self) -> u64 {
        let cheap = self
            .garbage_bytes_min()
            .saturating_sub(self.stored_bytes / 5);
        let known = match self.known_garbage_bytes < self.available_bytes {
            true => self.known_garbage_bytes,
            false => self.available_bytes,
        };
        if cheap > known { cheap } else { known }
    }

    /// Whether outgoing snapshots must be aborted, because the disk is short of space even without
    /// history, and the values that only they need exceed the free space.
    #[must_use]
    pub const fn needs_pinned_space(&self, is_under_pressure: bool) -> bool {
        is_under_pressure && self.pinned_bytes > self.available_bytes
    }
}

/// A value file, as a collection has found it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueFile {
    /// Identifies the file.
    pub number: u32,
    /// The size of all its values.
    pub bytes: u64,
    /// The size of its live values.
    pub live_bytes: u64,
}

impl ValueFile {
    /// Describes a file.
    #[must_use]
    pub const fn new(number: u32, bytes: u64, live_bytes: u64) -> Self {
        Self {
            number,
            bytes,
            live_bytes,
        }
    }

    /// Whether a file of `bytes` should be combined with others.
    #[must_use]
    pub const fn is_small(bytes: u64) -> bool {
        bytes < SMALL_FILE_BYTES
    }

    /// Whether a collection combines the small files, if there are `count` of them.
    #[must_use]
    pub(crate) const fn are_combined(count: usize) -> bool {
        count > SMALL_FILES_MAX / 2
    }

    const fn garbage_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.live_bytes)
    }
}

/// How much garbage a collection removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Collection {
    /// Enough to shrink the files to `target_bytes`.
    Routine {
        /// The size of all values afterwards.
        target_bytes: u64,
    },
    /// The garbage of each file that is more than a fifth garbage.
    Thorough,
    /// All garbage, for a purge.
    Complete,
    /// As `Thorough`, and more if the files are still larger than `target_bytes`.
    Urgent {
        /// The greatest size of all values afterwards.
        target_bytes: u64,
    },
}

impl Collection {
    /// Selects the files to rewrite or delete, those with the smallest live share first.
    #[must_use]
    pub fn select(self, mut files: Vec<ValueFile>) -> Vec<ValueFile> {
        let mut stored: u64 = files.iter().map(|file| file.bytes).sum();
        let small = files.iter().filter(|file| ValueFile::is_small(file.bytes));
        let combines = ValueFile::are_combined(small.count());
        files.sort_by_key(|file| file.live_bytes.saturating_mul(1024) / file.bytes.max(1));
        // `stored` tracks the size that remains after collecting the files selected so far.
        files.retain(|file| {
            let garbage = file.garbage_bytes();
            let is_worthwhile = match self {
                Self::Routine { target_bytes } => garbage > 0 && stored > target_bytes,
                Self::Thorough => garbage > file.bytes / 5,
                Self::Complete => garbage > 0,
                Self::Urgent { target_bytes } => {
                    garbage > file.bytes / 5 || garbage > 0 && stored > target_bytes
                }
            };
            let is_selected = is_worthwhile
                || file.live_bytes == 0
                || combines && ValueFile::is_small(file.bytes);
            if is_selected {
                stored -= garbage;
            }
            is_selected
        });
        files
    }
}

/// Schedules the collections of one member.
#[derive(Clone, Debug, Default)]
pub struct CollectionPolicy {
    /// No checkpoint or eviction has happened since the last thorough collection began.
    is_clean: bool,
    /// The history that has been dropped since then. Its values may or may not be garbage.
    dropped_bytes: u64,
}

impl CollectionPolicy {
    /// Reports a checkpoint or an eviction of history, which may have left garbage.
    pub const fn on_change(&mut self) {
        self.is_clean = false;
    }

    /// Reports that `bytes` of history have been trimmed.
    pub const fn on_trimmed(&mut self, bytes: u64) {
        self.dropped_bytes = self.dropped_bytes.saturating_add(bytes);
    }

    /// Returns the collection to start now, if any.
    ///
    /// Garbage may grow as large as the rows plus a quarter of the history, and is then halved.
    /// Under uniformly random overwrites, that copies about a third of the values. Garbage may not
    /// exceed half of the free space, so it is collected before history has to be evicted. An idle
    /// member collects once garbage may be a quarter of the stored bytes. A member that is short of
    /// space collects after every change.
    pub fn poll(&mut self, usage: ValueUsage) -> Option<Collection> {
        let likely = usage.garbage_bytes_min().max(self.dropped_bytes);
        let worthwhile = (usage.stored_bytes / 4).max(usage.row_bytes / ROWS_PER_GARBAGE_MAX);
        let is_spare_time = usage.is_idle && !self.is_clean && likely > worthwhile;
        if usage.is_short || is_spare_time {
            let is_due = usage.stored_bytes > 0 && !self.is_clean;
            (self.is_clean, self.dropped_bytes) = (true, 0);
            return is_due.then_some(match usage.shortage_bytes {
                0 => Collection::Thorough,
                bytes => Collection::Urgent {
                    target_bytes: usage.stored_bytes.saturating_sub(bytes),
                },
            });
        }
        let wanted = usage.row_bytes.saturating_add(usage.history_bytes / 4);
        let allowed = wanted.max(GARBAGE_BYTES_MIN).min(usage.available_bytes / 2);
        let garbage = usage.garbage_bytes_min();
        let target_bytes = usage.stored_bytes - garbage.saturating_sub(allowed / 2);
        (garbage > allowed || usage.small_files > SMALL_FILES_MAX)
            .then_some(Collection::Routine { target_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn usage(stored: u64, rows: u64, history: u64, available: u64) -> ValueUsage {
        ValueUsage {
            stored_bytes: stored * MIB,
            row_bytes: rows * MIB,
            history_bytes: history * MIB,
            available_bytes: available * MIB,
            ..ValueUsage::default()
        }
    }

    #[test]
    fn garbage_is_limited_by_the_rows_and_by_free_space() {
        for (usage, target) in [
            (usage(2500, 1000, 400, 9000), None),
            (usage(2501, 1000, 400, 9000), Some(1950)),
            (usage(1901, 1000, 400, 1000), Some(1650)),
            (usage(64, 0, 0, 9000), None),
            (usage(65, 0, 0, 9000), Some(32)),
        ] {
            let expected = target.map(|target| Collection::Routine {
                target_bytes: target * MIB,
            });
            assert_eq!(CollectionPolicy::default().poll(usage), expected);
        }
    }

    #[test]
    fn snapshots_are_aborted_only_for_space_that_nothing_else_can_free() {
        let mut usage = usage(3000, 1000, 400, 100);
        usage.pinned_bytes = 101 * MIB;
        assert!(usage.needs_pinned_space(true) && !usage.needs_pinned_space(false));
        usage.pinned_bytes = MIB;
        assert!(!usage.needs_pinned_space(true));
    }

    #[test]
    fn scattered_garbage_counts_as_free_only_while_as_much_is_free() {
        let mut usage = usage(1000, 900, 200, 150);
        assert_eq!(usage.collectable_bytes(), 0);
        usage.known_garbage_bytes = 13 * MIB;
        assert_eq!(usage.collectable_bytes(), 13 * MIB);
        usage.available_bytes = MIB;
        assert_eq!(usage.collectable_bytes(), MIB);
    }

    #[test]
    fn a_short_disk_is_collected_once_per_change() {
        let mut policy = CollectionPolicy::default();
        let mut short = usage(10, 10, 0, 1);
        short.is_short = true;
        assert_eq!(policy.poll(short), Some(Collection::Thorough));
        assert_eq!(policy.poll(short), None);
        policy.on_change();
        assert_eq!(policy.poll(short), Some(Collection::Thorough));
    }

    #[test]
    fn an_idle_member_collects_what_a_busy_one_tolerates() {
        let (mut policy, mut usage) = (CollectionPolicy::default(), usage(900, 100, 900, 9000));
        for (is_idle, trimmed, expected) in [
            (true, 200, None),
            (false, 200, None),
            (true, 0, Some(Collection::Thorough)),
            (true, 0, None),
        ] {
            usage.is_idle = is_idle;
            policy.on_change();
            policy.on_trimmed(trimmed * MIB);
            assert_eq!(policy.poll(usage), expected);
        }
    }

    #[test]
    fn files_with_the_fewest_live_values_go_first() {
        let files = (0..).zip([90, 0, 100, 50, 20]);
        let files = Vec::from_iter(files.map(|(n, live)| ValueFile::new(n, 100 * MIB, live * MIB)));
        let routine = |target| Collection::Routine {
            target_bytes: target * MIB,
        };
        let urgent = |target| Collection::Urgent {
            target_bytes: target * MIB,
        };
        for (collection, expected) in [
            (routine(500), &[1][..]),
            (routine(320), &[1, 4]),
            (Collection::Thorough, &[1, 4, 3]),
            (Collection::Complete, &[1, 4, 3, 0]),
            (urgent(270), &[1, 4, 3]),
            (urgent(269), &[1, 4, 3, 0]),
        ] {
            let selected = collection.select(files.clone());
            let numbers = Vec::from_iter(selected.iter().map(|file| file.number));
            assert_eq!(numbers, expected, "{collection:?}");
        }
    }

    #[test]
    fn many_small_files_are_combined() {
        let mut usage = usage(1, 1, 0, 9000);
        usage.small_files = SMALL_FILES_MAX + 1;
        let collection = CollectionPolicy::default().poll(usage).expect("it is due");
        let files = Vec::from_iter((0..257).map(|number| ValueFile::new(number, 9, 9)));
        assert_eq!(collection.select(files.clone()), files);
    }
}

//! Decides when a disk counts as full, and when the reserve is released and allocated again.

use core::mem;

/// The state of the WAL's disk.
///
/// Invariant: the reserve is released exactly while the disk counts as full.
#[derive(Clone, Copy, Debug, Default)]
pub struct FullDisk {
    is_full: bool,
    is_checkpoint_waiting: bool,
}

impl FullDisk {
    /// Whether the disk counts as full. Meanwhile the driver retries periodically.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.is_full
    }

    /// Reports that a write, a new segment, a checkpoint or the reserve did not fit. If this
    /// returns `true`, the driver releases the reserve, reports `DiskFull(true)` and repeats a
    /// failed write once.
    pub const fn on_no_space(&mut self) -> bool {
        !mem::replace(&mut self.is_full, true)
    }

    /// Sets whether the last checkpoint failed for lack of space. The released reserve is then
    /// left to it, because only a checkpoint lets the log be trimmed.
    pub const fn set_checkpoint_waiting(&mut self, is_waiting: bool) {
        self.is_checkpoint_waiting = is_waiting;
    }

    /// Ends the full state if nothing waits for space, and `allocate` obtains the next segment and
    /// the reserve. If this returns `true`, the driver reports `DiskFull(false)`.
    ///
    /// # Errors
    /// That of `allocate`.
    pub fn try_recover<E>(
        &mut self,
        has_waiting_writes: bool,
        allocate: impl FnOnce() -> Result<bool, E>,
    ) -> Result<bool, E> {
        if !self.is_full || has_waiting_writes || self.is_checkpoint_waiting {
            return Ok(false);
        }
        self.is_full = !allocate()?;
        Ok(!self.is_full)
    }
}

//! High bits that give each use of a [`Purpose`](crate::rng::Purpose) its own random stream, and
//! keep the sites of different faults apart. Saved seeds and plans depend on the values.

// With `Purpose::Fault`.
pub(in crate::world) const CRASH_DOWNTIME: u64 = 1 << 32;
pub(in crate::world) const LEADER_KILL: u64 = 1 << 33;
pub(in crate::world) const CRASH_IN_WAL_WRITE: u64 = 1 << 34;
pub(in crate::world) const CRASH_AFTER_SWITCH: u64 = 1 << 35;
pub(in crate::world) const LONG_FULL_DISK: u64 = 1 << 36;
pub(in crate::world) const CRASH_AFTER_OVERWRITE: u64 = 1 << 37;
pub(in crate::world) const SYNC_ERROR_DOWNTIME: u64 = 1 << 39;
pub(in crate::world) const FULL_DISK_DOWNTIME: u64 = 1 << 40;
pub(in crate::world) const CRASH_IN_SNAPSHOT_WRITE: u64 = 1 << 41;
pub(in crate::world) const CRASH_IN_REPAIR: u64 = 1 << 42;
pub(in crate::world) const KILL_DOWNTIME: u64 = 1 << 43;
pub(in crate::world) const HINT: u64 = 1 << 44;
pub(in crate::world) const SLOW_CHECKPOINT: u64 = 1 << 45;

// With `Purpose::DiskLatency`.
pub(in crate::world) const SYNC_ERROR: u64 = 1 << 32;

// With `Purpose::Request`.
pub(in crate::world) const EARLY_TIMEOUT: u64 = 1 << 32;
pub(in crate::world) const REROUTE: u64 = 1 << 33;
pub(in crate::world) const DEFERRED_REPLY: u64 = 1 << 34;
pub(in crate::world) const QUICK_CANCEL: u64 = 1 << 63;

// With `Purpose::ClientLink`.
pub(in crate::world) const AFTER_RESPONSE: u64 = 1 << 32;
pub(in crate::world) const AFTER_FAILURE: u64 = 1 << 33;
pub(in crate::world) const THINK_TIME: u64 = 1 << 40;

// With `Purpose::Timer`.
pub(in crate::world) const SLOW_STEP: u64 = 1 << 32;

// In the sequence number of a full-disk fault.
pub(in crate::world) const FAILED_CHECKPOINT: u64 = 1 << 36;

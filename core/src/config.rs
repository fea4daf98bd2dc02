//! The limits and timeouts of one member. Values that must be equal on all replicas are in
//! [`Settings`](crate::store::Settings), which is replicated through the log.

use serde::{Deserialize, Serialize};

use crate::time::Duration;

/// Limits and timeouts. Every queue has a limit here, which the simulator may lower to 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// How often the leader sends heartbeats.
    pub heartbeat_interval: Duration,
    /// The minimum time without a leader before campaigning. Each timeout is chosen at random
    /// between one and two times this value (Raft §5.2).
    pub election_timeout: Duration,
    /// Maximum payload bytes in one log write or append message. A larger entry forms its own
    /// batch.
    pub batch_bytes_max: usize,
    /// Maximum entries in one log write or append message.
    pub batch_entries_max: usize,
    /// Maximum bytes of uncommitted proposals. Further proposals fail with `Busy`.
    pub uncommitted_bytes_max: usize,
    /// Maximum proposals awaiting a reply. Further proposals fail with `Busy`.
    pub proposals_max: usize,
    /// Maximum reads waiting for a read round or for an index to be applied. Further reads fail
    /// with `Busy`.
    pub reads_max: usize,
    /// Maximum open watches. Further watches end immediately with `Busy`.
    pub watches_max: usize,
    /// Maximum events that one poll scans for lagging watches before yielding to other work.
    pub watch_scan_max: usize,
    /// Bytes of closed, checkpointed history slices (runs of events) kept in memory.
    pub history_hot_bytes: usize,
    /// Maximum history slices that are loaded, or being loaded, from disk for watches. With the
    /// default slice size, the default amounts to 32 MiB.
    pub cold_slices_max: usize,
    /// Maximum nodes removed by one expiry entry.
    pub expiry_batch_max: u32,
    /// The granularity of expiry: deadlines within this interval share a log entry.
    pub expiry_interval: Duration,
    /// How long the log must be idle before it is sealed.
    pub seal_after: Duration,
    /// Bytes of new log entries that trigger a checkpoint.
    pub checkpoint_bytes: usize,
    /// How old the oldest unsaved change may get before it triggers a checkpoint.
    pub checkpoint_interval: Duration,
    /// Maximum bytes of log kept in memory for lagging peers, in addition to entries that are not
    /// yet checkpointed.
    pub log_bytes_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_millis(1000),
            batch_bytes_max: 4 << 20,
            batch_entries_max: 4096,
            uncommitted_bytes_max: 64 << 20,
            proposals_max: 16_384,
            reads_max: 65_536,
            watches_max: 262_144,
            watch_scan_max: 1024,
            history_hot_bytes: 8 << 20,
            cold_slices_max: 4,
            expiry_batch_max: 256,
            expiry_interval: Duration::from_millis(100),
            seal_after: Duration::from_millis(100),
            checkpoint_bytes: 16 << 20,
            checkpoint_interval: Duration::from_secs(300),
            log_bytes_max: 128 << 20,
        }
    }
}

impl Config {
    /// Asserts that the configuration is usable.
    ///
    /// # Panics
    /// If a limit is zero, or the election timeout is below two heartbeat intervals. The caller
    /// must validate operator input first.
    pub fn check(&self) {
        assert_eq!(self.too_low(), None, "a limit is too low in {self:?}");
    }

    /// Returns the name of a field whose value is unusable: a limit of zero, or an election timeout
    /// below two heartbeat intervals.
    #[must_use]
    pub fn too_low(&self) -> Option<&'static str> {
        let is_timeout_too_short = self.election_timeout / 2 < self.heartbeat_interval;
        let limits = [
            ("heartbeat_interval", self.heartbeat_interval.is_zero()),
            ("election_timeout", is_timeout_too_short),
            ("batch_bytes_max", self.batch_bytes_max == 0),
            ("batch_entries_max", self.batch_entries_max == 0),
            ("proposals_max", self.proposals_max == 0),
            ("uncommitted_bytes_max", self.uncommitted_bytes_max == 0),
            ("reads_max", self.reads_max == 0),
            ("watches_max", self.watches_max == 0),
            ("watch_scan_max", self.watch_scan_max == 0),
            ("cold_slices_max", self.cold_slices_max == 0),
            ("expiry_batch_max", self.expiry_batch_max == 0),
            ("expiry_interval", self.expiry_interval.is_zero()),
            ("seal_after", self.seal_after.is_zero()),
        ];
        limits
            .into_iter()
            .find_map(|(name, is_low)| is_low.then_some(name))
    }
}

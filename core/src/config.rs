//! The limits and timeouts of one member. Values that must be equal on all replicas are in
//! [`Settings`](crate::store::Settings), which is replicated through the log.

use serde::{Deserialize, Serialize};

use crate::time::Duration;

/// Limits and timeouts. Every queue has its limit here; simulations set them down to 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// How often a leader tells that it leads.
    pub heartbeat_interval: Duration,
    /// The least time without a leader before a campaign; drawn anew each time from one to two
    /// times this (Raft §5.2).
    pub election_timeout: Duration,
    /// Payload bytes in one write and in one append. A single larger entry goes alone.
    pub batch_bytes_max: usize,
    /// Entries in one write and in one append.
    pub batch_entries_max: usize,
    /// Bytes of proposals not yet committed. Reached: `Busy`.
    pub uncommitted_bytes_max: usize,
    /// Proposals without an answer. Reached: `Busy`.
    pub proposals_max: usize,
    /// Questions that wait for a round, or for an index. Reached: `Busy`.
    pub reads_max: usize,
    /// Open watches. Reached: ended at once as `Busy`.
    pub watches_max: usize,
    /// Events one poll looks at for watches that lag, before it does something else.
    pub watch_scan_max: usize,
    /// Bytes of closed, checkpointed history slices kept in memory.
    pub history_hot_bytes: usize,
    /// Slices of history that were read back from disk, and are held for watches or being read:
    /// 32 MiB, as slices are by default.
    pub cold_slices_max: usize,
    /// Nodes removed by one expiry entry.
    pub expiry_batch_max: u32,
    /// The granularity of expiry: deadlines due within this share an entry.
    pub expiry_interval: Duration,
    /// An idle log is sealed after this long, so that damage to its last batch shows.
    pub seal_after: Duration,
    /// Bytes of log that make a checkpoint due.
    pub checkpoint_bytes: usize,
    /// The age of the oldest change that makes a checkpoint due.
    pub checkpoint_interval: Duration,
    /// Bytes of log kept in memory for peers that lag, beyond what a checkpoint still needs.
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
    /// Asserts how the limits relate.
    ///
    /// # Panics
    /// Where a limit is zero, or the heartbeat is not well below the election timeout: the caller
    /// checks what an operator typed before it comes here.
    pub fn check(&self) {
        assert_eq!(self.too_low(), None, "a limit is too low in {self:?}");
    }

    /// The name of a limit that no member can work with: zero, or an election timeout below two
    /// heartbeats.
    #[must_use]
    pub fn too_low(&self) -> Option<&'static str> {
        let is_hasty = self.election_timeout / 2 < self.heartbeat_interval;
        let limits = [
            ("heartbeat_interval", self.heartbeat_interval.is_zero()),
            ("election_timeout", is_hasty),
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

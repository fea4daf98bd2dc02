//! A member's report on its peers, formats and disk, for troubleshooting.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::membership::{ClusterFormat, MemberProgress, Membership};
use quorate_core::replica::PurgeStage;
use quorate_core::store::v3::Purge;
use quorate_core::{Duration, Index, NodeId};

use crate::transport::PeerError;

/// The result of [`Node::diagnostics`](crate::Node::diagnostics).
#[derive(Clone, Debug)]
pub struct Diagnostics {
    /// The applied membership, which includes the active cluster format.
    pub membership: Arc<Membership>,
    /// The highest cluster format that this member offers.
    pub format_max: ClusterFormat,
    /// The other members that have started at least once.
    pub peers: BTreeMap<NodeId, PeerStatus>,
    /// This member's disk usage.
    pub disk: DiskStatus,
    /// The elections of the last ten minutes, including transfers of leadership.
    pub recent_elections: usize,
    /// The time since it last heard from a leader. `None` if it has not since its start.
    pub leader_silence: Option<Duration>,
    /// Whether a member of the cluster that this one was forced from has just dialed it.
    pub is_predecessor_dialing: bool,
    /// This member's `--leader-priority`.
    pub leader_priority: u16,
    /// Whether writes are refused because too many voters have full disks.
    pub is_quorum_full: bool,
    /// Whether this member has recently been unable to read the snapshot that a peer needs.
    pub is_snapshot_unreadable: bool,
    /// The state hash after each recently applied batch, oldest first. Members must agree at every
    /// index that they both list.
    pub recent_hashes: Vec<(Index, u128)>,
    /// The latest purge that this member has applied.
    pub purge: Option<PurgeStatus>,
}

/// A member's progress with a purge, which erases history from its disk.
#[derive(Clone, Debug)]
pub struct PurgeStatus {
    /// The purge.
    pub purge: Purge,
    /// The stage that the purge has reached.
    pub stage: PurgeStage,
    /// Why the last attempt to rewrite the tables failed. The member retries by itself.
    pub error: Option<String>,
}

/// Another member, as this one sees it.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// Its `--name`.
    pub name: String,
    /// Whether an authenticated connection is open.
    pub is_connected: bool,
    /// The connection's smoothed round-trip time.
    pub round_trip: Option<Duration>,
    /// Why it is not connected, once an attempt has failed.
    pub error: Option<PeerError>,
    /// Why a new connection to it fails, although the existing one works.
    pub redial_error: Option<PeerError>,
    /// The highest cluster format in its last handshake.
    pub format_max: Option<ClusterFormat>,
    /// Log entries that it has not acknowledged. Known only on the leader, once it has responded.
    pub lag: Option<u64>,
    /// Its replication state. Known only on the leader.
    pub progress: Option<MemberProgress>,
}

/// Disk usage of a data directory.
#[derive(Clone, Debug)]
pub struct DiskStatus {
    /// Whether this member has run out of space.
    pub is_full: bool,
    /// Size of the WAL segments.
    pub wal_bytes: u64,
    /// Size of the tables.
    pub table_bytes: u64,
    /// Size of the retained history.
    pub history_bytes: u64,
    /// Free space on the file system, if it reported any in time.
    pub available_bytes: Option<u64>,
    /// Size of the file system, likewise.
    pub total_bytes: Option<u64>,
    /// The free space and the size of the WAL's file system, if that is another one.
    pub wal_space: Option<(u64, u64)>,
    /// The age of the oldest unfinished disk operation in this process, or zero if there is none.
    pub oldest_operation: Duration,
}

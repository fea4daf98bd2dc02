//! A member's own view of the cluster, as `/admin/status` sends it.

mod certificates;
mod clients;
mod obstacle;
pub mod public;
mod purge;
mod trust;

use std::collections::{BTreeMap, BTreeSet};

pub use quorate_config::logging::LoggedError;
use quorate_core::store::v3::MoveRole;
use serde::{Deserialize, Serialize};

use crate::usage::{Report, RuleUse};
pub use certificates::{ClientCertificate, Validity};
pub use clients::{Cause, StuckClient};
pub use obstacle::{Obstacle, ObstacleKind};
pub use purge::PurgeProgress;
pub use trust::{MemberTrust, Trust, short_name};

/// The response of `/admin/status`. Missing fields take defaults, so that versions can differ.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MemberStatus {
    /// The member ID, in hexadecimal.
    pub id: String,
    /// The version of the binary.
    pub version: String,
    /// The ID of the leader, if one is known.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// The last log index applied.
    pub applied: u64,
    /// Whether the leader is repairing this member's corrupt log.
    pub repairing: bool,
    /// Whether its data directory or its log was deleted or replaced while it was running.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub directory_lost: bool,
    /// The active cluster format.
    pub format: u8,
    /// The highest cluster format this member offers.
    pub format_max: u8,
    /// The number of keys and directories.
    pub keys: usize,
    /// The size of the WAL, tables and history.
    pub data_bytes: u64,
    /// Free space on the data directory's file system.
    pub disk_free_bytes: Option<u64>,
    /// The size of that file system.
    pub disk_total_bytes: Option<u64>,
    /// Whether writes are refused for lack of disk space.
    pub disk_full: bool,
    /// Whether authentication is on.
    pub auth_enabled: bool,
    /// The paths that the guest role may read.
    pub guest_read: Vec<String>,
    /// The paths that the guest role may write.
    pub guest_write: Vec<String>,
    /// The number of v3 ranges granted to guests.
    pub guest_ranges: usize,
    /// Whether the member runs with `--enable-v2=false`, and so has no guests.
    pub v2_disabled: bool,
    /// The connections to the other started members.
    pub peers: Vec<PeerLink>,
    /// Recent applied indexes with their state hashes, oldest first.
    pub state_hashes: Vec<(u64, String)>,
    /// The latest purge that this member has applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub purge: Option<PurgeProgress>,
    /// The member's name.
    pub name: String,
    /// The seconds since it began to serve.
    pub uptime_seconds: u64,
    /// The term of the last entry in the log, applied or not.
    pub last_term: u64,
    /// The index of that entry.
    pub last_index: u64,
    /// The IDs of the voters as of that entry.
    pub last_voters: Vec<String>,
    /// Whether the quota has raised the alarm `NOSPACE`.
    pub quota_exceeded: bool,
    /// Whether a continuous backup has run within the last day.
    pub backup_expected: bool,
    /// A timeline of that backup with writes that this cluster lacks.
    pub lost_timeline: Option<String>,
    /// Whether every client URL requires a certificate of the trusted CA. `None` in the public
    /// status.
    pub client_certificates_required: Option<bool>,
    /// Whether it serves keys to other hosts without TLS. False in the public status.
    pub serves_network_without_tls: bool,
    /// The last minute's totals and, if requests were slow, its heaviest client and that client's
    /// heaviest request. `None` until the route adds it, since its detail depends on the reader.
    pub load: Option<Report>,
    /// The free and the total bytes of the file system of `--wal-dir`, if that is another one.
    pub wal_disk_bytes: Option<(u64, u64)>,
    /// The problem and its remedy, if the log is not where `--wal-dir` says.
    pub misplaced_log: Option<(String, String)>,
    /// After a forced recovery: the ID of the replaced cluster, and the v2 index of the last write
    /// that was kept.
    pub forced_from: Option<(String, u64)>,
    /// The quotas and rates of prefixes and users, as in `/admin/limits`.
    pub limits: Vec<RuleUse>,
    /// Whether the member has recently been unable to read the snapshot that a peer needs.
    pub snapshot_unreadable: bool,
    /// The names of the alerts that the continuous backup has reported about itself.
    pub backup_alerts: Vec<String>,
    /// Its `--leader-priority`.
    pub leader_priority: u16,
    /// The elections of the last ten minutes, including transfers of leadership.
    pub recent_elections: usize,
    /// The age of its oldest unfinished disk operation, or zero if there is none.
    pub oldest_disk_operation_seconds: f64,
    /// The errors that it has logged in the last ten minutes.
    pub recent_errors: Vec<LoggedError>,
    /// The method and a fingerprint of its JWT key, or `none`. `None` in the public status.
    pub token_key: Option<String>,
    /// Its `--max-request-bytes` and `--max-txn-ops`.
    pub request_limits: Option<(usize, usize)>,
    /// The Unix time by its clock.
    pub clock_seconds: Option<u64>,
    /// The counters that the health checks read, as `/metrics` had them then, without the zeros.
    pub counters_ten_minutes_ago: String,
    /// Likewise.
    pub counters_one_minute_ago: String,
    /// Whether it has certificate files for its peers. False in the public status.
    pub has_peer_certificates: bool,
    /// The values of the flags that members are expected to share.
    pub settings: BTreeMap<String, String>,
    /// The results of its last rehearsal of a restart.
    pub obstacles: Vec<Obstacle>,
    /// The clients that keep failing in the same way.
    pub stuck_clients: Vec<StuckClient>,
    /// The seconds since each start that followed an unclean stop.
    pub crash_ages: Vec<u64>,
    /// The time since it last heard from a leader, if it has since its start.
    pub leader_silence_seconds: Option<u64>,
    /// Whether a member of the cluster in `forced_from` has just dialed it.
    pub old_cluster_runs: bool,
    /// Its `--listen-peer-urls`, if the membership lists it elsewhere, as after a move.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unlisted_peer_urls: Vec<String>,
    /// The roles in its applied membership. `None` in the public status.
    pub roles: Option<Roles>,
    /// Its loaded CAs and revocation lists. `None` in the public status.
    pub trust: Option<MemberTrust>,
    /// The certificates of its clients that expire soon, or are from an old or a dropped CA.
    pub certificates_to_renew: Vec<ClientCertificate>,
    /// The clients whose requests keep being denied. They are not in `stuck_clients`.
    pub denied_clients: Vec<StuckClient>,
    /// Whether its data or its log is on a tmpfs, and so is lost at a reboot.
    pub on_tmpfs: bool,
    /// The role of the cluster in a move from etcd.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub move_role: Option<MoveRole>,
    /// If history is very short: the most seconds that it covers, and the limit that it is nearest.
    pub short_history: Option<(u64, String)>,
    /// The IDs of all members as of the last entry in its log.
    pub last_members: BTreeSet<String>,
}

/// Which members vote, by their IDs.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Roles {
    /// The voters.
    pub voters: BTreeSet<String>,
    /// The learners that the leader will promote by itself.
    pub future_voters: BTreeSet<String>,
    /// Whether a change of the voters is in progress.
    pub changing: bool,
    /// Why a demotion would be refused.
    pub demotion_obstacle: Option<String>,
}

/// The state of the connection to one peer.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PeerLink {
    /// The peer's member ID.
    pub id: String,
    /// Whether a QUIC connection is established.
    pub connected: bool,
    /// How many log entries the peer lacks. Only the leader knows this, once the peer responds.
    pub lag: Option<u64>,
    /// For how long it has lacked entries. Only the leader knows this and the next three.
    pub lag_seconds: Option<f64>,
    /// Whether it responds, has disk space and has caught up, as a promotion requires.
    pub ready_to_vote: bool,
    /// Whether it needs a snapshot to catch up.
    pub needs_snapshot: bool,
    /// Whether the leader delays writes so that the peer can catch up.
    pub slows_writes: bool,
    /// The category of `error`.
    pub error_kind: Option<String>,
    /// Why there is no connection.
    pub error: Option<String>,
    /// The category of `redial_error`.
    pub redial_error_kind: Option<String>,
    /// Why a new connection would fail, although this one works.
    pub redial_error: Option<String>,
    /// Whether its peer port accepts no TCP connection, although QUIC works.
    pub tcp_blocked: bool,
}

impl MemberStatus {
    /// Whether the common name of a client's certificate counts as its user.
    #[must_use]
    pub fn reads_common_names(&self) -> bool {
        let has = |flag: &str, value: &str| self.settings.get(flag).is_some_and(|it| it == value);
        has("client-cert-auth", "true") || has("ca-file", "set")
    }

    /// The age of a disk operation that takes long enough to make this member fall behind.
    pub(crate) fn disk_wait_seconds(&self) -> Option<f64> {
        Some(self.oldest_disk_operation_seconds).filter(|&it| it >= 1.0)
    }
}

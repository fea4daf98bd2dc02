//! `GET /admin/status`: a member's own view of the cluster, for `quoratectl status` and `doctor`.
//! It needs no quorum, and is restricted to root when authentication is on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, UNIX_EPOCH};

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_core::replica::Impairment;
use quorate_core::store::v3::MoveRole;
use quorate_runtime::{Diagnostics, View};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::admin::purge::PurgeProgress;
use crate::admin::{top, unavailable};
use crate::admission::rules;
use crate::auth::guests::GuestRights;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::sync::lock;
use crate::telemetry::health_inputs::{Obstacle, history_limit};
pub use crate::telemetry::recent::LoggedError;
use crate::telemetry::recent::{self, WINDOW};
use crate::telemetry::stuck_clients::StuckClient;
use crate::telemetry::tls_record::ClientCertificate;
use crate::telemetry::trust::MemberTrust;
use crate::usage::{Report, RuleUse};

/// A slow disk must not delay the status, or the metrics that include it.
const RETENTION_TIMEOUT: Duration = Duration::from_millis(200);

/// The response document. Missing fields take defaults, so that versions can differ.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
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
    /// The highest cluster format this member offers. Format 4 counts only once it is active.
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
    /// The term of the last entry in the log, applied or not. `None` in 0.2.0 and earlier.
    pub last_term: Option<u64>,
    /// The index of that entry.
    pub last_index: Option<u64>,
    /// The IDs of the voters as of that entry.
    pub last_voters: Vec<String>,
    /// Whether the quota has raised the alarm `NOSPACE`.
    pub quota_exceeded: bool,
    /// Whether a continuous backup has run within the last day.
    pub backup_expected: bool,
    /// A timeline of that backup with writes that this cluster lacks.
    pub lost_timeline: Option<String>,
    /// Whether every client URL requires a certificate of the trusted CA. `None` in 0.2.0 and
    /// earlier.
    pub client_certificates_required: Option<bool>,
    /// The last minute's totals and, if requests were slow, its heaviest client and that client's
    /// heaviest request. `None` in 0.2.0 and earlier.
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
    /// The warnings about its doubtful settings.
    pub doubts: Vec<String>,
    /// Those that the continuous backup has reported about its own.
    pub backup_doubts: Vec<String>,
    /// The names of the alerts that the continuous backup has reported about itself.
    pub backup_alerts: Vec<String>,
    /// Its `--leader-priority`. This and the following options are `None` in 0.3.0 and earlier.
    pub leader_priority: Option<u16>,
    /// The elections of the last ten minutes, including transfers of leadership.
    pub recent_elections: Option<usize>,
    /// The age of its oldest unfinished disk operation, or zero if there is none.
    pub oldest_disk_operation_seconds: Option<f64>,
    /// The errors that it has logged in the last ten minutes.
    pub recent_errors: Option<Vec<LoggedError>>,
    /// The method and a fingerprint of its JWT key, or `none`.
    pub token_key: Option<String>,
    /// Its `--max-request-bytes` and `--max-txn-ops`.
    pub request_limits: Option<(usize, usize)>,
    /// The Unix time by its clock.
    pub clock_seconds: Option<u64>,
    /// The counters that the health checks read, as `/metrics` had them then, without the zeros.
    pub counters_ten_minutes_ago: Option<String>,
    /// Likewise.
    pub counters_one_minute_ago: String,
    /// Whether it has certificate files for its peers. This and the following are new in 0.5.0.
    pub(crate) has_peer_certificates: bool,
    /// The values of the flags that members are expected to share.
    pub(crate) settings: BTreeMap<String, String>,
    /// The results of its last rehearsal of a restart.
    pub(crate) obstacles: Vec<Obstacle>,
    pub(crate) stuck_clients: Vec<StuckClient>,
    /// The seconds since each start that followed an unclean stop.
    pub(crate) crash_ages: Vec<u64>,
    /// The time since it last heard from a leader, if it has since its start.
    pub(crate) leader_silence_seconds: Option<u64>,
    /// Whether a member of the cluster in `forced_from` has just dialed it. `None` before 0.5.0.
    pub(crate) old_cluster_runs: Option<bool>,
    /// Its `--listen-peer-urls`, if the membership lists it elsewhere, as after a move.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) unlisted_peer_urls: Vec<String>,
    /// The roles in its applied membership. `None` before 0.5.0.
    pub roles: Option<Roles>,
    /// Its loaded CAs and revocation lists. 0.5.0 reports neither this nor the following.
    pub(crate) trust: Option<MemberTrust>,
    pub(crate) certificates_to_renew: Vec<ClientCertificate>,
    /// Not in `stuck_clients`, where 0.5.0 would take them for refused certificates.
    pub(crate) denied_clients: Vec<StuckClient>,
    pub(crate) on_tmpfs: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) move_role: Option<MoveRole>,
    /// If history is very short: the most seconds that it covers, and the limit that it is nearest.
    pub(crate) short_history: Option<(u64, String)>,
    /// The IDs of all members as of the last entry in its log.
    pub(crate) last_members: BTreeSet<String>,
}

/// Which members vote, by their IDs.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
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
#[non_exhaustive]
pub struct PeerLink {
    /// The peer's member ID.
    pub id: String,
    /// Whether a QUIC connection is established.
    pub connected: bool,
    /// How many log entries the peer lacks. Only the leader knows this.
    pub lag: Option<u64>,
    /// For how long it has lacked entries. Only the leader knows this and the next three.
    pub lag_seconds: Option<f64>,
    /// Whether it responds, has disk space and has caught up, as a promotion requires.
    pub ready_to_vote: bool,
    pub(crate) needs_snapshot: bool,
    /// Whether the leader delays writes so that the peer can catch up.
    pub(crate) slows_writes: bool,
    /// The category of `error`.
    pub error_kind: Option<String>,
    /// Why there is no connection.
    pub error: Option<String>,
    /// The category of `redial_error`.
    pub(crate) redial_error_kind: Option<String>,
    /// Why a new connection would fail, although this one works.
    pub(crate) redial_error: Option<String>,
    /// Whether its peer port accepts no TCP connection, although QUIC works.
    pub(crate) tcp_blocked: bool,
}

impl MemberStatus {
    /// The age of a disk operation that takes long enough to make this member fall behind.
    pub(crate) fn disk_wait_seconds(&self) -> Option<f64> {
        self.oldest_disk_operation_seconds.filter(|&it| it >= 1.0)
    }
}

pub(super) async fn serve(
    member: &Member,
    head: &Parts,
    serves_v2: bool,
) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    member.admit_root(head).await?;
    let view = member.node.view().await.map_err(unavailable)?;
    let diagnostics = member.node.diagnostics().await.map_err(unavailable)?;
    let mut status = describe(member, &view, &diagnostics, serves_v2).await;
    status.load = Some(top::for_doctor(member, true));
    let document = serde_json::to_string(&status).expect("strings and numbers");
    Ok(reply::json(StatusCode::OK, document + "\n"))
}

pub(super) async fn describe(
    member: &Member,
    view: &View,
    diagnostics: &Diagnostics,
    serves_v2: bool,
) -> MemberStatus {
    let (node, inputs) = (&member.node, &member.monitoring.health);
    // The retained log is locked while it is written, so a timeout also means a backup.
    let retention = timeout(RETENTION_TIMEOUT, node.backup_log_remaining()).await;
    let (raft, disk) = (&view.status, &diagnostics.disk);
    let auth = node.auth();
    let limits = rules::report(node, &auth, |_| true).await;
    let guest = if serves_v2 {
        GuestRights::of(&auth)
    } else {
        GuestRights::default()
    };
    let peers = diagnostics.peers.iter().map(|(id, peer)| PeerLink {
        id: id.to_string(),
        connected: peer.is_connected,
        lag: peer.lag,
        lag_seconds: peer.progress.map(|it| it.lag.as_secs_f64()),
        ready_to_vote: peer
            .progress
            .is_some_and(|it| it.is_active && it.is_caught_up && !it.disk_full),
        needs_snapshot: peer.progress.is_some_and(|it| it.needs_snapshot),
        slows_writes: peer.progress.is_some_and(|it| it.slows_writes),
        error_kind: peer
            .error
            .as_ref()
            .map(|error| error.kind.as_str().to_owned()),
        error: peer.error.as_ref().map(|error| error.message.clone()),
        redial_error_kind: peer
            .redial_error
            .as_ref()
            .map(|it| it.kind.as_str().to_owned()),
        redial_error: peer.redial_error.as_ref().map(ToString::to_string),
        tcp_blocked: peer.is_connected && lock(&inputs.tcp_blocked).contains(id),
    });
    let listed = diagnostics.membership.members().get(&raft.id);
    let hashes = diagnostics.recent_hashes.iter();
    let (format, now) = (diagnostics.membership.format(), Instant::now());
    member.process.set_disk_free(disk.available_bytes);
    MemberStatus {
        id: raft.id.to_string(),
        name: member.name.clone(),
        uptime_seconds: member.started.elapsed().unwrap_or_default().as_secs(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        leader: raft.leader.map(|leader| leader.to_string()),
        term: raft.term.0,
        applied: raft.applied.index.0,
        last_term: Some(raft.recovery_rank().term.0),
        last_index: Some(raft.recovery_rank().index.0),
        last_voters: Vec::from_iter(raft.configuration.voters.iter().map(ToString::to_string)),
        repairing: raft.repairing.is_some(),
        directory_lost: node.impairment() == Some(Impairment::DirectoryLost),
        snapshot_unreadable: diagnostics.is_snapshot_unreadable,
        format: format.0,
        format_max: diagnostics.format_max.automatic().max(format).0,
        keys: view.counts.0,
        data_bytes: disk.wal_bytes + disk.table_bytes + disk.history_bytes,
        disk_free_bytes: disk.available_bytes,
        disk_total_bytes: disk.total_bytes,
        disk_full: disk.is_full,
        wal_disk_bytes: disk.wal_space,
        misplaced_log: (node.misplaced_log()).map(|it| (it.problem.clone(), it.remedy.clone())),
        forced_from: inputs.forced_from.clone(),
        quota_exceeded: node.is_quota_exceeded(),
        backup_expected: retention != Ok(Duration::ZERO),
        lost_timeline: lock(&inputs.lost_timeline).clone(),
        doubts: inputs.doubts.clone(),
        backup_doubts: lock(&inputs.backup_doubts).clone(),
        backup_alerts: lock(&inputs.backup_alerts).clone(),
        leader_priority: Some(diagnostics.leader_priority),
        recent_elections: Some(diagnostics.recent_elections),
        oldest_disk_operation_seconds: Some(disk.oldest_operation.as_secs_f64()),
        recent_errors: Some(recent_errors(member, view)),
        token_key: inputs.token_key.clone(),
        request_limits: inputs.request_limits,
        clock_seconds: UNIX_EPOCH.elapsed().ok().map(|it| it.as_secs()),
        counters_ten_minutes_ago: Some(inputs.counters.before(now, WINDOW)),
        counters_one_minute_ago: inputs.counters.before(now, Duration::from_secs(60)),
        client_certificates_required: Some(inputs.requires_certificates),
        has_peer_certificates: inputs.has_peer_certificates,
        settings: inputs.settings.clone(),
        obstacles: lock(&inputs.obstacles).clone(),
        stuck_clients: inputs.stuck_clients(view, now),
        crash_ages: inputs
            .events
            .as_ref()
            .map(|it| it.crash_ages())
            .unwrap_or_default(),
        leader_silence_seconds: diagnostics.leader_silence.map(|it| it.as_secs()),
        old_cluster_runs: Some(diagnostics.is_predecessor_dialing),
        unlisted_peer_urls: listed
            .map_or_else(Vec::new, |it| inputs.unlisted_peer_urls(&it.peer_urls)),
        roles: Some(roles(member, view, diagnostics)),
        trust: Some(inputs.trust()),
        certificates_to_renew: inputs.client_tls.certificates_to_renew(now),
        denied_clients: inputs.denied.report(now),
        on_tmpfs: inputs.is_on_tmpfs,
        move_role: member.node.auth().move_state().map(|it| it.role),
        short_history: inputs
            .history_span
            .if_short(now, view)
            .map(|span| (span.as_secs() + 1, history_limit(view))),
        last_members: last_members(view),
        load: None,
        limits,
        auth_enabled: auth.is_enabled(),
        guest_read: guest.read,
        guest_write: guest.write,
        guest_ranges: guest.ranges,
        v2_disabled: !serves_v2,
        peers: peers.collect(),
        state_hashes: hashes
            .map(|(index, hash)| (index.0, format!("{hash:032x}")))
            .collect(),
        purge: diagnostics.purge.as_ref().map(PurgeProgress::of),
    }
}

fn recent_errors(member: &Member, view: &View) -> Vec<LoggedError> {
    let mut errors = recent::errors();
    if member.node.file_corruption().is_none() && view.status.repairing.is_none() {
        errors.iter_mut().for_each(LoggedError::mark_repaired);
    }
    errors
}

fn last_members(view: &View) -> BTreeSet<String> {
    let last = &view.status.configuration;
    let groups = [&last.voters, &last.outgoing, &last.learners];
    groups
        .into_iter()
        .flatten()
        .map(ToString::to_string)
        .collect()
}

fn roles(member: &Member, view: &View, diagnostics: &Diagnostics) -> Roles {
    let membership = &diagnostics.membership;
    let applied = membership.configuration();
    let future = membership
        .members()
        .iter()
        .filter(|(_, it)| it.auto_promote);
    Roles {
        voters: applied.voters.iter().map(ToString::to_string).collect(),
        future_voters: future.map(|(id, _)| id.to_string()).collect(),
        changing: applied.is_joint() || view.status.configuration != *applied,
        demotion_obstacle: member.monitoring.health.demotion_obstacle(diagnostics),
    }
}

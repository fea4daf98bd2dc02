//! `GET /admin/status`: a member's own view of the cluster, for `quoratectl status` and `doctor`.
//! It needs no quorum, and is restricted to root when authentication is on.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, UNIX_EPOCH};

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_config::logging::{self, WINDOW};
use quorate_core::NodeId;
use quorate_core::replica::Impairment;
use quorate_health::status::PurgeProgress;
pub(crate) use quorate_health::status::{LoggedError, MemberStatus, PeerLink, Roles};
use quorate_runtime::View;
use quorate_runtime::internal::{Diagnostics, PeerStatus};
use tokio::time::timeout;

use crate::admin::{top, unavailable};
use crate::admission::rules;
use crate::auth::guests::GuestRights;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::sync::lock;
use crate::telemetry::health_inputs::history_limit;

/// A slow disk must not delay the status, or the metrics that include it.
const RETENTION_TIMEOUT: Duration = Duration::from_millis(200);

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
    let peers = diagnostics.peers.iter().map(|(id, peer)| {
        let tcp_blocked = peer.is_connected && lock(&inputs.tcp_blocked).contains(id);
        link(*id, peer, tcp_blocked)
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
        last_term: raft.recovery_rank().term.0,
        last_index: raft.recovery_rank().index.0,
        last_voters: Vec::from_iter(raft.configuration.voters.iter().map(ToString::to_string)),
        repairing: raft.repairing.is_some(),
        directory_lost: node.impairment() == Some(Impairment::DirectoryLost),
        snapshot_unreadable: diagnostics.is_snapshot_unreadable,
        format: format.0,
        format_max: diagnostics.format_max.max(format).0,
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
        backup_alerts: lock(&inputs.backup_alerts).clone(),
        leader_priority: diagnostics.leader_priority,
        recent_elections: diagnostics.recent_elections,
        oldest_disk_operation_seconds: disk.oldest_operation.as_secs_f64(),
        recent_errors: recent_errors(member, view),
        token_key: inputs.token_key.clone(),
        request_limits: inputs.request_limits,
        clock_seconds: UNIX_EPOCH.elapsed().ok().map(|it| it.as_secs()),
        counters_ten_minutes_ago: inputs.counters.before(now, WINDOW),
        counters_one_minute_ago: inputs.counters.before(now, Duration::from_secs(60)),
        client_certificates_required: Some(inputs.requires_certificates),
        serves_network_without_tls: inputs.serves_network_without_tls,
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
        old_cluster_runs: diagnostics.is_predecessor_dialing,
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
        ..MemberStatus::default()
    }
}

fn link(id: NodeId, peer: &PeerStatus, tcp_blocked: bool) -> PeerLink {
    PeerLink {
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
        tcp_blocked,
    }
}

fn recent_errors(member: &Member, view: &View) -> Vec<LoggedError> {
    let mut errors = logging::errors();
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
        demotion_obstacle: member.monitoring.health.demotion_obstacle(),
    }
}

//! `GET /admin/status`: a member's own view of the cluster, for `quoratectl status` and `doctor`.
//! It needs no quorum, and is restricted to root when authentication is on.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, UNIX_EPOCH};

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_config::logging::{self, WINDOW};
use quorate_core::replica::Impairment;
use quorate_health::status::PurgeProgress;
pub use quorate_health::status::{LoggedError, MemberStatus, PeerLink, Roles};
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
        let mut link = link(peer);
        link.id = id.to_string();
        link.tcp_blocked = peer.is_connected && lock(&inputs.tcp_blocked).contains(id);
        link
    });
    let listed = diagnostics.membership.members().get(&raft.id);
    let hashes = diagnostics.recent_hashes.iter();
    let (format, now) = (diagnostics.membership.format(), Instant::now());
    member.process.set_disk_free(disk.available_bytes);
    let mut status = MemberStatus::default();
    status.id = raft.id.to_string();
    status.name = member.name.clone();
    status.uptime_seconds = member.started.elapsed().unwrap_or_default().as_secs();
    status.version = env!("CARGO_PKG_VERSION").to_owned();
    status.leader = raft.leader.map(|leader| leader.to_string());
    status.term = raft.term.0;
    status.applied = raft.applied.index.0;
    status.last_term = Some(raft.recovery_rank().term.0);
    status.last_index = Some(raft.recovery_rank().index.0);
    status.last_voters = Vec::from_iter(raft.configuration.voters.iter().map(ToString::to_string));
    status.repairing = raft.repairing.is_some();
    status.directory_lost = node.impairment() == Some(Impairment::DirectoryLost);
    status.snapshot_unreadable = diagnostics.is_snapshot_unreadable;
    status.format = format.0;
    status.format_max = diagnostics.format_max.automatic().max(format).0;
    status.keys = view.counts.0;
    status.data_bytes = disk.wal_bytes + disk.table_bytes + disk.history_bytes;
    status.disk_free_bytes = disk.available_bytes;
    status.disk_total_bytes = disk.total_bytes;
    status.disk_full = disk.is_full;
    status.wal_disk_bytes = disk.wal_space;
    status.misplaced_log = (node.misplaced_log()).map(|it| (it.problem.clone(), it.remedy.clone()));
    status.forced_from = inputs.forced_from.clone();
    status.quota_exceeded = node.is_quota_exceeded();
    status.backup_expected = retention != Ok(Duration::ZERO);
    status.lost_timeline = lock(&inputs.lost_timeline).clone();
    status.backup_alerts = lock(&inputs.backup_alerts).clone();
    status.leader_priority = Some(diagnostics.leader_priority);
    status.recent_elections = Some(diagnostics.recent_elections);
    status.oldest_disk_operation_seconds = Some(disk.oldest_operation.as_secs_f64());
    status.recent_errors = Some(recent_errors(member, view));
    status.token_key = inputs.token_key.clone();
    status.request_limits = inputs.request_limits;
    status.clock_seconds = UNIX_EPOCH.elapsed().ok().map(|it| it.as_secs());
    status.counters_ten_minutes_ago = Some(inputs.counters.before(now, WINDOW));
    status.counters_one_minute_ago = inputs.counters.before(now, Duration::from_secs(60));
    status.client_certificates_required = Some(inputs.requires_certificates);
    status.has_peer_certificates = inputs.has_peer_certificates;
    status.settings = inputs.settings.clone();
    status.obstacles = lock(&inputs.obstacles).clone();
    status.stuck_clients = inputs.stuck_clients(view, now);
    status.crash_ages = inputs
        .events
        .as_ref()
        .map(|it| it.crash_ages())
        .unwrap_or_default();
    status.leader_silence_seconds = diagnostics.leader_silence.map(|it| it.as_secs());
    status.old_cluster_runs = Some(diagnostics.is_predecessor_dialing);
    status.unlisted_peer_urls =
        listed.map_or_else(Vec::new, |it| inputs.unlisted_peer_urls(&it.peer_urls));
    status.roles = Some(roles(member, view, diagnostics));
    status.trust = Some(inputs.trust());
    status.certificates_to_renew = inputs.client_tls.certificates_to_renew(now);
    status.denied_clients = inputs.denied.report(now);
    status.on_tmpfs = inputs.is_on_tmpfs;
    status.move_role = member.node.auth().move_state().map(|it| it.role);
    status.short_history = inputs
        .history_span
        .if_short(now, view)
        .map(|span| (span.as_secs() + 1, history_limit(view)));
    status.last_members = last_members(view);
    status.limits = limits;
    status.auth_enabled = auth.is_enabled();
    status.guest_read = guest.read;
    status.guest_write = guest.write;
    status.guest_ranges = guest.ranges;
    status.v2_disabled = !serves_v2;
    status.peers = peers.collect();
    status.state_hashes = hashes
        .map(|(index, hash)| (index.0, format!("{hash:032x}")))
        .collect();
    status.purge = diagnostics.purge.as_ref().map(PurgeProgress::of);
    status
}

fn link(peer: &PeerStatus) -> PeerLink {
    let mut link = PeerLink::default();
    link.connected = peer.is_connected;
    link.lag = peer.lag;
    link.lag_seconds = peer.progress.map(|it| it.lag.as_secs_f64());
    link.ready_to_vote = peer
        .progress
        .is_some_and(|it| it.is_active && it.is_caught_up && !it.disk_full);
    link.needs_snapshot = peer.progress.is_some_and(|it| it.needs_snapshot);
    link.slows_writes = peer.progress.is_some_and(|it| it.slows_writes);
    link.error_kind = peer
        .error
        .as_ref()
        .map(|error| error.kind.as_str().to_owned());
    link.error = peer.error.as_ref().map(|error| error.message.clone());
    link.redial_error_kind = peer
        .redial_error
        .as_ref()
        .map(|it| it.kind.as_str().to_owned());
    link.redial_error = peer.redial_error.as_ref().map(ToString::to_string);
    link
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
    let mut roles = Roles::default();
    roles.voters = applied.voters.iter().map(ToString::to_string).collect();
    roles.future_voters = future.map(|(id, _)| id.to_string()).collect();
    roles.changing = applied.is_joint() || view.status.configuration != *applied;
    roles.demotion_obstacle = member.monitoring.health.demotion_obstacle(diagnostics);
    roles
}

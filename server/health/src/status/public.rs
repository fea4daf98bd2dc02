//! The part of a member's status that anyone may see: no more than its metrics show.
//!
//! It is built from a list of allowed fields, so a new field stays private until it is added here.
//! A text that may hold a path, an address or a key name is replaced, and its finding remains.

use super::{LoggedError, MemberStatus, Obstacle, PeerLink, StuckClient};
use crate::usage::{Report, RuleUse};

const HIDDEN: &str = "`quoratectl doctor` shows the text";

/// Removes from `status` what only root may see.
pub fn of(mut status: MemberStatus) -> MemberStatus {
    if status.auth_enabled {
        status.limits.iter_mut().for_each(RuleUse::hide_name);
    }
    let misplaced = ("the log is not in --wal-dir".to_owned(), HIDDEN.to_owned());
    MemberStatus {
        id: status.id,
        version: status.version,
        leader: status.leader,
        term: status.term,
        applied: status.applied,
        repairing: status.repairing,
        directory_lost: status.directory_lost,
        format: status.format,
        format_max: status.format_max,
        keys: status.keys,
        data_bytes: status.data_bytes,
        disk_free_bytes: status.disk_free_bytes,
        disk_total_bytes: status.disk_total_bytes,
        disk_full: status.disk_full,
        auth_enabled: status.auth_enabled,
        state_hashes: status.state_hashes,
        name: status.name,
        uptime_seconds: status.uptime_seconds,
        last_term: status.last_term,
        last_index: status.last_index,
        last_voters: status.last_voters,
        quota_exceeded: status.quota_exceeded,
        backup_expected: status.backup_expected,
        lost_timeline: status.lost_timeline,
        wal_disk_bytes: status.wal_disk_bytes,
        snapshot_unreadable: status.snapshot_unreadable,
        backup_alerts: status.backup_alerts,
        leader_priority: status.leader_priority,
        recent_elections: status.recent_elections,
        oldest_disk_operation_seconds: status.oldest_disk_operation_seconds,
        request_limits: status.request_limits,
        clock_seconds: status.clock_seconds,
        counters_ten_minutes_ago: status.counters_ten_minutes_ago,
        counters_one_minute_ago: status.counters_one_minute_ago,
        crash_ages: status.crash_ages,
        leader_silence_seconds: status.leader_silence_seconds,
        old_cluster_runs: status.old_cluster_runs,
        forced_from: status.forced_from,
        unlisted_peer_urls: Vec::from_iter(
            status
                .unlisted_peer_urls
                .first()
                .map(|_| "another address".to_owned()),
        ),
        limits: status.limits,
        peers: status.peers.into_iter().map(link).collect(),
        misplaced_log: status.misplaced_log.map(|_| misplaced),
        recent_errors: errors(&status.recent_errors),
        obstacles: status.obstacles.iter().map(obstacle).collect(),
        stuck_clients: status.stuck_clients.iter().map(stuck_client).collect(),
        load: status.load.map(|it| Report {
            summary: it.summary,
            ..Report::default()
        }),
        ..MemberStatus::default()
    }
}

fn link(link: PeerLink) -> PeerLink {
    PeerLink {
        id: link.id,
        connected: link.connected,
        lag: link.lag,
        lag_seconds: link.lag_seconds,
        ready_to_vote: link.ready_to_vote,
        needs_snapshot: link.needs_snapshot,
        slows_writes: link.slows_writes,
        error: link.error_kind.clone(),
        error_kind: link.error_kind,
        redial_error: link.redial_error_kind.clone(),
        redial_error_kind: link.redial_error_kind,
        tcp_blocked: link.tcp_blocked,
    }
}

fn errors(errors: &[LoggedError]) -> Vec<LoggedError> {
    let mut latest = errors.iter().min_by_key(|it| it.seconds_ago).cloned();
    if let Some(latest) = &mut latest {
        latest.text = HIDDEN.to_owned();
        latest.count = errors.iter().map(|it| it.count).sum();
    }
    Vec::from_iter(latest)
}

fn obstacle(obstacle: &Obstacle) -> Obstacle {
    obstacle.kind.with(HIDDEN)
}

fn stuck_client(stuck: &StuckClient) -> StuckClient {
    StuckClient {
        cause: stuck.cause,
        client: "a client".to_owned(),
        detail: HIDDEN.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn no_private_text_remains() {
        let text = "/private";
        let status = json!({
            "authEnabled": true, "misplacedLog": [text, text], "tokenKey": text,
            "peers": [{ "error": text, "redialError": text }], "recentErrors": [{ "text": text }],
            "limits": [{ "prefix": text }], "guestRead": [text], "settings": { "cors": text },
            "obstacles": [{ "kind": "start", "detail": text }],
            "stuckClients": [{ "cause": "watch", "client": text, "detail": text }],
            "deniedClients": [{ "cause": "denied", "client": text, "detail": text }],
            "certificatesToRenew": [{ "name": text }], "trust": { "client": { "issuer": text } },
            "load": { "prefixes": [{ "key": text }] },
        });
        let public = of(from_value(status).expect("a status"));
        assert!(public.misplaced_log.is_some());
        assert!(!json!(public).to_string().contains(text), "{public:?}");
    }
}

//! The routes that a continuous backup reads: `/admin/backup/image` for a full copy of the store,
//! and `/admin/log` for the Raft log entries after it. A member retains those entries for a limited
//! time after each request to do so.

use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::Duration;

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_backup::feed::{
    self, APPLIED, CLUSTER_ID, CURRENT_AT, DATED_AT, MARK, Mark, image, now_ms,
};
use quorate_runtime::internal::{BackupKind, Owner};
use serde_json::json;
use tokio::sync::Semaphore;
use tracing::info;

use super::unavailable;
use crate::admission::{Limit, Record};
use crate::backup_stream::{Source, reaches_quorum};
use crate::http::query;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::sync::lock;

const BINARY: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// How much a member keeps of the names of the backup's alerts.
const ALERTS_CHARS_MAX: usize = 4096;

/// Each image in progress holds a thread and a copy of the store's indexes.
static IMAGES: Semaphore = Semaphore::const_new(4);

/// `GET /admin/backup/image`: an exact copy of the store, on which log entries can be replayed.
pub(crate) async fn image(member: &Member, head: &Parts) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    member.admit_root(head).await?;
    let busy = || Failure::busy("too many backups in progress");
    let Ok(permit) = IMAGES.try_acquire() else {
        if let Some(record) = Record::of(head) {
            record.refuse(Limit::Backups);
        }
        return Err(busy());
    };
    member.node.catch_up().await.map_err(unavailable)?;
    let mut store = member.node.copy_store().await.map_err(unavailable)?;
    if store.lost_slice().is_some() {
        return Err(Failure::busy(
            "this member has dropped corrupt history, and can send a full backup again once the \
             cluster accepts writes; retry, or use another member",
        ));
    }
    // Use the leader's clock if it is later, so that the image is never dated before its changes.
    let leader_time_ms = member.node.history_time_ms().await.unwrap_or(0);
    let mark = Mark::of(&store, now_ms().max(leader_time_ms.try_into().unwrap_or(0)));
    // Catching up may have enabled authentication or revoked the role.
    member.admit_root(head).await?;

    let (sender, chunks) = sync_channel(1);
    let source = Source::new(chunks.into_iter());
    let snapshot = Some(store.snapshot());
    // The encoder borrows the copy of the store, so a thread of its own holds both. It ends when
    // the response is dropped.
    let encode = move || {
        let _permit = permit;
        let _ = image::encode(&mut store).try_for_each(|chunk| sender.send(chunk));
    };
    let spawned = thread::Builder::new().name("quorate-image".into());
    spawned.spawn(encode).map_err(|_| busy())?;
    let reply = (member.intake.streamer).respond(
        &member.node,
        (Owner::Root, Record::of(head)),
        source,
        snapshot,
    );
    let mut reply = reply.await.ok_or_else(busy)?;
    info!(revision = mark.revision, "sending a full backup");
    reply.headers_mut().insert(header::CONTENT_TYPE, BINARY);
    Ok(with_headers(member, reply, [(MARK, mark.to_string())]))
}

/// `/admin/log`:
/// - `PUT` turns the retention of log entries on, and `GET` reports how long it stays on.
/// - `GET` with `after=POSITION` returns the entries that follow.
/// - `PUT` with `restorable-age=SECONDS` only records the age of the backup's latest state.
/// - `PUT` with `lost-timeline=NAME` only records that the backup has writes that this cluster
///   lacks. See `HealthInputs::lost_timeline`.
/// - `PUT` with `alerts=LINES` only records the names of the backup's alerts.
pub(crate) async fn log(member: &Member, head: &Parts) -> Result<Reply, Failure> {
    if !matches!(head.method, Method::GET | Method::PUT) {
        return Ok(reply::not_allowed("GET, PUT"));
    }
    member.admit_root(head).await?;
    let parameter = |name| query::parameter(head.uri.query(), name).map(String::from);
    if head.method == Method::PUT
        && let Some(age) = parameter(feed::RESTORABLE_AGE)
    {
        let seconds = (age != "none").then(|| age.parse()).transpose();
        let invalid = |_| Failure::bad(format!("{age:?} is neither a number of seconds nor none"));
        let age = seconds.map_err(invalid)?.map(Duration::from_secs);
        member.node.set_backup_age(BackupKind::Continuous, age);
    } else if head.method == Method::PUT
        && let Some(name) = parameter("lost-timeline")
    {
        let is_valid = name.len() <= 32 && name.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
        if !is_valid && name != "none" {
            let reason = format!("{name:?} is neither a timeline nor none");
            return Err(Failure::bad(reason));
        }
        *lock(&member.monitoring.health.lost_timeline) = is_valid.then_some(name);
    } else if head.method == Method::PUT
        && let Some(alerts) = parameter("alerts")
    {
        let alerts = String::from_iter(alerts.chars().take(ALERTS_CHARS_MAX));
        let names = alerts
            .lines()
            .filter(|it| it.chars().all(char::is_alphanumeric));
        *lock(&member.monitoring.health.backup_alerts) = names.map(str::to_owned).collect();
    } else if head.method == Method::PUT {
        let retained = member.node.retain_backup_log().await;
        retained.map_err(|error| Failure::busy(format!("cannot retain the log: {error}")))?;
    } else if let Some(after) = parameter("after") {
        return entries(member, head, &after).await;
    }
    let seconds = member.node.backup_log_remaining().await.as_secs();
    let age = member
        .node
        .backup_age(BackupKind::Continuous)
        .map(|it| it.as_secs());
    let document = json!({
        "remainingSeconds": seconds,
        "restorableAgeSeconds": age,
        "lostTimeline": *lock(&member.monitoring.health.lost_timeline),
        "alerts": lock(&member.monitoring.health.backup_alerts).join("\n"),
    });
    Ok(reply::json(StatusCode::OK, format!("{document}\n")))
}

/// Returns the log entries that follow the position `after`. Applied entries are committed, so a
/// member without a quorum serves them too, but cannot confirm that they are the latest.
async fn entries(member: &Member, head: &Parts, after: &str) -> Result<Reply, Failure> {
    let after = feed::parse_position(after)
        .ok_or_else(|| Failure::bad(format!("after={after:?} is not INDEX-TERM-STAMP")))?;
    let (local_time_ms, leader_time_ms) = (now_ms(), member.node.history_time_ms().await);
    let is_current = reaches_quorum(&member.node).await;
    let page = member.node.backup_log(after).await.map_err(unavailable)?;
    member.admit_root(head).await?;
    let reply = match page.frames {
        Some(frames) => reply::full(StatusCode::OK, BINARY, frames),
        None => Failure::new(StatusCode::GONE, "these log entries are not retained").reply(),
    };
    let applied = (APPLIED, feed::position_text(page.applied));
    let current_at = is_current.then(|| (CURRENT_AT, local_time_ms.to_string()));
    let dated_at = leader_time_ms.filter(|_| is_current);
    let dated_at = dated_at.map(|time| (DATED_AT, time.to_string()));
    let headers = current_at.into_iter().chain(dated_at).chain([applied]);
    Ok(with_headers(member, reply, headers))
}

fn with_headers(
    member: &Member,
    mut reply: Reply,
    values: impl IntoIterator<Item = (&'static str, String)>,
) -> Reply {
    let headers = reply.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(CLUSTER_ID, member.cluster_id.clone());
    for (name, value) in values {
        headers.insert(name, value.try_into().expect("digits and dashes"));
    }
    reply
}

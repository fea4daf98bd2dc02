//! `/admin/history` lists changes with their times, and `/admin/revision` finds the revision at a
//! time. docs/admin-api.md describes both.
//!
//! Root may still read the history that a compaction has hidden.

use std::io::Write as _;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use base64::write::EncoderWriter;
use http::header;
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_backup::feed::CLUSTER_ID;
use quorate_core::session::Need;
use quorate_core::store::v3::{
    HistoryEvent, HistoryPage, HistoryPosition, HistoryQuery, KeyRange, KeyValue,
};
use quorate_runtime::V3Error;
use quorate_runtime::internal::{History, UnknownRevision};
use quorate_util::dates::rfc3339;
use serde_json::json;

use super::reserve;
use crate::admission::Record;
use crate::auth::owner;
use crate::http::query;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;

const LIMIT_DEFAULT: usize = 1000;

/// The size of a page before base64: normally, and while the client memory budget is short.
const PAGE_BYTES: usize = 3 << 20;
const SCARCE_PAGE_BYTES: usize = 256 << 10;

enum At {
    Now,
    Time(i64),
}

pub(crate) async fn changes(member: &Member, head: &Parts) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    let (mut query, from) = parse_query(head)?;
    let (authorizer, keys) = (member.authorizer(head), query.keys.clone());
    let permit = authorizer.admit_any(Need::Range(&keys)).await?;
    let is_root = permit.is_unrestricted();
    query.bytes_max = match Record::of(head).is_none_or(|it| it.budget().is_plentiful()) {
        true => PAGE_BYTES,
        false => SCARCE_PAGE_BYTES,
    };
    let _charge = reserve(head, query.bytes_max / 3 * 4).await?;
    let owner = owner::of_permit(&permit, None);
    let read = member.node.read_history(owner, move |history| {
        let view = history.view();
        let oldest = match is_root {
            true => view.oldest,
            // The compacted revision's own events carry the previous values, which are hidden.
            false => view.oldest.max(view.compacted + 1),
        };
        query.from = from.unwrap_or(HistoryPosition::new(oldest, 0));
        if query.from.revision < oldest {
            let is_retained = query.from.revision >= view.oldest;
            return gone(query.from.revision, oldest, is_retained);
        }
        let page = match history.page(&query) {
            Ok(page) => page,
            Err(lost) => return gone(query.from.revision, lost.oldest, false),
        };
        let capacity = 128 + page.bytes / 3 * 4;
        let mut out = Vec::with_capacity(capacity);
        write_page(&mut out, history, &page, oldest, &query);
        out.shrink_to_fit();
        reply::json(StatusCode::OK, out)
    });
    let reply = read.await.map_err(unavailable)?;
    // Catching up may have enabled authentication or revoked a permission.
    let need = if is_root {
        Need::Root
    } else {
        Need::Range(&keys)
    };
    authorizer.admit_any(need).await?;
    let mut reply = uncached(reply);
    let cluster_id = member.cluster_id.clone();
    reply.headers_mut().insert(CLUSTER_ID, cluster_id);
    Ok(reply)
}

pub(crate) async fn revision(member: &Member, head: &Parts) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    let at = parameter(head, "at", "a Unix time in milliseconds, or now", |text| {
        (text == "now")
            .then_some(At::Now)
            .or(number(text).map(At::Time))
    })?;
    let at = at.ok_or_else(|| Failure::bad("missing at=, a Unix time in milliseconds"))?;
    let authorizer = member.authorizer(head);
    let owner = owner::of_permit(&authorizer.admit_any(Need::User).await?, None);
    let At::Time(at) = at else {
        member
            .node
            .catch_up()
            .await
            .map_err(|it| unavailable(it.into()))?;
        // Only the leader reports the time, because a follower's estimate of it may be far behind.
        let is_leader = *member.node.leader_changes().borrow() == Some(member.node.id());
        let time_ms = member.node.history_time_ms().await.filter(|_| is_leader);
        let revision = member.node.v3_header().revision.to_string();
        let document = json!({ "revision": revision, "timeMs": time_ms });
        return Ok(uncached(reply::json(StatusCode::OK, document.to_string())));
    };
    let read = member
        .node
        .read_history(owner, move |it| it.revision_at(at));
    let found = read.await.map_err(unavailable)?;
    authorizer.admit_any(Need::User).await?;
    let (reason, oldest_ms) = match found {
        Ok(revision) => {
            let document = json!({ "revision": revision.to_string() });
            return Ok(uncached(reply::json(StatusCode::OK, document.to_string())));
        }
        Err(UnknownRevision::TooOld { oldest_ms }) => match oldest_ms {
            Some(oldest) => (
                format!("the oldest known time is {}", date(oldest)),
                oldest_ms,
            ),
            None => ("this member knows no times".to_owned(), None),
        },
        Err(UnknownRevision::Undated { after }) => (
            format!("the changes after revision {after} have no recorded time"),
            None,
        ),
        Err(UnknownRevision::Ambiguous { first, second }) => {
            return Ok(ambiguous(at, first, second));
        }
        Err(UnknownRevision::Gone(_)) => {
            ("the history of that time cannot be read".to_owned(), None)
        }
    };
    let message = format!("the revision at {} is unknown: {reason}", date(at));
    let document = json!({ "message": message, "oldestTimeMs": oldest_ms });
    Ok(uncached(reply::json(
        StatusCode::GONE,
        document.to_string(),
    )))
}

fn ambiguous(at: i64, first: Option<i64>, second: i64) -> Reply {
    let earlier = first.map(|revision| format!("at revision {revision}"));
    let message = format!(
        "{} is ambiguous, because the leader's clock was set back: it occurred {} and at revision \
         {second}; give a revision instead",
        date(at),
        earlier.as_deref().unwrap_or("before the history begins")
    );
    let revisions = first.into_iter().chain([second]).map(|it| it.to_string());
    let document = json!({ "message": message, "revisions": revisions.collect::<Vec<_>>() });
    uncached(reply::json(StatusCode::CONFLICT, document.to_string()))
}

fn parse_query(head: &Parts) -> Result<(HistoryQuery, Option<HistoryPosition>), Failure> {
    let key = key_parameter(head, "key")?;
    let key = key.ok_or_else(|| Failure::bad("missing key=, the first key in base64"))?;
    let end = key_parameter(head, "range_end")?.unwrap_or_default();
    let from = parameter(head, "from", "a revision, or a page's next", |text| {
        let (revision, offset) = text.split_once('.').unwrap_or((text, "0"));
        Some(HistoryPosition::new(number(revision)?, number(offset)?))
    })?;
    let mut query = HistoryQuery::new(KeyRange::new(&key, &end), HistoryPosition::new(0, 0));
    query.to = parameter(head, "to", "a revision", number)?.unwrap_or(i64::MAX);
    let limit = parameter(head, "limit", "a positive number", |text| {
        number(text).filter(|&limit| limit > 0)
    });
    query.limit = limit?.unwrap_or(LIMIT_DEFAULT);
    let has_values = parameter(head, "values", "true or false", |text| text.parse().ok());
    query.has_values = has_values?.unwrap_or(true);
    query.omits_values = !query.has_values;
    let directories = parameter(head, "directories", "true or false", |it| it.parse().ok());
    query.lists_directories = directories?.unwrap_or(false);
    Ok((query, from))
}

pub(super) fn parameter<T>(
    head: &Parts,
    name: &str,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, Failure> {
    let Some(text) = query::parameter(head.uri.query(), name) else {
        return Ok(None);
    };
    let invalid = || Failure::bad(format!("invalid {name}={text:.100}: expected {expected}"));
    parse(&text).map(Some).ok_or_else(invalid)
}

pub(super) fn key_parameter(head: &Parts, name: &str) -> Result<Option<Vec<u8>>, Failure> {
    // A `+` that the client did not escape arrives as a space.
    let decode = |text: &str| STANDARD.decode(text.replace(' ', "+")).ok();
    parameter(head, name, "URL-encoded base64", decode)
}

pub(super) fn number<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| !text.starts_with('-'))
}

/// `is_retained` means that the member still has the revision `from`, but only for root.
fn gone(from: i64, oldest: i64, is_retained: bool) -> Reply {
    let reason = match is_retained {
        true => "has been compacted, and only the root role may read it",
        false => "is no longer in this member's history",
    };
    let message = format!("revision {from} {reason}; the oldest available one is {oldest}");
    let document = json!({ "message": message, "oldest": oldest.to_string() });
    reply::json(StatusCode::GONE, document.to_string())
}

fn write_page(
    out: &mut Vec<u8>,
    history: &History,
    page: &HistoryPage,
    oldest: i64,
    query: &HistoryQuery,
) {
    let next = json!(page.next.map(|next| match next.offset {
        0 => next.revision.to_string(),
        offset => format!("{}.{offset}", next.revision),
    }));
    let revision = history.view().revision;
    let _ = write!(
        out,
        r#"{{"revision":"{revision}","oldest":"{oldest}","next":{next},"events":["#
    );
    for (position, event) in page.events.iter().enumerate() {
        out.extend((position > 0).then_some(b','));
        write_event(out, history, event, query.has_values);
    }
    out.push(b']');
    if query.lists_directories {
        out.extend(br#","directories":true"#);
    }
    out.extend(b"}\n");
}

fn write_event(out: &mut Vec<u8>, history: &History, event: &HistoryEvent, has_values: bool) {
    let change = &event.change;
    let _ = write!(
        out,
        r#"{{"type":"{}","revision":"{}","timeMs":{},"kv":"#,
        if change.is_delete { "DELETE" } else { "PUT" },
        event.revision,
        json!(history.time_ms(event.at)),
    );
    write_kv(out, &change.kv, has_values);
    if let Some(previous) = &change.prev_kv {
        out.extend(br#","prev_kv":"#);
        write_kv(out, previous, has_values);
    }
    for (name, deadline) in [
        ("ttl", event.deadline),
        ("prevTtl", event.previous_deadline),
    ] {
        if let Some(deadline) = deadline {
            let seconds = history.remaining(deadline).as_millis().div_ceil(1000);
            let _ = write!(out, r#","{name}":{seconds}"#);
        }
    }
    if event.is_v2_put {
        out.extend(br#","byV2":true"#);
    }
    if event.is_expiry {
        out.extend(br#","expired":true"#);
    }
    out.push(b'}');
}

/// As in the v3 JSON gateway, numbers are strings, and zero and empty fields are left out.
fn write_kv(out: &mut Vec<u8>, kv: &KeyValue, has_value: bool) {
    out.extend(br#"{"key":"#);
    write_base64(out, &kv.key);
    for (name, number) in [
        ("create_revision", kv.create_revision),
        ("mod_revision", kv.mod_revision),
        ("version", kv.version),
        ("lease", kv.lease),
    ] {
        if number != 0 {
            let _ = write!(out, r#","{name}":"{number}""#);
        }
    }
    if has_value && !kv.value.is_empty() {
        out.extend(br#","value":"#);
        write_base64(out, &kv.value);
    }
    out.push(b'}');
}

fn write_base64(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'"');
    // Dropping the encoder writes the padding.
    let _ = EncoderWriter::new(&mut *out, &STANDARD).write_all(bytes);
    out.push(b'"');
}

fn date(unix_ms: i64) -> String {
    rfc3339(Duration::from_millis(unix_ms.try_into().unwrap_or(0)))
}

pub(super) fn uncached(reply: Reply) -> Reply {
    reply::with_header(reply, header::CACHE_CONTROL, "no-store")
}

fn unavailable(error: V3Error) -> Failure {
    match error {
        V3Error::Request(error) => Failure::busy(format!("cannot read the history: {error}")),
        V3Error::Unreadable(error) => Failure::busy(error.to_string()),
        V3Error::Rejected(_) => Failure::new(
            StatusCode::CONFLICT,
            "v3 is not active yet; start all members, or upgrade the leader",
        ),
    }
}

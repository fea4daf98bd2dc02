//! `GET /admin/du`: the keys and bytes by prefix, from a snapshot that another thread walks.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_core::session::{Need, Permit};
use quorate_core::store::v3::{HistoryPosition, HistoryQuery, KeyRange};
use quorate_core::store::{Rule, Value};
use quorate_runtime::History;
use serde_json::json;
use tokio::time::timeout;

use super::history::{number, parameter, uncached};
use super::limits;
use super::reserve;
use crate::admission::Record;
use crate::auth::owner;
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;
use crate::usage::{HistorySpace, Space, SpaceQuery, Tally};

const DEPTH_MAX: usize = 64;
const LIMIT_MAX: usize = 1000;

/// After this long without a quorum, the member's own state is counted.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// To estimate the history, it is divided into this many ranges of revisions. The first page of
/// each range is read, and scaled up to the whole range.
const HISTORY_SAMPLES: i64 = 8;
const SAMPLE_BYTES_MAX: usize = 4 << 20;
/// More changes would often reach into a second slice, and decoding a slice is most of the cost.
const SAMPLE_CHANGES_MAX: usize = 2048;

const WORKING_BYTES: usize = 4 << 20;

pub(crate) async fn serve(app: &App, head: &Parts) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    let query = parse_query(head)?;
    let has_history = parameter(head, "history", "true or false", |it| it.parse().ok())?;
    let (node, authorizer) = (&app.node, app.authorizer(head));
    authorizer.admit_any(Need::User).await?;
    let _charge = reserve(head, WORKING_BYTES).await?;
    let has_quorum = matches!(timeout(CATCH_UP_TIMEOUT, node.catch_up()).await, Ok(Ok(())));
    let snapshot = node.snapshot().await;
    let snapshot = snapshot.map_err(|error| Failure::busy(error.to_string()))?;
    // Catching up may have enabled authentication or revoked a permission.
    let permit = authorizer.admit_any(Need::User).await?;
    let owner = owner::of_permit(&permit, Record::of(head).and_then(Record::client));
    let (reader, wanted) = (permit.clone(), query.clone());
    let count = app.node.offload(owner.clone(), move || {
        let permissions = reader.auth().permissions(reader.user());
        let (range, mut tally) = (KeyRange::of_prefix(&wanted.prefix), Tally::new(wanted));
        let may_read_all = permissions.can_read(&range.key, &range.end);
        for (key, length) in snapshot.value_lengths(&range) {
            if may_read_all || permissions.can_read(key, b"") {
                tally.add_key(key, length);
            }
        }
        tally.finish()
    });
    let overlaps = |it: &Value| it.starts_with(&query.prefix) || query.prefix.starts_with(it);
    let is_wanted = |it: &Rule| it.allowance.has_quota() && it.prefix().is_some_and(overlaps);
    let mut space = Space {
        keys: (count.await).ok_or_else(|| Failure::busy("the member is stopping"))?,
        quota_bytes: node.quota_bytes(),
        limits: limits::visible(app, &permit, is_wanted).await,
        ..Space::default()
    };
    if has_history == Some(true) && !has_quorum {
        space.history_error = Some("cannot read the history without a quorum".to_owned());
    } else if has_history == Some(true) {
        let reader = permit.clone();
        let read = node.read_history_for(owner, move |it| sample_history(it, query, &reader));
        match read.await {
            Ok(history) => space.history = Some(history),
            Err(error) => space.history_error = Some(format!("cannot read the history: {error}")),
        }
        if node.auth_version() != permit.version() {
            return Err(Failure::busy("users or roles changed meanwhile; try again"));
        }
    }
    let document = format!("{}\n", json!(space));
    Ok(uncached(reply::json(StatusCode::OK, document)))
}

fn parse_query(head: &Parts) -> Result<SpaceQuery, Failure> {
    // A `+` that the client did not escape arrives as a space.
    let base64 = |text: &str| STANDARD.decode(text.replace(' ', "+")).ok();
    let up_to = |name, most: usize| {
        let parse = |text: &str| number(text).filter(|&it: &usize| it <= most);
        parameter(head, name, &format!("0 to {most}"), parse)
    };
    Ok(SpaceQuery {
        prefix: parameter(head, "prefix", "URL-encoded base64", base64)?.unwrap_or_default(),
        depth: up_to("depth", DEPTH_MAX)?.unwrap_or(2),
        limit: up_to("limit", LIMIT_MAX)?.unwrap_or(20),
    })
}

fn sample_history(history: &History, query: SpaceQuery, reader: &Permit) -> HistorySpace {
    let (view, permissions) = (history.view(), reader.auth().permissions(reader.user()));
    // As in `/admin/history`, only root sees what a compaction has hidden.
    let hidden = if permissions.is_root() {
        0
    } else {
        view.compacted
    };
    let mut first = view.oldest.max(hidden + 1);
    let stride = (view.revision - first).max(0) / HISTORY_SAMPLES + 1;
    let mut sample = HistoryQuery::new(
        KeyRange::of_prefix(&query.prefix),
        HistoryPosition::new(0, 0),
    );
    (sample.bytes_max, sample.omits_values) = (SAMPLE_BYTES_MAX, true);
    sample.limit = SAMPLE_CHANGES_MAX;
    let (mut sums, mut is_estimate) = (BTreeMap::<Value, (u64, u64, usize)>::new(), false);
    while first <= view.revision {
        let last = (first + stride - 1).min(view.revision);
        (sample.from, sample.to) = (HistoryPosition::new(first, 0), last);
        // Retention may have removed this part meanwhile.
        let page = history.page(&sample);
        is_estimate |= page.is_err();
        let page = page.unwrap_or_default();
        is_estimate |= page.next.is_some();
        let revisions = (last + 1 - first).unsigned_abs();
        let read = (page.next).map_or(revisions, |next| next.revision.abs_diff(first).max(1));
        let scaled = |amount: usize| (amount as u64).saturating_mul(revisions) / read;
        let mut sampled = BTreeMap::<Value, (usize, usize)>::new();
        for event in page.events {
            let change = event.change;
            if permissions.can_read(&change.kv.key, b"") {
                let bytes = change.kv.key.len() + event.value_bytes;
                let sum = sampled.entry(change.kv.key).or_default();
                *sum = (sum.0 + 1, sum.1 + bytes);
            }
        }
        for (key, (count, bytes)) in sampled {
            let sum = sums.entry(key).or_default();
            *sum = (sum.0 + scaled(count), sum.1 + scaled(bytes), sum.2 + count);
        }
        first = last + 1;
    }
    let mut tally = Tally::new(query);
    for (key, (count, bytes, seen)) in sums {
        tally.add_to_prefixes(&key, count, bytes);
        // A key that was sampled once may have changed only once. Its scaled count is a fair
        // estimate for its prefixes, but must not rank it among the largest keys.
        if seen > 1 || !is_estimate {
            tally.rank(&key, count, bytes);
        }
    }
    HistorySpace {
        changes: tally.finish(),
        is_estimate,
    }
}

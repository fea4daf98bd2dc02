//! `GET /admin/du`: the keys and bytes by prefix, in a snapshot and in the history.

use std::time::Duration;

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_core::session::{Need, Permit};
use quorate_core::store::v3::KeyRange;
use quorate_core::store::{Rule, Value};
use quorate_runtime::{Node, Owner, V3Error};
use serde_json::json;
use tokio::time::timeout;

use super::history::{key_parameter, number, parameter, uncached};
use super::{limits, reserve, unavailable};
use crate::admission::Record;
use crate::auth::owner;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::usage::{HistorySpace, Space, SpaceQuery, Tally};

const DEPTH_MAX: usize = 64;
const LIMIT_MAX: usize = 1000;

/// After this long without a quorum, the member's own state is counted.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

const WORKING_BYTES: usize = 4 << 20;

pub(crate) async fn serve(member: &Member, head: &Parts) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    let query = parse_query(head)?;
    let has_history = parameter(head, "history", "true or false", |it| it.parse().ok())?;
    let (node, authorizer) = (&member.node, member.authorizer(head));
    authorizer.admit_any(Need::User).await?;
    let _charge = reserve(head, WORKING_BYTES).await?;
    let has_quorum = matches!(timeout(CATCH_UP_TIMEOUT, node.catch_up()).await, Ok(Ok(())));
    let snapshot = node.snapshot().await.map_err(unavailable)?;
    // Catching up may have enabled authentication or revoked a permission.
    let permit = authorizer.admit_any(Need::User).await?;
    let owner = owner::of_permit(&permit, Record::of(head).and_then(|it| it.client()));
    let (reader, wanted) = (permit.clone(), query.clone());
    let count = member.node.offload(owner.clone(), move || {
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
        limits: limits::visible(member, &permit, is_wanted).await,
        ..Space::default()
    };
    if has_history == Some(true) && !has_quorum {
        space.history_error = Some("cannot read the history without a quorum".to_owned());
    } else if has_history == Some(true) {
        match count_history(node, owner, query, &permit).await {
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
    let up_to = |name, most: usize| {
        let parse = |text: &str| number(text).filter(|&it: &usize| it <= most);
        parameter(head, name, &format!("0 to {most}"), parse)
    };
    Ok(SpaceQuery {
        prefix: key_parameter(head, "prefix")?.unwrap_or_default(),
        depth: up_to("depth", DEPTH_MAX)?.unwrap_or(2),
        limit: up_to("limit", LIMIT_MAX)?.unwrap_or(20),
    })
}

/// Counts in passes, so that other reads of the history get their turns, and a client that has gone
/// away causes no more work.
async fn count_history(
    node: &Node,
    owner: Owner,
    query: SpaceQuery,
    permit: &Permit,
) -> Result<HistorySpace, V3Error> {
    let is_root = permit.auth().permissions(permit.user()).is_root();
    let start = node.read_history_for(owner.clone(), move |history| {
        // As in `/admin/history`, only root sees what a compaction has hidden.
        let after = if is_root {
            -1
        } else {
            history.view().compacted
        };
        (history.key_scan(after, &query.prefix), Tally::new(query))
    });
    let (mut scan, mut tally) = start.await?;
    while !scan.is_finished() {
        let reader = permit.clone();
        let pass = node.read_history_for(owner.clone(), move |history| {
            let permissions = reader.auth().permissions(reader.user());
            history.advance(&mut scan, &mut |key, changes, bytes| {
                if permissions.can_read(key, b"") {
                    tally.add(key, changes, bytes);
                }
            });
            (scan, tally)
        });
        (scan, tally) = pass.await?;
    }
    Ok(HistorySpace {
        changes: tally.finish(),
        is_estimate: scan.has_gap(),
    })
}

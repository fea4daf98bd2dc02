//! `GET /admin/du`: the keys and bytes by prefix, in a snapshot and in the history.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use quorate_core::session::{Need, Permit};
use quorate_core::store::v3::KeyRange;
use quorate_core::store::{Rule, Snapshot, Value};
use quorate_runtime::internal::Owner;
use quorate_runtime::{Node, V3Error};
use quorate_util::task::spawn;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::history::{key_parameter, number, parameter, uncached};
use super::{limits, reserve, unavailable};
use crate::admission::Record;
use crate::auth::owner;
use crate::http::reply::{self, Failure, Reply};
use crate::http::streaming;
use crate::member::Member;
use crate::usage::{Breakdown, HistorySpace, Space, SpaceQuery, Tally};

const DEPTH_MAX: usize = 64;
const LIMIT_MAX: usize = 1000;

/// After this long without a quorum, the member's own state is counted.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

const WORKING_BYTES: usize = 4 << 20;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Passes follow each other for this long, since each turn costs a round trip to the quorum.
const TURN: Duration = Duration::from_millis(100);

/// An authorized request.
#[derive(Clone)]
struct Count {
    node: Node,
    owner: Owner,
    permit: Permit,
    query: SpaceQuery,
    /// The keys that it has visited, in the snapshot and in the history.
    visited: Arc<AtomicU64>,
}

pub(crate) async fn serve(member: &Member, head: &Parts) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    let query = parse_query(head)?;
    let switch = |name| parameter(head, name, "true or false", |it| it.parse().ok());
    let (has_history, has_progress) = (switch("history")?, switch("progress")?);
    let (node, authorizer) = (&member.node, member.authorizer(head));
    authorizer.admit_any(Need::User).await?;
    let charge = reserve(head, WORKING_BYTES).await?;
    let has_quorum = matches!(timeout(CATCH_UP_TIMEOUT, node.catch_up()).await, Ok(Ok(())));
    let snapshot = node.snapshot().await.map_err(unavailable)?;
    // Catching up may have enabled authentication or revoked a permission.
    let permit = authorizer.admit_any(Need::User).await?;
    let owner = owner::of_permit(&permit, Record::of(head).and_then(|it| it.client()));
    let overlaps = |it: &Value| it.starts_with(&query.prefix) || query.prefix.starts_with(it);
    let is_wanted = |it: &Rule| it.allowance.has_quota() && it.prefix().is_some_and(overlaps);
    let mut space = Space {
        quota_bytes: node.quota_bytes(),
        limits: limits::visible(member, &permit, is_wanted).await,
        ..Space::default()
    };
    let is_root = permit.auth().permissions(permit.user()).is_root();
    let count = Count {
        node: node.clone(),
        owner,
        permit,
        query,
        visited: Arc::default(),
    };
    let visited = Arc::clone(&count.visited);
    let document = async move {
        let _charge = charge;
        let keys = count.keys(snapshot).await;
        space.keys = keys.ok_or_else(|| Failure::busy("the member is stopping"))?;
        if has_history == Some(true) && !has_quorum {
            space.history_error = Some("cannot read the history without a quorum".to_owned());
        } else if has_history == Some(true) {
            match count.history(is_root).await {
                Ok(history) => space.history = Some(history),
                Err(error) => {
                    space.history_error = Some(format!("cannot read the history: {error}"))
                }
            }
            if count.node.auth_version() != count.permit.version() {
                return Err(Failure::busy("users or roles changed meanwhile; try again"));
            }
        }
        Ok(format!("{}\n", json!(space)))
    };
    Ok(uncached(match has_progress {
        Some(true) => with_progress(document, visited, is_root),
        Some(false) | None => reply::json(StatusCode::OK, document.await?),
    }))
}

/// Sends a line each second in which `visited` has grown, and then the document or an error. Only
/// root learns the number, which includes keys that others may not read.
fn with_progress(
    document: impl Future<Output = Result<String, Failure>> + Send + 'static,
    visited: Arc<AtomicU64>,
    is_root: bool,
) -> Reply {
    let (sender, mut reply) = streaming::channel();
    let kind = HeaderValue::from_static("application/x-ndjson");
    reply.headers_mut().insert(CONTENT_TYPE, kind);
    spawn(async move {
        let (mut document, mut reported) = (pin!(document), 0);
        let result = loop {
            tokio::select! {
                result = &mut document => break result,
                () = sender.closed() => return,
                () = sleep(PROGRESS_INTERVAL) => {}
            }
            let keys = visited.load(Ordering::Relaxed);
            if std::mem::replace(&mut reported, keys) < keys {
                let line = format!("{}\n", json!({ "visited": if is_root { keys } else { 0 } }));
                // A client that has not read the last report needs no other.
                let _ = sender.try_send(Some(line.into()));
            }
        };
        let line =
            result.unwrap_or_else(|it| format!("{}\n", json!({ "error": it.into_parts().1 })));
        for chunk in [Some(line.into()), None] {
            let _ = sender.send(chunk).await;
        }
    });
    reply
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

impl Count {
    async fn keys(&self, snapshot: Snapshot) -> Option<Breakdown> {
        let Self {
            permit,
            query,
            visited,
            ..
        } = self.clone();
        let count = move || {
            let permissions = permit.auth().permissions(permit.user());
            let (range, mut tally) = (KeyRange::of_prefix(&query.prefix), Tally::new(query));
            let may_read_all = permissions.can_read(&range.key, &range.end);
            for (key, length) in snapshot.value_lengths(&range) {
                visited.fetch_add(1, Ordering::Relaxed);
                if may_read_all || permissions.can_read(key, b"") {
                    tally.add_key(key, length);
                }
            }
            tally.finish()
        };
        self.node.offload(self.owner.clone(), count).await
    }

    /// Counts in passes, so that other reads of the history get their turns, and a client that has
    /// gone away causes no more work.
    async fn history(&self, is_root: bool) -> Result<HistorySpace, V3Error> {
        let query = self.query.clone();
        let start = self.node.read_history(self.owner.clone(), move |history| {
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
            let Self {
                permit, visited, ..
            } = self.clone();
            let pass = self.node.read_history(self.owner.clone(), move |history| {
                let permissions = permit.auth().permissions(permit.user());
                let (mut keys, began) = (0, Instant::now());
                while !scan.is_finished() && began.elapsed() < TURN {
                    history.advance(&mut scan, &mut |key, changes, bytes| {
                        keys += 1;
                        if permissions.can_read(key, b"") {
                            tally.add(key, changes, bytes);
                        }
                    });
                }
                // A pass that has only rebuilt an index is progress too.
                visited.fetch_add(keys.max(1), Ordering::Relaxed);
                (scan, tally)
            });
            (scan, tally) = pass.await?;
        }
        Ok(HistorySpace {
            changes: tally.finish(),
            is_estimate: scan.has_gap(),
        })
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn progress_is_reported_only_while_there_is_any() {
        for (is_root, count) in [(true, 7), (false, 0)] {
            let document = async {
                sleep(10 * PROGRESS_INTERVAL).await;
                Err(Failure::busy("stopping"))
            };
            let reply = with_progress(document, Arc::new(7.into()), is_root);
            let body = reply.into_body().collect().await.expect("it ends");
            let expected = format!("{{\"visited\":{count}}}\n{{\"error\":\"stopping\"}}\n");
            assert_eq!(body.to_bytes(), expected);
        }
    }
}

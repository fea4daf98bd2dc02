//! The requests of `backup run` to the members, and the choice between them.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, Method, StatusCode};
use quorate::backup::archive::Mark;
use quorate::backup::archive::protocol::{self, APPLIED, CLUSTER_ID, CURRENT_AT, DATED_AT, MARK};
use quorate_runtime::{LogBatch, LogPosition};
use serde_json::Value;
use tracing::debug;

use crate::client::{Client, Request, Response};
use crate::error::{Error, Result};
use crate::snapshot::download::Download;

/// A member is asked again once its retention has less than this left, which is after an hour.
const RENEW_BELOW: Duration = Duration::from_secs(23 * 3600);

/// How long a member may take to copy its store.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The changes that follow a state.
pub(super) struct Page {
    /// Encoded batches; empty if nothing has changed.
    pub(super) frames: Bytes,
    /// The state after them, and until when it was current by the clock that dates the entries.
    pub(super) mark: Mark,
    /// Whether the member has further entries.
    pub(super) has_more: bool,
    /// If set, no write that was acknowledged before this time is missing.
    pub(super) current_at: Option<u64>,
}

/// The members' response to a request for the entries after a state.
pub(super) enum Next {
    Page(Page),
    /// No member that responded has them any more. The error is that of another member.
    Missing(Option<Error>),
    /// The cluster's log does not contain that state.
    Diverged,
    /// The endpoints now belong to another cluster.
    OtherCluster,
}

pub(super) struct Image {
    pub(super) cluster_id: u64,
    pub(super) mark: Mark,
    pub(super) download: Download,
}

pub(super) struct Members {
    client: Client,
    /// The member that served last comes first.
    urls: Mutex<Vec<String>>,
}

impl Members {
    pub(super) fn new(client: Client) -> Self {
        let urls = Mutex::new(client.seeds().to_vec());
        Self { client, urls }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.urls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn urls(&self) -> Vec<String> {
        self.lock().clone()
    }

    fn prefer(&self, url: &str) {
        self.lock().sort_by_key(|other| other != url);
    }

    /// Learns the current members, and makes sure that each one retains its log.
    pub(super) async fn refresh(&self) {
        if !self.client.options().no_sync
            && self.client.sync().await.is_ok()
            && let Ok(members) = self.client.members().await
        {
            let mut current = self.client.seeds().to_vec();
            let advertised = members.into_iter().flat_map(|member| member.client_urls);
            current.extend(advertised.filter(|url| !self.client.is_downgrade(url)));
            let mut urls = self.lock();
            urls.retain(|url| current.contains(url));
            for url in current {
                if !urls.contains(&url) {
                    urls.push(url);
                }
            }
        }
        let urls = self.urls();
        let results = join_all(urls.iter().map(|url| self.retain(url))).await;
        for (url, result) in urls.iter().zip(results) {
            if let Err(error) = result {
                debug!(url, %error, "cannot ask a member to retain its log");
            }
        }
    }

    async fn retain(&self, url: &str) -> Result<()> {
        let status = self.client.send_to(url, Request::get("/admin/log")).await?;
        if status.json::<Value>()?["remainingSeconds"].as_u64() < Some(RENEW_BELOW.as_secs()) {
            let request = Request::new(Method::PUT, "/admin/log");
            self.client.send_to(url, request).await?.success()?;
        }
        Ok(())
    }

    /// The ID of the cluster, preferably according to a member with a quorum.
    pub(super) async fn cluster_id(&self) -> Result<u64> {
        let (mut found, mut errors) = (None, Vec::new());
        for url in self.urls() {
            match self.request(&url, LogPosition::new(u64::MAX, 0, 0)).await {
                Ok((id, response)) if response.headers.contains_key(CURRENT_AT) => {
                    self.prefer(&url);
                    return Ok(id);
                }
                Ok((id, _)) => found = Some(id),
                Err(error) => errors.push(format!("{url}: {error}")),
            }
        }
        found.ok_or_else(|| Error::new(errors.join("; ")))
    }

    /// Starts the download of a full backup.
    pub(super) async fn image(&self) -> Result<Image> {
        let mut errors = Vec::new();
        for url in self.urls() {
            let request = Request::get("/admin/backup/image").timeout(IMAGE_TIMEOUT);
            let image = self
                .client
                .open_at(&url, request)
                .await
                .and_then(|response| {
                    Ok(Image {
                        cluster_id: cluster_id(response.headers())?,
                        mark: header(response.headers(), MARK, Mark::parse)?,
                        download: Download::new(response.into_body()),
                    })
                });
            match image {
                Ok(image) => return Ok(image),
                Err(error) => errors.push(format!("{url}: {error}")),
            }
        }
        Err(Error::new(errors.join("; ")))
    }

    /// Asks one member after another for the entries after `stored`. Only a member with a quorum
    /// can show that a new full backup is needed.
    pub(super) async fn next(&self, cluster_id: u64, stored: Mark) -> Result<Next> {
        let (mut is_missing, mut errors) = (false, Vec::new());
        for url in self.urls() {
            let response = self.request(&url, stored.position).await;
            let next = response.and_then(|(id, response)| {
                let has_quorum = response.headers.contains_key(CURRENT_AT);
                let next = match id == cluster_id {
                    true => interpret(response, stored)?,
                    false => Next::OtherCluster,
                };
                let has_news = matches!(&next, Next::Page(page) if !page.frames.is_empty());
                let next = (has_quorum || has_news).then_some(next);
                next.ok_or_else(|| Error::new("the member has no quorum"))
            });
            match next {
                Ok(Next::Missing(_)) => is_missing = true,
                Ok(next) => {
                    self.prefer(&url);
                    return Ok(next);
                }
                Err(error) => errors.push(format!("{url}: {error}")),
            }
        }
        let error = Error::new(errors.join("; "));
        match is_missing {
            true => Ok(Next::Missing((!errors.is_empty()).then_some(error))),
            false => Err(error),
        }
    }

    async fn request(&self, url: &str, after: LogPosition) -> Result<(u64, Response)> {
        let request = Request::get("/admin/log").query("after", protocol::position_text(after));
        let response = self.client.send_to(url, request).await?;
        match response.status {
            StatusCode::OK | StatusCode::GONE => Ok((cluster_id(&response.headers)?, response)),
            StatusCode::NOT_FOUND => Err(Error::new(
                "the server does not support continuous backup; it must be a current quorate",
            )),
            StatusCode::UNAUTHORIZED => Err(Error::new(format!(
                "{}; --username must have the root role",
                response.error()
            ))),
            _ => Err(response.error()),
        }
    }
}

/// Checks that the batches in a response continue `stored`.
fn interpret(response: Response, stored: Mark) -> Result<Next> {
    if response.status == StatusCode::GONE {
        return Ok(Next::Missing(None));
    }
    let applied = header(&response.headers, APPLIED, protocol::parse_position)?;
    let (mut mark, mut frames) = (stored, &response.body[..]);
    while let Some(mut batch) = LogBatch::read(&mut frames)? {
        if !batch.skip_to(mark.position) {
            if mark == stored && batch.after.index == stored.position.index {
                return Ok(Next::Diverged);
            }
            return Err(Error::new("the member's retained log lacks entries"));
        }
        (mark.position, mark.revision) = (batch.last(), batch.revision);
        mark.v2_index = batch.v2_index;
        mark.time_ms = batch.entries.last().map_or(mark.time_ms, |&(time, _)| time);
    }
    if response.body.is_empty() && applied != stored.position {
        return Ok(Next::Diverged);
    }
    let has_more = mark.position.index < applied.index;
    let current_at = header(&response.headers, CURRENT_AT, |it| it.parse().ok());
    // A follower's own clock may be ahead, and would then promise changes that are not stored.
    let dated_at = header(&response.headers, DATED_AT, |it| it.parse().ok()).ok();
    let dated_at = dated_at.or(current_at.as_ref().ok().copied());
    mark.time_ms = mark
        .time_ms
        .max(dated_at.filter(|_| !has_more).unwrap_or(0));
    Ok(Next::Page(Page {
        frames: response.body,
        mark,
        has_more,
        current_at: current_at.ok().filter(|_| !has_more),
    }))
}

fn cluster_id(headers: &HeaderMap) -> Result<u64> {
    header(headers, CLUSTER_ID, |it| u64::from_str_radix(it, 16).ok())
}

fn header<T>(headers: &HeaderMap, name: &str, parse: impl Fn(&str) -> Option<T>) -> Result<T> {
    let value = headers.get(name).and_then(|it| parse(it.to_str().ok()?));
    value.ok_or_else(|| Error::new(format!("the response lacks a valid {name} header")))
}

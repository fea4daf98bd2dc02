//! The HTTP requests of `backup run` and `backup full` to a member.
//!
//! The writer asks each member to retain its log, which expires unless it is renewed. It also
//! reports the backup's *age*: the time since its newest restorable point.

use std::time::Duration;

use http::{Method, StatusCode};
use quorate_backup::archive::protocol::{self, Image, LogResponse, Probe, RESTORABLE_AGE};
use quorate_backup::archive::{self, writer};
use quorate_client::headers::MOVING;
use quorate_storage::log_batch::LogPosition;
use serde_json::Value;
use tracing::debug;

use crate::client::{Client, MemberList, Request};
use crate::error::{Error, Result};
use crate::snapshot::download::Download;

/// A member's log retention is renewed an hour after the last renewal.
const RENEW_BELOW: Duration = Duration::from_secs(23 * 3600);

/// The age is sent again when the member's is off by more than this many seconds.
const AGE_ERROR_MAX: u64 = 30;

const IMAGE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Members(pub(super) Client);

impl writer::Members for Members {
    async fn probe(&self, url: &str) -> std::result::Result<Probe, archive::Error> {
        let mut response = self.0.send_to(url, Request::get("/admin/members")).await?;
        if response.status == StatusCode::NOT_FOUND {
            response = self.0.send_to(url, Request::get("/v2/members")).await?;
        }
        let members = response.json::<MemberList>()?.members;
        let urls = members.into_iter().flat_map(|member| member.client_urls);
        let syncs = !self.0.options().no_sync && !response.headers.contains_key(MOVING);
        let urls = urls.filter(|url| syncs && !self.0.is_downgrade(url));
        Probe::new(&response.headers, urls.collect())
    }

    async fn announce(&self, url: &str, restorable_age: Option<Duration>) {
        if let Err(error) = self
            .update(url, restorable_age.map(|it| it.as_secs()))
            .await
        {
            debug!(url, %error, "cannot ask a member to retain its log");
        }
    }

    async fn fetch(
        &self,
        url: &str,
        after: LogPosition,
    ) -> std::result::Result<LogResponse, archive::Error> {
        let request = Request::get("/admin/log").query("after", protocol::position_text(after));
        let response = self.0.send_to(url, request).await?;
        match response.status {
            StatusCode::OK => LogResponse::new(&response.headers, Some(response.body)),
            StatusCode::GONE => LogResponse::new(&response.headers, None),
            status => Err(explain(status, response.error()).into()),
        }
    }

    async fn open_image(&self, url: &str) -> std::result::Result<Image, archive::Error> {
        let request = Request::get("/admin/backup/image").timeout(IMAGE_TIMEOUT);
        let response = self.0.begin_at(url, request).await?;
        if response.status() != StatusCode::OK {
            let response = self.0.read(response).await?;
            return Err(explain(response.status, response.error()).into());
        }
        let (head, body) = response.into_parts();
        Image::new(&head.headers, Download::new(body))
    }
}

impl Members {
    /// Renews the member's log retention, and sends it the backup's `age` in seconds. Sends only
    /// what has changed, because each `PUT` is synced to disk or audited.
    async fn update(&self, url: &str, age: Option<u64>) -> Result<()> {
        let status = self.0.send_to(url, Request::get("/admin/log")).await?;
        let status: Value = status.json()?;
        let put = || Request::new(Method::PUT, "/admin/log");
        // A missing number is `None`, which is less than any `Some`, so it causes a renewal too.
        if status["remainingSeconds"].as_u64() < Some(RENEW_BELOW.as_secs()) {
            self.0.send_to(url, put()).await?.success()?;
        }
        let known = status["restorableAgeSeconds"].as_u64();
        let is_outdated = match known.zip(age) {
            Some((known, age)) => known.abs_diff(age) > AGE_ERROR_MAX,
            None => known != age,
        };
        if is_outdated {
            let age = age.map_or_else(|| "none".to_owned(), |it| it.to_string());
            let request = put().query(RESTORABLE_AGE, age);
            self.0.send_to(url, request).await?.success()?;
        }
        Ok(())
    }
}

fn explain(status: StatusCode, error: Error) -> Error {
    match status {
        StatusCode::NOT_FOUND => Error::new(
            "the server does not support continuous backup; it must be a current quorate",
        ),
        StatusCode::UNAUTHORIZED => {
            Error::new(format!("{error}; --username must have the root role"))
        }
        _ => error,
    }
}

impl From<Error> for archive::Error {
    fn from(error: Error) -> Self {
        Self::Other(error.to_string())
    }
}

//! Converts times to revisions, using `/admin/revision`.

use std::pin::pin;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::StatusCode;
use serde::Deserialize;

use super::filter::KeyFilter;
use super::neighbors;
use super::pages::{number, send};
use super::point::{Point, format_time, now_ms};
use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::output::errln;

const SKEW_WARNING_MS: i64 = 2000;

/// How far a time may be ahead of the leader's clock before it counts as in the future. The second
/// limit applies to this machine's clock, if the leader's is unknown.
const AHEAD_OF_LEADER_MS: i64 = 1000;
const AHEAD_OF_MACHINE_MS: i64 = 60_000;

pub(crate) struct Resolver<'a> {
    client: &'a Client,
    keys: &'a KeyFilter,
    /// The leader's current time, if it has reported it. That clock dates the changes.
    leader_ms: Option<i64>,
    machine_ms: i64,
}

pub(crate) struct Resolved {
    pub(crate) revision: i64,
    pub(crate) time_ms: Option<i64>,
    /// Whether the leader's clock has not reached that time.
    pub(crate) is_future: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Found {
    #[serde(deserialize_with = "number")]
    revision: i64,
    time_ms: Option<i64>,
}

impl<'a> Resolver<'a> {
    pub(crate) async fn new(
        client: &'a Client,
        keys: &'a KeyFilter,
        points: [Option<Point>; 2],
    ) -> Result<Self> {
        let machine_ms = now_ms();
        let has_time = points.iter().flatten().any(|it| it.time(0).is_some());
        let leader_ms = if has_time {
            leader_time(client).await?
        } else {
            None
        };
        let latest_ms = now_ms().max(machine_ms);
        // The leader read its clock within this interval, so only the distance from it is skew.
        let skew = leader_ms.map_or(0, |it| it.saturating_sub(it.clamp(machine_ms, latest_ms)));
        if skew.saturating_abs() > SKEW_WARNING_MS {
            errln!(
                "Warning: the leader's clock, which dates the changes, is {} s {} this machine's; \
                 take times from `quoratectl history`",
                skew.unsigned_abs().saturating_add(500) / 1000,
                if skew < 0 { "behind" } else { "ahead of" }
            );
        }
        Ok(Self {
            client,
            keys,
            leader_ms,
            machine_ms,
        })
    }

    /// A duration counts back from the leader's clock, if that is known.
    pub(crate) fn time(&self, point: Point) -> Option<i64> {
        point.time(self.leader_ms.unwrap_or(self.machine_ms))
    }

    /// For a time, prints the changes around it. The inner error says why its revision is unknown.
    pub(crate) async fn resolve(&self, flag: &str, point: Point) -> Result<Result<Resolved>> {
        if let Point::Revision(revision) = point {
            return Ok(Ok(Resolved {
                revision,
                time_ms: None,
                is_future: false,
            }));
        }
        let time_ms = self.time(point).unwrap_or_default();
        let request = Request::get("/admin/revision").query("at", time_ms);
        let response = send(self.client, request).await?;
        if response.status == StatusCode::GONE {
            return Ok(Err(response.error()));
        }
        let revision = response.json::<Found>()?.revision;
        let time = format_time(time_ms).unwrap_or_default();
        errln!("{flag} {time} is revision {revision}");
        let has_next = neighbors::print(self.client, self.keys, revision).await?;
        let limit = match self.leader_ms {
            Some(leader_ms) => leader_ms.saturating_add(AHEAD_OF_LEADER_MS),
            None => self.machine_ms.saturating_add(AHEAD_OF_MACHINE_MS),
        };
        Ok(Ok(Resolved {
            revision,
            time_ms: Some(time_ms),
            // A later revision was made after `time_ms`, so that time has passed. It only looks
            // like the future because the leader's clock has been set back since.
            is_future: time_ms > limit && !has_next,
        }))
    }
}

/// Only the leader reports the time, so the other members are asked too if necessary.
async fn leader_time(client: &Client) -> Result<Option<i64>> {
    let request = || Request::get("/admin/revision").query("at", "now");
    let response = send(client, request()).await?;
    if let Some(time_ms) = response.json::<Found>()?.time_ms {
        return Ok(Some(time_ms));
    }
    let urls = client.all_urls().await;
    let ask = |url| async move {
        let found = client.send_to(url, request()).await?.json::<Found>()?;
        Ok::<_, Error>(found.time_ms)
    };
    let responses: FuturesUnordered<_> = urls.iter().map(String::as_str).map(ask).collect();
    let mut times = pin!(responses.filter_map(|it| async { it.ok()? }));
    Ok(times.next().await)
}

pub(crate) fn advice_for_revision(revision: i64) -> String {
    let general = "`quoratectl history` lists revisions, which differ from v2 indexes";
    advice_for_unix_time(revision).unwrap_or_else(|| general.to_owned())
}

pub(crate) fn advice_for_unix_time(revision: i64) -> Option<String> {
    // The Unix times from 2001 to 2286, in seconds or in milliseconds.
    let time = match revision {
        1_000_000_000..10_000_000_000 => format_time(revision * 1000),
        1_000_000_000_000..10_000_000_000_000 => format_time(revision),
        _ => None,
    };
    time.map(|time| format!("if it is a Unix time, write {time}"))
}

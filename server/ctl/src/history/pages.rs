//! Reads the changes to a key range from `/admin/history`, one page at a time.

use std::fmt::Display;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::StatusCode;
use quorate_client::v3::KeyRange;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::client::{Client, Request, Response};
use crate::error::{Error, Result, exit};
use crate::request::decode;

/// Large enough that the server's limit in bytes usually ends a page.
const PAGE_EVENTS: usize = 10_000;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Change {
    #[serde(rename = "type")]
    pub(crate) kind: Kind,
    #[serde(deserialize_with = "number")]
    pub(crate) revision: i64,
    pub(crate) time_ms: Option<i64>,
    pub(crate) kv: KeyValue,
    #[serde(rename = "prev_kv")]
    pub(crate) previous: Option<KeyValue>,
    /// The seconds that now remain of the v2 TTL that the key had after the change, and before it.
    pub(crate) ttl: Option<u64>,
    pub(crate) prev_ttl: Option<u64>,
    #[serde(default)]
    pub(crate) expired: bool,
    #[serde(default)]
    pub(crate) by_v2: bool,
}

impl Change {
    pub(crate) const fn action(&self) -> &'static str {
        match (self.kind, &self.previous) {
            (Kind::Put, None) => "create",
            (Kind::Put, Some(_)) => "update",
            (Kind::Delete, _) if self.expired => "expire",
            (Kind::Delete, _) => "delete",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Kind {
    Put,
    Delete,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct KeyValue {
    #[serde(deserialize_with = "base64")]
    pub(crate) key: Bytes,
    #[serde(deserialize_with = "base64")]
    pub(crate) value: Bytes,
    #[serde(deserialize_with = "number")]
    pub(crate) create_revision: i64,
    #[serde(deserialize_with = "number")]
    pub(crate) mod_revision: i64,
    #[serde(deserialize_with = "number")]
    pub(crate) lease: i64,
}

#[derive(Deserialize)]
struct Page {
    #[serde(deserialize_with = "number")]
    revision: i64,
    /// Where the next page starts, or `None` on the last page.
    #[serde(default)]
    next: Option<String>,
    #[serde(default)]
    events: Vec<Change>,
}

pub(crate) struct Pages<'a> {
    client: &'a Client,
    range: KeyRange,
    /// Where the next page starts. `None` is the oldest revision that the user may read.
    pub(crate) from: Option<String>,
    is_finished: bool,
    /// The last revision to read. The first page lowers it to the current one.
    pub(crate) to: i64,
    pub(crate) has_values: bool,
    /// Whether to list changes to v2 TTLs instead of changes to keys.
    pub(crate) lists_directories: bool,
    pub(crate) current: Option<i64>,
}

pub(crate) enum Next {
    Changes(Vec<Change>),
    /// Revisions are missing, for this reason. Reading may continue after them.
    Gap(Error),
    End,
}

impl<'a> Pages<'a> {
    pub(crate) fn new(client: &'a Client, range: KeyRange, from: Option<i64>) -> Self {
        Self {
            client,
            range,
            from: from.map(|revision| revision.to_string()),
            is_finished: false,
            to: i64::MAX,
            has_values: true,
            lists_directories: false,
            current: None,
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Next> {
        #[derive(Deserialize)]
        struct Gone {
            oldest: String,
        }
        if self.is_finished {
            return Ok(Next::End);
        }
        let request = Request::get("/admin/history")
            .query("key", STANDARD.encode(&self.range.key))
            .query("range_end", STANDARD.encode(&self.range.end))
            .query_if_set("from", self.from.clone().unwrap_or_default())
            .query("to", self.to)
            .query("limit", PAGE_EVENTS)
            .query("directories", self.lists_directories)
            .query("values", self.has_values);
        let response = send(self.client, request).await?;
        if response.status == StatusCode::GONE {
            self.from = Some(decode::<Gone>(&response.body)?.oldest);
            return Ok(Next::Gap(response.error()));
        }
        let page: Page = response.json()?;
        self.to = self.to.min(page.revision);
        self.current = Some(page.revision);
        self.is_finished = page.next.is_none();
        self.from = page.next;
        Ok(Next::Changes(page.events))
    }
}

pub(super) async fn send(client: &Client, request: Request) -> Result<Response> {
    let response = client.send(request).await?;
    let problem = match response.status {
        StatusCode::NOT_FOUND => {
            "the server does not list its history; connect to quorate, or use `undo --from FILE`"
        }
        StatusCode::UNAUTHORIZED => {
            "permission denied: pass --user for a user who may read every key that starts with \
             the prefix. A directory's prefix ends with a slash"
        }
        _ => return Ok(response),
    };
    Err(Error::new(problem).with_exit(exit::REQUEST_FAILED))
}

pub(super) fn number<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(
    deserializer: D,
) -> std::result::Result<T, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map_err(D::Error::custom)
}

fn base64<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Bytes, D::Error> {
    let decoded = STANDARD.decode(String::deserialize(deserializer)?);
    decoded.map(Bytes::from).map_err(D::Error::custom)
}

//! Parses the responses to `/admin/backup/image` and `/admin/log`.

use std::io::Read;

use bytes::Bytes;
use http::HeaderMap;
use quorate_storage::log_batch::LogPosition;

pub use crate::feed::{
    APPLIED, CLUSTER_ID, CURRENT_AT, DATED_AT, MARK, RESTORABLE_AGE, parse_position, position_text,
};

use super::{Error, Mark, other};

/// A member's cluster ID and the client URLs in its member list.
#[derive(Clone, Debug)]
pub struct Probe {
    pub(super) cluster_id: u64,
    pub(super) client_urls: Vec<String>,
}

impl Probe {
    /// Takes the headers of the member list, and the URLs in it that may be used.
    pub fn new(headers: &HeaderMap, client_urls: Vec<String>) -> Result<Self, Error> {
        Ok(Self {
            cluster_id: cluster_id(headers)?,
            client_urls,
        })
    }
}

/// A response to `GET /admin/log?after=POSITION`.
#[derive(Clone, Debug)]
pub struct LogResponse {
    pub(super) cluster_id: u64,
    pub(super) applied: LogPosition,
    pub(super) current_at: Option<u64>,
    pub(super) dated_at: Option<u64>,
    pub(super) frames: Option<Bytes>,
}

impl LogResponse {
    /// `frames` is the body, or `None` if the member no longer has the next entry.
    pub fn new(headers: &HeaderMap, frames: Option<Bytes>) -> Result<Self, Error> {
        Ok(Self {
            cluster_id: cluster_id(headers)?,
            applied: header(headers, APPLIED, parse_position)?,
            current_at: header(headers, CURRENT_AT, |it| it.parse().ok()).ok(),
            dated_at: header(headers, DATED_AT, |it| it.parse().ok()).ok(),
            frames,
        })
    }
}

/// A response to `GET /admin/backup/image` whose body is unread.
pub struct Image {
    pub(super) cluster_id: u64,
    pub(super) mark: Mark,
    pub(super) rows: Box<dyn Read + Send>,
}

impl Image {
    /// `rows` is read on a thread that may block.
    pub fn new(headers: &HeaderMap, rows: impl Read + Send + 'static) -> Result<Self, Error> {
        Ok(Self {
            cluster_id: cluster_id(headers)?,
            mark: header(headers, MARK, Mark::parse)?,
            rows: Box::new(rows),
        })
    }
}

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Image({})", self.mark)
    }
}

fn cluster_id(headers: &HeaderMap) -> Result<u64, Error> {
    header(headers, CLUSTER_ID, |it| u64::from_str_radix(it, 16).ok())
}

fn header<T>(
    headers: &HeaderMap,
    name: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<T, Error> {
    let value = headers.get(name).and_then(|it| parse(it.to_str().ok()?));
    value.ok_or_else(|| other(format!("the response lacks a valid {name} header")))
}

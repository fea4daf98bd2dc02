//! Reads ranges of any size in pages, all at one revision.

use std::collections::VecDeque;

use prost::Message as _;
use quorate_proto as pb;

use super::{CallError, Client, ErrorKind, KeyRange};

/// The size that pages approach. A request can limit only the number of keys, so pages start small.
const PAGE_BYTES: usize = 4 << 20;
const FIRST_PAGE_KEYS: usize = 32;
const PAGE_KEYS_MAX: usize = 2048;

/// The keys of some ranges, in order.
#[derive(Debug)]
pub struct Scan<'a> {
    client: &'a Client,
    ranges: VecDeque<KeyRange>,
    page: std::vec::IntoIter<pb::KeyValue>,
    limit: usize,
    /// The revision to read at. If it is 0, the first page sets it to the current one.
    pub revision: i64,
    /// Whether to leave out the values.
    pub keys_only: bool,
}

impl<'a> Scan<'a> {
    /// Reads nothing before the first [`Self::next`].
    pub fn new(client: &'a Client, ranges: Vec<KeyRange>) -> Self {
        Self {
            client,
            ranges: ranges.into(),
            page: Vec::new().into_iter(),
            limit: FIRST_PAGE_KEYS,
            revision: 0,
            keys_only: false,
        }
    }

    /// The next key, or `None` after the last.
    pub async fn next(&mut self) -> Result<Option<pb::KeyValue>, CallError> {
        loop {
            if let Some(kv) = self.page.next() {
                return Ok(Some(kv));
            }
            let Some(range) = self.ranges.pop_front() else {
                return Ok(None);
            };
            // A subtree is read as its root key `/app`, followed by the prefix `/app/`. A user may
            // have access to only the prefix, so a denied single key is skipped if more ranges
            // follow.
            let is_optional = range.end.is_empty() && !self.ranges.is_empty();
            match self.read(range).await {
                Err(error) if is_optional && error.kind == ErrorKind::PermissionDenied => {}
                result => result?,
            }
        }
    }

    async fn read(&mut self, range: KeyRange) -> Result<(), CallError> {
        let request = pb::RangeRequest {
            limit: self.limit.try_into().unwrap_or(i64::MAX),
            revision: self.revision,
            keys_only: self.keys_only,
            ..range.clone().request()
        };
        let page = self.client.call_idempotent(request).await?;
        if self.revision == 0 {
            self.revision = page.header.unwrap_or_default().revision;
        }
        if let Some(last) = page.kvs.last().filter(|_| page.more) {
            let rest = KeyRange::new(&[&*last.key, b"\0"].concat(), &range.end);
            self.ranges.push_front(rest);
            // Size the next page by this page's bytes per key, but let it grow at most fourfold.
            let fitting = PAGE_BYTES / (page.encoded_len() / page.kvs.len()).max(1);
            self.limit = fitting.clamp(1, PAGE_KEYS_MAX.min(4 * self.limit));
        }
        self.page = page.kvs.into_iter();
        Ok(())
    }
}

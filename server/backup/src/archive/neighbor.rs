//! Describes the changes just before and after a restored state, so that an operator can check that
//! it is the intended one.

use quorate_core::store::v3::{HistoryPosition, HistoryQuery, KeyRange};
use quorate_core::store::{HistoryLost, Store};

/// A revision next to a restored state.
#[derive(Clone, Debug)]
pub struct Neighbor {
    /// The revision.
    pub revision: i64,
    /// Its Unix time in milliseconds.
    pub time_ms: u64,
    /// `create`, `update`, `delete` or `expire`, for its first key.
    pub action: &'static str,
    /// Its first key.
    pub key: Vec<u8>,
    /// How many keys it changed.
    pub keys: usize,
}

impl Neighbor {
    pub(super) fn of(store: &Store, revision: i64, time_ms: u64) -> Option<Self> {
        let mut query = HistoryQuery::new(KeyRange::all(), HistoryPosition::new(revision, 0));
        query.to = revision;
        let page = store.history_view().page(&query, &mut |_| Err(HistoryLost));
        let events = page.ok()?.events;
        let first = events.first()?;
        Some(Self {
            revision,
            time_ms,
            action: match (first.change.is_delete, &first.change.prev_kv) {
                (true, _) if first.is_expiry => "expire",
                (true, _) => "delete",
                (false, Some(_)) => "update",
                (false, None) => "create",
            },
            key: first.change.kv.key.to_vec(),
            keys: events.len(),
        })
    }
}

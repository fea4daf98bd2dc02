//! Combines the keepalives that arrive together on one stream into one request.

use alloc::vec::Vec;

use super::Need;
use crate::protocol::v3::Request;

/// The leases that one request renews.
#[derive(Clone, Debug)]
pub struct Renewal {
    /// Sorted, because every member updates its trees faster in key order.
    ids: Vec<i64>,
}

impl Renewal {
    /// The permission that a renewal needs. It does not depend on the IDs, because the store checks
    /// the keys of each lease.
    pub const NEED: Need<'static> = Need::Call(&Request::KeepAlive(0));

    /// Renews each of these leases once.
    #[must_use]
    pub fn new(mut ids: Vec<i64>) -> Self {
        ids.sort_unstable();
        ids.dedup();
        Self { ids }
    }

    /// Whether there is no lease to renew.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// The request to submit.
    #[must_use]
    pub fn request(&self) -> Request {
        Request::Renew(self.ids.clone())
    }

    /// The result for the lease `id`, among the `results` in the reply to that request.
    #[must_use]
    pub fn result_of<T: Copy>(&self, id: i64, results: &[T]) -> Option<T> {
        results.get(self.ids.binary_search(&id).ok()?).copied()
    }
}

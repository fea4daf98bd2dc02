//! Applies a purge to the model, which also erases the cached responses that could hold old values.
//!
//! The real store removes whole slices, so the model knows only the minimum that must go.

use quorate_core::Index;
use quorate_core::store::Refusal;
use quorate_core::store::v3::{Error, Reply};

use super::mvcc::Purge;
use super::{CommandResult, Model, weight};

impl Model {
    pub(crate) fn can_purge(&self, at: Index) -> bool {
        self.purge_enabled_at.is_some_and(|from| from <= at)
    }

    pub(super) fn purge(&mut self, revision: i64) -> Result<Reply, Error> {
        let at = self.applied();
        if !self.can_purge(at) {
            return Err(Error::NotCapable);
        } else if revision <= 0 {
            return Err(Error::Compacted);
        } else if revision > self.v3.revision {
            return Err(Error::FutureRevision);
        }
        let purged = self.v3.purge(at).revision;
        if revision > purged {
            // v2 history is cleared through the first event of the last purged revision.
            let v3_revision_of = |index| self.v3.revision_at_v2_index(index);
            let is_purged = |&index: &u64| {
                v3_revision_of(index) <= revision && v3_revision_of(index - 1) < revision
            };
            let last = (1..=self.revision()).rfind(is_purged).unwrap_or(0);
            let cleared = self.cleared_through(at).max(last);
            self.cleared.set(self.current_entry(), Some(cleared));
        }
        let purge = Purge {
            index: self.current_entry(),
            revision: purged.max(revision),
        };
        self.v3.purges.set(self.current_entry(), Some(purge));
        self.redact_responses();
        Ok(Reply::Done)
    }

    /// Expires each cached response with an event or an error, since both can hold an old value.
    fn redact_responses(&mut self) {
        let mut cached = std::mem::take(&mut self.response_cache.responses);
        for response in cached
            .iter_mut()
            .filter(|it| it.result != CommandResult::Done)
        {
            let v2_index = self
                .revision_at(response.origin)
                .expect("the entry was applied");
            response.result = CommandResult::Refused(Refusal::Expired, v2_index);
            response.bytes = weight::row_size(
                &response.request,
                (response.last_used, response.last_used_at),
                v2_index,
                &response.result,
                None,
            );
        }
        self.response_cache.responses = cached;
    }
}

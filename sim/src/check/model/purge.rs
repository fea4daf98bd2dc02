//! Applies a purge to the model.
//!
//! The model has no history slices, so it knows only the least that a purge must remove.

use quorate_core::Index;
use quorate_core::store::Refusal;
use quorate_core::store::v3::{Error, Reply};

use super::{Answer, Model, weight};

impl Model {
    /// Whether cluster format 4 is active after the entry `at`.
    pub(crate) fn can_purge(&self, at: Index) -> bool {
        self.purges_from.is_some_and(|from| from <= at)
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
        let (_, purged) = self.v3.purge(at);
        if revision > purged {
            let reached = |index| self.v3.revision_at_v2_index(index);
            let is_gone =
                |&index: &u64| reached(index) <= revision && reached(index - 1) < revision;
            let last = (1..=self.revision()).rfind(is_gone).unwrap_or(0);
            let cleared = self.cleared_through(at).max(last);
            self.cleared.set(self.here(), Some(cleared));
        }
        let purge = (self.here(), purged.max(revision));
        self.v3.purges.set(self.here(), Some(purge));
        self.redact_responses();
        Ok(Reply::Done)
    }

    fn redact_responses(&mut self) {
        let mut kept = std::mem::take(&mut self.requests.kept);
        for it in kept.iter_mut().filter(|it| it.answer != Answer::Done) {
            let revision = self.revision_at(it.origin).expect("it was applied");
            it.answer = Answer::Refused(Refusal::Expired, revision);
            it.weight =
                weight::of_answer(&it.request, (it.at, it.since), revision, &it.answer, None);
        }
        self.requests.kept = kept;
    }
}

//! The users and roles that a restarted member has in its log, but has not applied again.
//!
//! A member restarts from its last checkpoint, and applies the rest of its log only once a leader
//! confirms it. Until then, the applied users and roles may lack a revocation that the member had
//! already enforced, or even the entry that enabled authentication.

use std::sync::Arc;

use quorate_core::LogId;
use quorate_core::raft::Entry;
use quorate_core::store::{Auth, Store};

#[derive(Debug)]
pub(crate) struct RecoveredAuth {
    pub(crate) auth: Arc<Auth>,
    changed: LogId,
}

impl RecoveredAuth {
    /// Returns `None` if `log` does not change the users and roles of `store`.
    pub(crate) fn new(store: &Store, log: &[Entry]) -> Option<Self> {
        let unapplied = || log.iter().filter(|it| it.id.index > store.applied().index);
        let auth = store.auth().after_log(unapplied());
        let changed = unapplied().find(|it| it.id.index == auth.changed())?.id;
        Some(Self { auth, changed })
    }

    /// Whether the last change has been applied, or can no longer be committed.
    pub(crate) fn is_settled(&self, applied: LogId) -> bool {
        applied.index >= self.changed.index || applied.term > self.changed.term
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{Index, Term};

    use super::*;

    #[test]
    fn a_change_is_settled_once_applied_or_overtaken_by_a_later_term() {
        let id = |term, index| LogId {
            term: Term(term),
            index: Index(index),
        };
        let recovered = RecoveredAuth {
            auth: Arc::default(),
            changed: id(3, 10),
        };
        let applied = [id(2, 5), id(3, 9), id(3, 10), id(4, 7)];
        let settled = applied.map(|applied| recovered.is_settled(applied));
        assert_eq!(settled, [false, false, true, true]);
    }
}

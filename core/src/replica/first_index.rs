//! Makes a new cluster's first client write get v2 index 3.
//!
//! etcd spends its first indexes on internal keys, and clients rely on that: they treat index 0 as
//! unset and watch "after index 1". The first leader therefore creates and deletes a hidden node.
//! These are ordinary commands, so every release applies them alike.

use alloc::sync::Arc;

use super::Replica;
use crate::ids::{Index, V2Index};
use crate::raft::Payload;
use crate::store::{Command, Content, Delete, Operation, Path, Put, Scope, When};
use crate::time::Instant;

impl Replica {
    /// Proposes whichever of the two commands is missing. An earlier leader may have replicated
    /// only the first.
    pub(super) fn reserve_first_indexes(&mut self, now: Instant) {
        // The two commands take v2 indexes 1 and 2, so nothing is missing from index 2 on.
        let v2_index = self.store.revision();
        if v2_index > V2Index(1) || !self.policy.reserve_first_indexes || !self.raft.is_leader() {
            return;
        }
        let path = Path::root().child(b"_quorate_bootstrap");
        // A cluster that has already served clients is not new, even if it has no writes yet.
        let mut is_new = v2_index == V2Index::ZERO && self.store.members().is_empty();
        let mut exists = self.store.get(&path, false).is_ok();
        let create = Operation::Put(Put {
            path: path.clone(),
            content: Content::Directory,
            when: When::Missing,
            ttl: None,
        });
        let delete = Operation::Delete(Delete {
            path,
            scope: Scope::Tree,
        });
        // Account for the entries that are in the log but not yet applied.
        let unapplied = self.store.applied().index.0 + 1..=self.raft.last().index.0;
        for entry in unapplied.filter_map(|index| self.raft.entry(Index(index))) {
            if let Payload::Command(command) = &entry.payload {
                let operation = &command.operation;
                is_new &= !matches!(
                    operation,
                    Operation::Put(_)
                        | Operation::Append(_)
                        | Operation::V3(_)
                        | Operation::Publish(_)
                        | Operation::Capacity(_)
                );
                exists = (exists || *operation == create) && *operation != delete;
            }
        }
        let mut propose = |operation| {
            let command = Arc::new(Command {
                client: None,
                admitted: None,
                operation,
            });
            self.raft.propose(now, Payload::Command(command)).is_ok()
        };
        // A refused proposal is retried on the next call.
        if is_new && !exists {
            exists = propose(create);
        }
        if exists {
            propose(delete);
        }
    }
}

//! Removes secrets from the state and the log entries that a continuous backup stores.
//!
//! Both leave out the token secret and the cluster secret, so that a backup cannot be used to
//! forge logins or to join the cluster. Neither secret affects how an entry is applied.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::export::TOKEN_SECRET;
use crate::protocol::{Entry, Payload};
use crate::store::Unreadable;
use crate::store::cluster::ClusterRow;
use crate::store::{AuthEdit, HistoryLost, Operation, Store, SystemTable, Value, reserved, row};

/// A key and its row.
type EncodedRow = (Vec<u8>, Vec<u8>);

impl Store {
    /// Removes the secrets, and encodes every row for [`Store::load`], lazily, which blocks for
    /// cold values. The store must not be mid-entry, and must not rejoin its cluster.
    ///
    /// # Errors
    /// The store has a [lost slice](Self::lost_slice).
    pub fn encode_redacted(
        &mut self,
    ) -> Result<impl Iterator<Item = Result<EncodedRow, Unreadable>> + '_, HistoryLost> {
        self.finish_backlog();
        if self.lost_slice().is_some() {
            return Err(HistoryLost);
        }
        self.replace_cluster(ClusterRow::detached(self.cluster_format()));
        if self.auth.token_secret().is_some() {
            let (blank, at) = (AuthEdit::TokenSecret(Value::default()), self.auth.changed());
            self.auth.change(&mut self.tracker, &[blank], at);
        }
        let source = self.source();
        Ok(self.split().map(|(key, row)| Ok((key, row.join(source)?))))
    }

    /// [`Store::hash`] without the rows that hold secrets. A member has the same value as a store
    /// that applied its [redacted](Entry::redacted) entries.
    #[must_use]
    pub fn redacted_hash(&self) -> u128 {
        let token = self.auth.token_secret().map(|secret| {
            let row = reserved::row(&AuthEdit::TokenSecret(Value::new(secret)));
            (SystemTable::Auth.key(TOKEN_SECRET), row)
        });
        let cluster = self.cluster.row().map(|row| (ClusterRow::key(), row));
        let rows = token.into_iter().chain(cluster);
        rows.fold(self.hash(), |hash, (key, row)| {
            hash.wrapping_sub(row::hash_and_size(&key, &row, &mut Vec::new()).0)
        })
    }
}

impl Entry {
    /// A copy without secrets.
    #[must_use]
    pub fn redacted(&self) -> Self {
        let mut entry = self.clone();
        if let Payload::Membership(membership) = &mut entry.payload {
            Arc::make_mut(membership).forget_secret();
        } else if let Payload::Command(command) = &mut entry.payload
            && matches!(command.operation, Operation::Authorize(_))
            && let Operation::Authorize(edits) = &mut Arc::make_mut(command).operation
        {
            for edit in edits {
                if let AuthEdit::TokenSecret(secret) = edit {
                    *secret = Value::default();
                }
            }
        }
        entry
    }
}

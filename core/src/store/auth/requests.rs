//! The permission checks that follow from a request alone. Those that depend on stored keys run
//! when the request is applied.
//!
//! A user may be allowed to write only one kind of node (`NodeKinds`). Which one is at the path is
//! known only when the write is applied, so such a write is wrapped in `Operation::Guarded`, which
//! the store refuses for the other kind.

use super::{NodeKinds, Permissions};
use crate::store::v3::{Delete, KeyRange, Op, Request};
use crate::store::{Content, GuardedWrite, Operation, Path, Put, Refusal, When};

impl Permissions<'_> {
    /// Whether the user may make a request, whichever branches of a transaction would run.
    #[must_use]
    pub fn allows(self, request: &Request) -> bool {
        match request {
            Request::Kv(op) => self.allows_op(op),
            Request::Grant { .. }
            | Request::Revoke(_)
            | Request::KeepAlive(_)
            | Request::TimeToLive { .. }
            | Request::Leases => true,
            Request::Compact(_)
            | Request::Purge(_)
            | Request::Move(_)
            | Request::Renew(_)
            | Request::HashKv(_)
            | Request::Import { .. } => self.is_root(),
        }
    }

    fn allows_op(self, op: &Op) -> bool {
        let can_read = |keys: &KeyRange| self.can_read(&keys.key, &keys.end);
        match op {
            Op::Range(range) => can_read(&range.keys),
            Op::Put(put) => {
                self.can_write(&put.key, b"") && (!put.prev_kv || self.can_read(&put.key, b""))
            }
            Op::Delete(Delete { keys, prev_kv }) => {
                self.can_write(&keys.key, &keys.end) && (!prev_kv || can_read(keys))
            }
            Op::Txn(txn) => {
                let mut ops = txn.success.iter().chain(&txn.failure);
                txn.compare.iter().all(|compare| can_read(&compare.keys))
                    && ops.all(|op| self.allows_op(op))
            }
        }
    }
}

impl Operation {
    /// Whether the operation gives a TTL to a directory, or would if one were at its path. Its
    /// expiry would delete every key below it, so this needs permission to write them all.
    pub(super) fn may_expire_directory(&self) -> bool {
        match self {
            Self::Put(put) => put.may_expire_directory(),
            Self::Append(append) => append.ttl.is_some() && append.value.is_none(),
            Self::Delete(_)
            | Self::Configure(_)
            | Self::Publish(_)
            | Self::Capacity(_)
            | Self::Authorize(_)
            | Self::V3(_)
            | Self::Guarded { .. } => false,
        }
    }
}

impl Put {
    /// Whether this put sets a TTL, and would accept a directory at its path or create one.
    fn may_expire_directory(&self) -> bool {
        let may_write_directory = match (&self.when, &self.content) {
            (When::Matches(_), _) => false,
            // v2 accepts an update of a directory only with an empty value.
            (When::Exists, Content::Value(value)) => value.is_empty(),
            (When::Exists, _) => true,
            (When::Always | When::Missing, content) => *content == Content::Directory,
        };
        self.ttl.is_some() && may_write_directory
    }
}

impl NodeKinds {
    /// Makes a v2 write fail if another kind of node is at its path when it is applied. `None` if
    /// the write is never allowed.
    #[must_use]
    pub(crate) fn restrict(self, operation: Operation) -> Option<Operation> {
        // If both kinds are allowed, or neither is, no guard is needed.
        if self.key == self.directory {
            return self.key.then_some(operation);
        }
        let write = match operation {
            Operation::Append(_) => return self.directory.then_some(operation),
            Operation::Delete(delete) => GuardedWrite::Delete(delete),
            // An update keeps the node's kind. Any other put must write the allowed kind.
            Operation::Put(put)
                if put.when == When::Exists || self.allows(put.content == Content::Directory) =>
            {
                GuardedWrite::Put(put)
            }
            Operation::Put(_)
            | Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Capacity(_)
            | Operation::Authorize(_)
            | Operation::V3(_)
            | Operation::Guarded { .. } => return None,
        };
        Some(Operation::Guarded {
            directory: self.directory,
            write,
        })
    }

    /// Whether a write to `path` was refused because a forbidden kind of node is there. A guarded
    /// write then fails with `NotAKey` or `NotADirectory`, which stands for a lack of permission.
    #[must_use]
    pub(crate) fn is_denial(self, refusal: &Refusal, path: &Path) -> bool {
        !self.directory && matches!(refusal, Refusal::NotAKey(_))
            || !self.key && matches!(refusal, Refusal::NotADirectory(key) if key == path)
    }
}

//! Stateless analysis of v3 requests: their validity, effects and size.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::{Call, DEPTH_MAX, Error, KEY_BYTES_MAX, KeyRange, Op, Request, TTL_MAX, Target, Txn};
use crate::ids::V3Revision;
use crate::protocol::Value;
use crate::time::Duration;

/// The bytes counted for an operation or comparison besides its keys and values.
const OP_BYTES: usize = 96;

impl Request {
    /// Makes the checks that need no state, in etcd's order.
    ///
    /// # Errors
    /// The first rule that the request breaks.
    pub fn validate(&self, max_txn_ops: usize) -> Result<(), Error> {
        ensure(!self.is_too_deep(), Error::TooManyOps)?;
        if let Self::Grant { ttl, .. } = self {
            ensure(*ttl <= TTL_MAX, Error::TtlTooLarge)?;
        }
        if let Self::Kv(op) = self {
            op.validate(max_txn_ops)?;
        }
        if let Self::Kv(Op::Txn(txn)) = self {
            Writes::of(&txn.success)?;
            Writes::of(&txn.failure)?;
        }
        Ok(())
    }

    /// Whether the request goes through the log.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Self::Kv(op) => op.any(|op| matches!(op, Op::Put(_) | Op::Delete(_))),
            Self::TimeToLive { .. } | Self::Leases | Self::HashKv(_) => false,
            Self::Compact(_)
            | Self::Purge(_)
            | Self::Move(_)
            | Self::Grant { .. }
            | Self::Revoke(_)
            | Self::KeepAlive(_)
            | Self::Renew(_)
            | Self::Import { .. } => true,
        }
    }

    /// Whether the request can add data, so that it is refused on a full disk.
    pub(crate) fn adds_data(&self) -> bool {
        matches!(self, Self::Grant { .. } | Self::Import { .. })
            || matches!(self, Self::Kv(op) if op.any(|op| matches!(op, Op::Put(_))))
    }

    /// Whether a read may be served from this member's state without confirming it with the leader
    /// (ReadIndex). That needs at least one range, and all ranges to be serializable. A transaction
    /// with only comparisons is therefore linearizable.
    #[must_use]
    pub fn is_local(&self) -> bool {
        let Self::Kv(op) = self else {
            return matches!(self, Self::HashKv(_));
        };
        let has_range =
            |local| op.any(|op| matches!(op, Op::Range(it) if it.serializable == local));
        has_range(true) && !has_range(false)
    }

    pub(crate) fn conditional_leases(&self) -> BTreeSet<i64> {
        let mut leases = BTreeSet::new();
        if let Self::Kv(txn @ Op::Txn(_)) = self {
            txn.visit(&mut |op| {
                if let Op::Put(put) = op {
                    leases.extend(Some(put.lease).filter(|&lease| lease != 0));
                }
            });
        }
        leases
    }

    /// Whether its transactions are nested so deeply that peers could not decode it.
    pub(crate) fn is_too_deep(&self) -> bool {
        matches!(self, Self::Kv(op) if op.is_deeper_than(DEPTH_MAX))
    }

    /// The lowest revision that the request reads explicitly in any branch. `None` if it reads only
    /// the current state.
    pub(crate) fn oldest_read(&self) -> Option<i64> {
        self.oldest_read_from(1)
    }

    /// Like [`oldest_read`](Self::oldest_read), but ignores the revisions below `floor`.
    pub(crate) fn oldest_read_from(&self, floor: V3Revision) -> Option<i64> {
        let mut oldest = None;
        let mut note = |revision| {
            if revision >= floor.max(1) && oldest.is_none_or(|oldest| revision < oldest) {
                oldest = Some(revision);
            }
        };
        if let Self::HashKv(revision) = self {
            note(*revision);
        } else if let Self::Kv(op) = self {
            op.visit(&mut |op| {
                if let Op::Range(range) = op {
                    note(range.revision);
                }
            });
        }
        oldest
    }

    /// A lower bound on the lease TTLs that the request starts or restarts, if there are any. A
    /// keepalive does not carry its lease's TTL, so its bound is zero.
    pub(crate) const fn granted(&self) -> Option<Duration> {
        if let Self::Grant {
            ttl: ttl @ 0..=TTL_MAX,
            ..
        } = self
        {
            Some(Duration::from_secs(ttl.unsigned_abs()))
        } else if matches!(self, Self::KeepAlive(_) | Self::Renew(_)) {
            Some(Duration::ZERO)
        } else {
            None
        }
    }
}

impl Call {
    /// Its approximate size in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.user.as_ref().map_or(0, |user| user.len()) + self.request.weight()
    }
}

impl Request {
    pub(crate) fn weight(&self) -> usize {
        let mut bytes = 0;
        match self {
            Self::Kv(op) => op.visit(&mut |op| bytes += OP_BYTES + op.own_bytes()),
            // A lease ID is encoded as a varint of at most 10 bytes.
            Self::Renew(ids) => bytes += 10 * ids.len(),
            Self::Import { kvs, .. } => {
                bytes += kvs
                    .iter()
                    .map(|kv| OP_BYTES + kv.key.len() + kv.value.len())
                    .sum::<usize>();
            }
            Self::Compact(_)
            | Self::Purge(_)
            | Self::Move(_)
            | Self::Grant { .. }
            | Self::Revoke(_)
            | Self::KeepAlive(_)
            | Self::TimeToLive { .. }
            | Self::Leases
            | Self::HashKv(_) => {}
        }
        bytes
    }
}

impl Txn {
    fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }

    /// Holds the recursion of [`Op::visit`], so that the visit of a single operation is inlined.
    #[inline(never)]
    fn visit(&self, visitor: &mut impl FnMut(&Op)) {
        self.success.iter().for_each(|op| op.visit(visitor));
        self.failure.iter().for_each(|op| op.visit(visitor));
    }
}

impl Op {
    #[inline]
    pub(crate) fn visit(&self, visitor: &mut impl FnMut(&Self)) {
        visitor(self);
        if let Self::Txn(txn) = self {
            txn.visit(visitor);
        }
    }

    fn any(&self, predicate: impl Fn(&Self) -> bool) -> bool {
        let mut found = false;
        self.visit(&mut |op| found |= predicate(op));
        found
    }

    fn is_deeper_than(&self, levels: usize) -> bool {
        let Self::Txn(txn) = self else { return false };
        levels == 0 || txn.ops().any(|op| op.is_deeper_than(levels - 1))
    }

    /// The size of its keys, values and comparisons, without the operations in its branches.
    #[inline]
    fn own_bytes(&self) -> usize {
        let bytes = |keys: &KeyRange| keys.key.len() + keys.end.len();
        match self {
            Self::Range(range) => bytes(&range.keys),
            Self::Put(put) => put.key.len() + put.value.len(),
            Self::Delete(delete) => bytes(&delete.keys),
            Self::Txn(txn) => txn.compare.iter().fold(0, |sum, compare| {
                let operand = if let Target::Value(value) = &compare.target {
                    value.len()
                } else {
                    0
                };
                sum + OP_BYTES + bytes(&compare.keys) + operand
            }),
        }
    }

    fn validate(&self, max_ops: usize) -> Result<(), Error> {
        let has_key = |keys: &KeyRange| ensure(!keys.key.is_empty(), Error::EmptyKey);
        match self {
            Self::Range(range) => has_key(&range.keys),
            Self::Delete(delete) => has_key(&delete.keys),
            Self::Put(put) => {
                check_key(&put.key)?;
                ensure(
                    !put.ignore_value || put.value.is_empty(),
                    Error::ValueProvided,
                )?;
                ensure(!put.ignore_lease || put.lease == 0, Error::LeaseProvided)
            }
            Self::Txn(txn) => {
                let width = txn
                    .compare
                    .len()
                    .max(txn.success.len())
                    .max(txn.failure.len());
                // As in etcd, a nested transaction gets only the part of the limit that is left.
                let nested_max = max_ops.checked_sub(width).ok_or(Error::TooManyOps)?;
                txn.compare.iter().try_for_each(|it| has_key(&it.keys))?;
                txn.ops().try_for_each(|op| op.validate(nested_max))
            }
        }
    }
}

#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a Value>,
    deletes: Vec<&'a KeyRange>,
}

impl<'a> Writes<'a> {
    /// Collects the writes of `ops`, and fails if a key is written twice. The two branches of a
    /// nested transaction may write the same key, because only one of them runs.
    ///
    /// The checks are in etcd's order: direct deletes, nested transactions, direct puts. Like etcd,
    /// this therefore misses a nested put that a later nested transaction deletes. It also follows
    /// etcd in ignoring deletes without an upper bound (the end `\0`).
    fn of(ops: &'a [Op]) -> Result<Self, Error> {
        let mut writes = Self::default();
        let mut own_puts = BTreeSet::new();
        for op in ops {
            match op {
                Op::Delete(delete) if *delete.keys.end != [0] => writes.deletes.push(&delete.keys),
                Op::Put(put) => ensure(own_puts.insert(&put.key), Error::DuplicateKey)?,
                Op::Delete(_) | Op::Range(_) | Op::Txn(_) => {}
            }
        }
        for op in ops {
            if let Op::Txn(txn) = op {
                let (success, failure) = (Self::of(&txn.success)?, Self::of(&txn.failure)?);
                writes.add_puts(&success.puts | &failure.puts)?;
                writes
                    .deletes
                    .extend(success.deletes.into_iter().chain(failure.deletes));
            }
        }
        writes.add_puts(own_puts)?;
        Ok(writes)
    }

    fn add_puts(&mut self, puts: BTreeSet<&'a Value>) -> Result<(), Error> {
        let is_deleted = self.deletes.iter().any(|&range| {
            let first = puts.range::<&Value, _>(&range.key..).next();
            first.is_some_and(|key| range.reaches(key))
        });
        ensure(
            !is_deleted && puts.into_iter().all(|key| self.puts.insert(key)),
            Error::DuplicateKey,
        )
    }
}

pub(crate) fn check_key(key: &[u8]) -> Result<(), Error> {
    ensure(!key.is_empty(), Error::EmptyKey)?;
    ensure(key.len() <= KEY_BYTES_MAX, Error::KeyTooLong)
}

pub(crate) const fn ensure(holds: bool, error: Error) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(error) }
}

//! Drives core's [`Quotas`] as the server's `admission::Rules` does, and checks them (B13): a
//! write, or a branch of it, is refused exactly if it does not fit beside the stored keys and the
//! member's other writes in flight. Sizes come from a listing, not from the store's counters.

use std::collections::BTreeMap;

use quorate_core::session::{Quotas, Reservation};
use quorate_core::store::v3::{Error, KeyRange, Op, OpResult, Reply, Request};
use quorate_core::store::{Content, Operation, Path, Store, Value};

use crate::check::session::Submission;
use crate::check::{Verdict, Violation, ensure};
use crate::make::{self, command};
use crate::workload::tenants::{DIRECTORIES, ROOT};

/// What a quota counts for each key or directory, besides its name and value.
const OVERHEAD_BYTES: usize = 128;

/// `[bytes, keys]`.
type Size = [usize; 2];

#[derive(Debug, Default)]
pub(super) struct Reservations {
    quotas: Quotas,
    writes: BTreeMap<usize, Write>,
}

#[derive(Debug)]
struct Write {
    reservation: Reservation,
    /// The most that it adds below each prefix that had a quota.
    growth: BTreeMap<Value, Size>,
    /// Whether each branch of a transaction, `[success, failure]`, was refused as a whole.
    is_refused: [bool; 2],
}

/// The tenants' keys with the lengths of their values, and their directories.
struct Listing(BTreeMap<Value, Option<usize>>);

impl Reservations {
    pub(super) fn reserve(
        &mut self,
        store: &Store,
        tenant: usize,
        wanted: Operation,
    ) -> Result<Option<Operation>, Violation> {
        let (rules, mut write) = (store.auth().rules(), command(wanted.clone()));
        #[expect(clippy::wildcard_enum_match_arm, reason = "only v3 calls differ")]
        let reservation = match &mut write.operation {
            Operation::V3(call) if Quotas::apply_to_call(rules, &call.request) => {
                self.quotas.reserve_call(store, &mut call.request)
            }
            _ if Quotas::apply_to_command(rules, &command(wanted.clone())) => {
                self.quotas.reserve_command(store, &write)
            }
            _ => Ok(Reservation::default()),
        };
        let quotas = rules.iter().filter(|it| it.allowance.has_quota());
        let quotas = Vec::from_iter(quotas.filter_map(|it| Some((it.prefix()?, it.allowance))));
        let listing = Listing::of(store);
        let fits = |ops: &[Op]| {
            quotas.iter().all(|&(prefix, allowance)| {
                let reserved = self.writes.values().filter_map(|it| it.growth.get(prefix));
                let used = reserved.copied().fold(listing.size(prefix), add);
                let (more, quota) = (
                    listing.growth(prefix, ops),
                    [allowance.bytes, allowance.keys],
                );
                let is_within =
                    |n: usize| quota[n].is_none_or(|it| (used[n] + more[n]) as u64 <= it);
                (0..2).all(|n| more[n] == 0 || is_within(n))
            })
        };
        let (before, after) = (as_v3(&wanted), as_v3(&write.operation));
        let mut is_refused = [false; 2];
        let is_right = match (&reservation, &before[..], &after[..]) {
            (Ok(it), ..) if fits(&before) => before == after && !it.has_fence(),
            (Ok(it), [Op::Txn(old)], [Op::Txn(new)]) => {
                let branches = [(&old.success, &new.success), (&old.failure, &new.failure)];
                // A nested transaction loses only its own branches.
                let direct = |ops: &[Op]| {
                    Vec::from_iter(ops.iter().filter(|it| matches!(it, Op::Put(_))).cloned())
                };
                is_refused = branches.map(|(old, _)| !fits(&direct(old)));
                let is_kept = |(old, new): (&Vec<Op>, &Vec<Op>)| {
                    (old == new || !fits(old))
                        && (direct(old) == direct(new) || !fits(&direct(old)))
                };
                it.has_fence() && fits(&after) && branches.into_iter().all(is_kept)
            }
            (Ok(_), ..) | (Err(_), [Op::Txn(_)], _) => false,
            (Err(rule), ..) => !fits(&before) && listing.growth(rule.name(), &before) != [0; 2],
        };
        ensure(is_right, "B13", &[], || {
            let (keys, others) = (&listing.0, &self.writes);
            format!(
                "{before:?} becomes {after:?} with {reservation:?}, under {quotas:?}, beside \
                 {keys:?} and {others:?}"
            )
        })?;
        let Ok(reservation) = reservation else {
            return Ok(None);
        };
        let growth = |&(prefix, _): &(&Value, _)| (prefix.clone(), listing.growth(prefix, &after));
        let reserved = Write {
            reservation,
            growth: quotas.iter().map(growth).collect(),
            is_refused,
        };
        self.writes.insert(tenant, reserved);
        Ok(Some(write.operation))
    }

    /// Ends a tenant's write, if it has one. A refused branch must fail if it is taken.
    pub(super) fn release(&mut self, tenant: usize, result: Option<&Submission>) -> Verdict {
        let Some(write) = self.writes.remove(&tenant) else {
            return Ok(());
        };
        let reply = result.and_then(|it| it.v3.as_ref()).map(|(_, reply)| reply);
        let is_right = match reply {
            Some(Ok(Reply::Kv(OpResult::Txn { succeeded, .. }))) => {
                !write.is_refused[usize::from(!succeeded)]
            }
            Some(Err(error)) => {
                write.reservation.refusal(error).is_some() == (*error == Error::FutureRevision)
            }
            Some(Ok(_)) | None => true,
        };
        ensure(is_right, "B13", &[], || format!("{write:?} gets {reply:?}"))?;
        self.quotas.release(write.reservation);
        ensure(
            self.quotas.is_idle() || !self.writes.is_empty(),
            "B13",
            &[],
            || format!("{:?} stay reserved", self.quotas),
        )
    }
}

impl Listing {
    fn of(store: &Store) -> Self {
        let (snapshot, all) = (store.snapshot(), KeyRange::of_prefix(ROOT.as_bytes()));
        let keys = (snapshot.value_lengths(&all)).map(|(key, it)| (Value::new(key), Some(it)));
        let paths = DIRECTORIES.iter().filter_map(|it| Path::new(it.as_bytes()));
        let directories = paths.filter(|it| store.get(it, false).is_ok());
        Self(
            keys.chain(directories.map(|it| (it.as_key().clone(), None)))
                .collect(),
        )
    }

    fn size(&self, prefix: &[u8]) -> Size {
        let below = self.0.iter().filter(|(name, _)| name.starts_with(prefix));
        below.map(|(name, &it)| size(name, it)).fold([0; 2], add)
    }

    /// The most that `ops` add below `prefix`, whichever branches run. Deletes make no room.
    fn growth(&self, prefix: &[u8], ops: &[Op]) -> Size {
        let growth = |op: &Op| match op {
            Op::Put(put) if put.key.starts_with(prefix) => match self.0.get(&put.key) {
                Some(old) => [put.value.len().saturating_sub(old.unwrap_or(0)), 0],
                None => (prefix.len()..put.key.len())
                    .filter(|&end| put.key[end] == b'/')
                    .map(|end| Value::new(&put.key[..end]))
                    .filter(|parent| !self.0.contains_key(parent))
                    .map(|parent| size(&parent, None))
                    .fold(size(&put.key, Some(put.value.len())), add),
            },
            Op::Txn(txn) => {
                let [a, b] = [&txn.success, &txn.failure].map(|it| self.growth(prefix, it));
                [a[0].max(b[0]), a[1].max(b[1])]
            }
            Op::Put(_) | Op::Range(_) | Op::Delete(_) => [0; 2],
        };
        ops.iter().map(growth).fold([0; 2], add)
    }
}

fn size(name: &[u8], length: Option<usize>) -> Size {
    let bytes = name.len() + length.unwrap_or(0) + OVERHEAD_BYTES;
    [bytes, length.is_some().into()]
}

const fn add(a: Size, b: Size) -> Size {
    [a[0] + b[0], a[1] + b[1]]
}

/// The v3 operations with the effect of a tenant's write.
fn as_v3(write: &Operation) -> Vec<Op> {
    if let Operation::V3(call) = write
        && let Request::Kv(op) = &call.request
    {
        vec![op.clone()]
    } else if let Operation::Put(put) = write
        && let Content::Value(value) = &put.content
    {
        vec![make::v3_put(put.path.as_key().clone(), value.clone(), 0)]
    } else {
        Vec::new()
    }
}

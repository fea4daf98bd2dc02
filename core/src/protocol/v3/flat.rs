//! Encodes a transaction as a flat list in pre-order, so that no input can make the decoder recurse
//! beyond [`DEPTH_MAX`].

use alloc::borrow::Cow;
use alloc::vec::{IntoIter, Vec};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{Compare, DEPTH_MAX, Delete, Op, Put, Range, Txn};

#[derive(Serialize, Deserialize)]
enum Item<'a> {
    Range(Cow<'a, Range>),
    Put(Cow<'a, Put>),
    Delete(Cow<'a, Delete>),
    /// Followed by this many operations for each branch.
    Txn {
        compare: Cow<'a, [Compare]>,
        success: usize,
        failure: usize,
    },
}

fn flatten<'a>(txn: &'a Txn, items: &mut Vec<Item<'a>>) {
    items.push(Item::Txn {
        compare: Cow::Borrowed(&txn.compare),
        success: txn.success.len(),
        failure: txn.failure.len(),
    });
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(range) => items.push(Item::Range(Cow::Borrowed(range))),
            Op::Put(put) => items.push(Item::Put(Cow::Borrowed(put))),
            Op::Delete(delete) => items.push(Item::Delete(Cow::Borrowed(delete))),
            Op::Txn(nested) => flatten(nested, items),
        }
    }
}

/// Takes the next operation from `items`. `None` if they end early, or nest beyond `levels`.
fn rebuild(items: &mut IntoIter<Item<'_>>, levels: usize) -> Option<Op> {
    Some(match items.next()? {
        Item::Range(range) => Op::Range(range.into_owned()),
        Item::Put(put) => Op::Put(put.into_owned()),
        Item::Delete(delete) => Op::Delete(delete.into_owned()),
        Item::Txn {
            compare,
            success,
            failure,
        } => {
            let levels = levels.checked_sub(1)?;
            let mut branch = |len: usize| {
                // `len` is untrusted input, so it must not size the allocation.
                let mut ops = Vec::with_capacity(len.min(1));
                for _ in 0..len {
                    ops.push(rebuild(items, levels)?);
                }
                Some(ops)
            };
            Op::Txn(Txn {
                compare: compare.into_owned(),
                success: branch(success)?,
                failure: branch(failure)?,
            })
        }
    })
}

impl Serialize for Txn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut items = Vec::new();
        flatten(self, &mut items);
        items.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Txn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut items = Vec::deserialize(deserializer)?.into_iter();
        match (rebuild(&mut items, DEPTH_MAX), items.next()) {
            (Some(Op::Txn(txn)), None) => Ok(txn),
            _ => Err(de::Error::custom(
                "malformed or too deeply nested transaction",
            )),
        }
    }
}

#[cfg(feature = "arbitrary")]
impl<'a> arbitrary::Arbitrary<'a> for Txn {
    fn arbitrary(u: &mut arbitrary::Unstructured<'a>) -> arbitrary::Result<Self> {
        fn nested(u: &mut arbitrary::Unstructured<'_>, levels: usize) -> arbitrary::Result<Txn> {
            let mut txn = Txn {
                compare: u.arbitrary()?,
                ..Txn::default()
            };
            for branch in [&mut txn.success, &mut txn.failure] {
                for _ in 0..u.int_in_range(0..=3)? {
                    branch.push(match u.int_in_range(0..=3)? {
                        0 => Op::Range(u.arbitrary()?),
                        1 => Op::Delete(u.arbitrary()?),
                        2 if levels > 1 => Op::Txn(nested(u, levels - 1)?),
                        _ => Op::Put(u.arbitrary()?),
                    });
                }
            }
            Ok(txn)
        }
        nested(u, DEPTH_MAX)
    }
}

//! Packed rows, in which references stand for the large values.
//!
//! ```text
//! 0x80 0x00 | in postcard, each reference with its position in the rest | the rest of the row
//! ```
//!
//! Unpacking gives the original bytes, so state hashes and snapshots are unaffected. The rows that
//! can have values all start with a varint, and postcard never encodes one as `0x80 0x00`.

use std::io;

use postcard::experimental::serialized_size;
use quorate_core::store::{Action, Audience, Changed, Lease};
use quorate_core::{ChangeId, ClusterTime};
use serde::Deserialize;

use super::ValueRef;

const MARKER: [u8; 2] = [0x80, 0];

/// The kinds of rows that can have values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Key,
    Response,
    Event,
}

impl Kind {
    /// The kind of the row with the encoded `key`. See `RowKey` for the prefixes.
    pub(crate) fn of(key: &[u8]) -> Option<Self> {
        match key.first()? {
            5 => Some(Self::Key),
            9 | 10 => Some(Self::Response),
            13 => Some(Self::Event),
            _ => None,
        }
    }

    /// Whether [`pack`] would change `row`.
    pub(crate) fn can_pack(self, row: &[u8], bytes_min: usize) -> bool {
        self.large_values(row, bytes_min).next().is_some()
    }

    /// The large values of an unpacked row, in order, each with the index of its write.
    fn large_values(self, row: &[u8], bytes_min: usize) -> impl Iterator<Item = (u64, &[u8])> {
        let is_candidate = row.len() >= bytes_min && !row.starts_with(&MARKER);
        let values = is_candidate.then(|| self.values(row)).flatten();
        // The store's own rows among the keys have index 0, which is not unique to one write.
        (values.into_iter().flatten().flatten())
            .map(|(modified, value)| (modified.revision.0, value))
            .filter(move |(index, value)| *index > 0 && value.len() >= bytes_min)
    }

    fn values(self, row: &[u8]) -> Option<[Option<Written<'_>>; 2]> {
        let event: EventView<'_> = match self {
            Self::Key => {
                let (changed, _, _, value): KeyView<'_> = prefix(row)?;
                return Some([Some((changed.modified(), value)), None]);
            }
            Self::Response => prefix::<ResponseView<'_>>(row)?.3.ok()??,
            Self::Event => prefix(row)?,
        };
        let nodes = [Some(event.5), event.6];
        Some(nodes.map(|node| node.and_then(|(value, _, modified, _)| Some((modified, value?)))))
    }
}

/// A value, and the change that wrote it.
type Written<'a> = (ChangeId, &'a [u8]);

// The fields of `KeyRow`, `NodeState`, `Event` and `CachedResponse`, borrowing their bytes.
type KeyView<'a> = (Changed, u64, Option<u64>, &'a [u8]);
type NodeView<'a> = (Option<&'a [u8]>, ChangeId, ChangeId, Option<Lease>);
type EventView<'a> = (
    ChangeId,
    ClusterTime,
    Action,
    Audience,
    &'a [u8],
    NodeView<'a>,
    Option<NodeView<'a>>,
);
/// An event up to the length of its value.
type EventStart<'a> = (
    ChangeId,
    ClusterTime,
    Action,
    Audience,
    &'a [u8],
    Option<usize>,
);
type ResponseView<'a> = (u64, ClusterTime, u64, Result<Option<EventView<'a>>, ()>);

fn prefix<'a, T: Deserialize<'a>>(row: &'a [u8]) -> Option<T> {
    postcard::take_from_bytes(row).ok().map(|(view, _)| view)
}

/// Packs `row`, and passes each of its large values to `store`. Returns `None` if it has none.
pub(super) fn pack(
    kind: Kind,
    row: &[u8],
    bytes_min: usize,
    mut store: impl FnMut(ValueRef, &[u8]),
) -> Option<Vec<u8>> {
    let (mut references, mut rest, mut copied) = (Vec::new(), Vec::new(), 0);
    for (index, value) in kind.large_values(row, bytes_min) {
        let reference = ValueRef::new(index, value)?;
        store(reference, value);
        // The value is borrowed from the row.
        let start = value.as_ptr().addr() - row.as_ptr().addr();
        rest.extend_from_slice(&row[copied..start]);
        references.push((rest.len(), reference));
        copied = start + value.len();
    }
    if references.is_empty() {
        return None;
    }
    let mut packed = postcard::to_extend(&references, MARKER.to_vec()).ok()?;
    packed.extend_from_slice(&rest);
    packed.extend_from_slice(&row[copied..]);
    Some(packed)
}

/// A parsed packed row.
#[derive(Debug)]
pub(crate) struct Packed<'a> {
    references: Vec<(usize, ValueRef)>,
    rest: &'a [u8],
}

impl<'a> Packed<'a> {
    /// Parses a stored row of any [`Kind`]. Returns `None` if it is not packed. So does a malformed
    /// one, which then fails to decode or to match its hash.
    pub(crate) fn parse(row: &'a [u8]) -> Option<Self> {
        let (references, rest): (Vec<(usize, ValueRef)>, _) =
            postcard::take_from_bytes(row.strip_prefix(&MARKER)?).ok()?;
        let positions = references.iter().map(|(position, _)| *position);
        let is_valid = matches!(references.len(), 1 | 2);
        (is_valid && positions.chain([rest.len()]).is_sorted()).then_some(Self { references, rest })
    }

    /// Like [`parse`](Self::parse), for the table row with the encoded `key`.
    pub(crate) fn of_row(key: &[u8], row: &'a [u8]) -> Option<Self> {
        Kind::of(key).and_then(|_| Self::parse(row))
    }

    /// Its one or two references.
    pub(crate) fn references(&self) -> impl ExactSizeIterator<Item = ValueRef> {
        self.references.iter().map(|(_, reference)| *reference)
    }

    /// For an event, its references with whether each is that of the previous value.
    pub(crate) fn event_references(&self) -> impl Iterator<Item = (ValueRef, bool)> {
        // Without the values, the view of the event is valid only up to the first one's length.
        let start = postcard::take_from_bytes::<EventStart<'_>>(self.rest).ok();
        let value_at = start.map(|(_, after)| self.rest.len() - after.len());
        let references = self.references.iter();
        references.map(move |(position, reference)| (*reference, Some(*position) != value_at))
    }

    /// Replaces `row` by a row that has `substitutes` in place of the values.
    pub(crate) fn substitute(&self, row: &mut Vec<u8>, substitutes: &[Vec<u8>]) -> Option<()> {
        row.clear();
        let mut copied = 0;
        for ((position, reference), value) in self.references.iter().zip(substitutes) {
            // The value's length precedes it.
            let end = position.checked_sub(serialized_size(&reference.length).ok()?)?;
            row.extend_from_slice(self.rest.get(copied..end)?);
            *row = postcard::to_extend(&value.len(), std::mem::take(row)).ok()?;
            row.extend_from_slice(value);
            copied = *position;
        }
        row.extend_from_slice(&self.rest[copied..]);
        Some(())
    }

    /// Replaces `row` by the original row. `append` appends a value to it.
    pub(crate) fn unpack(
        &self,
        row: &mut Vec<u8>,
        mut append: impl FnMut(&ValueRef, &mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        row.clear();
        let mut copied = 0;
        for (position, reference) in &self.references {
            row.extend_from_slice(&self.rest[copied..*position]);
            append(reference, row)?;
            copied = *position;
        }
        row.extend_from_slice(&self.rest[copied..]);
        Ok(())
    }
}

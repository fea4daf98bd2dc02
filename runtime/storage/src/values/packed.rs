//! The encoding of packed rows.
//!
//! ```text
//! 0x80 0x00 | list of (position, reference), in postcard | rest: the row without those values
//! ```
//!
//! A position is the offset in `rest` at which the value was cut out. Its length prefix stays.
//! Unpacking gives the original bytes, so state hashes and snapshots are unaffected. The rows that
//! can have values all start with a varint, and postcard never encodes one as `0x80 0x00`. (That
//! would be an overlong encoding of zero.)

use std::io;

use postcard::experimental::serialized_size;
use quorate_core::store::{Event, RowKind, RowValue, SplitRow, Stored, Value};

use super::ValueRef;

const MARKER: [u8; 2] = [0x80, 0];

/// Whether [`pack`] would change `row`.
pub(crate) fn can_pack(kind: RowKind, row: &[u8], bytes_min: usize) -> bool {
    large_values(kind, row, bytes_min).next().is_some()
}

/// The large values of an unpacked row, in order.
fn large_values(kind: RowKind, row: &[u8], bytes_min: usize) -> impl Iterator<Item = RowValue<'_>> {
    let is_candidate = row.len() >= bytes_min && !row.starts_with(&MARKER);
    let values = is_candidate.then(|| kind.values(row)).into_iter().flatten();
    // The v2 index 0 of a reserved row does not identify one write, so such rows are not packed.
    values.filter(move |it| it.written.0 > 0 && it.bytes.len() >= bytes_min)
}

/// Packs `row`, and passes each of its large values to `store`. Returns `None` if it has none.
pub(super) fn pack(
    kind: RowKind,
    row: &[u8],
    bytes_min: usize,
    mut store: impl FnMut(ValueRef, &[u8]),
) -> Option<Vec<u8>> {
    let (mut references, mut rest, mut copied) = (Vec::new(), Vec::new(), 0);
    for found in large_values(kind, row, bytes_min) {
        let value = found.bytes;
        let reference = ValueRef::new(found.written.0, value)?;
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
    rest.extend_from_slice(&row[copied..]);
    Some(encode(&references, &rest))
}

/// Packs a row whose large values are already cut out.
pub(super) fn pack_split(row: &SplitRow) -> Vec<u8> {
    let references = row.values.iter();
    let references = references.filter_map(|(at, value)| Some((*at, value.reference()?)));
    encode(&Vec::from_iter(references), &row.rest)
}

fn encode(references: &[(usize, ValueRef)], rest: &[u8]) -> Vec<u8> {
    /// Enough for the marker and two references.
    const LIST_BYTES: usize = 64;

    let mut packed = Vec::with_capacity(LIST_BYTES + rest.len());
    packed.extend_from_slice(&MARKER);
    packed = postcard::to_extend(references, packed).expect("plain data encodes");
    packed.extend_from_slice(rest);
    packed
}

/// Decodes a stored event. If it is packed, its large values are cold.
pub(crate) fn decode_event(record: &[u8]) -> Option<Event<Stored>> {
    let Some(packed) = Packed::parse(record) else {
        return Event::decode(record, [None, None]);
    };
    let mut row = Vec::new();
    packed.strip(&mut row)?;
    Event::decode(&row, packed.filed(RowKind::Event, |_| Ok(None)).ok()?)
}

#[derive(Debug)]
pub(crate) struct Packed<'a> {
    references: Vec<(usize, ValueRef)>,
    rest: &'a [u8],
}

impl<'a> Packed<'a> {
    /// Parses a stored row of any [`RowKind`]. Returns `None` if it is not packed, or malformed.
    /// The caller then treats a malformed row as unpacked, and it fails to decode or to match its
    /// hash.
    pub(crate) fn parse(row: &'a [u8]) -> Option<Self> {
        let (references, rest): (Vec<(usize, ValueRef)>, _) =
            postcard::take_from_bytes(row.strip_prefix(&MARKER)?).ok()?;
        let positions = references.iter().map(|(position, _)| *position);
        // A row has at most a value and a previous value. Their positions ascend within `rest`.
        let is_valid =
            matches!(references.len(), 1 | 2) && positions.chain([rest.len()]).is_sorted();
        is_valid.then_some(Self { references, rest })
    }

    pub(crate) fn of_row(key: &[u8], row: &'a [u8]) -> Option<Self> {
        RowKind::of(key).and_then(|_| Self::parse(row))
    }

    pub(crate) fn references(&self) -> impl ExactSizeIterator<Item = ValueRef> {
        self.references.iter().map(|(_, reference)| *reference)
    }

    pub(crate) fn unpacked_bytes(&self) -> u64 {
        let values: u64 = self.references().map(|it| u64::from(it.length)).sum();
        self.rest.len() as u64 + values
    }

    /// The references of an event, each with `true` if it is for the key's previous value.
    pub(crate) fn event_references(&self) -> impl Iterator<Item = (ValueRef, bool)> {
        // With its values cut out, the event decodes only up to the length of the new value. A
        // reference at that position is the new value's, and any other is the previous value's.
        let value_at = RowKind::event_value_offset(self.rest);
        let references = self.references.iter();
        references.map(move |(position, reference)| (*reference, Some(*position) != value_at))
    }

    /// The value and the previous value of a key or an event, where they are references. `read`
    /// returns the bytes of each that is to be resident.
    pub(crate) fn filed(
        &self,
        kind: RowKind,
        mut read: impl FnMut(&ValueRef) -> io::Result<Option<Value>>,
    ) -> io::Result<[Option<Stored>; 2]> {
        let mut filed = [None, None];
        let mut add = |reference, is_previous: bool| {
            filed[usize::from(is_previous)] = Some(Stored::filed(reference, read(&reference)?));
            io::Result::Ok(())
        };
        match kind {
            RowKind::Event => self.event_references().try_for_each(|it| add(it.0, it.1))?,
            RowKind::Key | RowKind::Response => {
                self.references().try_for_each(|it| add(it, false))?
            }
        }
        Ok(filed)
    }

    /// Overwrites `row` with an unpacked row in which those values are empty.
    pub(crate) fn strip(&self, row: &mut Vec<u8>) -> Option<()> {
        row.clear();
        let mut copied = 0;
        for (position, reference) in &self.references {
            let length_at = position.checked_sub(serialized_size(&reference.length).ok()?)?;
            // No hash covers the length that is dropped here, but `unpack` would use it.
            let length = postcard::take_from_bytes(&self.rest[length_at..*position]);
            length
                .ok()
                .filter(|it| *it == (reference.length, &[][..]))?;
            row.extend_from_slice(self.rest.get(copied..length_at)?);
            row.push(0);
            copied = *position;
        }
        row.extend_from_slice(&self.rest[copied..]);
        Some(())
    }

    /// Overwrites `row` with the original row. `append` must append the referenced value to it.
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

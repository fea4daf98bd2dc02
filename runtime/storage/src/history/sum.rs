//! Computes the sum of a slice from its stored records.

use std::io;

use quorate_core::store::{Event, RowKind, SliceSum, Stored, Value, ValueRef};

use super::file::HEADER_MARKER;
use crate::values::packed::{Packed, decode_event};

#[derive(Debug, Default)]
pub(crate) struct Summer {
    sum: SliceSum,
    scratch: Vec<u8>,
    has_invalid_record: bool,
}

impl Summer {
    /// Adds the next record. The values of a packed one count as cold.
    pub(crate) fn add(&mut self, record: &[u8]) {
        if !record.starts_with(&HEADER_MARKER) {
            self.add_event(decode_event(record));
        }
    }

    /// Like [`add`](Self::add), but `read` returns each value. Before cluster format 6, a slice's
    /// hash covers their bytes.
    pub(crate) fn add_loading(
        &mut self,
        record: &[u8],
        mut read: impl FnMut(&ValueRef) -> io::Result<Value>,
    ) {
        let Some(packed) = Packed::parse(record) else {
            return self.add(record);
        };
        let (filed, mut row) = (
            packed.filed(RowKind::Event, |it| read(it).map(Some)),
            Vec::new(),
        );
        let filed = packed.strip(&mut row).and(filed.ok());
        self.add_event(filed.and_then(|filed| Event::decode(&row, filed)));
    }

    fn add_event(&mut self, event: Option<Event<Stored>>) {
        match event {
            Some(event) => self.sum.add(&event, &mut self.scratch),
            None => self.has_invalid_record = true,
        }
    }

    /// The sum, unless a record was malformed or a value unreadable.
    pub(crate) fn finish(&self) -> Option<SliceSum> {
        (!self.has_invalid_record).then_some(self.sum)
    }
}

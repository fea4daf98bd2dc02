//! Fills in the values of a packed slice, to send it in a snapshot or to verify it for one.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use quorate_core::store::{SliceId, SliceSum, Value};
use quorate_core::wal::{FileError, WalError, slice};
use tracing::warn;

use super::file::{OpenSlice, visit_records};
use super::{SliceFiles, Summer};
use crate::files::Directory;
use crate::values::packed::Packed;
use crate::values::{Reader, Values, Writer};

impl OpenSlice {
    /// The unpacked file in pieces. They end early, before the one with a value that cannot be
    /// read: a receiver keeps what it has got, and may resume the transfer with another sender.
    pub(crate) fn unpack(
        &self,
        values: Arc<Values>,
    ) -> Result<impl Iterator<Item = Vec<u8>> + use<>, String> {
        let (id, is_intact) = (self.id, Rc::new(Cell::new(true)));
        let records = self.owned_records(&is_intact);
        let mut records = records.map_err(|error| error.to_string())?;
        let _header = records.next();
        let has_read_all = Rc::clone(&is_intact);
        // The deletion of many large values is a single slice, so they are read one at a time.
        let events = records.map(move |record| {
            let Some(packed) = Packed::parse(&record) else {
                return record;
            };
            let (mut reader, mut row) = (Reader::new(&values), Vec::new());
            let unpacked = packed.unpack(&mut row, |reference, row| {
                row.extend_from_slice(reader.read(reference)?);
                Ok(())
            });
            if let Err(error) = unpacked {
                warn!(slice = %id, %error, "cannot read history slice");
                has_read_all.set(false);
            }
            row
        });
        Ok(slice::encode(id, events).take_while(move |_| is_intact.get()))
    }

    /// The records, for [`slice::encode`]. One that cannot be read is empty, and clears
    /// `is_intact`.
    fn owned_records(
        &self,
        is_intact: &Rc<Cell<bool>>,
    ) -> Result<impl ExactSizeIterator<Item = Vec<u8>> + use<>, WalError> {
        let (mut records, is_intact) = (self.records()?, Rc::clone(is_intact));
        let count = usize::try_from(records.records_left()).unwrap_or(usize::MAX);
        Ok((0..count).map(move |_| match records.next_record() {
            Ok(Some(record)) => record.to_vec(),
            Ok(None) | Err(_) => {
                is_intact.set(false);
                Vec::new()
            }
        }))
    }
}

/// Reuses a local slice for an incoming snapshot, so that the sender need not transfer it. Returns
/// its sum, for the snapshot's verification, or `None` if it is unreadable.
///
/// A packed slice refers to value files that are deleted with the current tables. So its values are
/// added to `writer`, and the slice is copied into the directory `to`.
pub(crate) fn adopt(
    files: &SliceFiles,
    id: SliceId,
    writer: &mut Writer,
    to: &Directory,
) -> Result<Option<SliceSum>, FileError> {
    let Ok(slice) = OpenSlice::new(&files.directory, id) else {
        return Ok(None);
    };
    let mut sum = Summer::default();
    if !slice.is_packed {
        let read = visit_records(&files.directory, id, |record| sum.add(record));
        return Ok(read.ok().and(sum.finish()));
    }
    let (values, is_intact) = (files.values.load_full(), Rc::new(Cell::new(true)));
    let Ok(records) = slice.owned_records(&is_intact) else {
        return Ok(None);
    };
    let mut reader = Reader::new(&values);
    let records = records.inspect(|record| {
        sum.add_loading(record, |reference| {
            let value = reader.read(reference)?;
            writer.add(*reference, value);
            Ok(Value::new(value))
        });
    });
    to.replace(&slice::file_name(id), slice::encode(id, records))?;
    Ok(sum.finish().filter(|_| is_intact.get()))
}

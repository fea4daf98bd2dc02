//! Reads history slices. The large values of a packed one stay cold, and a request loads only those
//! that it needs.

use std::sync::atomic::Ordering;

use quorate_core::store::v3::KeyRange;
use quorate_core::store::{
    HistoryLost, HistoryRequest, HistoryResponse, Record, SliceEvents, SliceId, SliceReader,
};
use quorate_core::wal::{Files as _, slice};
use tracing::warn;

use super::file::{HEADER_MARKER, visit_records};
use super::{SliceFiles, is_marked};
use crate::files::Directory;
use crate::values::packed::decode_event;

const EVENT_BYTES: usize = 256;

/// Reads the events of a slice from its file.
pub fn read(files: &SliceFiles, id: SliceId) -> Result<SliceEvents, String> {
    let read = |directory: &Directory| {
        let (mut events, mut is_valid) = (Vec::new(), true);
        visit_records(directory, id, |record| {
            if !record.starts_with(&HEADER_MARKER) {
                let event = decode_event(record);
                is_valid &= event.is_some();
                events.extend(event.map(Record::from));
            }
        })?;
        Ok(is_valid.then_some(events))
    };
    let found = files.read_from(read).map_err(|error| error.to_string());
    let events = found.and_then(|it| it.ok_or("it contains an invalid event record".to_owned()));
    events
        .map(Into::into)
        .inspect_err(|_| files.note_failure(id))
}

/// Reads and searches history for lagging watches.
pub fn serve(files: &SliceFiles, request: HistoryRequest) -> HistoryResponse {
    let id = request.slice();
    request.serve(
        |keys| match files.may_change(id, keys) {
            true => files.cached_events(id),
            false => Ok([].into()),
        },
        &mut |slice, visitor| files.visit_keys(slice, visitor),
    )
}

struct Request<'a> {
    files: &'a SliceFiles,
    is_wanted: &'a dyn Fn() -> bool,
}

impl SliceReader for Request<'_> {
    fn may_change(&mut self, slice: SliceId, keys: &KeyRange) -> bool {
        // A canceled request reads no more indexes, and ends when it asks for the events.
        !(self.is_wanted)() || self.files.may_change(slice, std::slice::from_ref(keys))
    }

    fn may_change_wanted(
        &mut self,
        slice: SliceId,
        keys: &KeyRange,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        !(self.is_wanted)() || self.files.may_change_wanted(slice, keys, is_wanted)
    }

    fn may_change_ttl(&mut self, slice: SliceId) -> bool {
        !(self.is_wanted)() || self.files.may_change_ttl(slice)
    }

    fn events(&mut self, slice: SliceId) -> Result<SliceEvents, HistoryLost> {
        // A canceled request ends with the only error that this trait has.
        if !(self.is_wanted)() {
            return Err(HistoryLost);
        }
        self.files.cached_events(slice)
    }
}

impl SliceFiles {
    /// A reader that gives up once `is_wanted` turns false.
    pub fn reader<'a>(&'a self, is_wanted: &'a dyn Fn() -> bool) -> impl SliceReader {
        Request {
            files: self,
            is_wanted,
        }
    }

    fn cached_events(&self, id: SliceId) -> Result<SliceEvents, HistoryLost> {
        if self.values.load().is_replaced() {
            return read(self, id).map_err(|what| self.lost(id, &what));
        }
        let key = (id, self.snapshots.load(Ordering::SeqCst));
        if let Some(events) = self.events.get(key) {
            return Ok(events);
        }
        let events = read(self, id).map_err(|what| self.lost(id, &what))?;
        let sizes = events.iter().map(|it| EVENT_BYTES + it.resident_bytes());
        self.events.insert(key, events.clone(), sizes.sum());
        Ok(events)
    }

    /// Makes the next garbage collection verify history, unless the slice is known to be gone.
    fn note_failure(&self, id: SliceId) {
        let exists = self.directory.len(&slice::file_name(id)).is_ok();
        if exists && !is_marked(&self.directory, id) {
            self.values.load().suspect_history();
        }
    }

    /// Logs why a slice cannot be read, unless its loss was logged when it got its marker.
    pub(crate) fn lost(&self, slice: SliceId, what: &str) -> HistoryLost {
        if !is_marked(&self.directory, slice) {
            warn!(%slice, what, "cannot read a history slice; its revisions count as compacted");
        }
        HistoryLost
    }
}

//! Reads history slices, and of their large values only those that the request needs.
//!
//! A slice is first decoded into an [`Outline`]. The locators of the wanted events are then
//! *resolved*, which replaces them by their values.

use std::sync::Arc;

use quorate_core::store::v3::KeyRange;
use quorate_core::store::{
    Event, HistoryLost, HistoryRequest, HistoryResponse, Outline, Record, SliceEvents, SliceId,
    SliceReader, Value,
};
use quorate_core::wal::{Files as _, slice};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::file::{HEADER_MARKER, visit_records};
use super::{SliceFiles, is_marked};
use crate::files::Directory;
use crate::values::ValueRef;
use crate::values::packed::Packed;

const EVENT_BYTES: usize = 256;

#[derive(Serialize, Deserialize)]
struct Locator {
    reference: ValueRef,
    slice: SliceId,
    position: usize,
    is_previous: bool,
}

/// Reads a slice with all its values.
pub fn read(files: &SliceFiles, id: SliceId) -> Result<SliceEvents, String> {
    let events = with_values(files.read_outline(id)?, &|_| [true; 2], |locators| {
        let decoded = decode_locators(locators).ok_or("it contains an invalid event record")?;
        files.read_values(&decoded, locators)
    });
    events.inspect_err(|_| files.note_failure(id))
}

/// Reads and searches history for lagging watches.
pub fn serve(files: &SliceFiles, request: HistoryRequest) -> HistoryResponse {
    let id = request.slice();
    request.serve(
        |keys, previous| read_for(files, id, keys, previous).map_err(|what| files.lost(id, &what)),
        &mut |slice, visitor| files.visit_keys(slice, visitor),
    )
}

/// Reads a slice with the values of `keys`, and the previous values of `previous`: see
/// [`HistoryRequest::serve`].
pub(crate) fn read_for(
    files: &SliceFiles,
    id: SliceId,
    keys: &[KeyRange],
    previous: &[KeyRange],
) -> Result<SliceEvents, String> {
    if !files.may_change(id, keys) {
        return Ok([].into());
    }
    let is_watched = |event: &Record| {
        [keys, previous].map(|keys| {
            let begun = &keys[..keys.partition_point(|it| *it.key <= *event.path())];
            begun.last().is_some_and(|it| it.contains(event.path()))
        })
    };
    with_values(files.cached_outline(id)?, &is_watched, |locators| {
        let resolved = files.resolve(locators);
        resolved.map_err(|HistoryLost| "one of its values cannot be read".to_owned())
    })
}

/// The events of `outline`. `is_selected` decides on an event's value and its previous value.
/// `resolve` gets the locators of the selected ones; the others remain.
fn with_values(
    outline: Outline,
    is_selected: &dyn Fn(&Record) -> [bool; 2],
    resolve: impl FnOnce(&mut [&mut Value]) -> Result<(), String>,
) -> Result<SliceEvents, String> {
    if outline.omitted.is_empty() {
        return Ok(outline.rows);
    }
    let mut rows = outline.rows.to_vec();
    // A length of zero means that the event has the value itself, not a locator.
    let wanted = (rows.iter().zip(&*outline.omitted).enumerate()).map(|(at, (row, lengths))| {
        let [value, previous] = is_selected(row);
        (at, [value && lengths[0] > 0, previous && lengths[1] > 0])
    });
    let wanted = wanted.filter(|(_, parts)| parts.contains(&true));
    let mut events = Vec::from_iter(wanted.map(|(at, it)| (at, it, rows[at].event().into_owned())));
    drop(outline);
    let mut locators = Vec::new();
    for (_, [value, previous], event) in &mut events {
        let before = event.previous.as_mut().and_then(|it| it.value.as_mut());
        locators.extend(event.node.value.as_mut().filter(|_| *value));
        locators.extend(before.filter(|_| *previous));
    }
    resolve(&mut locators)?;
    for (at, _, event) in events {
        rows[at] = Arc::new(event).into();
    }
    Ok(rows.into())
}

struct Request<'a> {
    files: &'a SliceFiles,
    is_wanted: &'a dyn Fn() -> bool,
}

impl SliceReader for Request<'_> {
    fn may_change(&mut self, slice: SliceId, keys: &KeyRange) -> bool {
        // A canceled request reads no more indexes, and ends when it asks for the outline.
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

    fn outline(&mut self, slice: SliceId) -> Result<Outline, HistoryLost> {
        // A canceled request ends with the only error that this trait has.
        if !(self.is_wanted)() {
            return Err(HistoryLost);
        }
        let outline = self.files.cached_outline(slice);
        outline.map_err(|what| self.files.lost(slice, &what))
    }

    fn resolve(&mut self, locators: &mut [&mut Value]) -> Result<(), HistoryLost> {
        let batch_values = self.files.values.load().disk().limits().read_batch_values;
        for batch in locators.chunks_mut(batch_values) {
            if !(self.is_wanted)() {
                return Err(HistoryLost);
            }
            self.files.resolve(batch)?;
        }
        Ok(())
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

    fn resolve(&self, locators: &mut [&mut Value]) -> Result<(), HistoryLost> {
        let decoded = decode_locators(locators).ok_or(HistoryLost)?;
        if self.read_values(&decoded, locators).is_ok() {
            return Ok(());
        }
        // Since the outline was read, installing a snapshot may have replaced the value files and
        // the slices. Read each slice again in full, and take the values from its events.
        let mut order = Vec::from_iter(decoded.iter().zip(locators));
        order.sort_by_key(|(locator, _)| locator.slice);
        for same in order.chunk_by_mut(|a, b| a.0.slice == b.0.slice) {
            let slice = same[0].0.slice;
            let events = read(self, slice).map_err(|what| self.lost(slice, &what))?;
            for (locator, value) in same {
                let event = events.get(locator.position).ok_or(HistoryLost)?.event();
                let node = match locator.is_previous {
                    true => event.previous.as_ref(),
                    false => Some(&event.node),
                };
                ***value = node.and_then(|it| it.value.clone()).ok_or(HistoryLost)?;
            }
        }
        Ok(())
    }

    fn cached_outline(&self, id: SliceId) -> Result<Outline, String> {
        if let Some(outline) = self.outlines.get((id, 0)) {
            return Ok(outline);
        }
        let outline = self.read_outline(id)?;
        let sizes = outline
            .rows
            .iter()
            .map(|it| EVENT_BYTES + it.payload_bytes());
        self.outlines.insert((id, 0), outline.clone(), sizes.sum());
        Ok(outline)
    }

    fn read_outline(&self, id: SliceId) -> Result<Outline, String> {
        let outline = self.try_read_outline(id);
        outline.inspect_err(|_| self.note_failure(id))
    }

    fn try_read_outline(&self, slice: SliceId) -> Result<Outline, String> {
        let read = |directory: &Directory| {
            let (mut rows, mut omitted, mut is_valid) = (Vec::new(), Vec::new(), true);
            visit_records(directory, slice, |record| {
                if !record.starts_with(&HEADER_MARKER) {
                    let (event, lengths) = with_locators(record, slice, rows.len());
                    is_valid &= event.is_some();
                    rows.extend(event.map(|event| Record::from(Arc::new(event))));
                    omitted.push(lengths);
                }
            })?;
            Ok(is_valid.then_some((rows, omitted)))
        };
        let found = self.read_from(read).map_err(|it| it.to_string())?;
        let (rows, mut omitted) = found.ok_or("it contains an invalid event record")?;
        if omitted.iter().all(|lengths| *lengths == [0; 2]) {
            omitted.clear();
        }
        Ok(Outline::new(rows.into(), omitted))
    }

    fn read_values(&self, locators: &[Locator], targets: &mut [&mut Value]) -> Result<(), String> {
        let values = self.values.load_full();
        let references = Vec::from_iter(locators.iter().map(|it| it.reference));
        let order = values
            .disk_order(&references)
            .map_err(|it| it.to_string())?;
        let mut reader = values.reader_for(&references, &order);
        // Read each value once, though one event's value is also the previous value of another.
        // Each item of `order` is a location and a position in `references`.
        for same in order.chunk_by(|a, b| references[a.1] == references[b.1]) {
            let value = reader.read(&references[same[0].1]);
            let value = Value::new(value.map_err(|error| error.to_string())?);
            same.iter()
                .for_each(|(_, position)| *targets[*position] = value.clone());
        }
        Ok(())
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

/// Decodes the record at `position` in `slice`. Also returns the lengths of the omitted values.
fn with_locators(record: &[u8], slice: SliceId, position: usize) -> (Option<Event>, [u32; 2]) {
    let (Some(packed), mut lengths) = (Packed::parse(record), [0; 2]) else {
        return (Record::decode_event(record), [0; 2]);
    };
    let locators = packed.event_references().map(|(reference, is_previous)| {
        lengths[usize::from(is_previous)] = reference.length;
        let locator = Locator {
            reference,
            slice,
            position,
            is_previous,
        };
        postcard::to_allocvec(&locator).expect("plain data encodes")
    });
    let mut row = Vec::new();
    let substituted = packed.substitute(&mut row, &Vec::from_iter(locators));
    (
        substituted.and_then(|()| Record::decode_event(&row)),
        lengths,
    )
}

fn decode_locators(locators: &[&mut Value]) -> Option<Vec<Locator>> {
    locators
        .iter()
        .map(|it| postcard::from_bytes(it).ok())
        .collect()
}

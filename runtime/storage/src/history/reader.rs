//! Reads history slices (files of past events). Their large values are stored apart, in *value
//! files*, and only those that the request needs are fetched.
//!
//! A slice is first decoded into an [`Outline`]: its events, with an encoded `Locator` in place of
//! each value that is in a value file. The locators of the wanted events are then *resolved*, which
//! replaces them by their values.

use std::sync::Arc;

use quorate_core::store::v3::KeyRange;
use quorate_core::store::{
    Event, HistoryLost, Outline, Row, RowKey, SliceEvents, SliceId, SliceReader, Value,
};
use quorate_core::wal::{Files as _, slice};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::{HEADER_MARKER, SliceFiles, is_marked};
use crate::values::ValueRef;
use crate::values::packed::Packed;

/// The number of values that a request reads between two checks of whether it is still wanted.
const BATCH_VALUES: usize = 4096;

/// Stands in for a value in an [`Outline`].
#[derive(Serialize, Deserialize)]
struct Locator {
    reference: ValueRef,
    slice: SliceId,
    /// The position of the event in its slice.
    position: usize,
    /// Whether this is the key's previous value, rather than the one that the event wrote.
    is_previous: bool,
}

/// Reads a slice with all its values.
pub fn read(files: &SliceFiles, id: SliceId) -> Result<SliceEvents, String> {
    files.read_selected(id, &|_| true)
}

/// Reads a slice for the watches of `keys`: see
/// [`Input::HistoryReadFor`](quorate_core::replica::Input::HistoryReadFor).
pub fn read_for(files: &SliceFiles, id: SliceId, keys: &[KeyRange]) -> Result<SliceEvents, String> {
    if !keys.iter().any(|keys| files.cache.may_change(id, keys)) {
        return Ok([].into());
    }
    files.read_selected(id, &|event| {
        keys.iter().any(|keys| keys.contains(&event.path))
    })
}

/// The reader of one request.
struct Request<'a> {
    files: &'a SliceFiles,
    is_wanted: &'a dyn Fn() -> bool,
}

impl SliceReader for Request<'_> {
    fn may_change(&mut self, slice: SliceId, keys: &KeyRange) -> bool {
        self.files.cache.may_change(slice, keys)
    }

    fn may_change_ttl(&mut self, slice: SliceId) -> bool {
        self.files.cache.may_change_ttl(slice)
    }

    fn outline(&mut self, slice: SliceId) -> Result<Outline, HistoryLost> {
        // A canceled request ends with the only error that this trait has.
        if !(self.is_wanted)() {
            return Err(HistoryLost);
        }
        let outline = self
            .files
            .cache
            .outline(slice, || self.files.read_outline(slice));
        outline.map_err(|what| lost(slice, &what))
    }

    fn resolve(&mut self, locators: &mut [&mut Value]) -> Result<(), HistoryLost> {
        for batch in locators.chunks_mut(BATCH_VALUES) {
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

    /// Replaces each of the encoded `locators` by the value that it stands for.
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
            let events = read(self, slice).map_err(|what| lost(slice, &what))?;
            for (locator, value) in same {
                let event = events.get(locator.position).ok_or(HistoryLost)?;
                let node = match locator.is_previous {
                    true => event.previous.as_ref(),
                    false => Some(&event.node),
                };
                ***value = node.and_then(|it| it.value.clone()).ok_or(HistoryLost)?;
            }
        }
        Ok(())
    }

    /// Reads a slice, and resolves the values of the selected events. The others keep locators.
    fn read_selected(
        &self,
        id: SliceId,
        is_selected: &dyn Fn(&Event) -> bool,
    ) -> Result<SliceEvents, String> {
        let outline = self.read_outline(id)?;
        if outline.omitted.is_empty() {
            return Ok(outline.rows);
        }
        let (mut rows, omitted) = (outline.rows.to_vec(), Arc::clone(&outline.omitted));
        // Leaves `rows` as the only owner of the events, so `make_mut` need not copy them.
        drop(outline);
        let mut locators = Vec::new();
        for (row, [value_bytes, previous_bytes]) in rows.iter_mut().zip(&*omitted) {
            if is_selected(row) {
                let event = Arc::make_mut(row);
                let before = event.previous.as_mut().and_then(|it| it.value.as_mut());
                // A length of zero means that the event has the value itself, not a locator.
                if *value_bytes > 0 {
                    locators.extend(event.node.value.as_mut());
                }
                if *previous_bytes > 0 {
                    locators.extend(before);
                }
            }
        }
        let decoded = decode_locators(&locators).ok_or("it contains an invalid event record")?;
        let read = self.read_values(&decoded, &mut locators);
        read.inspect_err(|_| self.note_failure(id))?;
        Ok(rows.into())
    }

    fn read_outline(&self, id: SliceId) -> Result<Outline, String> {
        let outline = self
            .try_read_outline(id)
            .inspect_err(|_| self.note_failure(id))?;
        self.cache.summarize(id, &outline.rows);
        Ok(outline)
    }

    fn try_read_outline(&self, slice: SliceId) -> Result<Outline, String> {
        let records = self.read_records(slice).map_err(|it| it.to_string())?;
        let (mut rows, mut omitted, mut row) = (Vec::new(), Vec::new(), Vec::new());
        let events = records.iter().filter(|it| !it.starts_with(&HEADER_MARKER));
        for (position, record) in events.enumerate() {
            // The lengths of the omitted value and previous value: see `Outline::omitted`.
            let mut lengths = [0; 2];
            let event = match Packed::parse(record) {
                None => decode(record),
                Some(packed) => {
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
                    let substituted = packed.substitute(&mut row, &Vec::from_iter(locators));
                    substituted.and_then(|()| decode(&row))
                }
            };
            rows.push(event.ok_or("it contains an invalid event record")?);
            omitted.push(lengths);
        }
        if omitted.iter().all(|lengths| *lengths == [0; 2]) {
            omitted.clear();
        }
        Ok(Outline::new(rows.into(), omitted))
    }

    /// Stores the value of each locator in its target.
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
}

fn lost(slice: SliceId, what: &str) -> HistoryLost {
    warn!(%slice, what, "cannot read a history slice; reporting its revisions as compacted");
    HistoryLost
}

fn decode_locators(locators: &[&mut Value]) -> Option<Vec<Locator>> {
    locators
        .iter()
        .map(|it| postcard::from_bytes(it).ok())
        .collect()
}

fn decode(record: &[u8]) -> Option<Arc<Event>> {
    let Row::Event(event) = Row::decode(&RowKey::Event(SliceId::ZERO), record)? else {
        return None;
    };
    Some(event)
}

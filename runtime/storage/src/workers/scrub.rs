//! Verifies the value files (which store large values) and the history files (*slices*) in the
//! background.
//!
//! A member reads most of these files only when it starts. Corruption must be found before that,
//! while the live values are still in memory and the garbage collector can repair their files.
//! Each *step* verifies a limited number of bytes, and a *pass* covers all files.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::Instant;
use quorate_core::store::{SliceId, SliceInfo};
use quorate_core::wal::{WalError, slice};

use crate::history;
use crate::shared::Shared;
use crate::values::{Reader, ValueRef, Values, is_corruption};

/// The directories are listed once in this many steps, which finds a deleted file long before a
/// pass over a large store would.
const STEPS_PER_LISTING: u32 = 10;

/// A file counts as at least this many bytes, since opening it has a cost too.
const FILE_BYTES_MIN: u64 = 16 << 10;

/// Locating a value counts as this many bytes, since it may read part of a value file's list.
const LOOKUP_BYTES: u64 = 256;

/// The progress of the current pass.
#[derive(Default)]
pub(super) struct Scrubber {
    next_step: Instant,
    next_pass: Option<Instant>,
    /// The steps since the directories were last listed.
    steps: u32,
    /// The numbers of the value files that this pass has yet to begin.
    files: VecDeque<u32>,
    /// The value file that is being verified.
    current_file: u32,
    /// The values in it that have yet to be verified.
    unverified: VecDeque<ValueRef>,
    slices: VecDeque<SliceId>,
}

impl Scrubber {
    /// Verifies the next files, if that is due. `slices` are those of the last checkpoint. No
    /// collection may be in progress, since the files that it deletes would seem lost.
    pub(super) fn step(&mut self, now: Instant, shared: &Shared, slices: &[Arc<SliceInfo>]) {
        if now < self.next_step {
            return;
        }
        let (limits, values) = (
            shared.layout.disk().limits(),
            shared.history.values.load_full(),
        );
        self.next_step = now + limits.check_interval;
        self.steps = (self.steps + 1) % STEPS_PER_LISTING;
        if self.steps == 0 {
            // Missing files are noted for repair. Ignore a failure to list the directory: the next
            // write reports a broken disk.
            let _ = values.check_presence();
            check_presence(shared, slices);
        }
        let next_pass = *self.next_pass.get_or_insert(now + first_pause(shared));
        if self.is_idle() && now >= next_pass {
            self.next_pass = Some(now + limits.scrub_interval);
            self.files = values.numbers().into();
            self.slices = slices.iter().map(|slice| slice.id).collect();
        }
        let (metrics, mut spent) = (&shared.metrics().files, 0);
        while !self.is_idle() && spent < limits.scrub_step_bytes {
            let bytes = self.verify_next(shared, &values, limits.scrub_step_bytes - spent);
            metrics.scrubbed_bytes.inc_by(bytes);
            spent += bytes.max(FILE_BYTES_MIN);
            metrics.scrub_passes.inc_by(self.is_idle().into());
        }
    }

    fn is_idle(&self) -> bool {
        self.files.is_empty() && self.unverified.is_empty() && self.slices.is_empty()
    }

    /// Verifies a slice, or about `budget` bytes of one value file. Returns how much it has read.
    fn verify_next(&mut self, shared: &Shared, values: &Values, budget: u64) -> u64 {
        if self.unverified.is_empty() {
            let Some(number) = self.files.pop_front() else {
                return (self.slices.pop_front()).map_or(0, |id| verify_slice(shared, values, id));
            };
            // Read from the disk, because the page cache would hide corruption there.
            values.evict_from_cache(number);
            match values.contents(number) {
                Ok(contents) => (self.current_file, self.unverified) = (number, contents.into()),
                Err(error) if is_corruption(&error) => values.note_corrupt_file(number),
                // Other errors say nothing about the file. The next pass tries it again.
                Err(_) => {}
            }
        }
        let (number, rest, mut bytes) = (self.current_file, &mut self.unverified, 0);
        let mut wanted = Vec::new();
        while bytes < budget
            && let Some(reference) = rest.pop_front()
        {
            bytes += u64::from(reference.length);
            // A collection may have moved or dropped the value.
            let location = values.locate(&reference).ok().flatten();
            if let Some(location) = location.filter(|it| it.file == number) {
                wanted.push((location, reference));
            }
        }
        let mut reader = Reader::planned(values, wanted.iter().map(|(at, it)| (*at, it.length)));
        // The reader itself requests the repair of a corrupt file, so the rest of it is skipped.
        if wanted.iter().any(|(_, it)| reader.read(it).is_err()) {
            rest.clear();
        }
        if rest.is_empty() {
            values.evict_from_cache(number);
        }
        bytes
    }
}

/// The delay before the first pass, since startup has just read the live values.
fn first_pause(shared: &Shared) -> Duration {
    shared.layout.disk().limits().scrub_interval / 10
}

/// Verifies a slice, its index and that its values exist. Returns about how much it has read.
fn verify_slice(shared: &Shared, values: &Values, id: SliceId) -> u64 {
    let files = &shared.history.directory;
    // The slice is already known to be lost, or was deleted for disk space.
    if history::is_marked(files, id) {
        return 0;
    }
    match history::read_records(files, id) {
        Ok(records) => {
            let references = history::references_in(&records);
            let order = values.disk_order(&references).unwrap_or_default();
            // A value is missing, so ask the next garbage collection to repair history.
            if order.iter().any(|(location, _)| location.is_none()) {
                values.suspect_history();
            }
            let bytes: u64 = records.iter().map(|record| record.len() as u64).sum();
            let index = shared.history.repair_index(id, &records);
            bytes + index.map_or(0, |it| it.len() as u64) + references.len() as u64 * LOOKUP_BYTES
        }
        Err(error) => {
            if matches!(error, WalError::Damaged { .. }) {
                values.suspect_history();
            }
            0
        }
    }
}

/// Marks the slices as lost whose files have disappeared.
fn check_presence(shared: &Shared, slices: &[Arc<SliceInfo>]) {
    let files = &shared.history.directory;
    let Ok(names) = shared.layout.disk().names(files.path()) else {
        return;
    };
    for info in slices {
        let name = slice::file_name(info.id);
        let exists = |name: &String| names.binary_search(name).is_ok();
        if !exists(&name) && !exists(&history::lost_marker(&name)) {
            let marked = history::mark_lost(files, info.id, "its file is missing");
            let is_new = marked.unwrap_or(false);
            shared.metrics().files.lost_slices.inc_by(is_new.into());
        }
    }
}

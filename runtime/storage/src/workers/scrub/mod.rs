//! Verifies a member's files in the background. The WAL thread verifies the WAL when asked to.
//!
//! A member reads most of its files only when it starts. Corruption must be found before that,
//! while the data is still in memory and the files can be repaired from it. Each step verifies a
//! limited number of bytes, and a *pass* covers the log, the small files, and the others whose turn
//! it is. It reads them from the disk, because the page cache would hide corruption there.

mod rotation;
mod slices;

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::Instant;
use quorate_core::store::{SliceId, SliceInfo};
use tracing::{error, warn};
use xxhash_rust::xxh3::Xxh3;

use crate::disk::{Disk, Mode, read_range};
use crate::error::{StartError, is_unreadable};
use crate::rows::RowFile;
use crate::shared::{Part, Shared};
use crate::values::{Reader, ValueRef, Values, is_corruption};
use rotation::Rotation;
use slices::{SliceListing, verify_slice};

/// After a failure that corrupt tables would explain, they are verified this many times faster.
const SUSPECT_SPEEDUP: u64 = 16;

/// The directories are listed once in this many steps, which finds a deleted or truncated file long
/// before a pass over a large store would.
const STEPS_PER_LISTING: u32 = 10;

/// A file counts as at least this many bytes, since opening it has a cost too.
const FILE_BYTES_MIN: u64 = 16 << 10;

#[derive(Default)]
pub(super) struct Scrubber {
    next_step: Instant,
    next_pass: Option<Instant>,
    is_in_pass: bool,
    rotation: Rotation,
    listing: SliceListing,
    steps: u32,
    /// A small file that the next step repairs. Not doing that at once gives a deletion of the
    /// whole directory time to show.
    corrupt_small_file: Option<String>,
    tables: TableScan,
    /// Whether the tables are to be verified without waiting for the next pass.
    are_tables_suspect: bool,
    /// That happens at most once per [`first_pause`], because a failure can have other causes.
    next_suspect_scan: Instant,
    /// The numbers of the value files that this pass has yet to begin.
    files: VecDeque<u32>,
    current_file: u32,
    unverified: VecDeque<ValueRef>,
    slices: VecDeque<SliceId>,
    segments: VecDeque<u64>,
}

#[derive(Default)]
struct TableScan {
    files: VecDeque<RowFile>,
    offset: u64,
    hasher: Xxh3,
    is_urgent: bool,
}

impl Scrubber {
    /// Verifies the next files, if that is due. `tables` and `slices` are those of the last
    /// checkpoint. No collection may be in progress, since the files that it deletes would seem
    /// lost.
    pub(super) fn step(
        &mut self,
        now: Instant,
        shared: &Shared,
        tables: &Path,
        slices: &[Arc<SliceInfo>],
    ) {
        if now < self.next_step {
            return;
        }
        let (limits, values) = (
            shared.layout.disk().limits(),
            shared.history.values.load_full(),
        );
        self.next_step = now + limits.check_interval;
        self.repair_small_file(shared);
        self.listing.add_new(shared, slices);
        self.steps = (self.steps + 1) % STEPS_PER_LISTING;
        if self.steps == 0 {
            // Missing files are noted for repair. Ignore a failure to list the directory: the next
            // write reports a broken disk.
            let _ = values.check_presence();
            self.listing.check(shared, slices);
            list_tables(shared, tables);
            self.verify_small_files(shared, false);
        }
        let next_pass = *self.next_pass.get_or_insert(now + first_pause(shared));
        if self.is_idle() && now >= next_pass {
            self.begin_pass(now, shared, tables, slices);
        }
        if now >= self.next_suspect_scan
            && !self.tables.is_urgent
            && mem::take(&mut self.are_tables_suspect)
        {
            self.next_suspect_scan = now + first_pause(shared);
            self.tables = TableScan::begin(shared, tables, true);
        }
        let (metrics, mut spent) = (&shared.metrics().files, 0);
        let speedup = if self.tables.is_urgent {
            SUSPECT_SPEEDUP
        } else {
            1
        };
        let budget = limits.scrub_step_bytes * speedup;
        // Half of the budget is left for the pass, unless one slice exceeds that.
        while spent < limits.scrub_step_bytes / 2
            && let Some(id) = shared.history.next_to_scrub()
        {
            let bytes = verify_slice(shared, &values, id);
            metrics.scrubbed_bytes.inc_by(bytes);
            spent += bytes.max(FILE_BYTES_MIN);
        }
        while !self.is_idle() && spent < budget {
            let piece = limits.scrub_step_bytes.min(budget - spent);
            let bytes = if self.tables.files.is_empty() {
                self.verify_next(shared, &values, piece)
            } else {
                self.tables.verify_next(shared, tables, piece)
            };
            metrics.scrubbed_bytes.inc_by(bytes);
            spent += bytes.max(FILE_BYTES_MIN);
        }
        if self.is_idle() && !shared.is_log_scrub_due.load(Ordering::Relaxed) {
            metrics
                .scrub_passes
                .inc_by(mem::take(&mut self.is_in_pass).into());
        }
    }

    /// Whether a step at `now` would list the directories.
    pub(super) fn is_listing_due(&self, now: Instant) -> bool {
        now >= self.next_step && self.steps + 1 == STEPS_PER_LISTING
    }

    fn begin_pass(
        &mut self,
        now: Instant,
        shared: &Shared,
        tables: &Path,
        slices: &[Arc<SliceInfo>],
    ) {
        let disk = shared.layout.disk();
        self.next_pass = Some(now + disk.limits().scrub_interval);
        self.is_in_pass = true;
        shared.is_log_scrub_due.store(true, Ordering::Relaxed);
        self.verify_small_files(shared, true);

        let bytes = disk.usage(tables)
            + disk.usage(shared.history.directory.path())
            + shared.backup_log.disk_bytes();
        let rotation = &mut self.rotation;
        rotation.begin_pass(now.since(Instant::default()), bytes, disk.limits());
        // A snapshot brings other files under the same numbers, and a new directory of tables.
        let mut is_due = |name: String| rotation.is_due(&format!("{} {name}", tables.display()));
        self.tables = TableScan::begin(shared, tables, false);
        self.tables.files.retain(|file| is_due(format!("{file:?}")));
        self.files = shared.history.values.load().numbers().into();
        self.files
            .retain(|number| is_due(format!("values {number}")));
        self.slices = slices.iter().map(|slice| slice.id).collect();
        self.slices.retain(|id| is_due(format!("slice {id}")));
        self.segments = shared.backup_log.segments();
        // The last segment still grows, so it counts as new until another follows it.
        let last = self.segments.back().copied();
        self.segments
            .retain(|&after| Some(after) == last || is_due(format!("segment {after}")));
    }

    /// Has the tables verified soon, because an operation on them has failed.
    pub(super) const fn suspect_tables(&mut self) {
        self.are_tables_suspect = true;
    }

    /// Verifies the next part of suspect tables without a pause. Returns whether none is left.
    pub(super) fn verify_suspect(&mut self, shared: &Shared, tables: &Path) -> bool {
        if mem::take(&mut self.are_tables_suspect) {
            self.tables = TableScan::begin(shared, tables, true);
        }
        let (piece, mut spent) = (shared.layout.disk().limits().scrub_step_bytes, 0);
        while self.tables.is_urgent && spent < piece * SUSPECT_SPEEDUP {
            spent += (self.tables.verify_next(shared, tables, piece)).max(FILE_BYTES_MIN);
        }
        !self.tables.is_urgent
    }

    /// For a stopping member: notes deleted and truncated files and corruption in suspect tables,
    /// and repairs the small files.
    pub(super) fn finish(&mut self, shared: &Shared, tables: &Path) -> Result<(), String> {
        let _ = shared.history.values.load().check_presence();
        list_tables(shared, tables);
        while !self.verify_suspect(shared, tables) {}
        let mut repaired = None;
        while let Some(name) = shared.layout.find_corrupt(false) {
            warn!(name, "repairing a corrupt or missing file before stopping");
            if repaired.as_ref() == Some(&name) {
                return Err(format!("cannot read {name} after writing it again"));
            }
            shared.layout.repair(&name).map_err(|it| it.to_string())?;
            repaired = Some(name);
        }
        Ok(())
    }

    pub(super) fn forget_tables(&mut self) {
        (self.tables, self.are_tables_suspect) = Default::default();
    }

    fn is_idle(&self) -> bool {
        self.tables.files.is_empty()
            && self.files.is_empty()
            && self.unverified.is_empty()
            && self.slices.is_empty()
            && self.segments.is_empty()
    }

    fn verify_small_files(&mut self, shared: &Shared, is_uncached: bool) {
        self.corrupt_small_file = shared.layout.find_corrupt(is_uncached);
        match &self.corrupt_small_file {
            Some(name) => {
                let what = format!(
                    "{} is corrupt or missing",
                    shared.layout.path().join(name).display()
                );
                shared.note_corruption(Part::SmallFile, &what);
            }
            None => shared.note_repair(Part::SmallFile),
        }
    }

    /// After a failure, the next listing finds the file again.
    fn repair_small_file(&mut self, shared: &Shared) {
        if let Some(name) = self.corrupt_small_file.take() {
            match shared.layout.repair(&name) {
                Ok(()) => self.verify_small_files(shared, false),
                Err(error) => error!(%error, "cannot repair a file; will retry"),
            }
        }
    }

    /// Verifies a segment, a slice, or about `budget` bytes of one value file. Returns how much it
    /// has read.
    fn verify_next(&mut self, shared: &Shared, values: &Values, budget: u64) -> u64 {
        if let Some(after) = self.segments.pop_front() {
            let (bytes, is_corrupt) = shared.backup_log.scrub(after);
            shared.metrics().files.corruptions.inc_by(is_corrupt.into());
            return bytes;
        }
        if self.unverified.is_empty() {
            let Some(number) = self.files.pop_front() else {
                return (self.slices.pop_front()).map_or(0, |id| verify_slice(shared, values, id));
            };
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

impl TableScan {
    fn begin(shared: &Shared, tables: &Path, is_urgent: bool) -> Self {
        let files = VecDeque::from(list_tables(shared, tables));
        Self {
            is_urgent: is_urgent && !files.is_empty(),
            files,
            ..Self::default()
        }
    }

    /// Verifies up to `budget` bytes of the first file. Returns how much it has read.
    fn verify_next(&mut self, shared: &Shared, tables: &Path, budget: u64) -> u64 {
        let start = self.offset;
        let verdict = self.read_next(shared.layout.disk(), budget);
        let bytes = self.offset - start;
        let is_intact = match verdict {
            Ok(None) => return bytes,
            Ok(Some(is_intact)) => is_intact,
            // Other errors say nothing about the file. The next pass tries it again.
            Err(error) => !is_corruption(&error) && !is_unreadable(&error),
        };
        // A compaction may have replaced the file since it was listed.
        if let Some(file) = self.files.pop_front()
            && !is_intact
            && list_tables(shared, tables).contains(&file)
        {
            shared.note_corruption(Part::Tables, &format!("{} is corrupt", file.path.display()));
        }
        (self.offset, self.hasher) = Default::default();
        self.is_urgent &= !self.files.is_empty();
        bytes
    }

    /// Reads on in the first file. Returns whether it is intact, once that is known.
    fn read_next(&mut self, disk: &Disk, budget: u64) -> io::Result<Option<bool>> {
        let RowFile { path, sum } = &self.files[0];
        let (found, file) = (disk.metadata(path)?, disk.open(path, Mode::Read)?);
        // A file without blocks is entirely sparse, and reads as zeros.
        if sum.is_none() && found.allocated == 0 {
            return Ok(Some(true));
        }
        if self.offset == 0 {
            file.evict_from_cache();
        }
        let bytes = found.length.saturating_sub(self.offset).min(budget);
        let piece = read_range(&*file, self.offset..self.offset + bytes)?;
        self.hasher.update(&piece);
        self.offset += bytes;
        if sum.is_none() && piece.iter().any(|&byte| byte != 0) {
            return Ok(Some(false));
        }
        if self.offset < found.length {
            return Ok(None);
        }
        file.evict_from_cache();
        Ok(Some(sum.is_none_or(|sum| sum == self.hasher.digest128())))
    }
}

/// The files of the table store. If corruption prevents listing them, that is noted.
fn list_tables(shared: &Shared, tables: &Path) -> Vec<RowFile> {
    let (path, what) = match shared.layout.disk().row_files(tables) {
        Ok(files) => return files,
        Err(StartError::Damaged(damage)) => (damage.path, damage.what),
        Err(StartError::Io { path, source, .. }) if is_unreadable(&source) => {
            (path, source.to_string())
        }
        Err(_) => return Vec::new(),
    };
    shared.note_corruption(Part::Tables, &format!("{}: {what}", path.display()));
    Vec::new()
}

/// The delay before the first pass, since startup has just read the live values.
fn first_pause(shared: &Shared) -> Duration {
    shared.layout.disk().limits().scrub_interval / 10
}

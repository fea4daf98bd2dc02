//! Builds and verifies new tables from a snapshot. This blocks.
//!
//! The rows go to a new generation of tables, and the slices wait in the directory `incoming` until
//! the snapshot is installed.

use std::collections::BTreeMap;
use std::io;
use std::iter::Peekable;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_core::snapshot::{Part, SnapshotHeader, SnapshotRefusal};
use quorate_core::space::Eviction;
use quorate_core::store::{SliceId, SliceInfo, SliceSum, Store, Value};
use quorate_core::wal::{Files as _, slice};

use crate::disk::{Disk, File, Mode, unless_missing};
use crate::files::Directory;
use crate::history::{self, SliceFiles, Summer, index};
use crate::layout::Layout;
use crate::load::load;
use crate::rows::{Change, TablesError};
use crate::tables::Tables;
use crate::values::packed::Packed;
use crate::values::{Reader, ValueRef, Values, Writer};

type Parts<'a> = dyn Iterator<Item = Part> + 'a;

#[derive(Debug)]
pub(super) struct Builder<'a> {
    layout: &'a Layout,
    pub(super) tables: PathBuf,
    pub(super) incoming: Directory,
}

/// A verified snapshot that is not installed yet.
#[derive(Debug)]
pub struct VerifiedSnapshot {
    pub(super) store: Box<Store>,
    pub(super) tables: Tables,
    pub(super) slices: Vec<String>,
    /// The slices that arrived with references to the sender's values.
    pub(super) packed_slices: Vec<Arc<SliceInfo>>,
}

/// Why a snapshot could not be built.
#[derive(Debug)]
pub struct BuildError {
    /// The refusal to send to the sender.
    pub refusal: SnapshotRefusal,
    /// The cause.
    pub what: String,
}

impl<'a> Builder<'a> {
    pub(super) fn new(layout: &'a Layout, generation: u64) -> Self {
        Self {
            layout,
            tables: layout.tables(generation),
            incoming: Directory::new(layout.incoming(), layout.disk().clone()),
        }
    }

    /// Builds and verifies the snapshot `header` from its parts as they arrive. The slices that do
    /// not arrive are taken from `local`.
    ///
    /// # Errors
    ///
    /// The disk failed, or the data does not match the header. The partial files are removed.
    pub(super) fn build(
        &self,
        header: &SnapshotHeader,
        parts: &mut Parts<'_>,
        local: &SliceFiles,
    ) -> Result<VerifiedSnapshot, BuildError> {
        let built = self.prepare().map_err(disk_error).and_then(|()| {
            let (tables, parts) = (
                Tables::open(self.disk(), &self.tables)?,
                &mut parts.peekable(),
            );
            let received = write_values(&tables, parts)?;
            let first = self.write_slices(parts)?;
            let is_packing = header.packing.is_some() || self.layout.allows_value_files();
            let writer = is_packing.then(|| Writer::new(tables.values()));
            write_rows(&tables, writer, first, parts, &received)?;
            self.verify(header.clone(), tables, local, &received)
        });
        if built.is_err() {
            self.clear();
        }
        built
    }

    pub(super) fn clear(&self) {
        // Any leftovers are removed before the next snapshot, or at the next start.
        let _ = self.disk().remove_directory(&self.tables);
        let _ = self.disk().remove_directory(self.incoming.path());
    }

    const fn disk(&self) -> &Disk {
        self.layout.disk()
    }

    fn prepare(&self) -> io::Result<()> {
        for directory in [&self.tables, self.incoming.path()] {
            unless_missing(self.disk().remove_directory(directory))?;
            self.disk().make_directory(directory)?;
        }
        self.disk().sync_directory(self.layout.path())
    }

    /// Writes the slices, and returns the first part that follows them.
    fn write_slices(&self, parts: &mut Parts<'_>) -> Result<Option<Part>, BuildError> {
        let mut open: Option<(SliceId, Box<dyn File>)> = None;
        for part in parts {
            let Part::Slice { id, bytes, is_last } = part else {
                return Ok(Some(part));
            };
            if open.as_ref().is_none_or(|(open_id, _)| *open_id != id) {
                let path = self.incoming.path().join(slice::file_name(id));
                let file = self.disk().open(&path, Mode::CreateNew);
                open = Some((id, file.map_err(disk_error)?));
            }
            let (_, file) = open.as_mut().expect("the file was just opened");
            file.append(&bytes).map_err(disk_error)?;
            if is_last {
                file.sync_all().map_err(disk_error)?;
                open = None;
            }
        }
        Ok(None)
    }

    /// Indexes a slice that has arrived, and returns its sum, unless it is corrupt or lacks a
    /// value.
    fn sum_of_received(
        &self,
        info: &SliceInfo,
        values: &Values,
        received: &Received,
    ) -> Option<SliceSum> {
        let (mut sum, mut has_values) = (Summer::default(), true);
        let index = index::Built::read(&self.incoming, info.id, |record| {
            has_values &= received.has_values_of(Packed::parse(record));
            sum.add(record);
        });
        index
            .ok()
            .filter(|_| has_values)?
            .write(&self.incoming, info.id);
        if info.adds_up_to(&sum.finish()?) {
            return sum.finish();
        }
        // It may be from before cluster format 6.
        sum_with_values(&self.incoming, info.id, values, |_, _| {})
    }

    fn verify(
        &self,
        mut header: SnapshotHeader,
        tables: Tables,
        local: &SliceFiles,
        received: &Received,
    ) -> Result<VerifiedSnapshot, BuildError> {
        let mut store = load(&tables).map_err(corruption_error)?;
        let slices = Vec::from_iter(store.slices().cloned());
        let (mut sums, mut writer) = (BTreeMap::new(), Writer::new(tables.values()));
        // Each slice is left out (`bytes` is `None`: the sender lacks it, or this member declined
        // it), was received, or is reused from this member's history. Go from newest to oldest: if
        // a slice to reuse is gone, it and all older ones count as left out.
        let (mut is_evicted, mut packed_slices) = (false, Vec::new());
        for file in header.slices.iter_mut().rev() {
            if is_evicted {
                file.bytes = None;
            }
            let path = self.incoming.path().join(slice::file_name(file.id));
            let position = slices.binary_search_by_key(&file.id, |info| info.id);
            let info = position.ok().map(|at| &slices[at]);
            let sum = if file.bytes.is_none() {
                None
            } else if self.disk().exists(&path).map_err(disk_error)? {
                packed_slices.extend(info.filter(|_| header.packing.is_some()).cloned());
                info.and_then(|info| self.sum_of_received(info, tables.values(), received))
            } else {
                let sum = history::adopt(local, file.id, &mut writer, &self.incoming);
                // This member may have evicted or trimmed the slice since it offered to reuse it.
                let kept = local.directory.path().join(slice::file_name(file.id));
                is_evicted = !self.disk().exists(&kept).map_err(disk_error)?;
                if is_evicted {
                    file.bytes = None;
                }
                sum.map_err(disk_error)?
            };
            if file.bytes.is_none() {
                history::evict(&self.incoming, file.id).map_err(disk_error)?;
            } else if let Some(sum) = sum {
                sums.insert(file.id, sum);
            }
        }
        writer.finish().map_err(disk_error)?;
        let verified = header.verify(&store, |id| sums.get(&id).copied());
        verified.map_err(corruption_error)?;
        // Tell the store which of its slices are absent, so that it does not offer that history.
        if let Some(eviction) = Eviction::marked(&slices, |id| !sums.contains_key(&id)) {
            store.history_evicted(eviction.through);
        }
        Ok(VerifiedSnapshot {
            store: Box::new(store),
            tables,
            slices: self.incoming.list().map_err(disk_error)?,
            packed_slices,
        })
    }
}

/// The sum of a slice, unless it or one of its values is unreadable.
fn sum_with_values(
    files: &Directory,
    id: SliceId,
    values: &Values,
    mut on_value: impl FnMut(ValueRef, &[u8]),
) -> Option<SliceSum> {
    let (mut sum, mut reader) = (Summer::default(), Reader::new(values));
    let add = |record: &[u8]| {
        sum.add_loading(record, |reference| {
            let value = reader.read(reference)?;
            on_value(*reference, value);
            Ok(Value::new(value))
        });
    };
    history::visit_records(files, id, add).ok()?;
    sum.finish()
}

/// Copies the values of this member's own slice `info` to `tables`, and returns whether the slice
/// is intact and can now be read with them.
pub(super) fn keep_local(local: &SliceFiles, info: &SliceInfo, tables: &Tables) -> bool {
    if history::is_marked(&local.directory, info.id) {
        return false;
    }
    let mut writer = Writer::new(tables.values());
    let copy = |reference, value: &[u8]| writer.add(reference, value);
    let sum = sum_with_values(&local.directory, info.id, &local.values.load(), copy);
    writer.finish().is_ok() && sum.is_some_and(|sum| info.adds_up_to(&sum))
}

/// The values that have arrived, ascending.
struct Received(Vec<ValueRef>);

impl Received {
    fn has_values_of(&self, row: Option<Packed<'_>>) -> bool {
        let mut references = row.iter().flat_map(Packed::references);
        references.all(|reference| self.0.binary_search(&reference).is_ok())
    }
}

/// Verifies and writes the values at the start of `parts`.
fn write_values(
    tables: &Tables,
    parts: &mut Peekable<&mut Parts<'_>>,
) -> Result<Received, BuildError> {
    let (mut writer, mut received) = (Writer::new(tables.values()), Vec::new());
    while let Some(Part::Values(values)) = parts.next_if(|it| matches!(it, Part::Values(_))) {
        for (reference, value) in values {
            if !reference.matches(&value) {
                return Err(corruption_error("a value does not match its digest"));
            }
            writer.append(reference, &value);
            received.push(reference);
        }
        if writer.has_failed() {
            break;
        }
    }
    writer.finish().map_err(disk_error)?;
    Ok(Received(received))
}

fn write_rows(
    tables: &Tables,
    writer: Option<Writer>,
    first: Option<Part>,
    parts: &mut Parts<'_>,
    received: &Received,
) -> Result<(), BuildError> {
    let mut rows = Rows {
        parts,
        next: first,
        batch: Vec::new().into_iter(),
        is_complete: false,
    };
    let mut has_values = true;
    let checked = rows.by_ref().inspect(|(key, row)| {
        let packed = row.as_ref().and_then(|row| Packed::of_row(key, row));
        has_values &= received.has_values_of(packed);
    });
    tables.ingest(writer, checked)?;
    match rows.is_complete && has_values {
        true => Ok(()),
        false => Err(corruption_error("snapshot is incomplete")),
    }
}

struct Rows<'a, 'b> {
    parts: &'a mut Parts<'b>,
    next: Option<Part>,
    batch: std::vec::IntoIter<(Value, Value)>,
    is_complete: bool,
}

impl Iterator for Rows<'_, '_> {
    type Item = Change;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, row)) = self.batch.next() {
                return Some((key.to_vec(), Some(row.to_vec())));
            }
            match self.next.take().or_else(|| self.parts.next())? {
                Part::Rows(rows) => self.batch = rows.into_iter(),
                Part::End => {
                    self.is_complete = true;
                    return None;
                }
                Part::Values(_) | Part::Slice { .. } => return None,
            }
        }
    }
}

fn corruption_error(description: impl Into<String>) -> BuildError {
    BuildError {
        refusal: SnapshotRefusal::Damaged,
        what: description.into(),
    }
}

fn disk_error(error: impl std::fmt::Display) -> BuildError {
    BuildError {
        refusal: SnapshotRefusal::Disk,
        what: error.to_string(),
    }
}

impl From<TablesError> for BuildError {
    fn from(error: TablesError) -> Self {
        disk_error(error.what)
    }
}

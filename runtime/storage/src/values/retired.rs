//! Keeps a deleted value file readable for the views of the store that may still need it.
//!
//! A collection knows only what is on disk. But a backup, a page of a list or a pending reply can
//! be older than the checkpoint, and refer to a cold value that has since been deleted. So while
//! there are such views, a file is *retired*: it is deleted as usual, but stays open, and so keeps
//! its space. Its space is freed when those views have ended, or earlier if it is needed.

use std::io;
use std::ops::RangeInclusive;
use std::sync::OnceLock;

use quorate_core::store::OlderViews;

use super::{ValueId, ValueRef, Values, file};
use crate::disk::{File, Mode, read_range, unless_missing};

pub(super) struct Retired {
    number: u32,
    file: Box<dyn File>,
    indexes: RangeInclusive<u64>,
    views: OlderViews,
    /// The offset of each value, sorted by ID. Most retired files are never read.
    offsets: OnceLock<Vec<(ValueId, u32)>>,
}

impl Retired {
    /// Opens the file with these `contents`, unless it is gone.
    pub(super) fn open(
        values: &Values,
        number: u32,
        contents: &[ValueRef],
        views: &OlderViews,
    ) -> io::Result<Option<Self>> {
        let file = unless_missing(values.disk.open(&values.path(number), Mode::Read))?;
        let indexes = contents.iter().map(ValueRef::index);
        let indexes = indexes.clone().min().zip(indexes.max());
        Ok(file.zip(indexes).map(|(file, (first, last))| Self {
            number,
            file,
            indexes: first..=last,
            views: views.clone(),
            offsets: OnceLock::new(),
        }))
    }

    fn read(&self, reference: &ValueRef) -> Option<Vec<u8>> {
        let offsets = match self.offsets.get() {
            Some(offsets) => offsets,
            None => {
                let offsets = self.read_offsets()?;
                self.offsets.get_or_init(|| offsets)
            }
        };
        let position = offsets.binary_search_by_key(&reference.id, |it| it.0);
        let start = u64::from(offsets[position.ok()?].1);
        let value = read_range(&*self.file, start..start + u64::from(reference.length));
        value.ok().filter(|it| reference.matches(it))
    }

    fn read_offsets(&self) -> Option<Vec<(ValueId, u32)>> {
        let (mut offsets, mut offset) = (Vec::new(), 0_u32);
        for value in file::contents_of(&*self.file, self.number).ok()?.values {
            offsets.push((value.id, offset));
            offset = offset.saturating_add(value.length);
        }
        offsets.sort_unstable();
        Some(offsets)
    }
}

impl Values {
    /// Reads a value that no indexed file has.
    pub(super) fn read_retired(&self, reference: &ValueRef) -> Option<Vec<u8>> {
        let mut files = self.lock().retired.clone();
        files.retain(|file| file.indexes.contains(&reference.index()));
        files.iter().find_map(|file| file.read(reference))
    }

    pub(crate) fn has_retired_files(&self) -> bool {
        !self.lock().retired.is_empty()
    }

    /// Closes the retired files that no view needs, or all of them if that `is_urgent`.
    pub(crate) fn release_retired(&self, is_urgent: bool) {
        let is_unneeded = |file: &mut std::sync::Arc<Retired>| is_urgent || !file.views.are_open();
        // Closing frees their space, which takes long, so the lock is released first.
        let released = Vec::from_iter(self.lock().retired.extract_if(.., is_unneeded));
        drop(released);
    }
}

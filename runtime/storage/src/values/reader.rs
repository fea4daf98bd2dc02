//! Reads values from their files.

use std::io::{self, ErrorKind};
use std::ops::Range;

use super::{Location, ValueRef, Values, file, is_corruption};
use crate::disk::{File, Mode};

/// Reads and verifies values. It keeps one file open.
pub(crate) struct Reader<'a> {
    values: &'a Values,
    /// The open file, with its number and length.
    open: Option<(u32, Box<dyn File>, u64)>,
    read_ahead: u64,
    /// Whether what was read leaves the kernel's page cache.
    is_uncached: bool,
    /// The part of the open file that is in `buffer`.
    buffered: Range<u64>,
    buffer: Vec<u8>,
}

impl<'a> Reader<'a> {
    /// For values in any order.
    pub(crate) const fn new(values: &'a Values) -> Self {
        Self {
            values,
            open: None,
            read_ahead: 0,
            is_uncached: false,
            buffered: 0..0,
            buffer: Vec::new(),
        }
    }

    /// For values in the order of their locations.
    pub(crate) fn sequential(values: &'a Values) -> Self {
        Self {
            read_ahead: values.disk.limits().piece_bytes as u64,
            ..Self::new(values)
        }
    }

    /// Like [`Self::sequential`], for values that stay in memory. Caching their files as well would
    /// take as much memory again, and allocating it slows down the start.
    pub(crate) fn uncached(values: &'a Values) -> Self {
        Self {
            is_uncached: true,
            ..Self::sequential(values)
        }
    }

    /// # Errors
    ///
    /// `InvalidData` if the value is missing or corrupt.
    pub(crate) fn read(&mut self, reference: &ValueRef) -> io::Result<&[u8]> {
        let values = self.values;
        let invalid = |problem| {
            let index = reference.id.index;
            let message = format!("the value of index {index} is {problem}");
            io::Error::new(ErrorKind::InvalidData, message)
        };
        let failed = |location: Location, error| {
            let error = file::at(&values.path(location.file), &error);
            if is_corruption(&error) {
                values.note_corruption(Some(location.file));
            }
            error
        };
        let (location, range) = loop {
            let missing = || file::at(&values.directory, &invalid("missing"));
            let location = values.locate(reference).ok_or_else(missing)?;
            match self.fill(location, reference.length) {
                Ok(range) => break (location, range),
                // A collection has just moved it.
                Err(_) if values.locate(reference) != Some(location) => {}
                Err(error) => return Err(failed(location, error)),
            }
        };
        let value = self.buffer.get(range).filter(|it| reference.matches(it));
        value.ok_or_else(|| failed(location, invalid("corrupt")))
    }

    /// Reads a value into the buffer unless it is there, and returns its range in the buffer.
    fn fill(&mut self, location: Location, length: u32) -> io::Result<Range<usize>> {
        let (_, file, file_bytes) = match &mut self.open {
            Some(open) if open.0 == location.file => open,
            open => {
                let path = self.values.path(location.file);
                let file = self.values.disk.open(&path, Mode::Read)?;
                let bytes = file.length()?;
                self.buffered = 0..0;
                if let Some((_, finished, _)) = open.as_ref().filter(|_| self.is_uncached) {
                    finished.evict_from_cache();
                }
                open.insert((location.file, file, bytes))
            }
        };
        let start = u64::from(location.offset);
        let end = start + u64::from(length);
        let size = |bytes: u64| usize::try_from(bytes).map_err(io::Error::other);
        if start < self.buffered.start || end > self.buffered.end {
            let until = end.max(start + self.read_ahead).min(*file_bytes);
            self.buffered = 0..0;
            self.buffer.resize(size(until.saturating_sub(start))?, 0);
            file.read_at(&mut self.buffer, start)?;
            self.buffered = start..until;
        }
        Ok(size(start - self.buffered.start)?..size(end - self.buffered.start)?)
    }
}

//! Reads large values from the value files, given the references that rows and events hold.

use std::io::{self, ErrorKind};
use std::ops::Range;

use quorate_core::store::{Unreadable, Value, ValueFiles};

use super::{Location, ValueRef, Values, file};
use crate::disk::{File, Mode};

/// Values are read together if at most this many bytes lie between them.
const GAP_BYTES_MAX: u64 = 256;

pub(crate) struct Reader<'a> {
    values: &'a Values,
    /// The number of the open file, and its handle.
    open: Option<(u32, Box<dyn File>)>,
    /// The files and ranges that will be read, in order. Each range is read at once.
    plan: Vec<(u32, Range<u64>)>,
    /// Whether to drop a file from the kernel's page cache when moving on to the next.
    is_uncached: bool,
    buffered: Range<u64>,
    buffer: Vec<u8>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(values: &'a Values) -> Self {
        Self::planned(values, [])
    }

    /// Creates a reader for the values with these locations and lengths, which must be sorted. It
    /// reads neighboring values with one system call, and skips the larger gaps between them.
    pub(crate) fn planned(
        values: &'a Values,
        wanted: impl IntoIterator<Item = (Location, u32)>,
    ) -> Self {
        let piece_bytes = values.disk.limits().piece_bytes as u64;
        let mut plan: Vec<(u32, Range<u64>)> = Vec::new();
        for (location, length) in wanted {
            let next = range_of(location, length);
            match plan.last_mut() {
                Some((file, last))
                    if *file == location.file
                        && next.start <= last.end + GAP_BYTES_MAX
                        && next.end <= last.start + piece_bytes =>
                {
                    last.end = last.end.max(next.end);
                }
                _ => plan.push((location.file, next)),
            }
        }
        Self {
            values,
            open: None,
            plan,
            is_uncached: false,
            buffered: 0..0,
            buffer: Vec::new(),
        }
    }

    /// Makes the reader drop finished files from the page cache, for values that stay in memory.
    /// Caching them too would take as much memory again, and allocating that slows down startup.
    pub(crate) fn uncached(self) -> Self {
        Self {
            is_uncached: true,
            ..self
        }
    }

    /// Reads a value and verifies its hash. Fails with `InvalidData` if it is missing or corrupt.
    pub(crate) fn read(&mut self, reference: &ValueRef) -> io::Result<&[u8]> {
        self.read_at(reference, None)
    }

    /// Like [`read`](Self::read), for a value that may have been located before.
    pub(crate) fn read_at(
        &mut self,
        reference: &ValueRef,
        mut known: Option<Location>,
    ) -> io::Result<&[u8]> {
        let values = self.values;
        let invalid = |problem| {
            let index = reference.id.index;
            let message = format!("the value of index {index} is {problem}");
            io::Error::new(ErrorKind::InvalidData, message)
        };
        loop {
            let missing = || file::at(&values.directory, &invalid("missing"));
            let location = known
                .take()
                .map_or_else(|| values.locate(reference), |it| Ok(Some(it)))?;
            let Some(location) = location else {
                self.buffered = 0..0;
                self.buffer = values.read_retired(reference).ok_or_else(missing)?;
                return Ok(&self.buffer);
            };
            let error = match self.fill(location, reference.length) {
                Ok(range) if reference.matches(&self.buffer[range.clone()]) => {
                    return Ok(&self.buffer[range]);
                }
                Ok(_) => invalid("corrupt"),
                Err(error) => error,
            };
            // Another copy may exist: a garbage collection may have just moved the value, or an
            // interrupted repair may have left one. Index all files, and retry if there is one.
            // Each call indexes one file. The argument only affects the order.
            while values.index_next(0)? {}
            if values.locate(reference)? == Some(location) {
                return Err(values.failed(location.file, &error));
            }
        }
    }

    /// Reads a value into the buffer unless it is there, and returns its range in the buffer.
    fn fill(&mut self, location: Location, length: u32) -> io::Result<Range<usize>> {
        let plan = &self.plan[self.plan.partition_point(|it| it.0 < location.file)..];
        let plan = &plan[..plan.partition_point(|it| it.0 == location.file)];
        let (_, file) = match &mut self.open {
            Some(open) if open.0 == location.file => open,
            open => {
                let path = self.values.path(location.file);
                let file = self.values.disk.open(&path, Mode::Read)?;
                // Announce all planned ranges of the file. The disk can then read them in parallel,
                // and the kernel does not read ahead into parts that are not wanted.
                plan.iter().for_each(|(_, it)| file.prefetch(it.clone()));
                self.buffered = 0..0;
                if let Some((_, finished)) = open.as_ref().filter(|_| self.is_uncached) {
                    finished.evict_from_cache();
                }
                open.insert((location.file, file))
            }
        };
        let Range { start, end } = range_of(location, length);
        let size = |bytes: u64| usize::try_from(bytes).map_err(io::Error::other);
        if start < self.buffered.start || end > self.buffered.end {
            // Read on to the end of the planned range, which buffers the values that follow.
            let planned = plan[..plan.partition_point(|it| it.1.start <= start)].last();
            let until = planned.map_or(end, |(_, range)| range.end.max(end));
            self.buffered = 0..0;
            self.buffer.resize(size(until - start)?, 0);
            file.read_at(&mut self.buffer, start)?;
            self.buffered = start..until;
        }
        Ok(size(start - self.buffered.start)?..size(end - self.buffered.start)?)
    }
}

fn range_of(location: Location, length: u32) -> Range<u64> {
    let start = u64::from(location.offset);
    start..start + u64::from(length)
}

impl ValueFiles for Values {
    fn on_replaced(&self) {
        self.lock().is_replaced = true;
    }

    fn read(&self, references: &[ValueRef]) -> Vec<Result<Value, Unreadable>> {
        let unreadable = |error: &io::Error| {
            let mut state = self.lock();
            // A corrupt file is on record, but a missing one may not be.
            state.are_rows_suspect |= state.corrupt_files.is_empty() && super::is_corruption(error);
            state.read_error = Some(error.to_string());
            Err(Unreadable(error.to_string()))
        };
        let order = match self.disk_order(references) {
            Ok(order) => order,
            Err(error) => return vec![unreadable(&error); references.len()],
        };
        let mut reader = self.reader_for(references, &order);
        let mut values = vec![Ok(Value::default()); references.len()];
        for &(location, position) in &order {
            values[position] = match reader.read_at(&references[position], location) {
                Ok(value) => Ok(Value::new(value)),
                Err(error) => unreadable(&error),
            };
        }
        values
    }
}

impl Values {
    /// Returns each value's location and its position in `references`, sorted by location. Missing
    /// values come first.
    pub(crate) fn disk_order(
        &self,
        references: &[ValueRef],
    ) -> io::Result<Vec<(Option<Location>, usize)>> {
        let mut order = Vec::from_iter((0..references.len()).map(|position| (None, position)));
        // Locate the values in the order of their IDs, so that the index reads each list only once.
        order.sort_unstable_by_key(|(_, position)| references[*position]);
        for (location, position) in &mut order {
            *location = self.locate_intact(&references[*position])?;
        }
        order.sort_unstable();
        Ok(order)
    }

    pub(crate) fn reader_for(
        &self,
        references: &[ValueRef],
        order: &[(Option<Location>, usize)],
    ) -> Reader<'_> {
        let wanted = order
            .iter()
            .filter_map(|(at, position)| Some(((*at)?, references[*position].length)));
        Reader::planned(self, wanted)
    }
}

//! An in-memory directory with fault injection, for tests, fuzzing and simulation.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

use super::files::{FileError, Files};

/// The unit in which a disk writes or loses data.
const SECTOR_BYTES: usize = 512;

/// In-memory [`Files`]. It tracks written and durable state separately to simulate crashes.
#[derive(Clone, Debug, Default)]
pub struct MemoryFiles {
    /// File contents by number, like inodes. The two name maps refer to these numbers.
    contents: BTreeMap<u64, Content>,
    next_content: u64,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// Directory changes since the last directory sync.
    renames: Vec<NameChange>,
    capacity: Option<u64>,
    /// How many more mutating calls succeed, if limited.
    changes_left: Option<u64>,
    syncs: u64,
}

#[derive(Clone, Debug, Default)]
struct Content {
    written: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors that the next sync writes.
    dirty: BTreeSet<usize>,
    /// A byte range that fails to read, even after a rename.
    unreadable: Range<u64>,
}

impl Content {
    const fn is_unreadable(&self, begin: u64, end: u64) -> bool {
        self.unreadable.start < end && begin < self.unreadable.end
    }

    fn keep(&mut self, sector: usize) {
        let begin = sector * SECTOR_BYTES;
        let end = (begin + SECTOR_BYTES).min(self.durable.len());
        self.durable[begin..end].copy_from_slice(&self.written[begin..end]);
    }
}

#[derive(Clone, Debug)]
struct NameChange {
    name: String,
    content: Option<u64>,
    /// For a rename, the old name, which is removed atomically.
    from: Option<String>,
}

impl MemoryFiles {
    /// An empty directory.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub const fn set_capacity(&mut self, bytes: Option<u64>) {
        self.capacity = bytes;
    }

    /// Lets `changes` more mutating calls succeed. Later ones take effect as unsynced changes but
    /// return an error, after which a test usually calls [`crash`](Self::crash).
    pub const fn fail_after(&mut self, changes: Option<u64>) {
        self.changes_left = changes;
    }

    /// Simulates a power loss. `keep` decides whether each unsynced sector, length change and
    /// directory change survives.
    pub fn crash(&mut self, mut keep: impl FnMut() -> bool) {
        for change in self.renames.drain(..) {
            if keep() {
                apply(&mut self.durable_names, &change);
            }
        }
        self.names.clone_from(&self.durable_names);
        for content in self.contents.values_mut() {
            if content.written.len() != content.durable.len() && keep() {
                content.durable.resize(content.written.len(), 0);
            }
            for sector in core::mem::take(&mut content.dirty) {
                if sector * SECTOR_BYTES < content.durable.len() && keep() {
                    content.keep(sector);
                }
            }
            content.written.clone_from(&content.durable);
        }
        self.changes_left = None;
    }

    /// Flips the bits `mask` of one durable byte, to simulate bit rot.
    ///
    /// # Panics
    /// If the file or the byte does not exist.
    pub fn flip(&mut self, name: &str, offset: usize, mask: u8) {
        let content = self.content_mut(name);
        content.written[offset] ^= mask;
        content.durable[offset] ^= mask;
    }

    /// Zeroes a range of a file, durably.
    ///
    /// # Panics
    /// If the file or the range does not exist.
    pub fn zero(&mut self, name: &str, range: Range<usize>) {
        let content = self.content_mut(name);
        content.written[range.clone()].fill(0);
        content.durable[range].fill(0);
    }

    /// Truncates a file to `bytes`, or extends it with zeros.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn cut(&mut self, name: &str, bytes: usize) {
        let content = self.content_mut(name);
        content.written.resize(bytes, 0);
        content.durable.resize(bytes, 0);
    }

    /// Deletes a file durably, as an outside process might.
    pub fn lose(&mut self, name: &str) {
        self.names.remove(name);
        self.durable_names.remove(name);
    }

    /// Makes a range of a file unreadable until it is written to, as when a disk remaps a bad
    /// sector. An empty range makes the file readable again.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn set_unreadable(&mut self, name: &str, range: Range<u64>) {
        self.content_mut(name).unreadable = range;
    }

    /// Returns the current contents of a file.
    ///
    /// # Panics
    /// If the file does not exist.
    #[must_use]
    pub fn bytes(&self, name: &str) -> &[u8] {
        &self.contents[&self.names[name]].written
    }

    /// The number of successful file syncs.
    #[must_use]
    pub const fn syncs(&self) -> u64 {
        self.syncs
    }

    /// The total size of all files in bytes.
    #[must_use]
    pub fn used(&self) -> u64 {
        let named = self.names.values().map(|content| &self.contents[content]);
        named.map(|content| content.written.len() as u64).sum()
    }

    fn content_mut(&mut self, name: &str) -> &mut Content {
        let content = self.contents.get_mut(&self.names[name]);
        content.expect("a name stands for a content")
    }

    fn content(&self, name: &str) -> Result<&Content, FileError> {
        let content = self.names.get(name).ok_or(FileError::NotFound)?;
        Ok(&self.contents[content])
    }

    fn change_name(&mut self, change: NameChange) {
        apply(&mut self.names, &change);
        self.renames.push(change);
    }

    /// Counts a mutating call, and fails once the limit from `fail_after` is used up.
    fn change(&mut self) -> Result<(), FileError> {
        match &mut self.changes_left {
            None => Ok(()),
            Some(0) => Err(FileError::Other("the disk is gone".into())),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }
}

impl Files for MemoryFiles {
    fn list(&self) -> Result<Vec<String>, FileError> {
        Ok(self.names.keys().cloned().collect())
    }

    fn len(&self, name: &str) -> Result<u64, FileError> {
        Ok(self.content(name)?.written.len() as u64)
    }

    fn allocate(&mut self, name: &str, bytes: u64) -> Result<(), FileError> {
        let replaced = self.len(name).unwrap_or(0);
        if let Some(capacity) = self.capacity
            && self.used() - replaced + bytes > capacity
        {
            return Err(FileError::Full);
        }
        let content = Content {
            written: vec![0; usize::try_from(bytes).map_err(|_| FileError::Full)?],
            ..Content::default()
        };
        self.contents.insert(self.next_content, content);
        self.change_name(NameChange {
            name: name.into(),
            content: Some(self.next_content),
            from: None,
        });
        self.next_content += 1;
        self.change()
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        let content = self.content(name)?;
        let end = offset + buffer.len() as u64;
        if content.is_unreadable(offset, end) {
            return Err(FileError::Other("unreadable sector".into()));
        }
        let range = usize::try_from(offset).ok().zip(usize::try_from(end).ok());
        let bytes = range.and_then(|(begin, end)| content.written.get(begin..end));
        let bytes = bytes.ok_or_else(|| FileError::Other("the file ends before".into()))?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        self.content(name)?;
        let end = offset + bytes.len() as u64;
        let content = self.content_mut(name);
        if content.is_unreadable(offset, end) {
            content.unreadable = 0..0;
        }
        let begin = usize::try_from(offset).expect("memory is addressable");
        let end = begin + bytes.len();
        assert!(end <= content.written.len(), "{name}: a write past its end");
        content.written[begin..end].copy_from_slice(bytes);
        let sectors = begin / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES);
        content.dirty.extend(sectors);
        self.change()
    }

    /// A failed sync marks the dirty sectors clean, as real kernels do (fault D11). Their data
    /// stays readable until a power loss, but no later sync writes it.
    fn sync(&mut self, name: &str) -> Result<(), FileError> {
        self.content(name)?;
        let changed = self.change();
        let content = self.content_mut(name);
        let dirty = core::mem::take(&mut content.dirty);
        changed?;
        content.durable.resize(content.written.len(), 0);
        for sector in dirty {
            content.keep(sector);
        }
        self.syncs += 1;
        Ok(())
    }

    fn sync_dir(&mut self) -> Result<(), FileError> {
        self.change()?;
        self.durable_names.clone_from(&self.names);
        self.renames.clear();
        let named: BTreeSet<u64> = self.names.values().copied().collect();
        self.contents.retain(|content, _| named.contains(content));
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), FileError> {
        self.content(from)?;
        self.change_name(NameChange {
            name: to.into(),
            content: Some(self.names[from]),
            from: Some(from.into()),
        });
        self.change()
    }

    fn remove(&mut self, name: &str) -> Result<(), FileError> {
        self.content(name)?;
        self.change_name(NameChange {
            name: name.into(),
            content: None,
            from: None,
        });
        self.change()
    }
}

fn apply(names: &mut BTreeMap<String, u64>, change: &NameChange) {
    if let Some(from) = &change.from {
        names.remove(from);
    }
    match change.content {
        Some(content) => names.insert(change.name.clone(), content),
        None => names.remove(&change.name),
    };
}

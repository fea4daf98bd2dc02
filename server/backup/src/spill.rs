//! Keeps the large values of a store that has no tables in a temporary file.
//!
//! Converting a backup and replaying a continuous one both build a store, which may be larger than
//! the memory. The file has no name, and so disappears with the process.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use quorate_core::membership::ClusterFormat;
use quorate_core::store::backup::{self, Record};
use quorate_core::store::{Store, Stored, Unreadable, Value, ValueFiles, ValueRef, ValueSource};
use quorate_storage::sync::lock;

/// This much stays in memory, so that a small store needs no file.
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// The values of one store.
#[derive(Debug)]
pub struct Spill {
    directory: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    file: Option<File>,
    file_bytes: u64,
    /// The values that follow those in the file.
    unwritten: Vec<u8>,
    offsets: HashMap<ValueRef, u64>,
}

impl Spill {
    /// A spill whose file, if it needs one, is on the file system of `directory`.
    #[must_use]
    pub fn new(directory: &Path) -> Arc<Self> {
        Arc::new(Self {
            directory: directory.to_owned(),
            state: Mutex::default(),
        })
    }

    /// Builds the store of a backup that was taken at the v2 index `index`.
    ///
    /// # Errors
    /// The records do not describe a valid store, or the file cannot be written.
    pub fn load_backup(
        self: Arc<Self>,
        index: u64,
        records: impl Iterator<Item = Record>,
    ) -> Result<Store, Box<dyn std::error::Error>> {
        let file = |value: &Stored| Ok::<_, Box<dyn std::error::Error>>(self.file(value)?);
        let mut store = backup::load_filing(index, ClusterFormat::MAX, records, file)?;
        store.set_source(ValueSource::new(self));
        Ok(store)
    }

    /// Saves a large value, and returns its cold form.
    pub(crate) fn file(&self, value: &Stored) -> io::Result<Stored> {
        let Some((reference, bytes)) = value.reference().zip(value.bytes()) else {
            return Ok(value.clone());
        };
        self.save(reference, bytes)?;
        Ok(Stored::filed(reference, None))
    }

    pub(crate) fn save(&self, reference: ValueRef, value: &[u8]) -> io::Result<()> {
        let state = &mut *lock(&self.state);
        let offset = state.file_bytes + state.unwritten.len() as u64;
        state.offsets.insert(reference, offset);
        state.unwritten.extend_from_slice(value);
        if state.unwritten.len() < MEMORY_BYTES_MAX {
            return Ok(());
        }
        state.flush(&self.directory).map_err(|error| {
            let directory = self.directory.display();
            io::Error::other(format!(
                "cannot write a temporary file in {directory}: {error}"
            ))
        })
    }
}

impl State {
    fn flush(&mut self, directory: &Path) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile_in(directory)?),
        };
        file.write_all_at(&self.unwritten, self.file_bytes)?;
        self.file_bytes += self.unwritten.len() as u64;
        self.unwritten.clear();
        Ok(())
    }

    fn read(&self, reference: &ValueRef) -> io::Result<Value> {
        let offset = self.offsets.get(reference);
        let offset = *offset.ok_or(io::ErrorKind::NotFound)?;
        let mut value = vec![0; reference.length as usize];
        match self.file.as_ref().filter(|_| offset < self.file_bytes) {
            Some(file) => file.read_exact_at(&mut value, offset)?,
            None => {
                let mut unwritten = io::Cursor::new(&self.unwritten);
                unwritten.set_position(offset - self.file_bytes);
                io::Read::read_exact(&mut unwritten, &mut value)?;
            }
        }
        match reference.matches(&value) {
            true => Ok(value.into()),
            false => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

impl ValueFiles for Spill {
    fn read(&self, references: &[ValueRef]) -> Vec<Result<Value, Unreadable>> {
        let (state, directory) = (lock(&self.state), self.directory.display());
        let unreadable = |error| Unreadable(format!("a temporary file in {directory}: {error}"));
        let values = references
            .iter()
            .map(|it| state.read(it).map_err(unreadable));
        values.collect()
    }
}

//! Syncs large tables incrementally.
//!
//! fjall syncs a table once, when it is complete. WAL writes to the same disk would queue behind
//! that one large flush.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::disk::unless_missing;

const BATCH_BYTES: usize = 2 << 20;

pub(super) struct Writeback {
    tables: PathBuf,
    /// Bytes written since the last sync.
    waiting: usize,
}

impl Writeback {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            tables: directory.join("tables"),
            waiting: 0,
        }
    }

    /// Counts `bytes` more as written, and syncs if a batch is complete.
    pub(super) fn wrote(&mut self, bytes: usize) -> io::Result<()> {
        self.waiting += bytes;
        if self.waiting < BATCH_BYTES {
            return Ok(());
        }
        self.waiting = 0;
        let Some(path) = newest(&self.tables)? else {
            return Ok(());
        };
        // A compaction may have replaced and removed the table in the meantime.
        unless_missing(File::open(path))?.map_or(Ok(()), |file| file.sync_data())
    }
}

/// The most recently created table. File names are increasing numbers.
fn newest(tables: &Path) -> io::Result<Option<PathBuf>> {
    let mut last = None;
    for entry in fs::read_dir(tables)? {
        let name = entry?.file_name();
        let number: Option<u64> = name.to_str().and_then(|name| name.parse().ok());
        last = last.max(number);
    }
    Ok(last.map(|number| tables.join(number.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Scratch;

    #[test]
    fn the_newest_table_has_the_greatest_number() {
        let scratch = Scratch::new();
        assert_eq!(newest(scratch.path()).expect("a directory"), None);
        for name in ["9", "10", "tmp", "a9"] {
            fs::write(scratch.path().join(name), b"").expect("written");
        }
        let path = newest(scratch.path()).expect("a directory");
        assert_eq!(path, Some(scratch.path().join("10")));
    }
}

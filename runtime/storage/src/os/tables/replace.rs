//! Replaces a corrupt table store by a new one in the same directory, where the value files stay.
//!
//! The new store is built in a subdirectory, whose name earlier releases ignore. Only `keyspaces`
//! has data, and it is exchanged in two renames. If a crash separates them, the old one is in the
//! subdirectory, which proves that the new one is complete.

use std::fs;
use std::io;
use std::path::Path;

use super::verify::{JOURNAL, KEYSPACES, LOCK, VERSION};
use super::{Fjall, Os};
use crate::disk::{FileSystem as _, unless_missing};
use crate::rows::{Changes, Compaction, Rows as _, TablesError};

const NEW: &str = ".new";
const OLD_KEYSPACES: &str = "keyspaces.old";

pub(in crate::os) fn replace(directory: &Path, rows: &mut Changes<'_>) -> Result<(), TablesError> {
    let new = directory.join(NEW);
    finish(directory)?;
    fs::create_dir(&new)?;
    let built = Fjall::open(&new, Compaction::Paused).and_then(|store| store.ingest(rows));
    let switched = built.and_then(|()| {
        for name in [VERSION, LOCK, JOURNAL] {
            fs::rename(new.join(name), directory.join(name))?;
        }
        Os.sync_directory(&new)?;
        Os.sync_directory(directory)?;
        unless_missing(fs::rename(
            directory.join(KEYSPACES),
            new.join(OLD_KEYSPACES),
        ))?;
        fs::rename(new.join(KEYSPACES), directory.join(KEYSPACES))?;
        Ok(())
    });
    let finished = finish(directory);
    switched.and(finished.map_err(TablesError::from))
}

/// Completes an exchange that was interrupted, and durably deletes the subdirectory.
pub(super) fn finish(directory: &Path) -> io::Result<()> {
    let new = directory.join(NEW);
    if !fs::exists(&new)? {
        return Ok(());
    }
    if fs::exists(new.join(OLD_KEYSPACES))? && !fs::exists(directory.join(KEYSPACES))? {
        unless_missing(fs::rename(new.join(KEYSPACES), directory.join(KEYSPACES)))?;
    }
    Os.sync_directory(directory)?;
    fs::remove_dir_all(&new)?;
    Os.sync_directory(directory)
}

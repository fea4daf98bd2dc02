//! Moves other programs' files, such as those of an interrupted rsync, out of fjall's way.
//!
//! fjall 3.1 fails or panics on a name that it does not expect. The manifest lists every file that
//! has data, so such a file is never needed. It is not ours to delete either.

use std::fs;
use std::io;
use std::path::Path;

use tracing::warn;

use super::Os;
use super::verify::{JOURNAL, KEYSPACE_NAMES, KEYSPACES, TABLES, is_numbered};
use crate::disk::{FileSystem as _, unless_missing};

/// The subdirectory that takes them. Earlier releases ignore a name that starts with a dot.
const STRAY: &str = ".stray";

/// Sets aside what would keep fjall from opening the store in `store`.
pub(super) fn set_aside(store: &Path) -> io::Result<()> {
    move_entries(store, store, |path| {
        let is_journal = path
            .extension()
            .is_some_and(|it| it.eq_ignore_ascii_case("jnl"));
        let is_text = path.file_name().is_some_and(|it| it.to_str().is_some());
        is_journal && !path.ends_with(JOURNAL) || !is_text
    })?;
    let keyspaces = store.join(KEYSPACES);
    move_entries(store, &keyspaces, |path| {
        !KEYSPACE_NAMES.iter().any(|it| path.ends_with(it))
    })?;
    for name in KEYSPACE_NAMES {
        // fjall would read that as its directory of large values, which the tables do not use.
        move_entries(store, &keyspaces.join(name), |path| path.ends_with("blobs"))?;
        // An unlisted table is left over from an interrupted checkpoint or compaction, and fjall
        // deletes it.
        let tables = keyspaces.join(name).join(TABLES);
        move_entries(store, &tables, |path| !is_numbered(path) || path.is_dir())?;
    }
    Ok(())
}

fn move_entries(store: &Path, directory: &Path, is_stray: fn(&Path) -> bool) -> io::Result<()> {
    for entry in unless_missing(fs::read_dir(directory))?
        .into_iter()
        .flatten()
    {
        let entry = entry?;
        let from = entry.path();
        if !is_stray(&from) {
            continue;
        }
        let mut aside = store.join(STRAY);
        while aside.symlink_metadata().is_ok() && !aside.is_dir() {
            aside.as_mut_os_string().push("~");
        }
        let mut to = aside.join(entry.file_name());
        while to.symlink_metadata().is_ok() {
            to.as_mut_os_string().push("~");
        }
        let moved = Os
            .make_directory(&aside)
            .and_then(|()| fs::rename(&from, &to));
        moved.map_err(|error| {
            let what = format!(
                "{} is not part of the tables, and cannot be moved ({error}); remove it",
                from.display()
            );
            io::Error::new(error.kind(), what)
        })?;
        warn!(
            ?from,
            ?to,
            "moved a file that is not part of the tables; delete it, since a purge does not"
        );
    }
    Ok(())
}

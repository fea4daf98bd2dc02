//! `import --from-data-dir`: converts a stopped etcd's data directory to a backup file.

use std::path::{Path, PathBuf};

use clap::Args;
use quorate_backup::etcd::{self, ReadOptions, Stores};
use quorate_util::text::shell_word;

use crate::atomic_file::{AtomicFile, in_file};
use crate::error::{Error, Result};
use crate::output::{self, errln};
use crate::snapshot::convert::write_backup;
use crate::snapshot::summary::Summary;

#[derive(Args)]
#[command(next_help_heading = "With --from-data-dir")]
#[group(conflicts_with_all = ["file", "from", "from_v3"])]
pub(super) struct Conversion {
    /// The backup file to write
    #[arg(long, value_name = "FILE", default_value = "etcd.backup")]
    to_file: PathBuf,
    /// etcd's --wal-dir, if it had one
    #[arg(long, value_name = "DIR", value_parser = crate::options::path_or_empty())]
    wal_dir: Option<PathBuf>,
    /// Which of etcd's two stores to read; needed if both have keys
    #[arg(long, value_name = "STORE", value_parser = ["v2", "v3", "both"])]
    only: Option<String>,
}

impl Conversion {
    pub(super) fn run(&self, data_dir: &Path, overwrite: bool, dry_run: bool) -> Result<Summary> {
        let path = &self.to_file;
        if !dry_run && !overwrite && path.exists() {
            return Err(in_file(path)(
                "already exists; choose another --to-file, or pass --overwrite",
            ));
        }
        check_not_swapped(data_dir)?;
        let reading = ReadOptions {
            wal_dir: self.wal_dir.clone().filter(|it| !it.as_os_str().is_empty()),
            stores: match self.only.as_deref() {
                None | Some("both") => Stores::Both,
                Some("v2") => Stores::V2,
                Some(_) => Stores::V3,
            },
            ..ReadOptions::default()
        };
        let progress = output::byte_progress("Reading", None);
        let source = etcd::read_data_dir(data_dir, &reading, |bytes| progress.inc(bytes));
        progress.finish_and_clear();
        let source = source.map_err(Error::new)?;
        // etcd keeps the v2 keys that it no longer serves, and quorate would show them in v3 too.
        if self.only.is_none() && source.has_v2_keys && source.has_v3_keys {
            return Err(in_file(data_dir)(
                "it has both v2 and v3 keys; pass --only both if clients still use the v2 keys, \
                 or --only v3 to leave them out",
            ));
        }
        let contents = source.contents;
        output::warn_all(&contents.warnings);
        // The user probably chose the wrong store. The message cannot promise that the other has
        // keys: it may be unreadable, or hold its keys only in the WAL.
        if let Some(store @ ("v2" | "v3")) = self.only.as_deref()
            && contents.header.keys == 0
        {
            return Err(in_file(data_dir)(format!(
                "the {store} store has no keys, so no key would be imported; leave out --only, and \
                 if that fails, import another member's directory"
            )));
        }

        let mut file = match dry_run {
            true => AtomicFile::create(&std::env::temp_dir().join("quorate-dry-run"))?,
            false => AtomicFile::create(path)?,
        };
        write_backup(contents, data_dir, &mut file)?;
        let summary = Summary::of_file(file.temporary.path())?;
        if dry_run {
            errln!("Dry run: {} was not written", path.display());
            return Ok(summary);
        }
        file.commit()?;
        let name = shell_word(&path.to_string_lossy());
        errln!("Wrote and verified {name}. Next: quoratectl snapshot restore {name}");
        Ok(summary)
    }
}

/// Refuses a directory on which quorate has served, because etcd's files lack those writes.
fn check_not_swapped(data_dir: &Path) -> Result<()> {
    // Users also name the subdirectory `member`.
    let top = match data_dir.join("snap").is_dir() {
        true => data_dir.join(".."),
        false => data_dir.to_owned(),
    };
    let state = quorate_runtime::internal::DirectoryState::read(&top.join(etcd::CONVERTED));
    // Files that are too damaged to tell may hold writes too.
    if top.join(etcd::RECEIPT).exists() || state.map_or(true, |it| it.is_initialized) {
        return Err(in_file(data_dir)(
            "quorate has run on this directory, and etcd's files lack its writes; save the data \
             with `quoratectl snapshot save FILE --data-dir DIR`. For only what etcd wrote, copy \
             the subdirectory `member` to an empty directory, and import that",
        ));
    }
    Ok(())
}

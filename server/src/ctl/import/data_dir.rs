//! `import --from-data-dir`: converts a stopped etcd's data directory to a backup file.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate::backup::etcd;
use quorate::backup::format::{self, Reader};
use quorate_core::store::backup;

use crate::atomic_file::{AtomicFile, in_file};
use crate::error::{Error, Result};
use crate::output::{self, errln};
use crate::snapshot::summary::Summary;

#[derive(Args)]
#[command(next_help_heading = "With --from-data-dir")]
#[group(conflicts_with_all = ["file", "from", "from_v3"])]
pub(super) struct Conversion {
    /// The backup file to write
    #[arg(long, value_name = "FILE", default_value = "etcd.backup")]
    to_file: PathBuf,
    /// etcd's --wal-dir, if it had one
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Also apply the last log entries, which a killed member had not recorded as committed
    #[arg(long)]
    include_uncommitted: bool,
}

impl Conversion {
    pub(super) fn run(&self, data_dir: &Path, overwrite: bool, dry_run: bool) -> Result<Summary> {
        let path = &self.to_file;
        if !dry_run && !overwrite && path.exists() {
            return Err(in_file(path)(
                "already exists; choose another --to-file, or pass --overwrite",
            ));
        }
        let progress = output::byte_progress("Reading", None);
        let advance = |bytes| progress.inc(bytes);
        let import = etcd::read(
            data_dir,
            self.wal_dir.as_deref(),
            self.include_uncommitted,
            advance,
        );
        progress.finish_and_clear();
        let import = import.map_err(Error::new)?;
        for warning in &import.warnings {
            errln!("Warning: {warning}");
        }
        let records = |label| {
            let progress = output::count_progress(label, Some(import.records.len() as u64));
            progress.wrap_iter(import.records.iter().cloned())
        };
        // A trial restore finds any problem while etcd can still be started again.
        backup::load(import.header.index, records("Checking")).map_err(in_file(data_dir))?;

        let mut chunks = format::encode(import.header, records("Writing"));
        if dry_run {
            let bytes: Vec<u8> = chunks.flatten().collect();
            errln!("Dry run: {} was not written", path.display());
            let summary =
                Reader::new(&*bytes).and_then(|reader| Summary::read(reader, "Verifying"));
            return summary.map_err(Error::new);
        }
        let mut file = AtomicFile::create(path)?;
        chunks
            .try_for_each(|chunk| file.temporary.write_all(&chunk))
            .map_err(in_file(path))?;
        let summary = Summary::of_file(file.temporary.path())?;
        file.commit()?;
        let name = output::double_quoted(&path.to_string_lossy());
        errln!("Wrote and verified {name}. Next: quoratectl snapshot restore {name}");
        Ok(summary)
    }
}

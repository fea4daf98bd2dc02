//! `snapshot save`: writes a backup of a running cluster or of a stopped member's directory.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate::backup::format::{self, Reader};
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use super::download;
use super::summary::Summary;
use crate::atomic_file::{AtomicFile, in_file};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::Options;
use crate::output::errln;
use crate::signals::Signals;

#[derive(Args)]
pub(crate) struct Save {
    file: PathBuf,
    /// If the member at --endpoints has no quorum, save what it holds, and report its age
    #[arg(long)]
    allow_stale: bool,
    /// Read the data directory of a stopped member instead, without changing it
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl Save {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        // Connecting may prompt for a password, which a signal must still be able to interrupt.
        let download = match self.data_dir {
            Some(_) => None,
            None => Some(self.request(options).await?),
        };
        let mut signals = Signals::new()?;
        let file = AtomicFile::create(&self.file)?;
        let save = async {
            let Some(download) = download else {
                let data_dir = self.data_dir.clone().unwrap_or_default();
                return read_directory(data_dir, file.temporary.path()).await;
            };
            let age = download.age;
            let download = download.copy_to(file.temporary.reopen()?);
            let summary = download.process(|body| Summary::read(Reader::new(body)?, "Saving"));
            Ok((summary.await?, age))
        };
        let saved = tokio::select! {
            saved = save => saved,
            _ = signals.recv() => Err(Error::new("interrupted")),
        };
        let path = self.file.display();
        let failed = |error| Error::new(format!("cannot save {path}: {error}"));
        let (mut summary, age) = saved.map_err(failed)?;
        file.commit()?;
        if let Some(age) = age {
            summary.age_seconds = Some(age.as_secs());
            errln!(
                "Warning: this is one member's state from {} ago, not confirmed by a quorum. It \
                 may lack acknowledged writes; use the member with the highest index",
                time::Duration::seconds(age.as_secs().try_into().unwrap_or(i64::MAX))
            );
        }
        errln!("Snapshot saved at {path}");
        summary.print(options.is_json());
        Ok(())
    }

    async fn request(&self, options: &Options) -> Result<download::Download> {
        if self.allow_stale {
            // The members' states differ, so only those that the user named may respond.
            let mut options = options.clone();
            options.no_sync = true;
            return download::start_stale(&Client::connect(&options).await?).await;
        }
        let download = download::start(&Client::connect(options).await?).await;
        download.map_err(|error| match error.is_transient() {
            true => Error::unavailable(format!(
                "{error}\nHint: without a quorum, --allow-stale saves what one member holds"
            )),
            false => error,
        })
    }
}

/// Writes the backup of a directory to the existing file `to`, and returns the age of its state.
async fn read_directory(data_dir: PathBuf, to: &Path) -> Result<(Summary, Option<Duration>)> {
    // Next to the backup, because the system's temporary directory is often small.
    let scratch = TempDir::with_suffix_in(".part", to.with_file_name("."))?;
    let (tables, to) = (scratch.path().to_owned(), to.to_owned());
    let mut file = std::fs::File::options().write(true).open(&to)?;
    let work = spawn_blocking(move || {
        let state = quorate_runtime::read_stopped(&data_dir, &tables).map_err(Error::new)?;
        if state.is_truncated {
            errln!("Warning: the end of the log is corrupt, so the backup lacks the last writes");
        }
        let header = format::Header::of(&state.snapshot, state.cluster_id, state.age);
        format::encode(header, state.snapshot.into_backup())
            .try_for_each(|chunk| file.write_all(&chunk))
            .map_err(in_file(&to))?;
        Ok((Summary::of_file(&to)?, Some(state.age)))
    });
    work.await.map_err(Error::new)?
}

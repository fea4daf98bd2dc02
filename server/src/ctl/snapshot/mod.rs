//! `snapshot save`, `status` and `restore`.

pub(crate) mod download;
mod restore;
pub(crate) mod summary;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use quorate::backup::format::Reader;
use summary::Summary;

use crate::atomic_file::AtomicFile;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::Options;
use crate::output::errln;
use crate::signals::Signals;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Save a consistent backup of a running cluster
    Save { file: PathBuf },
    /// Verify a backup and show what it holds
    Status {
        file: PathBuf,
        /// Output format, as in etcdctl v3
        #[arg(long, short, value_name = "FORMAT", value_parser = ["simple", "table", "json"])]
        write_out: Option<String>,
    },
    /// Create the data directory of one member of a new cluster from a backup
    Restore(restore::Restore),
}

impl Command {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        match self {
            Self::Save { file } => save(&file, options).await,
            Self::Status { file, write_out } => {
                let json = options.is_json() || write_out.is_some_and(|format| format == "json");
                Summary::of_file(&file)?.print(json);
                Ok(())
            }
            Self::Restore(restore) => restore.run(options),
        }
    }
}

async fn save(path: &Path, options: &Options) -> Result<()> {
    let client = Client::connect(options).await?;
    let download = download::start(&client).await?;
    let mut signals = Signals::new()?;
    let file = AtomicFile::create(path)?;
    let download = download.copy_to(file.temporary.reopen()?);
    let summary = tokio::select! {
        summary = download.process(|body| Summary::read(Reader::new(body)?, "Saving")) => summary,
        _ = signals.recv() => Err(Error::new("interrupted")),
    };
    let failed = |error| Error::new(format!("cannot save {}: {error}", path.display()));
    let summary = summary.map_err(failed)?;
    file.commit()?;
    errln!("Snapshot saved at {}", path.display());
    summary.print(options.is_json());
    Ok(())
}

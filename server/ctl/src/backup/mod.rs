//! `backup run`, `full`, `list`, `verify`, `extract` and `keygen`: the continuous backup.

mod list;
mod members;
mod metrics;
mod run;

use std::io::Write as _;
use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret as _;
use clap::{Args, Subcommand};
use quorate_backup::archive::Point;
use serde_json::json;

use crate::archive_flags::ReadOptions;
use crate::atomic_file::{AtomicFile, in_file};
use crate::error::{Error, Result};
use crate::options::Options;
use crate::output::errln;
use crate::snapshot::save::DirectoryBackup;
use crate::snapshot::summary::Summary;
use crate::variables;

#[derive(Args)]
pub(crate) struct Backup {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    of_directory: DirectoryBackup,
}

#[derive(Subcommand)]
enum Command {
    /// Write full backups and every change to a directory or an S3 bucket, until stopped
    Run(run::Run),
    /// Add a full backup to a continuous backup now
    Full(run::Destination),
    /// Show which revisions and times can be restored
    List(Source),
    /// Read and replay every object, and show what can be restored
    Verify(Source),
    /// Write the state at one point as an ordinary backup file
    Extract {
        /// The file to write
        file: PathBuf,
        #[command(flatten)]
        source: Source,
        /// A revision, a time such as 2026-03-01T14:30:00Z, a duration before now such as 10m,
        /// index:N for a v2 index, or latest
        #[arg(long, value_name = "POINT")]
        at: Point,
    },
    /// Write a new age private key to a file, and print its public key
    Keygen { file: PathBuf },
}

#[derive(Args)]
struct Source {
    /// The continuous backup: s3://BUCKET/PREFIX or a directory
    #[arg(long, value_name = "URL")]
    from: String,
    #[command(flatten)]
    read: ReadOptions,
}

impl Backup {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        if !matches!(self.command, Some(Command::Run(_) | Command::Full(_))) {
            variables::check()?;
        }
        match self.command {
            Some(Command::Run(run)) => run.run(options).await,
            Some(Command::Full(destination)) => destination.take_full(options).await,
            Some(Command::List(source)) => list::run(&source, false, options).await,
            Some(Command::Verify(source)) => list::run(&source, true, options).await,
            Some(Command::Extract { file, .. }) if file.as_os_str() == "-" => Err(Error::new(
                "extract cannot write to standard output; name a file",
            )),
            Some(Command::Extract { file, source, at }) => {
                let output = AtomicFile::create(&file)?;
                let handle = output.temporary.reopen()?;
                source.read.extract(&source.from, at, handle).await?;
                output.commit()?;
                Summary::of_file(&file)?.print(options.is_json());
                Ok(())
            }
            Some(Command::Keygen { file }) => generate_key(&file, options),
            None => self.of_directory.run(options).await,
        }
    }
}

fn generate_key(path: &Path, options: &Options) -> Result<()> {
    if path.exists() {
        return Err(in_file(path)(
            "the file exists, and backups may depend on its key",
        ));
    }
    let identity = age::pq::Identity::generate();
    let (private, public) = (identity.to_string(), identity.to_public().to_string());
    let mut file = AtomicFile::create(path)?;
    let text = format!("# public key: {public}\n{}\n", private.expose_secret());
    file.temporary.write_all(text.as_bytes())?;
    file.commit()?;
    errln!(
        "Keep {} outside the cluster; a restore needs it",
        path.display()
    );
    options.print(&public, &json!({ "publicKey": public }));
    Ok(())
}

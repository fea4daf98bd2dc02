//! `snapshot save`, `status` and `restore`.

pub(crate) mod download;
mod restore;
mod save;
pub(crate) mod summary;

use std::path::PathBuf;

use clap::Subcommand;
use summary::Summary;

use crate::error::Result;
use crate::options::Options;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Save a consistent backup of a running cluster, or what one member holds
    Save(save::Save),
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
            Self::Save(save) => save.run(options).await,
            Self::Status { file, write_out } => {
                let json = options.is_json() || write_out.is_some_and(|format| format == "json");
                Summary::of_file(&file)?.print(json);
                Ok(())
            }
            Self::Restore(restore) => restore.run(options),
        }
    }
}

//! `snapshot save`, `status`, `restore` and `convert`.

mod configuration;
pub(crate) mod convert;
pub(crate) mod download;
pub(crate) mod input;
mod ownership;
pub(crate) mod restore;
pub(crate) mod save;
mod stdin;
pub(crate) mod summary;

use clap::Subcommand;
use summary::Summary;

use crate::error::Result;
use crate::options::Options;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Save a consistent backup of a running cluster, or what one member holds
    Save(save::Save),
    /// Verify a backup or an etcd snapshot, and show what it holds
    Status {
        #[command(flatten)]
        input: input::InputFile,
        /// Output format, as in etcdctl v3
        #[arg(long, short, value_name = "FORMAT", value_parser = ["simple", "table", "json"])]
        write_out: Option<String>,
    },
    /// Create the data directory of one member of a new cluster from a backup or an etcd snapshot
    Restore(Box<restore::Restore>),
    /// Convert a backup to an etcd snapshot, or the reverse
    Convert(convert::Convert),
}

impl Command {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        match self {
            Self::Save(save) => save.run(options).await,
            Self::Status { input, write_out } => {
                let json = options.is_json() || write_out.is_some_and(|format| format == "json");
                Summary::of_input(&input)?.print(json);
                Ok(())
            }
            Self::Restore(restore) => restore.run(options).await,
            Self::Convert(convert) => convert.run(options),
        }
    }
}

//! `snapshot save`, `restore` and `convert`. `status` has etcdctl's formats, so it is in `v3`.

mod configuration;
pub(crate) mod convert;
mod destination;
pub(crate) mod download;
pub(crate) mod input;
mod ownership;
pub(crate) mod restore;
pub(crate) mod save;
mod save_etcd;
mod stdin;
pub(crate) mod summary;

use clap::Subcommand;

use crate::error::Result;
use crate::options::Options;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Save a consistent backup of a running cluster, or what one member holds
    Save(save::Save),
    /// Create the data directory of one member of a new cluster from a backup or an etcd snapshot
    Restore(Box<restore::Restore>),
    /// Convert a backup to an etcd snapshot, or the reverse
    Convert(convert::Convert),
}

impl Command {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        match self {
            Self::Save(save) => save.run(options).await,
            Self::Restore(restore) => restore.run(options).await,
            Self::Convert(convert) => convert.run(options),
        }
    }
}

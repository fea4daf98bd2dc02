//! The command line under the name `etcdutl`: the v3 commands that need no server.

use std::path::PathBuf;

use clap::{CommandFactory as _, Parser, Subcommand};
use clap_complete::Shell;

use super::context::Globals;
use super::endpoint::Defrag;
use super::file_hash::FileHash;
use super::print::unsupported;
use super::{Cli, Command, Ignored, snapshot};
use crate::completion;
use crate::error::Result;
use crate::snapshot::save::DirectoryBackup;

/// Inspects and restores snapshots for quorate, with the command line of etcdutl
#[derive(Parser)]
#[command(name = "etcdutl", args_override_self = true)]
pub(crate) struct Etcdutl {
    #[command(subcommand)]
    tool: Tool,
    /// Output format: simple, json, fields or table
    #[arg(long, short, global = true, value_name = "FORMAT")]
    #[arg(default_value = "simple")]
    #[arg(alias = "output", short_alias = 'o')]
    write_out: String,
    #[arg(long, global = true, hide = true)]
    json: bool,
    // The wait for the lock on etcd's database, which no command here takes.
    #[arg(id = "timeout", long = "timeout", global = true, hide = true)]
    _timeout: Option<String>,
}

#[derive(Subcommand)]
enum Tool {
    /// Inspect and restore snapshots
    #[command(subcommand)]
    Snapshot(snapshot::FileCommand),
    /// Check that a directory is quorate's, which needs no defragmentation
    Defrag {
        /// The data directory
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Print the hash of the keys in an etcd snapshot, and of their history
    Hashkv(FileHash),
    /// Print the version
    Version,
    /// Print a shell completion script
    Completion { shell: Shell },
    #[command(hide = true)]
    Migrate(Ignored),
    /// Back up a data directory
    Backup(DirectoryBackup),
    #[command(hide = true)]
    Check(Ignored),
}

impl Etcdutl {
    pub(crate) fn into_cli(self) -> Result<Option<Cli>> {
        let command = match self.tool {
            Tool::Snapshot(command) => Command::Snapshot(snapshot::Command::File(command)),
            Tool::Defrag { data_dir } => Command::Defrag(Defrag {
                cluster: false,
                data_dir: Some(data_dir),
            }),
            Tool::Version => Command::Version,
            Tool::Hashkv(command) => Command::FileHash(command),
            Tool::Completion { shell } => {
                completion::print(shell, Self::command());
                return Ok(None);
            }
            Tool::Migrate(_) => {
                return Err(unsupported(
                    "`migrate` is not supported; quorate opens the data of its earlier releases, \
                     and converts etcd's with --import-etcd-data. To move to etcd 3.5, 3.6 or \
                     3.7, run `etcdctl snapshot save`, and restore with that release's etcdutl",
                ));
            }
            Tool::Backup(command) => Command::Backup(command),
            Tool::Check(_) => {
                return Err(unsupported(
                    "`check v2store` is not supported; quorate keeps etcd's v2 keys when it \
                     converts a directory, and `quoratectl ls --recursive` lists them",
                ));
            }
        };
        let mut globals = Globals::default();
        globals.write_out = Some(self.write_out);
        globals.json = self.json;
        Ok(Some(Cli { command, globals }))
    }
}

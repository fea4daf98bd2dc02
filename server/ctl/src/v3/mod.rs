//! The commands of etcdctl, with its flags, output and exit codes.

mod auth;
mod check;
mod context;
mod endpoint;
mod etcdutl;
mod file_hash;
mod input;
mod kv;
mod lease;
mod lock;
mod long_calls;
mod member;
mod mirror;
mod print;
mod snapshot;
mod txn;
mod watch;

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use quorate_client::ClusterPin;
use serde_json::json;

use crate::error::{Error, Result};
use crate::output;
use crate::snapshot::save::DirectoryBackup;
use context::{Context, Globals};
pub(crate) use etcdutl::Etcdutl;

/// Command-line client for quorate and the etcd v3 API
#[derive(Parser)]
#[command(name = "quoratectl", args_override_self = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    globals: Globals,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Kv(kv::Command),
    /// Run a transaction that is read from standard input
    Txn(txn::Txn),
    /// Print the changes to a key or range, or run a command for each
    Watch(watch::Watch),
    /// Make the revisions before this one unavailable
    Compaction(kv::Compaction),
    /// Grant, renew, inspect and revoke leases
    #[command(subcommand)]
    Lease(lease::Command),
    /// Run a command while holding a distributed lock
    Lock(lock::Lock),
    /// Take part in a leader election, or observe one
    Elect(lock::Elect),
    /// List, add, change and remove members
    #[command(subcommand)]
    Member(member::Command),
    /// Transfer leadership to another member
    MoveLeader(member::MoveLeader),
    /// Show the health, status or hash of each endpoint
    Endpoint(endpoint::Endpoint),
    /// List and disarm alarms
    #[command(subcommand)]
    Alarm(endpoint::Alarm),
    /// Free unused disk space at each endpoint; history stays until `purge` or its limits
    Defrag(endpoint::Defrag),
    /// Manage users
    #[command(subcommand)]
    User(auth::UserCommand),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(auth::RoleCommand),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Save, inspect and restore backups
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Copy keys to another cluster, and keep copying their changes
    MakeMirror(mirror::MakeMirror),
    /// Check the throughput or the memory usage under one of etcdctl's fixed loads
    #[command(subcommand)]
    Check(check::Command),
    /// Print the version
    Version,
    // etcdctl 3.7 lists its global flags only here.
    #[command(hide = true)]
    Options,
    #[command(hide = true)]
    Downgrade(Ignored),
    // Only etcdutl has these commands.
    #[command(skip)]
    FileHash(file_hash::FileHash),
    #[command(skip)]
    Backup(DirectoryBackup),
}

#[derive(Args)]
struct Ignored {
    // The arguments of an unsupported command, whose error names the alternative.
    #[arg(allow_hyphen_values = true)]
    _arguments: Vec<String>,
}

impl Cli {
    pub(crate) async fn run(self) -> Result<()> {
        let run = async {
            let mut context = self.globals.with_environment()?.into_context()?;
            context.options.pin = self.command.is_pinned().then(ClusterPin::default);
            self.command.run(&context).await
        };
        run.await.map_err(Error::in_v3_form)
    }
}

impl Command {
    /// Whether all its requests must reach one cluster, because it changes something there.
    const fn is_pinned(&self) -> bool {
        let is_read = matches!(
            self,
            Self::Kv(kv::Command::Get(_))
                | Self::Watch(_)
                | Self::Lease(lease::Command::Timetolive { .. } | lease::Command::List)
                | Self::Elect(lock::Elect { listen: true, .. })
                | Self::Member(member::Command::List { .. })
                | Self::Alarm(endpoint::Alarm::List)
                | Self::User(auth::UserCommand::Get { .. } | auth::UserCommand::List)
                | Self::Role(auth::RoleCommand::Get { .. } | auth::RoleCommand::List)
                | Self::Auth(auth::AuthCommand::Status)
        );
        let takes_several = matches!(
            self,
            Self::Endpoint(_) | Self::Defrag(_) | Self::MakeMirror(_)
        );
        !is_read && !takes_several
    }

    async fn run(self, context: &Context) -> Result<()> {
        match self {
            Self::Kv(command) => command.run(context).await,
            Self::Txn(command) => command.run(context).await,
            Self::Watch(command) => command.run(context).await,
            Self::Compaction(command) => command.run(context).await,
            Self::Lease(command) => command.run(context).await,
            Self::Lock(command) => command.run(context).await,
            Self::Elect(command) => command.run(context).await,
            Self::Member(command) => command.run(context).await,
            Self::MoveLeader(command) => command.run(context).await,
            Self::Endpoint(command) => command.run(context).await,
            Self::Alarm(command) => command.run(context).await,
            Self::Defrag(command) => command.run(context).await,
            Self::User(command) => command.run(context).await,
            Self::Role(command) => command.run(context).await,
            Self::Auth(command) => command.run(context).await,
            Self::Snapshot(command) => command.run(context).await,
            Self::MakeMirror(command) => command.run(context).await,
            Self::Check(command) => command.run(context).await,
            Self::FileHash(command) => command.run(context.printer),
            Self::Backup(command) => command.run(&context.options).await,
            Self::Version if context.options.is_json() => {
                output::json(&json!({ "version": env!("CARGO_PKG_VERSION") }));
                Ok(())
            }
            Self::Version => {
                context.printer.version.print(None);
                Ok(())
            }
            Self::Options => Ok(Cli::command().print_help()?),
            Self::Downgrade(_) => Err(print::unsupported(
                "`downgrade` is not supported; `quoratectl status` shows the cluster format, and \
                 a member can return to any release that offers it. To move to etcd, restore \
                 the file of `etcdctl snapshot save` with etcd's etcdutl",
            )),
        }
    }
}

//! Defines the command line of the v2 commands and of quorate's own commands.

use clap::{Parser, Subcommand};

use crate::options::Options;
use crate::v2::{auth, health, keys, watch};
use crate::v3_flags::V3Flags;
use crate::{
    access, backup, bench, dev, doctor, du, export, history, import, limit, lock, member,
    member_events, moving, purge, rollout, setup, snapshot, top, tree, undo,
};

/// Command-line client for quorate and etcd
#[derive(Parser)]
#[command(name = "quoratectl", args_override_self = true)]
pub(crate) struct Cli {
    /// Print the version
    #[arg(short, long)]
    pub(crate) version: bool,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(flatten)]
    pub(crate) v3_flags: V3Flags,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Keys(keys::Command),
    /// Show a directory as a tree, with values and TTLs
    Tree(tree::Tree),
    /// Wait for a key to change and print the change
    Watch(watch::Watch),
    /// Run a command each time a key changes
    ExecWatch(watch::ExecWatch),
    /// List the changes to the keys with a prefix, with their times
    History(history::History),
    /// Restore the keys with a prefix to an earlier revision or time, or from a backup
    Undo(Box<undo::Undo>),
    /// Run a command while holding a distributed lock
    Lock(lock::Lock),
    /// Take part in a leader election, or observe one
    Elect(lock::Elect),
    /// Show the leader, lag, disk space and format of every member
    Status,
    /// Look for problems and explain how to fix them
    Doctor(doctor::Doctor),
    /// Show the starts, crashes, restores, elections and findings of all members
    Events(member_events::Events),
    /// Show which clients, prefixes and methods load the cluster
    Top(top::Top),
    /// Show which prefixes and keys fill the store and its history
    Du(du::Du),
    /// Manage the quotas and rates of prefixes and users
    #[command(subcommand)]
    Limit(limit::Command),
    /// Check the health of every member
    ClusterHealth(health::ClusterHealth),
    /// List, add, remove and replace members
    #[command(subcommand)]
    Member(member::Command),
    /// Transfer leadership to another member
    MoveLeader(member::MoveLeader),
    /// Manage users
    #[command(subcommand)]
    User(auth::UserCommand),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(auth::RoleCommand),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Export the users, roles and limits as YAML, or make the cluster match such a file
    #[command(subcommand)]
    Access(access::Command),
    /// Save, inspect and restore backups
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Erase overwritten and deleted values from every member's memory and disk
    Purge(purge::Purge),
    /// Run, list and verify a continuous backup
    Backup(Box<backup::Backup>),
    /// Write a subtree as JSON
    Export(export::Export),
    /// Import keys from a JSON file, a running etcd or etcd's data directory
    Import(Box<import::Import>),
    /// Try quorate beside a running etcd, switch to it, and switch back
    #[command(subcommand)]
    Move(Box<moving::Command>),
    /// Measure throughput and latency, using temporary keys
    Bench(bench::Bench),
    /// Write the certificates and configuration of a new cluster with mutual TLS
    Init(setup::Init),
    /// Add, renew and list the certificates that `init` has written
    #[command(subcommand)]
    Cert(setup::Cert),
    /// Run a local cluster for development
    Dev(dev::Dev),
    /// Carry out the rolling updates of the Helm chart's StatefulSet
    #[command(hide = true)]
    Rollout(rollout::Rollout),
    /// Print a shell completion script
    Completion { shell: clap_complete::Shell },
}

impl Cli {
    pub(crate) fn needs_v2(&self) -> bool {
        self.command.as_ref().is_some_and(Command::needs_v2)
    }
}

impl Command {
    /// Whether all its requests must reach one cluster. That holds for every command that changes
    /// something, and for `history` and `export`, which join several reads.
    pub(crate) const fn is_pinned(&self) -> bool {
        let is_read = matches!(
            self,
            Self::Keys(keys::Command::Get { .. } | keys::Command::Ls { .. })
                | Self::Tree(_)
                | Self::Watch(_)
                | Self::ExecWatch(_)
                | Self::Elect(lock::Elect { listen: true, .. })
                | Self::Status
                | Self::Doctor(_)
                | Self::Events(_)
                | Self::Top(_)
                | Self::Du(_)
                | Self::Limit(limit::Command::List)
                | Self::ClusterHealth(_)
                | Self::Member(member::Command::List)
                | Self::User(auth::UserCommand::Get { .. } | auth::UserCommand::List)
                | Self::Role(auth::RoleCommand::Get { .. } | auth::RoleCommand::List)
                | Self::Purge(purge::Purge { status: true, .. })
        );
        // The continuous backup follows the majority of its endpoints to a new cluster.
        !is_read && !matches!(self, Self::Backup(_))
    }

    pub(crate) const fn is_from_etcdctl(&self) -> bool {
        matches!(
            self,
            Self::Keys(_)
                | Self::Watch(_)
                | Self::ExecWatch(_)
                | Self::ClusterHealth(_)
                | Self::Member(_)
                | Self::User(_)
                | Self::Role(_)
                | Self::Auth(_)
        )
    }

    const fn needs_v2(&self) -> bool {
        matches!(
            self,
            Self::Keys(_)
                | Self::Watch(_)
                | Self::ExecWatch(_)
                | Self::Lock(_)
                | Self::Elect(_)
                | Self::User(_)
                | Self::Role(_)
                | Self::Auth(_)
        )
    }
}

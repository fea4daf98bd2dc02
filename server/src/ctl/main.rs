//! `quoratectl`: the command-line client. This file lists the commands and dispatches them.
//!
//! Commands shared with etcdctl keep its flags, output and exit codes, because scripts depend on
//! them. `select` chooses between the v2 commands, which are listed here with quorate's own, and
//! those in `v3`. Retries and watch resumption come from `client` for v2, and from `v3_client`.

mod atomic_file;
mod auth;
mod backup;
mod bench;
mod client;
mod cluster_pin;
mod dev;
mod doctor;
mod error;
mod event;
mod export;
mod file_kind;
mod go_flags;
mod guests;
mod health;
mod help;
mod history;
mod import;
mod job;
mod keys;
mod lock;
mod member;
mod options;
mod output;
mod policy;
mod purge;
mod request;
mod role_ranges;
mod rollout;
mod select;
mod signals;
mod snapshot;
mod status;
mod subtree;
mod survey;
mod tree;
mod undo;
mod v3;
mod v3_client;
mod watch;
mod watcher;

use std::env;
use std::path::Path;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use error::{Error, Result};
use options::{Options, V3Fallback};
use output::outln;
use select::Invocation;

/// Command-line client for quorate and etcd
#[derive(Parser)]
#[command(name = "quoratectl", args_override_self = true)]
struct Cli {
    /// Print the version
    #[arg(short, long)]
    version: bool,
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Command {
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
    /// Measure throughput and latency, using temporary keys
    Bench(bench::Bench),
    /// Run a local cluster for development
    Dev(dev::Dev),
    /// Carry out the rolling updates of the Helm chart's StatefulSet
    #[command(hide = true)]
    Rollout(rollout::Rollout),
    /// Print a shell completion script
    Completion { shell: clap_complete::Shell },
}

impl Command {
    const fn is_from_etcdctl(&self) -> bool {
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

    /// Whether it fails on a server with `--enable-v2=false`.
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

    async fn run(self, options: &Options) -> Result<()> {
        match self {
            Self::Keys(command) => command.run(options).await,
            Self::Tree(command) => command.run(options).await,
            Self::Watch(command) => command.run(options).await,
            Self::ExecWatch(command) => command.run(options).await,
            Self::History(command) => command.run(options).await,
            Self::Undo(command) => command.run(options).await,
            Self::Lock(command) => command.run(options).await,
            Self::Elect(command) => command.run(options).await,
            Self::Status => status::run(options).await,
            Self::Doctor(command) => command.run(options).await,
            Self::ClusterHealth(command) => command.run(options).await,
            Self::Member(command) => command.run(options).await.map_err(Error::unprefixed),
            Self::User(command) => command.run(options).await.map_err(Error::unprefixed),
            Self::Role(command) => command.run(options).await.map_err(Error::unprefixed),
            Self::Auth(command) => {
                let is_etcdctl = program_name() == "etcdctl";
                let outcome = command.run(options, is_etcdctl).await;
                outcome.map_err(Error::unprefixed)
            }
            Self::MoveLeader(command) => command.run(options).await,
            Self::Snapshot(command) => command.run(options).await,
            Self::Purge(command) => command.run(options).await,
            Self::Export(command) => command.run(options).await,
            Self::Import(command) => command.run(options).await,
            Self::Bench(command) => command.run(options).await,
            Self::Dev(command) => command.run(options).await,
            Self::Rollout(command) => command.run().await,
            Self::Completion { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut help::command(), program_name(), &mut script);
                outln!("{}", String::from_utf8_lossy(&script).trim_end());
                Ok(())
            }
            Self::Backup(command) => command.run(options).await,
        }
    }
}

fn main() -> ExitCode {
    let result = select::parse(env::args_os().collect()).and_then(|invocation| {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            // Listings are parsed recursively.
            .thread_stack_size(8 << 20)
            .enable_all()
            .build()?;
        let result = runtime.block_on(run(invocation));
        // A host name lookup that hangs must not delay the exit.
        runtime.shutdown_background();
        result
    });
    result.map_or_else(|error| error.report(), |()| ExitCode::SUCCESS)
}

async fn run(Invocation { selection, v2, v3 }: Invocation) -> Result<()> {
    let name = program_name();
    let mut options = Options {
        selection,
        ..Options::default()
    };
    if let Some(cli) = v2 {
        if cli.version {
            outln!("{name} version: {}", env!("CARGO_PKG_VERSION"));
            outln!(
                "API version: {}",
                if selection.is_v3() { "3.5" } else { "2" }
            );
            return Ok(());
        }
        let Some(command) = cli.command else {
            return Ok(help::command().print_help()?);
        };
        let is_etcdctl_v2 = name == "etcdctl" && command.is_from_etcdctl() && !selection.is_v3();
        options = cli.options.with_environment(!is_etcdctl_v2);
        options.selection = selection;
        options.echoes_prompts = command.is_from_etcdctl();
        options.v3_fallback = v3.as_ref().map(|v3| V3Fallback {
            if_v2_disabled: command.needs_v2(),
            if_failed: v3.connects_unlike(&options),
        });
        if let Some(urls) = options.implied_https().filter(|_| v3.is_none())
            && !client::Client::responds(&options).await
        {
            options.endpoints = Some(urls);
        }
        match command.run(&options).await {
            Err(error) if error.is_needs_v3() && v3.is_some() => {}
            result => return result,
        }
    }
    match v3 {
        Some(cli) => cli.run(name, &options).await,
        None => Ok(()),
    }
}

/// `etcdctl` when started through a link of that name.
fn program_name() -> &'static str {
    let path = env::args_os().next().unwrap_or_default();
    if Path::new(&path).ends_with("etcdctl") {
        "etcdctl"
    } else {
        "quoratectl"
    }
}

//! `quoratectl`: the command-line client. This file dispatches the commands.
//!
//! Commands shared with etcdctl keep its flags, output and exit codes, because scripts depend on
//! them. `select` chooses between the v2 commands, which `cli` lists with quorate's own, and
//! those in `v3`. Retries and watch resumption come from `quorate-client`.
//!
//! This crate is internal to quorate, and promises nothing. The program's `main` is in the package
//! `quorate`, so that one `cargo install` gives both programs. This library does not depend on the
//! server's, so the two compile side by side.
//!
//! # Terms
//!
//! The crates `quorate`, `quorate-backup` and `quorate-client` define the other terms.
//!
//! | Term | Meaning |
//! |---|---|
//! | Seed | An endpoint that the user gave. A *sync* adds the URLs that members advertise |
//! | Index | The v2 index |
//! | Node | A v2 key or directory. Listings omit a *hidden* one, whose name starts with `_` |
//! | Pattern | A path in a v2 role, such as `/app/*` |
//! | Access rules | A cluster's users and roles, and whether it requires client certificates |
//! | Source, target | What an import reads, and the cluster at `--endpoints` that it writes |
//! | Root | A subtree that an import lists: `--prefix`, or a `--hidden` path |
//! | Contender | A client in the *queue* of a lock or an election. A *ticket* is our own place |
//! | Edit | An undo's plan for one key: to write its *target* (earlier) state, or to skip it |

#![forbid(unsafe_code)]

mod access;
mod archive_flags;
mod atomic_file;
mod auth_status;
mod backup;
mod bench;
mod cli;
mod client;
mod columns;
mod completion;
mod dev;
mod doctor;
mod du;
mod error;
mod event;
mod export;
mod file_kind;
mod follower;
mod go_flags;
mod help;
mod history;
mod import;
mod input;
mod job;
mod limit;
mod local_input;
mod locate;
mod lock;
mod member;
mod member_events;
mod metrics_listener;
mod moving;
mod options;
mod output;
mod policy;
mod program;
mod purge;
mod request;
mod rollout;
mod select;
mod setup;
mod signals;
mod snapshot;
mod status;
mod survey;
mod switchover;
mod timelines;
mod top;
mod tree;
mod undo;
mod v2;
mod v3;
mod v3_flags;
mod variables;

use std::env;
use std::process::ExitCode;

use cli::{Cli, Command};
use error::{Error, Result};
use options::{Api, Options};
use program::{OutputVersion, program_name};
use quorate_client::ClusterPin;
use select::Invocation;

impl Command {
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
            Self::Events(command) => command.run(options).await,
            Self::Top(command) => command.run(options).await,
            Self::Du(command) => command.run(options).await,
            Self::Limit(command) => command.run(options).await,
            Self::ClusterHealth(command) => command.run(options).await,
            Self::Member(command) => command.run(options).await.map_err(Error::unprefixed),
            Self::User(command) => command.run(options).await.map_err(Error::unprefixed),
            Self::Role(command) => command.run(options).await.map_err(Error::unprefixed),
            Self::Auth(command) => command.run(options).await.map_err(Error::unprefixed),
            Self::Access(command) => command.run(options).await,
            Self::MoveLeader(command) => command.run(options).await,
            Self::Snapshot(command) => command.run(options).await,
            Self::Purge(command) => command.run(options).await,
            Self::Export(command) => command.run(options).await,
            Self::Import(command) => command.run(options).await,
            Self::Move(command) => Box::pin(command.run(options)).await,
            Self::Bench(command) => command.run(options).await,
            Self::Init(command) => command.run(options),
            Self::Cert(command) => command.run(options),
            Self::Dev(command) => command.run(options).await,
            Self::Rollout(command) => command.run().await,
            Self::Completion { shell } => {
                completion::print(shell, help::command());
                Ok(())
            }
            Self::Backup(command) => command.run(options).await,
        }
    }
}

/// Runs the command that the arguments and the environment of this process name.
pub fn main() -> ExitCode {
    start().map_or_else(|error| error.report(), |()| ExitCode::SUCCESS)
}

fn start() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        // Listings are parsed recursively.
        .thread_stack_size(8 << 20)
        .enable_all()
        .build()?;
    let result = runtime.block_on(async {
        signals::exit_as_init()?;
        match select::parse(&Vec::from_iter(env::args_os()))? {
            Invocation::Own(cli) => run(*cli).await,
            Invocation::V3(cli) => {
                variables::check()?;
                cli.run().await
            }
            Invocation::Done => Ok(()),
        }
    });
    // A host name lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    result
}

async fn run(cli: Cli) -> Result<()> {
    // The continuous backup reports these together with its other settings.
    if !matches!(cli.command, Some(Command::Backup(_))) {
        variables::check()?;
    }
    let is_v2 = cli.options.api == Api::V2;
    if cli.version {
        OutputVersion::current()?.print(is_v2.then_some("2"));
        return Ok(());
    }
    let Some(command) = cli.command else {
        return Ok(help::command().print_help()?);
    };
    let imitates_etcdctl = program_name() == "etcdctl" && command.is_from_etcdctl();
    let reads_v3_variables = !(imitates_etcdctl && is_v2);
    let mut options = cli.options.with_environment(reads_v3_variables);
    cli.v3_flags.apply(&mut options, reads_v3_variables);
    options.pin = command.is_pinned().then(ClusterPin::default);
    options.json |= options.is_json() && !imitates_etcdctl;
    options.echoes_prompts = command.is_from_etcdctl();
    if let Some(urls) = options.implied_https()
        // A move does not use `--endpoints`.
        && !matches!(command, Command::Move(_))
        && !client::Client::responds(&options).await
    {
        let given = options.endpoints.replace(urls);
        // A member at the default endpoint may just be down, and return without TLS.
        if given.is_none() && !client::Client::responds(&options).await {
            options.endpoints = None;
        }
    }
    command.run(&options).await
}

//! `move`: keeps an exact copy of a running etcd, switches the clients to it, and switches back.
//!
//! The *primary* is the store that serves clients, and the other is the *copy*. Each revision of
//! the primary is replayed as one transaction, so both have the same revisions and history, and
//! watches and locks survive a switch. A *relay* on each host *holds* connections meanwhile.
//!
//! | Files | Job |
//! |---|---|
//! | `check` | Lists the obstacles in an etcd cluster |
//! | `service`, `control`, `progress` | The process of `move run`, its socket, and its metrics |
//! | `switch`, `finish` | The commands that change the primary |
//! | `readiness`, `parity` | Their conditions |
//! | `plan`, `steps` | The steps of those commands, and their effects |
//! | `copy` | Replays and verifies |
//! | `relay`, `relays` | The process of `move relay`, and how `move run` directs it |
//! | `stores`, `state`, `renewal` | The two clusters, the state file, and etcd's leases |
//!
//! # Invariants
//!
//! - At every revision that both stores have, their keys and events are equal. Otherwise the copy
//!   is *broken*: the replay stops for good, and a switch is refused.
//! - No two relays route to different stores.
//! - No write commits in the old primary after the barrier of a switch.
//! - quorate never takes clients' writes while its leases are frozen.
//! - No change to users is copied after the fence.
//! - No lease ends earlier because of a switch.
//! - Before the first switch or fence, nothing changes etcd.

mod activity;
mod check;
mod control;
mod copy;
mod findings;
mod finish;
mod lines;
mod parity;
mod plan;
mod progress;
mod readiness;
mod relay;
mod relays;
mod renewal;
mod service;
mod snapshot;
mod state;
mod steps;
mod stores;
mod switch;

use clap::Subcommand;
use quorate_config::{LogFormat, LogOptions, logging};

use crate::error::Result;
use crate::options::{Options, confirm};
use crate::output::errln;
use control::{Request, StateDir};
use plan::Side;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List what would keep an etcd cluster from moving; only reads etcd
    Check(check::Check),
    /// Keep the copy exact, and direct the relays; only reads etcd until a switch or a fence
    Run(service::Run),
    /// Show the lag of the copy, and exit with 0 if a switch or a fence would work; changes nothing
    Status(StateDir),
    /// Serve etcd's client port on this host, and forward it to the store that `move run` names
    Relay(relay::Relay),
    /// Route the relays to a store, and make the other the copy. `switch etcd` also undoes a fence
    Switch {
        store: Side,
        /// Switch despite obstacles. If the old primary is down, that loses its last writes
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        directory: StateDir,
    },
    /// Without relays: make etcd refuse writes, and copy the last ones. Then stop etcd, and finish
    Fence {
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        directory: StateDir,
    },
    /// Give up the way back, and make quorate an ordinary cluster
    Finish {
        /// Finish even if etcd's ports accept connections, or etcd has stopped without a fence
        #[arg(long)]
        force: bool,
        /// Finish the cluster at these URLs without `move run`, and without any check
        #[arg(long, value_name = "URLS", requires = "force")]
        to: Option<String>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        directory: StateDir,
    },
}

impl Command {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let (directory, request) = match self {
            Self::Check(command) => return command.run(options).await,
            Self::Run(command) => return serve(options, async |it| command.run(it).await).await,
            Self::Relay(command) => return serve(options, async |it| command.run(it).await).await,
            Self::Status(directory) => (directory, Request::Status),
            Self::Switch {
                store,
                force,
                directory,
            } => (directory, Request::Switch { to: store, force }),
            Self::Fence { yes, directory } => {
                if !yes {
                    errln!(
                        "This raises etcd's CORRUPT alarm. No store takes writes until you stop \
                         etcd and run `move finish`. Meanwhile, etcd 3.4 and 3.5 let any user take \
                         the root role."
                    );
                    confirm("Fence etcd?", "changed")?;
                }
                (directory, Request::Fence)
            }
            Self::Finish {
                force,
                to,
                yes,
                directory,
            } => {
                if !yes {
                    errln!(
                        "This gives up the way back. Unless relays serve the clients, every member \
                         of etcd must have stopped for good, or a lock can get two holders."
                    );
                    confirm("Finish the move?", "changed")?;
                }
                if let Some(urls) = to {
                    let found = finish::finish_directly(&urls, options).await?;
                    return found.conclude(options);
                }
                (directory, Request::Finish { force })
            }
        };
        directory.send(request, options).await
    }
}

/// Runs a service with its log.
async fn serve(options: &Options, run: impl AsyncFnOnce(&Options) -> Result<()>) -> Result<()> {
    let level = if options.debug { "debug" } else { "info" };
    let _log = logging::start(level, LogFormat::Auto, &LogOptions::stderr())?;
    // The requests would drown out the steps.
    let options = Options {
        debug: false,
        ..options.clone()
    };
    Box::pin(run(&options)).await
}

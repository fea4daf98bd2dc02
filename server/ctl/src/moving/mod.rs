//! `move`: keeps an exact copy of a running etcd, switches the clients to it, and switches back.
//!
//! The *primary* is the store that serves clients, and the other is the *copy*. Each revision of
//! the primary is replayed as one transaction, so both have the same revisions and history, and
//! watches and locks survive a switch. HAProxy *holds* requests meanwhile.
//!
//! | Files | Job |
//! |---|---|
//! | `check` | Lists the obstacles in an etcd cluster |
//! | `service`, `control`, `progress` | The process of `move run`, its socket, and its metrics |
//! | `switch`, `readiness` | The commands that change the primary, and their conditions |
//! | `plan`, `steps` | The steps of those commands, and their effects |
//! | `copy` | Replays and verifies |
//! | `haproxy`, `proxies` | Writes a proxy's configuration, and directs the running ones |
//! | `stores`, `state`, `renewal` | The two clusters, the state file, and etcd's leases |
//!
//! # Invariants
//!
//! - At every revision that both stores have, their keys and events are equal. Otherwise the copy
//!   is *broken*: the replay stops for good, and a switch is refused.
//! - No two proxies route to different stores.
//! - No lease ends earlier because of a switch.
//! - Before the first switch, nothing changes etcd.

mod check;
mod control;
mod copy;
mod findings;
mod haproxy;
mod plan;
mod progress;
mod proxies;
mod readiness;
mod renewal;
mod service;
mod state;
mod steps;
mod stores;
mod switch;

use clap::Subcommand;

use crate::error::Result;
use crate::options::Options;
use control::{Request, StateDir};
use plan::Side;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List what would keep an etcd cluster from moving; only reads etcd
    Check(check::Check),
    /// Keep the copy exact, and direct the proxies; only reads etcd until the first switch
    Run(service::Run),
    /// Show the lag of the copy, and exit with 0 if a switch would work; changes nothing
    Status(StateDir),
    /// Write the configuration of HAProxy for one host; only reads etcd
    Haproxy(haproxy::Haproxy),
    /// Make a store serve the clients. With proxies, the other becomes the copy. Without, this
    /// raises etcd's CORRUPT alarm, and there is no way back
    Switch {
        store: Side,
        /// Switch the proxies despite obstacles, even if that loses the last writes
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        directory: StateDir,
    },
    /// Give up the way back: raise etcd's CORRUPT alarm, and make quorate an ordinary cluster
    Finish {
        /// Finish even if etcd does not respond, or clients may still hold locks there
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        directory: StateDir,
    },
}

impl Command {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let (directory, request) = match self {
            Self::Check(command) => return command.run(options).await,
            Self::Run(command) => return Box::pin(command.run(options)).await,
            Self::Haproxy(command) => return command.run(options).await,
            Self::Status(directory) => (directory, Request::Status),
            Self::Switch {
                store,
                force,
                directory,
            } => (directory, Request::Switch { to: store, force }),
            Self::Finish { force, directory } => (directory, Request::Finish { force }),
        };
        directory.send(request, options).await
    }
}

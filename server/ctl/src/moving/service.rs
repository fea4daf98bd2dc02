//! `move run`: starts the parts of a move, and serves the other commands until it is stopped.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt as _, stream};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::control::{self, Connection, Request, StateDir};
use super::copy::Copier;
use super::findings::Findings;
use super::finish::Finish;
use super::parity::ensure_protected;
use super::plan::Phase;
use super::progress::Progress;
use super::readiness::Readiness;
use super::relays::Relays;
use super::renewal::Renewal;
use super::state::Directory;
use super::stores::Stores;
use super::switch::Switch;
use crate::error::Result;
use crate::follower::credentials::{SourceCredentials, with_endpoints};
use crate::metrics_listener;
use crate::options::Options;
use crate::signals::Signals;

const COMMANDS_MAX: usize = 16;
const ACCESS_TIMEOUT: Duration = Duration::from_secs(5);
const OWNER_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(crate) struct Run {
    /// The client URLs of all members of etcd
    #[arg(long, value_name = "URLS")]
    from: String,
    /// Those of the quorate cluster that was restored with --for-move
    #[arg(long, value_name = "URLS")]
    to: String,
    /// The control ports of all relays. Without them, there is no way back
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    relays: Vec<String>,
    #[command(flatten)]
    directory: StateDir,
    /// Continue a move whose state directory is lost
    #[arg(long)]
    take_over: bool,
    /// Serve /metrics on this address, such as 127.0.0.1:2383
    #[arg(long, value_name = "IP:PORT")]
    listen_metrics: Option<SocketAddr>,
    #[command(flatten)]
    credentials: SourceCredentials,
}

impl Run {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        let etcd = self.credentials.or_global(&self.from, options);
        let directory = Directory::lock(&self.directory.path)?;
        let relays = &Relays::new(&self.relays, &directory)?;
        let listener = control::listen(&directory)?;
        let (progress, published) = watch::channel(Progress::default());
        if let Some(address) = self.listen_metrics {
            metrics_listener::start(address, Arc::new(move || published.borrow().registry()))?;
        }
        let quorate = with_endpoints(options, &self.to);
        let stores = &Stores::open(&etcd, quorate, directory, self.take_over).await?;
        let renewal = &*Renewal::spawn(stores.etcd.separate_client());
        if stores.phase() == Phase::Quorate {
            // etcd's leases have run since the previous process ended.
            renewal.start();
        } else if stores.phase() == Phase::Etcd {
            info!("etcd is the primary, and is only read until a switch or a fence");
        }
        if let Ok(checked) = timeout(OWNER_INTERVAL, check_owner(stores)).await {
            checked?;
        }
        // Later, the relays need their director, so the copy only stalls.
        let may_exit = relays.is_empty() || stores.state.get().restored == 0;
        if may_exit
            && stores.phase() == Phase::Etcd
            && let Ok(Err(error)) = timeout(ACCESS_TIMEOUT, ensure_protected(stores)).await
            && !error.is_transient()
        {
            return Err(error);
        }
        let copier = &Copier::new(stores, renewal);
        let readiness = Readiness {
            stores,
            copier,
            relays,
        };
        let switch = &Switch::new(readiness, renewal);
        let finish = &Finish::new(switch);
        let result = tokio::select! {
            result = wait_for_stop(switch) => result,
            result = keep_checking_owner(stores) => result,
            Err(error) = Box::pin(finish.keep_checking_alarm()) => Err(error),
            () = serve(&listener, switch, finish, &progress) => Ok(()),
            never = Box::pin(switch.keep_settling()) => match never {},
            never = Box::pin(copier.run()) => match never {},
            never = relays.keep_directing(renewal) => match never {},
            never = Box::pin(Progress::keep_measuring(stores, copier, &progress)) => match never {},
        };
        copier.save();
        if stores.phase() == Phase::Quorate {
            warn!("start this again before quorate compacts, which ends the way back");
        }
        result
    }
}

/// A switch that is in progress ends first, so that no relay is left holding.
async fn wait_for_stop(switch: &Switch<'_>) -> Result<()> {
    Signals::new()?.recv().await;
    drop(switch.take_turn().await);
    Ok(())
}

/// A process whose move was taken over must stop directing the relays. While quorate is down,
/// nothing can take it over, and the relays need their director.
async fn check_owner(stores: &Stores) -> Result<()> {
    match stores.read_role().await {
        Ok(found) => stores.check_owner(&found),
        Err(_) => Ok(()),
    }
}

async fn keep_checking_owner(stores: &Stores) -> Result<()> {
    loop {
        sleep(OWNER_INTERVAL).await;
        check_owner(stores).await?;
    }
}

async fn serve(
    listener: &UnixListener,
    switch: &Switch<'_>,
    finish: &Finish<'_>,
    progress: &watch::Sender<Progress>,
) {
    let respond = async |accepted| {
        let Ok((stream, _)) = accepted else {
            return sleep(Duration::from_millis(100)).await;
        };
        let mut client = Connection::new(stream);
        let result = match client.accept().await {
            Ok(Request::Status) => Ok(status(switch, progress).await),
            Ok(Request::Switch { to, force }) => {
                Box::pin(switch.switch(to, force, &mut client)).await
            }
            Ok(Request::Fence) => Box::pin(finish.fence(&mut client)).await,
            Ok(Request::Finish { force }) => Box::pin(finish.finish(force, &mut client)).await,
            Err(error) => Err(error),
        };
        if let Err(error) = &result {
            warn!(%error, "a command has failed");
        }
        client.respond(result).await;
    };
    let connections = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    connections.for_each_concurrent(COMMANDS_MAX, respond).await;
}

async fn status(switch: &Switch<'_>, progress: &watch::Sender<Progress>) -> Findings {
    let Readiness { stores, copier, .. } = switch.readiness;
    // After the finish there is no switch to obstruct, and quorate leaves the ports that we know.
    let obstacles = match stores.phase() == Phase::Finished {
        true => Findings::default(),
        false => switch.readiness.examine().await,
    };
    let mut found = Findings::default();
    switch.describe_phase(&mut found);
    if !switch.is_settled() {
        found.fail(
            "move",
            "a change is in progress",
            "wait, or see the log of `move run`",
        );
    }
    if stores.phase().has_copy() {
        let progress = *progress.borrow();
        progress.report(stores, copier, &mut found).await;
    }
    found.append(obstacles);
    found
}

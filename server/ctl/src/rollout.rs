//! `rollout`: the command of the chart's pod that carries out rolling updates.

use std::net::SocketAddr;

use clap::Args;
use quorate_client::kubernetes::rollout::{Progress, Rollout as Updates};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::error::{Error, Result};
use crate::output::errln;
use crate::signals::Signals;

#[derive(Args)]
pub(crate) struct Rollout {
    /// The name of the StatefulSet
    statefulset: String,
    /// Act only while the StatefulSet's annotation quorate/rollout has this value
    #[arg(long)]
    id: String,
    /// Accept connections here only while all pods are updated and ready
    #[arg(long, value_name = "ADDRESS")]
    listen_ready: SocketAddr,
}

impl Rollout {
    pub(crate) async fn run(self) -> Result<()> {
        let mut signals = Signals::new()?;
        let updates = Updates::new(self.statefulset, self.id).map_err(Error::new)?;
        let (is_complete, changes) = watch::channel(false);
        let report = |progress: &Progress| {
            errln!("{}", progress.message);
            is_complete.send_replace(progress.is_complete);
        };
        tokio::select! {
            never = updates.run(report) => match never {},
            result = serve_probe(self.listen_ready, changes) => result,
            _ = signals.recv() => Ok(()),
        }
    }
}

/// Serves the pod's readiness probe, through which `helm --wait` waits for the update.
async fn serve_probe(address: SocketAddr, mut is_complete: watch::Receiver<bool>) -> Result<()> {
    let failed = |error| Error::new(format!("cannot listen on {address}: {error}"));
    while is_complete.wait_for(|&it| it).await.is_ok() {
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        loop {
            tokio::select! {
                accepted = listener.accept() => drop(accepted.map_err(failed)?),
                _ = is_complete.wait_for(|&it| !it) => break,
            }
        }
    }
    Ok(())
}

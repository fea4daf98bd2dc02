//! `move relay`: takes over etcd's client port on one host, and forwards it to the primary.
//!
//! It never ends TLS or parses HTTP, so clients meet the store's own certificates, users, framing
//! and health. The price is that it cannot tell where a call ends, and a switch may cut one off.

mod forward;
mod ports;
pub(super) mod protocol;

use std::cell::Cell;
use std::convert::Infallible;
use std::path::PathBuf;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt as _, stream};
use quorate_proto as pb;
use quorate_util::accept;
use quorate_util::files::raise_limit;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use super::plan::Side;
use super::renewal::Renewal;
use super::stores::{advise, member_id};
use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::follower::credentials::{SourceCredentials, with_endpoints};
use crate::moving::activity::Activity;
use crate::options::Options;
use crate::signals::Signals;
use forward::Forwarder;
use ports::Targets;
pub(super) use ports::host_and_port;
use protocol::{Key, Members, Report, Request, Route};

const CONTROL_CONNECTIONS_MAX: usize = 32;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
const CONTROL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The files that are kept for the control port, the renewals and the log.
const OTHER_FILES: usize = 64;

/// After this long without a heartbeat of `move run`, the relay renews etcd's leases in its place.
/// The shortest TTL is normally 2 s.
const SILENCE_MAX: Duration = Duration::from_millis(500);

#[derive(Args)]
pub(crate) struct Relay {
    /// The addresses or URLs at which etcd has served the clients on this host
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', required = true)]
    listen: Vec<String>,
    /// The control port, on which `move run` directs this relay
    #[arg(long, value_name = "HOST:PORT")]
    control: String,
    /// A copy of relay.pem from the state directory of `move run`
    #[arg(long, value_name = "FILE")]
    control_file: PathBuf,
    /// The private client URL of etcd's member on this host; one for each scheme in --listen
    #[arg(long, value_name = "URLS")]
    from: String,
    /// That of quorate's member
    #[arg(long, value_name = "URLS")]
    to: String,
    #[command(flatten)]
    credentials: SourceCredentials,
}

/// The side of a relay that `move run` talks to.
struct Control {
    key: Key,
    forwarder: Arc<Forwarder>,
    etcd: Cluster,
    /// The URLs of `--from` and of `--to`, each with a client for their metrics.
    members: [(Side, Vec<String>, Activity); 2],
    version: Cell<u64>,
    /// Whether the last store to which the relay has routed is quorate.
    is_etcd_copy: Cell<bool>,
    heard_at: Cell<Instant>,
}

impl Relay {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        let key = Key::read(&self.control_file)?;
        let etcd = self.credentials.or_global(&self.from, options);
        let quorate = with_endpoints(options, &self.to);
        let (from, to) = (etcd.endpoint_urls().await?, quorate.endpoint_urls().await?);
        let forwarder = Arc::new(Forwarder::new());
        let (client_ports, entries) = ports::listen("--listen", &self.listen).await?;
        let mut targets = Vec::new();
        for (listener, entry) in client_ports.iter().zip(entries) {
            let chosen = Targets::new(entry, &from, &to)?;
            chosen.refuse_loop(listener.local_addr()?).await?;
            targets.push(Arc::new(chosen));
        }
        let (control_ports, _) = ports::listen("--control", slice::from_ref(&self.control)).await?;
        // This prefers https, since only there can a certificate name the user.
        let renewed_at = from.iter().max().map_or("", String::as_str);
        let control = Control {
            key,
            forwarder: Arc::clone(&forwarder),
            etcd: Cluster::new("etcd", &with_endpoints(&etcd, renewed_at), advise).await?,
            members: [
                (Side::Etcd, from, Activity::new(&etcd.anonymous()).await?),
                (
                    Side::Quorate,
                    to,
                    Activity::new(&quorate.anonymous()).await?,
                ),
            ],
            version: Cell::new(0),
            is_etcd_copy: Cell::new(false),
            heard_at: Cell::new(Instant::now()),
        };
        // Each client needs two files.
        let connections_max = raise_limit().saturating_sub(OTHER_FILES) / 2;
        info!(
            connections_max,
            "closing connections until `move run` directs this relay"
        );
        let forward = |index: usize, client| {
            let (forwarder, targets) = (Arc::clone(&forwarder), Arc::clone(&targets[index]));
            // After an error, the client or the store has ended the connection, and knows why.
            async move { drop(forwarder.serve(client, &targets).await) }
        };
        let mut signals = Signals::new()?;
        tokio::select! {
            _ = signals.recv() => Ok(()),
            () = accept::serve_each(&client_ports, connections_max, forward) => Ok(()),
            () = control.serve(&control_ports) => Ok(()),
            never = control.renew_during_silence() => match never {},
        }
    }
}

impl Control {
    async fn serve(&self, listeners: &[TcpListener]) {
        let connections = stream::repeat(listeners).then(accept::next);
        let respond = async |(_, stream)| {
            let Err(error) = self.respond(stream).await;
            debug!(%error, "a control connection has ended");
        };
        connections
            .for_each_concurrent(CONTROL_CONNECTIONS_MAX, respond)
            .await;
    }

    async fn respond(&self, stream: TcpStream) -> Result<Infallible> {
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.key.accept(stream));
        let mut connection = handshake.await.map_err(Error::new)??;
        loop {
            let request = timeout(CONTROL_IDLE_TIMEOUT, connection.read());
            let request = request.await.map_err(Error::new)??;
            match request {
                Request::Report => connection.write(&self.report()).await?,
                Request::Heartbeat => {
                    self.heard_at.set(Instant::now());
                    connection.write(&self.report()).await?;
                }
                Request::Direct {
                    process,
                    version,
                    route,
                } => {
                    if (process, version) == (self.forwarder.process, self.version.get()) {
                        self.direct(route);
                    }
                    connection.write(&self.report()).await?;
                }
                Request::Probe => {
                    let members: Members = self.probe().await.map_err(|it| it.to_string());
                    connection.write(&members).await?;
                }
            }
        }
    }

    fn direct(&self, route: Route) {
        self.forwarder.set_route(route);
        self.version.set(self.version.get() + 1);
        match route {
            Route::To(store) => {
                self.is_etcd_copy.set(store == Side::Quorate);
                info!("routing to {store}");
            }
            Route::Hold | Route::Close => info!("holding new connections, and closing the others"),
        }
    }

    fn report(&self) -> Report {
        Report {
            process: self.forwarder.process,
            version: self.version.get(),
            route: self.forwarder.route(),
            forwarded: self.forwarder.forwarded(),
            open: self.forwarder.open(),
        }
    }

    async fn probe(&self) -> Result<Vec<(Side, u64)>> {
        let mut found = Vec::new();
        for (store, urls, activity) in &self.members {
            for url in urls {
                let id = member_id(activity, url).await;
                found.push((*store, id.map_err(|it| Error::new(format!("{url}: {it}")))?));
            }
        }
        // Only root may do this, and only root may renew every lease.
        self.etcd.call(pb::AuthUserListRequest {}).await?;
        Ok(found)
    }

    /// One expiry in the copy would end the way back. While etcd serves, its leases must expire.
    async fn renew_during_silence(&self) -> Infallible {
        let (renewal, mut is_renewing) = (Renewal::spawn(self.etcd.separate_client()), false);
        loop {
            let is_needed = self.is_etcd_copy.get() && self.heard_at.get().elapsed() >= SILENCE_MAX;
            match (std::mem::replace(&mut is_renewing, is_needed), is_needed) {
                (false, true) => {
                    info!("renewing etcd's leases until `move run` does so again");
                    renewal.start();
                }
                (true, false) => renewal.stop(),
                (false, false) | (true, true) => {}
            }
            sleep(SILENCE_MAX / 10).await;
        }
    }
}

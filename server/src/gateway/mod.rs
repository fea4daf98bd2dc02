//! `quorate gateway`: a stateless TCP proxy that gives clients one stable address.
//!
//! All connections go to one endpoint until it fails; new connections then fail over. Connections
//! to a failed member are closed, because only the client knows whether a retry is safe.

mod pool;
mod source;
mod verify;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_client::tcp::{connect as connect_tcp, connect_to};
use quorate_util::activity::{self, LastActivity};
use quorate_util::zones::resolvable;
use quorate_util::{DnsCache, LogThrottle, accept, random};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::config::gateway::Options;
use crate::net::tcp;
use crate::sync::lock;
use pool::{Endpoint, Pool};
use source::{Endpoints, SourceError};
use verify::Verifier;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an endpoint may leave a client's first request unanswered before it is probed. A
/// working member responds, at least with an error, within a few seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the gateway could not start.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// The listen address cannot be bound.
    #[error("gateway: cannot listen on {address}: {error}; choose another --listen-addr")]
    Bind {
        /// The configured address.
        address: String,
        /// The underlying error.
        error: io::Error,
    },
    /// Every endpoint points back to the gateway.
    #[error(
        "gateway: --endpoints point back to this gateway at {0}; change --listen-addr, or list \
         the members' addresses"
    )]
    Itself(SocketAddr),
    /// The endpoints could not be determined.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// An operating system error.
    #[error("gateway: {0}")]
    System(#[from] io::Error),
}

/// A gateway that is listening and ready to run.
#[derive(Debug)]
pub struct Gateway {
    listener: TcpListener,
    relay: Arc<Relay>,
    options: Options,
    endpoints: Endpoints,
}

#[derive(Debug)]
struct Relay {
    own: SocketAddr,
    pool: Mutex<Pool>,
    verifier: Verifier,
    dns_cache: DnsCache,
    throttle: LogThrottle<String>,
}

impl Gateway {
    /// Binds the listener and finds the endpoints.
    pub async fn start(options: Options) -> Result<Self, GatewayError> {
        Self::start_boxed(options).await
    }

    /// A plain function, so that the future is compiled here and not in each crate that awaits it.
    fn start_boxed(options: Options) -> BoxFuture<'static, Result<Self, GatewayError>> {
        Box::pin(Self::bind_and_find_endpoints(options))
    }

    async fn bind_and_find_endpoints(options: Options) -> Result<Self, GatewayError> {
        let listener = bind(&options.listen).await.map_err(|error| {
            let address = options.listen.clone();
            GatewayError::Bind { address, error }
        })?;
        let endpoints = source::initial_endpoints(&options).await?;
        let host_ports: Vec<_> = endpoints.all.iter().map(Endpoint::address).collect();
        let own = listener.local_addr()?;
        let dns_cache = DnsCache::default();
        if all_point_to_self(&dns_cache, own, &endpoints.all).await {
            return Err(GatewayError::Itself(own));
        }
        let relay = Arc::new(Relay {
            own,
            pool: Mutex::default(),
            verifier: Verifier::new(&options, &endpoints)?,
            dns_cache,
            throttle: LogThrottle::default(),
        });
        relay.pool().replace(endpoints.all.clone());
        // Scripts wait for this exact message from etcd's gateway.
        info!(
            "tcpproxy: ready to proxy client requests to [{}]",
            host_ports.join(" ")
        );
        Ok(Self {
            listener,
            relay,
            options,
            endpoints,
        })
    }

    /// The address that the gateway listens on.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Relays up to `connections_max` connections at a time; further clients wait. Never returns.
    /// Dropping the future closes all connections.
    pub async fn run(self, connections_max: usize) {
        self.run_boxed(connections_max).await;
    }

    /// A plain function, for the same reason as `start_boxed`.
    fn run_boxed(self, connections_max: usize) -> BoxFuture<'static, ()> {
        Box::pin(self.relay_connections(connections_max))
    }

    async fn relay_connections(self, connections_max: usize) {
        let Self {
            listener,
            relay,
            options,
            endpoints,
        } = self;
        let listeners = [listener];
        let serve = |_, client| {
            let relay = Arc::clone(&relay);
            async move { relay.serve(client).await }
        };
        tokio::join!(
            accept::serve_each(&listeners, connections_max, serve),
            retry_failed_endpoints(&relay, options.retry_delay),
            source::follow(&options, &relay, endpoints),
        );
    }
}

async fn bind(address: &str) -> io::Result<TcpListener> {
    // As in Go, `:port` means all interfaces.
    let address = match address.strip_prefix(':') {
        Some(port) => format!("[::]:{port}"),
        None => address.to_owned(),
    };
    let found = lookup_host(resolvable(&address)).await?.next();
    let address = found.ok_or_else(|| io::Error::from(io::ErrorKind::AddrNotAvailable))?;
    tcp::listen(address)
}

async fn retry_failed_endpoints(relay: &Relay, retry_delay: Duration) {
    loop {
        sleep(retry_delay.max(Duration::from_millis(10))).await;
        let down = relay.pool().down();
        for endpoint in down {
            if relay.connect(&endpoint).await.is_ok() {
                info!(endpoint = endpoint.address(), "endpoint recovered");
                relay.pool().mark_up(&endpoint);
            }
        }
    }
}

impl Relay {
    fn pool(&self) -> MutexGuard<'_, Pool> {
        lock(&self.pool)
    }

    fn set_endpoints(&self, endpoints: Vec<Endpoint>) {
        let host_ports: Vec<_> = endpoints.iter().map(Endpoint::address).collect();
        if self.pool().replace(endpoints) {
            info!("the endpoints are now [{}]", host_ports.join(" "));
        }
    }

    async fn serve(&self, client: TcpStream) {
        let order = self.pool().order(random::below);
        for endpoint in order {
            match self.connect(&endpoint).await {
                Ok(server) => {
                    self.pool().mark_current(&endpoint);
                    let _ = client.set_nodelay(true).and(server.set_nodelay(true));
                    let _ = tcp::keep_alive(&server);
                    self.copy_data(client, server, &endpoint).await;
                    return;
                }
                Err(reason) => {
                    let host_port = endpoint.address();
                    self.pool().mark_down(&endpoint);
                    if self.throttle.allow(host_port.clone()) {
                        warn!(
                            endpoint = host_port,
                            reason, "endpoint failed; trying another"
                        );
                    }
                }
            }
        }
        if self.throttle.allow(String::new()) {
            warn!("no endpoint is reachable; closing client connections");
        }
    }

    /// Copies data in both directions until both sides have closed. Marks the endpoint as failed if
    /// it responds neither to the client nor to a probe.
    async fn copy_data(&self, mut client: TcpStream, mut server: TcpStream, endpoint: &Endpoint) {
        let (client_activity, server_activity) = (LastActivity::default(), LastActivity::default());
        let mut client = activity::track(&mut client, &client_activity);
        let mut server = activity::track(&mut server, &server_activity);
        let mut copying = pin!(copy_bidirectional(&mut client, &mut server));
        let ended = loop {
            if let Ok(ended) = timeout(RESPONSE_TIMEOUT, &mut copying).await {
                break ended;
            }
            // An endpoint that has responded once on this connection is not probed.
            if server_activity.last().is_some() {
                break copying.await;
            }
            let is_unanswered = client_activity
                .last()
                .is_some_and(|last| last.elapsed() >= RESPONSE_TIMEOUT);
            let probe = async { is_unanswered && self.is_unresponsive(endpoint).await };
            let is_unresponsive = tokio::select! {
                ended = &mut copying => break ended,
                is_unresponsive = probe => is_unresponsive,
            };
            if is_unresponsive {
                warn!(
                    endpoint = endpoint.address(),
                    "endpoint accepts connections but does not respond; routing new connections \
                     elsewhere (restart it if it hangs)"
                );
                self.pool().mark_down(endpoint);
                break copying.await;
            }
        };
        debug!(?ended, endpoint = endpoint.address(), "connection closed");
    }

    /// Whether the endpoint fails to respond to `GET /version`, which every member serves at once.
    /// Silence toward a client proves nothing, because its request may be incomplete. A TLS
    /// endpoint rejects the plaintext probe, which also counts as a response.
    async fn is_unresponsive(&self, endpoint: &Endpoint) -> bool {
        let Ok(mut server) = self.connect(endpoint).await else {
            return true;
        };
        let response = async {
            server.write_all(b"GET /version HTTP/1.0\r\n\r\n").await?;
            server.read_u8().await
        };
        timeout(CONNECT_TIMEOUT, response).await.is_err()
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<TcpStream, String> {
        if self.pool().needs_verification(endpoint) {
            self.verifier.check(&endpoint.target).await?;
        }
        let address = endpoint.address();
        let connecting = async {
            let addresses = addresses(&self.dns_cache, self.own, &address).await?;
            Ok::<_, EndpointError>(connect_tcp(addresses).await?)
        };
        with_timeout(connecting).await
    }
}

#[derive(Debug, thiserror::Error)]
enum EndpointError {
    #[error("the endpoint is this gateway itself")]
    Itself,
    #[error(transparent)]
    System(#[from] io::Error),
}

/// Whether every endpoint resolves to the gateway itself. A slow or failed lookup counts as no.
async fn all_point_to_self(dns_cache: &DnsCache, own: SocketAddr, endpoints: &[Endpoint]) -> bool {
    for endpoint in endpoints {
        let address = endpoint.address();
        let found = timeout(CONNECT_TIMEOUT, addresses(dns_cache, own, &address)).await;
        if !matches!(found, Ok(Err(EndpointError::Itself))) {
            return false;
        }
    }
    true
}

/// Resolves `host_port`, omitting the gateway's own address, which would cause a connection loop.
async fn addresses(
    dns_cache: &DnsCache,
    own: SocketAddr,
    host_port: &str,
) -> Result<Vec<SocketAddr>, EndpointError> {
    let mut found = dns_cache.addresses(host_port).await?;
    found.retain(|&address| !tcp::points_to_self(own, address));
    if found.is_empty() {
        return Err(EndpointError::Itself);
    }
    Ok(found)
}

async fn connect(address: &str) -> Result<TcpStream, String> {
    with_timeout(connect_to(address)).await
}

async fn with_timeout<E: ToString>(
    connecting: impl Future<Output = Result<TcpStream, E>>,
) -> Result<TcpStream, String> {
    match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connected) => connected.map_err(|error| error.to_string()),
        Err(_) => Err(format!("connection timed out after {CONNECT_TIMEOUT:?}")),
    }
}

//! Lets the future members of a cluster compare and transfer their data before they bootstrap.
//! Members that convert etcd's data directories use it to agree on the newest copy.
//!
//! A [`Rendezvous`] uses the peer port, its TLS settings and its hello, whose token field carries a
//! status text. A member that has closed its rendezvous and started the real transport responds
//! with its usual hello. Its peers can tell from that hello that it has moved on (see
//! [`PeerPhase`]), so it need not wait until they have seen its last status.
//!
//! With self-signed certificates, anyone can connect. This process therefore trusts a status, and
//! sends data, only on connections that it has dialed itself. Incoming data is unverified.

use std::io::{self, Read};
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quinn::{Connection, Endpoint, EndpointConfig, Incoming, RecvStream, TokioRuntime, VarInt};
use quorate_core::MemberIdentity;
use quorate_util::DnsCache;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::diagnosis::{PeerError, no_response};
use super::hello::{self, Hello, Role, Versions};
use super::link::RECEIVE_BYTES;
use super::options::{Limits, PeerTls, PeerTlsOptions};
use super::refusal::{CODE_SHUTDOWN, Failure};
use super::tls::{Credentials, Proof};
use super::{dial, endpoint, socket};
use crate::error::StartError;
use crate::identity::Identity;
use crate::util::lock;

/// Precedes the status in a hello's token. A real token comes from a command-line flag, which
/// cannot contain a zero byte.
pub(super) const STATUS_PREFIX: &str = "\0status:";

/// How long a transfer may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Transfers that wait for [`Rendezvous::receive`]. Further ones are refused.
const TRANSFERS_MAX: usize = 4;

/// The peer port of a process that is not a member yet.
#[derive(Debug)]
pub struct Rendezvous {
    dialer: RendezvousDialer,
    addresses: Vec<SocketAddr>,
    endpoints: Vec<Endpoint>,
    transfers: mpsc::Receiver<Transfer>,
    accepting: JoinSet<()>,
}

/// Makes the outgoing connections of a [`Rendezvous`].
#[derive(Clone, Debug)]
pub struct RendezvousDialer(Arc<Shared>);

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) limits: Limits,
    credentials: Credentials,
    /// A throwaway identity that signs the hellos. The member later gets its own.
    identity: Identity,
    names: DnsCache,
    dialing: [Option<Endpoint>; 2],
    name: String,
    status: Mutex<String>,
}

/// What runs at a peer URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerPhase {
    /// A [`Rendezvous`] with this status.
    Rendezvous(String),
    /// A member that bootstraps with this token.
    Bootstrapping(String),
    /// A member of a cluster.
    Initialized,
}

/// Incoming data from an unverified sender. Reading blocks, so it needs a thread of its own.
#[derive(Debug)]
pub struct Transfer {
    status: String,
    stream: RecvStream,
    runtime: Handle,
}

impl Rendezvous {
    /// Listens on `addresses`, and responds with `status`. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// An address cannot be bound, or the TLS files are invalid.
    pub fn bind(
        name: &str,
        addresses: &[SocketAddr],
        tls: PeerTls,
        tls_options: PeerTlsOptions,
        status: String,
    ) -> Result<Self, StartError> {
        let shared = Arc::new(Shared::new(name, tls, tls_options, status)?);
        let config = endpoint::server_config(shared.credentials.configs().server, &shared.limits);
        let listen = |socket: UdpSocket| {
            let address = socket.local_addr().unwrap_or(addresses[0]);
            let (config, runtime) = (Some(config.clone()), Arc::new(TokioRuntime));
            Endpoint::new(EndpointConfig::default(), config, socket, runtime)
                .map_err(|source| StartError::Listen { address, source })
        };
        let endpoints = socket::listen(addresses)?.into_iter().map(listen);
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        let (queue, transfers) = mpsc::channel(TRANSFERS_MAX);
        let mut accepting = JoinSet::new();
        for endpoint in &endpoints {
            accepting.spawn(Arc::clone(&shared).accept_loop(endpoint.clone(), queue.clone()));
        }
        Ok(Self {
            dialer: RendezvousDialer(shared),
            addresses: addresses.to_vec(),
            endpoints,
            transfers,
            accepting,
        })
    }

    /// Replaces the status that peers see.
    pub fn publish(&self, status: String) {
        *lock(&self.dialer.0.status) = status;
    }

    /// The handle for outgoing connections.
    #[must_use]
    pub fn dialer(&self) -> RendezvousDialer {
        self.dialer.clone()
    }

    /// Waits up to `wait` for data from a peer.
    pub async fn receive(&mut self, wait: Duration) -> Option<Transfer> {
        timeout(wait, self.transfers.recv()).await.ok().flatten()
    }

    /// Ends all connections, and waits until the member's transport can bind the port.
    pub async fn close(mut self) {
        let dialing = self.dialer.0.dialing.iter().flatten();
        for endpoint in self.endpoints.iter().chain(dialing) {
            endpoint.close(CODE_SHUTDOWN, b"");
        }
        self.accepting.shutdown().await;
        drop((self.endpoints, self.transfers));
        // quinn closes a socket in the background, once its connections have drained.
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        let is_taken = |address: &SocketAddr| {
            socket::open(*address, false).is_err_and(|it| it.kind() == io::ErrorKind::AddrInUse)
        };
        while self.addresses.iter().any(is_taken) && Instant::now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

impl RendezvousDialer {
    /// Finds out what runs at `url`.
    ///
    /// # Errors
    /// The peer cannot be reached, or one side refuses the other's certificate.
    pub async fn query(&self, url: &str) -> Result<PeerPhase, PeerError> {
        Ok(self.0.dial(url).await?.1)
    }

    /// Sends `chunks` to the [`Rendezvous`] at `url`. They are produced on a blocking thread.
    ///
    /// # Errors
    /// The peer cannot be reached, or stops reading.
    pub async fn send(
        &self,
        url: &str,
        chunks: impl Iterator<Item = Vec<u8>> + Send + 'static,
    ) -> io::Result<()> {
        let dialed = self.0.dial(url).await;
        let (connection, _) = dialed.map_err(|error| io::Error::other(error.message))?;
        let (mut stream, runtime) = (connection.open_uni().await?, Handle::current());
        let sending = spawn_blocking(move || {
            for chunk in chunks {
                runtime
                    .block_on(async { timeout(STALL_TIMEOUT, stream.write_all(&chunk)).await })??;
            }
            let _ = stream.finish();
            io::Result::Ok(())
        });
        sending.await??;
        // Wait for the peer to close. Closing here would discard what it has not read yet.
        timeout(STALL_TIMEOUT, connection.closed()).await?;
        Ok(())
    }
}

impl Transfer {
    /// The status that the sender claims.
    #[must_use]
    pub fn status(&self) -> &str {
        &self.status
    }
}

impl Read for Transfer {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let reading = async { timeout(STALL_TIMEOUT, self.stream.read(buffer)).await };
        Ok(self.runtime.block_on(reading)??.unwrap_or(0))
    }
}

/// The status in the hello of a [`Rendezvous`], or `None` for a member's.
pub(super) fn status_in(hello: &Hello) -> Option<&str> {
    hello.token.strip_prefix(STATUS_PREFIX)
}

impl Shared {
    pub(super) fn new(
        name: &str,
        tls: PeerTls,
        tls_options: PeerTlsOptions,
        status: String,
    ) -> Result<Self, StartError> {
        let credentials = Credentials::load(tls, tls_options);
        Ok(Self {
            limits: Limits::default(),
            credentials: credentials.map_err(|what| StartError::PeerTls { what })?,
            identity: Identity::generate(),
            names: DnsCache::default(),
            dialing: endpoint::dialing(),
            name: name.to_owned(),
            status: Mutex::new(status),
        })
    }

    fn hello(&self) -> Hello {
        let status = lock(&self.status);
        Hello {
            protocol: Versions::PROTOCOL,
            formats: Versions::FORMATS,
            // Only the token matters here.
            run: 0,
            token: format!("{STATUS_PREFIX}{status}"),
            cluster: None,
            sender: MemberIdentity {
                name: self.name.clone(),
                peer_urls: Vec::new(),
                disk: self.identity.disk,
                key: self.identity.public_key().expect("it was just generated"),
            },
            to: None,
            extension: Default::default(),
            lineage: None,
            committed: None,
            standing: None,
        }
    }

    async fn accept_loop(self: Arc<Self>, endpoint: Endpoint, queue: mpsc::Sender<Transfer>) {
        let mut tasks = JoinSet::new();
        while let Some(incoming) = endpoint.accept().await {
            while tasks.try_join_next().is_some() {}
            if tasks.len() >= self.limits.handshakes {
                incoming.refuse();
                continue;
            }
            let serving = Arc::clone(&self).serve(incoming, queue.clone());
            tasks.spawn(timeout(self.limits.hello_timeout, serving));
        }
    }

    /// Responds with the status, and waits until the peer has read it or begins a transfer.
    async fn serve(
        self: Arc<Self>,
        incoming: Incoming,
        queue: mpsc::Sender<Transfer>,
    ) -> Result<(), Failure> {
        let connection = incoming.accept()?.await?;
        let own = self.hello();
        let hello = hello::exchange(&connection, Role::Acceptor, &own, &self.identity).await?;
        let stream = connection.accept_uni().await?;
        if let Some(status) = status_in(&hello) {
            connection.set_receive_window(VarInt::from_u32(RECEIVE_BYTES));
            let _ = queue.try_send(Transfer {
                status: status.to_owned(),
                stream,
                runtime: Handle::current(),
            });
        }
        Ok(())
    }

    async fn dial(&self, url: &str) -> Result<(Connection, PeerPhase), PeerError> {
        let (host, addresses) = dial::resolve(&self.names, &self.limits, url).await?;
        let mut errors = Vec::new();
        for address in addresses {
            match self.dial_address(host, address).await {
                Ok(dialed) => return Ok(dialed),
                Err(failure) => errors.push(PeerError::of_dial(url, address, &failure).await),
            }
        }
        let error = errors.into_iter().reduce(PeerError::merge);
        Err(error.unwrap_or_else(|| PeerError::of(&no_response())))
    }

    pub(super) async fn connect(
        &self,
        host: &str,
        address: SocketAddr,
    ) -> Result<Connection, Failure> {
        let (credentials, limits) = (&self.credentials, &self.limits);
        dial::connect(
            &self.dialing,
            credentials,
            limits,
            host,
            address,
            Proof::Certificate,
        )
        .await
    }

    /// Sends the status, and returns the peer's hello.
    pub(super) async fn exchange(&self, connection: &Connection) -> Result<Hello, Failure> {
        let own = self.hello();
        let hello = hello::exchange(connection, Role::Dialer, &own, &self.identity);
        let hello = timeout(self.limits.hello_timeout, hello).await;
        hello.map_err(|_| no_response())?
    }

    async fn dial_address(
        &self,
        host: &str,
        address: SocketAddr,
    ) -> Result<(Connection, PeerPhase), Failure> {
        let connection = self.connect(host, address).await?;
        let hello = self.exchange(&connection).await?;
        let phase = match (status_in(&hello), hello.cluster) {
            (Some(status), _) => PeerPhase::Rendezvous(status.to_owned()),
            (None, Some(_)) => PeerPhase::Initialized,
            (None, None) => PeerPhase::Bootstrapping(hello.token),
        };
        Ok((connection, phase))
    }
}

//! Binds listen URLs, and serves them until shutdown.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use http::HeaderValue;
use quinn::Endpoint;
use quorate_util::task::spawn;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{info, warn};

use super::accept::{Arrival, accept};
use super::connection::{Handler, Service, connection};
use super::handle::Connection;
use super::http3;
use crate::admission::Budget;
use crate::config::{Http2Options, Listen};
use crate::net::socket::Acceptor;
use crate::net::tcp;
use crate::tls::DeferredTls;

/// The bound sockets for a set of listen URLs.
#[derive(Debug)]
pub(crate) struct Listeners(Vec<Listener>);

#[derive(Debug)]
struct Listener {
    address: Address,
    listener: Acceptor,
    http: bool,
    https: bool,
    /// Whether it belongs to `--listen-client-http-urls`.
    is_http_only: bool,
    http2: Http2Options,
    /// The QUIC endpoint, and the `Alt-Svc` header that advertises it.
    http3: Option<(Endpoint, HeaderValue)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
    Tcp(SocketAddr),
    Udp(SocketAddr),
    Unix(PathBuf),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Udp(address) => write!(f, "{address} (UDP, for --http3)"),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

impl Listeners {
    /// Binds each address once, even if several URLs share it. If a URL resolves to several
    /// addresses, those of a family that the machine lacks are skipped.
    ///
    /// # Errors
    ///
    /// An address cannot be bound.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub(crate) fn bind(urls: &[Listen]) -> Result<Self, BindError> {
        Self::bind_among(urls, urls)
    }

    /// Binds `urls`. A wildcard covers only its own address family if a URL in `all` uses the same
    /// port with the other family.
    fn bind_among(urls: &[Listen], all: &[Listen]) -> Result<Self, BindError> {
        let mut listeners = Vec::new();
        for url in urls {
            let mut first_error = None;
            let mut is_open = false;
            let socket = url.socket_path().map(|path| Address::Unix(path.into()));
            let tcp = url.addresses.iter().copied().map(Address::Tcp);
            for address in tcp.chain(socket) {
                match get_or_bind(&mut listeners, &address, all) {
                    Ok(bound) => {
                        bound.http |= !url.is_https();
                        bound.https |= url.is_https();
                        bound.is_http_only |= url.is_http_only;
                        is_open = true;
                    }
                    Err(error) if tcp::is_absent(&error) => {
                        first_error.get_or_insert(BindError { address, error });
                    }
                    Err(error) => return Err(BindError { address, error }),
                }
            }
            if let Some(error) = first_error
                && !is_open
            {
                return Err(error);
            }
        }
        Ok(Self(listeners))
    }

    /// Like [`Listeners::bind`], for optional listeners: logs and skips URLs that cannot be bound.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    #[must_use]
    pub(crate) fn bind_spare(urls: &[Listen]) -> Self {
        let mut listeners = Vec::new();
        for url in urls {
            match Self::bind_among(std::slice::from_ref(url), urls) {
                Ok(bound) => listeners.extend(bound.0),
                Err(BindError { address, error }) => info!(
                    listen_peer = %address,
                    %error,
                    "cannot listen on the peer port over TCP; the member list is not available \
                     there"
                ),
            }
        }
        Self(listeners)
    }

    pub(crate) fn with_http2(mut self, options: Http2Options) -> Self {
        for listener in &mut self.0 {
            listener.http2 = options;
        }
        self
    }

    pub(crate) fn refuse_tls(&mut self) {
        for listener in &mut self.0 {
            listener.https = false;
        }
    }

    /// Also binds the UDP port of each https address, and returns the endpoints.
    pub(crate) fn bind_http3(&mut self) -> Result<Vec<Endpoint>, BindError> {
        let mut endpoints = Vec::new();
        for bound in self.0.iter_mut().filter(|bound| bound.https) {
            if let (&Address::Tcp(address), Acceptor::Tcp(tcp)) = (&bound.address, &bound.listener)
            {
                let failed = |error| BindError {
                    address: Address::Udp(address),
                    error,
                };
                let endpoint = http3::bind(tcp).map_err(failed)?;
                let port = endpoint.local_addr().map_err(failed)?.port();
                let alt_svc = HeaderValue::try_from(format!("h3=\":{port}\""));
                bound.http3 = Some((endpoint.clone(), alt_svc.expect("printable ASCII")));
                endpoints.push(endpoint);
            }
        }
        Ok(endpoints)
    }

    /// The sockets that accept HTTP without TLS.
    pub(crate) fn plain_acceptors(&mut self) -> impl Iterator<Item = &mut Acceptor> {
        let plain = self.0.iter_mut().filter(|bound| bound.http);
        plain.map(|bound| &mut bound.listener)
    }

    /// The bound TCP addresses.
    ///
    /// # Errors
    ///
    /// A socket's address cannot be read.
    pub(crate) fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let mut addresses = Vec::new();
        for bound in &self.0 {
            if let (Address::Tcp(configured), Acceptor::Tcp(listener)) =
                (&bound.address, &bound.listener)
            {
                let mut address = *configured;
                address.set_port(listener.local_addr()?.port());
                addresses.push(address);
            }
        }
        Ok(addresses)
    }

    /// Allows only four HTTP/2 streams per connection. A stream counts until its response is sent,
    /// so this limits the unread responses.
    pub(crate) fn with_few_streams(self) -> Self {
        self.with_http2(Http2Options {
            streams_max: 4,
            is_limit_given: true,
            ..Http2Options::default()
        })
    }

    /// Serves until `stop` becomes true, then waits up to `grace` for connections to finish their
    /// requests. Connections are charged to `budget`. TLS handshakes wait until `tls` is set.
    pub(crate) async fn serve(
        self,
        budget: Arc<Budget>,
        handler: &Arc<impl Handler>,
        tls: &DeferredTls,
        stop: watch::Receiver<bool>,
        grace: Duration,
    ) {
        // The task ends when the set is dropped.
        let (mut running, driven) = (JoinSet::new(), Arc::clone(&budget));
        running.spawn(async move { driven.run().await });
        let mut tasks = Vec::new();
        for bound in self.0 {
            let (endpoint, alt_svc) = bound.http3.unzip();
            let service = Service {
                alt_svc,
                handler: if bound.is_http_only {
                    Arc::new(handler.for_http_urls())
                } else {
                    Arc::clone(handler)
                },
                http: bound.http,
                http2: bound.http2,
                tls: bound.https.then(|| DeferredTls::clone(tls)),
                stop: stop.clone(),
            };
            if let Some(endpoint) = endpoint {
                spawn(http3::serve(endpoint, service.clone(), Arc::clone(&budget)));
            }
            let charged = Arc::clone(&budget);
            let start = move |arrival| start(arrival, &service, &charged);
            let accepting = accept(bound.listener, Arc::clone(&budget), stop.clone(), start);
            tasks.push(spawn(accepting));
        }
        for task in tasks {
            // The panic hook has already reported any panic.
            let _ = task.await;
        }
        if timeout(grace, budget.drained()).await.is_err() {
            warn!("shutdown grace period expired; closing the remaining client connections");
        }
    }
}

/// A listen address could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot serve clients on {address}: {}", explain(.error))]
pub struct BindError {
    address: Address,
    error: io::Error,
}

fn explain(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::AddrInUse {
        "address already in use; stop the other process, or choose another port in \
         --listen-client-urls"
            .to_owned()
    } else if error.kind() == io::ErrorKind::AddrNotAvailable {
        "this machine has no such address; use a local address or 0.0.0.0 in --listen-client-urls"
            .to_owned()
    } else {
        error.to_string()
    }
}

fn get_or_bind<'a>(
    listeners: &'a mut Vec<Listener>,
    address: &Address,
    all: &[Listen],
) -> io::Result<&'a mut Listener> {
    if let Some(known) = listeners.iter().position(|bound| bound.address == *address) {
        return Ok(&mut listeners[known]);
    }
    let others = all.iter().flat_map(|url| &url.addresses);
    let listener = match address {
        Address::Tcp(own) => Acceptor::Tcp(tcp::listen_beside(*own, others)?),
        Address::Udp(_) => return Err(io::ErrorKind::Unsupported.into()),
        Address::Unix(path) => Acceptor::unix(path)?,
    };
    listeners.push(Listener {
        address: address.clone(),
        listener,
        http: false,
        https: false,
        is_http_only: false,
        http2: Http2Options::default(),
        http3: None,
    });
    Ok(listeners.last_mut().expect("just added"))
}

fn start(arrival: Arrival, service: &Service<impl Handler>, budget: &Arc<Budget>) {
    if let Ok(client) = arrival.stream.remote() {
        let handle = Connection::new(budget, client);
        tokio::spawn(connection(arrival, handle, service.clone()));
    }
}

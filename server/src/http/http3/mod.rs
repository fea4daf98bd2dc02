//! Serves HTTP/3 on the UDP port of an https listener, with the same handler and certificates.
//!
//! This file accepts connections. Each connection and each request has its own task, so a panic in
//! the h3 library cannot affect other clients.

mod frames;
mod request;
mod transport;
mod windows;

use std::io;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use h3::error::{Code, ConnectionError};
use quinn::{Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use quorate_client::quic::{transport_config, varint};
use quorate_util::task::spawn;
use rustix::net::{self, AddressFamily, SocketType, sockopt};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::connection::{HEAD_TIMEOUT, HEADER_LIST_BYTES, Handler, Service, Session};
use super::handle::Connection;
use crate::admission::Budget;
use transport::Transport;
use windows::{CONNECTION_BYTES, FIRST_WINDOW_BYTES, Windows};

/// Requested from the kernel, which may grant less.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Beyond this many concurrent handshakes, clients must first prove their address.
const UNVALIDATED_MAX: usize = 64;

/// Connection attempts waiting to be accepted, and their packets.
const BACKLOG: usize = 4096;
const BACKLOG_BYTES: u64 = 16 << 20;

/// A connection is closed after this many failed requests, because h3 and quinn keep a few bytes
/// for each until it ends.
const FAILED_REQUESTS_MAX: u32 = 16_384;

/// How long a stopping server keeps refusing new clients, so that they need not time out.
const REFUSAL_PERIOD: Duration = Duration::from_secs(5);

/// How long a stopping server waits for its last packets to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

/// Binds the UDP port with the same address and address families as `listener`.
pub(super) fn bind(listener: &TcpListener) -> io::Result<Endpoint> {
    let address = listener.local_addr()?;
    let socket = if address.is_ipv4() {
        UdpSocket::bind(address)?
    } else {
        let socket = net::socket(AddressFamily::INET6, SocketType::DGRAM, None)?;
        rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
        sockopt::set_ipv6_v6only(&socket, sockopt::ipv6_v6only(listener)?)?;
        net::bind(&socket, &address)?;
        socket.into()
    };
    // A smaller buffer only causes retransmissions.
    let _ = sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES);
    let runtime = Arc::new(TokioRuntime);
    Endpoint::new(EndpointConfig::default(), None, socket, runtime)
}

/// Tells the remaining clients that the server is gone, which the kernel does not do for UDP.
pub(crate) async fn close(endpoints: &[Endpoint]) {
    for endpoint in endpoints {
        endpoint.close(varint(Code::H3_NO_ERROR), b"the server stopped");
        let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    }
}

/// Serves clients until the server stops. Each connection holds a slot of `budget`.
pub(super) async fn serve(endpoint: Endpoint, service: Service<impl Handler>, budget: Arc<Budget>) {
    let mut stop = service.stop.clone();
    tokio::select! {
        _ = accept(&endpoint, &service, &budget) => {}
        _ = stop.wait_for(|&stop| stop) => {}
    }
    drop(service);
    let refuse = async {
        while let Some(incoming) = endpoint.accept().await {
            incoming.refuse();
        }
    };
    let _ = timeout(REFUSAL_PERIOD, refuse).await;
}

async fn accept(
    endpoint: &Endpoint,
    service: &Service<impl Handler>,
    budget: &Arc<Budget>,
) -> Option<()> {
    /// quinn allocates state for every stream that a client may open.
    const STREAMS_MAX: u32 = 1024;

    let tls = service.tls.as_ref()?.wait().await;
    let mut config = ServerConfig::with_crypto(tls.quic());
    let streams_max = service.http2.streams_max.min(STREAMS_MAX);
    config
        .transport_config(transport_config(streams_max, FIRST_WINDOW_BYTES))
        .max_incoming(BACKLOG)
        .incoming_buffer_size_total(BACKLOG_BYTES);
    endpoint.set_server_config(Some(config.clone()));
    let handshakes = Arc::new(Semaphore::new(UNVALIDATED_MAX));
    loop {
        let incoming = endpoint.accept().await?;
        // Packets with forged source addresses must not use up the slots, or evict connections. So
        // while handshakes, slots or memory are scarce, a client must first prove its address with
        // a QUIC Retry.
        let handshake = Arc::clone(&handshakes).try_acquire_owned();
        let is_scarce =
            handshake.is_err() || budget.free_slots() <= UNVALIDATED_MAX || !budget.is_plentiful();
        if is_scarce && !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }
        let client = incoming.remote_address();
        let Some(slot) = budget.acquire_slot(Some(client)).await else {
            incoming.refuse();
            continue;
        };
        let handle = Connection::new(budget, Some(client));
        let mut session = Session::new(service.clone(), handle.clone());
        let (tls, config) = (Arc::clone(tls), config.clone());
        spawn(async move {
            let serve = async |_charge| {
                let accepted = tls.accept_quic(incoming, config);
                let Some(Some((quic, name))) = session.until_shutdown(accepted).await else {
                    return;
                };
                drop(handshake);
                handle.record().set_multiplexed();
                session.on_tls(name);
                let chain = quic.peer_identity().and_then(|it| it.downcast().ok());
                let revoked = session.revocation_of(chain.map(|it| *it));
                let session = Arc::new(session);
                tokio::select! {
                    () = revoked => debug!("the client's certificate is revoked"),
                    served = connection(quic, &session) => if let Err(error) = served {
                        debug!(%error, "HTTP/3 connection ended");
                    },
                }
            };
            handle.run(CONNECTION_BYTES, serve).await;
            drop(slot);
        });
    }
}

/// Serves the requests of one connection. Returning closes it and cancels those that remain.
async fn connection(
    quic: quinn::Connection,
    session: &Arc<Session<impl Handler>>,
) -> Result<(), ConnectionError> {
    let mut stop = session.service.stop.clone();
    let mut builder = h3::server::builder();
    builder
        .max_field_section_size(HEADER_LIST_BYTES.into())
        .send_grease(false);
    let windows = Arc::new(Windows::new(quic.clone(), session.connection.clone()));
    let transport = Transport::new(quic.clone(), windows);
    let Ok(h3) = timeout(HEAD_TIMEOUT, builder.build(transport)).await else {
        return Ok(());
    };
    let (mut h3, mut requests, mut failed) = (h3?, JoinSet::new(), 0);
    while failed < FAILED_REQUESTS_MAX {
        tokio::select! {
            accepted = h3.accept() => {
                let Some((resolver, ended)) = accepted?.zip(h3.inner.conn.ended.take()) else {
                    break;
                };
                requests.spawn(request::serve(resolver, ended, Arc::clone(session)));
            }
            Some(result) = requests.join_next() => failed += u32::from(!matches!(result, Ok(true))),
            () = sleep(HEAD_TIMEOUT), if requests.is_empty() => break,
            _ = stop.wait_for(|&stop| stop) => break,
            () = session.connection.draining() => break,
        }
    }
    // GOAWAY promises that later requests are not processed. h3 would still accept one of them, so
    // they are taken from quinn directly and rejected, until the open requests have finished.
    let goaway = timeout(HEAD_TIMEOUT, h3.shutdown(1));
    goaway.await.unwrap_or(Ok(()))?;
    let reject = async {
        while let Ok((mut send, _receive)) = quic.accept_bi().await {
            let _ = send.reset(varint(Code::H3_REQUEST_REJECTED));
        }
    };
    tokio::select! {
        () = reject => {}
        () = async { while requests.join_next().await.is_some() {} } => {}
    }
    Ok(())
}

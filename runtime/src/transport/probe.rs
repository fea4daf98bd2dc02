//! Finds out what runs at peer URLs, before this process is a member. Blocks.
//!
//! It sends the hello of a [`Rendezvous`](super::Rendezvous), with a throwaway identity. A member
//! responds to that with its own hello, and neither drops a connection nor logs a refusal.

use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quorate_core::{Index, MemberIdentity};
use quorate_util::DnsCache;
use quorate_util::addresses::listens_at;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::dial::resolve;
use super::options::{Limits, PeerTls, PeerTlsOptions};
use super::refusal::{Failure, Reason};
use super::rendezvous::Shared;
use crate::error::StartError;

/// A patient query dials this often, so that neither lost packets nor a restart hide a member.
const PATIENT_DIALS: u32 = 7;
const DIAL_INTERVAL: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(6);

/// The response at one URL.
#[derive(Debug)]
pub(crate) enum Response {
    /// There was none, or one side has refused the other's certificate.
    Silence,
    /// A member runs there, but one side has refused the other's version.
    Incompatible,
    /// The URL leads to an address on which this process listens, so it was not dialed.
    Own,
    /// A [`StartingPort`](super::StartingPort).
    Starting,
    Hello {
        /// The hello is signed with its key.
        sender: MemberIdentity,
        /// `None` until the sender is in a cluster.
        token: Option<String>,
        /// Likewise.
        cluster_id: Option<u64>,
        /// The ID of the cluster whose members are to stop.
        replaces: Option<u64>,
        /// Also `None` from 0.6.0.
        committed: Option<Index>,
    },
}

/// Queries all `urls` at once, and returns the responses in their order. `listen` has this
/// process's own peer addresses.
pub(crate) fn query(
    urls: &[String],
    listen: &[SocketAddr],
    tls: &PeerTls,
    tls_options: &PeerTlsOptions,
    is_patient: bool,
) -> Result<Vec<Response>, StartError> {
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| StartError::PeerTls {
        what: format!("cannot start a runtime for handshakes: {error}"),
    })?;
    let responses = runtime.block_on(async {
        let mut dialer = Shared::new("", tls.clone(), tls_options.clone(), String::new())?;
        if is_patient {
            dialer.limits.dial_timeout = PATIENCE;
        }
        let (dialer, mut tasks) = (Arc::new(dialer), JoinSet::new());
        for (position, url) in urls.iter().cloned().enumerate() {
            let (dialer, listen) = (Arc::clone(&dialer), listen.to_vec());
            tasks.spawn(async move {
                let query = query_url(dialer, &url, &listen, is_patient);
                (
                    position,
                    timeout(PATIENCE, query).await.unwrap_or(Response::Silence),
                )
            });
        }
        let mut responses = tasks.join_all().await;
        responses.sort_by_key(|&(position, _)| position);
        Ok(responses.into_iter().map(|(_, it)| it).collect())
    });
    // A DNS lookup that has timed out may still block its thread.
    runtime.shutdown_background();
    responses
}

async fn query_url(
    dialer: Arc<Shared>,
    url: &str,
    listen: &[SocketAddr],
    is_patient: bool,
) -> Response {
    let Ok((host, addresses)) = resolve(&DnsCache::default(), &Limits::default(), url).await else {
        return Response::Silence;
    };
    if addresses.iter().any(|it| listens_at(listen, *it)) {
        return Response::Own;
    }
    let mut dials = JoinSet::new();
    for round in 0..if is_patient { PATIENT_DIALS } else { 1 } {
        for &address in &addresses {
            let (dialer, host) = (Arc::clone(&dialer), host.to_owned());
            dials.spawn(async move {
                sleep(DIAL_INTERVAL * round).await;
                greet(&dialer, &host, address).await
            });
        }
    }
    while let Some(result) = dials.join_next().await {
        if let Ok(Some(response)) = result {
            return response;
        }
    }
    Response::Silence
}

async fn greet(dialer: &Shared, host: &str, address: SocketAddr) -> Option<Response> {
    let greeting = async {
        let connection = dialer.connect(host, address).await?;
        dialer.exchange(&connection).await
    };
    let hello = tokio::select! {
        hello = greeting => hello,
        Ok(()) = port_closed(address) => return None,
    };
    match hello {
        Ok(hello) => Some(Response::Hello {
            sender: hello.sender,
            token: hello.cluster.map(|_| hello.token),
            cluster_id: hello.lineage.map(|it| it.cluster_id),
            replaces: hello.lineage.and_then(|it| it.replaces),
            committed: hello.committed,
        }),
        Err(Failure::Refused(it) | Failure::RefusedByPeer(it)) if it.reason == Reason::Version => {
            Some(Response::Incompatible)
        }
        Err(failure) => (failure == Failure::starting()).then_some(Response::Starting),
    }
}

/// Completes if the host reports that nothing listens at `address`. quinn ignores that report, and
/// would wait for its timeout.
async fn port_closed(address: SocketAddr) -> io::Result<()> {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(address).await?;
    // QUIC drops a datagram this short.
    socket.send(&[0]).await?;
    socket.ready(Interest::ERROR).await?;
    match socket.take_error()? {
        Some(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Some(_) | None => pending().await,
    }
}

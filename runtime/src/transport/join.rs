//! The request with which a new member claims its ID from a running cluster.
//!
//! The joiner knows only peer URLs. It marks its hello as a join request. The member responds with
//! one [`JoinReply`] on a stream, and the connection closes.

use std::net::SocketAddr;
use std::time::Duration;

use quinn::Connection;
use quorate_core::MemberIdentity;
use quorate_core::membership::JoinTicket;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Arrival;
use super::diagnosis::PeerError;
use super::dial::{connect, resolve};
use super::hello::{self, Role};
use super::network::Network;
use super::refusal::Failure;
use super::tls::Proof;

/// Time for one request, including the commit of the claim. A claim may be repeated.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Fits the largest membership.
const REPLY_BYTES_MAX: usize = 4 << 20;

/// A member's response to a join request. Variants are only ever appended.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum JoinReply {
    Accepted(JoinTicket),
    /// A temporary failure, such as having no leader.
    Unavailable(String),
    /// A different data directory has claimed the member with these peer URLs.
    AlreadyClaimed,
    /// The operator must fix something.
    Refused(String),
}

pub(super) async fn request(network: &Network, url: &str) -> JoinReply {
    let (host, addresses) = match resolve(&network.names, &network.limits, url).await {
        Ok(found) => found,
        Err(error) => return JoinReply::Unavailable(error.message),
    };
    let mut errors = Vec::new();
    for address in addresses {
        let result = timeout(TIMEOUT, request_at(network, host, address)).await;
        match result.unwrap_or_else(|_| Err(timed_out())) {
            Ok(reply) => return reply,
            Err(failure) => errors.push(PeerError::of_dial(url, address, &failure).await.message),
        }
    }
    JoinReply::Unavailable(errors.join("; "))
}

async fn request_at(
    network: &Network,
    host: &str,
    address: SocketAddr,
) -> Result<JoinReply, Failure> {
    let own = network.hello(None);
    if !own.is_joining() {
        return Err(Failure::Lost("already joined".to_owned()));
    }
    let (credentials, limits) = (&network.credentials, &network.limits);
    let connection = connect(
        &network.dialing,
        credentials,
        limits,
        host,
        address,
        Proof::Certificate,
    )
    .await?;
    hello::exchange(&connection, Role::Dialer, &own, &network.identity).await?;
    let mut stream = connection.accept_uni().await?;
    let bytes = stream.read_to_end(REPLY_BYTES_MAX).await;
    let bytes = bytes.map_err(|error| Failure::Lost(error.to_string()))?;
    postcard::from_bytes(&bytes).map_err(|_| Failure::malformed("cannot decode the join reply"))
}

pub(super) async fn respond(
    network: &Network,
    connection: &Connection,
    joiner: MemberIdentity,
) -> Result<(), Failure> {
    let (reply, response) = oneshot::channel();
    network.receiver.receive(Arrival::Join { joiner, reply });
    let exchange = async {
        let reply = response.await.unwrap_or_else(|_| {
            JoinReply::Unavailable(format!("{} is starting or stopping", network.me.name))
        });
        let bytes = postcard::to_allocvec(&reply).map_err(|e| Failure::Lost(e.to_string()))?;
        let mut stream = connection.open_uni().await?;
        stream.write_all(&bytes).await?;
        let _ = stream.finish();
        // Closing first could discard the reply.
        connection.closed().await;
        Ok(())
    };
    timeout(TIMEOUT, exchange).await.map_err(|_| timed_out())?
}

fn timed_out() -> Failure {
    Failure::Lost("the join request timed out".to_owned())
}

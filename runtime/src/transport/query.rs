//! Requests from one member's server to another's, which bypass Raft. Each has its own stream, and
//! the transport does not interpret its bytes. An empty response means that none was produced.

use std::time::Duration;

use quinn::{ReadToEndError, RecvStream, SendStream};
use tokio::sync::oneshot;

use super::Arrival;
use super::link::{Kind, Link, PRIORITY_QUERY, QUERY_BYTES_MAX};

/// Both sides give up after this long, so that a stuck member cannot use up a connection's streams.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// A request from [`Node::query_member`](crate::Node::query_member).
#[derive(Debug)]
pub struct MemberQuery {
    /// The request.
    pub request: Vec<u8>,
    /// Takes the response.
    pub reply: oneshot::Sender<Result<Vec<u8>, MemberQueryError>>,
}

/// Why a member has not responded to a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberQueryError {
    /// There is no connection to the member.
    #[error("it is not connected")]
    NotConnected,
    /// Too many queries are in progress, or the member does not serve them now.
    #[error("it is starting, stopping or busy")]
    Unavailable,
    /// The response is too large.
    #[error("its response exceeds {} MiB", QUERY_BYTES_MAX >> 20)]
    TooLarge,
    /// The response is overdue.
    #[error("it did not respond within {QUERY_TIMEOUT:?}")]
    TimedOut,
}

pub(super) async fn send(link: &Link, request: &[u8]) -> Result<Vec<u8>, MemberQueryError> {
    let _permit = (link.queries.try_acquire()).or(Err(MemberQueryError::Unavailable))?;
    let opened = link.connection.open_bi().await;
    let (mut write, mut read) = opened.or(Err(MemberQueryError::NotConnected))?;
    let _ = write.set_priority(PRIORITY_QUERY);
    // If this fails, the read does too.
    let _ = (write.write_all(&[&[Kind::Query.byte()], request].concat())).await;
    drop(write);
    match read.read_to_end(QUERY_BYTES_MAX).await {
        Ok(response) if response.is_empty() => Err(MemberQueryError::Unavailable),
        Ok(response) => Ok(response),
        Err(ReadToEndError::TooLong) => Err(MemberQueryError::TooLarge),
        Err(ReadToEndError::Read(_)) => Err(MemberQueryError::NotConnected),
    }
}

pub(super) async fn serve(link: &Link, mut write: SendStream, mut read: RecvStream) -> Option<()> {
    link.network.member(link)?;
    let request = read.read_to_end(QUERY_BYTES_MAX).await.ok()?;
    let (reply, response) = oneshot::channel();
    let arrival = Arrival::Query(MemberQuery { request, reply });
    link.network.receiver.receive(arrival);
    let mut response = response.await.ok()?.ok()?;
    // One byte beyond the limit tells the peer that the response is too large.
    response.truncate(QUERY_BYTES_MAX + 1);
    let _ = write.set_priority(PRIORITY_QUERY);
    write.write_all(&response).await.ok()
}

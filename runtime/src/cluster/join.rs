//! Joins a running cluster: `--initial-cluster-state existing` with a new data directory.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use quorate_util::LogThrottle;
use tracing::{info, warn};

use super::{Peers, StartContext};
use crate::error::StartError;
use crate::transport::{Arrival, JoinReply};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How long a member must keep refusing before the start fails. At first it may just not have
/// applied `member add` yet.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Sends join requests to all other members until one returns a ticket, and stores it. Returns
/// `None` if asked to stop. After a crash the same directory can claim its ID again.
pub(crate) fn join(context: &StartContext<'_>) -> Result<Option<Peers>, StartError> {
    let me = context.configured_self()?;
    let failed = |message: String| {
        let path = &context.options.data_dir;
        StartError::io("join the cluster with", path, io::Error::other(message))
    };
    let mut peers = Peers::new(context, me.clone());
    let transport = peers.listen(BTreeMap::new())?;
    info!(
        peer_urls = me.peer_urls.join(","),
        "joining an existing cluster"
    );
    for url in context.options.other_urls() {
        transport.request_join(url.clone(), Duration::ZERO);
    }
    let throttle = LogThrottle::new(1, LOG_INTERVAL);
    let mut refusing_since = BTreeMap::new();
    while let Some(arrivals) = context.receive(None) {
        for arrival in arrivals {
            let Arrival::JoinReply { url, reply } = arrival else {
                continue;
            };
            let refusal = match reply {
                JoinReply::Accepted(ticket) => {
                    if !context.data_dir.enroll(&ticket, &context.identity)? {
                        return Err(failed(format!("{url} sent an invalid join ticket")));
                    }
                    info!(member = %ticket.node, via = url, "joined the cluster");
                    return Ok(Some(peers));
                }
                JoinReply::Unavailable(cause) => {
                    if throttle.allow(url.clone()) {
                        // The only member of a cluster opens its UDP port at `member add`.
                        warn!(
                            url,
                            cause, "cannot join yet, retrying; was `member add` run?"
                        );
                    }
                    refusing_since.remove(&url);
                    None
                }
                JoinReply::AlreadyClaimed => Some(StartError::NotFounded {
                    member: me.name.clone(),
                }),
                JoinReply::Refused(message) => Some(failed(message)),
            };
            if let Some(error) = refusal {
                let since = refusing_since
                    .entry(url.clone())
                    .or_insert_with(Instant::now);
                if since.elapsed() >= REFUSAL_TIMEOUT {
                    return Err(error);
                }
            }
            transport.request_join(url, RETRY_INTERVAL);
        }
    }
    Ok(None)
}

//! The Lease service.

use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::{self, FuturesOrdered};
use quorate_core::RequestError;
use quorate_core::replica::Impairment;
use quorate_core::replica::KeepaliveStream;
use quorate_core::session::{Permit, Renewal, RenewalPattern};
use quorate_core::store::v3::{Error, Reply, Request};
use quorate_proto as pb;
use quorate_runtime::{V3Error, V3Header};
use tonic::{Result, Status};

use crate::admission::Charge;
use crate::auth::driver;
use crate::v3::call::{Ack, Call, Encoded, Messages};
use crate::v3::error;
use crate::v3::execute::{acknowledge, completion, execute};
use crate::v3::wire::convert;

/// The keepalives of one stream that may wait for the log together. Core batches them.
const KEEPALIVES_MAX: usize = 512;

/// The approximate memory of a waiting keepalive.
const KEEPALIVE_BYTES: usize = 1024;

pub(crate) async fn grant(
    call: &Call,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse> {
    let pb::LeaseGrantRequest { id, ttl } = request;
    let response = execute(call, Request::Grant { id, ttl }).await?;
    let Reply::Lease { id, ttl } = response.reply else {
        return Err(error::unexpected_reply());
    };
    count_as_held(call, [id]);
    Ok(pb::LeaseGrantResponse {
        header: call.header(response.header),
        id,
        ttl,
        error: String::new(),
    })
}

pub(crate) async fn revoke(call: &Call, request: pb::LeaseRevokeRequest) -> Ack {
    acknowledge(call, Request::Revoke(request.id)).await
}

/// Responds in request order, and ends when the requests do. Keepalives that have arrived together
/// are authorized and submitted as one group, since that costs more than renewing a lease.
pub(crate) fn keep_alive(
    call: Arc<Call>,
    requests: Messages<pb::LeaseKeepAliveRequest>,
) -> Messages<Encoded> {
    let mut requests = requests.fuse();
    // `groups` are being renewed, and `finished` is the group whose responses are being sent.
    // `waiting` counts the keepalives in `groups`.
    let mut groups = FuturesOrdered::new();
    let mut finished: Option<Responses> = None;
    let mut waiting = 0;
    let mut responded_at: Option<Instant> = None;
    let mut pattern = RenewalPattern::default();
    stream::poll_fn(move |context| {
        loop {
            if let Some(response) = finished.as_mut().and_then(|it| it.messages.next()) {
                return Poll::Ready(Some(response));
            }
            finished = None;
            let mut group = Vec::new();
            while waiting < KEEPALIVES_MAX
                && let Poll::Ready(Some(request)) = requests.poll_next_unpin(context)
            {
                if let Ok(request) = &request {
                    pattern.record(request.id, waiting > 0);
                }
                group.push(request.map(|it| it.id));
                waiting += 1;
            }
            if !group.is_empty() {
                // An urgent keepalive may be behind a full group, so that must not be held.
                let idle = responded_at.filter(|_| waiting < KEEPALIVES_MAX);
                let stream = KeepaliveStream {
                    idle: idle.map_or(Duration::ZERO, |it| it.elapsed()),
                    is_in_turn: pattern == RenewalPattern::InTurn,
                };
                groups.push_back(respond(Arc::clone(&call), group, stream));
            }
            match ready!(groups.poll_next_unpin(context)) {
                Some(responses) => {
                    waiting -= responses.messages.len();
                    (finished, responded_at) = (Some(responses), Some(Instant::now()));
                }
                None if requests.is_done() => return Poll::Ready(None),
                None => return Poll::Pending,
            }
        }
    })
    .boxed()
}

struct Responses {
    messages: std::vec::IntoIter<Result<Encoded>>,
    /// Reserves the group's memory in the client memory budget until its responses are sent.
    _charge: Charge,
}

/// Renews a group of keepalives, each a lease ID or the error from reading its request.
async fn respond(call: Arc<Call>, group: Vec<Result<i64>>, stream: KeepaliveStream) -> Responses {
    let _charge = call.record.charge(group.len() * KEEPALIVE_BYTES);
    call.record.facts(|facts| {
        facts.counts.calls += group.len() as u64;
        facts.counts.leases += group.len() as u64;
    });
    // An invalid request ends the stream, so later ones must have no effect.
    let ids = Vec::from_iter(group.iter().map_while(|it| it.as_ref().ok().copied()));
    let renewal = Renewal::new(ids.clone());
    let renewed = renew(&call, &renewal, stream).await;
    if let Ok((_, ttls)) = &renewed {
        let is_renewed = |&id: &i64| matches!(renewal.result_of(id, ttls), Some(Ok(1..)));
        count_as_held(&call, ids.into_iter().filter(is_renewed));
    }
    let encode = |request: Result<i64>| {
        let id = request?;
        let (header, ttls) = renewed.as_ref().map_err(Status::clone)?;
        let ttl = renewal
            .result_of(id, ttls)
            .ok_or_else(error::unexpected_reply)?
            .map_err(error::rejected)?;
        let header = call.header(*header);
        call.format
            .encode(&pb::LeaseKeepAliveResponse { header, id, ttl })
    };
    let messages: Vec<_> = group.into_iter().map(encode).collect();
    Responses {
        messages: messages.into_iter(),
        _charge,
    }
}

async fn renew(
    call: &Call,
    renewal: &Renewal,
    stream: KeepaliveStream,
) -> Result<(V3Header, Vec<Result<i64, Error>>)> {
    // A client that only sends keepalives must not lose its login to the idle timeout.
    call.renew_token()?;
    if renewal.is_empty() {
        return Ok(Default::default());
    }
    let node = call.node.with_keepalive_stream(stream);
    let submit = |permit: Permit| {
        let (request, admitted) = permit.into_call(renewal.request());
        node.v3(request, admitted)
    };
    let need = Renewal::NEED;
    let response = loop {
        match driver::run(&call.node, &call.caller, need, submit, completion).await? {
            // A lagging member still forwards renewals to the leader, so after a timeout or a
            // change of leader, retry instead of ending the stream. The loop ends: once the member
            // has lagged so long that the client should use another, core refuses the renewal with
            // a different error.
            Err(V3Error::Request(
                RequestError::Dropped | RequestError::NotLeader { leader: Some(_) },
            )) if is_behind(call) => {}
            result => break result.map_err(error::from_v3)?,
        }
    };
    let Reply::Renewed(ttls) = response.reply else {
        return Err(error::unexpected_reply());
    };
    Ok((response.header, ttls))
}

/// Attributes leases to the caller, for `top`.
fn count_as_held(call: &Call, ids: impl IntoIterator<Item = i64>) {
    let client = call.record.facts(|facts| facts.client.clone());
    if let (Some(activity), Some(client)) = (call.record.activity(), client) {
        activity.leases.add(&call.node, &client, ids);
    }
}

fn is_behind(call: &Call) -> bool {
    let impairment = call.node.impairment();
    matches!(
        impairment,
        Some(Impairment::Lagging | Impairment::StalledByFullDisk)
    )
}

pub(crate) async fn time_to_live(
    call: &Call,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse> {
    let pb::LeaseTimeToLiveRequest { id, keys } = request;
    let response = execute(call, Request::TimeToLive { id, keys }).await?;
    let Reply::TimeToLive { ttl, granted, keys } = response.reply else {
        return Err(error::unexpected_reply());
    };
    Ok(pb::LeaseTimeToLiveResponse {
        header: call.header(response.header),
        id,
        ttl,
        granted_ttl: granted,
        keys: keys.into_iter().map(convert::bytes).collect(),
    })
}

pub(crate) async fn list(
    call: &Call,
    _: pb::LeaseLeasesRequest,
) -> Result<pb::LeaseLeasesResponse> {
    let response = execute(call, Request::Leases).await?;
    let Reply::Leases(ids) = response.reply else {
        return Err(error::unexpected_reply());
    };
    Ok(pb::LeaseLeasesResponse {
        header: call.header(response.header),
        leases: ids.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
    })
}

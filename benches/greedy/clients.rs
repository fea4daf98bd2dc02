//! Requests and loads that several cases share.

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::GrpcClient;
use quorate_proto as pb;
use quorate_proto::request_op::Request;
use quorate_proto::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::Result;
use super::rig::Setup;

/// The requests that a load has in flight.
const CONCURRENCY: usize = 64;

/// The watch ID of the response to a progress request, which covers the whole stream.
const ALL_WATCHES: i64 = -1;

pub(crate) fn key(prefix: &str, number: usize) -> String {
    format!("{prefix}{number:07}")
}

pub(crate) fn put(key: &str, value_bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![b'x'; value_bytes].into(),
        ..Default::default()
    }
}

pub(crate) fn range(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    }
}

pub(crate) fn watch(key: &str, end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    }
}

pub(crate) fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    pb::TxnRequest {
        success: requests.into_iter().map(op).collect(),
        ..Default::default()
    }
}

/// A transaction whose operations are `copies` of `inner`.
pub(crate) fn nest(inner: pb::TxnRequest, copies: usize) -> pb::TxnRequest {
    txn(repeat_n(Request::RequestTxn(inner), copies))
}

pub(crate) async fn add_role(client: &GrpcClient, name: &str) -> Result<(), Status> {
    let request = pb::AuthRoleAddRequest {
        name: name.to_owned(),
    };
    client.unary("/etcdserverpb.Auth/RoleAdd", request).await
}

pub(crate) async fn grant_lease(client: &GrpcClient) -> Result<i64, Status> {
    let request = pb::LeaseGrantRequest { id: 0, ttl: 3600 };
    Ok(client.lease_grant(request).await?.id)
}

/// Sends each put as its own request.
pub(crate) async fn put_each(
    client: &GrpcClient,
    puts: impl Iterator<Item = pb::PutRequest>,
) -> Result<()> {
    let responses = stream::iter(puts).map(|put| client.put(put));
    let responses = responses.buffer_unordered(CONCURRENCY);
    Ok(responses.map_ok(drop).try_collect().await?)
}

/// Writes `count` keys that start with `a`, each in its own revision.
pub(crate) async fn put_keys(client: &GrpcClient, count: usize, value_bytes: usize) -> Result<()> {
    put_each(client, (0..count).map(|it| put(&key("a", it), value_bytes))).await
}

/// Writes `count` small keys, a hundred in each revision. A `lease` of 0 means none.
pub(crate) async fn fill(
    client: &GrpcClient,
    prefix: &str,
    count: usize,
    lease: i64,
) -> Result<()> {
    for first in (0..count).step_by(100) {
        let puts = (first..count.min(first + 100)).map(|number| pb::PutRequest {
            lease,
            ..put(&key(prefix, number), 16)
        });
        client.txn(txn(puts.map(Request::RequestPut))).await?;
    }
    Ok(())
}

/// A watch stream, which is read only on request.
pub(crate) struct Watches {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    pub(crate) accepted: usize,
    events: usize,
}

impl Watches {
    /// Requests `count` watches, and waits until each is created or rejected.
    pub(crate) async fn open(
        client: &GrpcClient,
        count: usize,
        request: impl Fn(usize) -> pb::WatchCreateRequest + Send + 'static,
    ) -> Result<Self> {
        let requests = stream::iter(0..count).map(move |number| pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(request(number))),
        });
        // The channel keeps the stream open after those, for progress requests.
        let (sender, mut receiver) = mpsc::channel(1);
        let requests = requests.chain(stream::poll_fn(move |context| receiver.poll_recv(context)));
        let mut watches = Self {
            requests: sender,
            responses: client
                .streaming("/etcdserverpb.Watch/Watch", requests)
                .await?,
            accepted: 0,
            events: 0,
        };
        let mut responded = 0;
        while responded < count {
            if watches.read().await?.created {
                responded += 1;
            }
        }
        Ok(watches)
    }

    /// Like [`Watches::open`], but fails if a watch is rejected.
    pub(crate) async fn open_all(
        client: &GrpcClient,
        count: usize,
        request: impl Fn(usize) -> pb::WatchCreateRequest + Send + 'static,
    ) -> Result<Self> {
        let watches = Self::open(client, count, request).await?;
        if watches.accepted < count {
            return Err(format!("only {} of {count} watches accepted", watches.accepted).into());
        }
        Ok(watches)
    }

    /// Reads until the stream has delivered `total` events.
    pub(crate) async fn await_events(&mut self, total: usize) -> Result<()> {
        while self.events < total {
            self.read().await?;
        }
        Ok(())
    }

    /// Waits until every watch has caught up.
    pub(crate) async fn await_progress(&mut self) -> Result<()> {
        let request_union = Some(RequestUnion::ProgressRequest(Default::default()));
        self.requests
            .send(pb::WatchRequest { request_union })
            .await?;
        while self.read().await?.watch_id != ALL_WATCHES {}
        Ok(())
    }

    async fn read(&mut self) -> Result<pb::WatchResponse> {
        let response = self.responses.message().await?.ok_or("the stream ended")?;
        self.accepted += usize::from(response.created && !response.canceled);
        self.events += response.events.len();
        Ok(response)
    }
}

/// Counts results by status, for a case in which the member may refuse requests.
pub(crate) fn tally<'a, T: 'a>(results: impl IntoIterator<Item = &'a Result<T, Status>>) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for result in results {
        let status = result
            .as_ref()
            .map_or_else(Status::message, |_| "succeeded");
        *counts.entry(status).or_default() += 1;
    }
    let counts = counts
        .iter()
        .map(|(status, count)| format!("{count} × {status}"));
    counts.collect::<Vec<_>>().join("; ")
}

/// Fails if a well-behaved request that needs no disk has stalled.
pub(crate) fn check_latency(request: &str, took: Duration) -> Result<String> {
    check_write_latency(request, took, Duration::ZERO)
}

/// Fails if a well-behaved request has stalled, as [`Setup::put_latency_max`] defines that.
pub(crate) fn check_write_latency(
    request: &str,
    took: Duration,
    slowest_sync: Duration,
) -> Result<String> {
    if took >= Setup::DEFAULT.put_latency_max + slowest_sync {
        return Err(format!("{request} stalled for {took:.0?}").into());
    }
    Ok(format!("{request} took {took:.0?}"))
}

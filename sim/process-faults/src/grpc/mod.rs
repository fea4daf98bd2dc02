//! A blocking gRPC client that sends each call once, and tells unsent calls from lost responses.

mod convert;
mod watch;

use std::error::Error as _;
use std::net::SocketAddr;
use std::time::Duration;
use std::{io, iter};

use futures_util::stream;
use http::uri::PathAndQuery;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self, Client as HttpClient};
use hyper_util::rt::TokioExecutor;
use prost::Message;
use quorate_core::store::Value;
use quorate_core::store::v3::{Error, Op, Reply, Request};
use quorate_harness::blocking::NoResponse;
use quorate_proto as pb;
use quorate_sim::check::blackbox::v3::{Call, Response};
use tokio::runtime::{Builder, Runtime};
use tonic::client::Grpc;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use self::convert::{bytes, revision};
pub(crate) use self::watch::Update;
use crate::Result;
use crate::http::{Outcome, REQUEST_TIMEOUT};

type Transport = HttpClient<HttpConnector, tonic::body::Body>;

pub(crate) struct Client {
    transport: Transport,
    runtime: Runtime,
}

impl Client {
    pub(crate) fn new() -> io::Result<Self> {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let mut transport = HttpClient::builder(TokioExecutor::new());
        let mut runtime = Builder::new_multi_thread();
        Ok(Self {
            transport: transport.http2_only(true).build(connector),
            runtime: runtime.worker_threads(1).enable_all().build()?,
        })
    }

    /// Sends a v3 call. Fails on a status that no fault explains.
    pub(crate) fn send(&self, address: SocketAddr, call: &Call) -> Result<Outcome<Response>> {
        let status = match self.within(REQUEST_TIMEOUT, self.exchange(address, call)) {
            None => return Ok(Err(NoResponse::Cut)),
            Some(Ok(response)) => return Ok(Ok(response)),
            Some(Err(status)) => status,
        };
        let mut causes = iter::successors(status.source(), |&error| error.source());
        if causes.any(|it| it.downcast_ref().is_some_and(legacy::Error::is_connect)) {
            return Ok(Err(NoResponse::NotSent));
        }
        // These two errors are definite results, which the checker verifies.
        let mut rejections = [Error::LeaseNotFound, Error::FutureRevision].into_iter();
        if let Some(error) = rejections.find(|error| status.message() == error.to_string()) {
            return Ok(Ok(Response::Rejected(error)));
        }
        // After any of these, the call may or may not have taken effect. A status with a source
        // comes from the transport, not from the member.
        let is_transient = status.source().is_some()
            || matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
            || matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded)
            || status.message() == "mutex: session is expired";
        if is_transient {
            return Ok(Err(NoResponse::Cut));
        }
        Err(format!("unexpected response from {address} to {call:?}: {status:?}").into())
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other calls are not gRPC"
    )]
    async fn exchange(
        &self,
        address: SocketAddr,
        call: &Call,
    ) -> std::result::Result<Response, Status> {
        use pb::response_op::Response as OpResponse;

        macro_rules! call {
            ($path:literal, $request:expr => $response:ty) => {
                self.unary::<_, $response>(address, $path, $request).await?
            };
        }
        let kv = |header, op| Response::V3(revision(header), Reply::Kv(convert::result(op)));
        let lease = |header, id, ttl| Response::V3(revision(header), Reply::Lease { id, ttl });
        Ok(match *call {
            Call::V3(Request::Kv(Op::Range(ref range))) => {
                let it = call!("/etcdserverpb.KV/Range", convert::range(range)
                    => pb::RangeResponse);
                kv(it.header, OpResponse::ResponseRange(it))
            }
            Call::V3(Request::Kv(Op::Put(ref put))) => {
                let it = call!("/etcdserverpb.KV/Put", convert::put(put) => pb::PutResponse);
                kv(it.header, OpResponse::ResponsePut(it))
            }
            Call::V3(Request::Kv(Op::Delete(ref delete))) => {
                let it = call!("/etcdserverpb.KV/DeleteRange", convert::delete(delete)
                    => pb::DeleteRangeResponse);
                kv(it.header, OpResponse::ResponseDeleteRange(it))
            }
            Call::V3(Request::Kv(Op::Txn(ref txn))) => {
                let it = call!("/etcdserverpb.KV/Txn", convert::txn(txn) => pb::TxnResponse);
                kv(it.header, OpResponse::ResponseTxn(it))
            }
            Call::V3(Request::Grant { id, ttl }) => {
                let it = call!("/etcdserverpb.Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl }
                    => pb::LeaseGrantResponse);
                lease(it.header, it.id, it.ttl)
            }
            Call::V3(Request::KeepAlive(id)) => {
                let (path, request) = (
                    PathAndQuery::from_static("/etcdserverpb.Lease/LeaseKeepAlive"),
                    tonic::Request::new(stream::iter([pb::LeaseKeepAliveRequest { id }])),
                );
                let mut grpc = self.grpc(address);
                let responses = grpc.streaming(request, path, ProstCodec::default()).await?;
                let it: Option<pb::LeaseKeepAliveResponse> =
                    responses.into_inner().message().await?;
                let it = it.ok_or_else(|| Status::unavailable("the stream ended"))?;
                lease(it.header, it.id, it.ttl)
            }
            Call::V3(Request::Revoke(id)) => {
                let it = call!("/etcdserverpb.Lease/LeaseRevoke", pb::LeaseRevokeRequest { id }
                    => pb::LeaseRevokeResponse);
                Response::V3(revision(it.header), Reply::Done)
            }
            Call::V3(Request::TimeToLive { id, keys }) => {
                let request = pb::LeaseTimeToLiveRequest { id, keys };
                let it = call!("/etcdserverpb.Lease/LeaseTimeToLive", request
                    => pb::LeaseTimeToLiveResponse);
                let mut keys = Vec::from_iter(it.keys.iter().map(|key| Value::new(key)));
                keys.sort();
                let (ttl, granted) = (it.ttl, it.granted_ttl);
                Response::V3(
                    revision(it.header),
                    Reply::TimeToLive { ttl, granted, keys },
                )
            }
            Call::Lock { ref name, lease } => {
                let name = bytes(name);
                let it = call!("/v3lockpb.Lock/Lock", pb::LockRequest { name, lease }
                    => pb::LockResponse);
                Response::Locked(revision(it.header), Value::new(&it.key))
            }
            _ => unreachable!("the workload does not send {call:?} over gRPC"),
        })
    }

    async fn unary<Req: Message + 'static, Resp: Message + Default + 'static>(
        &self,
        address: SocketAddr,
        path: &'static str,
        request: Req,
    ) -> std::result::Result<Resp, Status> {
        let (mut grpc, path) = (self.grpc(address), PathAndQuery::from_static(path));
        let response = grpc.unary(tonic::Request::new(request), path, ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    fn grpc(&self, address: SocketAddr) -> Grpc<Transport> {
        let origin = format!("http://{address}").parse().expect("a valid URL");
        Grpc::with_origin(self.transport.clone(), origin).max_decoding_message_size(usize::MAX)
    }

    fn within<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        let limited = async { tokio::time::timeout(limit, future).await };
        self.runtime.block_on(limited).ok()
    }
}

//! The workloads as gRPC calls of the v3 API.

use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_client::GrpcClient;
use quorate_client::v3::{KeyRange, equals, operation, put_request};
use quorate_proto as pb;
use tonic::Status;

use crate::fan_out::{EventScanner, FanOut, Watcher};
use crate::plan::{Operation, Plan, Target};
use crate::report::Failure;
use crate::timeout::within;

/// Limits for the transactions that create keys, within etcd's defaults.
const BATCH_KEYS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 256 << 10;

pub(super) struct Session {
    pub(super) client: GrpcClient,
    pub(super) prefix: String,
}

impl Session {
    pub(super) async fn connect(url: &str, target: &Target) -> Result<Self, Failure> {
        let client = GrpcClient::with_settings(url, &target.trust, target.grpc);
        let mut client = client.map_err(io::Error::other)?;
        if let Some(token) = &target.token {
            client = client.with_metadata("token", token)?;
        } else if let Some((user, password)) = &target.credentials {
            client.authenticate(user, password).await?;
        }
        let session = Self {
            client,
            prefix: target.prefix.clone(),
        };
        // The client connects on its first call, which should not be a measured one.
        session.revision().await?;
        Ok(session)
    }

    pub(super) async fn send(
        &self,
        plan: &Plan,
        number: u64,
        value: &Bytes,
    ) -> Result<(), Failure> {
        let key = self.key(plan.key(number));
        let read = |(key, range_end)| pb::RangeRequest {
            key,
            range_end,
            limit: plan.limit.into(),
            revision: plan.revision,
            serializable: plan.serializable,
            ..Default::default()
        };
        let found = match plan.operation(number) {
            Operation::Put => self.client.put(put(key, value)).await.map(|_| true)?,
            Operation::Get => self.client.range(read((key, Bytes::new()))).await?.count > 0,
            Operation::Range => {
                let KeyRange { key, end, .. } = self.all_keys();
                self.client.range(read((key, end))).await?.count > 0
            }
            Operation::Txn => {
                let compare = equals(key.clone(), pb::compare::TargetUnion::Value(value.clone()));
                self.client
                    .txn(put_if(vec![compare], [key], value))
                    .await?
                    .succeeded
            }
        };
        if !found {
            return Err(Failure::Refused(
                "a key is missing or has another value".to_owned(),
            ));
        }
        Ok(())
    }

    pub(super) async fn watch(&self, fan_out: Rc<FanOut>) -> Result<Watcher, Failure> {
        self.follow(self.all_keys().watch_request(0), move |event| {
            if let Some(pair) = &event.kv {
                EventScanner::default().scan(&pair.value, &fan_out);
            }
        })
        .await
    }

    /// Opens a watch on a stream of its own. The returned future passes on its events.
    pub(super) async fn follow(
        &self,
        create: pb::WatchCreateRequest,
        mut on_event: impl FnMut(&pb::Event) + 'static,
    ) -> Result<Watcher, Failure> {
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        // etcd sends the response headers only after the first request.
        let requests = stream::iter([request]).chain(stream::pending());
        let mut responses = self
            .client
            .streaming("/etcdserverpb.Watch/Watch", requests)
            .await?;
        let mut next: Option<pb::WatchResponse> = responses.message().await?;
        Ok(Box::pin(async move {
            while let Some(response) = next {
                if response.canceled {
                    return Err(Failure::Refused(response.cancel_reason));
                }
                response.events.iter().for_each(&mut on_event);
                next = responses.message().await?;
            }
            Ok(())
        }))
    }

    pub(super) async fn delete_all(&self) -> Result<(), Failure> {
        let request = self.all_keys().delete_request();
        self.client.delete_range(request).await?;
        Ok(())
    }

    pub(super) async fn revision(&self) -> Result<i64, Failure> {
        let request = KeyRange::single(&self.key(0)).request();
        Ok(self
            .client
            .range(request)
            .await?
            .header
            .unwrap_or_default()
            .revision)
    }

    fn key(&self, number: u64) -> Bytes {
        format!("{}/{number}", self.prefix).into()
    }

    fn all_keys(&self) -> KeyRange {
        KeyRange::prefix(format!("{}/", self.prefix).as_bytes())
    }
}

pub(super) async fn revision(target: &Target) -> io::Result<i64> {
    Ok(Session::connect(&target.endpoints[0], target)
        .await?
        .revision()
        .await?)
}

pub(super) async fn fill(target: &Target, plan: &Plan, interrupted: &AtomicBool) -> io::Result<()> {
    let session = within(
        target.timeout,
        Session::connect(&target.endpoints[0], target),
    )
    .await?;
    let value = Bytes::from(vec![b'x'; plan.value_bytes]);
    let batch = (BATCH_BYTES_MAX / plan.value_bytes.max(1)).clamp(1, BATCH_KEYS_MAX);
    let mut numbers = plan.first_key..plan.first_key + plan.keys;
    while !numbers.is_empty() && !interrupted.load(Ordering::Relaxed) {
        let keys = numbers
            .by_ref()
            .take(batch)
            .map(|number| session.key(number));
        let write = session.client.txn(put_if(Vec::new(), keys, &value));
        within(target.timeout, write).await.map_err(Failure::from)?;
    }
    Ok(())
}

fn put(key: Bytes, value: &Bytes) -> pb::PutRequest {
    put_request(key, value.clone(), 0)
}

fn put_if(
    compare: Vec<pb::Compare>,
    keys: impl IntoIterator<Item = Bytes>,
    value: &Bytes,
) -> pb::TxnRequest {
    let write = |key| operation(pb::request_op::Request::RequestPut(put(key, value)));
    pb::TxnRequest {
        compare,
        success: keys.into_iter().map(write).collect(),
        failure: Vec::new(),
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let message = format!("gRPC {:?}: {}", status.code(), status.message());
        // A server's own errors come with headers, or at least carry etcd's prefix.
        let is_from_server =
            !status.metadata().is_empty() || status.message().starts_with("etcdserver:");
        if is_from_server {
            Self::Refused(message)
        } else {
            Self::NoResponse(io::Error::other(message))
        }
    }
}

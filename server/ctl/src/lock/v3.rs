//! The v3 queue, which etcdctl and clientv3's concurrency package share: each contender writes
//! `NAME/LEASE` with its lease, and the keys take turns in the order of their creation.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::v3::{
    Client, ErrorKind, KeyRange, Watch, equals, operation, put_request, range_results,
};
use quorate_proto as pb;
use quorate_proto::compare::TargetUnion;
use quorate_proto::range_request::{SortOrder, SortTarget};
use quorate_proto::request_op::Request;
use tokio::time::{sleep, timeout};

use super::contender::{Contender, Position, RETRY_PAUSE, retry_transient};
use crate::error::{Error, Result};

pub(crate) struct Queue {
    client: Client,
    pub(super) prefix: Vec<u8>,
}

impl Queue {
    pub(crate) fn new(client: Client, name: &[u8]) -> Self {
        let prefix = [name, b"/"].concat();
        Self { client, prefix }
    }

    pub(super) async fn join(&self, value: &[u8], ttl: Duration) -> Result<Contender> {
        let ttl = ttl.as_secs().cast_signed();
        let lease = self
            .client
            .call(pb::LeaseGrantRequest { ttl, id: 0 })
            .await?
            .id;
        let key = Bytes::from([&self.prefix, format!("{lease:x}").as_bytes()].concat());
        let value = Bytes::copy_from_slice(value);
        let is_absent = equals(key.clone(), TargetUnion::CreateRevision(0));
        let put = put_request(key.clone(), value.clone(), lease);
        // A repeated attempt finds the key that the first has created.
        let request = pb::TxnRequest {
            compare: vec![is_absent],
            success: vec![operation(Request::RequestPut(put))],
            failure: vec![operation(Request::RequestRange(
                KeyRange::single(&key).request(),
            ))],
        };
        let response = self.client.call_idempotent(request).await?;
        let revision = response.header.unwrap_or_default().revision;
        let existing = range_results(response).next().flatten();
        let token = existing.map_or(revision, |kv| kv.create_revision);
        Ok(Contender {
            key,
            value,
            token: token.cast_unsigned(),
            lease,
        })
    }

    pub(super) async fn position(&self, own: &Contender) -> Result<Position> {
        let token = own.token.cast_signed();
        let predecessor = pb::RangeRequest {
            max_create_revision: token - 1,
            keys_only: true,
            ..self.first(SortOrder::Descend)
        };
        let reads = [KeyRange::single(&own.key).request(), predecessor];
        let request = pb::TxnRequest {
            success: reads.map(|it| operation(Request::RequestRange(it))).into(),
            ..Default::default()
        };
        let read = async || Ok(self.client.call_idempotent(request.clone()).await?);
        let response = retry_transient(read).await?;
        let index = response.header.unwrap_or_default().revision.cast_unsigned();
        let mut results = range_results(response);
        Ok(Position {
            is_queued: results
                .next()
                .flatten()
                .is_some_and(|kv| kv.create_revision == token),
            ahead: results.next().flatten().map(|kv| kv.key),
            index,
        })
    }

    pub(super) async fn changed(&self, key: &[u8], revision: u64) {
        self.range_changed(KeyRange::single(key), revision.cast_signed())
            .await;
    }

    pub(super) async fn renew(&self, contender: &Contender) -> Result<bool> {
        let id = contender.lease;
        Ok(self
            .client
            .call(pb::LeaseKeepAliveRequest { id })
            .await?
            .ttl
            > 0)
    }

    pub(super) async fn leave(&self, contender: &Contender, limit: Duration) -> Result<()> {
        let id = contender.lease;
        match timeout(
            limit,
            self.client.call_idempotent(pb::LeaseRevokeRequest { id }),
        )
        .await
        {
            Ok(Err(error)) if error.kind != ErrorKind::NotFound => Err(error.into()),
            Ok(_) => Ok(()),
            Err(_) => Err(Error::unavailable("context deadline exceeded")),
        }
    }

    pub(crate) async fn observe(&self, announce: impl Fn(&pb::RangeResponse)) -> Result<()> {
        let mut announced = None;
        loop {
            let read = async || Ok(self.client.call(self.first(SortOrder::Ascend)).await?);
            let mut response = retry_transient(read).await?;
            (response.count, response.more) = (0, false);
            if let Some(leader) = response.kvs.first()
                && announced != Some(leader.mod_revision)
            {
                announced = Some(leader.mod_revision);
                announce(&response);
            }
            let revision = response.header.unwrap_or_default().revision;
            self.range_changed(KeyRange::prefix(&self.prefix), revision)
                .await;
        }
    }

    fn first(&self, order: SortOrder) -> pb::RangeRequest {
        pb::RangeRequest {
            limit: 1,
            sort_target: SortTarget::Create.into(),
            sort_order: order.into(),
            ..KeyRange::prefix(&self.prefix).request()
        }
    }

    /// Returns at the first change after `revision`, or after a pause if the watch fails.
    async fn range_changed(&self, range: KeyRange, revision: i64) {
        let mut watch = Watch::new(
            &self.client,
            range.watch_request(revision.saturating_add(1)),
        );
        while let Ok(response) = watch.next().await
            && !response.canceled
        {
            if !response.events.is_empty() {
                return;
            }
        }
        sleep(RETRY_PAUSE).await;
    }
}

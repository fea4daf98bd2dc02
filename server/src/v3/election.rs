//! The Election service.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_core::store::Value;
use quorate_core::store::v3::{KeyRange, KeyValue};
use tonic::Status;

use super::call::{Call, Messages};
use super::convert;
use super::waiters::{self, Changes, Ticket};
use crate::proto as pb;

pub(super) async fn campaign(
    call: &Call,
    request: pb::CampaignRequest,
) -> Result<pb::CampaignResponse, Status> {
    let value = Some(Value::new(&request.value));
    let (header, ticket) = waiters::acquire(call, &request.name, request.lease, value).await?;
    let leader = pb::LeaderKey {
        name: request.name,
        key: Bytes::copy_from_slice(&ticket.key),
        rev: ticket.revision,
        lease: ticket.lease,
    };
    Ok(pb::CampaignResponse {
        header: call.header(header),
        leader: Some(leader),
    })
}

pub(super) async fn proclaim(
    call: &Call,
    request: pb::ProclaimRequest,
) -> Result<pb::ProclaimResponse, Status> {
    let outcome = ticket(request.leader)?
        .update(call, Value::new(&request.value))
        .await?;
    if !outcome.succeeded {
        return Err(Status::unknown("election: not leader"));
    }
    Ok(pb::ProclaimResponse {
        header: call.header(outcome.header),
    })
}

pub(super) async fn resign(
    call: &Call,
    request: pb::ResignRequest,
) -> Result<pb::ResignResponse, Status> {
    let outcome = ticket(request.leader)?.delete(call).await?;
    Ok(pb::ResignResponse {
        header: call.header(outcome.header),
    })
}

pub(super) async fn leader(
    call: &Call,
    request: pb::LeaderRequest,
) -> Result<pb::LeaderResponse, Status> {
    let mut outcome = waiters::first(call, &waiters::keys_of(&request.name)).await?;
    let kv = outcome
        .kvs
        .pop()
        .ok_or_else(|| Status::unknown("election: no leader"))?;
    Ok(response(call, outcome.header.revision, kv))
}

/// Streams the current leader, then each proclamation and each new leader.
pub(super) async fn observe(
    call: Arc<Call>,
    request: pb::LeaderRequest,
) -> Result<Messages<pb::LeaderResponse>, Status> {
    let mut observer = Observer {
        call,
        queue: waiters::keys_of(&request.name),
        leader: None,
        changes: None,
        unsent: VecDeque::new(),
    };
    observer.advance().await?;
    let messages = stream::unfold(observer, |mut observer| async {
        Some((observer.next().await, observer))
    });
    Ok(messages.boxed())
}

struct Observer {
    call: Arc<Call>,
    queue: KeyRange,
    leader: Option<Value>,
    /// `None` if the leader must be read again.
    changes: Option<Changes>,
    /// At most one batch of events.
    unsent: VecDeque<pb::LeaderResponse>,
}

impl Observer {
    async fn next(&mut self) -> Result<pb::LeaderResponse, Status> {
        loop {
            if let Some(response) = self.unsent.pop_front() {
                let KeyRange { key, end } = &self.queue;
                self.call
                    .caller
                    .check(self.call.node(), |user| user.can_read(key, end))?;
                return Ok(response);
            }
            self.advance().await?;
        }
    }

    /// Reads the leader, or processes the next batch of events.
    async fn advance(&mut self) -> Result<(), Status> {
        let Some(mut changes) = self.changes.take() else {
            let mut outcome = waiters::first(&self.call, &self.queue).await?;
            self.changes = Some(Changes::after(
                &self.call,
                outcome.header,
                [self.queue.clone()],
            )?);
            self.leader = outcome.kvs.last().map(|kv| kv.key.clone());
            self.unsent.extend(
                outcome
                    .kvs
                    .pop()
                    .map(|kv| response(&self.call, outcome.header.revision, kv)),
            );
            return Ok(());
        };
        let Some(events) = changes.next().await? else {
            return Ok(());
        };
        for event in events {
            if *self.leader.get_or_insert_with(|| event.kv.key.clone()) != event.kv.key {
                continue;
            }
            if event.is_delete {
                return Ok(());
            }
            self.unsent
                .push_back(response(&self.call, event.kv.mod_revision, event.kv));
        }
        self.changes = Some(changes);
        Ok(())
    }
}

fn response(call: &Call, revision: i64, kv: KeyValue) -> pb::LeaderResponse {
    pb::LeaderResponse {
        header: call
            .local_header()
            .map(|header| pb::ResponseHeader { revision, ..header }),
        kv: Some(convert::key_value(kv)),
    }
}

fn ticket(leader: Option<pb::LeaderKey>) -> Result<Ticket, Status> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    Ok(Ticket {
        key: Value::new(&leader.key),
        revision: leader.rev,
        lease: leader.lease,
    })
}

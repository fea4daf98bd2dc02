//! The Election service.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_core::session::{Observer, ObserverStep, Queue, QueueReply, StreamLimits, Ticket};
use quorate_core::store::Value;
use quorate_core::store::v3::{KeyValue, Request};
use quorate_proto as pb;
use quorate_runtime::internal::WatchChannel;
use tonic::{Result, Status};

use super::waiters;
use crate::v3::call::{Ack, Call, Messages};
use crate::v3::error;
use crate::v3::execute::{acknowledge, execute};
use crate::v3::wire::convert;

pub(crate) async fn campaign(
    call: &Call,
    request: pb::CampaignRequest,
) -> Result<pb::CampaignResponse> {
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

/// Updates the leader's value, unless its key has been deleted or replaced.
pub(crate) async fn proclaim(call: &Call, request: pb::ProclaimRequest) -> Ack {
    let update = ticket(request.leader)?.update(Value::new(&request.value));
    let outcome = execute(call, update).await?;
    if !QueueReply::from(outcome.reply).succeeded {
        return Err(Status::unknown("election: not leader"));
    }
    call.ack(outcome.header)
}

pub(crate) async fn resign(call: &Call, request: pb::ResignRequest) -> Ack {
    acknowledge(call, ticket(request.leader)?.delete()).await
}

pub(crate) async fn leader(call: &Call, request: pb::LeaderRequest) -> Result<pb::LeaderResponse> {
    let outcome = execute(call, Queue::new(&request.name).read_first()).await?;
    let first = QueueReply::from(outcome.reply).kvs.pop();
    let kv = first.ok_or_else(|| Status::unknown("election: no leader"))?;
    Ok(response(call, outcome.header.revision, kv))
}

/// Streams the current leader, then each proclamation and each new leader.
pub(crate) async fn observe(
    call: Arc<Call>,
    request: pb::LeaderRequest,
) -> Result<Messages<pb::LeaderResponse>> {
    let mut stream = Observation {
        observer: Observer::new(Queue::new(&request.name), StreamLimits::default()),
        channel: call.watch_channel(),
        call,
    };
    // An error of the first read fails the call instead of the stream.
    if let ObserverStep::Call(read) = stream.observer.poll(&stream.channel, &stream.call.caller) {
        stream.read(read).await?;
    }
    let messages = stream::unfold(stream, |mut stream| async {
        Some((stream.next().await, stream))
    });
    Ok(messages.boxed())
}

struct Observation {
    call: Arc<Call>,
    channel: WatchChannel,
    observer: Observer,
}

impl Observation {
    async fn next(&mut self) -> Result<pb::LeaderResponse> {
        loop {
            match self.observer.poll(&self.channel, &self.call.caller) {
                ObserverStep::Call(request) => self.read(request).await?,
                ObserverStep::Wait => {
                    let notification = self.channel.recv().await.ok_or_else(error::stopped)?;
                    self.observer.on_notification(&self.channel, notification);
                }
                ObserverStep::Send(revision, kv) => return Ok(response(&self.call, revision, kv)),
                ObserverStep::Failed(error) => return Err(waiters::status(error)),
            }
        }
    }

    async fn read(&mut self, request: Request) -> Result<()> {
        let read = execute(&self.call, request).await?;
        self.observer
            .on_reply(&mut self.channel, read.header.revision, read.reply);
        Ok(())
    }
}

fn response(call: &Call, revision: i64, kv: KeyValue) -> pb::LeaderResponse {
    let header = call.local_header();
    pb::LeaderResponse {
        header: header.map(|it| pb::ResponseHeader { revision, ..it }),
        kv: Some(convert::key_value(kv)),
    }
}

fn ticket(leader: Option<pb::LeaderKey>) -> Result<Ticket> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    let key = Value::new(&leader.key);
    Ok(Ticket::new(key, leader.rev, leader.lease))
}

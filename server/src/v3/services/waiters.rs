//! Waits for a lock or for an election's leadership, by running core's [`Contender`].

use bytes::Bytes;
use quorate_core::session::{Contender, ContenderStep, Queue, QueueError, StreamLimits, Ticket};
use quorate_core::store::Value;
use quorate_runtime::V3Header;
use quorate_util::task::spawn;
use tokio::sync::oneshot;
use tonic::{Result, Status};

use crate::admission::{ChargeKind, lock};
use crate::auth::caller::AuthError;
use crate::v3::call::Call;
use crate::v3::error::{from_request, stopped};
use crate::v3::execute::execute;

type Acquired = Result<(V3Header, Ticket)>;

/// The memory of a waiter's task and its two watches, and the copies of its name in them.
const WAITER_BYTES: usize = 8 << 10;
const NAME_COPIES: usize = 8;

pub(crate) async fn acquire(
    call: &Call,
    name: &[u8],
    lease: i64,
    value: Option<Value>,
) -> Acquired {
    let bytes = WAITER_BYTES + NAME_COPIES * name.len();
    call.record.hold(ChargeKind::Lasting, bytes).await?;
    let contender = Contender::new(Queue::new(name), lease, value, StreamLimits::default());
    let (mut sender, receiver) = oneshot::channel();
    let (call, name) = (call.clone(), Bytes::copy_from_slice(name));
    call.api.metrics.contenders.inc();
    // The task outlives a canceled call, in order to delete its key.
    spawn(async move {
        let mut lease = None;
        let result = contend(&call, &name, contender, &mut lease, &mut sender).await;
        call.api.metrics.contenders.dec();
        // Forget the queue's last contender, unless another has joined after this one.
        let mut last = lock(&call.api.last_contenders);
        if last.get(&name) == lease.as_ref() {
            last.remove(&name);
        }
        let _ = sender.send(result);
    });
    receiver.await.map_err(|_| stopped())?
}

/// Runs `contender` until it is first in the queue or fails, and cancels it if `client` leaves.
/// Sets `joined` to the lease with which it joins.
async fn contend(
    call: &Call,
    name: &Bytes,
    mut contender: Contender,
    joined: &mut Option<i64>,
    client: &mut oneshot::Sender<Acquired>,
) -> Acquired {
    let mut channel = call.node.watch_channel();
    let (mut header, mut first_error) = (V3Header::default(), None);
    loop {
        if client.is_closed() {
            contender.cancel();
        }
        if let Some(lease) = contender.joining_lease() {
            *joined = Some(lease);
            if let Some(earlier) = lock(&call.api.last_contenders).insert(name.clone(), lease) {
                contender.expect_behind(earlier);
            }
        }
        match contender.step() {
            ContenderStep::Call(request) => match execute(call, request).await {
                Ok(response) => {
                    header = response.header;
                    contender.on_reply(&mut channel, header.revision, response.reply);
                }
                Err(status) => {
                    first_error.get_or_insert(status);
                    contender.on_error();
                }
            },
            ContenderStep::Wait => tokio::select! {
                notification = channel.recv() => {
                    contender.on_notification(&channel, notification.ok_or_else(stopped)?);
                }
                () = client.closed() => {}
            },
            ContenderStep::Acquired(ticket) => {
                header.revision = contender.read_revision();
                return Ok((header, ticket));
            }
            ContenderStep::Failed(error) => {
                // Core only knows that a request failed, so return that request's own error.
                let cause = first_error.filter(|_| error == QueueError::Call);
                return Err(cause.unwrap_or_else(|| status(error)));
            }
        }
    }
}

pub(crate) fn status(error: QueueError) -> Status {
    match error {
        QueueError::Expired => Status::unknown("mutex: session is expired"),
        QueueError::Canceled => Status::cancelled("context canceled"),
        QueueError::Denied(denial) => AuthError::from(denial).into(),
        QueueError::Watch(error) => from_request(error),
        QueueError::Call => Status::internal(format!("{error:?}")),
    }
}

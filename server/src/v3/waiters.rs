//! Runs core's [`Contender`] for the Lock and Election services.

use quorate_core::session::{Contender, ContenderStep, Queue, QueueError, StreamLimits, Ticket};
use quorate_core::store::Value;
use quorate_runtime::V3Header;
use tokio::sync::oneshot;
use tonic::Status;

use super::call::Call;
use super::error::{from_request, stopped};
use super::execute::execute;
use crate::auth::caller::AuthError;

type Acquired = Result<(V3Header, Ticket), Status>;

/// Joins the queue and waits to be first.
pub(super) async fn acquire(
    call: &Call,
    name: &[u8],
    lease: i64,
    value: Option<Value>,
) -> Acquired {
    let contender = Contender::new(Queue::new(name), lease, value, StreamLimits::default());
    let (mut sender, receiver) = oneshot::channel();
    let call = call.clone();
    // The task outlives a canceled call, in order to delete its key.
    tokio::spawn(async move {
        let result = contend(&call, contender, &mut sender).await;
        let _ = sender.send(result);
    });
    receiver.await.map_err(|_| stopped())?
}

async fn contend(
    call: &Call,
    mut contender: Contender,
    client: &mut oneshot::Sender<Acquired>,
) -> Acquired {
    let mut channel = call.node().watch_channel();
    let (mut header, mut first_error) = (V3Header::default(), None);
    loop {
        if client.is_closed() {
            contender.cancel();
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
                let cause = first_error.filter(|_| error == QueueError::Call);
                return Err(cause.unwrap_or_else(|| status(error)));
            }
        }
    }
}

pub(super) fn status(error: QueueError) -> Status {
    match error {
        QueueError::Expired => Status::unknown("mutex: session is expired"),
        QueueError::Canceled => Status::cancelled("context canceled"),
        QueueError::Denied(denial) => AuthError::from(denial).into(),
        QueueError::Watch(error) => from_request(error),
        QueueError::Call | _ => Status::internal(format!("{error:?}")),
    }
}

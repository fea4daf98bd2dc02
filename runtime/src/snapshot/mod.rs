//! Snapshot transfer: copies the leader's last checkpoint to a lagging follower.
//!
//! Only a few frames of a snapshot are buffered at a time. [`quorate_storage::snapshot`] reads and
//! writes the files.

mod frames;
mod incoming;
mod send;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub(crate) use incoming::Receiver;
use quorate_core::NodeId;
use quorate_core::replica::Input;
use quorate_storage::snapshot::{SharedLookup, SnapshotSource};
use send::Streams;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use crate::mailbox::Mail;
use crate::mailbox::inbox::Inbox;

/// Added to the nice value of the threads that read and build a snapshot, so that requests go
/// first. It is no higher than for checkpoints, because a busy member must still catch up.
const NICE_STEPS: i32 = 5;

pub(crate) struct Snapshots {
    receiver: Arc<Receiver>,
    lookup: Arc<SharedLookup>,
    inbox: Arc<Inbox<Mail>>,
    runtime: Handle,
    tasks: Vec<AbortHandle>,
}

impl Snapshots {
    pub(crate) fn new(
        receiver: Receiver,
        lookup: Arc<SharedLookup>,
        inbox: Arc<Inbox<Mail>>,
        runtime: Handle,
    ) -> Self {
        Self {
            receiver: Arc::new(receiver),
            lookup,
            inbox,
            runtime,
            tasks: Vec::new(),
        }
    }

    pub(crate) fn send(
        &mut self,
        to: NodeId,
        name: String,
        source: Arc<SnapshotSource>,
        streams: impl Streams + 'static,
    ) {
        let (inbox, lookup) = (Arc::clone(&self.inbox), Arc::clone(&self.lookup));
        self.spawn(async move {
            let last = source.header().last;
            let delivered = send::send(source, lookup, &streams, &name).await;
            let input = Input::SnapshotSent {
                to,
                last,
                delivered,
            };
            let _ = inbox.send(Mail::Input(input));
        });
    }

    pub(crate) fn receive(
        &mut self,
        from: String,
        read: impl AsyncRead + Send + Unpin + 'static,
        write: impl AsyncWrite + Send + Unpin + 'static,
    ) {
        let receiver = Arc::clone(&self.receiver);
        self.spawn(receiver.serve(from, read, write));
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.retain(|task| !task.is_finished());
        self.tasks.push(self.runtime.spawn(task).abort_handle());
    }
}

impl Drop for Snapshots {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
        self.receiver.incoming.end();
    }
}

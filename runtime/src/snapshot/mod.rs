//! Snapshot transfer: copies the leader's last checkpoint to a lagging follower.
//!
//! Invariants:
//! - Only a few frames of a snapshot are buffered at a time.
//! - A received snapshot is used only after all of it is verified.
//! - The live tables are untouched until the WAL thread atomically switches to the new ones.

mod build;
mod frames;
mod incoming;
mod send;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub(crate) use incoming::{Incoming, Installed};
use quorate_core::NodeId;
use quorate_core::replica::Input;
use send::Streams;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use crate::mailbox::Mail;
use crate::mailbox::inbox::Inbox;
use crate::storage::snapshot_source::SnapshotSource;

/// A member's incoming and outgoing snapshot transfers. Dropping this aborts them.
#[derive(Debug)]
pub(crate) struct Snapshots {
    incoming: Arc<Incoming>,
    inbox: Arc<Inbox<Mail>>,
    runtime: Handle,
    tasks: Vec<AbortHandle>,
}

impl Snapshots {
    pub(crate) fn new(incoming: Arc<Incoming>, inbox: Arc<Inbox<Mail>>, runtime: Handle) -> Self {
        Self {
            incoming,
            inbox,
            runtime,
            tasks: Vec::new(),
        }
    }

    /// Sends `source` in the background and reports the outcome to the driver.
    pub(crate) fn send(
        &mut self,
        to: NodeId,
        name: String,
        source: SnapshotSource,
        streams: impl Streams + 'static,
    ) {
        let inbox = Arc::clone(&self.inbox);
        self.spawn(async move {
            let last = source.header().last;
            let delivered = send::send(Arc::new(source), &streams, &name).await;
            let input = Input::SnapshotSent {
                to,
                last,
                delivered,
            };
            let _ = inbox.send(Mail::Input(input));
        });
    }

    /// Receives a snapshot in the background, on a stream that the member `from` opened.
    pub(crate) fn receive(
        &mut self,
        from: String,
        read: impl AsyncRead + Send + Unpin + 'static,
        write: impl AsyncWrite + Send + Unpin + 'static,
    ) {
        let incoming = Arc::clone(&self.incoming);
        self.spawn(incoming.serve(from, read, write));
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
        self.incoming.end();
    }
}

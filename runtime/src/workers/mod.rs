//! The threads that do the driver's disk I/O, and the queues into them.

pub(crate) mod checkpoint;
pub(crate) mod history;
pub(crate) mod reclaim;
pub(crate) mod times;
pub(crate) mod wal;

use std::sync::Arc;

use quorate_core::store::v3::View;
use quorate_core::store::{Changes, SliceEvents, SliceId};
use quorate_core::{Index, LogId, NodeId};

use crate::mailbox::inbox::Inbox;
use checkpoint::CheckpointMail;
use wal::LogMail;

/// The queues into the worker threads.
#[derive(Clone)]
pub(crate) struct Workers {
    pub(crate) log: Arc<Inbox<LogMail>>,
    pub(crate) checkpoints: Arc<Inbox<CheckpointMail>>,
    pub(crate) history: Arc<Inbox<SliceId>>,
}

/// A send fails only if the worker has died, and then its error is in the driver's inbox.
impl Workers {
    pub(crate) fn write(&self, mail: LogMail) {
        let _ = self.log.send(mail);
    }

    pub(crate) fn checkpoint(&self, changes: Changes) {
        let mail = CheckpointMail::Write(Box::new(changes));
        let _ = self.checkpoints.send(mail);
    }

    pub(crate) fn pin_snapshot(&self, to: NodeId) {
        let _ = self.checkpoints.send(CheckpointMail::PinSnapshot(to));
    }

    pub(crate) fn discard(&self, last: LogId) {
        let _ = self.checkpoints.send(CheckpointMail::Discard(last));
    }

    pub(crate) fn free(&self, garbage: Vec<SliceEvents>) {
        let _ = self.checkpoints.send(CheckpointMail::Free(garbage));
    }

    pub(crate) fn free_views(&self, views: Vec<View>) {
        let _ = self.checkpoints.send(CheckpointMail::FreeViews(views));
    }

    pub(crate) fn purge(&self, index: Index) {
        let _ = self.checkpoints.send(CheckpointMail::Purge(index));
    }

    pub(crate) fn read(&self, slice: SliceId) {
        let _ = self.history.send(slice);
    }
}

//! The client's end of a v3 watch stream: many watches that share one ordered queue.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::mem;
use std::task::{Context, Poll, ready};

use quorate_core::store::v3::{Notification, Watch, WatchUpdate};
use quorate_core::{RequestError, WatchId};
use tokio::sync::mpsc;

use super::Node;
use crate::mailbox::Mail;
use crate::mailbox::v3::V3Mail;

/// The unread bytes of one watch. Further events stay in history until it reads on.
const CREDIT_BYTES: u32 = 1 << 20;
/// With this many unread updates, a stream gets no new watches or periodic progress.
const UNREAD_MAX: usize = 1 << 16;

/// A set of v3 watches, named by IDs that the caller chooses. Dropping it closes them.
#[derive(Debug)]
pub struct WatchStream {
    node: Node,
    stream: u64,
    updates: mpsc::UnboundedReceiver<Notification>,
    ids: BTreeMap<i64, WatchId>,
    open: HashMap<WatchId, Open>,
    /// Unanswered progress requests: one at the driver, and at most one to follow it.
    progress_requests: u8,
}

#[derive(Debug)]
struct Open {
    id: i64,
    /// Credit that has not been returned yet.
    consumed: u32,
}

impl Node {
    /// Opens a stream without watches. Call [`Node::v3_ready`] first.
    #[must_use]
    pub fn watch_stream(&self) -> WatchStream {
        let (sender, updates) = mpsc::unbounded_channel();
        let stream = WatchStream {
            node: self.clone(),
            stream: self.shared.v3.next_id(),
            updates,
            ids: BTreeMap::new(),
            open: HashMap::new(),
            progress_requests: 0,
        };
        stream.send(Mail::V3(V3Mail::OpenStream(stream.stream, sender)));
        stream
    }
}

impl WatchStream {
    /// The ID under which the progress of the whole stream is reported.
    pub const ALL: i64 = -1;

    /// Adds a watch, replacing any with the same ID. Its first update is `Created` or `Ended`.
    ///
    /// # Errors
    /// `Busy` or `Stopping`.
    pub fn create(&mut self, id: i64, filter: Watch) -> Result<(), RequestError> {
        if self.updates.len() >= UNREAD_MAX {
            return Err(RequestError::Busy);
        }
        let watch = WatchId(self.node.shared.v3.next_id());
        self.node.offer(Mail::V3(V3Mail::Watch {
            stream: self.stream,
            watch,
            filter,
            credit: CREDIT_BYTES,
        }))?;
        self.cancel(id);
        self.ids.insert(id, watch);
        self.open.insert(watch, Open { id, consumed: 0 });
        Ok(())
    }

    /// Closes a watch and discards its unread updates. Returns whether it was open.
    pub fn cancel(&mut self, id: i64) -> bool {
        let Some(watch) = self.ids.remove(&id) else {
            return false;
        };
        self.open.remove(&watch);
        self.send(Mail::Unwatch { watch });
        true
    }

    /// Whether a watch has this ID.
    #[must_use]
    pub fn contains(&self, id: i64) -> bool {
        self.ids.contains_key(&id)
    }

    /// Requests a `Progress` for [`WatchStream::ALL`], sent once every watch has caught up.
    pub fn request_progress(&mut self) {
        self.progress_requests = (self.progress_requests + 1).min(2);
        if self.progress_requests == 1 {
            self.send(Mail::V3(V3Mail::Progress(self.stream)));
        }
    }

    /// Requests a `Progress` for one watch, sent only if it has caught up.
    pub fn request_watch_progress(&self, id: i64) {
        if let Some(&watch) = self.ids.get(&id)
            && self.updates.len() < UNREAD_MAX
        {
            self.send(Mail::Progress { watch });
        }
    }

    /// The next update and the ID of its watch; `None` once the member has stopped. Cancel-safe.
    pub async fn next(&mut self) -> Option<(i64, WatchUpdate)> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// As [`WatchStream::next`], for hand-written streams.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<(i64, WatchUpdate)>> {
        while let Some(notification) = ready!(self.updates.poll_recv(context)) {
            if let Some(id) = self.account(&notification) {
                return Poll::Ready(Some((id, notification.update)));
            }
        }
        Poll::Ready(None)
    }

    /// Returns credit for an update, and its ID if the caller should see it.
    fn account(&mut self, notification: &Notification) -> Option<i64> {
        let Some(watch) = notification.watch else {
            if mem::take(&mut self.progress_requests) > 1 {
                self.request_progress();
            }
            return Some(Self::ALL);
        };
        let open = self.open.get_mut(&watch)?;
        let id = open.id;
        match &notification.update {
            WatchUpdate::Events(batch) => {
                open.consumed = open.consumed.saturating_add(batch.credit());
                if open.consumed >= CREDIT_BYTES / 4 {
                    let events = mem::take(&mut open.consumed);
                    self.send(Mail::Credit { watch, events });
                }
                return (!batch.is_empty()).then_some(id);
            }
            WatchUpdate::Compacted { .. } | WatchUpdate::Ended(_) => _ = self.cancel(id),
            WatchUpdate::Created { .. } | WatchUpdate::Progress { .. } => {}
        }
        Some(id)
    }

    fn send(&self, mail: Mail) {
        // A driver that has stopped has also closed the queue of updates.
        let _ = self.node.shared.inbox.send(mail);
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.send(Mail::V3(V3Mail::CloseStream(
            self.stream,
            self.ids.values().copied().collect(),
        )));
    }
}

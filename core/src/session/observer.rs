//! The state machine of one Observe call: it reports an election's leader, then each proclamation
//! and each new leader.
//!
//! The observer reads the oldest key of the election's `Queue`, watches the prefix from there on,
//! and reads again when the leader's key is deleted or events were missed.

use alloc::collections::VecDeque;

use super::permit::{Credentials, Need};
use super::queue::{Change, Changes, Queue, QueueError, QueueReply};
use super::watch_set::{StreamLimits, WatchLink};
use crate::ids::V3Revision;
use crate::protocol::Value;
use crate::store::v3::{Batch, KeyValue, Notification, Reply, Request};

/// The progress of one call.
#[derive(Clone, Debug)]
pub struct Observer {
    queue: Queue,
    changes: Changes,
    leader: Option<Value>,
    /// Whether the current leader must be read from the store before further events can be
    /// interpreted.
    must_read: bool,
    /// The states of the leader's key that are still to be sent, each with its revision. They come
    /// from at most one batch of events.
    unsent: VecDeque<(i64, KeyValue)>,
    error: Option<QueueError>,
}

/// What the caller of [`Observer::poll`] does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObserverStep {
    /// Authorize and run this request, then call [`Observer::on_reply`]. An error ends the call.
    Call(Request),
    /// Wait for [`Observer::on_notification`].
    Wait,
    /// Send the leader's key as it was at this revision.
    Send(i64, KeyValue),
    /// End the call.
    Failed(QueueError),
}

impl Observer {
    /// Observes an election.
    #[must_use]
    pub fn new(queue: Queue, limits: StreamLimits) -> Self {
        Self {
            queue,
            changes: Changes::new(limits),
            leader: None,
            must_read: true,
            unsent: VecDeque::new(),
            error: None,
        }
    }

    /// The next step.
    pub fn poll(&mut self, link: &impl WatchLink, caller: &impl Credentials) -> ObserverStep {
        if let Some(error) = &self.error {
            return ObserverStep::Failed(error.clone());
        }
        let Some((revision, kv)) = self.unsent.pop_front() else {
            return match self.must_read {
                true => ObserverStep::Call(self.queue.read_first()),
                false => ObserverStep::Wait,
            };
        };
        // Check before each message, because the permission may be revoked during the call.
        let auth = link.auth();
        match Need::Range(&self.queue.0).check(&auth, caller.identify(&auth)) {
            Ok(_) => ObserverStep::Send(revision, kv),
            Err(denial) => {
                let error = self.error.insert(QueueError::Denied(denial));
                ObserverStep::Failed(error.clone())
            }
        }
    }

    /// Completes [`ObserverStep::Call`] with a reply at `revision`.
    pub fn on_reply(&mut self, link: &mut impl WatchLink, revision: V3Revision, reply: Reply) {
        let first = QueueReply::from(reply).kvs.pop();
        self.leader = first.as_ref().map(|kv| kv.key.clone());
        self.unsent.extend(first.map(|kv| (revision, kv)));
        self.must_read = false;
        let keys = [self.queue.0.clone()];
        self.error = self.changes.follow(link, revision, keys).err();
    }

    /// Handles the next notification, during [`ObserverStep::Wait`].
    pub fn on_notification(&mut self, link: &impl WatchLink, notification: Notification) {
        match self.changes.receive(link, notification) {
            Some(Ok(Change::Events(batch))) => self.on_events(&batch),
            Some(Ok(Change::Gap)) => self.must_read = true,
            Some(Err(error)) => self.error = Some(error),
            None => {}
        }
        if self.must_read {
            self.changes.stop(link);
        }
    }

    fn on_events(&mut self, batch: &Batch) {
        for event in batch.events() {
            // The first key to appear in an empty queue leads. Other keys' events are ignored.
            let leader = self.leader.get_or_insert_with(|| event.kv.key.clone());
            if *leader != event.kv.key {
                continue;
            }
            if event.is_delete {
                self.must_read = true;
                return;
            }
            self.unsent.push_back((event.kv.mod_revision, event.kv));
        }
    }
}

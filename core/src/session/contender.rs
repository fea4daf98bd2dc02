//! The state machine of one Lock or Campaign call: it joins a [`Queue`], and waits until its key is
//! the oldest.
//!
//! A waiter watches only its predecessor and itself, so a release wakes one waiter. Events never
//! grant the lock. Only a linearizable read does, which finds the contender's key and no older one.
//!
//! That read visits the whole queue. To avoid it when joining, the caller can name a contender that
//! joined just before. The new one then only confirms that this key is older, and waits behind it.

use alloc::vec;
use alloc::vec::Vec;

use super::queue::{Change, Changes, Queue, QueueError, QueueReply, Ticket};
use super::watch_set::{StreamLimits, WatchLink};
use crate::ids::V3Revision;
use crate::protocol::Value;
use crate::store::v3::{KeyRange, KeyValue, Notification, Op, Range, Reply, Request};

/// As in etcd, a contender without a lease gets one of this many seconds, which is not renewed.
const DEFAULT_TTL: i64 = 60;

/// The progress of one call. Run it to its end even if the client goes away, because a canceled or
/// failed call deletes its key.
#[derive(Clone, Debug)]
pub struct Contender {
    queue: Queue,
    ticket: Ticket,
    /// The value to proclaim. `None` keeps that of an existing key.
    value: Option<Value>,
    /// A contender that is probably ahead in the queue.
    earlier: Option<Ticket>,
    changes: Changes,
    /// Whether an earlier call with this lease already holds the lock. Canceling this call must
    /// then not delete the key.
    was_held: bool,
    is_canceled: bool,
    read_revision: V3Revision,
    state: State,
}

/// What the caller of [`Contender::step`] does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContenderStep {
    /// Authorize and run this request, then call [`Contender::on_reply`] or
    /// [`Contender::on_error`].
    Call(Request),
    /// Wait for [`Contender::on_notification`] or [`Contender::cancel`].
    Wait,
    /// The call has succeeded: the ticket was first in the queue at [`Contender::read_revision`].
    Acquired(Ticket),
    /// The call has failed.
    Failed(QueueError),
}

#[derive(Clone, Debug)]
enum State {
    Granting,
    Joining,
    Updating,
    Checking,
    Waiting,
    Leaving(QueueError),
    Acquired,
    Failed(QueueError),
}

impl Contender {
    /// A contender with this lease, or with a new one if it is 0.
    #[must_use]
    pub fn new(queue: Queue, lease: i64, value: Option<Value>, limits: StreamLimits) -> Self {
        Self {
            ticket: queue.ticket(lease),
            queue,
            value,
            earlier: None,
            changes: Changes::new(limits),
            was_held: false,
            is_canceled: false,
            read_revision: 0,
            state: match lease {
                0 => State::Granting,
                _ => State::Joining,
            },
        }
    }

    /// This contender's lease, if its next step joins the queue.
    #[must_use]
    pub fn joining_lease(&self) -> Option<i64> {
        matches!(self.state, State::Joining).then_some(self.ticket.lease)
    }

    /// Hints that the contender with this lease has probably joined just before. A wrong hint only
    /// costs a read. No request may be in flight.
    pub fn expect_behind(&mut self, lease: i64) {
        self.earlier = Some(self.queue.ticket(lease));
    }

    /// The next step.
    #[must_use]
    pub fn step(&self) -> ContenderStep {
        let (ticket, value) = (&self.ticket, || self.value.clone().unwrap_or_default());
        ContenderStep::Call(match &self.state {
            State::Granting => Request::Grant {
                id: 0,
                ttl: DEFAULT_TTL,
            },
            State::Joining => {
                // `if_valid` compares the key's create revision with the ticket's. That is still 0,
                // so `writes` run if the key does not exist, and `reads` otherwise. Either way, the
                // key is read back, together with the oldest key or with the `earlier` one.
                let reads = [ticket.keys().into(), self.queue.oldest()].map(Op::Range);
                let mut writes = vec![ticket.put(value())];
                if let Some(earlier) = &self.earlier {
                    // The count is unused. It makes the request need permission to read the whole
                    // queue, as it does without a hint.
                    let count = Range {
                        count_only: true,
                        ..self.queue.0.clone().into()
                    };
                    let ranges = [ticket.keys().into(), earlier.keys().into(), count];
                    writes.extend(ranges.map(Op::Range));
                } else {
                    writes.extend_from_slice(&reads);
                }
                ticket.if_valid(writes, reads.into())
            }
            State::Updating => ticket.update(value()),
            State::Checking => {
                let predecessor = Range {
                    descending: true,
                    max_create_revision: ticket.revision - 1,
                    ..self.queue.oldest()
                };
                ticket.if_valid(vec![Op::Range(predecessor)], Vec::new())
            }
            State::Leaving(_) => ticket.delete(),
            State::Waiting => return ContenderStep::Wait,
            State::Acquired => return ContenderStep::Acquired(ticket.clone()),
            State::Failed(error) => return ContenderStep::Failed(error.clone()),
        })
    }

    /// The revision at which the queue was last read. As in etcd, the response carries it.
    #[must_use]
    pub const fn read_revision(&self) -> V3Revision {
        self.read_revision
    }

    /// Completes [`ContenderStep::Call`] with a reply at `revision`.
    pub fn on_reply(&mut self, link: &mut impl WatchLink, revision: V3Revision, reply: Reply) {
        if let (State::Granting, &Reply::Lease { id, .. }) = (&self.state, &reply) {
            self.ticket = self.queue.ticket(id);
        }
        if matches!(self.state, State::Joining | State::Checking) {
            self.read_revision = revision;
        }
        let reply = QueueReply::from(reply);
        self.state = match &self.state {
            State::Granting => State::Joining,
            State::Joining if reply.succeeded && self.earlier.is_some() => {
                self.on_joined_behind(link, &reply)
            }
            State::Joining => self.on_joined(&reply),
            State::Updating | State::Checking if !reply.succeeded => {
                State::Failed(QueueError::Expired)
            }
            State::Updating if self.was_held => State::Acquired,
            State::Updating => State::Checking,
            State::Checking => match reply.kvs.first() {
                None => State::Acquired,
                Some(predecessor) => self.wait_behind(link, predecessor),
            },
            State::Leaving(error) => State::Failed(error.clone()),
            State::Waiting | State::Acquired | State::Failed(_) => return,
        };
        self.leave_if_canceled();
    }

    /// Completes [`ContenderStep::Call`] with an error. A key that cannot be deleted, or whose
    /// creation has an unknown outcome, still ends with its lease.
    pub fn on_error(&mut self) {
        self.state = match &self.state {
            State::Granting | State::Joining | State::Updating => State::Failed(QueueError::Call),
            State::Checking => State::Leaving(QueueError::Call),
            State::Leaving(error) => State::Failed(error.clone()),
            State::Waiting | State::Acquired | State::Failed(_) => return,
        };
    }

    /// Handles the next notification, during [`ContenderStep::Wait`].
    pub fn on_notification(&mut self, link: &impl WatchLink, notification: Notification) {
        self.state = match self.changes.receive(link, notification) {
            Some(Ok(Change::Events(batch))) if batch.events().any(|event| event.is_delete) => {
                State::Checking
            }
            Some(Ok(Change::Gap)) => State::Checking,
            Some(Err(error)) => State::Leaving(error),
            Some(Ok(Change::Events(_))) | None => return,
        };
        self.changes.stop(link);
    }

    /// Reports that the client has gone away, which may be after [`ContenderStep::Acquired`]. No
    /// request may be in flight.
    pub fn cancel(&mut self) {
        self.is_canceled = true;
        self.leave_if_canceled();
    }

    fn on_joined(&mut self, reply: &QueueReply) -> State {
        let [own, first] = &reply.kvs[..] else {
            return State::Failed(QueueError::Expired);
        };
        let is_first = first.key == own.key;
        self.ticket.revision = own.create_revision;
        self.was_held = is_first && !reply.succeeded;
        if self.value.as_ref().is_some_and(|value| *value != own.value) {
            State::Updating
        } else if is_first {
            State::Acquired
        } else {
            State::Checking
        }
    }

    fn on_joined_behind(&mut self, link: &mut impl WatchLink, reply: &QueueReply) -> State {
        let Some(own) = reply.kvs.first() else {
            return State::Failed(QueueError::Expired);
        };
        self.ticket.revision = own.create_revision;
        match reply.kvs.get(1) {
            Some(earlier) if earlier.create_revision < own.create_revision => {
                self.wait_behind(link, earlier)
            }
            Some(_) | None => State::Checking,
        }
    }

    fn wait_behind(&mut self, link: &mut impl WatchLink, older: &KeyValue) -> State {
        let keys = [KeyRange::new(&older.key, b""), self.ticket.keys()];
        let followed = self.changes.follow(link, self.read_revision, keys);
        followed.map_or_else(State::Leaving, |()| State::Waiting)
    }

    fn leave_if_canceled(&mut self) {
        let has_key = matches!(
            self.state,
            State::Checking | State::Waiting | State::Acquired
        );
        if self.is_canceled && has_key && !self.was_held {
            self.state = State::Leaving(QueueError::Canceled);
        } else if self.is_canceled && matches!(self.state, State::Granting | State::Joining) {
            self.state = State::Failed(QueueError::Canceled);
        }
    }
}

//! The replica's v3 interface. Requests share the queues, forwarding and read rounds of v2.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;

use super::Replica;
use super::compaction::Compactor;
use super::keepalive::Keepalives;
use crate::ids::{Index, RequestId, Revision, WatchId};
use crate::membership::ClusterFormat;
use crate::protocol::RequestError;
use crate::rng::Rng;
use crate::store::v3::{Call, Error, Notification, Outcome, Request, View, ViewCache, Watch};
use crate::store::{Body, Command, Consistency, Operation, Path, Query, Refusal, StoreError};
use crate::time::Instant;

#[derive(Clone, Debug)]
pub(super) struct V3State {
    /// The waiting reads. A query for the root holds the place of each in the read queues.
    pub(super) reads: BTreeMap<RequestId, (Call, Option<Index>)>,
    /// Outcomes that belong to replies, until the driver takes them.
    pub(super) outcomes: BTreeMap<RequestId, Outcome>,
    pub(super) views: ViewCache,
    pub(super) keepalives: Keepalives,
    pub(super) compactor: Compactor,
    lease_ids: Rng,
    root: Path,
}

impl V3State {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            reads: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            views: ViewCache::default(),
            keepalives: Keepalives::default(),
            compactor: Compactor::default(),
            lease_ids: Rng::new(seed),
            root: Path::root(),
        }
    }
}

pub(super) fn command(call: Call, admitted: Option<Index>) -> Command {
    Command {
        client: None,
        admitted,
        operation: Operation::V3(Box::new(call)),
    }
}

impl Replica {
    /// Submits a v3 request that has passed [`Request::validate`]. `admitted` is as in [`Command`].
    ///
    /// It gets one [`Output::Reply`](crate::Output::Reply). If that is `Ok`, the driver must call
    /// [`take_v3`](Self::take_v3).
    pub fn submit_v3(
        &mut self,
        now: Instant,
        request: RequestId,
        mut call: Call,
        admitted: Option<Index>,
    ) {
        self.reserve_first_indexes(now);
        if let Request::Grant { id, ttl } = &mut call.request {
            while *id == 0 {
                *id = (self.v3.lease_ids.next_u64() >> 1).cast_signed();
            }
            let shortest = (self.config.election_timeout.as_millis() * 3).div_ceil(2000);
            *ttl = (*ttl).max(i64::try_from(shortest).unwrap_or(i64::MAX));
        }
        if let Request::KeepAlive(id) = call.request {
            self.queue_keepalive(request, id, (call.user, admitted));
        } else if call.request.is_write() {
            self.on_propose(now, request, command(call, admitted));
        } else {
            let consistency = match call.request.is_local() {
                true => Consistency::Local {
                    at_least: Revision::ZERO,
                },
                false => Consistency::Linearizable,
            };
            let query = Query {
                path: self.v3.root.clone(),
                recursive: false,
                consistency,
            };
            self.v3.reads.insert(request, (call, admitted));
            self.on_read(now, request, query);
        }
    }

    /// The outcome that belongs to the successful reply to a v3 request.
    pub fn take_v3(&mut self, request: RequestId) -> Option<Outcome> {
        self.v3.outcomes.remove(&request)
    }

    /// Keeps a view from [`Outcome::evaluate`] for later pages.
    pub fn cache_v3(&mut self, now: Instant, view: View) {
        self.v3.views.insert(now, view, &self.store);
    }

    /// Opens a v3 watch with `credit` bytes. The inputs `Credit`, `Progress` and `Unwatch` apply to
    /// it, and its updates come from [`poll_v3`](Self::poll_v3).
    pub fn watch_v3(&mut self, stream: u64, watch: WatchId, filter: Watch, credit: u32) {
        self.watches
            .open_v3(&self.store, stream, watch, filter, credit);
    }

    /// Requests one progress notification, for when every watch of `stream` has caught up.
    pub fn request_progress_v3(&mut self, stream: u64) {
        self.watches.request_progress_v3(stream);
    }

    /// The next update for a v3 watch. Drain it after [`poll`](Self::poll).
    pub fn poll_v3(&mut self) -> Option<Notification> {
        self.watches.poll_v3(&self.store)
    }

    /// Refuses a command that some member could not decode, and returns whether it did.
    pub(super) fn refuse_undecodable(
        &mut self,
        now: Instant,
        request: RequestId,
        command: &Command,
    ) -> bool {
        let is_active = self.membership().format() >= ClusterFormat::V3;
        if matches!(command.operation, Operation::Guarded { .. }) && !is_active {
            self.reply(request, Err(RequestError::Busy));
            return true;
        }
        let Operation::V3(call) = &command.operation else {
            return false;
        };
        if is_active && !call.request.is_too_deep() {
            return false;
        }
        let error = if is_active {
            Error::TooManyOps
        } else {
            Error::NotCapable
        };
        self.reply_v3(
            now,
            request,
            Outcome::ready(self.store.v3_revision(), Err(error)),
        );
        true
    }

    /// Answers or parks `request` if it is a v3 read, and returns whether it is one.
    pub(super) fn answer_v3(&mut self, now: Instant, request: RequestId, query: &Query) -> bool {
        let Some((call, admitted)) = self.v3.reads.remove(&request) else {
            return false;
        };
        if admitted.is_some_and(|at| at != self.store.auth().changed()) {
            let error = StoreError {
                reason: Refusal::AuthChanged,
                revision: self.store.revision(),
            };
            self.reply_applied(now, request, Err(error));
        } else if self.store.awaits_history(&call.request) {
            self.v3.reads.insert(request, (call, admitted));
            self.requests.park(request, query.clone());
        } else {
            let clock = self.header(now).now;
            let outcome = self
                .store
                .read_cached(&call, clock, &mut self.v3.views, now);
            self.reply_v3(now, request, outcome);
        }
        true
    }

    fn reply_v3(&mut self, now: Instant, request: RequestId, outcome: Outcome) {
        self.v3.outcomes.insert(request, outcome);
        self.reply_applied(now, request, Ok(Body::Done));
    }
}

//! The replica's methods from the first releases, kept for compatibility. New code uses
//! `handle_input` and `poll_output`.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::{Input, Output};
use crate::ids::{DiskId, Index, NodeId, RequestId, V2Index, WatchId};
use crate::membership::{ClusterFormat, MembershipChange};
use crate::protocol::RequestError;
use crate::replica::{self, Policy, Replica, Reply, ReplyBody};
use crate::store::v3::{Call, Notification, Outcome, View, Watch};
use crate::store::{Body, Listing, Response, SliceEvents, Store};
use crate::time::Instant;

impl Replica {
    /// Processes one input.
    #[doc(hidden)]
    pub fn step(&mut self, now: Instant, input: Input) {
        match input.try_into() {
            Ok(input) => self.handle_input(now, input),
            Err(target) => self.raft.transfer(now, target),
        }
    }

    /// Computes the next action. v3 results and watch updates have methods of their own.
    #[doc(hidden)]
    pub fn poll(&mut self, now: Instant) -> Option<Output> {
        loop {
            let output = self.poll_action(now)?;
            if let Some(output) = Output::of(output, |id, reply| self.split_reply(id, reply)) {
                return Some(output);
            }
        }
    }

    /// Passes [`replica::Input::Call`]. After a successful reply, call [`take_v3`](Self::take_v3).
    #[doc(hidden)]
    pub fn submit_v3(
        &mut self,
        now: Instant,
        request: RequestId,
        call: Call,
        admitted: Option<Index>,
    ) {
        self.handle_input(
            now,
            replica::Input::Call {
                request,
                call,
                admitted,
            },
        );
    }

    /// The outcome that belongs to the successful reply to a v3 request.
    #[doc(hidden)]
    pub fn take_v3(&mut self, request: RequestId) -> Option<Outcome> {
        if let ReplyBody::V3(outcome) = self.unclaimed.get(&request)? {
            let outcome = outcome.clone();
            self.unclaimed.remove(&request);
            return Some(outcome);
        }
        None
    }

    /// The children that [`Policy::lazy_listings`] left out of the reply to `request`.
    #[doc(hidden)]
    pub fn take_listing(&mut self, request: RequestId) -> Option<Listing> {
        if let ReplyBody::Found { children, .. } = self.unclaimed.get_mut(&request)? {
            let children = children.take();
            self.unclaimed.remove(&request);
            return children;
        }
        None
    }

    /// Passes [`replica::Input::CacheView`].
    #[doc(hidden)]
    pub fn cache_v3(&mut self, now: Instant, view: View) {
        self.handle_input(now, replica::Input::CacheView(Box::new(view)));
    }

    /// As [`replica::Input::WatchV3`]. The updates come from [`poll_v3`](Self::poll_v3).
    #[doc(hidden)]
    pub fn watch_v3(&mut self, stream: u64, watch: WatchId, filter: Watch, credit: u32) {
        self.watches
            .open_v3(&self.store, stream, watch, filter, credit);
    }

    /// As [`replica::Input::StreamProgress`].
    #[doc(hidden)]
    pub fn request_progress_v3(&mut self, stream: u64) {
        self.watches.request_progress_v3(stream);
    }

    /// The next update for a v3 watch. Drain it after [`poll`](Self::poll).
    #[doc(hidden)]
    pub fn poll_v3(&mut self) -> Option<Notification> {
        self.watches.poll_v3(&self.store)
    }

    /// As [`replica::Input::ChangeMembership`].
    #[doc(hidden)]
    pub fn change_membership(
        &mut self,
        now: Instant,
        request: RequestId,
        change: MembershipChange,
    ) {
        self.on_change(now, request, change);
    }

    /// As [`replica::Input::TransferLeadership`], but returns the result.
    ///
    /// # Errors
    /// `NotLeader`, `Busy` during another transfer, or a refusal if `to` cannot lead.
    #[doc(hidden)]
    pub fn transfer_leadership(&mut self, now: Instant, to: NodeId) -> Result<(), RequestError> {
        self.start_transfer(now, to)
    }

    /// As [`replica::Input::PeerConnected`].
    #[doc(hidden)]
    pub fn peer_connected(&mut self, peer: NodeId, disk: DiskId, format_max: ClusterFormat) {
        self.on_peer_connected(peer, disk, format_max);
    }

    /// Passes [`replica::Input::Removed`].
    #[doc(hidden)]
    pub fn notify_removed(&mut self, now: Instant) {
        self.handle_input(now, replica::Input::Removed);
    }

    /// As [`replica::Input::SetPolicy`].
    #[doc(hidden)]
    pub fn set_policy(&mut self, policy: Policy) {
        self.on_policy(policy);
    }

    /// Adds the next part of a large removal to history, as every [`Input::Deadline`] does.
    #[doc(hidden)]
    pub fn work_off_backlog(&mut self) {
        self.record_backlog();
    }

    /// See [`Store::take_garbage`](crate::store::Store::take_garbage).
    #[doc(hidden)]
    pub fn take_garbage(&mut self) -> Vec<SliceEvents> {
        self.store.take_garbage()
    }

    /// As [`replica::Input::HistoryEvicted`].
    #[doc(hidden)]
    pub fn history_evicted(&mut self, through: V2Index) {
        self.store.history_evicted(through);
    }

    /// As [`replica::Input::DiskPressure`].
    #[doc(hidden)]
    pub fn set_disk_pressure(&mut self, is_short: bool) {
        self.on_disk_pressure(is_short);
    }

    /// Converts a reply to a [`Response`]. The part that it cannot hold is stored for `take_v3` or
    /// `take_listing`.
    fn split_reply(&mut self, request: RequestId, reply: Reply) -> Response {
        let body = match &reply.body {
            ReplyBody::V3(_) => Body::Done,
            ReplyBody::Found {
                node,
                children: Some(_),
            } if self.policy().lazy_listings => Body::Found(node.clone()),
            ReplyBody::Done | ReplyBody::Changed(_) | ReplyBody::Found { .. } => {
                return reply.into_response();
            }
        };
        self.unclaimed.insert(request, reply.body);
        Response {
            header: reply.header,
            body,
        }
    }
}

impl Store {
    /// The last v2 index of the history that a defragmentation deletes: zero, since it keeps all.
    #[doc(hidden)]
    #[must_use]
    pub const fn compacted_index(&self) -> V2Index {
        V2Index::ZERO
    }
}

//! Admits v3 requests, which share the queues, forwarding and read rounds of v2.

use alloc::boxed::Box;

use super::compaction::Compactor;
use super::keepalive::{Keepalives, Leases};
use super::reads::Read;
use super::{Replica, ReplyBody};
use crate::ids::{Index, RequestId};
use crate::membership::ClusterFormat;
use crate::protocol::RequestError;
use crate::rng::Rng;
use crate::store::v3::{Call, Error, Outcome, Request, ViewCache};
use crate::store::{Command, Operation};
use crate::time::Instant;

#[derive(Clone, Debug)]
pub(super) struct V3State {
    pub(super) views: ViewCache,
    pub(super) keepalives: Keepalives,
    pub(super) compactor: Compactor,
    lease_ids: Rng,
}

impl V3State {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            views: ViewCache::default(),
            keepalives: Keepalives::default(),
            compactor: Compactor::default(),
            lease_ids: Rng::new(seed),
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
    pub(super) fn on_call(
        &mut self,
        now: Instant,
        request: RequestId,
        mut call: Call,
        admitted: Option<Index>,
    ) {
        if let Request::Grant { id, ttl } = &mut call.request {
            // The client leaves the ID to the member, which picks a random positive one.
            while *id == 0 {
                *id = (self.v3.lease_ids.next_u64() >> 1).cast_signed();
            }
            // As in etcd, a lease lasts at least one and a half election timeouts, in whole
            // seconds.
            let shortest = (self.config.election_timeout.as_millis() * 3).div_ceil(2000);
            *ttl = (*ttl).max(i64::try_from(shortest).unwrap_or(i64::MAX));
        }
        if let Request::KeepAlive(id) = call.request {
            self.queue_keepalive(now, request, Leases::One(id), (call.user, admitted));
        } else if let Request::Renew(ids) = call.request {
            self.queue_keepalive(now, request, Leases::Many(ids), (call.user, admitted));
        } else if call.user.is_some() && !call.request.conditional_leases().is_empty() {
            let call = Box::new(call);
            self.on_read(now, request, Read::LeaseCheck { call, admitted });
        } else if call.request.is_write() {
            self.v3.keepalives.end_holds();
            self.on_propose(now, request, command(call, admitted));
        } else {
            let call = Box::new(call);
            self.on_read(now, request, Read::V3 { call, admitted });
        }
    }

    /// Proposes a transaction if its user may use the leases in all of its branches.
    ///
    /// Applying an entry checks only the branch that runs, and members of every version must agree
    /// on that. The other branches are therefore checked by a linearizable read beforehand.
    pub(super) fn propose_checked(
        &mut self,
        now: Instant,
        request: RequestId,
        call: Call,
        admitted: Option<Index>,
    ) {
        match self.store.check_conditional_leases(&call) {
            Ok(()) => self.on_propose(now, request, command(call, admitted)),
            Err(error) => {
                let outcome = Outcome::ready(self.store.v3_revision(), Err(error));
                self.reply_applied(now, request, Ok(ReplyBody::V3(outcome)));
            }
        }
    }

    /// Refuses a command that is too deep to decode or that the active format's log cannot hold,
    /// and returns whether it did. The format is old until this member has applied the activation,
    /// which a 0.6.0 leader postpones while a member is down.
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
        let is_supported = if matches!(call.request, Request::Purge(_)) {
            self.membership().format() >= ClusterFormat::V4
        } else if matches!(call.request, Request::Move(_)) {
            // The handshake cannot tell 0.5.0 from 0.6.0. It cannot decode this request, but it
            // cannot load the state of a move either.
            is_active && self.store.auth().move_state().is_some()
        } else {
            is_active
        };
        if is_supported && !call.request.is_too_deep() {
            return false;
        }
        let error = if is_supported {
            Error::TooManyOps
        } else {
            Error::NotCapable
        };
        let outcome = Outcome::ready(self.store.v3_revision(), Err(error));
        self.reply_applied(now, request, Ok(ReplyBody::V3(outcome)));
        true
    }
}

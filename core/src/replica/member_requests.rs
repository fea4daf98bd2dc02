//! Membership requests of this member's clients, sent to the leader until they are decided.
//!
//! A request succeeds when this member applies a membership that records its token. It fails when
//! the leader sends a refusal.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::{Replica, ReplyBody};
use crate::ids::{NodeId, RequestId, Term};
use crate::membership::{MembershipChange, MembershipError, MembershipMessage};
use crate::protocol::RequestError;
use crate::raft::MessageBody;
use crate::rng::Rng;
use crate::time::Instant;

#[derive(Clone, Debug)]
pub(super) struct MemberRequests {
    open: BTreeMap<RequestId, Open>,
    tokens: Rng,
}

#[derive(Clone, Debug)]
struct Open {
    /// A random number that identifies the request across retries, and in the resulting entry.
    token: u64,
    /// The membership version before the first attempt.
    since: u64,
    change: MembershipChange,
    sent_to: Option<(Term, NodeId)>,
    retry_at: Instant,
}

impl MemberRequests {
    pub(super) const fn new(tokens: Rng) -> Self {
        Self {
            open: BTreeMap::new(),
            tokens,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.open.values().map(|open| open.retry_at).min()
    }

    /// Abandons a request, and returns whether a leader may have received it. `None` if it is not
    /// open.
    pub(super) fn cancel(&mut self, request: RequestId) -> Option<bool> {
        Some(self.open.remove(&request)?.sent_to.is_some())
    }
}

impl Replica {
    pub(super) fn on_change(&mut self, now: Instant, request: RequestId, change: MembershipChange) {
        if self.stopping || self.is_removed() {
            return self.reply(request, Err(RequestError::Stopping));
        }
        if self.member_requests.open.len() >= self.policy.thresholds.member_requests_max {
            return self.reply(request, Err(RequestError::Busy));
        }
        if !change.is_valid() {
            return self.refuse_change(now, request, MembershipError::InvalidMember);
        }
        if let MembershipChange::Remove { id } = change
            && self.membership().is_removed(id)
        {
            return self.refuse_change(now, request, MembershipError::Removed(id));
        }
        if self.raft.is_stalled_by_full_disk() {
            return self.reply(request, Err(RequestError::DiskFull));
        }
        let open = Open {
            token: self.member_requests.tokens.next_u64(),
            since: self.membership().version(),
            change,
            sent_to: None,
            retry_at: now,
        };
        self.member_requests.open.insert(request, open);
    }

    /// Sends one request that is due to the leader, and returns whether there was one.
    pub(super) fn send_change(&mut self, now: Instant) -> bool {
        let Some(leader @ (_, to)) = self.leader_for_requests() else {
            return false;
        };
        let is_due = |open: &Open| open.sent_to != Some(leader) || open.retry_at <= now;
        let Some(open) = self
            .member_requests
            .open
            .values_mut()
            .find(|open| is_due(open))
        else {
            return false;
        };
        open.sent_to = Some(leader);
        open.retry_at = now + self.config.election_timeout;
        let (token, since, change) = (open.token, open.since, open.change.clone());
        if to == self.raft.id() {
            self.enqueue_change(now, to, token, since, change);
        } else {
            let message = MembershipMessage::Request {
                token,
                since,
                change,
            };
            self.send_message(to, MessageBody::Membership(message));
        }
        true
    }

    pub(super) fn on_change_refused(&mut self, now: Instant, token: u64, error: MembershipError) {
        let mut requests = self.member_requests.open.iter();
        if let Some((&request, _)) = requests.find(|(_, open)| open.token == token) {
            self.refuse_change(now, request, error);
        }
    }

    pub(super) fn complete_changes(&mut self, now: Instant) {
        let membership = self.membership();
        let own_removal = MembershipChange::Remove { id: self.raft.id() };
        let done = self.member_requests.open.iter().filter(|(_, open)| {
            let is_applied = !membership.configuration().is_joint()
                && membership.includes(open.token, open.since, &open.change);
            // A follower that removes itself never receives the entry that completes the removal,
            // so the notice of its removal counts as success.
            is_applied || self.is_removed() && open.change == own_removal
        });
        for request in done.map(|(&request, _)| request).collect::<Vec<_>>() {
            self.member_requests.open.remove(&request);
            self.reply_applied(now, request, Ok(ReplyBody::Done));
        }
    }

    pub(super) fn drop_changes(&mut self) {
        while let Some((request, open)) = self.member_requests.open.pop_first() {
            let error = match open.sent_to {
                Some(_) => RequestError::Dropped,
                None => RequestError::Stopping,
            };
            self.reply(request, Err(error));
        }
    }

    fn refuse_change(&mut self, now: Instant, request: RequestId, error: MembershipError) {
        self.member_requests.open.remove(&request);
        let error = error.into_request_error(self.header(now));
        self.reply(request, Err(error));
    }
}

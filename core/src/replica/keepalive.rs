//! Combines the keepalives that wait at this member into one log entry per user.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use super::v3::command;
use super::{Output, Replica, Reply, ReplyBody};
use crate::ids::{Index, RequestId};
use crate::protocol::RequestError;
use crate::store::v3::{Call, Request};
use crate::time::Instant;

/// A user, and the version of the permissions under which its request was authorized.
type Caller = (Option<String>, Option<Index>);

#[derive(Clone, Debug, Default)]
pub(super) struct Keepalives {
    /// The caller and lease ID of each request that is not in a batch yet.
    waiting: BTreeMap<RequestId, (Caller, i64)>,
    /// The requests of each batch. It is proposed under the ID of the first one.
    batches: BTreeMap<RequestId, (Caller, Vec<RequestId>)>,
    /// The lease of each unanswered request in a batch.
    proposed: BTreeMap<RequestId, i64>,
    /// When the next batch may be proposed, if one is still in flight.
    not_before: Instant,
}

impl Keepalives {
    /// The unanswered keepalives.
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.proposed.len()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let due = if self.batches.is_empty() {
            Instant::default()
        } else {
            self.not_before
        };
        (!self.waiting.is_empty()).then_some(due)
    }

    /// Removes a request and returns `true`. Returns `false` if it is unknown, or if it is the
    /// first of a batch, whose proposal uses its ID.
    pub(super) fn cancel(&mut self, request: RequestId) -> bool {
        self.waiting.remove(&request).is_some()
            || !self.batches.contains_key(&request) && self.proposed.remove(&request).is_some()
    }
}

impl Replica {
    /// Prepares for cancelling `request`. If it is the first of a batch, that cancels the batch's
    /// proposal, so the other keepalives move to the next batch. Renewing a lease twice does no
    /// harm.
    pub(super) fn requeue_keepalives(&mut self, request: RequestId) {
        let keepalives = &mut self.v3.keepalives;
        if let Some((caller, requests)) =
            keepalives.batches.get(&request).filter(|_| !self.stopping)
        {
            for &other in requests.iter().skip(1) {
                if let Some(lease) = keepalives.proposed.remove(&other) {
                    keepalives.waiting.insert(other, (caller.clone(), lease));
                }
            }
        }
    }

    pub(super) fn queue_keepalive(&mut self, request: RequestId, lease: i64, caller: Caller) {
        let keepalives = &mut self.v3.keepalives;
        if self.stopping {
            self.reply(request, Err(RequestError::Stopping));
        } else if keepalives.len() >= self.config.reads_max {
            self.reply(request, Err(RequestError::Busy));
        } else {
            keepalives.waiting.insert(request, (caller, lease));
        }
    }

    /// Proposes the waiting keepalives if they are due, and returns whether they were.
    pub(super) fn flush_keepalives(&mut self, now: Instant) -> bool {
        let keepalives = &mut self.v3.keepalives;
        if keepalives
            .deadline()
            .is_none_or(|due| due > now && !self.stopping)
        {
            return false;
        }
        keepalives.not_before = now + self.policy.thresholds.keepalive_interval;
        let mut by_caller = BTreeMap::<Caller, Vec<_>>::new();
        for (request, (caller, lease)) in core::mem::take(&mut keepalives.waiting) {
            keepalives.proposed.insert(request, lease);
            by_caller.entry(caller).or_default().push((request, lease));
        }
        for ((user, admitted), waiting) in by_caller {
            for batch in waiting.chunks(self.policy.thresholds.keepalive_batch_max) {
                let (requests, leases) = batch.iter().copied().unzip();
                let call = Call {
                    user: user.clone(),
                    request: Request::Renew(leases),
                };
                self.v3
                    .keepalives
                    .batches
                    .insert(batch[0].0, ((user.clone(), admitted), requests));
                self.on_propose(now, batch[0].0, command(call, admitted));
            }
        }
        true
    }

    /// Replies to every request of the batch that was proposed under the ID `first`. Returns
    /// whether there is such a batch.
    pub(super) fn reply_keepalives(
        &mut self,
        first: RequestId,
        result: &Result<Reply, RequestError>,
    ) -> bool {
        let Some((_, requests)) = self.v3.keepalives.batches.remove(&first) else {
            return false;
        };
        for (position, request) in requests.into_iter().enumerate() {
            if let Some(lease) = self.v3.keepalives.proposed.remove(&request) {
                let result = match result {
                    Ok(Reply {
                        header,
                        body: ReplyBody::V3(outcome),
                    }) => Ok(Reply {
                        header: *header,
                        body: ReplyBody::V3(outcome.of_keepalive(position, lease)),
                    }),
                    Ok(_) | Err(_) => result.clone(),
                };
                self.outbox.push_back(Output::Reply { request, result });
            }
        }
        true
    }
}

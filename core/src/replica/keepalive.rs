//! Combines the keepalives that wait at this member into one log entry per user.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::slice;

use super::v3::command;
use super::{Output, Replica, Reply, ReplyBody};
use crate::ids::{Index, RequestId};
use crate::protocol::RequestError;
use crate::store::v3::{Call, Request};
use crate::time::Instant;

/// A user, and the version of the permissions under which its request was authorized.
type Caller = (Option<String>, Option<Index>);

/// The leases of a [`Request::KeepAlive`] or a [`Request::Renew`], whose replies differ.
#[derive(Clone, Debug)]
pub(super) enum Leases {
    One(i64),
    Many(Vec<i64>),
}

impl Leases {
    fn ids(&self) -> &[i64] {
        match self {
            Self::One(id) => slice::from_ref(id),
            Self::Many(ids) => ids,
        }
    }

    /// How many keepalives the request counts as in the limits.
    fn weight(&self) -> usize {
        self.ids().len().max(1)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Keepalives {
    /// The requests that are not in a batch yet.
    waiting: BTreeMap<RequestId, (Caller, Leases)>,
    /// The requests of each batch, with the position of their first lease in it. A batch is
    /// proposed under the ID of its first request.
    batches: BTreeMap<RequestId, (Caller, Vec<(RequestId, usize)>)>,
    /// The unanswered requests in batches.
    proposed: BTreeMap<RequestId, Leases>,
    /// The total weight of `waiting` and `proposed`.
    count: usize,
    /// When the next batch may be proposed, if one is still in flight.
    not_before: Instant,
}

impl Keepalives {
    /// The unanswered keepalives.
    pub(super) const fn len(&self) -> usize {
        self.count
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
        if let Some((_, leases)) = self.waiting.remove(&request) {
            self.count -= leases.weight();
            return true;
        }
        !self.batches.contains_key(&request) && self.remove_proposed(request).is_some()
    }

    fn remove_proposed(&mut self, request: RequestId) -> Option<Leases> {
        let leases = self.proposed.remove(&request)?;
        self.count -= leases.weight();
        Some(leases)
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
            for &(other, _) in requests.iter().skip(1) {
                if let Some(leases) = keepalives.proposed.remove(&other) {
                    keepalives.waiting.insert(other, (caller.clone(), leases));
                }
            }
        }
    }

    pub(super) fn queue_keepalive(&mut self, request: RequestId, leases: Leases, caller: Caller) {
        let keepalives = &mut self.v3.keepalives;
        if self.stopping {
            self.reply(request, Err(RequestError::Stopping));
        } else if keepalives.len() >= self.config.reads_max {
            self.reply(request, Err(RequestError::Busy));
        } else {
            keepalives.count += leases.weight();
            keepalives.waiting.insert(request, (caller, leases));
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
        for (request, (caller, leases)) in core::mem::take(&mut keepalives.waiting) {
            by_caller.entry(caller).or_default().push((request, leases));
        }
        let batch_max = self.policy.thresholds.keepalive_batch_max;
        for ((user, admitted), waiting) in by_caller {
            let mut waiting = waiting.into_iter().peekable();
            while let Some(&(first, _)) = waiting.peek() {
                let keepalives = &mut self.v3.keepalives;
                let (mut requests, mut ids) = (Vec::new(), Vec::<i64>::new());
                // A request is never split, so one above the limit gets a batch of its own.
                while let Some((request, leases)) = waiting.next_if(|(request, leases)| {
                    *request == first || ids.len() + leases.weight() <= batch_max
                }) {
                    requests.push((request, ids.len()));
                    ids.extend_from_slice(leases.ids());
                    keepalives.proposed.insert(request, leases);
                }
                keepalives
                    .batches
                    .insert(first, ((user.clone(), admitted), requests));
                let call = Call {
                    user: user.clone(),
                    request: Request::Renew(ids),
                };
                self.on_propose(now, first, command(call, admitted));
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
        for (request, position) in requests {
            if let Some(leases) = self.v3.keepalives.remove_proposed(request) {
                let result = match result {
                    Ok(Reply {
                        header,
                        body: ReplyBody::V3(outcome),
                    }) => Ok(Reply {
                        header: *header,
                        body: ReplyBody::V3(match leases {
                            Leases::One(id) => outcome.of_keepalive(position, id),
                            Leases::Many(ids) => outcome.of_renewals(position, ids.len()),
                        }),
                    }),
                    Ok(_) | Err(_) => result.clone(),
                };
                self.outbox.push_back(Output::Reply { request, result });
            }
        }
        true
    }
}

//! Combines the keepalives that wait at this member into one log entry per user.
//!
//! An entry costs every member a sync, so a *routine* keepalive is *held* for others to join it. It
//! is routine if its stream has been idle, and its leases are far from their deadlines. The
//! response still follows the commit, and the TTL counts from the entry.
//!
//! A follower responds when it applies that entry, which a stalled disk can delay for long. The
//! client may send its next keepalive only after the response, so the follower keeps renewing the
//! lease through the leader until then. It looks for such *overdue* keepalives only if its policy
//! has `steps_aside`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::slice;

use super::expiry::tick_min;
use super::v3::command;
use super::{Impairment, KeepaliveStream, Output, Replica, Reply, ReplyBody};
use crate::ids::{Index, RequestId};
use crate::protocol::{MessageBody, RequestError};
use crate::store::v3::{Call, Request};
use crate::time::{ClusterTime, Duration, Instant};

/// The longest that a keepalive is held. Go's client repeats an unanswered one after 500 ms.
const HOLD_MAX: Duration = Duration::from_millis(250);

/// A shorter hold would gain nothing over the wait behind a batch in flight.
const HOLD_MIN: Duration = Duration::from_millis(10);

/// A lease is near its deadline within this many of the shortest ticks. To outlast an outage, a
/// renewal must start one and a half of them early (T11), and a hold is shorter than one more.
const NEAR_TICKS: u32 = 3;

/// A user, and the auth version under which its request was admitted.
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

#[derive(Clone, Debug)]
struct Batch {
    caller: Caller,
    /// Each request, with the position of its first lease in the entry.
    requests: Vec<(RequestId, usize)>,
    proposed_at: Instant,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Keepalives {
    waiting: BTreeMap<RequestId, (Caller, Leases)>,
    /// A batch is proposed under the ID of its first request.
    batches: BTreeMap<RequestId, Batch>,
    proposed: BTreeMap<RequestId, Leases>,
    /// The total weight of `waiting` and `proposed`.
    count: usize,
    /// The earliest end of a hold among those in `waiting`, unless one of them is not held.
    held_until: Option<Instant>,
    /// When the next batch may be proposed, if one is still in flight.
    not_before: Instant,
    /// When to look for overdue batches, if there are any batches.
    check_at: Option<Instant>,
}

impl Keepalives {
    pub(super) const fn len(&self) -> usize {
        self.count
    }

    /// When to propose the waiting keepalives, if any: at once, unless all of them are held or a
    /// batch is in flight.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let behind_batch = (!self.batches.is_empty()).then_some(self.not_before);
        (!self.waiting.is_empty()).then(|| self.held_until.or(behind_batch).unwrap_or_default())
    }

    pub(super) fn held_until(&self) -> Option<Instant> {
        self.held_until.filter(|_| !self.waiting.is_empty())
    }

    /// Ends all holds. The keepalives can share the sync of a write that this member proposes.
    pub(super) const fn end_holds(&mut self) {
        self.held_until = None;
    }

    pub(super) fn next_check(&self) -> Option<Instant> {
        self.check_at.filter(|_| !self.batches.is_empty())
    }

    pub(super) fn is_batch(&self, request: RequestId) -> bool {
        self.batches.contains_key(&request)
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
        if let Some(batch) = keepalives.batches.get(&request).filter(|_| !self.stopping) {
            for &(other, _) in batch.requests.iter().skip(1) {
                if let Some(leases) = keepalives.proposed.remove(&other) {
                    keepalives
                        .waiting
                        .insert(other, (batch.caller.clone(), leases));
                    keepalives.held_until = None;
                }
            }
        }
    }

    pub(super) fn queue_keepalive(
        &mut self,
        now: Instant,
        request: RequestId,
        leases: Leases,
        caller: Caller,
    ) {
        // Refuse only if this member cannot reach the leader or is corrupt. One that merely lags
        // can still renew leases through the leader.
        let is_futile = matches!(
            self.impairment(),
            Some(Impairment::Isolated | Impairment::Corrupt | Impairment::DirectoryLost)
        );
        let refusal = if is_futile {
            self.refusal(request)
        } else {
            None
        };
        let hold_end = self.hold_end(now, request, &leases);
        let keepalives = &mut self.v3.keepalives;
        if self.stopping {
            self.reply(request, Err(RequestError::Stopping));
        } else if let Some(error) = refusal {
            self.reply(request, Err(error));
        } else if keepalives.len() >= self.config.reads_max {
            self.reply(request, Err(RequestError::Busy));
        } else {
            // `None` is less than any time.
            keepalives.held_until = match keepalives.waiting.is_empty() {
                true => hold_end,
                false => hold_end.min(keepalives.held_until),
            };
            keepalives.count += leases.weight();
            keepalives.waiting.insert(request, (caller, leases));
        }
    }

    /// Until when a keepalive is held, if it is routine.
    ///
    /// A hold lasts at most half as long as the stream was idle, so that it hardly slows down a
    /// client that renews without a pause.
    ///
    /// On a stream that renews in turn, holds add up and delay the client's other leases, which
    /// this member cannot know. So it is held only while no lease at all ends much earlier than a
    /// renewed one would: the client then needs at most a tenth of any TTL for a round.
    fn hold_end(&self, now: Instant, request: RequestId, leases: &Leases) -> Option<Instant> {
        let KeepaliveStream { idle, is_in_turn } = self.requests.stream(request);
        let periods = core::iter::successors(Some(HOLD_MAX), |&it| Some(it / 2));
        let period = (periods.take_while(|&it| it >= HOLD_MIN)).find(|&it| it <= idle / 2)?;
        // A member that lacks entries, or has applied none for a tick, may underestimate cluster
        // time, and so how near a deadline is.
        let is_current = self.raft.leader().is_some()
            && self.impairment().is_none()
            && self.raft.leader_committed() <= Some(self.raft.last().index)
            && !self.expiry.suspects_outage(now);
        let (time, near) = (
            self.raft.cluster_time(now),
            tick_min(&self.config) * NEAR_TICKS,
        );
        let is_far = |&id: &i64| {
            let Some(lease) = self.store.v3_lease(id) else {
                return false;
            };
            let (deadline, least) = match is_in_turn {
                true => (self.earliest_v3_deadline(), lease.granted / 10 * 9),
                false => (Some(lease.deadline), lease.granted / 2),
            };
            deadline.is_some_and(|it| it.since(time) >= near.max(least))
        };
        // Holds end at multiples of their period in cluster time, and so together on all members.
        let elapsed = time.since(ClusterTime::ZERO).as_nanos() % period.as_nanos();
        let multiple = time + (period - Duration::from_nanos(elapsed.try_into().ok()?));
        let end = self.raft.reaches(multiple).min(now + period);
        (is_current && leases.ids().iter().all(is_far)).then_some(end)
    }

    fn earliest_v3_deadline(&self) -> Option<ClusterTime> {
        let earliest = self.store.v3_due_from(ClusterTime::ZERO).next();
        earliest.map(|(deadline, _)| deadline)
    }

    /// Proposes the waiting keepalives if they are due, and returns whether they were.
    pub(super) fn flush_keepalives(&mut self, now: Instant) -> bool {
        let interval = self.keepalive_check_interval();
        let keepalives = &mut self.v3.keepalives;
        if keepalives
            .deadline()
            .is_none_or(|due| due > now && !self.stopping)
        {
            return false;
        }
        keepalives.not_before = now + self.policy.thresholds.keepalive_interval;
        if keepalives.next_check().is_none() {
            keepalives.check_at = self.policy.steps_aside.then_some(now + interval);
        }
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
                let batch = Batch {
                    caller: (user.clone(), admitted),
                    requests,
                    proposed_at: now,
                };
                keepalives.batches.insert(first, batch);
                let call = Call {
                    user: user.clone(),
                    request: Request::Renew(ids),
                };
                self.on_propose(now, first, command(call, admitted));
            }
        }
        true
    }

    /// Renews the leases of overdue keepalives again, if this member is the cause of the delay. If
    /// it is stepping aside, it then refuses them, so that their clients get a response from
    /// another member.
    pub(super) fn check_keepalives(&mut self, now: Instant) {
        if self.v3.keepalives.next_check().is_none_or(|at| at > now) {
            return;
        }
        let interval = self.keepalive_check_interval();
        let keepalives = &mut self.v3.keepalives;
        keepalives.check_at = (!self.stopping).then_some(now + interval);
        let mut overdue = Vec::new();
        let mut by_caller = BTreeMap::<Caller, BTreeSet<i64>>::new();
        for batch in keepalives.batches.values() {
            if now.since(batch.proposed_at) < interval / 2 || self.stopping {
                continue;
            }
            let ids = by_caller.entry(batch.caller.clone()).or_default();
            for (request, _) in &batch.requests {
                if let Some(leases) = keepalives.proposed.get(request) {
                    ids.extend(leases.ids());
                    overdue.push(*request);
                }
            }
        }
        // The delay is this member's if it lags behind the leader's commit index, or if it cannot
        // forward writes in the usual way, because the leader's term is not yet on its disk.
        let is_behind = self.raft.leader_committed() > Some(self.raft.committed());
        if is_behind || self.raft.leader_to_ask().is_none() {
            let was_sent = self.renew_again(by_caller);
            if was_sent {
                overdue.iter().for_each(|&it| self.forwards.mark_sent(it));
            }
        }
        for request in overdue {
            if let Some(error) = self.refusal(request)
                && self.cancel(request).is_some()
            {
                self.reply(request, Err(error));
            }
        }
    }

    /// How often to look for overdue keepalives: a third of the shortest lease TTL. That TTL is one
    /// and a half election timeouts.
    fn keepalive_check_interval(&self) -> Duration {
        self.config.election_timeout / 2
    }

    /// Sends renewals to the leader. Returns `false` unless this member follows one.
    fn renew_again(&mut self, by_caller: BTreeMap<Caller, BTreeSet<i64>>) -> bool {
        let Some(leader) = self.raft.leader().filter(|&it| it != self.raft.id()) else {
            return false;
        };
        for ((user, admitted), ids) in by_caller {
            let ids: Vec<_> = ids.into_iter().collect();
            for ids in ids.chunks(self.policy.thresholds.keepalive_batch_max.max(1)) {
                let call = Call {
                    user: user.clone(),
                    request: Request::Renew(ids.to_vec()),
                };
                let requests = vec![self.forwards.unawaited(command(call, admitted))];
                let body = MessageBody::Propose { requests };
                let Some(message) = self.raft.message_in_durable_term(leader, body) else {
                    return false;
                };
                self.outbox.push_back(Output::Send {
                    to: leader,
                    message: message.into(),
                });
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
        let Some(Batch { requests, .. }) = self.v3.keepalives.batches.remove(&first) else {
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
                self.requests.close(request);
                self.outbox.push_back(Output::Reply { request, result });
            }
        }
        true
    }
}

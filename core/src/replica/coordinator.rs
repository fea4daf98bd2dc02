//! The leader's membership duties: it activates cluster formats, decides requests one at a time,
//! promotes learners and leaves joint configurations.
//!
//! A membership's version is 0 until the first membership entry, which needs format 2. Before each
//! decision, a *health check* pings all peers, so that a change is refused if the members that
//! respond could not commit it.
//!
//! A format is activated by a membership entry. Every admitted peer supports `ClusterFormat::MIN`,
//! so a leader appends that activation before any client write, and a majority commits it. A higher
//! format waits until every member is up and offers it, so that an upgrade can be rolled back.
//!
//! Nothing here needs a timer of its own, because a leader is polled at every heartbeat.

use alloc::collections::VecDeque;

use super::Replica;
use crate::ids::{Index, NodeId, Term};
use crate::membership::{
    ClusterFormat, Membership, MembershipChange, MembershipError, MembershipMessage,
};
use crate::raft::MessageBody;
use crate::time::Instant;

const REFUSALS_MAX: usize = 256;
/// A queued request is dropped if its sender stops retrying for this many election timeouts.
const ABANDONED_TIMEOUTS: u32 = 3;
/// In a new or restored cluster, the first leader's first entry has at most this index.
const FIRST_LEADER_INDEX: Index = Index(2);

#[derive(Clone, Debug, Default)]
pub(super) struct Coordinator {
    term: Term,
    queue: VecDeque<Queued>,
    /// Recent refusals by token, so that a duplicate of a refused request cannot succeed.
    refusals: VecDeque<(u64, MembershipError)>,
}

#[derive(Clone, Debug)]
struct Queued {
    /// The requesting member and its token. `None` for an automatic promotion.
    origin: Option<(NodeId, u64)>,
    change: MembershipChange,
    received: Instant,
    /// When the health check for this request began. `None` until it does.
    checking_since: Option<Instant>,
}

impl Queued {
    /// A demotion makes a learner permanent, even if its automatic promotion already waits.
    fn is_wanted(&self, latest: &Membership) -> bool {
        let (None, MembershipChange::Promote { id }) = (self.origin, &self.change) else {
            return true;
        };
        latest.members().get(id).is_some_and(|it| it.auto_promote)
    }
}

impl Coordinator {
    fn enter_term(&mut self, term: Term) {
        if self.term != term {
            *self = Self {
                term,
                ..Self::default()
            };
        }
    }

    /// Queues a request, or notes that its sender still retries it. A full queue drops it.
    fn push(
        &mut self,
        now: Instant,
        origin: Option<(NodeId, u64)>,
        change: MembershipChange,
        queue_max: usize,
    ) {
        if let Some(queued) = self.queue.iter_mut().find(|queued| queued.origin == origin) {
            queued.received = now;
        } else if self.queue.len() < queue_max {
            self.queue.push_back(Queued {
                origin,
                change,
                received: now,
                checking_since: None,
            });
        }
    }
}

impl Replica {
    /// Queues a request, unless it may already be in the log. `since` is the membership version
    /// that the sender had applied before its first attempt. The membership remembers only recent
    /// tokens, so a request from too many versions ago is ignored too.
    pub(super) fn enqueue_change(
        &mut self,
        now: Instant,
        from: NodeId,
        token: u64,
        since: u64,
        change: MembershipChange,
    ) {
        let latest = self.raft.membership();
        let may_be_logged = !latest.remembers(since) || latest.includes(token, since, &change);
        // Format 1 records no tokens. While a removal is in its joint configuration, a retry of it
        // cannot be told from a new request.
        let is_ambiguous = latest.version() == 0 && latest.configuration().is_joint();
        if !self.raft.is_leader() || may_be_logged || is_ambiguous {
            return;
        }
        self.coordinator.enter_term(self.raft.hard_state().term);
        let queue_max = self.policy.thresholds.member_queue_max;
        let mut refusals = self.coordinator.refusals.iter();
        match refusals.find(|(refused, _)| *refused == token).cloned() {
            Some((_, error)) => self.send_refusal(now, from, token, error),
            None => self
                .coordinator
                .push(now, Some((from, token)), change, queue_max),
        }
    }

    pub(super) fn maybe_activate(&mut self, now: Instant) {
        let (latest, options) = (self.raft.membership(), &self.cluster.options);
        // Data restored from another cluster keeps its format, but has no membership entry yet.
        let lacks_entry = latest.format() >= ClusterFormat::V2 && latest.version() == 0;
        let may_rise = latest.format() < options.format_max;
        if !(may_rise || lacks_entry) || !self.raft.is_leader() || latest.configuration().is_joint()
        {
            return;
        }
        // A member that is down may have been downgraded since its last handshake, so only active
        // members count. In a new cluster, all handshakes are recent.
        let is_new = self.raft.last().index <= FIRST_LEADER_INDEX;
        let supported = |peer| {
            let progress = self.raft.member_progress(now, peer);
            let is_up = is_new || progress.is_some_and(|progress| progress.is_active);
            self.peer_format(peer).filter(|_| is_up).unwrap_or_default()
        };
        let peers = latest.identities().map(|(id, _)| id);
        let formats = peers.filter(|&id| id != self.raft.id()).map(supported);
        let common = formats.fold(options.format_max, Ord::min);
        let format = common.max(self.raft.format_min);
        if format > latest.format() || lacks_entry {
            self.propose_membership(now, latest.activated(format, options.secret));
        }
    }

    /// Advances a membership change, and returns whether there was anything to do.
    pub(super) fn coordinate(&mut self, now: Instant) -> bool {
        if !self.raft.is_leader() || self.stopping || !self.raft.may_reconfigure() {
            return false;
        }
        if self.raft.configuration().is_joint() {
            return self.propose_membership(now, self.raft.membership().finalized());
        }
        self.coordinator.enter_term(self.raft.hard_state().term);
        let timeout = self.config.election_timeout;
        let latest = self.raft.membership();
        self.coordinator.queue.retain(|queued| {
            now.since(queued.received) < timeout * ABANDONED_TIMEOUTS && queued.is_wanted(latest)
        });
        if let Some(id) = self.learner_to_promote(now) {
            let queue_max = self.policy.thresholds.member_queue_max;
            self.coordinator
                .push(now, None, MembershipChange::Promote { id }, queue_max);
        }
        let Some(queued) = self.coordinator.queue.front_mut() else {
            return false;
        };
        let Some(since) = queued.checking_since else {
            queued.checking_since = Some(now);
            self.raft.begin_health_check();
            return true;
        };
        let (origin, change) = (queued.origin, queued.change.clone());
        match self.decide(now, &change) {
            Ok(mut next) => {
                if let Some((_, token)) = origin {
                    next.record_request(token);
                }
                if !self.propose_membership(now, next) {
                    return false;
                }
            }
            // Responses to the health check may still arrive.
            Err(MembershipError::QuorumAtRisk { .. } | MembershipError::LearnerNotReady(_))
                if now.since(since) < timeout =>
            {
                return false;
            }
            Err(error) => {
                if let Some((from, token)) = origin {
                    self.coordinator.refusals.push_front((token, error.clone()));
                    self.coordinator.refusals.truncate(REFUSALS_MAX);
                    self.send_refusal(now, from, token, error);
                }
            }
        }
        self.coordinator.queue.pop_front();
        true
    }

    /// The result of `change`, if it is valid and the members that responded could commit it.
    fn decide(
        &self,
        now: Instant,
        change: &MembershipChange,
    ) -> Result<Membership, MembershipError> {
        let at_risk = |unavailable| MembershipError::QuorumAtRisk { unavailable };
        // A deposed leader must not refuse on the basis of an outdated membership.
        let raft = &self.raft;
        raft.check_quorum_of(raft.configuration())
            .map_err(at_risk)?;
        let next = raft.membership().changed(change)?;
        if let MembershipChange::Promote { id } = *change
            && !(raft.is_available(id) && self.is_caught_up(now, id))
        {
            return Err(MembershipError::LearnerNotReady(id));
        }
        raft.check_quorum_of(next.configuration())
            .map_err(at_risk)?;
        Ok(next)
    }

    fn learner_to_promote(&self, now: Instant) -> Option<NodeId> {
        let latest = self.raft.membership();
        latest.configuration().learners.iter().copied().find(|&id| {
            let info = latest.members().get(&id);
            info.is_some_and(|info| info.auto_promote) && self.is_caught_up(now, id)
        })
    }

    fn is_caught_up(&self, now: Instant, learner: NodeId) -> bool {
        let progress = self.raft.member_progress(now, learner);
        progress.is_some_and(|progress| progress.is_caught_up && !progress.disk_full)
    }

    /// Returns whether the entry was appended. If not, the caller retries at a later poll.
    fn propose_membership(&mut self, now: Instant, next: Membership) -> bool {
        let is_appended = self.raft.propose(now, next.into_payload()).is_ok();
        if is_appended {
            self.update_directory();
        }
        is_appended
    }

    fn send_refusal(&mut self, now: Instant, to: NodeId, token: u64, error: MembershipError) {
        if to == self.raft.id() {
            self.on_change_refused(now, token, error);
        } else {
            let refusal = MembershipMessage::Refused { token, error };
            self.send_message(to, MessageBody::Membership(refusal));
        }
    }
}

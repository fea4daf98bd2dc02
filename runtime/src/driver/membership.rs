//! The driver's part in membership: serving join requests, publishing changes, and stopping this
//! member once it is removed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::membership::{Identity, Membership, MembershipChange, MembershipError};
use quorate_core::replica::{self, Input};
use quorate_core::store::{Member, Refusal};
use quorate_core::{Founder, Instant, NodeId, RequestError, RequestId};
use tokio::sync::{oneshot, watch};
use tracing::{info, warn};

use super::Driver;
use crate::mailbox::{Mail, Reply};
use crate::transport::JoinReply;

/// Membership state that only the driver uses.
pub(super) struct MembershipState {
    /// Claims in flight for joining members. The transport limits their number.
    joins: BTreeMap<RequestId, (NodeId, oneshot::Sender<JoinReply>)>,
    /// The names and client URLs at the last notification.
    published: BTreeMap<NodeId, Arc<Member>>,
    /// Dropped when shutdown begins.
    changes: Option<watch::Sender<()>>,
}

impl MembershipState {
    pub(super) fn new(changes: watch::Sender<()>) -> Self {
        Self {
            joins: BTreeMap::new(),
            published: BTreeMap::new(),
            changes: Some(changes),
        }
    }

    fn notify(&self) {
        if let Some(changes) = &self.changes {
            changes.send_replace(());
        }
    }
}

impl Driver {
    /// Updates the transport and client handles. Runs before each output, so that a message can
    /// reach a new peer and a client sees its own change.
    pub(super) fn follow_membership(&mut self, now: Instant) {
        self.peers.follow(now, &self.replica, &self.shared);
        let current = self.replica.membership();
        if !Arc::ptr_eq(current, &self.shared.membership.load()) {
            let previous = self.shared.membership.swap(Arc::clone(current));
            log_changes(&previous, current);
            self.membership.notify();
        }
    }

    /// The checks that are needed only once per iteration of the loop.
    pub(super) fn check_membership(&mut self) {
        let published = self.replica.store().members();
        if *published != self.membership.published {
            self.membership.published.clone_from(published);
            self.membership.notify();
        }
        let peers = &self.replica.peer_directory().peers;
        self.traffic
            .followers
            .retain(|node, _| peers.contains_key(node));
        if self.replica.is_removed() && !self.shared.is_removed.swap(true, Ordering::SeqCst) {
            warn!(
                member = %self.shared.id,
                // Scripts written for etcd wait for this phrase.
                etcd_event = "the member has been permanently removed from the cluster",
                "this member was removed from the cluster and is stopping; to use this host again, \
                 delete its data directory and run `member add`"
            );
            let _ = self.shared.inbox.send(Mail::Shutdown);
        }
        if self.stop.is_some() {
            self.membership.changes = None;
        }
    }

    /// Proposes that `joiner` claims the member that was added with its peer URLs.
    pub(super) fn on_join(
        &mut self,
        now: Instant,
        joiner: Founder,
        reply: oneshot::Sender<JoinReply>,
    ) {
        match self.member_to_claim(&joiner) {
            Ok(id) => {
                // Registered as pending only for its ID and timeout: `finish_join` responds.
                let request = self
                    .pending
                    .add(now, Reply::Plain(oneshot::channel().0), false);
                self.membership.joins.insert(request, (id, reply));
                let identity = Identity::new(joiner.name, joiner.disk, joiner.key);
                let change = MembershipChange::Claim { id, identity };
                self.replica
                    .handle_input(now, Input::ChangeMembership { request, change });
            }
            Err(refusal) => {
                let _ = reply.send(refusal);
            }
        }
    }

    fn member_to_claim(&self, joiner: &Founder) -> Result<NodeId, JoinReply> {
        // Without a leader, the local membership may be arbitrarily old.
        if self.replica.raft().leader().is_none() {
            return Err(JoinReply::Unavailable(
                "the member has no leader".to_owned(),
            ));
        }
        let membership = self.replica.membership();
        let Some(id) = membership.find_by_urls(&joiner.peer_urls) else {
            return Err(JoinReply::Refused(format!(
                "no member has the peer URLs {}: run `member add` first, with the same URLs as \
                 --initial-advertise-peer-urls",
                joiner.peer_urls.join(",")
            )));
        };
        let owner = membership
            .members()
            .get(&id)
            .and_then(|it| it.identity.as_ref());
        if owner.is_some_and(|owner| (owner.disk, owner.key) != (joiner.disk, joiner.key)) {
            return Err(JoinReply::AlreadyClaimed);
        }
        Ok(id)
    }

    /// Responds to the joiner, if `request` is a claim.
    pub(super) fn finish_join(
        &mut self,
        request: RequestId,
        result: &Result<replica::Reply, RequestError>,
    ) {
        let Some((id, reply)) = self.membership.joins.remove(&request) else {
            return;
        };
        let _ = reply.send(match result {
            Ok(_) => match self.replica.join_ticket(id) {
                Some(ticket) => JoinReply::Accepted(ticket),
                None => JoinReply::Unavailable("the membership changed".to_owned()),
            },
            Err(error) => failed_claim(error),
        });
    }

    pub(super) fn name_of(&self, node: NodeId) -> String {
        let peer = self.replica.peer_directory().peers.get(&node);
        let name = peer.map(|peer| peer.name.as_str());
        let name = name.or_else(|| name_in(self.replica.membership(), node));
        name.unwrap_or("unknown").to_owned()
    }
}

fn failed_claim(failure: &RequestError) -> JoinReply {
    if let RequestError::Store { error, .. } = failure
        && let Refusal::Membership(refusal) = &error.reason
        && !matches!(refusal, MembershipError::QuorumAtRisk { .. })
    {
        JoinReply::Refused(refusal.to_string())
    } else {
        JoinReply::Unavailable(failure.to_string())
    }
}

fn name_in(membership: &Membership, node: NodeId) -> Option<&str> {
    Some(&membership.members().get(&node)?.identity.as_ref()?.name)
}

fn log_changes(old: &Membership, new: &Membership) {
    if old.format() != new.format() {
        info!(format = %new.format(), "cluster format activated");
    }
    for (&id, member) in new.members() {
        let change = match old.members().get(&id) {
            None => "added",
            Some(_) if old.is_learner(id) && !new.is_learner(id) => "promoted to voter",
            Some(before) if before.identity != member.identity => "started",
            Some(before) if before.peer_urls != member.peer_urls => "updated",
            Some(_) => continue,
        };
        let (name, peer_urls) = (name_in(new, id), member.peer_urls.join(","));
        info!(member = %id, name, peer_urls, "member {change}");
    }
    for &id in new.removed().difference(old.removed()) {
        info!(member = %id, name = name_in(old, id), "member removed");
    }
}

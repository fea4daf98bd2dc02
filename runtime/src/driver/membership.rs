//! The driver's part in membership: serving join requests, publishing changes, and stopping this
//! member once it is removed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::membership::Membership;
use quorate_core::replica::{self, Input, JoinRefusal};
use quorate_core::store::Member;
use quorate_core::{Instant, MemberIdentity, NodeId, RequestError, RequestId};
use tokio::sync::{oneshot, watch};
use tracing::{info, warn};

use super::Driver;
use crate::mailbox::{Mail, Reply};
use crate::transport::JoinReply;

pub(super) struct MembershipState {
    /// Proposals in flight by which joining members claim their IDs. The transport limits their
    /// number.
    joins: BTreeMap<RequestId, (NodeId, oneshot::Sender<JoinReply>)>,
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
        if !Arc::ptr_eq(current, &self.published_membership) {
            self.published_membership = Arc::clone(current);
            let previous = self.shared.membership.swap(Arc::clone(current));
            log_changes(&previous, current);
            self.membership.notify();
        }
    }

    /// Publishes changed member attributes, and stops this member if it was removed. Runs once per
    /// round.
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
                 set --initial-cluster-state existing, and only then delete its data directory and \
                 run `member add`"
            );
            let _ = self.shared.inbox.send(Mail::Shutdown);
        }
        if self.stop.is_some() {
            self.membership.changes = None;
        }
    }

    /// Handles a join request by proposing the claim of the ID that `member add` has created.
    pub(super) fn on_join(
        &mut self,
        now: Instant,
        joiner: MemberIdentity,
        reply: oneshot::Sender<JoinReply>,
    ) {
        match self.replica.claim_for(&joiner) {
            Ok((id, change)) => {
                // Registered as pending only for its ID and timeout: `finish_join` responds.
                let request = self
                    .pending
                    .add(now, Reply::Plain(oneshot::channel().0), false);
                self.membership.joins.insert(request, (id, reply));
                self.replica
                    .handle_input(now, Input::ChangeMembership { request, change });
            }
            Err(refusal) => {
                let _ = reply.send(join_reply(refusal, &joiner.peer_urls));
            }
        }
    }

    pub(super) fn finish_join(
        &mut self,
        request: RequestId,
        result: &Result<replica::Reply, RequestError>,
    ) {
        let Some((id, reply)) = self.membership.joins.remove(&request) else {
            return;
        };
        let ticket = self.replica.claim_result(id, result.as_ref().err());
        let _ = reply.send(ticket.map_or_else(|it| join_reply(it, &[]), JoinReply::Accepted));
    }

    pub(super) fn name_of(&self, node: NodeId) -> String {
        let peer = self.replica.peer_directory().peers.get(&node);
        let name = peer.map(|peer| peer.name.as_str());
        let name = name.or_else(|| name_in(self.replica.membership(), node));
        name.unwrap_or("unknown").to_owned()
    }
}

/// Converts a refusal to the reply for the joiner. `urls` are the joiner's peer URLs, and are used
/// only for `UnknownUrls`.
fn join_reply(refusal: JoinRefusal, urls: &[String]) -> JoinReply {
    match refusal {
        JoinRefusal::NoLeader => JoinReply::Unavailable("the member has no leader".to_owned()),
        JoinRefusal::Failed(error) => JoinReply::Unavailable(error.to_string()),
        JoinRefusal::UnknownUrls => JoinReply::Refused(format!(
            "no member has the peer URLs {}: run `member add` first, with the same URLs as \
             --initial-advertise-peer-urls. If this member takes the place of a lost one, run \
             `quoratectl member replace NAME --peer-urls URLS` instead",
            urls.join(",")
        )),
        JoinRefusal::AlreadyClaimed => JoinReply::AlreadyClaimed,
        JoinRefusal::Invalid(error) => JoinReply::Refused(error.to_string()),
        JoinRefusal::Superseded => JoinReply::Unavailable("the membership changed".to_owned()),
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
            Some(_) if !old.is_learner(id) && new.is_learner(id) => "demoted to learner",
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

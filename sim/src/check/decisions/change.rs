//! A reference model of membership changes: the membership that results from a request, or the
//! reasons to refuse it. It shares no code with core.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::NodeId;
use quorate_core::membership::{
    ClusterFormat, Identity, Membership, MembershipChange, MembershipError,
};
use quorate_core::raft::Configuration;

const MEMBERS_MAX: usize = 64;
const URLS_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    urls: BTreeSet<String>,
    identity: Option<Identity>,
    auto_promote: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Members {
    pub format: ClusterFormat,
    pub configuration: Configuration,
    members: BTreeMap<NodeId, Member>,
    removed: BTreeSet<NodeId>,
}

/// Whether a request exceeds a limit that does not depend on the current membership.
#[expect(clippy::wildcard_enum_match_arm, reason = "the others have no text")]
pub(super) fn is_invalid(change: &MembershipChange) -> bool {
    let is_long = |text: &String| text.len() > TEXT_BYTES_MAX;
    let are_invalid =
        |urls: &[String]| urls.is_empty() || urls.len() > URLS_MAX || urls.iter().any(is_long);
    match change {
        MembershipChange::Add { id, peer_urls, .. } => id.0 == 0 || are_invalid(peer_urls),
        MembershipChange::UpdateUrls { peer_urls, .. } => are_invalid(peer_urls),
        MembershipChange::Claim { identity, .. } => is_long(&identity.name),
        _ => false,
    }
}

impl Members {
    pub(super) fn of(membership: &Membership) -> Self {
        let members = membership.members().iter().map(|(&id, info)| {
            let member = Member {
                urls: info.peer_urls.iter().cloned().collect(),
                identity: info.identity.clone(),
                auto_promote: info.auto_promote,
            };
            (id, member)
        });
        Self {
            format: membership.format(),
            configuration: membership.configuration().clone(),
            members: members.collect(),
            removed: membership.removed().clone(),
        }
    }

    pub(super) fn automatic_promotions(&self) -> impl Iterator<Item = MembershipChange> {
        let learners = self.members.iter().filter(|(_, it)| it.auto_promote);
        learners.map(|(&id, _)| MembershipChange::Promote { id })
    }

    /// The state after leaving a joint configuration, whose `outgoing` holds the old voters.
    pub(super) fn finalized(&self) -> Self {
        let mut next = self.clone();
        for id in std::mem::take(&mut next.configuration.outgoing) {
            let Configuration {
                voters, learners, ..
            } = &next.configuration;
            if !voters.contains(&id) && !learners.contains(&id) {
                next.mark_removed(id);
            }
        }
        next
    }

    pub(super) fn after(&self, change: &MembershipChange) -> Result<Self, Vec<MembershipError>> {
        let (mut next, mut errors) = (self.clone(), Vec::new());
        errors.extend(is_invalid(change).then_some(MembershipError::InvalidMember));
        if self.format < ClusterFormat::V2 && !matches!(change, MembershipChange::Remove { .. }) {
            errors.push(MembershipError::UpgradeRequired);
        }
        match *change {
            MembershipChange::Add {
                id,
                ref peer_urls,
                learner,
            } => next.add(id, peer_urls, !learner, &mut errors),
            MembershipChange::Claim { id, .. }
            | MembershipChange::Promote { id }
            | MembershipChange::Demote { id }
            | MembershipChange::Remove { id }
            | MembershipChange::UpdateUrls { id, .. }
                if !self.members.contains_key(&id) =>
            {
                errors.push(if self.removed.contains(&id) {
                    MembershipError::Removed(id)
                } else {
                    MembershipError::NotFound(id)
                });
            }
            MembershipChange::Claim { id, ref identity } => next.claim(id, identity, &mut errors),
            MembershipChange::Promote { id } => next.promote(id, &mut errors),
            MembershipChange::Demote { id } => next.demote(id, &mut errors),
            MembershipChange::Remove { id } => next.remove(id, &mut errors),
            MembershipChange::UpdateUrls { id, ref peer_urls } => {
                next.set_urls(id, peer_urls, &mut errors)
            }
            _ => unreachable!("the simulator never requests {change:?}"),
        }
        if errors.is_empty() {
            Ok(next)
        } else {
            Err(errors)
        }
    }

    fn member(&mut self, id: NodeId) -> &mut Member {
        self.members.get_mut(&id).expect("the caller has checked")
    }

    fn add(
        &mut self,
        id: NodeId,
        urls: &[String],
        auto_promote: bool,
        errors: &mut Vec<MembershipError>,
    ) {
        if self.members.contains_key(&id) || self.removed.contains(&id) {
            errors.push(MembershipError::IdExists(id));
        }
        if self.members.len() >= MEMBERS_MAX {
            errors.push(MembershipError::TooManyMembers);
        }
        for (&other, member) in &self.members {
            // Only one future voter at a time may be waiting for its process to start.
            if auto_promote && member.auto_promote && member.identity.is_none() {
                errors.push(MembershipError::UnstartedMember(other));
            }
        }
        self.members.insert(
            id,
            Member {
                urls: BTreeSet::new(),
                identity: None,
                auto_promote,
            },
        );
        self.configuration.learners.insert(id);
        self.set_urls(id, urls, errors);
    }

    fn set_urls(&mut self, id: NodeId, urls: &[String], errors: &mut Vec<MembershipError>) {
        self.member(id).urls.clear();
        let used = urls
            .iter()
            .filter(|&url| self.members.values().any(|it| it.urls.contains(url)));
        errors.extend(used.cloned().map(MembershipError::PeerUrlExists));
        self.member(id).urls.extend(urls.iter().cloned());
    }

    /// Repeating a claim is allowed, so the member's own identity does not count as a conflict.
    fn claim(&mut self, id: NodeId, identity: &Identity, errors: &mut Vec<MembershipError>) {
        if self
            .member(id)
            .identity
            .take()
            .is_some_and(|claimed| claimed != *identity)
        {
            errors.push(MembershipError::AlreadyClaimed(id));
        }
        for (&other, member) in &self.members {
            let Some(claimed) = &member.identity else {
                continue;
            };
            if claimed.disk == identity.disk {
                errors.push(MembershipError::IdExists(other));
            }
            if claimed.name == identity.name {
                errors.push(MembershipError::NameExists(claimed.name.clone()));
            }
        }
        self.member(id).identity = Some(identity.clone());
    }

    fn promote(&mut self, id: NodeId, errors: &mut Vec<MembershipError>) {
        if !self.configuration.learners.remove(&id) {
            errors.push(MembershipError::NotALearner(id));
        } else if self.member(id).identity.is_none() {
            errors.push(MembershipError::LearnerNotReady(id));
        }
        self.member(id).auto_promote = false;
        self.configuration.outgoing = self.configuration.voters.clone();
        self.configuration.voters.insert(id);
    }

    fn demote(&mut self, id: NodeId, errors: &mut Vec<MembershipError>) {
        self.member(id).auto_promote = false;
        if !self.configuration.learners.contains(&id) {
            self.remove(id, errors);
            self.configuration.learners.insert(id);
        }
    }

    fn remove(&mut self, id: NodeId, errors: &mut Vec<MembershipError>) {
        if self.configuration.learners.remove(&id) {
            return self.mark_removed(id);
        }
        self.configuration.outgoing = self.configuration.voters.clone();
        self.configuration.voters.remove(&id);
        if self.configuration.voters.is_empty() {
            errors.push(MembershipError::LastVoter);
        }
    }

    fn mark_removed(&mut self, id: NodeId) {
        self.members.remove(&id);
        self.removed.insert(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::member::node::bootstrap_record;

    #[test]
    fn a_voter_leaves_in_two_steps_and_the_last_one_stays() {
        let two = Members::of(&Membership::initial(&bootstrap_record(2)));
        let ids = Vec::from_iter(two.configuration.voters.iter().copied());
        let remove = |position: usize| MembershipChange::Remove { id: ids[position] };
        let joint = two.after(&remove(0)).expect("another voter stays");
        assert_eq!(joint.configuration.outgoing, two.configuration.voters);
        let one = joint.finalized();
        assert_eq!(
            one.after(&remove(0)),
            Err(vec![MembershipError::Removed(ids[0])])
        );
        assert_eq!(one.after(&remove(1)), Err(vec![MembershipError::LastVoter]));
    }
}

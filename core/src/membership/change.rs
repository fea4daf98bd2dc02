//! Validates membership changes and computes the membership that results from each.
//!
//! A request's *token* is a random number that identifies it across retries.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::{
    ClusterFormat, ClusterSecret, Configuration, Identity, MemberInfo, Membership, MembershipError,
};
use crate::ids::NodeId;

pub(super) const MEMBERS_MAX: usize = 64;
pub(super) const URLS_MAX: usize = 16;
pub(super) const TEXT_BYTES_MAX: usize = 1024;
const REQUESTS_MAX: usize = 64;

/// A request to change the membership. New variants must go last, because members of different
/// versions decode them by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum MembershipChange {
    /// Adds a member, which begins as an unstarted learner.
    Add {
        /// A random ID other than zero.
        id: NodeId,
        /// Its peer URLs. The caller validates their syntax.
        peer_urls: Vec<String>,
        /// Whether it stays a learner until it is promoted manually.
        learner: bool,
    },
    /// Binds an added member to a data directory. Only the same identity can repeat this.
    Claim {
        /// The member.
        id: NodeId,
        /// The joining process.
        identity: Identity,
    },
    /// Gives a vote to a learner that has caught up.
    Promote {
        /// The learner.
        id: NodeId,
    },
    /// Removes a member permanently.
    Remove {
        /// The member.
        id: NodeId,
    },
    /// Replaces a member's peer URLs.
    UpdateUrls {
        /// The member.
        id: NodeId,
        /// The new URLs. The caller validates their syntax.
        peer_urls: Vec<String>,
    },
    /// Changes nothing. A 0.6.0 member sends it before a purge if it has not yet applied the
    /// activation of format 5, which a leader appends before it decides any request.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    RaiseFormat {
        /// The format.
        format: ClusterFormat,
    },
    /// Makes a member a learner that is not promoted automatically. It keeps its ID and its data.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Demote {
        /// The member.
        id: NodeId,
    },
}

impl MembershipChange {
    pub(crate) fn is_valid(&self) -> bool {
        let is_short = |text: &String| text.len() <= TEXT_BYTES_MAX;
        let are_valid =
            |urls: &[String]| (1..=URLS_MAX).contains(&urls.len()) && urls.iter().all(is_short);
        match self {
            Self::Add { id, peer_urls, .. } => *id != NodeId::ZERO && are_valid(peer_urls),
            Self::UpdateUrls { peer_urls, .. } => are_valid(peer_urls),
            Self::Claim { identity, .. } => is_short(&identity.name),
            Self::RaiseFormat { format } => *format <= ClusterFormat::MIN,
            Self::Promote { .. } | Self::Demote { .. } | Self::Remove { .. } => true,
        }
    }
}

impl Membership {
    /// The result of `change`. It is a joint configuration if the voters differ.
    pub(crate) fn changed(&self, change: &MembershipChange) -> Result<Self, MembershipError> {
        let mut next = self.clone();
        match change {
            MembershipChange::Remove { id } => next.remove(*id)?,
            // Format 1 supports only removals.
            _ if self.format < ClusterFormat::V2 => return Err(MembershipError::UpgradeRequired),
            MembershipChange::Add {
                id,
                peer_urls,
                learner,
            } => next.add(*id, peer_urls, !learner)?,
            MembershipChange::Claim { id, identity } => next.claim(*id, identity)?,
            MembershipChange::Promote { id } => next.promote(*id)?,
            MembershipChange::Demote { id } => next.demote(*id)?,
            MembershipChange::RaiseFormat { .. } => {}
            MembershipChange::UpdateUrls { id, peer_urls } => {
                let member = next.member_mut(*id)?;
                member.peer_urls = self.unused_urls(*id, peer_urls)?;
            }
        }
        Ok(next)
    }

    pub(crate) fn finalized(&self) -> Self {
        let mut next = self.clone();
        next.reconfigure(Configuration {
            outgoing: BTreeSet::new(),
            ..self.configuration.clone()
        });
        next
    }

    pub(crate) fn activated(&self, format: ClusterFormat, secret: ClusterSecret) -> Self {
        Self {
            format: self.format.max(format),
            secret: self.secret.or(Some(secret)),
            ..self.clone()
        }
    }

    pub(crate) fn record_request(&mut self, token: u64) {
        self.requests.push(token);
        self.requests
            .drain(..self.requests.len().saturating_sub(REQUESTS_MAX));
    }

    /// Whether the request with `token`, first sent at membership version `since`, has taken
    /// effect.
    pub(crate) fn includes(&self, token: u64, since: u64, change: &MembershipChange) -> bool {
        // A removal in cluster format 1 records no token, but is recognizable by its result. Such a
        // request has `since` 0, because the version stays 0 in that format.
        let is_removed = matches!(change, MembershipChange::Remove { id } if self.is_removed(*id));
        self.requests.contains(&token) || since == 0 && is_removed
    }

    /// Whether the tokens of all requests since version `since` are still retained.
    pub(crate) const fn remembers(&self, since: u64) -> bool {
        self.version.saturating_sub(since) <= REQUESTS_MAX as u64
    }

    fn add(
        &mut self,
        id: NodeId,
        urls: &[String],
        auto_promote: bool,
    ) -> Result<(), MembershipError> {
        if self.members.contains_key(&id) || self.is_removed(id) {
            return Err(MembershipError::IdExists(id));
        }
        let info = MemberInfo {
            peer_urls: self.unused_urls(id, urls)?,
            identity: None,
            auto_promote,
        };
        if self.members.len() >= MEMBERS_MAX {
            return Err(MembershipError::TooManyMembers);
        }
        // As in etcd, voters are added one at a time.
        let mut members = self.members.iter();
        let unstarted = members.find(|(_, info)| info.auto_promote && info.identity.is_none());
        if auto_promote && let Some((&other, _)) = unstarted {
            return Err(MembershipError::UnstartedMember(other));
        }
        self.members.insert(id, info);
        self.configuration.learners.insert(id);
        Ok(())
    }

    fn claim(&mut self, id: NodeId, identity: &Identity) -> Result<(), MembershipError> {
        match &self.member_mut(id)?.identity {
            Some(bound) if bound == identity => return Ok(()),
            Some(_) => return Err(MembershipError::AlreadyClaimed(id)),
            None => {}
        }
        if let Some(other) = self.find_by_disk(identity.disk) {
            return Err(MembershipError::IdExists(other));
        }
        if self
            .identities()
            .any(|(_, other)| other.name == identity.name)
        {
            return Err(MembershipError::NameExists(identity.name.clone()));
        }
        self.member_mut(id)?.identity = Some(identity.clone());
        Ok(())
    }

    fn promote(&mut self, id: NodeId) -> Result<(), MembershipError> {
        self.member_mut(id)?.auto_promote = false;
        if self.is_unstarted(id) {
            return Err(MembershipError::LearnerNotReady(id));
        }
        let configuration = &mut self.configuration;
        if !configuration.learners.remove(&id) {
            return Err(MembershipError::NotALearner(id));
        }
        configuration.outgoing = configuration.voters.clone();
        configuration.voters.insert(id);
        Ok(())
    }

    fn demote(&mut self, id: NodeId) -> Result<(), MembershipError> {
        self.member_mut(id)?.auto_promote = false;
        let configuration = &mut self.configuration;
        if configuration.voters.contains(&id) {
            configuration.outgoing = configuration.voters.clone();
            configuration.voters.remove(&id);
        }
        // The joint entry must already list it. Any leader may append the final one, and takes an
        // outgoing voter that is listed nowhere else as removed.
        configuration.learners.insert(id);
        if configuration.voters.is_empty() {
            return Err(MembershipError::LastVoter);
        }
        Ok(())
    }

    fn remove(&mut self, id: NodeId) -> Result<(), MembershipError> {
        // Fails unless `id` is a current member.
        self.member_mut(id)?;
        let mut configuration = self.configuration.clone();
        if !configuration.learners.remove(&id) {
            configuration.outgoing = configuration.voters.clone();
            configuration.voters.remove(&id);
        }
        if configuration.voters.is_empty() {
            return Err(MembershipError::LastVoter);
        }
        self.reconfigure(configuration);
        Ok(())
    }

    fn member_mut(&mut self, id: NodeId) -> Result<&mut MemberInfo, MembershipError> {
        if self.is_removed(id) {
            return Err(MembershipError::Removed(id));
        }
        self.members
            .get_mut(&id)
            .ok_or(MembershipError::NotFound(id))
    }

    /// Sorts `urls`, after checking that no member other than `id` uses any of them.
    fn unused_urls(&self, id: NodeId, urls: &[String]) -> Result<Vec<String>, MembershipError> {
        let urls: BTreeSet<_> = urls.iter().collect();
        let others = self.members.iter().filter(|(other, _)| **other != id);
        let mut used = others.flat_map(|(_, info)| &info.peer_urls);
        match used.find(|url| urls.contains(url)) {
            Some(url) => Err(MembershipError::PeerUrlExists(url.clone())),
            None => Ok(urls.into_iter().cloned().collect()),
        }
    }
}

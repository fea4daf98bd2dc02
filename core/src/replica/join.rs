//! Serves the request with which a new member claims its ID.

use super::Replica;
use crate::ids::NodeId;
use crate::membership::{Identity, JoinTicket, MemberIdentity, MembershipChange, MembershipError};
use crate::protocol::RequestError;
use crate::store::Refusal;

/// Why a joining member gets no ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinRefusal {
    /// This member has no leader, so its membership may be arbitrarily old. This is temporary.
    NoLeader,
    /// The claim failed for a temporary reason, or its outcome is unknown.
    Failed(RequestError),
    /// The member was removed right after its claim. A retry reports that.
    Superseded,
    /// No member has any of the joiner's peer URLs.
    UnknownUrls,
    /// Another data directory has claimed the member with these URLs.
    AlreadyClaimed,
    /// The leader refused the claim, and the operator must fix the cause.
    Invalid(MembershipError),
}

impl Replica {
    /// The member that was added with one of the peer URLs of `joiner`, and the change that binds
    /// it to that data directory. After a crash, the same directory can claim its ID again.
    ///
    /// # Errors
    /// Why there is nothing to propose.
    pub fn claim_for(
        &self,
        joiner: &MemberIdentity,
    ) -> Result<(NodeId, MembershipChange), JoinRefusal> {
        if self.raft.leader().is_none() {
            return Err(JoinRefusal::NoLeader);
        }
        let membership = self.membership();
        let id = membership.find_by_urls(&joiner.peer_urls);
        let id = id.ok_or(JoinRefusal::UnknownUrls)?;
        let owner = membership.identity(id);
        if owner.is_some_and(|owner| (owner.disk, owner.key) != (joiner.disk, joiner.key)) {
            return Err(JoinRefusal::AlreadyClaimed);
        }
        let identity = Identity::new(joiner.name.clone(), joiner.disk, joiner.key);
        Ok((id, MembershipChange::Claim { id, identity }))
    }

    /// The response to a joiner whose claim of `id` has ended, with `error` if it failed.
    ///
    /// # Errors
    /// Why it gets no ticket.
    pub fn claim_result(
        &self,
        id: NodeId,
        error: Option<&RequestError>,
    ) -> Result<JoinTicket, JoinRefusal> {
        let Some(failure) = error else {
            return self.join_ticket(id).ok_or(JoinRefusal::Superseded);
        };
        if let RequestError::Store { error, .. } = failure
            && let Refusal::Membership(refusal) = &error.reason
            && !matches!(refusal, MembershipError::QuorumAtRisk { .. })
        {
            return Err(JoinRefusal::Invalid(refusal.clone()));
        }
        Err(JoinRefusal::Failed(failure.clone()))
    }
}

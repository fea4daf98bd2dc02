//! Checks that a leadership transfer is refused only for a valid reason (J7), and starts only if
//! the target could take over:
//!
//! * **G5.** Leadership goes only to a voter that responds and can store entries.

use quorate_core::membership::MembershipError;
use quorate_core::replica::Reply;
use quorate_core::store::Refusal;
use quorate_core::{NodeId, Replica, RequestError, RequestId};

use crate::check::{Checks, Verdict, ensure};

#[derive(Clone, Debug)]
pub(super) struct AllowedReplies {
    to: NodeId,
    /// Whether the leader may carry out the transfer.
    may_start: bool,
    errors: Vec<RequestError>,
    membership_errors: Vec<MembershipError>,
}

impl AllowedReplies {
    pub(super) fn check(&self, node_index: usize, result: &Result<Reply, RequestError>) -> Verdict {
        let (id, is_allowed) = match result {
            Ok(_) => ("G5", self.may_start),
            Err(RequestError::Store { error, .. }) => {
                let allowed = &self.membership_errors;
                (
                    "J7",
                    matches!(&error.reason, Refusal::Membership(it) if allowed.contains(it)),
                )
            }
            Err(error) => ("J7", self.errors.contains(error)),
        };
        ensure(is_allowed, id, &[node_index], || {
            format!(
                "n{node_index} responds to a transfer to {} with {result:?}; expected {self:?}",
                self.to
            )
        })
    }
}

impl Checks {
    pub(crate) fn before_transfer(
        &mut self,
        node_index: usize,
        request: RequestId,
        to: NodeId,
        replica: &Replica,
    ) {
        let (member, raft) = (&mut self.records[node_index].decisions, replica.raft());
        let Some(now) = member.clock else { return };
        let (mut errors, mut membership_errors) = (Vec::new(), Vec::new());
        if !raft.is_leader() {
            errors.push(RequestError::NotLeader {
                leader: raft.leader(),
            });
        } else if raft.is_handing_over() {
            errors.push(RequestError::Busy);
        }
        let configuration = raft.configuration();
        if raft.is_leader() && !configuration.voters.contains(&to) {
            let is_member = raft.membership().members().contains_key(&to);
            membership_errors.push(if is_member {
                MembershipError::NotAVoter(to)
            } else {
                MembershipError::NotFound(to)
            });
        }
        let mut may_start = errors.is_empty() && membership_errors.is_empty();
        if may_start && to != raft.id() {
            let (peer, silence) = (member.peers.get(to), member.peers.silence(now, to));
            let cannot_store = peer.is_full || peer.is_repairing;
            let timeout = self.config.election_timeout;
            // Between half an election timeout and two of silence, both results are allowed.
            may_start = !cannot_store && silence < 2 * timeout;
            if cannot_store || silence >= timeout / 2 {
                membership_errors.push(MembershipError::Unavailable(to));
            }
        }
        member.transfers.insert(
            request,
            AllowedReplies {
                to,
                may_start,
                errors,
                membership_errors,
            },
        );
    }
}

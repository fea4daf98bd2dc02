//! J7, G5: a leadership transfer starts exactly if the target could take over.

use quorate_core::membership::MembershipError;
use quorate_core::raft::MessageBody;
use quorate_core::replica::Reply;
use quorate_core::store::Refusal;
use quorate_core::{NodeId, Replica, RequestError, RequestId};

use crate::check::{Checks, Verdict, ensure};

/// The replies that fit the state in which a request arrived.
#[derive(Clone, Debug)]
pub(super) struct Allowed {
    to: NodeId,
    may_start: bool,
    errors: Vec<RequestError>,
    causes: Vec<MembershipError>,
}

impl Allowed {
    pub(super) fn check(&self, node_index: usize, result: &Result<Reply, RequestError>) -> Verdict {
        let (id, is_allowed) = match result {
            Ok(_) => ("G5", self.may_start),
            Err(RequestError::Store { error, .. }) => (
                "J7",
                matches!(&error.reason, Refusal::Membership(it) if self.causes.contains(it)),
            ),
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
    /// Records a request for a leadership transfer before the replica handles it.
    pub(crate) fn before_transfer(
        &mut self,
        node_index: usize,
        request: RequestId,
        to: NodeId,
        replica: &Replica,
    ) {
        let (member, raft) = (&mut self.records[node_index].decisions, replica.raft());
        let Some(now) = member.clock else { return };
        let (mut errors, mut causes) = (Vec::new(), Vec::new());
        if !raft.is_leader() {
            errors.push(RequestError::NotLeader {
                leader: raft.leader(),
            });
        } else if raft.is_handing_over() {
            errors.push(RequestError::Busy);
        }
        let configuration = raft.configuration();
        if raft.is_leader() && !configuration.voters.contains(&to) {
            causes.push(match raft.membership().members().contains_key(&to) {
                true => MembershipError::NotAVoter(to),
                false => MembershipError::NotFound(to),
            });
        }
        let mut may_start = errors.is_empty() && causes.is_empty();
        if may_start && to != raft.id() {
            let (peer, silence) = (member.peers.get(to), member.peers.silence(now, to));
            let (is_unfit, timeout) = (
                peer.is_full || peer.is_repairing,
                self.config.election_timeout,
            );
            may_start = !is_unfit && silence < 2 * timeout;
            if is_unfit || silence >= timeout / 2 {
                causes.push(MembershipError::Unavailable(to));
            }
        }
        member.transfers.insert(
            request,
            Allowed {
                to,
                may_start,
                errors,
                causes,
            },
        );
    }
}

/// G5: a leader tells only a voter to campaign. M8 checks that the voter has the whole log.
pub(super) fn check_handover(
    node_index: usize,
    to: NodeId,
    body: &MessageBody,
    replica: &Replica,
) -> Verdict {
    let raft = replica.raft();
    let is_handover = *body == MessageBody::TimeoutNow && raft.is_leader();
    ensure(
        !is_handover || raft.configuration().is_voter(to),
        "G5",
        &[node_index],
        || format!("n{node_index} transfers leadership to {to}, which does not vote"),
    )
}

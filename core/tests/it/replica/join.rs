//! Tests which member ID a joining process may claim, and what it is told about its claim.

use quorate_core::membership::{MembershipChange, MembershipError};
use quorate_core::replica::JoinRefusal;
use quorate_core::store::Refusal;
use quorate_core::{DiskId, MemberIdentity, NodeId, RequestError};

use crate::fixtures::{add_learner, identity, member_identity};
use crate::harness::{Cluster, Member};

fn joiner(number: u64, change: fn(&mut MemberIdentity)) -> MemberIdentity {
    let mut joiner = member_identity(number);
    change(&mut joiner);
    joiner
}

#[test]
fn a_joiner_claims_the_member_with_its_url_unless_another_directory_has() {
    let mut cluster = Cluster::new(1);
    let (leader, started) = (cluster.leader(), cluster.join(add_learner(8)));
    cluster.change(leader, add_learner(9)).unwrap();
    let is_taken = Err(JoinRefusal::AlreadyClaimed);
    for (joiner, expected) in [
        (joiner(9, |_| {}), Ok(NodeId(9))),
        (
            joiner(9, |it| it.peer_urls.insert(0, "http://other:2380".into())),
            Ok(NodeId(9)),
        ),
        (joiner(8, |_| {}), Ok(started)),
        (joiner(8, |it| it.name.push('x')), Ok(started)),
        (joiner(8, |it| it.disk = DiskId(99)), is_taken.clone()),
        (joiner(8, |it| it.key[0] ^= 1), is_taken),
        (joiner(10, |_| {}), Err(JoinRefusal::UnknownUrls)),
    ] {
        let found = cluster.replica(leader).claim_for(&joiner);
        assert_eq!(found.map(|(id, _)| id), expected, "{joiner:?}");
    }
    let joiner = joiner(9, |_| {});
    let (id, identity) = (NodeId(9), identity(9));
    assert_eq!(
        cluster.replica(leader).claim_for(&joiner),
        Ok((id, MembershipChange::Claim { id, identity }))
    );
    let leaderless = Member::first_of(3).replica.claim_for(&joiner);
    assert_eq!(leaderless, Err(JoinRefusal::NoLeader));
}

#[test]
fn only_a_lasting_cause_refuses_a_claim_for_good() {
    let mut cluster = Cluster::new(1);
    let (leader, id) = (cluster.leader(), cluster.join(add_learner(8)));
    let unknown = NodeId(10);
    let request = cluster.submit_change(leader, MembershipChange::Promote { id: unknown });
    let lasting = cluster.result(request).unwrap_err();
    let mut at_risk = lasting.clone();
    if let RequestError::Store { error, .. } = &mut at_risk {
        let unavailable = vec![id];
        error.reason = Refusal::Membership(MembershipError::QuorumAtRisk { unavailable });
    }

    let replica = cluster.replica(leader);
    assert_eq!(replica.claim_result(id, None).ok(), replica.join_ticket(id));
    assert_eq!(
        replica.claim_result(unknown, None),
        Err(JoinRefusal::Superseded)
    );
    assert_eq!(
        replica.claim_result(id, Some(&lasting)),
        Err(JoinRefusal::Invalid(MembershipError::NotFound(unknown)))
    );
    for error in [at_risk, RequestError::Busy, RequestError::Dropped] {
        let found = replica.claim_result(id, Some(&error));
        assert_eq!(found, Err(JoinRefusal::Failed(error)));
    }
}

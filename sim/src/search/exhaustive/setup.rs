//! Builds the members with which the exhaustive search begins.

use std::collections::VecDeque;

use quorate_core::membership::{Identity, MembershipChange};
use quorate_core::raft::Message;

use super::MEMBERS;
use super::cluster::Cluster;
use super::member::{Member, MemberEvent, Outcome};
use super::operations::Request;
use crate::check::Checks;
use crate::world::member::node::identity;

/// If the bounds need it, also elects the first member and adds the learners, without faults.
pub(super) fn start(cluster: &mut Cluster, checks: &mut Checks) -> Vec<Member> {
    let voters = cluster.bootstrap.nodes().count();
    let mut members: Vec<_> = (0..voters).map(|it| Member::new(cluster, it)).collect();
    if !cluster.bounds.starts_with_leader() {
        return members;
    }
    // A sole voter campaigns as soon as it runs, so any event will do. Others need a timeout.
    let first = match voters {
        1 => MemberEvent::Heartbeat,
        _ => MemberEvent::ElectionTimeout,
    };
    settle(cluster, &mut members, checks, first);
    for node_index in voters..MEMBERS {
        let (id, machine) = (cluster.nodes[node_index], identity(node_index));
        let add = MembershipChange::Add {
            id,
            peer_urls: machine.peer_urls,
            learner: true,
        };
        let identity = Identity::new(machine.name, machine.disk, machine.key);
        // A member is added, and a machine then claims that ID.
        for change in [add, MembershipChange::Claim { id, identity }] {
            let operation = cluster.operations.len();
            cluster.operations.push(Request::Change(change));
            let event = MemberEvent::Invocation { operation };
            settle(cluster, &mut members, checks, event);
        }
        cluster.tickets[node_index] = members[0].replica.join_ticket(id);
        members.push(Member::new(cluster, node_index));
        settle(cluster, &mut members, checks, MemberEvent::Heartbeat);
    }
    let committed = members[0].replica.raft().last();
    let is_idle = |member: &Member| member.replica.store().applied() == committed;
    assert!(members.iter().all(is_idle), "all members have caught up");
    members
}

/// Handles `event` at the first member, and then all messages to the members that have started.
fn settle(cluster: &Cluster, members: &mut [Member], checks: &mut Checks, event: MemberEvent<'_>) {
    let mut handle = |node_index: usize, event: MemberEvent<'_>| {
        let mut outcome = Outcome::default();
        if let Some(member) = members.get_mut(node_index) {
            let verdict = member.handle(cluster, node_index, event, checks, &mut outcome);
            verdict.expect("a healthy cluster starts");
        }
        outcome
            .sent
            .into_iter()
            .map(move |(to, message)| (node_index, to, message))
    };
    let mut network: VecDeque<(usize, usize, Message)> = handle(0, event).collect();
    while let Some((from, to, message)) = network.pop_front() {
        let message = &message;
        network.extend(handle(to, MemberEvent::Deliver { from, message }));
    }
}

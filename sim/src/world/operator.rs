//! The simulated operator: submits membership requests, and starts and stops the machines.
//!
//! A machine joins by *claiming* a member that was added before, which binds the member ID to its
//! disk.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::membership::MembershipChange;
use quorate_core::replica::Input;
use quorate_core::store::Response;
use quorate_core::{NodeId, RequestError, RequestId};

use super::Simulation;
use super::node::disk_id;
use crate::check::{Verdict, Violation, ensure, membership};
use crate::env::clock::Time;
use crate::marks::CoverageMark;
use crate::rng::{Draw, Purpose};
use crate::trace::event::Event;

/// Separates the operator's random stream from those of the faults.
const STREAM: u64 = 1 << 44;

#[derive(Debug, Default)]
pub(super) struct Operator {
    /// Requests without a response and their deadlines, by the node that received them.
    pub pending: BTreeMap<(usize, RequestId), (MembershipChange, Time)>,
    /// M6: how many configuration entries pass before one is interrupted.
    pub interrupt_after: Option<u64>,
    /// Leadership transfers without a response, by node index and incarnation.
    transfers: BTreeSet<(usize, u64, RequestId)>,
    pub urls_issued: u64,
}

impl Operator {
    fn is_pending(&self, change: &MembershipChange) -> bool {
        self.pending.values().any(|(it, _)| it == change)
    }
}

impl Simulation {
    /// A random stream for the operator that depends on the current time and on `topic`.
    pub(super) fn operator_draw(&self, topic: u64) -> Draw {
        self.seed.draw(Purpose::Fault, STREAM | topic, self.now.0)
    }

    /// Sends `change` to a random node, unless the same request is still pending.
    pub(super) fn submit(&mut self, change: MembershipChange, draw: &mut Draw) -> Verdict {
        let node_indexes = self
            .nodes
            .indexes_where(|node_index| self.accepts_changes(node_index));
        if node_indexes.is_empty() || self.operator.is_pending(&change) {
            return Ok(());
        }
        self.submit_to(*draw.pick(&node_indexes), change)
    }

    pub(super) fn submit_to(&mut self, node_index: usize, change: MembershipChange) -> Verdict {
        if !self.accepts_changes(node_index) {
            return Ok(());
        }
        let process = self.nodes[node_index].running_mut();
        let request = process.next_request_id();
        self.checks
            .before_change(self.now, node_index, request, &change, &process.replica);
        self.feed_input(
            node_index,
            Input::ChangeMembership {
                request,
                change: change.clone(),
            },
        );
        let deadline = self.now + self.options.election_timeout_max() * 2;
        self.operator
            .pending
            .insert((node_index, request), (change, deadline));
        self.request_poll(node_index)
    }

    /// Asks the member at `node_index` to transfer its leadership.
    pub(super) fn transfer_leadership(&mut self, node_index: usize, to: NodeId) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        self.checks
            .set_clock(node_index, self.nodes[node_index].clock.read(self.now));
        let Some(process) = self.nodes[node_index].process_mut() else {
            return Ok(());
        };
        let request = process.next_request_id();
        self.checks
            .before_transfer(node_index, request, to, &process.replica);
        self.operator
            .transfers
            .insert((node_index, incarnation, request));
        self.step_replica(node_index, Input::TransferLeadership { request, to })
    }

    /// Forgets `request` if it was a leadership transfer, and returns whether it was. Only the
    /// checkers need its reply.
    pub(super) fn transfer_completed(
        &mut self,
        node_index: usize,
        request: RequestId,
        is_refused: bool,
    ) -> bool {
        let key = (node_index, self.nodes[node_index].incarnation, request);
        let is_transfer = self.operator.transfers.remove(&key);
        self.checks
            .model
            .marks
            .add_if(is_transfer && is_refused, CoverageMark::TransferRefused);
        is_transfer
    }

    /// The transport at `to` may refuse a removed peer instead of passing its message on, and
    /// thereby report the removal. Returns whether it did.
    pub(super) fn refuse_removed(&mut self, from: usize, to: usize) -> Result<bool, Violation> {
        let id = self.nodes[from].id;
        let process = self.nodes[to].process();
        let is_refused = process
            .is_some_and(|it| it.replica.peer_directory().removed.contains(&id))
            && self.accepts_changes(from)
            && !self.ignores_removal(from)
            && self.network.blocking_fault(self.now, to, from, 0).is_none()
            && self.operator_draw(4).percent(50);
        if is_refused {
            self.checks.model.marks.add(CoverageMark::RemovalReported);
            self.step_replica(from, Input::Removed)?;
        }
        Ok(is_refused)
    }

    fn accepts_changes(&self, node_index: usize) -> bool {
        self.nodes[node_index].process().is_some()
            && self.is_unpaused(node_index)
            && !self.versions[node_index].is_old()
    }

    /// Checks the response to a request, and starts a machine whose claim succeeded.
    pub(super) fn change_completed(
        &mut self,
        node_index: usize,
        change: &MembershipChange,
        result: &Result<Response, RequestError>,
    ) -> Verdict {
        match result {
            Ok(_) => membership::check_acknowledged(node_index, change, &self.roster.committed)?,
            Err(RequestError::Dropped) => {}
            Err(_) => self.checks.on_change_refused(node_index, change)?,
        }
        let replica = &self.nodes[node_index].running().replica;
        if let MembershipChange::Claim { id, .. } = *change
            && let Ok(ticket) = replica.claim_result(id, result.as_ref().err())
            && let Some(joiner) = self
                .nodes
                .index_of(id)
                .filter(|&it| !self.roster.has_joined(it))
            && *change == self.roster.claim(joiner, disk_id(joiner))
        {
            self.roster.machines[joiner].ticket = Some(ticket);
            self.nodes[joiner].dead = false;
            self.queue.push(self.now, Event::start(joiner));
        }
        Ok(())
    }

    /// Periodic work: cancels overdue requests, lets added machines join and removes lost ones.
    pub(super) fn run_operator(&mut self) -> Verdict {
        let is_healing = !self.is_fault_phase();
        for (&(node_index, request), &(_, deadline)) in &self.operator.pending.clone() {
            let is_pending = self.operator.pending.contains_key(&(node_index, request));
            if !is_healing && deadline < self.now && is_pending && self.is_unpaused(node_index) {
                self.step_replica(node_index, Input::Cancel { request })?;
            }
        }
        let mut draw = self.operator_draw(0);
        for node_index in self.nodes.indexes_where(|node_index| {
            self.nodes[node_index].dead && self.roster.is_member(node_index)
        }) {
            let id = self.nodes[node_index].id;
            let claimed_by = self
                .roster
                .committed
                .members()
                .get(&id)
                .and_then(|it| it.identity.clone());
            let is_taken = claimed_by.is_some_and(|identity| {
                MembershipChange::Claim { id, identity }
                    != self.roster.claim(node_index, disk_id(node_index))
            });
            if self.roster.has_joined(node_index) || is_taken {
                self.submit(self.roster.removal(node_index), &mut draw)?;
            } else if is_healing || !self.roster.machines[node_index].is_held_back {
                self.join(node_index, &mut draw)?;
            }
        }
        Ok(())
    }

    /// Asks a random node what the machine at `node_index` may claim, and submits that claim there.
    fn join(&mut self, node_index: usize, draw: &mut Draw) -> Verdict {
        let receivers = self
            .nodes
            .indexes_where(|node_index| self.accepts_changes(node_index));
        if receivers.is_empty() {
            return Ok(());
        }
        let receiver = *draw.pick(&receivers);
        let replica = &self.nodes[receiver].running().replica;
        match replica.claim_for(&self.roster.joiner(node_index)) {
            Ok((_, claim)) if !self.operator.is_pending(&claim) => self.submit_to(receiver, claim),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Whether the node must not learn of its removal yet (M7).
    pub(super) fn ignores_removal(&self, node_index: usize) -> bool {
        self.roster.machines[node_index].ignores_removal && self.is_fault_phase()
    }

    /// Shuts a member down for good once it knows of its removal, as the runtime does.
    pub(super) fn exit_if_removed(&mut self, node_index: usize) -> Verdict {
        let node = &self.nodes[node_index];
        let knows_removal = node.process().is_some_and(|it| it.replica.is_removed());
        if !knows_removal || node.dead || self.ignores_removal(node_index) {
            return Ok(());
        }
        ensure(
            self.roster.is_removed(node_index),
            "R13",
            &[node_index],
            || format!("n{node_index} exits although its removal is not committed"),
        )?;
        self.nodes[node_index].dead = true;
        self.shut_down(node_index)
    }
}

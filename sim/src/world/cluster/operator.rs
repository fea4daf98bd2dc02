//! The simulated operator: submits membership requests, and starts and stops the machines.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::membership::MembershipChange;
use quorate_core::replica::Input;
use quorate_core::{NodeId, RequestId};

use crate::check::{Verdict, Violation};
use crate::env::clock::Time;
use crate::faults::kind::Fault;
use crate::marks::Mark;
use crate::rng::{Draw, Purpose};
use crate::world::Simulation;
use crate::world::cluster::churn::pick;
use crate::world::event_loop::context::Context;
use crate::world::member::node::disk_id;

const STREAM: u64 = 1 << 44;

/// What the operator draws random numbers for. Saved seeds and plans depend on the numbers.
#[derive(Clone, Copy)]
pub(in crate::world) enum Topic {
    PeriodicWork = 0,
    Interruption = 1,
    ReplacedVoter = 2,
    Replacement = 3,
    RefusalOfRemoved = 4,
    DemotionOfNewcomer = 5,
}

impl Topic {
    pub(in crate::world) fn draw(self, ctx: &Context) -> Draw {
        ctx.draw(Purpose::Fault, STREAM | self as u64, ctx.now.0)
    }
}

#[derive(Debug, Default)]
pub(in crate::world) struct Operator {
    /// Requests without a response and when each was sent, by the node that received them.
    pub pending: BTreeMap<(usize, RequestId), (MembershipChange, Time)>,
    /// How many more configuration entries a leader may append before a partition or crash
    /// interrupts one (M6). `None` if no interruption is planned.
    pub interrupt_after: Option<u64>,
    /// Leadership transfers without a response, by node index and incarnation.
    pub transfers: BTreeSet<(usize, u64, RequestId)>,
    pub urls_issued: u64,
}

impl Operator {
    fn is_pending(&self, change: &MembershipChange) -> bool {
        self.pending.values().any(|(it, _)| it == change)
    }

    /// Counts an appended configuration, and returns whether to interrupt its change (M6).
    pub(in crate::world) fn interrupts_change(&mut self) -> bool {
        let remaining = self.interrupt_after;
        self.interrupt_after = remaining.and_then(|remaining| remaining.checked_sub(1));
        remaining == Some(0)
    }
}

impl Simulation {
    /// Sends `change` to a random node, unless the same request is still pending.
    pub(in crate::world) fn submit(
        &mut self,
        change: MembershipChange,
        draw: &mut Draw,
    ) -> Verdict {
        if self.operator.is_pending(&change) {
            return Ok(());
        }
        let receiver = self.pick_receiver(draw);
        receiver.map_or(Ok(()), |it| self.submit_to(it, change))
    }

    pub(in crate::world) fn submit_to(
        &mut self,
        node_index: usize,
        change: MembershipChange,
    ) -> Verdict {
        if !self.accepts_changes(node_index) {
            return Ok(());
        }
        let process = self.nodes[node_index].running_mut();
        let request = process.next_request_id();
        self.checks
            .before_change(self.ctx.now, node_index, request, &change, &process.replica);
        self.feed_input(
            node_index,
            Input::ChangeMembership {
                request,
                change: change.clone(),
            },
        );
        self.operator
            .pending
            .insert((node_index, request), (change, self.ctx.now));
        self.injector().cancel_soon(node_index, request);
        self.request_poll(node_index)
    }

    pub(in crate::world) fn transfer_leadership(
        &mut self,
        node_index: usize,
        to: NodeId,
    ) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        self.checks
            .set_clock(node_index, self.nodes[node_index].clock.read(self.ctx.now));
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

    /// Returns whether the transport at `to` refuses a removed peer, and so reports the removal.
    pub(in crate::world) fn refuse_removed(
        &mut self,
        from: usize,
        to: usize,
    ) -> Result<bool, Violation> {
        let id = self.nodes[from].id;
        let process = self.nodes[to].process();
        let is_refused = process
            .is_some_and(|it| it.replica.peer_directory().removed.contains(&id))
            && self.accepts_changes(from)
            && !self.roster.ignores_removal(&self.ctx, from)
            && !self.network.blocks(self.ctx.now, to, from, 0)
            && Topic::RefusalOfRemoved.draw(&self.ctx).percent(50);
        if is_refused {
            self.checks.model.marks.add(Mark::RemovalReported);
            self.step_replica(from, Input::Removed)?;
        }
        Ok(is_refused)
    }

    /// Sometimes demotes a new member just before the leader hears from it, so that the request
    /// races with its automatic promotion.
    pub(in crate::world) fn demote_newcomer(&mut self, leader: usize, from: usize) -> Verdict {
        let (id, raft) = (self.nodes[from].id, self.nodes.replica(leader).raft());
        let member = raft.membership().members().get(&id);
        let is_chosen = member.is_some_and(|it| it.auto_promote)
            && raft.is_leader()
            && self.ctx.is_fault_phase()
            && self.ctx.faults.is_enabled(Fault::CONCURRENT_CHANGES)
            && Topic::DemotionOfNewcomer.draw(&self.ctx).one_in(12);
        match is_chosen {
            true => self.submit_to(leader, MembershipChange::Demote { id }),
            false => Ok(()),
        }
    }

    fn pick_receiver(&self, draw: &mut Draw) -> Option<usize> {
        let receivers = self.nodes.indexes_where(|it| self.accepts_changes(it));
        pick(&receivers, draw)
    }

    fn accepts_changes(&self, node_index: usize) -> bool {
        self.nodes.is_running(node_index) && self.is_unpaused(node_index)
    }

    pub(in crate::world) fn run_operator(&mut self) -> Verdict {
        let is_healing = !self.ctx.is_fault_phase();
        for (&(node_index, request), &(_, sent_at)) in &self.operator.pending.clone() {
            let deadline = sent_at + self.ctx.timeout_max() * 2;
            let is_pending = self.operator.pending.contains_key(&(node_index, request));
            if !is_healing && deadline < self.ctx.now && is_pending && self.is_unpaused(node_index)
            {
                self.step_replica(node_index, Input::Cancel { request })?;
            }
        }
        let mut draw = Topic::PeriodicWork.draw(&self.ctx);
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
        let Some(receiver) = self.pick_receiver(draw) else {
            return Ok(());
        };
        let replica = self.nodes.replica(receiver);
        match replica.claim_for(&self.roster.joiner(node_index)) {
            Ok((_, claim)) if !self.operator.is_pending(&claim) => self.submit_to(receiver, claim),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Injects `fault`, at `node_index` unless the fault implies its target.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only membership faults")]
    pub(in crate::world) fn inject_membership_change(
        &mut self,
        fault: Fault,
        node_index: usize,
        draw: &mut Draw,
    ) -> Verdict {
        let leader = self.nodes.leader().unwrap_or(node_index);
        let change = match fault {
            Fault::ADD_MEMBER => {
                if draw.percent(60) {
                    let change = self.operator.likely_invalid_change(&self.roster, draw);
                    self.submit(change, draw)?;
                }
                self.operator.non_removal(&mut self.roster, draw)
            }
            Fault::CONCURRENT_CHANGES => {
                let change = self.operator.any_change(&mut self.roster, draw);
                self.submit_to(leader, change)?;
                if draw.percent(50) {
                    self.operator.interrupt_after = Some(0);
                }
                self.operator.any_change(&mut self.roster, draw)
            }
            Fault::INTERRUPTED_CHANGE => {
                if draw.one_in(5) && self.is_unpaused(leader) {
                    self.transfer_leadership(leader, self.nodes[node_index].id)?;
                }
                self.operator.interrupt_after = Some(draw.below(2));
                self.operator.any_change(&mut self.roster, draw)
            }
            _ if !self.roster.may_shrink(draw) => self.operator.non_removal(&mut self.roster, draw),
            Fault::REMOVE_FOLLOWER => {
                let others = self
                    .nodes
                    .indexes_where(|it| it != leader && self.roster.is_member(it));
                self.roster
                    .removal_or_demotion(pick(&others, draw).unwrap_or(node_index), draw)
            }
            Fault::REMOVE_LEADER => self.roster.removal_or_demotion(leader, draw),
            Fault::REPLACE_MEMBER => {
                if self.roster.can_progress_without(&self.nodes, &[node_index]) {
                    self.decommission(node_index);
                }
                self.operator.non_removal(&mut self.roster, draw)
            }
            Fault::IGNORED_REMOVAL => {
                self.roster.machines[node_index].ignores_removal = true;
                self.roster.removal(node_index)
            }
            _ => unreachable!("{fault} is not a membership fault"),
        };
        self.submit(change, draw)
    }
}

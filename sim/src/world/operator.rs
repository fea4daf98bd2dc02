//! The simulated operator: submits membership requests, and starts and stops the machines.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::membership::{Identity, MembershipChange};
use quorate_core::replica::Input;
use quorate_core::store::Response;
use quorate_core::{DiskId, Founder, NodeId, RequestError, RequestId};

use super::World;
use super::event::Event;
use super::node::{disk_id, identity};
use crate::check::{Verdict, Violation, admission, ensure, membership};
use crate::env::clock::Time;
use crate::marks::CoverageMark;
use crate::rng::{Draw, Purpose};

/// Separates the operator's random stream from those of the faults.
const STREAM: u64 = 1 << 44;

#[derive(Debug, Default)]
pub(super) struct Operator {
    /// Requests without a response and their deadlines, by the seat that received them.
    pub pending: BTreeMap<(usize, RequestId), (MembershipChange, Time)>,
    /// M6: how many configuration entries pass before one is interrupted.
    pub interrupt_after: Option<u64>,
    /// Leadership transfers without a response, by seat and incarnation.
    transfers: BTreeSet<(usize, u64, RequestId)>,
    urls_issued: u64,
}

impl World {
    pub(super) fn operator_draw(&self, topic: u64) -> Draw {
        self.seed.draw(Purpose::Fault, STREAM | topic, self.now.0)
    }

    /// Peer URLs that no other request has, so that the request can be recognized in the log.
    pub(super) fn unique_urls(&mut self) -> Vec<String> {
        self.operator.urls_issued += 1;
        vec![format!("http://host{}:2380", self.operator.urls_issued)]
    }

    pub(super) fn addition(&mut self, seat: usize, learner: bool) -> MembershipChange {
        MembershipChange::Add {
            id: self.nodes[seat].id,
            peer_urls: self.unique_urls(),
            learner,
        }
    }

    pub(super) fn removal(&self, seat: usize) -> MembershipChange {
        MembershipChange::Remove {
            id: self.nodes[seat].id,
        }
    }

    pub(super) fn claim(&self, seat: usize, disk: DiskId) -> MembershipChange {
        MembershipChange::Claim {
            id: self.nodes[seat].id,
            identity: Identity::new(format!("n{}", disk.0), disk, identity(seat).key),
        }
    }

    /// Sends `change` to a random node, unless the same request is still pending.
    pub(super) fn submit(&mut self, change: MembershipChange, draw: &mut Draw) -> Verdict {
        let seats = self.seats_where(|seat| self.accepts_changes(seat));
        if seats.is_empty() || self.is_pending(&change) {
            return Ok(());
        }
        self.submit_to(*draw.pick(&seats), change)
    }

    pub(super) fn submit_to(&mut self, seat: usize, change: MembershipChange) -> Verdict {
        if !self.accepts_changes(seat) {
            return Ok(());
        }
        let process = self.nodes[seat].process_mut().expect("checked above");
        process.taken += 1;
        let request = RequestId(process.taken);
        self.checks
            .before_change(self.now, seat, request, &change, &process.replica);
        self.absorb(
            seat,
            Input::ChangeMembership {
                request,
                change: change.clone(),
            },
        );
        let deadline = self.now + self.options.unit() * 2;
        self.operator
            .pending
            .insert((seat, request), (change, deadline));
        self.take_turn(seat)
    }

    /// Asks the member at `seat` to transfer its leadership.
    pub(super) fn transfer_leadership(&mut self, seat: usize, to: NodeId) -> Verdict {
        let incarnation = self.nodes[seat].incarnation;
        self.checks
            .set_clock(seat, self.nodes[seat].clock.read(self.now));
        let Some(process) = self.nodes[seat].process_mut() else {
            return Ok(());
        };
        process.taken += 1;
        let request = RequestId(process.taken);
        self.checks
            .before_transfer(seat, request, to, &process.replica);
        self.operator.transfers.insert((seat, incarnation, request));
        self.input(seat, Input::TransferLeadership { request, to })
    }

    /// Whether `request` was a leadership transfer, whose reply only the checkers need.
    pub(super) fn transfer_completed(
        &mut self,
        seat: usize,
        request: RequestId,
        is_refused: bool,
    ) -> bool {
        let key = (seat, self.nodes[seat].incarnation, request);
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
            && self.network.cut(self.now, to, from, 0).is_none()
            && self.operator_draw(4).percent(50);
        if is_refused {
            self.checks.model.marks.add(CoverageMark::RemovalReported);
            self.input(from, Input::Removed)?;
        }
        Ok(is_refused)
    }

    fn accepts_changes(&self, seat: usize) -> bool {
        self.nodes[seat].process().is_some() && self.is_awake(seat) && !self.versions[seat].is_old()
    }

    /// Checks the response to a request, and starts a machine whose claim succeeded.
    pub(super) fn change_completed(
        &mut self,
        seat: usize,
        change: &MembershipChange,
        result: &Result<Response, RequestError>,
    ) -> Verdict {
        match result {
            Ok(_) => membership::acknowledged(seat, change, &self.roster.committed)?,
            Err(RequestError::Dropped) => {}
            Err(_) => self.checks.change_refused(seat, change)?,
        }
        let replica = &self.nodes[seat].process().expect("it responded").replica;
        // Claims are rarely refused, so every change's result is also judged as that of a claim.
        let mut id = self.nodes[seat].id;
        if let MembershipChange::Claim { id: it, .. } | MembershipChange::Remove { id: it } =
            *change
        {
            id = it;
        }
        if let Some(ticket) = admission::claim_result(seat, replica, id, result.as_ref().err())?
            && matches!(change, MembershipChange::Claim { .. })
            && let Some(joiner) = self.seat_of(id).filter(|&it| !self.has_joined(it))
            && *change == self.claim(joiner, disk_id(joiner))
        {
            self.roster.machines[joiner].ticket = Some(ticket);
            self.nodes[joiner].dead = false;
            self.queue.push(self.now, Event::Start { seat: joiner });
        }
        Ok(())
    }

    /// Periodic work: cancels overdue requests, lets added machines join and removes lost ones.
    pub(super) fn operate(&mut self) -> Verdict {
        let is_healing = self.chaos_ended.is_some();
        for (&(seat, request), &(_, deadline)) in &self.operator.pending.clone() {
            let is_pending = self.operator.pending.contains_key(&(seat, request));
            if !is_healing && deadline < self.now && is_pending && self.is_awake(seat) {
                self.input(seat, Input::Cancel { request })?;
            }
        }
        let mut draw = self.operator_draw(0);
        for seat in self.seats_where(|seat| self.nodes[seat].dead && self.is_member(seat)) {
            let id = self.nodes[seat].id;
            let bound = self
                .roster
                .committed
                .members()
                .get(&id)
                .and_then(|it| it.identity.clone());
            let is_taken = bound.is_some_and(|identity| {
                MembershipChange::Claim { id, identity } != self.claim(seat, disk_id(seat))
            });
            if self.has_joined(seat) || is_taken {
                self.submit(self.removal(seat), &mut draw)?;
            } else if is_healing || !self.roster.machines[seat].is_held_back {
                self.join(seat, &mut draw)?;
            }
        }
        self.join_wrongly(&mut draw)
    }

    /// The machine at `seat`, with the peer URLs under which it is a member, if it is one.
    fn joiner(&self, seat: usize) -> Founder {
        let mut joiner = identity(seat);
        if let Some(member) = self.roster.committed.members().get(&self.nodes[seat].id) {
            joiner.peer_urls.clone_from(&member.peer_urls);
        }
        joiner
    }

    /// Asks a random node what `joiner` may claim. Returns that node and the claim.
    fn request_claim(
        &self,
        joiner: &Founder,
        draw: &mut Draw,
    ) -> Result<Option<(usize, MembershipChange)>, Violation> {
        let seats = self.seats_where(|seat| self.accepts_changes(seat));
        if seats.is_empty() {
            return Ok(None);
        }
        let seat = *draw.pick(&seats);
        let replica = &self.nodes[seat].process().expect("it runs").replica;
        Ok(admission::claim(seat, replica, joiner)?.map(|change| (seat, change)))
    }

    fn join(&mut self, seat: usize, draw: &mut Draw) -> Verdict {
        match self.request_claim(&self.joiner(seat), draw)? {
            Some((via, change)) if !self.is_pending(&change) => self.submit_to(via, change),
            Some(_) | None => Ok(()),
        }
    }

    /// I2: any machine asks to join, often with another disk, key, name or list of URLs.
    fn join_wrongly(&self, draw: &mut Draw) -> Verdict {
        let mut joiner = self.joiner(draw.place(self.nodes.len()));
        match draw.below(5) {
            0 => joiner.disk.0 ^= 1 << 64,
            1 => joiner.key[0] ^= 1,
            2 => joiner.name.push('x'),
            3 => joiner.peer_urls.insert(0, "http://other:2380".to_owned()),
            _ => {}
        }
        self.request_claim(&joiner, draw).map(drop)
    }

    fn is_pending(&self, change: &MembershipChange) -> bool {
        self.operator.pending.values().any(|(it, _)| it == change)
    }

    pub(super) fn ignores_removal(&self, seat: usize) -> bool {
        self.roster.machines[seat].ignores_removal && self.chaos_ended.is_none()
    }

    /// Shuts a member down for good once it knows of its removal, as the runtime does.
    pub(super) fn exit_if_removed(&mut self, seat: usize) -> Verdict {
        let node = &self.nodes[seat];
        let knows = node.process().is_some_and(|it| it.replica.is_removed());
        if !knows || node.dead || self.ignores_removal(seat) {
            return Ok(());
        }
        ensure(self.is_removed(seat), "R13", &[seat], || {
            format!("n{seat} exits although its removal is not committed")
        })?;
        self.nodes[seat].dead = true;
        self.shut_down(seat)
    }
}

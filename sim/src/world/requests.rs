//! Delivers client requests and responses, with timeouts and retries.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use quorate_core::replica::{Input, Reply, ReplyBody};
use quorate_core::store::{Body, Refusal, Response, v3};
use quorate_core::{NodeId, RequestError, RequestId};

use super::World;
use super::deferred::is_deferred;
use super::session::{may_share_id, task_of};
use crate::check::linearizability::{Invocation, is_refusal};
use crate::check::session::Answer;
use crate::check::v3::request::Access;
use crate::check::{Checks, Verdict, Violation, quota};
use crate::env::clock::{Time, nanos};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::plan::PlannedOperation;
use crate::rng::Purpose;
use crate::trace;
use crate::workload::client::{Attempt, Begun, Pending, Step, Wanted, digest};
use crate::world::event::Event;
use crate::world::node::Caller;

impl World {
    pub(super) fn client_begins(&mut self, client: usize) -> Verdict {
        let Some(wanted) = self.wanted(client) else {
            return Ok(());
        };
        self.issued += 1;
        if wanted.is_slow() {
            self.fates.count(Fault::K5);
        }
        if wanted.wish.is_large() {
            self.fates.count(Fault::K8);
        }
        if let Some(begun) = &mut self.begun {
            begun.push(PlannedOperation {
                at: self.now,
                client,
                wanted: wanted.clone(),
            });
        }
        match self.clients[client].begin(wanted) {
            Begun::Operation { seat: node_index } => {
                if self.fates.dials.on(Fault::K9) && self.leader() != Some(node_index) {
                    self.fates.count(Fault::K9);
                }
                let pending = self.clients[client].pending.clone().expect("just begun");
                self.checks.witness.asks(pending.operation, pending.asked);
                self.ask(client, Duration::ZERO);
            }
            Begun::Stream { opened, closed } => {
                if let Some((stream, state)) = closed {
                    self.checks.streams.forgets(stream);
                    if let Some((watch, node_index)) = state.open
                        && let Some(process) = self.nodes[node_index].process_mut()
                        && process.watches.remove(&watch).is_some()
                    {
                        self.input(node_index, Input::Unwatch { watch })?;
                    }
                }
                self.queue.push(
                    self.now,
                    Event::Open {
                        client,
                        stream: opened,
                    },
                );
                self.schedule_begin(client);
            }
        }
        Ok(())
    }

    /// The client's next operation, from the plan or the generator.
    fn wanted(&mut self, client: usize) -> Option<Wanted> {
        if let Some(script) = &mut self.script {
            let next = script.operations.get_mut(&client)?.pop_front()?;
            return Some(next.wanted);
        }
        if self.issued >= self.options.operations {
            return None;
        }
        if self.issued + 1 == self.options.operations {
            self.queue.push(self.now, Event::Heal);
        }
        let favourite = &self.nodes[self.clients[client].favourite];
        if let Some(process) = favourite.process() {
            let authorized = process.replica.store().auth().changed();
            self.clients[client].memory.authorized = authorized;
        }
        let (options, intensities) = (&self.options, &self.fates.dials);
        Some(self.clients[client].wants(self.seed, options, intensities, &self.paths))
    }

    /// Sends a request from the probe client.
    pub(crate) fn send_probe(&mut self, asked: Invocation, node_index: usize) {
        self.ask_as(self.options.clients, asked, node_index);
    }

    /// Sends a request from an idle client.
    pub(crate) fn ask_as(&mut self, client: usize, asked: Invocation, node_index: usize) {
        self.clients[client].begun += 1;
        let number = ((client as u64) << 32) | self.clients[client].begun;
        self.checks.witness.asks(number, asked.clone());
        self.clients[client].pending = Some(Pending {
            operation: number,
            asked,
            attempt: 1,
            seat: node_index,
        });
        self.ask(client, Duration::ZERO);
    }

    /// Sends a duplicate of the client's pending request to the same member, and abandons it at
    /// once.
    pub(crate) fn send_duplicate(&mut self, client: usize) {
        if let Some(pending) = &self.clients[client].pending {
            let letter = Rc::new(pending.letter(client, true));
            let later = Duration::from_millis(1);
            self.queue.push(self.now + later, Event::Arrive { letter });
        }
    }

    /// Clients only know the initial members. As a proxy would, this spreads their requests over
    /// the machines that are in service now.
    fn reroute(&mut self, client: usize) {
        let node_indexes = self.in_service();
        if let Some(pending) = &mut self.clients[client].pending {
            let mut draw = self.seed.draw(
                Purpose::Request,
                pending.operation,
                (1 << 33) | pending.attempt,
            );
            if !node_indexes.contains(&pending.seat)
                || self.chaos_ended.is_none() && draw.percent(30)
            {
                pending.seat = *draw.pick(&node_indexes);
            }
        }
    }

    fn ask(&mut self, client: usize, after: Duration) {
        if self.options.has_churn() {
            self.reroute(client);
        }
        self.record_request(client, after);
        let Some(pending) = &self.clients[client].pending else {
            return;
        };
        let (operation, attempt) = (pending.operation, pending.attempt);
        self.history.asks(self.now, operation, &pending.asked);
        let letter = Rc::new(pending.letter(client, false));
        let mut draw = self.seed.draw(Purpose::ClientLink, operation, 2 * attempt);
        let way = Duration::from_micros(draw.between(50, 1_000));
        let at = self.now + after + way;
        let arrive = Event::Arrive { letter };
        // Some keepalives come in bursts, which the member batches.
        let is_burst = Access::of(&pending.asked) == Access::KeepAlive && draw.one_in(4);
        for _ in 0..if is_burst { 3 } else { 1 } {
            self.queue.push(at, arrive.clone());
        }
        let mut draw = self.seed.draw(Purpose::Request, operation, attempt);
        let comes_twice = draw.percent(self.fates.dials.scale(Fault::K3, 40));
        let place = Place::Request(operation);
        if self.fates.strikes(Fault::K3, place, attempt, comes_twice) {
            let after = Duration::from_nanos(draw.skewed(nanos(self.options.unit()) / 8));
            self.queue.push(at + after, arrive);
        }
        // The probe client waits until the heal phase's deadline.
        let probes = client == self.options.clients;
        let waits = match self.chaos_ended {
            _ if probes => 100,
            Some(_) => 1,
            None => self.options.waits,
        };
        let mut timeout = self.options.patience * waits;
        let mut draw = self
            .seed
            .draw(Purpose::Request, operation, (1 << 32) | attempt);
        let gives_up = !probes && draw.percent(self.fates.dials.scale(Fault::K1, 30));
        if self.fates.strikes(Fault::K1, place, attempt, gives_up) {
            timeout = Duration::from_nanos(draw.below(nanos(self.options.unit()) / 8));
        }
        self.time_out(at + timeout, client, operation, attempt);
    }

    fn time_out(&mut self, at: Time, client: usize, operation: u64, attempt: u64) {
        let timeout = Event::Timeout {
            client,
            operation,
            attempt,
        };
        self.queue.push(at, timeout);
    }

    /// Restores the normal timeout for pending requests at the end of the fault phase.
    pub(crate) fn restore_timeouts(&mut self) {
        if self.options.waits == 1 {
            return;
        }
        let at = self.now + self.options.patience;
        for client in 0..self.options.clients {
            if let Some(Pending {
                operation, attempt, ..
            }) = self.clients[client].pending
            {
                self.time_out(at, client, operation, attempt);
            }
        }
    }

    pub(super) fn arrive(&mut self, letter: &Rc<Attempt>) -> Verdict {
        let Attempt {
            client,
            operation,
            attempt,
            seat: node_index,
            ref asked,
            is_needless,
        } = **letter;
        if !self.is_awake(node_index) {
            let letter = letter.clone();
            self.hold_back(node_index, Event::Arrive { letter });
            return Ok(());
        }
        self.see_arrived(node_index, operation, attempt);
        let is_awaited = self.awaits(letter);
        if !is_awaited && !is_needless && self.chaos_ended.is_some() {
            // Drop requests that timed out in the fault phase.
            return Ok(());
        }
        let incarnation = self.nodes[node_index].incarnation;
        let Some(process) = self.nodes[node_index].process_mut() else {
            if !is_awaited {
                return Ok(());
            }
            let mut draw = self
                .seed
                .draw(Purpose::ClientLink, operation, 2 * attempt + 1);
            let step = self.clients[client].refused(&self.options, &mut draw);
            return self.follow(client, operation, step);
        };
        self.history.hands_in(operation);
        process.taken += 1;
        let request = RequestId(process.taken);
        let handed = match asked {
            Invocation::Write(command) if Access::of(asked) == Access::Write => {
                Some(self.checks.witness.hands_in(command))
            }
            Invocation::Write(_) | Invocation::Read(_) => None,
        };
        let caller = Caller {
            letter: letter.clone(),
            handed,
        };
        process.requests.insert(request, caller);
        self.checks
            .before_request(self.now, node_index, request, asked, &process.replica);
        if is_needless || !is_awaited && attempt.is_multiple_of(2) {
            // Its connection is already closed, which some nodes notice soon.
            let cancel = Event::Cancel {
                seat: node_index,
                incarnation,
                request,
            };
            self.queue.push(self.now, cancel);
        }
        if client < self.options.clients {
            self.cancel_soon(node_index, request);
        }
        match asked {
            Invocation::Write(command) => {
                let command = (**command).clone();
                self.set_quota(letter);
                match asked.v3() {
                    // Only a proposal can carry a request ID.
                    Some(call) if command.client.is_none() => {
                        self.submit_v3(node_index, request, &command, call)?
                    }
                    Some(_) | None => {
                        self.input(node_index, Input::Propose { request, command })?
                    }
                }
                self.got_to_do(node_index)
            }
            Invocation::Read(query) => {
                let query = query.clone();
                self.input(node_index, Input::Read { request, query })
            }
        }
    }

    pub(super) fn reply(
        &mut self,
        node_index: usize,
        request: RequestId,
        result: Result<Reply, RequestError>,
    ) -> Verdict {
        let process = self.nodes[node_index]
            .process_mut()
            .expect("it just replied");
        let Some(caller) = process.requests.remove(&request) else {
            let description =
                format!("n{node_index} responds to {request}, which is not pending: {result:?}");
            return Err(Violation::new("L3", &[node_index], description));
        };
        match result {
            Ok(reply) if is_deferred(&reply) => {
                // The checkers of a member's own state need its replies in their order.
                let asked = &caller.letter.asked;
                if asked.v3().is_none() || !Access::of(asked).is_read() {
                    let result = Ok(reply.clone().into_response());
                    self.checks
                        .replies(self.now, node_index, request, &result, None)?;
                }
                self.defer_reply(node_index, request, caller, reply);
                Ok(())
            }
            result => self.respond(node_index, request, caller, result),
        }
    }

    /// Evaluates and checks a result, and sends it to the client.
    pub(super) fn respond(
        &mut self,
        node_index: usize,
        request: RequestId,
        Caller { letter, handed }: Caller,
        result: Result<Reply, RequestError>,
    ) -> Verdict {
        if let Some(verdict) = self.refused_before_proposal(request, &letter, &result) {
            return verdict;
        }
        let was_deferred = result.as_ref().is_ok_and(is_deferred);
        let outcome = match &result {
            Ok(Reply {
                body: ReplyBody::V3(outcome),
                ..
            }) => Some(outcome.clone()),
            Ok(_) | Err(_) => None,
        };
        let mut result = result.map(Reply::into_response);
        let process = self.nodes[node_index].process().expect("it just replied");
        let (operation, attempt) = (letter.operation, letter.attempt);
        let is_read = Access::of(&letter.asked).is_read();
        let open = (is_read && result == Err(RequestError::Busy)).then(|| process.queued_reads());
        let (mut is_capable, mut is_v3_read, mut v3) = (true, false, None);
        if let (Some(call), Ok(response)) = (letter.asked.v3(), &result) {
            let response = self.complete_v3(
                node_index,
                letter.client,
                request,
                call,
                response.header,
                outcome,
            )?;
            is_capable = v3.insert(response).1 != Err(v3::Error::NotCapable);
            is_v3_read = is_read;
        }
        // Those two replies look like the acknowledgement of a write, but are none.
        if is_capable && !is_v3_read && !was_deferred {
            self.checks
                .replies(self.now, node_index, request, &result, open)?;
        }
        if !is_capable || quota::is_exceeded(&result) {
            // From here on it counts like any write that was refused before reaching the log.
            result = Err(RequestError::Busy);
        }
        self.trace
            .event(self.now, trace::ANSWERS, node_index as u64, digest(&result));
        self.see_reply(operation, attempt);
        let not_done = is_refusal(&result);
        if not_done {
            self.history.refuses(operation);
        }
        if let Some(handed) = handed.filter(|_| not_done && self.checks.are_on()) {
            self.checks.witness.refuses(handed)?;
        }
        if let Some(handed) = handed.filter(|_| result == Err(RequestError::Dropped))
            && !may_share_id(&letter)
        {
            self.dropped(node_index, request, handed)?;
        }
        if task_of(operation).is_some() {
            return self.answer_task(&letter, Answer { result, v3 });
        }
        let mut draw = self
            .seed
            .draw(Purpose::ClientLink, operation, 2 * attempt + 1);
        let at = self.now + Duration::from_micros(draw.between(50, 1_000));
        let result = Box::new(result);
        self.queue.push(at, Event::Answer { letter, result });
        Ok(())
    }

    /// Checks a report of an unknown outcome. It is justified if the request was cancelled, the
    /// member is shutting down, or a snapshot may hide a write without a request ID.
    fn dropped(&self, node_index: usize, request: RequestId, handed: u64) -> Verdict {
        let process = self.nodes[node_index].process().expect("it just replied");
        let witness = &self.checks.witness;
        let gives_up = process.stopping && self.checks.has_waited(node_index, self.now);
        let is_over = gives_up || process.cancelled.contains(&request);
        let installs = process.replica.raft().is_installing();
        let may_hide = installs || request <= RequestId(process.hidden);
        let is_hidden = may_hide && !witness.is_named(handed);
        if is_over || is_hidden || !self.checks.are_on() {
            return Ok(());
        }
        witness.drops(node_index, handed)
    }

    pub(super) fn answer(
        &mut self,
        letter: &Attempt,
        result: &Result<Response, RequestError>,
    ) -> Verdict {
        let Attempt {
            client,
            operation,
            attempt,
            seat: node_index,
            ref asked,
            ..
        } = *letter;
        if !self.awaits(letter) {
            // The client has given up, but the response must still be correct.
            return self.checks.overheard(operation, node_index, asked, result);
        }
        self.see_answer(operation, attempt, result);
        self.history.returns(self.now, operation, result);
        if self.checks.are_on() {
            let Checks {
                witness,
                ledger,
                model,
                ..
            } = &mut self.checks;
            witness.answers(operation, node_index, result, ledger, model)?;
        }
        let mut draw = self
            .seed
            .draw(Purpose::ClientLink, operation, (1 << 32) | attempt);
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let node_index_of = |id| ids.iter().position(|&node| node == id);
        let here = self.fates.at(Place::Request(operation), attempt);
        let step =
            self.clients[client].answered(result, node_index_of, &self.options, here, &mut draw);
        if result.is_ok() {
            self.scenario_answered(client);
        }
        if client == self.options.clients {
            match result {
                Ok(Response { body, .. }) => self.probe_answered(matches!(body, Body::Found(_))),
                // A client's v3 delete of a wide range can take the probe's key with it.
                Err(RequestError::Store { error, .. })
                    if matches!(error.reason, Refusal::NotFound(_)) =>
                {
                    self.probe_answered(true);
                }
                Err(_) => {}
            }
        }
        self.follow(client, operation, step)
    }

    pub(super) fn lose(
        &mut self,
        client: usize,
        operation: u64,
        attempt: u64,
        timeout: bool,
    ) -> Verdict {
        let Some(pending) = self.current(client, operation, attempt) else {
            return Ok(());
        };
        let node_index = pending.seat;
        let open = self.open_requests(node_index, client, operation, attempt);
        // After the faults end, clients keep waiting: every accepted request must finish (V5).
        if timeout && self.chaos_ended.is_some() && !open.is_empty() {
            let at = self.now + self.options.patience;
            self.time_out(at, client, operation, attempt);
            return Ok(());
        }
        let mut draw = self
            .seed
            .draw(Purpose::ClientLink, operation, (1 << 33) | attempt);
        self.see_loss(operation, attempt, timeout);
        let here = self.fates.at(Place::Request(operation), attempt);
        let step = self.clients[client].lost(&self.options, here, &mut draw);
        self.follow(client, operation, step)?;
        let incarnation = self.nodes[node_index].incarnation;
        for request in open.into_iter().filter(|_| timeout) {
            self.queue.push(
                self.now,
                Event::Cancel {
                    seat: node_index,
                    incarnation,
                    request,
                },
            );
        }
        Ok(())
    }

    /// Tells a member that a client has cancelled its request.
    pub(super) fn cancel(
        &mut self,
        node_index: usize,
        incarnation: u64,
        request: RequestId,
    ) -> Verdict {
        if !self.is(node_index, incarnation) {
            return Ok(());
        }
        let process = self.nodes[node_index]
            .process_mut()
            .expect("this incarnation");
        if !process.requests.contains_key(&request) {
            return Ok(());
        }
        process.cancelled.insert(request);
        self.input(node_index, Input::Cancel { request })
    }

    /// A client gives up on its pending operation, if any, and closes the connection.
    pub(super) fn abandon(&mut self, client: usize) -> Verdict {
        let Some(pending) = self.clients[client].pending.clone() else {
            return Ok(());
        };
        let (node_index, operation) = (pending.seat, pending.operation);
        let incarnation = self.nodes[node_index].incarnation;
        for request in self.open_requests(node_index, client, operation, pending.attempt) {
            let cancel = Event::Cancel {
                seat: node_index,
                incarnation,
                request,
            };
            self.queue.push(self.now, cancel);
        }
        self.follow(client, operation, Step::Over)
    }

    /// The member's pending requests for this attempt.
    fn open_requests(
        &self,
        node_index: usize,
        client: usize,
        operation: u64,
        attempt: u64,
    ) -> Vec<RequestId> {
        let Some(process) = self.nodes[node_index].process() else {
            return Vec::new();
        };
        let asked = (client, operation, attempt);
        let open = process.requests.iter();
        let is_of = |letter: &Attempt| (letter.client, letter.operation, letter.attempt) == asked;
        open.filter(|(_, caller)| is_of(&caller.letter))
            .map(|(&request, _)| request)
            .collect()
    }

    fn follow(&mut self, client: usize, operation: u64, step: Step) -> Verdict {
        match step {
            Step::Ask { after } => self.ask(client, after),
            Step::Over => {
                self.checks.witness.closes(operation);
                self.see_over(operation);
                self.clients[client].pending = None;
                if client < self.options.clients {
                    self.schedule_begin(client);
                }
            }
        }
        Ok(())
    }

    pub(super) fn schedule_begin(&mut self, client: usize) {
        if let Some(script) = &self.script {
            let left = script.operations.get(&client);
            if let Some(next) = left.and_then(VecDeque::front) {
                self.queue
                    .push(next.at.max(self.now), Event::Begin { client });
            }
            return;
        }
        let begun = self.clients[client].begun;
        let mut draw = self
            .seed
            .draw(Purpose::ClientLink, client as u64, (1 << 40) | begun);
        let mean = nanos(self.options.think);
        let think = if draw.percent(self.options.mix.bursts) {
            draw.below(2_000_000)
        } else {
            draw.skewed(mean)
        };
        self.queue.push(
            self.now + Duration::from_nanos(think),
            Event::Begin { client },
        );
    }

    /// Whether its client still waits for the answer.
    pub(super) fn awaits(&self, letter: &Attempt) -> bool {
        let current = self.current(letter.client, letter.operation, letter.attempt);
        current.is_some() && !letter.is_needless
    }

    pub(super) fn current(&self, client: usize, operation: u64, attempt: u64) -> Option<&Pending> {
        let pending = self.clients[client].pending.as_ref()?;
        (pending.operation == operation && pending.attempt == attempt).then_some(pending)
    }
}

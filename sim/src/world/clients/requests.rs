//! Delivers client requests and responses, with timeouts and retries.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use quorate_core::replica::{Impairment, Input, Reply, ReplyBody};
use quorate_core::store::{Body, Refusal, Response, v3};
use quorate_core::{RequestError, RequestId};

use crate::check::consistency::linearizability::{Invocation, is_refusal};
use crate::check::limits::quota;
use crate::check::progress::service::Position;
use crate::check::session::Submission;
use crate::check::v3::request::Access;
use crate::check::{Verdict, Violation};
use crate::env::clock::nanos;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::marks::Mark;
use crate::options::Role;
use crate::plan::PlannedOperation;
use crate::rng::{Draw, Purpose};
use crate::trace;
use crate::trace::event::Event;
use crate::workload::client::{
    Attempt, AttemptId, GeneratedOperation, Pending, Started, Step, digest,
};
use crate::workload::roles;
use crate::world::Simulation;
use crate::world::event_loop::streams;
use crate::world::member::deferred::{DeferredReply, is_deferred};
use crate::world::member::node::PendingRequest;
use crate::world::member::policy::MemberPolicy;
use crate::world::session::{may_share_id, task_of};

const PROBE_TIMEOUT_FACTOR: u32 = 100;
const BURST_COPIES: usize = 3;
const BURST_THINK_NANOS_MAX: u64 = 2_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::world) enum Failure {
    Timeout,
    ConnectionLost,
}

impl Simulation {
    pub(in crate::world) fn start_operation(&mut self, client: usize) -> Verdict {
        let Some(generated) = self.next_operation(client) else {
            return Ok(());
        };
        self.clients.operations_started += 1;
        if generated.is_slow() {
            self.ctx.faults.count(Fault::SLOW_WATCHER);
        }
        if generated.request().is_large() {
            self.ctx.faults.count(Fault::LARGE_REQUEST);
        }
        if let Some(recorded) = &mut self.clients.recorded {
            recorded.push(PlannedOperation::new(
                self.ctx.now,
                client,
                generated.clone(),
            ));
        }
        match self.clients[client].begin(generated) {
            Started::Operation { node_index } => {
                if self.ctx.faults.is_enabled(Fault::ANY_NODE)
                    && self.nodes.leader() != Some(node_index)
                {
                    self.ctx.faults.count(Fault::ANY_NODE);
                }
                let pending = self.clients[client].pending.clone().expect("just begun");
                let call = pending.request().v3();
                if call.is_some_and(|it| matches!(it.request, v3::Request::Move(_))) {
                    self.tasks().race_with_move();
                }
                self.checks
                    .witness
                    .on_invoke(pending.operation, pending.request().clone());
                self.send_attempt(client, Duration::ZERO);
            }
            Started::Stream { opened, closed } => {
                if let Some((stream, state)) = closed {
                    self.checks.streams.remove_stream(stream);
                    if let Some((watch, node_index)) = state.open
                        && let Some(process) = self.nodes[node_index].process_mut()
                        && process.watches.remove(&watch).is_some()
                    {
                        self.step_replica(node_index, Input::Unwatch { watch })?;
                    }
                }
                self.ctx.schedule_now(Event::open_watch(client, opened));
                self.schedule_next_operation(client);
            }
        }
        Ok(())
    }

    fn next_operation(&mut self, client: usize) -> Option<GeneratedOperation> {
        if let Some(script) = &mut self.script {
            let next = script.operations.get_mut(&client)?.pop_front()?;
            return Some(next.details.clone());
        }
        if self.clients.are_done {
            return None;
        }
        // The holders and the mover must not act on an old state, which no real relay would.
        let source = match self.ctx.options.role(client) {
            Role::V2 | Role::V3 => Some(self.clients[client].favourite),
            Role::Holder | Role::Mover => self.nodes.leader(),
        };
        if let Some(process) = source.and_then(|it| self.nodes[it].process()) {
            let (auth, memory) = (
                process.replica.store().auth(),
                &mut self.clients[client].memory,
            );
            (memory.authorized, memory.move_state) = (auth.changed(), auth.move_state());
        }
        let is_spent = self.clients.operations_started + 1 >= self.ctx.options.operations
            || self.ctx.trace.steps() >= self.ctx.options.fault_steps_max();
        // The heal phase needs expiry, which a move may have suspended.
        self.clients.are_done = is_spent && !self.nodes.is_moving();
        if self.clients.are_done {
            self.ctx.schedule_now(Event::Heal);
        }
        let (options, intensities) = (&self.ctx.options, &self.ctx.faults.intensities);
        Some(
            self.clients
                .generate(client, self.ctx.seed, options, intensities),
        )
    }

    pub(crate) fn send_probe(&mut self, invocation: Invocation, node_index: usize) {
        self.send_request(self.ctx.probe_client(), invocation, node_index);
    }

    pub(crate) fn send_request(
        &mut self,
        client: usize,
        invocation: Invocation,
        node_index: usize,
    ) {
        self.clients[client].begun += 1;
        // The operation's number combines the client and its count of operations, so it is unique.
        let number = ((client as u64) << 32) | self.clients[client].begun;
        self.checks.witness.on_invoke(number, invocation.clone());
        self.clients[client].pending = Some(Pending::new(number, invocation, node_index));
        self.send_attempt(client, Duration::ZERO);
    }

    /// Sends a duplicate of the pending request to the same member, and abandons it at once.
    pub(crate) fn send_duplicate(&mut self, client: usize) {
        if let Some(pending) = &self.clients[client].pending {
            let duplicate = Event::request(Rc::new(pending.current_attempt(client, true)));
            self.ctx.schedule(Duration::from_millis(1), duplicate);
        }
    }

    /// Clients know only the initial members, so move the request as a proxy would.
    fn reroute(&mut self, client: usize) {
        let node_indexes = self.nodes.in_service();
        if let Some(pending) = &mut self.clients[client].pending {
            let mut draw = self.ctx.draw(
                Purpose::Request,
                pending.operation,
                streams::REROUTE | pending.attempt,
            );
            if !node_indexes.contains(&pending.node_index())
                || self.ctx.is_fault_phase() && draw.percent(30)
            {
                pending.node_index = *draw.pick(&node_indexes);
            }
        }
    }

    fn link_draw(&self, stream: u64, count: u64) -> Draw {
        self.ctx.draw(Purpose::ClientLink, stream, count)
    }

    fn send_attempt(&mut self, client: usize, after: Duration) {
        if self.ctx.options.has_churn() {
            self.reroute(client);
        }
        self.recorder().record_request(client, after);
        let Some(pending) = &self.clients[client].pending else {
            return;
        };
        let (operation, attempt) = (pending.operation, pending.attempt);
        self.observations
            .history
            .on_invoke(self.ctx.now, operation, pending.request());
        (self.observations.service).on_send(self.ctx.now + after, client);
        // Attempt n uses draw 2n for its way to the node, and 2n + 1 for the way back.
        let mut draw = self.link_draw(operation, 2 * attempt);
        let latency = Duration::from_micros(draw.between(50, 1_000));
        let at = self.ctx.now + after + latency;
        let arrive = Event::request(Rc::new(pending.current_attempt(client, false)));
        // Some keepalives come in bursts, which the member batches.
        let is_burst = Access::of(pending.request()) == Access::KeepAlive && draw.one_in(4);
        let copies = if is_burst { BURST_COPIES } else { 1 };
        for _ in 0..copies {
            self.ctx.queue.push(at, arrive.clone());
        }
        let mut draw = self.ctx.draw(Purpose::Request, operation, attempt);
        let (place, fault) = (Place::Request(operation), Fault::DUPLICATE_REQUEST);
        if self.ctx.injects(fault, 40, (place, attempt), &mut draw) {
            let duplicate_delay = draw.duration_around(self.ctx.timeout_max() / 8);
            self.ctx.queue.push(at + duplicate_delay, arrive);
        }
        let is_probe = client == self.ctx.probe_client();
        let factor = if is_probe {
            PROBE_TIMEOUT_FACTOR
        } else if self.ctx.is_fault_phase() {
            self.ctx.options.timeout_factor
        } else {
            1
        };
        let mut timeout = self.ctx.options.client_timeout() * factor;
        let mut draw = self.ctx.draw(
            Purpose::Request,
            operation,
            streams::EARLY_TIMEOUT | attempt,
        );
        let gives_up = !is_probe && draw.percent(self.ctx.faults.scale(Fault::EARLY_TIMEOUT, 30));
        if self
            .ctx
            .faults
            .try_inject(Fault::EARLY_TIMEOUT, place, attempt, gives_up)
        {
            timeout = draw.duration_below(self.ctx.timeout_max() / 8);
        }
        self.ctx.queue.push(
            at + timeout,
            Event::request_timeout(client, operation, attempt),
        );
    }

    pub(crate) fn restore_timeouts(&mut self) {
        if self.ctx.options.timeout_factor == 1 {
            return;
        }
        let at = self.ctx.now + self.ctx.options.client_timeout();
        for client in 0..self.ctx.options.clients {
            if let Some(Pending {
                operation, attempt, ..
            }) = self.clients[client].pending
            {
                self.ctx
                    .queue
                    .push(at, Event::request_timeout(client, operation, attempt));
            }
        }
    }

    pub(in crate::world) fn on_request(&mut self, attempt: &Rc<Attempt>) -> Verdict {
        let AttemptId {
            client,
            operation,
            number,
        } = attempt.id();
        let (node_index, invocation) = (attempt.node_index(), attempt.request());
        if !self.is_unpaused(node_index) {
            self.nodes.defer_until_resumed(
                &mut self.ctx,
                node_index,
                Event::request(attempt.clone()),
            );
            return Ok(());
        }
        self.recorder().record_arrival(node_index, attempt.id());
        let is_awaited = self.clients.is_awaited(attempt);
        if !is_awaited && !attempt.is_duplicate() && !self.ctx.is_fault_phase() {
            // Drop requests that timed out in the fault phase.
            return Ok(());
        }
        let incarnation = self.nodes[node_index].incarnation;
        let Some(process) = self.nodes[node_index].process_mut() else {
            if !is_awaited {
                return Ok(());
            }
            let mut draw = self.link_draw(operation, 2 * number + 1);
            let step = self.clients[client].on_connection_refused(&self.ctx.options, &mut draw);
            return self.apply_client_step(client, operation, step);
        };
        self.observations.history.on_submit(operation);
        let request = process.next_request_id();
        let submission = match invocation {
            Invocation::Write(command) if Access::of(invocation) == Access::Write => {
                Some(self.checks.witness.on_submit(command))
            }
            Invocation::Write(_) | Invocation::Read(_) => None,
        };
        let pending = (self.observations).on_arrival(self.ctx.now, attempt, submission);
        process.requests.insert(request, pending);
        self.checks.before_request(
            self.ctx.now,
            node_index,
            request,
            invocation,
            &process.replica,
        );
        if attempt.is_duplicate() || !is_awaited && number.is_multiple_of(2) {
            // The client has already closed this connection, and the node notices at once.
            let cancel = Event::cancel(node_index, incarnation, request);
            self.ctx.schedule_now(cancel);
        }
        let time_left = (client < self.ctx.options.clients)
            .then(|| self.give_up_soon(node_index, request, invocation))
            .flatten();
        match invocation {
            Invocation::Write(command) => {
                let command = (**command).clone();
                self.set_quota(attempt);
                match invocation.v3() {
                    // Only a proposal can carry a request ID.
                    Some(call) if command.client.is_none() => {
                        self.submit_v3(node_index, request, &command, call, time_left)?
                    }
                    Some(_) | None => {
                        self.step_replica(node_index, Input::Propose { request, command })?
                    }
                }
                self.step_heal(|heal, cluster| heal.on_request(cluster, node_index))
                    .unwrap_or(Ok(()))
            }
            Invocation::Read(query) => {
                let query = query.clone();
                self.step_replica(node_index, Input::Read { request, query })
            }
        }
    }

    /// Sometimes lets the client give up on a request early. Most clients then cancel it. Some v3
    /// writes carry a deadline instead, and this returns the time that they have left.
    fn give_up_soon(
        &mut self,
        node_index: usize,
        request: RequestId,
        invocation: &Invocation,
    ) -> Option<Duration> {
        let is_v3_write = matches!(invocation, Invocation::Write(it) if it.client.is_none())
            && invocation.v3().is_some()
            && Access::of(invocation) == Access::Write;
        let mut injector = self.injector();
        match request.0 % 4 {
            0 if is_v3_write => {
                (injector.early_give_up(node_index, request)).map(|_| Duration::ZERO)
            }
            1 if is_v3_write => injector.early_give_up(node_index, request),
            _ => {
                injector.cancel_soon(node_index, request);
                None
            }
        }
    }

    /// The quota applies only to the first attempt of an ordinary client in the fault phase.
    /// Clients repeat a refused write, so a quota on retries or probes could stall them for good.
    fn set_quota(&mut self, write: &Attempt) {
        let node_index = write.node_index();
        let Some(choices) = MemberPolicy::of(&self.ctx, node_index) else {
            return;
        };
        let applies = write.id().number == 1
            && write.client < self.ctx.options.clients
            && self.ctx.is_fault_phase()
            && !self.ctx.options.is_calm();
        let mut policy = self.nodes.replica(node_index).policy().clone();
        policy.quota_bytes = applies.then(|| choices.quota_bytes());
        self.feed_input(node_index, Input::SetPolicy(policy));
    }

    pub(in crate::world) fn on_reply(
        &mut self,
        node_index: usize,
        request: RequestId,
        result: Result<Reply, RequestError>,
    ) -> Verdict {
        let process = self.nodes[node_index].running_mut();
        let Some(caller) = process.requests.remove(&request) else {
            let description =
                format!("n{node_index} responds to {request}, which is not pending: {result:?}");
            return Err(Violation::new("L3", &[node_index], description));
        };
        match result {
            Ok(reply) if is_deferred(&reply) => {
                // The checkers need a member's replies in the order in which it produced them.
                let invocation = caller.attempt().request();
                if invocation.v3().is_none() || !Access::of(invocation).is_read() {
                    let result = reply.clone().into_response();
                    self.checks
                        .on_response(self.ctx.now, node_index, request, &result, None)?;
                }
                let incarnation = self.nodes[node_index].incarnation;
                let deferred = DeferredReply {
                    node_index,
                    incarnation,
                    request,
                    caller,
                    reply,
                };
                deferred.schedule(&mut self.ctx);
                Ok(())
            }
            result => self.respond(node_index, request, caller, result),
        }
    }

    /// Sends a deferred reply. If the process has ended meanwhile, the client times out.
    pub(in crate::world) fn evaluate(&mut self, deferred: DeferredReply) -> Verdict {
        let (node_index, reply) = (deferred.node_index, deferred.reply);
        if !self
            .nodes
            .is_current_process(node_index, deferred.incarnation)
        {
            return Ok(());
        }
        let store = self.nodes.replica(node_index).store();
        let is_overtaken = store.revision() > reply.header.revision;
        self.checks.cover_if(is_overtaken, Mark::ReadOvertaken);
        self.respond(node_index, deferred.request, deferred.caller, Ok(reply))
    }

    pub(in crate::world) fn respond(
        &mut self,
        node_index: usize,
        request: RequestId,
        caller: PendingRequest,
        result: Result<Reply, RequestError>,
    ) -> Verdict {
        let (attempt, submission) = (caller.attempt().clone(), caller.submission);
        if let Some(verdict) = self
            .tasks()
            .refused_before_proposal(request, &attempt, &result)
        {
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
        let (mut result, reads) =
            (self.storages.oracle).on_disk(|| result.and_then(Reply::into_response));
        self.storages.check_reads(node_index, &reads)?;
        let process = self.nodes[node_index].running();
        let (operation, number) = (attempt.operation, attempt.id().number);
        let is_read = Access::of(attempt.request()).is_read();
        let queued_reads =
            (is_read && result == Err(RequestError::Busy)).then(|| process.queued_reads());
        // A v3 call fails as "not capable" if the cluster has not yet activated what it needs.
        let (mut is_capable, mut is_v3_read, mut v3) = (true, false, None);
        let mut is_unreadable = matches!(
            &result,
            Err(RequestError::Store { error, .. }) if matches!(error.reason, Refusal::Unreadable(_))
        );
        if let (Some(call), Ok(response)) = (attempt.request().v3(), &result) {
            let response = self.complete_v3(
                node_index,
                attempt.client,
                request,
                call,
                response.header,
                outcome,
            )?;
            let (_, reply) = v3.insert(response);
            is_capable = *reply != Err(v3::Error::NotCapable);
            is_v3_read = is_read;
            is_unreadable = *reply == Err(v3::Error::Unreadable);
        }
        // This checker would mistake "not capable" errors and v3 reads for acknowledged writes.
        // Deferred replies were checked in `on_reply`.
        if is_capable && !is_v3_read && !was_deferred {
            self.checks
                .on_response(self.ctx.now, node_index, request, &result, queued_reads)?;
        }
        if !is_capable || is_unreadable || quota::is_exceeded(&result) {
            // From here on it counts like any write that was refused before reaching the log.
            result = Err(RequestError::Busy);
        }
        self.ctx.trace(trace::RESPONSE, node_index, digest(&result));
        self.recorder().record_reply(attempt.id());
        let is_refused = is_refusal(&result);
        if let Some((calls, call)) = self.observations.v3.as_mut().zip(caller.call) {
            calls.on_response(self.ctx.now, call, &result, v3.as_ref());
        }
        let now = self.ctx.now;
        if let (Some(service), Ok(Response { header, .. })) = (self.service(), &result) {
            service.on_shown(now, Position::V2(header.revision.0));
            (v3.iter()).for_each(|&(revision, _)| service.on_shown(now, Position::V3(revision)));
        }
        if is_refused {
            self.observations.history.on_refusal(operation);
        }
        if let Some(submission) = submission.filter(|_| is_refused && self.checks.is_enabled()) {
            self.checks.witness.on_refusal(submission)?;
        }
        let local = self.nodes[node_index].clock.read(self.ctx.now);
        if let Some(submission) = submission.filter(|_| result == Err(RequestError::Dropped))
            && caller.deadline.is_none_or(|it| local < it)
            && !may_share_id(&attempt)
        {
            self.check_unknown_outcome(node_index, request, submission)?;
        }
        if task_of(operation).is_some() {
            return self
                .tasks()
                .respond_to_task(&attempt, Submission { result, v3 });
        }
        let mut draw = self.link_draw(operation, 2 * number + 1);
        let delay = Duration::from_micros(draw.between(50, 1_000));
        self.ctx
            .schedule(delay, Event::response(attempt, Box::new(result)));
        Ok(())
    }

    /// An unknown outcome is justified if the request was cancelled, the member is shutting down or
    /// has lost its directory, or a snapshot may hide a write without a request ID.
    fn check_unknown_outcome(
        &self,
        node_index: usize,
        request: RequestId,
        submission: u64,
    ) -> Verdict {
        let process = self.nodes[node_index].running();
        let witness = &self.checks.witness;
        let gives_up =
            process.stopping && self.checks.is_shutdown_overdue(node_index, self.ctx.now);
        let has_withdrawn = process.replica.impairment() == Some(Impairment::DirectoryLost);
        let is_cancelled_or_stopping =
            gives_up || has_withdrawn || process.cancelled.contains(&request);
        let is_installing = process.replica.raft().is_installing();
        let may_hide = is_installing || process.may_hide_outcome(request);
        let is_hidden = may_hide && !witness.has_request_id(submission);
        if is_cancelled_or_stopping || is_hidden || !self.checks.is_enabled() {
            return Ok(());
        }
        witness.check_unknown_outcome(node_index, submission)
    }

    pub(in crate::world) fn on_response(
        &mut self,
        attempt: &Attempt,
        result: &Result<Response, RequestError>,
    ) -> Verdict {
        let AttemptId {
            client,
            operation,
            number,
        } = attempt.id();
        let (node_index, invocation) = (attempt.node_index(), attempt.request());
        if !self.clients.is_awaited(attempt) {
            // The client has given up, but the response must still be correct.
            return self
                .checks
                .on_abandoned_response(operation, node_index, invocation, result);
        }
        self.recorder().record_response(attempt.id(), result);
        self.judge_put(client, invocation)?;
        if let Err(error) = result
            && !matches!(error, RequestError::Store { .. })
        {
            self.judge_failure(client, node_index, error)?;
        }
        self.observations
            .history
            .on_response(self.ctx.now, operation, result);
        if self.checks.is_enabled() {
            let (ledger, model) = (&self.checks.ledger, &self.checks.model);
            let witness = &mut self.checks.witness;
            witness.on_response(operation, node_index, result, ledger, model)?;
        }
        let mut draw = self.link_draw(operation, streams::AFTER_RESPONSE | number);
        let node_index_of = |id| self.nodes.index_of(id);
        let site = self.ctx.faults.site(Place::Request(operation), number);
        let step = self.clients[client].on_response(
            result,
            node_index_of,
            &self.ctx.options,
            site,
            &mut draw,
        );
        if let Some(heal) = &mut self.heal {
            if result.is_ok() {
                heal.on_success(client, client == self.ctx.probe_client());
            }
            match result {
                _ if client != self.ctx.probe_client() => {}
                Ok(Response { body, .. }) => {
                    heal.on_probe_response(self.ctx.now, matches!(body, Body::Found(_)))
                }
                // A client's v3 delete of a wide range can delete the probe's key too.
                Err(RequestError::Store { error, .. })
                    if matches!(error.reason, Refusal::NotFound(_)) =>
                {
                    heal.on_probe_response(self.ctx.now, true)
                }
                Err(_) => {}
            }
        }
        self.apply_client_step(client, operation, step)
    }

    pub(in crate::world) fn on_attempt_failed(
        &mut self,
        id: AttemptId,
        failure: Failure,
    ) -> Verdict {
        let Some(pending) = self.clients.pending_attempt(id) else {
            return Ok(());
        };
        let AttemptId {
            client,
            operation,
            number,
        } = id;
        let node_index = pending.node_index();
        let open = self.nodes.open_requests(node_index, id);
        // After the faults end, clients keep waiting: every accepted request must finish (V5).
        if failure == Failure::Timeout && !self.ctx.is_fault_phase() && !open.is_empty() {
            let delay = self.ctx.options.client_timeout();
            self.ctx
                .schedule(delay, Event::request_timeout(client, operation, number));
            return Ok(());
        }
        self.judge_failure(client, node_index, &failure)?;
        let mut draw = self.link_draw(operation, streams::AFTER_FAILURE | number);
        self.recorder().record_failure(id, failure);
        let site = self.ctx.faults.site(Place::Request(operation), number);
        let step = self.clients[client].on_unknown_outcome(&self.ctx.options, site, &mut draw);
        self.apply_client_step(client, operation, step)?;
        if failure == Failure::Timeout {
            self.schedule_cancellations(node_index, open);
        }
        Ok(())
    }

    fn schedule_cancellations(&mut self, node_index: usize, requests: Vec<RequestId>) {
        let incarnation = self.nodes[node_index].incarnation;
        for request in requests {
            self.ctx
                .schedule_now(Event::cancel(node_index, incarnation, request));
        }
    }

    pub(in crate::world) fn on_cancel(&mut self, node_index: usize, request: RequestId) -> Verdict {
        if self.operator.pending.contains_key(&(node_index, request)) && self.ctx.is_fault_phase() {
            return self.step_replica(node_index, Input::Cancel { request });
        }
        let process = self.nodes[node_index].running_mut();
        if !process.requests.contains_key(&request) {
            return Ok(());
        }
        process.cancelled.insert(request);
        self.step_replica(node_index, Input::Cancel { request })
    }

    pub(in crate::world) fn abandon(&mut self, client: usize) -> Verdict {
        let Some(pending) = self.clients[client].pending.clone() else {
            return Ok(());
        };
        let open = self
            .nodes
            .open_requests(pending.node_index(), pending.attempt_id(client));
        self.schedule_cancellations(pending.node_index(), open);
        self.apply_client_step(client, pending.operation, Step::Over)
    }

    fn apply_client_step(&mut self, client: usize, operation: u64, step: Step) -> Verdict {
        match step {
            Step::Ask { after } => self.send_attempt(client, after),
            Step::Over => {
                self.checks.witness.on_finish(operation);
                self.recorder().record_operation_end(operation);
                self.clients[client].pending = None;
                if client < self.ctx.options.clients {
                    self.schedule_next_operation(client);
                }
            }
        }
        Ok(())
    }

    pub(in crate::world) fn schedule_next_operation(&mut self, client: usize) {
        if let Some(script) = &self.script {
            let remaining = script.operations.get(&client);
            if let Some(next) = remaining.and_then(VecDeque::front) {
                self.ctx
                    .queue
                    .push(next.at.max(self.ctx.now), Event::next_operation(client));
            }
            return;
        }
        let begun = self.clients[client].begun;
        let mut draw = self.link_draw(client as u64, streams::THINK_TIME | begun);
        let mean = nanos(self.ctx.options.think);
        let think = match self.ctx.options.role(client) {
            Role::Holder => nanos(roles::HOLDER_PAUSE),
            Role::Mover => draw.pick(&roles::MOVER_PAUSE_MILLIS) * 1_000_000,
            Role::V2 | Role::V3 if draw.percent(self.ctx.options.mix.bursts) => {
                draw.below(BURST_THINK_NANOS_MAX)
            }
            Role::V2 | Role::V3 => draw.skewed(mean),
        };
        self.ctx
            .schedule(Duration::from_nanos(think), Event::next_operation(client));
    }
}

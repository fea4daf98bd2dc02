//! Drives the replica's v3 interface as the runtime does. Timeouts, retries and reconnects are
//! shared with v2. Each v3 client has one gRPC stream per member, numbered like the client.
//!
//! `Client::streams` is shared with v2 too, so its `next` is a `V2Index` that holds a v3 revision.

use std::time::Duration;

use quorate_core::replica::{Input, KeepaliveStream, RequestOptions};
use quorate_core::session::RenewalPattern;
use quorate_core::store::v3::{Call, KeyRange, Notification, Outcome, Request, WatchUpdate};
use quorate_core::store::{Command, Header};
use quorate_core::{EndReason, RequestId, V2Index, WatchId};
use xxhash_rust::xxh3::xxh3_64;

use crate::check::model::V3Response;
use crate::check::progress::liveness;
use crate::check::progress::service::{self, Position};
use crate::check::v3::request::Access;
use crate::check::{Verdict, Violation, failover_of};
use crate::marks::Mark;
use crate::options::Role;
use crate::rng::Purpose;
use crate::trace::event::Event;
use crate::trace::{self, labels};
use crate::workload::client::StreamKind;
use crate::workload::v3;
use crate::world::Simulation;
use crate::world::member::node::Process;
use crate::world::session::task_of;
use crate::world::storage::Evaluated;

/// Converts a watcher's credit from events to bytes.
const EVENT_BYTES: u32 = 250;

/// All keepalives of a process share one stream. The ID selects its idle time, which needs no draw.
fn keepalive_stream(process: &mut Process, id: RequestId, request: &Request) -> KeepaliveStream {
    let leases = if let Request::Renew(leases) = request {
        leases.as_slice()
    } else if let Request::KeepAlive(lease) = request {
        std::slice::from_ref(lease)
    } else {
        return KeepaliveStream::default();
    };
    let unanswered = process.replica.holdings().keepalives;
    for (position, &lease) in leases.iter().enumerate() {
        (process.renewal_pattern).record(lease, unanswered + position > 0);
    }
    KeepaliveStream {
        idle: Duration::from_millis(match id.0 % 5 {
            0 => 0,
            1 => 100,
            _ => 2_000,
        }),
        is_in_turn: process.renewal_pattern == RenewalPattern::InTurn,
    }
}

impl Simulation {
    pub(in crate::world) fn submit_v3(
        &mut self,
        node_index: usize,
        request: RequestId,
        command: &Command,
        call: &Call,
        time_left: Option<Duration>,
    ) -> Verdict {
        self.nodes.allow_activation(&self.ctx, node_index);
        let local = self.nodes[node_index].clock.read(self.ctx.now);
        let process = self.nodes[node_index].running_mut();
        let deadline = time_left.map(|it| local + it);
        if let Some((deadline, pending)) = deadline.zip(process.requests.get_mut(&request)) {
            pending.deadline = Some(deadline);
            self.checks
                .on_deadline(node_index, request, local, deadline);
        }
        let stream = keepalive_stream(process, request, &call.request);
        let replica = &mut process.replica;
        self.ctx.log(&[node_index], || {
            format!("n{node_index} < {request} {call:?}")
        });
        // The checkers track writes as proposals, so show them this call as one.
        if Access::of_v3(&call.request) == Access::Write {
            let input = Input::Propose {
                request,
                command: command.clone(),
            };
            self.checks
                .before_input(self.ctx.now, node_index, &input, replica);
        }
        let (call, admitted) = (call.clone(), command.admitted);
        let input = Input::Call {
            request,
            call,
            admitted,
        };
        let options = RequestOptions {
            failover: failover_of(request.0),
            deadline,
            stream,
        };
        let keepalives = replica.holdings().keepalives;
        replica.handle_input_for(local, input, options);
        let holdings = replica.holdings();
        if let Some(until) = holdings.keepalives_held_until
            && holdings.keepalives > keepalives
        {
            self.checks.cover_if(true, Mark::KeepaliveHeld);
            liveness::check_hold(node_index, until.since(local), stream.idle)?;
        }
        self.request_poll(node_index)
    }

    pub(in crate::world) fn complete_v3(
        &mut self,
        node_index: usize,
        client: usize,
        request: RequestId,
        call: &Call,
        header: Header,
        outcome: Option<Outcome>,
    ) -> Result<V3Response, Violation> {
        let local = self.nodes[node_index].clock.read(self.ctx.now);
        let Some(outcome) = outcome else {
            return Err(Violation::new(
                "A1",
                &[node_index],
                format!("n{node_index} has no outcome for {call:?}"),
            ));
        };
        let revision = outcome.revision();
        let Evaluated {
            reply,
            view,
            is_lost,
        } = self
            .storages
            .evaluate_outcome(&self.ctx, &mut self.checks, node_index, outcome)?;
        if let Some(view) = view {
            let replica = &mut self.nodes[node_index].running_mut().replica;
            replica.handle_input(local, Input::CacheView(Box::new(view)));
        }
        let response = (revision, reply);
        let encoded = postcard::to_allocvec(&response).expect("a response encodes");
        self.ctx
            .trace(trace::RESPONSE, node_index, xxh3_64(&encoded));
        self.ctx.log(&[node_index], || {
            labels::truncate(format!("n{node_index} > {request} {response:?}"))
        });
        // An injected fault may have destroyed history that the request needs.
        if !(is_lost && response.1.is_err()) {
            self.checks
                .check_v3_response(node_index, call, header, &response)?;
        }
        if self.service().is_some() && self.ctx.options.role(client) == Role::Holder {
            service::check_renewal(node_index, &call.request, &response)?;
        }
        self.clients[client].v3.learn(&call.request, &response);
        Ok(response)
    }

    pub(in crate::world) fn open_v3_watch(
        &mut self,
        node_index: usize,
        client: usize,
        stream: u64,
        watch: WatchId,
    ) -> Verdict {
        let state = self.clients[client]
            .streams
            .get_mut(&stream)
            .expect("the stream is being opened");
        // For a v3 watch, `credit` counts the bytes that the client has yet to give back.
        (state.open, state.credit) = (Some((watch, node_index)), 0);
        let mut filter = v3::watch(
            &state.filter,
            state.next,
            &mut self.ctx.draw(Purpose::Watcher, stream, 0),
        );
        let is_observer = state.kind == StreamKind::Observer;
        if is_observer {
            (filter.keys, filter.no_put, filter.no_delete) = (KeyRange::all(), false, false);
        }
        let credit = state.credit_per_grant().saturating_mul(EVENT_BYTES);
        self.recorder().record_watch(node_index, watch, || {
            labels::truncate(format!("v3 {filter:?}"))
        });
        let replica = &mut self.nodes[node_index].running_mut().replica;
        self.checks
            .on_v3_watch_open(node_index, client as u64, watch, &filter, credit, replica);
        let stream = client as u64;
        let mut draw = self.ctx.draw(Purpose::Watcher, stream, watch.0);
        let has_previous = is_observer || draw.percent(50);
        if let Some(calls) = self.observations.v3.as_mut().filter(|_| has_previous) {
            calls.on_watch(watch, filter.clone());
        }
        self.feed_input(
            node_index,
            Input::WatchV3 {
                stream,
                watch,
                filter,
                credit,
            },
        );
        if !has_previous {
            self.feed_input(node_index, Input::OmitPreviousValues { watch });
        }
        self.schedule_progress_request(node_index, watch);
        self.request_poll(node_index)
    }

    /// Requests progress for one watch or for its whole stream. Neither need be answered soon.
    pub(in crate::world) fn request_v3_progress(
        &mut self,
        node_index: usize,
        client: usize,
        watch: WatchId,
    ) -> Verdict {
        self.schedule_progress_request(node_index, watch);
        if self
            .ctx
            .draw(Purpose::Watcher, watch.0, self.ctx.now.0)
            .percent(50)
        {
            return self.step_replica(node_index, Input::Progress { watch });
        }
        let stream = client as u64;
        let revision = self.nodes.replica(node_index).store().v3_revision();
        self.checks
            .on_v3_progress_request(node_index, stream, revision);
        self.step_replica(node_index, Input::StreamProgress { stream })
    }

    pub(in crate::world) fn on_v3_update(
        &mut self,
        node_index: usize,
        notification: &Notification,
    ) -> Verdict {
        let Notification {
            stream,
            watch,
            ref update,
            ..
        } = *notification;
        if task_of(stream).is_some() {
            return self.tasks().notify_task(node_index, notification);
        }
        let process = self.nodes[node_index].running();
        let watches: Vec<_> = process
            .watches
            .iter()
            .filter(|&(&id, &(client, _))| {
                client as u64 == stream && watch.is_none_or(|watch| watch == id)
            })
            .map(|(&id, _)| id)
            .collect();
        self.checks.check_v3_update(node_index, notification)?;
        for watch in watches {
            self.recorder()
                .record_watch(node_index, watch, || labels::v3_update(update));
            if let Some(calls) = &mut self.observations.v3 {
                calls.on_update(self.ctx.now, watch, update);
            }
            self.receive_v3_update(node_index, watch, update)?;
        }
        Ok(())
    }

    /// Tracks where the client would resume, as clientv3 does.
    fn receive_v3_update(
        &mut self,
        node_index: usize,
        watch: WatchId,
        update: &WatchUpdate,
    ) -> Verdict {
        let (client, stream) = self
            .nodes
            .watcher(node_index, watch)
            .expect("the watch is open");
        if let WatchUpdate::Events(batch) = update {
            self.judge_event(node_index, (client, stream), Position::V3(batch.revision()))?;
        } else if let WatchUpdate::Ended(reason) = *update {
            self.judge_watch_end(node_index, reason)?;
        }
        let is_fault_phase = self.ctx.is_fault_phase();
        let streams = &mut self.clients[client].streams;
        let state = streams
            .get_mut(&stream)
            .expect("an open watch has a stream");
        let after = |revision: i64| Some(V2Index(revision.cast_unsigned() + 1));
        match *update {
            WatchUpdate::Created { revision } => state.next = state.next.or(after(revision)),
            WatchUpdate::Progress { revision } => state.next = after(revision),
            WatchUpdate::Events(ref batch) => {
                self.checks.cover_if(state.opened > 1, Mark::WatchResumed);
                state.next = after(batch.revision());
                // The first unread batch schedules the return of the credit.
                if state.credit == 0 {
                    let pause = if is_fault_phase {
                        state.read_time()
                    } else {
                        Duration::ZERO
                    };
                    self.ctx
                        .schedule(pause, Event::watch_credit(client, stream, watch));
                }
                state.credit += batch.credit();
            }
            WatchUpdate::Compacted { compact_revision } => {
                (state.open, state.next) = (None, after(compact_revision - 1));
            }
            WatchUpdate::Ended(_) => state.open = None,
        }
        self.ctx
            .trace(trace::NOTIFY, node_index, state.next.unwrap_or_default().0);
        // The watch has ended. The client opens it again shortly, unless it was refused as busy.
        if state.open.is_none() {
            let process = self.nodes[node_index].running_mut();
            process.watches.remove(&watch);
            if matches!(update, WatchUpdate::Ended(EndReason::Busy)) {
                streams.remove(&stream);
            } else {
                self.ctx
                    .schedule(Duration::from_millis(20), Event::open_watch(client, stream));
            }
        }
        Ok(())
    }
}

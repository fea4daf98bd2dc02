//! Handles session events in the event loop, and passes the messages of tasks to their replicas.

use std::rc::Rc;

use quorate_core::RequestId;
use quorate_core::replica::Input;
use quorate_core::session::WatchControl;
use quorate_core::store::Operation;
use quorate_core::store::v3::{KeyRange, Op, Range, Request};

use super::SessionEvent;
use super::episodes::{Action, LOCKS};
use super::link::{Outgoing, V2_CREDIT};
use super::task::{Flow, Job};
use crate::check::Verdict;
use crate::check::consistency::linearizability::Invocation;
use crate::check::session::lease_checked;
use crate::make::command;
use crate::trace;
use crate::trace::event::Event;
use crate::workload::client::Pending;
use crate::workload::session::{self as workload, ADMIN};
use crate::world::Simulation;

impl Simulation {
    pub(in crate::world) fn on_session_event(&mut self, event: SessionEvent) -> Verdict {
        if !self.ctx.is_fault_phase() {
            return Ok(());
        }
        let draws = self.sessions.draws;
        self.ctx.trace.event(self.ctx.now, trace::SESSION, 0, draws);
        match event {
            SessionEvent::Episode(number) => {
                self.tasks().inspect_tasks()?;
                self.begin_episode(number)
            }
            SessionEvent::Act(action) => {
                self.tasks().inspect_tasks()?;
                self.start_action(action)
            }
            SessionEvent::Release(ticket) => {
                self.tasks().release_lock(ticket);
                Ok(())
            }
            SessionEvent::Run(id) => self.run_task(id),
            SessionEvent::Deliver => self.tasks().deliver_due(),
            SessionEvent::Interrupt(node_index) => self.read_all_keys(node_index),
            SessionEvent::Tenants => {
                self.tasks().schedule_tenants();
                (0..self.nodes.len()).try_for_each(|node_index| {
                    let requests = self.tasks().step_tenants(node_index)?;
                    self.flush(node_index, 0, requests)
                })
            }
        }
    }

    pub(in crate::world) fn end_sessions(&mut self) -> Verdict {
        self.sessions
            .tasks_where(|_| true)
            .into_iter()
            .try_for_each(|id| self.close_task(id))
    }

    fn close_task(&mut self, id: u64) -> Verdict {
        let Some(task) = self.sessions.tasks.remove(&id) else {
            return Ok(());
        };
        let (node_index, stream) = (task.node_index, task.link.stream);
        if let Some(watch) = task.v2_watch() {
            self.flush(node_index, stream, vec![Outgoing::CloseV2(watch)])
        } else if matches!(task.job, Job::Start(..) | Job::Single(_)) {
            Ok(())
        } else {
            self.step_replica(node_index, Input::CloseStream { stream })
        }
    }

    fn run_task(&mut self, id: u64) -> Verdict {
        let Some(turn) = self.tasks().run(id)? else {
            return Ok(());
        };
        self.flush(turn.node_index, turn.stream, turn.messages)?;
        match turn.flow {
            Flow::Done => return self.close_task(id),
            Flow::Yield => self.tasks().wake(id),
            Flow::Continue | Flow::Wait => {}
        }
        Ok(())
    }

    /// Schedules an episode's actions, and creates the lease, users and roles that they need.
    fn begin_episode(&mut self, number: u64) -> Verdict {
        let mut draw = self.sessions.draw();
        let Some((node_index, topic)) = self.tasks().plan_episode(number, &mut draw) else {
            return Ok(());
        };
        let auth = self.nodes.auth(node_index);
        if topic != LOCKS {
            self.start_action(Action::Grant)?;
        }
        if auth.is_enabled() && auth.users().contains_key(ADMIN)
            || !self.tasks().serves_sessions(node_index)
        {
            return Ok(());
        }
        // Without authorization, as when ordinary clients turn authentication on and off.
        let setup = command(Operation::Authorize(workload::setup(&mut draw)));
        let operation = self.tasks().new_link(node_index, &mut draw).1.next_id();
        self.submit_request(node_index, operation, Invocation::Write(setup.into()))
    }

    fn read_all_keys(&mut self, node_index: usize) -> Verdict {
        if !self.tasks().serves_sessions(node_index) {
            return Ok(());
        }
        let mut draw = self.sessions.draw();
        let range = Range {
            serializable: draw.percent(75),
            ..KeyRange::all().into()
        };
        let read = command(Operation::V3(Box::new(
            Request::Kv(Op::Range(range)).into(),
        )));
        let operation = self.tasks().new_link(node_index, &mut draw).1.next_id();
        self.submit_request(node_index, operation, Invocation::Write(read.into()))
    }

    fn start_action(&mut self, action: Action) -> Verdict {
        let replaced = self.tasks().spawn_action(action);
        replaced.map_or(Ok(()), |id| self.close_task(id))
    }

    fn flush(&mut self, node_index: usize, stream: u64, messages: Vec<Outgoing>) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        let mut needs_poll = false;
        for message in messages {
            let Some(process) = self.nodes[node_index]
                .process()
                .filter(|_| self.nodes.is_current_process(node_index, incarnation))
            else {
                return Ok(());
            };
            let (replica, checks) = (&process.replica, &mut self.checks);
            let input = match message {
                Outgoing::Submit(operation, invocation) => {
                    self.submit_request(node_index, operation, invocation)?;
                    continue;
                }
                Outgoing::Open(watch, filter, credit) => {
                    checks.on_v3_watch_open(node_index, stream, watch, &filter, credit, replica);
                    Input::WatchV3 {
                        stream,
                        watch,
                        filter,
                        credit,
                    }
                }
                Outgoing::OmitPrevious(watch) => Input::OmitPreviousValues { watch },
                Outgoing::Control(control) => {
                    if control == WatchControl::StreamProgress {
                        checks.on_v3_progress_request(
                            node_index,
                            stream,
                            replica.store().v3_revision(),
                        );
                    }
                    Input::control(stream, control)
                }
                Outgoing::OpenV2(watch, filter) => {
                    checks
                        .streams
                        .on_open(watch.0, watch, node_index, &filter, None, false);
                    Input::Watch {
                        watch,
                        filter,
                        since: None,
                        credit: V2_CREDIT,
                    }
                }
                Outgoing::CloseV2(watch) => {
                    self.tasks().forget_v2_watch(watch);
                    Input::Unwatch { watch }
                }
            };
            self.feed_input(node_index, input);
            needs_poll = true;
        }
        if needs_poll {
            self.request_poll(node_index)
        } else {
            Ok(())
        }
    }

    fn submit_request(
        &mut self,
        node_index: usize,
        operation: u64,
        invocation: Invocation,
    ) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        let process = self.nodes[node_index].running();
        let request = RequestId(process.last_request_id().0 + 1);
        // The member will give the request the next ID, so its timeout can be scheduled already.
        let timeout = Event::cancel(node_index, incarnation, request);
        self.ctx
            .schedule(self.ctx.options.client_timeout(), timeout);
        self.injector().cancel_soon(node_index, request);
        self.checks.witness.on_invoke(operation, invocation.clone());
        let pending = Pending::new(operation, invocation, node_index);
        let attempt = Rc::new(pending.current_attempt(self.ctx.options.clients, false));
        let (Some(call), Invocation::Write(command)) =
            (lease_checked(attempt.request()), attempt.request())
        else {
            return self.on_request(&attempt);
        };
        // The member checks the permissions on a transaction's leases first, with a read.
        // `on_request` would check the limits of writes, which do not apply yet.
        let process = self.nodes[node_index].running_mut();
        process.next_request_id();
        let pending = (self.observations).on_arrival(self.ctx.now, &attempt, None);
        process.requests.insert(request, pending);
        self.checks.witness.on_submit(command);
        self.checks.before_request(
            self.ctx.now,
            node_index,
            request,
            attempt.request(),
            &process.replica,
        );
        let (call, admitted) = (call.clone(), command.admitted);
        self.step_replica(
            node_index,
            Input::Call {
                request,
                call,
                admitted,
            },
        )
    }
}

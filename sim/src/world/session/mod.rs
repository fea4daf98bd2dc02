//! Runs core's [`session`](quorate_core::session) state machines for authorization, watch streams,
//! locks and elections, in every run that has v3 clients.
//!
//! A [`Task`] runs a little after the event that wakes it, so the member moves on in between. Tasks
//! exist only in the fault phase. Their progress is checked whenever their member is idle.

mod bursts;
mod driver;
mod episodes;
mod link;
mod member;
mod queue;
mod request;
mod streams;
mod task;
mod tenants;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::session::{Pacer, StreamLimits, Ticket};
use quorate_core::store::Auth;

use crate::check::session::TrueState;
use crate::check::{Checks, Verdict, Violation};
use crate::env::clock::{Time, nanos};
use crate::rng::{Draw, Purpose, Seed};
use crate::world::cluster::churn::pick;
use crate::world::event_loop::agenda::Scheduled;
use crate::world::event_loop::context::Context;
use crate::world::member::nodes::Nodes;
use episodes::{Action, Memory};
use link::{Link, Outgoing};
use task::{Flow, Job, Task};

pub(super) use link::task_of;
pub(super) use member::may_share_id;

/// Separates these draws from those of the other clients.
const STREAM: u64 = 1 << 59;
/// So long that even a delivery to a single task delays the next one.
const PAUSE_PER_TASK: Duration = Duration::from_millis(5);

/// A slow task mostly gets the longest delays.
const TASKS_PER_SLOW_TASK: u64 = 7;

#[derive(Debug)]
pub(super) struct Sessions {
    seed: Seed,
    tasks: BTreeMap<u64, Task>,
    last_task: u64,
    draws: u64,
    pacer: Pacer<u64>,
    is_delivery_scheduled: bool,
    memory: Memory,
    servers: BTreeMap<usize, tenants::Server>,
}

#[derive(Debug)]
pub(crate) enum SessionEvent {
    Episode(u64),
    Act(Action),
    Release(Ticket),
    Run(u64),
    Deliver,
    /// A read of all keys arrives at this member.
    Interrupt(usize),
    Tenants,
}

struct Turn {
    node_index: usize,
    stream: u64,
    messages: Vec<Outgoing>,
    flow: Flow,
}

impl Sessions {
    pub(super) fn new(seed: Seed) -> Self {
        Self {
            seed,
            tasks: BTreeMap::new(),
            last_task: 0,
            draws: 0,
            pacer: Pacer::new(PAUSE_PER_TASK),
            is_delivery_scheduled: false,
            memory: Memory::default(),
            servers: BTreeMap::new(),
        }
    }

    fn owner(&mut self, id: u64) -> Option<(u64, &mut Task)> {
        let task = task_of(id)?;
        Some((task, self.tasks.get_mut(&task)?))
    }

    fn draw(&mut self) -> Draw {
        self.draws += 1;
        self.seed.draw(Purpose::Request, STREAM, self.draws)
    }

    fn tasks_where(&self, is_wanted: impl Fn(&Task) -> bool) -> Vec<u64> {
        self.tasks
            .iter()
            .filter(|(_, task)| is_wanted(task))
            .map(|(&id, _)| id)
            .collect()
    }
}

pub(super) struct Tasks<'a> {
    pub(super) ctx: &'a mut Context,
    pub(super) sessions: &'a mut Sessions,
    pub(super) nodes: &'a Nodes,
    pub(super) checks: &'a mut Checks,
}

impl Tasks<'_> {
    pub(super) fn begin_sessions(&mut self) {
        if self.ctx.options.run.has_v3 {
            self.schedule_session(Time(0) + self.ctx.timeout_max(), SessionEvent::Episode(0));
            self.schedule_tenants();
        }
    }

    /// Sometimes has a read arrive before a member goes on with a large entry.
    pub(super) fn maybe_interrupt(&mut self, node_index: usize) {
        if self.nodes.replica(node_index).store().is_mid_entry()
            && self.ctx.is_fault_phase()
            && self.sessions.draw().one_in(8)
        {
            self.schedule_session(self.ctx.now, SessionEvent::Interrupt(node_index));
        }
    }

    pub(super) fn drop_tasks(&mut self, node_index: usize) {
        self.sessions.servers.remove(&node_index);
        for id in self
            .sessions
            .tasks_where(|task| task.node_index == node_index)
        {
            if let Some(watch) = self.sessions.tasks.remove(&id).and_then(|it| it.v2_watch()) {
                self.forget_v2_watch(watch);
            }
        }
    }

    fn schedule_session(&mut self, at: Time, event: SessionEvent) {
        self.ctx.queue.push(at, Scheduled::Session(event));
    }

    fn serves_sessions(&self, node_index: usize) -> bool {
        let process = self.nodes[node_index].process();
        self.nodes.is_unpaused(self.ctx.now, node_index)
            && process.is_some_and(|it| it.replica.store().v3_revision() > 0)
    }

    fn session_member(&self, draw: &mut Draw) -> Option<usize> {
        let members = self.nodes.indexes_where(|it| self.serves_sessions(it));
        pick(&members, draw)
    }

    fn new_link(&mut self, node_index: usize, draw: &mut Draw) -> (u64, Link) {
        let mut limits = StreamLimits::default();
        limits.credit_bytes = *draw.pick(&[1, 600, 600, 2_000, limits.credit_bytes]);
        limits.combined_bytes_max = *draw.pick(&[300, limits.combined_bytes_max]);
        if draw.one_in(6) {
            limits.unread_max = 2;
        }
        self.sessions.last_task += 1;
        let id = self.sessions.last_task;
        (id, Link::new(id, self.nodes.auth(node_index), limits))
    }

    fn spawn(&mut self, id: u64, task: Task) {
        self.ctx.log(&[task.node_index], || {
            format!(
                "n{} starts task {id} of {:?}: {:?}",
                task.node_index, task.login, task.job
            )
        });
        self.sessions.tasks.insert(id, task);
        self.wake(id);
    }

    fn wake(&mut self, id: u64) {
        let tasks = &mut self.sessions.tasks;
        let Some(task) = tasks.get_mut(&id).filter(|task| !task.is_scheduled) else {
            return;
        };
        task.is_scheduled = true;
        // Observers are few, and delay no one else.
        let is_slow = id.is_multiple_of(TASKS_PER_SLOW_TASK)
            || matches!(task.job, Job::Observe(_)) && id.is_multiple_of(2);
        let mut draw = self.sessions.draw();
        // In nanoseconds. Most delays are short, and a few let the member move far ahead.
        let delays_max = [100_000, 5_000_000, nanos(self.ctx.timeout_max()) / 4];
        let weights = if is_slow { [30, 0, 70] } else { [75, 21, 4] };
        let delay_max = delays_max[draw.weighted(&weights)];
        let at = self.ctx.now + Duration::from_nanos(1 + draw.below(delay_max));
        self.schedule_session(at, SessionEvent::Run(id));
    }

    fn run(&mut self, id: u64) -> Result<Option<Turn>, Violation> {
        let Some(mut task) = self.sessions.tasks.remove(&id) else {
            return Ok(None);
        };
        let (node_index, stream) = (task.node_index, task.link.stream);
        if !self.nodes.is_unpaused(self.ctx.now, node_index) {
            self.schedule_session(self.nodes[node_index].paused_until, SessionEvent::Run(id));
            self.sessions.tasks.insert(id, task);
            return Ok(None);
        }
        let (mut draw, mut marks) = (self.sessions.draw(), Vec::new());
        task.is_scheduled = false;
        task.link.auth = self.nodes.auth(node_index);
        // Now and then, pretend that the member's inbox is full, so that it refuses new watches.
        task.link.is_full = draw.one_in(40);
        let flow = task.run(
            &mut draw,
            self.true_state(node_index),
            self.nodes.has_idle_watches(node_index),
            &mut marks,
        )?;
        for mark in marks {
            self.checks.model.marks.add(mark);
        }
        if let Job::Contend(contend) = &mut task.job
            && let Some(ticket) = contend.acquired.take()
        {
            self.on_lock_acquired(ticket, &mut draw);
        }
        let messages = task.link.outgoing.take();
        self.sessions.tasks.insert(id, task);
        Ok(Some(Turn {
            node_index,
            stream,
            messages,
            flow,
        }))
    }

    /// Wakes the tasks with outdated users and roles, and checks that idle ones are owed nothing.
    fn inspect_tasks(&mut self) -> Verdict {
        let mut tasks = std::mem::take(&mut self.sessions.tasks);
        let mut outdated = Vec::new();
        let verdict = tasks.iter_mut().try_for_each(|(&id, task)| {
            task.link.check.check_delay(task.node_index, self.ctx.now)?;
            let replica = self.nodes.replica(task.node_index);
            if task.link.auth.changed() != replica.store().auth().changed() {
                outdated.push(id);
                return Ok(());
            }
            let true_state = self
                .true_state(task.node_index)
                .filter(|_| task.is_idle() && self.nodes.has_idle_watches(task.node_index));
            true_state.map_or(Ok(()), |true_state| {
                task.check_idle(true_state, |it| replica.watches().is_live(it))
            })
        });
        self.sessions.tasks = tasks;
        outdated.into_iter().for_each(|id| self.wake(id));
        verdict
    }

    fn true_state(&self, node_index: usize) -> Option<TrueState<'_>> {
        let process = self.nodes[node_index]
            .process()
            .filter(|_| self.checks.is_enabled())?;
        Some(TrueState {
            model: &self.checks.model,
            ledger: &self.checks.ledger,
            node_index,
            applied: process.replica.store().applied().index,
            acknowledged: self.checks.witness.acknowledged(),
        })
    }
}

impl Nodes {
    fn auth(&self, node_index: usize) -> Arc<Auth> {
        let process = self[node_index].running();
        Arc::clone(process.replica.store().auth())
    }

    fn has_idle_watches(&self, node_index: usize) -> bool {
        self[node_index].process().is_some_and(|process| {
            let (store, watches) = (process.replica.store(), process.replica.watches());
            !process.reads_history()
                && !watches.has_work()
                && !watches.awaits_values()
                && !store.has_backlog()
                && !store.is_mid_entry()
        })
    }
}

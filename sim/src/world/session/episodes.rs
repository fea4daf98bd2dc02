//! Decides what the restricted clients do. They act in short bursts, the *episodes*, so that
//! changes to users and roles, requests, stream operations and lock handovers overlap.

use std::time::Duration;

use quorate_core::session::{Queue, Ticket, WatchOptions};
use quorate_core::store::v3::{Request, Watch};
use quorate_core::store::{ClientRequest, Value};

use super::link::Link;
use super::queue::{Contend, Observe};
use super::streams::Stream;
use super::task::{Job, Task};
use super::{SessionEvent, Tasks};
use crate::check::session::{Intent, Login, StreamRequest, TicketUse};
use crate::env::clock::nanos;
use crate::rng::Draw;
use crate::workload::session::{self as workload, ADMIN, LEASES, QUEUES};

const EPISODES: u64 = 10;
const ACTIONS: u64 = 16;
/// Beyond this number of streams and watches, a new one replaces the oldest.
const STREAMS_MAX: usize = 5;
const FIRST_LOCK_LEASE: i64 = 8_000;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Edit,
    Call,
    Put,
    Grant,
    Read,
    Write,
    /// A v2 write with an ID is sent again.
    Retry,
    Watch,
    OpenStream,
    StreamRequests,
    Contend,
    /// The last holder of a lock contends for it again, with the same lease.
    ContendAgain,
    Abandon,
    /// A client of any kind of call goes away, and its task ends wherever it is.
    Disconnect,
    Proclaim,
    Resign,
    RevokeLockLease,
    Leader,
    Observe,
    /// Compacts all history, which takes it from the watches of slow tasks.
    Compact,
}

/// The lease ID with which a client contends for a lock.
#[derive(Clone, Copy, Debug)]
enum LockLease {
    Fresh,
    Negative,
    Recent,
    LastHolder,
    Unspecified,
}

impl LockLease {
    fn draw(draw: &mut Draw) -> Self {
        let cases = [
            (Self::Fresh, 12),
            (Self::Negative, 1),
            (Self::Recent, 4),
            (Self::LastHolder, 4),
            (Self::Unspecified, 1),
        ];
        let weights = cases.map(|(_, weight)| weight);
        let (case, _) = cases[draw.weighted(&weights)];
        case
    }
}

/// The column of `WEIGHTS` for episodes about locks.
pub(super) const LOCKS: usize = 2;

/// The weight of each action in episodes about permissions, about streams, and about locks.
const WEIGHTS: [(Action, [u64; 3]); 19] = [
    (Action::Edit, [14, 12, 5]),
    (Action::Call, [30, 2, 0]),
    (Action::Put, [14, 30, 0]),
    (Action::Grant, [3, 2, 0]),
    (Action::Read, [14, 0, 0]),
    (Action::Write, [26, 5, 0]),
    (Action::Retry, [6, 0, 0]),
    (Action::Watch, [4, 12, 0]),
    (Action::OpenStream, [0, 10, 0]),
    (Action::StreamRequests, [3, 30, 2]),
    (Action::Contend, [0, 0, 36]),
    (Action::Abandon, [0, 0, 9]),
    (Action::Disconnect, [5, 5, 4]),
    (Action::Proclaim, [1, 0, 16]),
    (Action::Resign, [1, 1, 8]),
    (Action::RevokeLockLease, [0, 0, 5]),
    (Action::Leader, [0, 0, 3]),
    (Action::Observe, [0, 0, 7]),
    (Action::Compact, [0, 1, 1]),
];

#[derive(Debug, Default)]
pub(super) struct Memory {
    lock_leases: Vec<i64>,
    tickets: Vec<Ticket>,
    writes: Vec<(Login, Intent)>,
    /// The last watch of history, and its member. Another with the opposite `prev_kv` follows, and
    /// finds what the member has cached for this one.
    replay: Option<(usize, Watch, WatchOptions)>,
}

impl Tasks<'_> {
    /// Starts a task for `action` at a random member. Returns the task that ends, if any.
    pub(super) fn spawn_action(&mut self, action: Action) -> Option<u64> {
        let draw = &mut self.sessions.draw();
        let node_index = self.session_member(draw)?;
        if let Action::Disconnect = action {
            let is_running = |task: &Task| self.nodes.is_unpaused(self.ctx.now, task.node_index);
            return draw.recent(&self.sessions.tasks_where(is_running));
        }
        let (id, link) = self.new_link(node_index, draw);
        let value = Value::from(format!("s{id}").as_str());
        let admin_percent = match action {
            Action::Put | Action::Grant | Action::Compact => 100,
            Action::Edit => 85,
            Action::Contend
            | Action::ContendAgain
            | Action::Proclaim
            | Action::Resign
            | Action::RevokeLockLease => 75,
            Action::OpenStream | Action::Observe | Action::Leader => 35,
            Action::Call
            | Action::Read
            | Action::Write
            | Action::Retry
            | Action::Watch
            | Action::StreamRequests
            | Action::Abandon
            | Action::Disconnect => 4,
        };
        let mut login = workload::login(&link.auth, admin_percent, draw);
        if let (Action::Put | Action::Grant, Some(state)) = (action, link.auth.move_state())
            && draw.percent(50)
        {
            // The epoch may have ended, or not have reached this member yet.
            login = Login::Replayer(ADMIN, (state.epoch + draw.below(3)).saturating_sub(1));
        }
        let job = self.job_for(action, (node_index, &link), &mut login, value, draw)?;
        let is_stream = matches!(job, Job::Stream(_));
        let is_lasting =
            |job: &Job| matches!(job, Job::Stream(_) | Job::V2Watch(_) | Job::Observe(_));
        let lasting = self.sessions.tasks_where(|task| {
            is_lasting(&task.job) && self.nodes.is_unpaused(self.ctx.now, task.node_index)
        });
        self.spawn(id, Task::new(node_index, login, link, job));
        if is_stream {
            self.send_stream_requests(id, draw);
        }
        (lasting.len() > STREAMS_MAX).then(|| lasting[0])
    }

    /// Has writes arrive around a step of a move, which a client has just sent.
    pub(in crate::world) fn race_with_move(&mut self) {
        let mut draw = self.sessions.draw();
        for _ in 0..ACTIONS / 2 {
            let at = self.ctx.now + draw.duration_around(Duration::from_millis(5));
            self.schedule_session(at, SessionEvent::Act(Action::Put));
        }
    }

    pub(super) fn on_lock_acquired(&mut self, ticket: Ticket, draw: &mut Draw) {
        self.sessions.memory.tickets.push(ticket.clone());
        if draw.percent(85) {
            let held = Duration::from_nanos(draw.skewed(40_000_000));
            self.schedule_session(self.ctx.now + held, SessionEvent::Release(ticket));
            // A slow observer then gets the release and the same key's return in one batch.
            if draw.one_in(3) {
                let again = self.ctx.now + held + Duration::from_millis(2);
                self.schedule_session(self.ctx.now, SessionEvent::Act(Action::Observe));
                self.schedule_session(again, SessionEvent::Act(Action::ContendAgain));
            }
        }
    }

    pub(super) fn release_lock(&mut self, ticket: Ticket) {
        let draw = &mut self.sessions.draw();
        if let Some(node_index) = self.session_member(draw) {
            let (id, link) = self.new_link(node_index, draw);
            let job = Job::Start(
                Intent::Call(ticket.delete()),
                Some(TicketUse::Resign(ticket)),
            );
            self.spawn(
                id,
                Task::new(node_index, Login::Certificate(ADMIN), link, job),
            );
            // A slow waiter then finds the release compacted.
            if draw.one_in(6) {
                for (action, millis) in [(Action::Put, 5), (Action::Compact, 25)] {
                    let at = self.ctx.now + Duration::from_millis(millis);
                    self.schedule_session(at, SessionEvent::Act(action));
                }
            }
        }
    }

    /// `None` if the action only affects an existing task, or is not possible yet.
    fn job_for(
        &mut self,
        action: Action,
        (node_index, link): (usize, &Link),
        login: &mut Login,
        value: Value,
        draw: &mut Draw,
    ) -> Option<Job> {
        let memory = &mut self.sessions.memory;
        let name = *draw.pick(&QUEUES);
        let ticket_use = |request, it| Some(Job::Start(Intent::Call(request), Some(it)));
        let intent = match action {
            Action::Edit => Intent::Edit(workload::edit(&link.auth, draw)),
            Action::Call => {
                let user = match *login {
                    Login::Password(name, _)
                    | Login::Certificate(name)
                    | Login::Replayer(name, _) => Some(name),
                    Login::Anonymous => None,
                };
                workload::call(&value, link.auth.permissions(user), draw)
            }
            Action::Put => workload::admin_write(&value, draw),
            Action::Grant => Intent::Call(Request::Grant {
                id: *draw.pick(&LEASES),
                ttl: 20,
            }),
            Action::Read => workload::read(draw),
            Action::Watch => workload::watch(draw),
            Action::Write => {
                let (raw_path, operation) = workload::write(&value, draw);
                let id = draw.percent(35).then_some(ClientRequest::Opaque(value));
                let intent = Intent::Write(raw_path, operation, id.clone());
                memory
                    .writes
                    .extend(id.map(|_| (login.clone(), intent.clone())));
                intent
            }
            Action::Retry => {
                let intent;
                (*login, intent) = draw.recent(&memory.writes)?;
                intent
            }
            Action::OpenStream => return Some(Job::Stream(Stream::new(link.limits))),
            Action::StreamRequests => {
                let streams = self
                    .sessions
                    .tasks_where(|task| matches!(task.job, Job::Stream(_)));
                let Some(id) = draw.recent(&streams) else {
                    return Some(Job::Stream(Stream::new(link.limits)));
                };
                self.send_stream_requests(id, draw);
                return None;
            }
            Action::Contend | Action::ContendAgain => {
                let fresh = FIRST_LOCK_LEASE + memory.lock_leases.len() as i64;
                let kind = match matches!(action, Action::ContendAgain) {
                    true => LockLease::LastHolder,
                    false => LockLease::draw(draw),
                };
                let lease = match kind {
                    LockLease::Fresh => fresh,
                    LockLease::Negative => -fresh,
                    LockLease::Recent => draw.recent(&memory.lock_leases).unwrap_or(fresh),
                    LockLease::LastHolder => memory.tickets.last().map_or(fresh, |held| held.lease),
                    LockLease::Unspecified => 0,
                };
                // A hint at the contender just ahead. If it is wrong, it must only cost a read.
                let earlier = memory.lock_leases.last().copied().filter(|_| fresh % 3 > 0);
                memory.lock_leases.push(lease);
                let (ttl, value) = (*draw.pick(&[1, 3, 8]), draw.percent(50).then_some(value));
                return Some(Job::Contend(Contend::new(
                    name,
                    (lease, ttl),
                    earlier,
                    value,
                    link.limits,
                )));
            }
            Action::Abandon => {
                let waiters = self
                    .sessions
                    .tasks_where(|task| matches!(task.job, Job::Contend(_)));
                let id = draw.recent(&waiters)?;
                if let Job::Contend(waiter) = &mut self.sessions.tasks.get_mut(&id)?.job {
                    waiter.is_abandoned = true;
                }
                self.wake(id);
                return None;
            }
            Action::Disconnect => return None,
            Action::Compact => {
                let revision = self.nodes.replica(node_index).store().v3_revision();
                Intent::Call(Request::Compact(revision))
            }
            Action::Proclaim => {
                let ticket = draw.recent(&memory.tickets)?;
                return ticket_use(
                    ticket.update(value.clone()),
                    TicketUse::Proclaim(ticket, value),
                );
            }
            Action::Resign => {
                let ticket = draw.recent(&memory.tickets)?;
                return ticket_use(ticket.delete(), TicketUse::Resign(ticket));
            }
            Action::RevokeLockLease => {
                Intent::Call(Request::Revoke(draw.recent(&memory.lock_leases)?))
            }
            Action::Leader => {
                return ticket_use(
                    Queue::new(name.as_bytes()).read_first(),
                    TicketUse::Leader(name),
                );
            }
            Action::Observe => return Some(Job::Observe(Observe::new(name, link.limits))),
        };
        Some(Job::Start(intent, None))
    }

    fn send_stream_requests(&mut self, id: u64, draw: &mut Draw) {
        if let Some(Task {
            node_index,
            job: Job::Stream(stream),
            ..
        }) = self.sessions.tasks.get_mut(&id)
            && let Some(process) = self.nodes[*node_index].process()
        {
            let revision = process.replica.store().v3_revision();
            let replay = &mut self.sessions.memory.replay;
            let twin = replay.take().filter(|(at, ..)| at == node_index);
            if let Some((_, filter, mut options)) = twin {
                (options.id, options.prev_kv) = (0, !options.prev_kv);
                (stream.requests).push_back(StreamRequest::Create(filter, options));
            }
            for _ in 0..draw.between(1, 5) {
                let request = workload::stream_request(revision, draw);
                if let StreamRequest::Create(filter, options) = &request
                    && (1..revision).contains(&filter.start_revision)
                {
                    *replay = Some((*node_index, filter.clone(), *options));
                }
                stream.requests.push_back(request);
            }
            self.wake(id);
        }
    }

    /// Schedules the actions of an episode, and the next episode. Returns a member and the topic.
    pub(super) fn plan_episode(&mut self, number: u64, draw: &mut Draw) -> Option<(usize, usize)> {
        let node_index = self.session_member(draw);
        // An episode that finds no member that serves v3 is postponed.
        let next = number + u64::from(node_index.is_some());
        if next < EPISODES {
            let pause = Duration::from_millis(draw.between(500, 4_000));
            self.schedule_session(self.ctx.now + pause, SessionEvent::Episode(next));
        }
        let node_index = node_index?;
        let (topic, start) = (
            draw.weighted(&[4, 3, 3]),
            self.ctx.now + Duration::from_millis(30),
        );
        let window = *draw.pick(&[
            5_000_000,
            40_000_000,
            200_000_000,
            nanos(self.ctx.timeout_max()),
        ]);
        for _ in 0..ACTIONS {
            let action = WEIGHTS[draw.weighted(&WEIGHTS.map(|(_, weights)| weights[topic]))].0;
            let at = start + Duration::from_nanos(draw.below(window));
            self.schedule_session(at, SessionEvent::Act(action));
        }
        Some((node_index, topic))
    }
}

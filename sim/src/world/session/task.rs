//! Simulates the server task that handles one call or stream, a `Request` at a time.

use quorate_core::WatchId;

use super::link::{Link, Outgoing};
use super::queue::{Contend, Observe};
use super::request::Request;
use super::streams::{Stream, V2Watch};
use crate::check::consistency::linearizability::Invocation;
use crate::check::session::{Intent, Login, Submission, TicketUse, TrueState};
use crate::check::{Verdict, Violation};
use crate::marks::Mark;
use crate::rng::Draw;

/// A task that takes this many steps without waiting is in a loop.
const STEPS_MAX: usize = 10_000;

#[derive(Debug)]
pub(super) struct Task {
    pub node_index: usize,
    pub login: Login,
    pub link: Link,
    pub job: Job,
    pub request: Option<Request>,
    /// The member's result for that request, until the task is woken.
    pub answer: Option<Submission>,
    pub is_scheduled: bool,
}

#[derive(Debug)]
pub(super) enum Job {
    Start(Intent, Option<TicketUse>),
    Single(Option<TicketUse>),
    V2Watch(V2Watch),
    Stream(Stream),
    Contend(Contend),
    Observe(Observe),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    Continue,
    /// It continues a little later.
    Yield,
    /// It waits for its member or its client.
    Wait,
    Done,
}

pub(super) struct Context<'a> {
    pub login: &'a Login,
    pub link: &'a mut Link,
    pub answer: &'a mut Option<Submission>,
    pub draw: &'a mut Draw,
    /// The committed state for the checkers, or `None` if the checks are off. A task's behavior
    /// must not depend on it (X5).
    pub true_state: Option<TrueState<'a>>,
    pub is_member_idle: bool,
    pub marks: &'a mut Vec<Mark>,
    pub next: Option<Intent>,
}

impl<'a> Context<'a> {
    pub(super) fn check(&self, check: impl FnOnce(TrueState<'a>) -> Verdict) -> Verdict {
        self.true_state.map_or(Ok(()), check)
    }

    pub(super) fn submit(&mut self, invocation: Invocation) {
        let operation = self.link.next_id();
        self.link.post(Outgoing::Submit(operation, invocation));
    }

    pub(super) fn mark_if(&mut self, is_reached: bool, mark: Mark) {
        self.marks.extend(is_reached.then_some(mark));
    }

    pub(super) fn start_request(&mut self, intent: Intent) -> Flow {
        self.next = Some(intent);
        Flow::Continue
    }
}

impl Task {
    pub(super) const fn new(node_index: usize, login: Login, link: Link, job: Job) -> Self {
        Self {
            node_index,
            login,
            link,
            job,
            request: None,
            answer: None,
            is_scheduled: false,
        }
    }

    pub(super) fn run(
        &mut self,
        draw: &mut Draw,
        true_state: Option<TrueState<'_>>,
        is_member_idle: bool,
        marks: &mut Vec<Mark>,
    ) -> Result<Flow, Violation> {
        let mut cx = Context {
            login: &self.login,
            link: &mut self.link,
            answer: &mut self.answer,
            draw,
            true_state,
            is_member_idle,
            marks,
            next: None,
        };
        for _ in 0..STEPS_MAX {
            let flow = match self.request.take_if(|it| it.verdict.is_some()) {
                Some(finished) => self.job.on_finished(&mut cx, finished)?,
                None => match &mut self.request {
                    Some(request) => request.step(&mut cx)?,
                    None => self.job.step(&mut cx)?,
                },
            };
            if let Some(intent) = cx.next.take() {
                self.request = Some(Request::new(&cx, intent));
            }
            if flow != Flow::Continue {
                return Ok(flow);
            }
        }
        let description = format!("livelock: {:?} with {:?}", self.job, self.request);
        Err(Violation::new("U4", &[self.node_index], description))
    }

    pub(super) fn v2_watch(&self) -> Option<WatchId> {
        if let Job::V2Watch(it) = &self.job {
            return Some(it.watch);
        }
        Some(self.request.as_ref()?.watch.as_ref()?.0)
    }

    /// Whether it waits for nothing but further changes to the keys.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_scheduled && self.request.is_none() && self.link.is_drained()
    }

    pub(super) fn check_idle(
        &mut self,
        true_state: TrueState<'_>,
        is_live: impl Fn(WatchId) -> bool,
    ) -> Verdict {
        match &mut self.job {
            Job::Start(..) | Job::Single(_) => Ok(()),
            Job::V2Watch(it) => it
                .check
                .check_idle(true_state, &self.login, is_live(it.watch)),
            Job::Stream(it) => it.check_idle(true_state, &self.login),
            Job::Contend(it) => it.check.check_idle(true_state),
            Job::Observe(it) => it.check.check_idle(true_state),
        }
    }
}

impl Job {
    fn step(&mut self, cx: &mut Context<'_>) -> Result<Flow, Violation> {
        match self {
            Self::Start(intent, ticket) => {
                let flow = cx.start_request(intent.clone());
                *self = Self::Single(ticket.take());
                Ok(flow)
            }
            Self::Single(_) => Ok(Flow::Done),
            Self::V2Watch(it) => it.step(cx),
            Self::Stream(it) => it.step(cx),
            Self::Contend(it) => it.step(cx),
            Self::Observe(it) => it.step(cx),
        }
    }

    fn on_finished(&mut self, cx: &mut Context<'_>, request: Request) -> Result<Flow, Violation> {
        let verdict = request.verdict.expect("the request is finished");
        // The client of a denied request gets no result, even if the member has produced one.
        let answer = request.answer.filter(|_| verdict.is_ok());
        match (&mut *self, request.watch) {
            (_, Some((watch, _))) if verdict.is_err() => cx.link.post(Outgoing::CloseV2(watch)),
            (_, Some((watch, permit))) => {
                *self = Self::V2Watch(V2Watch::new(watch, &request.intent, &permit));
            }
            (Self::Single(Some(ticket)), _) => {
                cx.check(|true_state| {
                    answer.map_or(Ok(()), |answer| ticket.check(true_state, &answer))
                })?;
            }
            (Self::Stream(it), _) => it.on_authorized(cx, verdict),
            (Self::Contend(it), _) => it.on_response(cx, answer)?,
            (Self::Observe(it), _) => return Ok(it.on_response(cx, answer)),
            (Self::Start(..) | Self::Single(None) | Self::V2Watch(_), _) => {}
        }
        Ok(Flow::Continue)
    }
}

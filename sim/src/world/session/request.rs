//! Steps core's [`Authorization`] for one request, as the server's `auth::driver` does.

use std::sync::Arc;

use quorate_core::WatchId;
use quorate_core::session::{
    Authorization, Completion, Credentials, Denial, Need, Permit, Renewal, Step,
};
use quorate_core::store::{Access, Auth, Body, Command, Consistency, Operation, Response, v3};
use quorate_core::{Index, RequestError};

use super::link::Outgoing;
use super::task::{Context, Flow};
use crate::check::consistency::linearizability::Invocation;
use crate::check::session::{Intent, Login, RequestCheck, Submission};
use crate::check::{Verdict, Violation};
use crate::make;
use crate::marks::Mark;

#[derive(Debug)]
pub(super) struct Request {
    pub intent: Intent,
    authorization: Authorization,
    phase: Phase,
    check: RequestCheck,
    pub answer: Option<Submission>,
    pub watch: Option<(WatchId, Permit)>,
    /// Whether the request was allowed or denied, once it is finished.
    pub verdict: Option<Result<(), Denial>>,
    has_caught_up: bool,
}

#[derive(Debug)]
enum Phase {
    Ready,
    Verifying(Arc<Auth>),
    /// A linearizable read brings the member's users and roles up to date.
    CatchingUp,
    Submitted,
    Opening,
}

pub(super) fn access(intent: &Intent) -> Access<'_> {
    let (Intent::Read(key, _) | Intent::Watch(key, _) | Intent::Write(key, ..)) = intent else {
        unreachable!("{intent:?} is not a v2 request");
    };
    Access {
        key,
        write: matches!(intent, Intent::Write(..)),
        recursive: intent.is_recursive(),
    }
}

fn need<'a>(intent: &'a Intent, login: &Login) -> Need<'a> {
    if let (Intent::Call(request), Some(epoch)) = (intent, login.epoch())
        && request.is_write()
    {
        return Need::Replay(epoch);
    }
    match intent {
        Intent::Call(v3::Request::Renew(_)) => Renewal::NEED,
        Intent::Call(request) => Need::Call(request),
        Intent::Range(keys) => Need::Range(keys),
        Intent::Edit(_) => Need::Root,
        Intent::Read(..) => Need::Read(access(intent)),
        Intent::Watch(..) => Need::Watch(access(intent)),
        Intent::Write(_, operation, id) => Need::Write {
            access: access(intent),
            operation,
            has_id: id.is_some(),
        },
    }
}

impl Request {
    pub(super) fn new(cx: &Context<'_>, intent: Intent) -> Self {
        let mut check = RequestCheck::default();
        cx.true_state
            .inspect(|&true_state| check.on_arrival(true_state));
        Self {
            intent,
            authorization: Authorization::default(),
            phase: Phase::Ready,
            check,
            answer: None,
            watch: None,
            verdict: None,
            has_caught_up: false,
        }
    }

    pub(super) fn step(&mut self, cx: &mut Context<'_>) -> Result<Flow, Violation> {
        let need = need(&self.intent, cx.login);
        match &self.phase {
            Phase::Ready => return self.poll(cx),
            Phase::Verifying(auth) => {
                let identity = cx.login.identify(auth);
                self.authorization
                    .identified(Arc::clone(auth), identity, need);
            }
            Phase::Opening => self.authorization.completed(need, Completion::Done),
            Phase::CatchingUp => {
                let Some(answer) = cx.answer.take() else {
                    return Ok(Flow::Wait);
                };
                self.has_caught_up = true;
                let succeeded = matches!(answer.result, Ok(_) | Err(RequestError::Store { .. }));
                self.check.on_catch_up(succeeded);
            }
            Phase::Submitted => {
                let Some(answer) = cx.answer.take() else {
                    return Ok(Flow::Wait);
                };
                cx.check(|true_state| {
                    self.check
                        .on_result(true_state, cx.login, &self.intent, &answer)
                })?;
                let completion = match &answer.result {
                    Ok(Response {
                        body: Body::Found(tree),
                        ..
                    }) => Completion::Found {
                        is_directory: tree.node.is_directory(),
                    },
                    Ok(_) => Completion::Done,
                    Err(error) => Completion::Failed(error),
                };
                self.authorization.completed(need, completion);
                self.answer = Some(answer);
            }
        }
        self.phase = Phase::Ready;
        Ok(Flow::Continue)
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Result<Flow, Violation> {
        let (intent, login) = (&self.intent, cx.login);
        match self.authorization.poll(cx.link.auth.changed()) {
            Step::Identify => {
                self.phase = Phase::Verifying(Arc::clone(&cx.link.auth));
                // Hashing a password takes time, in which users and roles may change.
                if cx.draw.percent(30) {
                    return Ok(Flow::Yield);
                }
            }
            Step::CatchUp => {
                self.phase = Phase::CatchingUp;
                let query = make::query(make::path("/_"), Consistency::Linearizable);
                cx.submit(Invocation::Read(query));
            }
            Step::Submit(permit) => {
                cx.mark_if(self.answer.is_some(), Mark::AuthorizedAgain);
                cx.mark_if(self.has_caught_up, Mark::AllowedAfterCatchUp);
                self.submit(cx, permit)?;
                if self.watch.is_some() {
                    return Ok(Flow::Yield);
                }
            }
            Step::Respond => {
                cx.check(|true_state| {
                    self.check
                        .check_response(true_state, login, intent, self.answer.as_ref())
                })?;
                self.verdict = Some(Ok(()));
            }
            Step::Deny(denial) => {
                cx.check(|true_state| self.check.check_denial(true_state, login, intent, denial))?;
                if !self.authorization.may_have_written() {
                    let answer = self.answer.as_ref();
                    cx.check(|true_state| {
                        RequestCheck::check_denial_has_no_effect(true_state, intent, answer)
                    })?;
                }
                cx.mark_if(denial == Denial::Moving, Mark::MoveFenced);
                self.verdict = Some(Err(denial));
            }
        }
        Ok(Flow::Continue)
    }

    fn submit(&mut self, cx: &mut Context<'_>, permit: Permit) -> Verdict {
        self.phase = Phase::Submitted;
        let command = match &self.intent {
            Intent::Call(request) => {
                let (call, admitted) = permit.into_call(request.clone());
                Command {
                    client: None,
                    admitted,
                    operation: Operation::V3(Box::new(call)),
                }
            }
            Intent::Edit(edits) => permit.edit(edits.clone()),
            Intent::Write(_, operation, id) => permit
                .write(id.clone(), operation.clone())
                .expect("the permit allows the write"),
            Intent::Read(_, query) => {
                cx.submit(Invocation::Read(query.clone()));
                return self.check_submission(cx, None);
            }
            // This only authorizes the keys of a v3 watch. Its stream opens the watch afterwards.
            Intent::Range(_) => {
                self.phase = Phase::Opening;
                return self.check_submission(cx, None);
            }
            Intent::Watch(_, filter) => {
                let watch = WatchId(cx.link.next_id());
                if let Some((replaced, _)) = self.watch.replace((watch, permit)) {
                    cx.link.post(Outgoing::CloseV2(replaced));
                }
                cx.link.post(Outgoing::OpenV2(watch, filter.clone()));
                self.phase = Phase::Opening;
                return self.check_submission(cx, None);
            }
        };
        let admitted = command.admitted;
        cx.submit(Invocation::Write(command.into()));
        self.check_submission(cx, admitted)
    }

    fn check_submission(&mut self, cx: &Context<'_>, admitted: Option<Index>) -> Verdict {
        cx.check(|true_state| self.check.on_submit(true_state, &self.intent, admitted))
    }
}

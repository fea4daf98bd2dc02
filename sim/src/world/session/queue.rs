//! Steps core's [`Contender`] and [`Observer`], as the server's Lock and Election services do.

use quorate_core::Index;
use quorate_core::session::{
    Contender, ContenderStep, Observer, ObserverStep, Queue, StreamLimits, Ticket,
};
use quorate_core::store::Value;
use quorate_core::store::v3::{Notification, Reply, Request, WatchUpdate};

use super::task::{Context, Flow};
use crate::check::session::{ContenderCheck, Intent, ObserverCheck, Submission};
use crate::check::{Verdict, Violation};
use crate::marks::Mark;

#[derive(Debug)]
pub(super) struct Contend {
    machine: Contender,
    /// The request with which the client first creates its lease, until it is sent.
    grant: Option<Request>,
    /// Whether that request is in flight. Its response is not for `machine`.
    is_granting: bool,
    has_waited: bool,
    pub is_abandoned: bool,
    /// The key with which the call has acquired the lock, until the caller takes it.
    pub acquired: Option<Ticket>,
    pub check: ContenderCheck,
}

#[derive(Debug)]
pub(super) struct Observe {
    machine: Observer,
    pub check: ObserverCheck,
}

/// The log index, revision and reply of a successful v3 response.
fn successful_reply(response: Option<Submission>) -> Option<(Index, i64, Reply)> {
    let response = response?;
    let (revision, reply) = response.v3?;
    Some((response.result.ok()?.header.index(), revision, reply.ok()?))
}

const fn ends_watch(notification: &Notification) -> bool {
    matches!(
        notification.update,
        WatchUpdate::Compacted { .. } | WatchUpdate::Ended(_)
    )
}

impl Contend {
    pub(super) fn new(
        name: &'static str,
        (lease, ttl): (i64, i64),
        earlier: Option<i64>,
        value: Option<Value>,
        limits: StreamLimits,
    ) -> Self {
        let mut machine = Contender::new(Queue::new(name.as_bytes()), lease, value.clone(), limits);
        if let Some(earlier) = earlier {
            machine.expect_behind(earlier);
        }
        Self {
            machine,
            grant: (lease != 0).then_some(Request::Grant { id: lease, ttl }),
            is_granting: false,
            has_waited: false,
            is_abandoned: false,
            acquired: None,
            check: ContenderCheck::new(name, lease, value),
        }
    }

    pub(super) fn step(&mut self, cx: &mut Context<'_>) -> Result<Flow, Violation> {
        if let Some(grant) = self.grant.take() {
            self.is_granting = true;
            return Ok(cx.start_request(Intent::Call(grant)));
        }
        if self.is_abandoned {
            self.check.is_canceled = true;
            self.machine.cancel();
        }
        match self.machine.step() {
            ContenderStep::Call(request) => {
                cx.true_state
                    .inspect(|&true_state| self.check.on_call(true_state, &request));
                Ok(cx.start_request(Intent::Call(request)))
            }
            ContenderStep::Wait => {
                self.has_waited = true;
                let Some(notification) = cx.link.read() else {
                    return Ok(Flow::Wait);
                };
                self.check.lost_watch |= ends_watch(&notification);
                self.machine.on_notification(cx.link, notification);
                Ok(Flow::Continue)
            }
            ContenderStep::Acquired(ticket) => {
                cx.mark_if(self.has_waited, Mark::LockHandedOver);
                cx.check(|true_state| self.check.check_acquired(true_state, &ticket))?;
                self.acquired = Some(ticket);
                Ok(Flow::Done)
            }
            ContenderStep::Failed(error) => {
                cx.mark_if(self.has_waited, Mark::WaiterLeft);
                cx.check(|true_state| self.check.check_failure(true_state, &error))?;
                Ok(Flow::Done)
            }
        }
    }

    pub(super) fn on_response(
        &mut self,
        cx: &mut Context<'_>,
        response: Option<Submission>,
    ) -> Verdict {
        if std::mem::take(&mut self.is_granting) {
            return Ok(());
        }
        let Some((at, revision, reply)) = successful_reply(response) else {
            self.check.on_call_failed();
            self.machine.on_error();
            return Ok(());
        };
        self.is_abandoned |= cx.draw.one_in(12);
        cx.check(|true_state| self.check.on_reply(true_state, at, revision, &reply))?;
        self.check.lost_watch |= cx.link.may_refuse();
        self.machine.on_reply(cx.link, revision, reply);
        Ok(())
    }
}

impl Observe {
    pub(super) fn new(name: &'static str, limits: StreamLimits) -> Self {
        Self {
            machine: Observer::new(Queue::new(name.as_bytes()), limits),
            check: ObserverCheck::new(name),
        }
    }

    pub(super) fn step(&mut self, cx: &mut Context<'_>) -> Result<Flow, Violation> {
        match self.machine.poll(cx.link, cx.login) {
            ObserverStep::Call(request) => return Ok(cx.start_request(Intent::Call(request))),
            ObserverStep::Wait => {
                let Some(notification) = cx.link.read() else {
                    return Ok(Flow::Wait);
                };
                self.check.lost_watch |= ends_watch(&notification);
                self.machine.on_notification(cx.link, notification);
            }
            ObserverStep::Send(revision, kv) => {
                cx.check(|true_state| self.check.on_report(true_state, cx.login, revision, kv))?;
                if cx.draw.one_in(4) {
                    return Ok(Flow::Yield);
                }
            }
            ObserverStep::Failed(error) => {
                cx.check(|true_state| self.check.check_failure(true_state, cx.login, &error))?;
                return Ok(Flow::Done);
            }
        }
        Ok(Flow::Continue)
    }

    pub(super) fn on_response(
        &mut self,
        cx: &mut Context<'_>,
        response: Option<Submission>,
    ) -> Flow {
        let Some((_, revision, reply)) = successful_reply(response) else {
            return Flow::Done;
        };
        self.check.on_leader_read();
        self.check.lost_watch |= cx.link.may_refuse();
        self.machine.on_reply(cx.link, revision, reply);
        Flow::Continue
    }
}

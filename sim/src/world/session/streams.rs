//! Steps core's [`WatchSession`] and [`WatchGuard`], as the server's watch handlers do.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_core::session::{
    CancelReason, Credentials, Credit, Denial, Permit, StreamLimits, WatchControl, WatchGuard,
    WatchLink, WatchOptions, WatchResponse, WatchSession,
};
use quorate_core::store::v3::Watch;
use quorate_core::store::{Auth, Event, NodeKinds, Path};
use quorate_core::{Index, WatchId};

use super::link::V2_CREDIT;
use super::request::access;
use super::task::{Context, Flow};
use crate::check::session::{Intent, Login, StreamCheck, StreamRequest, TrueState, V2WatchCheck};
use crate::check::{Verdict, Violation, ensure};
use crate::marks::CoverageMark;

/// One call of the v3 Watch service.
#[derive(Debug)]
pub(super) struct Stream {
    machine: WatchSession,
    pub requests: VecDeque<StreamRequest>,
    creating: Option<(Watch, WatchOptions)>,
    /// The version of the users and roles at the last change that the task has handled.
    signaled: Index,
    check: StreamCheck,
}

impl Stream {
    pub(super) fn new(limits: StreamLimits) -> Self {
        Self {
            machine: WatchSession::new(limits),
            requests: VecDeque::new(),
            creating: None,
            signaled: Index::ZERO,
            check: StreamCheck::default(),
        }
    }

    pub(super) fn step(&mut self, cx: &mut Context<'_>) -> Result<Flow, Violation> {
        if let Some(response) = self.machine.poll(cx.link) {
            return self.send(cx, &response);
        }
        cx.check(|true_state| self.check.check_cancel_handled(true_state))?;
        // Like `select!`, take any of the sources that are ready.
        let has_request = self.machine.accepts_requests() && !self.requests.is_empty();
        let has_auth_change = self.signaled != cx.link.auth_version();
        let has_update = !cx.link.inbox.is_empty();
        let ready = [has_update, has_request, has_auth_change];
        if ready == [false; 3] {
            return Ok(Flow::Wait);
        }
        // The arms are positions in `ready`: the member's updates, a client's request, and changed
        // users or roles.
        match cx.draw.weighted(&ready.map(u64::from)) {
            0 => {
                while let Some(notification) = cx.link.read() {
                    self.check.on_update(&notification.update);
                    self.machine
                        .on_notification(cx.link, cx.login, notification);
                    if !self.machine.can_combine() || cx.draw.one_in(8) {
                        break;
                    }
                }
            }
            1 => return Ok(self.on_request(cx)),
            _ => {
                self.signaled = cx.link.auth_version();
                self.machine.on_auth_change(cx.link, cx.login);
            }
        }
        Ok(Flow::Continue)
    }

    /// Creates or rejects the requested watch, once the permission on its keys is decided.
    pub(super) fn on_authorized(&mut self, cx: &mut Context<'_>, verdict: Result<(), Denial>) {
        let (filter, options) = self.creating.take().expect("a watch was requested");
        if let Some(true_state) = cx.true_state {
            let request = (filter.clone(), options);
            self.check
                .on_create(true_state, request, verdict, cx.link.may_refuse());
        }
        self.machine.create(cx.link, filter, options, verdict);
    }

    pub(super) fn check_idle(&mut self, true_state: TrueState<'_>, login: &Login) -> Verdict {
        self.check.check_idle(true_state, login)?;
        ensure(
            self.requests.is_empty(),
            "S4",
            &[true_state.node_index],
            || format!("{self:?} no longer reads requests"),
        )
    }

    fn on_request(&mut self, cx: &mut Context<'_>) -> Flow {
        match self.requests.pop_front().expect("a request is waiting") {
            StreamRequest::Create(filter, options) => {
                let keys = filter.keys.clone();
                self.creating = Some((filter, options));
                return cx.start_request(Intent::Range(keys));
            }
            StreamRequest::Cancel(id) => {
                self.check.on_cancel(id);
                self.machine.cancel(id);
            }
            StreamRequest::Progress => {
                cx.true_state
                    .inspect(|&true_state| self.check.on_progress_request(true_state, cx.login));
                self.machine.request_progress(cx.link, cx.login);
            }
            StreamRequest::Timer => {
                let has_sent = !cx.link.outgoing.borrow().is_empty();
                // The checker needs to know whether anything is in flight between the member and
                // the stream.
                let is_quiet = cx.is_member_idle && cx.link.is_drained() && !has_sent;
                cx.true_state
                    .inspect(|&true_state| self.check.on_timer(true_state, is_quiet));
                self.machine.on_progress_timer(cx.link);
            }
        }
        Flow::Continue
    }

    fn send(&mut self, cx: &mut Context<'_>, response: &WatchResponse) -> Result<Flow, Violation> {
        cx.check(|true_state| self.check.on_response(true_state, cx.login, response))?;
        let is_revoked = matches!(
            response,
            WatchResponse::Canceled {
                reason: CancelReason::Denied(_),
                ..
            }
        );
        cx.mark_if(is_revoked, CoverageMark::WatchRevoked);
        let is_creation = matches!(response, WatchResponse::Created { .. });
        cx.mark_if(
            is_creation && !self.machine.accepts_requests(),
            CoverageMark::ResponseDeferred,
        );
        Ok(if matches!(response, WatchResponse::Stopped) {
            Flow::Done
        } else if cx.draw.one_in(6) {
            // The connection takes no more data for now.
            Flow::Yield
        } else {
            Flow::Continue
        })
    }
}

#[derive(Debug)]
pub(super) struct V2Watch {
    pub watch: WatchId,
    guard: WatchGuard,
    /// The watched key, if the client may read only below it. An event with its value ends the
    /// watch.
    hidden_key: Option<Path>,
    credit: Credit,
    /// An event that is not sent until the permissions have been checked again.
    held: Option<Arc<Event>>,
    /// While the password is being hashed, the version of the users to check it against.
    verifying: Option<Arc<Auth>>,
    pub check: V2WatchCheck,
}

impl V2Watch {
    pub(super) fn new(watch: WatchId, intent: &Intent, permit: &Permit) -> Self {
        let Intent::Watch(raw_path, filter) = intent.clone() else {
            unreachable!("{intent:?} opens no watch");
        };
        Self {
            watch,
            guard: WatchGuard::new(access(intent), permit),
            hidden_key: permit.kinds().hidden_key(&filter.path),
            credit: Credit::new(V2_CREDIT.div_ceil(2)),
            held: None,
            verifying: None,
            check: V2WatchCheck {
                raw_path,
                filter,
                allowed_at: permit.version(),
            },
        }
    }

    pub(super) fn step(&mut self, cx: &mut Context<'_>) -> Result<Flow, Violation> {
        // 1. Finish the permission check that an earlier step has begun. A denial ends the watch.
        if let Some(auth) = self.verifying.take()
            && self.guard.check(&auth, cx.login.identify(&auth)).is_err()
        {
            cx.mark_if(true, CoverageMark::V2WatchRevoked);
            cx.check(|true_state| self.check.check_denial(true_state, cx.login, None))?;
            return Ok(Flow::Done);
        }
        // 2. Take the next event, ignoring those of a watch that this one has replaced.
        if self.held.is_none()
            && let Some((watch, event)) = cx.link.v2_inbox.pop_front()
        {
            cx.link.check.on_read(watch, 1);
            if watch != self.watch {
                return Ok(Flow::Continue);
            }
            if let Some(events) = self.credit.consume(1) {
                cx.link.send(WatchControl::Credit(watch, events));
            }
            if self
                .hidden_key
                .iter()
                .any(|key| NodeKinds::reveals_key(&event, key))
            {
                cx.check(|true_state| self.check.check_denial(true_state, cx.login, Some(&event)))?;
                return Ok(Flow::Done);
            }
            self.held = Some(event);
        }
        // 3. If users or roles have changed since the last check, begin another before sending
        // anything.
        if !self.guard.is_current(cx.link.auth_version()) {
            self.verifying = Some(cx.link.auth());
            return Ok(if cx.draw.percent(50) {
                Flow::Yield
            } else {
                Flow::Continue
            });
        }
        // 4. Send the event, which here means to check it.
        let Some(event) = self.held.take() else {
            return Ok(Flow::Wait);
        };
        cx.check(|true_state| self.check.check_event(true_state, cx.login, &event))?;
        Ok(Flow::Continue)
    }
}

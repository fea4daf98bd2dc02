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
use crate::marks::Mark;

#[derive(Debug)]
pub(super) struct Stream {
    machine: WatchSession,
    pub requests: VecDeque<StreamRequest>,
    creating: Option<(Watch, WatchOptions)>,
    /// The version of the users and roles at the last change that the task has handled.
    signaled: Index,
    check: StreamCheck,
}

#[derive(Clone, Copy)]
enum Source {
    Updates,
    Request,
    AuthChange,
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
        match self.select(cx) {
            None => return Ok(Flow::Wait),
            Some(Source::Updates) => {
                while let Some(notification) = cx.link.read() {
                    self.check.on_update(&notification.update);
                    self.machine
                        .on_notification(cx.link, cx.login, notification);
                    if !self.machine.can_combine() || cx.draw.one_in(8) {
                        break;
                    }
                }
            }
            Some(Source::Request) => return Ok(self.on_request(cx)),
            Some(Source::AuthChange) => {
                self.signaled = cx.link.auth_version();
                self.machine.on_auth_change(cx.link, cx.login);
            }
        }
        Ok(Flow::Continue)
    }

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

    /// Like `select!`, takes any of the sources that are ready.
    fn select(&self, cx: &mut Context<'_>) -> Option<Source> {
        let has_request = self.machine.accepts_requests() && !self.requests.is_empty();
        let sources = [
            (Source::Updates, !cx.link.inbox.is_empty()),
            (Source::Request, has_request),
            (Source::AuthChange, self.signaled != cx.link.auth_version()),
        ];
        let weights = sources.map(|(_, is_ready)| u64::from(is_ready));
        (weights.contains(&1)).then(|| sources[cx.draw.weighted(&weights)].0)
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
                // Whether nothing is in flight between the member and the stream.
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
        cx.mark_if(is_revoked, Mark::WatchRevoked);
        let is_creation = matches!(response, WatchResponse::Created { .. });
        cx.mark_if(
            is_creation && !self.machine.accepts_requests(),
            Mark::ResponseDeferred,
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
    /// The watched key, if the client may read only below it. Its value would end the watch.
    hidden_key: Option<Path>,
    credit: Credit,
    /// An event that is not sent until the permissions have been checked again.
    held: Option<Arc<Event>>,
    /// While the password is being hashed, the version of the users to check it against.
    verifying: Option<Arc<Auth>>,
    pub check: V2WatchCheck,
}

enum Received {
    Nothing,
    ForReplacedWatch,
    Hidden(Arc<Event>),
    Visible(Arc<Event>),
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
        if let Some(auth) = self.verifying.take()
            && self.guard.check(&auth, cx.login.identify(&auth)).is_err()
        {
            cx.mark_if(true, Mark::V2WatchRevoked);
            return self.deny(cx, None);
        }
        if self.held.is_none() {
            match self.receive(cx) {
                Received::Nothing => {}
                Received::ForReplacedWatch => return Ok(Flow::Continue),
                Received::Hidden(event) => return self.deny(cx, Some(&event)),
                Received::Visible(event) => self.held = Some(event),
            }
        }
        if !self.guard.is_current(cx.link.auth_version()) {
            self.verifying = Some(cx.link.auth());
            let is_slow = cx.draw.percent(50);
            return Ok(if is_slow { Flow::Yield } else { Flow::Continue });
        }
        let Some(event) = self.held.take() else {
            return Ok(Flow::Wait);
        };
        cx.check(|true_state| self.check.check_event(true_state, cx.login, &event))?;
        Ok(Flow::Continue)
    }

    fn receive(&mut self, cx: &mut Context<'_>) -> Received {
        let Some((watch, event)) = cx.link.v2_inbox.pop_front() else {
            return Received::Nothing;
        };
        cx.link.check.on_read(watch, 1);
        if watch != self.watch {
            return Received::ForReplacedWatch;
        }
        if let Some(events) = self.credit.consume(1) {
            cx.link.send(WatchControl::Credit(watch, events));
        }
        match &self.hidden_key {
            Some(key) if NodeKinds::reveals_key(&event, key) => Received::Hidden(event),
            Some(_) | None => Received::Visible(event),
        }
    }

    fn deny(&self, cx: &Context<'_>, hidden: Option<&Event>) -> Result<Flow, Violation> {
        cx.check(|true_state| self.check.check_denial(true_state, cx.login, hidden))?;
        Ok(Flow::Done)
    }
}

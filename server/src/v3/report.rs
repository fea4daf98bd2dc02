//! Reports a call when it ends, also if its client has left: the metrics, `top`, the log of slow
//! requests and the security log all get what its record says.

use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use quorate_core::replica::Impairment;
use quorate_core::session::Need;
use tokio::time::Instant;
use tonic::{Code, Result, Status};

use super::call::Call;
use super::methods::{KV, UNTIMED};
use super::wire::json;
use super::{audit, error, failover};
use crate::telemetry::timing::Times;
use crate::telemetry::trace;
use crate::usage::Outcome;

/// Owns a call, and reports it when dropped.
pub(super) struct Reporter {
    pub(super) call: Arc<Call>,
    /// The request message, once it is read.
    pub(super) request: Option<Bytes>,
    pub(super) deadline: Option<Instant>,
    /// Why the member could not keep up as the call arrived, if so. It may recover before the call
    /// fails.
    pub(super) impairment: Option<Impairment>,
    /// Whether the caller had valid credentials, or needed none. Set only if writes are audited.
    pub(super) is_identified: bool,
    /// The length of a unary response that is encoded whole.
    pub(super) length: Option<u64>,
    /// Whether a stream has begun, and so is logged already.
    is_open: bool,
}

impl Reporter {
    pub(super) fn new(call: Arc<Call>) -> Self {
        Self {
            impairment: call.node.impairment(),
            call,
            request: None,
            deadline: None,
            is_identified: false,
            length: None,
            is_open: false,
        }
    }

    /// Must succeed before the handler starts. Fails if the audit log could not record the call.
    pub(super) async fn admit(&mut self) -> Result<()> {
        let (call, log) = (&self.call, &self.call.api.security_log);
        if log.audits_writes() {
            let admitted = log.admit(|| audit::kind(self, true)).await;
            admitted.map_err(|stalled| Status::unavailable(stalled.to_string()))?;
            self.is_identified = call.caller.check(call.node.auth(), Need::User).is_ok();
        }
        call.record.facts(|facts| facts.outcome = Outcome::Running);
        Ok(())
    }

    /// Logs a call whose stream of responses begins. It may last for days.
    pub(super) fn open(&mut self) {
        if self.call.method().has(KV) {
            self.time(StatusCode::OK, self.call.record.age());
        }
        audit::write(self, &Outcome::Succeeded, None);
        (self.is_open, self.request, self.impairment) = (true, None, None);
    }

    pub(super) fn succeed(&self) {
        (self.call.record).facts(|facts| facts.outcome = Outcome::Succeeded);
    }

    /// Records the failure of the call, and returns the error to send.
    pub(super) fn fail(&self, cause: Status) -> Status {
        let status = failover::redirect(&self.call, self.impairment, cause.clone());
        error::report_overload(&self.call.record, &status);
        self.call.record.facts(|facts| {
            let has_started = matches!(facts.outcome, Outcome::Running);
            facts.outcome = Outcome::Failed {
                cause,
                code: status.code(),
                has_started,
            };
        });
        status
    }

    fn time(&self, status: StatusCode, whole: std::time::Duration) {
        let (call, times) = (&self.call, Times { whole, parts: None });
        let (slow, record) = (&call.member().slow, &call.record);
        slow.observe(&call.node, record, &call.head, status, &times, self.length);
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        let (call, took) = (&self.call, self.call.record.age());
        let (mut outcome, revision, is_write, is_traced) = call.record.facts(|facts| {
            let is_write = facts.submitted.map(|_| facts.is_write);
            (
                std::mem::take(&mut facts.outcome),
                facts.revision,
                is_write,
                facts.traced.is_some(),
            )
        });
        if matches!(outcome, Outcome::Waiting | Outcome::Running)
            && self.deadline.is_some_and(|it| it <= Instant::now())
        {
            let cause = call.timeout_error();
            outcome = Outcome::Failed {
                code: cause.code(),
                cause,
                has_started: matches!(outcome, Outcome::Running),
            };
        }
        let code = match outcome {
            Outcome::Succeeded => Code::Ok,
            Outcome::Failed { code, .. } => code,
            Outcome::Waiting | Outcome::Running => Code::Cancelled,
        };
        (call.api.metrics).on_end(call.method, code, took, is_write);
        if is_traced {
            trace::update(&call.record, |it| it.code = Some(code));
        }
        if self.is_open {
            return;
        }
        if matches!(
            code,
            Code::Unavailable
                | Code::ResourceExhausted
                | Code::DeadlineExceeded
                | Code::Internal
                | Code::DataLoss
        ) {
            call.api.member.monitoring.activity.add_failure();
        }
        if code != Code::Cancelled && !call.method().has(UNTIMED) {
            self.length = self.length.or((code != Code::Ok).then_some(0));
            self.time(json::http_status(code), took);
        }
        audit::write(self, &outcome, revision);
    }
}

//! Carries responses and watch updates from members to their tasks.
//!
//! A task's requests take the path of all other clients, so the checkers of responses, queues and
//! watches see them too. They use the probe client's number, which the quota never refuses.

use std::sync::Arc;

use quorate_core::replica::{Reply, ReplyBody};
use quorate_core::store::v3::{Error, Notification, WatchUpdate};
use quorate_core::store::{self, HistoryLost, Refusal};
use quorate_core::{Instant, RequestError, RequestId, WatchId};

use super::link::{V2_CREDIT, task_of};
use super::task::Task;
use super::{SessionEvent, Tasks};
use crate::check::Verdict;
use crate::check::consistency::linearizability::Invocation;
use crate::check::session::{RequestCheck, Submission, lease_checked};
use crate::env::clock::Time;
use crate::workload::client::Attempt;

/// Whether this is a task's write with an ID. Such a write may get the stored response of an
/// earlier request, which was a different command if it was authorized under other permissions.
pub(in crate::world) fn may_share_id(attempt: &Attempt) -> bool {
    task_of(attempt.operation).is_some()
        && matches!(attempt.request(), Invocation::Write(command) if command.client.is_some())
}

/// A fingerprint with which the checker matches a delivered update to the queued one.
fn digest(notification: &Notification) -> u64 {
    let position = match &notification.update {
        WatchUpdate::Events(batch) => batch.revision(),
        WatchUpdate::Created { revision } | WatchUpdate::Progress { revision } => -revision,
        WatchUpdate::Compacted { .. } | WatchUpdate::Ended(_) => 0,
    };
    notification.watch.unwrap_or_default().0 ^ (position.cast_unsigned() << 20)
}

impl Tasks<'_> {
    pub(super) fn forget_v2_watch(&mut self, watch: WatchId) {
        self.checks.streams.on_disconnect(watch);
        self.checks.streams.remove_stream(watch.0);
    }

    /// A member checks the permissions on a transaction's leases before it proposes it, so a
    /// refusal may have no log entry for the usual checkers. Handles such a refusal, and returns
    /// `None` for any other result.
    pub(in crate::world) fn refused_before_proposal(
        &mut self,
        request: RequestId,
        attempt: &Attempt,
        result: &Result<Reply, RequestError>,
    ) -> Option<Verdict> {
        let call = lease_checked(attempt.request())?;
        let mut verdict = Ok(());
        // The revision and the v3 error of a denial, or `None` if users or roles changed meanwhile.
        let v3 = match result {
            Err(RequestError::Store { error, .. }) if error.reason == Refusal::AuthChanged => None,
            Ok(Reply {
                header,
                body: ReplyBody::V3(outcome),
                ..
            }) if outcome.is_cheap() => {
                let (reply, _) = outcome.clone().evaluate(|_| Err(HistoryLost));
                if reply != Err(Error::PermissionDenied) {
                    return None;
                }
                if let Some(true_state) = self.true_state(attempt.node_index()) {
                    verdict =
                        RequestCheck::check_transaction_denial(true_state, call, header.index());
                }
                Some((outcome.revision(), reply))
            }
            Ok(_) | Err(_) => return None,
        };
        self.checks
            .on_session_response(attempt.node_index(), request);
        let result = result.clone().and_then(Reply::into_response);
        self.wake_with_response(attempt.operation, Submission { result, v3 });
        Some(verdict)
    }

    pub(in crate::world) fn respond_to_task(
        &mut self,
        attempt: &Attempt,
        response: Submission,
    ) -> Verdict {
        // The witness cannot judge a stored response to a different command.
        if self.checks.is_enabled() && !may_share_id(attempt) {
            let (ledger, model) = (&self.checks.ledger, &self.checks.model);
            let witness = &mut self.checks.witness;
            witness.on_response(
                attempt.operation,
                attempt.node_index(),
                &response.result,
                ledger,
                model,
            )?;
        }
        self.wake_with_response(attempt.operation, response);
        Ok(())
    }

    fn wake_with_response(&mut self, operation: u64, response: Submission) {
        self.checks.witness.on_finish(operation);
        for server in self.sessions.servers.values_mut() {
            server.on_response(operation, &response);
        }
        if let Some((id, task)) = self.sessions.owner(operation) {
            task.answer = Some(response);
            self.wake(id);
        }
    }

    pub(in crate::world) fn notify_task(
        &mut self,
        node_index: usize,
        notification: &Notification,
    ) -> Verdict {
        let (sessions, stream) = (&mut self.sessions, notification.stream);
        let Some(task) = task_of(stream).and_then(|id| sessions.tasks.get_mut(&id)) else {
            return Ok(());
        };
        self.checks.check_v3_update(node_index, notification)?;
        let link = &mut task.link;
        if let (Some(watch), WatchUpdate::Events(batch)) =
            (notification.watch, &notification.update)
        {
            link.check
                .on_charge(node_index, watch, batch.credit(), link.limits.credit_bytes)?;
        }
        link.check.on_queued(self.ctx.now, digest(notification));
        let due = sessions.pacer.push_v3(
            Instant(self.ctx.now.0),
            &mut link.outbox,
            notification.clone(),
        );
        let due = due.into_iter().flatten().collect();
        self.deliver_to_task(stream, due, Vec::new())
    }

    pub(in crate::world) fn notify_v2_task(
        &mut self,
        watch: WatchId,
        event: &Arc<store::Event>,
    ) -> Verdict {
        let sessions = &mut self.sessions;
        let Some(task) = task_of(watch.0).and_then(|id| sessions.tasks.get_mut(&id)) else {
            return Ok(());
        };
        let (link, item) = (&mut task.link, (watch, Arc::clone(event)));
        link.check.on_charge(task.node_index, watch, 1, V2_CREDIT)?;
        link.check.on_queued(self.ctx.now, event.id.index().0);
        let now = Instant(self.ctx.now.0);
        sessions.pacer.on_change(now, event.id.index().0, 1);
        let due = sessions
            .pacer
            .push(link.stream, &mut link.v2_outbox, item, 1);
        let due = due.into_iter().flatten().collect();
        self.deliver_to_task(watch.0, Vec::new(), due)
    }

    pub(in crate::world) fn end_v2_task(&mut self, watch: WatchId) {
        if let Some((id, task)) = self.sessions.owner(watch.0)
            && task.v2_watch() == Some(watch)
        {
            self.sessions.tasks.remove(&id);
            self.forget_v2_watch(watch);
        }
    }

    pub(super) fn deliver_due(&mut self) -> Verdict {
        self.sessions.is_delivery_scheduled = false;
        let streams: Vec<_> = self
            .sessions
            .pacer
            .poll(Instant(self.ctx.now.0))
            .into_iter()
            .flatten()
            .collect();
        for stream in streams {
            if let Some((_, Task { link, .. })) = self.sessions.owner(stream) {
                let notifications = link.outbox.take_due().collect();
                let events = link.v2_outbox.take_due().collect();
                self.deliver_to_task(stream, notifications, events)?;
            }
        }
        self.schedule_delivery();
        Ok(())
    }

    fn schedule_delivery(&mut self) {
        if let Some(at) = self.sessions.pacer.deadline()
            && !self.sessions.is_delivery_scheduled
        {
            self.sessions.is_delivery_scheduled = true;
            self.schedule_session(Time(at.0).max(self.ctx.now), SessionEvent::Deliver);
        }
    }

    fn deliver_to_task(
        &mut self,
        id: u64,
        notifications: Vec<Notification>,
        events: Vec<(WatchId, Arc<store::Event>)>,
    ) -> Verdict {
        self.schedule_delivery();
        let (
            id,
            Task {
                link, node_index, ..
            },
        ) = self.sessions.owner(id).expect("the task exists");
        link.check.check_delay(*node_index, self.ctx.now)?;
        let mut digests = notifications
            .iter()
            .map(digest)
            .chain(events.iter().map(|(_, event)| event.id.index().0));
        digests.try_for_each(|digest| link.check.on_delivered(*node_index, digest))?;
        if !notifications.is_empty() || !events.is_empty() {
            link.inbox.extend(notifications);
            link.v2_inbox.extend(events);
            self.wake(id);
        }
        Ok(())
    }
}

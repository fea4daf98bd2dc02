//! Checks a v3 watch stream's responses as its client sees them (S1 to S4), and their delivery:
//!
//! * **S5.** Pacing keeps the order of events and delays none by more than 50 ms. Unread events
//!   stay within their credit.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_core::session::{CancelReason, Denial, WatchOptions, WatchResponse};
use quorate_core::store::v3::{Watch, WatchUpdate};
use quorate_core::{EndReason, Index, WatchId};

use super::{Login, TrueState};
use crate::check::{Verdict, ensure};
use crate::env::clock::Time;

/// The watch ID in the response to a progress request.
const WHOLE_STREAM: i64 = -1;
const DELAY_MAX: Duration = Duration::from_millis(50);

#[derive(Clone, Debug)]
pub(crate) enum StreamRequest {
    Create(Watch, WatchOptions),
    Cancel(i64),
    Progress,
    Timer,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct StreamCheck {
    /// The create requests without a response, oldest first.
    creating: VecDeque<CreateRequest>,
    open: BTreeMap<i64, OpenWatch>,
    last_assigned: Option<i64>,
    /// The watch ID of a cancel request that must wait until those in `creating` are answered.
    canceling: Option<i64>,
    /// The progress requests that may still be answered.
    progress_requests: usize,
    /// The minimum revision in the response to the last of those requests.
    awaited_revision: Option<i64>,
    /// The reasons for which the member has ended watches, until the client is notified.
    unreported_ends: Vec<CancelReason>,
    is_stopping: bool,
}

#[derive(Clone, Debug)]
struct CreateRequest {
    filter: Watch,
    options: WatchOptions,
    authorized: Result<(), Denial>,
    applied: Index,
    may_be_duplicate: bool,
    may_be_busy: bool,
}

#[derive(Clone, Debug)]
struct OpenWatch {
    request: CreateRequest,
    /// The first revision that neither an event nor a progress notification has covered.
    next: i64,
    /// No event through this revision is outstanding.
    checked: i64,
    /// Whether it got events since the last progress timer.
    has_had_events: bool,
    needs_progress: bool,
}

impl StreamCheck {
    pub(crate) fn on_create(
        &mut self,
        actual: TrueState<'_>,
        (filter, options): (Watch, WatchOptions),
        authorized: Result<(), Denial>,
        may_be_busy: bool,
    ) {
        let id = options.id;
        // ID 0 lets the stream choose, so a pending request with ID 0 may take any ID.
        let is_pending = self
            .creating
            .iter()
            .any(|it| [0, id].contains(&it.options.id));
        let is_taken = id == WHOLE_STREAM || self.open.contains_key(&id) || is_pending;
        self.creating.push_back(CreateRequest {
            filter,
            options,
            authorized,
            applied: actual.applied,
            may_be_duplicate: id != 0 && is_taken,
            may_be_busy,
        });
    }

    pub(crate) const fn on_cancel(&mut self, id: i64) {
        self.canceling = Some(id);
    }

    pub(crate) fn on_progress_request(&mut self, actual: TrueState<'_>, login: &Login) {
        if login.user(actual.model.rights(actual.applied)).is_ok() {
            self.progress_requests += 1;
            self.awaited_revision = Some(actual.revision());
        }
    }

    /// `is_quiet` says that neither the member nor the stream has anything left to do.
    pub(crate) fn on_timer(&mut self, actual: TrueState<'_>, is_quiet: bool) {
        for watch in self.open.values_mut() {
            let is_idle = !std::mem::take(&mut watch.has_had_events);
            let has_started = watch.next <= actual.revision() + 1;
            watch.needs_progress |=
                is_quiet && is_idle && has_started && watch.request.options.progress_notify;
        }
    }

    /// Records an update that the stream reads from the member. `v3/watch.rs` has checked it.
    pub(crate) fn on_update(&mut self, update: &WatchUpdate) {
        match *update {
            WatchUpdate::Compacted { compact_revision } => {
                self.unreported_ends
                    .push(CancelReason::Compacted(compact_revision));
            }
            WatchUpdate::Ended(EndReason::Busy) => self.unreported_ends.push(CancelReason::Busy),
            WatchUpdate::Ended(EndReason::Stopping) => self.is_stopping = true,
            WatchUpdate::Ended(_) => self.unreported_ends.push(CancelReason::HistoryLost),
            WatchUpdate::Created { .. } | WatchUpdate::Events(_) | WatchUpdate::Progress { .. } => {
            }
        }
    }

    pub(crate) fn on_response(
        &mut self,
        actual: TrueState<'_>,
        login: &Login,
        response: &WatchResponse,
    ) -> Verdict {
        let (property, is_valid_response) = match *response {
            WatchResponse::Created { id, revision } => {
                ("S1", self.is_valid_creation(actual, login, id, revision))
            }
            WatchResponse::Rejected(reason) => {
                ("S1", self.is_valid_rejection(actual, login, reason))
            }
            WatchResponse::Events {
                id,
                options,
                ref batch,
            } => {
                let sent = |previous: Option<_>| previous.filter(|_| options.prev_kv);
                let events = batch
                    .events()
                    .map(|it| (it.is_delete, it.kv, sent(it.prev_kv)));
                let watch = self
                    .open
                    .get_mut(&id)
                    .filter(|it| it.request.options == options);
                let Some(watch) = watch else {
                    return actual
                        .ensure(false, "S2", || format!("events for the unknown watch {id}"));
                };
                let (filter, revision) = (&watch.request.filter, batch.revision());
                let mut versions = actual.model.rights_since_revision(revision);
                let is_allowed = versions.any(|it| login.may_read(it, &filter.keys).is_ok());
                actual.ensure(is_allowed, "U2", || {
                    format!("{login:?} receives revision {revision} of the forbidden {filter:?}")
                })?;
                let expected = actual.model.v3.events(filter, watch.next, revision);
                let expected =
                    expected.map(|it| (it.is_delete, it.kv.clone(), sent(it.prev_kv.clone())));
                let is_valid_response = !batch.is_empty() && events.eq(expected);
                watch.next = revision + 1;
                (watch.has_had_events, watch.needs_progress) = (true, false);
                ("S2", is_valid_response)
            }
            WatchResponse::Progress { id, revision } => {
                ("S3", self.is_valid_progress(actual, id, revision))
            }
            WatchResponse::Canceled { id, reason } => {
                ("S1", self.is_valid_cancellation(actual, login, id, reason))
            }
            WatchResponse::Stopped => ("S1", self.is_stopping),
        };
        actual.ensure(is_valid_response, property, || {
            format!("{login:?} receives the invalid response {response:?} on {self:?}")
        })
    }

    /// S1: a cancel request takes effect as soon as the earlier create requests are answered.
    pub(crate) fn check_cancel_handled(&mut self, actual: TrueState<'_>) -> Verdict {
        if !self.creating.is_empty() {
            return Ok(());
        }
        let canceled = self.canceling.take();
        let is_ignored = canceled.is_some_and(|id| self.open.contains_key(&id));
        actual.ensure(!is_ignored, "S1", || {
            format!("the request to cancel {canceled:?} is ignored on {self:?}")
        })
    }

    /// S4, U2: on an idle member, a client is owed nothing, and has only permitted watches.
    pub(crate) fn check_idle(&mut self, actual: TrueState<'_>, login: &Login) -> Verdict {
        let (model, revision) = (actual.model, actual.revision());
        for watch in self.open.values_mut() {
            let filter = &watch.request.filter;
            let verdict = login.may_read(model.rights(actual.applied), &filter.keys);
            actual.ensure(verdict.is_ok(), "U2", || {
                format!("{watch:?} of {login:?} stays open after a revocation")
            })?;
            let first = watch.next.max(watch.checked + 1);
            let missed = model.v3.events(filter, first, revision).next();
            actual.ensure(missed.is_none() && !watch.needs_progress, "S4", || {
                format!("{watch:?} is stalled; its first missing event is {missed:?}")
            })?;
            watch.checked = revision;
        }
        // A progress request may stay unanswered while some watch starts at a future revision.
        let has_future_watch = self.open.values().any(|it| it.next > revision + 1);
        let has_unanswered =
            !self.creating.is_empty() || self.awaited_revision.is_some() && !has_future_watch;
        actual.ensure(!has_unanswered, "S4", || {
            format!("a request is not answered on {self:?}")
        })
    }

    fn is_valid_creation(
        &mut self,
        actual: TrueState<'_>,
        login: &Login,
        id: i64,
        revision: i64,
    ) -> bool {
        let Some(request) = self.creating.pop_front() else {
            return false;
        };
        let has_valid_id = match request.options.id {
            0 if id < 0 => false,
            // The stream assigns the ID, and must assign rising ones.
            0 => {
                let previous = self.last_assigned.replace(id);
                previous < Some(id)
            }
            chosen => id == chosen && id != WHOLE_STREAM,
        };
        let keys = &request.filter.keys;
        let mut versions = actual.model.rights_since(request.applied);
        let is_valid = request.authorized.is_ok()
            && !keys.is_empty()
            && revision >= actual.model.v3.revision_at(request.applied)
            && versions.any(|rights| login.may_read(rights, keys).is_ok());
        let watch = OpenWatch {
            next: match request.filter.start_revision {
                0 => revision + 1,
                start => start,
            },
            request,
            checked: 0,
            has_had_events: false,
            needs_progress: false,
        };
        self.open.insert(id, watch).is_none() && has_valid_id && is_valid
    }

    fn is_valid_rejection(
        &mut self,
        actual: TrueState<'_>,
        login: &Login,
        reason: CancelReason,
    ) -> bool {
        let Some(request) = self.creating.pop_front() else {
            return false;
        };
        match (request.authorized, reason) {
            (Err(denial), _) => reason == CancelReason::Denied(denial),
            (_, CancelReason::Denied(denial)) => request.is_denied(actual, login, denial),
            (_, CancelReason::EmptyRange) => request.filter.keys.is_empty(),
            (_, CancelReason::DuplicateId) => request.may_be_duplicate,
            (_, CancelReason::Busy) => request.may_be_busy || self.take_unreported_end(reason),
            _ => false,
        }
    }

    fn is_valid_cancellation(
        &mut self,
        actual: TrueState<'_>,
        login: &Login,
        id: i64,
        reason: CancelReason,
    ) -> bool {
        let Some(watch) = self.open.remove(&id) else {
            return false;
        };
        if let CancelReason::Denied(denial) = reason {
            watch.request.is_denied(actual, login, denial)
        } else if reason == CancelReason::Requested {
            self.canceling.take() == Some(id)
        } else {
            self.take_unreported_end(reason)
        }
    }

    /// Whether the progress was requested and skips no event. Also advances the watches it covers.
    fn is_valid_progress(&mut self, actual: TrueState<'_>, id: i64, revision: i64) -> bool {
        let advance = |watch: &mut OpenWatch| {
            let mut events = actual
                .model
                .v3
                .events(&watch.request.filter, watch.next, revision);
            let skips_nothing = events.next().is_none() && watch.next <= revision + 1;
            drop(events);
            watch.next = revision + 1;
            skips_nothing
        };
        if id != WHOLE_STREAM {
            return self.open.get_mut(&id).is_some_and(|watch| {
                watch.needs_progress = false;
                watch.request.options.progress_notify && advance(watch)
            });
        }
        if self.awaited_revision.is_some_and(|it| it <= revision) {
            self.awaited_revision = None;
        }
        let was_requested = self.progress_requests > 0;
        self.progress_requests = self.progress_requests.saturating_sub(1);
        was_requested && self.open.values_mut().all(advance)
    }

    /// Whether the member has ended a watch for `reason`. Each such end justifies one response.
    fn take_unreported_end(&mut self, reason: CancelReason) -> bool {
        let position = self.unreported_ends.iter().position(|&it| it == reason);
        position.map(|at| self.unreported_ends.remove(at)).is_some()
    }
}

impl CreateRequest {
    fn is_denied(&self, actual: TrueState<'_>, login: &Login, denial: Denial) -> bool {
        let mut versions = actual.model.rights_since(self.applied);
        versions.any(|rights| login.may_read(rights, &self.filter.keys) == Err(denial))
    }
}

/// S5: checks the delivery of items from a member's outbox to one reader.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeliveryCheck {
    queued: VecDeque<(Time, u64)>,
    unread: BTreeMap<WatchId, u64>,
}

impl DeliveryCheck {
    pub(crate) fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    /// Only the last batch that is queued for `watch` may exceed its `credit`.
    pub(crate) fn on_charge(
        &mut self,
        node_index: usize,
        watch: WatchId,
        cost: u32,
        credit: u32,
    ) -> Verdict {
        let unread = self.unread.entry(watch).or_default();
        let before = std::mem::replace(unread, *unread + u64::from(cost));
        ensure(before < credit.into(), "S5", &[node_index], || {
            format!("{watch} has {before} unread, and gets more despite its credit of {credit}")
        })
    }

    pub(crate) fn on_read(&mut self, watch: WatchId, cost: u32) {
        *self.unread.entry(watch).or_default() -= u64::from(cost);
    }

    pub(crate) fn on_queued(&mut self, now: Time, digest: u64) {
        self.queued.push_back((now, digest));
    }

    pub(crate) fn on_delivered(&mut self, node_index: usize, digest: u64) -> Verdict {
        let next = self.queued.pop_front().map(|(_, digest)| digest);
        ensure(next == Some(digest), "S5", &[node_index], || {
            format!("item {digest} is delivered instead of {next:?}")
        })
    }

    pub(crate) fn check_delay(&self, node_index: usize, now: Time) -> Verdict {
        let waited = self.queued.front().map(|&(at, _)| now.since(at));
        ensure(waited <= Some(DELAY_MAX), "S5", &[node_index], || {
            format!("an item has waited in an outbox for {waited:?}")
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::store::v3::KeyRange;

    use super::*;
    use crate::check::ledger::Ledger;
    use crate::check::model::Model;
    use crate::check::testing::id_of;

    #[test]
    fn s1_a_rejection_must_not_overtake_an_earlier_creation() {
        let (model, ledger) = (Model::new(), Ledger::default());
        let actual = TrueState {
            model: &model,
            ledger: &ledger,
            node_index: 0,
            applied: Index::ZERO,
            acknowledged: Index::ZERO,
        };
        let mut check = StreamCheck::default();
        for end in [b"z", b"a"] {
            let filter = Watch {
                keys: KeyRange::new(b"m", end),
                ..Watch::default()
            };
            check.on_create(actual, (filter, WatchOptions::default()), Ok(()), false);
        }
        let created = WatchResponse::Created { id: 0, revision: 0 };
        let rejected = WatchResponse::Rejected(CancelReason::EmptyRange);
        let login = Login::Anonymous;
        let result = check.clone().on_response(actual, &login, &rejected);
        assert_eq!(id_of(&result), "S1");
        assert_eq!(check.on_response(actual, &login, &created), Ok(()));
        assert_eq!(id_of(&check.check_idle(actual, &login)), "S4");
        assert_eq!(check.on_response(actual, &login, &rejected), Ok(()));
        assert_eq!(check.check_idle(actual, &login), Ok(()));
    }
}

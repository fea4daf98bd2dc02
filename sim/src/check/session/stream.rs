//! S1 to S5: the responses of a v3 watch stream as its client sees them, and their delivery.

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
/// The longest time for which pacing may hold an event back.
const DELAY_MAX: Duration = Duration::from_millis(50);

/// What a stream's task can be asked to do.
#[derive(Clone, Debug)]
pub(crate) enum StreamRequest {
    Create(Watch, WatchOptions),
    Cancel(i64),
    Progress,
    /// The timer for periodic progress fires.
    Timer,
}

/// Follows one stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamCheck {
    /// The create requests without a response, oldest first.
    creating: VecDeque<Create>,
    open: BTreeMap<i64, Open>,
    last_assigned: Option<i64>,
    /// The cancel request that waits for `creating`.
    canceling: Option<i64>,
    /// The progress requests that may still be answered.
    progress_requests: usize,
    /// The revision that progress must reach for the last of them.
    awaited: Option<i64>,
    /// The ends that the member has reported, and that the client has not been told of.
    reported: Vec<CancelReason>,
    is_stopping: bool,
}

#[derive(Clone, Debug)]
struct Create {
    filter: Watch,
    options: WatchOptions,
    authorized: Result<(), Denial>,
    /// What the member had applied when it got the request.
    applied: Index,
    may_be_duplicate: bool,
    may_be_busy: bool,
}

#[derive(Clone, Debug)]
struct Open {
    request: Create,
    /// The first revision that has been neither delivered nor promised.
    next: i64,
    /// No event through this revision is outstanding.
    checked: i64,
    has_had_events: bool,
    is_owed_progress: bool,
}

impl StreamCheck {
    pub(crate) fn creates(
        &mut self,
        truth: TrueState<'_>,
        (filter, options): (Watch, WatchOptions),
        authorized: Result<(), Denial>,
        may_be_busy: bool,
    ) {
        let id = options.id;
        let is_pending = self
            .creating
            .iter()
            .any(|it| [0, id].contains(&it.options.id));
        let is_taken = id == WHOLE_STREAM || self.open.contains_key(&id) || is_pending;
        self.creating.push_back(Create {
            filter,
            options,
            authorized,
            applied: truth.applied,
            may_be_duplicate: id != 0 && is_taken,
            may_be_busy,
        });
    }

    pub(crate) const fn cancels(&mut self, id: i64) {
        self.canceling = Some(id);
    }

    pub(crate) fn requests_progress(&mut self, truth: TrueState<'_>, login: &Login) {
        if login.user(truth.model.rights(truth.applied)).is_ok() {
            self.progress_requests += 1;
            self.awaited = Some(truth.revision());
        }
    }

    /// `is_quiet` says that neither the member nor the stream has anything left to do.
    pub(crate) fn timer_fires(&mut self, truth: TrueState<'_>, is_quiet: bool) {
        for watch in self.open.values_mut() {
            let is_idle = !std::mem::take(&mut watch.has_had_events);
            let has_started = watch.next <= truth.revision() + 1;
            watch.is_owed_progress |=
                is_quiet && is_idle && has_started && watch.request.options.progress_notify;
        }
    }

    /// The stream reads an update, which A4 to A6 have checked.
    pub(crate) fn reads(&mut self, update: &WatchUpdate) {
        match *update {
            WatchUpdate::Compacted { compact_revision } => {
                self.reported
                    .push(CancelReason::Compacted(compact_revision));
            }
            WatchUpdate::Ended(EndReason::Busy) => self.reported.push(CancelReason::Busy),
            WatchUpdate::Ended(EndReason::Stopping) => self.is_stopping = true,
            WatchUpdate::Ended(_) => self.reported.push(CancelReason::HistoryLost),
            WatchUpdate::Created { .. } | WatchUpdate::Events(_) | WatchUpdate::Progress { .. } => {
            }
        }
    }

    pub(crate) fn responds(
        &mut self,
        truth: TrueState<'_>,
        login: &Login,
        response: &WatchResponse,
    ) -> Verdict {
        let (id, is_right) = match *response {
            WatchResponse::Created { id, revision } => {
                ("S1", self.created(truth, login, id, revision))
            }
            WatchResponse::Rejected(reason) => ("S1", self.rejected(truth, login, reason)),
            WatchResponse::Events {
                id,
                options,
                ref batch,
            } => {
                let events = batch.events().map(|it| (it.is_delete, it.kv, it.prev_kv));
                let watch = self
                    .open
                    .get_mut(&id)
                    .filter(|it| it.request.options == options);
                let Some(watch) = watch else {
                    return truth
                        .ensure(false, "S2", || format!("events for the unknown watch {id}"));
                };
                let (filter, revision) = (&watch.request.filter, batch.revision());
                let mut versions = truth.model.rights_since_revision(revision);
                let is_allowed = versions.any(|it| login.may_read(it, &filter.keys).is_ok());
                truth.ensure(is_allowed, "U2", || {
                    format!("{login:?} receives revision {revision} of the forbidden {filter:?}")
                })?;
                let expected = truth.model.v3.events(filter, watch.next, revision);
                let expected = expected.map(|it| (it.is_delete, it.kv.clone(), it.prev_kv.clone()));
                let is_right = !batch.is_empty() && events.eq(expected);
                watch.next = revision + 1;
                (watch.has_had_events, watch.is_owed_progress) = (true, false);
                ("S2", is_right)
            }
            WatchResponse::Progress { id, revision } => ("S3", self.progress(truth, id, revision)),
            WatchResponse::Canceled { id, reason } => {
                ("S1", self.canceled(truth, login, id, reason))
            }
            WatchResponse::Stopped | _ => ("S1", self.is_stopping),
        };
        truth.ensure(is_right, id, || {
            format!("{login:?} receives {response:?} on {self:?}")
        })
    }

    /// S1: once the earlier create requests are answered, so is a cancel request.
    pub(crate) fn has_no_response(&mut self, truth: TrueState<'_>) -> Verdict {
        let canceled = self.canceling.take_if(|_| self.creating.is_empty());
        let is_ignored = canceled.is_some_and(|id| self.open.contains_key(&id));
        truth.ensure(!is_ignored, "S1", || {
            format!("the request to cancel {canceled:?} is ignored on {self:?}")
        })
    }

    /// S4, U2: on an idle member, a client that has read everything is owed nothing, and has only
    /// watches that it is allowed to have.
    pub(crate) fn rests(&mut self, truth: TrueState<'_>, login: &Login) -> Verdict {
        let (model, revision) = (truth.model, truth.revision());
        for watch in self.open.values_mut() {
            let filter = &watch.request.filter;
            let verdict = login.may_read(model.rights(truth.applied), &filter.keys);
            truth.ensure(verdict.is_ok(), "U2", || {
                format!("{watch:?} of {login:?} stays open after a revocation")
            })?;
            let first = watch.next.max(watch.checked + 1);
            let missed = model.v3.events(filter, first, revision).next();
            truth.ensure(missed.is_none() && !watch.is_owed_progress, "S4", || {
                format!("{watch:?} is silent; its first missing event is {missed:?}")
            })?;
            watch.checked = revision;
        }
        let is_held_up = self.open.values().any(|it| it.next > revision + 1);
        let is_owed = !self.creating.is_empty() || self.awaited.is_some() && !is_held_up;
        truth.ensure(!is_owed, "S4", || {
            format!("a request is not answered on {self:?}")
        })
    }

    fn created(&mut self, truth: TrueState<'_>, login: &Login, id: i64, revision: i64) -> bool {
        let Some(request) = self.creating.pop_front() else {
            return false;
        };
        let has_right_id = match request.options.id {
            0 => id >= 0 && self.last_assigned.replace(id) < Some(id),
            chosen => id == chosen && id != WHOLE_STREAM,
        };
        let keys = &request.filter.keys;
        let mut versions = truth.model.rights_since(request.applied);
        let is_valid = request.authorized.is_ok()
            && !keys.is_empty()
            && revision >= truth.model.v3.revision_at(request.applied)
            && versions.any(|rights| login.may_read(rights, keys).is_ok());
        let watch = Open {
            next: match request.filter.start_revision {
                0 => revision + 1,
                start => start,
            },
            request,
            checked: 0,
            has_had_events: false,
            is_owed_progress: false,
        };
        self.open.insert(id, watch).is_none() && has_right_id && is_valid
    }

    fn rejected(&mut self, truth: TrueState<'_>, login: &Login, reason: CancelReason) -> bool {
        let Some(request) = self.creating.pop_front() else {
            return false;
        };
        match (request.authorized, reason) {
            (Err(denial), _) => reason == CancelReason::Denied(denial),
            (_, CancelReason::Denied(denial)) => request.is_denied(truth, login, denial),
            (_, CancelReason::EmptyRange) => request.filter.keys.is_empty(),
            (_, CancelReason::DuplicateId) => request.may_be_duplicate,
            (_, CancelReason::Busy) => request.may_be_busy || self.was_reported(reason),
            _ => false,
        }
    }

    fn canceled(
        &mut self,
        truth: TrueState<'_>,
        login: &Login,
        id: i64,
        reason: CancelReason,
    ) -> bool {
        let Some(watch) = self.open.remove(&id) else {
            return false;
        };
        if let CancelReason::Denied(denial) = reason {
            watch.request.is_denied(truth, login, denial)
        } else if reason == CancelReason::Requested {
            self.canceling.take() == Some(id)
        } else {
            self.was_reported(reason)
        }
    }

    fn progress(&mut self, truth: TrueState<'_>, id: i64, revision: i64) -> bool {
        let promise = |watch: &mut Open| {
            let mut events = truth
                .model
                .v3
                .events(&watch.request.filter, watch.next, revision);
            let is_kept = events.next().is_none() && watch.next <= revision + 1;
            drop(events);
            watch.next = revision + 1;
            is_kept
        };
        if id != WHOLE_STREAM {
            return self.open.get_mut(&id).is_some_and(|watch| {
                watch.is_owed_progress = false;
                watch.request.options.progress_notify && promise(watch)
            });
        }
        self.awaited.take_if(|awaited| *awaited <= revision);
        let was_requested = self.progress_requests > 0;
        self.progress_requests = self.progress_requests.saturating_sub(1);
        was_requested && self.open.values_mut().all(promise)
    }

    fn was_reported(&mut self, reason: CancelReason) -> bool {
        let position = self.reported.iter().position(|&it| it == reason);
        position.map(|at| self.reported.remove(at)).is_some()
    }
}

impl Create {
    fn is_denied(&self, truth: TrueState<'_>, login: &Login, denial: Denial) -> bool {
        let mut versions = truth.model.rights_since(self.applied);
        versions.any(|rights| login.may_read(rights, &self.filter.keys) == Err(denial))
    }
}

/// S5: follows the items between a member and one reader.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeliveryCheck {
    /// When each item that is still in the outbox was queued, and its digest.
    queued: VecDeque<(Time, u64)>,
    /// The credit that the unread items of each watch use.
    unread: BTreeMap<WatchId, u64>,
}

impl DeliveryCheck {
    pub(crate) fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    /// A watch's unread events stay within its credit, apart from the last batch.
    pub(crate) fn charges(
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

    pub(crate) fn reads(&mut self, watch: WatchId, cost: u32) {
        *self.unread.entry(watch).or_default() -= u64::from(cost);
    }

    pub(crate) fn queues(&mut self, now: Time, digest: u64) {
        self.queued.push_back((now, digest));
    }

    /// Items leave the outbox once and in order.
    pub(crate) fn delivers(&mut self, node_index: usize, digest: u64) -> Verdict {
        let next = self.queued.pop_front().map(|it| it.1);
        ensure(next == Some(digest), "S5", &[node_index], || {
            format!("item {digest} is delivered instead of {next:?}")
        })
    }

    /// No item waits longer than pacing allows.
    pub(crate) fn is_timely(&self, node_index: usize, now: Time) -> Verdict {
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
    use crate::check::id_of;
    use crate::check::ledger::Ledger;
    use crate::check::model::Model;

    #[test]
    fn s1_a_rejection_must_not_overtake_an_earlier_creation() {
        let (model, ledger) = (Model::new(), Ledger::default());
        let truth = TrueState {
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
            check.creates(truth, (filter, WatchOptions::default()), Ok(()), false);
        }
        let created = WatchResponse::Created { id: 0, revision: 0 };
        let rejected = WatchResponse::Rejected(CancelReason::EmptyRange);
        let login = Login::Anonymous;
        assert_eq!(
            id_of(&check.clone().responds(truth, &login, &rejected)),
            "S1"
        );
        assert_eq!(check.responds(truth, &login, &created), Ok(()));
        assert_eq!(id_of(&check.rests(truth, &login)), "S4");
        assert_eq!(check.responds(truth, &login, &rejected), Ok(()));
        assert_eq!(check.rests(truth, &login), Ok(()));
    }
}

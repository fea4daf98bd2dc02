//! U1 to U4: no client writes, reads or watches what it may not, and every denial is justified.

use quorate_core::raft::Payload;
use quorate_core::session::Denial;
use quorate_core::store::v3::{Call, Error, Op, Request};
use quorate_core::store::{Body, Consistency, Event, Filter, Query, Refusal, Response, Value};
use quorate_core::{Index, RequestError};

use super::intent::leases_of;
use super::{Intent, Login, TrueState};
use crate::check::Verdict;
use crate::check::model::{Rights, V3Response, below};
use crate::check::v3::request::Access;

/// A request fails as outdated only after at least this many changes to users or roles.
const CHANGES_BEFORE_GIVING_UP: usize = 8;

/// The member's result for one submission.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub result: Result<Response, RequestError>,
    pub v3: Option<V3Response>,
}

impl Answer {
    /// The log index at which the store produced it.
    pub(super) const fn index(&self) -> Option<Index> {
        match &self.result {
            Ok(Response { header, .. }) | Err(RequestError::Store { header, .. }) => {
                Some(header.index())
            }
            Err(_) => None,
        }
    }

    pub(crate) const fn refusal(&self) -> Option<&Refusal> {
        match &self.result {
            Err(RequestError::Store { error, .. }) => Some(&error.reason),
            Ok(_) | Err(_) => None,
        }
    }
}

/// Follows one request from its arrival to its response.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestCheck {
    /// What the member had applied when the request arrived.
    applied: Index,
    /// What had been acknowledged to any client by then.
    acknowledged: Index,
    /// Whether a denial may rest on permissions that are as stale as the member.
    may_be_stale: bool,
    submissions: usize,
    /// The `admitted` field of the last submission.
    admitted: Option<Index>,
    /// Whether the last submission found a directory or a key at its v2 path.
    found: Option<bool>,
}

impl RequestCheck {
    pub(crate) fn arrives(&mut self, truth: TrueState<'_>) {
        (self.applied, self.acknowledged) = (truth.applied, truth.acknowledged);
    }

    pub(crate) const fn caught_up(&mut self, succeeded: bool) {
        self.may_be_stale |= !succeeded;
    }

    /// U4: a request is submitted again only because users or roles have changed.
    pub(crate) fn submits(
        &mut self,
        truth: TrueState<'_>,
        intent: &Intent,
        admitted: Option<Index>,
    ) -> Verdict {
        self.submissions += 1;
        self.admitted = admitted;
        self.may_be_stale |= matches!(intent, Intent::Watch(..));
        let versions = truth.model.rights_since(self.applied).count();
        truth.ensure(self.submissions <= versions, "U4", || {
            format!("{intent:?} is submitted again under {versions} versions: {self:?}")
        })
    }

    /// U1: a write takes effect only if the permissions at its position in the log allow it.
    pub(crate) fn completes(
        &mut self,
        truth: TrueState<'_>,
        login: &Login,
        intent: &Intent,
        answer: &Answer,
    ) -> Verdict {
        let is_stale = |query: &Query| query.consistency != Consistency::Linearizable;
        let is_local = matches!(intent, Intent::Read(_, query) if is_stale(query))
            || matches!(intent, Intent::Call(it) if Access::of_v3(it) == Access::LocalRead);
        self.may_be_stale |= is_local || answer.index().is_none();
        self.found = match (&answer.result, answer.refusal()) {
            (
                Ok(Response {
                    body: Body::Found(tree),
                    ..
                }),
                _,
            ) => Some(tree.node.is_directory()),
            (_, Some(Refusal::NotAKey(_))) => Some(true),
            (_, Some(Refusal::NotADirectory(key))) if Some(key) == intent.path() => Some(false),
            _ => None,
        };
        let Some(at) = answer
            .index()
            .filter(|&at| self.is_executed(truth, intent, answer, at))
        else {
            return Ok(());
        };
        let (model, before) = (truth.model, Index(at.0 - 1));
        let node = intent.path().and_then(|path| model.node_at(before, path));
        let found = node.map(|node| node.value.is_none());
        let is_refused_by_guard = answer.refusal().is_some() && self.found.is_some();
        let verdict = intent.verdict(login, model.rights(before), found);
        truth.ensure(verdict.is_ok() || is_refused_by_guard, "U1", || {
            format!(
                "{login:?} ran {intent:?} at index {at}, but {:?} forbid it",
                model.rights(before)
            )
        })
    }

    /// U1, U2: the client sees a result only if it was allowed to when the result was produced, or
    /// has been since. That includes the permissions that depend on stored keys.
    pub(crate) fn responds(
        &self,
        truth: TrueState<'_>,
        login: &Login,
        intent: &Intent,
        answer: Option<&Answer>,
    ) -> Verdict {
        let refusal = answer.and_then(Answer::refusal);
        truth.ensure(refusal != Some(&Refusal::AuthChanged), "U4", || {
            format!("{intent:?} fails because users or roles changed, and is not repeated")
        })?;
        // A member that forwarded a write may get its stored response from a later copy.
        let is_forwardable = matches!(intent, Intent::Edit(_) | Intent::Write(_, _, None))
            || matches!(intent, Intent::Call(it) if !Access::of_v3(it).is_read());
        let index = answer.and_then(Answer::index);
        let index = index.filter(|&at| !is_forwardable || truth.model.is_done(at));
        let since = match index {
            Some(at) if matches!(intent, Intent::Edit(_)) => Index(at.0 - 1),
            Some(at) => at,
            None => self.applied,
        };
        // A stored response says nothing about the node that is there now.
        let found = self
            .found
            .filter(|_| !matches!(intent, Intent::Write(_, _, Some(_))));
        let mut versions = truth.model.rights_since(since);
        let is_allowed = versions.any(|rights| intent.verdict(login, rights, found).is_ok());
        truth.ensure(is_allowed, "U2", || {
            format!("{login:?} gets {answer:?} for {intent:?}, which is forbidden from {since} on")
        })?;
        match (intent, answer.and_then(|it| it.v3.as_ref())) {
            (Intent::Call(request), Some((_, Ok(_)))) if index.is_some() => {
                self.check_stored_keys(truth, login, request, since)
            }
            _ => Ok(()),
        }
    }

    /// U3: some version of the users and roles that was in force during the request denies it.
    pub(crate) fn denies(
        &self,
        truth: TrueState<'_>,
        login: &Login,
        intent: &Intent,
        denial: Denial,
    ) -> Verdict {
        let since = match self.may_be_stale {
            true => self.applied,
            false => self.applied.max(self.acknowledged),
        };
        let is_justified = match denial {
            Denial::Outdated => {
                truth.model.rights_since(self.applied).count() > CHANGES_BEFORE_GIVING_UP
            }
            Denial::Anonymous | Denial::InvalidCredentials | Denial::Forbidden | _ => {
                let mut versions = truth.model.rights_since(since);
                versions.any(|rights| intent.verdict(login, rights, self.found) == Err(denial))
            }
        };
        truth.ensure(is_justified, "U3", || {
            format!(
                "{login:?} is denied {intent:?} as {denial:?}, but not from {since} on: {self:?}"
            )
        })
    }

    /// L5: a write that has succeeded, or still may, is not reported as denied.
    pub(crate) fn reports_denial(
        truth: TrueState<'_>,
        intent: &Intent,
        answer: Option<&Answer>,
    ) -> Verdict {
        let is_write = match intent {
            Intent::Call(request) => !Access::of_v3(request).is_read(),
            Intent::Write(..) | Intent::Edit(_) => true,
            Intent::Range(_) | Intent::Read(..) | Intent::Watch(..) => false,
        };
        let result = answer.map(|it| &it.result);
        let may_have_effect = matches!(result, Some(Ok(_) | Err(RequestError::Dropped)));
        truth.ensure(!(is_write && may_have_effect), "L5", || {
            format!("{intent:?} is reported as denied after {answer:?}")
        })
    }

    /// U3: a transaction is denied at `at` because of a lease in any branch, or by its log entry.
    pub(crate) fn denies_transaction(truth: TrueState<'_>, call: &Call, at: Index) -> Verdict {
        let Request::Kv(op) = &call.request else {
            unreachable!("only a transaction has branches");
        };
        let may_use = |lease| {
            truth
                .model
                .may_use_lease(at, call.user.as_deref(), true, lease)
        };
        let is_justified = !leases_of(op).into_iter().all(may_use)
            || matches!(
                truth.model.v3_response(at),
                Some((_, Err(Error::PermissionDenied)))
            );
        truth.ensure(is_justified, "U3", || {
            format!("{call:?} is denied at index {at}, but may use all its leases")
        })
    }

    /// Whether the entry `at` carried out this submission, rather than refusing or repeating it.
    fn is_executed(
        &self,
        truth: TrueState<'_>,
        intent: &Intent,
        answer: &Answer,
        at: Index,
    ) -> bool {
        let is_write = match intent {
            Intent::Call(request) => {
                !Access::of_v3(request).is_read() && matches!(answer.v3, Some((_, Ok(_))))
            }
            Intent::Write(..) | Intent::Edit(_) => answer.refusal() != Some(&Refusal::AuthChanged),
            Intent::Range(_) | Intent::Read(..) | Intent::Watch(..) => false,
        };
        let payload = truth.ledger.get(at).map(|entry| &entry.payload);
        is_write
            && truth.model.is_done(at)
            && matches!(payload, Some(Payload::Command(it)) if it.admitted == self.admitted)
    }

    /// A1 checks these rules for the user that the member has named. This checks the real user, and
    /// the branches that did not run.
    fn check_stored_keys(
        &self,
        truth: TrueState<'_>,
        login: &Login,
        request: &Request,
        at: Index,
    ) -> Verdict {
        let model = truth.model;
        let user = login.user(model.rights(at)).unwrap_or_default();
        let call = Call {
            user: user.map(String::from),
            request: request.clone(),
        };
        let (leases, first) = if let Request::Kv(op) = request {
            let is_txn = matches!(op, Op::Txn(_));
            (
                leases_of(op),
                if is_txn {
                    self.acknowledged.0
                } else {
                    at.0 - 1
                },
            )
        } else if let Request::Revoke(id) | Request::KeepAlive(id) = *request {
            (vec![id], at.0 - 1)
        } else {
            (Vec::new(), at.0 - 1)
        };
        let may_use = |at| {
            leases
                .iter()
                .all(|&id| model.may_use_lease(at, user, true, id))
        };
        let is_allowed = leases.is_empty() || (first..at.0).rev().map(Index).any(may_use);
        truth.ensure(is_allowed && !model.forbids_read(at, &call), "U1", || {
            format!("{login:?} succeeds with {request:?} at index {at}, despite a foreign lease")
        })
    }
}

/// Follows one open v2 watch.
#[derive(Clone, Debug)]
pub(crate) struct V2WatchCheck {
    pub spelled: Value,
    pub filter: Filter,
    /// The version of the users and roles that allowed it.
    pub allowed_at: Index,
}

impl V2WatchCheck {
    /// U2: the client may read an event when it happens, or at some time since.
    pub(crate) fn sends(&self, truth: TrueState<'_>, login: &Login, event: &Event) -> Verdict {
        let change = truth.model.change_at(event.id.index().0);
        let mut versions = truth
            .model
            .rights_since(change.expect("W2 has checked it").by);
        let is_allowed = versions.any(|rights| self.may_see(login, rights, event));
        truth.ensure(is_allowed, "U2", || {
            format!("{login:?} receives the forbidden {event:?} through {self:?}")
        })
    }

    /// U3: the watch ends because its client has lost a permission, or may not see `event`.
    pub(crate) fn denies(
        &self,
        truth: TrueState<'_>,
        login: &Login,
        event: Option<&Event>,
    ) -> Verdict {
        let (had_key, had_directory) = self.kinds(login, truth.model.rights(self.allowed_at));
        let is_justified = truth.model.rights_since(self.allowed_at).any(|rights| {
            let (key, directory) = self.kinds(login, rights);
            had_key && !key
                || had_directory && !directory
                || event.is_some_and(|event| !self.may_see(login, rights, event))
        });
        truth.ensure(is_justified, "U3", || {
            format!("{self:?} of {login:?} is ended although it is allowed")
        })
    }

    /// U2, S4: on an idle member, an open watch is allowed and has caught up.
    pub(crate) fn rests(&self, truth: TrueState<'_>, login: &Login, is_live: bool) -> Verdict {
        let kinds = self.kinds(login, truth.model.rights(truth.applied));
        truth.ensure(kinds != (false, false), "U2", || {
            format!("{self:?} of {login:?} stays open after a revocation")
        })?;
        truth.ensure(is_live, "S4", || {
            format!("{self:?} stalls although its client has read everything")
        })
    }

    fn kinds(&self, login: &Login, rights: Rights<'_>) -> (bool, bool) {
        let kinds = login.readable(rights, &self.spelled, self.filter.recursive);
        kinds.unwrap_or_default()
    }

    fn may_see(&self, login: &Login, rights: Rights<'_>, event: &Event) -> bool {
        let (key, directory) = self.kinds(login, rights);
        let has_value = event
            .previous
            .iter()
            .chain([&event.node])
            .any(|it| it.value.is_some());
        if event.path == self.filter.path && has_value {
            key
        } else if below(&event.path, &self.filter.path).is_some() {
            directory
        } else {
            key || directory
        }
    }
}

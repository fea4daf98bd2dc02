//! Checks that no client writes, reads or watches what it may not, and that every denial is
//! justified (U1 to U4).
//!
//! Users and roles can change while a request runs, so the checks consider each version of them
//! (`Rights`) that was in force meanwhile. A version is identified by the log index that made it.

use quorate_core::raft::Payload;
use quorate_core::session::Denial;
use quorate_core::store::v3::{Call, Error, Op, Reply, Request};
use quorate_core::store::{Body, Consistency, Event, Filter, Query, Refusal, Response, Value};
use quorate_core::{Index, RequestError};

use super::{Intent, Login, TrueState};
use crate::check::Verdict;
use crate::check::model::{AllowedKinds, Rights, V3Response, relative_path};
use crate::check::v3::request::Access;
use crate::check::v3::request::leases_in;

/// A request fails as outdated only after at least this many changes to users or roles.
const CHANGES_BEFORE_GIVING_UP: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct Submission {
    pub result: Result<Response, RequestError>,
    pub v3: Option<V3Response>,
}

impl Submission {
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

#[derive(Clone, Debug, Default)]
pub(crate) struct RequestCheck {
    applied: Index,
    /// The last write acknowledged to any client by then.
    acknowledged: Index,
    /// Whether the member may deny the request by its own, possibly stale, permissions.
    may_be_stale: bool,
    submissions: usize,
    /// The version of the users and roles that authorized the last submission.
    admitted: Option<Index>,
    /// Whether the last submission found a directory at its v2 path, if it found a node.
    found_directory: Option<bool>,
    /// Whether it got the stored response of another copy, which was refused for that kind of node.
    is_replayed_refusal: bool,
}

impl RequestCheck {
    pub(crate) fn on_arrival(&mut self, actual: TrueState<'_>) {
        (self.applied, self.acknowledged) = (actual.applied, actual.acknowledged);
    }

    pub(crate) const fn on_catch_up(&mut self, succeeded: bool) {
        self.may_be_stale |= !succeeded;
    }

    /// U4: a request is submitted again only because users or roles have changed.
    pub(crate) fn on_submit(
        &mut self,
        actual: TrueState<'_>,
        intent: &Intent,
        admitted: Option<Index>,
    ) -> Verdict {
        self.submissions += 1;
        self.admitted = admitted;
        self.may_be_stale |= matches!(intent, Intent::Watch(..));
        let versions = actual.model.rights_since(self.applied).count();
        actual.ensure(self.submissions <= versions, "U4", || {
            format!("{intent:?} is submitted again under {versions} versions: {self:?}")
        })
    }

    /// U1: a write takes effect only if the permissions at its position in the log allow it.
    pub(crate) fn on_result(
        &mut self,
        actual: TrueState<'_>,
        login: &Login,
        intent: &Intent,
        submission: &Submission,
    ) -> Verdict {
        let is_stale = |query: &Query| query.consistency != Consistency::Linearizable;
        let is_local = matches!(intent, Intent::Read(_, query) if is_stale(query))
            || matches!(intent, Intent::Call(it) if Access::of_v3(it) == Access::LocalRead);
        self.may_be_stale |= is_local;
        self.found_directory = match (&submission.result, submission.refusal()) {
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
        let executed =
            (submission.index()).filter(|&at| self.is_executed(actual, intent, submission, at));
        self.is_replayed_refusal = matches!(intent, Intent::Write(_, _, Some(_)))
            && self.found_directory.is_some()
            && executed.is_none_or(|at| at <= self.applied.max(self.acknowledged));
        let Some(at) = executed else {
            return Ok(());
        };
        let (model, before) = (actual.model, Index(at.0 - 1));
        let node = intent.path().and_then(|path| model.node_at(before, path));
        let is_directory = node.map(|node| node.value.is_none());
        // A user may be permitted only a key or only a directory. The store refuses the other.
        let is_refused_by_guard = submission.refusal().is_some() && self.found_directory.is_some();
        let verdict = intent.authorize(login, model.rights(before), is_directory);
        actual.ensure(verdict.is_ok() || is_refused_by_guard, "U1", || {
            format!(
                "{login:?} ran {intent:?} at index {at}, but {:?} forbid it",
                model.rights(before)
            )
        })
    }

    /// U1, U2: the client sees a result only if it had the permission when the result was produced,
    /// or at some time since. That includes the permissions that depend on stored keys.
    pub(crate) fn check_response(
        &self,
        actual: TrueState<'_>,
        login: &Login,
        intent: &Intent,
        submission: Option<&Submission>,
    ) -> Verdict {
        let refusal = submission.and_then(Submission::refusal);
        actual.ensure(refusal != Some(&Refusal::AuthChanged), "U4", || {
            format!("{intent:?} fails because users or roles changed, and is not repeated")
        })?;
        // A forwarded write's response may carry the index of a duplicate, which is ignored.
        let is_forwardable = matches!(intent, Intent::Edit(_) | Intent::Write(_, _, None))
            || matches!(intent, Intent::Call(it) if !Access::of_v3(it).is_read());
        let index = submission.and_then(Submission::index);
        let index = index.filter(|&at| !is_forwardable || actual.model.was_executed(at));
        // An edit may revoke its author's permission, so the version before it counts.
        let since = match index {
            Some(at) if matches!(intent, Intent::Edit(_)) => Index(at.0 - 1),
            Some(at) => at,
            None => self.applied,
        };
        // A cached response says nothing about the kind of node that is at its path now.
        let is_directory = self
            .found_directory
            .filter(|_| !matches!(intent, Intent::Write(_, _, Some(_))));
        let mut versions = actual.model.rights_since(since);
        let is_allowed =
            versions.any(|rights| intent.authorize(login, rights, is_directory).is_ok());
        actual.ensure(is_allowed, "U2", || {
            format!(
                "{login:?} gets {submission:?} for {intent:?}, which is forbidden from {since} on"
            )
        })?;
        match (intent, submission.and_then(|it| it.v3.as_ref())) {
            (Intent::Call(request), Some((_, Ok(reply)))) if index.is_some() => {
                self.check_stored_keys(actual, login, request, reply, since)
            }
            _ => Ok(()),
        }
    }

    /// U3: some version of the users and roles that was in force during the request denies it.
    pub(crate) fn check_denial(
        &self,
        actual: TrueState<'_>,
        login: &Login,
        intent: &Intent,
        denial: Denial,
    ) -> Verdict {
        let may_be_stored = self.is_replayed_refusal && denial == Denial::Forbidden;
        // A denial must reflect every acknowledged change, unless the member may be stale.
        let since = if self.may_be_stale || may_be_stored {
            self.applied
        } else {
            self.applied.max(self.acknowledged)
        };
        let is_justified = match denial {
            Denial::Outdated => {
                actual.model.rights_since(self.applied).count() > CHANGES_BEFORE_GIVING_UP
            }
            Denial::Anonymous | Denial::InvalidCredentials | Denial::Forbidden | Denial::Moving => {
                let mut versions = actual.model.rights_since(since);
                versions.any(|rights| {
                    intent.authorize(login, rights, self.found_directory) == Err(denial)
                })
            }
        };
        actual.ensure(is_justified, "U3", || {
            format!(
                "{login:?} is denied {intent:?} as {denial:?}, which no permissions since {since} \
                 justify: {self:?}"
            )
        })
    }

    /// L5: a write that has succeeded, or still may, is not reported as denied.
    pub(crate) fn check_denial_has_no_effect(
        actual: TrueState<'_>,
        intent: &Intent,
        submission: Option<&Submission>,
    ) -> Verdict {
        let is_write = match intent {
            Intent::Call(request) => !Access::of_v3(request).is_read(),
            Intent::Write(..) | Intent::Edit(_) => true,
            Intent::Range(_) | Intent::Read(..) | Intent::Watch(..) => false,
        };
        let result = submission.map(|it| &it.result);
        let may_have_effect = matches!(result, Some(Ok(_) | Err(RequestError::Dropped)));
        actual.ensure(!(is_write && may_have_effect), "L5", || {
            format!("{intent:?} is reported as denied after {submission:?}")
        })
    }

    /// U3: the user may not use a lease in one of the branches, or the entry `at` was denied.
    pub(crate) fn check_transaction_denial(
        actual: TrueState<'_>,
        call: &Call,
        at: Index,
    ) -> Verdict {
        let Request::Kv(op) = &call.request else {
            unreachable!("only a transaction has branches");
        };
        let may_use = |lease| {
            actual
                .model
                .may_use_lease(at, call.user.as_deref(), true, lease)
        };
        let is_justified = !leases_in(op).into_iter().all(may_use)
            || matches!(
                actual.model.v3_response(at),
                Some((_, Err(Error::PermissionDenied)))
            );
        actual.ensure(is_justified, "U3", || {
            format!("{call:?} is denied at index {at}, but may use all its leases")
        })
    }

    /// Whether the entry `at` carried out this submission, rather than refusing or repeating it.
    fn is_executed(
        &self,
        actual: TrueState<'_>,
        intent: &Intent,
        submission: &Submission,
        at: Index,
    ) -> bool {
        let is_write = match intent {
            Intent::Call(request) => {
                !Access::of_v3(request).is_read() && matches!(submission.v3, Some((_, Ok(_))))
            }
            Intent::Write(..) | Intent::Edit(_) => {
                submission.refusal() != Some(&Refusal::AuthChanged)
            }
            Intent::Range(_) | Intent::Read(..) | Intent::Watch(..) => false,
        };
        let payload = actual.ledger.get(at).map(|entry| &entry.payload);
        is_write
            && actual.model.was_executed(at)
            && matches!(payload, Some(Payload::Command(it)) if it.admitted == self.admitted)
    }

    /// Checks the permissions that depend on the keys attached to leases. Unlike A1, this covers
    /// the client's real user, and branches that did not run.
    fn check_stored_keys(
        &self,
        actual: TrueState<'_>,
        login: &Login,
        request: &Request,
        reply: &Reply,
        at: Index,
    ) -> Verdict {
        let model = actual.model;
        let user = login.user(model.rights(at)).unwrap_or_default();
        let call = Call {
            user: user.map(String::from),
            request: request.clone(),
        };
        // The request's leases, and the first index at which the member may have checked them.
        let (leases, first) = if let Request::Kv(op) = request {
            // A transaction's leases are checked by a read before it is proposed.
            let is_txn = matches!(op, Op::Txn(_));
            let first = if is_txn {
                self.acknowledged.0
            } else {
                at.0 - 1
            };
            (leases_in(op), first)
        } else if let (Request::Renew(ids), Reply::Renewed(ttls)) = (request, reply) {
            let renewed = ids.iter().zip(ttls).filter(|(_, ttl)| ttl.is_ok());
            (renewed.map(|(&id, _)| id).collect(), at.0 - 1)
        } else if let Request::Revoke(id) = *request {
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
        actual.ensure(is_allowed && !model.forbids_read(at, &call), "U1", || {
            format!("{login:?} succeeds with {request:?} at index {at}, but may not use its lease")
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct V2WatchCheck {
    pub raw_path: Value,
    pub filter: Filter,
    /// The version of the users and roles that allowed it.
    pub allowed_at: Index,
}

impl V2WatchCheck {
    /// U2: the client may read an event when it happens, or at some time since.
    pub(crate) fn check_event(
        &self,
        actual: TrueState<'_>,
        login: &Login,
        event: &Event,
    ) -> Verdict {
        let change = actual.model.change_at(event.id.index().0);
        let mut versions = actual
            .model
            .rights_since(change.expect("W2 has checked it").by);
        let is_allowed = versions.any(|rights| self.may_see(login, rights, event));
        actual.ensure(is_allowed, "U2", || {
            format!("{login:?} receives the forbidden {event:?} through {self:?}")
        })
    }

    /// U3: the watch ends because its client has lost a permission, or may not see `event`.
    pub(crate) fn check_denial(
        &self,
        actual: TrueState<'_>,
        login: &Login,
        event: Option<&Event>,
    ) -> Verdict {
        let before = self.allowed_kinds(login, actual.model.rights(self.allowed_at));
        let is_justified = actual.model.rights_since(self.allowed_at).any(|rights| {
            let now = self.allowed_kinds(login, rights);
            before.key && !now.key
                || before.directory && !now.directory
                || event.is_some_and(|event| !self.may_see(login, rights, event))
        });
        actual.ensure(is_justified, "U3", || {
            format!("{self:?} of {login:?} is ended although it is allowed")
        })
    }

    /// U2, S4: on an idle member, an open watch is allowed and has caught up.
    pub(crate) fn check_idle(
        &self,
        actual: TrueState<'_>,
        login: &Login,
        is_live: bool,
    ) -> Verdict {
        let kinds = self.allowed_kinds(login, actual.model.rights(actual.applied));
        actual.ensure(kinds.key || kinds.directory, "U2", || {
            format!("{self:?} of {login:?} stays open after a revocation")
        })?;
        actual.ensure(is_live, "S4", || {
            format!("{self:?} stalls although its client has read everything")
        })
    }

    fn allowed_kinds(&self, login: &Login, rights: Rights<'_>) -> AllowedKinds {
        let kinds = login.readable_kinds(rights, &self.raw_path, self.filter.recursive);
        kinds.unwrap_or_default()
    }

    /// The watched key itself needs permission as a key, and a node below it as a directory. Either
    /// suffices for other events, such as a parent's removal.
    fn may_see(&self, login: &Login, rights: Rights<'_>, event: &Event) -> bool {
        let AllowedKinds { key, directory } = self.allowed_kinds(login, rights);
        let has_value = event
            .previous
            .iter()
            .chain([&event.node])
            .any(|it| it.value.is_some());
        if event.path == self.filter.path && has_value {
            key
        } else if relative_path(&event.path, &self.filter.path).is_some() {
            directory
        } else {
            key || directory
        }
    }
}

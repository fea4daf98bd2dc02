//! Authorizes one request of either API, and repeats that if users or roles change meanwhile.
//!
//! A member may lag, so its users and roles may be outdated in both directions:
//!
//! * They may forbid too much. The member therefore catches up before it denies a request.
//! * They may allow too much. Writes and v3 reads therefore carry the version of the users and
//!   roles, and the store refuses them if it is not the current one. v2 reads and stored responses
//!   have no such guard, so they are authorized again before the client sees them.

use alloc::sync::Arc;
use core::mem;

use super::permit::{Denial, Identity, Need, Permit};
use crate::ids::Index;
use crate::protocol::{Operation, Refusal, RequestError};
use crate::store::{Auth, NodeKinds};

/// How often a v3 request is submitted before changes to users or roles make it fail. etcd's
/// clients retry that error. Other requests have no such error, and are repeated until they finish.
const CALL_ATTEMPTS_MAX: u32 = 16;

/// The progress of one request. Call [`poll`](Self::poll) until it ends the request.
#[derive(Clone, Debug, Default)]
pub struct Authorization {
    state: State,
    attempts: u32,
    may_have_written: bool,
}

/// What the caller of [`Authorization::poll`] does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Verify the credentials against the member's current users, and call
    /// [`Authorization::identified`].
    Identify,
    /// Wait for a linearizable read, or until a short timeout.
    CatchUp,
    /// Submit the request, and call [`Authorization::completed`].
    Submit(Permit),
    /// Send the result of the last submission to the client.
    Respond,
    /// Discard any result, and refuse the request unless it
    /// [may have written](Authorization::may_have_written).
    Deny(Denial),
}

/// How a submission ended.
#[derive(Clone, Copy, Debug)]
pub enum Completion<'a> {
    /// A v2 read found a node.
    Found {
        /// Its kind.
        is_directory: bool,
    },
    /// The member returned an error.
    Failed(&'a RequestError),
    /// Any other result.
    Done,
}

#[derive(Clone, Debug, Default)]
enum State {
    #[default]
    Unidentified,
    /// Denied under this version of the users and roles, which may be outdated.
    Refused(Index, Denial),
    /// As `Refused`, after the member has tried to catch up.
    CaughtUp(Index, Denial),
    Allowed(Permit),
    /// In flight under this version of the users and roles, for these kinds of v2 node.
    Submitted(Index, NodeKinds),
    /// The store did not check the version of the users and roles for this result. It may be sent
    /// only if `version` is still current, or the request passes authorization again.
    Unconfirmed {
        version: Index,
        kinds: NodeKinds,
        verdict: Result<(), Denial>,
    },
    Finished(Result<(), Denial>),
}

impl Authorization {
    /// The next step, given the version of the users and roles that the member has applied.
    pub fn poll(&mut self, current: Index) -> Step {
        let verdict = match mem::take(&mut self.state) {
            State::Refused(version, denial) => {
                self.state = State::CaughtUp(version, denial);
                return Step::CatchUp;
            }
            State::Allowed(permit) => {
                self.attempts = self.attempts.saturating_add(1);
                self.state = State::Submitted(permit.version(), permit.kinds());
                return Step::Submit(permit);
            }
            State::CaughtUp(version, denial) if version == current => Err(denial),
            State::Unconfirmed {
                version, verdict, ..
            } if version == current => verdict,
            State::Finished(verdict) => verdict,
            State::Submitted(..) => unreachable!("the submission has not completed"),
            state @ (State::Unidentified | State::CaughtUp(..) | State::Unconfirmed { .. }) => {
                self.state = state;
                return Step::Identify;
            }
        };
        self.state = State::Finished(verdict);
        verdict.map_or_else(Step::Deny, |()| Step::Respond)
    }

    /// Whether a v2 write with a request ID has succeeded or has an unknown outcome. A later denial
    /// or failed verification must then be reported as an unknown outcome, because a refusal
    /// promises that the request had no effect.
    #[must_use]
    pub const fn may_have_written(&self) -> bool {
        self.may_have_written
    }

    /// Completes [`Step::Identify`]. `identity` must have been verified against `auth`.
    pub fn identified(&mut self, auth: Arc<Auth>, identity: Identity<'_>, need: Need<'_>) {
        let version = auth.changed();
        self.state = match (&self.state, Permit::new(auth, identity, need)) {
            (State::CaughtUp(..) | State::Unconfirmed { .. }, Err(denial)) => {
                State::Finished(Err(denial))
            }
            (_, Err(denial)) => State::Refused(version, denial),
            // A read is repeated if other kinds of node are allowed now. A write cannot be.
            (&State::Unconfirmed { kinds, verdict, .. }, Ok(permit))
                if kinds == permit.kinds() || matches!(need, Need::Write { .. }) =>
            {
                State::Finished(verdict)
            }
            (_, Ok(permit)) => State::Allowed(permit),
        };
    }

    /// Completes [`Step::Submit`].
    ///
    /// # Panics
    /// If nothing was submitted.
    pub fn completed(&mut self, need: Need<'_>, completion: Completion<'_>) {
        let State::Submitted(version, kinds) = self.state else {
            unreachable!("nothing was submitted");
        };
        let refusal = match completion {
            Completion::Failed(RequestError::Store { error, .. }) => Some(&error.reason),
            Completion::Failed(_) | Completion::Found { .. } | Completion::Done => None,
        };
        if refusal == Some(&Refusal::AuthChanged) {
            // The member has applied the newer users and roles by now.
            let gives_up = matches!(need, Need::Call(_)) && self.attempts >= CALL_ATTEMPTS_MAX;
            self.state = match gives_up {
                true => State::Finished(Err(Denial::Outdated)),
                false => State::Unidentified,
            };
            return;
        }
        let is_wrong_kind = match (completion, need, refusal) {
            (Completion::Found { is_directory }, ..) => !kinds.allows(is_directory),
            (_, Need::Write { operation, .. }, Some(refusal)) => {
                is_wrong_kind(kinds, operation, refusal)
            }
            _ => false,
        };
        let verdict = match is_wrong_kind {
            true => Err(Denial::Forbidden),
            false => Ok(()),
        };
        self.may_have_written = matches!(need, Need::Write { has_id: true, .. })
            && matches!(
                completion,
                Completion::Done | Completion::Failed(RequestError::Dropped)
            );
        let is_unguarded = matches!(
            need,
            Need::Read(_) | Need::Watch(_) | Need::Write { has_id: true, .. }
        );
        // An error that is not the store's reveals nothing. Nor does it show that the member has
        // caught up, so another check could deny the request by outdated permissions.
        let has_result = refusal.is_some() || !matches!(completion, Completion::Failed(_));
        self.state = match is_unguarded && has_result {
            true => State::Unconfirmed {
                version,
                kinds,
                verdict,
            },
            false => State::Finished(verdict),
        };
    }
}

/// Whether the store refused a v2 write because a kind of node outside `kinds` is at its path.
fn is_wrong_kind(kinds: NodeKinds, operation: &Operation, refusal: &Refusal) -> bool {
    let path = match operation {
        Operation::Put(put) => &put.path,
        Operation::Append(append) => &append.directory,
        Operation::Delete(delete) => &delete.path,
        Operation::Configure(_)
        | Operation::Publish(_)
        | Operation::Capacity(_)
        | Operation::Authorize(_)
        | Operation::V3(_)
        | Operation::Guarded { .. } => return false,
    };
    kinds.is_denial(refusal, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Access, Delete, Path, Scope};

    #[test]
    fn only_a_write_that_succeeded_or_timed_out_may_have_written() {
        let operation = Operation::Delete(Delete {
            path: Path::root().child(b"a"),
            scope: Scope::Key,
        });
        let need = Need::Write {
            access: Access {
                key: b"/a",
                write: true,
                recursive: false,
            },
            operation: &operation,
            has_id: true,
        };
        for (completion, next, expected) in [
            (Completion::Done, Step::Identify, true),
            (
                Completion::Failed(&RequestError::Dropped),
                Step::Respond,
                true,
            ),
            (
                Completion::Failed(&RequestError::Busy),
                Step::Respond,
                false,
            ),
        ] {
            let mut authorization = Authorization::default();
            authorization.identified(Arc::default(), Identity::Anonymous, need);
            assert!(matches!(authorization.poll(Index::ZERO), Step::Submit(_)));
            authorization.completed(need, completion);
            assert_eq!(authorization.poll(Index(1)), next);
            assert_eq!(authorization.may_have_written(), expected, "{completion:?}");
        }
    }
}

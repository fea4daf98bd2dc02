//! Checks that locks and elections have one holder at a time, are granted in order, fence off
//! former holders, and never leave a waiter or observer stuck (Q1 to Q5).
//!
//! * **Q5.** Leader and Observe report the true leader. An observer misses no proclamation unless
//!   its watch was ended.

use quorate_core::Index;
use quorate_core::session::{QueueError, QueueReply, Ticket};
use quorate_core::store::Value;
use quorate_core::store::v3::{KeyValue, Reply, Request, Watch};

use super::{Login, Submission, TrueState};
use crate::check::Verdict;
use crate::check::model::{KeyEvent, prefix_of, single};
use crate::check::v3::request::Access;

impl<'a> TrueState<'a> {
    fn holder(self, name: &str, revision: i64) -> Option<KeyValue> {
        let keys = self.model.v3.scan(revision, &prefix_of(name.as_bytes()));
        keys.into_iter().min_by_key(|kv| kv.create_revision)
    }

    fn key_at(self, key: &[u8], revision: i64) -> Option<KeyValue> {
        self.model.v3.scan(revision, &single(key)).pop()
    }

    fn events_of(self, key: &[u8], first: i64, last: i64) -> Vec<KeyEvent> {
        let watch = Watch {
            keys: single(key),
            ..Watch::default()
        };
        self.model.v3.events(&watch, first, last).cloned().collect()
    }
}

/// Checks one Lock or Campaign call, which makes several requests to the store.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContenderCheck {
    name: &'static str,
    lease: i64,
    value: Option<Value>,
    /// The revision that had been acknowledged when the last request was made.
    acknowledged_revision: i64,
    /// The revision of the first reply that concerned the key, when the call joined the queue.
    joined_at: Option<i64>,
    revision: i64,
    created_at: Option<i64>,
    /// Whether an earlier call with this lease held the lock when this one joined.
    was_held: bool,
    is_writing: bool,
    has_failed: bool,
    last_failed: bool,
    pub is_canceled: bool,
    pub lost_watch: bool,
}

impl ContenderCheck {
    pub(crate) fn new(name: &'static str, lease: i64, value: Option<Value>) -> Self {
        Self {
            name,
            lease,
            value,
            ..Self::default()
        }
    }

    pub(crate) fn on_call(&mut self, actual: TrueState<'_>, request: &Request) {
        self.acknowledged_revision = actual.model.v3.revision_at(actual.acknowledged);
        self.is_writing = !Access::of_v3(request).is_read();
    }

    pub(crate) const fn on_call_failed(&mut self) {
        (self.has_failed, self.last_failed) = (true, true);
    }

    /// Q1: a call changes only its own key, and does not release a lock that an earlier call holds.
    pub(crate) fn on_reply(
        &mut self,
        actual: TrueState<'_>,
        at: Index,
        revision: i64,
        reply: &Reply,
    ) -> Verdict {
        (self.revision, self.last_failed) = (revision, false);
        // A call without a lease first grants one. That reply does not concern the key.
        if let Reply::Lease { id, .. } = *reply {
            self.lease = id;
            return Ok(());
        }
        let key = self.key();
        let before = actual.model.v3.revision_at(Index(at.0 - 1));
        let has_written = self.is_writing && actual.model.was_executed(at) && revision > before;
        let own_key = actual.key_at(&key, revision);
        // The call may have found the key of an earlier call with the same lease.
        if self.joined_at.is_none() {
            self.joined_at = Some(revision);
            let is_new = has_written && own_key.as_ref().is_some_and(|kv| kv.version == 1);
            self.created_at = is_new.then_some(revision);
            self.was_held =
                !is_new && own_key.is_some() && own_key == actual.holder(self.name, revision);
        }
        // Another call may have created the key again, so compare creation revisions.
        let joined = self
            .joined_at
            .and_then(|joined| actual.key_at(&key, joined));
        let is_own = |event: &KeyEvent| {
            let kv = event.prev_kv.as_ref().unwrap_or(&event.kv);
            joined
                .as_ref()
                .is_some_and(|it| it.create_revision == kv.create_revision)
                && !(event.is_delete && self.was_held)
        };
        let is_allowed = !has_written
            || actual
                .events_of(&key, revision, revision)
                .iter()
                .any(is_own);
        actual.ensure(is_allowed, "Q1", || {
            format!("{self:?} changes a key that is not its own at revision {revision}")
        })
    }

    /// Q1, Q2: the call acquires only if, at a current revision, its key exists and is the oldest.
    pub(crate) fn check_acquired(&self, actual: TrueState<'_>, ticket: &Ticket) -> Verdict {
        let (key, holder) = (self.key(), actual.holder(self.name, self.revision));
        let own_key = actual.key_at(&key, self.revision);
        let has_value = |value: &Value| {
            let events = actual.events_of(&key, ticket.revision, self.revision);
            events.iter().any(|event| event.kv.value == *value)
        };
        let is_valid = own_key.as_ref().is_some_and(|kv| {
            *ticket == Ticket::new(kv.key.clone(), kv.create_revision, kv.lease)
                && kv.lease == self.lease
                && kv.lease != 0
        });
        let is_current = self.revision >= self.acknowledged_revision && !self.last_failed;
        let has_own_value = self.value.iter().all(has_value);
        actual.ensure(is_valid && is_current && has_own_value, "Q1", || {
            format!("{self:?} acquires {ticket:?}, but its key is {own_key:?}")
        })?;
        actual.ensure(own_key == holder, "Q2", || {
            format!("{self:?} acquires {ticket:?} ahead of {holder:?}")
        })?;
        actual.ensure(!self.is_canceled || self.was_held, "Q4", || {
            format!("{self:?} keeps the lock for a client that has gone away")
        })
    }

    /// Q4: a call fails only for its stated reason, and then tries to leave the queue.
    pub(crate) fn check_failure(&self, actual: TrueState<'_>, error: &QueueError) -> Verdict {
        let key = self.key();
        let is_justified = match error {
            QueueError::Call => self.has_failed,
            QueueError::Canceled => self.is_canceled,
            QueueError::Watch(_) => self.lost_watch,
            QueueError::Expired => self.joined_at.is_some_and(|joined| {
                let events = actual.events_of(&key, joined, self.revision);
                events.iter().any(|event| event.is_delete)
            }),
            QueueError::Denied(_) => false,
        };
        let own_key = actual.key_at(&key, self.revision);
        let is_left_behind = own_key.is_some_and(|kv| Some(kv.create_revision) == self.created_at);
        let tried_to_delete = self.last_failed && self.is_writing;
        let is_clean_failure = is_justified && (!is_left_behind || tried_to_delete);
        actual.ensure(is_clean_failure, "Q4", || {
            format!("{self:?} fails with {error:?}; its key is left behind: {is_left_behind}")
        })
    }

    /// Q4: on an idle member, a call waits only while its key is behind another one.
    pub(crate) fn check_idle(&self, actual: TrueState<'_>) -> Verdict {
        let created = |revision| Some(actual.key_at(&self.key(), revision)?.create_revision);
        let own_key = created(actual.revision());
        let holder = actual.holder(self.name, actual.revision());
        let is_behind = own_key.is_some()
            && own_key == self.joined_at.and_then(created)
            && holder.as_ref().map(|kv| kv.create_revision) < own_key;
        actual.ensure(is_behind && !self.is_canceled, "Q4", || {
            format!("{self:?} waits with a key from revision {own_key:?}; the holder is {holder:?}")
        })
    }

    /// The key that clientv3 would use.
    fn key(&self) -> Vec<u8> {
        let sign = if self.lease < 0 { "-" } else { "" };
        format!("{}/{sign}{:x}", self.name, self.lease.unsigned_abs()).into_bytes()
    }
}

/// A lock or election request that does not wait in the queue.
#[derive(Clone, Debug)]
pub(crate) enum TicketUse {
    Proclaim(Ticket, Value),
    Resign(Ticket),
    Leader(&'static str),
}

impl TicketUse {
    /// Q3: a ticket has an effect exactly while the key that it was issued for exists.
    pub(crate) fn check(&self, actual: TrueState<'_>, submission: &Submission) -> Verdict {
        let (Some(at), Some((revision, Ok(reply)))) = (submission.index(), submission.v3.clone())
        else {
            return Ok(());
        };
        let mut reply = QueueReply::from(reply);
        let (ticket, value) = match self {
            Self::Proclaim(ticket, value) => (ticket, Some(value)),
            Self::Resign(ticket) => (ticket, None),
            Self::Leader(name) => {
                let (found, holder) = (reply.kvs.pop(), actual.holder(name, revision));
                return actual.ensure(found == holder, "Q5", || {
                    format!("{found:?} is reported as the leader instead of {holder:?}")
                });
            }
        };
        // The response to a duplicate is a cached one, so the write's real position is unknown.
        if !actual.model.was_executed(at) {
            return Ok(());
        }
        let before = actual.model.v3.revision_at(Index(at.0 - 1));
        let [old, new] = [before, revision].map(|it| actual.key_at(&ticket.key, it));
        let is_valid = old
            .as_ref()
            .is_some_and(|kv| kv.create_revision == ticket.revision);
        let has_expected_effect = if is_valid {
            new.map(|kv| (kv.value, kv.lease)) == value.map(|it| (it.clone(), ticket.lease))
        } else {
            revision == before
        };
        let is_correct = has_expected_effect && reply.succeeded == is_valid;
        actual.ensure(is_correct, "Q3", || {
            format!("{self:?} returns {reply:?} at revision {revision}; the key was {old:?}")
        })
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ObserverCheck {
    name: &'static str,
    /// The last leader that it reported, and at which revision.
    last: Option<(i64, KeyValue)>,
    /// Whether the leader was read again since then, which may skip or repeat a proclamation.
    has_read: bool,
    /// Whether the member has ended its watch, which allows such a skip or repetition.
    pub lost_watch: bool,
}

impl ObserverCheck {
    pub(crate) fn new(name: &'static str) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    pub(crate) const fn on_leader_read(&mut self) {
        self.has_read = true;
    }

    /// Q5, U2: each report names the true leader, and skips none of its proclamations.
    pub(crate) fn on_report(
        &mut self,
        actual: TrueState<'_>,
        login: &Login,
        revision: i64,
        kv: KeyValue,
    ) -> Verdict {
        let keys = prefix_of(self.name.as_bytes());
        let mut versions = actual.model.rights_since_revision(revision);
        let may_read = versions.any(|it| login.may_read(it, &keys).is_ok());
        actual.ensure(may_read, "U2", || {
            format!("{login:?} observes {kv:?}, which it may not read")
        })?;
        let is_next = self.last.as_ref().is_none_or(|(last_revision, last)| {
            let is_new_leader = last.create_revision < kv.create_revision;
            let may_skip = self.has_read && self.lost_watch;
            *last_revision <= revision
                && (is_new_leader || may_skip || kv.version == last.version + 1)
        });
        let holder = actual.holder(self.name, revision);
        actual.ensure(is_next && holder.as_ref() == Some(&kv), "Q5", || {
            format!("{self:?} reports {kv:?} at revision {revision}; the leader is {holder:?}")
        })?;
        (self.last, self.has_read) = (Some((revision, kv)), false);
        Ok(())
    }

    /// U3, Q5: the call ends only for its stated reason.
    pub(crate) fn check_failure(
        &self,
        actual: TrueState<'_>,
        login: &Login,
        error: &QueueError,
    ) -> Verdict {
        let keys = prefix_of(self.name.as_bytes());
        let QueueError::Denied(denial) = *error else {
            return actual.ensure(self.lost_watch, "Q5", || {
                format!("{self:?} fails with {error:?}, although its watch was not ended")
            });
        };
        let verdict = login.may_read(actual.model.rights(actual.applied), &keys);
        actual.ensure(verdict == Err(denial), "U3", || {
            format!("{self:?} of {login:?} is denied as {denial:?}; expected {verdict:?}")
        })
    }

    /// Q5: on an idle member, the current leader has been reported.
    pub(crate) fn check_idle(&self, actual: TrueState<'_>) -> Verdict {
        let holder = actual.holder(self.name, actual.revision());
        let last = self.last.as_ref().map(|(_, kv)| kv);
        actual.ensure(holder.is_none() || holder.as_ref() == last, "Q5", || {
            format!("{self:?} has not reported {holder:?}")
        })
    }
}

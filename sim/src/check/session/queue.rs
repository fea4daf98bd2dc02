//! Q1 to Q5: locks and elections exclude each other, are granted in order, fence off former
//! holders, and leave no waiter or observer behind.

use quorate_core::Index;
use quorate_core::session::{QueueError, QueueReply, Ticket};
use quorate_core::store::Value;
use quorate_core::store::v3::{KeyValue, Reply, Request, Watch};

use super::{Answer, Login, TrueState};
use crate::check::Verdict;
use crate::check::model::{KeyEvent, prefix_of, single};
use crate::check::v3::request::Access;

impl<'a> TrueState<'a> {
    /// The oldest key of the queue `name` at `revision`.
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

/// Follows one Lock or Campaign call.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContenderCheck {
    name: &'static str,
    lease: i64,
    value: Option<Value>,
    /// The revision that had been acknowledged when the last request was made.
    floor: i64,
    /// The revisions of the first reply that concerned the key, and of the last reply.
    joined: Option<i64>,
    revision: i64,
    /// The revision at which this call created its key.
    created: Option<i64>,
    /// Whether an earlier call with this lease held the lock when this one joined.
    was_held: bool,
    is_writing: bool,
    has_failed: bool,
    last_failed: bool,
    pub is_canceled: bool,
    /// Whether the member has refused or ended a watch.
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

    pub(crate) fn calls(&mut self, truth: TrueState<'_>, request: &Request) {
        self.floor = truth.model.v3.revision_at(truth.acknowledged);
        self.is_writing = !Access::of_v3(request).is_read();
    }

    pub(crate) const fn call_fails(&mut self) {
        (self.has_failed, self.last_failed) = (true, true);
    }

    /// Q1: a call changes only its own key, and does not release a lock that an earlier call holds.
    pub(crate) fn replies(
        &mut self,
        truth: TrueState<'_>,
        at: Index,
        revision: i64,
        reply: &Reply,
    ) -> Verdict {
        (self.revision, self.last_failed) = (revision, false);
        if let Reply::Lease { id, .. } = *reply {
            self.lease = id;
            return Ok(());
        }
        let key = self.key();
        let before = truth.model.v3.revision_at(Index(at.0 - 1));
        let has_written = self.is_writing && truth.model.is_done(at) && revision > before;
        let own = truth.key_at(&key, revision);
        if self.joined.is_none() {
            self.joined = Some(revision);
            let is_new = has_written && own.as_ref().is_some_and(|kv| kv.version == 1);
            self.created = is_new.then_some(revision);
            self.was_held = !is_new && own.is_some() && own == truth.holder(self.name, revision);
        }
        let joined = self.joined.and_then(|joined| truth.key_at(&key, joined));
        let is_own = |event: &KeyEvent| {
            let kv = event.prev_kv.as_ref().unwrap_or(&event.kv);
            joined
                .as_ref()
                .is_some_and(|it| it.create_revision == kv.create_revision)
                && !(event.is_delete && self.was_held)
        };
        let is_right = !has_written || truth.events_of(&key, revision, revision).iter().any(is_own);
        truth.ensure(is_right, "Q1", || {
            format!("{self:?} changes a key that is not its own at revision {revision}")
        })
    }

    /// Q1, Q2: at a current revision, the key exists and no older one does. So there is one holder
    /// at a time, holders follow the order of their keys, and their ticket revisions rise.
    pub(crate) fn acquires(&self, truth: TrueState<'_>, ticket: &Ticket) -> Verdict {
        let (key, holder) = (self.key(), truth.holder(self.name, self.revision));
        let own = truth.key_at(&key, self.revision);
        let has_value = |value: &Value| {
            let events = truth.events_of(&key, ticket.revision, self.revision);
            events.iter().any(|event| event.kv.value == *value)
        };
        let is_valid = own.as_ref().is_some_and(|kv| {
            *ticket == Ticket::new(kv.key.clone(), kv.create_revision, kv.lease)
                && kv.lease == self.lease
                && kv.lease != 0
        });
        let is_current = self.revision >= self.floor && !self.last_failed;
        truth.ensure(
            is_valid && is_current && self.value.iter().all(has_value),
            "Q1",
            || format!("{self:?} acquires {ticket:?}, but its key is {own:?}"),
        )?;
        truth.ensure(own == holder, "Q2", || {
            format!("{self:?} acquires {ticket:?} ahead of {holder:?}")
        })?;
        truth.ensure(!self.is_canceled || self.was_held, "Q4", || {
            format!("{self:?} keeps the lock for a client that has gone away")
        })
    }

    /// Q4: a call fails only for its stated reason, and then tries to leave the queue.
    pub(crate) fn fails(&self, truth: TrueState<'_>, error: &QueueError) -> Verdict {
        let key = self.key();
        let is_justified = match error {
            QueueError::Call => self.has_failed,
            QueueError::Canceled => self.is_canceled,
            QueueError::Watch(_) => self.lost_watch,
            QueueError::Expired => self.joined.is_some_and(|joined| {
                let events = truth.events_of(&key, joined, self.revision);
                events.iter().any(|event| event.is_delete)
            }),
            QueueError::Denied(_) | _ => false,
        };
        let own = truth.key_at(&key, self.revision);
        let is_left_behind = own.is_some_and(|kv| Some(kv.create_revision) == self.created);
        let has_tried = self.last_failed && self.is_writing;
        truth.ensure(is_justified && (!is_left_behind || has_tried), "Q4", || {
            format!("{self:?} fails with {error:?}; its key is left behind: {is_left_behind}")
        })
    }

    /// Q4: on an idle member, a call waits only while its key is behind another one.
    pub(crate) fn rests(&self, truth: TrueState<'_>) -> Verdict {
        let created = |revision| Some(truth.key_at(&self.key(), revision)?.create_revision);
        let (own, holder) = (
            created(truth.revision()),
            truth.holder(self.name, truth.revision()),
        );
        let is_behind = own.is_some()
            && own == self.joined.and_then(created)
            && holder.as_ref().map(|kv| kv.create_revision) < own;
        truth.ensure(is_behind && !self.is_canceled, "Q4", || {
            format!("{self:?} waits with a key from revision {own:?}; the holder is {holder:?}")
        })
    }

    /// The key that clientv3 would use.
    fn key(&self) -> Vec<u8> {
        let sign = if self.lease < 0 { "-" } else { "" };
        format!("{}/{sign}{:x}", self.name, self.lease.unsigned_abs()).into_bytes()
    }
}

/// A request that finishes at once.
#[derive(Clone, Debug)]
pub(crate) enum TicketUse {
    Proclaim(Ticket, Value),
    Resign(Ticket),
    Leader(&'static str),
}

impl TicketUse {
    /// Q3: a ticket has an effect exactly while the key that it was issued for exists.
    pub(crate) fn check(&self, truth: TrueState<'_>, answer: &Answer) -> Verdict {
        let (Some(at), Some((revision, Ok(reply)))) = (answer.index(), answer.v3.clone()) else {
            return Ok(());
        };
        let mut reply = QueueReply::from(reply);
        let (ticket, value) = match self {
            Self::Proclaim(ticket, value) => (ticket, Some(value)),
            Self::Resign(ticket) => (ticket, None),
            Self::Leader(name) => {
                let (found, holder) = (reply.kvs.pop(), truth.holder(name, revision));
                return truth.ensure(found == holder, "Q5", || {
                    format!("{found:?} is reported as the leader instead of {holder:?}")
                });
            }
        };
        // A stored response to a forwarded write does not say where that write is in the log.
        if !truth.model.is_done(at) {
            return Ok(());
        }
        let before = truth.model.v3.revision_at(Index(at.0 - 1));
        let [old, new] = [before, revision].map(|it| truth.key_at(&ticket.key, it));
        let is_valid = old
            .as_ref()
            .is_some_and(|kv| kv.create_revision == ticket.revision);
        let has_right_effect = match is_valid {
            true => {
                new.map(|kv| (kv.value, kv.lease)) == value.map(|it| (it.clone(), ticket.lease))
            }
            false => revision == before,
        };
        truth.ensure(
            has_right_effect && reply.succeeded == is_valid,
            "Q3",
            || format!("{self:?} returns {reply:?} at revision {revision}; the key was {old:?}"),
        )
    }
}

/// Follows one Observe call.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObserverCheck {
    name: &'static str,
    last: Option<(i64, KeyValue)>,
    /// Whether the leader was read again since then, which may skip or repeat a proclamation.
    has_read: bool,
    /// Whether an end of its watch excuses that.
    pub lost_watch: bool,
}

impl ObserverCheck {
    pub(crate) fn new(name: &'static str) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    pub(crate) const fn reads(&mut self) {
        self.has_read = true;
    }

    /// Q5, U2: each report is true, and has the next proclamation unless the leader has changed.
    pub(crate) fn sends(
        &mut self,
        truth: TrueState<'_>,
        login: &Login,
        revision: i64,
        kv: KeyValue,
    ) -> Verdict {
        let keys = prefix_of(self.name.as_bytes());
        let mut versions = truth.model.rights_since_revision(revision);
        truth.ensure(
            versions.any(|it| login.may_read(it, &keys).is_ok()),
            "U2",
            || format!("{login:?} observes {kv:?}, which it may not read"),
        )?;
        let is_next = self.last.as_ref().is_none_or(|(last_revision, last)| {
            let is_new_leader = last.create_revision < kv.create_revision;
            let may_skip = self.has_read && self.lost_watch;
            *last_revision <= revision
                && (is_new_leader || may_skip || kv.version == last.version + 1)
        });
        let holder = truth.holder(self.name, revision);
        truth.ensure(is_next && holder.as_ref() == Some(&kv), "Q5", || {
            format!("{self:?} reports {kv:?} at revision {revision}; the leader is {holder:?}")
        })?;
        (self.last, self.has_read) = (Some((revision, kv)), false);
        Ok(())
    }

    /// U3, Q5: the call ends only for its stated reason.
    pub(crate) fn fails(&self, truth: TrueState<'_>, login: &Login, error: &QueueError) -> Verdict {
        let keys = prefix_of(self.name.as_bytes());
        let QueueError::Denied(denial) = *error else {
            return truth.ensure(self.lost_watch, "Q5", || {
                format!("{self:?} fails with {error:?}")
            });
        };
        let verdict = login.may_read(truth.model.rights(truth.applied), &keys);
        truth.ensure(verdict == Err(denial), "U3", || {
            format!("{self:?} of {login:?} is denied as {denial:?}; expected {verdict:?}")
        })
    }

    /// Q5: on an idle member, the current leader has been reported.
    pub(crate) fn rests(&self, truth: TrueState<'_>) -> Verdict {
        let holder = truth.holder(self.name, truth.revision());
        let last = self.last.as_ref().map(|it| &it.1);
        truth.ensure(holder.is_none() || holder.as_ref() == last, "Q5", || {
            format!("{self:?} has not reported {holder:?}")
        })
    }
}

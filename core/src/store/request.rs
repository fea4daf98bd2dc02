//! Table `req`: caches the first response for each request ID, which makes retries idempotent.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::event::Event;
use super::ledger::Ledger;
use super::row::{Row, RowKey};
use crate::ids::{Index, Revision};
use crate::protocol::{ClientRequest, Settings, StoreError, Value};
use crate::time::{ClusterTime, Duration};

/// The first answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The entry that was answered; of a text, the last one that asked for it.
    pub at: Index,
    /// Its stamp.
    pub stamp: ClusterTime,
    /// The store's counter after it.
    pub revision: Revision,
    /// The event it made, if any, or why it was refused.
    pub outcome: Result<Option<Arc<Event>>, StoreError>,
}

/// A session of numbered requests. Outlives its answers, so that what was forgotten is known to be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Requests up to here are done for: acknowledged, or their answers forgotten.
    pub dropped: u64,
    /// The last entry that came from it.
    pub used: Index,
}

/// What is known of a request that comes in.
#[derive(Debug)]
pub(super) enum Known {
    /// Nothing: it is to be done, and its answer kept.
    New,
    /// It is a retry.
    Answered(Arc<Answer>),
    /// It may have been done and forgotten, or comes too late to be done.
    Expired,
}

/// What names a request, and so its answer: a repetition has the same.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestKey {
    /// Any text.
    Opaque(Value),
    /// The session and the number in it.
    Numbered(u64, u64),
}

impl RequestKey {
    /// The name of `request`.
    #[must_use]
    pub fn of(request: &ClientRequest) -> Self {
        match request {
            ClientRequest::Opaque(id) | ClientRequest::Passed { id, .. } => {
                Self::Opaque(id.clone())
            }
            ClientRequest::Numbered {
                client, sequence, ..
            } => Self::Numbered(*client, *sequence),
        }
    }

    fn key(&self) -> RowKey {
        match self {
            Self::Opaque(id) => RowKey::Opaque(id.clone()),
            Self::Numbered(client, sequence) => RowKey::Numbered(*client, *sequence),
        }
    }
}

/// All answers. Those to requests with a text for a name and those to numbered ones have the limits
/// of [`Settings`] each for themselves: members number what they pass on to each other, and that
/// must not push out what a client may come back for.
///
/// To ask for the answer to a text makes it the youngest. So a late copy of a write that members
/// pass on either finds the answer, or `forgotten` has passed the entry that did it, which came
/// after the copy's `since`: then it is refused.
///
/// Invariant: `idle` holds each session, by the entry it was last used with.
#[derive(Clone, Debug, Default)]
pub(super) struct Requests {
    opaque: Answers<Value>,
    numbered: Answers<(u64, u64)>,
    sessions: BTreeMap<u64, Session>,
    idle: BTreeMap<Index, u64>,
    /// The last entry whose answer to a text is forgotten.
    forgotten: Index,
}

/// The answers to requests with one kind of names.
///
/// Invariants: `arrivals` holds each answer once, by the entry it came with; `bytes` is the
/// canonical length of all of them.
#[derive(Clone, Debug)]
struct Answers<N> {
    named: BTreeMap<N, Arc<Answer>>,
    arrivals: BTreeMap<Index, N>,
    bytes: u64,
}

impl Requests {
    /// What is known of `request`, which the entry at `at` carries, stamped `stamp`; answers to a
    /// text count until they are older than `age`. A numbered one also tells which answers its
    /// client has.
    pub(super) fn admit(
        &mut self,
        ledger: &mut Ledger,
        request: &ClientRequest,
        (at, stamp): (Index, ClusterTime),
        age: Duration,
    ) -> Known {
        match *request {
            ClientRequest::Opaque(ref id) => {
                let answer = self.ask_again(ledger, id, (at, stamp), age);
                answer.map_or(Known::New, Known::Answered)
            }
            ClientRequest::Passed { ref id, since } => {
                match self.ask_again(ledger, id, (at, stamp), age) {
                    Some(answer) => Known::Answered(answer),
                    None if self.forgotten > since => Known::Expired,
                    None => Known::New,
                }
            }
            ClientRequest::Numbered {
                client,
                sequence,
                acked,
            } => {
                // No client has an answer it has not asked for: a larger `acked` means nothing.
                let acked = acked.min(sequence.saturating_sub(1));
                let dropped = self.acknowledge(ledger, client, acked, at);
                match self.numbered.named.get(&(client, sequence)) {
                    Some(answer) => Known::Answered(answer.clone()),
                    None if sequence <= dropped => Known::Expired,
                    None => Known::New,
                }
            }
        }
    }

    /// Whether a response to `request` is stored.
    pub(super) fn is_answered(&self, request: &ClientRequest) -> bool {
        match RequestKey::of(request) {
            RequestKey::Opaque(id) => self.opaque.named.contains_key(&id),
            RequestKey::Numbered(client, sequence) => {
                self.numbered.named.contains_key(&(client, sequence))
            }
        }
    }

    /// The answer to the text `id`, if one is kept: from now on as if it were given only now.
    fn ask_again(
        &mut self,
        ledger: &mut Ledger,
        id: &Value,
        (at, stamp): (Index, ClusterTime),
        age: Duration,
    ) -> Option<Arc<Answer>> {
        let answer = self.opaque.named.get(id)?.clone();
        self.opaque.remove(ledger, id, RowKey::Opaque(id.clone()));
        // It may be long since an entry came and had it forgotten.
        if stamp.since(answer.stamp) > age {
            self.forget_through(ledger, self.forgotten.max(answer.at));
            return None;
        }
        let renewed = Answer {
            at,
            stamp,
            ..(*answer).clone()
        };
        self.keep(ledger, RequestKey::Opaque(id.clone()), renewed);
        Some(answer)
    }

    /// Keeps the answer to a request that was [`Known::New`].
    pub(super) fn keep(&mut self, ledger: &mut Ledger, name: RequestKey, answer: Answer) {
        let answer = Arc::new(answer);
        let row = Row::Answer(answer.clone());
        let (old, bytes) = ledger.change(name.key(), None, Some(row));
        let is_new = old == 0 && self.insert(name, answer, bytes);
        assert!(is_new, "a request was answered before");
    }

    /// Forgets what is over the limits, oldest first, a bounded number at a time.
    pub(super) fn forget(&mut self, ledger: &mut Ledger, settings: &Settings, clock: ClusterTime) {
        let mut forgotten = self.forgotten;
        for _ in 0..Settings::FORGOTTEN_PER_ENTRY_MAX {
            let Some(id) = self.opaque.first_over(settings, clock) else {
                break;
            };
            forgotten = self.opaque.remove(ledger, &id, RowKey::Opaque(id.clone()));
        }
        self.forget_through(ledger, self.forgotten.max(forgotten));
        for _ in 0..Settings::FORGOTTEN_PER_ENTRY_MAX {
            let Some((client, sequence)) = self.numbered.first_over(settings, clock) else {
                break;
            };
            self.remove_numbered(ledger, client, sequence);
            if let Some(&session) = self.sessions.get(&client) {
                let dropped = session.dropped.max(sequence);
                self.write_session(ledger, client, Some(Session { dropped, ..session }));
            }
        }
        while self.sessions.len() > Settings::SESSIONS_MAX {
            let (_, &client) = self.idle.first_key_value().expect("each session was used");
            self.write_session(ledger, client, None);
        }
    }

    /// Notes that answers to texts are forgotten through `last`.
    fn forget_through(&mut self, ledger: &mut Ledger, last: Index) {
        if last != self.forgotten {
            let old = core::mem::replace(&mut self.forgotten, last);
            let old = (old != Index::ZERO).then_some(Row::Forgotten(old));
            ledger.change(RowKey::Forgotten, old, Some(Row::Forgotten(last)));
        }
    }

    /// Puts an answer in its place; `false` where one is there.
    pub(super) fn insert(&mut self, name: RequestKey, answer: Arc<Answer>, bytes: u64) -> bool {
        match name {
            RequestKey::Opaque(id) => self.opaque.insert(id, answer, bytes),
            RequestKey::Numbered(client, sequence) => {
                self.numbered.insert((client, sequence), answer, bytes)
            }
        }
    }

    /// Puts a saved session back; `false` where one is there.
    pub(super) fn restore_session(&mut self, client: u64, session: Session) -> bool {
        let first = self.idle.insert(session.used, client).is_none();
        self.sessions.insert(client, session).is_none() && first
    }

    /// Puts back what was saved of answers that are forgotten; `false` where that was done before.
    pub(super) fn restore_forgotten(&mut self, at: Index) -> bool {
        core::mem::replace(&mut self.forgotten, at) == Index::ZERO
    }

    /// How many answers are kept.
    pub(super) fn len(&self) -> usize {
        self.opaque.named.len() + self.numbered.named.len()
    }

    /// Every row of this table.
    pub(super) fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        let opaque = self.opaque.named.iter();
        let opaque = opaque.map(|(id, answer)| (RowKey::Opaque(id.clone()), answer));
        let numbered = self.numbered.named.iter();
        let numbered = numbered.map(|(&(client, sequence), answer)| {
            let key = RowKey::Numbered(client, sequence);
            (key, answer)
        });
        let answers = opaque.chain(numbered);
        let answers = answers.map(|(key, answer)| (key, Row::Answer(answer.clone())));
        let sessions = self.sessions.iter();
        let sessions = sessions.map(|(id, row)| (RowKey::Session(*id), Row::Session(*row)));
        let forgotten = (self.forgotten != Index::ZERO).then_some(self.forgotten);
        let forgotten = forgotten.map(|at| (RowKey::Forgotten, Row::Forgotten(at)));
        answers.chain(sessions).chain(forgotten)
    }

    /// Notes that the session is in use and has its answers through `acked`. Returns what is
    /// dropped.
    fn acknowledge(&mut self, ledger: &mut Ledger, client: u64, acked: u64, used: Index) -> u64 {
        let had = self.numbered.named.range((client, 0)..=(client, acked));
        let had: Vec<u64> = had.map(|(&(_, sequence), _)| sequence).collect();
        for sequence in had {
            self.remove_numbered(ledger, client, sequence);
        }
        let session = self.sessions.get(&client).copied().unwrap_or_default();
        let dropped = session.dropped.max(acked);
        self.write_session(ledger, client, Some(Session { dropped, used }));
        dropped
    }

    fn remove_numbered(&mut self, ledger: &mut Ledger, client: u64, sequence: u64) {
        let key = RowKey::Numbered(client, sequence);
        self.numbered.remove(ledger, &(client, sequence), key);
    }

    fn write_session(&mut self, ledger: &mut Ledger, client: u64, new: Option<Session>) {
        let old = match new {
            Some(session) => self.sessions.insert(client, session),
            None => self.sessions.remove(&client),
        };
        if let Some(old) = old {
            self.idle.remove(&old.used);
        }
        if let Some(new) = new {
            self.idle.insert(new.used, client);
        }
        assert_eq!(
            self.idle.len(),
            self.sessions.len(),
            "an entry is of one session"
        );
        ledger.change(
            RowKey::Session(client),
            old.map(Row::Session),
            new.map(Row::Session),
        );
    }
}

impl<N> Default for Answers<N> {
    fn default() -> Self {
        Self {
            named: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            bytes: 0,
        }
    }
}

impl<N: Ord + Clone> Answers<N> {
    fn insert(&mut self, name: N, answer: Arc<Answer>, bytes: u64) -> bool {
        self.bytes = self.bytes.saturating_add(bytes);
        let first = self.arrivals.insert(answer.at, name.clone()).is_none();
        self.named.insert(name, answer).is_none() && first
    }

    /// The oldest, where it has to go.
    fn first_over(&self, settings: &Settings, clock: ClusterTime) -> Option<N> {
        let (_, name) = self.arrivals.first_key_value()?;
        let too_old = clock.since(self.named[name].stamp) > settings.request_age;
        let too_many = self.arrivals.len() as u64 > settings.requests_max;
        let too_much = self.bytes > settings.request_bytes_max;
        (too_old || too_many || too_much).then(|| name.clone())
    }

    /// Forgets one that is kept, whose row is at `key`. Returns the entry it came with.
    fn remove(&mut self, ledger: &mut Ledger, name: &N, key: RowKey) -> Index {
        let answer = self.named.remove(name);
        let answer = answer.expect("an answer that arrived is kept until it is removed");
        let at = answer.at;
        self.arrivals.remove(&at);
        let (bytes, _) = ledger.change(key, Some(Row::Answer(answer)), None);
        assert!(
            bytes <= self.bytes,
            "{bytes} of {} bytes of answers",
            self.bytes
        );
        self.bytes -= bytes;
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_the_limit_the_session_that_is_idle_for_longest_is_forgotten() {
        let (mut requests, mut ledger) = (Requests::default(), Ledger::default());
        let mut entry = 0;
        let mut ask = |requests: &mut Requests, client, sequence| {
            entry += 1;
            let request = ClientRequest::Numbered {
                client,
                sequence,
                acked: 1,
            };
            let at = (Index(entry), ClusterTime::ZERO);
            requests.admit(&mut ledger, &request, at, Duration::ZERO)
        };
        for client in 0..Settings::SESSIONS_MAX as u64 {
            ask(&mut requests, client, 2);
        }
        ask(&mut requests, 0, 2);
        ask(&mut requests, u64::MAX, 2);
        let settings = Settings::default();
        requests.forget(&mut Ledger::default(), &settings, ClusterTime::ZERO);
        assert_eq!(requests.sessions.len(), Settings::SESSIONS_MAX);
        assert!(
            !requests.sessions.contains_key(&1),
            "idle since the beginning"
        );
        assert!(requests.sessions.contains_key(&0), "used again");
        assert!(matches!(ask(&mut requests, 0, 1), Known::Expired));
    }
}

//! The bootstrap state machine of one member. Like [`Raft`](crate::raft::Raft), it does no I/O.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::DiskId;
use crate::membership::{BirthRecord, Founder};
use crate::time::{Duration, Instant};

/// Maximum distinct errors to report. Later ones are suppressed.
const REPORTED_MAX: usize = 256;

/// The persistent bootstrap state of a member.
///
/// Invariant: if `born` is set, so is `record`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BirthState {
    /// The bootstrap record that this member holds and may have confirmed to peers.
    pub record: Option<BirthRecord>,
    /// Whether all initial members have confirmed the record. It never changes after that.
    pub born: bool,
}

/// The message that members exchange during bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Confirmation {
    /// The hash of the record that the sender has on disk.
    pub hash: u128,
    /// The full record, sent in response to a confirmation of a different one.
    pub record: Option<BirthRecord>,
    /// Whether the sender has finished bootstrap with this record.
    pub born: bool,
}

/// An input to the bootstrap state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BirthInput {
    /// The clock reached [`Birth::deadline`].
    Deadline,
    /// A peer proved its identity in response to this member's challenge. A member's identity is
    /// never accepted from a third party.
    Handshake {
        /// The number of the challenge. Numbers increase in the order this process issued them.
        challenge: u64,
        /// The peer's identity.
        founder: Founder,
    },
    /// A peer confirms a record.
    Confirm {
        /// The sender's name.
        from: String,
        /// The sender's authenticated disk ID.
        disk: DiskId,
        /// The message.
        confirmation: Confirmation,
    },
    /// The state from [`BirthOutput::Persist`] is durable.
    Persisted,
}

/// An action for the driver of the bootstrap state machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum BirthOutput {
    /// Atomically replace the stored state and sync it, then report [`BirthInput::Persisted`]. At
    /// most one such write is outstanding.
    Persist(BirthState),
    /// Send a confirmation. It may be lost.
    Send {
        /// The name of the receiving member.
        to: String,
        /// The message.
        confirmation: Confirmation,
    },
    /// Bootstrap is complete and durable, so the member may start serving.
    Born(BirthRecord),
    /// A problem that needs an operator. It is reported once per disk.
    Error(BirthError),
}

/// A bootstrap problem that needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BirthError {
    /// The cluster was bootstrapped with a different data directory for this member.
    NotFounded {
        /// The member's name.
        member: String,
    },
    /// A peer's name is not in the initial cluster.
    NotListed {
        /// The peer's name.
        member: String,
    },
    /// Two members run on copies of one data directory.
    SameDisk {
        /// The members' names.
        members: [String; 2],
    },
}

/// The bootstrap state machine of one member.
///
/// Invariants:
/// - `held` is on disk or about to be written, and never changes once bootstrap is complete.
/// - A record is only sent or confirmed once it is durable.
/// - Every disk in `confirmed` has confirmed `held`.
#[derive(Clone, Debug, Hash)]
pub struct Birth {
    token: String,
    own: Founder,
    listed: BTreeSet<String>,
    /// Each peer's identity, with the number of the challenge that proved it. Number 0 marks an
    /// identity from the stored record.
    known: BTreeMap<String, (u64, Founder)>,
    held: BirthState,
    durable: BirthState,
    writing: Option<BirthState>,
    confirmed: BTreeSet<DiskId>,
    resend_interval: Duration,
    resend_at: Instant,
    reported: BTreeSet<(DiskId, BirthError)>,
    /// Whether `Born` was emitted.
    announced: bool,
    outputs: VecDeque<BirthOutput>,
}

impl Birth {
    /// Creates the state machine for member `own` from its stored `state`. `listed` names all
    /// initial members, including this one. Confirmations are resent every `resend_interval`.
    ///
    /// # Panics
    /// If `own` is not listed. The caller must validate operator input first.
    #[must_use]
    pub fn new(
        token: String,
        own: Founder,
        listed: BTreeSet<String>,
        state: BirthState,
        resend_interval: Duration,
        now: Instant,
    ) -> Self {
        assert!(listed.contains(&own.name), "{} is not listed", own.name);
        assert!(
            !state.born || state.record.is_some(),
            "born without a record"
        );
        let founders = state.record.iter().flat_map(|record| &record.founders);
        let known = founders
            .filter(|founder| founder.name != own.name && listed.contains(&founder.name))
            .map(|founder| (founder.name.clone(), (0, founder.clone())))
            .collect();
        let mut birth = Self {
            token,
            own,
            listed,
            known,
            held: state.clone(),
            durable: state,
            writing: None,
            confirmed: BTreeSet::new(),
            resend_interval,
            resend_at: now,
            reported: BTreeSet::new(),
            announced: false,
            outputs: VecDeque::new(),
        };
        birth.maybe_hold();
        // A sole member receives no peer message that would trigger this check.
        birth.maybe_be_born();
        birth
    }

    /// Handles one input.
    pub fn step(&mut self, input: BirthInput) {
        match input {
            // `poll` handles timers.
            BirthInput::Deadline => {}
            BirthInput::Handshake { challenge, founder } => self.on_handshake(challenge, founder),
            BirthInput::Confirm {
                from,
                disk,
                confirmation,
            } => {
                self.on_confirm(&from, disk, confirmation);
            }
            BirthInput::Persisted => self.on_persisted(),
        }
        assert!(
            !self.durable.born || self.held == self.durable,
            "changed after birth"
        );
    }

    /// Returns the next action for the driver, if any.
    pub fn poll(&mut self, now: Instant) -> Option<BirthOutput> {
        if self.writing.is_none() && self.held != self.durable {
            self.writing = Some(self.held.clone());
            return Some(BirthOutput::Persist(self.held.clone()));
        }
        if let (true, false, Some(record)) =
            (self.durable.born, self.announced, &self.durable.record)
        {
            self.announced = true;
            return Some(BirthOutput::Born(record.clone()));
        }
        if self.is_asking() && self.resend_at <= now {
            self.resend_at = now + self.resend_interval;
            for to in self.others() {
                self.say(to, false);
            }
        }
        self.outputs.pop_front()
    }

    /// When to step [`BirthInput::Deadline`] if nothing else happens first.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.is_asking().then_some(self.resend_at)
    }

    /// Returns the members whose identity is still unknown or, if there are none, those that have
    /// not confirmed. Empty once bootstrap is complete.
    #[must_use]
    pub fn waiting_for(&self) -> Vec<String> {
        if self.held.born {
            return Vec::new();
        }
        let unmet = self.others().filter(|name| !self.known.contains_key(name));
        let unmet: Vec<_> = unmet.collect();
        if !unmet.is_empty() {
            return unmet;
        }
        let unconfirmed = self.known.values().map(|(_, founder)| founder);
        unconfirmed
            .filter(|founder| !self.confirmed.contains(&founder.disk))
            .map(|founder| founder.name.clone())
            .collect()
    }

    /// Handles a peer's proof of identity.
    fn on_handshake(&mut self, challenge: u64, founder: Founder) {
        if let (true, Some(record)) = (self.held.born, &self.held.record) {
            if !record.names(founder.disk) {
                let member = founder.name;
                self.report(founder.disk, BirthError::NotFounded { member });
            }
            return;
        }
        if !self.listed.contains(&founder.name) {
            let member = founder.name;
            return self.report(founder.disk, BirthError::NotListed { member });
        }
        // Detect copies of one data directory under different names. A peer with this member's own
        // name runs with the same flags on another machine, and is ignored below.
        let namesake = [&self.own]
            .into_iter()
            .chain(self.known.values().map(|(_, other)| other));
        let twin = namesake
            .into_iter()
            .find(|other| other.disk == founder.disk && other.name != founder.name);
        if let Some(twin) = twin {
            let members = [twin.name.clone(), founder.name];
            return self.report(founder.disk, BirthError::SameDisk { members });
        }
        if founder.name == self.own.name {
            return;
        }
        // Ignore an older handshake that finishes late: its disk may have been replaced since.
        let newest = self
            .known
            .get(&founder.name)
            .map_or(0, |(newest, _)| *newest);
        if challenge > newest {
            self.known
                .insert(founder.name.clone(), (challenge, founder));
            self.maybe_hold();
        }
    }

    /// Handles a peer's confirmation of the record on its disk.
    fn on_confirm(&mut self, from: &str, disk: DiskId, confirmation: Confirmation) {
        let Some(own) = &self.held.record else {
            return;
        };
        let is_same = confirmation.hash == own.hash();
        let is_question = confirmation.record.is_none() && !confirmation.born;
        if self.held.born {
            if !own.names(disk) {
                let member = String::from(from);
                self.report(disk, BirthError::NotFounded { member });
            }
            // After bootstrap a member sends no requests, but still responds to them.
            if is_question {
                self.say(String::from(from), !is_same);
            }
        } else if is_same {
            if own.names(disk) && confirmation.born {
                // That peer has received confirmations from all members.
                self.held.born = true;
            } else if own.names(disk) {
                self.confirmed.insert(disk);
                self.maybe_be_born();
            }
        } else if is_question {
            self.say(String::from(from), true);
        } else if let (true, Some(record)) = (confirmation.born, confirmation.record)
            && record.hash() == confirmation.hash
        {
            self.on_told_born(disk, record);
        }
    }

    /// Handles a peer on `disk` that finished bootstrap with `record`, which differs from ours.
    fn on_told_born(&mut self, disk: DiskId, record: BirthRecord) {
        if !record.is_sound() || record.token != self.token {
            return;
        }
        if !record.names(self.own.disk) {
            let member = self.own.name.clone();
            return self.report(self.own.disk, BirthError::NotFounded { member });
        }
        // Bootstrap with `record` required this disk's confirmation, so this member replaced the
        // record only afterwards, when a peer was wiped. Trust the sender only if it is in the
        // current record. Otherwise its disk appears to have been replaced; if it was not, the next
        // handshake will show that.
        let is_peer = self.held.record.as_ref().is_some_and(|own| own.names(disk));
        if is_peer {
            self.held = BirthState {
                record: Some(record),
                born: true,
            };
        }
    }

    fn on_persisted(&mut self) {
        let written = self.writing.take().expect("a write was asked for");
        self.durable = written;
        // Announce the newly durable state immediately.
        self.resend_at = Instant::default();
        self.maybe_be_born();
    }

    /// Builds the record once all members are known. If it differs from the current one, it
    /// replaces that and invalidates its confirmations.
    fn maybe_hold(&mut self) {
        let are_known = self.others().all(|name| self.known.contains_key(&name));
        if self.held.born || !are_known {
            return;
        }
        let others = self.known.values().map(|(_, founder)| founder.clone());
        let founders = others.chain([self.own.clone()]).collect();
        let record = Some(BirthRecord::new(self.token.clone(), founders));
        if self.held.record != record {
            self.held = BirthState {
                record,
                born: false,
            };
            self.confirmed.clear();
        }
    }

    /// Completes bootstrap once the record is durable here and every other member has confirmed it.
    /// A majority is not enough; see the module `birth`.
    fn maybe_be_born(&mut self) {
        let Some(record) = &self.held.record else {
            return;
        };
        let mut others = record
            .founders
            .iter()
            .filter(|founder| founder.disk != self.own.disk);
        let are_all = others.all(|founder| self.confirmed.contains(&founder.disk));
        if are_all && self.is_durable() {
            self.held.born = true;
        }
    }

    /// Sends a confirmation, with the full record if `shown`. Sends nothing until the record is
    /// durable; the peer will retry.
    fn say(&mut self, to: String, shown: bool) {
        let (true, Some(record)) = (self.is_durable(), &self.held.record) else {
            return;
        };
        let confirmation = Confirmation {
            hash: record.hash(),
            record: shown.then(|| record.clone()),
            born: self.held.born,
        };
        let output = BirthOutput::Send { to, confirmation };
        // Do not queue duplicates.
        if !self.outputs.contains(&output) {
            self.outputs.push_back(output);
        }
    }

    fn report(&mut self, disk: DiskId, error: BirthError) {
        // A peer can invent any number of disk IDs, hence the limit. Errors about this member's own
        // disk are exempt.
        let is_room = self.reported.len() < REPORTED_MAX || disk == self.own.disk;
        if is_room && self.reported.insert((disk, error.clone())) {
            self.outputs.push_back(BirthOutput::Error(error));
        }
    }

    fn is_durable(&self) -> bool {
        self.held == self.durable
    }

    /// Whether this member is requesting confirmations of its record.
    fn is_asking(&self) -> bool {
        self.is_durable() && self.held.record.is_some() && !self.held.born
    }

    fn others(&self) -> impl Iterator<Item = String> + use<> {
        let mut others = self.listed.clone();
        others.remove(&self.own.name);
        others.into_iter()
    }
}

impl fmt::Display for BirthError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFounded { member } => write!(
                f,
                "{member} was initialized with a different data directory: \
                 use `member remove`, then `member add`",
            ),
            Self::NotListed { member } => write!(f, "{member} is not in --initial-cluster"),
            Self::SameDisk {
                members: [one, other],
            } => {
                write!(f, "{one} and {other} run on copies of one data directory")
            }
        }
    }
}

impl core::error::Error for BirthError {}

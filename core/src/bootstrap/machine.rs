//! The bootstrap state machine of one member.
//!
//! The initial members prove their identities to each other. Each builds the bootstrap record,
//! stores it, and sends its hash as a *confirmation*. A member is initialized once all others have
//! confirmed the same record. A confirmation without a record from a member that is not initialized
//! yet also serves as a request for the receiver's.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::DiskId;
use crate::membership::{BootstrapRecord, MemberIdentity};
use crate::time::{Duration, Instant};

const REPORTED_MAX: usize = 256;

/// The persistent bootstrap state of a member.
///
/// Invariant: if `is_initialized` is set, so is `record`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BootstrapState {
    /// The bootstrap record that this member holds and may have confirmed to peers.
    pub record: Option<BootstrapRecord>,
    /// Whether bootstrap is complete: all initial members have confirmed the record, which never
    /// changes after that.
    pub is_initialized: bool,
}

/// The message that members exchange during bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Confirmation {
    /// The hash of the record that the sender has on disk.
    pub hash: u128,
    /// The full record, sent in response to a confirmation of a different one.
    pub record: Option<BootstrapRecord>,
    /// Whether the sender has finished bootstrap with this record.
    pub is_initialized: bool,
}

/// An input to the bootstrap state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapInput {
    /// The clock reached [`Bootstrap::deadline`].
    Deadline,
    /// A peer proved its identity in response to this member's challenge. A member's identity is
    /// never accepted from a third party.
    Handshake {
        /// The number of the challenge. Numbers increase in the order this process issued them.
        challenge: u64,
        /// The peer's identity.
        identity: MemberIdentity,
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
    /// The state from [`BootstrapOutput::Persist`] is durable.
    Persisted,
}

/// An action for the driver of the bootstrap state machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum BootstrapOutput {
    /// Atomically replace the stored state and sync it, then report [`BootstrapInput::Persisted`].
    /// At most one such write is outstanding.
    Persist(BootstrapState),
    /// Send a confirmation. It may be lost.
    Send {
        /// The name of the receiving member.
        to: String,
        /// The message.
        confirmation: Confirmation,
    },
    /// Bootstrap is complete and durable, so the member may start serving.
    Initialized(BootstrapRecord),
    /// A problem that needs an operator. It is reported once per disk.
    Error(InitialClusterError),
}

/// A bootstrap problem that needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InitialClusterError {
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
/// - `current` is on disk or about to be written, and never changes once bootstrap is complete.
/// - A record is only sent or confirmed once it is durable.
/// - Until bootstrap is complete, every disk in `confirmed` has confirmed `current`.
#[derive(Clone, Debug, Hash)]
pub struct Bootstrap {
    token: String,
    own: MemberIdentity,
    /// The names of all initial members, including this one.
    member_names: BTreeSet<String>,
    /// Each peer's identity, with the number of the challenge that proved it. Number 0 marks an
    /// identity from the stored record.
    identities: BTreeMap<String, (u64, MemberIdentity)>,
    current: BootstrapState,
    durable: BootstrapState,
    writing: Option<BootstrapState>,
    confirmed: BTreeSet<DiskId>,
    resend_interval: Duration,
    resend_at: Instant,
    reported: BTreeSet<(DiskId, InitialClusterError)>,
    announced: bool,
    outputs: VecDeque<BootstrapOutput>,
}

impl Bootstrap {
    /// Creates the state machine for member `own` from its stored `state`. `member_names` names all
    /// initial members, including this one. Confirmations are resent every `resend_interval`.
    ///
    /// # Panics
    /// If `own` is not listed. The caller must validate operator input first.
    #[must_use]
    pub fn new(
        token: String,
        own: MemberIdentity,
        member_names: BTreeSet<String>,
        state: BootstrapState,
        resend_interval: Duration,
        now: Instant,
    ) -> Self {
        assert!(
            member_names.contains(&own.name),
            "{} is not listed",
            own.name
        );
        assert!(
            !state.is_initialized || state.record.is_some(),
            "initialized without a record"
        );
        let initial_members = state
            .record
            .iter()
            .flat_map(|record| &record.initial_members);
        let identities = initial_members
            .filter(|initial_member| {
                initial_member.name != own.name && member_names.contains(&initial_member.name)
            })
            .map(|initial_member| (initial_member.name.clone(), (0, initial_member.clone())))
            .collect();
        let mut bootstrap = Self {
            token,
            own,
            member_names,
            identities,
            current: state.clone(),
            durable: state,
            writing: None,
            confirmed: BTreeSet::new(),
            resend_interval,
            resend_at: now,
            reported: BTreeSet::new(),
            announced: false,
            outputs: VecDeque::new(),
        };
        bootstrap.maybe_build_record();
        // A sole member receives no peer message that would trigger this check.
        bootstrap.maybe_initialize();
        bootstrap
    }

    /// Handles one input.
    pub fn step(&mut self, input: BootstrapInput) {
        match input {
            BootstrapInput::Deadline => {}
            BootstrapInput::Handshake {
                challenge,
                identity: initial_member,
            } => self.on_handshake(challenge, initial_member),
            BootstrapInput::Confirm {
                from,
                disk,
                confirmation,
            } => {
                self.on_confirm(&from, disk, confirmation);
            }
            BootstrapInput::Persisted => self.on_persisted(),
        }
        assert!(
            !self.durable.is_initialized || self.current == self.durable,
            "changed after the bootstrap"
        );
    }

    /// Returns the next action for the driver, if any.
    pub fn poll(&mut self, now: Instant) -> Option<BootstrapOutput> {
        if self.writing.is_none() && self.current != self.durable {
            self.writing = Some(self.current.clone());
            return Some(BootstrapOutput::Persist(self.current.clone()));
        }
        if self.durable.is_initialized
            && !self.announced
            && let Some(record) = &self.durable.record
        {
            self.announced = true;
            return Some(BootstrapOutput::Initialized(record.clone()));
        }
        if self.is_requesting_confirmations() && self.resend_at <= now {
            self.resend_at = now + self.resend_interval;
            let with_record = false;
            for to in self.others() {
                self.send_confirmation(to, with_record);
            }
        }
        self.outputs.pop_front()
    }

    /// When to step [`BootstrapInput::Deadline`] if nothing else happens first.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.is_requesting_confirmations().then_some(self.resend_at)
    }

    /// Returns the members whose identity is still unknown or, if there are none, those that have
    /// not confirmed. Empty once bootstrap is complete.
    #[must_use]
    pub fn waiting_for(&self) -> Vec<String> {
        if self.current.is_initialized {
            return Vec::new();
        }
        let unidentified = self
            .others()
            .filter(|name| !self.identities.contains_key(name));
        let unidentified: Vec<_> = unidentified.collect();
        if !unidentified.is_empty() {
            return unidentified;
        }
        let unconfirmed = self
            .identities
            .values()
            .map(|(_, initial_member)| initial_member);
        unconfirmed
            .filter(|initial_member| !self.confirmed.contains(&initial_member.disk))
            .map(|initial_member| initial_member.name.clone())
            .collect()
    }

    fn on_handshake(&mut self, challenge: u64, initial_member: MemberIdentity) {
        if self.current.is_initialized
            && let Some(record) = &self.current.record
        {
            if !record.names(initial_member.disk) {
                let member = initial_member.name;
                self.report(
                    initial_member.disk,
                    InitialClusterError::NotFounded { member },
                );
            }
            return;
        }
        if !self.member_names.contains(&initial_member.name) {
            let member = initial_member.name;
            return self.report(
                initial_member.disk,
                InitialClusterError::NotListed { member },
            );
        }
        // Detect copies of one data directory under different names. A peer with this member's own
        // name runs with the same flags on another machine, and is ignored below.
        let all_members = [&self.own]
            .into_iter()
            .chain(self.identities.values().map(|(_, other)| other));
        let duplicate = all_members
            .into_iter()
            .find(|other| other.disk == initial_member.disk && other.name != initial_member.name);
        if let Some(duplicate) = duplicate {
            let members = [duplicate.name.clone(), initial_member.name];
            return self.report(
                initial_member.disk,
                InitialClusterError::SameDisk { members },
            );
        }
        if initial_member.name == self.own.name {
            return;
        }
        // Ignore an older handshake that finishes late: its disk may have been replaced since.
        let newest = self
            .identities
            .get(&initial_member.name)
            .map_or(0, |(newest, _)| *newest);
        if challenge > newest {
            self.identities
                .insert(initial_member.name.clone(), (challenge, initial_member));
            self.maybe_build_record();
        }
    }

    fn on_confirm(&mut self, from: &str, disk: DiskId, confirmation: Confirmation) {
        let Some(own) = &self.current.record else {
            return;
        };
        let is_same = confirmation.hash == own.hash();
        let is_request = confirmation.record.is_none() && !confirmation.is_initialized;
        if self.current.is_initialized {
            if !own.names(disk) {
                let member = String::from(from);
                self.report(disk, InitialClusterError::NotFounded { member });
            }
            // After bootstrap a member sends no requests, but still responds to them.
            if is_request {
                self.send_confirmation(String::from(from), !is_same);
            }
        } else if is_same {
            if own.names(disk) && confirmation.is_initialized {
                // That peer has received confirmations from all members.
                self.current.is_initialized = true;
            } else if own.names(disk) {
                self.confirmed.insert(disk);
                self.maybe_initialize();
            }
        } else if is_request {
            // The peer has a different record, so send it this one in full.
            self.send_confirmation(String::from(from), true);
        } else if confirmation.is_initialized
            && let Some(record) = confirmation.record
            && record.hash() == confirmation.hash
        {
            self.on_peer_initialized(disk, record);
        }
    }

    fn on_peer_initialized(&mut self, disk: DiskId, record: BootstrapRecord) {
        if !record.is_sound() || record.token != self.token {
            return;
        }
        if !record.names(self.own.disk) {
            let member = self.own.name.clone();
            return self.report(self.own.disk, InitialClusterError::NotFounded { member });
        }
        // The sender could finish only after this member had confirmed `record`. This member has
        // since built another record, because some peer came back with a wiped disk. Return to
        // `record`, but only if the sender's disk is in the current record too. If it is not, the
        // sender itself seems to have been wiped, and this message is stale. Should that be wrong,
        // the next handshake with it corrects the current record.
        let is_peer = self
            .current
            .record
            .as_ref()
            .is_some_and(|own| own.names(disk));
        if is_peer {
            self.current = BootstrapState {
                record: Some(record),
                is_initialized: true,
            };
        }
    }

    fn on_persisted(&mut self) {
        let written = self.writing.take().expect("a write is in flight");
        self.durable = written;
        // Announce the newly durable state immediately: the default is the earliest time.
        self.resend_at = Instant::default();
        self.maybe_initialize();
    }

    /// Builds the record once all members are known. If it differs from the current one, it
    /// replaces that and invalidates its confirmations.
    fn maybe_build_record(&mut self) {
        let are_known = self
            .others()
            .all(|name| self.identities.contains_key(&name));
        if self.current.is_initialized || !are_known {
            return;
        }
        let others = self
            .identities
            .values()
            .map(|(_, initial_member)| initial_member.clone());
        let initial_members = others.chain([self.own.clone()]).collect();
        let record = Some(BootstrapRecord::new(self.token.clone(), initial_members));
        if self.current.record != record {
            self.current = BootstrapState {
                record,
                is_initialized: false,
            };
            self.confirmed.clear();
        }
    }

    /// Completes bootstrap once the record is durable here and every other member has confirmed it.
    /// A majority is not enough; see the documentation of the `bootstrap` module.
    fn maybe_initialize(&mut self) {
        let Some(record) = &self.current.record else {
            return;
        };
        let mut others = record
            .initial_members
            .iter()
            .filter(|initial_member| initial_member.disk != self.own.disk);
        let all_confirmed =
            others.all(|initial_member| self.confirmed.contains(&initial_member.disk));
        if all_confirmed && self.is_durable() {
            self.current.is_initialized = true;
        }
    }

    /// Sends a confirmation, with the full record if `with_record`. Sends nothing until the record
    /// is durable; the peer will retry.
    fn send_confirmation(&mut self, to: String, with_record: bool) {
        let (true, Some(record)) = (self.is_durable(), &self.current.record) else {
            return;
        };
        let confirmation = Confirmation {
            hash: record.hash(),
            record: with_record.then(|| record.clone()),
            is_initialized: self.current.is_initialized,
        };
        let output = BootstrapOutput::Send { to, confirmation };
        if !self.outputs.contains(&output) {
            self.outputs.push_back(output);
        }
    }

    fn report(&mut self, disk: DiskId, error: InitialClusterError) {
        // A peer can invent any number of disk IDs, hence the limit. Errors about this member's own
        // disk are exempt.
        let has_capacity = self.reported.len() < REPORTED_MAX || disk == self.own.disk;
        // A member that is refused keeps no files, so each of its restarts has a new disk ID.
        let is_repeated = matches!(error, InitialClusterError::NotFounded { .. })
            && self.reported.iter().any(|(_, earlier)| *earlier == error);
        if has_capacity && !is_repeated && self.reported.insert((disk, error.clone())) {
            self.outputs.push_back(BootstrapOutput::Error(error));
        }
    }

    fn is_durable(&self) -> bool {
        self.current == self.durable
    }

    fn is_requesting_confirmations(&self) -> bool {
        self.is_durable() && self.current.record.is_some() && !self.current.is_initialized
    }

    fn others(&self) -> impl Iterator<Item = String> + use<> {
        let mut others = self.member_names.clone();
        others.remove(&self.own.name);
        others.into_iter()
    }
}

impl fmt::Display for InitialClusterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFounded { member } => write!(
                f,
                "{member} was initialized with a different data directory: start it on that one, \
                 or if that is lost, run `quoratectl member replace {member}`",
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

impl core::error::Error for InitialClusterError {}

//! Model-checks the bootstrap protocol: in every order of events for two members, and in many
//! orders for three. The simulator runs long random schedules of crashes and wiped disks.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use quorate_core::rng::Rng;
use quorate_core::time::{Duration, Instant};
use quorate_core::{
    Bootstrap, BootstrapInput, BootstrapOutput, BootstrapRecord, BootstrapState, Confirmation,
    DiskId, InitialClusterError, MemberIdentity,
};
use xxhash_rust::xxh3::Xxh3;

use crate::fixtures::random_index;

/// The members, their disks, and every message ever sent. A message may arrive at any time,
/// repeatedly or never.
#[derive(Clone)]
struct World {
    members: Vec<Member>,
    /// Keyed by digest.
    sent: BTreeMap<u64, Rc<Packet>>,
    limits: Limits,
    /// Handshakes and writes complete immediately, which shrinks the search for larger clusters.
    completes_immediately: bool,
    /// The hash of every record that was ever stored, with its disk.
    stored_records: BTreeSet<(DiskId, u128)>,
}

#[derive(Clone, Copy, Hash)]
struct Limits {
    wipes: u32,
    crashes: u32,
    /// The challenges that each member may send between restarts.
    challenges: u64,
}

impl Limits {
    /// Enough for the tests that choose each event themselves.
    const SCRIPTED: Self = Self {
        wipes: 2,
        crashes: 1,
        challenges: u64::MAX,
    };

    const fn one_wipe(challenges: u64) -> Self {
        Self {
            wipes: 1,
            crashes: 0,
            challenges,
        }
    }
}

#[derive(Clone, Hash)]
struct Handshake {
    challenge: u64,
    peer: MemberIdentity,
}

#[derive(Clone, Hash)]
struct Member {
    bootstrap: Bootstrap,
    identity: MemberIdentity,
    disk: BootstrapState,
    write_in_flight: Option<BootstrapState>,
    handshakes: Vec<Handshake>,
    challenges: u64,
    /// The disk ID in each peer's last handshake.
    verified_disks: BTreeMap<String, DiskId>,
    /// The record with which it finished bootstrap.
    initialized: Option<BootstrapRecord>,
    errors: BTreeSet<InitialClusterError>,
}

/// A confirmation from one member to another. Members are identified by their position.
#[derive(Hash)]
struct Packet {
    from: usize,
    disk: DiskId,
    to: usize,
    confirmation: Confirmation,
}

#[derive(Clone)]
enum Event {
    /// A member challenges a peer, which responds.
    Challenge {
        member: usize,
        peer: usize,
    },
    /// A member receives the `nth` of its handshake responses in transit.
    Handshake {
        member: usize,
        nth: usize,
    },
    Deliver(Rc<Packet>),
    Persist(usize),
    Crash(usize),
    Wipe(usize),
}

const NOW: Instant = Instant(1);

impl World {
    fn new(size: usize, limits: Limits) -> Self {
        let identities = (0..size).map(|position| identity(position, 0));
        let members = identities.map(|identity| Member {
            bootstrap: start(&identity, size, BootstrapState::default()),
            identity,
            disk: BootstrapState::default(),
            write_in_flight: None,
            handshakes: Vec::new(),
            challenges: 0,
            verified_disks: BTreeMap::new(),
            initialized: None,
            errors: BTreeSet::new(),
        });
        let mut world = Self {
            members: members.collect(),
            sent: BTreeMap::new(),
            limits,
            completes_immediately: false,
            stored_records: BTreeSet::new(),
        };
        (0..size).for_each(|position| world.poll(position));
        world
    }

    fn possible_events(&self) -> Vec<Event> {
        let mut events = Vec::new();
        for (position, member) in self.members.iter().enumerate() {
            for (other, peer) in self.members.iter().enumerate() {
                // Two responses in transit suffice to test reordering.
                let in_transit = || member.handshakes.iter().map(|handshake| &handshake.peer);
                let from_peer = in_transit().filter(|sender| sender.name == peer.identity.name);
                if position != other
                    && member.challenges < self.limits.challenges
                    && !in_transit().any(|sender| *sender == peer.identity)
                    && from_peer.count() < 2
                    && !self.has_verified(position, other)
                {
                    events.push(Event::Challenge {
                        member: position,
                        peer: other,
                    });
                }
            }
            events.extend((0..member.handshakes.len()).map(|nth| Event::Handshake {
                member: position,
                nth,
            }));
            if member.write_in_flight.is_some() {
                events.push(Event::Persist(position));
            }
            if self.limits.crashes > 0 {
                events.push(Event::Crash(position));
            }
            if self.limits.wipes > 0 {
                events.push(Event::Wipe(position));
            }
        }
        events.extend(self.sent.values().cloned().map(Event::Deliver));
        events
    }

    /// Whether `event` delivers a message that changes nothing. Most do, and this check is cheap.
    fn is_no_op(&self, event: &Event) -> bool {
        let Event::Deliver(packet) = event else {
            return false;
        };
        let bootstrap = &self.members[packet.to].bootstrap;
        let mut next = bootstrap.clone();
        next.step(packet.input());
        digest(bootstrap) == digest(&next)
    }

    /// Whether `other` has already proved its current disk ID to `position`, by a handshake.
    fn has_verified(&self, position: usize, other: usize) -> bool {
        let peer = &self.members[other].identity;
        self.members[position].verified_disks.get(&peer.name) == Some(&peer.disk)
    }

    fn apply(&mut self, event: Event) {
        let position = match event {
            Event::Challenge {
                member: position,
                peer: other,
            } => {
                let peer = self.members[other].identity.clone();
                let member = &mut self.members[position];
                member.challenges += 1;
                member.handshakes.push(Handshake {
                    challenge: member.challenges,
                    peer,
                });
                position
            }
            Event::Handshake {
                member: position,
                nth,
            } => {
                let member = &mut self.members[position];
                let Handshake { challenge, peer } = member.handshakes.remove(nth);
                member.verified_disks.insert(peer.name.clone(), peer.disk);
                member.bootstrap.step(handshake(challenge, peer));
                position
            }
            Event::Deliver(packet) => {
                self.members[packet.to].bootstrap.step(packet.input());
                packet.to
            }
            Event::Persist(position) => {
                let member = &mut self.members[position];
                member.disk = member.write_in_flight.take().expect("a write is in flight");
                member.bootstrap.step(BootstrapInput::Persisted);
                if let Some(record) = &member.disk.record {
                    self.stored_records
                        .insert((member.identity.disk, record.hash()));
                }
                position
            }
            Event::Crash(position) => {
                self.limits.crashes -= 1;
                self.restart(position);
                position
            }
            Event::Wipe(position) => {
                let generation = u128::from(self.limits.wipes);
                self.limits.wipes -= 1;
                let member = &mut self.members[position];
                member.identity = identity(position, generation);
                member.disk = BootstrapState::default();
                member.initialized = None;
                self.restart(position);
                position
            }
        };
        self.poll(position);
        if self.completes_immediately {
            let member = &self.members[position];
            if !member.handshakes.is_empty() {
                self.apply(Event::Handshake {
                    member: position,
                    nth: 0,
                });
            } else if member.write_in_flight.is_some() {
                self.apply(Event::Persist(position));
            }
        }
    }

    fn restart(&mut self, position: usize) {
        let size = self.members.len();
        let member = &mut self.members[position];
        member.bootstrap = start(&member.identity, size, member.disk.clone());
        member.write_in_flight = None;
        member.handshakes.clear();
        member.challenges = 0;
        member.verified_disks.clear();
        member.initialized = None;
    }

    fn poll(&mut self, position: usize) {
        while let Some(output) = self.members[position].bootstrap.poll(NOW) {
            let member = &mut self.members[position];
            match output {
                BootstrapOutput::Persist(state) => {
                    assert!(
                        member.write_in_flight.is_none(),
                        "only one write may be in flight"
                    );
                    member.write_in_flight = Some(state);
                }
                BootstrapOutput::Send { to, confirmation } => {
                    let on_disk = member
                        .disk
                        .record
                        .as_ref()
                        .expect("a member that confirms a record has stored it");
                    assert_eq!(
                        confirmation.hash,
                        on_disk.hash(),
                        "a member confirms only the record on its disk"
                    );
                    let to = position_of(&to);
                    let disk = member.identity.disk;
                    let packet = Packet {
                        from: position,
                        disk,
                        to,
                        confirmation,
                    };
                    self.sent.insert(digest(&packet), Rc::new(packet));
                }
                BootstrapOutput::Initialized(record) => {
                    assert_eq!(member.disk.record.as_ref(), Some(&record));
                    assert!(
                        member.disk.is_initialized,
                        "initialization is durable before it is reported"
                    );
                    member.initialized = Some(record);
                }
                BootstrapOutput::Error(error) => {
                    member.errors.insert(error);
                }
            }
        }
    }

    /// Asserts that no two different clusters share a disk, and that every disk in a cluster's
    /// record has confirmed it.
    fn check_safety(&self) {
        let initialized: Vec<_> = self
            .members
            .iter()
            .filter_map(|member| member.initialized.as_ref())
            .collect();
        for record in &initialized {
            for identity in &record.initial_members {
                let hash = BootstrapRecord::hash(record);
                let confirmed = self.stored_records.contains(&(identity.disk, hash));
                assert!(
                    confirmed,
                    "initialization needs the confirmation of {}",
                    identity.name
                );
            }
            for other in &initialized {
                let shares_a_disk = record
                    .initial_members
                    .iter()
                    .any(|identity| other.names(identity.disk));
                assert!(
                    record == other || !shares_a_disk,
                    "two clusters must not share a disk"
                );
            }
        }
    }

    /// Hashes the state. States with equal digests behave the same.
    fn digest(&self) -> u64 {
        let sent: Vec<_> = self.sent.keys().collect();
        digest(&(&self.members, sent, self.limits, &self.stored_records))
    }
}

impl Packet {
    fn input(&self) -> BootstrapInput {
        let (from, confirmation) = (name(self.from), self.confirmation.clone());
        BootstrapInput::Confirm {
            from,
            disk: self.disk,
            confirmation,
        }
    }
}

const fn handshake(challenge: u64, identity: MemberIdentity) -> BootstrapInput {
    BootstrapInput::Handshake {
        challenge,
        identity,
    }
}

fn digest(value: &impl Hash) -> u64 {
    let mut hasher = Xxh3::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn name(position: usize) -> String {
    format!("n{position}")
}

fn position_of(name: &str) -> usize {
    name[1..]
        .parse()
        .expect("names have the form n0, n1 and so on")
}

/// The identity of the member at `position`. Each wipe gives its disk another `generation`.
fn identity(position: usize, generation: u128) -> MemberIdentity {
    MemberIdentity {
        name: name(position),
        peer_urls: Vec::new(),
        disk: DiskId(100 * (1 + position as u128) + generation),
        key: [0; 32],
    }
}

fn start(own: &MemberIdentity, size: usize, state: BootstrapState) -> Bootstrap {
    let interval = Duration::from_secs(1);
    Bootstrap::new(
        String::from("token"),
        own.clone(),
        (0..size).map(name).collect(),
        state,
        interval,
        Instant(0),
    )
}

/// Explores all event orders, or `states_max` random states. Returns the number visited.
fn search(start: World, states_max: usize) -> usize {
    let mut rng = Rng::new(1);
    let mut seen = BTreeSet::new();
    let mut unexplored = vec![start];
    while !unexplored.is_empty() && seen.len() < states_max {
        let nth = random_index(&mut rng, unexplored.len());
        let world = unexplored.swap_remove(nth);
        for event in world.possible_events() {
            if world.is_no_op(&event) {
                continue;
            }
            let mut next = world.clone();
            next.apply(event);
            if seen.insert(next.digest()) {
                next.check_safety();
                unexplored.push(next);
            }
        }
    }
    seen.len()
}

#[test]
fn two_members_are_safe_in_every_order() {
    let states = search(World::new(2, Limits::one_wipe(2)), usize::MAX);
    assert!(states > 5000, "only {states} states were explored");
}

#[test]
fn three_members_are_safe_in_many_orders() {
    let mut world = World::new(3, Limits::one_wipe(3));
    world.completes_immediately = true;
    assert!(search(world, 8_000) >= 8_000);
}

/// Three members that have stored the same record. No confirmation has arrived yet.
fn three_members_with_a_record() -> World {
    let mut world = World::new(3, Limits::SCRIPTED);
    world.completes_immediately = true;
    (0..3).for_each(|member| challenge_peers(&mut world, member));
    world
}

fn challenge_peers(world: &mut World, member: usize) {
    for peer in (0..world.members.len()).filter(|&peer| peer != member) {
        world.apply(Event::Challenge { member, peer });
    }
}

/// The messages that the current disk of member `from` has sent to member `to`.
fn deliveries(world: &World, from: usize, to: usize) -> Vec<Event> {
    let disk = world.members[from].identity.disk;
    let packets = world.sent.values().cloned();
    packets
        .filter(|packet| (packet.disk, packet.to) == (disk, to))
        .map(Event::Deliver)
        .collect()
}

/// Delivers all messages so far, for each pair of sender and receiver in turn.
fn deliver(world: &mut World, links: &[(usize, usize)]) {
    for &(from, to) in links {
        for event in deliveries(world, from, to) {
            world.apply(event);
            world.check_safety();
        }
    }
}

#[test]
fn every_peer_must_confirm_the_current_record() {
    let mut world = three_members_with_a_record();
    deliver(&mut world, &[(1, 0)]);
    assert_eq!(world.members[0].bootstrap.waiting_for(), ["n2"]);

    world.apply(Event::Wipe(2));
    challenge_peers(&mut world, 0);
    challenge_peers(&mut world, 2);
    deliver(&mut world, &[(2, 0)]);
    assert_eq!(world.members[0].bootstrap.waiting_for(), ["n1"]);
}

#[test]
fn a_member_that_is_wiped_too_late_gets_an_error_and_the_others_initialize() {
    for n1_sees_the_new_disk in [false, true] {
        let mut world = three_members_with_a_record();
        deliver(&mut world, &[(1, 0), (2, 0)]);
        let record = world.members[0].initialized.clone();
        assert!(record.is_some());
        world.apply(Event::Wipe(2));
        challenge_peers(&mut world, 2);
        if n1_sees_the_new_disk {
            challenge_peers(&mut world, 1);
        }
        deliver(&mut world, &[(1, 0), (0, 1), (2, 0), (0, 2)]);

        assert_eq!(world.members[1].initialized, record);
        assert!(world.members[1].bootstrap.waiting_for().is_empty());
        assert_eq!(world.members[2].initialized, None);
        let error = InitialClusterError::NotFounded { member: name(2) };
        assert!(world.members[2].errors.contains(&error));
    }
}

/// n1 must ignore the delayed message from n0's old disk, because n1 may already have confirmed a
/// new record to the two wiped members.
#[test]
fn a_final_record_is_not_adopted_from_a_disk_that_has_been_replaced() {
    let mut world = three_members_with_a_record();
    deliver(&mut world, &[(1, 0), (2, 0)]);
    world.apply(Event::Wipe(2));
    challenge_peers(&mut world, 1);
    deliver(&mut world, &[(1, 0)]);
    let delayed = deliveries(&world, 0, 1);
    world.apply(Event::Wipe(0));
    challenge_peers(&mut world, 1);
    delayed.into_iter().for_each(|event| world.apply(event));
    assert_eq!(world.members[1].initialized, None);
}

#[test]
fn a_single_member_initializes_and_stays_initialized() {
    let mut world = World::new(1, Limits::SCRIPTED);
    world.apply(Event::Persist(0));
    world.apply(Event::Persist(0));
    let initialized = world.members[0]
        .initialized
        .clone()
        .expect("two writes initialize the member");
    world.apply(Event::Crash(0));
    assert_eq!(
        world.members[0].initialized,
        Some(initialized),
        "a restart finds the same record"
    );
    assert!(world.members[0].write_in_flight.is_none());
}

#[test]
fn a_single_member_initializes_after_a_crash_between_its_two_writes() {
    let mut world = World::new(1, Limits::SCRIPTED);
    world.apply(Event::Persist(0));
    world.apply(Event::Crash(0));
    world.apply(Event::Persist(0));
    assert!(world.members[0].initialized.is_some());
}

#[test]
fn a_member_reports_which_peers_it_waits_for() {
    let mut world = World::new(3, Limits::SCRIPTED);
    assert_eq!(world.members[0].bootstrap.waiting_for(), ["n1", "n2"]);
    world.apply(Event::Challenge { member: 0, peer: 2 });
    world.apply(Event::Handshake { member: 0, nth: 0 });
    assert_eq!(world.members[0].bootstrap.waiting_for(), ["n1"]);
    world.apply(Event::Challenge { member: 0, peer: 1 });
    world.apply(Event::Handshake { member: 0, nth: 0 });
    assert_eq!(
        world.members[0].bootstrap.waiting_for(),
        ["n1", "n2"],
        "neither peer has confirmed the record"
    );
}

#[test]
fn an_older_handshake_that_ends_later_is_ignored() {
    let mut world = World::new(2, Limits::SCRIPTED);
    world.apply(Event::Challenge { member: 0, peer: 1 });
    world.apply(Event::Wipe(1));
    world.apply(Event::Challenge { member: 0, peer: 1 });
    world.apply(Event::Handshake { member: 0, nth: 1 });
    world.apply(Event::Handshake { member: 0, nth: 0 });
    world.apply(Event::Persist(0));
    let record = world.members[0]
        .disk
        .record
        .clone()
        .expect("the member has stored a record");
    assert!(record.names(world.members[1].identity.disk));
}

#[test]
fn unknown_peers_and_copied_disks_are_reported() {
    let mut bootstrap = start(&identity(0, 0), 3, BootstrapState::default());
    bootstrap.step(handshake(1, identity(7, 0)));
    let mut copy = identity(1, 0);
    copy.disk = identity(0, 0).disk;
    bootstrap.step(handshake(2, copy));
    let not_listed = InitialClusterError::NotListed { member: name(7) };
    assert_eq!(
        bootstrap.poll(NOW),
        Some(BootstrapOutput::Error(not_listed))
    );
    let same_disk = InitialClusterError::SameDisk {
        members: [name(0), name(1)],
    };
    assert_eq!(bootstrap.poll(NOW), Some(BootstrapOutput::Error(same_disk)));
    assert_eq!(bootstrap.poll(NOW), None);
}

#[test]
fn a_confirmation_is_repeated_until_initialization() {
    let mut world = World::new(2, Limits::SCRIPTED);
    world.apply(Event::Challenge { member: 0, peer: 1 });
    world.apply(Event::Handshake { member: 0, nth: 0 });
    world.apply(Event::Persist(0));
    let bootstrap = &mut world.members[0].bootstrap;
    let due = bootstrap.deadline().expect("a retry is scheduled");
    assert_eq!(bootstrap.poll(Instant(due.0 - 1)), None);
    assert!(matches!(
        bootstrap.poll(due),
        Some(BootstrapOutput::Send { .. })
    ));
    assert!(bootstrap.deadline() > Some(due));
}

#[test]
fn errors_about_unknown_peers_are_limited_in_number() {
    let mut bootstrap = start(&identity(0, 0), 2, BootstrapState::default());
    let mut errors = 0;
    for generation in 0..1000 {
        bootstrap.step(handshake(1, identity(7, generation)));
        while bootstrap.poll(NOW).is_some() {
            errors += 1;
        }
    }
    assert_eq!(errors, 256);
}

//! Bootstrap under all event orders of a small cluster, and under random ones.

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

/// The members, their disks, and every message ever sent. A message may arrive at any time,
/// repeatedly or never.
#[derive(Clone)]
struct World {
    members: Vec<Member>,
    /// Keyed by digest.
    sent: BTreeMap<u64, Rc<Packet>>,
    wipes_left: u32,
    crashes_left: u32,
    /// Maximum challenges that a member sends between restarts.
    challenges_max: u64,
    /// Handshakes and writes complete immediately, which shrinks the search for larger clusters.
    is_prompt: bool,
    /// Every record that was ever on a disk.
    confirmable: BTreeSet<(DiskId, u128)>,
}

#[derive(Clone, Hash)]
struct Member {
    bootstrap: Bootstrap,
    initial_member: MemberIdentity,
    disk: BootstrapState,
    writing: Option<BootstrapState>,
    /// Handshake responses in transit.
    handshakes: Vec<(u64, MemberIdentity)>,
    challenges: u64,
    /// The disk each peer last proved to have.
    met: BTreeMap<String, DiskId>,
    /// The record with which it finished bootstrap.
    initialized: Option<BootstrapRecord>,
    errors: BTreeSet<InitialClusterError>,
}

#[derive(Hash)]
struct Packet {
    from: usize,
    disk: DiskId,
    to: usize,
    confirmation: Confirmation,
}

/// What can happen next.
#[derive(Clone)]
enum Event {
    /// The first member challenges the second, which responds.
    Challenge(usize, usize),
    /// A member receives its nth handshake response in transit.
    Answer(usize, usize),
    Arrive(Rc<Packet>),
    Persist(usize),
    Crash(usize),
    Wipe(usize),
}

const NOW: Instant = Instant(1);

impl World {
    fn new(size: usize, wipes: u32, crashes: u32, challenges_max: u64) -> Self {
        let initial_members: Vec<_> = (0..size)
            .map(|position| initial_member(position, 0))
            .collect();
        let listed: BTreeSet<_> = initial_members
            .iter()
            .map(|initial_member| initial_member.name.clone())
            .collect();
        let members = initial_members.into_iter().map(|initial_member| Member {
            bootstrap: start(&initial_member, &listed, BootstrapState::default()),
            initial_member,
            disk: BootstrapState::default(),
            writing: None,
            handshakes: Vec::new(),
            challenges: 0,
            met: BTreeMap::new(),
            initialized: None,
            errors: BTreeSet::new(),
        });
        let mut world = Self {
            members: members.collect(),
            sent: BTreeMap::new(),
            wipes_left: wipes,
            crashes_left: crashes,
            challenges_max,
            is_prompt: false,
            confirmable: BTreeSet::new(),
        };
        (0..size).for_each(|position| world.poll(position));
        world
    }

    /// All relevant events that can happen next.
    fn events(&self) -> Vec<Event> {
        let mut events = Vec::new();
        for (position, member) in self.members.iter().enumerate() {
            for (other, peer) in self.members.iter().enumerate() {
                // Two responses in transit suffice to test reordering.
                let answers = member.handshakes.iter();
                let on_their_way = answers
                    .filter(|(_, initial_member)| initial_member.name == peer.initial_member.name);
                let is_new = !member
                    .handshakes
                    .iter()
                    .any(|(_, initial_member)| *initial_member == peer.initial_member);
                if position != other
                    && member.challenges < self.challenges_max
                    && is_new
                    && on_their_way.count() < 2
                    && !self.is_met(position, other)
                {
                    events.push(Event::Challenge(position, other));
                }
            }
            events.extend((0..member.handshakes.len()).map(|nth| Event::Answer(position, nth)));
            if member.writing.is_some() {
                events.push(Event::Persist(position));
            }
            if self.crashes_left > 0 {
                events.push(Event::Crash(position));
            }
            if self.wipes_left > 0 {
                events.push(Event::Wipe(position));
            }
        }
        events.extend(self.sent.values().cloned().map(Event::Arrive));
        events
    }

    /// Whether `event` delivers a message that changes nothing. Most do, and this check is cheap.
    fn is_idle(&self, event: &Event) -> bool {
        let Event::Arrive(packet) = event else {
            return false;
        };
        let bootstrap = &self.members[packet.to].bootstrap;
        let mut next = bootstrap.clone();
        next.step(packet.input());
        digest(bootstrap) == digest(&next)
    }

    /// Whether `other` has already proved its current disk to `position`.
    fn is_met(&self, position: usize, other: usize) -> bool {
        let peer = &self.members[other].initial_member;
        self.members[position].met.get(&peer.name) == Some(&peer.disk)
    }

    fn happen(&mut self, event: Event) {
        let position = match event {
            Event::Challenge(position, other) => {
                let initial_member = self.members[other].initial_member.clone();
                let member = &mut self.members[position];
                member.challenges += 1;
                member.handshakes.push((member.challenges, initial_member));
                position
            }
            Event::Answer(position, nth) => {
                let member = &mut self.members[position];
                let (challenge, initial_member) = member.handshakes.remove(nth);
                member
                    .met
                    .insert(initial_member.name.clone(), initial_member.disk);
                member.bootstrap.step(BootstrapInput::Handshake {
                    challenge,
                    founder: initial_member,
                });
                position
            }
            Event::Arrive(packet) => {
                self.members[packet.to].bootstrap.step(packet.input());
                packet.to
            }
            Event::Persist(position) => {
                let member = &mut self.members[position];
                member.disk = member.writing.take().expect("only where there is a write");
                member.bootstrap.step(BootstrapInput::Persisted);
                if let Some(record) = &member.disk.record {
                    self.confirmable
                        .insert((member.initial_member.disk, record.hash()));
                }
                position
            }
            Event::Crash(position) => {
                self.crashes_left -= 1;
                self.restart(position);
                position
            }
            Event::Wipe(position) => {
                let formatted = u128::from(self.wipes_left);
                self.wipes_left -= 1;
                let member = &mut self.members[position];
                member.initial_member = initial_member(position, formatted);
                member.disk = BootstrapState::default();
                member.initialized = None;
                self.restart(position);
                position
            }
        };
        self.poll(position);
        if self.is_prompt {
            let member = &self.members[position];
            if !member.handshakes.is_empty() {
                self.happen(Event::Answer(position, 0));
            } else if member.writing.is_some() {
                self.happen(Event::Persist(position));
            }
        }
    }

    fn restart(&mut self, position: usize) {
        let listed = (0..self.members.len()).map(name).collect();
        let member = &mut self.members[position];
        member.bootstrap = start(&member.initial_member, &listed, member.disk.clone());
        member.writing = None;
        member.handshakes.clear();
        member.challenges = 0;
        member.met.clear();
        member.initialized = None;
    }

    fn poll(&mut self, position: usize) {
        while let Some(output) = self.members[position].bootstrap.poll(NOW) {
            let member = &mut self.members[position];
            match output {
                BootstrapOutput::Persist(state) => {
                    assert!(member.writing.is_none(), "two writes in flight");
                    member.writing = Some(state);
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
                        "said before it is on disk"
                    );
                    let to = place_of(&to);
                    let disk = member.initial_member.disk;
                    let packet = Packet {
                        from: position,
                        disk,
                        to,
                        confirmation,
                    };
                    self.sent.insert(digest(&packet), Rc::new(packet));
                }
                BootstrapOutput::Born(record) => {
                    assert_eq!(member.disk.record.as_ref(), Some(&record));
                    assert!(member.disk.born, "serves before its disk knows");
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
    fn check(&self) {
        let initialized: Vec<_> = self
            .members
            .iter()
            .filter_map(|member| member.initialized.as_ref())
            .collect();
        for record in &initialized {
            for initial_member in &record.founders {
                let hash = BootstrapRecord::hash(record);
                let confirmed = self.confirmable.contains(&(initial_member.disk, hash));
                assert!(confirmed, "born without {}", initial_member.name);
            }
            for other in &initialized {
                let shares = record
                    .founders
                    .iter()
                    .any(|initial_member| other.names(initial_member.disk));
                assert!(record == other || !shares, "two clusters share a disk");
            }
        }
    }

    /// Hashes the state. States with equal digests behave the same.
    fn digest(&self) -> u64 {
        let left = (self.wipes_left, self.crashes_left);
        let sent: Vec<_> = self.sent.keys().collect();
        digest(&(&self.members, sent, left, &self.confirmable))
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

fn digest(value: &impl Hash) -> u64 {
    let mut hasher = Xxh3::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn name(position: usize) -> String {
    format!("n{position}")
}

fn place_of(name: &str) -> usize {
    name[1..].parse().expect("n and a number")
}

fn initial_member(position: usize, formatted: u128) -> MemberIdentity {
    MemberIdentity {
        name: name(position),
        peer_urls: Vec::new(),
        disk: DiskId(100 * (1 + position as u128) + formatted),
        key: [0; 32],
    }
}

fn start(own: &MemberIdentity, listed: &BTreeSet<String>, state: BootstrapState) -> Bootstrap {
    let interval = Duration::from_secs(1);
    Bootstrap::new(
        String::from("token"),
        own.clone(),
        listed.clone(),
        state,
        interval,
        Instant(0),
    )
}

/// Explores all event orders, or `states_max` random states. Returns the number visited.
fn search(start: World, states_max: usize) -> usize {
    let mut rng = Rng::new(1);
    let mut seen = BTreeSet::new();
    let mut open = vec![start];
    while !open.is_empty() && seen.len() < states_max {
        let nth = usize::try_from(rng.below(open.len() as u64)).expect("small");
        let world = open.swap_remove(nth);
        for event in world.events() {
            if world.is_idle(&event) {
                continue;
            }
            let mut next = world.clone();
            next.happen(event);
            if seen.insert(next.digest()) {
                next.check();
                open.push(next);
            }
        }
    }
    seen.len()
}

#[test]
fn two_members_are_safe_in_every_order() {
    let states = search(World::new(2, 1, 0, 2), usize::MAX);
    assert!(states > 5000, "only {states} states were explored");
}

#[test]
fn three_members_are_safe_in_many_orders() {
    let mut world = World::new(3, 1, 0, 3);
    world.is_prompt = true;
    assert!(search(world, 8_000) >= 8_000);
}

/// Runs random events including wipes, then runs without faults until the cluster settles.
fn random(seed: u64, size: usize, wipes: u32) -> World {
    let mut rng = Rng::new(seed);
    let mut world = World::new(size, wipes, 2, u64::MAX);
    for _ in 0..rng.below(400) {
        pick(&mut world, &mut rng);
        world.check();
    }
    (world.wipes_left, world.crashes_left) = (0, 0);
    for _ in 0..2000 {
        pick(&mut world, &mut rng);
        world.check();
    }
    world
}

fn pick(world: &mut World, rng: &mut Rng) {
    let mut events = world.events();
    // Keep repeated messages from crowding out the other events.
    let kind = rng.below(4);
    let is_packet = |event: &Event| matches!(event, Event::Arrive(_));
    if events.iter().any(|event| !is_packet(event)) && kind > 0 {
        events.retain(|event| !is_packet(event));
    }
    if rng.below(30) > 0 {
        events.retain(|event| !matches!(event, Event::Wipe(_)));
    }
    if !events.is_empty() {
        let nth = usize::try_from(rng.below(events.len() as u64)).expect("small");
        world.happen(events.swap_remove(nth));
    }
}

/// All members finish with the same record. If a disk was wiped too late, that member gets an error
/// and the others finish without it.
#[test]
fn every_member_initializes_or_reports_why_not() {
    let mut too_late = 0;
    for seed in 0..300 {
        let size = 2 + usize::try_from(seed % 3).expect("small");
        let world = random(seed, size, 1);
        let initialized: BTreeSet<_> = world
            .members
            .iter()
            .filter_map(|member| member.initialized.clone())
            .collect();
        assert_eq!(initialized.len(), 1, "seed {seed}: one record");
        let record = initialized.first().expect("one");
        for member in &world.members {
            if record.names(member.initial_member.disk) {
                assert_eq!(
                    member.initialized.as_ref(),
                    Some(record),
                    "seed {seed}: {}",
                    member.initial_member.name
                );
                assert!(member.bootstrap.waiting_for().is_empty());
            } else {
                let member_name = member.initial_member.name.clone();
                let error = InitialClusterError::NotFounded {
                    member: member_name,
                };
                assert!(
                    member.errors.contains(&error),
                    "seed {seed}: the error is reported"
                );
                assert_eq!(member.initialized, None);
                too_late += 1;
            }
        }
    }
    assert!(too_late > 10, "only {too_late} runs covered the late case");
}

#[test]
fn random_wipes_and_crashes_are_safe() {
    for seed in 1000..1200 {
        let size = 3 + usize::try_from(seed % 2).expect("small");
        random(seed, size, 3);
    }
}

#[test]
fn a_single_member_initializes_and_stays_initialized() {
    let mut world = World::new(1, 0, 1, 9);
    world.happen(Event::Persist(0));
    world.happen(Event::Persist(0));
    let initialized = world.members[0].initialized.clone().expect("born");
    world.happen(Event::Crash(0));
    assert_eq!(
        world.members[0].initialized,
        Some(initialized),
        "and again after a restart, with nothing to write"
    );
    assert!(world.members[0].writing.is_none());
}

#[test]
fn a_single_member_initializes_after_a_crash_between_its_two_writes() {
    let mut world = World::new(1, 0, 1, 9);
    world.happen(Event::Persist(0));
    world.happen(Event::Crash(0));
    world.happen(Event::Persist(0));
    assert!(world.members[0].initialized.is_some());
}

#[test]
fn missing_members_are_named() {
    let mut world = World::new(3, 0, 0, 9);
    assert_eq!(world.members[0].bootstrap.waiting_for(), ["n1", "n2"]);
    world.happen(Event::Challenge(0, 2));
    world.happen(Event::Answer(0, 0));
    assert_eq!(world.members[0].bootstrap.waiting_for(), ["n1"]);
    world.happen(Event::Challenge(0, 1));
    world.happen(Event::Answer(0, 0));
    assert_eq!(
        world.members[0].bootstrap.waiting_for(),
        ["n1", "n2"],
        "not confirmed"
    );
}

#[test]
fn an_older_handshake_that_ends_later_is_ignored() {
    let mut world = World::new(2, 1, 0, 9);
    world.happen(Event::Challenge(0, 1));
    world.happen(Event::Wipe(1));
    world.happen(Event::Challenge(0, 1));
    world.happen(Event::Answer(0, 1));
    world.happen(Event::Answer(0, 0));
    world.happen(Event::Persist(0));
    let record = world.members[0]
        .disk
        .record
        .clone()
        .expect("both are known");
    assert!(record.names(world.members[1].initial_member.disk));
}

#[test]
fn unknown_peers_and_copied_disks_are_named() {
    let listed = BTreeSet::from([name(0), name(1), name(2)]);
    let mut bootstrap = start(&initial_member(0, 0), &listed, BootstrapState::default());
    bootstrap.step(BootstrapInput::Handshake {
        challenge: 1,
        founder: initial_member(7, 0),
    });
    let mut copy = initial_member(1, 0);
    copy.disk = initial_member(0, 0).disk;
    bootstrap.step(BootstrapInput::Handshake {
        challenge: 2,
        founder: copy,
    });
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
    let mut world = World::new(2, 0, 0, 9);
    for event in [
        Event::Challenge(0, 1),
        Event::Answer(0, 0),
        Event::Persist(0),
    ] {
        world.happen(event);
    }
    let bootstrap = &mut world.members[0].bootstrap;
    let due = bootstrap.deadline().expect("asks again");
    assert_eq!(bootstrap.poll(Instant(due.0 - 1)), None);
    assert!(matches!(
        bootstrap.poll(due),
        Some(BootstrapOutput::Send { .. })
    ));
    assert!(bootstrap.deadline() > Some(due));
}

#[test]
fn made_up_disks_do_not_fill_the_memory() {
    let listed: BTreeSet<_> = (0..2).map(name).collect();
    let mut bootstrap = start(&initial_member(0, 0), &listed, BootstrapState::default());
    let mut sent = 0;
    for formatted in 0..1000 {
        let initial_member = initial_member(7, formatted);
        let challenge = 1;
        bootstrap.step(BootstrapInput::Handshake {
            challenge,
            founder: initial_member,
        });
        while bootstrap.poll(NOW).is_some() {
            sent += 1;
        }
    }
    assert_eq!(sent, 256);
}

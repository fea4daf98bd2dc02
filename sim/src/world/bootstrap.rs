//! Simulates static cluster bootstrap with wiped disks, crashes and unreliable messages.
//!
//! This is a separate small simulation before the main run. The seed picks the next pending action,
//! so any order can occur. When an old disk is restored after being replaced (P8), two clusters may
//! claim it and bootstrap may not finish; the other properties are still checked.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::time::{Duration, Instant};
use quorate_core::{
    Bootstrap, BootstrapInput, BootstrapOutput, BootstrapRecord, BootstrapState, Confirmation,
    DiskId, InitialClusterError, MemberIdentity,
};

use crate::check::{Verdict, Violation, ensure};
use crate::faults::kind::{Fault, Intensities};
use crate::rng::{Draw, Purpose, Seed};
use crate::trace::coverage::{Mark, Marks};

/// The number of clusters bootstrapped in each run.
const CLUSTERS: u64 = 12;

/// The maximum number of random events, normally and when disks are wiped late.
const EVENTS_MAX: u64 = 150;
const LATE_EVENTS_MAX: u64 = 600;

/// The number of rounds after the last fault. In each, all members retry and nothing is lost.
const QUIET_ROUNDS: u64 = 16;

/// A member's retry interval.
const INTERVAL: Duration = Duration::from_secs(1);

/// The property's ID. Members bootstrap with the same record or get an error, and none uses a
/// record that one of its listed disks never stored.
const ID: &str = "birth";

/// Simulates the bootstrap of several clusters, restoring old disks at the intensity of P8.
pub fn found(
    seed: Seed,
    intensities: &Intensities,
    marks: &mut Marks,
) -> (BootstrapStats, Verdict) {
    let mut bootstrapped = BootstrapStats::default();
    for cluster in 0..CLUSTERS {
        let mut draw = seed.draw(Purpose::Birth, cluster, 0);
        let mut bootstrapping = Bootstrapping::new(&mut draw);
        let mut kind = seed.draw(Purpose::Birth, cluster, 1);
        bootstrapping.returns = kind.percent(intensities.scale(Fault::P8, 80));
        bootstrapping.is_late = kind.one_in(3);
        let verdict = bootstrapping.run(&mut draw);
        bootstrapped.events += bootstrapping.events;
        bootstrapped.returned += u64::from(bootstrapping.returned);
        let mut told = bootstrapping
            .members
            .iter()
            .flat_map(|member| &member.errors);
        let refused = told.any(|error| matches!(error, InitialClusterError::NotFounded { .. }));
        marks.add_if(refused, Mark::EmptyRefused);
        if verdict.is_err() {
            return (bootstrapped, verdict);
        }
    }
    (bootstrapped, Ok(()))
}

/// Statistics of the bootstrap simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BootstrapStats {
    /// The number of events.
    pub events: u64,
    /// The number of clusters in which an old disk was restored (P8).
    pub returned: u64,
}

/// A cluster that is bootstrapping.
#[derive(Debug)]
struct Bootstrapping {
    members: Vec<Member>,
    listed: BTreeSet<String>,
    /// Every message ever sent. Each may arrive at any time, repeatedly or never.
    packets: Vec<Packet>,
    wipes: u64,
    wipes_left: u64,
    /// Whether wipes wait until a member has finished bootstrapping.
    is_late: bool,
    crashes_left: u64,
    /// Replaced disks and their members, kept so that they can be restored (P8).
    replaced_disks: Vec<(usize, MemberIdentity, BootstrapState)>,
    /// Whether a replaced disk may be restored (P8), and whether one was.
    returns: bool,
    returned: bool,
    /// Every record that was ever on a disk.
    held: BTreeSet<(DiskId, u128)>,
    now: Instant,
    events: u64,
}

#[derive(Debug)]
struct Member {
    bootstrap: Bootstrap,
    own: MemberIdentity,
    disk: BootstrapState,
    writing: Option<BootstrapState>,
    /// Responses to its challenges that are in flight.
    answers: Vec<(u64, MemberIdentity)>,
    challenges: u64,
    /// The disk that each peer last proved to have.
    met: BTreeMap<String, DiskId>,
    /// The record with which it finished bootstrapping.
    initialized: Option<BootstrapRecord>,
    errors: BTreeSet<InitialClusterError>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Packet {
    from: usize,
    disk: DiskId,
    to: usize,
    confirmation: Confirmation,
}

impl Bootstrapping {
    fn new(draw: &mut Draw) -> Self {
        let size = *draw.pick(&[1, 2, 2, 3, 3, 3, 4, 5]);
        let now = Instant(1);
        let initial_members: Vec<_> = (0..size)
            .map(|position| initial_member(position, 0))
            .collect();
        let listed: BTreeSet<_> = initial_members.iter().map(|own| own.name.clone()).collect();
        let member = |own: MemberIdentity| Member {
            bootstrap: start(&own, &listed, BootstrapState::default(), now),
            own,
            disk: BootstrapState::default(),
            writing: None,
            answers: Vec::new(),
            challenges: 0,
            met: BTreeMap::new(),
            initialized: None,
            errors: BTreeSet::new(),
        };
        let members = initial_members.into_iter().map(member).collect();
        let wipes = *draw.pick(&[0, 1, 1, 2, 3]);
        Self {
            members,
            listed,
            packets: Vec::new(),
            wipes,
            wipes_left: wipes,
            is_late: false,
            crashes_left: draw.below(4),
            replaced_disks: Vec::new(),
            returns: false,
            returned: false,
            held: BTreeSet::new(),
            now,
            events: 0,
        }
    }

    fn run(&mut self, draw: &mut Draw) -> Verdict {
        for position in 0..self.members.len() {
            self.poll(position)?;
        }
        let events = if self.is_late {
            LATE_EVENTS_MAX
        } else {
            EVENTS_MAX
        };
        for _ in 0..draw.below(events) {
            self.happen(draw)?;
            self.is_sound()?;
        }
        for _ in 0..QUIET_ROUNDS {
            self.quiet_round()?;
            self.is_sound()?;
        }
        self.is_complete()
    }

    /// Runs one random event.
    fn happen(&mut self, draw: &mut Draw) -> Verdict {
        self.events += 1;
        let position = draw.place(self.members.len());
        match draw.below(20) {
            0 if self.may_wipe() && draw.one_in(2) => {
                self.wipes_left -= 1;
                // Wiping a member that has already bootstrapped is the hardest case.
                let initialized =
                    (0..self.members.len()).find(|&position| self.members[position].disk.born);
                let position = initialized.filter(|_| draw.percent(50)).unwrap_or(position);
                let formatted = self.wipes - self.wipes_left;
                let member = &mut self.members[position];
                let own = std::mem::replace(&mut member.own, initial_member(position, formatted));
                let disk = std::mem::take(&mut member.disk);
                self.replaced_disks.push((position, own, disk));
                self.restart(position)
            }
            0 if self.returns && !self.replaced_disks.is_empty() => {
                let (position, own, disk) = self
                    .replaced_disks
                    .remove(draw.place(self.replaced_disks.len()));
                let member = &mut self.members[position];
                (member.own, member.disk) = (own, disk);
                self.returned = true;
                self.restart(position)
            }
            1 if self.crashes_left > 0 => {
                self.crashes_left -= 1;
                // The write in flight may have completed without being acknowledged.
                if draw.percent(50) {
                    self.write(position);
                }
                self.restart(position)
            }
            2 => {
                self.now = self.now + INTERVAL;
                self.members[position]
                    .bootstrap
                    .step(BootstrapInput::Deadline);
                self.poll(position)
            }
            3..8 => {
                self.challenge(position, draw.place(self.members.len()));
                Ok(())
            }
            8..11 => {
                let answers = self.members[position].answers.len();
                if answers == 0 {
                    return Ok(());
                }
                let nth = draw.place(answers);
                self.answer(position, nth)
            }
            11..14 => self.persist(position),
            _ if self.packets.is_empty() => Ok(()),
            _ => {
                let nth = self.next_packet(draw);
                let packet = self.packets[nth].clone();
                self.arrive(packet)
            }
        }
    }

    fn may_wipe(&self) -> bool {
        let is_time = !self.is_late || self.members.iter().any(|member| member.disk.born);
        self.wipes_left > 0 && is_time
    }

    /// Picks a message: usually a recent one, sometimes a stale one. Stale records from
    /// bootstrapped members are the most dangerous, so they are preferred.
    fn next_packet(&self, draw: &mut Draw) -> usize {
        let count = self.packets.len();
        let recent = count.saturating_sub(6);
        if draw.percent(60) {
            return recent + draw.place(count - recent);
        }
        let shown =
            |packet: &Packet| packet.confirmation.born && packet.confirmation.record.is_some();
        let packets = self.packets.iter().enumerate();
        let shown: Vec<usize> = packets
            .filter(|(_, packet)| shown(packet))
            .map(|(nth, _)| nth)
            .collect();
        if shown.is_empty() || draw.percent(50) {
            return draw.place(count);
        }
        *draw.pick(&shown)
    }

    /// Runs a round in which every member retries and every message arrives.
    fn quiet_round(&mut self) -> Verdict {
        self.now = self.now + INTERVAL;
        let mut heard = self.packets.len();
        for position in 0..self.members.len() {
            self.events += 1;
            for other in 0..self.members.len() {
                let peer = &self.members[other].own;
                if self.members[position].met.get(&peer.name) != Some(&peer.disk) {
                    self.challenge(position, other);
                }
            }
            while !self.members[position].answers.is_empty() {
                self.answer(position, 0)?;
            }
            self.members[position]
                .bootstrap
                .step(BootstrapInput::Deadline);
            self.poll(position)?;
            // One write stores the record, and a second that all members have confirmed it.
            self.persist(position)?;
            self.persist(position)?;
            // Responses trigger no further messages, so this terminates.
            while heard < self.packets.len() {
                let packet = self.packets[heard].clone();
                heard += 1;
                self.arrive(packet)?;
            }
        }
        Ok(())
    }

    fn challenge(&mut self, position: usize, other: usize) {
        if position == other {
            return;
        }
        let peer = self.members[other].own.clone();
        let member = &mut self.members[position];
        member.challenges += 1;
        member.answers.push((member.challenges, peer));
    }

    fn answer(&mut self, position: usize, nth: usize) -> Verdict {
        let member = &mut self.members[position];
        let (challenge, initial_member) = member.answers.remove(nth);
        member
            .met
            .insert(initial_member.name.clone(), initial_member.disk);
        member.bootstrap.step(BootstrapInput::Handshake {
            challenge,
            founder: initial_member,
        });
        self.poll(position)
    }

    fn arrive(&mut self, packet: Packet) -> Verdict {
        let Packet {
            from,
            disk,
            to,
            confirmation,
        } = packet;
        self.members[to].bootstrap.step(BootstrapInput::Confirm {
            from: name(from),
            disk,
            confirmation,
        });
        self.poll(to)
    }

    fn persist(&mut self, position: usize) -> Verdict {
        if !self.write(position) {
            return Ok(());
        }
        self.members[position]
            .bootstrap
            .step(BootstrapInput::Persisted);
        self.poll(position)
    }

    /// Completes the write in flight, and returns whether there was one.
    fn write(&mut self, position: usize) -> bool {
        let member = &mut self.members[position];
        let Some(state) = member.writing.take() else {
            return false;
        };
        member.disk = state;
        if let Some(record) = &member.disk.record {
            self.held.insert((member.own.disk, record.hash()));
        }
        true
    }

    fn restart(&mut self, position: usize) -> Verdict {
        let member = &mut self.members[position];
        member.bootstrap = start(&member.own, &self.listed, member.disk.clone(), self.now);
        member.writing = None;
        member.answers.clear();
        member.challenges = 0;
        member.met.clear();
        member.initialized = None;
        self.poll(position)
    }

    fn poll(&mut self, position: usize) -> Verdict {
        while let Some(output) = self.members[position].bootstrap.poll(self.now) {
            let member = &mut self.members[position];
            match output {
                BootstrapOutput::Persist(state) => {
                    assert!(member.writing.is_none(), "two writes in flight");
                    let was_initialized = member.disk.born;
                    let same = member.disk.record == state.record;
                    ensure(!was_initialized || same, ID, &[position], || {
                        format!(
                            "already bootstrapped with {:?}, but writes {state:?}",
                            member.disk.record
                        )
                    })?;
                    member.writing = Some(state);
                }
                BootstrapOutput::Send { to, confirmation } => {
                    let on_disk = member.disk.record.as_ref().map(BootstrapRecord::hash);
                    let initialized = member.disk.born || !confirmation.born;
                    let said = on_disk == Some(confirmation.hash) && initialized;
                    ensure(said, ID, &[position], || {
                        format!(
                            "n{position} confirms {confirmation:?}, but its disk has {:?}",
                            member.disk
                        )
                    })?;
                    let packet = Packet {
                        from: position,
                        disk: member.own.disk,
                        to: place_of(&to),
                        confirmation,
                    };
                    self.packets.push(packet);
                }
                BootstrapOutput::Born(record) => {
                    let disk = &member.disk;
                    let knows = disk.born && disk.record.as_ref() == Some(&record);
                    ensure(knows, ID, &[position], || {
                        format!("n{position} serves with {record:?}; its disk has {disk:?}")
                    })?;
                    member.initialized = Some(record);
                }
                BootstrapOutput::Error(error) => {
                    member.errors.insert(error);
                }
            }
        }
        Ok(())
    }

    /// Checks that every disk listed in a record in use has stored that record, and that no disk is
    /// in two such records. Restoring an old disk (P8) undetectably breaks the latter.
    fn is_sound(&self) -> Verdict {
        let initialized: BTreeSet<_> = self
            .members
            .iter()
            .flat_map(|member| &member.initialized)
            .collect();
        for record in &initialized {
            let hash = record.hash();
            let never_held = |initial_member: &&MemberIdentity| {
                !self.held.contains(&(initial_member.disk, hash))
            };
            let missing = record.founders.iter().find(never_held);
            ensure(missing.is_none(), ID, &[], || {
                format!("bootstrapped with {record:?}, which {missing:?} never stored")
            })?;
            if self.returned {
                continue;
            }
            for other in initialized.iter().filter(|other| *other != record) {
                let shared = record.founders.iter().find(|one| other.names(one.disk));
                ensure(shared.is_none(), ID, &[], || {
                    format!("{shared:?} is in two clusters: {record:?} and {other:?}")
                })?;
            }
        }
        Ok(())
    }

    /// Checks that with at most one wipe, all members listed in the record bootstrap with it and
    /// the others get an error.
    fn is_complete(&self) -> Verdict {
        if self.wipes - self.wipes_left > 1 || self.returned {
            return Ok(());
        }
        let Some(record) = self
            .members
            .iter()
            .find_map(|member| member.initialized.as_ref())
        else {
            let waiting: Vec<_> = self
                .members
                .iter()
                .map(|m| m.bootstrap.waiting_for())
                .collect();
            let description = format!("no member finished bootstrap; waiting for {waiting:?}");
            return Err(Violation::new(ID, &[], description));
        };
        for (position, member) in self.members.iter().enumerate() {
            let left_out = InitialClusterError::NotFounded {
                member: member.own.name.clone(),
            };
            let right = if record.names(member.own.disk) {
                member.initialized.as_ref() == Some(record)
                    && member.bootstrap.waiting_for().is_empty()
            } else {
                member.initialized.is_none() && member.errors.contains(&left_out)
            };
            ensure(right, ID, &[position], || {
                let (initialized, errors) = (&member.initialized, &member.errors);
                format!(
                    "peers bootstrapped with {record:?}; n{position} has {initialized:?} and \
                     {errors:?}"
                )
            })?;
        }
        Ok(())
    }
}

fn name(position: usize) -> String {
    format!("n{position}")
}

fn place_of(name: &str) -> usize {
    name[1..].parse().expect("n and a number")
}

/// A member whose disk has been formatted `formatted` times before.
fn initial_member(position: usize, formatted: u64) -> MemberIdentity {
    MemberIdentity {
        name: name(position),
        peer_urls: Vec::new(),
        disk: DiskId(u128::from(formatted) + 100 * (1 + position as u128)),
        key: [0; 32],
    }
}

fn start(
    own: &MemberIdentity,
    listed: &BTreeSet<String>,
    state: BootstrapState,
    now: Instant,
) -> Bootstrap {
    Bootstrap::new(
        "sim".to_owned(),
        own.clone(),
        listed.clone(),
        state,
        INTERVAL,
        now,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_clusters_are_founded_and_some_without_a_wiped_disk() {
        let (mut marks, intensities) = (
            Marks::default(),
            Intensities::off().with(&[(Fault::P8, 30)]),
        );
        for seed in (0..50).chain([900_659, 900_937, 900_978]) {
            let (_, verdict) = found(Seed::new(seed), &intensities, &mut marks);
            assert_eq!(verdict, Ok(()), "seed {seed}");
        }
    }

    #[test]
    fn a_record_that_a_disk_never_held_is_seen() {
        let mut bootstrapping = Bootstrapping::new(&mut Seed::new(1).draw(Purpose::Birth, 0, 0));
        let initial_members = vec![initial_member(0, 0), initial_member(1, 0)];
        bootstrapping.members[0].initialized =
            Some(BootstrapRecord::new("sim".to_owned(), initial_members));
        let verdict = bootstrapping.is_sound();
        assert_eq!(crate::check::id_of(&verdict), ID);
    }
}

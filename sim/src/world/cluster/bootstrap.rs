//! Simulates static cluster bootstrap with wiped disks, crashes and unreliable messages.
//!
//! This is a separate small simulation before the main run. The seed picks the next pending action,
//! so any order can occur. The initial members must agree on one record, which lists each with its
//! disk ID. A wiped disk gets a new ID.
//!
//! P8 puts a member's old disk back after a wipe. That disk may then be listed in two clusters, and
//! bootstrap may never finish, so those two checks are skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_core::time::{Duration, Instant};
use quorate_core::{
    Bootstrap, BootstrapInput, BootstrapOutput, BootstrapRecord, BootstrapState, Confirmation,
    DiskId, InitialClusterError, MemberIdentity,
};

use crate::check::{Verdict, Violation, ensure};
use crate::faults::kind::{Fault, Intensities};
use crate::marks::Mark;
use crate::rng::{Draw, Purpose, Seed};
use crate::trace::coverage::Marks;

const CLUSTERS: u64 = 12;

const EVENTS_MAX: u64 = 150;
/// The same limit for a cluster whose disks are wiped only after a member has bootstrapped.
const LATE_EVENTS_MAX: u64 = 600;

/// A roll of a die chooses each random event. Any roll not listed below delivers a confirmation, as
/// does a roll for a fault that does not occur.
const DIE_SIDES: u64 = 20;
const WIPE_OR_RESTORE_DISK: u64 = 0;
const CRASH: u64 = 1;
const RETRY_TIMER: u64 = 2;
const START_HANDSHAKE: Range<u64> = 3..8;
const COMPLETE_HANDSHAKE: Range<u64> = 8..11;
const COMPLETE_WRITE: Range<u64> = 11..14;

const RECENT_PACKETS: usize = 6;

const QUIET_ROUNDS: u64 = 16;

const INTERVAL: Duration = Duration::from_secs(1);

/// The property: members bootstrap with the same record or get an error, and none uses a record
/// that one of its listed disks never stored.
const ID: &str = "bootstrap";

/// Simulates the bootstrap of several clusters, and adds the rare situations reached to `marks`.
///
/// `intensities` gives each fault a strength from 0 to 100. That of the fault that restores old
/// disks sets the share of clusters in which this may happen: 80% at full strength.
pub(crate) fn simulate(
    seed: Seed,
    intensities: &Intensities,
    marks: &mut Marks,
) -> (BootstrapStats, Verdict) {
    let mut stats = BootstrapStats::default();
    for cluster in 0..CLUSTERS {
        let mut draw = seed.draw(Purpose::Bootstrap, cluster, 0);
        let mut bootstrapping = Bootstrapping::new(&mut draw);
        let mut variant = seed.draw(Purpose::Bootstrap, cluster, 1);
        bootstrapping.may_restore_disk =
            variant.percent(intensities.scale(Fault::DISK_ROLLBACK, 80));
        bootstrapping.wipes_late = variant.one_in(3);
        let verdict = bootstrapping.run(&mut draw);
        stats.events += bootstrapping.events;
        stats.returned += u64::from(bootstrapping.has_restored_disk);
        let mut errors = bootstrapping
            .members
            .iter()
            .flat_map(|member| &member.errors);
        let refused_wiped_disk =
            errors.any(|error| matches!(error, InitialClusterError::NotFounded { .. }));
        marks.add_if(refused_wiped_disk, Mark::EmptyRefused);
        if verdict.is_err() {
            return (stats, verdict);
        }
    }
    (stats, Ok(()))
}

/// Statistics of the bootstrap simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BootstrapStats {
    /// The number of events.
    pub events: u64,
    /// The number of clusters in which an old disk was restored after a wipe.
    pub returned: u64,
}

#[derive(Debug, Default)]
struct Bootstrapping {
    members: Vec<Member>,
    listed: BTreeSet<String>,
    /// Every message ever sent. Each may arrive at any time, repeatedly or never.
    packets: Vec<Packet>,
    wipes: u64,
    wipes_left: u64,
    wipes_late: bool,
    crashes_left: u64,
    /// Each disk before it was wiped, with its member's index.
    replaced_disks: Vec<(usize, MemberIdentity, BootstrapState)>,
    may_restore_disk: bool,
    has_restored_disk: bool,
    stored_records: BTreeSet<(DiskId, u128)>,
    now: Instant,
    events: u64,
}

#[derive(Debug)]
struct Member {
    bootstrap: Bootstrap,
    identity: MemberIdentity,
    disk: BootstrapState,
    writing: Option<BootstrapState>,
    /// The responses to its challenges that are in flight, by challenge number.
    handshakes: Vec<(u64, MemberIdentity)>,
    challenges: u64,
    peer_disks: BTreeMap<String, DiskId>,
    initialized: Option<BootstrapRecord>,
    errors: BTreeSet<InitialClusterError>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Packet {
    from: usize,
    /// The disk that the sender had when it sent this.
    disk: DiskId,
    to: usize,
    confirmation: Confirmation,
}

impl Bootstrapping {
    fn new(draw: &mut Draw) -> Self {
        let size = *draw.pick(&[1, 2, 2, 3, 3, 3, 4, 5]);
        let now = Instant(1);
        let initial_members: Vec<_> = (0..size).map(|index| initial_member(index, 0)).collect();
        let listed: BTreeSet<_> = initial_members
            .iter()
            .map(|identity| identity.name.clone())
            .collect();
        let member = |identity: MemberIdentity| Member {
            bootstrap: start(&identity, &listed, BootstrapState::default(), now),
            identity,
            disk: BootstrapState::default(),
            writing: None,
            handshakes: Vec::new(),
            challenges: 0,
            peer_disks: BTreeMap::new(),
            initialized: None,
            errors: BTreeSet::new(),
        };
        let members = initial_members.into_iter().map(member).collect();
        let wipes = *draw.pick(&[0, 1, 1, 2, 3]);
        Self {
            members,
            listed,
            wipes,
            wipes_left: wipes,
            crashes_left: draw.below(4),
            now,
            ..Self::default()
        }
    }

    fn run(&mut self, draw: &mut Draw) -> Verdict {
        for index in 0..self.members.len() {
            self.poll(index)?;
        }
        let events = if self.wipes_late {
            LATE_EVENTS_MAX
        } else {
            EVENTS_MAX
        };
        for _ in 0..draw.below(events) {
            self.random_event(draw)?;
            self.check_safety()?;
        }
        for _ in 0..QUIET_ROUNDS {
            self.quiet_round()?;
            self.check_safety()?;
        }
        self.check_completion()
    }

    fn random_event(&mut self, draw: &mut Draw) -> Verdict {
        self.events += 1;
        let index = draw.index(self.members.len());
        match draw.below(DIE_SIDES) {
            WIPE_OR_RESTORE_DISK if self.may_wipe() && draw.one_in(2) => {
                self.wipes_left -= 1;
                // Wiping a member that has already bootstrapped is the hardest case.
                let initialized = (0..self.members.len())
                    .find(|&index| is_initialized(&self.members[index].disk));
                let victim = initialized.filter(|_| draw.percent(50)).unwrap_or(index);
                let format_count = self.wipes - self.wipes_left;
                let member = &mut self.members[victim];
                let identity =
                    std::mem::replace(&mut member.identity, initial_member(victim, format_count));
                let disk = std::mem::take(&mut member.disk);
                self.replaced_disks.push((victim, identity, disk));
                self.restart(victim)
            }
            WIPE_OR_RESTORE_DISK if self.may_restore_disk && !self.replaced_disks.is_empty() => {
                let (owner, identity, disk) = self
                    .replaced_disks
                    .remove(draw.index(self.replaced_disks.len()));
                let member = &mut self.members[owner];
                (member.identity, member.disk) = (identity, disk);
                self.has_restored_disk = true;
                self.restart(owner)
            }
            CRASH if self.crashes_left > 0 => {
                self.crashes_left -= 1;
                // The write in flight may have completed without being acknowledged.
                if draw.percent(50) {
                    self.write(index);
                }
                self.restart(index)
            }
            RETRY_TIMER => {
                self.now = self.now + INTERVAL;
                self.members[index].bootstrap.step(BootstrapInput::Deadline);
                self.poll(index)
            }
            roll if START_HANDSHAKE.contains(&roll) => {
                self.challenge(index, draw.index(self.members.len()));
                Ok(())
            }
            roll if COMPLETE_HANDSHAKE.contains(&roll) => {
                let handshakes = self.members[index].handshakes.len();
                if handshakes == 0 {
                    return Ok(());
                }
                let nth = draw.index(handshakes);
                self.complete_handshake(index, nth)
            }
            roll if COMPLETE_WRITE.contains(&roll) => self.persist(index),
            _ if self.packets.is_empty() => Ok(()),
            _ => {
                let nth = self.next_packet(draw);
                let packet = self.packets[nth].clone();
                self.deliver(packet)
            }
        }
    }

    fn may_wipe(&self) -> bool {
        let is_time = !self.wipes_late
            || self
                .members
                .iter()
                .any(|member| is_initialized(&member.disk));
        self.wipes_left > 0 && is_time
    }

    /// Prefers recent messages, and stale records of bootstrapped members: the most dangerous ones.
    fn next_packet(&self, draw: &mut Draw) -> usize {
        let count = self.packets.len();
        let recent = count.saturating_sub(RECENT_PACKETS);
        if draw.percent(60) {
            return recent + draw.index(count - recent);
        }
        let has_final_record = |packet: &Packet| {
            is_final(&packet.confirmation) && packet.confirmation.record.is_some()
        };
        let packets = self.packets.iter().enumerate();
        let final_records: Vec<usize> = packets
            .filter(|(_, packet)| has_final_record(packet))
            .map(|(nth, _)| nth)
            .collect();
        if final_records.is_empty() || draw.percent(50) {
            return draw.index(count);
        }
        *draw.pick(&final_records)
    }

    fn quiet_round(&mut self) -> Verdict {
        self.now = self.now + INTERVAL;
        let mut delivered = self.packets.len();
        for index in 0..self.members.len() {
            self.events += 1;
            for other in 0..self.members.len() {
                let peer = &self.members[other].identity;
                if self.members[index].peer_disks.get(&peer.name) != Some(&peer.disk) {
                    self.challenge(index, other);
                }
            }
            while !self.members[index].handshakes.is_empty() {
                self.complete_handshake(index, 0)?;
            }
            self.members[index].bootstrap.step(BootstrapInput::Deadline);
            self.poll(index)?;
            // One write stores the record, and a second that all members have confirmed it.
            self.persist(index)?;
            self.persist(index)?;
            // This ends, because a delivery adds at most a response, which triggers nothing.
            while delivered < self.packets.len() {
                let packet = self.packets[delivered].clone();
                delivered += 1;
                self.deliver(packet)?;
            }
        }
        Ok(())
    }

    fn challenge(&mut self, index: usize, other: usize) {
        if index == other {
            return;
        }
        let peer = self.members[other].identity.clone();
        let member = &mut self.members[index];
        member.challenges += 1;
        member.handshakes.push((member.challenges, peer));
    }

    fn complete_handshake(&mut self, index: usize, nth: usize) -> Verdict {
        let member = &mut self.members[index];
        let (challenge, initial_member) = member.handshakes.remove(nth);
        member
            .peer_disks
            .insert(initial_member.name.clone(), initial_member.disk);
        member.bootstrap.step(BootstrapInput::Handshake {
            challenge,
            identity: initial_member,
        });
        self.poll(index)
    }

    fn deliver(&mut self, packet: Packet) -> Verdict {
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

    fn persist(&mut self, index: usize) -> Verdict {
        if !self.write(index) {
            return Ok(());
        }
        self.members[index]
            .bootstrap
            .step(BootstrapInput::Persisted);
        self.poll(index)
    }

    fn write(&mut self, index: usize) -> bool {
        let member = &mut self.members[index];
        let Some(state) = member.writing.take() else {
            return false;
        };
        member.disk = state;
        if let Some(record) = &member.disk.record {
            self.stored_records
                .insert((member.identity.disk, record.hash()));
        }
        true
    }

    fn restart(&mut self, index: usize) -> Verdict {
        let member = &mut self.members[index];
        member.bootstrap = start(
            &member.identity,
            &self.listed,
            member.disk.clone(),
            self.now,
        );
        member.writing = None;
        member.handshakes.clear();
        member.challenges = 0;
        member.peer_disks.clear();
        member.initialized = None;
        self.poll(index)
    }

    /// Checks that a member keeps its final record, and confirms or uses only what is on its disk.
    fn poll(&mut self, index: usize) -> Verdict {
        while let Some(output) = self.members[index].bootstrap.poll(self.now) {
            let member = &mut self.members[index];
            match output {
                BootstrapOutput::Persist(state) => {
                    assert!(member.writing.is_none(), "two writes in flight");
                    let was_initialized = is_initialized(&member.disk);
                    let same = member.disk.record == state.record;
                    ensure(!was_initialized || same, ID, &[index], || {
                        format!(
                            "already bootstrapped with {:?}, but writes {state:?}",
                            member.disk.record
                        )
                    })?;
                    member.writing = Some(state);
                }
                BootstrapOutput::Send { to, confirmation } => {
                    let on_disk = member.disk.record.as_ref().map(BootstrapRecord::hash);
                    // A member may claim to have finished bootstrap only if its disk says so.
                    let is_claim_durable = is_initialized(&member.disk) || !is_final(&confirmation);
                    let is_durable = on_disk == Some(confirmation.hash) && is_claim_durable;
                    ensure(is_durable, ID, &[index], || {
                        format!(
                            "n{index} confirms {confirmation:?}, but its disk has {:?}",
                            member.disk
                        )
                    })?;
                    let packet = Packet {
                        from: index,
                        disk: member.identity.disk,
                        to: index_of(&to),
                        confirmation,
                    };
                    self.packets.push(packet);
                }
                BootstrapOutput::Initialized(record) => {
                    let disk = &member.disk;
                    let is_durable = is_initialized(disk) && disk.record.as_ref() == Some(&record);
                    ensure(is_durable, ID, &[index], || {
                        format!("n{index} serves with {record:?}; its disk has {disk:?}")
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

    /// Every disk in a record in use must have stored it, and be in no other. A restored disk can
    /// be in two without any member being able to notice, so that check is then skipped.
    fn check_safety(&self) -> Verdict {
        let initialized: BTreeSet<_> = self
            .members
            .iter()
            .flat_map(|member| &member.initialized)
            .collect();
        for record in &initialized {
            let hash = record.hash();
            let never_stored = |initial_member: &&MemberIdentity| {
                !self.stored_records.contains(&(initial_member.disk, hash))
            };
            let missing = record.initial_members.iter().find(never_stored);
            ensure(missing.is_none(), ID, &[], || {
                format!("bootstrapped with {record:?}, which {missing:?} never stored")
            })?;
            if self.has_restored_disk {
                continue;
            }
            for other in initialized.iter().filter(|other| *other != record) {
                let shared = record
                    .initial_members
                    .iter()
                    .find(|one| other.names(one.disk));
                ensure(shared.is_none(), ID, &[], || {
                    format!("{shared:?} is in two clusters: {record:?} and {other:?}")
                })?;
            }
        }
        Ok(())
    }

    /// With at most one wipe, the members in the record bootstrap, and the others get an error.
    fn check_completion(&self) -> Verdict {
        if self.wipes - self.wipes_left > 1 || self.has_restored_disk {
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
        for (index, member) in self.members.iter().enumerate() {
            let not_initial = InitialClusterError::NotFounded {
                member: member.identity.name.clone(),
            };
            let is_correct = if record.names(member.identity.disk) {
                member.initialized.as_ref() == Some(record)
                    && member.bootstrap.waiting_for().is_empty()
            } else {
                member.initialized.is_none() && member.errors.contains(&not_initial)
            };
            ensure(is_correct, ID, &[index], || {
                let (initialized, errors) = (&member.initialized, &member.errors);
                format!(
                    "peers bootstrapped with {record:?}; n{index} has {initialized:?} and \
                     {errors:?}"
                )
            })?;
        }
        Ok(())
    }
}

const fn is_initialized(disk: &BootstrapState) -> bool {
    disk.is_initialized
}

const fn is_final(confirmation: &Confirmation) -> bool {
    confirmation.is_initialized
}

fn name(index: usize) -> String {
    format!("n{index}")
}

fn index_of(name: &str) -> usize {
    name[1..].parse().expect("a name is `n` and an index")
}

/// `format_count` is 0 for a first disk, and n for the disk from the cluster's n-th wipe.
fn initial_member(index: usize, format_count: u64) -> MemberIdentity {
    MemberIdentity {
        name: name(index),
        peer_urls: Vec::new(),
        disk: DiskId(u128::from(format_count) + 100 * (1 + index as u128)),
        key: [0; 32],
    }
}

fn start(
    identity: &MemberIdentity,
    listed: &BTreeSet<String>,
    state: BootstrapState,
    now: Instant,
) -> Bootstrap {
    Bootstrap::new(
        "sim".to_owned(),
        identity.clone(),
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
    fn clusters_bootstrap_safely_with_restored_disks() {
        let (mut marks, intensities) = (
            Marks::default(),
            Intensities::off().with(&[(Fault::DISK_ROLLBACK, 30)]),
        );
        for seed in (0..50).chain([900_659, 900_937, 900_978]) {
            let (_, verdict) = simulate(Seed::new(seed), &intensities, &mut marks);
            assert_eq!(verdict, Ok(()), "seed {seed}");
        }
    }

    #[test]
    fn a_record_that_a_disk_never_stored_is_a_violation() {
        let mut bootstrapping =
            Bootstrapping::new(&mut Seed::new(1).draw(Purpose::Bootstrap, 0, 0));
        let initial_members = vec![initial_member(0, 0), initial_member(1, 0)];
        bootstrapping.members[0].initialized =
            Some(BootstrapRecord::new("sim".to_owned(), initial_members));
        let verdict = bootstrapping.check_safety();
        assert_eq!(crate::check::id_of(&verdict), ID);
    }
}

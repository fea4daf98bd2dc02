//! Replicas that are stepped and polled in any order.

mod forge;
mod member;

use std::collections::{BTreeMap, BTreeSet};

use arbitrary::{Arbitrary, Result, Unstructured};
use quorate_core::membership::MembershipChange;
use quorate_core::raft::Message;
use quorate_core::replica::Input;
use quorate_core::{
    BootstrapRecord, DiskId, Duration, Index, Instant, LogId, MemberIdentity, NodeId, Term,
};

use member::Member;

/// The maximum number of actions per input. Bugs show early, and a target must be fast.
const ACTS_MAX: usize = 600;

/// The maximum number of messages in flight. Older ones are dropped.
const PACKETS_MAX: usize = 64;

/// Runs a cluster of one or three members through arbitrary events.
///
/// Checks that nothing panics and that the driver contract in `member.rs` holds. Unless messages
/// are forged, it also checks that each term has one leader, that all members apply the same
/// entries, and that no peer is reported as faulty.
pub fn raft(data: &[u8]) {
    let mut u = Unstructured::new(data);
    // Running out of input just ends the run.
    let _ = World::new(&mut u).and_then(|mut world| world.run(&mut u));
}

/// One fuzzed action.
#[derive(Debug, Arbitrary)]
enum Action {
    /// A member handles an input.
    Step { at: u8, input: Input },
    /// A driver polls up to `times` times.
    Poll { at: u8, times: u8 },
    /// The write in flight is on disk.
    Persist { at: u8 },
    /// A message arrives, and perhaps will again.
    Deliver { packet: u8, again: bool },
    /// A message is lost.
    Lose { packet: u8 },
    /// A forged message arrives.
    Forge { at: u8, from: NodeId, body: Message },
    /// Time passes.
    Pass { millis: u16 },
    /// The checkpoint in flight ends.
    EndCheckpoint { at: u8, done: bool },
    /// A slice of history is read back, or is lost.
    ReadHistory { at: u8, found: bool },
    /// A member restarts after a power cut, possibly with a corrupt log.
    Restart { at: u8, damaged: u8 },
    /// Pending disk jobs and messages complete, for several rounds.
    Settle { rounds: u8 },
    /// A requested snapshot transfer succeeds or fails.
    Snapshot { at: u8, fate: u8 },
    /// An operator requests a membership change. Added members never start.
    ChangeMembership { at: u8, change: MembershipChange },
}

/// A message in flight.
#[derive(Clone, Debug)]
struct Packet {
    from: NodeId,
    to: NodeId,
    message: Message,
}

/// The members and the network.
struct World {
    members: Vec<Member>,
    packets: Vec<Packet>,
    now: Instant,
    /// No message is forged.
    is_honest: bool,
    /// IDs that may have been claimed, and may therefore be sent messages.
    claimed: BTreeSet<NodeId>,
    leaders: BTreeMap<Term, NodeId>,
    /// The entry applied at each index, and the resulting state hash.
    applied: BTreeMap<Index, (LogId, u128)>,
}

impl World {
    fn new(u: &mut Unstructured<'_>) -> Result<Self> {
        let is_honest = u.arbitrary()?;
        let count = if u.ratio(1_u8, 8_u8)? { 1 } else { 3 };
        let initial_members = (1..=count).map(|disk: u8| MemberIdentity {
            name: format!("m{disk}"),
            peer_urls: Vec::new(),
            disk: DiskId(disk.into()),
            key: [disk; 32],
        });
        let bootstrap = BootstrapRecord::new("fuzz".into(), initial_members.collect());
        let now = Instant(1);
        let members = bootstrap.nodes().zip(u.arbitrary::<[u64; 3]>()?);
        let members = members.map(|((node, _), seed)| Member::new(&bootstrap, node, seed, now));
        Ok(Self {
            members: members.collect(),
            packets: Vec::new(),
            now,
            is_honest,
            claimed: BTreeSet::new(),
            leaders: BTreeMap::new(),
            applied: BTreeMap::new(),
        })
    }

    fn run(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        for _ in 0..ACTS_MAX {
            if u.is_empty() {
                break;
            }
            let act = u.arbitrary()?;
            self.act(act);
            if self.is_honest {
                self.check_agreement();
            }
        }
        Ok(())
    }

    fn act(&mut self, act: Action) {
        let now = self.now;
        match act {
            Action::Step { at, input } => self.member(at).step(now, input),
            Action::ChangeMembership { at, change } => {
                let change = self.member(at).likely(change);
                if let MembershipChange::Claim { id, .. } = change {
                    self.claimed.insert(id);
                }
                self.member(at).change_membership(now, change);
            }
            Action::Poll { at, times } => {
                let at = self.place(at);
                self.poll(at, times.into());
            }
            Action::Persist { at } => self.member(at).persist(now),
            Action::Deliver { packet, again } => {
                if let Some(packet) = self.take_packet(packet) {
                    if again {
                        self.packets.push(packet.clone());
                    }
                    self.deliver(packet);
                }
            }
            Action::Lose { packet } => {
                self.take_packet(packet);
            }
            Action::Forge { at, from, body } => {
                if !self.is_honest {
                    let at = self.place(at);
                    let (from, message) = forge::forge(&self.members, at, from, body);
                    self.members[at].receive(now, from, message);
                }
            }
            Action::Pass { millis } => self.now = now + Duration::from_millis(millis.into()),
            Action::EndCheckpoint { at, done } => self.member(at).end_checkpoint(now, done),
            Action::ReadHistory { at, found } => self.member(at).read_history(now, found),
            Action::Restart { at, damaged } => self.member(at).restart(now, damaged % 4),
            Action::Snapshot { at, fate } => {
                let at = self.place(at);
                self.snapshot(at, fate);
            }
            Action::Settle { rounds } => {
                for _ in 0..rounds % 8 {
                    self.settle();
                }
            }
        }
    }

    /// Advances time by 100 ms and completes all pending disk jobs and messages.
    fn settle(&mut self) {
        self.now = self.now + Duration::from_millis(100);
        for at in 0..self.members.len() {
            self.poll(at, usize::MAX);
            self.members[at].persist(self.now);
            self.members[at].read_history(self.now, true);
            self.poll(at, usize::MAX);
            self.snapshot(at, u8::MAX);
        }
        for packet in std::mem::take(&mut self.packets) {
            self.deliver(packet);
        }
    }

    /// Polls a member until it is idle, at most `times` times.
    fn poll(&mut self, at: usize, times: usize) {
        for _ in 0..times {
            let Some(sent) = self.members[at].poll(self.now, self.is_honest) else {
                break;
            };
            self.packets.extend(sent);
        }
        let excess = self.packets.len().saturating_sub(PACKETS_MAX);
        self.packets.drain(..excess);
    }

    fn deliver(&mut self, packet: Packet) {
        let Packet { from, to, message } = packet;
        let now = self.now;
        let receiver = self.members.iter_mut().find(|member| member.id() == to);
        match receiver {
            Some(receiver) => receiver.receive(now, from, message),
            None => assert!(
                !self.is_honest || self.claimed.contains(&to),
                "{to} is not a member"
            ),
        }
    }

    /// Runs one of the snapshot transfers that member `at` requested. One in four never starts, and
    /// one in four is interrupted.
    fn snapshot(&mut self, at: usize, fate: u8) {
        let now = self.now;
        let Some((to, snapshot)) = self.members[at].take_wanted() else {
            return;
        };
        let last = snapshot.last;
        let starts = !fate.is_multiple_of(4);
        let sender = &mut self.members[at];
        if starts {
            sender.driver(now, Input::SnapshotStarted { to, last });
        }
        let receiver = self.members.iter_mut().find(|member| member.id() == to);
        let delivered = starts
            && fate % 4 != 1
            && receiver.is_some_and(|receiver| receiver.receive_snapshot(now, snapshot));
        let sent = Input::SnapshotSent {
            to,
            last,
            delivered,
        };
        self.members[at].driver(now, sent);
    }

    fn take_packet(&mut self, packet: u8) -> Option<Packet> {
        let count = self.packets.len();
        (count > 0).then(|| self.packets.remove(usize::from(packet) % count))
    }

    fn place(&self, at: u8) -> usize {
        usize::from(at) % self.members.len()
    }

    fn member(&mut self, at: u8) -> &mut Member {
        let at = self.place(at);
        &mut self.members[at]
    }

    /// Election Safety and State Machine Safety (Raft figure 3).
    fn check_agreement(&mut self) {
        for member in &self.members {
            if let Some(term) = member.leads() {
                let leader = *self.leaders.entry(term).or_insert(member.id());
                assert_eq!(leader, member.id(), "two leaders of term {term}");
            }
            let state = member.state();
            let first = *self.applied.entry(state.0.index).or_insert(state);
            assert_eq!(first, state, "members differ at {}", state.0.index);
        }
    }
}

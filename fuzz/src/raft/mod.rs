//! Fuzzes a cluster of replicas, which get inputs and are polled in any order.

mod forge;
mod member;

use std::collections::{BTreeMap, BTreeSet};

use arbitrary::{Arbitrary, Result, Unstructured};
use quorate_core::membership::MembershipChange;
use quorate_core::raft::Message;
use quorate_core::replica::Input;
use quorate_core::{Duration, Index, Instant, LogId, NodeId, Term};
use quorate_core_testing::bootstrap_record;

use member::Member;

/// The maximum number of actions per input. Bugs show early, and a target must be fast.
const ACTIONS_MAX: usize = 600;

/// The maximum number of messages in flight. Older ones are dropped.
const PACKETS_MAX: usize = 64;

/// Runs a cluster of one or three members through arbitrary events.
///
/// Checks that nothing panics and that the driver contract in `member.rs` holds. Unless messages
/// are forged, it also checks that each term has one leader, that all members apply the same
/// entries, and that no peer is reported as faulty.
pub fn raft(data: &[u8]) {
    let mut input = Unstructured::new(data);
    // Running out of input just ends the run.
    let _ = Cluster::new(&mut input).and_then(|mut cluster| cluster.run(&mut input));
}

/// One fuzzed action. `member` and `packet` are positions, which wrap around.
#[derive(Debug, Arbitrary)]
#[expect(clippy::large_enum_variant, reason = "only one exists at a time")]
enum Action {
    Input {
        member: u8,
        input: Input,
    },
    Poll {
        member: u8,
        times: u8,
    },
    Persist {
        member: u8,
    },
    Deliver {
        packet: u8,
        is_duplicated: bool,
    },
    Drop {
        packet: u8,
    },
    Forge {
        member: u8,
        from: NodeId,
        message: Message,
    },
    AdvanceTime {
        millis: u16,
    },
    EndCheckpoint {
        member: u8,
        succeeds: bool,
    },
    ReadHistory {
        member: u8,
        succeeds: bool,
    },
    /// A member restarts after a power cut, possibly with a corrupt log.
    Restart {
        member: u8,
        corrupt_entries: u8,
    },
    /// Pending disk jobs and messages complete, for several rounds.
    Settle {
        rounds: u8,
    },
    Snapshot {
        member: u8,
        outcome: u8,
    },
    /// An operator requests a membership change. Added members never start.
    ChangeMembership {
        member: u8,
        change: MembershipChange,
    },
}

#[derive(Clone, Copy, PartialEq)]
enum Peers {
    Correct,
    Faulty,
}

#[derive(Clone, Copy, PartialEq)]
enum Transfer {
    NeverStarts,
    Interrupted,
    Completes,
}

impl From<u8> for Transfer {
    fn from(raw: u8) -> Self {
        match raw % 4 {
            0 => Self::NeverStarts,
            1 => Self::Interrupted,
            _ => Self::Completes,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct AppliedState {
    entry: LogId,
    hash: u128,
}

#[derive(Clone, Debug)]
struct Packet {
    from: NodeId,
    to: NodeId,
    message: Message,
}

struct Cluster {
    members: Vec<Member>,
    packets: Vec<Packet>,
    now: Instant,
    peers: Peers,
    /// IDs that may have been claimed, and may therefore be sent messages.
    claimed: BTreeSet<NodeId>,
    leaders: BTreeMap<Term, NodeId>,
    /// The state at each index, as the first member to reach it had it.
    applied: BTreeMap<Index, AppliedState>,
}

impl Cluster {
    fn new(input: &mut Unstructured<'_>) -> Result<Self> {
        let peers = if input.arbitrary()? {
            Peers::Correct
        } else {
            Peers::Faulty
        };
        let count = if input.ratio(1_u8, 8_u8)? { 1 } else { 3 };
        let bootstrap = bootstrap_record("fuzz", count);
        let now = Instant(1);
        let members = bootstrap.nodes().zip(input.arbitrary::<[u64; 3]>()?);
        let members = members.map(|((node, _), seed)| Member::new(&bootstrap, node, seed, now));
        Ok(Self {
            members: members.collect(),
            packets: Vec::new(),
            now,
            peers,
            claimed: BTreeSet::new(),
            leaders: BTreeMap::new(),
            applied: BTreeMap::new(),
        })
    }

    fn run(&mut self, input: &mut Unstructured<'_>) -> Result<()> {
        for _ in 0..ACTIONS_MAX {
            if input.is_empty() {
                break;
            }
            self.perform(input.arbitrary()?);
            if self.peers == Peers::Correct {
                self.check_agreement();
            }
        }
        Ok(())
    }

    fn perform(&mut self, action: Action) {
        let now = self.now;
        match action {
            Action::Input { member, input } => self.member(member).handle_fuzzed_input(now, input),
            Action::ChangeMembership { member, change } => {
                let change = self.member(member).narrow_change(change);
                if let MembershipChange::Claim { id, .. } = change {
                    self.claimed.insert(id);
                }
                self.member(member).change_membership(now, change);
            }
            Action::Poll { member, times } => {
                let member = self.position(member);
                self.poll(member, times.into());
            }
            Action::Persist { member } => self.member(member).persist(now),
            Action::Deliver {
                packet,
                is_duplicated,
            } => {
                if let Some(packet) = self.take_packet(packet) {
                    if is_duplicated {
                        self.packets.push(packet.clone());
                    }
                    self.deliver(packet);
                }
            }
            Action::Drop { packet } => {
                self.take_packet(packet);
            }
            Action::Forge {
                member,
                from,
                message,
            } => {
                if self.peers == Peers::Faulty {
                    let member = self.position(member);
                    let (from, message) = forge::forge(&self.members[member], from, message);
                    self.members[member].receive(now, from, message);
                }
            }
            Action::AdvanceTime { millis } => self.now = now + Duration::from_millis(millis.into()),
            Action::EndCheckpoint { member, succeeds } => {
                self.member(member).end_checkpoint(now, succeeds)
            }
            Action::ReadHistory { member, succeeds } => {
                self.member(member).read_history(now, succeeds)
            }
            Action::Restart {
                member,
                corrupt_entries,
            } => self.member(member).restart(now, corrupt_entries % 4),
            Action::Snapshot { member, outcome } => {
                let member = self.position(member);
                self.transfer_snapshot(member, outcome.into());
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
        for member in 0..self.members.len() {
            self.poll(member, usize::MAX);
            self.members[member].persist(self.now);
            self.members[member].read_history(self.now, true);
            self.poll(member, usize::MAX);
            self.transfer_snapshot(member, Transfer::Completes);
        }
        for packet in std::mem::take(&mut self.packets) {
            self.deliver(packet);
        }
    }

    fn poll(&mut self, member: usize, times: usize) {
        for _ in 0..times {
            if !self.members[member].poll(self.now, self.peers, &mut self.packets) {
                break;
            }
        }
        let excess = self.packets.len().saturating_sub(PACKETS_MAX);
        self.packets.drain(..excess);
    }

    fn deliver(&mut self, packet: Packet) {
        let Packet { from, to, message } = packet;
        let now = self.now;
        let receiver = self.members.iter_mut().find(|receiver| receiver.id() == to);
        match receiver {
            Some(receiver) => receiver.receive(now, from, message),
            None => assert!(
                self.peers == Peers::Faulty || self.claimed.contains(&to),
                "messages go only to members, but {to} is none"
            ),
        }
    }

    fn transfer_snapshot(&mut self, member: usize, transfer: Transfer) {
        let now = self.now;
        let Some((to, snapshot)) = self.members[member].take_snapshot_to_send() else {
            return;
        };
        let last = snapshot.last;
        if transfer != Transfer::NeverStarts {
            self.members[member].handle_input(now, Input::SnapshotStarted { to, last });
        }
        let receiver = self.members.iter_mut().find(|receiver| receiver.id() == to);
        let delivered = transfer == Transfer::Completes
            && receiver.is_some_and(|receiver| receiver.receive_snapshot(now, snapshot));
        let sent = Input::SnapshotSent {
            to,
            last,
            delivered,
        };
        self.members[member].handle_input(now, sent);
    }

    fn take_packet(&mut self, packet: u8) -> Option<Packet> {
        let count = self.packets.len();
        (count > 0).then(|| self.packets.remove(usize::from(packet) % count))
    }

    fn position(&self, member: u8) -> usize {
        usize::from(member) % self.members.len()
    }

    fn member(&mut self, member: u8) -> &mut Member {
        let member = self.position(member);
        &mut self.members[member]
    }

    /// Checks Election Safety and State Machine Safety (Raft figure 3).
    fn check_agreement(&mut self) {
        for member in &self.members {
            let (raft, store) = (member.replica().raft(), member.replica().store());
            if raft.is_leader() {
                let term = raft.hard_state().term;
                let leader = *self.leaders.entry(term).or_insert(member.id());
                assert_eq!(leader, member.id(), "term {term} must have only one leader");
            }
            let state = AppliedState {
                entry: store.applied(),
                hash: store.hash(),
            };
            let first = *self.applied.entry(state.entry.index).or_insert(state);
            assert_eq!(first, state, "members must agree at each applied index");
        }
    }
}

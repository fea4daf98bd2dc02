//! Fuzzes a cluster of replicas, which get inputs and are polled in any order.

mod forge;
mod inputs;
mod member;
mod past;
mod settings;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};

use arbitrary::{Arbitrary, Result, Unstructured};
use quorate_core::raft::Message;
use quorate_core::replica::{Input, InputKind};
use quorate_core::{Duration, Index, Instant, LogId, NodeId, Term};
use quorate_core_testing::{Cluster, Member as _, Packet, bootstrap_record};

use inputs::{Exchange, Transfer};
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
    run(data);
}

/// Returns the kinds of input that the replicas have got.
pub(crate) fn run(data: &[u8]) -> BTreeSet<InputKind> {
    let mut data = Unstructured::new(data);
    let Ok(mut run) = Run::new(&mut data) else {
        return BTreeSet::new();
    };
    // Running out of data just ends the run.
    let _ = run.perform_all(&mut data);
    let members = run.cluster.members.into_iter();
    members.flat_map(|member| member.kinds).collect()
}

/// A fuzzed action other than an input. `member` and `packet` are positions, which wrap around.
#[derive(Debug, Arbitrary)]
enum Action {
    Poll {
        member: u8,
        times: u8,
    },
    Duplicate {
        packet: u8,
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
    /// A member restarts after a power cut, possibly with a corrupt log.
    Restart {
        member: u8,
        corrupt_entries: u8,
    },
    /// Pending disk jobs and messages complete, for several rounds.
    Settle {
        rounds: u8,
        with_checkpoints: bool,
    },
}

#[derive(Clone, Copy, PartialEq)]
enum Peers {
    Correct,
    Faulty,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct AppliedState {
    entry: LogId,
    hash: u128,
}

struct Run {
    cluster: Cluster<Member>,
    peers: Peers,
    leaders: BTreeMap<Term, NodeId>,
    /// The state at each index, as the first member to reach it had it.
    applied: BTreeMap<Index, AppliedState>,
}

impl Run {
    fn new(data: &mut Unstructured<'_>) -> Result<Self> {
        let peers = if data.arbitrary()? {
            Peers::Correct
        } else {
            Peers::Faulty
        };
        let count = if data.ratio(1_u8, 8_u8)? { 1 } else { 3 };
        let bootstrap = bootstrap_record("fuzz", count);
        let now = Instant(1);
        let members = bootstrap.nodes().zip(data.arbitrary::<[u64; 3]>()?);
        let start = |((node, _), seed)| Member::new(&bootstrap, node, peers, seed, now);
        Ok(Self {
            cluster: Cluster::new(members.map(start).collect(), now),
            peers,
            leaders: BTreeMap::new(),
            applied: BTreeMap::new(),
        })
    }

    fn perform_all(&mut self, data: &mut Unstructured<'_>) -> Result<()> {
        if data.arbitrary()? {
            self.create_past(data.arbitrary()?);
        }
        for _ in 0..ACTIONS_MAX {
            if data.is_empty() {
                break;
            }
            match data.arbitrary()? {
                true => self.pass_input(data)?,
                false => self.perform(data.arbitrary()?),
            }
            let network = &mut self.cluster.network;
            network.drain(..network.len().saturating_sub(PACKETS_MAX));
            if self.peers == Peers::Correct {
                self.check_agreement();
            }
        }
        Ok(())
    }

    fn pass_input(&mut self, data: &mut Unstructured<'_>) -> Result<()> {
        let (member, kind) = data.arbitrary()?;
        let now = self.cluster.now;
        match self.member(member).pass(now, kind, data)? {
            Some(Exchange::Message) => {
                if let Some(packet) = self.take_packet(data.arbitrary()?) {
                    self.cluster.deliver(packet);
                }
            }
            Some(Exchange::Snapshot(transfer)) => {
                self.transfer_snapshot(self.position(member), transfer);
            }
            None => {}
        }
        Ok(())
    }

    fn perform(&mut self, action: Action) {
        let now = self.cluster.now;
        match action {
            Action::Poll { member, times } => {
                let position = self.position(member);
                for _ in 0..times {
                    if !self.cluster.members[position].poll(now, &mut self.cluster.network) {
                        break;
                    }
                }
            }
            Action::Duplicate { packet } => {
                if let Some(packet) = self.take_packet(packet) {
                    self.cluster.network.push_back(packet.clone());
                    self.cluster.deliver(packet);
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
                    let member = self.member(member);
                    let (from, message) = forge::forge(member, from, message);
                    let message = message.into();
                    member.handle_input(now, Input::Receive { from, message });
                }
            }
            Action::AdvanceTime { millis } => {
                self.cluster.now = now + Duration::from_millis(millis.into());
            }
            Action::Restart {
                member,
                corrupt_entries,
            } => self.member(member).restart(now, corrupt_entries % 4),
            Action::Settle {
                rounds,
                with_checkpoints,
            } => {
                for _ in 0..rounds % 16 {
                    self.settle(with_checkpoints);
                }
            }
        }
    }

    /// Advances time by 100 ms, and completes all messages and disk jobs.
    fn settle(&mut self, with_checkpoints: bool) {
        let now = self.cluster.now + Duration::from_millis(100);
        self.cluster.now = now;
        // The first round begins the writes that the second completes.
        self.cluster.run_round();
        self.cluster.run_round();
        for position in 0..self.cluster.members.len() {
            self.transfer_snapshot(position, Transfer::Completes);
            let member = &mut self.cluster.members[position];
            if with_checkpoints && let Some(report) = member.finish_checkpoint() {
                member.handle_input(now, report);
            }
        }
    }

    fn transfer_snapshot(&mut self, sender: usize, transfer: Transfer) {
        let now = self.cluster.now;
        let Some((to, snapshot)) = self.cluster.members[sender].take_snapshot_to_send() else {
            return;
        };
        let (receiver, last) = (self.cluster.position(to), snapshot.last);
        let members = &mut self.cluster.members;
        if transfer != Transfer::NeverStarts {
            members[sender].handle_input(now, Input::SnapshotStarted { to, last });
        }
        let delivered = transfer == Transfer::Completes
            && receiver.is_some_and(|it| members[it].receive_snapshot(now, snapshot));
        let sent = Input::SnapshotSent {
            to,
            last,
            delivered,
        };
        members[sender].handle_input(now, sent);
    }

    fn take_packet(&mut self, packet: u8) -> Option<Packet> {
        let network = &mut self.cluster.network;
        network.remove(usize::from(packet).checked_rem(network.len())?)
    }

    fn position(&self, member: u8) -> usize {
        usize::from(member) % self.cluster.members.len()
    }

    fn member(&mut self, member: u8) -> &mut Member {
        let position = self.position(member);
        &mut self.cluster.members[position]
    }

    /// Checks Election Safety and State Machine Safety (Raft figure 3).
    fn check_agreement(&mut self) {
        for member in &self.cluster.members {
            let (raft, status) = (member.replica().raft(), member.replica().status());
            if raft.is_leader() {
                let term = status.term;
                let leader = *self.leaders.entry(term).or_insert(status.id);
                assert_eq!(leader, status.id, "term {term} must have only one leader");
            }
            // A store has no hash while it is in the middle of a large operation.
            if status.state_hash != 0 {
                let state = AppliedState {
                    entry: status.applied,
                    hash: status.state_hash,
                };
                let first = *self.applied.entry(state.entry.index).or_insert(state);
                assert_eq!(first, state, "members must agree at each applied index");
            }
        }
    }
}

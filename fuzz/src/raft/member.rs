//! Runs one replica under a minimal driver (the code that performs its I/O), and checks that the
//! replica's outputs follow the driver contract.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use quorate_core::membership::{
    ClusterFormat, ClusterOptions, ClusterSecret, MembershipChange, MembershipMessage,
};
use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{AppendOutcome, Message, MessageBody};
use quorate_core::replica::{Input, Output};
use quorate_core::store::{Changes, Consistency, HistoryLost, SliceId};
use quorate_core::{
    BootstrapRecord, Config, Duration, HardState, Index, Instant, NodeId, RecoveredState, Replica,
    RequestId, V2Index, WatchId, Write, WriteSeq,
};

use super::disk::{Disk, Snapshot};
use super::{Packet, Peers};
use crate::narrow::{narrow_command, small_number};

/// A fuzzed member.
///
/// It passes only inputs that a real driver could produce, and asserts that:
/// - At most one write and one checkpoint are in flight.
/// - Messages describe only durable state.
/// - Each request gets one response.
/// - A watch gets its events in order and within its credit.
/// - The log is trimmed only below a durable checkpoint.
/// - The commit index never decreases.
/// - A checkpoint loads back to the state that it was taken of.
pub(super) struct Member {
    bootstrap: BootstrapRecord,
    replica: Replica,
    disk: Disk,
    starts: u64,
    write_in_flight: Option<Write>,
    checkpoint_in_flight: Option<Changes>,
    requested_slices: Vec<SliceId>,
    /// The peers that need a snapshot.
    snapshot_receivers: Vec<NodeId>,
    /// A received snapshot that is neither installed nor dropped yet.
    received_snapshot: Option<Snapshot>,
    pending_requests: BTreeSet<RequestId>,
    watches: BTreeMap<WatchId, Watcher>,
    /// The last ID given to a request or a watch.
    last_id: u64,
    committed: Index,
}

#[derive(Debug, Default)]
struct Watcher {
    /// How many more events the replica may send to this watch.
    credit: u64,
    /// The watch has received every matching event up to this index.
    seen: V2Index,
}

/// Starts a replica. In one start in four, it does not learn which cluster formats its peers
/// support, which postpones the activation of a newer format.
fn start(recovered: RecoveredState, now: Instant) -> Replica {
    let bootstrap = recovered.birth.clone();
    let learns_peer_formats = recovered.seed % 4 != 1;
    let options = ClusterOptions::new(ClusterSecret([0; 32]));
    let mut replica = Replica::with_cluster(config(), recovered, options, now);
    for (peer, member) in bootstrap.nodes().filter(|_| learns_peer_formats) {
        let (disk, format_max) = (member.disk, ClusterFormat::LATEST);
        replica.handle_input(
            now,
            Input::PeerConnected {
                peer,
                disk,
                format_max,
            },
        );
    }
    replica
}

impl Member {
    pub(super) fn new(bootstrap: &BootstrapRecord, node: NodeId, seed: u64, now: Instant) -> Self {
        let disk = Disk::new(seed);
        Self {
            bootstrap: bootstrap.clone(),
            replica: start(disk.recover(bootstrap, node), now),
            disk,
            starts: 0,
            write_in_flight: None,
            checkpoint_in_flight: None,
            requested_slices: Vec::new(),
            snapshot_receivers: Vec::new(),
            received_snapshot: None,
            pending_requests: BTreeSet::new(),
            watches: BTreeMap::new(),
            last_id: 0,
            committed: Index::ZERO,
        }
    }

    /// Handles an arbitrary input, if a real driver could produce it.
    pub(super) fn handle_fuzzed_input(&mut self, now: Instant, input: Input) {
        if let Some(input) = self.make_possible(input) {
            self.replica.handle_input(now, input);
        }
    }

    /// Makes an arbitrary change refer to an initial member or to one of two other IDs.
    pub(super) fn narrow_change(&self, mut change: MembershipChange) -> MembershipChange {
        use MembershipChange::{Add, Claim, Promote, Remove, UpdateUrls};
        if let Add { id, .. }
        | Claim { id, .. }
        | Promote { id }
        | Remove { id }
        | UpdateUrls { id, .. } = &mut change
        {
            *id = self.narrow_node_id(NodeId(id.0 % 8));
        }
        change
    }

    pub(super) fn change_membership(&mut self, now: Instant, change: MembershipChange) {
        let request = self.new_request();
        self.replica
            .handle_input(now, Input::ChangeMembership { request, change });
    }

    pub(super) fn receive(&mut self, now: Instant, from: NodeId, message: Message) {
        self.replica.handle_input(
            now,
            Input::Receive {
                from,
                message: message.into(),
            },
        );
    }

    /// Polls once, and adds a sent message to `network`. Returns whether there was an output.
    pub(super) fn poll(&mut self, now: Instant, peers: Peers, network: &mut Vec<Packet>) -> bool {
        let Some(output) = self.replica.poll_output(now) else {
            return false;
        };
        network.extend(self.handle_output(output, peers));
        let committed = self.replica.raft().committed();
        assert!(
            committed >= self.committed,
            "the commit index must not fall to {committed}"
        );
        self.committed = committed;
        true
    }

    /// Completes the write in flight, if there is one.
    pub(super) fn persist(&mut self, now: Instant) {
        if let Some(write) = self.write_in_flight.take() {
            let through = write.seq;
            if let Some(last) = write.install {
                let snapshot = self
                    .received_snapshot
                    .take()
                    .expect("a snapshot was received");
                assert_eq!(
                    snapshot.last, last,
                    "the write installs the received snapshot"
                );
                assert!(
                    self.checkpoint_in_flight.is_none(),
                    "no checkpoint runs during an installation"
                );
                self.disk.install(snapshot);
            }
            self.disk.write(write);
            self.replica.handle_input(now, Input::Persisted { through });
        }
    }

    /// Ends the checkpoint in flight, if there is one.
    pub(super) fn end_checkpoint(&mut self, now: Instant, succeeds: bool) {
        let Some(changes) = self.checkpoint_in_flight.take() else {
            return;
        };
        if succeeds {
            let applied = changes.applied;
            self.disk.checkpoint(changes);
            self.replica
                .handle_input(now, Input::Checkpointed { applied });
        } else {
            self.replica
                .handle_input(now, Input::CheckpointFailed { changes });
        }
    }

    /// Passes an input to the replica unchanged.
    pub(super) fn handle_input(&mut self, now: Instant, input: Input) {
        self.replica.handle_input(now, input);
    }

    /// A snapshot to send, and its recipient.
    pub(super) fn take_snapshot_to_send(&mut self) -> Option<(NodeId, Snapshot)> {
        let to = self.snapshot_receivers.pop()?;
        Some((to, self.disk.snapshot()))
    }

    /// Delivers a snapshot, and returns whether it was accepted.
    pub(super) fn receive_snapshot(&mut self, now: Instant, snapshot: Snapshot) -> bool {
        if self.received_snapshot.is_some() {
            return false;
        }
        let Some(store) = snapshot.load() else {
            return false;
        };
        self.received_snapshot = Some(snapshot);
        let store = Box::new(store);
        self.replica
            .handle_input(now, Input::SnapshotReceived { store });
        true
    }

    /// Ends one pending read of a history slice, if there is one.
    pub(super) fn read_history(&mut self, now: Instant, succeeds: bool) {
        if let Some(slice) = self.requested_slices.pop() {
            let events = self.disk.read_slice(slice);
            let events = events.filter(|_| succeeds).ok_or(HistoryLost);
            self.replica
                .handle_input(now, Input::HistoryRead { slice, events });
        }
    }

    /// Restarts from the disk, on which the last `corrupt_entries` are unreadable.
    pub(super) fn restart(&mut self, now: Instant, corrupt_entries: u8) {
        self.starts += 1;
        self.disk.seed = self.disk.seed.wrapping_add(self.starts);
        let is_installing = self
            .write_in_flight
            .as_ref()
            .is_some_and(|write| write.install.is_some());
        if is_installing && corrupt_entries % 2 == 1 {
            // Crash after the tables were replaced, but before the log was.
            let snapshot = self
                .received_snapshot
                .take()
                .expect("a snapshot is being installed");
            self.disk.replace_tables(snapshot);
        }
        self.disk.corrupt_tail(corrupt_entries.into());
        self.disk.align_log_with_tables();
        *self = Self {
            replica: start(self.disk.recover(&self.bootstrap, self.id()), now),
            bootstrap: self.bootstrap.clone(),
            disk: mem::take(&mut self.disk),
            starts: self.starts,
            write_in_flight: None,
            checkpoint_in_flight: None,
            requested_slices: Vec::new(),
            snapshot_receivers: Vec::new(),
            received_snapshot: None,
            pending_requests: BTreeSet::new(),
            watches: BTreeMap::new(),
            last_id: self.last_id,
            committed: Index::ZERO,
        };
    }

    pub(super) fn id(&self) -> NodeId {
        self.replica.raft().id()
    }

    pub(super) fn bootstrap(&self) -> &BootstrapRecord {
        &self.bootstrap
    }

    pub(super) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Adapts `input` to one that a driver could produce now, with fresh or existing IDs as needed.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other inputs have actions of their own"
    )]
    fn make_possible(&mut self, input: Input) -> Option<Input> {
        Some(match input {
            Input::Propose { mut command, .. } => {
                narrow_command(&mut command);
                let request = self.new_request();
                Input::Propose { request, command }
            }
            Input::Read { mut query, .. } => {
                if let Consistency::Local { at_least } = &mut query.consistency {
                    at_least.0 = small_number(at_least.0);
                }
                let request = self.new_request();
                Input::Read { request, query }
            }
            Input::Cancel { request } => Input::Cancel {
                request: RequestId(request.0 % (self.last_id + 2)),
            },
            Input::Watch {
                filter,
                since,
                credit,
                ..
            } => {
                self.last_id += 1;
                let watch = WatchId(self.last_id);
                let credit = credit % 4;
                let watcher = Watcher {
                    credit: credit.into(),
                    seen: V2Index::ZERO,
                };
                self.watches.insert(watch, watcher);
                Input::Watch {
                    watch,
                    filter,
                    since: since.map(|index| V2Index(small_number(index.0))),
                    credit,
                }
            }
            Input::Credit { watch, events } => {
                let watch = WatchId(watch.0 % (self.last_id + 2));
                if let Some(watcher) = self.watches.get_mut(&watch) {
                    watcher.credit += u64::from(events);
                }
                Input::Credit { watch, events }
            }
            Input::Progress { watch } => Input::Progress {
                watch: WatchId(watch.0 % (self.last_id + 2)),
            },
            Input::Unwatch { watch } => {
                let watch = WatchId(watch.0 % (self.last_id + 2));
                self.watches.remove(&watch);
                Input::Unwatch { watch }
            }
            // Repeat an old acknowledgement.
            Input::Persisted { through } => Input::Persisted {
                through: WriteSeq(through.0 % (self.disk.persisted.0 + 1)),
            },
            Input::Unreachable { peer } => Input::Unreachable {
                peer: self.narrow_node_id(peer),
            },
            Input::TransferLeadership { to, .. } => Input::TransferLeadership {
                request: self.new_request(),
                to: self.narrow_node_id(to),
            },
            Input::Deadline | Input::DiskFull(_) | Input::Shutdown => input,
            _ => return None,
        })
    }

    /// Checks and carries out an output. Returns the message to send, if it is one.
    fn handle_output(&mut self, output: Output, peers: Peers) -> Option<Packet> {
        match output {
            Output::Persist(write) => {
                assert!(
                    self.write_in_flight.is_none(),
                    "only one write may be in flight"
                );
                assert_eq!(
                    write.seq,
                    self.disk.persisted.next(),
                    "writes are numbered consecutively"
                );
                self.write_in_flight = Some(write);
            }
            Output::Send {
                to,
                message: PeerMessage::Raft(message),
            } => {
                assert_ne!(to, self.id(), "a member sends no message to itself");
                self.check_sent(to, &message);
                let from = self.id();
                return Some(Packet { from, to, message });
            }
            Output::Checkpoint(changes) => {
                assert!(
                    self.checkpoint_in_flight.is_none(),
                    "only one checkpoint may be in flight"
                );
                self.checkpoint_in_flight = Some(changes);
            }
            Output::TrimLog { below } => {
                let first_needed = self.disk.checkpointed.index.next();
                assert!(
                    below <= first_needed,
                    "the log from {first_needed} is in no checkpoint"
                );
                self.disk.trim(below);
            }
            Output::ReadHistory { slice } => self.requested_slices.push(slice),
            Output::SendSnapshot { to } => {
                let start = self.replica.raft().log_start();
                assert!(
                    self.disk.checkpointed >= start,
                    "the checkpoint must reach the start of the log"
                );
                self.snapshot_receivers.push(to);
            }
            Output::DropSnapshot { last } => {
                let dropped = self.received_snapshot.take().map(|snapshot| snapshot.last);
                assert_eq!(
                    dropped,
                    Some(last),
                    "only the received snapshot can be dropped"
                );
            }
            Output::Reply { request, .. } => {
                assert!(
                    self.pending_requests.remove(&request),
                    "{request} must get exactly one reply"
                );
            }
            Output::Watching { watch, .. } => {
                assert!(self.watches.contains_key(&watch), "{watch} must be open");
            }
            Output::Notify { watches, event } => {
                assert!(!watches.is_empty(), "an event has at least one watch");
                for watch in watches {
                    let watcher = self.watches.get_mut(&watch);
                    let watcher = watcher.unwrap_or_else(|| panic!("{watch} must be open"));
                    assert!(watcher.credit > 0, "{watch} needs credit for an event");
                    assert!(
                        watcher.seen < event.id.index(),
                        "{watch} must get its events in order"
                    );
                    watcher.credit -= 1;
                    watcher.seen = event.id.index();
                }
            }
            Output::Progress { watch, next } => {
                let watcher = self.watches.get_mut(&watch).expect("the watch is open");
                assert!(
                    watcher.seen < next,
                    "the progress of {watch} must not fall to {next}"
                );
                watcher.seen = watcher.seen.max(V2Index(next.0 - 1));
            }
            Output::WatchEnd { watch, .. } => {
                assert!(
                    self.watches.remove(&watch).is_some(),
                    "{watch} must end only once"
                );
            }
            Output::Fault { peer, fault } => {
                assert!(
                    peers == Peers::Faulty,
                    "correct peer n{peer} must not be reported: {fault}"
                );
            }
            Output::Free(_) | Output::FreeViews(_) => {}
            unexpected @ (Output::WatchUpdate(_) | _) => panic!("unexpected output {unexpected:?}"),
        }
        None
    }

    /// Checks that a message depends only on durable state (Raft §5.1, figure 2).
    fn check_sent(&self, to: NodeId, message: &Message) {
        assert_eq!(
            message.check(),
            Ok(()),
            "a sent message must be valid: {message:?}"
        );
        let HardState { term, vote } = self.disk.hard_state;
        match &message.body {
            MessageBody::PreVote { .. }
            | MessageBody::PreVoteReply { granted: true }
            | MessageBody::Membership(MembershipMessage::Query | MembershipMessage::Removed) => {
                return;
            }
            MessageBody::VoteReply { granted: true } => {
                assert_eq!(vote, Some(to), "a granted vote must be durable");
            }
            MessageBody::Vote { .. } => {
                assert_eq!(
                    vote,
                    Some(self.id()),
                    "a candidate's own vote must be durable"
                );
            }
            MessageBody::AppendReply { outcome, .. } => match *outcome {
                AppendOutcome::Matched { through } | AppendOutcome::Repairing { through } => {
                    let last = self.disk.last().index;
                    assert!(
                        through <= last,
                        "{through} is acknowledged, but only {last} is durable"
                    );
                }
                AppendOutcome::Conflict { .. } => {}
            },
            MessageBody::PreVoteReply { granted: false }
            | MessageBody::VoteReply { granted: false }
            | MessageBody::Append { .. }
            | MessageBody::TimeoutNow
            | MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::Membership(_)
            | MessageBody::Propose { .. }
            | MessageBody::ProposeRefused { .. }
            | MessageBody::ReadIndex { .. }
            | MessageBody::ReadIndexReply { .. } => {}
        }
        assert_eq!(message.term, term, "the message's term must be durable");
    }

    fn new_request(&mut self) -> RequestId {
        self.last_id += 1;
        let request = RequestId(self.last_id);
        self.pending_requests.insert(request);
        request
    }

    /// A member's ID, or in one of four cases an unknown one.
    pub(super) fn narrow_node_id(&self, raw: NodeId) -> NodeId {
        let node_index = usize::try_from(raw.0 % 4).expect("the remainder is small");
        let member = self.bootstrap.nodes().nth(node_index);
        member.map_or(raw, |(node, _)| node)
    }
}

/// A configuration with limits so low that a short run reaches all of them.
fn config() -> Config {
    Config {
        batch_bytes_max: 512,
        batch_entries_max: 3,
        uncommitted_bytes_max: 2048,
        proposals_max: 4,
        reads_max: 4,
        watches_max: 4,
        watch_scan_max: 2,
        history_hot_bytes: 256,
        expiry_batch_max: 2,
        checkpoint_bytes: 1024,
        checkpoint_interval: Duration::from_secs(3),
        log_bytes_max: 2048,
        ..Config::default()
    }
}

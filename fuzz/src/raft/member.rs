//! Runs one replica under a minimal driver, and checks that its outputs follow the contract.

use std::collections::BTreeMap;
use std::mem;

use quorate_core::membership::{
    ClusterFormat, ClusterOptions, ClusterSecret, MembershipChange, MembershipMessage,
};
use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{AppendOutcome, Message, MessageBody};
use quorate_core::replica::{Input, Output};
use quorate_core::store::{Consistency, HistoryLost, SliceId};
use quorate_core::{
    BootstrapRecord, Config, Duration, HardState, Index, Instant, NodeId, RecoveredState, Replica,
    RequestId, V2Index, WatchId, WriteSeq,
};
use quorate_core_testing::{Checkpoint, Disk, Driver};

use super::{Packet, Peers};
use crate::narrow::{narrow_command, small_number};

/// A fuzzed member.
///
/// It passes only inputs that a real driver could produce. Besides what [`Driver`] asserts:
/// - Messages describe only durable state.
/// - A watch gets its events in order and within its credit.
/// - The log is trimmed only below a durable checkpoint.
/// - The commit index never decreases.
/// - A checkpoint loads back to the state that it was taken of.
pub(super) struct Member {
    bootstrap: BootstrapRecord,
    driver: Driver,
    seed: u64,
    starts: u64,
    requested_slices: Vec<SliceId>,
    snapshot_receivers: Vec<NodeId>,
    received_snapshot: Option<Checkpoint>,
    watches: BTreeMap<WatchId, Watcher>,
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

/// One start in four does not learn its peers' formats, which postpones their activation.
fn start(recovered: RecoveredState, now: Instant) -> Replica {
    let bootstrap = recovered.birth.clone();
    let learns_peer_formats = recovered.seed % 4 != 1;
    let options = ClusterOptions::new(ClusterSecret([0; 32]));
    let mut replica = Replica::with_cluster(config(), recovered, options, now);
    if !learns_peer_formats {
        return replica;
    }
    for (peer, member) in bootstrap.nodes() {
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
        Self::on_disk(Disk::default(), bootstrap, node, seed, now)
    }

    fn on_disk(
        disk: Disk,
        bootstrap: &BootstrapRecord,
        node: NodeId,
        seed: u64,
        now: Instant,
    ) -> Self {
        Self {
            bootstrap: bootstrap.clone(),
            driver: Driver::new(start(disk.recover(bootstrap, node, seed), now), disk),
            seed,
            starts: 0,
            requested_slices: Vec::new(),
            snapshot_receivers: Vec::new(),
            received_snapshot: None,
            watches: BTreeMap::new(),
            last_id: 0,
            committed: Index::ZERO,
        }
    }

    pub(super) fn handle_fuzzed_input(&mut self, now: Instant, input: Input) {
        if let Some(input) = self.make_possible(input) {
            self.driver.replica.handle_input(now, input);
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
        self.handle_input(now, Input::ChangeMembership { request, change });
    }

    pub(super) fn receive(&mut self, now: Instant, from: NodeId, message: Message) {
        let message = message.into();
        self.handle_input(now, Input::Receive { from, message });
    }

    /// Polls once, and adds a sent message to `network`. Returns whether there was an output.
    pub(super) fn poll(&mut self, now: Instant, peers: Peers, network: &mut Vec<Packet>) -> bool {
        let Some(output) = self.driver.poll_output(now) else {
            return false;
        };
        network.extend(self.handle_output(output, peers));
        let committed = self.driver.replica.raft().committed();
        assert!(
            committed >= self.committed,
            "the commit index must not fall to {committed}"
        );
        self.committed = committed;
        true
    }

    pub(super) fn persist(&mut self, now: Instant) {
        if self.driver.is_installing() {
            assert!(
                self.driver.checkpoint_in_flight.is_none(),
                "no checkpoint runs during an installation"
            );
            let snapshot = self.received_snapshot.take();
            self.driver
                .disk
                .install(snapshot.expect("a snapshot was received"));
        }
        if self.driver.write_in_flight.is_some() {
            self.driver.complete_write(now);
        }
    }

    pub(super) fn end_checkpoint(&mut self, now: Instant, succeeds: bool) {
        let Some(hash) = self.driver.checkpoint_in_flight.as_ref().map(|it| it.hash) else {
            return;
        };
        if succeeds {
            self.driver.complete_checkpoint(now);
            self.driver.disk.checkpoint.verify(hash);
        } else if let Some(changes) = self.driver.checkpoint_in_flight.take() {
            self.handle_input(now, Input::CheckpointFailed { changes });
        }
    }

    pub(super) fn handle_input(&mut self, now: Instant, input: Input) {
        self.driver.replica.handle_input(now, input);
    }

    pub(super) fn take_snapshot_to_send(&mut self) -> Option<(NodeId, Checkpoint)> {
        let to = self.snapshot_receivers.pop()?;
        Some((to, self.driver.disk.checkpoint.clone()))
    }

    pub(super) fn receive_snapshot(&mut self, now: Instant, snapshot: Checkpoint) -> bool {
        if self.received_snapshot.is_some() {
            return false;
        }
        let Some(store) = snapshot.load() else {
            return false;
        };
        self.received_snapshot = Some(snapshot);
        let store = Box::new(store);
        self.handle_input(now, Input::SnapshotReceived { store });
        true
    }

    pub(super) fn read_history(&mut self, now: Instant, succeeds: bool) {
        if let Some(slice) = self.requested_slices.pop() {
            let events = self.driver.disk.checkpoint.slices.get(&slice).cloned();
            let events = events.filter(|_| succeeds).ok_or(HistoryLost);
            self.handle_input(now, Input::HistoryRead { slice, events });
        }
    }

    /// Restarts from the disk, on which the last `corrupt_entries` are unreadable.
    pub(super) fn restart(&mut self, now: Instant, corrupt_entries: u8) {
        let mut disk = mem::take(&mut self.driver.disk);
        if self.driver.is_installing() && corrupt_entries % 2 == 1 {
            // A crash after the snapshot has replaced the checkpoint, but before the log was reset.
            let snapshot = self.received_snapshot.take();
            disk.checkpoint = snapshot.expect("a snapshot is being installed");
        }
        let (log, applied) = (&mut disk.log, disk.checkpoint.last);
        let last_intact = log.last().index.0.saturating_sub(corrupt_entries.into());
        log.corrupt_after(Index(last_intact));
        // Recovery restarts the log after the checkpoint if it lacks the checkpoint's last entry.
        if log.entries_after(applied).is_none() {
            log.reset(applied);
            log.repair_target = log.repair_target.filter(|&target| target > applied.index);
        }
        let starts = self.starts + 1;
        let seed = self.seed.wrapping_add(starts);
        *self = Self {
            starts,
            last_id: self.last_id,
            ..Self::on_disk(disk, &self.bootstrap, self.id(), seed, now)
        };
    }

    pub(super) fn id(&self) -> NodeId {
        self.driver.replica.raft().id()
    }

    pub(super) fn bootstrap(&self) -> &BootstrapRecord {
        &self.bootstrap
    }

    pub(super) fn replica(&self) -> &Replica {
        &self.driver.replica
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
                request: RequestId(self.narrow_id(request.0)),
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
                let watch = WatchId(self.narrow_id(watch.0));
                if let Some(watcher) = self.watches.get_mut(&watch) {
                    watcher.credit += u64::from(events);
                }
                Input::Credit { watch, events }
            }
            Input::Progress { watch } => Input::Progress {
                watch: WatchId(self.narrow_id(watch.0)),
            },
            Input::Unwatch { watch } => {
                let watch = WatchId(self.narrow_id(watch.0));
                self.watches.remove(&watch);
                Input::Unwatch { watch }
            }
            // Repeat an old acknowledgement.
            Input::Persisted { through } => Input::Persisted {
                through: WriteSeq(through.0 % (self.driver.disk.log.seq.0 + 1)),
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

    fn handle_output(&mut self, output: Output, peers: Peers) -> Option<Packet> {
        match output {
            Output::Send {
                to,
                message: PeerMessage::Raft(message),
            } => {
                assert_ne!(to, self.id(), "a member sends no message to itself");
                self.check_sent(to, &message);
                let from = self.id();
                return Some(Packet { from, to, message });
            }
            Output::TrimLog { below } => {
                let first_needed = self.driver.disk.checkpoint.last.index.next();
                assert!(
                    below <= first_needed,
                    "the log from {first_needed} is in no checkpoint"
                );
                self.driver.disk.log.trim(below);
            }
            Output::ReadHistory { slice } => self.requested_slices.push(slice),
            Output::SendSnapshot { to } => {
                let start = self.driver.replica.raft().log_start();
                assert!(
                    self.driver.disk.checkpoint.last >= start,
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
            Output::Persist(_)
            | Output::Checkpoint(_)
            | Output::Reply { .. }
            | Output::Free(_)
            | Output::FreeViews(_) => {}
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
        let HardState { term, vote } = self.driver.disk.log.hard_state;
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
                    let last = self.driver.disk.log.last().index;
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

    /// A request or watch ID that was given out, or one just outside that range.
    const fn narrow_id(&self, raw: u64) -> u64 {
        raw % (self.last_id + 2)
    }

    fn new_request(&mut self) -> RequestId {
        self.last_id += 1;
        let request = RequestId(self.last_id);
        self.driver.expect_reply(request);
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

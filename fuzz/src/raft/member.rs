//! Runs one replica under a minimal driver, and checks that its outputs follow the contract.

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::membership::MembershipMessage;
use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{AppendOutcome, Message, MessageBody};
use quorate_core::replica::{Input, InputKind, Output, Reply, ReplyBody, ValueRequest};
use quorate_core::store::{HistoryLost, SliceEvents, SliceId, v3};
use quorate_core::wal::LogPurge;
use quorate_core::{BootstrapRecord, HardState, Index, Instant, NodeId, Replica, RequestId};
use quorate_core_testing::{
    Checkpoint, Disk, Driver, Files, Member as ClusterMember, Packet, handshakes, replica_builder,
};

use super::Peers;
use super::settings::config;
use super::watchers::Watchers;

/// A fuzzed member.
///
/// Besides what [`Driver`] and [`Watchers`] assert:
/// - Messages go only to known members, and describe only durable state.
/// - The log is trimmed only below a durable checkpoint.
/// - The commit index never decreases.
/// - A checkpoint loads back to the state that it was taken of.
pub(super) struct Member {
    pub(super) driver: Driver,
    pub(super) watchers: Watchers,
    /// The last view that a read has left, for the cache.
    pub(super) view: Option<v3::View>,
    /// The index of an [`Output::PurgeTables`] that is in progress.
    pub(super) tables_purge: Option<Index>,
    /// The kinds of input that it has got, also before restarts.
    pub(super) kinds: BTreeSet<InputKind>,
    bootstrap: BootstrapRecord,
    peers: Peers,
    seed: u64,
    requested_slices: Vec<SliceId>,
    snapshot_receivers: Vec<NodeId>,
    received_snapshot: Option<Checkpoint>,
    log_purge: Option<RequestedPurge>,
    /// The value files, if it has started with cold values.
    files: Option<Arc<Files>>,
    value_requests: Vec<ValueRequest>,
    /// Whether an [`Output::InstallSnapshot`] is in progress.
    is_switching_tables: bool,
    last_request: u64,
    committed: Index,
}

/// An [`Output::PurgeLog`] that is in progress.
struct RequestedPurge {
    index: Index,
    below: Index,
}

impl Member {
    pub(super) fn new(
        bootstrap: &BootstrapRecord,
        node: NodeId,
        peers: Peers,
        seed: u64,
        now: Instant,
    ) -> Self {
        Self::on_disk(Disk::default(), bootstrap, node, peers, seed, now)
    }

    fn on_disk(
        disk: Disk,
        bootstrap: &BootstrapRecord,
        node: NodeId,
        peers: Peers,
        seed: u64,
        now: Instant,
    ) -> Self {
        let mut recovered = disk.recover(bootstrap, node, seed);
        let mut files = None;
        // One restart in three leaves the large values on disk.
        if seed.is_multiple_of(3) && !disk.checkpoint.rows.is_empty() {
            let (store, value_files) = disk.checkpoint.load_cold();
            files = (store.cold_key_count() > 0).then_some(value_files);
            if files.is_some() {
                recovered.store = store;
            }
        }
        let builder = replica_builder(recovered);
        let mut replica = builder.config(config()).start(now);
        // One start in four does not learn its peers' formats, which postpones their activation.
        if seed % 4 != 1 {
            handshakes(bootstrap, node).for_each(|it| replica.handle_input(now, it));
        }
        Self {
            driver: Driver::new(replica, disk),
            watchers: Watchers::default(),
            view: None,
            tables_purge: None,
            kinds: BTreeSet::new(),
            bootstrap: bootstrap.clone(),
            peers,
            seed,
            requested_slices: Vec::new(),
            snapshot_receivers: Vec::new(),
            received_snapshot: None,
            log_purge: None,
            files,
            value_requests: Vec::new(),
            is_switching_tables: false,
            last_request: 0,
            committed: Index::ZERO,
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
        let seed = self.seed.wrapping_add(1);
        *self = Self {
            kinds: mem::take(&mut self.kinds),
            ..Self::on_disk(disk, &self.bootstrap, self.id(), self.peers, seed, now)
        };
    }

    /// Makes the write in flight durable, and returns the report of that.
    pub(super) fn finish_write(&mut self) -> Option<Input> {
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
        self.driver.finish_write()
    }

    /// Makes the checkpoint in flight durable, and returns the report of that.
    pub(super) fn finish_checkpoint(&mut self) -> Option<Input> {
        if mem::take(&mut self.is_switching_tables) {
            let snapshot = self.received_snapshot.take();
            self.driver.disk.checkpoint = snapshot.expect("a snapshot was received");
            self.files = None;
            let applied = self.driver.disk.checkpoint.last;
            return Some(Input::Checkpointed { applied });
        }
        // This disk stores only whole rows, so with cold values it is as slow as one that hangs.
        if self.files.is_some() {
            return None;
        }
        let hash = self.driver.checkpoint_in_flight.as_ref()?.hash;
        let report = self.driver.finish_checkpoint();
        self.driver.disk.checkpoint.verify(hash);
        report
    }

    /// Serves the latest request for cold values.
    pub(super) fn read_values(&mut self, succeeds: bool) -> Option<Input> {
        let request = self.value_requests.pop()?;
        if let Some(files) = &self.files {
            files.are_corrupt.store(!succeeds, Ordering::Relaxed);
        }
        Some(Input::ValuesRead(request.serve()))
    }

    pub(super) fn purge_log(&mut self, is_disk_full: bool) -> Option<Input> {
        // The purge follows the writes that were requested before it.
        let is_ready = self.driver.write_in_flight.is_none();
        let RequestedPurge { index, below } = self.log_purge.take_if(|_| is_ready)?;
        let result = if is_disk_full {
            LogPurge::Full
        } else if below <= index {
            LogPurge::Awaits(index)
        } else {
            self.trim_log(below);
            LogPurge::Done
        };
        Some(Input::LogPurged { index, result })
    }

    /// Reads the next slice that the replica has requested.
    pub(super) fn read_slice(
        &mut self,
        succeeds: bool,
    ) -> Option<(SliceId, Result<SliceEvents, HistoryLost>)> {
        let slice = self.requested_slices.pop()?;
        let events = self.driver.disk.checkpoint.slices.get(&slice).cloned();
        Some((slice, events.filter(|_| succeeds).ok_or(HistoryLost)))
    }

    pub(super) fn read_slice_for_keys(&mut self, succeeds: bool) -> Option<Input> {
        let (slice, events) = self.read_slice(succeeds)?;
        let keys = self.driver.replica.watches().watched_keys(slice)?;
        Some(Input::HistoryReadFor {
            slice,
            keys,
            events,
        })
    }

    /// This disk has no indexes of keys, so the search counts each slice as a match.
    pub(super) fn search_history(&mut self, succeeds: bool) -> Option<Input> {
        let (slice, events) = self.read_slice(succeeds)?;
        let request = self.driver.replica.history_request(slice);
        let response = request.serve(|_| events, &mut |_, _| false);
        Some(Input::HistorySearched(response))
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

    pub(super) const fn bootstrap(&self) -> &BootstrapRecord {
        &self.bootstrap
    }

    pub(super) fn new_request(&mut self) -> RequestId {
        self.last_request += 1;
        let request = RequestId(self.last_request);
        self.driver.expect_reply(request);
        request
    }

    /// An ID that was given out, or one just outside that range.
    pub(super) fn used_request(&self, raw: u8) -> RequestId {
        RequestId(u64::from(raw) % (self.last_request + 2))
    }

    /// A member's ID, or in one of four cases an unknown one.
    pub(super) fn narrow_node_id(&self, raw: NodeId) -> NodeId {
        let node_index = usize::try_from(raw.0 % 4).expect("the remainder is small");
        let member = self.bootstrap.nodes().nth(node_index);
        member.map_or(raw, |(node, _)| node)
    }

    fn id(&self) -> NodeId {
        self.driver.replica.raft().id()
    }

    fn handle_output(&mut self, output: Output) -> Option<Packet> {
        match output {
            Output::Send { to, message } => {
                self.check_receiver(to);
                if let PeerMessage::Raft(message) = &message {
                    self.check_sent(to, message);
                }
                let from = self.id();
                return Some(Packet { from, to, message });
            }
            Output::TrimLog { below } => self.trim_log(below),
            Output::PurgeLog { index, below } => {
                self.log_purge = Some(RequestedPurge { index, below });
            }
            Output::PurgeTables { index } => self.tables_purge = Some(index),
            Output::ReadHistory { slice } => self.requested_slices.push(slice),
            Output::ReadValues(request) => self.value_requests.push(request),
            Output::InstallSnapshot { .. } => self.is_switching_tables = true,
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
            Output::Watching { watch, .. } => self.watchers.on_start(watch),
            Output::Notify { watches, event } => {
                assert!(!watches.is_empty(), "an event has at least one watch");
                for watch in watches {
                    self.watchers.on_event(watch, event.id.index());
                }
            }
            Output::Progress { watch, next } => self.watchers.on_progress(watch, next),
            Output::WatchEnd { watch, .. } => self.watchers.on_end(watch),
            Output::WatchUpdate(notification) => self.watchers.on_update(notification),
            Output::Fault { peer, fault } => {
                assert!(
                    self.peers == Peers::Faulty,
                    "correct peer n{peer} must not be reported: {fault}"
                );
            }
            Output::Reply {
                result:
                    Ok(Reply {
                        body: ReplyBody::V3(outcome),
                        ..
                    }),
                ..
            } => {
                let slices = &self.driver.disk.checkpoint.slices;
                let (_, view) = outcome.evaluate(|id| slices.get(&id).cloned().ok_or(HistoryLost));
                self.view = view.or(self.view.take());
            }
            Output::Persist(_)
            | Output::Checkpoint(_)
            | Output::Reply { .. }
            | Output::Impairment(_)
            | Output::Free(_)
            | Output::FreeViews(_) => {}
            unexpected => panic!("unexpected output {unexpected:?}"),
        }
        None
    }

    fn trim_log(&mut self, below: Index) {
        let first_needed = self.driver.disk.checkpoint.last.index.next();
        assert!(
            below <= first_needed,
            "the log from {first_needed} is in no checkpoint"
        );
        self.driver.disk.log.trim(below);
    }

    fn check_receiver(&self, to: NodeId) {
        assert_ne!(to, self.id(), "a member sends no message to itself");
        let is_initial = self.bootstrap.nodes().any(|(id, _)| id == to);
        let is_claimed = || self.driver.replica.peer_directory().peers.contains_key(&to);
        assert!(
            self.peers == Peers::Faulty || is_initial || is_claimed(),
            "messages go only to members, but {to} is none"
        );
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
            // These carry a future term, or a placeholder.
            MessageBody::PreVote { .. }
            | MessageBody::PreVoteReply { granted: true }
            | MessageBody::Membership(
                MembershipMessage::Query
                | MembershipMessage::Removed
                | MembershipMessage::Reminder(_),
            ) => return,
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
}

impl ClusterMember for Member {
    fn replica(&self) -> &Replica {
        &self.driver.replica
    }

    fn handle_input(&mut self, now: Instant, input: Input) {
        self.kinds.insert(InputKind::of(&input));
        self.driver.replica.handle_input(now, input);
    }

    fn poll(&mut self, now: Instant, network: &mut VecDeque<Packet>) -> bool {
        let Some(output) = self.driver.poll_output(now) else {
            self.watchers.on_idle();
            return false;
        };
        network.extend(self.handle_output(output));
        let committed = self.driver.replica.raft().committed();
        assert!(
            committed >= self.committed,
            "the commit index must not fall to {committed}"
        );
        self.committed = committed;
        true
    }

    fn complete_jobs(&mut self, now: Instant) {
        let reports = [
            self.finish_write(),
            self.search_history(true),
            self.purge_log(false),
        ];
        for report in reports.into_iter().flatten() {
            self.handle_input(now, report);
        }
    }
}

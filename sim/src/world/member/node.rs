//! A node's persistent state and its running process. Its files and their workers are in `storage`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use quorate_core::session::RenewalPattern;
use quorate_core::store::{Changes, SliceId};
use quorate_core::{
    BootstrapRecord, DiskId, Index, LogId, MemberIdentity, NodeId, RecoveredState, Replica,
    RequestId, WatchId, Write,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::check::session::lease_checked;
use crate::check::v3::request::Access;
use crate::check::{Checks, Verdict};
use crate::env::clock::{Clock, Time};
use crate::env::disk::LatencyModel;
use crate::env::tables::Tables;
use crate::options::Options;
use crate::trace::event::Event;
use crate::workload::client::Attempt;

/// A member of the cluster.
#[derive(Debug)]
pub(crate) struct Node {
    /// Its member ID.
    pub id: NodeId,
    /// What its last checkpoint holds, without the rows.
    pub tables: Tables,
    /// Its clocks.
    pub clock: Clock,
    /// The latency of its disk.
    pub disk_latency: LatencyModel,
    /// The number of its current process. Events for earlier processes are ignored.
    pub incarnation: u64,
    /// The number of disk jobs so far, which selects the random stream for their latency.
    pub jobs: u64,
    /// The end of its pause (P5), before which it handles no events.
    pub paused_until: Time,
    /// The events deferred by the pause, in order.
    pub deferred: Vec<Event>,
    /// Whether its log was corrupted (D6 to D10) and may still need repair.
    pub impaired: bool,
    /// Whether it is kept from starting.
    pub dead: bool,
    /// The state of its process.
    pub state: ProcessState,
}

/// Whether a process runs.
#[derive(Debug)]
pub(crate) enum ProcessState {
    /// No process runs.
    Down,
    /// Recovery has read the disk, and its repairs are being written.
    Starting(Box<RecoveredState>),
    /// It runs.
    Up(Box<Process>),
}

/// A running member.
#[derive(Debug)]
pub(crate) struct Process {
    /// The production replica.
    pub replica: Replica,
    /// The tasks queued for the WAL thread.
    pub backlog: VecDeque<LogTask>,
    /// The WAL job in progress.
    pub writing: Option<WalJob>,
    /// Whether the replica was told that the disk is full.
    pub disk_full: bool,
    /// When the WAL thread retries on a full disk.
    pub retry: Retry,
    /// The checkpoint in progress.
    pub checkpoint: Option<Checkpointing>,
    /// Slices of history that are being read back.
    pub reading: BTreeSet<SliceId>,
    /// When its timer is due, and the timer's number. Events with an older number are ignored.
    pub timer: (Option<Time>, u64),
    /// Whether a poll is scheduled.
    pub is_poll_scheduled: bool,
    /// The number of effects after which it crashes (P2).
    pub effects_until_crash: Option<u64>,
    /// Whether it crashes during its next WAL write (P2).
    pub crashes_in_wal_write: bool,
    /// How its clients have renewed their leases.
    pub renewal_pattern: RenewalPattern,
    /// Whether a graceful shutdown (P10) has begun.
    pub stopping: bool,
    /// The number of requests received by this process.
    pub requests_received: u64,
    /// Cancelled requests, which must get a response in the next poll.
    pub cancelled: BTreeSet<RequestId>,
    /// The number of requests received before the last snapshot was installed. The snapshot may
    /// include their entries, in which case the member never learns their outcomes.
    pub requests_before_snapshot: u64,
    /// The nonce of its last read-index request.
    pub nonce: u64,
    /// The number of injected messages from unknown peers (P7) that it has yet to report.
    pub unknown_peer_messages: u32,
    /// The pending requests.
    pub requests: BTreeMap<RequestId, PendingRequest>,
    /// The client and stream of each watch.
    pub watches: BTreeMap<WatchId, (usize, u64)>,
}

/// A pending request.
#[derive(Clone, Debug)]
pub(crate) struct PendingRequest {
    /// The client's attempt.
    pub attempt: Rc<Attempt>,
    /// For a write, its submission number, under which the checkers know it.
    pub submission: Option<u64>,
    /// When the client of a v3 write gives up, on the member's clock.
    pub(in crate::world) deadline: Option<quorate_core::Instant>,
    /// Its number in the record for the black-box checker of v3.
    pub(in crate::world) call: Option<usize>,
}

impl PendingRequest {
    pub(in crate::world) const fn new(attempt: Rc<Attempt>, submission: Option<u64>) -> Self {
        Self {
            attempt,
            submission,
            deadline: None,
            call: None,
        }
    }

    pub(in crate::world) const fn attempt(&self) -> &Rc<Attempt> {
        &self.attempt
    }

    pub(in crate::world) const fn is_write(&self) -> bool {
        self.submission.is_some()
    }
}

/// The requests and watches of a process that has ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiting {
    /// The pending requests.
    pub requests: Vec<PendingRequest>,
    /// The open watches, with client and stream.
    pub watchers: Vec<(WatchId, (usize, u64))>,
}

/// When the WAL thread retries on a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// The disk is not full.
    Never,
    /// A retry is scheduled.
    Soon,
    /// A retry is due.
    Now,
}

/// A task for the WAL thread.
#[derive(Debug)]
pub(crate) enum LogTask {
    /// Append and sync this write.
    Append(Write),
    /// Trim the log below this index.
    Trim(Index),
    /// A checkpoint found the disk full.
    NoRoom,
}

/// A job of the WAL thread.
#[derive(Debug)]
pub(crate) struct WalJob {
    /// Its number.
    pub number: u64,
    /// The writes that it makes durable.
    pub writes: Vec<Write>,
    /// The number of trim requests.
    pub trims: usize,
    /// Whether it overwrites log entries.
    pub replaces: bool,
}

/// The job of the checkpoint thread.
#[derive(Debug)]
pub(crate) struct Checkpointing {
    /// The changes to the tables.
    pub changes: Changes,
}

impl Node {
    pub(crate) fn new(id: NodeId, clock: Clock, disk_latency: LatencyModel) -> Self {
        Self {
            id,
            tables: Tables::default(),
            clock,
            disk_latency,
            incarnation: 0,
            jobs: 0,
            paused_until: Time(0),
            deferred: Vec::new(),
            impaired: false,
            dead: false,
            state: ProcessState::Down,
        }
    }

    pub(in crate::world) const fn state(&self) -> &ProcessState {
        &self.state
    }

    pub(in crate::world) const fn is_down(&self) -> bool {
        matches!(self.state(), ProcessState::Down)
    }

    pub(in crate::world) const fn is_starting(&self) -> bool {
        matches!(self.state(), ProcessState::Starting(_))
    }

    pub(in crate::world) fn begin_recovery(&mut self, recovered: RecoveredState) {
        self.state = ProcessState::Starting(Box::new(recovered));
    }

    pub(in crate::world) fn finish_recovery(&mut self) -> Option<RecoveredState> {
        match std::mem::replace(&mut self.state, ProcessState::Down) {
            ProcessState::Starting(recovered) => Some(*recovered),
            other @ (ProcessState::Down | ProcessState::Up(_)) => {
                self.state = other;
                None
            }
        }
    }

    pub(in crate::world) fn start(&mut self, process: Process) {
        self.state = ProcessState::Up(Box::new(process));
    }

    #[track_caller]
    pub(in crate::world) fn running(&self) -> &Process {
        self.process().expect("the node is running")
    }

    #[track_caller]
    pub(in crate::world) fn running_mut(&mut self) -> &mut Process {
        self.process_mut().expect("the node is running")
    }

    /// The process, if it runs.
    #[must_use]
    pub(crate) fn process(&self) -> Option<&Process> {
        match self.state() {
            ProcessState::Up(process) => Some(process),
            ProcessState::Down | ProcessState::Starting(_) => None,
        }
    }

    /// Whether it runs with an intact log. A member that needs repair neither leads nor votes.
    #[must_use]
    pub(crate) fn may_lead(&self) -> bool {
        let process = self.process();
        process.is_some_and(|process| process.replica.raft().repairing().is_none())
    }

    /// The process, if it runs.
    pub(crate) fn process_mut(&mut self) -> Option<&mut Process> {
        match &mut self.state {
            ProcessState::Up(process) => Some(process),
            ProcessState::Down | ProcessState::Starting(_) => None,
        }
    }

    /// Whether its log still needs repair, so that it neither votes nor counts towards a quorum.
    #[must_use]
    pub(crate) fn is_impaired(&self) -> bool {
        self.impaired && !self.may_lead()
    }

    pub(crate) fn stop(&mut self) -> Waiting {
        self.impaired = self.is_impaired();
        self.incarnation += 1;
        match std::mem::replace(&mut self.state, ProcessState::Down) {
            ProcessState::Down | ProcessState::Starting(_) => Waiting::default(),
            ProcessState::Up(process) => Waiting {
                requests: process.requests.into_values().collect(),
                watchers: process.watches.into_iter().collect(),
            },
        }
    }
}

impl Process {
    /// A process that has just finished recovery.
    #[must_use]
    pub(crate) fn new(replica: Replica) -> Self {
        Self {
            replica,
            backlog: VecDeque::new(),
            writing: None,
            disk_full: false,
            retry: Retry::Never,
            checkpoint: None,
            reading: BTreeSet::new(),
            timer: (None, 0),
            is_poll_scheduled: false,
            effects_until_crash: None,
            crashes_in_wal_write: false,
            renewal_pattern: RenewalPattern::default(),
            stopping: false,
            requests_received: 0,
            cancelled: BTreeSet::new(),
            requests_before_snapshot: 0,
            nonce: 0,
            unknown_peer_messages: 0,
            requests: BTreeMap::new(),
            watches: BTreeMap::new(),
        }
    }

    pub(in crate::world) const fn next_request_id(&mut self) -> RequestId {
        self.requests_received += 1;
        self.last_request_id()
    }

    pub(in crate::world) const fn last_request_id(&self) -> RequestId {
        RequestId(self.requests_received)
    }

    /// Notes that a snapshot may hide the outcomes of all requests so far.
    pub(in crate::world) const fn hide_outcomes(&mut self) {
        self.requests_before_snapshot = self.requests_received;
    }

    pub(in crate::world) const fn may_hide_outcome(&self, request: RequestId) -> bool {
        request.0 <= self.requests_before_snapshot
    }

    pub(in crate::world) const fn schedule_poll(&mut self) -> bool {
        !std::mem::replace(&mut self.is_poll_scheduled, true)
    }

    /// Returns the timer's new number, or `None` if a pending timer is due no later than `at`.
    pub(in crate::world) fn set_timer(&mut self, now: Time, at: Time) -> Option<u64> {
        let (due, number) = &mut self.timer;
        due.is_none_or(|due| due <= now || at < due).then(|| {
            *due = Some(at);
            *number += 1;
            *number
        })
    }

    pub(in crate::world) const fn timer_number(&self) -> u64 {
        self.timer.1
    }

    pub(in crate::world) const fn clear_timer(&mut self) {
        self.timer.0 = None;
    }

    pub(in crate::world) const fn arm_crash_after(&mut self, effects: u64) {
        self.effects_until_crash = Some(effects);
    }

    /// Counts an output, and returns whether the armed crash precedes it.
    pub(in crate::world) fn crashes_before_effect(&mut self) -> bool {
        let crashes = self.effects_until_crash == Some(0);
        self.effects_until_crash = self
            .effects_until_crash
            .map(|effects| effects.saturating_sub(1));
        crashes
    }

    pub(in crate::world) const fn arm_wal_write_crash(&mut self) {
        self.crashes_in_wal_write = true;
    }

    pub(in crate::world) fn take_wal_write_crash(&mut self) -> bool {
        std::mem::take(&mut self.crashes_in_wal_write)
    }

    pub(in crate::world) const fn disarm_crashes(&mut self) {
        (self.effects_until_crash, self.crashes_in_wal_write) = (None, false);
    }

    /// Notes an injected message from an unknown peer (P7), which the replica may report.
    pub(in crate::world) const fn expect_unknown_peer(&mut self) {
        self.unknown_peer_messages += 1;
    }

    /// Returns whether such a report is expected, and counts it if so.
    pub(in crate::world) const fn take_expected_unknown_peer(&mut self) -> bool {
        let is_expected = self.unknown_peer_messages > 0;
        self.unknown_peer_messages = self.unknown_peer_messages.saturating_sub(1);
        is_expected
    }

    pub(in crate::world) fn pending_reads(&self) -> usize {
        self.requests
            .values()
            .filter(|it| !it.is_write() && Access::of(it.attempt().request()).is_read())
            .count()
    }

    /// Also counts the transactions whose leases may still be being checked.
    pub(in crate::world) fn queued_reads(&self) -> usize {
        let requests = self.requests.values();
        self.pending_reads()
            + requests
                .filter_map(|it| lease_checked(it.attempt().request()))
                .count()
    }

    /// Whether it is reading history, or may start to in its next poll.
    #[must_use]
    pub(crate) fn reads_history(&self) -> bool {
        self.is_poll_scheduled || !self.reading.is_empty()
    }

    pub(in crate::world) fn installing(&self) -> Option<LogId> {
        self.writing
            .as_ref()?
            .writes
            .iter()
            .find_map(|it| it.install)
    }

    /// Whether a graceful shutdown (P10) has finished all its work.
    #[must_use]
    pub(crate) fn is_finished(&self) -> bool {
        self.stopping
            && self.replica.is_finished()
            && self.writing.is_none()
            && self.checkpoint.is_none()
            && (self.backlog.is_empty() || self.disk_full)
    }

    /// Checks that its watches have caught up, unless it still reads history for them.
    pub(in crate::world) fn check_idle_watches(
        &self,
        checks: &mut Checks,
        node_index: usize,
    ) -> Verdict {
        checks.check_idle_watches(node_index, &self.replica, self.reads_history())
    }
}

pub(crate) fn node_ids(options: &Options) -> Vec<NodeId> {
    let spares = (options.members..options.nodes())
        .map(|node_index| NodeId(xxh3_64(&(node_index as u64).to_le_bytes())));
    bootstrap_record(options.members)
        .nodes()
        .map(|(id, _)| id)
        .chain(spares)
        .collect()
}

pub(in crate::world) const fn disk_id(node_index: usize) -> DiskId {
    DiskId(node_index as u128 + 1)
}

pub(crate) fn identity(node_index: usize) -> MemberIdentity {
    let number = u8::try_from(node_index + 1).expect("the node index fits a byte");
    MemberIdentity {
        name: format!("n{number}"),
        peer_urls: vec![format!("http://n{number}:2380")],
        disk: disk_id(node_index),
        key: [number; 32],
    }
}

/// The bootstrap record for `members` members, whose disks are numbered from 1.
#[must_use]
pub(crate) fn bootstrap_record(members: usize) -> BootstrapRecord {
    BootstrapRecord::new("sim".to_owned(), (0..members).map(identity).collect())
}

//! The events of a run, with their tie-breaking order and their contribution to the trace hash.

use std::rc::Rc;

use quorate_core::store::{Response, SliceId};
use quorate_core::{LogId, RequestError, RequestId, WatchId};
use xxhash_rust::xxh3::xxh3_64;

use crate::env::clock::Time;
use crate::env::network::Packet;
use crate::faults::kind::Fault;
use crate::workload::client::{Attempt, AttemptId, digest};

/// A scheduled event.
///
/// | Field | Meaning |
/// |---|---|
/// | `node` | The index of the node |
/// | `incarnation` | The number of the node's process, so that a later process ignores the event |
/// | `attempt` | One attempt of a client's request, or its number |
/// | `snapshot` | The index of a snapshot that was kept for replay |
/// | `count` | The event's sequence number among those of its kind |
#[expect(missing_docs, reason = "the enum's documentation explains the fields")]
#[derive(Clone, Debug)]
pub enum Event {
    /// A packet arrives.
    Deliver {
        to: usize,
        from: usize,
        kind: u8,
        packet: Packet,
        sent: Time,
    },
    /// A replica's timer fires.
    Timer { node: usize, number: u64 },
    /// A node polls its replica.
    Poll { node: usize, incarnation: u64 },
    /// The WAL thread finishes its job.
    WalDone {
        node: usize,
        incarnation: u64,
        job: u64,
    },
    /// The WAL thread retries after a full disk.
    WalRetry { node: usize, incarnation: u64 },
    /// The checkpoint thread is done with its job.
    CheckpointDone { node: usize, incarnation: u64 },
    /// A file of event history (a slice) has been read from disk.
    SliceRead {
        node: usize,
        incarnation: u64,
        slice: SliceId,
    },
    /// The header or the next frame of a snapshot transfer arrives.
    SnapshotFrame { transfer: u64 },
    /// A received snapshot becomes durable.
    SnapshotStored {
        node: usize,
        incarnation: u64,
        number: u64,
    },
    /// The sender of a snapshot learns whether it was delivered.
    SnapshotResult {
        node: usize,
        incarnation: u64,
        peer: usize,
        last: LogId,
        delivered: bool,
    },
    /// An old snapshot is replayed to a node.
    SnapshotReplay { node: usize, snapshot: usize },
    /// The pause of a node may be over.
    Resume { node: usize },
    /// The watchdog checks for leaders that should have stepped down.
    Watchdog,
    /// A process begins to recover.
    Start { node: usize },
    /// A process finishes recovery.
    RecoveryDone { node: usize, incarnation: u64 },
    /// A process crashes during recovery.
    CrashInRecovery { node: usize, incarnation: u64 },
    /// A process crashes, at a time that an earlier fault injection chose.
    Crash { node: usize, incarnation: u64 },
    /// The time allowed for a graceful shutdown ends.
    ShutdownTimeout { node: usize, incarnation: u64 },
    /// The transport reports that a peer is unreachable.
    PeerUnreachable { node: usize, peer: usize },
    /// A fault is injected.
    Inject { fault: Fault, count: u64 },
    /// The leader is killed or partitioned.
    KillLeader { count: u64 },
    /// A full disk has free space again.
    DiskFreed { node: usize },
    /// A client begins an operation.
    NextOperation { client: usize },
    /// A request reaches a node.
    Request { attempt: Rc<Attempt> },
    /// A response reaches a client.
    Response {
        attempt: Rc<Attempt>,
        result: Box<Result<Response, RequestError>>,
    },
    /// A client learns that its connection broke.
    ConnectionLost {
        client: usize,
        operation: u64,
        attempt: u64,
    },
    /// A client's request times out.
    Timeout {
        client: usize,
        operation: u64,
        attempt: u64,
    },
    /// A member learns that a client has cancelled its request.
    Cancel {
        node: usize,
        incarnation: u64,
        request: RequestId,
    },
    /// A client opens a watch.
    OpenWatch { client: usize, stream: u64 },
    /// A watcher grants credit for more events.
    Credit {
        client: usize,
        stream: u64,
        watch: WatchId,
    },
    /// A watcher requests a progress notification.
    ProgressRequest {
        client: usize,
        stream: u64,
        watch: WatchId,
    },
    /// Checks on copies of all disks that a power cut now would lose no acknowledged write (R11).
    PowerCutCheck { count: u64 },
    /// Random faults end and the heal phase begins.
    Heal,
    /// The run ends without a heal phase.
    Cut,
    /// The heal phase checks its progress.
    Tick,
}

/// Defines a constructor for each entry: `name(arguments) => Variant { fields }`.
macro_rules! constructors {
    ($($name:ident($($argument:ident: $type:ty),*) => $variant:ident $fields:tt,)*) => {
        impl Event {$(
            pub(crate) const fn $name($($argument: $type),*) -> Self {
                Self::$variant $fields
            }
        )*}
    };
}

constructors! {
    timer(node: usize, number: u64) => Timer { node, number },
    poll(node: usize, incarnation: u64) => Poll { node, incarnation },
    wal_done(node: usize, incarnation: u64, job: u64) => WalDone { node, incarnation, job },
    wal_retry(node: usize, incarnation: u64) => WalRetry { node, incarnation },
    checkpoint_done(node: usize, incarnation: u64) => CheckpointDone { node, incarnation },
    slice_read(node: usize, incarnation: u64, slice: SliceId)
        => SliceRead { node, incarnation, slice },
    snapshot_frame(transfer: u64) => SnapshotFrame { transfer },
    snapshot_stored(node: usize, incarnation: u64, number: u64)
        => SnapshotStored { node, incarnation, number },
    snapshot_result(node: usize, incarnation: u64, peer: usize, last: LogId, delivered: bool)
        => SnapshotResult { node, incarnation, peer, last, delivered },
    snapshot_replay(node: usize, snapshot: usize) => SnapshotReplay { node, snapshot },
    resume(node: usize) => Resume { node },
    start(node: usize) => Start { node },
    recovery_done(node: usize, incarnation: u64) => RecoveryDone { node, incarnation },
    crash_in_recovery(node: usize, incarnation: u64) => CrashInRecovery { node, incarnation },
    crash(node: usize, incarnation: u64) => Crash { node, incarnation },
    shutdown_timeout(node: usize, incarnation: u64) => ShutdownTimeout { node, incarnation },
    peer_unreachable(node: usize, peer: usize) => PeerUnreachable { node, peer },
    inject(fault: Fault, count: u64) => Inject { fault, count },
    disk_freed(node: usize) => DiskFreed { node },
    next_operation(client: usize) => NextOperation { client },
    request(attempt: Rc<Attempt>) => Request { attempt },
    response(attempt: Rc<Attempt>, result: Box<Result<Response, RequestError>>)
        => Response { attempt, result },
    connection_lost(id: AttemptId)
        => ConnectionLost { client: id.client, operation: id.operation, attempt: id.number },
    request_timeout(client: usize, operation: u64, attempt: u64)
        => Timeout { client, operation, attempt },
    cancel(node: usize, incarnation: u64, request: RequestId)
        => Cancel { node, incarnation, request },
    open_watch(client: usize, stream: u64) => OpenWatch { client, stream },
    watch_credit(client: usize, stream: u64, watch: WatchId) => Credit { client, stream, watch },
    progress_request(client: usize, stream: u64, watch: WatchId)
        => ProgressRequest { client, stream, watch },
    power_cut_check(count: u64) => PowerCutCheck { count },
}

impl Event {
    /// The node that handles the event. The event is deferred while that node is paused.
    #[must_use]
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "a pause does not defer the others"
    )]
    pub(crate) fn node_index(&self) -> Option<usize> {
        match *self {
            Self::Deliver { to: node, .. }
            | Self::Timer { node, .. }
            | Self::Poll { node, .. }
            | Self::WalDone { node, .. }
            | Self::WalRetry { node, .. }
            | Self::CheckpointDone { node, .. }
            | Self::SliceRead { node, .. }
            | Self::SnapshotStored { node, .. }
            | Self::SnapshotResult { node, .. }
            | Self::SnapshotReplay { node, .. }
            | Self::Cancel { node, .. }
            | Self::PeerUnreachable { node, .. } => Some(node),
            _ => None,
        }
    }

    /// Whether the event occurs only before the heal phase.
    #[must_use]
    pub(crate) const fn is_fault_phase_only(&self) -> bool {
        self.is_injection()
            || matches!(
                self,
                Self::NextOperation { .. } | Self::PowerCutCheck { .. }
            )
    }

    /// Whether the event injects a fault.
    #[must_use]
    pub(crate) const fn is_injection(&self) -> bool {
        matches!(self, Self::Inject { .. } | Self::KillLeader { .. })
    }

    /// The event's kind and subject, for the trace hash and for ordering simultaneous events. The
    /// subject is usually a node or client. Changing a number changes the hashes of existing runs.
    #[must_use]
    pub(crate) fn kind_and_subject(&self) -> (u8, u64) {
        match *self {
            // First, so that the events that a pause deferred run before new ones.
            Self::Resume { node } => (0, node as u64),
            Self::Request { ref attempt } => (16, attempt.client as u64),
            Self::Response { ref attempt, .. } => (17, attempt.client as u64),
            Self::Deliver { to, .. } => (1, to as u64),
            Self::Timer { node, .. } => (2, node as u64),
            Self::Poll { node, .. } => (3, node as u64),
            Self::WalDone { node, .. } => (4, node as u64),
            Self::WalRetry { node, .. } => (5, node as u64),
            Self::CheckpointDone { node, .. } => (6, node as u64),
            Self::SliceRead { node, .. } => (7, node as u64),
            Self::Start { node } => (8, node as u64),
            Self::RecoveryDone { node, .. } => (9, node as u64),
            Self::CrashInRecovery { node, .. } => (10, node as u64),
            Self::PeerUnreachable { node, .. } => (11, node as u64),
            Self::Crash { node, .. } => (25, node as u64),
            Self::ShutdownTimeout { node, .. } => (26, node as u64),
            Self::SnapshotFrame { transfer } => (27, transfer),
            Self::SnapshotStored { node, .. } => (28, node as u64),
            Self::SnapshotResult { node, .. } => (29, node as u64),
            Self::SnapshotReplay { node, .. } => (30, node as u64),
            Self::Watchdog => (32, 0),
            Self::Cancel { node, .. } => (33, node as u64),
            Self::Inject { fault, .. } => (12, fault as u64),
            Self::KillLeader { .. } => (13, 0),
            Self::DiskFreed { node } => (14, node as u64),
            Self::NextOperation { client } => (15, client as u64),
            Self::ConnectionLost { client, .. } => (18, client as u64),
            Self::Timeout { client, .. } => (19, client as u64),
            Self::OpenWatch { client, .. } => (20, client as u64),
            Self::Credit { client, .. } => (21, client as u64),
            Self::ProgressRequest { client, .. } => (34, client as u64),
            Self::PowerCutCheck { .. } => (22, 0),
            Self::Heal => (23, 0),
            Self::Tick => (24, 0),
            // After all other events due at the same time.
            Self::Cut => (255, 0),
        }
    }

    /// A hash of the event's remaining fields.
    #[must_use]
    pub(crate) fn payload(&self) -> u64 {
        match self {
            Self::Deliver { from, packet, .. } => xxh3_64(packet) ^ *from as u64,
            Self::Timer { number, .. } | Self::WalDone { job: number, .. } => *number,
            Self::Poll { incarnation, .. }
            | Self::WalRetry { incarnation, .. }
            | Self::CheckpointDone { incarnation, .. }
            | Self::RecoveryDone { incarnation, .. }
            | Self::CrashInRecovery { incarnation, .. }
            | Self::Crash { incarnation, .. }
            | Self::ShutdownTimeout { incarnation, .. } => *incarnation,
            Self::SnapshotFrame { transfer } => *transfer,
            Self::SnapshotStored { number, .. } => *number,
            Self::Cancel { request, .. } => request.0,
            Self::SnapshotResult {
                last, delivered, ..
            } => (last.index.0 << 1) | u64::from(*delivered),
            Self::SnapshotReplay { snapshot, .. } => *snapshot as u64,
            Self::SliceRead { slice, .. } => slice.revision.0,
            Self::PeerUnreachable { peer, .. } => *peer as u64,
            Self::Inject { count, .. }
            | Self::KillLeader { count }
            | Self::PowerCutCheck { count } => *count,
            Self::Request { attempt } => attempt.operation ^ (attempt.attempt << 48),
            Self::ConnectionLost {
                operation, attempt, ..
            }
            | Self::Timeout {
                operation, attempt, ..
            } => operation ^ (attempt << 48),
            Self::Response { result, .. } => digest(result),
            Self::OpenWatch { stream, .. }
            | Self::Credit { stream, .. }
            | Self::ProgressRequest { stream, .. } => *stream,
            Self::Start { .. }
            | Self::Resume { .. }
            | Self::DiskFreed { .. }
            | Self::NextOperation { .. }
            | Self::Heal
            | Self::Cut
            | Self::Watchdog
            | Self::Tick => 0,
        }
    }
}

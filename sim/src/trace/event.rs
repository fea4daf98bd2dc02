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
/// The variants and fields are published API, so they keep their names. The simulator creates
/// events with the constructors below, which use the usual terms.
///
/// | Field | Meaning |
/// |---|---|
/// | `seat` | The index of the node |
/// | `incarnation` | The number of the node's process, so that a later process ignores the event |
/// | `letter` | One attempt of a client's request |
/// | `parcel` | The index of a snapshot that was kept for replay |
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
    Alarm { seat: usize, number: u64 },
    /// A node polls its replica.
    Turn { seat: usize, incarnation: u64 },
    /// The WAL thread finishes its job.
    LogDone {
        seat: usize,
        incarnation: u64,
        job: u64,
    },
    /// The WAL thread retries after a full disk.
    LogRetry { seat: usize, incarnation: u64 },
    /// The checkpoint thread is done with its job.
    CheckpointDone { seat: usize, incarnation: u64 },
    /// A file of event history (a slice) has been read from disk.
    SliceRead {
        seat: usize,
        incarnation: u64,
        slice: SliceId,
    },
    /// The header or the next frame of a snapshot transfer arrives.
    Piece { transfer: u64 },
    /// A received snapshot becomes durable.
    SnapshotStored {
        seat: usize,
        incarnation: u64,
        number: u64,
    },
    /// The sender of a snapshot learns whether it was delivered.
    SnapshotTold {
        seat: usize,
        incarnation: u64,
        peer: usize,
        last: LogId,
        delivered: bool,
    },
    /// An old snapshot is replayed to a node.
    SnapshotAgain { seat: usize, parcel: usize },
    /// An installed snapshot has replaced the node's checkpoint tables.
    Switched { seat: usize, incarnation: u64 },
    /// The pause of a node may be over.
    Resume { seat: usize },
    /// The watchdog checks for leaders that should have stepped down.
    Watchdog,
    /// A process begins to recover.
    Start { seat: usize },
    /// A process finishes recovery.
    Started { seat: usize, incarnation: u64 },
    /// A process crashes during recovery.
    FailStart { seat: usize, incarnation: u64 },
    /// A process crashes, at a time that an earlier fault injection chose.
    Burn { seat: usize, incarnation: u64 },
    /// The time allowed for a graceful shutdown ends.
    Stopped { seat: usize, incarnation: u64 },
    /// The transport reports that a peer is unreachable.
    GaveUp { seat: usize, peer: usize },
    /// A fault is injected.
    Strike { fault: Fault, count: u64 },
    /// The leader is killed or partitioned.
    KillLeader { count: u64 },
    /// A full disk has free space again.
    Unfull { seat: usize },
    /// A client begins an operation.
    Begin { client: usize },
    /// A request reaches a node.
    Arrive { letter: Rc<Attempt> },
    /// A response reaches a client.
    Answer {
        letter: Rc<Attempt>,
        result: Box<Result<Response, RequestError>>,
    },
    /// A client learns that its connection broke.
    Lose {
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
        seat: usize,
        incarnation: u64,
        request: RequestId,
    },
    /// A client opens a watch.
    Open { client: usize, stream: u64 },
    /// A watcher grants credit for more events.
    Credit {
        client: usize,
        stream: u64,
        watch: WatchId,
    },
    /// A watcher requests a progress notification.
    Mark {
        client: usize,
        stream: u64,
        watch: WatchId,
    },
    /// Checks on copies of all disks that a power cut now would lose no acknowledged write (R11).
    Fork { count: u64 },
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
    timer(node: usize, number: u64) => Alarm { seat: node, number },
    poll(node: usize, incarnation: u64) => Turn { seat: node, incarnation },
    wal_done(node: usize, incarnation: u64, job: u64) => LogDone { seat: node, incarnation, job },
    wal_retry(node: usize, incarnation: u64) => LogRetry { seat: node, incarnation },
    checkpoint_done(node: usize, incarnation: u64) => CheckpointDone { seat: node, incarnation },
    slice_read(node: usize, incarnation: u64, slice: SliceId)
        => SliceRead { seat: node, incarnation, slice },
    snapshot_frame(transfer: u64) => Piece { transfer },
    snapshot_stored(node: usize, incarnation: u64, number: u64)
        => SnapshotStored { seat: node, incarnation, number },
    snapshot_result(node: usize, incarnation: u64, peer: usize, last: LogId, delivered: bool)
        => SnapshotTold { seat: node, incarnation, peer, last, delivered },
    snapshot_replay(node: usize, snapshot: usize) => SnapshotAgain { seat: node, parcel: snapshot },
    resume(node: usize) => Resume { seat: node },
    start(node: usize) => Start { seat: node },
    recovery_done(node: usize, incarnation: u64) => Started { seat: node, incarnation },
    crash_in_recovery(node: usize, incarnation: u64) => FailStart { seat: node, incarnation },
    crash(node: usize, incarnation: u64) => Burn { seat: node, incarnation },
    shutdown_timeout(node: usize, incarnation: u64) => Stopped { seat: node, incarnation },
    peer_unreachable(node: usize, peer: usize) => GaveUp { seat: node, peer },
    inject(fault: Fault, count: u64) => Strike { fault, count },
    disk_freed(node: usize) => Unfull { seat: node },
    next_operation(client: usize) => Begin { client },
    request(attempt: Rc<Attempt>) => Arrive { letter: attempt },
    response(attempt: Rc<Attempt>, result: Box<Result<Response, RequestError>>)
        => Answer { letter: attempt, result },
    connection_lost(id: AttemptId)
        => Lose { client: id.client, operation: id.operation, attempt: id.number },
    request_timeout(client: usize, operation: u64, attempt: u64)
        => Timeout { client, operation, attempt },
    cancel(node: usize, incarnation: u64, request: RequestId)
        => Cancel { seat: node, incarnation, request },
    open_watch(client: usize, stream: u64) => Open { client, stream },
    watch_credit(client: usize, stream: u64, watch: WatchId) => Credit { client, stream, watch },
    progress_request(client: usize, stream: u64, watch: WatchId) => Mark { client, stream, watch },
    power_cut_check(count: u64) => Fork { count },
}

impl Event {
    /// The node that handles the event. The event is deferred while that node is paused.
    #[must_use]
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "a pause does not defer the others"
    )]
    pub fn node_index(&self) -> Option<usize> {
        match *self {
            Self::Deliver { to: node, .. }
            | Self::Alarm { seat: node, .. }
            | Self::Turn { seat: node, .. }
            | Self::LogDone { seat: node, .. }
            | Self::LogRetry { seat: node, .. }
            | Self::CheckpointDone { seat: node, .. }
            | Self::SliceRead { seat: node, .. }
            | Self::SnapshotStored { seat: node, .. }
            | Self::SnapshotTold { seat: node, .. }
            | Self::SnapshotAgain { seat: node, .. }
            | Self::Switched { seat: node, .. }
            | Self::Cancel { seat: node, .. }
            | Self::GaveUp { seat: node, .. } => Some(node),
            _ => None,
        }
    }

    /// Whether the event occurs only before the heal phase.
    #[must_use]
    pub const fn is_fault_phase_only(&self) -> bool {
        self.is_injection() || matches!(self, Self::Begin { .. } | Self::Fork { .. })
    }

    /// Whether the event injects a fault.
    #[must_use]
    pub const fn is_injection(&self) -> bool {
        matches!(self, Self::Strike { .. } | Self::KillLeader { .. })
    }

    /// The event's kind and subject, for the trace hash and for ordering simultaneous events. The
    /// subject is usually a node or client. Changing a number changes the hashes of existing runs.
    #[must_use]
    pub fn kind_and_subject(&self) -> (u8, u64) {
        match *self {
            // First, so that the events that a pause deferred run before new ones.
            Self::Resume { seat: node } => (0, node as u64),
            Self::Arrive {
                letter: ref attempt,
            } => (16, attempt.client as u64),
            Self::Answer {
                letter: ref attempt,
                ..
            } => (17, attempt.client as u64),
            Self::Deliver { to, .. } => (1, to as u64),
            Self::Alarm { seat: node, .. } => (2, node as u64),
            Self::Turn { seat: node, .. } => (3, node as u64),
            Self::LogDone { seat: node, .. } => (4, node as u64),
            Self::LogRetry { seat: node, .. } => (5, node as u64),
            Self::CheckpointDone { seat: node, .. } => (6, node as u64),
            Self::SliceRead { seat: node, .. } => (7, node as u64),
            Self::Start { seat: node } => (8, node as u64),
            Self::Started { seat: node, .. } => (9, node as u64),
            Self::FailStart { seat: node, .. } => (10, node as u64),
            Self::GaveUp { seat: node, .. } => (11, node as u64),
            Self::Burn { seat: node, .. } => (25, node as u64),
            Self::Stopped { seat: node, .. } => (26, node as u64),
            Self::Piece { transfer } => (27, transfer),
            Self::SnapshotStored { seat: node, .. } => (28, node as u64),
            Self::SnapshotTold { seat: node, .. } => (29, node as u64),
            Self::SnapshotAgain { seat: node, .. } => (30, node as u64),
            Self::Switched { seat: node, .. } => (31, node as u64),
            Self::Watchdog => (32, 0),
            Self::Cancel { seat: node, .. } => (33, node as u64),
            Self::Strike { fault, .. } => (12, fault as u64),
            Self::KillLeader { .. } => (13, 0),
            Self::Unfull { seat: node } => (14, node as u64),
            Self::Begin { client } => (15, client as u64),
            Self::Lose { client, .. } => (18, client as u64),
            Self::Timeout { client, .. } => (19, client as u64),
            Self::Open { client, .. } => (20, client as u64),
            Self::Credit { client, .. } => (21, client as u64),
            Self::Mark { client, .. } => (34, client as u64),
            Self::Fork { .. } => (22, 0),
            Self::Heal => (23, 0),
            Self::Tick => (24, 0),
            // After all other events due at the same time.
            Self::Cut => (255, 0),
        }
    }

    /// A hash of the event's remaining fields.
    #[must_use]
    pub fn payload(&self) -> u64 {
        match self {
            Self::Deliver { from, packet, .. } => xxh3_64(packet) ^ *from as u64,
            Self::Alarm { number, .. } | Self::LogDone { job: number, .. } => *number,
            Self::Turn { incarnation, .. }
            | Self::LogRetry { incarnation, .. }
            | Self::CheckpointDone { incarnation, .. }
            | Self::Started { incarnation, .. }
            | Self::FailStart { incarnation, .. }
            | Self::Burn { incarnation, .. }
            | Self::Stopped { incarnation, .. }
            | Self::Switched { incarnation, .. } => *incarnation,
            Self::Piece { transfer } => *transfer,
            Self::SnapshotStored { number, .. } => *number,
            Self::Cancel { request, .. } => request.0,
            Self::SnapshotTold {
                last, delivered, ..
            } => (last.index.0 << 1) | u64::from(*delivered),
            Self::SnapshotAgain { parcel, .. } => *parcel as u64,
            Self::SliceRead { slice, .. } => slice.revision.0,
            Self::GaveUp { peer, .. } => *peer as u64,
            Self::Strike { count, .. } | Self::KillLeader { count } | Self::Fork { count } => {
                *count
            }
            Self::Arrive { letter: attempt } => attempt.operation ^ (attempt.attempt << 48),
            Self::Lose {
                operation, attempt, ..
            }
            | Self::Timeout {
                operation, attempt, ..
            } => operation ^ (attempt << 48),
            Self::Answer { result, .. } => digest(result),
            Self::Open { stream, .. } | Self::Credit { stream, .. } | Self::Mark { stream, .. } => {
                *stream
            }
            Self::Start { .. }
            | Self::Resume { .. }
            | Self::Unfull { .. }
            | Self::Begin { .. }
            | Self::Heal
            | Self::Cut
            | Self::Watchdog
            | Self::Tick => 0,
        }
    }
}

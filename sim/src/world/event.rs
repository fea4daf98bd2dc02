//! The events of a run, with their tie-breaking order and their contribution to the trace hash.

use std::rc::Rc;

use quorate_core::store::{Response, SliceId};
use quorate_core::{LogId, RequestError, RequestId, WatchId};
use xxhash_rust::xxh3::xxh3_64;

use crate::env::clock::Time;
use crate::env::network::Packet;
use crate::faults::kind::Fault;
use crate::workload::client::{Attempt, digest};
use crate::world::queue::Ranked;

/// A scheduled event.
#[expect(
    missing_docs,
    reason = "the variants say what happens, the fields to whom"
)]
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
    /// A deadline is reached.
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
    /// A slice of history has been read.
    SliceRead {
        seat: usize,
        incarnation: u64,
        slice: SliceId,
    },
    /// The next piece of a snapshot arrives.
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
    /// An old snapshot arrives once more.
    SnapshotAgain { seat: usize, parcel: usize },
    /// A snapshot has replaced the tables.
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
    /// A crash that was armed earlier is triggered.
    Burn { seat: usize, incarnation: u64 },
    /// The time allowed for a graceful shutdown ends.
    Stopped { seat: usize, incarnation: u64 },
    /// The transport gives up on a peer for now.
    GaveUp { seat: usize, peer: usize },
    /// A fault is injected.
    Strike { fault: Fault, count: u64 },
    /// The leader is killed, or cut off.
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
    /// Recovery is checked on copies of the disks.
    Fork { count: u64 },
    /// Random faults end and the heal phase begins.
    Heal,
    /// The run ends without a heal phase.
    Cut,
    /// The heal phase checks its progress.
    Tick,
}

impl Event {
    /// The node that handles the event. The event is deferred while that node is paused.
    #[must_use]
    pub fn seat(&self) -> Option<usize> {
        match *self {
            Self::Deliver { to: node_index, .. }
            | Self::Alarm {
                seat: node_index, ..
            }
            | Self::Turn {
                seat: node_index, ..
            }
            | Self::LogDone {
                seat: node_index, ..
            }
            | Self::LogRetry {
                seat: node_index, ..
            }
            | Self::CheckpointDone {
                seat: node_index, ..
            }
            | Self::SliceRead {
                seat: node_index, ..
            }
            | Self::SnapshotStored {
                seat: node_index, ..
            }
            | Self::SnapshotTold {
                seat: node_index, ..
            }
            | Self::SnapshotAgain {
                seat: node_index, ..
            }
            | Self::Switched {
                seat: node_index, ..
            }
            | Self::Cancel {
                seat: node_index, ..
            }
            | Self::GaveUp {
                seat: node_index, ..
            } => Some(node_index),
            Self::Piece { .. }
            | Self::Resume { .. }
            | Self::Watchdog
            | Self::Start { .. }
            | Self::Started { .. }
            | Self::FailStart { .. }
            | Self::Burn { .. }
            | Self::Stopped { .. }
            | Self::Strike { .. }
            | Self::KillLeader { .. }
            | Self::Unfull { .. }
            | Self::Begin { .. }
            | Self::Arrive { .. }
            | Self::Answer { .. }
            | Self::Lose { .. }
            | Self::Timeout { .. }
            | Self::Open { .. }
            | Self::Credit { .. }
            | Self::Mark { .. }
            | Self::Fork { .. }
            | Self::Heal
            | Self::Cut
            | Self::Tick => None,
        }
    }

    /// Whether the event occurs only before the heal phase.
    #[must_use]
    pub const fn is_of_chaos(&self) -> bool {
        self.is_strike() || matches!(self, Self::Begin { .. } | Self::Fork { .. })
    }

    /// Whether the event injects a fault.
    #[must_use]
    pub const fn is_strike(&self) -> bool {
        matches!(self, Self::Strike { .. } | Self::KillLeader { .. })
    }

    /// The event's kind and subject, for the trace hash and for ordering simultaneous events.
    #[must_use]
    pub fn place(&self) -> (u8, u64) {
        match *self {
            // Deferred events go before new ones.
            Self::Resume { seat: node_index } => (0, node_index as u64),
            Self::Arrive { ref letter } => (16, letter.client as u64),
            Self::Answer { ref letter, .. } => (17, letter.client as u64),
            Self::Deliver { to, .. } => (1, to as u64),
            Self::Alarm {
                seat: node_index, ..
            } => (2, node_index as u64),
            Self::Turn {
                seat: node_index, ..
            } => (3, node_index as u64),
            Self::LogDone {
                seat: node_index, ..
            } => (4, node_index as u64),
            Self::LogRetry {
                seat: node_index, ..
            } => (5, node_index as u64),
            Self::CheckpointDone {
                seat: node_index, ..
            } => (6, node_index as u64),
            Self::SliceRead {
                seat: node_index, ..
            } => (7, node_index as u64),
            Self::Start { seat: node_index } => (8, node_index as u64),
            Self::Started {
                seat: node_index, ..
            } => (9, node_index as u64),
            Self::FailStart {
                seat: node_index, ..
            } => (10, node_index as u64),
            Self::GaveUp {
                seat: node_index, ..
            } => (11, node_index as u64),
            Self::Burn {
                seat: node_index, ..
            } => (25, node_index as u64),
            Self::Stopped {
                seat: node_index, ..
            } => (26, node_index as u64),
            Self::Piece { transfer } => (27, transfer),
            Self::SnapshotStored {
                seat: node_index, ..
            } => (28, node_index as u64),
            Self::SnapshotTold {
                seat: node_index, ..
            } => (29, node_index as u64),
            Self::SnapshotAgain {
                seat: node_index, ..
            } => (30, node_index as u64),
            Self::Switched {
                seat: node_index, ..
            } => (31, node_index as u64),
            Self::Watchdog => (32, 0),
            Self::Cancel {
                seat: node_index, ..
            } => (33, node_index as u64),
            Self::Strike { fault, .. } => (12, fault as u64),
            Self::KillLeader { .. } => (13, 0),
            Self::Unfull { seat: node_index } => (14, node_index as u64),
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
            Self::Arrive { letter } => letter.operation ^ (letter.attempt << 48),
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

impl Ranked for Event {
    fn rank(&self) -> (u8, u8) {
        let (kind, place) = self.place();
        // Remaining ties are broken by insertion order.
        (kind, u8::try_from(place).unwrap_or(u8::MAX))
    }
}

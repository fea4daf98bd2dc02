//! The actions that a replica requests from its driver.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{Impairment, Reply, ValueRequest};
use crate::ids::{Index, LogId, NodeId, RequestId, V2Index, WatchId};
use crate::protocol::{EndReason, Header, PeerFault, PeerMessage, RequestError, Write};
use crate::store::{Changes, Event, SliceEvents, SliceId, v3};

/// An action from [`Replica::poll_output`](super::Replica::poll_output). The driver starts actions
/// in order, and none has to wait for another to finish.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost every read an allocation"
)]
#[non_exhaustive]
pub enum Output {
    /// Write and sync this, then report [`Input::Persisted`](super::Input::Persisted). One write is
    /// in flight at a time. If it fails, drop the replica: a retried sync can report success for
    /// data that the kernel has discarded.
    Persist(Write),
    /// Send a message. It may be sent at once, and it may be lost.
    Send {
        /// The receiving member.
        to: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// Write these changes to the tables, then report
    /// [`Input::Checkpointed`](super::Input::Checkpointed) or
    /// [`Input::CheckpointFailed`](super::Input::CheckpointFailed).
    Checkpoint(Changes),
    /// Delete the start of the log, which a durable checkpoint covers.
    TrimLog {
        /// The first index to keep.
        below: Index,
    },
    /// Send the last checkpoint and its history slices to a peer. Report
    /// [`Input::SnapshotStarted`](super::Input::SnapshotStarted), and in any case
    /// [`Input::SnapshotSent`](super::Input::SnapshotSent).
    SendSnapshot {
        /// The receiving member.
        to: NodeId,
    },
    /// Delete the tables of a received snapshot, which will not be installed.
    DropSnapshot {
        /// The last entry in the snapshot.
        last: LogId,
    },
    /// Read a history slice, then report [`Input::HistoryRead`](super::Input::HistoryRead).
    ReadHistory {
        /// The slice to read.
        slice: SliceId,
    },
    /// Complete a request.
    Reply {
        /// The request's ID.
        request: RequestId,
        /// Its result.
        result: Result<Reply, RequestError>,
    },
    /// A v2 watch has started, so its response headers can be sent.
    Watching {
        /// The watch's ID.
        watch: WatchId,
        /// The store's position when the watch was opened.
        header: Header,
    },
    /// Deliver an event to v2 watches, each of which had credit for it.
    Notify {
        /// The watches that match the event.
        watches: Vec<WatchId>,
        /// The event.
        event: Arc<Event>,
    },
    /// A v2 watch has received every matching event below an index.
    Progress {
        /// The watch's ID.
        watch: WatchId,
        /// The v2 index from which the client can resume.
        next: V2Index,
    },
    /// A v2 watch has ended. No further output mentions it.
    WatchEnd {
        /// The watch's ID.
        watch: WatchId,
        /// Why it ended.
        reason: EndReason,
        /// The v2 index from which the client can resume, if history still has it.
        resume: V2Index,
        /// The store's current position.
        header: Header,
    },
    /// Deliver an update to a v3 watch stream.
    WatchUpdate(v3::Notification),
    /// Drop this history, which has left the store. That can take long, so use another thread.
    Free(Vec<SliceEvents>),
    /// Like [`Output::Free`], for views that have left the cache.
    FreeViews(Vec<v3::View>),
    /// With `Some`, send clients to other members from now on; with `None`, stop doing so. This
    /// output precedes the refusals that the impairment causes.
    Impairment(Option<Impairment>),
    /// Log that a message violated the protocol and was ignored.
    Fault {
        /// The sender.
        peer: NodeId,
        /// The violation.
        fault: PeerFault,
    },
    /// Call [`Wal::purge`](crate::wal::Wal::purge) after the writes requested so far, then report
    /// [`Input::LogPurged`](super::Input::LogPurged).
    PurgeLog {
        /// The entry of the purge.
        index: Index,
        /// A durable checkpoint covers the entries below this index.
        below: Index,
    },
    /// Erase from the disk every row and history slice that the last checkpoint does not contain,
    /// including those of unfinished snapshots. Retry until that succeeds, then report
    /// [`Input::Purged`](super::Input::Purged).
    PurgeTables {
        /// The entry of the purge, which the last checkpoint includes.
        index: Index,
    },
    /// [Serve](ValueRequest::serve) this on another thread, then report
    /// [`Input::ValuesRead`](super::Input::ValuesRead). At most four are in flight.
    ReadValues(ValueRequest),
    /// Switch to the tables of a received snapshot, and leave the log as it is. Retry until that
    /// succeeds, then report [`Input::Checkpointed`](super::Input::Checkpointed).
    InstallSnapshot {
        /// The last entry in the snapshot.
        last: LogId,
    },
}

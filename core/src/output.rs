//! The actions that a replica requests from its driver, and the errors it reports.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ids::{Index, LogId, NodeId, RequestId, Revision, WatchId};
use crate::protocol::{EndReason, Message, PeerFault, RequestError, Write};
use crate::store::{Changes, Event, Header, Response, SliceId};

/// One thing to do, from [`Replica::poll`](crate::Replica::poll). To be done in the order given;
/// none of them waits for another.
#[derive(Clone, Debug)]
pub enum Output {
    /// Put this on disk, then say [`Input::Persisted`](crate::Input::Persisted). In `seq` order,
    /// one at a time: what arrives meanwhile is the next. A failure is not an input: the driver
    /// drops the replica, since a failed sync must not be tried again (fault D11).
    Persist(Write),
    /// Send this. Safe to send at once; may be lost.
    Send {
        /// To whom.
        to: NodeId,
        /// What.
        message: Message,
    },
    /// Put these changes into the tables, then say `Checkpointed` or `CheckpointFailed`.
    Checkpoint(Changes),
    /// The log below here is no longer needed on disk: it is in a durable checkpoint.
    TrimLog {
        /// The first index to keep.
        below: Index,
    },
    /// Send `to` a snapshot: the tables as of their last checkpoint, with the slices of history
    /// they list. Say [`Input::SnapshotStarted`](crate::Input::SnapshotStarted), and in any case
    /// [`Input::SnapshotSent`](crate::Input::SnapshotSent).
    SendSnapshot {
        /// To whom.
        to: NodeId,
    },
    /// The snapshot that was received, as of this entry, is of no use: its tables can go.
    DropSnapshot {
        /// The last entry it contains.
        last: LogId,
    },
    /// Read this slice of history back, then say [`Input::HistoryRead`](crate::Input::HistoryRead).
    ReadHistory {
        /// Which.
        slice: SliceId,
    },
    /// The one answer to a proposal or a question.
    Reply {
        /// Which.
        request: RequestId,
        /// What.
        result: Result<Response, RequestError>,
    },
    /// A watch has begun: its headers can go out.
    Watching {
        /// Which.
        watch: WatchId,
        /// The store as it is now.
        header: Header,
    },
    /// An event for these watches, each of which had credit for it.
    Notify {
        /// For whom.
        watches: Vec<WatchId>,
        /// What happened.
        event: Arc<Event>,
    },
    /// A watch has been told of all that concerns it below `next`.
    Progress {
        /// Which.
        watch: WatchId,
        /// The v2 index to go on from with nothing lost.
        next: Revision,
    },
    /// A watch is over; nothing follows.
    WatchEnd {
        /// Which.
        watch: WatchId,
        /// Why.
        reason: EndReason,
        /// The v2 index to go on from with nothing lost, where that is still possible.
        resume: Revision,
        /// The store as it is now.
        header: Header,
    },
    /// An honest peer cannot have done this.
    Fault {
        /// Who.
        peer: NodeId,
        /// What.
        fault: PeerFault,
    },
}

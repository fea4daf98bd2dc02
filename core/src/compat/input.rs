//! The input type of the first releases, and its conversion to `replica::Input`.

use alloc::boxed::Box;

use crate::ids::{LogId, NodeId, RequestId, V2Index, WatchId, WriteSeq};
use crate::raft::Message;
use crate::replica;
use crate::store::{Changes, Command, Filter, HistoryLost, Query, SliceEvents, SliceId, Store};

/// The inputs of [`Replica::step`](crate::Replica::step). New code uses [`replica::Input`].
#[expect(missing_docs, reason = "each variant is documented in its successor")]
#[derive(Clone, Debug)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Input {
    Deadline,
    Receive {
        from: NodeId,
        message: Message,
    },
    Propose {
        request: RequestId,
        command: Command,
    },
    Read {
        request: RequestId,
        query: Query,
    },
    Cancel {
        request: RequestId,
    },
    Watch {
        watch: WatchId,
        filter: Filter,
        since: Option<V2Index>,
        credit: u32,
    },
    Credit {
        watch: WatchId,
        events: u32,
    },
    Progress {
        watch: WatchId,
    },
    Unwatch {
        watch: WatchId,
    },
    Persisted {
        through: WriteSeq,
    },
    Checkpointed {
        applied: LogId,
    },
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    CheckpointFailed {
        changes: Changes,
    },
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    HistoryRead {
        slice: SliceId,
        events: Result<SliceEvents, HistoryLost>,
    },
    SnapshotStarted {
        to: NodeId,
        last: LogId,
    },
    SnapshotSent {
        to: NodeId,
        last: LogId,
        delivered: bool,
    },
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    SnapshotReceived {
        store: Box<Store>,
    },
    Unreachable {
        peer: NodeId,
    },
    DiskFull(bool),
    Transfer {
        to: NodeId,
    },
    Shutdown,
}

/// Fails for an [`Input::Transfer`] and returns its target, because the new variant needs a request
/// ID that the old one lacks.
impl TryFrom<Input> for replica::Input {
    type Error = NodeId;

    fn try_from(input: Input) -> Result<Self, NodeId> {
        Ok(match input {
            Input::Deadline => Self::Deadline,
            Input::Receive { from, message } => Self::Receive {
                from,
                message: message.into(),
            },
            Input::Propose { request, command } => Self::Propose { request, command },
            Input::Read { request, query } => Self::Read { request, query },
            Input::Cancel { request } => Self::Cancel { request },
            Input::Watch {
                watch,
                filter,
                since,
                credit,
            } => Self::Watch {
                watch,
                filter,
                since,
                credit,
            },
            Input::Credit { watch, events } => Self::Credit { watch, events },
            Input::Progress { watch } => Self::Progress { watch },
            Input::Unwatch { watch } => Self::Unwatch { watch },
            Input::Persisted { through } => Self::Persisted { through },
            Input::Checkpointed { applied } => Self::Checkpointed { applied },
            Input::CheckpointFailed { changes } => Self::CheckpointFailed { changes },
            Input::HistoryRead { slice, events } => Self::HistoryRead { slice, events },
            Input::SnapshotStarted { to, last } => Self::SnapshotStarted { to, last },
            Input::SnapshotSent {
                to,
                last,
                delivered,
            } => Self::SnapshotSent {
                to,
                last,
                delivered,
            },
            Input::SnapshotReceived { store } => Self::SnapshotReceived { store },
            Input::Unreachable { peer } => Self::Unreachable { peer },
            Input::DiskFull(it) => Self::DiskFull(it),
            Input::Transfer { to } => return Err(to),
            Input::Shutdown => Self::Shutdown,
        })
    }
}

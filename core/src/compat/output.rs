//! The output type of the first releases, and its conversions from and to `replica::Output`.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ids::{Index, LogId, NodeId, RequestId, V2Index, WatchId};
use crate::protocol::{EndReason, Message, PeerFault, PeerMessage, RequestError, Write};
use crate::replica::{self, Reply, ReplyBody};
use crate::store::{Body, Changes, Event, Header, Response, SliceId};

/// The outputs of [`Replica::poll`](crate::Replica::poll). New code uses [`replica::Output`].
#[expect(missing_docs, reason = "each variant is documented in its successor")]
#[derive(Clone, Debug)]
pub enum Output {
    Persist(Write),
    Send {
        to: NodeId,
        message: Message,
    },
    Checkpoint(Changes),
    TrimLog {
        below: Index,
    },
    SendSnapshot {
        to: NodeId,
    },
    DropSnapshot {
        last: LogId,
    },
    ReadHistory {
        slice: SliceId,
    },
    Reply {
        request: RequestId,
        result: Result<Response, RequestError>,
    },
    Watching {
        watch: WatchId,
        header: Header,
    },
    Notify {
        watches: Vec<WatchId>,
        event: Arc<Event>,
    },
    Progress {
        watch: WatchId,
        next: V2Index,
    },
    WatchEnd {
        watch: WatchId,
        reason: EndReason,
        resume: V2Index,
        header: Header,
    },
    Fault {
        peer: NodeId,
        fault: PeerFault,
    },
}

impl Output {
    pub(super) fn of(
        output: replica::Output,
        respond: impl FnOnce(RequestId, Reply) -> Response,
    ) -> Option<Self> {
        Some(match output {
            replica::Output::Persist(it) => Self::Persist(it),
            replica::Output::Send {
                to,
                message: PeerMessage::Raft(message),
            } => Self::Send { to, message },
            replica::Output::Checkpoint(it) => Self::Checkpoint(it),
            replica::Output::TrimLog { below } => Self::TrimLog { below },
            replica::Output::SendSnapshot { to } => Self::SendSnapshot { to },
            replica::Output::DropSnapshot { last } => Self::DropSnapshot { last },
            replica::Output::ReadHistory { slice } => Self::ReadHistory { slice },
            replica::Output::Reply { request, result } => Self::Reply {
                request,
                result: result.map(|reply| respond(request, reply)),
            },
            replica::Output::Watching { watch, header } => Self::Watching { watch, header },
            replica::Output::Notify { watches, event } => Self::Notify { watches, event },
            replica::Output::Progress { watch, next } => Self::Progress { watch, next },
            replica::Output::WatchEnd {
                watch,
                reason,
                resume,
                header,
            } => Self::WatchEnd {
                watch,
                reason,
                resume,
                header,
            },
            replica::Output::Fault { peer, fault } => Self::Fault { peer, fault },
            replica::Output::WatchUpdate(_)
            | replica::Output::Free(_)
            | replica::Output::FreeViews(_)
            | replica::Output::PurgeLog { .. }
            | replica::Output::PurgeTables { .. }
            | replica::Output::Impairment(_) => return None,
        })
    }
}

impl From<Output> for replica::Output {
    fn from(output: Output) -> Self {
        match output {
            Output::Persist(it) => Self::Persist(it),
            Output::Send { to, message } => Self::Send {
                to,
                message: message.into(),
            },
            Output::Checkpoint(it) => Self::Checkpoint(it),
            Output::TrimLog { below } => Self::TrimLog { below },
            Output::SendSnapshot { to } => Self::SendSnapshot { to },
            Output::DropSnapshot { last } => Self::DropSnapshot { last },
            Output::ReadHistory { slice } => Self::ReadHistory { slice },
            Output::Reply { request, result } => Self::Reply {
                request,
                result: result.map(reply),
            },
            Output::Watching { watch, header } => Self::Watching { watch, header },
            Output::Notify { watches, event } => Self::Notify { watches, event },
            Output::Progress { watch, next } => Self::Progress { watch, next },
            Output::WatchEnd {
                watch,
                reason,
                resume,
                header,
            } => Self::WatchEnd {
                watch,
                reason,
                resume,
                header,
            },
            Output::Fault { peer, fault } => Self::Fault { peer, fault },
        }
    }
}

fn reply(Response { header, body }: Response) -> Reply {
    let body = match body {
        Body::Done => ReplyBody::Done,
        Body::Changed(event) => ReplyBody::Changed(event),
        Body::Found(node) => ReplyBody::Found {
            node,
            children: None,
        },
    };
    Reply { header, body }
}

//! The record of what a replica has asked its driver to do.

use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{Forwarded, Message, MessageBody};
use quorate_core::replica::{Output, Reply, ValueRequest};
use quorate_core::store::v3::WatchUpdate;
use quorate_core::{
    EndReason, Index, LogId, NodeId, PeerFault, RequestError, RequestId, V2Index, WatchId, Write,
};

#[derive(Default)]
pub(crate) struct Outputs {
    pub(crate) writes: Vec<Write>,
    pub(crate) messages: Vec<SentMessage>,
    pub(crate) replies: Vec<(RequestId, Result<Reply, RequestError>)>,
    /// The last entry of each checkpoint.
    pub(crate) checkpoints: Vec<LogId>,
    /// The first index that the latest trim of the log kept.
    pub(crate) trimmed_below: Option<Index>,
    /// The receiver of each snapshot to send.
    pub(crate) snapshots_to_send: Vec<NodeId>,
    /// The last entry of each received snapshot that was not installed.
    pub(crate) snapshots_dropped: Vec<LogId>,
    pub(crate) v2_events: Vec<(WatchId, V2Index)>,
    pub(crate) ended_watches: Vec<EndedWatch>,
    pub(crate) v3_updates: Vec<WatchUpdate>,
    pub(crate) value_requests: Vec<ValueRequest>,
    pub(crate) freed_views: usize,
    pub(crate) faults: Vec<PeerFault>,
}

#[derive(Clone, Debug)]
pub(crate) struct SentMessage {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) message: Message,
}

#[derive(Debug, PartialEq)]
pub(crate) struct EndedWatch {
    pub(crate) watch: WatchId,
    pub(crate) reason: EndReason,
    /// The index from which the client can resume.
    pub(crate) resume: V2Index,
}

impl Outputs {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "no test inspects the other outputs"
    )]
    pub(super) fn record(&mut self, from: NodeId, output: Output) {
        match output {
            Output::Persist(write) => self.writes.push(write),
            Output::Send {
                to,
                message: PeerMessage::Raft(message),
            } => {
                self.messages.push(SentMessage { from, to, message });
            }
            Output::Reply { request, result } => self.replies.push((request, result)),
            Output::Checkpoint(changes) => self.checkpoints.push(changes.applied),
            Output::TrimLog { below } => self.trimmed_below = Some(below),
            Output::SendSnapshot { to } => self.snapshots_to_send.push(to),
            Output::DropSnapshot { last } => self.snapshots_dropped.push(last),
            Output::Notify { watches, event } => {
                let index = event.id.index();
                self.v2_events
                    .extend(watches.into_iter().map(|watch| (watch, index)));
            }
            Output::WatchEnd {
                watch,
                reason,
                resume,
                ..
            } => {
                self.ended_watches.push(EndedWatch {
                    watch,
                    reason,
                    resume,
                });
            }
            Output::WatchUpdate(notification) => self.v3_updates.push(notification.update),
            Output::ReadValues(request) => self.value_requests.push(request),
            Output::FreeViews(views) => self.freed_views += views.len(),
            Output::Fault { fault, .. } => self.faults.push(fault),
            Output::ReadHistory { slice } => {
                panic!("no test expects a history read, but slice {slice} was requested")
            }
            _ => {}
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn reply(&self, request: RequestId) -> Option<Result<Reply, RequestError>> {
        let (_, result) = self.replies.iter().rfind(|(id, _)| *id == request)?;
        Some(result.clone())
    }

    pub(crate) fn results(&self) -> Vec<(RequestId, Result<(), RequestError>)> {
        let replies = self.replies.iter().cloned();
        replies
            .map(|(request, result)| (request, result.map(drop)))
            .collect()
    }

    pub(crate) fn message_bodies(&self) -> impl DoubleEndedIterator<Item = &MessageBody> {
        self.messages.iter().map(|sent| &sent.message.body)
    }

    pub(crate) fn count_sent(&self, body: &MessageBody) -> usize {
        self.message_bodies().filter(|sent| *sent == body).count()
    }

    /// The writes in the last message that forwarded any to the leader.
    pub(crate) fn forwarded(&self) -> Vec<Forwarded> {
        for body in self.message_bodies().rev() {
            if let MessageBody::Propose { requests } = body {
                return requests.clone();
            }
        }
        Vec::new()
    }
}

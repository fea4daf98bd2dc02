//! The types of item on a timeline, which the diagram draws with one lane per node or client.

use quorate_core::LogId;

use crate::env::clock::Time;
use crate::faults::kind::Fault;

/// One delivery or loss of a message between two nodes.
#[derive(Clone, Debug)]
pub struct Message {
    /// The sender.
    pub from: usize,
    /// The receiver.
    pub to: usize,
    /// When it was sent.
    pub sent: Time,
    /// When it arrived or would have arrived. `None` if it was dropped when sent.
    pub arrived: Option<Time>,
    /// The step in which it was delivered or lost.
    pub step: u64,
    /// Its kind, as an index into `MESSAGE_KINDS`.
    pub kind: u8,
    /// Its term.
    pub term: u64,
    /// A description of its content.
    pub text: String,
    /// The entries it is about, `(after, through]`.
    pub indexes: (u64, u64),
    /// Why it was lost, or empty if it was delivered.
    pub fate: String,
}

/// The names of the message kinds.
pub(crate) const MESSAGE_KINDS: [&str; 13] = [
    "pre-vote",
    "pre-vote reply",
    "vote",
    "vote reply",
    "append",
    "append reply",
    "timeout now",
    "propose",
    "propose refused",
    "read index",
    "read index reply",
    "snapshot",
    "heartbeat",
];

/// The kind of an append without entries.
pub(crate) const HEARTBEAT: u8 = 12;

/// A node's Raft role or process state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// See [`quorate_core::raft::Role`].
    Follower,
    /// Running a pre-vote.
    PreCandidate,
    /// Campaigning.
    Candidate,
    /// The leader.
    Leader,
    /// Not running.
    Down,
    /// Recovering from its disk.
    Starting,
}

/// A node's role, term, vote and leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// Its role.
    pub part: Part,
    /// Its term, or zero if it is not running.
    pub term: u64,
    /// The node that it voted for.
    pub vote: Option<usize>,
    /// The leader that it knows.
    pub leader: Option<usize>,
}

impl Standing {
    /// The state of a node without a term, vote or leader, because it is down or recovering.
    #[must_use]
    pub(crate) const fn without(part: Part) -> Self {
        Self {
            part,
            term: 0,
            vote: None,
            leader: None,
        }
    }
}

/// A node's log indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The last entry of its log.
    pub last: LogId,
    /// Its last durable index.
    pub persisted: u64,
    /// Its commit index.
    pub committed: u64,
    /// Its applied index.
    pub applied: u64,
}

/// A change of a node's state.
#[derive(Clone, Debug)]
pub struct Change<T> {
    /// The node.
    pub node_index: usize,
    /// The time of the change.
    pub at: Time,
    /// The step of the change.
    pub step: u64,
    /// The new value.
    pub now: T,
    /// The reason, or other details.
    pub why: String,
}

/// The kind of a disk job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// Writing the WAL.
    Log,
    /// Writing a checkpoint.
    Checkpoint,
    /// Storing a received snapshot.
    Store,
    /// Installing a snapshot as the tables.
    Install,
}

impl Job {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Checkpoint => "checkpoint of",
            Self::Store => "received snapshot of",
            Self::Install => "install snapshot of",
        }
    }
}

/// A disk job.
#[derive(Clone, Debug)]
pub struct Writing {
    /// The node.
    pub node_index: usize,
    /// The kind of job.
    pub job: Job,
    /// When it was submitted.
    pub from: Time,
    /// When it became durable or was lost.
    pub to: Option<Time>,
    /// The step in which it was submitted.
    pub step: u64,
    /// The step in which it ended.
    pub ended: u64,
    /// A description of the job.
    pub text: String,
    /// The entries in it, `(after, through]`.
    pub indexes: (u64, u64),
    /// Whether it is durable.
    pub durable: bool,
}

/// A period in which a fault affects a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Band {
    /// The affected node.
    pub node_index: usize,
    /// The fault's id.
    pub fault: Fault,
    /// When the fault began.
    pub from: Time,
    /// When the fault ends.
    pub to: Time,
    /// A description of the fault.
    pub text: String,
}

/// Identifies a band by fault, node and start time.
pub(crate) type BandName = (Fault, usize, Time);

/// What a mark on a lane stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sign {
    /// A fault was injected.
    Strike,
    /// A snapshot was installed.
    Installed,
    /// The faults ended. Drawn across all lanes.
    Heal,
}

/// A point event on a lane.
#[derive(Clone, Debug)]
pub struct Mark {
    /// The kind of event.
    pub sign: Sign,
    /// The node, or `None` for all lanes.
    pub node_index: Option<usize>,
    /// The time of the event.
    pub at: Time,
    /// The step of the event.
    pub step: u64,
    /// A description of the event.
    pub text: String,
}

/// A snapshot transfer.
#[derive(Clone, Debug)]
pub struct Transfer {
    /// The sender.
    pub from: usize,
    /// The receiver.
    pub to: usize,
    /// When it was requested.
    pub begun: Time,
    /// When it arrived or failed.
    pub ended: Option<Time>,
    /// The step of its latest change.
    pub step: u64,
    /// Whether it arrived.
    pub arrived: bool,
    /// A description of the snapshot.
    pub text: String,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The client is still waiting.
    Open,
    /// It succeeded.
    Done,
    /// It definitely had no effect.
    Refused,
    /// The client does not know whether it took effect.
    Unknown,
}

/// One attempt of an operation.
#[derive(Clone, Debug)]
pub struct Try {
    /// The node that it was sent to.
    pub node_index: usize,
    /// When the request was sent.
    pub asked: Time,
    /// When the request arrived.
    pub arrived: Option<Time>,
    /// When the response was sent.
    pub answered: Option<Time>,
    /// When the attempt ended.
    pub ended: Option<Time>,
    /// A description of the result.
    pub text: String,
}

/// A client operation.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The client that issued it.
    pub client: usize,
    /// Its number, unique in the run.
    pub number: u64,
    /// When it began.
    pub begun: Time,
    /// When it ended.
    pub over: Option<Time>,
    /// The last step that concerned it.
    pub step: u64,
    /// Whether it is a write.
    pub writes: bool,
    /// A description of the request.
    pub asked: String,
    /// The key that it concerns.
    pub key: String,
    /// Its outcome.
    pub outcome: Outcome,
    /// Whether an attempt ended with an unknown outcome.
    pub unsure: bool,
    /// The last response that the client received.
    pub answer: String,
    /// The log entry at which the response was produced.
    pub at: Option<LogId>,
    /// Its attempts.
    pub tries: Vec<Try>,
}

/// A notification sent to a watcher.
#[derive(Clone, Debug)]
pub struct Notice {
    /// The watching client.
    pub client: usize,
    /// The node that sent it.
    pub node_index: usize,
    /// The time of the notification.
    pub at: Time,
    /// The step of the notification.
    pub step: u64,
    /// A description of the notification.
    pub text: String,
    /// The event's v2 index, or zero if it is not an event.
    pub index: u64,
}

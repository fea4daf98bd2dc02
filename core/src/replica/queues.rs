//! Reports the sizes of a replica's queues.

use super::Replica;
use crate::ids::LogId;

/// How much waits in a member at one moment, beside the limits of [`Config`](crate::Config): for
/// the simulator's checks (properties B1, B4). Reading it changes nothing and walks nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queues {
    /// Writes without an answer, passed on or in the log: at most `proposals_max`.
    pub writes: usize,
    /// The weight of those of them that are passed on. Above `uncommitted_bytes_max` only by a
    /// single write, or by what was in the log until a snapshot hid what became of it.
    pub forwarded_bytes: usize,
    /// Questions without an answer: at most `reads_max`.
    pub reads: usize,
    /// Open watches: at most `watches_max`.
    pub watches: usize,
    /// Those of them that are not answered yet.
    pub unanswered: usize,
    /// Paths at which some wait for what comes: never more than there are watches.
    pub watched_paths: usize,
    /// Slices of history on disk that watches wait for. Some are being read, while there are any.
    pub slices: usize,
    /// Of a leader: the weight of its log that is not committed. Above `uncommitted_bytes_max` only
    /// by what it came to lead with, or by a single entry.
    pub uncommitted_bytes: usize,
    /// Messages that wait for the disk: some for each peer.
    pub held: usize,
}

impl Replica {
    /// The first entry, by term and index, that the answer to a write waits for. A leader of a
    /// later term may have replaced it meanwhile.
    #[must_use]
    pub fn first_awaited(&self) -> Option<LogId> {
        self.requests.first()
    }

    /// How much waits.
    #[must_use]
    pub fn queues(&self) -> Queues {
        Queues {
            writes: self.writes(),
            forwarded_bytes: self.forwards.bytes(),
            reads: self.reads(),
            watches: self.watches.len(),
            unanswered: self.openings.len(),
            watched_paths: self.watches.live_paths(),
            slices: self.watches.slices_needed(),
            uncommitted_bytes: self.raft.uncommitted_bytes(),
            held: self.raft.held_messages(),
        }
    }
}

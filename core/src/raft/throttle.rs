//! Stops the log from growing while a member cannot apply or save it fast enough.

use crate::raft::{Payload, Raft};

/// The writes that a leader refuses. A throttled follower writes and acknowledges no entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Throttle {
    Off,
    /// Deletes and keepalives still pass.
    NewData,
    /// Only internal entries pass, such as expiry and membership changes.
    AllWrites,
}

impl Throttle {
    pub(super) fn refuses(self, payload: &Payload) -> bool {
        match self {
            Self::Off => false,
            Self::NewData => payload.is_refused_when_full(),
            Self::AllWrites => payload.needs_room(),
        }
    }
}

impl Raft {
    /// The size in bytes of the committed entries that this member has yet to apply.
    ///
    /// A leader also counts those that it has yet to write, because its followers can commit
    /// without it. A follower does not: its leader sends no more than it acknowledges.
    pub(crate) fn unapplied_bytes(&self) -> usize {
        let mut done = self.applied.index;
        if self.is_leader() {
            done = done.min(self.durability.persisted());
        }
        let after = done.max(self.log.start().index);
        self.log.weight(after, self.committed)
    }
}

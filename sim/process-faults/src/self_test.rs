//! Deliberate defects, each of which a run must report. The server itself is unchanged.

use crate::faults::Fault;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum SelfTest {
    /// v2 clients read with quorum=false while a member is isolated
    StaleV2Read,
    /// v3 clients read with serializable=true while a member is isolated
    StaleV3Read,
    /// One v3 watcher discards one event
    DroppedEvent,
    /// The members' fdatasync does nothing, and all of them lose power; needs root
    SkippedSync,
}

impl SelfTest {
    pub(crate) const fn fault(self) -> Fault {
        match self {
            Self::StaleV2Read | Self::StaleV3Read => Fault::Isolate,
            Self::DroppedEvent => Fault::Kill,
            Self::SkippedSync => Fault::PowerLossAll,
        }
    }
}

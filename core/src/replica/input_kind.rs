//! Lists the variants of [`Input`] for the fuzz targets, which cannot match it exhaustively.

use super::Input;

macro_rules! kinds {
    ($($name:ident)*) => {
        /// A variant of [`Input`], without its fields.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, arbitrary::Arbitrary)]
        pub enum InputKind {
            $(#[doc = concat!("[`Input::", stringify!($name), "`].")] $name,)*
        }

        impl InputKind {
            /// Every kind.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The kind of `input`.
            #[must_use]
            pub const fn of(input: &Input) -> Self {
                match input {
                    $(Input::$name { .. } => Self::$name,)*
                }
            }
        }
    };
}

kinds! {
    Deadline Receive Propose Read Cancel Watch Credit Progress Unwatch Persisted Checkpointed
    CheckpointFailed HistoryRead SnapshotStarted SnapshotSent SnapshotReceived Unreachable DiskFull
    TransferLeadership Shutdown Call CacheView WatchV3 StreamProgress CloseStream ChangeMembership
    PeerConnected Removed SetPolicy HistoryEvicted DiskPressure CheckpointNow PeersDown Corrupt
    HistoryReadFor ReclaimCredit RoundTrip LogPurged Purged CheckpointAwaitsSpace CheckpointCorrupt
    LogCorrupt DirectoryLost SnapshotUnreadable LogLost DirectoryReturned PeerGone
    CheckpointProgress HistorySearched OmitPreviousValues ValuesRead ValuesLost
}

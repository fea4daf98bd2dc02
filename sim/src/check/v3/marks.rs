//! Coverage marks of mixed v2 and v3 runs. The released `Mark` enum cannot gain variants.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::store::Value;

macro_rules! marks {
    ($($mark:ident $name:literal $what:literal,)*) => {
        /// A situation that a sweep must reach.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum V3Mark {
            $(#[doc = $what] $mark,)*
        }

        /// The name of each mark, in order.
        pub(crate) const NAMES: &[&str] = &[$(concat!("v3-", $name),)*];
    };
}

marks! {
    ActivatedWithKeys "activated-with-keys" "format 3 is activated on existing keys",
    NotCapable "not-capable" "a request arrives before activation",
    Shadowed "shadowed" "a v3 put hides a key from v2",
    Revealed "revealed" "a shadowed key reappears in v2",
    DetachedByV2 "detached-by-v2" "a v2 write detaches a key from its lease",
    SwapWonByV2 "swap-won-by-v2" "a v3 compare-and-swap loses to a v2 one",
    SwapWonByV3 "swap-won-by-v3" "a v2 compare-and-swap loses to a v3 one",
    SeenByV2Watch "seen-by-v2-watch" "a v2 watch delivers a v3 write",
    WatchSeesV2 "watch-sees-v2" "a v3 watch delivers a v2 write",
    WatchResumed "watch-resumed" "a watch delivers events after it was reopened",
    WatchAcrossSnapshot "watch-across-snapshot" "a watch continues across a snapshot",
    WatchCompacted "watch-compacted" "a watch ends because its next revision is compacted",
    LargeRevision "large-revision" "a watch delivers several events of one revision",
    ProgressDelayed "progress-delayed" "a progress request waits for a lagging watch",
    ColdRead "cold-read" "a range at a past revision reads history from disk",
    ReadCompacted "read-compacted" "a request names a compacted revision",
    Replayed "replayed" "a retry gets its stored response",
    SharedLeaseExpired "shared-lease-expired" "a lease with several keys expires",
    OverdueLeaseRenewed "overdue-lease-renewed" "a keepalive commits just before the expiry",
    KeepalivesBatched "keepalives-batched" "one entry carries several keepalives",
    WriteOnFullDisk "write-on-full-disk" "a member with a full disk completes a write",
    PartlyApplied "partly-applied" "a member pauses in the middle of an entry",
}

/// The marks that one run has reached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reached {
    marks: BTreeSet<V3Mark>,
    /// The values that a compare-and-swap has replaced, each with the winning API's mark.
    swapped: BTreeMap<Value, V3Mark>,
}

impl Reached {
    pub(crate) fn add(&mut self, mark: V3Mark) {
        self.marks.insert(mark);
    }

    pub(crate) fn add_if(&mut self, is_reached: bool, mark: V3Mark) {
        self.marks.extend(is_reached.then_some(mark));
    }

    /// Records an attempt to replace `old`. `api` is the mark for a win of the attempting API.
    pub(crate) fn swap(&mut self, old: &Value, succeeded: bool, api: V3Mark) {
        if succeeded {
            self.swapped.insert(old.clone(), api);
        } else if let Some(&winner) = self.swapped.get(old) {
            self.add_if(winner != api && !old.is_empty(), winner);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = V3Mark> {
        self.marks.iter().copied()
    }
}

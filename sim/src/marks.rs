//! Coverage marks, which show that a sweep's faults and workload really exercise these code paths.
//!
//! To add one, append an entry to the table below, so that released variants keep their numbers,
//! and record it with `checks.model.marks.add`.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use quorate_core::store::Value;

macro_rules! marks {
    ($($mark:ident $name:literal $what:literal,)*) => {
        /// Situations that a sweep must reach, added to [`Mark`](crate::trace::coverage::Mark).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum CoverageMark {
            $(#[doc = $what] $mark,)*
        }

        pub(crate) const NAMES: &[&str] = &[$($name,)*];

        impl FromStr for CoverageMark {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                match text {
                    $($name => Ok(Self::$mark),)*
                    _ => Err(format!("unknown coverage mark `{text}`")),
                }
            }
        }
    };
}

marks! {
    RemovalReported "removal-reported" "a member learns of its removal from a refused connection",
    QuorumAtRisk "quorum-at-risk" "a membership change is refused because voters are unavailable",
    LeaderThrottled "leader-throttled" "a write waits because a checkpoint is too far behind",
    FollowerThrottled "follower-throttled" "a follower delays entries until its checkpoint is done",
    AppendsPipelined "appends-pipelined" "a leader has five batches in flight to one peer",
    AutoCompacted "auto-compacted" "a leader compacts history by its policy",
    TransferRefused "transfer-refused" "the leader refuses to transfer leadership to a member",
    IndexAdvanced "index-advanced" "an entry raises the v2 index and clears history",
    Imported "imported" "keys are imported with their revisions",
    ReadOvertaken "read-overtaken" "the store changes before a deferred read is evaluated",
    Restored "restored" "a backup with keys is restored, and the new cluster serves a write",
    Recovered "recovered" "a forced recovery applies entries beyond the checkpoint",
    AuthorizedAgain "authorized-again" "a request is submitted again under newer users and roles",
    AllowedAfterCatchUp "allowed-after-catch-up" "a lagging member catches up and allows a request",
    WatchRevoked "v3-watch-revoked" "a v3 watch is canceled because its user lost access",
    V2WatchRevoked "watch-revoked" "a v2 watch ends because its user lost access",
    ResponseDeferred "v3-response-deferred" "a rejection or cancellation waits for a creation",
    LockHandedOver "v3-lock-handed-over" "a waiter acquires a lock",
    WaiterLeft "v3-waiter-left" "a waiter leaves the queue without the lock",
    ActivatedWithKeys "v3-activated-with-keys" "format 3 is activated on existing keys",
    NotCapable "v3-not-capable" "a request arrives before activation",
    Shadowed "v3-shadowed" "a v3 put hides a key from v2",
    Revealed "v3-revealed" "a shadowed key reappears in v2",
    DetachedByV2 "v3-detached-by-v2" "a v2 write detaches a key from its lease",
    SwapWonByV2 "v3-swap-won-by-v2" "a v3 compare-and-swap loses to a v2 one",
    SwapWonByV3 "v3-swap-won-by-v3" "a v2 compare-and-swap loses to a v3 one",
    SeenByV2Watch "v3-seen-by-v2-watch" "a v2 watch delivers a v3 write",
    WatchSeesV2 "v3-watch-sees-v2" "a v3 watch delivers a v2 write",
    WatchResumed "v3-watch-resumed" "a watch delivers events after it was reopened",
    WatchAcrossSnapshot "v3-watch-across-snapshot" "a watch continues across a snapshot",
    WatchCompacted "v3-watch-compacted" "a watch ends because its next revision is compacted",
    LargeRevision "v3-large-revision" "a watch delivers several events of one revision",
    ProgressDelayed "v3-progress-delayed" "a progress request waits for a lagging watch",
    ColdRead "v3-cold-read" "a range at a past revision reads history from disk",
    ReadCompacted "v3-read-compacted" "a request names a compacted revision",
    Replayed "v3-replayed" "a retry gets its stored response",
    SharedLeaseExpired "v3-shared-lease-expired" "a lease with several keys expires",
    OverdueLeaseRenewed "v3-overdue-lease-renewed" "a keepalive commits just before the expiry",
    KeepalivesBatched "v3-keepalives-batched" "one entry carries several keepalives",
    WriteOnFullDisk "v3-write-on-full-disk" "a member with a full disk completes a write",
    PartlyApplied "v3-partly-applied" "a member pauses in the middle of an entry",
    Purged "purged" "a member finishes a purge",
    PurgeResumed "purge-resumed" "a member starts with an unfinished purge in its tables",
    JointRead "joint-read" "both halves of a joint configuration confirm a read",
    FollowerCommitted "follower-committed" "a follower commits an entry before its leader does",
    LongGrace "long-grace" "a key expires five election timeouts late, after an outage",
    ValuesCollected "values-collected" "a collection deletes a value file",
    CollectedWhileSending "collected-while-sending" "it does so while a snapshot is being sent",
    ValuesRepaired "values-repaired" "a running member replaces a corrupt value file",
    StartedWithoutHistory "started-without-history" "a start drops history that is corrupt",
    PackedSliceReused "packed-slice-reused" "a snapshot leaves out a slice with large values",
    RejoinedUnderLoad "rejoined-under-load" "a slow snapshot from a small disk outlasts writes",
    SliceSkipped "slice-skipped" "a read skips a slice that changes only other keys",
    ValueResolved "value-resolved" "a read of the past fetches single values from their files",
    Defragmented "defragmented" "a member finishes a defragmentation",
    CheckpointAwaitedSpace "checkpoint-awaited-space" "a checkpoint waits for a collection",
    PriorityTransfer "priority-transfer" "leadership moves to a member with a higher priority",
    PriorityWithheld "priority-withheld" "an unhealthy member does not announce its priority",
    FilesRewritten "files-rewritten" "a running member repairs its log, tables or metadata",
    DirectoryLost "directory-lost" "a member whose directory was emptied withdraws",
    OperatedAfterFault "operated-after-fault" "routine operations follow a disk fault",
    DirectoryReturned "directory-returned" "a member whose files are back rejoins",
    LeaderGivenUp "leader-given-up" "a follower gives its leader up after a hint",
    FailedOverTwice "failed-over-twice" "two leaders in a row are replaced early",
    WaitingWriteCanceled "waiting-write-canceled" "a client leaves the write window's queue",
    DoubtfulLogRepaired "doubtful-log-repaired" "a member without its segment list votes again",
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Reached {
    marks: BTreeSet<CoverageMark>,
    swapped: BTreeMap<Value, CoverageMark>,
}

impl Reached {
    pub(crate) fn add(&mut self, mark: CoverageMark) {
        self.marks.insert(mark);
    }

    pub(crate) fn add_if(&mut self, is_reached: bool, mark: CoverageMark) {
        self.marks.extend(is_reached.then_some(mark));
    }

    /// Records a compare-and-swap of `old`. Its API's `win_mark` is reached if it succeeds, and a
    /// later swap of `old` through the other API fails.
    pub(crate) fn swap(&mut self, old: &Value, succeeded: bool, win_mark: CoverageMark) {
        if succeeded {
            self.swapped.insert(old.clone(), win_mark);
        } else if let Some(&winner) = self.swapped.get(old) {
            self.add_if(winner != win_mark && !old.is_empty(), winner);
        }
    }

    pub(crate) fn contains(&self, mark: CoverageMark) -> bool {
        self.marks.contains(&mark)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = CoverageMark> {
        self.marks.iter().copied()
    }
}

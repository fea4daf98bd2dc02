//! Coverage marks, which show that a sweep's faults and workload really exercise these code paths.
//!
//! To add one, add an entry to the table below, and record it with `checks.model.marks.add`.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use quorate_core::store::Value;

/// Whether a sweep must reach a mark. `Due` means that the mark is required.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// A sweep of `SEEDS` must reach it.
    Due,
    /// Only the `beyond` profile reaches it, which a separate test checks.
    Beyond,
}

/// A sweep of this many seeds of the default mix must reach all required marks and all faults.
pub(crate) const SEEDS: u64 = 1_000;

/// An entry of the table.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Its mark.
    pub mark: Mark,
    /// Its name.
    pub name: &'static str,
    /// The situation.
    pub what: &'static str,
    /// Whether it is required.
    pub reach: Reach,
}

macro_rules! marks {
    ($($mark:ident $reach:ident $name:literal $what:literal,)*) => {
        /// A rare situation.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mark {
            $(#[doc = $what] $mark,)*
        }

        /// All marks.
        pub const TABLE: &[Row] = &[
            $(Row { mark: Mark::$mark, name: $name, what: $what, reach: Reach::$reach },)*
        ];
    };
}

marks! {
    // Elections.
    TwoLeaders Due "two-leaders" "two live leaders of different terms",
    TwoCandidates Due "two-candidates" "two live candidates of one term",
    PreVoteLost Due "pre-vote-lost" "a pre-candidate is rejected and becomes a follower",
    VoteLost Due "vote-lost" "a candidate is rejected and becomes a follower",
    VoteRefusedByLog Due "vote-refused-by-log" "a candidate's log is too old for a vote",
    VoteRefusedByVote Due "vote-refused-by-vote" "a second candidate in a term is rejected",
    VoteRefusedByLease Due "vote-refused-by-lease" "a live leader's follower refuses to vote",
    VoteReplayed Due "vote-replayed" "a vote from an earlier term is replayed (N4)",
    QuorumLost Due "quorum-lost" "a leader loses its quorum and steps down",
    HandedOver Due "handed-over" "a leadership transfer succeeds",
    // Logs.
    OlderTermCommitted Due "older-term-committed" "a later leader commits an older term's entry",
    TwoTruncated Due "two-truncated" "a member overwrites two entries or more",
    LeaderTruncated Due "leader-truncated" "a former leader's own entries are truncated",
    ConfigurationTruncated Due "configuration-truncated" "a configuration is truncated",
    TwoConfigurationsTruncated Due "two-configurations-truncated"
        "recovery cuts two configurations from a log; R13 rules this out for a conflict",
    // Requests.
    ReadDropped Due "read-dropped" "a leader steps down with reads pending",
    RepeatedInLog Due "repeated-in-log" "a request is committed twice and applied once",
    RetryAfterSnapshot Due "retry-after-snapshot" "a retry is answered from a snapshot's table",
    AnswerForgotten Due "answer-forgotten" "a retry arrives after its response was evicted",
    NameForgotten Due "name-forgotten"
        "a forwarded write arrives after its request ID expired",
    ForwardOutlivesLeader Due "forward-outlives-leader"
        "a forwarded write completes in a later term",
    ForwardRefused Due "forward-refused" "the leader rejects a forwarded write",
    WritesFull Due "writes-full" "a write is refused as busy",
    ReadsFull Due "reads-full" "a read is refused as busy",
    WatchesFull Due "watches-full" "a watch is refused as busy",
    DiskFullRefused Due "disk-full-refused" "a write is refused since the disk is full",
    StoppingRefused Due "stopping-refused" "a request is refused during shutdown",
    OutcomeUnknown Due "outcome-unknown" "a write ends with an unknown outcome",
    // Snapshots.
    InstalledUnderWatches Due "installed-under-watches" "a snapshot arrives with watches open",
    InstalledTwice Due "installed-twice" "two snapshots are installed back to back",
    InstalledInConfiguration Due "installed-in-configuration"
        "a snapshot is installed during a membership change",
    SnapshotResumed Due "snapshot-resumed" "an interrupted snapshot transfer resumes",
    SnapshotDropped Due "snapshot-dropped" "a received snapshot is discarded",
    // Disks.
    TornRecovered Due "torn-recovered" "a member starts from torn sectors",
    ReorderedRecovered Due "reordered-recovered" "a member starts from sectors out of order",
    DamageRecovered Due "damage-recovered" "a corrupt log is repaired",
    SyncErrorRecovered Due "sync-error-recovered" "a member starts after a sync failed",
    FullRecovered Due "full-recovered" "a member recovers from a full disk",
    AcknowledgedInFlight Due "acknowledged-in-flight"
        "a power cut drops an acknowledged write from a disk that had not synced it",
    // Crashes at named points.
    CrashBetweenEffects Due "crash-between-effects" "a crash between two effects",
    CrashInLogWrite Due "crash-in-log-write" "a crash during a WAL write",
    CrashInRecovery Due "crash-in-recovery" "a crash in recovery",
    CrashInSwitch Due "crash-in-switch" "a crash while a snapshot replaces the tables",
    CrashInInstall Due "crash-in-install" "a crash when the tables are new and the log is old",
    CrashInCheckpoint Due "crash-in-checkpoint" "a crash during a checkpoint",
    CrashWhileStoring Due "crash-while-storing" "a crash while a snapshot is stored",
    CrashWhileSending Due "crash-while-sending" "a crash while a snapshot is sent",
    CrashWhileImpaired Due "crash-while-impaired" "a crash during log repair",
    // TTLs.
    RefreshWithExpiry Due "refresh-with-expiry" "a refresh and an expiry in one batch",
    EqualDeadlines Due "equal-deadlines" "one entry expires two nodes with one deadline",
    ExpiryAfterElection Due "expiry-after-election" "a new leader starts by expiring keys",
    LongTick Due "long-tick" "an idle leader waits for longer, because no deadline is near",
    CrashInLongTick Due "crash-in-long-tick" "a member stops during a long tick",
    ElectionInLongTick Due "election-in-long-tick" "a new leader ends a long tick",
    ShortTtlInLongTick Due "short-ttl-in-long-tick" "a write of a short TTL ends a long tick",
    // Watches and history.
    WatchFromCleared Due "watch-from-cleared" "a watch from an index that is no longer kept",
    WatchFromFuture Due "watch-from-future" "a watch from a future index",
    WatchAcrossSnapshot Due "watch-across-snapshot" "a watch continues across a snapshot",
    SlowWatcherEnded Due "slow-watcher-ended" "a watch is ended since it was too slow",
    HistoryMoved Due "history-moved" "old history is dropped",
    HistoryRead Due "history-read" "history is read back from disk",
    // Members.
    LeaderRemovedItself Due "leader-removed-itself" "a leader removes itself",
    LearnerPromoted Due "learner-promoted" "a learner is promoted under a partition",
    EmptyRefused Due "empty-refused" "a member comes back with a wiped disk, and is refused",
    OneWayHealed Due "one-way-healed" "a one-way partition heals",
    // v3, flow control, space and operations.
    RemovalReported Due "removal-reported"
        "a member learns of its removal from a refused connection",
    QuorumAtRisk Due "quorum-at-risk"
        "a membership change is refused because voters are unavailable",
    LeaderThrottled Due "leader-throttled" "a write waits because a checkpoint is too far behind",
    FollowerThrottled Due "follower-throttled"
        "a follower delays entries until its checkpoint is done",
    AppendsPipelined Due "appends-pipelined" "a leader has five batches in flight to one peer",
    AutoCompacted Due "auto-compacted" "a leader compacts history by its policy",
    TransferRefused Due "transfer-refused" "the leader refuses to transfer leadership to a member",
    IndexAdvanced Due "index-advanced" "an entry raises the v2 index and clears history",
    Imported Due "imported" "keys are imported with their revisions",
    ReadOvertaken Due "read-overtaken" "the store changes before a deferred read is evaluated",
    Restored Due "restored" "a backup with keys is restored, and the new cluster serves a write",
    Recovered Due "recovered" "a forced recovery applies entries beyond the checkpoint",
    AuthorizedAgain Due "authorized-again"
        "a request is submitted again under newer users and roles",
    AllowedAfterCatchUp Due "allowed-after-catch-up"
        "a lagging member catches up and allows a request",
    WatchRevoked Due "v3-watch-revoked" "a v3 watch is canceled because its user lost access",
    V2WatchRevoked Due "watch-revoked" "a v2 watch ends because its user lost access",
    ResponseDeferred Due "v3-response-deferred" "a rejection or cancellation waits for a creation",
    LockHandedOver Due "v3-lock-handed-over" "a waiter acquires a lock",
    WaiterLeft Due "v3-waiter-left" "a waiter leaves the queue without the lock",
    ActivatedWithKeys Due "v3-activated-with-keys" "format 3 is activated on existing keys",
    NotCapable Due "v3-not-capable" "a request arrives before activation",
    Shadowed Due "v3-shadowed" "a v3 put hides a key from v2",
    Revealed Due "v3-revealed" "a shadowed key reappears in v2",
    DetachedByV2 Due "v3-detached-by-v2" "a v2 write detaches a key from its lease",
    SwapWonByV2 Due "v3-swap-won-by-v2" "a v3 compare-and-swap loses to a v2 one",
    SwapWonByV3 Due "v3-swap-won-by-v3" "a v2 compare-and-swap loses to a v3 one",
    SeenByV2Watch Due "v3-seen-by-v2-watch" "a v2 watch delivers a v3 write",
    WatchSeesV2 Due "v3-watch-sees-v2" "a v3 watch delivers a v2 write",
    WatchResumed Due "v3-watch-resumed" "a watch delivers events after it was reopened",
    V3WatchAcrossSnapshot Due "v3-watch-across-snapshot" "a watch continues across a snapshot",
    WatchCompacted Due "v3-watch-compacted" "a watch ends because its next revision is compacted",
    LargeRevision Due "v3-large-revision" "a watch delivers several events of one revision",
    ProgressDelayed Due "v3-progress-delayed" "a progress request waits for a lagging watch",
    ColdRead Due "v3-cold-read" "a range at a past revision reads history from disk",
    ReadCompacted Due "v3-read-compacted" "a request names a compacted revision",
    Replayed Due "v3-replayed" "a retry gets its stored response",
    SharedLeaseExpired Due "v3-shared-lease-expired" "a lease with several keys expires",
    OverdueLeaseRenewed Due "v3-overdue-lease-renewed" "a keepalive commits just before the expiry",
    KeepalivesBatched Due "v3-keepalives-batched" "one entry carries several keepalives",
    KeepaliveHeld Due "v3-keepalive-held" "a routine keepalive waits for others to join it",
    WriteOnFullDisk Due "v3-write-on-full-disk" "a member with a full disk completes a write",
    PartlyApplied Due "v3-partly-applied" "a member pauses in the middle of an entry",
    V3BlackBox Due "v3-black-box" "the black-box checker of v3 checks a hundred responses",
    MoveFinished Due "move-finished" "a move goes in both directions, and finishes",
    MoveFenced Due "move-fenced" "a write of another role or epoch of a move is denied",
    Purged Due "purged" "a member finishes a purge",
    PurgeResumed Due "purge-resumed" "a member starts with an unfinished purge in its tables",
    JointRead Due "joint-read" "both halves of a joint configuration confirm a read",
    FollowerCommitted Due "follower-committed" "a follower commits an entry before its leader does",
    LongGrace Due "long-grace" "a key has a grace period of five election timeouts",
    ValuesCollected Due "values-collected" "a collection deletes a value file",
    CollectedWhileSending Due "collected-while-sending" "it does so while a snapshot is being sent",
    ValuesRepaired Due "values-repaired" "a running member replaces a corrupt value file",
    StartedWithoutHistory Due "started-without-history" "a start drops history that is corrupt",
    OpenSliceLost Due "open-slice-lost" "a member runs although its newest history is corrupt",
    PackedSliceReused Due "packed-slice-reused" "a snapshot leaves out a slice with large values",
    RejoinedUnderLoad Due "rejoined-under-load" "a slow snapshot from a small disk outlasts writes",
    SliceSkipped Due "slice-skipped" "a read skips a slice that changes only other keys",
    ValueResolved Due "value-resolved" "a client's read fetches single values from their files",
    ColdEvent Due "cold-event" "a v3 watch delivers an event whose value was only on disk",
    ValueUnreadable Due "value-unreadable" "a replica cannot read a value that it needs",
    RepairedBySnapshot Due "repaired-by-snapshot" "a snapshot replaces a lost value",
    Defragmented Due "defragmented" "a member finishes a defragmentation",
    CheckpointAwaitedSpace Due "checkpoint-awaited-space" "a checkpoint waits for a collection",
    PriorityTransfer Due "priority-transfer" "leadership moves to a member with a higher priority",
    PriorityWithheld Due "priority-withheld" "an unhealthy member does not announce its priority",
    FilesRewritten Due "files-rewritten" "a running member repairs its log, tables or metadata",
    DirectoryLost Due "directory-lost" "a member whose directory was emptied withdraws",
    OperatedAfterFault Due "operated-after-fault" "routine operations follow a disk fault",
    DirectoryReturned Due "directory-returned" "a member whose files are back rejoins",
    LeaderGivenUp Due "leader-given-up" "a follower gives its leader up after a hint",
    FailedOverTwice Due "failed-over-twice" "two leaders in a row are replaced early",
    WaitingWriteCanceled Due "waiting-write-canceled" "a client leaves the write window's queue",
    DoubtfulLogRepaired Due "doubtful-log-repaired" "a member without its segment list votes again",
    UpgradedFormat1 Due "upgraded-format-1" "this version starts on a stopped format 1 cluster",
    UpgradedFormat2 Due "upgraded-format-2" "this version starts on a stopped format 2 cluster",
    UpgradedFormat3 Due "upgraded-format-3" "this version starts on a stopped format 3 cluster",
    UpgradedFormat4 Due "upgraded-format-4" "this version starts on a stopped format 4 cluster",
    UpgradedByMajority Due "upgraded-by-majority" "format 5 is activated without some member",
    UpgradedRolling Due "upgraded-rolling" "format 6 is activated under faults, after a rollback",
    // Beyond the fault model.
    DamageRefused Beyond "damage-refused" "a member refuses to start from a corrupt disk",
    NoCore Beyond "no-core" "no majority has an intact log",
}

impl FromStr for Mark {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let entry = TABLE.iter().find(|entry| entry.name == text);
        entry
            .map(|entry| entry.mark)
            .ok_or_else(|| format!("unknown coverage mark `{text}`"))
    }
}

/// The marks that one run's model and checkers have reached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reached {
    marks: BTreeSet<Mark>,
    swapped: BTreeMap<Value, Mark>,
}

impl Reached {
    pub(crate) fn add(&mut self, mark: Mark) {
        self.marks.insert(mark);
    }

    pub(crate) fn add_if(&mut self, is_reached: bool, mark: Mark) {
        self.marks.extend(is_reached.then_some(mark));
    }

    /// Records a compare-and-swap of `old`. Its API's `win_mark` is reached if it succeeds, and a
    /// later swap of `old` through the other API fails.
    pub(crate) fn swap(&mut self, old: &Value, succeeded: bool, win_mark: Mark) {
        if succeeded {
            self.swapped.insert(old.clone(), win_mark);
        } else if let Some(&winner) = self.swapped.get(old) {
            self.add_if(winner != win_mark && !old.is_empty(), winner);
        }
    }

    pub(crate) fn contains(&self, mark: Mark) -> bool {
        self.marks.contains(&mark)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Mark> {
        self.marks.iter().copied()
    }
}

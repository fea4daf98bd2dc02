//! Defines the released coverage [`Mark`]s, and counts them with the [added ones](crate::marks).

use std::fmt;
use std::str::FromStr;

use crate::marks::{NAMES as ADDED_NAMES, Reached};

/// Whether a sweep must reach a mark. `Due` means that the mark is required.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// A sweep of [`SEEDS`] must reach it.
    Due,
    /// Only the `beyond` profile reaches it, which a separate test checks.
    Beyond,
    /// No run can reach it yet.
    NotYet,
}

/// A sweep of this many seeds of the default mix must reach all required marks and all faults.
pub const SEEDS: u64 = 1_000;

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
        /// A rare situation. New ones go into [`CoverageMark`](crate::marks::CoverageMark).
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

const COUNT: usize = TABLE.len() + ADDED_NAMES.len();

/// For each mark, the number of runs that reached it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marks([u64; COUNT]);

impl Default for Marks {
    fn default() -> Self {
        Self([0; COUNT])
    }
}

impl Marks {
    /// Records `mark` as reached.
    pub const fn add(&mut self, mark: Mark) {
        self.add_if(true, mark);
    }

    /// Records `mark` as reached if `is_reached`.
    pub const fn add_if(&mut self, is_reached: bool, mark: Mark) {
        self.0[mark as usize] |= is_reached as u64;
    }

    pub(crate) fn add_reached(&mut self, reached: &Reached) {
        for mark in reached.iter() {
            self.0[TABLE.len() + mark as usize] = 1;
        }
    }

    /// The names of the v3 marks that were not reached. All of them are required.
    #[must_use]
    pub fn missing_v3(&self) -> Vec<&'static str> {
        let mut missing = self.missing_added();
        missing.retain(|name| name.starts_with("v3-"));
        missing
    }

    /// The names of all marks that a sweep must reach and that were not reached.
    #[must_use]
    pub fn missing_due(&self) -> Vec<&'static str> {
        [self.missing(Reach::Due), self.missing_added()].concat()
    }

    fn missing_added(&self) -> Vec<&'static str> {
        self.counts()
            .skip(TABLE.len())
            .filter(|&(_, runs)| runs == 0)
            .map(|(name, _)| name)
            .collect()
    }

    fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TABLE
            .iter()
            .map(|entry| entry.name)
            .chain(ADDED_NAMES.iter().copied())
            .zip(self.0)
    }

    /// The number of runs that reached `mark`.
    #[must_use]
    pub const fn of(&self, mark: Mark) -> u64 {
        self.0[mark as usize]
    }

    /// Whether `mark` was reached.
    #[must_use]
    pub const fn contains(&self, mark: Mark) -> bool {
        self.of(mark) > 0
    }

    /// Adds the counts of other runs.
    pub fn merge(&mut self, other: &Self) {
        for (count, other_count) in self.0.iter_mut().zip(&other.0) {
            *count += other_count;
        }
    }

    /// The number of marks that at least one run reached.
    #[must_use]
    pub fn reached(&self) -> usize {
        self.0.iter().filter(|&&runs| runs > 0).count()
    }

    /// The names of the unreached marks of this `reach`.
    #[must_use]
    pub fn missing(&self, reach: Reach) -> Vec<&'static str> {
        TABLE
            .iter()
            .filter(|entry| !self.contains(entry.mark))
            .filter(|entry| entry.reach == reach)
            .map(|entry| entry.name)
            .collect()
    }
}

impl fmt::Display for Marks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "marks reached: {} of {COUNT}", self.reached())?;
        let mut separator = ":";
        for (name, runs) in self.counts().filter(|&(_, runs)| runs > 0) {
            write!(f, "{separator} {name}={runs}")?;
            separator = "";
        }
        for (missing, title) in [
            (self.missing_due(), "not reached"),
            (self.missing(Reach::NotYet), "cannot be reached yet"),
        ] {
            if !missing.is_empty() {
                write!(f, "\n  {title}: {}", missing.join(" "))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_mark_has_a_unique_index_and_name() {
        let names: BTreeSet<_> = TABLE.iter().map(|entry| entry.name).collect();
        assert_eq!(names.len(), TABLE.len());
        for (position, entry) in TABLE.iter().enumerate() {
            assert_eq!(entry.mark as usize, position);
            assert_eq!(entry.name.parse(), Ok(entry.mark));
            let is_kebab = |c: char| c.is_ascii_lowercase() || c == '-';
            assert!(entry.name.chars().all(is_kebab), "{}", entry.name);
            assert!(!entry.what.is_empty());
        }
    }

    #[test]
    fn missing_marks_are_named() {
        let mut marks = Marks::default();
        for entry in TABLE.iter().filter(|entry| entry.mark != Mark::VoteLost) {
            marks.add_if(entry.reach == Reach::Due, entry.mark);
        }
        assert_eq!(marks.missing(Reach::Due), ["vote-lost"]);
        assert!(marks.to_string().contains("not reached: vote-lost"));
        let mut other = Marks::default();
        other.add(Mark::VoteLost);
        marks.merge(&other);
        assert!(marks.contains(Mark::VoteLost));
        assert_eq!(marks.missing(Reach::Due), [] as [&str; 0]);
        assert!(!marks.contains(Mark::NoCore));
        assert_eq!(marks.missing(Reach::NotYet), [] as [&str; 0]);
    }
}

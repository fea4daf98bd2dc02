//! The results of [`decide`](super::decide).

use core::fmt;

/// A fact that is gathered only when it matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// [`Facts::log`](super::Facts::log), which takes as long as loading the store.
    Log,
    /// [`Facts::address`](super::Facts::address), which takes DNS and up to a dial's timeout.
    Address,
    /// [`Facts::peers`](super::Facts::peers), likewise.
    Peers,
}

/// The action that a start takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Continue as the member that the directory holds.
    Resume,
    /// Form a new, empty cluster with the initial members.
    Bootstrap,
    /// Join a running cluster, and receive its data.
    Join,
    /// Form a new cluster from a restored backup, with the initial members.
    Restore,
    /// Convert etcd's data, and decide again.
    Convert,
    /// Keep the data, as the only member of a cluster.
    Force,
    /// Run a proxy.
    Proxy,
    /// Gather the facts about other processes again, and decide again.
    Wait,
    /// Exit with an error, and change nothing.
    Refuse,
}

/// An [`Action`] with its reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Resume, since the directory is initialized.
    Resume,
    /// Resume, since `--force-new-cluster` is left over from this member's last start.
    LeftoverForce,
    /// Bootstrap, or continue to.
    Bootstrap,
    /// Join.
    Join,
    /// Restore.
    Restore,
    /// Convert etcd's files.
    Convert,
    /// Continue a conversion, by comparing its result with those of the other members.
    FinishConversion,
    /// Force a new cluster from a member's data.
    Force,
    /// Force a new cluster from a copy of a member's data, which competes with no survivor.
    ForceCopy,
    /// Force the only member of a cluster, which keeps its IDs.
    ForceAlone,
    /// Force a new cluster from a restored backup.
    ForceRestored,
    /// Finish forcing a new cluster.
    FinishForce,
    /// Run a proxy, as the flags say.
    Proxy,
    /// Run a proxy, since discovery has found the cluster full before.
    StillProxy,
    /// Wait for the reports of the other pods.
    AwaitPods,
    /// Wait for a starting peer, with the peer port open.
    AwaitPeer,
    /// Wait for a starting peer, with the peer port closed so that it does not wait for this one.
    /// Before acting on a later decision, open the port, and decide once more.
    YieldToPeer,
    /// Refuse a directory that has an obstacle.
    Unusable,
    /// Refuse the output of `etcdutl backup`.
    UnrestoredBackup,
    /// Refuse to ignore etcd's data, which is newer than the member's own.
    EtcdIsNewer,
    /// Refuse, since etcd's data has changed after its conversion.
    EtcdDiverged,
    /// Refuse to convert etcd's data a second time.
    AlreadyConverted,
    /// Refuse to start empty while another directory has data.
    DataElsewhere,
    /// Refuse to start empty with a flag that needs data.
    NothingToRecover,
    /// Refuse `--initial-cluster-state existing` without data or other members.
    NothingToJoin,
    /// Refuse to bootstrap the only member of a cluster from `quoratectl init` without a permit.
    MissingPermit,
    /// Refuse to resume on loopback only, where the member would be healthy but unreachable.
    MissingListenUrls,
    /// Refuse to bootstrap a cluster that already runs.
    AlreadyBootstrapped,
    /// Refuse to start in a cluster that was replaced.
    Replaced,
    /// Refuse to let a copy join the cluster of its original.
    CopiedDirectory,
    /// Refuse a `--force-new-cluster` that may be left over, or may be meant.
    AmbiguousForce,
    /// Refuse a `--replaces-cluster` that does not match the directory.
    WrongCluster,
    /// Refuse to resume in the cluster that `--replaces-cluster` names.
    MissingForce,
    /// Refuse to force a member that has no data.
    EmptyLog,
    /// Refuse to force a member whose log is corrupt.
    CorruptLog,
    /// Refuse to force a second survivor.
    AlreadyForced,
    /// The same, and record that the first one has [replaced](super::Peer::sends_notice) this
    /// member's cluster. Otherwise a supervisor would force this member once that one restarts.
    NoticeReceived,
    /// Refuse to force a member while its cluster has a majority without it.
    MajorityRuns,
    /// Refuse to force a member while another responds that has committed writes which it lacks.
    PeerIsAhead,
    /// Refuse `--replaces-cluster` for restored or converted data, which can stop no old member.
    NothingToReplace,
    /// Refuse to guess whether etcd's v2 keys are still in use.
    UndecidedV2Keys,
    /// Refuse to create data that purging etcd's package would delete.
    PurgedWithEtcd,
}

impl Decision {
    /// The action to take.
    #[must_use]
    pub const fn action(self) -> Action {
        match self {
            Self::Resume | Self::LeftoverForce => Action::Resume,
            Self::Bootstrap => Action::Bootstrap,
            Self::Join => Action::Join,
            Self::Restore => Action::Restore,
            Self::Convert | Self::FinishConversion => Action::Convert,
            Self::Force
            | Self::ForceCopy
            | Self::ForceAlone
            | Self::ForceRestored
            | Self::FinishForce => Action::Force,
            Self::Proxy | Self::StillProxy => Action::Proxy,
            Self::AwaitPods | Self::AwaitPeer | Self::YieldToPeer => Action::Wait,
            Self::Unusable
            | Self::UnrestoredBackup
            | Self::EtcdIsNewer
            | Self::EtcdDiverged
            | Self::AlreadyConverted
            | Self::DataElsewhere
            | Self::NothingToRecover
            | Self::NothingToJoin
            | Self::MissingPermit
            | Self::MissingListenUrls
            | Self::AlreadyBootstrapped
            | Self::Replaced
            | Self::CopiedDirectory
            | Self::AmbiguousForce
            | Self::WrongCluster
            | Self::MissingForce
            | Self::EmptyLog
            | Self::CorruptLog
            | Self::AlreadyForced
            | Self::NoticeReceived
            | Self::MajorityRuns
            | Self::PeerIsAhead
            | Self::NothingToReplace
            | Self::UndecidedV2Keys
            | Self::PurgedWithEtcd => Action::Refuse,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Resume => "resume",
            Self::Bootstrap => "bootstrap",
            Self::Join => "join",
            Self::Restore => "restore",
            Self::Convert => "convert",
            Self::Force => "force",
            Self::Proxy => "proxy",
            Self::Wait => "wait",
            Self::Refuse => "refuse",
        })
    }
}

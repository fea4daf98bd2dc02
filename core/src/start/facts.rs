//! The inputs of the decision at a start. Paths, URLs and names serve only the messages.

use alloc::string::String;
use alloc::vec::Vec;

use super::EtcdDirectory;
use crate::ids::Index;

/// The input of [`decide`](super::decide).
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The configuration.
    pub flags: Flags,
    /// The directory in which the member would run.
    pub directory: Directory,
    /// etcd's data directory, if it concerns this member.
    pub etcd: Option<EtcdDirectory>,
    /// Earlier data of this member in other directories.
    pub other_data: Vec<OtherData>,
    /// Whether the flags name no listen URL for clients or peers, although the last start may have
    /// served other machines. Releases up to 0.6.0 took those from more places.
    pub lacks_listen_urls: bool,
    /// A directory in which the member would create its data or its log, and which purging Debian's
    /// `etcd-server` deletes. Data that is already there does not count.
    pub purged_path: Option<String>,
    /// Gathered for [`Need::Log`](super::Need::Log).
    pub log: Option<Log>,
    /// Gathered for [`Need::Address`](super::Need::Address).
    pub address: Option<Address>,
    /// Gathered for [`Need::Peers`](super::Need::Peers): the other members according to the log or,
    /// if the directory is not initialized, according to the flags.
    pub peers: Option<Vec<Peer>>,
}

/// The settings that bear on the decision.
#[derive(Clone, Debug, Default)]
pub struct Flags {
    /// `--proxy`.
    pub is_proxy: bool,
    /// Whether discovery makes this a proxy if it finds the cluster full.
    pub may_become_proxy: bool,
    /// `--initial-cluster-state existing`.
    pub is_existing: bool,
    /// Whether the member may bootstrap despite `is_existing`.
    pub permit: Permit,
    /// Whether the flags lead to other members, through which to join.
    pub lists_others: bool,
    /// `--statefulset`, as long as the other pods have not been asked.
    pub awaits_pods: bool,
    /// `--force-new-cluster`.
    pub force: Force,
    /// `--replaces-cluster`.
    pub replaces: Option<u64>,
    /// Whether `--bump-revision` is set.
    pub bumps_revision: bool,
}

/// The permission for the first start of a cluster from `quoratectl init`, whose configuration says
/// `existing`. It is a file, which the first start uses up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Permit {
    /// There is none, and the configuration is not from `init`.
    #[default]
    Unneeded,
    /// The configuration is from `init`, but there is none that this start could use up.
    Missing,
    /// There is one.
    Granted,
}

impl Permit {
    /// The name of the file.
    pub const FILE: &str = "first-start";
}

/// Which member is to force a new cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Force {
    /// None is.
    #[default]
    Off,
    /// This one.
    Here,
    /// Another one, which shares its flags with this one.
    Elsewhere,
}

/// The contents of the data directory.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    /// Its absolute path.
    pub path: String,
    /// How far it has been set up.
    pub stage: Stage,
    /// Why no member can use it, such as another program's files or a missing log.
    pub obstacle: Option<String>,
    /// The output of `etcdutl backup`, if it holds that and no member.
    pub backup_file: Option<String>,
    /// Whether a proxy has saved its list of members there.
    pub has_proxy_state: bool,
    /// The ID of its cluster, once it is initialized.
    pub cluster_id: u64,
    /// The ID of the cluster that its cluster was forced from.
    pub origin: Option<u64>,
    /// Set if another cluster has replaced its own.
    pub replacement: Option<Replacement>,
    /// How this start compares with the previous one.
    pub last_start: LastStart,
}

/// How far a data directory has been set up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// It is missing or empty, or was only formatted.
    #[default]
    Empty,
    /// It has a bootstrap record, on which other members may rely, but no data.
    Bootstrapping,
    /// It holds a restored backup, whose cluster has not formed.
    Restored,
    /// Its member has bootstrapped or joined a cluster.
    Initialized,
    /// Forcing a new cluster was interrupted, so it may be half changed.
    Forcing,
}

/// The record that another cluster has replaced a directory's own.
#[derive(Clone, Debug, Default)]
pub struct Replacement {
    /// That cluster's ID, unless the record is unreadable.
    pub cluster_id: Option<u64>,
    /// The name of its only initial member.
    pub initial_member: String,
}

/// How a start compares with the previous one that is recorded in the directory.
#[derive(Clone, Debug, Default)]
pub struct LastStart {
    /// Whether that start had `--force-new-cluster`.
    pub had_force: bool,
    /// Releases up to 0.5.0 record only `had_force`. The fields below are then estimates.
    pub is_estimated: bool,
    /// Its `--replaces-cluster`.
    pub replaces: Option<u64>,
    /// The directory's path at that start.
    pub path: String,
    /// Whether this is still that directory.
    pub files: Files,
    /// Whether the process now listens for peers on other addresses.
    pub listens_elsewhere: bool,
    /// Whether the machine has booted since. It may then be a clone, with all else equal.
    pub has_rebooted: bool,
}

/// Whether a directory is the one that the previous start used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Files {
    /// It is, though it may have been renamed.
    #[default]
    Same,
    /// It was copied, and the original is gone or on another machine.
    Transferred,
    /// It was copied, and the original is still in its place.
    Duplicate,
}

/// Data in a directory that the member would not use.
#[derive(Clone, Debug)]
pub struct OtherData {
    /// That directory.
    pub path: String,
    /// Its contents.
    pub kind: OtherKind,
    /// Why it may be this member's.
    pub connection: String,
}

impl OtherData {
    /// Describes a directory.
    #[must_use]
    pub const fn new(path: String, kind: OtherKind, connection: String) -> Self {
        Self {
            path,
            kind,
            connection,
        }
    }
}

/// The contents of another directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherKind {
    /// A member's data.
    Quorate,
    /// The data of a member whose cluster was replaced.
    Replaced,
    /// etcd's data.
    Etcd,
    /// This user may not read it.
    Forbidden,
    /// Reading it fails.
    Unreadable,
}

/// The facts from the checkpoint and the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Log {
    /// Whether the cluster has no other member.
    pub is_only_member: bool,
    /// Whether this member votes.
    pub is_voter: bool,
    /// Whether this member has never received an entry.
    pub is_empty: bool,
    /// Whether synced entries are lost, which only a leader can repair.
    pub is_corrupt: bool,
    /// The index of its last entry.
    pub last: Index,
}

/// The result when the other members dial this member's peer URLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Address {
    /// An address on which this process listens.
    Own,
    /// Another process with this member's identity.
    Original,
    /// Neither, as far as this process can tell. Behind NAT, it may still be this one.
    Other,
}

/// Another member, and its response to a query.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// Its peer URL.
    pub url: String,
    /// Whether it votes.
    pub is_voter: bool,
    /// Whether its member ID is lower than this member's.
    pub has_lower_id: bool,
    /// The process that responded there.
    pub state: PeerState,
    /// The ID of the cluster that runs there, if it has told.
    pub cluster_id: Option<u64>,
    /// The last index that it knows to be committed. Zero from releases up to 0.6.0.
    pub committed: Index,
    /// Whether its version is too old to tell `committed`, so that it may have any writes.
    pub is_position_unknown: bool,
    /// Whether it has proved to be the listed member, and has replaced this member's cluster.
    pub sends_notice: bool,
}

/// The process behind a peer URL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerState {
    /// Nothing that has data and responds.
    #[default]
    Absent,
    /// A member that is still opening its data directory, and may be forcing it.
    Starting,
    /// A member with this member's cluster token.
    SameCluster,
    /// A member of another cluster, which was forced from a survivor.
    ForcedCluster,
    /// A member of any other cluster.
    OtherCluster,
}

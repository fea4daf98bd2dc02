//! Options for starting a member.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::MemoryLimit;
use quorate_core::wal::WalLimits;
use quorate_core::{AutoCompaction, Config, Duration};

use crate::transport::{PeerTls, PeerTlsOptions};

/// The options for [`start`](crate::start).
#[derive(Clone, Debug)]
pub struct Options {
    /// The data directory, which holds all of the member's persistent state.
    pub data_dir: PathBuf,
    /// This member's name, `--name`, which must be in `cluster`. Like the next two fields, it is
    /// ignored once the member is initialized, because the bootstrap record holds it.
    pub name: String,
    /// `--initial-cluster-token`.
    pub token: String,
    /// The peer URLs of all initial members, including this one, by name.
    pub cluster: BTreeMap<String, Vec<String>>,
    /// The UDP addresses to listen on for peers. The only member of a cluster does not open them.
    pub peer_listen: Vec<SocketAddr>,
    /// The TLS configuration for peers.
    pub peer_tls: PeerTls,
    /// Whether to format a missing or empty directory, as with `--initial-cluster-state new`.
    /// Otherwise it is refused, because the path may be wrong or its disk not mounted.
    pub format: bool,
    /// The limits and timeouts of core.
    pub core: Config,
    /// The sizes and numbers of WAL segments.
    pub wal: WalLimits,
    /// Disk space that is reserved, and released when the disk is full so that writes in progress
    /// can finish. Zero disables the reserve.
    pub reserve_bytes: u64,
    /// The limit on requests queued for the driver. Further ones fail with `Busy`.
    pub inbox_max: usize,
    /// How long a request may take before it fails with `Dropped`, with an unknown outcome.
    pub request_timeout: Duration,
    /// The limit on a watcher's unread events. At the limit, delivery pauses until it has read half
    /// of them, and later events wait in history. A large event counts once more for every 16 KiB.
    pub watch_credit: u32,
    /// A checkpoint that takes longer than this causes a warning, repeated at this interval.
    pub checkpoint_patience: Duration,
}

impl Options {
    /// The defaults for a single member in `data_dir`, which is formatted if it is empty.
    #[must_use]
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        let name = "default".to_owned();
        let peer_urls = vec!["http://localhost:2380".to_owned()];
        Self {
            data_dir: data_dir.into(),
            cluster: BTreeMap::from([(name.clone(), peer_urls)]),
            name,
            token: "etcd-cluster".to_owned(),
            peer_listen: Vec::new(),
            peer_tls: PeerTls::SelfMade,
            format: true,
            core: Config::default(),
            wal: WalLimits::default(),
            reserve_bytes: 64 << 20,
            inbox_max: 65_536,
            request_timeout: Duration::from_secs(10),
            watch_credit: 64,
            checkpoint_patience: Duration::from_secs(60),
        }
    }

    /// The peer URLs of the other initial members.
    pub(crate) fn other_urls(&self) -> impl Iterator<Item = &String> {
        let others = self.cluster.iter().filter(|(name, _)| **name != self.name);
        others.flat_map(|(_, urls)| urls)
    }

    /// Asserts that the limits are consistent.
    ///
    /// # Panics
    ///
    /// A limit is invalid. The caller must validate user input first.
    pub fn check(&self) {
        self.core.check();
        self.wal.check();
        assert!(self.inbox_max > 0, "inbox_max must be positive");
        assert!(self.watch_credit > 0, "watch_credit must be positive");
        assert!(
            !self.request_timeout.is_zero(),
            "request_timeout must be positive"
        );
    }
}

/// Further options, for [`start_with`](crate::start_with).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ExtendedOptions {
    /// `--initial-cluster-state existing`: an uninitialized member joins the running cluster at the
    /// other URLs in [`Options::cluster`]. Its own URLs there must have been added as a member.
    pub join: bool,
    /// With a permit, the member bootstraps despite `join`, unless that cluster already runs.
    pub permit: quorate_core::start::Permit,
    /// `--force-new-cluster`: keep the data, but become the only member of a new cluster.
    pub force_new_cluster: bool,
    /// `--force-new-cluster-on` names another member, so `replaces_cluster` is meant for that one.
    pub forces_another_member: bool,
    /// `--replaces-cluster`: the ID of the cluster that this one is or was forced from. With it, a
    /// member is forced even if a majority of that cluster runs.
    pub replaces_cluster: Option<u64>,
    /// `--bump-revision`: how far forcing a new cluster raises the index and the revision. By
    /// default, they move beyond any that the old cluster can have issued.
    pub bump_revision: Option<u64>,
    /// `--cluster-format`: the highest cluster format to offer, by default the latest. It has no
    /// effect once a higher one is active.
    pub cluster_format: Option<ClusterFormat>,
    /// Further restrictions and certificates for peer TLS.
    pub peer_tls: PeerTlsOptions,
    /// Writes to this member may not grow the live data beyond this many bytes.
    pub quota_bytes: Option<u64>,
    /// Whether checkpoints grow with the store, up to four times the configured size.
    pub scales_checkpoints: bool,
    /// The memory within which the log and the caches must fit. Without it, they have full size.
    pub memory: Option<MemoryLimit>,
    /// `--auto-compaction-*`: how much v3 history to keep while this member leads.
    pub auto_compaction: Option<AutoCompaction>,
    /// Whether a new cluster's first write gets index 3 instead of 1, as etcd clients expect.
    pub reserve_first_indexes: bool,
    /// Whether the member steps aside when it cannot keep up: see
    /// [`Node::impairment`](crate::Node::impairment).
    pub steps_aside: bool,
    /// Whether the event loop and the connections to members run as tasks of the caller's runtime
    /// instead of on their own threads. On a current-thread runtime, requests and peer messages
    /// then cross no thread boundary. That runtime must keep running until the member has stopped,
    /// and a task that blocks it can cause an election.
    pub drive_on_runtime: bool,
    /// Whether the event loop shares one thread with the connections to members, which is faster on
    /// few cores. The caller's tasks still cannot delay either.
    pub drive_on_peer_thread: bool,
    /// The most disk space for the log that is retained while a continuous backup runs, by default
    /// 1 GiB.
    pub backup_log_bytes: Option<u64>,
    /// The most bytes of history that this member fetches with a snapshot. It skips older events.
    pub snapshot_history_bytes: Option<u64>,
    /// `--wal-dir`: where to keep the log instead of in the data directory, which then has a link
    /// to it. An existing log is moved there.
    pub wal_dir: Option<PathBuf>,
    /// `--leader-priority`: leadership moves to the healthy member for which this is highest.
    pub leader_priority: u16,
}

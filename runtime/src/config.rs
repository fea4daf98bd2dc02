//! Options for starting a member.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::MemoryLimit;
use quorate_core::start::Permit;
use quorate_core::wal::WalLimits;
use quorate_core::{AutoCompaction, Config, Duration};
use quorate_storage::backup_log;
use quorate_util::memory::{data_within, default_client_bytes, default_quota, memory_limit};

use crate::transport::{PeerTls, PeerTlsOptions};

/// The options for [`start`](crate::start). Begin with [`Options::new`], since a later release may
/// add fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The data directory, which holds all of the member's persistent state.
    pub data_dir: PathBuf,
    /// `--wal-dir`: where to keep the log instead of in the data directory, which then has a link
    /// to it. An existing log is moved there.
    pub wal_dir: Option<PathBuf>,

    /// This member's name, `--name`, which must be in `cluster`. Like the next two fields, it is
    /// ignored once the member is initialized, because the bootstrap record holds it.
    pub name: String,
    /// `--initial-cluster-token`.
    pub token: String,
    /// The peer URLs of all initial members, including this one, by name.
    pub cluster: BTreeMap<String, Vec<String>>,
    /// `--initial-cluster-state existing`: an uninitialized member joins the running cluster at the
    /// other URLs in `cluster`. Its own URLs there must have been added as a member. Without other
    /// URLs, an empty directory is refused, because the path may be wrong or its disk not mounted.
    pub join: bool,
    /// With a permit, the member bootstraps despite `join`, unless that cluster already runs.
    pub permit: Permit,
    /// `--cluster-format`: the highest cluster format to offer, by default the latest. It has no
    /// effect once a higher one is active, and one below [`ClusterFormat::MIN`] counts as that.
    pub cluster_format: ClusterFormat,
    /// `--leader-priority`: leadership moves to the healthy member for which this is highest.
    pub leader_priority: u16,
    /// Whether the member, once it has caught up, proposes the default history limits and starts
    /// comparing its state hash with its peers'. The server turns this off, and does both itself.
    pub completes_start: bool,

    /// The UDP addresses to listen on for peers. The only member of a cluster does not open them.
    pub peer_listen: Vec<SocketAddr>,
    /// The TLS configuration for peers.
    pub peer_tls: PeerTls,
    /// Further restrictions and certificates for peer TLS.
    pub peer_tls_options: PeerTlsOptions,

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

    /// `--quota-backend-bytes`: writes to this member may not grow the live data beyond this many
    /// bytes. The default is a share of the machine's or cgroup's memory, up to 8 GiB. `None`
    /// disables the quota.
    pub quota_bytes: Option<u64>,
    /// While `quota_bytes` has this value, it is not a choice. It then grows to a quarter of the
    /// smallest member's disk, from cluster format 6 on.
    pub default_quota_bytes: Option<u64>,
    /// The memory within which the log and the caches must fit, by default that of the machine or
    /// cgroup. With `None`, they have their full sizes.
    pub memory: Option<MemoryLimit>,
    /// `--auto-compaction-*`: how much v3 history to keep while this member leads.
    pub auto_compaction: Option<AutoCompaction>,
    /// The limits and timeouts of core.
    pub core: Config,
    /// Whether checkpoints grow with the store, up to four times `core.checkpoint_bytes`, and
    /// shrink when memory is short. Turn it off to fix their size, as `--checkpoint-bytes` does.
    pub scales_checkpoints: bool,
    /// A checkpoint that takes longer than this causes a warning, repeated at this interval.
    pub checkpoint_warning_interval: Duration,
    /// The sizes and numbers of WAL segments.
    pub wal: WalLimits,
    /// Disk space that is reserved, and released when the disk is full so that writes in progress
    /// can finish. Zero disables the reserve.
    pub reserve_bytes: u64,
    /// `--backup-log-bytes`: the most disk space for the log that is retained while a continuous
    /// backup runs.
    pub backup_log_bytes: u64,
    /// The most bytes of history that this member fetches with a snapshot. It skips older events.
    pub snapshot_history_bytes: u64,

    /// The limit on requests queued for the driver. Further ones fail with `Busy`.
    pub inbox_max: usize,
    /// How long a request may take before it fails with `Dropped`, with an unknown outcome. The
    /// default is etcd's: 5 s and two default election timeouts.
    pub request_timeout: Duration,
    /// The limit on a watcher's unread events. At the limit, delivery pauses until it has read half
    /// of them, and later events wait in history. A large event counts once more for every 16 KiB.
    pub watch_credit: u32,

    /// Whether the event loop and the connections to members run as tasks of the caller's runtime
    /// instead of on their own threads. On a current-thread runtime, requests and peer messages
    /// then cross no thread boundary. That runtime must keep running until the member has stopped,
    /// and a task that blocks it can cause an election.
    pub drive_on_runtime: bool,
    /// Whether the event loop shares one thread with the connections to members, which is faster on
    /// few cores. The caller's tasks still cannot delay either.
    pub drive_on_peer_thread: bool,
}

impl Options {
    /// The server's defaults, for a single member in `data_dir`. Reads the memory limit of the
    /// machine and the cgroup.
    #[must_use]
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        let name = "default".to_owned();
        let peer_urls = vec!["http://localhost:2380".to_owned()];
        let core = Config::default();
        // The share that the server gives to its clients is left to the embedding program.
        let memory_bytes = memory_limit();
        let client_bytes = default_client_bytes(memory_bytes);
        let quota_bytes = Some(default_quota(client_bytes));
        Self {
            data_dir: data_dir.into(),
            wal_dir: None,
            cluster: BTreeMap::from([(name.clone(), peer_urls)]),
            name,
            token: "etcd-cluster".to_owned(),
            join: false,
            permit: Permit::Unneeded,
            cluster_format: ClusterFormat::MAX,
            leader_priority: 0,
            completes_start: true,
            peer_listen: Vec::new(),
            peer_tls: PeerTls::SelfMade,
            peer_tls_options: PeerTlsOptions::default(),
            force_new_cluster: false,
            forces_another_member: false,
            replaces_cluster: None,
            bump_revision: None,
            quota_bytes,
            default_quota_bytes: quota_bytes,
            memory: memory_bytes.map(|bytes| {
                MemoryLimit::new(bytes, client_bytes).holding(data_within(bytes, client_bytes))
            }),
            auto_compaction: None,
            request_timeout: Duration::from_secs(5) + 2 * core.election_timeout,
            core,
            scales_checkpoints: true,
            checkpoint_warning_interval: Duration::from_secs(60),
            wal: WalLimits::default(),
            reserve_bytes: 64 << 20,
            backup_log_bytes: backup_log::BYTES_DEFAULT,
            // More would delay a member's return by minutes, for revisions that the other members
            // still have.
            snapshot_history_bytes: 1 << 30,
            inbox_max: 65_536,
            watch_credit: 64,
            drive_on_runtime: false,
            drive_on_peer_thread: false,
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

//! Settings added after version 0.1.0.
//!
//! Other crates can construct [`Options`](super::Options), so adding fields to it would break them.
//! These settings are kept in a private field of its `cluster` instead.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorate_core::membership::ClusterFormat;
use quorate_core::store::backup::INDEX_MAX;
use quorate_runtime::PeerTlsOptions;
use rustls::SupportedProtocolVersion;

use super::data_dir::{self, Bypassed, EtcdData};
use super::flags::Flags;
use super::sources::Sources;
use super::v3::{Http2Options, V3Options};
use super::warnings::Warnings;
use super::{HashCheckOptions, LogOptions, TraceOptions, UsageError, memory, shared, tls, values};

/// The limit for `--bump-revision`, which leaves half of the index range for later writes.
const BUMP_MAX: u64 = INDEX_MAX / 2;

/// Further validated settings; see [`Options::extended`](super::Options::extended).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extended {
    /// Whether this member keeps its data but becomes the only member of a new cluster.
    pub force_new_cluster: bool,
    pub(crate) replaces_cluster: Option<u64>,
    pub(crate) bump_revision: Option<u64>,
    /// The highest cluster format that this member agrees to activate.
    pub cluster_format: ClusterFormat,
    /// Further restrictions and certificates for peer TLS.
    pub peer_tls: PeerTlsOptions,
    /// The TLS versions for TCP listeners and for a proxy's connections.
    pub tls_versions: Vec<&'static SupportedProtocolVersion>,
    pub(super) bypassed: Vec<Bypassed>,
    pub(crate) etcd_data: EtcdData,
    pub(crate) handles_sighup: bool,
    /// The quota for live data in bytes, unless it is disabled.
    pub quota_bytes: Option<u64>,
    /// Whether no flag has set the quota, in which case the data on disk may raise it at startup.
    pub(crate) has_default_quota: bool,
    /// The memory budget for all clients.
    pub client_memory_bytes: usize,
    /// Whether the v2 API is served.
    pub enable_v2: bool,
    /// Whether the web console is served.
    pub enable_ui: bool,
    /// Whether `https` client URLs also serve HTTP/3.
    pub http3: bool,
    /// The file that records every write, if any.
    pub audit_log_file: Option<PathBuf>,
    pub(crate) backup_log_bytes: u64,
    pub(crate) leader_priority: u16,
    pub(crate) wal_dir: Option<PathBuf>,
    /// Whether checkpoints grow with the store, because no flag has fixed their size.
    pub(crate) scales_checkpoints: bool,
    /// Whether a flag has fixed the log for lagging followers, whatever the memory.
    pub(crate) has_fixed_log: bool,
    pub(crate) logs: LogOptions,
    /// `None` if tracing is off.
    pub(crate) trace: Option<TraceOptions>,
    pub(crate) hash_check: HashCheckOptions,
    pub(crate) http2: Http2Options,
    pub(crate) doubts: Vec<String>,
    pub(crate) shared_settings: BTreeMap<String, String>,
    /// `None` if the configuration came from a pipe, which cannot be read again.
    pub(crate) sources: Option<Sources>,
    /// Settings of the v3 API.
    pub v3: V3Options,
}

impl Extended {
    pub(super) fn check(flags: &Flags, warnings: &mut Warnings) -> Result<Self, UsageError> {
        let formats = [1, 2, 3, 4, 5].map(ClusterFormat);
        let cluster_format = flags.one_of("cluster-format", formats);
        if cluster_format < ClusterFormat::V3 && !flags.is_on("enable-v2") {
            return Err(UsageError::new(
                "--enable-v2=false leaves no API, because v3 needs --cluster-format 3",
            ));
        }
        let client_memory_bytes = flags.read("client-memory-bytes", memory::client_bytes)?;
        let quota = flags.read("quota-backend-bytes", values::quota)?;
        Ok(Self {
            force_new_cluster: flags.is_on("force-new-cluster")
                || flags.is_given("force-new-cluster-on")
                    && flags.text("force-new-cluster-on") == flags.text("name"),
            replaces_cluster: flags.read_given("replaces-cluster", values::cluster_id)?,
            bump_revision: (flags.is_given("bump-revision"))
                .then(|| flags.number("bump-revision", values::count, 0..=BUMP_MAX))
                .transpose()?,
            cluster_format,
            peer_tls: tls::peer_options(flags)?,
            tls_versions: tls::versions(flags)?,
            bypassed: data_dir::bypassed(flags),
            etcd_data: EtcdData::new(flags, warnings),
            handles_sighup: true,
            quota_bytes: match quota {
                Some(0) => Some(memory::default_quota(client_memory_bytes as u64)),
                quota => quota,
            },
            has_default_quota: quota == Some(0),
            client_memory_bytes,
            scales_checkpoints: !flags.is_given("checkpoint-bytes"),
            has_fixed_log: flags.is_given("log-retention-bytes"),
            enable_v2: flags.is_on("enable-v2"),
            enable_ui: flags.is_on("enable-ui"),
            http3: flags.is_on("http3"),
            audit_log_file: flags.path("audit-log-file"),
            wal_dir: flags.path("wal-dir"),
            backup_log_bytes: flags.read("backup-log-bytes", values::bytes)?,
            leader_priority: flags.number("leader-priority", values::count, 0..=u16::MAX.into())?,
            logs: LogOptions::check(flags, warnings)?,
            trace: TraceOptions::check(flags, warnings),
            hash_check: HashCheckOptions::check(flags, warnings)?,
            http2: Http2Options::check(flags)?,
            doubts: Vec::new(),
            shared_settings: shared::settings(flags),
            sources: None,
            v3: V3Options::check(flags, warnings)?,
        })
    }
}

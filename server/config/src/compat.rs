//! The released form of the configuration, and its conversion from and to [`Settings`].
//!
//! Other crates can construct [`Options`], so it cannot gain a field. It carries the parsed
//! settings in a private field of its `cluster`, and its own fields override them.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::PathBuf;
use std::time::Duration;

use quorate_core::membership::ClusterFormat;
use quorate_core::store;
use quorate_runtime::PeerTlsOptions;
use rustls::SupportedProtocolVersion;

use super::{
    ClientTls, Cluster, Hosts, Listen, LocalReads, LogFormat, Origins, ProxyOptions, Settings,
    V3Options,
};

/// The validated configuration of a member or proxy.
#[derive(Clone, Debug)]
pub struct Options {
    /// The bootstrap and peer configuration.
    pub cluster: Cluster,
    /// The proxy configuration.
    pub proxy: ProxyOptions,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The client listeners.
    pub listen: Vec<Listen>,
    /// Additional listeners for metrics.
    pub listen_metrics: Vec<Listen>,
    /// The origins whose web pages may read responses.
    pub cors: Origins,
    /// The host names accepted in requests without TLS.
    pub host_whitelist: Hosts,
    /// The client URLs that this member advertises. If a program leaves none, the member
    /// advertises the bound address of its first TCP listener.
    pub advertise_client_urls: Vec<String>,
    /// The TLS configuration for `https` listeners, if there are any.
    pub client_tls: Option<ClientTls>,
    /// The time between the leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// How long a follower waits for the leader before it starts an election.
    pub election_timeout: Duration,
    /// The largest value, in bytes.
    pub value_bytes_max: usize,
    /// How long events stay in history. This and the next two limits are cluster-wide, and `None`
    /// keeps the cluster's current value.
    pub history_age: Option<Duration>,
    /// How many bytes of history are kept.
    pub history_bytes: Option<u64>,
    /// How many events are kept; 0 means no limit.
    pub history_events: Option<u64>,
    /// Whether `quorum=false` is honored.
    pub local_reads: LocalReads,
    /// The amount of new log, in bytes, that triggers a checkpoint.
    pub checkpoint_bytes: usize,
    /// Bytes of log kept in memory for lagging followers.
    pub log_bytes_max: usize,
    /// How old a change may get before it triggers a checkpoint.
    pub checkpoint_interval: Duration,
    /// The size of a WAL segment.
    pub segment_bytes: u64,
    /// Disk space reserved for use when the disk is full.
    pub reserve_bytes: u64,
    /// The limit on concurrent client connections.
    pub connections_max: usize,
    /// Threads that serve clients; 0 chooses by the number of cores.
    pub worker_threads: usize,
    /// Whether `/metrics` includes the optional, more detailed metrics.
    pub extensive_metrics: bool,
    /// Requests slower than this are logged; 0 disables that.
    pub slow_requests: Duration,
    /// The log level, as a `tracing` filter.
    pub log_level: &'static str,
    /// The log format.
    pub log_format: LogFormat,
    /// Configuration warnings, to be logged once logging is set up.
    pub warnings: Vec<String>,
}

/// Further validated settings; see [`Options::extended`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extended {
    /// Whether this member keeps its data but becomes the only member of a new cluster.
    pub force_new_cluster: bool,
    /// The highest cluster format that this member agrees to activate.
    pub cluster_format: ClusterFormat,
    /// Further restrictions and certificates for peer TLS.
    pub peer_tls: PeerTlsOptions,
    /// The TLS versions for TCP listeners and for a proxy's connections.
    pub tls_versions: Vec<&'static SupportedProtocolVersion>,
    /// The quota for live data in bytes, unless it is disabled.
    pub quota_bytes: Option<u64>,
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
    /// Settings of the v3 API.
    pub v3: V3Options,
    parsed: Settings,
}

// These impls are part of the released API, also for `Cluster`. The compiler does not derive them
// because cipher suites refer to trait objects, but those are constants that no panic can change.
impl RefUnwindSafe for Extended {}
impl UnwindSafe for Extended {}

impl Options {
    /// The settings that have no field of their own here.
    #[must_use]
    pub const fn extended(&self) -> &Extended {
        (self.cluster.extended.as_ref()).expect("a program gets a cluster only within options")
    }

    /// Whether `--dry-run` is set, so that the program is to call `quorate::server::dry_run`
    /// instead of starting.
    #[must_use]
    pub const fn is_dry_run(&self) -> bool {
        self.extended().parsed.is_dry_run
    }

    /// Leaves SIGHUP to the embedding program. Changed certificates are still reloaded.
    #[doc(hidden)]
    pub const fn ignore_sighup(&mut self) {
        if let Some(extended) = &mut self.cluster.extended {
            extended.parsed.handles_sighup = false;
        }
    }

    /// Applies the flags to the cluster-wide settings `known`. Unset flags keep the current value,
    /// so that this member does not undo another member's flags.
    #[must_use]
    pub fn settings(&self, known: &store::Settings) -> store::Settings {
        Settings::from(self).history_limits(known)
    }
}

impl From<Settings> for Options {
    fn from(mut settings: Settings) -> Self {
        // Warnings are no part of the cluster's configuration, which programs can compare.
        let parsed = Settings {
            warnings: Vec::new(),
            ..settings.clone()
        };
        settings.cluster.extended = Some(Box::new(Extended {
            force_new_cluster: settings.force_new_cluster,
            cluster_format: settings.cluster_format,
            peer_tls: settings.peer_tls,
            tls_versions: settings.tls_versions,
            quota_bytes: settings.quota_bytes,
            client_memory_bytes: settings.client_memory_bytes,
            enable_v2: settings.enable_v2,
            enable_ui: settings.enable_ui,
            http3: settings.http3,
            audit_log_file: settings.audit_log_file,
            v3: settings.v3,
            parsed,
        }));
        Self {
            cluster: settings.cluster,
            proxy: settings.proxy,
            data_dir: settings.data_dir,
            listen: settings.listen,
            listen_metrics: settings.listen_metrics,
            cors: settings.cors,
            host_whitelist: settings.host_whitelist,
            advertise_client_urls: settings.advertise_client_urls,
            client_tls: settings.client_tls,
            heartbeat_interval: settings.heartbeat_interval,
            election_timeout: settings.election_timeout,
            value_bytes_max: settings.value_bytes_max,
            history_age: settings.history_age,
            history_bytes: settings.history_bytes,
            history_events: settings.history_events,
            local_reads: settings.local_reads,
            checkpoint_bytes: settings.checkpoint_bytes,
            log_bytes_max: settings.log_bytes_max,
            checkpoint_interval: settings.checkpoint_interval,
            segment_bytes: settings.segment_bytes,
            reserve_bytes: settings.reserve_bytes,
            connections_max: settings.connections_max,
            worker_threads: settings.worker_threads,
            extensive_metrics: settings.extensive_metrics,
            slow_requests: settings.slow_requests,
            log_level: settings.log_level,
            log_format: settings.log_format,
            warnings: settings.warnings,
        }
    }
}

impl From<&Options> for Settings {
    fn from(options: &Options) -> Self {
        let (parsed, options) = (options.extended().parsed.clone(), options.clone());
        Self {
            cluster: options.cluster,
            proxy: options.proxy,
            data_dir: options.data_dir,
            listen: options.listen,
            listen_metrics: options.listen_metrics,
            cors: options.cors,
            host_whitelist: options.host_whitelist,
            advertise_client_urls: options.advertise_client_urls,
            client_tls: options.client_tls,
            heartbeat_interval: options.heartbeat_interval,
            election_timeout: options.election_timeout,
            value_bytes_max: options.value_bytes_max,
            history_age: options.history_age,
            history_bytes: options.history_bytes,
            history_events: options.history_events,
            local_reads: options.local_reads,
            checkpoint_bytes: options.checkpoint_bytes,
            log_bytes_max: options.log_bytes_max,
            checkpoint_interval: options.checkpoint_interval,
            segment_bytes: options.segment_bytes,
            reserve_bytes: options.reserve_bytes,
            connections_max: options.connections_max,
            worker_threads: options.worker_threads,
            extensive_metrics: options.extensive_metrics,
            slow_requests: options.slow_requests,
            log_level: options.log_level,
            log_format: options.log_format,
            warnings: options.warnings,
            ..parsed
        }
    }
}

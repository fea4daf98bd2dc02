//! The validated configuration of a member or proxy.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_core::membership::{ClusterFormat, UPGRADE_ADVICE};
use quorate_core::store::backup::INDEX_MAX;
use quorate_runtime::PeerTlsOptions;
use quorate_runtime::internal::HistoryLimits;
use quorate_util::memory::default_quota;
use rustls::SupportedProtocolVersion;

use super::access::{Hosts, Origins};
use super::cluster::Cluster;
use super::data_dir::{self, Bypassed, EtcdData};
use super::flags::Flags;
use super::proxy::ProxyOptions;
use super::sources::Sources;
use super::tls::ClientTls;
use super::urls::{Listen, client_urls, http_listens, listens, unreachable};
use super::v3::{Http2Options, V3Options};
use super::warnings::{Refusals, Warnings};
use super::{LogOptions, TraceOptions, UsageError, memory, shared, tls, values};

/// The size limit for a request body. An event can hold two values of this size, and the frame
/// limits for peers and snapshots allow for that.
pub const BODY_BYTES_MAX: usize = 10 << 20;

/// The memory limit for all request bodies that are assembled from several frames.
pub const BODIES_BYTES_MAX: usize = 256 << 20;

/// With smaller WAL segments, switching between them would dominate the cost of writing.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Zero-filling larger segments would make startup too slow.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// A larger reserve could also take too long to fill at startup.
const RESERVE_BYTES_MAX: u64 = 64 << 30;

/// The limit for `--bump-revision`, which leaves half of the index range for later writes.
const BUMP_MAX: u64 = INDEX_MAX / 2;

/// More threads would only add contention.
const WORKER_THREADS_MAX: u64 = 1024;

/// The validated configuration of a member or proxy.
///
/// Choose its values by passing flags to [`parse`](crate::parse). The fields are public for the
/// server's own crates, and may change in any release.
#[derive(Clone, Debug)]
pub struct Settings {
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
    /// keeps a value that another member has set.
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
    /// Whether this member keeps its data but becomes the only member of a new cluster.
    pub force_new_cluster: bool,
    /// Whether that is for another member to do, which shares these flags.
    pub forces_another_member: bool,
    /// `--dry-run`.
    pub is_dry_run: bool,
    /// The ID of the cluster that a forced recovery replaces.
    pub replaces_cluster: Option<u64>,
    /// By how much a forced recovery raises the revision.
    pub bump_revision: Option<u64>,
    /// The highest cluster format that this member agrees to activate.
    pub cluster_format: ClusterFormat,
    /// Further restrictions and certificates for peer TLS.
    pub peer_tls: PeerTlsOptions,
    /// The TLS versions for TCP listeners and for a proxy's connections.
    pub tls_versions: Vec<&'static SupportedProtocolVersion>,
    /// Other directories in which this member's data may be.
    pub bypassed: Vec<Bypassed>,
    /// The file that remembers the data directory of a member from `quoratectl init`.
    pub data_dir_note: Option<PathBuf>,
    /// The configuration file, if it is named as in a folder from `quoratectl init`.
    pub init_file: Option<PathBuf>,
    /// Whether it listens only on loopback by default, where 0.6.0 listened elsewhere: in the
    /// container image, or because an `ETCD_*` variable with listen URLs is ignored.
    pub lacks_listen_urls: bool,
    /// What to do with a data directory of etcd.
    pub etcd_data: EtcdData,
    /// Whether the server handles SIGHUP, unlike one that a program embeds.
    pub handles_sighup: bool,
    /// The quota for live data in bytes, unless it is disabled.
    pub quota_bytes: Option<u64>,
    /// Whether no flag has set the quota, in which case the data on disk may raise it at startup.
    pub has_default_quota: bool,
    /// The memory budget for all clients.
    pub client_memory_bytes: usize,
    /// Whether the v2 API is served.
    pub enable_v2: bool,
    /// Whether it is also served on `--listen-client-http-urls`, which takes `--enable-v2`.
    pub enable_v2_on_http_urls: bool,
    /// Whether the web console is served.
    pub enable_ui: bool,
    /// Whether `https` client URLs also serve HTTP/3.
    pub http3: bool,
    /// The file that records every write, if any.
    pub audit_log_file: Option<PathBuf>,
    /// The most log that is retained for a continuous backup.
    pub backup_log_bytes: u64,
    /// `--leader-priority`.
    pub leader_priority: u16,
    /// `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    /// Whether checkpoints grow with the store, because no flag has fixed their size.
    pub scales_checkpoints: bool,
    /// Whether a flag has fixed the log for lagging followers, whatever the memory.
    pub has_fixed_log: bool,
    /// The outputs of the log.
    pub logs: LogOptions,
    /// `None` if tracing is off.
    pub trace: Option<TraceOptions>,
    /// The limits and pings of HTTP/2 connections.
    pub http2: Http2Options,
    /// The refused settings. Only a dry run has any.
    pub refusals: Refusals,
    /// Bitnami's variable for root's password, if it is set. No key is then served while
    /// authentication is off.
    pub root_password_variable: Option<&'static str>,
    /// The values of the flags that members are expected to share.
    pub shared_settings: BTreeMap<String, String>,
    /// `None` if the configuration came from a pipe, which cannot be read again.
    pub sources: Option<Sources>,
    /// Settings of the v3 API.
    pub v3: V3Options,
}

/// `--local-reads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalReads {
    /// A read with `quorum=false` is served from this member's local state.
    Asked,
    /// Every read is linearizable.
    Never,
}

/// `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable on a terminal, otherwise JSON.
    Auto,
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}

impl Settings {
    /// Leaves SIGHUP to the program that embeds the server. Changed certificates are still
    /// reloaded.
    pub const fn ignore_sighup(&mut self) {
        self.handles_sighup = false;
    }

    /// The certificate and trusted CAs for requests to the peer ports of other members.
    pub fn peer_trust(&self) -> quorate_client::Trust {
        let (mut pair, mut trusted_ca) = (self.peer_tls.client_pair.clone(), None);
        if let Some(tls) = ClientTls::for_peers(&self.cluster.tls) {
            (pair, trusted_ca) = (pair.or(tls.pair), tls.trusted_ca);
        }
        quorate_client::Trust { pair, trusted_ca }
    }

    /// The path of a proxy's saved member list. Its location and format are those of etcd's proxy.
    pub fn proxy_members_path(&self) -> PathBuf {
        self.data_dir.join("proxy/cluster")
    }

    /// The limits on history that the flags ask for.
    #[must_use]
    pub const fn history_limits(&self) -> HistoryLimits {
        HistoryLimits {
            age: self.history_age,
            bytes: self.history_bytes,
            events: self.history_events,
            compaction: self.v3.auto_compaction,
        }
    }

    pub(super) fn check(flags: &Flags, warnings: &mut Warnings) -> Result<Self, UsageError> {
        let cluster = Cluster::check(flags, warnings)?;
        let cluster_format = flags.read("cluster-format", cluster_format)?;
        let client_memory_bytes = flags.read("client-memory-bytes", memory::client_bytes)?;
        let quota = flags.read("quota-backend-bytes", values::quota)?;
        let (heartbeat_interval, election_timeout) = timing(flags)?;
        let listen = client_urls("listen-client-urls", flags.text("listen-client-urls"))?;
        let mut listen = listens("listen-client-urls", listen)?;
        let listen_metrics = if flags.is_given("listen-metrics-urls") {
            let urls = client_urls("listen-metrics-urls", flags.text("listen-metrics-urls"))?;
            listens("listen-metrics-urls", urls)?
        } else {
            Vec::new()
        };
        let advertise_client_urls = if flags.is_given("advertise-client-urls") {
            client_urls("advertise-client-urls", flags.text("advertise-client-urls"))?
        } else {
            // Remote clients cannot use a socket file, so advertise one only as a last resort.
            let is_tcp = |listen: &Listen| listen.socket_path().is_none();
            let has_tcp = listen.iter().any(is_tcp);
            let usable = listen.iter().filter(|listen| is_tcp(listen) == has_tcp);
            usable.map(|listen| listen.url.clone()).collect()
        };
        let enable_v2_on_http_urls = flags.is_given("enable-v2") && serves_v2(flags);
        if flags.is_given("listen-client-http-urls") {
            let serves_keys = enable_v2_on_http_urls || flags.is_on("enable-grpc-gateway");
            let urls = flags.text("listen-client-http-urls");
            listen.extend(http_listens(urls, &listen, serves_keys)?);
        }
        warnings
            .all
            .extend(unreachable(&listen, &advertise_client_urls));
        let client_tls = ClientTls::check(
            flags,
            &listen,
            &listen_metrics,
            &advertise_client_urls,
            warnings,
        )?;
        tls::check_http3(flags, &listen)?;
        let checkpoint_interval = flags.read("checkpoint-interval", values::duration)?;
        if checkpoint_interval.is_zero() {
            return Err(UsageError::new("--checkpoint-interval must be above 0"));
        }
        let levels = ["debug", "info", "warn", "error", "error", "error"];
        let log_level = flags.one_of("log-level", levels);
        let formats = [
            LogFormat::Auto,
            LogFormat::Human,
            LogFormat::Human,
            LogFormat::Json,
        ];
        let segments = SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX;
        let (any, nonzero) = (0..=u64::MAX, 1..=u64::MAX);
        Ok(Self {
            force_new_cluster: flags.is_on("force-new-cluster")
                || flags.is_given("force-new-cluster-on")
                    && flags.text("force-new-cluster-on") == flags.text("name"),
            forces_another_member: flags.is_given("force-new-cluster-on")
                && flags.text("force-new-cluster-on") != flags.text("name"),
            is_dry_run: false,
            replaces_cluster: flags.read_given("replaces-cluster", values::cluster_id)?,
            bump_revision: (flags.is_given("bump-revision"))
                .then(|| flags.number("bump-revision", values::count, 0..=BUMP_MAX))
                .transpose()?,
            cluster_format,
            peer_tls: tls::peer_options(flags)?,
            tls_versions: tls::versions(flags)?,
            bypassed: data_dir::bypassed(flags),
            data_dir_note: data_dir::note(flags),
            init_file: data_dir::init_file(flags),
            lacks_listen_urls: data_dir::is_image(flags) && !flags.is_given("listen-client-urls"),
            etcd_data: EtcdData::new(flags)?,
            handles_sighup: true,
            quota_bytes: match quota {
                Some(0) => Some(default_quota(client_memory_bytes as u64)),
                quota => quota,
            },
            has_default_quota: quota == Some(0),
            client_memory_bytes,
            scales_checkpoints: !flags.is_given("checkpoint-bytes"),
            has_fixed_log: flags.is_given("log-retention-bytes"),
            enable_v2: serves_v2(flags),
            enable_v2_on_http_urls,
            enable_ui: flags.is_on("enable-ui"),
            http3: flags.is_on("http3"),
            audit_log_file: flags.path("audit-log-file"),
            wal_dir: data_dir::wal_dir(flags),
            backup_log_bytes: flags.read("backup-log-bytes", values::bytes)?,
            leader_priority: flags.number("leader-priority", values::count, 0..=u16::MAX.into())?,
            logs: LogOptions::check(flags, warnings)?,
            trace: TraceOptions::check(flags)?,
            http2: Http2Options::check(flags)?,
            refusals: Refusals::default(),
            root_password_variable: None,
            shared_settings: shared::settings(flags),
            sources: None,
            v3: V3Options::check(flags)?,
            data_dir: data_dir::resolve(flags),
            cluster,
            proxy: ProxyOptions::check(flags, warnings)?,
            listen,
            listen_metrics,
            cors: (flags.read_given("cors", Origins::parse)?).unwrap_or(Origins::NONE),
            host_whitelist: match flags.is_given("host-whitelist") {
                true => Hosts::parse(flags.text("host-whitelist")),
                false => Hosts::advertised(&advertise_client_urls),
            },
            advertise_client_urls,
            client_tls,
            heartbeat_interval,
            election_timeout,
            value_bytes_max: value_limit(flags, warnings)?,
            history_age: flags.read_given("history-age", values::duration)?,
            history_bytes: flags.read_given("history-bytes", values::bytes)?,
            history_events: flags.read_given("history-events", values::count)?,
            local_reads: flags.one_of("local-reads", [LocalReads::Asked, LocalReads::Never]),
            checkpoint_bytes: flags.number("checkpoint-bytes", values::bytes, nonzero.clone())?,
            log_bytes_max: flags.number("log-retention-bytes", values::bytes, any)?,
            checkpoint_interval,
            segment_bytes: flags.number("wal-segment-bytes", values::bytes, segments)?,
            reserve_bytes: flags.number(
                "disk-reserve-bytes",
                values::bytes,
                0..=RESERVE_BYTES_MAX,
            )?,
            connections_max: flags.number("max-connections", values::count, nonzero)?,
            worker_threads: flags.number(
                "worker-threads",
                values::count,
                0..=WORKER_THREADS_MAX,
            )?,
            extensive_metrics: flags.one_of("metrics", [false, true]),
            slow_requests: flags.read("log-slow-requests", values::duration)?,
            log_level: if flags.is_on("debug") {
                "debug"
            } else {
                log_level
            },
            log_format: flags.one_of("log-format", formats),
            warnings: Vec::new(),
        })
    }
}

fn cluster_format(text: &str) -> Result<ClusterFormat, String> {
    let (min, max) = (ClusterFormat::MIN, ClusterFormat::MAX);
    match text.parse().map(ClusterFormat) {
        Ok(format) if format < min => Err(format!(
            "this version needs format {min} or higher; {UPGRADE_ADVICE}"
        )),
        Ok(format) if format <= max => Ok(format),
        Ok(_) | Err(_) => Err(format!("expected a format of at most {max}")),
    }
}

/// Whether v2 is served. Turning the gateway off is how etcd is kept from serving keys over HTTP.
pub(super) fn serves_v2(flags: &Flags) -> bool {
    if flags.is_given("enable-v2") {
        flags.is_on("enable-v2")
    } else {
        flags.is_on("enable-grpc-gateway")
    }
}

fn timing(flags: &Flags) -> Result<(Duration, Duration), UsageError> {
    const ELECTION_MAX: Duration = Duration::from_secs(50);
    let heartbeat = flags.read("heartbeat-interval", values::millis)?;
    let election = flags.read("election-timeout", values::millis)?;
    if heartbeat.is_zero() || election / 5 < heartbeat || election > ELECTION_MAX {
        return Err(UsageError::new(format!(
            "invalid --election-timeout ({} ms) or --heartbeat-interval ({} ms): the interval \
             must be above 0, and the timeout at least five times the interval and at most 50000 \
             ms",
            election.as_millis(),
            heartbeat.as_millis()
        )));
    }
    Ok((heartbeat, election))
}

/// `--max-request-bytes`. etcd accepts any value, so one that is out of range only warns.
fn value_limit(flags: &Flags, warnings: &mut Warnings) -> Result<usize, UsageError> {
    let wanted = flags.read("max-request-bytes", values::bytes)?;
    if let Ok(limit @ 1..=BODY_BYTES_MAX) = usize::try_from(wanted) {
        return Ok(limit);
    }
    warnings.push(format!(
        "--max-request-bytes={wanted} is out of range; using the maximum, {BODY_BYTES_MAX}"
    ));
    Ok(BODY_BYTES_MAX)
}

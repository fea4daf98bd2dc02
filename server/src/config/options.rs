//! The validated configuration of a member or proxy.

use std::path::PathBuf;
use std::time::Duration;

use quorate_core::store::Settings;

use super::UsageError;
use super::access::{Hosts, Origins};
use super::cluster::Cluster;
use super::data_dir;
use super::extended::Extended;
use super::flags::Flags;
use super::proxy::ProxyOptions;
use super::tls::ClientTls;
use super::urls::{Listen, client_urls, listens, unreachable};
use super::values;

/// The largest body read, in bytes. An event may have two values of that size, and peers and
/// snapshots take frames large enough for it.
pub const BODY_BYTES_MAX: usize = 10 << 20;

/// Bytes of bodies in pieces that are read at one time.
pub(crate) const BODIES_BYTES_MAX: usize = 256 << 20;

/// Smaller segments would be changed more often than written to.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Larger ones take longer to write in advance than anybody waits for a start.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// The same.
const RESERVE_BYTES_MAX: u64 = 64 << 30;

/// More only get in each other's way.
const WORKER_THREADS_MAX: u64 = 1024;

/// Everything the server needs to know to start.
#[derive(Clone, Debug)]
pub struct Options {
    /// Who founds the cluster, and how its members speak to each other.
    pub cluster: Cluster,
    /// Whether this is a proxy, and how.
    pub proxy: ProxyOptions,
    /// Where the data is.
    pub data_dir: PathBuf,
    /// Where clients are served.
    pub listen: Vec<Listen>,
    /// Where metrics are served besides.
    pub listen_metrics: Vec<Listen>,
    /// Whose web pages may read answers.
    pub cors: Origins,
    /// What this server may be called without TLS.
    pub host_whitelist: Hosts,
    /// What clients are told, as URLs.
    pub advertise_client_urls: Vec<String>,
    /// How they are served on `https` URLs, if there are any.
    pub client_tls: Option<ClientTls>,
    /// Between heartbeats.
    pub heartbeat_interval: Duration,
    /// Without a leader before an election.
    pub election_timeout: Duration,
    /// The largest value, in bytes.
    pub value_bytes_max: usize,
    /// How long changes stay in history. All members share this and the next two: one that is not
    /// given stays as it is.
    pub history_age: Option<Duration>,
    /// How many bytes of history are kept.
    pub history_bytes: Option<u64>,
    /// How many events are kept; 0 is no limit.
    pub history_events: Option<u64>,
    /// Whether `quorum=false` is heeded.
    pub local_reads: LocalReads,
    /// Bytes of log that make a checkpoint due.
    pub checkpoint_bytes: usize,
    /// Bytes of log kept in memory for members that lag.
    pub log_bytes_max: usize,
    /// The age of a change that makes a checkpoint due.
    pub checkpoint_interval: Duration,
    /// Bytes of one segment of the log.
    pub segment_bytes: u64,
    /// Bytes held in reserve for when the disk is full.
    pub reserve_bytes: u64,
    /// Client connections open at once.
    pub connections_max: usize,
    /// Threads that serve clients; 0 chooses by the number of cores.
    pub worker_threads: usize,
    /// Whether `/metrics` has more than it must.
    pub extensive_metrics: bool,
    /// How long a request takes that is logged; 0 logs none.
    pub slow_requests: Duration,
    /// What is logged, in the words of `tracing`.
    pub log_level: &'static str,
    /// How it is logged.
    pub log_format: LogFormat,
    /// What to say once logging works.
    pub warnings: Vec<String>,
}

/// `--local-reads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalReads {
    /// A read with `quorum=false` is answered from this member's own state.
    Asked,
    /// Every read is linearizable.
    Never,
}

/// `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people on a terminal, JSON elsewhere.
    Auto,
    /// For people.
    Human,
    /// One JSON object a line.
    Json,
}

impl Options {
    /// The settings that have no field of their own here.
    #[must_use]
    pub const fn extended(&self) -> &Extended {
        &self.cluster.extended
    }

    /// What all members share, as `known`, with what the flags say of it: one that is not given
    /// must not undo what another member was given.
    #[must_use]
    pub fn settings(&self, known: &Settings) -> Settings {
        Settings {
            history_age: self.history_age.unwrap_or(known.history_age),
            history_bytes: self.history_bytes.unwrap_or(known.history_bytes),
            history_events: self.history_events.unwrap_or(known.history_events),
            ..known.clone()
        }
    }

    /// Refuses a new data directory if the configuration also points to one that holds data.
    pub(crate) fn check_data_dir(&self) -> Result<(), UsageError> {
        data_dir::check(&self.data_dir, &self.extended().bypassed)
    }

    pub(super) fn check(flags: &Flags, mut warnings: Vec<String>) -> Result<Self, UsageError> {
        let cluster = Cluster::check(flags, &mut warnings)?;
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
        if flags.is_given("listen-client-http-urls") {
            let flag = "listen-client-http-urls";
            let mut urls: Vec<_> = listen.into_iter().map(|listen| listen.url).collect();
            urls.extend(client_urls(flag, flags.text(flag))?);
            listen = listens(flag, urls)?;
        }
        warnings.extend(unreachable(&listen, &advertise_client_urls));
        let client_tls = ClientTls::check(
            flags,
            &listen,
            &listen_metrics,
            &advertise_client_urls,
            &mut warnings,
        )?;
        super::tls::check_http3(flags, &listen)?;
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
        let (any, some) = (0..=u64::MAX, 1..=u64::MAX);
        Ok(Self {
            data_dir: flags
                .path("data-dir")
                .unwrap_or_else(|| format!("{}.quorate", cluster.name).into()),
            cluster,
            proxy: ProxyOptions::check(flags, &mut warnings)?,
            listen,
            listen_metrics,
            cors: flags.read("cors", Origins::parse)?,
            host_whitelist: Hosts::parse(flags.text("host-whitelist")),
            advertise_client_urls,
            client_tls,
            heartbeat_interval,
            election_timeout,
            value_bytes_max: value_limit(flags, &mut warnings)?,
            history_age: flags.read_given("history-age", values::duration)?,
            history_bytes: flags.read_given("history-bytes", values::bytes)?,
            history_events: flags.read_given("history-events", values::count)?,
            local_reads: flags.one_of("local-reads", [LocalReads::Asked, LocalReads::Never]),
            checkpoint_bytes: flags.number("checkpoint-bytes", values::bytes, some.clone())?,
            log_bytes_max: flags.number("log-retention-bytes", values::bytes, any)?,
            checkpoint_interval,
            segment_bytes: flags.number("wal-segment-bytes", values::bytes, segments)?,
            reserve_bytes: flags.number(
                "disk-reserve-bytes",
                values::bytes,
                0..=RESERVE_BYTES_MAX,
            )?,
            connections_max: flags.number("max-connections", values::count, some)?,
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
            warnings,
        })
    }
}

/// The time between heartbeats, and that without a leader before an election.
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
fn value_limit(flags: &Flags, warnings: &mut Vec<String>) -> Result<usize, UsageError> {
    let wanted = flags.read("max-request-bytes", values::bytes)?;
    if let Ok(limit @ 1..=BODY_BYTES_MAX) = usize::try_from(wanted) {
        return Ok(limit);
    }
    warnings.push(format!(
        "--max-request-bytes={wanted} is out of range; using the maximum, {BODY_BYTES_MAX}"
    ));
    Ok(BODY_BYTES_MAX)
}

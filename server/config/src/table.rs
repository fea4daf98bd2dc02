//! The flag table: all flags of etcd 3.4, common ones of other versions, and quorate's own. It
//! drives the parsers, `--help` and docs/configuration.md.
//!
//! A flag that restricts access is supported or refused, never ignored. A test enforces this for
//! all of [`SECURITY`].

use State::{Address, Ignored, Own, Refused, Renamed, Supported};

#[derive(Debug)]
pub(super) struct Flag {
    pub name: &'static str,
    /// The value's placeholder in `--help`. `a|b` lists all allowed values; empty means boolean.
    pub takes: &'static str,
    /// The default value. Empty if there is none or it is computed.
    pub default: &'static str,
    pub state: State,
    /// The help text or, for a refused flag, the reason.
    pub text: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// An etcd flag that behaves as in etcd.
    Supported,
    Own,
    /// Accepted without validation and has no effect. One warning lists all such flags.
    Ignored,
    /// Unsupported: any value but the default is an error.
    Refused,
    /// An older alias of the named flag.
    Renamed(&'static str),
    /// An older alias of the named flag, which takes `host:port` instead of a URL.
    Address(&'static str),
}

impl Flag {
    pub(super) fn current_name(&self) -> &'static str {
        match self.state {
            Renamed(name) | Address(name) => name,
            Supported | Own | Ignored | Refused => self.name,
        }
    }

    /// The flag as written to change its default: `--name`, or `--name=false` if it is on.
    pub(super) fn written(&self) -> String {
        let off = if self.default == "true" { "=false" } else { "" };
        format!("--{}{off}", self.name)
    }

    pub(super) fn is_switch(&self) -> bool {
        self.takes.is_empty()
    }

    pub(super) fn is_path(&self) -> bool {
        matches!(self.takes, "FILE" | "DIR")
    }

    pub(super) fn is_secret(&self) -> bool {
        matches!(self.name, "discovery-user" | "discovery-password")
    }

    pub(super) fn words(&self) -> Option<impl Iterator<Item = &'static str> + use<>> {
        self.takes.contains('|').then(|| self.takes.split('|'))
    }
}

pub(super) fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

pub(super) fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|(_, flags)| *flags)
}

pub(super) fn restricts(flag: &Flag) -> bool {
    SECURITY.iter().any(|one| one.name == flag.name)
}

/// Whether a flag bears on the decision how a member starts.
pub(super) fn decides_start(flag: &Flag) -> bool {
    let name = flag.current_name();
    let mut groups = [CLUSTERING, DISCOVERY].into_iter().flatten();
    matches!(
        name,
        "name" | "data-dir" | "wal-dir" | "listen-peer-urls" | "proxy" | "config-file"
    ) || groups.any(|one| one.name == name)
}

/// Whether a flag is expected to differ between members, or has no effect on an initialized one.
/// `quoratectl doctor` compares all others.
pub(super) fn is_per_member(flag: &Flag) -> bool {
    let mut groups = [DISCOVERY, PROXY, REST].into_iter().flatten();
    PER_MEMBER.contains(&flag.name) || groups.any(|one| one.name == flag.name)
}

#[rustfmt::skip]
const PER_MEMBER: &[&str] = &[
    "name", "data-dir", "wal-dir", "leader-priority", "worker-threads", "log-outputs", "log-output",
    "listen-client-urls", "listen-client-http-urls", "listen-peer-urls", "listen-metrics-urls",
    "advertise-client-urls", "initial-advertise-peer-urls",
    "initial-cluster", "initial-cluster-state", "initial-cluster-token",
    "discovery", "discovery-srv", "discovery-srv-name", "discovery-fallback",
    "force-new-cluster-on", "bump-revision", "import-etcd-data", "etcd-working-dir",
    "replaces-cluster", "distributed-tracing-address", "distributed-tracing-instance-id",
];

const fn flag(
    state: State,
    name: &'static str,
    takes: &'static str,
    default: &'static str,
    text: &'static str,
) -> Flag {
    Flag {
        name,
        takes,
        default,
        state,
        text,
    }
}

const fn ignored(name: &'static str, takes: &'static str) -> Flag {
    flag(Ignored, name, takes, "", "")
}

const fn old(name: &'static str, takes: &'static str, state: State) -> Flag {
    flag(state, name, takes, "", "")
}

pub(super) const GROUPS: &[(&str, &[Flag])] = &[
    ("Member", MEMBER),
    ("Clustering", CLUSTERING),
    ("v3 discovery", DISCOVERY),
    ("APIs", APIS),
    ("Security", SECURITY),
    ("Storage", STORAGE),
    ("Logging and monitoring", LOGGING),
    ("Tracing", TRACING),
    ("Proxy", PROXY),
    ("Experimental etcd flags", EXPERIMENTS),
    ("Flags of other etcd versions", OTHERS),
    ("Others", REST),
];

#[rustfmt::skip]
const MEMBER: &[Flag] = &[
    flag(Supported, "name", "NAME", "default", "Name of this member."),
    flag(Supported, "data-dir", "DIR", "", "Data directory [NAME.quorate]."),
    flag(Supported, "wal-dir", "DIR", "",
        "Directory for the log, usually on a faster disk. Adding or changing it moves the log."),
    flag(Supported, "listen-client-urls", "URLS", "http://127.0.0.1:2379",
        "Comma-separated URLs to listen on for client traffic."),
    flag(Supported, "listen-client-http-urls", "URLS", "",
        "Further URLs for probes, metrics and the JSON gateway, and for v2 if --enable-v2 is \
         given. Unlike in etcd, --listen-client-urls still serve HTTP too."),
    flag(Supported, "listen-peer-urls", "URLS", "http://localhost:2380",
        "URLs to listen on for peer traffic (QUIC, so UDP)."),
    flag(Supported, "heartbeat-interval", "MS", "100", "Milliseconds between heartbeats."),
    flag(Supported, "election-timeout", "MS", "1000",
        "Milliseconds without a leader before an election."),
    flag(Own, "leader-priority", "N", "0",
        "Leadership moves to the healthy member with the highest priority, up to 65535."),
    flag(Supported, "max-request-bytes", "BYTES", "1572864",
        "Maximum size of a v2 value or a v3 request, up to 10 MiB."),
    flag(Own, "local-reads", "asked|never", "asked",
        "Whether reads with quorum=false may be served from local, possibly stale state."),
    flag(Own, "max-connections", "COUNT", "16384",
        "Maximum number of client connections; further ones evict idle ones."),
    flag(Own, "client-memory-bytes", "BYTES", "0",
        "Memory for the requests, watches and unsent responses of all clients; 0 means a quarter \
         of the cgroup limit or of the RAM, between 64 MiB and 4 GiB."),
    flag(Own, "worker-threads", "COUNT", "0",
        "Number of threads serving clients; 0 means one per core, or 1 on a member with two \
         cores. Raft and probes have their own threads. With 1, Raft shares one with the traffic \
         between members, which saves thread switches."),
    ignored("snapshot-count", "COUNT"),
    ignored("initial-election-tick-advance", ""),
    ignored("max-snapshots", "COUNT"),
    ignored("max-wals", "COUNT"),
    ignored("backend-batch-interval", "TIME"),
    ignored("backend-batch-limit", "COUNT"),
];

#[rustfmt::skip]
const CLUSTERING: &[Flag] = &[
    flag(Supported, "advertise-client-urls", "URLS", "",
        "Client URLs to advertise [the listen URLs]."),
    flag(Supported, "initial-advertise-peer-urls", "URLS", "http://localhost:2380",
        "Peer URLs to advertise; must match this member's entry in --initial-cluster."),
    flag(Supported, "initial-cluster", "MEMBERS", "",
        "Initial members, as comma-separated NAME=URL pairs [this member only]."),
    flag(Supported, "initial-cluster-state", "new|existing", "new",
        "Whether this member bootstraps a new cluster or joins one that it was added to."),
    flag(Supported, "initial-cluster-token", "TOKEN", "etcd-cluster",
        "Token that distinguishes clusters with the same initial members."),
    flag(Supported, "discovery", "URL", "",
        "Discovery service token URL for bootstrapping the cluster. Up to 10 redirects are \
         followed, but not from https to http."),
    flag(Supported, "discovery-srv", "DOMAIN", "",
        "Domain whose DNS SRV records list the initial members; search domains apply unless it \
         ends in a dot."),
    flag(Supported, "discovery-srv-name", "NAME", "",
        "Suffix of the SRV service name, for domains with several clusters."),
    ignored("discovery-proxy", "URL"),
    flag(Supported, "discovery-fallback", "exit|proxy", "proxy",
        "What to do if the cluster is already full when this member registers; with \
         --discovery-endpoints, the default is exit."),
    flag(Supported, "force-new-cluster", "", "false",
        "Recover from a lost majority: keep this member's data and make it the only member of a \
         new cluster. Remove the flag afterwards."),
    flag(Own, "force-new-cluster-on", "NAME", "",
        "Set --force-new-cluster only on the member with this name, for members that share their \
         flags."),
    flag(Own, "replaces-cluster", "ID", "",
        "With --force-new-cluster: replace the cluster with this hexadecimal ID, even if its \
         majority runs or this member's last start was forced too. Any other ID is refused."),
    flag(Own, "bump-revision", "N", "",
        "How far --force-new-cluster raises the revision and the v2 index. Choose more than the \
         number of lost writes [beyond any that was issued, which needs more than 32 bits]."),
    flag(Own, "statefulset", "", "false",
        "Keep the members equal to the pods of the Kubernetes StatefulSet that runs this process. \
         --name must be the pod's name."),
    flag(Own, "import-etcd-data", "", "false",
        "If the data directory is etcd's, convert it into its subdirectory quorate, and form a \
         cluster of etcd's members. etcd's files are not changed."),
    flag(Own, "etcd-working-dir", "DIR", "",
        "The working directory that etcd had, if it differs. Unless --data-dir is absolute, \
         the data is kept there, as by etcd."),
    flag(Own, "cluster-format", "N", "6",
        "Highest cluster format to activate, from 5 up. That of the previous release keeps a \
         rollback to it possible."),
    // Even `false` is ignored rather than refused, because etcd's sample configuration sets it.
    ignored("strict-reconfig-check", ""),
    ignored("pre-vote", ""),
];

#[rustfmt::skip]
const DISCOVERY: &[Flag] = &[
    flag(Supported, "discovery-endpoints", "ENDPOINTS", "",
        "Comma-separated client URLs or HOST:PORT pairs of a v3 discovery service."),
    flag(Supported, "discovery-token", "TOKEN", "",
        "Token under which the members register there."),
    flag(Supported, "discovery-dial-timeout", "TIME", "2s",
        "Timeout for connecting to an endpoint."),
    flag(Supported, "discovery-request-timeout", "TIME", "5s",
        "Timeout for a request, in addition to that."),
    flag(Supported, "discovery-keepalive-time", "TIME", "2s",
        "Silence after which the member pings the service; less than 10s means 10s."),
    flag(Supported, "discovery-keepalive-timeout", "TIME", "6s",
        "Time to wait for the response to a ping."),
    flag(Supported, "discovery-insecure-transport", "", "true",
        "Connect to HOST:PORT endpoints without TLS, unless another flag here configures TLS."),
    flag(Supported, "discovery-insecure-skip-tls-verify", "", "false",
        "Accept any certificate from the service."),
    flag(Supported, "discovery-cert", "FILE", "", "Client certificate for the service (PEM)."),
    flag(Supported, "discovery-key", "FILE", "", "Private key of that certificate (PEM)."),
    flag(Supported, "discovery-cacert", "FILE", "",
        "CA certificates for verifying the service (PEM) [the system's CAs]."),
    flag(Supported, "discovery-user", "NAME", "",
        "User for logging in to the service, or NAME:PASSWORD."),
    flag(Supported, "discovery-password", "PASSWORD", "", "Password of that user."),
];

#[rustfmt::skip]
const APIS: &[Flag] = &[
    flag(Supported, "enable-v2", "", "true",
        "Serve the v2 API. With --enable-grpc-gateway=false, the default is false."),
    flag(Supported, "enable-grpc-gateway", "", "true", "Serve the v3 API as JSON below /v3/."),
    flag(Own, "enable-ui", "", "true", "Serve the web console at /ui/."),
    flag(Own, "http3", "", "false", "Also serve HTTP/3 on the UDP port of each https client URL."),
    flag(Own, "snapshot-format", "etcd|quorate", "etcd",
        "Format of the file that the v3 Snapshot call returns."),
    flag(Own, "report-etcd-version", "3.7|3.5", "3.7",
        "etcd version that Status, /version and the metrics report."),
    flag(Supported, "max-txn-ops", "COUNT", "128",
        "Maximum number of operations in a v3 transaction."),
    flag(Supported, "auto-compaction-mode", "periodic|revision", "periodic",
        "Whether --auto-compaction-retention is a time or a number of revisions."),
    flag(Supported, "auto-compaction-retention", "AMOUNT", "0",
        "v3 history that automatic compaction keeps: a duration, or a number of hours or \
         revisions; 0 disables it."),
    flag(Supported, "watch-progress-notify-interval", "TIME", "10m",
        "Time between progress notifications on idle v3 watches that ask for them."),
    flag(Supported, "max-concurrent-streams", "COUNT", "65536",
        "Maximum number of concurrent requests on one HTTP/2 connection. Unless it is set, \
         clients are told a lower limit that follows the client budget."),
    flag(Supported, "grpc-keepalive-interval", "TIME", "75s",
        "Silence after which the server pings an HTTP/2 client; 0 disables pings."),
    flag(Supported, "grpc-keepalive-timeout", "TIME", "20s",
        "Time to wait for the response to a ping before closing the connection."),
    // etcd disconnects clients that ping more often. Here they may ping at any rate.
    ignored("grpc-keepalive-min-time", "TIME"),
];

#[rustfmt::skip]
const SECURITY: &[Flag] = &[
    flag(Supported, "peer-cert-file", "FILE", "", "Certificate for peer connections (PEM)."),
    flag(Supported, "peer-key-file", "FILE", "", "Private key of that certificate (PEM)."),
    flag(Supported, "peer-trusted-ca-file", "FILE", "",
        "CA certificates for verifying peers (PEM); every restriction of peers needs it [the \
         system's CAs]."),
    flag(Supported, "peer-client-cert-auth", "", "false",
        "Require a certificate from connecting peers."),
    flag(Supported, "peer-cert-allowed-cn", "NAME", "",
        "Common name required in peer certificates, or a comma-separated list of allowed ones."),
    flag(Supported, "peer-auto-tls", "", "false",
        "Use generated certificates for peer TLS; peers are not authenticated."),
    flag(Supported, "peer-ca-file", "FILE", "",
        "etcd 2's name for --peer-trusted-ca-file with --peer-client-cert-auth."),
    flag(Supported, "peer-cert-allowed-hostname", "NAME", "",
        "Host name or IP address required in peer certificates."),
    flag(Supported, "peer-crl-file", "FILE", "",
        "Revocation list for peer certificates."),
    flag(Supported, "cert-file", "FILE", "", "Server certificate for client connections (PEM)."),
    flag(Supported, "key-file", "FILE", "", "Private key of that certificate (PEM)."),
    flag(Supported, "trusted-ca-file", "FILE", "",
        "CA certificates for verifying clients (PEM); makes client certificates mandatory."),
    flag(Supported, "client-cert-auth", "", "false",
        "Require client certificates, and use their common name as the user name; needs \
         --trusted-ca-file."),
    flag(Supported, "client-cert-allowed-hostname", "NAME", "",
        "Host name or IP address required in client certificates."),
    flag(Supported, "client-crl-file", "FILE", "", "Revocation list for client certificates."),
    flag(Supported, "auto-tls", "", "false",
        "Use a self-signed certificate, generated at first start, for client TLS."),
    flag(Supported, "ca-file", "FILE", "",
        "etcd 2's name for --trusted-ca-file with --client-cert-auth."),
    flag(Supported, "cipher-suites", "NAMES", "",
        "Comma-separated cipher suites allowed for clients. TLS 1.3 is restricted only if the \
         list includes a TLS 1.3 suite."),
    flag(Supported, "client-cert-file", "FILE", "",
        "Certificate that a proxy presents to members' client URLs [that of --cert-file]."),
    flag(Supported, "client-key-file", "FILE", "",
        "Private key of that certificate (PEM)."),
    flag(Supported, "peer-client-cert-file", "FILE", "",
        "Certificate for outgoing peer connections [that of --peer-cert-file]."),
    flag(Supported, "peer-client-key-file", "FILE", "",
        "Private key of that certificate (PEM)."),
    flag(Supported, "tls-min-version", "TLS1.2|TLS1.3", "TLS1.2",
        "Lowest TLS version for listeners and proxies."),
    flag(Supported, "tls-max-version", "TLS1.2|TLS1.3", "TLS1.3",
        "Highest TLS version for listeners and proxies; QUIC between peers always uses 1.3."),
    flag(Supported, "auth-token", "KIND", "simple",
        "simple, or jwt,sign-method=METHOD,priv-key=FILE,pub-key=FILE. ttl=TIME sets the \
         lifetime, which each use restarts only for a simple token."),
    flag(Supported, "auth-token-ttl", "SECONDS", "300", "Lifetime of a v3 token."),
    flag(Supported, "bcrypt-cost", "COUNT", "10",
        "Cost of hashing a new password, from 4 to 12; up to 31 counts as 12."),
    flag(Supported, "cors", "ORIGINS", "",
        "Comma-separated origins of other web pages that may use this server, or * for all \
         [none]."),
    flag(Supported, "host-whitelist", "HOSTS", "",
        "Comma-separated Host header values accepted without TLS, or * for all [for browsers, \
         addresses and the advertised names; for other clients, all]."),
];

#[rustfmt::skip]
const STORAGE: &[Flag] = &[
    flag(Supported, "quota-backend-bytes", "BYTES", "0",
        "Maximum size of the live keys and values; 0 means a quarter of the smallest \
         member's disk, and a negative number none."),
    flag(Own, "history-age", "TIME", "",
        "Maximum age of events in the watch history; needs a unit, as in 72h [the cluster's limit, \
         at first the period of automatic compaction and at least 72h, or none without a period]."),
    flag(Own, "history-bytes", "BYTES", "",
        "Maximum size of the watch history [the cluster's limit, at first a quarter of the free \
         disk space, from 512MiB to 32GiB]."),
    flag(Own, "history-events", "COUNT", "0",
        "Maximum number of events in the watch history; 0 means no limit (etcd keeps 1000)."),
    flag(Own, "checkpoint-bytes", "BYTES", "16MiB",
        "Log growth that triggers a checkpoint. If not given, it rises to 64MiB as the store \
         grows, and falls to 4MiB as memory gets short."),
    flag(Own, "checkpoint-interval", "TIME", "5m",
        "Maximum time between a write and its checkpoint."),
    flag(Own, "log-retention-bytes", "BYTES", "128MiB",
        "Checkpointed log kept in memory for lagging followers; a follower further behind \
         receives a snapshot. If not given, it falls to 8MiB as memory gets short."),
    flag(Own, "backup-log-bytes", "BYTES", "1GiB",
        "Log kept on disk while a continuous backup runs, so that it can resume without a gap."),
    flag(Own, "wal-segment-bytes", "BYTES", "16MiB",
        "Size of each preallocated write-ahead log segment."),
    flag(Own, "disk-reserve-bytes", "BYTES", "64MiB",
        "Disk space reserved for recovering from a full disk."),
];

#[rustfmt::skip]
const LOGGING: &[Flag] = &[
    flag(Supported, "log-level", "debug|info|warn|error|panic|fatal", "info", "Log level."),
    flag(Own, "log-format", "auto|human|console|json", "auto",
        "Log format; auto is human (or console) on a terminal and json otherwise."),
    flag(Supported, "log-outputs", "OUTPUTS", "default",
        "Comma-separated destinations of the log: stderr, stdout or file paths; default and \
         systemd/journal mean stderr, which has priorities if it leads to the journal."),
    flag(Supported, "log-output", "OUTPUTS", "",
        "etcd 3.3's name for --log-outputs, which takes precedence."),
    flag(Supported, "enable-log-rotation", "", "false", "Rotate the files of --log-outputs."),
    flag(Supported, "log-rotation-config-json", "JSON", r#"{"maxsize": 100}"#,
        "Rotation settings: maxsize in MiB, maxage in days, maxbackups and compress; 0 means no \
         limit on age or number."),
    flag(Supported, "debug", "", "false", "Same as --log-level debug."),
    flag(Supported, "metrics", "basic|extensive", "basic",
        "Level of metrics detail; extensive adds the durations of request phases."),
    flag(Supported, "listen-metrics-urls", "URLS", "",
        "Additional URLs that serve only metrics and health checks."),
    flag(Own, "log-slow-requests", "TIME", "500ms",
        "Log requests that take at least this long; 0 disables the log."),
    flag(Own, "audit-log-file", "FILE", "",
        "File to which a member appends a record of every write and administrative request."),
    ignored("enable-pprof", ""),
    ignored("logger", "NAME"),
    ignored("log-package-levels", "LEVELS"),
];

#[rustfmt::skip]
const TRACING: &[Flag] = &[
    flag(Supported, "enable-distributed-tracing", "", "false",
        "Export an OpenTelemetry span for each sampled request."),
    flag(Supported, "distributed-tracing-address", "ADDRESS", "localhost:4317",
        "The collector, which is sent OTLP over gRPC. TLS is used only if \
         OTEL_EXPORTER_OTLP_CERTIFICATE or OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE is set."),
    flag(Supported, "distributed-tracing-service-name", "NAME", "etcd",
        "The attribute service.name of the spans."),
    flag(Supported, "distributed-tracing-instance-id", "NAME", "",
        "Their attribute service.instance.id."),
    flag(Supported, "distributed-tracing-sampling-rate", "COUNT", "0",
        "How many of a million requests without a valid traceparent header are sampled."),
];

#[rustfmt::skip]
const PROXY: &[Flag] = &[
    flag(Supported, "proxy", "off|readonly|on", "off",
        "Run as a proxy instead of a member; readonly forwards only v2 and v3 reads."),
    flag(Supported, "proxy-failure-wait", "MS", "5000",
        "Milliseconds to avoid a member after it fails."),
    flag(Supported, "proxy-refresh-interval", "MS", "30000",
        "Milliseconds between refreshes of the member list."),
    flag(Supported, "proxy-dial-timeout", "MS", "1000",
        "Timeout for connecting to a member; 0 disables it."),
    flag(Supported, "proxy-write-timeout", "MS", "5000",
        "Timeout for sending to a member; 0 disables it."),
    flag(Supported, "proxy-read-timeout", "MS", "0",
        "Idle timeout for a member's response, except in shared v2 watches; 0 disables it."),
];

const EXPERIMENTS: &[Flag] = &[
    ignored("experimental-backend-bbolt-freelist-type", "KIND"),
    ignored("experimental-bootstrap-defrag-threshold-megabytes", "COUNT"),
    ignored("experimental-compact-hash-check-enabled", ""),
    ignored("experimental-compact-hash-check-time", "TIME"),
    ignored("experimental-compaction-batch-limit", "COUNT"),
    ignored("experimental-compaction-sleep-interval", "TIME"),
    ignored("experimental-corrupt-check-time", "TIME"),
    old(
        "experimental-distributed-tracing-address",
        "ADDRESS",
        Renamed("distributed-tracing-address"),
    ),
    old(
        "experimental-distributed-tracing-instance-id",
        "NAME",
        Renamed("distributed-tracing-instance-id"),
    ),
    old(
        "experimental-distributed-tracing-sampling-rate",
        "COUNT",
        Renamed("distributed-tracing-sampling-rate"),
    ),
    old(
        "experimental-distributed-tracing-service-name",
        "NAME",
        Renamed("distributed-tracing-service-name"),
    ),
    ignored("experimental-downgrade-check-time", "TIME"),
    old(
        "experimental-enable-distributed-tracing",
        "",
        Renamed("enable-distributed-tracing"),
    ),
    ignored("experimental-enable-lease-checkpoint", ""),
    ignored("experimental-enable-lease-checkpoint-persist", ""),
    flag(
        Refused,
        "experimental-enable-v2v3",
        "PREFIX",
        "",
        "v2 clients would not find the keys that etcd keeps below that prefix; remove the flag, \
         and write those keys again through v2",
    ),
    ignored("experimental-initial-corrupt-check", ""),
    ignored("experimental-max-learners", "COUNT"),
    ignored("experimental-memory-mlock", ""),
    ignored("experimental-peer-skip-client-san-verification", ""),
    ignored("experimental-set-member-localaddr", ""),
    ignored("experimental-snapshot-catch-up-entries", "COUNT"),
    ignored("experimental-snapshot-catchup-entries", "COUNT"),
    ignored("experimental-stop-grpc-service-on-defrag", ""),
    ignored("experimental-txn-mode-write-with-shared-buffer", ""),
    ignored("experimental-warning-apply-duration", "TIME"),
    ignored("experimental-warning-unary-request-duration", "TIME"),
];

#[rustfmt::skip]
const OTHERS: &[Flag] = &[
    old("addr", "HOST:PORT", Address("advertise-client-urls")),
    old("bind-addr", "HOST:PORT", Address("listen-client-urls")),
    old("peer-addr", "HOST:PORT", Address("initial-advertise-peer-urls")),
    old("peer-bind-addr", "HOST:PORT", Address("listen-peer-urls")),
    old("peer-heartbeat-interval", "MS", Renamed("heartbeat-interval")),
    old("peer-election-timeout", "MS", Renamed("election-timeout")),
    old("experimental-watch-progress-notify-interval", "TIME",
        Renamed("watch-progress-notify-interval")),
    flag(Refused, "peers", "ADDRESSES", "", "use --initial-cluster, with each member as NAME=URL"),
    flag(Refused, "peers-file", "FILE", "", "use --initial-cluster, with each member as NAME=URL"),
    flag(Refused, "config", "FILE", "", "use --config-file, which takes YAML or TOML"),
    flag(Refused, "force", "", "false", "to start from scratch, empty the data directory"),
    ignored("cluster-active-size", "COUNT"),
    ignored("cluster-remove-delay", "SECONDS"),
    ignored("cluster-sync-interval", "SECONDS"),
    ignored("max-result-buffer", "COUNT"),
    ignored("max-retry-attempts", "COUNT"),
    ignored("retry-interval", "SECONDS"),
    ignored("snapshot", ""),
    ignored("v", ""),
    ignored("vv", ""),
    ignored("unsafe-no-fsync", ""),
    ignored("self-signed-cert-validity", "YEARS"),
    ignored("socket-reuse-address", ""),
    ignored("socket-reuse-port", ""),
    ignored("raft-read-timeout", "TIME"),
    ignored("raft-write-timeout", "TIME"),
    ignored("v2-deprecation", "PHASE"),
    ignored("backend-bbolt-freelist-type", "KIND"),
    ignored("bootstrap-defrag-threshold-megabytes", "COUNT"),
    ignored("compact-hash-check-time", "TIME"),
    ignored("compaction-batch-limit", "COUNT"),
    ignored("compaction-sleep-interval", "TIME"),
    ignored("corrupt-check-time", "TIME"),
    ignored("downgrade-check-time", "TIME"),
    ignored("feature-gates", "GATES"),
    ignored("max-learners", "COUNT"),
    ignored("memory-mlock", ""),
    ignored("next-cluster-version-compatible", ""),
    ignored("peer-skip-client-san-verification", ""),
    ignored("snapshot-catchup-entries", "COUNT"),
    ignored("warning-apply-duration", "TIME"),
    ignored("warning-unary-request-duration", "TIME"),
];

#[rustfmt::skip]
const REST: &[Flag] = &[
    flag(Supported, "config-file", "FILE", "",
        "YAML or TOML file with flag names as keys. Flags and QUORATE_* variables may add to it; \
         ETCD_* variables are ignored."),
    flag(Own, "dry-run", "", "false",
        "Print how this member would start, on which data directory, and all that it would refuse; \
         change nothing, and exit with 1 for a refusal. Only on the command line."),
    flag(Supported, "help", "", "false", "Print this help."),
    flag(Supported, "version", "", "false",
        "Print quorate's version and the etcd version it reports to clients."),
    old("h", "", Renamed("help")),
    old("V", "", Renamed("version")),
];

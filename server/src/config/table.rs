//! The flag table: all flags of etcd 3.4, common ones of other versions, and quorate's own. It
//! drives the parsers, `--help` and docs/configuration.md.
//!
//! A flag that restricts access is supported or refused, never ignored. A test enforces this for
//! all of [`SECURITY`].

use State::{Address, Ignored, Own, Refused, Renamed, Supported};

/// One flag.
#[derive(Debug)]
pub(super) struct Flag {
    /// Without its dashes.
    pub name: &'static str,
    /// What help calls its value. Words between bars are all there are; a switch has nothing.
    pub takes: &'static str,
    /// What it is where nobody gives it. Empty where that is worked out, or nothing.
    pub default: &'static str,
    /// What becomes of it.
    pub state: State,
    /// A line for help; of a flag that is refused, why.
    pub text: &'static str,
}

/// What becomes of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It is etcd's, and does what it does there.
    Supported,
    /// It is quorate's, and served.
    Own,
    /// Its value is not looked at; one warning names all of these.
    Ignored,
    /// Only the default may be given, which asks for nothing.
    Refused,
    /// An older name of that flag.
    Renamed(&'static str),
    /// An older name of that flag, with host:port where that one has a URL.
    Address(&'static str),
}

impl Flag {
    /// What the flag is called now.
    pub(super) fn current_name(&self) -> &'static str {
        match self.state {
            Renamed(name) | Address(name) => name,
            Supported | Own | Ignored | Refused => self.name,
        }
    }

    /// How it is written where it asks for something.
    pub(super) fn written(&self) -> String {
        let off = if self.default == "true" { "=false" } else { "" };
        format!("--{}{off}", self.name)
    }

    /// Whether it stands alone, as Go's booleans do.
    pub(super) fn is_switch(&self) -> bool {
        self.takes.is_empty()
    }

    /// Whether its value is a path, which need not be UTF-8.
    pub(super) fn is_path(&self) -> bool {
        matches!(self.takes, "FILE" | "DIR")
    }

    /// All its values, where there are only some.
    pub(super) fn words(&self) -> Option<impl Iterator<Item = &'static str> + use<>> {
        self.takes.contains('|').then(|| self.takes.split('|'))
    }
}

/// The flag of this name.
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

/// All flags, in the order of help.
pub(super) fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|(_, flags)| *flags)
}

/// Whether a flag may keep somebody out.
pub(super) fn restricts(flag: &Flag) -> bool {
    SECURITY.iter().any(|one| one.name == flag.name)
}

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

/// Why most flags that are refused are.
const NOT_YET: &str = "not served yet";

/// The groups of help.
pub(super) const GROUPS: &[(&str, &[Flag])] = &[
    ("Member", MEMBER),
    ("Clustering", CLUSTERING),
    ("Security", SECURITY),
    ("Storage", STORAGE),
    ("Logging and monitoring", LOGGING),
    ("Proxy", PROXY),
    ("Experiments of etcd", EXPERIMENTS),
    ("Of other versions of etcd", OTHERS),
    ("Others", REST),
];

#[rustfmt::skip]
const MEMBER: &[Flag] = &[
    flag(Supported, "name", "NAME", "default", "This member's name."),
    flag(Supported, "data-dir", "DIR", "", "Where the data is [NAME.quorate]."),
    flag(Supported, "listen-client-urls", "URLS", "http://127.0.0.1:2379",
        "URLs to serve clients on, separated by commas."),
    flag(Supported, "listen-peer-urls", "URLS", "http://localhost:2380",
        "URLs to hear peers on; their ports are UDP."),
    flag(Supported, "heartbeat-interval", "MS", "100", "Milliseconds between heartbeats."),
    flag(Supported, "election-timeout", "MS", "1000",
        "Milliseconds without a leader before an election."),
    flag(Supported, "max-request-bytes", "BYTES", "1572864",
        "The largest value a client may write, up to 10 MiB."),
    flag(Own, "local-reads", "asked|never", "asked",
        "Whether reads with quorum=false are answered locally, or like all others."),
    flag(Own, "max-connections", "COUNT", "16384",
        "Client connections open at once; further ones wait."),
    flag(Own, "worker-threads", "COUNT", "0",
        "Threads that serve clients; 0 is one for each core."),
    ignored("wal-dir", "DIR"),
    ignored("snapshot-count", "COUNT"),
    ignored("initial-election-tick-advance", ""),
    ignored("max-snapshots", "COUNT"),
    ignored("max-wals", "COUNT"),
    ignored("quota-backend-bytes", "BYTES"),
    ignored("backend-batch-interval", "TIME"),
    ignored("backend-batch-limit", "COUNT"),
    ignored("max-txn-ops", "COUNT"),
    ignored("max-concurrent-streams", "COUNT"),
    ignored("grpc-keepalive-min-time", "TIME"),
    ignored("grpc-keepalive-interval", "TIME"),
    ignored("grpc-keepalive-timeout", "TIME"),
];

#[rustfmt::skip]
const CLUSTERING: &[Flag] = &[
    flag(Supported, "advertise-client-urls", "URLS", "", "URLs told to clients [those listened on]."),
    flag(Supported, "initial-advertise-peer-urls", "URLS", "http://localhost:2380",
        "URLs told to peers; those that --initial-cluster has for this member."),
    flag(Supported, "initial-cluster", "MEMBERS", "",
        "The members a new cluster begins with, as NAME=URL, separated by commas [this one]."),
    flag(Supported, "initial-cluster-state", "new|existing", "new",
        "Whether the cluster is new; only then an empty data directory is formatted."),
    flag(Supported, "initial-cluster-token", "TOKEN", "etcd-cluster",
        "What tells this cluster from others with the same members."),
    flag(Supported, "discovery", "URL", "",
        "A token of a discovery service, by which the members of a new cluster find each other."),
    flag(Supported, "discovery-srv", "DOMAIN", "",
        "The domain whose SRV records name the members of a new cluster."),
    flag(Supported, "discovery-srv-name", "NAME", "",
        "What these records have after etcd-server, where a domain has several clusters."),
    ignored("discovery-proxy", "URL"),
    flag(Supported, "discovery-fallback", "exit|proxy", "proxy",
        "What becomes of a member whose cluster is full without it."),
    flag(Refused, "force-new-cluster", "", "false", NOT_YET),
    flag(Refused, "enable-v2", "", "true", "the v2 API is what quorate serves"),
    ignored("strict-reconfig-check", ""),
    ignored("pre-vote", ""),
    ignored("auto-compaction-mode", "MODE"),
    ignored("auto-compaction-retention", "TIME"),
];

#[rustfmt::skip]
const SECURITY: &[Flag] = &[
    flag(Supported, "peer-cert-file", "FILE", "", "This member's certificate towards peers, in PEM."),
    flag(Supported, "peer-key-file", "FILE", "", "Its private key, in PEM."),
    flag(Supported, "peer-trusted-ca-file", "FILE", "",
        "Who may sign the certificates of peers, in PEM [whom this system trusts]."),
    flag(Supported, "peer-client-cert-auth", "", "false", "Whether peers must show a certificate."),
    flag(Supported, "peer-cert-allowed-cn", "NAME", "",
        "The common name that the certificate of every peer must have."),
    flag(Supported, "peer-auto-tls", "", "false",
        "Whether peers speak TLS with certificates made at start, which nobody checks."),
    flag(Supported, "peer-ca-file", "FILE", "",
        "etcd 2's name for --peer-trusted-ca-file with --peer-client-cert-auth."),
    flag(Refused, "peer-cert-allowed-hostname", "NAME", "", NOT_YET),
    flag(Refused, "peer-crl-file", "FILE", "", NOT_YET),
    flag(Supported, "cert-file", "FILE", "", "This member's certificate towards clients, in PEM."),
    flag(Supported, "key-file", "FILE", "", "Its private key, in PEM."),
    flag(Supported, "trusted-ca-file", "FILE", "",
        "Who may sign the certificates of clients, in PEM; clients must show one then."),
    flag(Supported, "client-cert-auth", "", "false",
        "Whether clients must show a certificate; its common name is their user."),
    flag(Supported, "client-cert-allowed-hostname", "NAME", "",
        "The host or address that the certificate of every client must be for."),
    flag(Supported, "client-crl-file", "FILE", "", "Certificates of clients that were revoked."),
    flag(Supported, "auto-tls", "", "false",
        "Whether clients are served TLS with a certificate made at the first start."),
    flag(Supported, "ca-file", "FILE", "",
        "etcd 2's name for --trusted-ca-file with --client-cert-auth."),
    flag(Supported, "cipher-suites", "NAMES", "",
        "What clients may encrypt with, by the names of TLS. TLS 1.3 keeps its own suites unless \
         some of them are named."),
    flag(Refused, "client-cert-file", "FILE", "", NOT_YET),
    flag(Refused, "client-key-file", "FILE", "", NOT_YET),
    flag(Refused, "peer-client-cert-file", "FILE", "", NOT_YET),
    flag(Refused, "peer-client-key-file", "FILE", "", NOT_YET),
    flag(Refused, "tls-min-version", "VERSION", "TLS1.2", NOT_YET),
    flag(Refused, "tls-max-version", "VERSION", "", NOT_YET),
    flag(Supported, "cors", "ORIGINS", "*",
        "Origins whose web pages may read answers, separated by commas."),
    flag(Supported, "host-whitelist", "HOSTS", "*",
        "Names that may be asked for without TLS, separated by commas."),
    flag(Refused, "auth-token", "KIND", "simple",
        "tokens are of the v3 API, which is not served yet"),
];

#[rustfmt::skip]
const STORAGE: &[Flag] = &[
    flag(Own, "history-age", "TIME", "72h", "How long changes stay in history."),
    flag(Own, "history-bytes", "BYTES", "512MiB", "How much history is kept."),
    flag(Own, "history-events", "COUNT", "0",
        "How many events are kept; 0 is no limit, 1000 is etcd's."),
    flag(Own, "checkpoint-bytes", "BYTES", "32MiB",
        "Bytes of log after which a checkpoint is made."),
    flag(Own, "checkpoint-interval", "TIME", "5m", "The longest a change waits for a checkpoint."),
    flag(Own, "log-retention-bytes", "BYTES", "128MiB",
        "Bytes of log kept in memory for members that lag, beyond what no checkpoint holds; one \
         that lags further gets a snapshot."),
    flag(Own, "wal-segment-bytes", "BYTES", "16MiB",
        "Bytes of one segment of the log; they are allocated whole, and ahead."),
    flag(Own, "disk-reserve-bytes", "BYTES", "64MiB",
        "Bytes held in reserve for when the disk is full."),
];

#[rustfmt::skip]
const LOGGING: &[Flag] = &[
    flag(Supported, "log-level", "debug|info|warn|error|panic|fatal", "info", "How much is logged."),
    flag(Own, "log-format", "auto|human|json", "auto",
        "How it is logged: for people on a terminal, as JSON elsewhere."),
    flag(Supported, "debug", "", "false", "An older way to say --log-level debug."),
    flag(Supported, "metrics", "basic|extensive", "basic",
        "How detailed the metrics are; «extensive» adds the phases of requests."),
    flag(Supported, "listen-metrics-urls", "URLS", "",
        "URLs to serve metrics and probes on, and nothing else."),
    flag(Own, "log-slow-requests", "TIME", "500ms",
        "Log requests that take at least so long; 0 logs none."),
    ignored("enable-pprof", ""),
    ignored("logger", "NAME"),
    ignored("log-outputs", "OUTPUTS"),
    ignored("log-output", "OUTPUT"),
    ignored("log-package-levels", "LEVELS"),
    ignored("enable-log-rotation", ""),
    ignored("log-rotation-config-json", "JSON"),
    ignored("bcrypt-cost", "COUNT"),
    ignored("auth-token-ttl", "SECONDS"),
];

#[rustfmt::skip]
const PROXY: &[Flag] = &[
    flag(Supported, "proxy", "off|readonly|on", "off",
        "Be no member, but pass on what clients ask; «readonly» passes on nothing but GET."),
    flag(Supported, "proxy-failure-wait", "MS", "5000",
        "Milliseconds for which a member that failed is left alone."),
    flag(Supported, "proxy-refresh-interval", "MS", "30000",
        "Milliseconds between two looks at who the members are."),
    flag(Supported, "proxy-dial-timeout", "MS", "1000",
        "Milliseconds until a connection with a member stands; 0 is no limit."),
    flag(Supported, "proxy-write-timeout", "MS", "5000",
        "Milliseconds until a member has taken what was sent; 0 is no limit."),
    flag(Supported, "proxy-read-timeout", "MS", "0",
        "Milliseconds for which a member may be silent in an answer, watches included; 0 is no \
         limit."),
];

const EXPERIMENTS: &[Flag] = &[
    ignored("experimental-backend-bbolt-freelist-type", "KIND"),
    ignored("experimental-bootstrap-defrag-threshold-megabytes", "COUNT"),
    ignored("experimental-compact-hash-check-enabled", ""),
    ignored("experimental-compact-hash-check-time", "TIME"),
    ignored("experimental-compaction-batch-limit", "COUNT"),
    ignored("experimental-compaction-sleep-interval", "TIME"),
    ignored("experimental-corrupt-check-time", "TIME"),
    ignored("experimental-distributed-tracing-address", "ADDRESS"),
    ignored("experimental-distributed-tracing-instance-id", "NAME"),
    ignored("experimental-distributed-tracing-sampling-rate", "COUNT"),
    ignored("experimental-distributed-tracing-service-name", "NAME"),
    ignored("experimental-downgrade-check-time", "TIME"),
    ignored("experimental-enable-distributed-tracing", ""),
    ignored("experimental-enable-lease-checkpoint", ""),
    ignored("experimental-enable-lease-checkpoint-persist", ""),
    ignored("experimental-enable-v2v3", "PREFIX"),
    ignored("experimental-initial-corrupt-check", ""),
    ignored("experimental-memory-mlock", ""),
    ignored("experimental-peer-skip-client-san-verification", ""),
    ignored("experimental-stop-grpc-service-on-defrag", ""),
    ignored("experimental-txn-mode-write-with-shared-buffer", ""),
    ignored("experimental-warning-apply-duration", "TIME"),
    ignored("experimental-warning-unary-request-duration", "TIME"),
    ignored("experimental-watch-progress-notify-interval", "TIME"),
];

#[rustfmt::skip]
const OTHERS: &[Flag] = &[
    old("addr", "HOST:PORT", Address("advertise-client-urls")),
    old("bind-addr", "HOST:PORT", Address("listen-client-urls")),
    old("peer-addr", "HOST:PORT", Address("initial-advertise-peer-urls")),
    old("peer-bind-addr", "HOST:PORT", Address("listen-peer-urls")),
    old("peer-heartbeat-interval", "MS", Renamed("heartbeat-interval")),
    old("peer-election-timeout", "MS", Renamed("election-timeout")),
    flag(Refused, "peers", "ADDRESSES", "", "use --initial-cluster, with each member as NAME=URL"),
    flag(Refused, "peers-file", "FILE", "", "use --initial-cluster, with each member as NAME=URL"),
    flag(Refused, "listen-client-http-urls", "URLS", "", "use --listen-client-urls"),
    flag(Refused, "config", "FILE", "", "use --config-file, which takes YAML or TOML"),
    flag(Refused, "force", "", "false", "to begin anew, empty the data directory"),
    ignored("cluster-active-size", "COUNT"),
    ignored("cluster-remove-delay", "SECONDS"),
    ignored("cluster-sync-interval", "SECONDS"),
    ignored("max-result-buffer", "COUNT"),
    ignored("max-retry-attempts", "COUNT"),
    ignored("retry-interval", "SECONDS"),
    ignored("snapshot", ""),
    ignored("v", ""),
    ignored("vv", ""),
    ignored("enable-grpc-gateway", ""),
    ignored("unsafe-no-fsync", ""),
    ignored("self-signed-cert-validity", "YEARS"),
    ignored("socket-reuse-address", ""),
    ignored("socket-reuse-port", ""),
    ignored("raft-read-timeout", "TIME"),
    ignored("raft-write-timeout", "TIME"),
    ignored("v2-deprecation", "PHASE"),
];

#[rustfmt::skip]
const REST: &[Flag] = &[
    flag(Supported, "config-file", "FILE", "",
        "YAML or TOML with these flags as keys, or etcd's sections; a flag or a variable of the \
         environment beats it."),
    flag(Supported, "help", "", "false", "Print this."),
    flag(Supported, "version", "", "false",
        "Print the version, and that of etcd which clients are told."),
    old("h", "", Renamed("help")),
    old("V", "", Renamed("version")),
];

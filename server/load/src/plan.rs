//! Describes a load: the cluster it goes to, and the requests it consists of.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;
use std::{fmt, io};

use clap::ValueEnum;
use quorate_client::{GrpcSettings, Trust};

const CLIENTS_MAX: usize = 50_000;

const IN_FLIGHT_BYTES_MAX: usize = 1 << 30;

/// The protocol of a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Api {
    /// The keys API over HTTP/1.1
    V2,
    /// gRPC
    V3,
}

/// What the requests do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Write one key
    Put,
    /// Read one key
    Get,
    /// Compare a key's value and write it
    Txn,
    /// List keys: a directory in v2, a page with the total count in v3
    Range,
    /// Nine gets for each put
    Mixed,
    /// Write keys, and measure the delivery of each event to every watcher
    Watch,
    /// Guarded updates of 1 to 8 KiB objects and node leases, beside watches and lists (v3 only)
    Kubernetes,
}

/// A cluster, and the part of its keyspace that the load may use.
#[derive(Clone)]
pub struct Target {
    /// Client URLs. Connections are spread evenly over them.
    pub endpoints: Vec<String>,
    /// The protocol.
    pub api: Api,
    /// Keys are `PREFIX/NUMBER`.
    pub prefix: String,
    /// TLS files for https endpoints.
    pub trust: Trust,
    /// User name and password.
    pub credentials: Option<(String, String)>,
    /// A v3 token to use instead of the credentials.
    pub token: Option<String>,
    /// The settings of v3 connections.
    pub grpc: GrpcSettings,
    /// The time limit for a request or a connection attempt.
    pub timeout: Duration,
}

impl Target {
    /// A target without credentials.
    #[must_use]
    pub fn new(endpoints: Vec<String>, api: Api, prefix: &str) -> Self {
        Self {
            endpoints,
            api,
            prefix: prefix.to_owned(),
            trust: Trust::default(),
            credentials: None,
            token: None,
            grpc: GrpcSettings::default(),
            timeout: Duration::from_secs(30),
        }
    }

    pub(super) fn validate(&self) -> io::Result<()> {
        require(!self.endpoints.is_empty(), "no endpoint was given")?;
        if self.api == Api::V3 {
            return require(!self.prefix.is_empty(), "the prefix must not be empty or /");
        }
        // The prefix goes into URLs unescaped.
        let is_plain = |name: &str| {
            !matches!(name, "" | "." | "..")
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        };
        let path = self.prefix.strip_prefix('/');
        require(
            path.is_some_and(|path| path.split('/').all(is_plain)),
            "the prefix must be a path such as /bench, of letters, digits, '-', '_' and '.'",
        )
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target")
            .field("endpoints", &self.endpoints)
            .finish_non_exhaustive()
    }
}

/// One run. It ends after `requests` or `duration`, whichever comes first.
#[derive(Clone, Debug)]
pub struct Plan {
    /// What the requests do.
    pub workload: Workload,
    /// The most requests in flight. In v2, each client has its own connection.
    pub clients: usize,
    /// The gRPC connections per endpoint, which clients and watchers share.
    pub connections: usize,
    /// The number of watchers in [`Workload::Watch`].
    pub watchers: usize,
    /// The most events of [`Workload::Watch`] that have not reached every watcher.
    pub window: u32,
    /// Whether [`Workload::Kubernetes`] compacts the history, which concerns every key.
    pub compacts: bool,
    /// The time in which [`Workload::Kubernetes`] reads as many pages as one list of all objects
    /// has. With `None`, it lists one resource after another, with a pause of a second.
    pub list_interval: Option<Duration>,
    /// Whether [`Workload::Kubernetes`] mostly updates node leases. See [`Plan::set_nodes`].
    pub(crate) is_large_cluster: bool,
    /// The most requests.
    pub requests: u64,
    /// The time after which no more requests are sent.
    pub duration: Duration,
    /// Requests per second for an open loop; `None` for a closed loop.
    pub rate: Option<f64>,
    /// Whether a client reconnects when it gets no response. Otherwise the run fails.
    pub reconnects: bool,
    /// The number of keys.
    pub keys: u64,
    /// The number of the first key.
    pub first_key: u64,
    /// The distance between the keys of consecutive requests.
    pub stride: u64,
    /// If set, it draws the key of each request at random, and the stride does not count.
    pub random: Option<RandomState>,
    /// The size of each value.
    pub value_bytes: usize,
    /// Appended to the path of v2 reads, such as `?quorum=true`.
    pub query: &'static str,
    /// Whether v3 reads may be stale.
    pub serializable: bool,
    /// The page size of v3 ranges.
    pub limit: u32,
    /// The revision of v3 reads; 0 for the current one.
    pub revision: i64,
}

impl Plan {
    /// The longest run.
    pub const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

    /// Ten seconds of a closed loop over 10,000 keys of 256 bytes.
    #[must_use]
    pub const fn new(workload: Workload, clients: usize) -> Self {
        Self {
            workload,
            clients,
            connections: 4,
            watchers: 100,
            // etcd's v2 API drops a watcher that is 100 events behind.
            window: 20,
            compacts: false,
            list_interval: None,
            is_large_cluster: false,
            requests: u64::MAX,
            duration: Duration::from_secs(10),
            rate: None,
            reconnects: true,
            keys: 10_000,
            first_key: 0,
            stride: 1,
            random: None,
            value_bytes: 256,
            query: "",
            serializable: false,
            limit: 500,
            revision: 0,
        }
    }

    /// Makes [`Workload::Kubernetes`] imitate a large cluster. Each node has ten objects, and
    /// causes 0.13 lease updates and 0.01 pod updates a second.
    pub fn set_nodes(&mut self, nodes: u32) {
        self.is_large_cluster = true;
        self.keys = 10 * u64::from(nodes);
        self.rate = Some(0.14 * f64::from(nodes));
    }

    /// Checks that every setting is in range, and names the first that is not.
    pub fn validate(&self) -> io::Result<()> {
        for (name, count) in [
            ("clients", self.clients),
            ("connections", self.connections),
            ("watchers", self.watchers),
            ("window", self.window as usize),
        ] {
            let problem = format!("{name} must be from 1 to {CLIENTS_MAX}, not {count}");
            require((1..=CLIENTS_MAX).contains(&count), &problem)?;
        }
        require(self.keys > 0, "keys must be at least 1")?;
        require(
            self.list_interval
                .is_none_or(|it| !it.is_zero() && it <= Self::DURATION_MAX),
            "the list interval must be above 0 and at most 24h",
        )?;
        require(
            !self.duration.is_zero() && self.duration <= Self::DURATION_MAX,
            "the duration must be above 0 and at most 24h",
        )?;
        require(
            self.rate.is_none_or(|rate| (0.001..=1e9).contains(&rate)),
            "the rate must be from 0.001 to 1e9 requests per second",
        )?;
        require(
            self.value_bytes.saturating_mul(self.clients) <= IN_FLIGHT_BYTES_MAX,
            "the value size times the number of clients must be at most 1 GiB",
        )
    }

    pub(super) fn key(&self, number: u64) -> u64 {
        let position = match &self.random {
            Some(random) => random.hash_one(number),
            None => number.wrapping_mul(self.stride),
        };
        self.first_key + position % self.keys
    }

    pub(super) const fn operation(&self, number: u64) -> Operation {
        match self.workload {
            Workload::Put | Workload::Watch => Operation::Put,
            Workload::Mixed if number.is_multiple_of(10) => Operation::Put,
            Workload::Get | Workload::Mixed => Operation::Get,
            Workload::Txn | Workload::Kubernetes => Operation::Txn,
            Workload::Range => Operation::Range,
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Operation {
    Put,
    Get,
    Txn,
    Range,
}

pub(super) fn require(condition: bool, problem: &str) -> io::Result<()> {
    if condition {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::InvalidInput, problem))
}

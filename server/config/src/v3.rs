//! Settings of the v3 API and of the HTTP/2 connections that carry it.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::AutoCompaction;

use super::flags::Flags;
use super::jwt_key::{JwtKey, KeyOptions};
use super::{EtcdVersion, UsageError, values};

/// Longer intervals are cut to this, so that adding one to a clock cannot overflow.
const INTERVAL_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

/// etcd's lower bound for `--watch-progress-notify-interval`.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Settings of the v3 API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct V3Options {
    /// Whether the JSON gateway is served.
    pub enable_gateway: bool,
    /// The most comparisons or operations in one list of a transaction.
    pub txn_ops_max: usize,
    /// The time between progress notifications on an idle watch.
    pub progress_interval: Duration,
    /// What automatic compaction keeps, if it is enabled.
    pub auto_compaction: Option<AutoCompaction>,
    /// The lifetime of an authentication token.
    pub token_ttl: Duration,
    /// Whether each use of a token restarts its lifetime.
    pub extends_tokens: bool,
    /// The cost of hashing a new password, as given.
    pub bcrypt_cost: u64,
    /// The key that `--auth-token jwt` names, if any.
    pub jwt_key: Option<Arc<JwtKey>>,
    /// Whether `--auth-token` names only a public key.
    pub is_verify_only: bool,
    /// Whether the Snapshot call returns etcd's format instead of a quorate backup.
    pub etcd_snapshots: bool,
    /// The version of etcd that the member reports.
    pub etcd_version: EtcdVersion,
}

/// The limits and pings of HTTP/2 connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Http2Options {
    /// The most concurrent streams of a connection.
    pub streams_max: u32,
    /// Whether `streams_max` is announced as it is, even if the client budget is too small for it.
    pub is_limit_given: bool,
    /// The silence after which the server sends a ping, unless pings are disabled.
    pub ping_interval: Option<Duration>,
    /// The limit for the response to a ping.
    pub ping_timeout: Duration,
}

impl V3Options {
    pub(super) fn check(flags: &Flags) -> Result<Self, UsageError> {
        let progress_interval = flags.read_nonzero("watch-progress-notify-interval", interval)?;
        let txn_ops_max = flags.read_nonzero("max-txn-ops", values::count)?;
        let token_ttl = flags.read_nonzero("auth-token-ttl", values::duration)?;
        let token_ttl = flags.read("auth-token", ttl_option)?.unwrap_or(token_ttl);
        let is_jwt = flags.text("auth-token").starts_with("jwt");
        let keys = key_options(flags.text("auth-token"));
        let is_verify_only = is_jwt && keys.public.is_some() && keys.private.is_none();
        let jwt_key = jwt_key(is_jwt, keys)
            .map_err(|why| UsageError::new(format!("--auth-token has no usable key: {why}")))?;
        let modes: [fn(&str) -> _; 2] = [period, revisions];
        let retention = flags.one_of("auto-compaction-mode", modes);
        Ok(Self {
            enable_gateway: flags.is_on("enable-grpc-gateway"),
            txn_ops_max: usize::try_from(txn_ops_max).unwrap_or(usize::MAX),
            progress_interval: progress_interval.max(PROGRESS_INTERVAL_MIN),
            auto_compaction: flags.read("auto-compaction-retention", retention)?,
            token_ttl: token_ttl.min(INTERVAL_MAX),
            extends_tokens: flags.text("auth-token").starts_with("simple"),
            bcrypt_cost: flags.read("bcrypt-cost", values::count)?,
            jwt_key: jwt_key.map(Arc::new),
            is_verify_only,
            etcd_snapshots: flags.one_of("snapshot-format", [true, false]),
            etcd_version: EtcdVersion::new(flags),
        })
    }
}

impl Http2Options {
    pub(super) fn check(flags: &Flags) -> Result<Self, UsageError> {
        let streams_max = flags.read_nonzero("max-concurrent-streams", values::count)?;
        let given = flags.read_given("max-concurrent-streams", values::count)?;
        let ping_interval = flags.read("grpc-keepalive-interval", interval)?;
        let ping_timeout = flags.read("grpc-keepalive-timeout", interval)?;
        let sends_pings = !ping_interval.is_zero() && !ping_timeout.is_zero();
        Ok(Self {
            streams_max: u32::try_from(streams_max).unwrap_or(u32::MAX),
            is_limit_given: given.is_some_and(|it| it > 0),
            ping_interval: sends_pings.then_some(ping_interval),
            ping_timeout,
        })
    }
}

impl Default for Http2Options {
    fn default() -> Self {
        Self::check(&Flags::default()).expect("the defaults are valid")
    }
}

/// Parses a duration. etcd's configuration files give these flags in nanoseconds, so a bare number
/// of a million or more is read that way.
pub(super) fn interval(text: &str) -> Result<Duration, String> {
    let duration = match text.parse() {
        Ok(nanos @ 1_000_000..) => Duration::from_nanos(nanos),
        _ => values::duration(text)?,
    };
    Ok(duration.min(INTERVAL_MAX))
}

fn ttl_option(text: &str) -> Result<Option<Duration>, String> {
    let mut parts = text.split(',');
    if !matches!(parts.next(), Some("simple" | "jwt")) {
        return Err("expected simple or jwt".to_owned());
    }
    let is_known = |option: &&str| {
        let name = option.split_once('=').map(|(name, _)| name);
        option.is_empty() || matches!(name, Some("sign-method" | "priv-key" | "pub-key" | "ttl"))
    };
    if let Some(option) = parts.clone().find(|it| !is_known(it)) {
        return Err(format!(
            "unknown option {option:?}; expected sign-method=, priv-key=, pub-key= or ttl="
        ));
    }
    let ttl = parts.find_map(|option| option.strip_prefix("ttl="));
    Ok(ttl
        .map(values::duration)
        .transpose()?
        .filter(|ttl| !ttl.is_zero()))
}

fn key_options(text: &str) -> KeyOptions {
    let option = |name: &str| {
        let value = text.split(',').find_map(|it| it.strip_prefix(name));
        value.filter(|value| !value.is_empty()).map(str::to_owned)
    };
    KeyOptions {
        method: option("sign-method="),
        public: option("pub-key="),
        private: option("priv-key="),
    }
}

fn jwt_key(is_jwt: bool, options: KeyOptions) -> Result<Option<JwtKey>, String> {
    if options == KeyOptions::default() {
        return Ok(None);
    }
    if !is_jwt {
        return Err("only jwt takes keys; write jwt in place of simple".to_owned());
    }
    JwtKey::load(options).map(Some)
}

/// A duration, or a number of hours.
fn period(text: &str) -> Result<Option<AutoCompaction>, String> {
    let period = match text.parse::<u64>() {
        Ok(hours) => Duration::from_secs(hours.saturating_mul(3600)),
        Err(_) => values::duration(text)?,
    };
    Ok((!period.is_zero()).then(|| AutoCompaction::Periodic(period.min(INTERVAL_MAX))))
}

/// A count. Like etcd, this also accepts a duration and counts its nanoseconds.
fn revisions(text: &str) -> Result<Option<AutoCompaction>, String> {
    let count = values::count(text).or_else(|error| match values::duration(text) {
        Ok(duration) => Ok(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)),
        Err(_) => Err(error),
    })?;
    Ok((count > 0).then_some(AutoCompaction::Revisions(
        count.try_into().unwrap_or(i64::MAX),
    )))
}

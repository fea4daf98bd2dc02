//! Names the limits, and counts and logs what they do to clients.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use http::HeaderName;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use quorate_util::LogThrottle;
use tracing::warn;

/// The header or trailer that tells a client which limit it has met.
pub(crate) const LIMIT_HEADER: HeaderName = HeaderName::from_static("quorate-limit");

/// Names the rule, if that limit is a quota or a rate.
pub(crate) const RULE_HEADER: HeaderName = HeaderName::from_static("quorate-rule");

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    Connections,
    Memory,
    Passwords,
    WriteWindow,
    Pending,
    Backups,
    SteppedAside,
    Backstop,
    SlowClient,
    Silence,
    Streams,
    Protocol,
    Quota,
    Rate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Action {
    /// A request or a new connection had no effect.
    Refused,
    /// A stream was ended or reset.
    Ended,
    /// A connection got GOAWAY.
    Drained,
    Closed,
}

/// Each limit in the order of [`Limit`], with its name, its usual actions and the advice to log.
#[rustfmt::skip]
const LIMITS: [(&str, &[Action], &str); 14] = {
    use Action::{Closed, Drained, Ended, Refused};
    [
        ("max-connections", &[Refused, Drained, Closed],
            "connection limit reached; raise --max-connections"),
        ("client-memory", &[Refused, Ended, Drained, Closed],
            "client memory is used up; raise --client-memory-bytes"),
        ("password-checks", &[Refused],
            "a login waited too long for its password check; look for failed logins"),
        ("write-window", &[Refused],
            "a write waited for its turn until its deadline; send fewer at once"),
        ("pending-requests", &[Refused],
            "the member has too many pending requests"),
        ("backups", &[Refused],
            "too many backups are in progress"),
        ("stepped-aside", &[Refused],
            "sent a client to other members, because this one has stepped aside"),
        ("process-memory", &[Ended, Closed],
            "the process has grown beyond what its clients are charged for"),
        ("slow-client", &[Ended],
            "aborted the request or response of a slow client"),
        ("keepalive-timeout", &[Closed],
            "a client did not respond to a ping within --grpc-keepalive-timeout"),
        ("max-concurrent-streams", &[Refused],
            "a client exceeded --max-concurrent-streams"),
        ("protocol", &[Ended, Closed],
            "a client sent malformed or excessive HTTP"),
        ("prefix-quota", &[Refused],
            "a write would exceed the quota of its prefix; see `quoratectl limit list`"),
        ("rate", &[Refused],
            "a request exceeded the rate of its user or prefix; see `quoratectl limit list`"),
    ]
};

/// Counts and logs refusals and evictions. All budgets of a process share one.
#[derive(Debug)]
pub(super) struct Report {
    counts: Family<[(&'static str, &'static str); 2], Counter>,
    warnings: LogThrottle<(Limit, Action)>,
}

impl Limit {
    pub(crate) const fn name(self) -> &'static str {
        LIMITS[self as usize].0
    }
}

impl Action {
    const fn name(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Ended => "ended",
            Self::Drained => "drained",
            Self::Closed => "closed",
        }
    }
}

impl Report {
    pub(super) fn new() -> Self {
        Self {
            counts: Family::default(),
            warnings: LogThrottle::new(2, Duration::from_secs(10)),
        }
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        for (name, actions, _) in LIMITS {
            for action in actions {
                self.count(name, *action, 0);
            }
        }
        registry.register(
            "quorate_client_limited",
            "Requests, streams and connections that a limit refused, ended, drained or closed",
            self.counts.clone(),
        );
    }

    /// `owner` is the user or address to which the client's connection belongs.
    pub(super) fn record(
        &self,
        limit: Limit,
        action: Action,
        client: Option<SocketAddr>,
        owner: &str,
    ) {
        let (name, _, advice) = LIMITS[limit as usize];
        self.count(name, action, 1);
        if let Some(suppressed) = self.warnings.admit_key((limit, action), Instant::now()) {
            let (action, client) = (action.name(), client.map(tracing::field::display));
            warn!(limit = name, action, client, owner, suppressed, "{advice}");
        }
    }

    fn count(&self, limit: &'static str, action: Action, count: u64) {
        let labels = [("limit", limit), ("action", action.name())];
        self.counts.get_or_create(&labels).inc_by(count);
    }
}

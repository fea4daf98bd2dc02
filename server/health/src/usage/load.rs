//! The response of `/admin/top`: a period's counts as rates.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::names::prefix_of;
use super::rules::RuleUse;

/// A member's load during a period. Each list has the heaviest rows first.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// The member as a whole.
    pub summary: Summary,
    /// By user, address and library.
    pub clients: Vec<Row>,
    /// By the first two directories of the key.
    pub prefixes: Vec<Row>,
    /// By method.
    pub methods: Vec<Row>,
    /// By client, method and key.
    pub requests: Vec<Row>,
    /// How often each limit refused or ended a request, stream or connection.
    pub refusals: BTreeMap<String, u64>,
    /// The rules and their use now, whatever the period.
    pub limits: Vec<RuleUse>,
}

/// A member's totals. They reveal no more than its metrics do.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Summary {
    /// The length of the period.
    pub seconds: f64,
    /// All clients together.
    pub total: Row,
    /// The key requests that were served.
    pub served: u64,
    /// How many of them took 128 ms or more.
    pub slow: u64,
    /// Their 99th percentile.
    pub p99_ms: Option<f64>,
    /// The syncs of the WAL.
    pub syncs: u64,
    /// Their mean duration.
    pub sync_ms: Option<f64>,
    /// The CPU cores that the process used.
    pub cores: Option<f64>,
    /// The share of the time for which its busiest thread ran or waited for a CPU.
    pub saturation: Option<f64>,
    /// By the peer's name.
    pub round_trips_ms: BTreeMap<String, f64>,
    /// The cluster's v3 leases and v2 TTLs, now.
    pub leases: u64,
    /// The valid calls a second that it could not serve.
    pub failed: f64,
    /// Whether it is the leader now.
    pub is_leader: bool,
}

/// The load of one client, prefix, method or request. Rates are per second, and watches and memory
/// are the period's peak. Names are escaped as in [`Entry`](super::Entry).
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
#[expect(missing_docs, reason = "docs/operations.md describes the columns")]
pub struct Row {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub library: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// A key or a prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The bytes, plus 4 KiB for each call and 256 bytes for each event.
    pub load: f64,
    pub calls: f64,
    pub received_bytes: f64,
    pub sent_bytes: f64,
    pub events: f64,
    pub leases: f64,
    pub refused: f64,
    pub denied: f64,
    pub mean_ms: Option<f64>,
    pub max_ms: Option<f64>,
    pub watches: u64,
    pub lag_revisions: u64,
    pub stalled_seconds: u64,
    pub memory_bytes: u64,
    /// Only for a client: the v3 leases that it holds now, whatever the period.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leases_held: Option<u64>,
}

impl Row {
    /// The user, address and library, as one text.
    #[must_use]
    pub fn client(&self) -> String {
        let user = self.user.as_ref().map(|user| format!("{user}@"));
        let library = self.library.as_ref().map(|it| format!(" ({it})"));
        [user, self.address.clone(), library]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Whether `request` belongs to this client, prefix or method.
    #[must_use]
    pub fn includes(&self, request: &Self) -> bool {
        // Escaping adds and removes no slash.
        let prefix = request.key.as_ref().map(|key| prefix_of(key.as_bytes()));
        (self.address.is_none() || self.client() == request.client())
            && (self.key.as_ref()).is_none_or(|key| Some(key.as_bytes()) == prefix)
            && (self.method.is_none() || self.method == request.method)
    }

    /// Adds the same row of another member.
    pub fn add(&mut self, other: &Self) {
        let calls = self.calls + other.calls;
        self.mean_ms = match (self.mean_ms, other.mean_ms) {
            (Some(a), Some(b)) if calls > 0.0 => Some((a * self.calls + b * other.calls) / calls),
            (a, b) => a.or(b),
        };
        self.max_ms = self.max_ms.into_iter().chain(other.max_ms).reduce(f64::max);
        self.load += other.load;
        self.calls = calls;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
        self.events += other.events;
        self.leases += other.leases;
        self.refused += other.refused;
        self.denied += other.denied;
        self.watches = self.watches.saturating_add(other.watches);
        self.lag_revisions = self.lag_revisions.max(other.lag_revisions);
        self.stalled_seconds = self.stalled_seconds.max(other.stalled_seconds);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        let leases_held = self.leases_held.into_iter().chain(other.leases_held);
        self.leases_held = leases_held.reduce(u64::saturating_add);
    }
}

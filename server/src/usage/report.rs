//! The response of `/admin/top`: a period's counts as rates, limited to what its user may see.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::store::Permissions;
use quorate_core::store::v3::KeyRange;
use serde::{Deserialize, Serialize};

use super::activity::{Activity, Frame};
use super::facts::prefix_of;
use super::names::escape;
use super::rules::RuleUse;
use super::table::{Counts, Grouping, Key};

const ROWS_MAX: usize = 50;

/// What a held lease adds to its client's [`Counts::weight`]: as much as a watch.
const LEASE_WEIGHT: u64 = 1024;

/// A member's load during a period. Each list has the heaviest rows first.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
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
#[non_exhaustive]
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
    /// The valid calls a second that it could not serve. `None` in 0.4.0 and earlier.
    pub failed: Option<f64>,
    /// Whether it is the leader now.
    pub is_leader: bool,
}

/// The load of one client, prefix, method or request. Rates are per second, and watches and memory
/// are the period's peak. Names are escaped as in [`Entry`](super::Entry).
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
#[expect(missing_docs, reason = "docs/load.md describes the columns")]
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

impl Activity {
    pub(crate) fn summary(&self, length: Duration) -> Summary {
        Summary::of(&self.sum(Duration::ZERO, length, false))
    }

    /// The report for a period of `length` that ended `ago`. `reader` is the name and permissions
    /// of a restricted user, who sees only their own clients, and the keys and prefixes that they
    /// may read. `None` sees everything.
    pub(crate) fn report(
        &self,
        ago: Duration,
        length: Duration,
        reader: Option<(&str, Permissions<'_>)>,
    ) -> Report {
        let mut frame = self.sum(ago, length, true);
        // A client that holds leases is listed even if it was idle.
        let leases = self.leases.counts();
        let holders = leases.keys().map(|client| Key {
            grouping: Grouping::Client,
            client: Some(client.clone()),
            method: "",
            name: None,
        });
        (frame.entries).extend(holders.map(|key| (key, Counts::default())));
        frame.merge_entries(Counts::append, usize::MAX);
        let held = |key: &Key| {
            let client = key
                .client
                .as_ref()
                .filter(|_| key.grouping == Grouping::Client)?;
            Some(leases.get(client).copied().unwrap_or(0))
        };
        frame.entries.sort_by_cached_key(|(key, counts)| {
            Reverse(counts.weight() + LEASE_WEIGHT * held(key).unwrap_or(0))
        });
        let mut report = Report {
            summary: Summary::of(&frame),
            ..Report::default()
        };
        for (key, counts) in &frame.entries {
            let rows = match key.grouping {
                Grouping::Client => &mut report.clients,
                Grouping::Prefix => &mut report.prefixes,
                Grouping::Method => &mut report.methods,
                Grouping::Request => &mut report.requests,
                Grouping::Limit => {
                    (report.refusals).insert(key.method.to_owned(), counts.refused);
                    continue;
                }
            };
            if rows.len() < ROWS_MAX && reader.is_none_or(|it| is_visible(key, it)) {
                rows.push(Row {
                    leases_held: held(key),
                    ..Row::of(counts, frame.seconds()).named(key)
                });
            }
        }
        report
    }
}

fn is_visible(key: &Key, (user, permissions): (&str, Permissions<'_>)) -> bool {
    let is_own = (key.client.as_ref()).is_none_or(|it| it.user.as_deref() == Some(user));
    // A prefix, or a key that may have been truncated, stands for all keys that start with it. The
    // user must then be allowed to read them all.
    let is_readable = key.name.is_none_or(|name| {
        let all = KeyRange::of_prefix(name.bytes());
        let is_one_key = key.grouping == Grouping::Request && !name.may_be_cut();
        permissions.can_read(&all.key, if is_one_key { b"" } else { &all.end })
    });
    is_own && is_readable
}

impl Summary {
    fn of(frame: &Frame) -> Self {
        let vitals = &frame.vitals;
        let share = |time: Duration| {
            (!vitals.elapsed.is_zero()).then(|| time.div_duration_f64(vitals.elapsed))
        };
        let millis = |time: &Duration| time.as_secs_f64() * 1e3;
        let round_trips = vitals.round_trips.iter();
        Self {
            seconds: frame.seconds(),
            total: Row::of(&frame.total, frame.seconds()),
            served: frame.latencies.count(),
            slow: frame.latencies.slow(),
            p99_ms: frame.latencies.quantile_ms(0.99),
            syncs: vitals.syncs,
            sync_ms: (vitals.syncs > 0).then(|| millis(&vitals.sync_time) / vitals.syncs as f64),
            cores: share(vitals.cpu_time),
            saturation: share(vitals.busy_time).map(|share| share.min(1.0)),
            round_trips_ms: (round_trips.map(|(peer, time)| (peer.clone(), millis(time))))
                .collect(),
            leases: 0,
            failed: Some(frame.failed as f64 / frame.seconds()),
            is_leader: false,
        }
    }
}

impl Row {
    fn of(counts: &Counts, seconds: f64) -> Self {
        let rate = |count: u64| count as f64 / seconds;
        let millis = |micros: u64| Some(micros as f64 / 1e3).filter(|_| counts.timed > 0);
        Self {
            load: rate(counts.load()),
            calls: rate(counts.calls),
            received_bytes: rate(counts.received),
            sent_bytes: rate(counts.sent),
            events: rate(counts.events),
            leases: rate(counts.leases),
            refused: rate(counts.refused),
            denied: rate(counts.denied),
            mean_ms: millis(counts.micros / counts.timed.max(1)),
            max_ms: millis(counts.micros_max),
            watches: counts.watches,
            lag_revisions: counts.lag,
            stalled_seconds: counts.stalled_seconds,
            memory_bytes: counts.memory,
            ..Self::default()
        }
    }

    fn named(mut self, key: &Key) -> Self {
        if let Some(client) = &key.client {
            self.user = client.user.as_ref().map(|user| escape(user.as_bytes()));
            self.address = Some(client.address.map_or("unix".into(), |it| it.to_string()));
            self.library = Some(client.library.clone()).filter(|it| !it.is_empty());
        }
        let method = key.method.rsplit('/').next();
        self.method = method.filter(|it| !it.is_empty()).map(str::to_owned);
        self.key = key.name.map(|name| escape(name.bytes()));
        self
    }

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

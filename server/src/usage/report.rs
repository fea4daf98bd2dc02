//! Builds the response of `/admin/top`: a period's counts as rates, limited to what its user may
//! see.

use std::cmp::Reverse;
use std::time::Duration;

use quorate_core::store::Permissions;
use quorate_core::store::v3::KeyRange;
use quorate_health::usage::{Report, Row, Summary, escape};

use super::activity::{Activity, Frame};
use super::table::{Counts, Grouping, Key};

const ROWS_MAX: usize = 50;

/// What a held lease adds to its client's [`Counts::weight`]: as much as a watch.
const LEASE_WEIGHT: u64 = 1024;

impl Activity {
    pub(crate) fn summary(&self, length: Duration) -> Summary {
        summarize(&self.sum(Duration::ZERO, length, false))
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
            summary: summarize(&frame),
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
                let mut row = named(rates(counts, frame.seconds()), key);
                row.leases_held = held(key);
                rows.push(row);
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

fn summarize(frame: &Frame) -> Summary {
    let vitals = &frame.vitals;
    let share =
        |time: Duration| (!vitals.elapsed.is_zero()).then(|| time.div_duration_f64(vitals.elapsed));
    let millis = |time: &Duration| time.as_secs_f64() * 1e3;
    let round_trips = (vitals.round_trips.iter()).map(|(peer, time)| (peer.clone(), millis(time)));
    Summary {
        seconds: frame.seconds(),
        total: rates(&frame.total, frame.seconds()),
        served: frame.latencies.count(),
        slow: frame.latencies.slow(),
        p99_ms: frame.latencies.quantile_ms(0.99),
        syncs: vitals.syncs,
        sync_ms: (vitals.syncs > 0).then(|| millis(&vitals.sync_time) / vitals.syncs as f64),
        cores: share(vitals.cpu_time),
        saturation: share(vitals.busy_time).map(|share| share.min(1.0)),
        round_trips_ms: round_trips.collect(),
        failed: frame.failed as f64 / frame.seconds(),
        ..Summary::default()
    }
}

fn rates(counts: &Counts, seconds: f64) -> Row {
    let rate = |count: u64| count as f64 / seconds;
    let millis = |micros: u64| Some(micros as f64 / 1e3).filter(|_| counts.timed > 0);
    Row {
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
        ..Row::default()
    }
}

fn named(mut row: Row, key: &Key) -> Row {
    if let Some(client) = &key.client {
        row.user = client.user.as_ref().map(|user| escape(user.as_bytes()));
        row.address = Some(client.address.map_or("unix".into(), |it| it.to_string()));
        row.library = Some(client.library.clone()).filter(|it| !it.is_empty());
    }
    let method = key.method.rsplit('/').next();
    row.method = method.filter(|it| !it.is_empty()).map(str::to_owned);
    row.key = key.name.map(|name| escape(name.bytes()));
    row
}

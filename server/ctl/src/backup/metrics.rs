//! The metrics of `backup run`.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use quorate_backup::archive::writer::{Clock, Moment, Status};

pub(super) struct Metrics {
    clock: Clock,
    started: Moment,
    status: Mutex<Status>,
}

impl Metrics {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            started: clock.now(),
            status: Mutex::default(),
        }
    }

    pub(super) fn update(&self, status: Status) {
        *self.status() = status;
    }

    fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn registry(&self) -> Registry {
        let (status, now) = (*self.status(), self.clock.now());
        // After a restart, `status` has no times until this process has reached the cluster. So
        // that the gauges do not drop to 0 meanwhile, they use the time at which the existing
        // backup ends.
        let archived = status.latest.map(|mark| seconds(mark.time_ms));
        let archived = archived.filter(|&time| time <= seconds(self.started.unix_ms));
        let time = |moment: Option<Moment>| {
            let time = moment.map(|it| seconds(now.unix_ms) - it.age(now).as_secs_f64());
            time.or(archived).unwrap_or(0.0)
        };
        let lag = match (status.stored, archived) {
            (None, Some(time)) => (seconds(now.unix_ms) - time).max(0.0),
            (stored, _) => stored.unwrap_or(self.started).age(now).as_secs_f64(),
        };
        let event = |moment: Option<Moment>| moment.map_or(0.0, |it| seconds(it.unix_ms));
        let mut registry = Registry::with_prefix("quorate_backup");
        for (name, help, value) in [
            (
                "restorable_timestamp_seconds",
                "A check has found that every write before this time can be restored",
                time(status.restorable),
            ),
            (
                "last_success_timestamp_seconds",
                "Every write that was acknowledged before this time is stored",
                time(status.stored),
            ),
            (
                "lag_seconds",
                "Time since the last success, or else the start",
                lag,
            ),
            (
                "last_full_timestamp_seconds",
                "Time of the newest full backup",
                status.last_full.map_or(0.0, |mark| seconds(mark.time_ms)),
            ),
            (
                "last_gap_timestamp_seconds",
                "When this process last left or found a gap",
                event(status.last_gap),
            ),
            (
                "last_cluster_change_timestamp_seconds",
                "When this process last moved to another cluster, or found a rollback",
                event(status.last_cluster_change),
            ),
        ] {
            registry.register(name, help, ConstGauge::new(value));
        }
        for (name, help, value) in [
            (
                "revision",
                "The last v3 revision that is stored",
                status.revision,
            ),
            (
                "foreign_endpoints",
                "Endpoints that serve another cluster",
                status.foreign_endpoints.try_into().unwrap_or(i64::MAX),
            ),
        ] {
            registry.register(name, help, ConstGauge::new(value));
        }
        for (name, help, value) in [
            (
                "written_bytes",
                "Size of the objects written",
                status.written_bytes,
            ),
            (
                "failures",
                "Failed attempts to store changes, and failed checks",
                status.failures,
            ),
            (
                "full_failures",
                "Failed full backups and deletions",
                status.full_failures,
            ),
        ] {
            registry.register(name, help, ConstCounter::new(value));
        }
        registry
    }
}

fn seconds(time_ms: u64) -> f64 {
    Duration::from_millis(time_ms).as_secs_f64()
}

//! Measures the lag and the rate of the copy, for the log, `move status` and the metrics.

use std::convert::Infallible;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use quorate_util::text::counted;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use super::copy::Copier;
use super::findings::Findings;
use super::plan::Side;
use super::stores::Stores;

const INTERVAL: Duration = Duration::from_secs(1);

/// How often progress is saved, and logged while the copy lags.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    is_quorate_primary: bool,
    is_broken: bool,
    copied: i64,
    /// In revisions. `None` if the primary does not respond.
    lag: Option<i64>,
    /// Revisions a second.
    rate: f64,
    /// The copy had every write from before this time, and responded afterwards.
    caught_up_at: Option<SystemTime>,
    verified_at: Option<SystemTime>,
}

impl Progress {
    pub(super) async fn keep_measuring(
        stores: &Stores,
        copier: &Copier<'_>,
        published: &watch::Sender<Self>,
    ) -> Infallible {
        let (mut saved_at, mut previous) = (Instant::now(), None);
        // A revision of the primary that the copy has yet to reach, and its time.
        let mut goal = None;
        loop {
            let (mut progress, began) = (*published.borrow(), SystemTime::now());
            let primary = stores.phase().primary();
            let (latest, in_copy) =
                tokio::join!(revision(stores, primary), revision(stores, primary.other()));
            progress.update(stores, copier, latest);
            goal = goal.or(latest.map(|it| (it, began)));
            let is_sound = in_copy.is_some() && !progress.is_broken;
            if let Some((_, time)) = goal.take_if(|(it, _)| is_sound && *it <= progress.copied) {
                progress.caught_up_at = Some(time);
            }
            if let Some((copied, at)) = previous.replace((progress.copied, Instant::now())) {
                progress.rate =
                    (progress.copied - copied).max(0) as f64 / at.elapsed().as_secs_f64();
            }
            published.send_replace(progress);
            if saved_at.elapsed() >= SAVE_INTERVAL {
                saved_at = Instant::now();
                copier.save();
                if is_sound && progress.lag.is_some_and(|it| it as f64 > progress.rate) {
                    info!("catching up: {}", progress.describe());
                }
            }
            sleep(INTERVAL).await;
        }
    }

    /// Adds the current figures to a status.
    pub(super) async fn report(
        mut self,
        stores: &Stores,
        copier: &Copier<'_>,
        found: &mut Findings,
    ) {
        self.update(
            stores,
            copier,
            revision(stores, stores.phase().primary()).await,
        );
        found.ok("progress", self.describe());
        found.set("revision", self.copied);
        found.set("lag", self.lag);
        found.set("revisionsPerSecond", self.rate);
    }

    pub(super) fn registry(self) -> Registry {
        let seconds = |time: Option<SystemTime>| {
            let since = time.and_then(|it| it.duration_since(UNIX_EPOCH).ok());
            since.unwrap_or_default().as_secs_f64()
        };
        let mut registry = Registry::with_prefix("quorate_move");
        for (name, help, value) in [
            (
                "switched",
                "Whether quorate is the primary",
                self.is_quorate_primary.into(),
            ),
            (
                "broken",
                "Whether the copy has stopped for good",
                self.is_broken.into(),
            ),
            (
                "revision",
                "The last revision that was copied",
                self.copied as f64,
            ),
            (
                "lag_revisions",
                "Revisions that the copy lacks, or NaN if that is unknown",
                self.lag.map_or(f64::NAN, |it| it as f64),
            ),
            (
                "caught_up_timestamp_seconds",
                "The copy has every write from before this time",
                seconds(self.caught_up_at),
            ),
            (
                "verified_timestamp_seconds",
                "When all keys were last found equal",
                seconds(self.verified_at),
            ),
        ] {
            registry.register(name, help, ConstGauge::<f64>::new(value));
        }
        registry
    }

    fn update(&mut self, stores: &Stores, copier: &Copier<'_>, latest: Option<i64>) {
        self.is_quorate_primary = stores.phase().primary() == Side::Quorate;
        self.is_broken = copier.broken().is_some();
        self.copied = copier.copied();
        self.lag = latest.map(|it| (it - self.copied).max(0));
        self.verified_at = copier.verified().map(|it| it.at);
    }

    fn describe(&self) -> String {
        let lag = self
            .lag
            .map_or("unknown".to_owned(), |it| counted(it, "revision"));
        let (copied, rate) = (self.copied, self.rate);
        format!("copied revision {copied}; lag {lag}; {rate:.0} replayed a second")
    }
}

async fn revision(stores: &Stores, side: Side) -> Option<i64> {
    if !stores.phase().has_copy() {
        return None;
    }
    timeout(3 * INTERVAL, stores.get(side).revision())
        .await
        .ok()?
        .ok()
}

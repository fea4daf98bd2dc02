//! `backup run`: stores the log as it grows, takes full backups, and deletes old objects.
//!
//! The process keeps no state of its own. After any failure, it continues from the archive's end.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate::backup::archive::{Archive, Mark, Timeline, now_ms};
use quorate::client::{Backoff, parse_duration};
use quorate::config::LogFormat;
use quorate::telemetry::logging;
use quorate_runtime::LogThrottle;
use rustix::fs::Mode;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use super::location::S3Options;
use super::members::{Image, Members, Next, Page};
use super::metrics::Metrics;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::Options;
use crate::signals::Signals;

/// How often new members are looked for.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// How often the archive is checked for a recent full backup.
const SCHEDULE_INTERVAL: Duration = Duration::from_secs(60);

/// While nothing changes, an empty object records that after this many intervals.
const IDLE_INTERVALS: u32 = 30;

/// How long to wait for a member that is down, if only it may have the next entries.
const MISSING_PATIENCE: Duration = Duration::from_secs(30);

/// How long the last changes may take to store after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(super) struct Run {
    /// The destination: s3://BUCKET/PREFIX or a directory
    #[arg(long, value_name = "URL", env = "QUORATECTL_BACKUP_TO")]
    to: String,
    /// Encrypt to these age public keys, separated by commas
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    #[arg(env = "QUORATECTL_BACKUP_RECIPIENT")]
    recipient: Vec<String>,
    /// Time between two writes of changes
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = period)]
    #[arg(env = "QUORATECTL_BACKUP_INTERVAL")]
    interval: Duration,
    /// Time between two full backups
    #[arg(long, value_name = "TIME", default_value = "6h", value_parser = period)]
    #[arg(env = "QUORATECTL_BACKUP_FULL_INTERVAL")]
    full_interval: Duration,
    /// How far back every point stays restorable; 0 deletes nothing
    #[arg(long, value_name = "TIME", default_value = "168h", value_parser = parse_duration)]
    #[arg(env = "QUORATECTL_BACKUP_RETENTION")]
    retention: Duration,
    /// Serve /metrics on this address, such as 127.0.0.1:2382
    #[arg(long, value_name = "IP:PORT", env = "QUORATECTL_BACKUP_LISTEN_METRICS")]
    listen_metrics: Option<SocketAddr>,
    #[command(flatten)]
    s3: S3Options,
}

fn period(text: &str) -> std::result::Result<Duration, String> {
    let allowed = Duration::from_millis(10)..=Duration::from_secs(365 * 24 * 3600);
    let period = Some(parse_duration(text)?).filter(|it| allowed.contains(it));
    period.ok_or_else(|| "expected a time from 10ms to 8760h".to_owned())
}

impl Run {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        // The objects hold all data and the password hashes.
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
        let mut location = self.s3.location(&self.to);
        (location.recipients, location.creates) = (self.recipient.clone(), true);
        let backup = Backup {
            archive: Archive::open(&location)?,
            members: Members::new(Client::new(options).await?),
            metrics: Arc::new(Metrics::new()),
            timeline: watch::Sender::new(None),
            settings: self,
        };
        let level = if options.debug { "debug" } else { "info" };
        let _log = logging::start(level, LogFormat::Auto);
        if let Some(address) = backup.settings.listen_metrics {
            let listener = TcpListener::bind(address).await;
            let listener =
                listener.map_err(|it| Error::new(format!("cannot listen on {address}: {it}")))?;
            info!(address = %listener.local_addr()?, "serving metrics");
            tokio::spawn(Arc::clone(&backup.metrics).serve(listener));
        }
        let (mut signals, mut cursor) = (Signals::new()?, None);
        tokio::select! {
            never = backup.follow_log(&mut cursor) => match never {},
            never = backup.follow_members() => match never {},
            never = backup.follow_schedule() => match never {},
            _ = signals.recv() => {}
        }
        let last_changes = async {
            while cursor.is_some() && backup.step(&mut cursor).await.is_ok_and(|more| more) {}
        };
        let _ = timeout(STOP_TIMEOUT, last_changes).await;
        info!("stopped");
        Ok(())
    }
}

struct Backup {
    settings: Run,
    archive: Archive,
    members: Members,
    metrics: Arc<Metrics>,
    /// The timeline that the members have been confirmed to continue.
    timeline: watch::Sender<Option<Timeline>>,
}

/// The end of what is stored.
#[derive(Clone, Copy)]
struct Cursor {
    timeline: Timeline,
    mark: Mark,
    /// Since when the reachable members have lacked the next entry.
    missing_since: Option<Instant>,
}

/// Whether `later` is further in its log, but cannot have followed from `stored`.
const fn contradicts(later: &Mark, stored: &Mark) -> bool {
    later.position.index > stored.position.index
        && (later.position.term < stored.position.term
            || later.position.stamp < stored.position.stamp
            || later.revision < stored.revision
            || later.v2_index < stored.v2_index)
}

impl Backup {
    async fn follow_members(&self) -> Infallible {
        loop {
            sleep(REFRESH_INTERVAL).await;
            self.members.refresh().await;
        }
    }

    async fn follow_log(&self, cursor: &mut Option<Cursor>) -> Infallible {
        let warnings = LogThrottle::new(1, Duration::from_secs(10));
        let mut backoff = None;
        loop {
            let started = Instant::now();
            match self.step(cursor).await {
                Ok(has_more) => {
                    if backoff.take().is_some() {
                        info!("storing changes again");
                    }
                    if !has_more {
                        sleep_until(started + self.settings.interval).await;
                    }
                }
                Err(error) => {
                    self.metrics.failures.inc();
                    // The cluster may return with another history.
                    self.timeline.send_replace(None);
                    if let Some(suppressed) = warnings.admit(started.into_std()) {
                        warn!(%error, suppressed, "cannot store changes; will retry");
                    }
                    backoff.get_or_insert_with(Backoff::default).wait().await;
                }
            }
        }
    }

    /// Stores the next changes, or finds out where to continue. Returns whether more is to do.
    async fn step(&self, state: &mut Option<Cursor>) -> Result<bool> {
        let Some(cursor) = state else {
            *state = Some(self.resume().await?);
            return Ok(true);
        };
        let (timeline, stored) = (cursor.timeline, cursor.mark);
        match self.members.next(timeline.cluster_id, stored).await? {
            Next::Page(page) => {
                cursor.missing_since = None;
                return self.store(cursor, page).await;
            }
            Next::Missing(Some(error))
                if cursor
                    .missing_since
                    .get_or_insert_with(Instant::now)
                    .elapsed()
                    < MISSING_PATIENCE =>
            {
                return Err(Error::new(format!(
                    "the next changes may be only on a member that does not respond: {error}"
                )));
            }
            Next::Missing(_) => *cursor = self.skip_gap(timeline, stored).await?,
            Next::Diverged => *cursor = self.next_timeline(timeline, stored).await?,
            Next::OtherCluster => {
                self.timeline.send_replace(None);
                warn!(%timeline, "the endpoints now belong to another cluster");
                *state = None;
            }
        }
        Ok(true)
    }

    async fn resume(&self) -> Result<Cursor> {
        self.members.refresh().await;
        let cluster_id = self.members.cluster_id().await?;
        let timelines = self.archive.run(Archive::timelines).await?;
        let (own, others): (Vec<_>, Vec<_>) = timelines
            .into_iter()
            .partition(|it| it.cluster_id == cluster_id);
        for timeline in others {
            warn!(%timeline, "the destination holds another cluster's backup; leaving it as it is");
        }
        let first = Timeline::new(cluster_id, 1);
        self.continue_timeline(*own.last().unwrap_or(&first)).await
    }

    async fn continue_timeline(&self, timeline: Timeline) -> Result<Cursor> {
        let ends = self.archive.run(move |it| it.ends(timeline)).await?;
        // A full backup after a hole in the log is the last resort: members may still fill it.
        let mark = match ends.iter().rfind(|it| !it.is_full()).or(ends.first()) {
            Some(end) => end.mark,
            None => self.take_full(timeline).await?,
        };
        info!(%timeline, after = mark.describe(), "storing changes");
        Ok(self.cursor(timeline, mark))
    }

    async fn next_timeline(&self, timeline: Timeline, stored: Mark) -> Result<Cursor> {
        self.timeline.send_replace(None);
        let last = stored.describe();
        warn!(%timeline, last, "the cluster's log went back; starting a new timeline");
        // Another process may have started it.
        let next = Timeline::new(timeline.cluster_id, timeline.number.saturating_add(1));
        self.continue_timeline(next).await
    }

    /// Continues from a later state, since no member has the entries after `stored`.
    async fn skip_gap(&self, timeline: Timeline, stored: Mark) -> Result<Cursor> {
        // Another process or a periodic full backup may have got further.
        let ends = self.archive.run(move |it| it.ends(timeline)).await?;
        let later = ends.iter().find(|it| it.index() > stored.position.index);
        let mark = match later {
            Some(end) => end.mark,
            None => {
                let image = self.image(timeline).await?;
                if contradicts(&image.mark, &stored) {
                    drop(image);
                    return self.next_timeline(timeline, stored).await;
                }
                self.store_full(timeline, image).await?
            }
        };
        if later.is_none() || ends.iter().any(|it| it.index() == stored.position.index) {
            self.metrics.record_gap();
            warn!(
                after = stored.describe(),
                "gap in the backup: no member has the next changes any more, so it continues from \
                 a full backup; unless a purge removed them, raise --backup-log-bytes on the \
                 members to bridge longer outages"
            );
        }
        Ok(self.cursor(timeline, mark))
    }

    fn cursor(&self, timeline: Timeline, mark: Mark) -> Cursor {
        self.metrics.stored(&mark, mark.time_ms);
        Cursor {
            timeline,
            mark,
            missing_since: None,
        }
    }

    async fn store(&self, cursor: &mut Cursor, page: Page) -> Result<bool> {
        let (timeline, stored, mark) = (cursor.timeline, cursor.mark, page.mark);
        let current_at = page.current_at.unwrap_or(mark.time_ms);
        let idle = Duration::from_millis(mark.time_ms.saturating_sub(stored.time_ms));
        if !page.frames.is_empty() || idle >= self.settings.interval * IDLE_INTERVALS {
            let after = stored.position.index;
            let write = move |it: &Archive| it.write_log(timeline, after, mark, &page.frames);
            let object = self.archive.run(write).await?;
            self.metrics.written_bytes.inc_by(object.bytes);
            cursor.mark = mark;
        }
        self.metrics.stored(&mark, current_at);
        let is_new = |it: &mut Option<Timeline>| it.replace(timeline) != Some(timeline);
        self.timeline.send_if_modified(is_new);
        Ok(page.has_more)
    }

    async fn take_full(&self, timeline: Timeline) -> Result<Mark> {
        self.store_full(timeline, self.image(timeline).await?).await
    }

    async fn image(&self, timeline: Timeline) -> Result<Image> {
        // The members must retain the entries that follow the image.
        self.members.refresh().await;
        let image = self.members.image().await?;
        if image.cluster_id != timeline.cluster_id {
            return Err(Error::new("the endpoints belong to different clusters"));
        }
        Ok(image)
    }

    async fn store_full(&self, timeline: Timeline, image: Image) -> Result<Mark> {
        let write = move |it: &Archive| it.write_full(timeline, image.mark, image.download);
        let object = self.archive.run(write).await?;
        self.metrics.written_bytes.inc_by(object.bytes);
        self.metrics.set_last_full(&object.mark);
        info!(%object, bytes = object.bytes, "stored a full backup");
        Ok(object.mark)
    }

    /// Runs beside [`Self::follow_log`], so that a long full backup adds no lag.
    async fn follow_schedule(&self) -> Infallible {
        let (mut timelines, mut pruned) = (self.timeline.subscribe(), None);
        loop {
            let current = timelines.wait_for(Option::is_some).await.map(|it| *it);
            if let Ok(Some(timeline)) = current
                && let Err(error) = self.maintain(timeline, &mut pruned).await
            {
                self.metrics.full_failures.inc();
                warn!(%error, "cannot take a full backup or delete old objects; will retry");
            }
            sleep(SCHEDULE_INTERVAL.min(self.settings.full_interval / 4)).await;
        }
    }

    /// Takes a full backup if one is due, and deletes old objects once for each newest one.
    async fn maintain(&self, timeline: Timeline, pruned: &mut Option<Mark>) -> Result<()> {
        let fulls = self
            .archive
            .run(move |it| it.full_backups(timeline))
            .await?;
        let age = |mark: &Mark| Duration::from_millis(now_ms().abs_diff(mark.time_ms));
        let newest = match fulls.objects.last() {
            Some(full) if age(&full.mark) < self.settings.full_interval => full.mark,
            Some(_) | None => self.take_full(timeline).await?,
        };
        self.metrics.set_last_full(&newest);
        let retention = u64::try_from(self.settings.retention.as_millis()).unwrap_or(u64::MAX);
        if retention > 0 && *pruned != Some(newest) {
            // One wrong clock must not be enough to delete the backup.
            let limit = now_ms().min(newest.time_ms).saturating_sub(retention);
            let objects = self
                .archive
                .run(move |it| it.prune(timeline, limit))
                .await?;
            *pruned = Some(newest);
            if objects > 0 {
                info!(objects, "deleted objects beyond the retention");
            }
        }
        Ok(())
    }
}

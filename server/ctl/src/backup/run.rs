//! `backup run` and `backup full`: their flags, signals and output. [`writer`] does the work.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate::config::LogFormat;
use quorate::telemetry::logging;
use quorate_backup::archive::writer::{self, Clock, Settings, Status};
use quorate_backup::archive::{Archive, time_text};
use quorate_client::parse_duration;
use rustix::fs::Mode;
use serde_json::json;
use tokio::sync::Notify;
use tracing::info;

use super::members::Members;
use super::metrics::Metrics;
use crate::archive_flags::S3Options;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::Options;
use crate::signals::Signals;
use crate::timelines;

/// The write interval of `backup full`, which exits once a check has found its backup restorable.
const FULL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args)]
pub(super) struct Destination {
    /// The destination: s3://BUCKET/PREFIX or a directory
    #[arg(long, value_name = "URL", env = "QUORATECTL_BACKUP_TO")]
    to: String,
    /// Encrypt to these age public keys, separated by commas
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    #[arg(env = "QUORATECTL_BACKUP_RECIPIENT")]
    recipient: Vec<String>,
    #[command(flatten)]
    s3: S3Options,
}

#[derive(Args)]
pub(super) struct Run {
    #[command(flatten)]
    destination: Destination,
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
}

fn period(text: &str) -> std::result::Result<Duration, String> {
    let allowed = Duration::from_millis(10)..=Duration::from_secs(365 * 24 * 3600);
    let period = Some(parse_duration(text)?).filter(|it| allowed.contains(it));
    period.ok_or_else(|| "expected a time from 10ms to 8760h".to_owned())
}

impl Run {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        let mut job = Job::new(&self.destination, options).await?;
        let settings = &mut job.settings;
        (settings.interval, settings.full_interval) = (self.interval, self.full_interval);
        settings.retention = self.retention;
        let level = if options.debug { "debug" } else { "info" };
        let _log = logging::start(level, LogFormat::Auto);
        tokio::spawn(job.members.0.clone().reload_tls());
        let metrics = Arc::new(Metrics::new(job.clock));
        if let Some(address) = self.listen_metrics {
            let listener = quorate::net::listen(address)
                .map_err(|it| Error::new(format!("cannot listen on {address}: {it}")))?;
            info!(address = %listener.local_addr()?, "serving metrics");
            tokio::spawn(Arc::clone(&metrics).serve(listener));
        }
        let publish_timeline = timelines::spawn_reporter(&job.archive, &job.members.0);
        let publish = |status| {
            publish_timeline(&status);
            metrics.update(status);
        };
        job.run(publish).await.map(drop)
    }
}

impl Destination {
    /// `backup full`.
    pub(super) async fn take_full(self, options: &Options) -> Result<()> {
        let mut job = Job::new(&self, options).await?;
        (job.settings.interval, job.settings.is_once) = (FULL_INTERVAL, true);
        let level = if options.debug { "debug" } else { "warn" };
        let _log = logging::start(level, LogFormat::Auto);
        let status = job.run(drop).await?;
        let stored = status.timeline.zip(status.last_full);
        let (timeline, mark) = stored.expect("the writer succeeds only with a full backup");
        let document = json!({
            "timeline": timeline.to_string(),
            "revision": mark.revision,
            "index": mark.v2_index,
            "time": time_text(mark.time_ms),
        });
        let text = format!("Stored a full backup of {} in {timeline}", mark.describe());
        options.print(&text, &document);
        Ok(())
    }
}

struct Job {
    settings: Settings,
    archive: Archive,
    members: Members,
    clock: Clock,
    signals: Signals,
}

impl Job {
    async fn new(destination: &Destination, options: &Options) -> Result<Self> {
        // The objects hold all data and the password hashes.
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
        let mut location = destination.s3.location(&destination.to);
        (location.recipients, location.creates) = (destination.recipient.clone(), true);
        let (archive, client) = (Archive::open(&location)?, Client::new(options).await?);
        let mut settings = Settings::default();
        settings.endpoints = client.seeds().to_vec();
        Ok(Self {
            settings,
            archive,
            members: Members(client),
            clock: Clock::start(),
            signals: Signals::new()?,
        })
    }

    /// The first signal makes the writer store the last changes. A second one ends it at once.
    async fn run(mut self, publish: impl FnMut(Status)) -> Result<Status> {
        let stop = Notify::new();
        let (archive, members, stopped) = (&self.archive, &self.members, stop.notified());
        let writer = writer::run(
            self.settings,
            archive,
            members,
            self.clock,
            stopped,
            publish,
        );
        let signals = async {
            self.signals.recv().await;
            stop.notify_one();
            self.signals.recv().await;
        };
        tokio::select! {
            result = writer => Ok(result?),
            () = signals => Err(Error::new("interrupted; the last changes may not be stored")),
        }
    }
}

//! `backup run` and `backup full`: their flags, signals and output. [`writer`] does the work.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate_backup::archive::writer::{self, Clock, Settings, Status};
use quorate_backup::archive::{Archive, time_text};
use quorate_client::parse_duration;
use quorate_config::logging;
use quorate_config::{LogFormat, doubts};
use rustix::fs::Mode;
use serde_json::json;
use tokio::sync::Notify;
use tracing::warn;

use super::members::Members;
use super::metrics::Metrics;
use crate::archive_flags::S3Options;
use crate::client::Client;
use crate::doubts::Doubts;
use crate::error::{Error, Result};
use crate::metrics_listener;
use crate::options::Options;
use crate::signals::Signals;
use crate::timelines;

/// `backup full` exits once a check has found its backup restorable.
const FULL_INTERVAL: Duration = Duration::from_millis(500);

/// Fewer seconds between full backups, without a unit, were probably meant as hours or minutes.
const BARE_INTERVAL_MIN: u64 = 600;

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
    #[arg(long, value_name = "TIME", default_value = "6h", value_parser = Written::with(period))]
    #[arg(env = "QUORATECTL_BACKUP_FULL_INTERVAL")]
    full_interval: Written,
    /// How far back every point stays restorable, with a unit, as in 30d; 0 deletes nothing
    #[arg(long, value_name = "TIME", default_value = "168h")]
    #[arg(value_parser = Written::with(parse_duration))]
    #[arg(env = "QUORATECTL_BACKUP_RETENTION")]
    retention: Written,
    /// Serve /metrics on this address, such as 127.0.0.1:2382
    #[arg(long, value_name = "IP:PORT", env = "QUORATECTL_BACKUP_LISTEN_METRICS")]
    listen_metrics: Option<SocketAddr>,
}

#[derive(Clone)]
struct Written {
    text: String,
    duration: Duration,
}

type Parsed<T> = std::result::Result<T, String>;

impl Written {
    fn with(parse: fn(&str) -> Parsed<Duration>) -> impl Fn(&str) -> Parsed<Self> + Clone {
        move |text| {
            let (duration, text) = (parse(text)?, text.to_owned());
            Ok(Self { text, duration })
        }
    }
}

fn period(text: &str) -> Parsed<Duration> {
    let allowed = Duration::from_millis(10)..=Duration::from_secs(365 * 24 * 3600);
    let period = Some(parse_duration(text)?).filter(|it| allowed.contains(it));
    period.ok_or_else(|| "expected a time from 10ms to 8760h".to_owned())
}

impl Run {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        let level = if options.debug { "debug" } else { "info" };
        let _log = logging::start(level, LogFormat::Auto);
        let mut doubts = self.destination.doubts();
        let retention = self.check_times(&mut doubts);
        let mut job = Job::new(&self.destination, &doubts, options).await?;
        let settings = &mut job.settings;
        (settings.interval, settings.full_interval) = (self.interval, self.full_interval.duration);
        settings.retention = retention;
        tokio::spawn(job.members.0.clone().reload_tls());
        let metrics = Arc::new(Metrics::new(job.clock));
        if let Some(address) = self.listen_metrics {
            let metrics = Arc::clone(&metrics);
            metrics_listener::start(address, Arc::new(move || metrics.registry()))?;
        }
        let publish_timeline =
            timelines::spawn_reporter(&job.archive, &job.members.0, &doubts.warnings);
        let publish = |status| {
            publish_timeline(&status);
            metrics.update(status);
        };
        job.run(publish).await.map(drop)
    }

    /// Returns the retention, or zero if it is doubtful.
    fn check_times(&self, doubts: &mut Doubts) -> Duration {
        let (retention, full_interval) = (&self.retention, &self.full_interval);
        if let Ok(seconds @ ..BARE_INTERVAL_MIN) = full_interval.text.parse::<u64>() {
            doubts.warnings.push(format!(
                "--full-interval={seconds} has no unit, and means {seconds} seconds; write \
                 {seconds}h for hours or {seconds}s for seconds"
            ));
        }
        let months = retention.text.strip_suffix('m').map(str::parse::<u8>);
        let doubt = if let Some(Ok(months @ 1..=24)) = months
            && retention.duration < full_interval.duration
        {
            format!(
                "--retention={months}m would mean minutes, so nothing is deleted; write {}d for \
                 months or {months}min for minutes",
                u32::from(months) * 31
            )
        } else if let Some(doubt) = doubts::bare_retention("--retention", &retention.text) {
            doubt
        } else if doubts.misspells_retention {
            "the retention may not be the intended one, so nothing is deleted".to_owned()
        } else {
            return retention.duration;
        };
        doubts.warnings.push(doubt);
        Duration::ZERO
    }
}

impl Destination {
    fn doubts(&self) -> Doubts {
        let mut doubts = crate::doubts::variables();
        if self.recipient.is_empty() && doubts.misspells_recipient {
            doubts
                .warnings
                .push("no --recipient is set, so the backups are not encrypted".to_owned());
        }
        if !self.to.starts_with("s3://") {
            let directory = Path::new(self.to.trim_start_matches("file://"));
            doubts.warnings.extend(doubts::path("--to", directory));
            doubts.warnings.extend(doubts::purged_with_etcd(directory));
            let has_store = std::env::var_os("AWS_ENDPOINT_URL").is_some();
            if self.s3.s3_endpoint.is_some() || has_store && directory.is_relative() {
                doubts.warnings.push(format!(
                    "--to {directory:?} is a local directory, although an S3 endpoint is set; for \
                     a bucket, write s3://BUCKET/PREFIX"
                ));
            }
        }
        doubts
    }

    pub(super) async fn take_full(self, options: &Options) -> Result<()> {
        let level = if options.debug { "debug" } else { "warn" };
        let _log = logging::start(level, LogFormat::Auto);
        let mut job = Job::new(&self, &self.doubts(), options).await?;
        (job.settings.interval, job.settings.is_once) = (FULL_INTERVAL, true);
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
    async fn new(destination: &Destination, doubts: &Doubts, options: &Options) -> Result<Self> {
        for doubt in &doubts.warnings {
            warn!("{doubt}");
        }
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

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn a_doubtful_retention_deletes_nothing() {
        for (flags, seconds, expected) in [
            ("--retention=6", 0, "6d for days, 6h for hours"),
            ("--retention=86399", 0, "no unit"),
            ("--retention=6m", 0, "186d"),
            ("--retention=6m --full-interval=1m", 360, ""),
            ("--retention=6s --full-interval=6", 6, "6h for hours"),
            ("--retention=86400", 86_400, ""),
            ("--retention=0", 0, ""),
        ] {
            let words = ["run", "--to=a"].into_iter().chain(flags.split(' '));
            let matches = Run::augment_args(Command::new("run")).get_matches_from(words);
            let (run, mut doubts) = (Run::from_arg_matches(&matches).unwrap(), Doubts::default());
            assert_eq!(run.check_times(&mut doubts).as_secs(), seconds, "{flags}");
            assert_eq!(doubts.warnings.is_empty(), expected.is_empty(), "{flags}");
            assert!(doubts.warnings.concat().contains(expected), "{flags}");
        }
    }
}

//! `backup run` and `backup full`: their flags, signals and output. [`writer`] does the work.

use std::net::SocketAddr;
use std::path::{Component, Path};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate_backup::archive::writer::{self, Clock, Settings, Status};
use quorate_backup::archive::{Archive, Location, is_s3_configured, time_text};
use quorate_config::logging;
use quorate_config::{LogFormat, LogOptions, ambiguous};
use quorate_util::endpoint::has_scheme;
use quorate_util::values;
use rustix::fs::Mode;
use serde_json::json;
use tokio::sync::Notify;

use super::members::Members;
use super::metrics::Metrics;
use crate::archive_flags::S3Options;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::metrics_listener;
use crate::options::Options;
use crate::signals::Signals;
use crate::timelines;
use crate::variables::{self, Purpose, refuse_all};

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
    #[arg(value_parser = Written::with(values::duration))]
    #[arg(env = "QUORATECTL_BACKUP_RETENTION")]
    retention: Written,
    /// Serve /metrics on this address, such as 127.0.0.1:2382
    #[arg(long, value_name = "IP:PORT", env = "QUORATECTL_BACKUP_LISTEN_METRICS")]
    listen_metrics: Option<SocketAddr>,
    /// Check the flags and variables, and exit without contacting or writing anything
    #[arg(long)]
    dry_run: bool,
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
    let period = Some(values::duration(text)?).filter(|it| allowed.contains(it));
    period.ok_or_else(|| "expected a time from 10ms to 8760h".to_owned())
}

impl Run {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        let mut problems = self.destination.problems(options).await;
        problems.extend(self.ambiguous_times());
        refuse_all(&problems)?;
        if self.dry_run {
            options.print("The backup's settings are valid", &json!({ "valid": true }));
            return Ok(());
        }
        let level = if options.debug { "debug" } else { "info" };
        let _log = logging::start(level, LogFormat::Auto, &LogOptions::stderr())?;
        let mut job = Job::new(&self.destination, options).await?;
        let settings = &mut job.settings;
        (settings.interval, settings.full_interval) = (self.interval, self.full_interval.duration);
        settings.retention = self.retention.duration;
        tokio::spawn(job.members.0.clone().reload_tls());
        let metrics = Arc::new(Metrics::new(job.clock));
        if let Some(address) = self.listen_metrics {
            let metrics = Arc::clone(&metrics);
            metrics_listener::start(address, Arc::new(move || metrics.registry()))?;
        }
        let publish_timeline = timelines::spawn_reporter(&job.archive, &job.members.0);
        let publish = |status| {
            publish_timeline(&status);
            metrics.update(status);
        };
        job.run(publish).await.map(drop)
    }

    fn ambiguous_times(&self) -> Vec<String> {
        let (retention, full_interval) = (&self.retention, &self.full_interval);
        let mut problems =
            Vec::from_iter(ambiguous::bare_retention("--retention", &retention.text));
        if let Ok(seconds @ ..BARE_INTERVAL_MIN) = full_interval.text.parse::<u64>() {
            problems.push(format!(
                "--full-interval={seconds} has no unit; write {seconds}h for hours or {seconds}s \
                 for seconds"
            ));
        }
        let months = retention.text.strip_suffix('m').map(str::parse::<u8>);
        if let Some(Ok(months @ 1..=24)) = months
            && retention.duration < full_interval.duration
        {
            problems.push(format!(
                "--retention={months}m is ambiguous; write {}d for months or {months}min for \
                 minutes",
                u32::from(months) * 31
            ));
        }
        problems
    }
}

impl Destination {
    fn location(&self) -> Location {
        let mut location = self.s3.location(&self.to);
        (location.recipients, location.creates) = (self.recipient.clone(), true);
        location
    }

    /// All reasons to refuse these settings that can be found without the network or a write.
    async fn problems(&self, options: &Options) -> Vec<String> {
        let mut problems = variables::problems(Purpose::WriteArchive);
        let path = self.to.strip_prefix("file://").unwrap_or(&self.to);
        if !has_scheme(path) {
            problems.extend(self.directory_problem(Path::new(path)));
        }
        problems.extend(self.location().check().iter().map(ToString::to_string));
        problems.extend(options.failover().err().map(|it| it.to_string()));
        if options.discovery_srv.is_none() {
            problems.extend(options.endpoint_urls().await.err().map(|it| it.to_string()));
        }
        problems
    }

    fn directory_problem(&self, directory: &Path) -> Option<String> {
        let may_be_bucket = matches!(directory.components().next(), Some(Component::Normal(_)));
        let to = &self.to;
        if let Some(problem) = ambiguous::path("--to", directory) {
            Some(problem)
        } else if self.s3.is_given() {
            Some(format!(
                "--to {to:?} is a local directory, although S3 flags are given; write \
                 s3://BUCKET/PREFIX for a bucket, or remove --s3-endpoint and --s3-ca-file"
            ))
        } else if to.starts_with("s3//") || may_be_bucket && to.contains(".amazonaws.com") {
            Some(format!(
                "--to {to:?} is a local directory; write s3://BUCKET/PREFIX for a bucket, or \
                 ./{to} for the directory"
            ))
        } else if may_be_bucket && is_s3_configured() {
            Some(format!(
                "--to {to:?} is a local directory, although AWS_* variables configure S3; write \
                 s3://{to} for a bucket, or ./{to} for the directory"
            ))
        } else {
            ambiguous::purged_with_etcd(directory)
        }
    }

    pub(super) async fn take_full(self, options: &Options) -> Result<()> {
        refuse_all(&self.problems(options).await)?;
        let level = if options.debug { "debug" } else { "warn" };
        let _log = logging::start(level, LogFormat::Auto, &LogOptions::stderr())?;
        let mut job = Job::new(&self, options).await?;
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
    async fn new(destination: &Destination, options: &Options) -> Result<Self> {
        // The objects hold all data and the password hashes.
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
        let location = destination.location();
        let (archive, client) = (Archive::open(&location)?, Client::new(options).await?);
        let settings = Settings {
            endpoints: client.seeds().to_vec(),
            ..Settings::default()
        };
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
    fn an_ambiguous_time_is_refused() {
        for (flags, expected) in [
            ("--retention=6", "6d for days, 6h for hours"),
            ("--retention=86399", "no unit"),
            ("--retention=6m", "186d"),
            ("--retention=6m --full-interval=1m", ""),
            ("--retention=6s --full-interval=6", "6h for hours"),
            ("--retention=86400", ""),
            ("--retention=0", ""),
        ] {
            let words = ["run", "--to=a"].into_iter().chain(flags.split(' '));
            let matches = Run::augment_args(Command::new("run")).get_matches_from(words);
            let problems = Run::from_arg_matches(&matches).unwrap().ambiguous_times();
            assert_eq!(problems.is_empty(), expected.is_empty(), "{flags}");
            assert!(problems.concat().contains(expected), "{flags}");
        }
    }
}

//! Measures the lag of a continuous backup, and its cost to three members, at a fixed write rate.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use quorate_benches::server::metric;
use quorate_harness::{Process, Wait, free_address};
use quorate_load::{Api, Workload};
use tempfile::TempDir;

use crate::contender::Contender;
use crate::page::{count, number, table};
use crate::sample::{Metric, interleave};
use crate::settings::Settings;

const WRITES_PER_SECOND: u32 = 2000;

/// Long enough for the backup to write several times, and for CPU time, which the kernel counts in
/// steps of 10 ms, to be accurate.
const DURATION_MIN: Duration = Duration::from_secs(10);

const SCRAPE_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let server = settings.quorate()?;
    let ctl = server.with_file_name("quoratectl");
    let mut plan = settings.plan(Workload::Put, 64);
    plan.rate = Some(WRITES_PER_SECOND.into());
    plan.duration = plan.duration.max(DURATION_MIN);

    // Each run has a new cluster, since members retain their log for a day after a backup stops.
    let lags = Mutex::new(Vec::new());
    let measure = |&has_backup: &bool| {
        let name = if has_backup { "with backup" } else { "without" };
        let contender = Contender::start(name, &server, 3, &[])?;
        contender.fill(Api::V3, &plan)?;
        if !has_backup {
            return contender.measure(Api::V3, &plan);
        }
        let backup = Backup::start(&ctl, contender.cluster.leader()?.address)?;
        let (sample, observed) = thread::scope(|scope| {
            let observer = scope.spawn(|| backup.lags(plan.duration));
            (contender.measure(Api::V3, &plan), observer.join())
        });
        let observed = observed.expect("the observer does not panic")?;
        lags.lock().expect("no panic").extend(observed);
        backup.verify(&ctl, contender.generator(Api::V3)?.revision()?)?;
        sample
    };
    let samples = interleave(settings.rounds, &[true, false], measure)?;

    let rows = [Metric::Rate, Metric::Cpu, Metric::P50, Metric::P99].map(|metric| {
        let cells = metric.compare(&samples[0], &samples[1]);
        format!("{} | {cells}", metric.name())
    });
    let mut lags = lags.into_inner().expect("no panic");
    lags.sort_by(f64::total_cmp);
    let (median, highest) = (number(lags[lags.len() / 2]), number(lags[lags.len() - 1]));
    let rate = count(WRITES_PER_SECOND.into());
    let heading = format!("{rate} puts a second | With backup | Without | Ratio");
    Ok(format!(
        "{}\nThe lag was {median} s at the median and at most {highest} s. Medians of {} rounds \
         of {:?}.",
        table(&heading, &rows),
        settings.rounds,
        plan.duration
    ))
}

/// `quoratectl backup run` with its default settings. It is killed on drop.
struct Backup {
    _process: Process,
    metrics: SocketAddr,
    directory: TempDir,
}

impl Backup {
    /// Returns once the first full backup is stored.
    fn start(ctl: &Path, member: SocketAddr) -> io::Result<Self> {
        let directory = TempDir::new()?;
        let metrics = free_address()?;
        let mut command = Command::new(ctl);
        command
            .env_clear()
            .arg(format!("--endpoints={member}"))
            .args(["backup", "run", "--to"])
            .arg(directory.path())
            .arg(format!("--listen-metrics={metrics}"))
            .stderr(Stdio::null());
        let backup = Self {
            _process: Process::spawn(&mut command)?,
            metrics,
            directory,
        };
        backup.wait_for("last_success_timestamp_seconds", 1.0)?;
        Ok(backup)
    }

    /// Samples the backup's lag, in seconds, for `duration`.
    fn lags(&self, duration: Duration) -> io::Result<Vec<f64>> {
        let (end, mut lags) = (Instant::now() + duration, Vec::new());
        while Instant::now() < end {
            lags.push(self.metric("lag_seconds")?);
            thread::sleep(SCRAPE_INTERVAL);
        }
        Ok(lags)
    }

    /// Checks that the measured backup is complete through `revision`, and can be replayed.
    fn verify(&self, ctl: &Path, revision: i64) -> io::Result<()> {
        self.wait_for("revision", revision as f64)?;
        let mut verify = Command::new(ctl);
        verify.env_clear().args(["backup", "verify", "--from"]);
        let output = verify.arg(self.directory.path()).output()?;
        match output.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(format!("the backup is wrong: {output:?}"))),
        }
    }

    fn wait_for(&self, name: &str, least: f64) -> io::Result<()> {
        let is_reached = || self.metric(name).ok().filter(|&value| value >= least);
        let wait = Wait::up_to(Duration::from_secs(60)).every(SCRAPE_INTERVAL);
        wait.blocking(&format!("{name} reaches {least}"), is_reached)?;
        Ok(())
    }

    fn metric(&self, name: &str) -> io::Result<f64> {
        metric(self.metrics, &format!("quorate_backup_{name}"))
    }
}

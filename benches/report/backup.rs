//! The lag of a continuous backup, and what it costs three members, at a fixed rate of writes.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use quorate::load::{Api, Workload};
use quorate_benches::files::TempDirectory;
use quorate_benches::server::quorate_binary;

use crate::contender::{Contender, about};
use crate::page::{count, number, table};
use crate::sample::{Metric, interleave};
use crate::settings::Settings;

const WRITES_PER_SECOND: u32 = 2000;

/// A run covers several writes of the backup, and enough ticks of the CPU clock.
const DURATION_MIN: Duration = Duration::from_secs(10);

const SCRAPE_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let server = settings.quorate.clone().map_or_else(quorate_binary, Ok)?;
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
    child: Child,
    metrics: SocketAddr,
    directory: TempDirectory,
}

impl Backup {
    /// Returns once the first full backup is stored.
    fn start(ctl: &Path, member: SocketAddr) -> io::Result<Self> {
        let directory = TempDirectory::new()?;
        let metrics = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let child = Command::new(ctl)
            .env_clear()
            .arg(format!("--endpoints={member}"))
            .args(["backup", "run", "--to"])
            .arg(directory.path())
            .arg(format!("--listen-metrics={metrics}"))
            .stderr(Stdio::null())
            .spawn()
            .map_err(about(ctl.display()))?;
        let backup = Self {
            child,
            metrics,
            directory,
        };
        backup.wait_for("last_success_timestamp_seconds", 1.0)?;
        Ok(backup)
    }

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
        let deadline = Instant::now() + Duration::from_secs(60);
        while !self.metric(name).is_ok_and(|value| value >= least) {
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("{name} stays below {least}")));
            }
            thread::sleep(SCRAPE_INTERVAL);
        }
        Ok(())
    }

    fn metric(&self, name: &str) -> io::Result<f64> {
        let mut stream = TcpStream::connect(self.metrics)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: bench\r\n\r\n")?;
        let (mut text, prefix) = (String::new(), format!("quorate_backup_{name} "));
        stream.read_to_string(&mut text)?;
        let mut values = text.lines().filter_map(|line| line.strip_prefix(&prefix));
        let value = values.find_map(|value| value.parse().ok());
        value.ok_or_else(|| io::Error::other(format!("there is no metric {prefix}")))
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

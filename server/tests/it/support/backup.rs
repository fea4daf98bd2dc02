//! Runs continuous backup (`quoratectl backup run`) as a process, and reads its log and metrics.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use quorate_harness::{Process, Signal, Wait};

use crate::support::blocking;
use crate::support::cluster::{Cluster, free_port};
use crate::support::exposition::Exposition;
use crate::support::process::spawn;
use crate::support::programs::ctl_program;

/// Long enough for an S3 store to restart on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The S3 credentials of all tests.
pub(crate) const CREDENTIALS: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", "test-id"),
    ("AWS_SECRET_ACCESS_KEY", "test-secret"),
];

/// A `quoratectl backup run` process, which is killed on drop.
pub(crate) struct Runner {
    child: Process,
    log: PathBuf,
    metrics: SocketAddr,
}

impl Runner {
    /// Backs up `cluster`. Paths in `flags` are relative to the cluster's scratch directory.
    pub(crate) fn start(cluster: &Cluster, flags: &str) -> Self {
        Self::start_with(Command::new(ctl_program()), cluster, flags)
    }

    #[track_caller]
    pub(crate) fn caught_up(cluster: &Cluster, flags: &str) -> Self {
        let runner = Self::start(cluster, flags);
        runner.catch_up();
        runner
    }

    /// Like [`Self::start`], for a command that runs quoratectl with the arguments that it gets.
    pub(crate) fn start_with(mut command: Command, cluster: &Cluster, flags: &str) -> Self {
        let metrics = free_port();
        let log = cluster.path(&format!("backup-{}.log", metrics.port()));
        command
            .env_clear()
            .envs(CREDENTIALS.into_iter().filter(|_| flags.contains("s3://")))
            .current_dir(cluster.path(""))
            .arg(format!("--endpoints={}", cluster.addresses()[0]))
            .args(["backup", "run", "--interval=50ms"])
            .arg(format!("--listen-metrics={metrics}"))
            .args(flags.split(' '))
            .stderr(File::create(&log).expect("a log"));
        Self {
            child: spawn(&mut command),
            log,
            metrics,
        }
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("a log")
    }

    #[track_caller]
    pub(crate) fn until<T>(&self, description: &str, probe: impl FnMut() -> Option<T>) -> T {
        let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(20));
        match wait.blocking(description, probe) {
            Ok(value) => value,
            Err(error) => panic!("{error}\n{}", self.log()),
        }
    }

    #[track_caller]
    pub(crate) fn eventually(&self, description: &str, condition: impl Fn() -> bool) {
        self.until(description, || condition().then_some(()));
    }

    pub(crate) fn scrape(&self) -> Exposition {
        let get = || blocking::ask(self.metrics, "GET", "/metrics", "").ok();
        Exposition::parse(&self.until("metrics", get).body)
    }

    /// The value of `quorate_backup_NAME`.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        self.scrape().values(&format!("quorate_backup_{name}"), &[])[0]
    }

    /// Waits until every write that was acknowledged before this call is stored.
    #[track_caller]
    pub(crate) fn catch_up(&self) {
        let now = UNIX_EPOCH.elapsed().expect("a clock").as_secs_f64();
        let is_stored = || (self.metric("last_success_timestamp_seconds") > now).then_some(());
        self.until("the backup catches up", is_stored);
    }

    #[track_caller]
    pub(crate) fn wait_for_log(&self, text: &str) {
        self.until(text, || self.log().contains(text).then_some(()));
    }

    pub(crate) fn wait_for_exit(&mut self) -> Option<i32> {
        let exits = || self.child.try_wait().expect("a status");
        match Wait::up_to(crate::support::wait::TIMEOUT).blocking("an exit", exits) {
            Ok(status) => status.code(),
            Err(error) => panic!("{error}\n{}", self.log()),
        }
    }

    /// Sends SIGTERM, and returns the exit code.
    pub(crate) fn stop(mut self) -> Option<i32> {
        self.terminate()
    }

    /// Like [`Self::stop`], but keeps the log readable.
    pub(crate) fn terminate(&mut self) -> Option<i32> {
        self.child.signal(Signal::TERM).expect("it runs");
        self.child.wait().expect("it ends").code()
    }
}

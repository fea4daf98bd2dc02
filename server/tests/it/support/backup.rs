//! A `quoratectl backup run` process.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant, UNIX_EPOCH};

use crate::support::blocking;
use crate::support::cluster::{Cluster, free_port};
use crate::support::exposition::Exposition;

/// Long enough for an S3 store to restart on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The S3 credentials of all tests. A directory ignores them.
pub(crate) const CREDENTIALS: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", "test-id"),
    ("AWS_SECRET_ACCESS_KEY", "test-secret"),
];

/// It is killed on drop.
pub(crate) struct Runner {
    child: Child,
    log: PathBuf,
    metrics: SocketAddr,
}

impl Runner {
    /// Backs up `cluster`. Paths in `flags` are relative to the cluster's scratch directory.
    pub(crate) fn start(cluster: &Cluster, flags: &str) -> Self {
        Self::start_with(
            Command::new(env!("CARGO_BIN_EXE_quoratectl")),
            cluster,
            flags,
        )
    }

    /// Like [`Self::start`], for a command that runs quoratectl with the arguments that it gets.
    pub(crate) fn start_with(mut command: Command, cluster: &Cluster, flags: &str) -> Self {
        let metrics = free_port();
        let log = cluster.path(&format!("backup-{}.log", metrics.port()));
        let child = command
            .env_clear()
            .envs(CREDENTIALS)
            .current_dir(cluster.path(""))
            .arg(format!("--endpoints={}", cluster.addresses()[0]))
            .args(["backup", "run", "--interval=50ms"])
            .arg(format!("--listen-metrics={metrics}"))
            .args(flags.split(' '))
            .stderr(File::create(&log).expect("a log"))
            .spawn()
            .expect("quoratectl runs");
        Self {
            child,
            log,
            metrics,
        }
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("a log")
    }

    /// Polls `probe` until it returns a value.
    #[track_caller]
    pub(crate) fn until<T>(&self, description: &str, mut probe: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(value) = probe() {
                return value;
            }
            let is_early = Instant::now() < deadline;
            assert!(is_early, "not in time: {description}\n{}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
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
    pub(crate) fn says(&self, text: &str) {
        self.until(text, || self.log().contains(text).then_some(()));
    }

    /// Waits until it exits by itself, and returns the exit code.
    pub(crate) fn ended(&mut self) -> Option<i32> {
        let deadline = Instant::now() + crate::support::cluster::TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("a status") {
                return status.code();
            }
            assert!(
                Instant::now() < deadline,
                "it keeps running\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends SIGTERM, and returns the exit code.
    pub(crate) fn stop(mut self) -> Option<i32> {
        self.terminate()
    }

    /// Like [`Self::stop`], but keeps the log readable.
    pub(crate) fn terminate(&mut self) -> Option<i32> {
        let id = self.child.id().to_string();
        let sent = Command::new("kill").args(["-TERM", &id]).status();
        assert!(sent.expect("kill").success());
        self.child.wait().expect("it ends").code()
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

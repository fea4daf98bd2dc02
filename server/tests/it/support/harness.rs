//! An in-process server with its own port and directory.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use quorate::config::{self, Invocation, Options};
use quorate::server::{ServeError, Server};
use quorate::telemetry::logging::LogLevel;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::support::client::{Client, Response};

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub(crate) struct Scratch(PathBuf);

impl Scratch {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("quorate-it-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).expect("a directory for tests");
        Self(path)
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Flags for a fast start and little disk usage.
pub(crate) const SMALL: &[&str] = &[
    "--listen-client-urls=http://127.0.0.1:0",
    "--heartbeat-interval=10",
    "--election-timeout=50",
    "--wal-segment-bytes=4MiB",
    "--disk-reserve-bytes=0",
];

/// A running in-process server.
#[derive(Debug)]
pub(crate) struct TestServer {
    pub(crate) address: SocketAddr,
    /// The address of `--listen-metrics-urls`, if set.
    pub(crate) metrics: Option<SocketAddr>,
    /// All client addresses, including `address`.
    pub(crate) addresses: Vec<SocketAddr>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), ServeError>>,
    _scratch: Scratch,
}

impl TestServer {
    pub(crate) async fn start(flags: &[&str]) -> Self {
        let scratch = Scratch::new();
        let options = options(&scratch.join("data"), flags);
        let server = Server::start(&options, LogLevel::fixed()).await;
        let server = server.expect("an empty directory and a free port");
        let addresses = server.addresses().to_vec();
        let metrics = server.metrics_addresses().first().copied();
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(server.run(async {
            let _ = stopped.await;
        }));
        Self {
            address: addresses[0],
            addresses,
            metrics,
            stop,
            task,
            _scratch: scratch,
        }
    }

    pub(crate) async fn client(&self) -> Client {
        Client::connect(self.address).await
    }

    /// Sends one request on a new connection.
    pub(crate) async fn ask(&self, method: &str, target: &str, form: &str) -> Response {
        self.client().await.ask(method, target, form).await
    }

    /// Shuts the server down gracefully and waits for it.
    pub(crate) async fn stop(self) {
        let _ = self.stop.send(());
        let ended = self.task.await.expect("the server does not panic");
        ended.expect("a clean shutdown");
    }
}

fn options(data_dir: &Path, flags: &[&str]) -> Options {
    let mut data_dir_flag = OsString::from("--data-dir=");
    data_dir_flag.push(data_dir);
    let advertise = "--advertise-client-urls=http://127.0.0.1:2379";
    let flags = SMALL.iter().chain(flags).chain([&advertise]);
    let args = flags.map(OsString::from).chain([data_dir_flag]);
    match config::parse(args, []) {
        Ok(Invocation::Serve(options)) => *options,
        other => panic!("{other:?}"),
    }
}

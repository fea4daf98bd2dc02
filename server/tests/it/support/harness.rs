//! An in-process server that shares the test's runtime, so that the test controls its clock and
//! its threads.

use std::net::SocketAddr;
use std::path::PathBuf;

use quorate::server::ServeError;
use quorate_testing::Member;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::support::client::{Client, Response};

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub(crate) struct Scratch(TempDir);

impl Scratch {
    pub(crate) fn new() -> Self {
        Self(TempDir::with_prefix("quorate-it-").expect("a directory for tests"))
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

/// Flags for a fast start and little disk usage.
pub(crate) const SMALL: &[&str] = &[
    "--listen-client-urls=http://127.0.0.1:0",
    "--heartbeat-interval=10",
    "--wal-segment-bytes=4MiB",
    "--disk-reserve-bytes=0",
];

#[derive(Debug)]
pub(crate) struct TestServer {
    pub(crate) address: SocketAddr,
    pub(crate) metrics: Option<SocketAddr>,
    pub(crate) addresses: Vec<SocketAddr>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), ServeError>>,
    _directory: TempDir,
}

impl TestServer {
    pub(crate) async fn start(flags: &[&str]) -> Self {
        let advertise = "--advertise-client-urls=http://127.0.0.1:2379";
        let flags = SMALL.iter().chain(flags).chain([&advertise]);
        let member = Member::start(flags.map(Into::into).collect()).await;
        let Member {
            server, directory, ..
        } = member.expect("valid flags");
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
            _directory: directory,
        }
    }

    pub(crate) async fn client(&self) -> Client {
        Client::connect(self.address).await
    }

    pub(crate) async fn send_raw(&self, bytes: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.expect("a server");
        stream.write_all(bytes).await.expect("the write succeeds");
        stream
    }

    pub(crate) async fn ask(&self, method: &str, target: &str, form: &str) -> Response {
        self.client().await.ask(method, target, form).await
    }

    pub(crate) async fn get(&self, target: &str) -> Response {
        self.ask("GET", target, "").await
    }

    pub(crate) async fn put(&self, target: &str, form: &str) -> Response {
        self.ask("PUT", target, form).await
    }

    /// Opens a v2 watch on a new connection.
    pub(crate) async fn watch(&self, target: &str) -> Client {
        let mut client = self.client().await;
        assert_eq!(client.open(target).await.status, 200, "{target}");
        client
    }

    /// Shuts the server down gracefully and waits for it.
    pub(crate) async fn stop(self) {
        let _ = self.stop.send(());
        let ended = self.task.await.expect("the server does not panic");
        ended.expect("a clean shutdown");
    }
}

//! A running member or proxy, and its graceful shutdown.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tracing::info;

use crate::config::{Listen, Settings};
use crate::http::http3;
pub use crate::start::ServeError;
use crate::start::{Mode, Serving, Started, start};
use crate::statefulset::Pod;
use crate::telemetry::logging::LogLevel;

/// How long a member still accepts requests after it has told its clients to leave. It covers those
/// that were sent before a nearby client got the notice. It is shorter than the time for which
/// unused connections stay open, so a leader starts its transfer before peers see its port close.
const NOTICE_PERIOD: Duration = Duration::from_millis(50);

/// The shutdown grace period of a proxy. It is short because most of its clients are idle watchers.
const PROXY_GRACE: Duration = Duration::from_secs(1);

const REMOVED_GRACE: Duration = Duration::from_secs(2);

/// A running member or proxy, with its listeners.
#[derive(Debug)]
pub struct Server {
    serving: Serving,
    mode: Mode,
    pod: Option<Arc<Pod>>,
}

impl Server {
    /// Binds the listeners, opens the data directory, and waits until the member is initialized and
    /// then, for a limited time, until it knows a leader. Requests other than probes are queued
    /// meanwhile. Dropping the future stops the member.
    ///
    /// After an error nothing has changed, except that bootstrap may have begun, or even finished
    /// if only generating a certificate failed.
    pub async fn start(settings: &Settings, log_level: LogLevel) -> Result<Self, ServeError> {
        Self::start_boxed(settings, log_level).await
    }

    /// A plain function, so that the future is compiled here and not in each crate that awaits it.
    fn start_boxed(
        settings: &Settings,
        log_level: LogLevel,
    ) -> BoxFuture<'_, Result<Self, ServeError>> {
        Box::pin(async move {
            let Started { serving, mode, pod } = start(settings, log_level).await?;
            Ok(Self { serving, mode, pod })
        })
    }

    /// The bound TCP addresses for clients.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.serving.addresses
    }

    /// The bound addresses of `--listen-metrics-urls`.
    #[must_use]
    pub fn metrics_addresses(&self) -> &[SocketAddr] {
        &self.serving.metrics_addresses
    }

    /// Serves until `stop` completes, or until the member fails or is removed from the cluster.
    /// Except after a failure, responses in progress get a grace period.
    pub async fn run(self, stop: impl Future<Output = ()>) -> Result<(), ServeError> {
        // `stop` is generic, so a channel relays it to the boxed future, which is compiled once.
        let (stopping, stopped) = oneshot::channel();
        let mut running = self.run_boxed(stopped);
        tokio::select! {
            biased;
            result = &mut running => return result,
            () = stop => {
                let _ = stopping.send(());
            }
        }
        running.await
    }

    fn run_boxed(self, stop: oneshot::Receiver<()>) -> BoxFuture<'static, Result<(), ServeError>> {
        Box::pin(self.serve_and_close(stop))
    }

    async fn serve_and_close(self, stop: oneshot::Receiver<()>) -> Result<(), ServeError> {
        let endpoints = self.serving.http3.clone();
        let pod = self.pod.clone();
        let stop = async {
            let _ = stop.await;
            if let Some(pod) = &pod {
                pod.delay_stop().await;
            }
        };
        let result = self.serve_until(stop).await;
        http3::close(&endpoints).await;
        if let (Ok(()), Some(pod)) = (&result, &pod) {
            pod.finish().await?;
        }
        result
    }

    async fn serve_until(self, stop: impl Future<Output = ()>) -> Result<(), ServeError> {
        for address in self.addresses() {
            info!(%address, "serving clients");
        }
        for address in self
            .serving
            .http3
            .iter()
            .flat_map(quinn::Endpoint::local_addr)
        {
            info!(%address, "serving HTTP/3");
        }
        for socket in self.serving.listen.iter().filter_map(Listen::socket_path) {
            info!(socket = %socket.display(), "serving clients");
        }
        for address in self.metrics_addresses() {
            info!(%address, "serving metrics");
        }
        let (mut running, run) = match self.mode {
            Mode::Member(running, run) => {
                log_etcd_ready_lines(&self.serving.listen);
                (running, run)
            }
            Mode::Removed => return Ok(()),
            Mode::Proxy(_tasks) => {
                stop.await;
                info!("stopping");
                self.serving.stop.send_replace(true);
                let _ = tokio::time::timeout(PROXY_GRACE, self.serving.task).await;
                return Ok(());
            }
        };
        tokio::select! {
            () = stop => info!("stopping"),
            ended = running.wait() => {
                ended.inspect_err(|_| run.fail())?;
                // The member was removed. The response to that request may not be sent yet.
                self.serving.stop.send_replace(true);
                let _ = tokio::time::timeout(REMOVED_GRACE, self.serving.task).await;
                return Ok(());
            }
        }
        self.serving.stop.send_replace(true);
        tokio::time::sleep(NOTICE_PERIOD).await;
        // The member finishes its pending requests and ends its watches, which lets connections
        // close.
        running.ask_to_stop();
        // The panic hook has already reported any panic.
        let _ = self.serving.task.await;
        Ok(running.wait().await.inspect_err(|_| run.fail())?)
    }
}

/// Logs the lines of etcd 3.5 that test fixtures and installers wait for.
fn log_etcd_ready_lines(listen: &[Listen]) {
    info!("now serving peer/client/metrics");
    info!("published local member to cluster through raft");
    info!("enabled capabilities for version");
    for listener in listen {
        let manner = if listener.is_https() {
            "securely"
        } else {
            "insecurely; this is strongly discouraged!"
        };
        info!(url = listener.url, "serving client traffic {manner}");
    }
    info!(
        service = "",
        status = "SERVING",
        "grpc service status changed"
    );
    info!("ready to serve client requests");
}

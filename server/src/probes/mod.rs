//! Serves probes and metrics on a thread of their own, which no client's work can delay.

mod standby;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Empty;
use quorate_runtime::RuntimeThread;
use tokio::sync::{Semaphore, watch};

use crate::config::Listen;
use crate::http::reply::{self, Reply};
use crate::http::slots::Slots;
use crate::http::{BindError, Connection, Handler, Listeners, RequestBody};
use crate::router::Router;
use crate::tls::DeferredTls;

/// The connection limit of the metrics listeners, in addition to that for clients.
const CONNECTIONS_MAX: usize = 64;

/// The probe thread. Dropping this closes its listeners and connections.
#[derive(Debug)]
pub(crate) struct Probes(RuntimeThread);

/// Serves the metrics ports. Scrapes run one at a time; probes do not wait for them.
#[derive(Clone)]
struct MetricsHandler {
    router: Arc<Router>,
    scrape: Arc<Semaphore>,
}

impl Probes {
    pub(crate) fn start() -> io::Result<Self> {
        RuntimeThread::start("quorate-probes").map(Self)
    }

    /// Binds `--listen-metrics-urls`.
    pub(crate) fn bind(&self, urls: &[Listen]) -> Result<Listeners, BindError> {
        let _entered = self.0.handle().enter();
        Ok(Listeners::bind(urls)?.with_few_streams())
    }

    /// Responds to liveness probes on the plain TCP ports of `clients` while their threads stall.
    pub(crate) fn stand_by(
        &self,
        clients: &mut Listeners,
        router: &Arc<Router>,
        connections_max: usize,
        stop: &watch::Receiver<bool>,
    ) -> io::Result<()> {
        let slots = standby::slots(connections_max);
        for acceptor in clients.plain_acceptors() {
            if let Some(standby) = acceptor.add_standby()? {
                let (router, slots) = (Arc::clone(router), Arc::clone(&slots));
                let serving = standby::serve(standby, router, slots, stop.clone());
                self.0.handle().spawn(serving);
            }
        }
        Ok(())
    }

    /// Starts serving the result of [`Probes::bind`]. The future completes once that has stopped.
    pub(crate) fn serve(
        &self,
        listeners: Listeners,
        router: &Router,
        tls: DeferredTls,
        stop: watch::Receiver<bool>,
        grace: Duration,
    ) -> impl Future<Output = ()> + use<> {
        let handler = Arc::new(MetricsHandler {
            router: Arc::new(router.for_metrics()),
            scrape: Arc::new(Semaphore::new(1)),
        });
        let task = self.0.handle().spawn(async move {
            let slots = Slots::new(CONNECTIONS_MAX, handler.router.budget()).without_burst_wait();
            let serving = listeners.serve_within(slots, &handler, &tls, stop, grace);
            serving.await;
        });
        // The panic hook has already reported any panic.
        async { drop(task.await) }
    }
}

impl Handler for MetricsHandler {
    async fn handle(&self, request: Request<impl RequestBody>, connection: &Connection) -> Reply {
        if request.uri().path() != "/metrics" {
            return self.router.handle(request, connection).await;
        }
        // Ignore the body, because one that never arrives would hold the permit forever.
        let request = request.map(|_| Empty::<Bytes>::new());
        let permit = Arc::clone(&self.scrape).acquire_owned().await;
        let (router, connection) = (Arc::clone(&self.router), connection.clone());
        // In a task, because the encoding goes on even if the client cancels its request.
        let scrape = tokio::spawn(async move {
            let _permit = permit;
            router.handle(request, &connection).await
        });
        let failed = |_| reply::empty(StatusCode::INTERNAL_SERVER_ERROR);
        scrape.await.unwrap_or_else(failed)
    }

    fn cancels_on_eof(&self, _: &str) -> bool {
        false
    }
}

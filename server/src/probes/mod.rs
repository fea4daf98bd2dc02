//! Serves probes and metrics on a thread of their own, which no client's work can delay.

mod standby;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::internal::RuntimeThread;
use tokio::sync::watch;

use crate::config::Listen;
use crate::http::{BindError, Listeners};
use crate::router::Router;
use crate::tls::DeferredTls;

/// The probe thread. Dropping this closes its listeners and connections.
#[derive(Debug)]
pub(crate) struct Probes(RuntimeThread);

impl Probes {
    pub(crate) fn start() -> io::Result<Self> {
        RuntimeThread::start("quorate-probes").map(Self)
    }

    pub(crate) fn bind(&self, urls: &[Listen]) -> Result<Listeners, BindError> {
        let _entered = self.0.handle().enter();
        Ok(Listeners::bind(urls)?.with_few_streams())
    }

    /// Responds to liveness probes on the plain TCP ports of `clients` while their threads stall.
    pub(crate) fn cover_client_ports(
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
        let router = Arc::new(router.for_metrics());
        let task = self.0.handle().spawn(async move {
            let serving = listeners.serve(router.budget(), &router, &tls, stop, grace);
            serving.await;
        });
        // The panic hook has already reported any panic.
        async { drop(task.await) }
    }
}

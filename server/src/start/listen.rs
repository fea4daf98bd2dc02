//! The stage that binds the listeners for clients, metrics and peers, and loads their certificates.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::PeerTls;
use quorate_util::task::spawn;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::ServeError;
use crate::config::{ClientTls, Listen, Settings};
use crate::http::Listeners;
use crate::preflight::runtime_options;
use crate::probes::Probes;
use crate::router::Router;
use crate::statefulset::Pod;
use crate::tls::{Audience, DeferredTls, Tls, TlsError};

/// How long responses in progress may take once the listeners stop.
const GRACE: Duration = Duration::from_secs(5);

/// The connection limit of the peer URLs' TCP listeners, in addition to the limit for clients.
const PEER_CONNECTIONS_MAX: usize = 64;

const PEER_BYTES_MAX: usize = 8 << 20;

/// The listeners, with what the later stages need to put a member or a proxy behind them.
pub(super) struct Listening {
    pub(super) serving: Serving,
    /// Empty until `install_auto_tls`, if the certificate is a generated one.
    pub(super) client_tls: DeferredTls,
    pub(super) router: Router,
    pub(super) pod: Option<Arc<Pod>>,
}

/// The running listeners. When this is dropped they stop accepting, and connections close once they
/// are idle.
#[derive(Debug)]
pub(crate) struct Serving {
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) metrics_addresses: Vec<SocketAddr>,
    pub(crate) listen: Vec<Listen>,
    pub(crate) http3: Vec<quinn::Endpoint>,
    pub(crate) stop: watch::Sender<bool>,
    pub(crate) task: JoinHandle<()>,
    /// The tasks that reload certificates, which end when dropped.
    tls_reloads: JoinSet<()>,
    pub(super) peer_tls: DeferredTls,
    handles_sighup: bool,
}

/// Starts to accept connections. If `settings` has no client URL to advertise, it gets the bound
/// address of the first TCP listener.
pub(super) fn listen(settings: &mut Settings) -> Result<Listening, ServeError> {
    let configured = (settings.client_tls.as_ref()).filter(|tls| tls.pair.is_some());
    let configured = configured
        .map(|tls| load_client_tls(tls, settings, &settings.data_dir))
        .transpose()?;
    let pod = Pod::new(settings, runtime_options(settings))?;
    let router = Router::starting(settings, pod.clone())?;
    let client_tls = DeferredTls::default();
    let mut serving = Serving::begin(settings, &router, &client_tls)?;
    if let Some(configured) = configured {
        serving.install_tls(&client_tls, configured);
    }
    if settings.advertise_client_urls.is_empty() {
        settings.advertise_client_urls.extend(serving.first_url());
    }
    Ok(Listening {
        serving,
        client_tls,
        router,
        pod,
    })
}

impl Listening {
    /// With `--auto-tls`, loads or generates the certificate that is kept in `directory`.
    pub(super) fn install_auto_tls(
        &mut self,
        settings: &Settings,
        directory: &Path,
    ) -> Result<(), TlsError> {
        if let Some(tls) = &settings.client_tls
            && tls.pair.is_none()
        {
            let loaded = load_client_tls(tls, settings, directory)?;
            self.serving.install_tls(&self.client_tls, loaded);
        }
        Ok(())
    }
}

impl Serving {
    fn begin(settings: &Settings, router: &Router, tls: &DeferredTls) -> Result<Self, ServeError> {
        let mut clients = Listeners::bind(&settings.listen)?.with_http2(settings.http2);
        let http3 = if settings.http3 {
            clients.bind_http3()?
        } else {
            Vec::new()
        };
        let probes = Probes::start()?;
        let metrics = probes.bind(&settings.listen_metrics)?;
        let (stop, stopped) = watch::channel(false);
        let (addresses, metrics_addresses) = (clients.addresses()?, metrics.addresses()?);
        let connections_max = settings.connections_max;
        let client_router = Arc::new(router.clone());
        let tls = DeferredTls::clone(tls);
        let mut tls_reloads = JoinSet::new();
        let (peers, peer_router, peer_tls) =
            bind_peer_listeners(settings, router, &mut tls_reloads)?;
        if !settings.proxy.is_wanted {
            probes.cover_client_ports(&mut clients, &client_router, connections_max, &stopped)?;
        }
        let metrics = probes.serve(metrics, router, Arc::clone(&tls), stopped.clone(), GRACE);
        let for_peers = Arc::clone(&peer_tls);
        let task = spawn(async move {
            // The probe thread runs for as long as this task holds it.
            let _probes = probes;
            let stopping = stopped.clone();
            let budget = client_router.budget();
            let peer_budget = budget.for_peers(PEER_BYTES_MAX, PEER_CONNECTIONS_MAX);
            tokio::join!(
                clients.serve(budget, &client_router, &tls, stopping, GRACE),
                metrics,
                peers.serve(peer_budget, &peer_router, &for_peers, stopped, GRACE)
            );
            client_router.flush_telemetry().await;
        });
        Ok(Self {
            addresses,
            metrics_addresses,
            listen: settings.listen.clone(),
            http3,
            stop,
            task,
            tls_reloads,
            peer_tls,
            handles_sighup: settings.handles_sighup,
        })
    }

    fn first_url(&self) -> Option<String> {
        let url = self.listen.iter().find(|url| url.socket_path().is_none())?;
        let scheme = if url.is_https() { "https" } else { "http" };
        Some(format!("{scheme}://{}", self.addresses.first()?))
    }

    fn install_tls(&mut self, deferred: &DeferredTls, tls: Arc<Tls>) {
        self.tls_reloads
            .spawn(Arc::clone(&tls).reload_forever(self.handles_sighup));
        let set = deferred.set(tls);
        assert!(set.is_ok(), "TLS is configured only once");
    }
}

fn load_client_tls(
    tls: &ClientTls,
    settings: &Settings,
    directory: &Path,
) -> Result<Arc<Tls>, TlsError> {
    Tls::load_for(Audience::Clients, tls, &settings.tls_versions, directory).map(Arc::new)
}

/// Binds the TCP listeners on the peer URLs, which serve the member list. They do not conflict with
/// the peer transport, which uses the same port numbers over UDP.
fn bind_peer_listeners(
    settings: &Settings,
    router: &Router,
    tls_reloads: &mut JoinSet<()>,
) -> Result<(Listeners, Arc<Router>, DeferredTls), ServeError> {
    let cluster = &settings.cluster;
    let tls = ClientTls::for_peers(&cluster.tls);
    let is_member = !settings.proxy.is_wanted;
    let urls = if is_member { &*cluster.listen } else { &[] };
    let deferred = DeferredTls::default();
    if let Some(mut tls) = tls {
        tls.revoked.clone_from(&settings.peer_tls.crl);
        tls.allowed_host.clone_from(&settings.peer_tls.allowed_host);
        let versions = &settings.tls_versions;
        let tls = Arc::new(Tls::load_for(
            Audience::Peers,
            &tls,
            versions,
            &settings.data_dir,
        )?);
        tls_reloads.spawn(Arc::clone(&tls).reload_forever(settings.handles_sighup));
        assert!(
            deferred.set(tls).is_ok(),
            "peer TLS is configured only once"
        );
    }
    let common_name = match &cluster.tls {
        PeerTls::Files { allowed_cn, .. } => allowed_cn.clone(),
        PeerTls::SelfMade => None,
    };
    let router = Arc::new(router.for_peers(common_name));
    let mut listeners = Listeners::bind_spare(urls).with_few_streams();
    if cluster.tls == PeerTls::SelfMade {
        // `https` URLs then serve nothing. They stay open so that peers notice a crash.
        listeners.refuse_tls();
    }
    Ok((listeners, router, deferred))
}

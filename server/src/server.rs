//! Starts a member or proxy with its listeners, and shuts it down gracefully.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_core::RequestError;
use quorate_core::start::{Action, Decision};
use quorate_core::store::{Command, Operation, Publish};
use quorate_runtime::{Node, PeerTls, Running, StartError, StopError, View};
pub use quorate_util::files::raise_limit as raise_files;
use quorate_util::task::{spawn, spawn_blocking};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tracing::{debug, info, warn};

use crate::admin::events;
use crate::bootstrap::{self, BootstrapError, DiscoveryError};
use crate::config::{ClientTls, Listen, Settings, UsageError, holds_member};
use crate::default_quota::DefaultQuota;
use crate::etcd_swap;
use crate::history_size;
use crate::http::{BindError, Listeners, http3};
use crate::member::Member;
use crate::probes::Probes;
use crate::proxy::{Proxy, ProxyError};
use crate::router::Router;
pub use crate::start::dry_run::{DryRun, dry_run};
use crate::start::{Plan, Refusal, note_data_dir, record_loopback, runtime_options, use_up_permit};
use crate::statefulset::Pod;
use crate::telemetry::event_log::Run;
use crate::telemetry::health_inputs::HealthInputs;
use crate::telemetry::logging::LogLevel;
use crate::tls::{Audience, DeferredTls, Tls, TlsError};

const GRACE: Duration = Duration::from_secs(5);

/// How long a member still accepts requests after it has told its clients to leave. It covers those
/// that were sent before a nearby client got the notice. It is shorter than the time for which
/// unused connections stay open, so a leader starts its transfer before peers see its port close.
const NOTICE_PERIOD: Duration = Duration::from_millis(50);

/// The first delay between attempts to announce. It doubles while another member is the leader.
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(20);

const ANNOUNCE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The time between comparisons of the members' state hashes, which read no data.
const HASH_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The connection limit of the peer URLs' TCP listeners, in addition to the limit for clients.
const PEER_CONNECTIONS_MAX: usize = 64;

const PEER_BYTES_MAX: usize = 8 << 20;

/// How many election timeouts startup waits for a leader. After that, clients are served as far as
/// possible without one.
const LEADER_WAIT_ELECTIONS: u32 = 4;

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

#[derive(Debug)]
enum Mode {
    Member(Running, Run),
    /// The member learned during startup that it was removed, and has stopped.
    Removed,
    /// The proxy's background tasks, which end when dropped.
    Proxy(JoinSet<()>),
}

/// The running listeners. When this is dropped they stop accepting, and connections close once they
/// are idle.
#[derive(Debug)]
struct Serving {
    addresses: Vec<SocketAddr>,
    metrics_addresses: Vec<SocketAddr>,
    listen: Vec<Listen>,
    http3: Vec<quinn::Endpoint>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
    /// The tasks that reload certificates, which end when dropped.
    tls_reloads: JoinSet<()>,
    peer_tls: DeferredTls,
    handles_sighup: bool,
}

/// Why the server failed to start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration is inconsistent.
    #[error(transparent)]
    Usage(#[from] UsageError),
    /// The initial members could not be determined.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// A listen address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A TLS file is missing or invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The proxy's TLS configuration is invalid.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// The member failed, or another cluster has replaced its own.
    #[error(transparent)]
    Stop(#[from] StopError),
    /// The open file limit is too low for a member.
    #[error(
        "the open file limit is {files}, but a member needs at least {least}; raise it with \
         ulimit -n or systemd's LimitNOFILE="
    )]
    Files {
        /// The current limit.
        files: usize,
        /// The minimum that a member needs.
        least: usize,
    },
    /// An operating system error.
    #[error("{0}")]
    System(#[from] io::Error),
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
        Box::pin(Self::start_backend(settings, log_level))
    }

    async fn start_backend(settings: &Settings, log_level: LogLevel) -> Result<Self, ServeError> {
        if settings.is_dry_run {
            return Err(UsageError::new("this program does not support --dry-run").into());
        }
        let (mut plan, decision) = Plan::gather(settings)?.decide_locally()?;
        for warning in &plan.warnings {
            warn!("{warning}");
        }
        let settings = &plan.settings.clone();

        // Listen before bootstrap, which can wait indefinitely, so that probes get a response.
        let client_tls = settings.client_tls.as_ref();
        let versions = &settings.tls_versions;
        let load =
            |tls| Tls::load_for(Audience::Clients, tls, versions, &settings.data_dir).map(Arc::new);
        let configured_tls = client_tls.filter(|tls| tls.pair.is_some());
        let configured_tls = configured_tls.map(load).transpose()?;
        let pod = Pod::new(settings, runtime_options(settings))?;
        let router = Router::starting(settings, pod.clone())?;
        let tls = DeferredTls::default();
        let mut serving = Serving::begin(settings, &router, &tls)?;
        if let Some(configured_tls) = configured_tls {
            serving.install_tls(&tls, configured_tls);
        }
        if settings.advertise_client_urls.is_empty() {
            plan.settings
                .advertise_client_urls
                .extend(serving.first_url(settings));
        }

        let is_restored = quorate_runtime::is_restored(&settings.data_dir);
        if prepare(&mut plan, decision, pod.as_deref()).await? == Role::Proxy {
            return Self::proxy(&plan.settings, serving, &router, &tls).await;
        }
        let settings = plan.settings;
        let mut options = runtime_options(&settings);
        if options.force_new_cluster
            && let Some(pod) = &pod
            && !pod.may_force().await
        {
            (options.force_new_cluster, options.forces_another_member) = (false, true);
        }
        let mut default_quota = DefaultQuota::load(&settings);
        options.quota_bytes = default_quota.resolve(&settings);
        let start = quorate_runtime::start(options);
        let (node, mut running) = match &pod {
            Some(pod) => pod.supervise(start).await??,
            None => start.await?,
        };
        info!(
            member = %node.id(),
            cluster = format_args!("{:x}", node.cluster_id()),
            data_dir = %settings.data_dir.display(),
            "member started"
        );
        let data_dir = settings.data_dir.clone();
        let run = spawn_blocking(move || Run::begin(&data_dir))
            .await
            .map_err(io::Error::other)??;
        if is_restored {
            run.log.record_restore(node.cluster_id());
        }
        plan.etcd.receipt.store().await;
        note_data_dir(&settings);
        use_up_permit(&settings);
        record_loopback(&settings);
        default_quota.store();
        // A generated certificate is kept in the data directory, which is locked only from here on.
        let auto_tls = client_tls.filter(|tls| tls.pair.is_none());
        if let Some(auto_tls) = auto_tls.map(load).transpose()? {
            serving.install_tls(&tls, auto_tls);
        }
        router.set_starting_member(node.clone());

        spawn(events::record_cluster(node.clone(), Arc::clone(&run.log)));
        let ready = spawn_startup_tasks(&node, &settings);
        tokio::select! {
            // Even without a leader, the member can serve local reads and its status.
            _ = tokio::time::timeout(LEADER_WAIT_ELECTIONS * settings.election_timeout, ready) => {}
            ended = running.wait() => {
                ended.inspect_err(|_| run.fail())?;
                return Ok(Self { serving, mode: Mode::Removed, pod });
            }
        }
        let mut health = HealthInputs::load(&node, &settings);
        health.events = Some(Arc::clone(&run.log));
        let record = |tls: &DeferredTls| tls.get().map(|it| it.record()).unwrap_or_default();
        health.client_tls = record(&tls);
        health.peer_tls = record(&serving.peer_tls);
        let member = Member::new(node, &settings, log_level, health);
        if let Some(refusal) = member.auth_requirement.refusal(&member.node) {
            warn!("{refusal}");
        }
        router.open_member(member, &settings);
        let mode = Mode::Member(running, run);
        Ok(Self { serving, mode, pod })
    }

    async fn proxy(
        settings: &Settings,
        mut serving: Serving,
        router: &Router,
        tls: &DeferredTls,
    ) -> Result<Self, ServeError> {
        let auto_tls = settings
            .client_tls
            .as_ref()
            .filter(|tls| tls.pair.is_none());
        if let Some(auto_tls) = auto_tls {
            let directory = settings.data_dir.join("proxy");
            let versions = &settings.tls_versions;
            let loaded = Tls::load_for(Audience::Clients, auto_tls, versions, &directory)?;
            serving.install_tls(tls, Arc::new(loaded));
        }
        let (proxy, tasks) = Proxy::start(settings, serving.addresses.clone()).await?;
        info!(read_only = settings.proxy.is_read_only, "proxy started");
        router.open_proxy(proxy);
        let mode = Mode::Proxy(tasks);
        Ok(Self {
            serving,
            mode,
            pod: None,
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
                clients.serve_within(budget, &client_router, &tls, stopping, GRACE),
                metrics,
                peers.serve_within(peer_budget, &peer_router, &for_peers, stopped, GRACE)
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

    fn first_url(&self, settings: &Settings) -> Option<String> {
        let url = (settings.listen.iter()).find(|url| url.socket_path().is_none())?;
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

/// What runs once the initial members are known.
#[derive(PartialEq, Eq)]
enum Role {
    Member,
    Proxy,
}

/// Carries out the server's part of a decision, and puts the initial members into the plan's
/// settings. For a member, the runtime then decides on the resulting directory.
async fn prepare(
    plan: &mut Plan,
    decision: Option<Decision>,
    pod: Option<&Pod>,
) -> Result<Role, ServeError> {
    let settings = &mut plan.settings;
    if let Some(decision) = decision
        && matches!(
            decision.action(),
            Action::Proxy | Action::Convert | Action::Wait
        )
    {
        plan.inspection.log(decision);
        if decision.action() == Action::Proxy {
            if !plan.inspection.facts.directory.has_proxy_state {
                bootstrap::check_token(&settings.cluster).await?;
            }
            return Ok(Role::Proxy);
        }
        if decision.action() == Action::Convert {
            plan.etcd.convert(decision, settings).await?;
        }
    }
    // A conversion records the initial members in the directory.
    let is_converted = plan.etcd.data_dir().is_some_and(|it| holds_member(&it));
    if is_converted || quorate_runtime::is_initialized(&settings.data_dir) && pod.is_none() {
        return Ok(Role::Member);
    }
    plan.etcd.warn_of_join();
    let (options, cluster) = (runtime_options(settings), &mut settings.cluster);
    if let Some(pod) = pod {
        pod.prepare(cluster).await?;
    } else if decision == Some(Decision::ForceRestored) {
        cluster.members = [(cluster.listed_as.clone(), cluster.peer_urls.clone())].into();
    } else {
        match bootstrap::initial_members(cluster, &options).await {
            Err(BootstrapError::Discovery(full @ DiscoveryError::Full { .. }))
                if cluster.falls_back_to_proxy() =>
            {
                warn!("{full} and --data-dir; falling back to proxy mode");
                return Ok(Role::Proxy);
            }
            found => *cluster = found?,
        }
    }
    Ok(Role::Member)
}

impl From<Refusal> for ServeError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Usage(error) => error.into(),
            Refusal::Start(error) => error.into(),
        }
    }
}

/// The returned future completes when clients need not wait for these tasks any longer.
fn spawn_startup_tasks(node: &Node, settings: &Settings) -> impl Future<Output = ()> + use<> {
    let (may_serve, announced) = oneshot::channel();
    spawn(crate::peer_probe::run(node.clone()));
    let (checked, first_check) = oneshot::channel();
    let announcing = announce(node.clone(), settings.clone(), may_serve);
    spawn(check_hashes(node.clone(), announcing, checked));
    async move {
        // `announce` ends this wait by sending, or by returning, which drops the sender. The hash
        // check begins only in the second case.
        if announced.await.is_err() {
            let _ = first_check.await;
        }
    }
}

/// Retries until the replicated state matches the flags, or the member stops. Startup waits for
/// that, unless `may_serve` is sent: when an attempt fails while another member is the leader.
async fn announce(node: Node, settings: Settings, may_serve: oneshot::Sender<()>) {
    let mut may_serve = Some(may_serve);
    let mut end_startup_wait = move || {
        if let Some(sender) = may_serve.take() {
            let _ = sender.send(());
        }
    };
    let mut pause = ANNOUNCE_PAUSE;
    while let Ok(view) = node.view().await {
        let leader = view.status.leader;
        // Raising the open file limit again changes nothing, but returns the limit.
        let files_max = raise_files();
        let operation = match history_size::settings(&node, &view, &settings, files_max).await {
            Ok(Some(limits)) => Some(Operation::Configure(limits)),
            Ok(None) => pending_announcement(&node, &view, &settings),
            Err(_) => {
                if leader.is_some_and(|leader| leader != node.id()) {
                    end_startup_wait();
                }
                tokio::time::sleep(ANNOUNCE_PAUSE).await;
                continue;
            }
        };
        let Some(operation) = operation else {
            // Nothing is left to publish. Catch up, so that clients are authorized by the current
            // users and roles, not by those of a checkpoint.
            if leader.is_some()
                && node.catch_up().await.is_ok()
                && etcd_swap::share_passwords(&node, &settings.data_dir).await
            {
                return;
            }
            tokio::time::sleep(ANNOUNCE_PAUSE).await;
            continue;
        };
        let mut limits = None;
        if let Operation::Configure(new) = &operation {
            limits = Some(new.clone());
        }
        let command = Command {
            client: None,
            admitted: None,
            operation,
        };
        match node.propose(command).await {
            Ok(_) => {
                if let Some(new) = limits {
                    info!(
                        age = ?new.history_age,
                        bytes = new.history_bytes,
                        events = new.history_events,
                        "applied this member's history limits to the cluster"
                    );
                }
                continue;
            }
            Err(RequestError::Stopping) => return,
            Err(error) => debug!(%error, "cannot publish this member's attributes yet"),
        }
        if leader.is_some_and(|leader| leader != node.id()) {
            end_startup_wait();
            pause = ANNOUNCE_PAUSE_MAX.min(2 * pause);
        }
        tokio::time::sleep(pause).await;
    }
}

/// Starts comparing the members' state hashes once `announcing` has completed, and signals `done`
/// after the first check. An earlier check could raise a false alarm: in a cluster converted from
/// etcd, the members' password hashes may differ until `announce` has shared them.
async fn check_hashes(node: Node, announcing: impl Future<Output = ()>, done: oneshot::Sender<()>) {
    announcing.await;
    node.allow_hash_checks();
    node.check_hashes(Some(HASH_CHECK_INTERVAL)).await;
    let _ = done.send(());
}

fn pending_announcement(node: &Node, view: &View, settings: &Settings) -> Option<Operation> {
    let name = &settings.cluster.name;
    let urls = &settings.advertise_client_urls;
    let published = view.members.get(&node.id());
    if published.is_some_and(|known| known.name == *name && known.client_urls == *urls) {
        return None;
    }
    Some(Operation::Publish(Publish {
        member: node.id(),
        name: name.clone(),
        client_urls: urls.clone(),
    }))
}

/// Raises the open file limit to its maximum, and returns how many client connections it allows, up
/// to `connections_max`. Fails if the limit is too low for the member itself, which must not run
/// out during a write.
pub fn room_for_connections(settings: &Settings) -> Result<usize, ServeError> {
    let files = raise_files();
    let may_be_proxy = settings.proxy.is_wanted
        || settings.cluster.falls_back_to_proxy()
            && !quorate_runtime::is_initialized(&settings.data_dir);
    // A proxy may need an upstream connection for each client connection.
    let files_per_client = if may_be_proxy { 2 } else { 1 };
    let (available, wanted) = (
        connections(files)? / files_per_client,
        settings.connections_max,
    );
    if available < wanted {
        warn!(
            files,
            connections = available,
            "the open file limit reduces --max-connections; raise ulimit -n"
        );
    }
    Ok(available.min(wanted))
}

fn connections(files: usize) -> Result<usize, ServeError> {
    /// Descriptors set aside for the WAL, the tables and history.
    const OTHER_FILES: usize = 512;
    const FILES_MIN: usize = 256;

    if files < FILES_MIN {
        return Err(ServeError::Files {
            files,
            least: FILES_MIN,
        });
    }
    Ok(files - OTHER_FILES.min(files / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_member_reserves_file_descriptors() {
        for (files, expected) in [(256, 128), (1024, 512), (20_000, 19_488)] {
            assert_eq!(connections(files).ok(), Some(expected), "{files}");
        }
        let error = connections(255).expect_err("too few").to_string();
        assert!(error.contains("ulimit -n"), "{error}");
    }
}

//! Starts a member or proxy with its listeners, and shuts it down gracefully.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::Config;
use quorate_core::RequestError;
use quorate_core::store::{Command, Operation, Publish};
use quorate_core::wal::WalLimits;
use quorate_runtime::{Fatal, Node, PeerTls, Running, StartError, View};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tracing::{debug, info, warn};

use crate::bootstrap::{self, BootstrapError, DiscoveryError};
use crate::config::{BootstrapMethod, ClientTls, Cluster, Options, UsageError};
use crate::http::{BindError, Listeners, http3};
use crate::proxy::{self, Proxy, ProxyError};
use crate::router::{Backend, Router};
use crate::state::App;
use crate::telemetry::logging::LogLevel;
use crate::tls::{Audience, DeferredTls, Tls, TlsError};

/// How long clients get to take what is already theirs when the server stops.
const GRACE: Duration = Duration::from_secs(5);

/// How long to wait for a leader before a member says again who it is; twice as long each time.
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(20);

/// The longest such wait.
const ANNOUNCE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Connections open at once for metrics, and as many for proxies that ask by peer URLs, beside
/// those of clients.
const OTHERS_MAX: usize = 64;

/// How many election timeouts clients wait for a leader at the start. Without one they are served
/// all the same then, what can be.
const LEADER_WAIT_ELECTIONS: u32 = 4;

/// How long clients of a proxy get to take what is theirs: most of them only wait for events.
const PROXY_GRACE: Duration = Duration::from_secs(1);

/// How long a removed member keeps sending its last responses.
const REMOVED_GRACE: Duration = Duration::from_secs(2);

/// A member, or a proxy of members, that serves clients.
#[derive(Debug)]
pub struct Server {
    serving: Serving,
    behind: Behind,
}

/// What is behind the listeners.
#[derive(Debug)]
enum Behind {
    Member(Running),
    /// The member learned during startup that it was removed, and has stopped.
    Removed,
    /// What keeps a proxy up to date; it ends when dropped.
    Proxy(JoinSet<()>),
}

/// The listeners at work. Dropped, they take in nobody new, and connections end when they are idle.
#[derive(Debug)]
struct Serving {
    addresses: Vec<SocketAddr>,
    metrics_addresses: Vec<SocketAddr>,
    sockets: Vec<PathBuf>,
    http3: Vec<quinn::Endpoint>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
    /// Looks after certificates. Ends when dropped.
    refreshing: JoinSet<()>,
}

/// Why there is no server. The operator acts.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// What the command line says of a new cluster does not hold together.
    #[error(transparent)]
    Usage(#[from] UsageError),
    /// It is not known who founds the cluster.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// Clients cannot be served where they should be.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// Clients cannot be served TLS.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Members cannot be reached as they should.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// The member died.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// The member would run out of files.
    #[error(
        "the open file limit is {files}, but a member needs at least {least}; raise it with \
         ulimit -n or systemd's LimitNOFILE="
    )]
    Files {
        /// How many may be open.
        files: usize,
        /// How many must.
        least: usize,
    },
    /// The system does not do what it is asked.
    #[error("{0}")]
    System(#[from] io::Error),
}

impl Server {
    /// Takes the addresses, opens the data directory, and waits until the member can serve: until
    /// it is born, and then for a while until it knows a leader. Whoever connects meanwhile waits
    /// too, but for probes. Dropping the future ends the member.
    ///
    /// # Errors
    /// See [`ServeError`]. Nothing was changed then, but for the record of a birth under way, or
    /// over where only a certificate could not be made.
    pub async fn start(options: &Options, log_level: LogLevel) -> Result<Self, ServeError> {
        let is_proxy = options.proxy.is_wanted;
        let is_initialized = !is_proxy && quorate_runtime::is_initialized(&options.data_dir);
        // A forced restore needs no other member, so it skips discovery too.
        let is_forced_restore = !is_proxy
            && options.extended().force_new_cluster
            && quorate_runtime::is_restored(&options.data_dir);
        if is_initialized {
            info!(
                "data directory already initialized; ignoring --initial-* and --discovery* flags"
            );
        } else if !is_proxy && !is_forced_restore {
            options.check_data_dir()?;
            options.cluster.check_founders()?;
            if options.extended().force_new_cluster {
                warn!("ignoring --force-new-cluster: the data directory is not initialized");
            }
        }
        let client_tls = options.client_tls.as_ref();
        let versions = &options.extended().tls_versions;
        let load =
            |tls| Tls::load_for(Audience::Clients, tls, versions, &options.data_dir).map(Arc::new);
        let given = client_tls.filter(|tls| tls.pair.is_some());
        let given = given.map(load).transpose()?;
        let (router, tls) = (Router::starting(options)?, DeferredTls::default());
        let mut serving = Serving::begin(options, &router, &tls)?;
        if let Some(given) = given {
            serving.secure(&tls, given);
        }
        let mut options = options.clone();
        if is_forced_restore {
            let cluster = &mut options.cluster;
            cluster.members = [(cluster.listed_as.clone(), cluster.peer_urls.clone())].into();
        } else if !is_initialized {
            match founders(&options).await? {
                Some(cluster) => options.cluster = cluster,
                None => return Self::proxy(&options, serving, &router, &tls).await,
            }
        }
        let (node, mut running) =
            quorate_runtime::start_with(runtime_options(&options), extended_options(&options))
                .await?;
        info!(
            member = %node.id(),
            cluster = format_args!("{:x}", node.cluster_id()),
            data_dir = %options.data_dir.display(),
            "member started"
        );
        // A certificate that is made here is kept in the data directory, which is taken only now.
        let made = client_tls.filter(|tls| tls.pair.is_none());
        if let Some(made) = made.map(load).transpose()? {
            serving.secure(&tls, made);
        }
        router.set_starting_member(node.clone());
        let (tell, told) = oneshot::channel();
        tokio::spawn(crate::peer_probe::run(node.clone()));
        tokio::spawn(announce(node.clone(), options.clone(), tell));
        tokio::select! {
            // Without a leader a member can still tell what it knows.
            _ = tokio::time::timeout(LEADER_WAIT_ELECTIONS * options.election_timeout, told) => {}
            ended = running.ended() => {
                ended?;
                return Ok(Self { serving, behind: Behind::Removed });
            }
        }
        router.open_member(App::new(node, &options, log_level), &options);
        let behind = Behind::Member(running);
        Ok(Self { serving, behind })
    }

    /// Serves what members answer.
    async fn proxy(
        options: &Options,
        mut serving: Serving,
        router: &Router,
        tls: &DeferredTls,
    ) -> Result<Self, ServeError> {
        let made = options.client_tls.as_ref().filter(|tls| tls.pair.is_none());
        if let Some(made) = made {
            let directory = options.data_dir.join("proxy");
            let versions = &options.extended().tls_versions;
            let loaded = Tls::load_for(Audience::Clients, made, versions, &directory)?;
            serving.secure(tls, Arc::new(loaded));
        }
        let (proxy, tasks) = Proxy::start(options, serving.addresses.clone()).await?;
        info!(read_only = options.proxy.is_read_only, "proxy started");
        router.open(Backend::Proxy(proxy));
        let behind = Behind::Proxy(tasks);
        Ok(Self { serving, behind })
    }

    /// Where clients are served.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.serving.addresses
    }

    /// Where `--listen-metrics-urls` are served.
    #[must_use]
    pub fn metrics_addresses(&self) -> &[SocketAddr] {
        &self.serving.metrics_addresses
    }

    /// Serves until `stop` completes, or until the member fails or is removed from the cluster.
    /// Except after a failure, responses in progress get a grace period.
    ///
    /// # Errors
    /// What the member died of.
    pub async fn run(self, stop: impl Future<Output = ()>) -> Result<(), ServeError> {
        let endpoints = self.serving.http3.clone();
        let result = self.serve_until(stop).await;
        http3::close(&endpoints).await;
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
        for socket in &self.serving.sockets {
            info!(socket = %socket.display(), "serving clients");
        }
        for address in self.metrics_addresses() {
            info!(%address, "serving metrics");
        }
        let mut running = match self.behind {
            Behind::Member(running) => {
                // Test containers wait for this phrase of etcd.
                info!("ready to serve client requests");
                running
            }
            Behind::Removed => return Ok(()),
            Behind::Proxy(_following) => {
                stop.await;
                info!("stopping");
                self.serving.stop.send_replace(true);
                let _ = tokio::time::timeout(PROXY_GRACE, self.serving.task).await;
                return Ok(());
            }
        };
        tokio::select! {
            () = stop => info!("stopping"),
            ended = running.ended() => {
                ended?;
                // The member was removed. The response to that request may not be sent yet.
                self.serving.stop.send_replace(true);
                let _ = tokio::time::timeout(REMOVED_GRACE, self.serving.task).await;
                return Ok(());
            }
        }
        self.serving.stop.send_replace(true);
        // The member answers what it has taken in and ends its watches, so connections end too.
        running.ask_to_stop();
        // A panic was reported where it happened.
        let _ = self.serving.task.await;
        Ok(running.ended().await?)
    }
}

impl Serving {
    /// Takes the addresses, and whoever comes there.
    fn begin(options: &Options, router: &Router, tls: &DeferredTls) -> Result<Self, ServeError> {
        let mut clients = Listeners::bind(&options.listen)?.with_http2(options.extended().http2);
        let http3 = if options.extended().http3 {
            clients.bind_http3()?
        } else {
            Vec::new()
        };
        let metrics = Listeners::bind(&options.listen_metrics)?;
        let (stop, stopped) = watch::channel(false);
        let (addresses, metrics_addresses) = (clients.addresses()?, metrics.addresses()?);
        let connections_max = options.connections_max;
        let (for_all, for_metrics) = (router.clone(), router.for_metrics());
        let (for_all, for_metrics) = (Arc::new(for_all), Arc::new(for_metrics));
        let tls = DeferredTls::clone(tls);
        let mut refreshing = JoinSet::new();
        let (peers, for_peers, peer_tls) = peers(options, router, &mut refreshing)?;
        let task = tokio::spawn(async move {
            let (stopping, ending) = (stopped.clone(), stopped.clone());
            tokio::join!(
                clients.serve(&for_all, &tls, connections_max, stopping, GRACE),
                metrics.serve(&for_metrics, &tls, OTHERS_MAX, ending, GRACE),
                peers.serve(&for_peers, &peer_tls, OTHERS_MAX, stopped, GRACE)
            );
            for_all.flush_audit_log().await;
        });
        let sockets = options.listen.iter().filter_map(|url| url.socket_path());
        Ok(Self {
            addresses,
            metrics_addresses,
            sockets: sockets.map(PathBuf::from).collect(),
            http3,
            stop,
            task,
            refreshing,
        })
    }

    /// Handshakes are finished from now on.
    fn secure(&mut self, later: &DeferredTls, tls: Arc<Tls>) {
        self.refreshing.spawn(Arc::clone(&tls).refresh_for_ever());
        let set = later.set(tls);
        assert!(set.is_ok(), "TLS is configured only once");
    }
}

/// Listens for whoever asks by a peer URL who the members are. The members themselves speak QUIC
/// there, whose ports are others.
fn peers(
    options: &Options,
    router: &Router,
    refreshing: &mut JoinSet<()>,
) -> Result<(Listeners, Arc<Router>, DeferredTls), ServeError> {
    let cluster = &options.cluster;
    let tls = ClientTls::for_peers(&cluster.tls);
    let is_served = !options.proxy.is_wanted && (tls.is_some() || cluster.scheme() == "http");
    let urls = if is_served { &*cluster.listen } else { &[] };
    let later = DeferredTls::default();
    if let Some(mut tls) = tls {
        let extended = options.extended();
        tls.revoked.clone_from(&extended.peer_tls.crl);
        tls.allowed_host.clone_from(&extended.peer_tls.allowed_host);
        let versions = &extended.tls_versions;
        let tls = Arc::new(Tls::load_for(
            Audience::Peers,
            &tls,
            versions,
            &options.data_dir,
        )?);
        refreshing.spawn(Arc::clone(&tls).refresh_for_ever());
        assert!(later.set(tls).is_ok(), "peer TLS is configured only once");
    }
    let common_name = match &cluster.tls {
        PeerTls::Files { allowed_cn, .. } => allowed_cn.clone(),
        PeerTls::SelfMade => None,
    };
    let router = Arc::new(router.for_peers(common_name));
    Ok((Listeners::bind_spare(urls), router, later))
}

/// The cluster with its founders; `None` for who is a proxy, or comes too late to be one of them.
async fn founders(options: &Options) -> Result<Option<Cluster>, BootstrapError> {
    let cluster = &options.cluster;
    if options.proxy.is_wanted {
        if !proxy::memory(&options.data_dir).exists() {
            bootstrap::check_token(cluster).await?;
        }
        return Ok(None);
    }
    let may_be_late = may_be_late(cluster);
    if may_be_late && proxy::memory(&options.data_dir).exists() {
        info!("starting as a proxy: discovery found the cluster full on an earlier start");
        return Ok(None);
    }
    match bootstrap::founders(cluster, &runtime_options(options)).await {
        Err(BootstrapError::Discovery(full @ DiscoveryError::Full { .. })) if may_be_late => {
            warn!("{full} and --data-dir; falling back to proxy mode");
            Ok(None)
        }
        found => found.map(Some),
    }
}

/// Whether this process becomes a proxy where a discovery service has members enough.
const fn may_be_late(cluster: &Cluster) -> bool {
    matches!(
        cluster.way,
        BootstrapMethod::Discovery { or_exit: false, .. }
    )
}

/// Puts what the flags say into the log: limits that all members must share, and how this member
/// is called and reached. Says so on `done` when that is settled, or when another member leads.
async fn announce(node: Node, options: Options, done: oneshot::Sender<()>) {
    let mut done = Some(done);
    let mut pause = ANNOUNCE_PAUSE;
    while let Ok(view) = node.view().await {
        let leader = view.status.leader;
        let Some(operation) = unsaid(&node, &view, &options) else {
            // Clients are let in under the newest users and roles, not those of a checkpoint.
            if leader.is_some() && node.catch_up().await.is_ok() {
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
            // Dropped, it tells as well.
            drop(done.take());
            pause = ANNOUNCE_PAUSE_MAX.min(2 * pause);
        }
        tokio::time::sleep(pause).await;
    }
}

/// What the flags say and the log does not.
fn unsaid(node: &Node, view: &View, options: &Options) -> Option<Operation> {
    let settings = options.settings(&view.settings);
    if settings != view.settings {
        return Some(Operation::Configure(settings));
    }
    let name = &options.cluster.name;
    let urls = &options.advertise_client_urls;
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

fn runtime_options(options: &Options) -> quorate_runtime::Options {
    let core = Config {
        heartbeat_interval: options.heartbeat_interval,
        election_timeout: options.election_timeout,
        checkpoint_bytes: options.checkpoint_bytes,
        log_bytes_max: options.log_bytes_max,
        checkpoint_interval: options.checkpoint_interval,
        ..Config::default()
    };
    let base = quorate_runtime::Options::new(&options.data_dir);
    let listen = options.cluster.listen.iter();
    quorate_runtime::Options {
        name: options.cluster.listed_as.clone(),
        token: options.cluster.token.clone(),
        cluster: options.cluster.members.clone(),
        peer_listen: listen.flat_map(|one| one.addresses.clone()).collect(),
        peer_tls: options.cluster.tls.clone(),
        format: options.cluster.may_format,
        // As long as etcd waits.
        request_timeout: Duration::from_secs(5) + 2 * options.election_timeout,
        core,
        wal: WalLimits {
            segment_bytes: options.segment_bytes.next_multiple_of(8),
            ..base.wal
        },
        reserve_bytes: options.reserve_bytes,
        ..base
    }
}

fn extended_options(options: &Options) -> quorate_runtime::ExtendedOptions {
    let mut extended = quorate_runtime::ExtendedOptions::default();
    extended.join = !options.cluster.may_format;
    extended.force_new_cluster = options.extended().force_new_cluster;
    extended.cluster_format = Some(options.extended().cluster_format);
    extended.peer_tls = options.extended().peer_tls.clone();
    extended.quota_bytes = options.extended().quota_bytes;
    extended.auto_compaction = options.extended().v3.auto_compaction;
    extended.reserve_first_indexes = true;
    extended.steps_aside = true;
    extended.drive_on_runtime = options.worker_threads == 1
        && Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread;
    extended
}

/// Raises the number of files this process may have open as far as it may, and returns how many
/// clients that leaves room for, out of `connections_max`.
///
/// # Errors
/// There would be too few for the member itself, which must not find out in the middle of a write.
pub fn room_for_connections(options: &Options) -> Result<usize, ServeError> {
    let files = raise_files();
    let may_be_proxy = options.proxy.is_wanted
        || may_be_late(&options.cluster) && !quorate_runtime::is_initialized(&options.data_dir);
    // For each client a proxy may take another one, to a member.
    let each = if may_be_proxy { 2 } else { 1 };
    let (room, wanted) = (connections(files)? / each, options.connections_max);
    if room < wanted {
        warn!(
            files,
            connections = room,
            "the open file limit reduces --max-connections; raise ulimit -n"
        );
    }
    Ok(room.min(wanted))
}

/// Raises the number of files this process may have open as far as it may: how many.
#[must_use]
pub fn raise_files() -> usize {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let now = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    now.map_or(usize::MAX, |n| usize::try_from(n).unwrap_or(usize::MAX))
}

/// How many of `files` may be connections.
fn connections(files: usize) -> Result<usize, ServeError> {
    /// Files that are no connections: the log, tables, history.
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
    fn the_member_keeps_files_for_itself() {
        for (files, expected) in [(256, 128), (1024, 512), (20_000, 19_488)] {
            assert_eq!(connections(files).ok(), Some(expected), "{files}");
        }
        let error = connections(255).expect_err("too few").to_string();
        assert!(error.contains("ulimit -n"), "{error}");
    }
}

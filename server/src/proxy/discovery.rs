//! Finds members from flags, DNS and the saved list, then keeps the list current by asking them.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::Method;
use quorate_client::ApiClient;
use quorate_client::members::{self, MemberUrls};
use quorate_util::{LogThrottle, files};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::Proxy;
use crate::bootstrap;
use crate::config::{BootstrapMethod, Cluster, Settings};

const TIMEOUT: Duration = Duration::from_secs(2);

const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The retry interval while no member responds. While some member has no client URL yet, the
/// interval doubles each time, because that member may never start.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refresh {
    Failed,
    /// Some members have not published client URLs yet.
    Partial,
    Complete,
}

enum MemberSources {
    Clients,
    Peers,
    /// The peer URLs from the flags, DNS or the discovery service.
    Configured,
}

struct ListedMembers {
    urls: MemberUrls,
    version: Option<String>,
    /// Whether the member runs quorate rather than etcd. This is not about a quorum.
    is_quorate: bool,
    is_complete: bool,
}

#[derive(Debug)]
pub(super) struct Finder {
    cluster: Cluster,
    /// Whether the configured members are tried before the saved ones, so that an operator can
    /// redirect the proxy by changing its flags.
    prefers_configured: bool,
    interval: Duration,
    known: MemberUrls,
    /// The version of `known`, if the members support long polls.
    version: Option<String>,
    saved_path: PathBuf,
    throttle: LogThrottle<&'static str>,
}

impl Finder {
    pub(super) fn new(settings: &Settings) -> Self {
        let saved_path = settings.proxy_members_path();
        let known = match fs::read(&saved_path) {
            Ok(text) => serde_json::from_slice(&text).unwrap_or_else(|error| {
                let path = saved_path.display();
                warn!(%path, %error,
                    "cannot read the saved member list; discovering members again");
                MemberUrls::default()
            }),
            Err(_) => MemberUrls::default(),
        };
        Self {
            cluster: settings.cluster.clone(),
            prefers_configured: match settings.cluster.way {
                BootstrapMethod::Dns { .. } => true,
                BootstrapMethod::Listed => settings.proxy.names_members,
                BootstrapMethod::Discovery { .. } => false,
            },
            interval: settings.proxy.refresh_interval,
            known,
            version: None,
            saved_path,
            throttle: LogThrottle::default(),
        }
    }

    /// Keeps the proxy's endpoints current, by long polls and periodic refreshes. Never returns.
    pub(super) async fn follow(mut self, proxy: &Proxy, mut found: Refresh) {
        let mut pause = PAUSE;
        loop {
            pause = match found {
                Refresh::Failed => PAUSE,
                Refresh::Partial => self.interval.min(2 * pause),
                Refresh::Complete => self.interval,
            };
            let (client, _) = proxy.api_clients();
            let mut members = self.known.clients.clone();
            members.retain(|url| !proxy.own.matches_url(url));
            let change = members::next_change(&client, &members, self.version.as_deref());
            tokio::select! {
                (urls, version) = change => {
                    proxy.set_endpoints(&urls.clients, true);
                    self.store(urls, Some(version));
                    continue;
                }
                () = sleep(pause) => {}
                // A request has failed on every endpoint. Pause, since many may report that at
                // once.
                () = proxy.failover.exhausted.notified() => sleep(PAUSE.min(pause)).await,
            }
            found = self.refresh(proxy).await;
        }
    }

    pub(super) async fn refresh(&mut self, proxy: &Proxy) -> Refresh {
        let members = match self.query_sources(proxy).await {
            Ok(members) => members,
            Err(reasons) => {
                if self.throttle.allow("nobody") {
                    warn!(
                        ?reasons,
                        known = ?self.known.clients,
                        "cannot refresh the member list; using the known members and retrying"
                    );
                }
                return Refresh::Failed;
            }
        };
        proxy.set_endpoints(&members.urls.clients, members.is_quorate);
        self.store(members.urls, members.version);
        if members.is_complete {
            Refresh::Complete
        } else {
            Refresh::Partial
        }
    }

    fn store(&mut self, urls: MemberUrls, version: Option<String>) {
        self.version = version;
        if urls != self.known {
            if let Err(error) = write(&self.saved_path, &urls) {
                let path = self.saved_path.display();
                warn!(%path, %error, "cannot save the member list for the next start");
            }
            self.known = urls;
        }
    }

    async fn query_sources(&self, proxy: &Proxy) -> Result<ListedMembers, Vec<String>> {
        let (for_clients, for_peers) = proxy.api_clients();
        let mut member_sources = [
            MemberSources::Clients,
            MemberSources::Peers,
            MemberSources::Configured,
        ];
        if self.prefers_configured {
            member_sources.rotate_right(1);
        }
        let mut reasons = Vec::new();
        for source in member_sources {
            let (client, urls) = match source {
                MemberSources::Clients => (&for_clients, self.known.clients.clone()),
                MemberSources::Peers => (&for_peers, self.known.peers.clone()),
                MemberSources::Configured => (&for_peers, self.configured_urls().await),
            };
            match query_all(client, urls).await {
                Ok(members) => return Ok(members),
                Err(more) => reasons.extend(more),
            }
        }
        Err(reasons)
    }

    async fn configured_urls(&self) -> Vec<String> {
        let urls = timeout(DISCOVERY_TIMEOUT, bootstrap::peer_urls(&self.cluster)).await;
        let timed_out = |_| Err(format!("timed out after {DISCOVERY_TIMEOUT:?}"));
        urls.unwrap_or_else(timed_out).unwrap_or_else(|reason| {
            if self.throttle.allow("unnamed") {
                warn!(reason, "no members found");
            }
            Vec::new()
        })
    }
}

async fn query_all(client: &ApiClient, urls: Vec<String>) -> Result<ListedMembers, Vec<String>> {
    let mut requests = JoinSet::new();
    for url in urls {
        let client = client.clone();
        requests.spawn(async move { fetch_members(&client, &url).await });
    }
    let mut reasons = Vec::new();
    while let Some(result) = requests.join_next().await {
        match result {
            Ok(Ok(members)) => return Ok(members),
            Ok(Err(reason)) => reasons.push(reason),
            // The panic hook has already reported the panic.
            Err(_) => {}
        }
    }
    Err(reasons)
}

/// `url` may be a peer URL or a client URL. Fails if no member has a client URL.
async fn fetch_members(client: &ApiClient, url: &str) -> Result<ListedMembers, String> {
    for path in ["/members", "/v2/members", "/admin/members"] {
        let url = format!("{}{path}", url.trim_end_matches('/'));
        match client.ask(Method::GET, &url, "", TIMEOUT).await {
            Ok(response) => {
                let urls = MemberUrls::read(&response.body);
                // In a new cluster, the members may not have published their client URLs yet.
                if !urls.clients.is_empty() {
                    return Ok(ListedMembers {
                        urls,
                        version: response.members_version,
                        is_quorate: response.is_quorate,
                        is_complete: MemberUrls::all_have_client_urls(&response.body),
                    });
                }
            }
            Err(reason) => return Err(format!("{url}: {reason}")),
        }
    }
    Err(format!("{url}: no member advertises a client URL"))
}

fn write(path: &Path, urls: &MemberUrls) -> io::Result<()> {
    let directory = path.parent().expect("a file in a directory");
    fs::create_dir_all(directory)?;
    let text = serde_json::to_vec(urls)?;
    files::replace(path, 0o666, |file| file.write_all(&text))?;
    info!(path = %path.display(), members = ?urls.clients, "saved the member list");
    Ok(())
}

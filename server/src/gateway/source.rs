//! Finds and refreshes the gateway's endpoints from flags, DNS or the cluster's member list.

use std::time::{Duration, Instant};

use http::StatusCode;
use quorate_client::ApiClient;
use quorate_client::members::{self, MemberUrls};
use quorate_util::{LogThrottle, random};
use tokio::time::{sleep, sleep_until, timeout, timeout_at};
use tracing::{debug, warn};

use super::Relay;
use super::pool::Endpoint;
use crate::config::gateway::{Options, Source, target};
use crate::net::dns::{Dns, DnsError, Target};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_secs(1);

const MEMBERS_INTERVAL: Duration = Duration::from_secs(10);

const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

static REFUSALS: LogThrottle = LogThrottle::new(1, Duration::from_secs(600));

/// Why the endpoints could not be determined.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The SRV lookup failed.
    #[error("gateway: {0}; add the SRV records, or use --endpoints")]
    Dns(#[from] DnsError),
    /// The resolver configuration or the CA file cannot be loaded.
    #[error("gateway: {0}")]
    System(String),
}

#[derive(Debug)]
pub(super) struct Endpoints {
    pub(super) all: Vec<Endpoint>,
    valid_until: Option<Instant>,
}

pub(super) async fn initial_endpoints(options: &Options) -> Result<Endpoints, SourceError> {
    let (domain, name, insecure) = match &options.source {
        Source::Dns {
            domain,
            name,
            insecure,
        } => (domain, name, insecure),
        Source::Listed(targets) => {
            return Ok(Endpoints {
                all: to_endpoints(targets.clone(), false),
                valid_until: None,
            });
        }
    };
    let dns = Dns::of_system().map_err(SourceError::System)?;
    let mut last_error = None;
    let retrying = async {
        loop {
            match lookup_srv(&dns, domain, name, *insecure).await {
                // At boot, the network may come up after this process, so retry.
                Err(error @ DnsError::Unknown { .. }) => last_error = Some(error),
                found => return found,
            }
            sleep(RETRY_DELAY).await;
        }
    };
    let result = timeout(STARTUP_TIMEOUT, retrying).await;
    result
        .unwrap_or_else(|_| {
            Err(last_error.unwrap_or_else(|| DnsError::Unknown {
                name: domain.clone(),
                what: format!("timed out after {STARTUP_TIMEOUT:?}"),
            }))
        })
        .map_err(SourceError::from)
}

/// Keeps the endpoints of `relay` current. `known` has those from the flags or DNS, and is
/// refreshed when its DNS records expire. With `--follow-members`, the cluster's member list comes
/// first, and `known` is only a fallback. Returns if nothing can ever change.
pub(super) async fn follow(options: &Options, relay: &Relay, mut known: Endpoints) {
    loop {
        let next_fetch = options
            .follow_members
            .then(|| Instant::now() + MEMBERS_INTERVAL);
        let Some(next) = known.valid_until.into_iter().chain(next_fetch).min() else {
            return;
        };
        if options.follow_members {
            if let Some(members) = Members::fetch(options, relay).await {
                let _ = timeout_at(next.into(), members.follow(relay, &known.all)).await;
            } else {
                // No member responds. Add the endpoints that DNS has listed since, which may work.
                let current = relay.pool().endpoints().cloned().collect();
                relay.set_endpoints(with_fallbacks(current, &known.all));
            }
        }
        sleep_until(next.into()).await;
        if known
            .valid_until
            .is_some_and(|until| until <= Instant::now())
        {
            known = refresh_from_dns(options, known).await;
            if !options.follow_members {
                relay.set_endpoints(known.all.clone());
            }
        }
    }
}

/// Refreshes the endpoints from DNS. On failure, keeps `known` until the next attempt.
async fn refresh_from_dns(options: &Options, known: Endpoints) -> Endpoints {
    let Source::Dns {
        domain,
        name,
        insecure,
    } = &options.source
    else {
        return known;
    };
    let found = match Dns::of_system() {
        Ok(dns) => lookup_srv(&dns, domain, name, *insecure)
            .await
            .map_err(|e| e.to_string()),
        Err(error) => Err(error),
    };
    found.unwrap_or_else(|error| {
        debug!(
            error,
            "cannot refresh the endpoints; keeping the current list"
        );
        Endpoints {
            valid_until: Some(Instant::now() + RETRY_DELAY),
            ..known
        }
    })
}

fn to_endpoints(targets: Vec<Target>, needs_verification: bool) -> Vec<Endpoint> {
    let endpoint = |target| Endpoint {
        target,
        needs_verification,
    };
    targets.into_iter().map(endpoint).collect()
}

/// Looks up the client SRV records of `domain`. Returns only plaintext or only TLS endpoints,
/// because a client speaks one or the other. Prefers plaintext if `insecure`, otherwise TLS.
async fn lookup_srv(
    dns: &Dns,
    domain: &str,
    name: &str,
    insecure: bool,
) -> Result<Endpoints, DnsError> {
    let dash = if name.is_empty() { "" } else { "-" };
    let kinds = if insecure { ["", "-ssl"] } else { ["-ssl", ""] };
    let mut last_error = None;
    for kind in kinds {
        for product in ["quorate", "etcd"] {
            let service = format!("{product}-client{kind}{dash}{name}");
            match dns.targets(&service, domain).await {
                Ok(found) => {
                    return Ok(Endpoints {
                        all: to_endpoints(found.all, kind == "-ssl" && !insecure),
                        valid_until: Some(found.valid_until),
                    });
                }
                // Keep a failed lookup as the error, rather than a later "no such record".
                Err(_) if is_inconclusive(&last_error) => {}
                Err(error) => last_error = Some(error),
            }
        }
        if is_inconclusive(&last_error) {
            // Records of the preferred kind may exist, so do not fall back to the other kind.
            break;
        }
    }
    Err(last_error.expect("at least one request was sent"))
}

const fn is_inconclusive(error: &Option<DnsError>) -> bool {
    matches!(error, Some(DnsError::Unknown { .. }))
}

struct Members {
    client: ApiClient,
    urls: Vec<String>,
    version: Option<String>,
    needs_verification: bool,
}

impl Members {
    /// Requests the list from each endpoint in turn. `None` if none responds.
    async fn fetch(options: &Options, relay: &Relay) -> Option<Self> {
        let order = relay.pool().order(random::below);
        for scheme in ["http", "https"] {
            let client = ApiClient::new(scheme == "https", options.trusted_ca.as_deref()).ok()?;
            for endpoint in &order {
                let url = format!("{scheme}://{}", endpoint.address());
                let Ok(response) = members::get_members(&client, &url, "", MEMBERS_TIMEOUT).await
                else {
                    continue;
                };
                if response.status == StatusCode::UNAUTHORIZED && REFUSALS.allow(()) {
                    warn!(
                        url,
                        "--follow-members has no effect, because the member list needs a login \
                         with --enable-v2=false; list all members in --endpoints or in DNS"
                    );
                }
                let members = Self {
                    client: client.clone(),
                    urls: MemberUrls::read(&response.body).clients,
                    version: response.members_version,
                    needs_verification: order.iter().any(|endpoint| endpoint.needs_verification),
                };
                if !members.endpoints().is_empty() {
                    return Some(members);
                }
            }
        }
        None
    }

    async fn follow(mut self, relay: &Relay, configured: &[Endpoint]) {
        loop {
            relay.set_endpoints(with_fallbacks(self.endpoints(), configured));
            let (urls, version) =
                members::next_change(&self.client, &self.urls, self.version.as_deref()).await;
            (self.urls, self.version) = (urls.clients, Some(version));
        }
    }

    fn endpoints(&self) -> Vec<Endpoint> {
        let targets = self.urls.iter().filter_map(|url| target(url).ok());
        to_endpoints(targets.collect(), self.needs_verification)
    }
}

fn with_fallbacks(mut members: Vec<Endpoint>, known: &[Endpoint]) -> Vec<Endpoint> {
    for endpoint in known {
        if members
            .iter()
            .all(|member| member.address() != endpoint.address())
        {
            let mut last = endpoint.clone();
            last.target.priority = u16::MAX;
            members.push(last);
        }
    }
    members
}

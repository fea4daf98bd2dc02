//! Finds the initial members in the SRV records of `_quorate-server._tcp.DOMAIN` or etcd's
//! equivalents.
//!
//! All members must derive the same list, and DNS carries no member names, so members are listed by
//! address. Records may appear one by one, so they are used only once they stop changing.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::config::{Cluster, UsageError};
use crate::net::dns::{Dns, DnsError, Target};

/// How long the records must stay unchanged before they are used.
const STEADY: Duration = Duration::from_secs(2);

/// The initial backoff while the records are missing. It doubles with each attempt.
const PAUSE: Duration = Duration::from_millis(500);

/// The maximum backoff.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The members listed in DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Found {
    /// `host:port` of each member.
    places: BTreeSet<String>,
    /// This member's `host:port`.
    own: String,
}

/// Why a lookup did not yield the initial members.
#[derive(Debug)]
enum SrvError {
    /// A temporary failure, which is retried.
    Passing(String),
    /// A configuration error.
    Lasting(UsageError),
}

/// Waits until the SRV records of `domain` list the initial members.
///
/// # Errors
///
/// The records contradict the configuration in `cluster`.
pub(super) async fn initial_members(
    cluster: &Cluster,
    domain: &str,
    name: &str,
) -> Result<Cluster, UsageError> {
    let (mut before, mut pause) = (None, PAUSE);
    loop {
        // Reread the resolver configuration each time, because it may change too.
        let found = match Dns::of_system() {
            Ok(dns) => look(&dns, cluster, domain, name).await,
            Err(reason) => Err(SrvError::Passing(reason)),
        };
        match found {
            Ok(found) if before.as_ref() == Some(&found) => {
                return cluster_of(cluster, domain, found);
            }
            Ok(found) => {
                info!(domain, members = ?found.places, "found the initial members in DNS");
                before = Some(found);
                sleep(STEADY).await;
            }
            Err(SrvError::Lasting(error)) => return Err(error),
            Err(SrvError::Passing(reason)) => {
                warn!(
                    reason,
                    "cannot find the initial members in DNS yet; retrying"
                );
                before = None;
                sleep(pause).await;
                pause = PAUSE_MAX.min(2 * pause);
            }
        }
    }
}

fn cluster_of(cluster: &Cluster, domain: &str, found: Found) -> Result<Cluster, UsageError> {
    let scheme = cluster.scheme();
    let member = |address: String| (address.clone(), vec![format!("{scheme}://{address}")]);
    let members = found.places.into_iter().map(member).collect();
    cluster.founded_by(members, found.own, format!("--discovery-srv {domain}"))
}

async fn look(dns: &Dns, cluster: &Cluster, domain: &str, name: &str) -> Result<Found, SrvError> {
    let scheme = cluster.scheme();
    let targets = match targets(dns, scheme, domain, name).await {
        Ok(targets) => targets,
        Err(error) => {
            let other = if scheme == "http" { "https" } else { "http" };
            return Err(match targets(dns, other, domain, name).await {
                Ok(_) => SrvError::Lasting(UsageError::new(format!(
                    "--discovery-srv: {domain} lists {other} members, but --listen-peer-urls is \
                     {scheme}; all members must use the same scheme"
                ))),
                Err(_) => SrvError::Passing(error.to_string()),
            });
        }
    };
    let places: BTreeSet<_> = targets.iter().map(Target::place).collect();
    let own = own_address(&cluster.peer_urls, &places).await?;
    Ok(Found { places, own })
}

/// The peer URLs in the SRV records of `domain`: `https` if there are any, otherwise `http`.
pub(super) async fn peer_urls(domain: &str, name: &str) -> Result<Vec<String>, String> {
    let dns = Dns::of_system()?;
    let mut wrong = String::new();
    for scheme in ["https", "http"] {
        match targets(&dns, scheme, domain, name).await {
            Ok(targets) => {
                let url = |target: &Target| format!("{scheme}://{}", target.place());
                return Ok(targets.iter().map(url).collect());
            }
            Err(error) => wrong = error.to_string(),
        }
    }
    Err(wrong)
}

/// The SRV targets for `scheme`. quorate's service name takes precedence over etcd's.
async fn targets(
    dns: &Dns,
    scheme: &str,
    domain: &str,
    name: &str,
) -> Result<Vec<Target>, DnsError> {
    let ssl = if scheme == "https" { "-ssl" } else { "" };
    let dash = if name.is_empty() { "" } else { "-" };
    let service = |kind: &str| format!("{kind}-server{ssl}{dash}{name}");
    match dns.targets(&service("quorate"), domain).await {
        Ok(found) => Ok(found.all),
        Err(_) => dns
            .targets(&service("etcd"), domain)
            .await
            .map(|found| found.all),
    }
}

/// Finds the entry of `places` that matches one of `urls`, by host name or else by address.
async fn own_address(urls: &[String], places: &BTreeSet<String>) -> Result<String, SrvError> {
    let advertised: Vec<_> = urls
        .iter()
        .filter_map(|url| url.split_once("://"))
        .collect();
    let is_advertised = |place: &&String| {
        advertised
            .iter()
            .any(|(_, host)| host.eq_ignore_ascii_case(place))
    };
    if let Some(own) = places.iter().find(is_advertised) {
        return Ok(own.clone());
    }
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for (_, host) in advertised {
        addresses.extend(resolve(host).await?);
    }
    for place in places {
        if resolve(place)
            .await?
            .iter()
            .any(|address| addresses.contains(address))
        {
            return Ok(place.clone());
        }
    }
    let places: Vec<_> = places.iter().map(String::as_str).collect();
    Err(SrvError::Lasting(UsageError::new(format!(
        "--discovery-srv: the SRV records list {}, but not this member ({}); set \
         --initial-advertise-peer-urls to one of them",
        places.join(", "),
        urls.join(",")
    ))))
}

async fn resolve(address: &str) -> Result<Vec<SocketAddr>, SrvError> {
    match lookup_host(address).await {
        Ok(addresses) => Ok(addresses.collect()),
        Err(error) => Err(SrvError::Passing(format!(
            "{address} cannot be resolved: {error}"
        ))),
    }
}

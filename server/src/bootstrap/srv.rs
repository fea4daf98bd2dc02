//! Finds the initial members in the SRV records of `_quorate-server._tcp.DOMAIN` or etcd's
//! equivalents.
//!
//! All members must derive the same list, and DNS carries no member names, so members are listed by
//! address. Records may appear one by one, so they are used only once they stop changing.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_util::Backoff;
use quorate_util::endpoint::Endpoint;
use quorate_util::zones::resolvable;
use tokio::net::lookup_host;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::config::{Cluster, UsageError};
use crate::net::dns::{Dns, DnsError, Target};

const STABLE_PERIOD: Duration = Duration::from_secs(2);

const BACKOFF_INITIAL: Duration = Duration::from_millis(500);

const BACKOFF_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
struct DnsMembers {
    host_ports: BTreeSet<String>,
    own: String,
}

#[derive(Debug)]
enum SrvError {
    Temporary(String),
    Permanent(UsageError),
}

pub(super) async fn initial_members(
    cluster: &Cluster,
    domain: &str,
    name: &str,
) -> Result<Cluster, UsageError> {
    let (mut previous, mut backoff) = (None, Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX));
    loop {
        // Reread the resolver configuration each time, because it may change too.
        let found = match Dns::of_system() {
            Ok(dns) => look_up_members(&dns, cluster, domain, name).await,
            Err(reason) => Err(SrvError::Temporary(reason)),
        };
        match found {
            Ok(found) if previous.as_ref() == Some(&found) => {
                return cluster_of(cluster, domain, found);
            }
            Ok(found) => {
                info!(domain, members = ?found.host_ports, "found the initial members in DNS");
                previous = Some(found);
                sleep(STABLE_PERIOD).await;
            }
            Err(SrvError::Permanent(error)) => return Err(error),
            Err(SrvError::Temporary(reason)) => {
                warn!(
                    reason,
                    "cannot find the initial members in DNS yet; retrying"
                );
                previous = None;
                sleep(backoff.next_pause()).await;
            }
        }
    }
}

fn cluster_of(cluster: &Cluster, domain: &str, found: DnsMembers) -> Result<Cluster, UsageError> {
    let scheme = cluster.scheme();
    let member = |address: String| (address.clone(), vec![format!("{scheme}://{address}")]);
    let members = found.host_ports.into_iter().map(member).collect();
    cluster.founded_by(members, found.own, format!("--discovery-srv {domain}"))
}

async fn look_up_members(
    dns: &Dns,
    cluster: &Cluster,
    domain: &str,
    name: &str,
) -> Result<DnsMembers, SrvError> {
    let scheme = cluster.scheme();
    let targets = match targets(dns, scheme, domain, name).await {
        Ok(targets) => targets,
        Err(error) => {
            // Records that exist only for the other scheme show a configuration error. Without any
            // records, they may just not be published yet.
            let other = if scheme == "http" { "https" } else { "http" };
            return Err(match targets(dns, other, domain, name).await {
                Ok(_) => SrvError::Permanent(UsageError::new(format!(
                    "--discovery-srv: {domain} lists {other} members, but --listen-peer-urls is \
                     {scheme}; all members must use the same scheme"
                ))),
                Err(_) => SrvError::Temporary(error.to_string()),
            });
        }
    };
    let host_ports: BTreeSet<_> = targets.iter().map(Target::place).collect();
    let own = own_address(&cluster.peer_urls, &host_ports).await?;
    Ok(DnsMembers { host_ports, own })
}

pub(super) async fn peer_urls(domain: &str, name: &str) -> Result<Vec<String>, String> {
    let dns = Dns::of_system()?;
    let mut last_error = String::new();
    for scheme in ["https", "http"] {
        match targets(&dns, scheme, domain, name).await {
            Ok(targets) => {
                let url = |target: &Target| format!("{scheme}://{}", target.place());
                return Ok(targets.iter().map(url).collect());
            }
            Err(error) => last_error = error.to_string(),
        }
    }
    Err(last_error)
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
        Err(_) => Ok(dns.targets(&service("etcd"), domain).await?.all),
    }
}

/// Finds the entry of `host_ports` that matches one of `urls`, by host name or else by address.
async fn own_address(urls: &[String], host_ports: &BTreeSet<String>) -> Result<String, SrvError> {
    let advertised = Vec::from_iter(urls.iter().map(|url| Endpoint::split(url).rest));
    let is_advertised = |host_port: &&String| {
        advertised
            .iter()
            .any(|host| host.eq_ignore_ascii_case(host_port))
    };
    if let Some(own) = host_ports.iter().find(is_advertised) {
        return Ok(own.clone());
    }
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for host in advertised {
        addresses.extend(resolve(host).await?);
    }
    for host_port in host_ports {
        if resolve(host_port)
            .await?
            .iter()
            .any(|address| addresses.contains(address))
        {
            return Ok(host_port.clone());
        }
    }
    let host_ports: Vec<_> = host_ports.iter().map(String::as_str).collect();
    Err(SrvError::Permanent(UsageError::new(format!(
        "--discovery-srv: the SRV records list {}, but not this member ({}); set \
         --initial-advertise-peer-urls to one of them",
        host_ports.join(", "),
        urls.join(",")
    ))))
}

async fn resolve(address: &str) -> Result<Vec<SocketAddr>, SrvError> {
    match lookup_host(resolvable(address)).await {
        Ok(addresses) => Ok(addresses.collect()),
        Err(error) => Err(SrvError::Temporary(format!(
            "{address} cannot be resolved: {error}"
        ))),
    }
}

//! Finds the initial members of a new cluster through a discovery service or DNS. Not used once the
//! data directory is initialized.

mod discovery;
mod srv;
mod v3;

use std::time::Duration;

use quorate_util::task::spawn_blocking;
use tokio::time::timeout;
use tracing::info;

use crate::config::{BootstrapMethod, Cluster, UsageError};
use discovery::{Candidate, Discovery};

pub(crate) use discovery::DiscoveryError;

/// How long a starting proxy waits for the discovery service to validate its token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the initial members could not be determined.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The discovery protocol failed.
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    /// The members found are inconsistent or do not include this one, or the credentials for the
    /// discovery service are unusable.
    #[error(transparent)]
    Usage(#[from] UsageError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Start(#[from] quorate_runtime::StartError),
    /// An operating system error.
    #[error("{0}")]
    System(#[from] std::io::Error),
}

/// Determines the initial members for an uninitialized member. Waits as long as necessary for the
/// discovery service or DNS.
pub(crate) async fn initial_members(
    cluster: &Cluster,
    member: &quorate_runtime::Options,
) -> Result<Cluster, BootstrapError> {
    match &cluster.way {
        BootstrapMethod::Listed => Ok(cluster.clone()),
        BootstrapMethod::Discovery { url, .. } => discover_members(url, cluster, member).await,
        BootstrapMethod::Dns { domain, name } => {
            Ok(srv::initial_members(cluster, domain, name).await?)
        }
    }
}

/// Finds the cluster's peer URLs from the flags, the discovery service or DNS, without registering
/// as a member. Used by proxies. An error is one line.
pub(crate) async fn peer_urls(cluster: &Cluster) -> Result<Vec<String>, String> {
    match &cluster.way {
        BootstrapMethod::Listed => Ok(cluster.members.values().flatten().cloned().collect()),
        BootstrapMethod::Discovery { url, .. } => {
            let mut discovery = Discovery::new(url, cluster).map_err(|error| error.to_string())?;
            discovery
                .peer_urls()
                .await
                .map_err(|error| error.to_string())
        }
        BootstrapMethod::Dns { domain, name } => srv::peer_urls(domain, name).await,
    }
}

/// Fails if a new proxy's discovery token is not valid, or the service refuses the credentials.
/// Passes if the service does not respond in time.
pub(crate) async fn check_token(cluster: &Cluster) -> Result<(), BootstrapError> {
    if let BootstrapMethod::Discovery { url, .. } = &cluster.way {
        let mut discovery = Discovery::new(url, cluster)?;
        // An unresponsive service is not an error here, because the proxy keeps retrying later.
        if let Ok(result) = timeout(TOKEN_TIMEOUT, discovery.peer_urls()).await {
            result?;
        }
    }
    Ok(())
}

async fn discover_members(
    url: &str,
    cluster: &Cluster,
    member: &quorate_runtime::Options,
) -> Result<Cluster, BootstrapError> {
    let mut discovery = Discovery::new(url, cluster)?;
    info!(
        url,
        "querying the discovery service for the initial members"
    );
    if !quorate_runtime::internal::is_formatted(&member.data_dir) {
        // Check first, so that a member that finds the cluster full creates no data directory.
        discovery.check_not_full(cluster).await?;
    }
    let member = member.clone();
    let disk = spawn_blocking(move || quorate_runtime::internal::disk_id(&member)).await;
    let candidate = Candidate {
        id: disk.map_err(std::io::Error::from)??.to_string(),
        name: cluster.name.clone(),
        peer_urls: cluster.peer_urls.clone(),
    };
    let members = discovery.join(&candidate).await?;
    let listed_in = format!("{} {url}", discovery::flag_of(url));
    let mut found = cluster.founded_by(members, cluster.name.clone(), listed_in)?;
    found.token = discovery.token;
    Ok(found)
}

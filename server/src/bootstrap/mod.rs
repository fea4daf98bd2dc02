//! Finds the initial members of a new cluster through a discovery service or DNS. Not used once the
//! data directory is initialized.

mod discovery;
mod srv;

use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::info;

use crate::config::{BootstrapMethod, Cluster, UsageError};
use discovery::{Candidate, Discovery};

pub use discovery::DiscoveryError;

/// How long a proxy waits at its start for a word on its token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Why it is not known who founds the cluster. The operator acts.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The discovery service cannot help.
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    /// What was found does not hold together, or has no place for this member.
    #[error(transparent)]
    Usage(#[from] UsageError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Start(#[from] quorate_runtime::StartError),
    /// The system does not do what it is asked.
    #[error("{0}")]
    System(#[from] std::io::Error),
}

/// Finds out who founds the cluster of a member that is not born. Waits for whom it has to ask.
///
/// # Errors
/// See [`BootstrapError`].
pub async fn founders(
    cluster: &Cluster,
    member: &quorate_runtime::Options,
) -> Result<Cluster, BootstrapError> {
    match &cluster.way {
        BootstrapMethod::Listed => Ok(cluster.clone()),
        BootstrapMethod::Discovery { url, .. } => by_service(url, cluster, member).await,
        BootstrapMethod::Dns { domain, name } => Ok(srv::founders(cluster, domain, name).await?),
    }
}

/// Where the members of a cluster hear peers, as flags and whom they name say: for who does not
/// become one.
///
/// # Errors
/// Nobody says so, in one line.
pub async fn peer_urls(cluster: &Cluster) -> Result<Vec<String>, String> {
    match &cluster.way {
        BootstrapMethod::Listed => Ok(cluster.members.values().flatten().cloned().collect()),
        BootstrapMethod::Discovery { url, .. } => {
            let discovery = Discovery::new(url).map_err(|error| error.to_string())?;
            discovery
                .peer_urls()
                .await
                .map_err(|error| error.to_string())
        }
        BootstrapMethod::Dns { domain, name } => srv::peer_urls(domain, name).await,
    }
}

/// Whether what a new proxy is given is a token of a discovery service, as far as that can be said
/// soon.
///
/// # Errors
/// It is none.
pub async fn check_token(cluster: &Cluster) -> Result<(), BootstrapError> {
    if let BootstrapMethod::Discovery { url, .. } = &cluster.way {
        let discovery = Discovery::new(url)?;
        // Whoever does not answer is asked again later, for as long as it takes.
        if let Ok(asked) = timeout(TOKEN_TIMEOUT, discovery.peer_urls()).await {
            asked?;
        }
    }
    Ok(())
}

async fn by_service(
    url: &str,
    cluster: &Cluster,
    member: &quorate_runtime::Options,
) -> Result<Cluster, BootstrapError> {
    let discovery = Discovery::new(url)?;
    info!(
        url,
        "querying the discovery service for the initial members"
    );
    if !quorate_runtime::is_formatted(&member.data_dir) {
        // Who comes too late needs no directory.
        discovery.has_place().await?;
    }
    let candidate = Candidate {
        id: disk_id(member).await?,
        name: cluster.name.clone(),
        peer_urls: cluster.peer_urls.clone(),
    };
    let members = discovery.join(&candidate).await?;
    // The same for all who have the token, by whichever name they reach the service.
    let token = url.trim_end_matches('/').rsplit('/').next();
    let token = token.unwrap_or_default().to_owned();
    let listed_in = format!("--discovery {url}");
    let mut found = cluster.founded_by(members, cluster.name.clone(), listed_in)?;
    found.token = token;
    Ok(found)
}

/// What names the data directory, which is made if it is not there.
async fn disk_id(member: &quorate_runtime::Options) -> Result<String, BootstrapError> {
    let member = member.clone();
    let disk = spawn_blocking(move || quorate_runtime::disk_id(&member)).await;
    Ok(disk.map_err(std::io::Error::from)??.to_string())
}

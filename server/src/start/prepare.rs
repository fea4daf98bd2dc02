//! The stage that converts etcd's data or finds the initial members, and chooses between a member
//! and a proxy. It can wait indefinitely for other members, a discovery service or DNS.

use quorate_core::start::{Action, Decision};
use tracing::warn;

use super::ServeError;
use crate::bootstrap::{self, BootstrapError, DiscoveryError};
use crate::config::holds_member;
use crate::preflight::{Plan, runtime_options};
use crate::statefulset::Pod;

/// The role of this process, once the initial members are known.
pub(super) enum Role {
    Member,
    Proxy,
}

/// Carries out the server's part of a decision, and puts the initial members into the plan's
/// settings. For a member, the runtime then decides on the resulting directory.
pub(super) async fn prepare(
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
    if is_converted
        || quorate_runtime::internal::is_initialized(&settings.data_dir) && pod.is_none()
    {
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

//! The stages that start the member itself, and put it behind the listeners.

use std::io;
use std::sync::Arc;

use quorate_runtime::{Node, Running};
use quorate_util::task::{spawn, spawn_blocking};
use tracing::{info, warn};

use super::ServeError;
use super::default_quota::DefaultQuota;
use super::listen::Listening;
use crate::admin::events;
use crate::config::Settings;
use crate::etcd_swap::Found;
use crate::member::Member;
use crate::preflight::{note_data_dir, record_loopback, runtime_options, use_up_permit};
use crate::router::Router;
use crate::statefulset::Pod;
use crate::telemetry::event_log::Run;
use crate::telemetry::health_inputs::HealthInputs;
use crate::telemetry::logging::LogLevel;
use crate::tls::DeferredTls;

/// Resolves the settings that depend on the other pods and on the data directory, and starts the
/// runtime. Returns once the member is initialized.
pub(super) async fn open(
    settings: &mut Settings,
    pod: Option<&Arc<Pod>>,
) -> Result<(Node, Running, DefaultQuota), ServeError> {
    if settings.force_new_cluster
        && let Some(pod) = pod
        && !pod.may_force().await
    {
        settings.force_new_cluster = false;
        settings.forces_another_member = true;
    }
    let default_quota = DefaultQuota::load(settings);
    settings.quota_bytes = default_quota.resolve(settings);
    let start = quorate_runtime::start(runtime_options(settings));
    let (node, running) = match pod {
        Some(pod) => pod.supervise(start).await??,
        None => start.await?,
    };
    info!(
        member = %node.id(),
        cluster = format_args!("{:x}", node.cluster_id()),
        data_dir = %settings.data_dir.display(),
        "member started"
    );
    Ok((node, running, default_quota))
}

/// Records this start in the event log, and writes the files that the next start reads.
pub(super) async fn record(
    node: &Node,
    settings: &Settings,
    is_restored: bool,
    etcd: Found,
    mut default_quota: DefaultQuota,
) -> io::Result<Run> {
    let data_dir = settings.data_dir.clone();
    let run = spawn_blocking(move || Run::begin(&data_dir))
        .await
        .map_err(io::Error::other)??;
    if is_restored {
        run.log.record_restore(node.cluster_id());
    }
    etcd.receipt.store().await;
    note_data_dir(settings);
    use_up_permit(settings);
    record_loopback(settings);
    default_quota.store();
    Ok(run)
}

/// Shows the member to probes and to the event log, which need not wait for a leader.
pub(super) fn observe(node: &Node, run: &Run, router: &Router) {
    router.set_starting_member(node.clone());
    spawn(events::record_cluster(node.clone(), Arc::clone(&run.log)));
}

/// Creates the state of the request handlers, and lets the queued requests through.
pub(super) fn serve(
    node: Node,
    settings: &Settings,
    log_level: LogLevel,
    run: &Run,
    listening: &Listening,
) {
    let mut health = HealthInputs::load(&node, settings);
    health.events = Some(Arc::clone(&run.log));
    let record = |tls: &DeferredTls| tls.get().map(|it| it.record()).unwrap_or_default();
    health.client_tls = record(&listening.client_tls);
    health.peer_tls = record(&listening.serving.peer_tls);
    let member = Member::new(node, settings, log_level, health);
    if let Some(refusal) = member.auth_requirement.refusal(&member.node) {
        warn!("{refusal}");
    }
    listening.router.open_member(member, settings);
}

//! Starts a member or a proxy, in these stages:
//!
//! | Stage | Job |
//! |---|---|
//! | `decide` | Gathers the facts with `preflight`, and refuses a start that they rule out |
//! | `listen` | Binds all TCP listeners. Probes get responses, and other requests are queued |
//! | `prepare` | Converts etcd's data, or finds the initial members. A proxy starts after this |
//! | `member::open` | Starts the runtime, which locks the data directory and loads or creates it |
//! | `member::record` | Updates the server's own files in the locked directory |
//! | `member::observe` | Starts to record the cluster's events, and lets probes see the member |
//! | `announce` | Publishes the member's name, client URLs and history limits to the cluster |
//! | `member::serve` | Opens the router to clients |
//!
//! [`quorate_core::start`] makes the decision, and is called twice. The first call comes before
//! anything is bound or written, and selects the server's own work: to refuse, to be a proxy, or to
//! convert etcd's data. The runtime makes the second, next to its lock on the data directory, for
//! the directory that `prepare` has left, and with the log and the peers as further facts.
//!
//! Before the stages, the executable fits `--max-connections` to the open file limit
//! (`file_limit`). `dry_run` reports the decision instead of running them.

mod announce;
mod default_quota;
mod dry_run;
mod error;
mod file_limit;
mod listen;
mod member;
mod prepare;

use std::sync::Arc;

use quorate_core::start::Decision;
use quorate_runtime::Running;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::config::{Settings, UsageError};
use crate::preflight::Plan;
use crate::proxy::Proxy;
use crate::statefulset::Pod;
use crate::telemetry::event_log::Run;
use crate::telemetry::logging::LogLevel;
use announce::announce;
pub(crate) use dry_run::dry_run;
pub use error::ServeError;
pub(crate) use file_limit::room_for_connections;
pub(crate) use listen::Serving;
use listen::{Listening, listen};
use prepare::{Role, prepare};

/// How many election timeouts startup waits for a leader. After that, clients are served as far as
/// possible without one.
const LEADER_WAIT_ELECTIONS: u32 = 4;

/// The result of a start.
pub(crate) struct Started {
    pub(crate) serving: Serving,
    pub(crate) mode: Mode,
    pub(crate) pod: Option<Arc<Pod>>,
}

/// The member or proxy that runs behind the listeners.
#[derive(Debug)]
pub(crate) enum Mode {
    Member(Running, Run),
    /// The member learned during startup that it was removed, and has stopped.
    Removed,
    /// The proxy's background tasks, which end when dropped.
    Proxy(JoinSet<()>),
}

/// Runs the stages.
pub(crate) async fn start(given: &Settings, log_level: LogLevel) -> Result<Started, ServeError> {
    let (mut plan, decision) = decide(given)?;
    // Listen before bootstrap, which can wait indefinitely, so that probes get a response.
    let mut listening = listen(&mut plan.settings)?;
    let is_restored = quorate_runtime::internal::is_restored(&plan.settings.data_dir);
    let mode = match prepare(&mut plan, decision, listening.pod.as_deref()).await? {
        Role::Member => start_member(plan, is_restored, &mut listening, log_level).await?,
        Role::Proxy => start_proxy(&plan.settings, &mut listening).await?,
    };
    Ok(Started {
        serving: listening.serving,
        pod: listening.pod.filter(|_| !matches!(mode, Mode::Proxy(_))),
        mode,
    })
}

/// A decision of `None` is left to the runtime.
fn decide(given: &Settings) -> Result<(Plan, Option<Decision>), ServeError> {
    if given.is_dry_run {
        return Err(UsageError::new("this program does not support --dry-run").into());
    }
    let (plan, decision) = Plan::gather(given)?.decide_locally()?;
    for warning in &plan.warnings {
        warn!("{warning}");
    }
    Ok((plan, decision))
}

/// `is_restored` is whether the data directory was a restored one before `prepare`.
async fn start_member(
    plan: Plan,
    is_restored: bool,
    listening: &mut Listening,
    log_level: LogLevel,
) -> Result<Mode, ServeError> {
    let Plan {
        mut settings, etcd, ..
    } = plan;
    let (node, mut running, quota) = member::open(&mut settings, listening.pod.as_ref()).await?;
    let run = member::record(&node, &settings, is_restored, etcd, quota).await?;
    // A generated certificate is kept in the data directory, which is locked only from here on.
    listening.install_auto_tls(&settings, &settings.data_dir)?;
    member::observe(&node, &run, &listening.router);
    let announced = announce(&node, &settings);
    tokio::select! {
        // Even without a leader, the member can serve local reads and its status.
        _ = tokio::time::timeout(LEADER_WAIT_ELECTIONS * settings.election_timeout, announced) => {}
        ended = running.wait() => {
            ended.inspect_err(|_| run.fail())?;
            return Ok(Mode::Removed);
        }
    }
    member::serve(node, &settings, log_level, &run, listening);
    Ok(Mode::Member(running, run))
}

async fn start_proxy(settings: &Settings, listening: &mut Listening) -> Result<Mode, ServeError> {
    listening.install_auto_tls(settings, &settings.data_dir.join("proxy"))?;
    let (proxy, tasks) = Proxy::start(settings, listening.serving.addresses.clone()).await?;
    info!(read_only = settings.proxy.is_read_only, "proxy started");
    listening.router.open_proxy(proxy);
    Ok(Mode::Proxy(tasks))
}

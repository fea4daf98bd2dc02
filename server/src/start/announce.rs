//! The stage that publishes this member's name, client URLs and history limits to the cluster, and
//! then starts the hash checks.

use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::store::{Command, Operation, Publish};
use quorate_runtime::{Node, View};
use quorate_util::files::raise_limit;
use quorate_util::task::spawn;
use tokio::sync::oneshot;
use tracing::{debug, info};

use crate::config::Settings;
use crate::{etcd_swap, peer_probe};

/// The first delay between attempts to announce. It doubles while another member is the leader.
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(20);

const ANNOUNCE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Spawns the tasks that publish, probe the peers and compare state hashes. The returned future
/// completes when clients need not wait for them any longer.
pub(super) fn announce(node: &Node, settings: &Settings) -> impl Future<Output = ()> + use<> {
    let (may_serve, published) = oneshot::channel();
    spawn(peer_probe::run(node.clone()));
    let (checked, first_check) = oneshot::channel();
    let publishing = publish(node.clone(), settings.clone(), may_serve);
    spawn(check_hashes(node.clone(), publishing, checked));
    async move {
        // `publish` ends this wait by sending, or by returning, which drops the sender. The hash
        // check begins only in the second case.
        if published.await.is_err() {
            let _ = first_check.await;
        }
    }
}

/// Retries until the replicated state matches the flags, or the member stops. Startup waits for
/// that, unless `may_serve` is sent: when an attempt fails while another member is the leader.
async fn publish(node: Node, settings: Settings, may_serve: oneshot::Sender<()>) {
    let mut may_serve = Some(may_serve);
    let mut end_startup_wait = move || {
        if let Some(sender) = may_serve.take() {
            let _ = sender.send(());
        }
    };
    // The size of history depends on this limit, which an embedding program may not have raised.
    let _limit = raise_limit();
    let mut pause = ANNOUNCE_PAUSE;
    while let Ok(view) = node.view().await {
        let leader = view.status.leader;
        let operation = match settings.history_limits().to_propose(&node, &view).await {
            Ok(Some(limits)) => Some(Operation::Configure(limits)),
            Ok(None) => pending_announcement(&node, &view, &settings),
            Err(_) => {
                if leader.is_some_and(|leader| leader != node.id()) {
                    end_startup_wait();
                }
                tokio::time::sleep(ANNOUNCE_PAUSE).await;
                continue;
            }
        };
        let Some(operation) = operation else {
            // Nothing is left to publish. Catch up, so that clients are authorized by the current
            // users and roles, not by those of a checkpoint.
            if leader.is_some()
                && node.catch_up().await.is_ok()
                && etcd_swap::share_passwords(&node, &settings.data_dir).await
            {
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
            end_startup_wait();
            pause = ANNOUNCE_PAUSE_MAX.min(2 * pause);
        }
        tokio::time::sleep(pause).await;
    }
}

/// Starts comparing the members' state hashes once `publishing` has completed, and signals `done`
/// after the first check. An earlier check could raise a false alarm: in a cluster converted from
/// etcd, the members' password hashes may differ until `publish` has shared them.
async fn check_hashes(node: Node, publishing: impl Future<Output = ()>, done: oneshot::Sender<()>) {
    publishing.await;
    node.check_hashes().await;
    let _ = done.send(());
}

fn pending_announcement(node: &Node, view: &View, settings: &Settings) -> Option<Operation> {
    let name = &settings.cluster.name;
    let urls = &settings.advertise_client_urls;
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

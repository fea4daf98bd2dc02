//! `--statefulset`: keeps the membership equal to the pods of a Kubernetes StatefulSet.
//!
//! Each pod reports the state of its volume on its peer port. The leader polls these reports and
//! the StatefulSet's scale, and changes the membership. No pod can request a change, so this needs
//! no credentials when authentication is on, and adds no route that changes anything.
//!
//! A pod with an initialized data directory starts without contacting Kubernetes or other pods.

mod plan;
mod volume;

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::join_all;
use http::StatusCode;
use quorate_client::json_client::JsonClient;
use quorate_client::kubernetes::{Kubernetes, POLL_INTERVAL, REPLICAS_MAX};
use quorate_core::NodeId;
use quorate_core::membership::{Membership, MembershipChange};
use quorate_runtime::{Node, Running, StartError};
use quorate_util::LogThrottle;
use quorate_util::task::spawn;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::config::{Cluster, Settings, StatefulSet};
use crate::http::reply::{self, Reply};
use crate::sync::{lock, stopping};
use plan::{Change, Members, Next, Pods, State};
use volume::Volume;

pub(crate) const REPORT_PATH: &str = "/pod";

const LOG_INTERVAL: Duration = Duration::from_secs(10);

const SCALE_TIMEOUT: Duration = Duration::from_secs(10);

/// After a scale-down, how long a surplus pod keeps voting while it waits for its removal.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Report {
    /// The sender's peer URL. A stale DNS record can lead to a different pod.
    url: String,
    state: State,
}

pub(crate) struct Pod {
    set: StatefulSet,
    kubernetes: Kubernetes,
    peers: JsonClient,
    volume: Volume,
    /// `None` until the volume has been inspected.
    state: Mutex<Option<State>>,
    node: OnceLock<Node>,
    /// The initial members, if this process takes part in a bootstrap.
    initial: OnceLock<Vec<u32>>,
    throttle: LogThrottle<&'static str>,
}

impl Pod {
    pub(crate) fn new(
        settings: &Settings,
        member: quorate_runtime::Options,
    ) -> io::Result<Option<Arc<Self>>> {
        let Some(set) = settings.cluster.statefulset.clone() else {
            return Ok(None);
        };
        let kubernetes = Kubernetes::from_environment().map_err(|error| {
            io::Error::other(format!(
                "--statefulset needs a pod with a service account token: {error}"
            ))
        })?;
        Ok(Some(Arc::new(Self {
            set,
            kubernetes,
            peers: JsonClient::new(settings.peer_trust()),
            volume: Volume::new(member),
            state: Mutex::default(),
            node: OnceLock::new(),
            initial: OnceLock::new(),
            throttle: LogThrottle::new(1, LOG_INTERVAL),
        })))
    }

    pub(crate) fn report(&self) -> Reply {
        let Some(state) = self.state() else {
            return reply::empty(StatusCode::SERVICE_UNAVAILABLE);
        };
        let url = self.set.peer_url(self.set.ordinal);
        let report = serde_json::to_vec(&Report { url, state }).expect("strings and maps");
        reply::json(StatusCode::OK, report)
    }

    /// Waits until this pod can start its member, and sets the initial members in `cluster`.
    pub(crate) async fn prepare(&self, cluster: &mut Cluster) -> io::Result<()> {
        if let State::Member(_) = self.inspect().await? {
            return Ok(());
        }
        let pods = loop {
            match self.decide().await {
                Next::Bootstrap(pods) => break self.initial.get_or_init(|| pods).clone(),
                Next::Resume(pods) => break pods,
                Next::Join(pods) => {
                    // A directory that took part in a failed bootstrap would retry it forever.
                    self.volume.discard().await?;
                    self.inspect().await?;
                    break pods;
                }
                Next::Wait(reason) => {
                    if self.throttle.allow("wait") {
                        info!("waiting to join or bootstrap a cluster: {reason}");
                    }
                    sleep(POLL_INTERVAL / 2).await;
                }
            }
        };
        cluster.may_format = self.initial.get().is_some();
        let entry = |pod| (self.set.pod_name(pod), vec![self.set.peer_url(pod)]);
        cluster.members = pods.into_iter().map(entry).collect();
        Ok(())
    }

    pub(crate) async fn may_force(&self) -> bool {
        loop {
            let scale = self.kubernetes.scale(&self.set.name).await;
            let replicas = scale.map(|it| it.spec.replicas.max(it.status.replicas));
            if let Ok(replicas) = replicas {
                let others = self.other_pods(replicas).await;
                if let Some(is_safe) = plan::may_force(self.set.ordinal, replicas, &others) {
                    if !is_safe {
                        warn!("not forcing a new cluster: another pod holds a member");
                    }
                    return is_safe;
                }
            }
            if self.throttle.allow("wait") {
                info!("waiting for the Kubernetes API and all pods before forcing a new cluster");
            }
            sleep(POLL_INTERVAL / 2).await;
        }
    }

    pub(crate) async fn supervise(
        self: &Arc<Self>,
        start: impl Future<Output = Result<(Node, Running), StartError>>,
    ) -> io::Result<Result<(Node, Running), StartError>> {
        tokio::select! {
            started = start => Ok(started.inspect(|(node, _)| self.manage(node))),
            error = self.bootstrap_outdated() => Err(error),
        }
    }

    /// Completes if the bootstrap that this pod has begun can no longer finish, for example because
    /// the scale has changed. The next start then decides again.
    async fn bootstrap_outdated(&self) -> io::Error {
        let Some(initial) = self.initial.get() else {
            return pending().await;
        };
        loop {
            sleep(POLL_INTERVAL).await;
            match self.decide().await {
                Next::Bootstrap(pods) if pods == *initial => {}
                Next::Resume(_) | Next::Wait(_) => {}
                Next::Bootstrap(_) | Next::Join(_) => {
                    return io::Error::other("the StatefulSet changed during bootstrap; exiting");
                }
            }
        }
    }

    fn manage(self: &Arc<Self>, node: &Node) {
        let (pod, node) = (
            Arc::clone(self),
            self.node.get_or_init(|| node.clone()).clone(),
        );
        let mut leader = node.leader_changes();
        spawn(async move {
            if let Err(error) = pod.volume.delete_retired().await {
                warn!("{error}");
            }
            let reconciling = async {
                while leader.wait_for(|it| *it == Some(node.id())).await.is_ok() {
                    match pod.reconcile(&node).await {
                        Ok(true) => continue,
                        Err(error) if pod.throttle.allow("reconcile") => {
                            warn!("cannot match the members to the StatefulSet: {error}");
                        }
                        Ok(false) | Err(_) => {}
                    }
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = stopping(&node) => {}
                () = reconciling => {}
            }
        });
    }

    /// Delays a requested stop while the StatefulSet has been scaled down below this pod, but the
    /// pod is still a member. The removal needs a quorum of the old voters too, and stops the
    /// member by itself.
    pub(crate) async fn delay_stop(&self) {
        let started = Instant::now();
        // The limit rises to `LEAVE_TIMEOUT` once the scale shows that this pod is surplus.
        let mut limit = SCALE_TIMEOUT;
        while started.elapsed() < limit {
            match self.kubernetes.scale(&self.set.name).await {
                // The pod is not surplus, or the scale is zero, which only pauses the cluster.
                Ok(scale) if !(1..=self.set.ordinal).contains(&scale.spec.replicas) => return,
                Ok(_) if limit != LEAVE_TIMEOUT => {
                    info!("the StatefulSet was scaled down; waiting for this member's removal");
                    limit = LEAVE_TIMEOUT;
                }
                Ok(_) => {}
                Err(error) => debug!("{error}"),
            }
            sleep(POLL_INTERVAL).await;
        }
        if limit == LEAVE_TIMEOUT {
            warn!("stopping without removal; if the cluster has no quorum now, scale it up again");
        }
    }

    /// Sets the data of a removed member aside, so that the next start joins as a new member. Call
    /// it after the member has stopped.
    pub(crate) async fn finish(&self) -> io::Result<()> {
        if self.node.get().is_some_and(Node::is_removed) {
            self.volume.retire().await?;
            info!("set the removed member's data aside; this pod joins again if it is restarted");
        }
        Ok(())
    }

    /// The running member's view of the cluster or, before it starts, the state of the volume.
    fn state(&self) -> Option<State> {
        if let Some(node) = self.node.get() {
            return Some(State::Member(self.members(&node.membership()).0));
        }
        lock(&self.state).clone()
    }

    async fn inspect(&self) -> io::Result<State> {
        let state = self.volume.inspect().await?;
        *lock(&self.state) = Some(state.clone());
        Ok(state)
    }

    async fn decide(&self) -> Next {
        let next = async {
            let own = self.state().ok_or("the volume has not been inspected")?;
            let scale = self.kubernetes.scale(&self.set.name).await?;
            let replicas = scale.spec.replicas.min(REPLICAS_MAX);
            let others = self.other_pods(replicas.max(scale.status.replicas)).await;
            let next = plan::decide(self.set.ordinal, &own, replicas, &others);
            if let Next::Bootstrap(_) = next
                && let Some(claim) = self.kubernetes.surplus_claim(&scale).await?
            {
                return Err(format!(
                    "the volume claim {claim} may hold an earlier cluster; scale up to include \
                     it and recover its data (see docs/kubernetes.md), or delete it"
                ));
            }
            Ok(next)
        };
        next.await.unwrap_or_else(Next::Wait)
    }

    /// Makes the first change that the cluster accepts. Returns whether there was one.
    async fn reconcile(&self, node: &Node) -> Result<bool, String> {
        let (members, ids) = self.members(&node.membership());
        let scale = self.kubernetes.scale(&self.set.name).await?;
        let replicas = scale.spec.replicas.min(REPLICAS_MAX);
        let pods = self.other_pods(replicas).await;
        let mut outcome = Ok(false);
        for change in plan::changes(self.set.ordinal, replicas, &members, &pods) {
            let result = match change {
                Change::Add(pod) => {
                    let added = node.add_member(vec![self.set.peer_url(pod)], false).await;
                    added.map(|id| info!(member = %id, pod, "added a member for a new pod"))
                }
                Change::Remove(pod, reason) => {
                    // Remove by ID, so that a late request cannot remove the pod's next member.
                    let Some(&id) = ids.get(&pod) else { continue };
                    let removed = node.change_membership(MembershipChange::Remove { id });
                    let removed = removed.await;
                    removed.map(|()| info!(member = %id, pod, "removed a member: {reason}"))
                }
            };
            match result {
                Ok(()) => return Ok(true),
                Err(error) => outcome = Err(error.to_string()),
            }
        }
        outcome
    }

    fn members(&self, membership: &Membership) -> (Members, BTreeMap<u32, NodeId>) {
        let pods = membership.members().iter().filter_map(|(&id, member)| {
            let mut urls = member.peer_urls.iter();
            let pod = urls.find_map(|url| self.set.ordinal_of(url))?;
            let disk = member.identity.as_ref().map(|it| it.disk.to_string());
            Some(((pod, disk), (pod, id)))
        });
        pods.unzip()
    }

    async fn other_pods(&self, count: u32) -> Pods {
        let others = (0..count.min(REPLICAS_MAX)).filter(|&pod| pod != self.set.ordinal);
        let reports = others.map(|pod| async move {
            let url = self.set.peer_url(pod);
            let target = format!("{url}{REPORT_PATH}");
            let error = match self.peers.get::<Report>(&target, None).await {
                Ok(report) if report.url == url => return Some((pod, report.state)),
                Ok(report) => format!("{url} leads to {}", report.url),
                Err(error) => error,
            };
            if self.throttle.allow("report") {
                info!(pod, error, "a pod does not respond");
            }
            None
        });
        join_all(reports).await.into_iter().flatten().collect()
    }
}

impl fmt::Debug for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pod").field(&self.set).finish()
    }
}

//! Performs rolling updates of the Helm chart's StatefulSet. It runs in a separate pod.
//!
//! Under `podManagementPolicy: Parallel`, Kubernetes stops the next pod even if a lower ordinal is
//! down, which costs the quorum. The chart therefore uses the strategy `OnDelete`, and this loop
//! deletes the outdated pods. The members cannot do that themselves: they may run an earlier
//! release, or fail to start until they are updated.

mod plan;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::try_join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::Kubernetes;
use super::{POLL_INTERVAL, REPLICAS_MAX};
use crate::connector::Trust;
use crate::json_client::JsonClient;
use plan::{Health, Next, Pod, View};

/// Names the rollout that may act on the StatefulSet. Helm changes the StatefulSet and this pod at
/// different times, and a rollback may return the StatefulSet to Kubernetes' own updates.
const ANNOTATION: &str = "quorate/rollout";

/// The names of the members' container and probe port in the chart.
const CONTAINER: &str = "quorate";
const PROBE_PORT: &str = "metrics";

/// The rolling updates of one StatefulSet.
pub struct Rollout {
    name: String,
    id: String,
    kubernetes: Kubernetes,
    members: JsonClient,
    outage_since: Option<Instant>,
}

/// The state of a rolling update.
#[derive(Debug, PartialEq, Eq)]
pub struct Progress {
    /// Whether all pods are updated and available.
    pub is_complete: bool,
    /// A line for the log.
    pub message: String,
}

impl Rollout {
    /// Manages the StatefulSet `name` for as long as its annotation has the value `id`. Fails if
    /// this process has no service account.
    pub fn new(name: String, id: String) -> Result<Self, String> {
        let kubernetes = Kubernetes::from_environment()
            .map_err(|error| format!("this needs a pod with a service account token: {error}"))?;
        Ok(Self {
            name,
            id,
            kubernetes,
            members: JsonClient::new(Trust::default()),
            outage_since: None,
        })
    }

    /// Updates the pods whenever the template changes, and reports each change of state.
    pub async fn run(mut self, mut report: impl FnMut(&Progress)) -> Infallible {
        let mut last = None;
        loop {
            let progress = self.pass().await.unwrap_or_else(Progress::pending);
            if last.as_ref() != Some(&progress) {
                report(last.insert(progress));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the StatefulSet and its pods, and deletes at most one outdated pod.
    async fn pass(&mut self) -> Result<Progress, String> {
        // The outage is put back below only if this pass sees it continue.
        let outage_since = self.outage_since.take();
        let set = self.request_set(Method::GET, None).await?;
        let (metadata, spec, status) = (&set["metadata"], &set["spec"], &set["status"]);
        if metadata["annotations"][ANNOTATION] != self.id.as_str() {
            let message = "the StatefulSet belongs to another revision of the release";
            return Ok(Progress::pending(message));
        }
        if spec["updateStrategy"]["type"] != "OnDelete" {
            self.switch_strategy(metadata).await?;
            return Ok(Progress::pending("set the update strategy to OnDelete"));
        }
        if status["observedGeneration"] != metadata["generation"] {
            return Ok(Progress::pending("waiting for the StatefulSet controller"));
        }
        let replicas = spec["replicas"].as_u64().unwrap_or(0);
        let has_all = |field: &str| status[field].as_u64().unwrap_or(0) == replicas;
        let is_settled = has_all("replicas") && has_all("availableReplicas");
        if is_settled && has_all("updatedReplicas") {
            return Ok(Progress {
                is_complete: true,
                message: format!("all {replicas} pods are updated and ready"),
            });
        }

        let ordinals = 0..replicas.min(REPLICAS_MAX.into());
        let pods = ordinals.map(|ordinal| self.inspect(ordinal, &status["updateRevision"]));
        let (pods, uids): (Vec<Pod>, Vec<Value>) = try_join_all(pods).await?.into_iter().unzip();
        if !(pods.iter()).any(|pod| matches!(pod.health, Health::Ready | Health::Unconfirmed)) {
            self.outage_since = outage_since.or(Some(Instant::now()));
        }
        let view = View {
            pods,
            is_settled,
            outage: self.outage_since.map_or(Duration::ZERO, |it| it.elapsed()),
        };
        let name = &self.name;
        Ok(Progress::pending(match plan::decide(&view) {
            Next::Replace(ordinal) => {
                // The UID keeps a late request from deleting the pod's successor.
                let options = json!({"preconditions": {"uid": uids[ordinal]}});
                let path = format!("pods/{name}-{ordinal}");
                let deleted = (self.kubernetes).request(Method::DELETE, "api/v1", &path, options);
                deleted.await?;
                format!("replacing the pod {name}-{ordinal}")
            }
            Next::Wait(Some(ordinal)) => {
                let reason = describe(view.pods[ordinal].health);
                format!("waiting for the pod {name}-{ordinal}, which {reason}")
            }
            Next::Wait(None) => "waiting for minReadySeconds, or for surplus pods".to_owned(),
        }))
    }

    /// Sets the update strategy to `OnDelete`. Helm cannot do that to a StatefulSet with the
    /// default strategy: server-side apply keeps the defaults in `rollingUpdate`, which `OnDelete`
    /// forbids.
    async fn switch_strategy(&self, metadata: &Value) -> Result<(), String> {
        let patch = json!({
            "metadata": {"resourceVersion": metadata["resourceVersion"]},
            "spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}},
        });
        self.request_set(Method::PATCH, Some(patch)).await?;
        // The patch made this process the field's owner in `managedFields`. Restore the earlier
        // owners, so that a Helm rollback can change the strategy again.
        let owners = json!({"metadata": {"managedFields": metadata["managedFields"]}});
        self.request_set(Method::PATCH, Some(owners)).await?;
        Ok(())
    }

    async fn request_set(&self, method: Method, patch: Option<Value>) -> Result<Value, String> {
        let (path, body) = (format!("statefulsets/{}", self.name), json!(patch));
        let set = self.kubernetes.request(method, "apis/apps/v1", &path, body);
        set.await?
            .ok_or_else(|| format!("there is no StatefulSet {}", self.name))
    }

    async fn inspect(&self, ordinal: u64, revision: &Value) -> Result<(Pod, Value), String> {
        let path = format!("pods/{}-{ordinal}", self.name);
        let found = (self.kubernetes).request(Method::GET, "api/v1", &path, Value::Null);
        let found = found.await?.unwrap_or_default();
        let (metadata, status) = (&found["metadata"], &found["status"]);
        let container = find(&status["containerStatuses"], "name", CONTAINER);
        let health = if found.is_null() || !metadata["deletionTimestamp"].is_null() {
            Health::Absent
        } else if find(&status["conditions"], "type", "Ready")["status"] == "True" {
            self.confirm(&found).await
        } else if container["state"]["running"].is_null() {
            Health::Stopped
        } else {
            Health::Unready
        };
        let is_updated = metadata["labels"]["controller-revision-hash"] == *revision;
        Ok((Pod { is_updated, health }, metadata["uid"].clone()))
    }

    /// Checks readiness with the member itself. A learner is ready for clients, but does not count
    /// toward the quorum.
    async fn confirm(&self, pod: &Value) -> Health {
        let Some(address) = probe_address(pod) else {
            return Health::Unconfirmed;
        };
        for path in ["/readyz?exclude=disk", "/readyz/non_learner"] {
            let url = format!("http://{address}{path}");
            if !self.members.succeeds(&url).await {
                return Health::Unconfirmed;
            }
        }
        Health::Ready
    }
}

impl std::fmt::Debug for Rollout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Rollout").field(&self.name).finish()
    }
}

impl Progress {
    fn pending(message: impl Into<String>) -> Self {
        Self {
            is_complete: false,
            message: message.into(),
        }
    }
}

fn probe_address(pod: &Value) -> Option<SocketAddr> {
    let container = find(&pod["spec"]["containers"], "name", CONTAINER);
    let port = find(&container["ports"], "name", PROBE_PORT)["containerPort"].as_u64()?;
    let ip: IpAddr = pod["status"]["podIP"].as_str()?.parse().ok()?;
    Some(SocketAddr::new(ip, port.try_into().ok()?))
}

fn find<'a>(list: &'a Value, field: &str, value: &str) -> &'a Value {
    let mut items = list.as_array().into_iter().flatten();
    items.find(|it| it[field] == value).unwrap_or(&Value::Null)
}

const fn describe(health: Health) -> &'static str {
    match health {
        Health::Absent => "is terminating or missing",
        Health::Stopped => "is not running",
        Health::Unready => "is not ready",
        Health::Unconfirmed => "is a learner, or fails /readyz on its metrics port from this pod",
        Health::Ready => "is ready",
    }
}

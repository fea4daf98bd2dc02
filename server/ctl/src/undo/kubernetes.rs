//! Warns if Kubernetes would delete restored objects again. Its controllers delete objects that
//! they believe to be orphans.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_client::v3::{CallError, Client, ErrorKind, KeyRange};
use quorate_proto as pb;
use tokio::time::{Instant, sleep};

use super::plan::Edit;
use super::report::keys;
use crate::history::point::now_ms;
use crate::output::errln;

/// The key of the controller manager's Lease, below the API server's `--etcd-prefix`.
const LEASE: &[u8] = b"leases/kube-system/kube-controller-manager";
const DEFAULT_PREFIX: &[u8] = b"/registry/";
/// How many directories `--etcd-prefix` may have.
const PREFIX_DEPTH_MAX: usize = 8;

/// Twice the default time between two renewals, or between two attempts of a standby.
const RENEWAL_WAIT: Duration = Duration::from_secs(4);
const LEASE_SECONDS_MAX: i64 = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Controllers {
    Irrelevant,
    /// None was seen to renew the Lease. One without leader election may still run.
    NotSeen,
    Running,
}

impl Controllers {
    /// The question before the writes.
    pub(super) const fn question(self) -> &'static str {
        match self {
            Self::Irrelevant | Self::Running => "Apply these changes?",
            Self::NotSeen => "Is every kube-controller-manager stopped? Yes applies these changes.",
        }
    }
}

pub(super) async fn check(client: &Client, writes: &[&Edit]) -> Result<Controllers, CallError> {
    let targets = || {
        let edits = writes.iter();
        edits.filter_map(|it| Some((&it.key, &it.difference.target.as_ref()?.value)))
    };
    let Some((key, _)) = targets().find(|(key, value)| is_object(key, value)) else {
        return Ok(Controllers::Irrelevant);
    };
    let controllers = match is_running(client, key).await {
        Ok(false) => {
            errln!(
                "Warning: no kube-controller-manager renews its Lease, but one with \
                 --leader-elect=false has none. Unless all are stopped, the restored objects may \
                 be deleted again."
            );
            Controllers::NotSeen
        }
        Ok(true) => {
            errln!(
                "Warning: kube-controller-manager is running, and its garbage collector may delete \
                 the restored objects again. Stop it on every control plane node, undo, and then \
                 start it again."
            );
            Controllers::Running
        }
        Err(error) if error.kind == ErrorKind::PermissionDenied => {
            errln!(
                "Warning: this user may not read the Lease of kube-controller-manager; make sure \
                 that it is stopped, or it may delete the restored objects again"
            );
            Controllers::NotSeen
        }
        Err(error) => return Err(error),
    };
    if let count @ 1.. = targets().filter(|it| is_terminating(it.1)).count() {
        errln!(
            "Warning: Kubernetes was already deleting {} at that point, and will finish that; \
             choose an earlier point",
            keys(count)
        );
    }
    Ok(controllers)
}

/// Recognizes an object by its key, or by the start of a protobuf, encrypted or JSON value.
fn is_object(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(DEFAULT_PREFIX)
        || value.starts_with(b"k8s\0")
        || value.starts_with(b"k8s:enc:")
        || value.starts_with(b"{\"apiVersion\":")
}

/// Whether an object is marked for deletion, and only waits for its finalizers.
pub(super) fn is_terminating(value: &[u8]) -> bool {
    if value.starts_with(b"{\"apiVersion\":") {
        let object = serde_json::from_slice::<serde_json::Value>(value);
        return object.is_ok_and(|it| it["metadata"]["deletionTimestamp"].is_string());
    }
    let metadata = decode::<Object>(value).and_then(|it| it.metadata);
    metadata.is_some_and(|it| it.deletion_timestamp.is_some())
}

/// Waits to see a renewal, because the times in the Lease come from another machine's clock.
async fn is_running(client: &Client, object: &[u8]) -> Result<bool, CallError> {
    let Some(lease) = find_lease(client, object).await? else {
        return Ok(false);
    };
    let spec = decode::<Lease>(&lease.value).and_then(|it| it.spec);
    // A standby takes over only when the Lease has ended, so wait for its remaining seconds too.
    let remaining = spec.map_or(0, |spec| {
        let duration = i64::from(spec.duration_seconds).clamp(0, LEASE_SECONDS_MAX);
        let age = (now_ms() / 1000).saturating_sub(spec.renewed.map_or(0, |it| it.seconds));
        duration.saturating_sub(age).clamp(0, duration)
    });
    let wait = RENEWAL_WAIT + Duration::from_secs(remaining.unsigned_abs());
    errln!(
        "Checking for up to {} s whether kube-controller-manager renews its Lease",
        wait.as_secs()
    );
    let deadline = Instant::now() + wait;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let current = get(client, &lease.key).await?;
        if current.is_some_and(|it| it.mod_revision != lease.mod_revision) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Looks for the Lease in each directory above an object's key, because `--etcd-prefix` is unknown.
/// A denied read is reported only if no directory has the Lease.
async fn find_lease(client: &Client, object: &[u8]) -> Result<Option<pb::KeyValue>, CallError> {
    let ends = (0..object.len()).filter(|&end| object[end] == b'/');
    let mut result = Ok(None);
    for end in ends.take(PREFIX_DEPTH_MAX) {
        match get(client, &[&object[..=end], LEASE].concat()).await {
            Ok(None) => {}
            Err(error) if error.kind == ErrorKind::PermissionDenied => result = Err(error),
            found => return found,
        }
    }
    result
}

pub(super) async fn get(client: &Client, key: &[u8]) -> Result<Option<pb::KeyValue>, CallError> {
    let mut found = client.call(KeyRange::single(key).request()).await?;
    Ok(found.kvs.pop())
}

/// Decodes an object in Kubernetes' protobuf format. The messages below declare only the fields
/// that are needed here, with Kubernetes' tags.
pub(super) fn decode<T: Message + Default>(value: &[u8]) -> Option<T> {
    let envelope = Envelope::decode(value.strip_prefix(b"k8s\0")?).ok()?;
    T::decode(envelope.raw).ok()
}

#[derive(Message)]
struct Envelope {
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

#[derive(Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

#[derive(Message)]
struct Metadata {
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
}

#[derive(Message)]
struct Lease {
    #[prost(message, optional, tag = "2")]
    spec: Option<LeaseSpec>,
}

#[derive(Message)]
struct LeaseSpec {
    #[prost(int32, tag = "2")]
    duration_seconds: i32,
    #[prost(message, optional, tag = "4")]
    renewed: Option<Time>,
}

#[derive(Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

//! State shared by all v3 calls on a member.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_core::NodeId;
use tokio::sync::{Semaphore, watch};

use super::metrics::Metrics;
use crate::config::{BODIES_BYTES_MAX, Settings, V3Options};
use crate::http::body_reader::BodyReader;
use crate::member::Member;
use crate::telemetry::security::SecurityLog;

/// How far etcd's transport limit lies above `--max-request-bytes`.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// Snapshots in etcd's format that may be sent at once. Each holds 32 bytes per key.
const SNAPSHOTS_MAX: usize = 4;

#[derive(Debug)]
pub(crate) struct Api {
    pub(super) member: Arc<Member>,
    pub(super) options: V3Options,
    pub(super) election_timeout: Duration,
    pub(super) cluster_id: u64,
    pub(super) message_bytes_max: usize,
    pub(super) bodies: BodyReader,
    /// For each lock or election with a call in progress, the lease of the contender that joined
    /// last. The next contender expects to queue behind that one.
    pub(super) last_contenders: Mutex<BTreeMap<Bytes, i64>>,
    pub(super) metrics: Metrics,
    pub(super) has_served_kv: AtomicBool,
    pub(super) security_log: Arc<SecurityLog>,
    pub(super) leader: watch::Receiver<Option<NodeId>>,
    pub(super) availability: watch::Sender<Availability>,
    pub(super) snapshots: Arc<Semaphore>,
}

/// The state of the member that decides whether streams continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Availability {
    Serving,
    /// There has been no leader for three election timeouts.
    Leaderless,
    Stopping,
}

impl Api {
    pub(super) fn new(
        member: Arc<Member>,
        settings: &Settings,
        metrics: Metrics,
        security_log: Arc<SecurityLog>,
    ) -> Self {
        let message_bytes_max = settings.value_bytes_max + MESSAGE_OVERHEAD_BYTES;
        Self {
            options: settings.v3.clone(),
            election_timeout: settings.election_timeout,
            cluster_id: member.node.cluster_id(),
            message_bytes_max,
            // JSON with base64 is larger than the message that it encodes.
            bodies: BodyReader::new(2 * message_bytes_max, BODIES_BYTES_MAX),
            last_contenders: Mutex::default(),
            metrics,
            has_served_kv: AtomicBool::new(false),
            security_log,
            leader: member.node.leader_changes(),
            availability: watch::Sender::new(Availability::Serving),
            snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
            member,
        }
    }

    pub(super) fn has_leader(&self) -> bool {
        self.leader.borrow().is_some()
    }
}

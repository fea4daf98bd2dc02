//! State shared by all request handlers of a member.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue};
use quorate_core::session::Need;
use quorate_runtime::Node;

use crate::admission::Record;
use crate::auth::authorize::{Authorizer, Denied, Permit};
use crate::auth::jwt::JwtVerifier;
use crate::auth::owner;
use crate::auth::passwords::Passwords;
use crate::auth::requirement::AuthRequirement;
use crate::auth::token::TokenLifetimes;
use crate::calendar::Calendar;
use crate::config::{BODIES_BYTES_MAX, BODY_BYTES_MAX, LocalReads, Settings};
use crate::http::access::AccessPolicy;
use crate::http::body_reader::{BodyReader, ByteBody, SMALL_DOCUMENT_BYTES_MAX};
use crate::http::client_library::v2_failover;
use crate::http::grpc_metadata::Metadata;
use crate::http::reply::Failure;
use crate::telemetry;
use crate::telemetry::counters::Counters;
use crate::telemetry::health_inputs::HealthInputs;
use crate::telemetry::logging::LogLevel;
use crate::telemetry::monitoring::Monitoring;
use crate::telemetry::process::ProcessMetrics;
use crate::telemetry::timing::SlowRequests;

/// State shared by the request handlers of one member.
#[derive(Debug)]
pub(crate) struct Member {
    /// The handle to the member.
    pub(crate) node: Node,
    /// The member's name.
    pub(crate) name: String,
    /// Enforces `--cors` and `--host-whitelist`.
    pub(crate) gatekeeper: AccessPolicy,
    /// Whether keys are served only with authentication on.
    pub(crate) auth_requirement: AuthRequirement,
    /// The cluster ID, as a header value.
    pub(crate) cluster_id: HeaderValue,
    /// Whether `quorum=false` is honored.
    pub(crate) local_reads: LocalReads,
    /// The size limit for a written value.
    pub(crate) value_bytes_max: usize,
    /// Reads request bodies.
    pub(crate) intake: BodyReader,
    /// Converts cluster time to dates.
    pub(crate) calendar: Arc<Calendar>,
    /// Request and watch counters.
    pub(crate) counts: Counters,
    /// Process metrics.
    pub(crate) process: Arc<ProcessMetrics>,
    /// The state of the health checks and of `top`.
    pub(crate) monitoring: Arc<Monitoring>,
    /// Logs slow requests.
    pub(crate) slow: SlowRequests,
    /// When the server started.
    pub(crate) started: SystemTime,
    /// Changes the log level.
    pub(crate) log_level: LogLevel,
    /// Verifies passwords.
    pub(crate) passwords: Passwords,
}

impl Member {
    /// Creates the state for serving `node`, and registers the server's metrics.
    pub(crate) fn new(
        node: Node,
        settings: &Settings,
        log_level: LogLevel,
        health: HealthInputs,
    ) -> Self {
        let cluster_id = format!("{:x}", node.cluster_id());
        let data_dir = settings.data_dir.clone();
        let (counts, process) = telemetry::register(&node, settings.extensive_metrics, data_dir);
        telemetry::certificates::register(&node, settings);
        let intake = BodyReader::new(BODY_BYTES_MAX, BODIES_BYTES_MAX);
        node.metrics()
            .register(|registry| intake.streamer.register(registry));
        let v3 = &settings.v3;
        let jwts = JwtVerifier::new(v3, node.cluster_id());
        Self {
            gatekeeper: AccessPolicy::new(settings.cors.clone(), settings.host_whitelist.clone()),
            auth_requirement: AuthRequirement::new(settings),
            name: settings.cluster.name.clone(),
            cluster_id: HeaderValue::try_from(cluster_id).expect("hexadecimal digits"),
            node,
            local_reads: settings.local_reads,
            value_bytes_max: settings.value_bytes_max,
            intake,
            calendar: Arc::default(),
            counts,
            process,
            monitoring: Monitoring::new(health),
            slow: SlowRequests::new(settings.slow_requests),
            started: SystemTime::now(),
            log_level,
            passwords: Passwords::new(
                TokenLifetimes::new(v3.extends_tokens.then_some(v3.token_ttl)),
                jwts,
                v3.bcrypt_cost,
            ),
        }
    }

    /// The member's handle for the v2 client that sent these headers. They identify its library,
    /// which determines how soon a member that cannot keep up may send it to another member.
    pub(crate) fn node_for(&self, headers: &HeaderMap) -> Node {
        self.node.with_failover(v2_failover(headers))
    }

    /// Reads a request body that is a small JSON document.
    pub(crate) async fn read_json(
        &self,
        head: &Parts,
        body: impl ByteBody,
    ) -> Result<Bytes, Failure> {
        let body = (self.intake).read_document(head, body, SMALL_DOCUMENT_BYTES_MAX);
        body.await.map_err(|error| Failure::bad(error.to_string()))
    }

    pub(crate) fn identify(&self, head: &Parts) {
        if let Some(record) = Record::of(head) {
            let metadata = Metadata::of(&head.headers);
            owner::identify(record, &self.node, &self.passwords, (head, &metadata), None);
        }
    }

    /// Authorizes a request that needs the root role.
    pub(crate) async fn admit_root(&self, head: &Parts) -> Result<Permit, Denied> {
        self.authorizer(head).admit(Need::Root).await
    }

    pub(crate) const fn authorizer<'a>(&'a self, head: &'a Parts) -> Authorizer<'a> {
        Authorizer {
            head,
            node: &self.node,
            passwords: &self.passwords,
        }
    }
}

/// Whether this member lists the alarm `NOSPACE`.
pub(crate) fn is_out_of_space(node: &Node) -> bool {
    let is_quorum_full = node.progress().is_ok_and(|it| it.is_quorum_full);
    node.is_disk_full() || is_quorum_full || node.is_quota_exceeded()
}

//! State shared by all request handlers of a member.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue};
use quorate_core::session::Need;
use quorate_core::store::{Access, NodeKinds};
use quorate_runtime::{Diagnostics, Node};

use crate::admission::Record;
use crate::auth::authorize::{Authorizer, Denied, Permit};
use crate::auth::jwt::JwtVerifier;
use crate::auth::owner;
use crate::auth::passwords::Passwords;
use crate::auth::token::TokenLifetimes;
use crate::calendar::Calendar;
use crate::config::{BODIES_BYTES_MAX, BODY_BYTES_MAX, LocalReads, Options};
use crate::http::access::AccessPolicy;
use crate::http::body_reader::{BodyReader, ByteBody, SMALL_DOCUMENT_BYTES_MAX};
use crate::http::client_library::v2_failover;
use crate::http::grpc_metadata::Metadata;
use crate::http::reply::Failure;
use crate::telemetry;
use crate::telemetry::counters::Counters;
use crate::telemetry::logging::LogLevel;
use crate::telemetry::process::ProcessMetrics;
use crate::telemetry::timing::SlowRequests;

/// State shared by the request handlers of one member.
#[derive(Debug)]
pub struct App {
    /// The handle to the member.
    pub node: Node,
    /// The member's name.
    pub name: String,
    /// Enforces `--cors` and `--host-whitelist`.
    pub gatekeeper: AccessPolicy,
    /// The cluster ID, as a header value.
    pub cluster_id: HeaderValue,
    /// Whether `quorum=false` is honored.
    pub local_reads: LocalReads,
    /// The size limit for a written value.
    pub value_bytes_max: usize,
    /// Reads request bodies.
    pub intake: BodyReader,
    /// Converts cluster time to dates.
    pub calendar: Arc<Calendar>,
    /// Request and watch counters.
    pub counts: Counters,
    /// Process metrics.
    pub process: Arc<ProcessMetrics>,
    /// Logs slow requests.
    pub slow: SlowRequests,
    /// When the server started.
    pub started: SystemTime,
    /// Changes the log level.
    pub log_level: LogLevel,
    /// Verifies passwords.
    pub passwords: Passwords,
}

impl App {
    /// Creates the state for serving `node`, and registers the server's metrics.
    #[must_use]
    pub fn new(node: Node, options: &Options, log_level: LogLevel) -> Self {
        let cluster_id = format!("{:x}", node.cluster_id());
        let data_dir = options.data_dir.clone();
        let (counts, process) = telemetry::register(&node, options.extensive_metrics, data_dir);
        telemetry::certificates::register(&node, options);
        process.health.load(&node, options);
        let intake = BodyReader::new(BODY_BYTES_MAX, BODIES_BYTES_MAX);
        node.metrics()
            .register(|registry| intake.streamer.register(registry));
        let v3 = &options.extended().v3;
        let jwts = JwtVerifier::new(v3, node.cluster_id());
        Self {
            gatekeeper: AccessPolicy::new(options.cors.clone(), options.host_whitelist.clone()),
            name: options.cluster.name.clone(),
            cluster_id: HeaderValue::try_from(cluster_id).expect("hexadecimal digits"),
            node,
            local_reads: options.local_reads,
            value_bytes_max: options.value_bytes_max,
            intake,
            calendar: Arc::default(),
            counts,
            process,
            slow: SlowRequests::new(options.slow_requests),
            started: SystemTime::now(),
            log_level,
            passwords: Passwords::new(
                TokenLifetimes::new(v3.extends_tokens.then_some(v3.token_ttl)),
                jwts,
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

    /// Authorizes an access to a key.
    pub async fn admit(&self, head: &Parts, access: Access<'_>) -> Result<Permit, Denied> {
        let need = Need::Kinds(access, NodeKinds::ALL);
        self.authorizer(head).admit(need).await
    }

    /// Authorizes a request that needs the root role.
    pub async fn admit_root(&self, head: &Parts) -> Result<Permit, Denied> {
        self.authorizer(head).admit(Need::Root).await
    }

    /// Authorizes a completed read again if users or roles changed after `permit` was granted, so
    /// that the response reveals nothing that the user may no longer read.
    pub async fn confirm(
        &self,
        head: &Parts,
        access: Access<'_>,
        permit: Permit,
    ) -> Result<(), Denied> {
        self.authorizer(head).confirm(access, permit).await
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
pub(crate) fn is_out_of_space(node: &Node, diagnostics: &Diagnostics) -> bool {
    diagnostics.disk.is_full || diagnostics.is_quorum_full || node.is_quota_exceeded()
}

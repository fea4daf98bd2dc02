//! The released form of a member's shared state, and its conversion to `Member`.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Request};
use quorate_core::session::Need;
use quorate_core::store::{Access, NodeKinds};
use quorate_runtime::Node;

use crate::auth::authorize::{Denied, Permit};
use crate::auth::passwords::Passwords;
use crate::auth::requirement::AuthRequirement;
use crate::calendar::Calendar;
use crate::config::{LocalReads, Options, Settings};
use crate::http::access::AccessPolicy;
use crate::http::body_reader::BodyReader;
use crate::http::reply::Reply;
use crate::member::Member;
use crate::telemetry::counters::Counters;
use crate::telemetry::health_inputs::HealthInputs;
use crate::telemetry::logging::LogLevel;
use crate::telemetry::monitoring::Monitoring;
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
        let settings = Settings::from(options);
        let health = HealthInputs::load(&node, &settings);
        let member = Member::new(node, &settings, log_level, health);
        member.process.of_app.get_or_init(|| member.monitoring);
        Self {
            node: member.node,
            name: member.name,
            gatekeeper: member.gatekeeper,
            cluster_id: member.cluster_id,
            local_reads: member.local_reads,
            value_bytes_max: member.value_bytes_max,
            intake: member.intake,
            calendar: member.calendar,
            counts: member.counts,
            process: member.process,
            slow: member.slow,
            started: member.started,
            log_level: member.log_level,
            passwords: member.passwords,
        }
    }

    /// Handles a request of any HTTP version.
    pub async fn respond<B>(&self, request: Request<B>) -> Reply
    where
        B: http_body::Body<Data = Bytes> + Unpin,
    {
        let (head, body) = request.into_parts();
        Member::from(self).respond(&head, body).await
    }

    /// Authorizes an access to a key.
    pub async fn admit(&self, head: &Parts, access: Access<'_>) -> Result<Permit, Denied> {
        let need = Need::Kinds(access, NodeKinds::ALL);
        Member::from(self).authorizer(head).admit(need).await
    }

    /// Authorizes a request that needs the root role.
    pub async fn admit_root(&self, head: &Parts) -> Result<Permit, Denied> {
        Member::from(self).authorizer(head).admit(Need::Root).await
    }

    /// Authorizes a completed read again if users or roles changed after `permit` was granted, so
    /// that the response reveals nothing that the user may no longer read.
    pub async fn confirm(
        &self,
        head: &Parts,
        access: Access<'_>,
        permit: Permit,
    ) -> Result<(), Denied> {
        Member::from(self)
            .authorizer(head)
            .confirm(access, permit)
            .await
    }
}

/// A program may change any field between two requests, so each request converts anew. The clones
/// share their state with the originals.
impl From<&App> for Member {
    fn from(app: &App) -> Self {
        // The program has built the struct itself, without any options.
        let unconfigured = || Monitoring::new(HealthInputs::new(&app.process.data_dir));
        Self {
            monitoring: Arc::clone(app.process.of_app.get_or_init(unconfigured)),
            node: app.node.clone(),
            name: app.name.clone(),
            gatekeeper: app.gatekeeper.clone(),
            auth_requirement: AuthRequirement::default(),
            cluster_id: app.cluster_id.clone(),
            local_reads: app.local_reads,
            value_bytes_max: app.value_bytes_max,
            intake: app.intake.clone(),
            calendar: Arc::clone(&app.calendar),
            counts: app.counts.clone(),
            process: Arc::clone(&app.process),
            slow: app.slow.clone(),
            started: app.started,
            log_level: app.log_level.clone(),
            passwords: app.passwords.clone(),
        }
    }
}

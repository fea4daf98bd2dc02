//! A member's findings about itself, from a survey of its own status alone: `GET /admin/health` for
//! the console, and the metric `quorate_health` for the alerts.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use http::StatusCode;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_core::RequestError;
use quorate_runtime::encode_metrics;
use serde_json::json;

use super::findings::{Finding, Member, Report, Severity, State, Survey, assess};
use super::health::{ReadCheck, failed_checks};
use super::{limits, status, top};
use crate::http::reply::{self, Reply};
use crate::state::App;

#[derive(Clone, Copy, Debug)]
pub(super) enum Audience {
    /// No more than the metrics do: neither the peers' addresses nor who has access.
    Anyone,
    Root {
        serves_v2: bool,
    },
}

pub(super) struct OwnSurvey {
    survey: Survey,
    audience: Audience,
}

impl OwnSurvey {
    pub(super) async fn take(
        app: &App,
        audience: Audience,
        read: ReadCheck,
    ) -> Result<Self, RequestError> {
        let (is_root, serves_v2) = match audience {
            Audience::Anyone => (false, false),
            Audience::Root { serves_v2 } => (true, serves_v2),
        };
        let node = &app.node;
        // Read first, so that the status names the leader that served the read.
        let read_failure = read.failure(node).await;
        let (view, diagnostics) = (node.view().await?, node.diagnostics().await?);
        let mut status = status::describe(app, &view, &diagnostics, serves_v2).await;
        status.load = Some(top::for_doctor(app, is_root));
        if !is_root {
            status.redact();
        }
        let mut own = Some(State::Running {
            status: Box::new(status),
            not_ready: failed_checks(node, &view, &diagnostics, read_failure),
            metrics: Ok(String::new()),
        });
        let mut reports = Vec::new();
        for (id, info) in diagnostics.membership.members() {
            let peer = diagnostics.peers.get(id);
            let own_state = if *id == view.status.id {
                own.take()
            } else {
                None
            };
            let (name, state) = match (own_state, peer) {
                (Some(state), _) => (app.name.clone(), state),
                (None, Some(peer)) => (peer.name.clone(), State::NotQueried),
                (None, None) => (String::new(), State::Unstarted),
            };
            let member = Member {
                id: id.to_string(),
                name,
                peer_urls: Vec::from_iter(info.peer_urls.iter().filter(|_| is_root).cloned()),
                client_urls: Vec::new(),
                is_learner: diagnostics.membership.is_learner(*id),
            };
            reports.push(Report { member, state });
        }
        // A member that is joining may not have applied its own addition yet.
        reports.extend(own.map(|state| {
            let member = Member {
                id: view.status.id.to_string(),
                name: app.name.clone(),
                is_learner: true,
                ..Member::default()
            };
            Report { member, state }
        }));
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let survey = Survey {
            reports,
            now: now.unwrap_or_default().as_secs(),
            ..Survey::default()
        };
        Ok(Self { survey, audience })
    }

    fn findings(&mut self, text: &str) -> Vec<Finding> {
        for report in &mut self.survey.reports {
            if let State::Running { metrics, .. } = &mut report.state {
                *metrics = Ok(text.to_owned());
            }
        }
        let mut findings = assess(&self.survey);
        // The `recovery` check compares the logs of all members, and this survey has only one.
        findings.retain(|it| it.check != "recovery");
        if matches!(self.audience, Audience::Anyone) {
            findings.retain(|it| it.check != "access");
        }
        findings
    }

    pub(super) fn reply(mut self, metrics: &str) -> Reply {
        let findings = self.findings(metrics);
        let leader = self.survey.leader().map(|report| &report.member.id);
        let document = json!({ "leader": leader, "findings": findings });
        reply::json(StatusCode::OK, format!("{document}\n"))
    }

    pub(super) fn encode(mut self, metrics: &str) -> String {
        let mut worst = BTreeMap::new();
        // The findings are sorted, so the first of each check is its most severe.
        for finding in self.findings(metrics) {
            worst.entry(finding.check).or_insert(finding.severity);
        }
        let family = Family::<[(&str, &str); 1], Gauge>::default();
        for (check, severity) in worst {
            family
                .get_or_create(&[("check", check)])
                .set(match severity {
                    Severity::Ok => 0,
                    Severity::Unknown => 1,
                    Severity::Warning => 2,
                    Severity::Failure => 3,
                });
        }
        let mut registry = Registry::default();
        registry.register(
            "quorate_health",
            "Result of a check of doctor on this member: 0 ok, 1 unknown, 2 warning, 3 failure",
            family,
        );
        for (_, status) in self.survey.running() {
            limits::register_metrics(&mut registry, &status.limits);
        }
        encode_metrics(&registry)
    }
}

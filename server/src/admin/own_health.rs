//! A member's findings about itself, from a survey of its own status alone: `GET /admin/health`,
//! and the metric `quorate_health` for the alerts.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use http::StatusCode;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_core::membership::Membership;
use quorate_core::{NodeId, RequestError};
use quorate_health::findings::{self, Finding, Report, State, Survey, assess, notes, tolerance};
use quorate_health::status::public;
use quorate_runtime::internal::encode_metrics;
use serde_json::{Value, json};

use super::health::{ReadCheck, failed_checks};
use super::status::MemberStatus;
use super::{limits, status, top};
use crate::http::reply::{self, Reply};
use crate::member::Member;
use crate::usage::RuleUse;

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
        member: &Member,
        audience: Audience,
        read: ReadCheck,
    ) -> Result<Self, RequestError> {
        let (is_root, serves_v2) = match audience {
            Audience::Anyone => (false, false),
            Audience::Root { serves_v2 } => (true, serves_v2),
        };
        let node = &member.node;
        // Read first, so that the status names the leader that served the read.
        let read_failure =
            (read.failure(node).await).or_else(|| member.auth_requirement.refusal(node));
        let (view, diagnostics) = (node.view().await?, node.diagnostics().await?);
        let mut status = status::describe(member, &view, &diagnostics, serves_v2).await;
        status.load = Some(top::for_doctor(member, is_root));
        if !is_root {
            status = public::of(status);
        }
        let mut own = Some(State::Running {
            status: Box::new(status),
            not_ready: failed_checks(node, &view, &diagnostics, read_failure),
            metrics: Ok(Default::default()),
        });
        let mut reports = Vec::new();
        for id in diagnostics.membership.members().keys() {
            let peer = diagnostics.peers.get(id);
            let own_state = if *id == view.status.id {
                own.take()
            } else {
                None
            };
            let (name, state) = match (own_state, peer) {
                (Some(state), _) => (member.name.clone(), state),
                (None, Some(peer)) => (peer.name.clone(), State::NotQueried),
                (None, None) => (String::new(), State::Unstarted),
            };
            let member = listed(&diagnostics.membership, *id, name, is_root);
            reports.push(Report { member, state });
        }
        // A member that is joining may not have applied its own addition yet.
        reports.extend(own.map(|state| {
            let member = listed(
                &diagnostics.membership,
                node.id(),
                member.name.clone(),
                is_root,
            );
            Report { member, state }
        }));
        let survey = survey(reports);
        Ok(Self { survey, audience })
    }

    /// This member's status, and the checks of `/readyz` that fail.
    pub(super) fn into_own(self) -> Option<(Box<MemberStatus>, Option<String>)> {
        self.survey.reports.into_iter().find_map(|report| {
            let State::Running {
                status, not_ready, ..
            } = report.state
            else {
                return None;
            };
            Some((status, not_ready))
        })
    }

    /// Anyone may see the prefixes of rules while authentication is off, but no file may hold them.
    pub(super) fn hide_rule_names(&mut self) {
        for report in &mut self.survey.reports {
            if let State::Running { status, .. } = &mut report.state {
                status.limits.iter_mut().for_each(RuleUse::hide_name);
            }
        }
    }

    pub(super) fn findings(&mut self, text: &str) -> Vec<Finding> {
        for report in &mut self.survey.reports {
            if let State::Running { metrics, .. } = &mut report.state {
                *metrics = Ok(text.to_owned().into());
            }
        }
        findings(&self.survey, matches!(self.audience, Audience::Anyone))
    }

    pub(super) fn reply(mut self, metrics: &str) -> Reply {
        let findings = self.findings(metrics);
        let document = document(&self.survey, &findings);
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
                .set(severity as i64);
        }
        let mut registry = Registry::default();
        registry.register(
            "quorate_health",
            "Result of a check of doctor on this member: 0 ok, 1 unknown, 2 warning, 3 failure",
            family,
        );
        encode_metrics(&registry) + &self.encode_rules()
    }

    pub(super) fn encode_rules(&self) -> String {
        let mut registry = Registry::default();
        for (_, status) in self.survey.running() {
            limits::register_metrics(&mut registry, &status.limits);
        }
        encode_metrics(&registry)
    }
}

pub(super) fn listed(
    membership: &Membership,
    id: NodeId,
    name: String,
    is_root: bool,
) -> findings::Member {
    let info = membership.members().get(&id);
    let peer_urls = info.filter(|_| is_root).map(|it| it.peer_urls.clone());
    findings::Member {
        id: id.to_string(),
        name,
        peer_urls: peer_urls.unwrap_or_default(),
        client_urls: Vec::new(),
        is_learner: info.is_none() || membership.is_learner(id),
    }
}

pub(super) fn survey(reports: Vec<Report>) -> Survey {
    Survey {
        reports,
        now: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
        ..Survey::default()
    }
}

pub(super) fn findings(survey: &Survey, is_redacted: bool) -> Vec<Finding> {
    let mut findings = assess(survey);
    // The `recovery` check must compare the logs of all members, also of those that are cut off.
    findings.retain(|it| it.check != "recovery" && !(is_redacted && it.check == "access"));
    findings
}

/// The fields that `/admin/health` has for one member and for all.
pub(super) fn document(survey: &Survey, findings: &[Finding]) -> Value {
    json!({
        "leader": survey.leader().map(|report| &report.member.id),
        "findings": findings,
        "notes": notes(survey, findings),
        "tolerance": tolerance(survey, findings),
    })
}

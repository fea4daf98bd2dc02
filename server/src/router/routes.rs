//! The route table of a member: maps each request path to its handler.

use http::request::Parts;
use http::{Method, StatusCode, Version, header};
use http_body::Body as _;

use crate::admin::{
    backup, backup_log, cluster_health, debug, du, events, findings, health, history, limits,
    metrics, purge, top, traffic,
};
use crate::admission::Record;
use crate::config::EtcdVersion;
use crate::console;
use crate::http::body::Body;
use crate::http::body_reader::ByteBody;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::telemetry::timing::RequestTimer;
use crate::v2::{auth, keys, members, path, stats, token};
use crate::version::Versions;

/// The routes that flags can turn off or change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Enabled {
    pub(super) v2: bool,
    pub(super) ui: bool,
    pub(super) version: EtcdVersion,
}

impl Member {
    pub(super) async fn respond(
        &self,
        head: &Parts,
        body: impl ByteBody,
        enabled: Enabled,
    ) -> Reply {
        let reply = match self.gatekeeper.refuse(head) {
            Some(refusal) => refusal,
            None => {
                let mut reply = self.serve(head, body, enabled).await;
                self.gatekeeper.allow(head, reply.headers_mut());
                reply
            }
        };
        reply::signed(reply)
    }

    /// Routes a request and records its duration, except for a watch, which lasts as long as its
    /// client wants.
    async fn serve(&self, head: &Parts, body: impl ByteBody, enabled: Enabled) -> Reply {
        let record = Record::of(head);
        let mut timer = record.map_or_else(RequestTimer::begin, |it| {
            RequestTimer::since(it.started().into_std())
        });
        let reply = self.route(head, body, enabled, &mut timer).await;
        if !matches!(reply.body(), Body::Watch(_)) {
            let times = timer.end();
            self.counts.request(reply.status(), &times);
            // Probes are slow whenever there is no leader, and their responses already report that.
            let (status, length) = (reply.status(), reply.body().size_hint().exact());
            match record {
                _ if health::is_probe(head.uri.path()) => {}
                Some(record) => {
                    if status.is_server_error() {
                        self.monitoring.activity.add_failure();
                    }
                    (self.slow).observe(&self.node, record, head, status, &times, length)
                }
                None => self.slow.look(head, status, &times),
            }
        }
        reply
    }

    async fn route(
        &self,
        head: &Parts,
        body: impl ByteBody,
        enabled: Enabled,
        timer: &mut RequestTimer,
    ) -> Reply {
        if head.version == Version::HTTP_11 && !head.headers.contains_key(header::HOST) {
            return reply::bad_request(": missing required Host header");
        }
        let Ok(path) = path::decode(head.uri.path().as_bytes()) else {
            return reply::bad_request("");
        };
        if head.method == Method::OPTIONS {
            return reply::empty(StatusCode::OK);
        }
        if let Some(clean) = path::cleaned(&path) {
            return redirect(head, &clean);
        }
        if !enabled.v2 && path::is_v2(&path) {
            return reply::not_found();
        }
        let requirement = self.auth_requirement.for_route(&path);
        if let Err(refusal) = requirement.check(&self.node).await {
            return Failure::new(StatusCode::FORBIDDEN, refusal).reply();
        }
        if let Some(key) = below(&path, b"/v2/keys") {
            return keys::serve_key(self, head, key, body, timer).await;
        }
        // Box the other routes. This function's future would otherwise be as large as that of the
        // largest handler, and every key request would pay for it.
        Box::pin(self.route_other(head, &path, body, enabled, timer)).await
    }

    async fn route_other(
        &self,
        head: &Parts,
        path: &[u8],
        body: impl ByteBody,
        enabled: Enabled,
        timer: &mut RequestTimer,
    ) -> Reply {
        if let Some(rest) = below(path, b"/v2/members").or(below(path, b"/admin/members")) {
            // The v2 API lists the members to anyone. If it is disabled, the list needs a logged-in
            // user, as it does in v3.
            if !enabled.v2
                && head.method == Method::GET
                && let Err(denied) = self.authorizer(head).admit_identified().await
            {
                return Failure::from(denied).reply();
            }
            return members::handle(self, head, rest, body).await;
        }
        if let Some(rest) = below(path, b"/v2/auth") {
            return auth::handle(self, head, rest, body).await;
        }
        if enabled.ui
            && let Some(rest) = below(path, b"/ui")
        {
            return console::serve(self, head, rest).await;
        }
        if below(path, b"/livez").or(below(path, b"/readyz")).is_some() {
            return self.probe(head).await;
        }
        let served = match path {
            b"/v2/machines" => Ok(members::serve_machines(self, &head.method).await),
            b"/v2/stats/self" => Ok(stats::serve_self(self, &head.method).await),
            b"/v2/stats/store" => Ok(stats::serve_store(self, &head.method).await),
            b"/v2/stats/leader" => Ok(stats::serve_leader(self, &head.method).await),
            b"/new" => Ok(token::handle(self, head, timer).await),
            b"/version" => Ok(Versions::of(enabled.version).serve(&head.method)),
            b"/health" => Ok(self.probe(head).await),
            b"/metrics" => Ok(metrics::serve(self, head, &self.process.scraper).await),
            b"/admin/status" => Box::pin(cluster_health::statuses(self, head, enabled.v2)).await,
            b"/admin/health" => Box::pin(findings::serve(self, head, enabled.v2)).await,
            b"/admin/backup" => backup::download(self, head).await,
            b"/admin/history" => Box::pin(history::changes(self, head)).await,
            b"/admin/du" => Box::pin(du::serve(self, head)).await,
            b"/admin/top" => Box::pin(top::serve(self, head)).await,
            b"/admin/limits" => Box::pin(limits::serve(self, head, body)).await,
            b"/admin/traffic" => Ok(Box::pin(traffic::serve(self, head)).await),
            b"/admin/events" => Ok(Box::pin(events::serve(self, head)).await),
            b"/admin/revision" => Box::pin(history::revision(self, head)).await,
            b"/admin/backup/image" => Box::pin(backup_log::image(self, head)).await,
            b"/admin/log" => Box::pin(backup_log::log(self, head)).await,
            b"/admin/index" => backup::advance_index(self, head, body).await,
            b"/admin/purge" => purge::serve(self, head, body).await,
            b"/debug/vars" => Ok(debug::serve_variables(self, &head.method).await),
            b"/config/local/log" => Ok(debug::serve_log_level(self, head, body).await),
            _ => Ok(reply::not_found()),
        };
        served.unwrap_or_else(|it| it.explain_busy(keys::stepped_aside(self)).reply())
    }

    pub(crate) async fn probe(&self, head: &Parts) -> Reply {
        let path = head.uri.path().as_bytes();
        if let Some(which) = below(path, b"/livez") {
            health::serve_livez(self, head, which).await
        } else if let Some(which) = below(path, b"/readyz") {
            health::serve_readyz(self, head, which).await
        } else {
            let query = head.uri.query().unwrap_or_default();
            health::serve_health(self, &head.method, query).await
        }
    }
}

/// The rest of `path` after `prefix`, if that is empty or starts with a slash.
fn below<'a>(path: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    let rest = path.strip_prefix(prefix)?;
    (rest.is_empty() || rest[0] == b'/').then_some(rest)
}

fn redirect(head: &Parts, clean: &[u8]) -> Reply {
    let mut location = Vec::with_capacity(clean.len() + 64);
    path::encode(clean, &mut location);
    if let Some(query) = head.uri.query() {
        location.push(b'?');
        for &byte in query.as_bytes() {
            match byte {
                b'!'..=b'~' => location.push(byte),
                _ => location.extend_from_slice(format!("%{byte:02x}").as_bytes()),
            }
        }
    }
    let location = String::from_utf8(location).expect("everything but ASCII is escaped");
    reply::redirect(&head.method, &location)
}

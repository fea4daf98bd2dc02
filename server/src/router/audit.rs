//! Reports a request of the v2 API or the `/admin` routes to `top` and the security log.

use std::net::SocketAddr;

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_util::text::shorten;
use serde_json::{Value, json};

use crate::admission::Record;
use crate::auth::authorize::{claimed_by_any_credential, has_valid_credentials};
use crate::auth::caller::certificate_name;
use crate::http::body::Body;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::telemetry::security::{Details, Event, Kind, Outcome, SecurityLog, Stalled};
use crate::v2::error::{Code, Error};
use crate::v2::{keys, path};

/// A request in progress. Dropping it reports the request, also if its client has left.
pub(super) struct Reporter<'a> {
    log: &'a SecurityLog,
    member: &'a Member,
    head: &'a Parts,
    client: Option<SocketAddr>,
    kind: Kind,
    checks_credentials: bool,
    is_admitted: bool,
    status: Option<StatusCode>,
    /// What the response says about the effect of the request.
    effect: Option<(&'static str, Value)>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(
        log: &'a SecurityLog,
        member: &'a Member,
        head: &'a Parts,
        client: Option<SocketAddr>,
    ) -> Self {
        let method = match head.method {
            _ if !head.uri.path().starts_with("/v2/keys") => "HTTP",
            Method::PUT => "v2 PUT",
            Method::POST => "v2 POST",
            Method::DELETE => "v2 DELETE",
            _ => "v2 GET",
        };
        Record::of(head)
            .inspect(|it| it.facts(|facts| (facts.method, facts.counts.calls) = (method, 1)));
        Self {
            log,
            member,
            head,
            client,
            kind: kind(head),
            checks_credentials: member.node.auth().is_enabled(),
            is_admitted: false,
            status: None,
            effect: None,
        }
    }

    /// Returns the response to send instead, if the audit log could not record the request.
    pub(super) async fn admit(&mut self) -> Option<Reply> {
        let kind = self.kind;
        self.is_admitted = self.log.admit(|| kind).await.is_ok();
        if self.is_admitted {
            return None;
        }
        let mut reply = if kind == Kind::Write {
            keys::refusal(&Error::new(Code::Busy, Stalled.to_string()))
        } else {
            Failure::busy(Stalled.to_string()).reply()
        };
        self.member.gatekeeper.allow(self.head, reply.headers_mut());
        Some(reply::signed(reply))
    }

    pub(super) fn finish(mut self, reply: &Reply) {
        self.status = Some(reply.status());
        if !reply.status().is_success() {
            return;
        }
        self.effect = match (self.kind, reply.body()) {
            // The resulting user, role or member, which never includes a password.
            (Kind::Admin, Body::Full(body)) => {
                serde_json::from_slice(body).ok().map(|it| ("response", it))
            }
            (Kind::Write, _) if self.log.audits_writes() => {
                let index = reply.headers().get("x-etcd-index");
                let index = index.and_then(|index| index.to_str().ok()?.parse::<u64>().ok());
                index.map(|index| ("index", index.into()))
            }
            _ => None,
        };
    }

    /// The user to record. While authentication is off, nothing verifies the name in a password or
    /// token, so only a certificate's name is recorded, unless the request was refused with 401.
    fn user(&self) -> Option<String> {
        if self.checks_credentials || self.status == Some(StatusCode::UNAUTHORIZED) {
            return claimed_by_any_credential(self.head);
        }
        certificate_name(self.head)
    }
}

impl Drop for Reporter<'_> {
    fn drop(&mut self) {
        // By now its password has been checked, or its client has left.
        self.member.identify(self.head);
        let outcome = match self.status {
            _ if !self.is_admitted => Outcome::Failed,
            Some(status) if status.is_success() => Outcome::Ok,
            Some(StatusCode::UNAUTHORIZED) => Outcome::Denied,
            // The request may have taken effect: a write that timed out gets one of these statuses,
            // and there is no status if the client left first.
            Some(StatusCode::INTERNAL_SERVER_ERROR | StatusCode::SERVICE_UNAVAILABLE) | None => {
                Outcome::Unknown
            }
            Some(_) => Outcome::Failed,
        };
        if outcome == Outcome::Denied
            && let Some(record) = Record::of(self.head)
        {
            self.member.monitoring.on_denied(record, "HTTP status 401");
        }
        let effect = self.effect.take();
        let event = Event {
            kind: self.kind,
            outcome,
            client: self.client,
            // Whether the client had valid credentials, or needed none. Success proves that, and a
            // denial refutes it. After any other outcome they are verified here, except for reads.
            is_identified: match outcome {
                Outcome::Ok => true,
                Outcome::Denied => false,
                Outcome::Failed | Outcome::Unknown => {
                    !self.checks_credentials
                        || self.kind != Kind::Read
                            && has_valid_credentials(
                                &self.member.node,
                                &self.member.passwords,
                                self.head,
                            )
                }
            },
        };
        self.log.record(event, |_| {
            let mut result = json!(self.status.map(|it| json!({"status": it.as_u16()})));
            if let Some((name, value)) = effect {
                result[name] = value;
            }
            // Only an export's query is logged, because it selects data. Others may hold values.
            let query = self.head.uri.query().filter(|_| self.kind == Kind::Export);
            Details {
                user: self.user(),
                action: format!("{} {}", self.head.method, self.head.uri.path()),
                headers: &self.head.headers,
                record: Record::of(self.head),
                request: query.map(|it| json!({"query": shorten(it)}).to_string()),
                result,
            }
        });
    }
}

/// Classifies a request for the log. It decodes the path as the route table does, so that a client
/// cannot evade the log by percent-encoding it.
fn kind(head: &Parts) -> Kind {
    let path = path::decode(head.uri.path().as_bytes()).unwrap_or_default();
    let is_below = |prefixes: &[&str]| prefixes.iter().any(|it| path.starts_with(it.as_bytes()));
    let is_change = !matches!(head.method, Method::GET | Method::HEAD | Method::OPTIONS);
    if is_change && is_below(&["/v2/keys"]) || *path == *b"/new" {
        Kind::Write
    } else if is_change && is_below(&["/v2/auth", "/v2/members", "/admin/", "/config/"])
        || head.method == Method::GET && is_below(&["/admin/backup"])
    {
        Kind::Admin
    } else if head.method == Method::GET && is_below(&["/admin/log", "/admin/history"]) {
        Kind::Export
    } else {
        Kind::Read
    }
}

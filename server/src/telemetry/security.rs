//! Logs security and administrative events of all APIs, and feeds the optional audit log.
//!
//! The front ends describe a request without its values, passwords and tokens. This module decides
//! where the description goes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use http::HeaderMap;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use quorate_runtime::LogThrottle;
use serde_json::{Value, json};
use tracing::{info, warn};

use super::audit_file::AuditFile;

const WINDOW: Duration = Duration::from_secs(10);

/// Lines per client address and window for administrative requests that succeed. A script that
/// sets up users should be logged in full.
const CHANGES_MAX: u32 = 1000;

/// Lines per client address and window for each other combination of kind and outcome.
const OTHERS_MAX: u32 = 10;

/// Longer fields are cut. The audit log keeps the whole request.
const FIELD_CHARS_MAX: usize = 1024;

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// Changes nothing, or only renews a lease.
    Read,
    /// Changes keys or leases.
    Write,
    Login,
    /// Changes users, roles, members or settings, or takes a backup.
    Admin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Ok,
    /// The credentials were missing, wrong or insufficient.
    Denied,
    Failed,
    /// The request timed out or its client left. It may still take effect.
    Unknown,
}

/// The description of a request. Its texts come from the client.
#[derive(Debug)]
pub(crate) struct Details<'a> {
    /// The name in the credentials. It is verified only if the request succeeded.
    pub(crate) user: Option<String>,
    /// The gRPC method, or the HTTP method and path.
    pub(crate) action: String,
    pub(crate) headers: &'a HeaderMap,
    /// The names, keys and IDs that the request concerns; null if there are none.
    pub(crate) request: Value,
    /// The status, the error or the revision.
    pub(crate) result: Value,
}

/// The destination of the events of one member.
#[derive(Debug)]
pub(crate) struct SecurityLog {
    changes: LogThrottle<Option<IpAddr>>,
    /// Keyed so that a flood of one kind of event, or from one client, hides no others.
    others: LogThrottle<(Option<IpAddr>, Kind, Outcome)>,
    failed_logins: Counter,
    denials: Counter,
    audit: Option<AuditFile>,
}

impl Default for SecurityLog {
    fn default() -> Self {
        Self {
            changes: LogThrottle::new(CHANGES_MAX, WINDOW),
            others: LogThrottle::new(OTHERS_MAX, WINDOW),
            failed_logins: Counter::default(),
            denials: Counter::default(),
            audit: None,
        }
    }
}

impl SecurityLog {
    pub(crate) fn open(audit_file: Option<&Path>) -> io::Result<Self> {
        Ok(Self {
            audit: audit_file.map(AuditFile::open).transpose()?,
            ..Self::default()
        })
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let help = "v3 logins refused";
        registry.register("quorate_failed_logins", help, self.failed_logins.clone());
        let help = "Requests refused for missing, wrong or insufficient credentials";
        registry.register("quorate_denied_requests", help, self.denials.clone());
        if let Some(audit) = &self.audit {
            let help = "Records missing from the audit log";
            registry.register("quorate_audit_dropped", help, audit.dropped.clone());
        }
    }

    /// Whether every write is recorded, and not only a denied one.
    pub(crate) const fn audits_writes(&self) -> bool {
        self.audit.is_some()
    }

    /// Records a finished request. `describe` runs only if a log takes the event.
    pub(crate) fn record<'a>(
        &self,
        kind: Kind,
        outcome: Outcome,
        client: Option<SocketAddr>,
        describe: impl FnOnce() -> Details<'a>,
    ) {
        match (kind, outcome) {
            (Kind::Login, Outcome::Denied) => _ = self.failed_logins.inc(),
            (_, Outcome::Denied) => _ = self.denials.inc(),
            _ => {}
        }
        let ip = client.map(|address| address.ip());
        let suppressed = match (kind, outcome) {
            (Kind::Admin, Outcome::Ok) => self.changes.admit_key(ip, Instant::now()),
            (Kind::Admin, _) | (Kind::Login, Outcome::Ok) | (_, Outcome::Denied) => {
                self.others.admit_key((ip, kind, outcome), Instant::now())
            }
            _ => None,
        };
        // A flood of denials must not push the accepted writes out of the audit log's queue.
        let is_audited = suppressed.is_some()
            || outcome != Outcome::Denied && matches!(kind, Kind::Write | Kind::Admin);
        let audit = self.audit.as_ref().filter(|_| is_audited);
        if suppressed.is_none() && audit.is_none() {
            return;
        }
        let details = describe();
        let client = client.map_or_else(|| "unix".to_owned(), |address| address.to_string());
        if let Some(suppressed) = suppressed {
            details.log(kind, outcome, &client, suppressed);
        }
        if let Some(audit) = audit {
            audit.append(json!({
                "user": details.user.as_deref().map(shorten),
                "address": client,
                "forwarded_for": details.forwarded_for(),
                "action": details.action,
                "request": details.request,
                "outcome": outcome.as_str(),
                "result": details.result,
            }));
        }
    }

    /// Waits briefly until the audit log is written.
    pub(crate) async fn flush(&self) {
        if let Some(audit) = &self.audit {
            audit.flush().await;
        }
    }
}

impl Details<'_> {
    /// Both log formats escape fields of type `&str`, so a client cannot forge a line.
    fn log(&self, kind: Kind, outcome: Outcome, address: &str, suppressed: u64) {
        let text = |value: &Value| (!value.is_null()).then(|| value.to_string());
        let (request, result) = (text(&self.request), text(&self.result));
        macro_rules! emit {
            ($level:ident, $message:literal) => {
                $level!(
                    user = self.user.as_deref().map(shorten),
                    address,
                    forwarded_for = self.forwarded_for(),
                    action = shorten(&self.action),
                    request = request.as_deref().map(shorten),
                    outcome = outcome.as_str(),
                    result = result.as_deref().map(shorten),
                    suppressed,
                    $message
                )
            };
        }
        match (kind, outcome) {
            (Kind::Login, Outcome::Denied) => emit!(warn, "login failed"),
            (_, Outcome::Denied) => emit!(warn, "access denied"),
            (Kind::Login, _) => emit!(info, "login succeeded"),
            _ => emit!(info, "administrative request"),
        }
    }

    fn forwarded_for(&self) -> Option<&str> {
        let last = self.headers.get_all("x-forwarded-for").iter().next_back()?;
        last.to_str().ok().map(shorten)
    }
}

impl Outcome {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Denied => "denied",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}

fn shorten(text: &str) -> &str {
    let end = text.char_indices().nth(FIELD_CHARS_MAX);
    end.map_or(text, |(end, _)| &text[..end])
}

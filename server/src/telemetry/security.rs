//! Logs security and administrative events of all APIs, and feeds the optional audit log.
//!
//! The API handlers describe a request without its values, passwords and tokens. This module
//! decides whether the description goes to the server's log, the audit log, or both.
//!
//! The server's log gets administrative requests, logins, downloads and denials, all throttled. The
//! audit log gets every write, administrative request and download that may have taken effect,
//! without a throttle. It also gets failures and the other logged events, but may drop those.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use http::HeaderMap;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use quorate_util::LogThrottle;
use quorate_util::text::shorten;
use serde_json::{Value, json};
use tracing::{info, warn};

pub(crate) use super::audit_file::Stalled;
use super::audit_file::{AuditFile, now};
use crate::admission::Record;

const WINDOW: Duration = Duration::from_secs(10);

/// The limit on log lines for successful administrative requests, per client address and window. It
/// is high, so that a script that sets up users is logged in full.
const CHANGES_MAX: u32 = 1000;

/// The same for each other combination of kind and outcome.
const OTHERS_MAX: u32 = 10;

/// A continuous backup downloads every second, so repeated downloads are logged once per window.
const EXPORT_WINDOW: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// Changes nothing, or only renews a lease.
    Read,
    Write,
    Login,
    /// Changes users, roles, members or settings, or takes a backup.
    Admin,
    /// Downloads a page of the log or of the history.
    Export,
}

impl Kind {
    const fn needs_record(self) -> bool {
        matches!(self, Self::Write | Self::Admin | Self::Export)
    }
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

#[derive(Clone, Copy, Debug)]
pub(crate) struct Event {
    pub(crate) kind: Kind,
    pub(crate) outcome: Outcome,
    pub(crate) client: Option<SocketAddr>,
    /// Whether the client had valid credentials, or needed none.
    pub(crate) is_identified: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    Complete,
    /// A prefix of bounded size, so that a refused request costs little memory and disk space.
    Excerpt,
}

/// The description of a request. Its texts come from the client.
#[derive(Debug)]
pub(crate) struct Details<'a> {
    /// The name in the credentials. It is verified only if the request succeeded.
    pub(crate) user: Option<String>,
    /// The gRPC method, or the HTTP method and path.
    pub(crate) action: String,
    pub(crate) headers: &'a HeaderMap,
    /// The request's record, which is charged for the audit record until it is written.
    pub(crate) record: Option<&'a Record>,
    /// The names, keys and IDs that the request concerns, as JSON.
    pub(crate) request: Option<String>,
    /// The status, the error or the revision.
    pub(crate) result: Value,
}

#[derive(Debug)]
pub(crate) struct SecurityLog {
    changes: LogThrottle<Option<IpAddr>>,
    /// Keyed so that a flood of one kind of event, or from one client, hides no others.
    others: LogThrottle<(Option<IpAddr>, Kind, Outcome)>,
    exports: LogThrottle<(Option<IpAddr>, Option<String>, String)>,
    failed_logins: Counter,
    denials: Counter,
    audit: Option<AuditFile>,
}

impl SecurityLog {
    pub(crate) fn open(audit_file: Option<&Path>) -> io::Result<Self> {
        Ok(Self {
            changes: LogThrottle::new(CHANGES_MAX, WINDOW),
            others: LogThrottle::new(OTHERS_MAX, WINDOW),
            exports: LogThrottle::new(1, EXPORT_WINDOW),
            failed_logins: Counter::default(),
            denials: Counter::default(),
            audit: audit_file.map(AuditFile::open).transpose()?,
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
            let help = "Requests refused because the audit log could not take their records";
            registry.register("quorate_audit_refusals", help, audit.refused.clone());
            let help = "Whether the audit log makes this member refuse writes: 1 or 0";
            registry.register("quorate_audit_stalled", help, audit.stalled());
        }
    }

    /// Whether every write is recorded, and not only a denied one.
    pub(crate) const fn audits_writes(&self) -> bool {
        self.audit.is_some()
    }

    /// Must succeed before a request starts. While the audit log has fallen behind, a request that
    /// needs a record waits briefly and is then refused. `kind` is called only in that state.
    pub(crate) async fn admit(&self, kind: impl FnOnce() -> Kind) -> Result<(), Stalled> {
        match &self.audit {
            Some(audit) if audit.is_stalled() && kind().needs_record() => {
                Box::pin(audit.admit()).await
            }
            _ => Ok(()),
        }
    }

    /// Records a finished request. `describe` runs only if a log may take the event.
    pub(crate) fn record<'a>(&self, event: Event, describe: impl FnOnce(Extent) -> Details<'a>) {
        let Event { kind, outcome, .. } = event;
        match (kind, outcome) {
            (Kind::Login, Outcome::Denied) => _ = self.failed_logins.inc(),
            (_, Outcome::Denied) => _ = self.denials.inc(),
            _ => {}
        }
        let ip = event.client.map(|address| address.ip());
        let admit_other = || self.others.admit_key((ip, kind, outcome), Instant::now());
        let mut suppressed = match (kind, outcome) {
            (Kind::Admin, Outcome::Ok) => self.changes.admit_key(ip, Instant::now()),
            (Kind::Admin, _) | (Kind::Login, Outcome::Ok) | (_, Outcome::Denied) => admit_other(),
            _ => None,
        };
        let is_required = kind.needs_record() && matches!(outcome, Outcome::Ok | Outcome::Unknown);
        // Guests must not fill the disk with requests that have no effect, so their failures are
        // throttled. A failed `Admin` request has already met the throttle above.
        let is_failure_audited = || {
            (kind.needs_record() && outcome == Outcome::Failed)
                && (event.is_identified || kind != Kind::Admin && admit_other().is_some())
        };
        let audit = match &self.audit {
            Some(audit) if is_required || suppressed.is_some() => Some(audit),
            Some(audit) => is_failure_audited().then_some(audit),
            None => None,
        };
        let is_export = (kind, outcome) == (Kind::Export, Outcome::Ok);
        if suppressed.is_none() && audit.is_none() && !is_export {
            return;
        }
        // A request with an unknown outcome is described in full only if its client was identified,
        // so that guests cannot write large records.
        let may_have_effect = is_required && (outcome == Outcome::Ok || event.is_identified);
        let extent = if may_have_effect {
            Extent::Complete
        } else {
            Extent::Excerpt
        };
        let details = describe(extent);
        // Downloads are throttled by user and action, which only the description has.
        if is_export {
            let user = details.user.as_deref().map(|it| shorten(it).to_owned());
            let key = (ip, user, shorten(&details.action).to_owned());
            suppressed = self.exports.admit_key(key, Instant::now());
        }
        let address = event.client.map_or("unix".to_owned(), |it| it.to_string());
        if let Some(suppressed) = suppressed {
            details.log(kind, outcome, &address, suppressed);
        }
        if let Some(audit) = audit {
            let record = details.record;
            let line = details.into_audit_line(outcome, &address, extent);
            if is_required {
                audit.append(line, record);
            } else {
                audit.append_optional(line, record);
            }
        }
    }

    pub(crate) async fn flush(&self) {
        if let Some(audit) = &self.audit {
            audit.flush().await;
        }
    }
}

impl Details<'_> {
    /// Both log formats escape fields of type `&str`, so a client cannot forge a line.
    fn log(&self, kind: Kind, outcome: Outcome, address: &str, suppressed: u64) {
        let result = (!self.result.is_null()).then(|| self.result.to_string());
        macro_rules! emit {
            ($level:ident, $message:literal) => {
                $level!(
                    user = self.user.as_deref().map(shorten),
                    address,
                    forwarded_for = self.forwarded_for(),
                    action = shorten(&self.action),
                    request = self.request.as_deref().map(shorten),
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
            (Kind::Export, _) => emit!(info, "data downloaded"),
            _ => emit!(info, "administrative request"),
        }
    }

    /// Builds the line around the request, which can have many megabytes.
    fn into_audit_line(self, outcome: Outcome, address: &str, extent: Extent) -> String {
        let action = match extent {
            Extent::Complete => &self.action,
            Extent::Excerpt => shorten(&self.action),
        };
        let head = format!(
            r#"{{"action":{},"address":{},"forwarded_for":{},"outcome":"{}","request":"#,
            json!(action),
            json!(address),
            json!(self.forwarded_for()),
            outcome.as_str(),
        );
        let user = json!(self.user.as_deref().map(shorten));
        let (result, time) = (self.result, json!(now()));
        let tail = format!(",\"result\":{result},\"time\":{time},\"user\":{user}}}\n");
        let mut line = self.request.unwrap_or_else(|| "null".to_owned());
        line.reserve_exact(head.len() + tail.len());
        line.insert_str(0, &head);
        line + &tail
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

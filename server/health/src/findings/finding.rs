//! The result of one check, and the advice that goes with a problem.

use serde::{Deserialize, Serialize};

use super::survey::Member;

pub(super) const TLS_RUNBOOK: &str = "docs/troubleshooting.md#tls-errors-of-a-client";

/// The discriminants are the values of the metric `quorate_health`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Ok,
    /// The check could not be made.
    Unknown,
    Warning,
    Failure,
}

macro_rules! advice {
    ($($name:ident => $runbook:expr,)*) => {
        /// The kinds of advice. A test in `tests/it/ctl/health` follows each one.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
        #[serde(rename_all = "camelCase")]
        pub enum Advice {
            $($name,)*
        }

        impl Advice {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            const fn runbook(self) -> &'static str {
                match self {
                    $(Self::$name => $runbook,)*
                }
            }
        }
    };
}

advice! {
    CorrectEndpoints => "docs/quoratectl.md#connecting",
    CorrectTls => TLS_RUNBOOK,
    StartInitialMembers => "docs/troubleshooting.md#members-do-not-connect",
    StartOrRemove => "docs/membership.md",
    RestartOrReplace => "docs/incidents.md#a-lost-member",
    RestartMajority => "docs/incidents.md#a-lost-majority",
    RegainMajority => "docs/incidents.md#no-leader",
    Wait => "docs/troubleshooting.md#warnings-of-a-running-member",
    AllowUdp => "docs/membership.md#network-requirements",
    RepairPeerLink => "docs/troubleshooting.md#members-do-not-connect",
    Upgrade => "docs/upgrade.md#cluster-formats",
    ReplaceDiverged => "docs/operations.md#compare-state-hashes",
    StopOneCluster => "docs/incidents.md#two-clusters",
    ForceSurvivor => "docs/incidents.md#from-a-survivor",
    RestoreBackup => "docs/incidents.md#from-the-backup",
    FreeDisk => "docs/incidents.md#a-full-disk",
    RepairAuditLog => "docs/security.md#audit-log",
    FreeQuota => "docs/incidents.md#nospace",
    ChangeDisk => "docs/production.md#machines-and-network",
    RelieveBottleneck => "docs/incidents.md#a-slow-cluster",
    ReplaceCertificate => "docs/incidents.md#an-expired-certificate",
    RestrictClients => "docs/security.md#enable-through-v3",
    RevokeGuests => "docs/security.md#enable-through-v2",
    StartBackup => "docs/backup.md#continuous-backup",
    RepairBackup => "docs/backup.md#failures-and-gaps",
    CorrectSettings => "docs/configuration.md",
    ReadLog => "docs/troubleshooting.md#logged-errors",
    RelieveLimit => "docs/guarantees.md#limits",
    SteadyLeadership => "docs/incidents.md#frequent-elections",
}

impl Advice {
    /// The advice in the words of one finding, with the usual runbook for its kind.
    pub fn with(self, text: impl Into<String>) -> Fix {
        Fix {
            fix: text.into(),
            advice: self,
            runbook: self.runbook(),
        }
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Fix {
    pub fix: String,
    pub advice: Advice,
    pub runbook: &'static str,
}

impl Fix {
    /// The fix for a failed handshake. `advice` is that of a `quorate_client::TlsFault`, which
    /// has no other field for the cause.
    #[must_use]
    pub fn for_tls(advice: &str) -> Self {
        let mut fix = Advice::CorrectTls.with(advice);
        if advice.contains("expired") {
            fix.runbook = Advice::ReplaceCertificate.runbook();
        }
        fix
    }

    /// Replaces the usual runbook with a more specific one.
    pub(super) fn see(self, runbook: &'static str) -> Self {
        Self { runbook, ..self }
    }
}

#[derive(Debug, Serialize)]
pub struct Finding {
    pub check: &'static str,
    pub severity: Severity,
    pub message: String,
    #[serde(flatten)]
    pub fix: Option<Fix>,
    /// The ID of the member that it is about, unless it is about the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// Whether clients cannot rely on that member now, or on any member if none is named. Other
    /// problems are risks, such as a disk that is nearly full.
    pub unhealthy: bool,
}

impl Finding {
    pub(super) fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self {
            check,
            severity: Severity::Ok,
            message: message.into(),
            fix: None,
            member: None,
            unhealthy: false,
        }
    }

    pub(super) fn unknown(check: &'static str, cause: impl Into<String>, fix: Fix) -> Self {
        Self::problem(Severity::Unknown, check, cause, fix)
    }

    pub(super) fn warning(check: &'static str, cause: impl Into<String>, fix: Fix) -> Self {
        Self::problem(Severity::Warning, check, cause, fix)
    }

    pub fn failure(check: &'static str, cause: impl Into<String>, fix: Fix) -> Self {
        Self::problem(Severity::Failure, check, cause, fix)
    }

    pub(super) fn problem(
        severity: Severity,
        check: &'static str,
        cause: impl Into<String>,
        fix: Fix,
    ) -> Self {
        Self {
            severity,
            fix: Some(fix),
            ..Self::ok(check, cause)
        }
    }

    pub(super) fn about(mut self, member: &Member) -> Self {
        self.member = Some(member.id.clone());
        self
    }

    #[must_use]
    pub const fn unhealthy(mut self) -> Self {
        self.unhealthy = true;
        self
    }

    /// Whether this finding makes `member` count as unhealthy.
    #[must_use]
    pub fn impairs(&self, member: &Member) -> bool {
        self.unhealthy && self.member.as_ref().is_none_or(|id| *id == member.id)
    }
}

/// Something that an operator should know, but may have intended. It changes no exit status.
#[derive(Debug, Serialize)]
pub struct Note {
    pub check: &'static str,
    pub message: String,
}

impl Note {
    pub(super) fn new(check: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { check, message }
    }
}

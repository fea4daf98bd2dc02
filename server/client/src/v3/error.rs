//! The error of a v3 call. Only [`ErrorKind::of`] reads etcd's error texts.

use tonic::{Code, Status};

use crate::grpc::GrpcClient;
use crate::pin::TwoClusters;
use crate::tls_fault::TlsFault;

/// Why a v3 call failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct CallError {
    /// Callers decide by this, and never by the message.
    pub kind: ErrorKind,
    /// The server's text, which may contain control characters.
    pub message: String,
    /// The rule whose quota or rate refused the call.
    pub rule: Option<String>,
}

/// The errors that callers tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The member or the connection failed. The call may have been applied.
    Unavailable,
    /// A time limit has passed. The call may have been applied.
    TimedOut,
    /// The member cannot serve calls for now, and has not executed this one.
    NotServing,
    /// The member is too busy, and has not executed the call.
    Overloaded,
    /// The token has expired or predates a change of the users. The call was not executed.
    StaleToken,
    /// The handshake with every endpoint failed in a way that waiting does not cure.
    Tls(TlsFault),
    /// The cluster does not serve v3 yet.
    NotCapable,
    /// The server lacks the method.
    Unimplemented,
    /// The cluster refuses logins, because it needs none.
    AuthDisabled,
    /// The call needs a login.
    NoUser,
    /// The login has a wrong user or password.
    WrongPassword,
    /// The login is for a user who was created without a password.
    NoPassword,
    /// The user's roles do not allow the call.
    PermissionDenied,
    /// Authentication cannot be enabled, because the user root lacks the root role.
    RootLacksRole,
    /// The user or role exists already.
    NameExists,
    /// The user or role does not exist.
    NameNotFound,
    /// The lease ID is in use.
    LeaseExists,
    /// The lease or member does not exist.
    NotFound,
    /// The revision has been compacted.
    Compacted,
    /// The request exceeds `--max-request-bytes`.
    TooLarge,
    /// The transaction exceeds `--max-txn-ops`.
    TooManyOps,
    /// The request is invalid in another way.
    Invalid,
    /// Any other error, which a retry does not cure.
    Other,
}

impl ErrorKind {
    /// Classifies a status, or the reason of a canceled watch. etcd's codes alone are too coarse,
    /// and some of its auth errors have the prefix `auth:` and no code.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no caller needs others")]
    pub(super) fn of(code: Code, text: &str) -> Self {
        const TEXTS: &[(&str, ErrorKind)] = &[
            (GrpcClient::CLOSED, ErrorKind::NotServing),
            ("etcdserver: no leader", ErrorKind::NotServing),
            ("rpc not supported for learner", ErrorKind::NotServing),
            ("this member has stepped aside", ErrorKind::NotServing),
            ("etcdserver: too many requests", ErrorKind::Overloaded),
            ("invalid auth token", ErrorKind::StaleToken),
            ("revision of auth store is old", ErrorKind::StaleToken),
            ("etcdserver: not capable", ErrorKind::NotCapable),
            ("etcdserver: unhealthy cluster", ErrorKind::Other),
            ("authentication is not enabled", ErrorKind::AuthDisabled),
            ("user name is empty", ErrorKind::NoUser),
            ("invalid user ID or password", ErrorKind::WrongPassword),
            ("for no password user", ErrorKind::NoPassword),
            ("auth: permission denied", ErrorKind::PermissionDenied),
            ("does not have root role", ErrorKind::RootLacksRole),
            ("name already exists", ErrorKind::NameExists),
            ("name not found", ErrorKind::NameNotFound),
            ("lease already exists", ErrorKind::LeaseExists),
            ("revision has been compacted", ErrorKind::Compacted),
            ("request is too large", ErrorKind::TooLarge),
            ("received message larger than max", ErrorKind::TooLarge),
            ("too many operations in txn", ErrorKind::TooManyOps),
        ];
        if let Some(&(_, kind)) = TEXTS.iter().find(|(known, _)| text.contains(known)) {
            return kind;
        }
        match code {
            Code::Unavailable => Self::Unavailable,
            Code::DeadlineExceeded => Self::TimedOut,
            Code::Unimplemented => Self::Unimplemented,
            Code::PermissionDenied => Self::PermissionDenied,
            Code::NotFound => Self::NotFound,
            Code::InvalidArgument => Self::Invalid,
            _ => Self::Other,
        }
    }

    /// Whether a pause, another member or a new token may help.
    pub const fn is_temporary(self) -> bool {
        self.is_outage() || self.had_no_effect()
    }

    /// Whether a long wait may help: also while v3 is activated, or certificates are replaced.
    pub const fn may_pass(self) -> bool {
        self.is_temporary() || matches!(self, Self::NotCapable | Self::Tls(_))
    }

    /// Whether the member is down, unreachable or unable to serve.
    pub const fn is_outage(self) -> bool {
        matches!(self, Self::Unavailable | Self::TimedOut | Self::NotServing)
    }

    /// Whether the error is temporary and the call was not executed, so that even a write may be
    /// sent again.
    pub(super) const fn had_no_effect(self) -> bool {
        matches!(self, Self::NotServing | Self::Overloaded | Self::StaleToken)
    }

    /// Whether the cluster does not accept the credentials, or their absence, for this call.
    pub const fn is_denial(self) -> bool {
        matches!(
            self,
            Self::NoUser | Self::WrongPassword | Self::NoPassword | Self::PermissionDenied
        )
    }

    /// Whether every member would refuse this request or its credentials.
    pub const fn is_rejection(self) -> bool {
        self.is_denial() || matches!(self, Self::TooLarge | Self::TooManyOps | Self::Invalid)
    }
}

impl CallError {
    pub(super) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            rule: None,
        }
    }

    /// Starts with etcdctl's text, which scripts look for.
    pub(super) fn timed_out(cause: &str) -> Self {
        const TEXT: &str = "context deadline exceeded";
        if cause.starts_with(TEXT) {
            Self::new(ErrorKind::TimedOut, cause)
        } else {
            Self::new(ErrorKind::TimedOut, format!("{TEXT} ({cause})"))
        }
    }
}

impl From<TwoClusters> for CallError {
    fn from(error: TwoClusters) -> Self {
        Self::new(ErrorKind::Other, error.to_string())
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        let rule = status.metadata().get("quorate-rule");
        Self {
            kind: ErrorKind::of(status.code(), status.message()),
            message: status.message().to_owned(),
            rule: rule.and_then(|it| it.to_str().ok()).map(str::to_owned),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ErrorKind::*;
    use super::*;

    #[test]
    fn only_outages_and_refusals_are_temporary_and_only_refusals_let_a_write_be_repeated() {
        let refusals = [
            (14, "client error: the connection has closed", NotServing),
            (14, "etcdserver: no leader", NotServing),
            (9, "etcdserver: rpc not supported for learner", NotServing),
            (14, "quorate: this member has stepped aside", NotServing),
            (8, "etcdserver: too many requests", Overloaded),
            (16, "etcdserver: invalid auth token", StaleToken),
            (3, "etcdserver: revision of auth store is old", StaleToken),
        ];
        let outages = [
            (14, "etcdserver: request timed out", Unavailable),
            (14, "etcdserver: leader changed", Unavailable),
            (14, "etcdserver: server stopped", Unavailable),
            (14, "connection reset", Unavailable),
            (4, "context deadline exceeded", TimedOut),
        ];
        let wrong = "etcdserver: authentication failed, invalid user ID or password";
        let rootless = "etcdserver: root user does not have root role";
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        let permanent = [
            (14, "etcdserver: not capable", NotCapable),
            (14, "etcdserver: unhealthy cluster", Other),
            (12, "unknown method AuthStatus", Unimplemented),
            (9, "etcdserver: authentication is not enabled", AuthDisabled),
            (3, "etcdserver: user name is empty", NoUser),
            (3, wrong, WrongPassword),
            (7, "etcdserver: permission denied", PermissionDenied),
            (2, "auth: permission denied", PermissionDenied),
            (9, rootless, RootLacksRole),
            (9, "etcdserver: role name already exists", NameExists),
            (9, "etcdserver: user name not found", NameNotFound),
            (9, "etcdserver: lease already exists", LeaseExists),
            (5, "etcdserver: requested lease not found", NotFound),
            (11, compacted, Compacted),
            (3, "etcdserver: request is too large", TooLarge),
            (3, "etcdserver: key is not provided", Invalid),
            (8, "etcdserver: mvcc: database space exceeded", Other),
        ];
        for (cases, is_temporary, had_no_effect) in [
            (&refusals[..], true, true),
            (&outages[..], true, false),
            (&permanent[..], false, false),
        ] {
            for &(code, text, kind) in cases {
                assert_eq!(ErrorKind::of(Code::from(code), text), kind, "{text}");
                assert_eq!(kind.is_temporary(), is_temporary, "{text}");
                assert_eq!(kind.had_no_effect(), had_no_effect, "{text}");
            }
        }
    }
}

//! Classifies the errors of v3 calls by whether a retry can help, and whether it is safe.

use quorate_client::GrpcClient;
use tonic::{Code, Status};

use crate::error::{Error, exit};
use crate::output::printable;

/// Whether a pause, another member or a new token may help.
pub(super) fn is_temporary(status: &Status) -> bool {
    let is_refusal = matches!(
        status.message(),
        "etcdserver: not capable" | "etcdserver: unhealthy cluster"
    );
    let is_outage = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
    is_outage && !is_refusal || had_no_effect(status)
}

/// Whether the member has refused the call for a temporary reason, without executing it.
pub(super) fn had_no_effect(status: &Status) -> bool {
    is_temporary_refusal(status.message())
}

/// Like [`had_no_effect`], for the text of an error or the reason of a canceled watch.
pub(super) fn is_temporary_refusal(text: &str) -> bool {
    const REFUSALS: [&str; 7] = [
        GrpcClient::CLOSED,
        "etcdserver: no leader",
        "etcdserver: too many requests",
        "etcdserver: invalid auth token",
        "etcdserver: revision of auth store is old",
        "etcdserver: rpc not supported for learner",
        "quorate: this member has stepped aside",
    ];
    REFUSALS.iter().any(|refusal| text.contains(refusal))
}

/// Starts with etcdctl's text, which scripts look for.
pub(super) fn timed_out(cause: &str) -> Status {
    const TEXT: &str = "context deadline exceeded";
    Status::deadline_exceeded(match cause.starts_with(TEXT) {
        true => cause.to_owned(),
        false => format!("{TEXT} ({cause})"),
    })
}

pub(super) fn indeterminate(status: Status) -> Status {
    let message = format!("{}; the request may have been applied", status.message());
    Status::new(status.code(), message)
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let mut message = printable(status.message());
        let rule = status.metadata().get("quorate-rule");
        if let Some(rule) = rule.and_then(|it| it.to_str().ok()) {
            message += &format!(" (the limit of {rule}; see `quoratectl limit list`)");
        }
        match is_temporary(&status) {
            true => Self::unavailable(message).with_exit(exit::FAILURE),
            false => Self::new(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_refusals_prove_that_a_write_was_not_applied() {
        for (status, may_help, is_safe) in [
            (Status::unavailable("etcdserver: no leader"), true, true),
            (
                Status::unauthenticated("etcdserver: invalid auth token"),
                true,
                true,
            ),
            (
                Status::unavailable("etcdserver: request timed out"),
                true,
                false,
            ),
            (Status::unavailable("connection reset"), true, false),
            (timed_out("no response"), true, false),
            (
                Status::unavailable("etcdserver: unhealthy cluster"),
                false,
                false,
            ),
            (
                Status::permission_denied("etcdserver: permission denied"),
                false,
                false,
            ),
        ] {
            let found = (is_temporary(&status), had_no_effect(&status));
            assert_eq!(found, (may_help, is_safe), "{status}");
        }
    }
}

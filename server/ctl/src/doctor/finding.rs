//! The result of one check, and how it is printed.

use serde::Serialize;

use crate::output::{outln, printable};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    Ok,
    Warning,
    Failure,
}

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) check: &'static str,
    pub(super) severity: Severity,
    pub(super) message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) fix: String,
}

impl Finding {
    pub(super) fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Ok,
            ..Self::failure(check, message, "")
        }
    }

    pub(super) fn warning(
        check: &'static str,
        cause: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::failure(check, cause, fix)
        }
    }

    pub(super) fn failure(
        check: &'static str,
        cause: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self {
            check,
            severity: Severity::Failure,
            message: cause.into(),
            fix: fix.into(),
        }
    }

    pub(super) fn print(&self) {
        let label = match self.severity {
            Severity::Ok => "ok",
            Severity::Warning => "WARN",
            Severity::Failure => "FAIL",
        };
        outln!("{label:4}  {}: {}", self.check, printable(&self.message));
        if !self.fix.is_empty() {
            outln!("      fix: {}", printable(&self.fix));
        }
    }
}

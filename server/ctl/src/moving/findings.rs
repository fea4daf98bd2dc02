//! The results of the `move` commands, which are printed as those of `doctor` are.

use std::cmp::Reverse;
use std::fmt::Display;

use quorate_health::findings::Severity;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::doctor::label;
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, outln, printable};

#[derive(Default, Deserialize, Serialize)]
pub(super) struct Findings {
    findings: Vec<Finding>,
    /// Figures for scripts.
    fields: Map<String, Value>,
}

#[derive(Deserialize, Serialize)]
struct Finding {
    check: String,
    severity: Severity,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    fix: Option<String>,
}

impl Findings {
    pub(super) fn ok(&mut self, check: &str, message: impl Display) {
        self.add(Severity::Ok, check, &message, None);
    }

    pub(super) fn warn(&mut self, check: &str, message: impl Display, fix: &str) {
        self.add(Severity::Warning, check, &message, Some(fix));
    }

    pub(super) fn unknown(&mut self, check: &str, message: impl Display, fix: &str) {
        self.add(Severity::Unknown, check, &message, Some(fix));
    }

    pub(super) fn fail(&mut self, check: &str, message: impl Display, fix: &str) {
        self.add(Severity::Failure, check, &message, Some(fix));
    }

    /// For a store with authentication.
    pub(super) fn warn_of_tokens(&mut self) {
        self.warn(
            "logins",
            "authentication is on, and tokens end at a switch",
            "after it, restart the clients that do not log in again, such as python-etcd3 and the \
             watchers of Node's etcd3",
        );
    }

    pub(super) fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.fields.insert(name.to_owned(), value.into());
    }

    pub(super) fn append(&mut self, other: Self) {
        self.findings.extend(other.findings);
        self.fields.extend(other.fields);
    }

    pub(super) fn keep_problems(&mut self) {
        self.findings.retain(|it| it.severity != Severity::Ok);
        self.fields.clear();
    }

    /// An unknown result does not pass, because it may hide an obstacle.
    pub(super) fn have_passed(&self) -> bool {
        let mut severities = self.findings.iter().map(|it| it.severity);
        severities.all(|it| matches!(it, Severity::Ok | Severity::Warning))
    }

    /// Prints the findings, and fails unless they have passed.
    pub(super) fn conclude(mut self, options: &Options) -> Result<()> {
        self.findings.sort_by_key(|it| Reverse(it.severity));
        if options.is_json() {
            self.set("passed", self.have_passed());
            self.set("findings", serde_json::json!(self.findings));
            output::json(&self.fields);
        } else {
            self.findings.iter().for_each(Finding::print);
        }
        match self.have_passed() {
            true => Ok(()),
            false => Err(Error::silent(exit::FAILURE)),
        }
    }

    fn add(&mut self, severity: Severity, check: &str, message: &dyn Display, fix: Option<&str>) {
        self.findings.push(Finding {
            check: check.to_owned(),
            severity,
            // A finding is one line.
            message: message.to_string().replace("\nHint: ", "; "),
            fix: fix.map(str::to_owned),
        });
    }
}

impl Finding {
    fn print(&self) {
        let (label, message) = (label(self.severity), printable(&self.message));
        outln!("{label:4}  {}: {message}", self.check);
        if let Some(fix) = &self.fix {
            outln!("      fix: {}", printable(fix));
        }
    }
}

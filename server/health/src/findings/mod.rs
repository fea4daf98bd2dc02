//! Decides what is healthy. [`assess`] turns a [`Survey`] into findings, and does no I/O.
//!
//! `quoratectl status` and `doctor` survey all members. Each member also surveys itself, for the
//! console (`/admin/health`) and the alerts (`quorate_health`). None of them has thresholds of its
//! own. A check that lacks its input reports [`Severity::Unknown`], never [`Severity::Ok`].
//!
//! A check of one metric against a limit needs no code: add a row to `signals/table.rs`.

mod access;
mod backup;
mod bottleneck;
mod clients;
mod cluster;
mod crashes;
mod deployment;
mod finding;
mod limits;
mod recovery;
mod resources;
mod restart;
mod series;
mod settings;
mod signals;
mod survey;
mod text;
mod tolerance;
mod trust;

use std::cmp::Reverse;

pub use finding::{Advice, Finding, Fix, Note, Severity};
pub use recovery::{Archive, Lag, RestoreTest, Timeline};
pub use series::{MetricsText, label, samples, series};
pub use settings::advertised_urls;
pub use signals::{alert_rules, counters};
pub use survey::{Member, Report, State, Survey};
pub use tolerance::{Tolerance, tolerance};
pub use trust::own_tls_files;

/// All findings, the most severe first.
#[must_use]
pub fn assess(survey: &Survey) -> Vec<Finding> {
    let mut findings = cluster::check(survey);
    findings.extend(
        survey
            .reports
            .iter()
            .flat_map(|it| resources::check(survey, it)),
    );
    findings.extend(access::check(survey));
    findings.extend(limits::check(survey));
    findings.extend(settings::check(survey));
    findings.extend(trust::check(survey));
    findings.extend(restart::check(survey));
    findings.extend(clients::check(survey));
    findings.extend(crashes::check(survey));
    findings.extend(deployment::frozen_leases(survey));
    findings.extend(signals::check(survey));
    findings.extend(bottleneck::check(survey));
    let (mut backup, recovery) = (backup::check(survey), recovery::check(survey));
    // The members only repeat what the backup process has told them, so a failed restore test
    // overrides their report of a good backup.
    let is_refuted = |it: &Finding| it.check == "restore" && it.severity >= Severity::Warning;
    if recovery.iter().any(is_refuted) {
        backup.retain(|it| it.severity != Severity::Ok);
    }
    findings.extend(backup.into_iter().chain(recovery));
    findings.extend(tolerance::check(survey, &findings));
    findings.sort_by_key(|finding| (Reverse(finding.severity), finding.check));
    findings
}

/// The notes that go with the `findings` of this survey.
#[must_use]
pub fn notes(survey: &Survey, findings: &[Finding]) -> Vec<Note> {
    let mut notes = Vec::from_iter(tolerance::note(survey, findings));
    notes.extend(backup::emptiness(survey));
    notes.extend(clients::notes(survey));
    notes.extend(crashes::notes(survey));
    notes.extend(limits::notes(survey));
    notes.extend(settings::notes(survey));
    notes.extend(deployment::notes(survey));
    notes.extend(cluster::notes(survey));
    notes
}

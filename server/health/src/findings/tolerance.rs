//! How many more members can fail before the cluster stops.

use std::fmt;

use quorate_util::text::counted;
use serde::Serialize;

use super::finding::{Advice, Finding, Note, Severity};
use super::survey::{Report, State, Survey};

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Tolerance {
    /// How many more voters can fail, whichever they are.
    pub failures: u64,
    pub voters: u64,
    pub healthy_voters: u64,
}

/// `None` if the cluster has no healthy majority now.
#[must_use]
pub fn tolerance(survey: &Survey, findings: &[Finding]) -> Option<Tolerance> {
    let all = survey.reports.iter().filter(|it| is_voter(survey, it));
    let voters = all.clone().count() as u64;
    let healthy_voters = all.filter(|it| is_healthy(it, findings)).count() as u64;
    Some(Tolerance {
        failures: healthy_voters.checked_sub(voters / 2 + 1)?,
        voters,
        healthy_voters,
    })
}

impl fmt::Display for Tolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (failures, voters) = (
            counted(self.failures, "more member"),
            counted(self.voters, "voter"),
        );
        write!(
            f,
            "{failures} can fail, with {} of {voters} in service",
            self.healthy_voters
        )
    }
}

pub(super) fn check(survey: &Survey, findings: &[Finding]) -> Option<Finding> {
    let tolerance = tolerance(survey, findings)?;
    if tolerance.failures > 0 {
        return Some(Finding::ok("tolerance", tolerance.to_string()));
    }
    // Two voters fail more often than one, and a third machine is already there.
    let mut learners = survey.reports.iter().filter(|it| it.member.is_learner);
    let learner = &learners
        .find(|it| tolerance.voters == 2 && is_healthy(it, findings))?
        .member;
    let cause = format!("{tolerance}, because {} is only a learner", learner.label());
    let fix = format!("run `quoratectl member promote {}`", learner.id);
    let fix = Advice::CorrectSettings.with(fix).see("docs/membership.md");
    Some(Finding::warning("tolerance", cause, fix))
}

/// A small cluster may be intended, and a member that is down has its own finding.
pub(super) fn note(survey: &Survey, findings: &[Finding]) -> Option<Note> {
    let is_reported = findings.iter().any(|it| it.check == "tolerance");
    let tolerance = tolerance(survey, findings)?;
    if !is_reported {
        return Some(Note::new("tolerance", tolerance.to_string()));
    }
    let voters = tolerance.voters;
    (voters > 2 && voters.is_multiple_of(2)).then(|| {
        let text = format!(
            "{voters} voters stop if they are split in half; if a switchover was interrupted, run \
             it again"
        );
        Note::new("tolerance", text)
    })
}

/// The member list shows a new voter as one before it has caught up, but the leader's log does not.
fn is_voter(survey: &Survey, report: &Report) -> bool {
    match survey.leader().and_then(Report::status) {
        Some(it) if !it.last_voters.is_empty() => it.last_voters.contains(&report.member.id),
        Some(_) | None => !report.member.is_learner,
    }
}

fn is_healthy(Report { member, state }: &Report, findings: &[Finding]) -> bool {
    // Of a member that was not queried, only its connections and its silence are known.
    let is_doubtful = |it: &Finding| {
        matches!(state, State::NotQueried)
            && matches!(it.check, "peers" | "member")
            && it.severity > Severity::Ok
            && it.member.as_ref() == Some(&member.id)
    };
    !findings
        .iter()
        .any(|it| it.impairs(member) || is_doubtful(it))
}

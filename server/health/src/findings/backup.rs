//! Checks whether the cluster has a recent backup, according to `quorate_backup_age_seconds`: a
//! *continuous* one, which reports its age to the members, or a *snapshot* that a client has saved.

use super::finding::{Advice, Finding, Note, Severity};
use super::survey::{Report, Survey};
use super::text::duration;

/// The oldest acceptable continuous backup. The age that members report is up to 45 s higher than
/// the age that a healthy backup process reports.
const CONTINUOUS_SECONDS_MAX: u64 = 300;

/// How long after its start a member may not have heard from a healthy backup process.
const FIRST_REPORT_SECONDS_MAX: u64 = 60;

/// A daily snapshot, with an hour to spare.
const SNAPSHOT_SECONDS_MAX: u64 = 25 * 3600;

const START: &str = "run `quoratectl backup run --to URL`, or schedule `quoratectl snapshot save`";
pub(super) const REPAIR: &str =
    "check that `quoratectl backup run` is running; its log has the cause";

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    if survey.reports.iter().all(|it| it.metrics().is_none()) {
        return Vec::new();
    }
    // Check the continuous backup first, so that a recent snapshot cannot hide that it is broken.
    if let Some(finding) = continuous(survey).or_else(|| snapshot(survey)) {
        return vec![finding];
    }
    // A member whose metrics could not be read may know of a backup.
    let (severity, cause) = if survey.reports.iter().all(|it| it.metrics().is_some()) {
        (
            Severity::Warning,
            "no restorable continuous backup, and no snapshot",
        )
    } else {
        (
            Severity::Unknown,
            "the members that were checked know of no backup",
        )
    };
    vec![Finding::problem(
        severity,
        "backup",
        cause,
        Advice::StartBackup.with(START),
    )]
}

pub(super) fn age(survey: &Survey, kind: &str) -> Option<u64> {
    let metrics = survey.reports.iter().filter_map(Report::metrics);
    let ages = metrics.flat_map(|text| text.samples("quorate_backup_age_seconds"));
    ages.filter(|(it, _)| *it == kind).map(|(_, age)| age).min()
}

fn continuous(survey: &Survey) -> Option<Finding> {
    let fix = Advice::RepairBackup.with(REPAIR);
    let Some(age) = age(survey, "continuous") else {
        // A backup ran recently, but no member has an age for it. That is a problem only once a
        // member has been up for long enough to have received a report.
        let expecting = survey.running().filter(|(_, it)| it.backup_expected);
        let uptime = expecting.map(|(_, status)| status.uptime_seconds).max()?;
        let severity = if uptime > FIRST_REPORT_SECONDS_MAX {
            Severity::Warning
        } else {
            Severity::Unknown
        };
        let cause = "a continuous backup ran within the last day, but does not report that it can \
                     restore the latest state";
        return Some(Finding::problem(severity, "backup", cause, fix));
    };
    let (start, text) = (
        "the continuous backup can restore the state of",
        duration(age),
    );
    Some(if age <= CONTINUOUS_SECONDS_MAX {
        Finding::ok("backup", format!("{start} {text} ago, or a newer one"))
    } else {
        Finding::warning(
            "backup",
            format!("{start} {text} ago, and nothing newer"),
            fix,
        )
    })
}

fn snapshot(survey: &Survey) -> Option<Finding> {
    let age = age(survey, "snapshot")?;
    let message = format!("the last snapshot was downloaded {} ago", duration(age));
    Some(if age <= SNAPSHOT_SECONDS_MAX {
        Finding::ok("backup", message)
    } else {
        Finding::warning("backup", message, Advice::StartBackup.with(START))
    })
}

/// Reports a cluster that has never stored a key. Members that have all lost their disks form a new
/// cluster, and without a backup that cannot be told from a first start.
pub(super) fn emptiness(survey: &Survey) -> Option<Note> {
    let is_unused = |report: &Report| {
        // The v3 revision is 1 until the first write.
        let revision = (report.metrics()).and_then(|it| it.samples("quorate_v3_revision").next());
        revision.is_none_or(|(_, it)| it <= 1)
            && (report.status()).is_none_or(|it| it.keys == 0 && !it.auth_enabled)
    };
    let is_empty = survey.leader().is_some() && survey.reports.iter().all(is_unused);
    let message = "the cluster has never stored a key: it is new, or all members have lost their \
                   disks. If it had data, stop its clients and restore the backup";
    is_empty.then(|| Note::new("data", message))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::super::survey::{Member, State};
    use super::*;

    #[test]
    fn the_lowest_age_is_used_and_a_snapshot_does_not_hide_a_broken_backup() {
        // The ages, and the uptime of a member that expects a continuous backup.
        let cases: [(&[_], _, _); 7] = [
            (&[], None, Severity::Warning),
            (
                &[("continuous", 9000), ("continuous", 3)],
                Some(99),
                Severity::Ok,
            ),
            (
                &[("continuous", 301), ("snapshot", 1)],
                None,
                Severity::Warning,
            ),
            (&[("snapshot", 1)], Some(61), Severity::Warning),
            (&[("snapshot", 1)], Some(1), Severity::Unknown),
            (&[("snapshot", 86_400)], None, Severity::Ok),
            (&[("snapshot", 100_000)], None, Severity::Warning),
        ];
        for (ages, uptime, expected) in cases {
            let line = |(kind, age): &(&str, u64)| {
                format!("quorate_backup_age_seconds{{kind=\"{kind}\"}} {age}\n")
            };
            let status =
                json!({"backupExpected": uptime.is_some(), "uptimeSeconds": uptime.unwrap_or(0)});
            let state = State::Running {
                status: from_value(status).expect("a status"),
                not_ready: None,
                metrics: Ok(String::from_iter(ages.iter().map(line)).into()),
            };
            let member = Member::default();
            let survey = Survey {
                reports: vec![Report { member, state }],
                ..Survey::default()
            };
            assert_eq!(check(&survey)[0].severity, expected, "{ages:?} {uptime:?}");
        }
    }
}

//! Checks whether the cluster has a recent backup, according to the members' metrics.

use super::finding::Finding;
use super::resources::samples;

/// The oldest acceptable continuous backup. The age that members report is up to 45 s higher than
/// the age that a healthy backup process reports.
const CONTINUOUS_SECONDS_MAX: u64 = 300;

/// A daily snapshot, with an hour to spare.
const SNAPSHOT_SECONDS_MAX: u64 = 25 * 3600;

/// The lowest ages in seconds that any member reports.
#[derive(Default)]
pub(super) struct Backups {
    continuous: Option<u64>,
    snapshot: Option<u64>,
    has_metrics: bool,
}

impl Backups {
    pub(super) fn add(&mut self, metrics: &str) {
        self.has_metrics = true;
        for (kind, age) in samples(metrics, "quorate_backup_age_seconds") {
            let lowest = match kind {
                "continuous" => &mut self.continuous,
                "snapshot" => &mut self.snapshot,
                _ => continue,
            };
            *lowest = Some(lowest.map_or(age, |it| it.min(age)));
        }
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        let continuous = |age| {
            format!(
                "the continuous backup can restore the state of {} ago",
                ago(age)
            )
        };
        let snapshot = |age| format!("the last snapshot was downloaded {} ago", ago(age));
        let start = "run `quoratectl backup run`, or schedule `quoratectl snapshot save`";
        let finding = match (self.continuous, self.snapshot) {
            (Some(age @ ..=CONTINUOUS_SECONDS_MAX), _) => Finding::ok("backup", continuous(age)),
            (Some(age), _) => Finding::warning(
                "backup",
                format!("{}, and nothing newer", continuous(age)),
                "check that `quoratectl backup run` is running; its log has the cause",
            ),
            (None, Some(age @ ..=SNAPSHOT_SECONDS_MAX)) => Finding::ok("backup", snapshot(age)),
            (None, Some(age)) => Finding::warning("backup", snapshot(age), start),
            (None, None) => Finding::warning(
                "backup",
                "no restorable continuous backup, and no snapshot since the members started",
                start,
            ),
        };
        self.has_metrics.then_some(finding)
    }
}

fn ago(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    #[test]
    fn the_lowest_age_is_used_and_a_snapshot_does_not_hide_a_stalled_backup() {
        let cases: [(&[(&str, u64)], _); 5] = [
            (&[], Severity::Warning),
            (&[("continuous", 9000), ("continuous", 3)], Severity::Ok),
            (&[("continuous", 301), ("snapshot", 1)], Severity::Warning),
            (&[("snapshot", 86_400)], Severity::Ok),
            (&[("snapshot", 100_000)], Severity::Warning),
        ];
        for (ages, expected) in cases {
            let mut backups = Backups::default();
            backups.add("");
            for (kind, age) in ages {
                backups.add(&format!(
                    "quorate_backup_age_seconds{{kind=\"{kind}\"}} {age}"
                ));
            }
            assert_eq!(backups.finding().expect("a finding").severity, expected);
        }
    }
}

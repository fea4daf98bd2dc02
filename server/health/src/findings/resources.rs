//! Checks of one member's resources: disk space, quota, fsync and certificates.

use quorate_util::text::{byte_size, counted};

use super::finding::{Advice, Finding};
use super::series::{MetricsText, increases};
use super::survey::{Report, State, Survey};
use super::text::time_left;
use crate::status::{MemberStatus, Validity};

/// A disk with less free space counts as full. The member itself notices only when it has used up
/// its preallocated WAL segment.
const FULL_BELOW_BYTES: u64 = 1 << 20;

pub(super) const FSYNC_BUCKETS: &str = "etcd_disk_wal_fsync_duration_seconds_bucket";

/// The limit for the 99th percentile of fsync latency. Beyond it, writes are noticeably delayed.
const FSYNC_SECONDS_MAX: f64 = 0.064;

/// The fewest slow fsyncs that cause a warning. On a member that has just started, one outlier
/// would otherwise decide the percentile.
const SLOW_FSYNCS_MIN: u64 = 5;

pub(super) fn check(survey: &Survey, report: &Report) -> Vec<Finding> {
    let State::Running {
        status, metrics, ..
    } = &report.state
    else {
        return Vec::new();
    };
    let name = report.member.label();
    let mut findings = vec![disk(name, status, survey.free_bytes_min)];
    findings.extend(misplaced_log(name, status));
    findings.extend(quota(name, status, report.metrics()));
    match metrics {
        Ok(metrics) => {
            let earlier = &status.counters_ten_minutes_ago;
            findings.extend(fsync(name, metrics.lines_of(FSYNC_BUCKETS), earlier));
            findings.extend(certificates(name, metrics, survey.now));
        }
        Err(error) => findings.push(Finding::unknown(
            "metrics",
            format!("the metrics of {name} were not checked: {error}"),
            Advice::CorrectEndpoints.with("make /metrics reachable on its client URL"),
        )),
    }
    let findings = findings.into_iter();
    findings.map(|it| it.about(&report.member)).collect()
}

fn disk(name: &str, status: &MemberStatus, free_min: Option<u64>) -> Finding {
    let fix = Advice::FreeDisk.with(
        "enlarge the volume, or delete files outside the data directory; deleting keys, lowering \
         --history-bytes or erasing history with `quoratectl purge` also helps",
    );
    // Nearly full means below `free_min`, by default a tenth of the disk, but 128 MiB to 4 GiB.
    let threshold = |total: u64| free_min.unwrap_or((total / 10).clamp(128 << 20, 4 << 30));
    let own = status.disk_free_bytes.zip(status.disk_total_bytes);
    // With a separate `--wal-dir`, report the disk that is closer to failing. `urgency` is lower
    // for a disk below its threshold, and then for the one with less free space.
    let urgency = |(free, total)| (free >= threshold(total), free);
    let wal =
        (status.wal_disk_bytes).filter(|&wal| own.is_none_or(|it| urgency(wal) < urgency(it)));
    let disk = wal.map_or("disk", |_| "--wal-dir disk");
    if status.disk_full {
        let cause = format!("the {disk} of {name} is full, so it refuses writes");
        return Finding::failure("disk", cause, fix).unhealthy();
    }
    let Some((free, total)) = wal.or(own) else {
        let cause = format!("the file system of {name} did not report its free space");
        return Finding::unknown("disk", cause, Advice::ChangeDisk.with("check that disk"));
    };
    let space = format!("{} of {} free", byte_size(free), byte_size(total));
    let cause = format!("the {disk} of {name} is nearly full: {space}");
    if free < FULL_BELOW_BYTES {
        Finding::failure("disk", cause, fix).unhealthy()
    } else if free < threshold(total) {
        Finding::failure("disk", cause, fix)
    } else {
        Finding::ok("disk", format!("{name} has {space}"))
    }
}

fn misplaced_log(name: &str, status: &MemberStatus) -> Option<Finding> {
    let (problem, remedy) = status.misplaced_log.as_ref()?;
    let fix = Advice::ChangeDisk
        .with(remedy)
        .see("docs/operations.md#a-separate-disk-for-the-log");
    Some(Finding::warning(
        "log",
        format!("on {name}, {problem}"),
        fix,
    ))
}

fn quota(name: &str, status: &MemberStatus, metrics: Option<&MetricsText>) -> Option<Finding> {
    let value = |name| {
        metrics
            .and_then(|it| it.samples(name).next())
            .map_or(0, |(_, value)| value)
    };
    let quota = value("etcd_server_quota_backend_bytes");
    let used = value("quorate_live_bytes");
    let usage = format!(
        "{name} uses {} of its {} quota",
        byte_size(used),
        byte_size(quota)
    );
    let fix = "delete keys, or raise --quota-backend-bytes";
    let is_nearly_full = quota > 0 && used >= quota / 10 * 9;
    if status.quota_exceeded || quota > 0 && used > quota {
        let (effect, fix) = if is_nearly_full {
            ("and refuses writes (NOSPACE)", fix.to_owned())
        } else {
            let disarm = "run `quoratectl --api v3 alarm disarm`";
            (
                "but has refused a write, and fails /health while it lists the alarm NOSPACE",
                format!("{fix}. If one write was too large, {disarm}"),
            )
        };
        let cause = format!("{usage}, {effect}");
        return Some(Finding::failure("quota", cause, Advice::FreeQuota.with(fix)).unhealthy());
    }
    is_nearly_full.then(|| Finding::failure("quota", usage, Advice::FreeQuota.with(fix)))
}

fn fsync(name: &str, metrics: &str, earlier: &str) -> Option<Finding> {
    let buckets = || increases(metrics, earlier, FSYNC_BUCKETS);
    // The buckets are cumulative. The first that holds 99% of the total gives the percentile.
    let (_, total) = buckets().last().filter(|&(_, total)| total > 0)?;
    let (bound, _) = buckets().find(|&(_, count)| count >= total - total / 100)?;
    let seconds: f64 = bound.parse().ok()?;
    let is_fast = |bound: &str| bound.parse().is_ok_and(|it: f64| it <= FSYNC_SECONDS_MAX);
    let fast = buckets().take_while(|(bound, _)| is_fast(bound)).last();
    let slow = total.saturating_sub(fast.map_or(0, |(_, count)| count));
    if seconds > FSYNC_SECONDS_MAX && slow < SLOW_FSYNCS_MIN {
        return None;
    }
    let message = format!(
        "99% of {} on {name} took up to {} ms",
        counted(total, "fsync"),
        seconds * 1e3
    );
    Some(if seconds > FSYNC_SECONDS_MAX {
        Finding::warning(
            "fsync",
            message,
            Advice::ChangeDisk.with("move the data directory to a faster or less busy disk"),
        )
    } else {
        Finding::ok("fsync", message)
    })
}

fn certificates(name: &str, metrics: &MetricsText, now: u64) -> Vec<Finding> {
    let check_expiry = |(flag, expiry): (&str, u64)| {
        let fix = "replace the file; the member reloads it without a restart";
        let fix = Advice::ReplaceCertificate.with(fix);
        let Some(left) = expiry.checked_sub(now) else {
            return Finding::failure(
                "certificate",
                format!("--{flag} of {name} has expired"),
                fix,
            );
        };
        let message = format!("--{flag} of {name} expires in {}", time_left(left));
        // Without a sample of the lifetime, the earliest warning applies.
        let mut lifetimes = metrics.samples("quorate_certificate_lifetime_seconds");
        let lifetime = lifetimes
            .find(|&(it, _)| it == flag)
            .map_or(u64::MAX, |(_, it)| it);
        let validity = Validity { expiry, lifetime };
        if validity.ends_soon(now) {
            Finding::warning("certificate", message, fix)
        } else {
            Finding::ok("certificate", message)
        }
    };
    let unusable = metrics
        .samples("quorate_certificate_unusable")
        .filter(|&(_, it)| it > 0);
    let unusable = unusable.map(|(flag, _)| {
        let cause = format!("--{flag} of {name} is unusable, so the member could not restart");
        let fix = "repair the file or its key; the member's log has the cause";
        Finding::failure("certificate", cause, Advice::ReplaceCertificate.with(fix))
    });
    let expiries = metrics
        .samples("quorate_certificate_expiry_seconds")
        .map(check_expiry);
    unusable.chain(expiries).collect()
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    const DAY_SECONDS: u64 = 24 * 3600;

    #[test]
    fn the_disk_threshold_scales_with_the_disk() {
        for (free_mib, total_mib, expected) in [
            (100, 512, Severity::Failure),
            (300, 512, Severity::Ok),
            (900, 10_000, Severity::Failure),
            (50_000, 1_000_000, Severity::Ok),
        ] {
            let status = MemberStatus {
                disk_free_bytes: Some(free_mib << 20),
                disk_total_bytes: Some(total_mib << 20),
                ..MemberStatus::default()
            };
            assert_eq!(disk("a", &status, None).severity, expected);
        }
    }

    #[test]
    fn fsync_latency_is_judged_by_its_99th_percentile() {
        for (fast, all, expected) in [
            (990, 1000, Some(Severity::Ok)),
            (989, 1000, Some(Severity::Warning)),
            (0, 1, None),
            (0, 5, Some(Severity::Warning)),
        ] {
            let metrics = [("0.008", fast), ("0.256", all), ("+Inf", all)].map(|(bound, count)| {
                format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{bound}\"}} {count}\n")
            });
            assert_eq!(
                fsync("a", &metrics.concat(), "").map(|it| it.severity),
                expected
            );
        }
    }

    #[test]
    fn an_unusable_certificate_file_is_a_failure() {
        let metrics = "quorate_certificate_unusable{flag=\"cert-file\"} 0\n\
                       quorate_certificate_unusable{flag=\"peer-cert-file\"} 1";
        let [finding] = &certificates("a", &metrics.to_owned().into(), 0)[..] else {
            panic!("only one file is unusable");
        };
        assert_eq!(finding.severity, Severity::Failure);
        assert!(finding.message.starts_with("--peer-cert-file of a"));
    }

    #[test]
    fn certificates_are_reported_a_month_before_they_expire() {
        let expiry = 100 * DAY_SECONDS;
        let metrics = format!("quorate_certificate_expiry_seconds{{flag=\"cert-file\"}} {expiry}");
        let metrics = metrics.into();
        let on = |day| certificates("a", &metrics, day * DAY_SECONDS)[0].severity;
        assert_eq!(
            [70, 71, 101].map(on),
            [Severity::Ok, Severity::Warning, Severity::Failure]
        );
    }
}

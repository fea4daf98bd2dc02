//! Checks that `doctor` has a finding for every alert, and none for what looks similar but is
//! healthy. `testdata/signals.txt` lists those findings, and `UPDATE_EXPECT=1` rewrites it.

use std::fs;
use std::path::Path;

use quorate_health::findings::{
    Finding, Member, Report, Severity, State, Survey, advertised_urls, alert_rules, assess, notes,
    tolerance,
};
use serde_json::{Value, from_value, json};

use super::table::STATES;
use crate::support::files::testdata;
use crate::support::programs::server_directory;

/// A situation in which an alert fires.
enum Cause {
    /// A state of the table, which a scenario reaches with real members.
    Table(&'static str),
    /// The metrics of a member that is otherwise healthy.
    Metrics(&'static str),
    /// Fields of its status, as JSON.
    Status(&'static str),
}

use Cause::{Metrics, Status, Table};

const SLOW: Cause = Status(r#"{"load": {"summary": {"served": 100, "slow": 50}}}"#);
const OLD_BACKUP: Cause = Metrics(r#"quorate_backup_age_seconds{kind="continuous"} 400"#);

#[rustfmt::skip]
const ALERTS: &[(&str, Cause)] = &[
    ("AllMembersDown", Table("all members are down")),
    ("MemberDown", Table("a follower is down")),
    ("NoLeader", Table("the majority is down")),
    ("LeaderChanges", Metrics("quorate_recent_elections 8")),
    ("MemberUnreachable", Table("UDP is blocked")),
    ("PeerFlaps", Metrics(r#"etcd_network_disconnected_peers_total{Local="1",peer="b"} 4"#)),
    ("PacketLoss", Metrics("quorate_peer_packets_lost_total{peer=\"b\"} 30\n\
        quorate_peer_packets_sent_total{peer=\"b\"} 100\n\
        quorate_peer_packets_sent_total{peer=\"c\"} 9000")),
    ("MemberLags", Status(r#"{"peers": [{"id": "a", "connected": true, "lag": 10001}]}"#)),
    ("StandbyLags",
        Status(r#"{"peers": [{"id": "a", "connected": true, "lag": 1, "lagSeconds": 31}]}"#)),
    ("MemberSteppedAside", Table("a member refuses its peers")),
    ("StateCorrupt", Metrics("quorate_corrupt_alarm 1")),
    ("DiskHangs", Metrics("quorate_disk_operation_seconds 31.4")),
    ("DiskSlow", Table("the disk is slow")),
    ("QuotaNearlyReached", Table("the quota is nearly used")),
    ("QuotaReached", Metrics("quorate_quota_refusals_total 1")),
    ("MemoryShort", Metrics("quorate_memory_needed_bytes 450\nquorate_memory_limit_bytes 500")),
    ("DiskFull", Table("the disk is full")),
    ("DiskFills", Status(r#"{"diskFreeBytes": 1000000000}"#)),
    ("CheckpointsFail", Metrics("quorate_checkpoints_failed_total 2")),
    ("ErrorsLogged", Status(r#"{"recentErrors": [{"text": "x", "count": 2, "secondsAgo": 9}]}"#)),
    ("AuditLogStalls", Metrics("quorate_audit_stalled 1")),
    ("AuditRefusals", Metrics("quorate_audit_refusals_total 3")),
    ("ClientsRefused", Metrics(r#"quorate_client_limited_total{limit="new",action="refused"} 7"#)),
    ("RequestsRefused", Metrics("etcd_http_failed_total{code=\"503\",method=\"GET\"} 30\n\
        etcd_http_received_total{method=\"GET\"} 100")),
    ("V3RequestsFail", Metrics(
        "grpc_server_handled_total{grpc_code=\"OK\",grpc_type=\"unary\"} 75\n\
        grpc_server_handled_total{grpc_code=\"Unavailable\",grpc_type=\"unary\"} 25")),
    ("V3RequestsSlow", SLOW),
    ("V2RequestsSlow", SLOW),
    ("CertificateExpiresSoon", Table("a certificate expires soon")),
    ("CertificateExpires", Metrics(r#"quorate_certificate_expiry_seconds{flag="cert-file"} 9"#)),
    ("PeerCertificates", Metrics(r#"quorate_peer_refused_total{reason="tls_expired"} 1"#)),
    ("PeersRefused", Metrics(r#"quorate_peer_refused_total{reason="cluster",by="this"} 1"#)),
    ("LogLinesDropped", Metrics("quorate_log_lines_dropped_total 40")),
    ("FilesRunOut", Metrics("process_open_fds 900\nprocess_max_fds 1000")),
    ("CheckFails", Metrics(r#"quorate_certificate_unusable{flag="cert-file"} 1"#)),
    ("DataLost", Table("restarted empty")),
    ("BackupDown", OLD_BACKUP),
    ("BackupLags", OLD_BACKUP),
    ("BackupNotRestorable", Table("the backup is broken beside a snapshot")),
    ("BackupChangedCluster", Table("restarted from an older disk")),
    ("BackupForeignEndpoint", Table("an endpoint of the backup serves another cluster")),
    ("BackupGap", Status(r#"{"backupExpected": true, "backupAlerts": ["QuorateBackupGap"]}"#)),
    ("FullBackupsFail",
        Status(r#"{"backupExpected": true, "backupAlerts": ["QuorateFullBackupsFail"]}"#)),
];

/// A healthy leader, but for the fields in `changes` and the `metrics`.
fn report(id: &str, changes: &str, metrics: &str) -> Report {
    let mut status = json!({
        "leader": "a", "keys": 1, "clientCertificatesRequired": true, "stateHashes": [[1, "x"]],
        "diskFreeBytes": 50_u64 << 30, "diskTotalBytes": 100_u64 << 30,
    });
    let changes: Value = serde_json::from_str(changes).expect("JSON");
    for (field, value) in changes.as_object().expect("an object") {
        status[field] = value.clone();
    }
    let backup = if metrics.contains("backup_age") {
        ""
    } else {
        r#"quorate_backup_age_seconds{kind="continuous"} 1"#
    };
    let state = State::Running {
        status: from_value(status).expect("a status"),
        not_ready: None,
        metrics: Ok(format!("{metrics}\n{backup}\n").into()),
    };
    let member: Member = from_value(json!({ "id": id })).expect("a member");
    Report { member, state }
}

fn problems(reports: Vec<Report>) -> Vec<Finding> {
    let mut findings = assess(&Survey {
        reports,
        ..Survey::default()
    });
    findings.retain(|it| it.severity != Severity::Ok);
    findings
}

#[test]
fn the_file_of_alerts_is_generated_from_the_table() {
    expect_file(&server_directory().join("dist/alerts.yaml"), &alert_rules());
}

#[test]
fn every_alert_has_a_finding() {
    let file: Value = serde_norway::from_str(&alert_rules()).expect("YAML");
    let groups = file["groups"].as_array().expect("groups").iter();
    let rules = groups.flat_map(|group| group["rules"].as_array().expect("rules"));
    let mut listing = String::new();
    for rule in rules {
        let alert = rule["alert"].as_str().expect("a name");
        let check = rule["annotations"]["check"].as_str().unwrap_or_default();
        let case = (ALERTS.iter()).find(|(name, _)| format!("Quorate{name}") == alert);
        let (_, cause) = case.unwrap_or_else(|| panic!("add a cause of {alert} to ALERTS"));
        let (changes, metrics) = match cause {
            Metrics(metrics) => ("{}", *metrics),
            Status(changes) => (*changes, ""),
            Table(name) => {
                let state = STATES.iter().find(|it| it.name == *name);
                let mut expected = state.expect("a state of the table").expected();
                assert!(expected.any(|it| it.0 == check), "{alert} has no finding");
                listing += &format!("{alert}\n    {check}, when {name}\n");
                continue;
            }
        };
        let findings = problems(vec![report("a", changes, metrics)]);
        let [finding] = &findings[..] else {
            panic!("{alert} needs one finding: {findings:?}");
        };
        assert!(finding.check == check || check == "{{ $labels.check }}");
        let (severity, message) = (finding.severity, &finding.message);
        let runbook = finding.fix.as_ref().expect("a fix").runbook;
        listing += &format!("{alert}\n    {severity:?}: {message}\n    {runbook}\n");
    }
    expect_file(&testdata("signals.txt"), &listing);
}

fn expect_file(path: &Path, text: &str) {
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(path, text).expect("a file");
    }
    let expected = fs::read_to_string(path).expect("a file");
    assert_eq!(text, expected, "rerun this test with UPDATE_EXPECT=1");
}

#[test]
fn what_is_old_rare_or_a_clients_mistake_is_no_finding() {
    let refusals = r#"quorate_client_limited_total{limit="backups",action="refused"} 7"#;
    let slow_syncs = "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.512\"} 9";
    let earlier = json!({ "countersTenMinutesAgo": format!("{refusals}\n{slow_syncs}\n") });
    let earlier = &*earlier.to_string();
    let waiting = r#"{"limits": [{"prefix": "/a/", "waiting": 9}]}"#;
    #[rustfmt::skip]
    let cases = [
        (earlier, refusals),
        (earlier, slow_syncs),
        (waiting, "quorate_rule_delayed_total{id=\"1\"} 900"),
        ("{}", "quorate_recent_elections 5"),
        ("{}", "quorate_disk_operation_seconds 0.9"),
        ("{}", "quorate_failed_logins_total 99\nquorate_denied_requests_total 99"),
        ("{}", r#"quorate_client_limited_total{limit="stepped-aside",action="refused"} 9"#),
        ("{}", r#"quorate_client_limited_total{limit="protocol",action="closed"} 9"#),
        ("{}", r#"quorate_peer_refused_total{reason="removed",by="this"} 1"#),
        ("{}", "etcd_http_failed_total{code=\"412\"} 99\netcd_http_received_total 99"),
        ("{}", "etcd_http_failed_total{code=\"503\"} 2\netcd_http_received_total 3"),
        ("{}", "etcd_http_failed_total{code=\"503\"} 40\netcd_http_received_total 1000"),
    ];
    for (changes, metrics) in cases {
        let findings = problems(vec![report("a", changes, metrics)]);
        assert!(findings.is_empty(), "{metrics}: {findings:?}");
    }
}

#[test]
fn a_format_that_is_offered_but_not_active_is_a_warning() {
    let findings = problems(vec![report("a", r#"{"format": 5, "formatMax": 6}"#, "")]);
    let is_found = matches!(&findings[..], [one] if one.message.contains("some members offer 6"));
    assert!(is_found, "{findings:?}");
}

#[test]
fn a_refusal_is_dated() {
    let refusals = r#"quorate_client_limited_total{limit="backups",action="refused"} 7"#;
    let ended = json!({ "countersOneMinuteAgo": refusals }).to_string();
    let findings = problems(vec![report("a", &ended, refusals)]);
    let is_found = matches!(&findings[..], [one] if one.message.contains("not in the last minute"));
    assert!(is_found, "{findings:?}");
}

#[test]
fn a_hung_disk_is_found_without_the_metrics() {
    let mut hung = report("a", r#"{"oldestDiskOperationSeconds": 40}"#, "");
    if let State::Running { metrics, .. } = &mut hung.state {
        *metrics = Err("timed out".to_owned());
    }
    let finding = &problems(vec![hung])[0];
    assert!(finding.check == "disk" && finding.unhealthy, "{finding:?}");
}

#[test]
fn clocks_may_differ_by_the_time_that_a_survey_takes() {
    for (seconds, count) in [(30, 0), (31, 1)] {
        let at = |id, time| report(id, &format!(r#"{{"clockSeconds": {time}}}"#), "");
        assert_eq!(problems(vec![at("a", 0), at("b", seconds)]).len(), count);
    }
}

#[test]
fn request_limits_must_be_equal() {
    for (bytes, count) in [(1024, 0), (512, 1)] {
        let at = |id, bytes| report(id, &format!(r#"{{"requestLimits": [{bytes}, 128]}}"#), "");
        assert_eq!(problems(vec![at("a", 1024), at("b", bytes)]).len(), count);
    }
}

#[test]
fn an_advertised_url_is_doubted_only_if_that_of_another_member_works() {
    // One letter for each member's URL.
    for (advertised, reached, doubted) in [
        ("xyz", "xyz", ""),
        ("xyq", "xyz", "c"),
        ("xyy", "xyz", "bc"),
        ("xxx", "xxx", ""),
        ("opq", "xyz", ""),
    ] {
        let reports = |urls: &str| {
            let reports = ["a", "b", "c"].into_iter().zip(urls.chars());
            Vec::from_iter(reports.map(|(id, url)| {
                let mut report = report(id, "{}", "");
                report.member.client_urls = vec![url.into()];
                report
            }))
        };
        let members = Vec::from_iter(reports(advertised).into_iter().map(|it| it.member));
        let survey = Survey {
            reports: reports(reached),
            ..Survey::default()
        };
        let findings = advertised_urls(&survey, &members);
        let found = String::from_iter(findings.into_iter().filter_map(|it| it.member));
        assert_eq!(found, doubted, "{advertised}");
    }
}

fn noted(reports: Vec<Report>) -> String {
    let survey = Survey {
        reports,
        ..Survey::default()
    };
    String::from_iter(
        notes(&survey, &assess(&survey))
            .into_iter()
            .map(|it| it.message),
    )
}

#[test]
fn the_member_list_of_corrupt_logs_is_doubted() {
    let corrupt = r#"{"leader": null, "repairing": true, "lastMembers": ["a", "b", "c"]}"#;
    let mut reports = ["a", "b", "c"].map(|id| report(id, corrupt, ""));
    reports[2].state = State::Unstarted;
    let mut fixes = problems(reports.into()).into_iter().filter_map(|it| it.fix);
    assert!(fixes.any(|it| it.fix.contains("if it was removed or replaced")));
}

#[test]
fn a_rule_is_a_note_unless_it_refuses_nearly_everything() {
    for (limit, admitted, refused, warnings) in [
        ("prefix-quota", 0, 1, 0),
        ("rate", 0, 1, 0),
        ("rate", 100, 100, 0),
        ("rate", 5, 100, 1),
    ] {
        let rule = json!({ "callsPerSecond": 1, "admitted": admitted, "refused": refused });
        let metrics = format!(
            "quorate_client_limited_total{{limit={limit:?}}} {refused}\n\
             etcd_http_failed_total{{code=\"503\"}} {refused}\netcd_http_received_total 200"
        );
        let reports = || {
            vec![report(
                "a",
                &json!({ "limits": [rule] }).to_string(),
                &metrics,
            )]
        };
        assert_eq!(problems(reports()).len(), warnings, "{rule}");
        assert!(noted(reports()).contains("rules have refused"));
    }
}

#[test]
fn only_healthy_voters_count_toward_the_failures_that_a_cluster_survives() {
    // Each letter is a voter, a learner, or a voter under repair.
    for (roles, failures, is_warned) in [
        ("v", Some(0), false),
        ("vv", Some(0), false),
        ("vvl", Some(0), true),
        ("vvvl", Some(1), false),
        ("vvvvr", Some(1), false),
        ("vrr", None, false),
    ] {
        let reports = roles
            .chars()
            .zip(["a", "b", "c", "d", "e"])
            .map(|(role, id)| {
                let mut report = report(id, &json!({ "repairing": role == 'r' }).to_string(), "");
                report.member.is_learner = role == 'l';
                report
            });
        let survey = Survey {
            reports: reports.collect(),
            ..Survey::default()
        };
        let findings = assess(&survey);
        assert_eq!(
            tolerance(&survey, &findings).map(|it| it.failures),
            failures,
            "{roles}"
        );
        let warns = |it: &Finding| it.check == "tolerance" && it.severity > Severity::Ok;
        assert_eq!(findings.iter().any(warns), is_warned, "{roles}");
    }
}

#[test]
fn a_new_cluster_is_a_note_and_incompatible_timeouts_are_a_warning() {
    let empty = || vec![report("a", r#"{"keys": 0}"#, "# no backup_age")];
    assert!(problems(empty()).iter().all(|it| it.check == "backup"));
    assert!(noted(empty()).contains("never stored a key"));
    for (interval, warnings) in [("500ms", 0), ("1s", 1)] {
        let slow = json!({ "settings": { "heartbeat-interval": interval } }).to_string();
        let hasty = r#"{"settings": {"election-timeout": "1s"}}"#;
        assert_eq!(
            problems(vec![report("a", &slow, ""), report("b", hasty, "")]).len(),
            warnings
        );
    }
}

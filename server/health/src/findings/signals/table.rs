//! The table of signals. It is the source of `dist/alerts.yaml`, and of some findings.
//!
//! A summary has placeholders: a label such as `{instance}`, or the value as `{count}`,
//! `{percent}`, `{bytes}`, `{duration}` or the plain `{value}`.

use super::Condition::{Covered, Exceeds, Reported};
use super::Level::{Critical, Warning};
use super::Quantity::{Gauge, Increase, Ratio, Share};
use super::{REFUSED_BY_RULES, Signal};
use crate::findings::finding::Advice;
use crate::findings::series::{Matcher, all, none_of, one_of, only};

const UNARY: Matcher = one_of("grpc_type", &["unary"]);
const SERVER_ERRORS: Matcher = one_of(
    "grpc_code",
    &[
        "Unavailable",
        "ResourceExhausted",
        "DeadlineExceeded",
        "Internal",
        "DataLoss",
    ],
);

pub(super) const SIGNALS: &[Signal] = &[
    // A member that is down exports nothing. These two rules recognize it by its job's name or by
    // its earlier metrics. The first also fires for an hour after all targets have disappeared.
    Signal {
        alert: "QuorateAllMembersDown",
        condition: Covered(
            "(group by (job, namespace) (up{job=~\".*quorate.*\", job!~\".*backup\"} == 0) or \
                group by (job, namespace) (up and on (job, instance) \
                last_over_time(quorate_build_info[7d])) or group by (job, namespace) \
                (last_over_time(quorate_build_info[1h]))) unless on (job, namespace) \
                quorate_build_info",
        ),
        delay: Some("1m"),
        level: Critical,
        check: "endpoint",
        runbook: "docs/incidents.md#no-leader",
        summary: "No member of {job} responds",
        description: "The cluster is down, or Prometheus cannot reach it. No other alert can \
            report on it meanwhile.",
    },
    Signal {
        alert: "QuorateMemberDown",
        condition: Covered(
            "up{job=~\".*quorate.*\", job!~\".*backup\"} == 0 or up == 0 and on (job, \
                instance) last_over_time(quorate_build_info[7d])",
        ),
        delay: Some("3m"),
        level: Warning,
        check: "member",
        runbook: "docs/incidents.md#a-lost-member",
        summary: "{instance} does not respond",
        description: "The member is down, or Prometheus cannot reach it. The cluster may tolerate \
            one failure fewer.",
    },
    Signal {
        alert: "QuorateNoLeader",
        condition: Covered("etcd_server_has_leader == 0"),
        delay: Some("1m"),
        level: Critical,
        check: "leader",
        runbook: "docs/incidents.md#no-leader",
        summary: "{instance} has no leader",
        description: "Writes and linearizable reads are blocked on this member. Check that a \
            majority of the members is running and connected.",
    },
    Signal {
        alert: "QuorateLeaderChanges",
        condition: Exceeds {
            quantity: Gauge("quorate_recent_elections"),
            limit: 5.0,
            suffix: "",
            advice: Advice::SteadyLeadership,
        },
        delay: None,
        level: Warning,
        check: "elections",
        runbook: "docs/incidents.md#frequent-elections",
        summary: "{instance} has seen {count} elections in the last 10 minutes",
        description: "Each stalls clients for up to two election timeouts. Check for members that \
            restart, slow disks, network latency and CPU starvation.",
    },
    Signal {
        alert: "QuorateMemberUnreachable",
        condition: Covered("etcd_network_active_peers == 0"),
        delay: Some("2m"),
        level: Warning,
        check: "peers",
        runbook: "docs/troubleshooting.md#members-do-not-connect",
        summary: "{instance} cannot reach {peer}",
        description: "The peer is down, or the network blocks UDP on the peer port.",
    },
    Signal {
        alert: "QuoratePeerFlaps",
        condition: Exceeds {
            quantity: Increase {
                counter: all("etcd_network_disconnected_peers_total"),
                minutes: 10,
            },
            limit: 3.0,
            suffix: "",
            advice: Advice::RepairPeerLink,
        },
        delay: None,
        level: Warning,
        check: "links",
        runbook: "docs/incidents.md#frequent-elections",
        summary: "{instance} has lost its connection to {peer} {count} times",
        description: "The peer keeps restarting or freezing, or the link between them is \
            unreliable. Read the logs of both.",
    },
    Signal {
        alert: "QuoratePacketLoss",
        condition: Exceeds {
            quantity: Share {
                part: all("quorate_peer_packets_lost_total"),
                whole: all("quorate_peer_packets_sent_total"),
                by: Some("peer"),
                excused: None,
            },
            limit: 0.05,
            suffix: "",
            advice: Advice::RepairPeerLink,
        },
        delay: Some("5m"),
        level: Warning,
        check: "links",
        runbook: "docs/membership.md#network-requirements",
        summary: "{instance} has lost {percent} of its packets to {peer}",
        description: "Writes slow down, and elections follow if it gets worse. Check the link, \
            its bandwidth, and net.core.rmem_max on that peer.",
    },
    Signal {
        alert: "QuorateMemberLags",
        condition: Covered("quorate_follower_lag_entries > 10000"),
        delay: Some("5m"),
        level: Warning,
        check: "member",
        runbook: "docs/incidents.md#a-lost-member",
        summary: "{peer} is {value} log entries behind",
        description: "The follower is down or cannot keep up with writes. The cluster tolerates \
            one failure fewer until it catches up.",
    },
    Signal {
        alert: "QuorateStandbyLags",
        condition: Covered("quorate_follower_lag_seconds > 30"),
        delay: Some("2m"),
        level: Warning,
        check: "member",
        runbook: "docs/standby.md#watch-the-lag",
        summary: "{peer} is {duration} behind the leader",
        description: "A recovery from this learner or follower would lose the writes of that \
            time. Check that it runs, its disk, and its link to the leader.",
    },
    Signal {
        alert: "QuorateMemberSteppedAside",
        condition: Covered("quorate_stepped_aside == 1"),
        delay: Some("5m"),
        level: Warning,
        check: "member",
        runbook: "docs/operations.md#stepping-aside",
        summary: "{instance} sends its clients to other members",
        description: "Its log and /readyz?verbose give the reason.",
    },
    Signal {
        alert: "QuorateStateCorrupt",
        condition: Covered("quorate_corrupt_alarm == 1"),
        delay: None,
        level: Critical,
        check: "state",
        runbook: "docs/operations.md#compare-state-hashes",
        summary: "{instance} lists the alarm CORRUPT",
        description: "The members hold different data. `etcdctl alarm list` and quorate_corrupt \
            name the member that differs from the majority. Stop it, keep its data directory, \
            and replace it.",
    },
    Signal {
        alert: "QuorateDiskHangs",
        condition: Exceeds {
            quantity: Gauge("quorate_disk_operation_seconds"),
            limit: 5.0,
            suffix: "",
            advice: Advice::ChangeDisk,
        },
        delay: Some("30s"),
        level: Critical,
        check: "disk",
        runbook: "docs/incidents.md#a-hung-disk",
        summary: "The disk of {instance} has not finished an operation for {count} s",
        description: "Check that disk, and the kernel's log. If it does not recover, replace the \
            member.",
    },
    Signal {
        alert: "QuorateDiskSlow",
        condition: Covered(
            "histogram_quantile(0.99, sum by (instance, le) \
                (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.25",
        ),
        delay: Some("10m"),
        level: Warning,
        check: "fsync",
        runbook: "docs/troubleshooting.md#warnings-of-a-running-member",
        summary: "WAL fsync on {instance} takes {value} s",
        description: "Writes wait for fsync. Check for competing I/O or a failing disk.",
    },
    Signal {
        alert: "QuorateQuotaNearlyReached",
        condition: Covered("quorate_live_bytes > 0.9 * (etcd_server_quota_backend_bytes > 0)"),
        delay: Some("5m"),
        level: Warning,
        check: "quota",
        runbook: "docs/incidents.md#nospace",
        summary: "The live data on {instance} is above 90% of the quota",
        description: "Writes that add data will be refused. Delete keys or raise \
            --quota-backend-bytes.",
    },
    Signal {
        alert: "QuorateQuotaReached",
        condition: Exceeds {
            quantity: Increase {
                counter: all("quorate_quota_refusals_total"),
                minutes: 5,
            },
            limit: 0.0,
            suffix: "or quorate_live_bytes >= (etcd_server_quota_backend_bytes > 0)",
            advice: Advice::FreeQuota,
        },
        delay: None,
        level: Critical,
        check: "refusals",
        runbook: "docs/incidents.md#nospace",
        summary: "The quota of {instance} has refused writes",
        description: "Clients get \"database space exceeded\". Delete keys or raise \
            --quota-backend-bytes.",
    },
    Signal {
        alert: "QuorateMemoryShort",
        condition: Exceeds {
            quantity: Ratio("quorate_memory_needed_bytes", "quorate_memory_limit_bytes"),
            limit: 0.8,
            suffix: "and quorate_memory_limit_bytes > 0",
            advice: Advice::CorrectSettings,
        },
        delay: Some("5m"),
        level: Warning,
        check: "memory",
        runbook: "docs/guarantees.md#sizing-memory",
        summary: "With its data, {instance} can need {percent} of its memory",
        description: "Heavy writes or a snapshot transfer may get it killed. Give it more memory, \
            or delete keys.",
    },
    Signal {
        alert: "QuorateDiskFull",
        condition: Covered("quorate_disk_full == 1"),
        delay: None,
        level: Critical,
        check: "disk",
        runbook: "docs/incidents.md#a-full-disk",
        summary: "The disk of {instance} is full",
        description: "The member refuses new data but still serves reads. It recovers \
            automatically once space is freed.",
    },
    Signal {
        alert: "QuorateDiskFills",
        condition: Covered("quorate_disk_free_bytes < 1073741824"),
        delay: Some("5m"),
        level: Warning,
        check: "disk",
        runbook: "docs/incidents.md#a-full-disk",
        summary: "The disk of {instance} has {bytes}B left",
        description: "Writes will be refused when it is full. Free space or lower \
            --history-bytes.",
    },
    Signal {
        alert: "QuorateCheckpointsFail",
        condition: Exceeds {
            quantity: Increase {
                counter: all("quorate_checkpoints_failed_total"),
                minutes: 30,
            },
            limit: 1.0,
            suffix: "",
            advice: Advice::ReadLog,
        },
        delay: None,
        level: Warning,
        check: "errors",
        runbook: "docs/incidents.md#corruption",
        summary: "{count} checkpoints have failed on {instance}",
        description: "No data is lost, but the WAL grows until a checkpoint succeeds. See the \
            member's log for the cause.",
    },
    Signal {
        alert: "QuorateErrorsLogged",
        condition: Covered("increase(quorate_log_errors_total[10m]) > 0"),
        delay: None,
        level: Warning,
        check: "errors",
        runbook: "docs/troubleshooting.md#logged-errors",
        summary: "{instance} has logged errors",
        description: "`quoratectl doctor` prints them.",
    },
    Signal {
        alert: "QuorateAuditLogStalls",
        condition: Exceeds {
            quantity: Gauge("quorate_audit_stalled"),
            limit: 0.0,
            suffix: "",
            advice: Advice::RepairAuditLog,
        },
        delay: Some("1m"),
        level: Critical,
        check: "audit",
        runbook: "docs/security.md#audit-log",
        summary: "{instance} cannot write its --audit-log-file, so it refuses writes",
        description: "Free space for the file, or move it away. The member's log has its path and \
            the cause.",
    },
    Signal {
        alert: "QuorateAuditRefusals",
        condition: Exceeds {
            quantity: Increase {
                counter: all("quorate_audit_refusals_total"),
                minutes: 10,
            },
            limit: 0.0,
            suffix: "",
            advice: Advice::RepairAuditLog,
        },
        delay: None,
        level: Warning,
        check: "refusals",
        runbook: "docs/security.md#audit-log",
        summary: "The audit log of {instance} has refused {count} requests",
        description: "The disk of --audit-log-file was full or too slow.",
    },
    // A member sends clients away while it catches up after any restart, and the other two limits
    // meet only clients that are gone or do not speak HTTP.
    Signal {
        alert: "QuorateClientsRefused",
        condition: Exceeds {
            quantity: Increase {
                counter: only(
                    "quorate_client_limited_total",
                    &[none_of(
                        "limit",
                        &["stepped-aside", "keepalive-timeout", "protocol"],
                    )],
                ),
                minutes: 10,
            },
            limit: 0.0,
            suffix: "",
            advice: Advice::RelieveLimit,
        },
        delay: Some("5m"),
        level: Warning,
        check: "refusals",
        runbook: "docs/troubleshooting.md#limits-on-clients",
        summary: "The limit {limit} of {instance} has {action} {count} requests or connections",
        description: "Raise the limit, or correct the client, which `quoratectl top` and the \
            member's log name.",
    },
    Signal {
        alert: "QuorateRequestsRefused",
        condition: Exceeds {
            quantity: Share {
                part: only("etcd_http_failed_total", &[one_of("code", &["5.*"])]),
                whole: all("etcd_http_received_total"),
                by: None,
                excused: Some(REFUSED_BY_RULES),
            },
            limit: 0.05,
            suffix: "",
            advice: Advice::ReadLog,
        },
        delay: Some("5m"),
        level: Warning,
        check: "requests",
        runbook: "docs/troubleshooting.md#a-request-fails",
        summary: "{instance} has failed {percent} of v2 requests",
        description: "Check for a lost quorum, a full disk or overload.",
    },
    // Other programs export these gRPC metrics too.
    Signal {
        alert: "QuorateV3RequestsFail",
        condition: Exceeds {
            quantity: Share {
                part: only("grpc_server_handled_total", &[UNARY, SERVER_ERRORS]),
                whole: only("grpc_server_handled_total", &[UNARY]),
                by: None,
                excused: Some(REFUSED_BY_RULES),
            },
            limit: 0.05,
            suffix: "and on (instance) quorate_build_info",
            advice: Advice::ReadLog,
        },
        delay: Some("5m"),
        level: Warning,
        check: "requests",
        runbook: "docs/troubleshooting.md#a-request-fails",
        summary: "{instance} has failed {percent} of v3 calls",
        description: "Check for a lost quorum, a full disk, the quota or overload.",
    },
    Signal {
        alert: "QuorateV3RequestsSlow",
        condition: Covered(
            "histogram_quantile(0.99, sum by (instance, le) \
                (rate(grpc_server_handling_seconds_bucket{grpc_service=\"etcdserverpb.KV\"}[5m]))) \
                > 0.5 and on (instance) quorate_build_info",
        ),
        delay: Some("10m"),
        level: Warning,
        check: "bottleneck",
        runbook: "docs/troubleshooting.md#warnings-of-a-running-member",
        summary: "v3 key requests on {instance} take {duration}",
        description: "This is the 99th percentile. Check the fsync latency, and the slow requests \
            in the member's log.",
    },
    Signal {
        alert: "QuorateV2RequestsSlow",
        condition: Covered(
            "histogram_quantile(0.99, sum by (instance, le) \
                (rate(etcd_http_successful_duration_seconds_bucket[5m]))) > 0.5",
        ),
        delay: Some("10m"),
        level: Warning,
        check: "bottleneck",
        runbook: "docs/troubleshooting.md#warnings-of-a-running-member",
        summary: "v2 key requests on {instance} take {duration}",
        description: "This is the 99th percentile. Check the fsync latency, and the slow requests \
            in the member's log.",
    },
    // With `unless`, these two also fire if the series of the lifetime is missing.
    Signal {
        alert: "QuorateCertificateExpiresSoon",
        condition: Covered(
            "quorate_certificate_expiry_seconds - time() < 14 * 86400 unless \
                quorate_certificate_expiry_seconds - time() > \
                quorate_certificate_lifetime_seconds / 5",
        ),
        delay: Some("5m"),
        level: Warning,
        check: "certificate",
        runbook: "docs/incidents.md#an-expired-certificate",
        summary: "--{flag} of {instance} expires within 14 days",
        description: "Replace the file. New connections use it without a restart.",
    },
    Signal {
        alert: "QuorateCertificateExpires",
        condition: Covered(
            "quorate_certificate_expiry_seconds - time() < 2 * 86400 unless \
                quorate_certificate_expiry_seconds - time() > \
                quorate_certificate_lifetime_seconds / 10",
        ),
        delay: Some("5m"),
        level: Critical,
        check: "certificate",
        runbook: "docs/incidents.md#an-expired-certificate",
        summary: "--{flag} of {instance} has under 2 days left",
        description: "New connections fail once the certificate has expired. Replace the file \
            now.",
    },
    Signal {
        alert: "QuoratePeerCertificates",
        condition: Exceeds {
            quantity: Increase {
                counter: only(
                    "quorate_peer_refused_total",
                    &[one_of("reason", &["tls.*"])],
                ),
                minutes: 10,
            },
            limit: 0.0,
            suffix: "",
            advice: Advice::RepairPeerLink,
        },
        delay: Some("5m"),
        level: Warning,
        check: "refusals",
        runbook: "docs/troubleshooting.md#members-do-not-connect",
        summary: "Peer TLS handshakes have failed on {instance} ({reason})",
        description: "Established connections keep working, so an outage may follow only at the \
            next restart. The member's log names the peer and the cause.",
    },
    // Removing a member causes the second of these reasons, and restarting one the third.
    Signal {
        alert: "QuoratePeersRefused",
        condition: Exceeds {
            quantity: Increase {
                counter: only(
                    "quorate_peer_refused_total",
                    &[none_of("reason", &["tls.*", "removed", "hello_timeout"])],
                ),
                minutes: 10,
            },
            limit: 0.0,
            suffix: "",
            advice: Advice::RepairPeerLink,
        },
        delay: Some("5m"),
        level: Warning,
        check: "refusals",
        runbook: "docs/troubleshooting.md#members-do-not-connect",
        summary: "Peer connections of {instance} were refused ({reason})",
        description: "The peer has a wiped disk, belongs to another cluster, is unknown or too \
            old. The member's log names it.",
    },
    Signal {
        alert: "QuorateLogLinesDropped",
        condition: Exceeds {
            quantity: Increase {
                counter: all("quorate_log_lines_dropped_total"),
                minutes: 10,
            },
            limit: 0.0,
            suffix: "",
            advice: Advice::ReadLog,
        },
        delay: None,
        level: Warning,
        check: "errors",
        runbook: "docs/operations.md#logs",
        summary: "{instance} has dropped {count} log lines",
        description: "One of its --log-outputs is blocked or cannot be written. Requests are not \
            affected.",
    },
    Signal {
        alert: "QuorateFilesRunOut",
        condition: Exceeds {
            quantity: Ratio("process_open_fds", "process_max_fds"),
            limit: 0.8,
            suffix: "and on (instance) quorate_build_info",
            advice: Advice::RelieveLimit,
        },
        delay: Some("5m"),
        level: Warning,
        check: "files",
        runbook: "docs/troubleshooting.md#limits-on-clients",
        summary: "{instance} uses {percent} of its file descriptors",
        description: "Each client connection uses one. Raise LimitNOFILE or lower \
            --max-connections.",
    },
    // The member's own verdict, by the checks of `quoratectl doctor`. It covers the failures that
    // have no rule above, and waits so that those rules fire first.
    Signal {
        alert: "QuorateCheckFails",
        condition: Covered("quorate_health{check!=\"data\"} == 3"),
        delay: Some("15m"),
        level: Warning,
        check: "{check}",
        runbook: "docs/troubleshooting.md#what-doctor-checks",
        summary: "The check {check} fails on {instance}",
        description: "`quoratectl doctor` prints the cause and the fix.",
    },
    Signal {
        alert: "QuorateDataLost",
        condition: Covered("quorate_health{check=\"data\"} == 3"),
        delay: None,
        level: Critical,
        check: "data",
        runbook: "docs/incidents.md#from-the-backup",
        summary: "{instance} lacks writes that are in the backup",
        description: "The members have started on empty or older disks. Stop the clients. \
            `quoratectl doctor` names the timeline to restore.",
    },
    // The remaining rules read the metrics of `quoratectl backup run`. It reports those with an
    // advice to the members by name.
    Signal {
        alert: "QuorateBackupDown",
        condition: Covered(
            "group by (job, namespace) (last_over_time(quorate_backup_lag_seconds[7d])) \
                unless on (job, namespace) quorate_backup_lag_seconds",
        ),
        delay: Some("5m"),
        level: Critical,
        check: "backup",
        runbook: "docs/backup.md#failures-and-gaps",
        summary: "The continuous backup {job} does not respond",
        description: "Start it before the members drop the changes that it has missed. After it \
            was removed on purpose, this alert ends in seven days.",
    },
    Signal {
        alert: "QuorateBackupLags",
        condition: Covered("quorate_backup_lag_seconds > 60"),
        delay: Some("5m"),
        level: Critical,
        check: "backup",
        runbook: "docs/backup.md#failures-and-gaps",
        summary: "The continuous backup {instance} is not storing changes",
        description: "It cannot reach the destination or a quorum, or lacks the root role. Its \
            log has the cause.",
    },
    Signal {
        alert: "QuorateBackupNotRestorable",
        condition: Covered("abs(time() - quorate_backup_restorable_timestamp_seconds) > 300"),
        delay: Some("5m"),
        level: Critical,
        check: "backup",
        runbook: "docs/backup.md#monitor",
        summary: "The continuous backup {instance} cannot restore the latest state",
        description: "Changes are not being stored, or an object is missing, damaged or encrypted \
            to another key, and no full backup has repaired that yet. The backup's log has the \
            cause. If it has none, the clock of the backup's machine is wrong.",
    },
    Signal {
        alert: "QuorateBackupChangedCluster",
        condition: Covered(
            "max_over_time(quorate_backup_last_cluster_change_timestamp_seconds[1h]) > time() \
                - 3600 and \
                max_over_time(quorate_backup_last_cluster_change_timestamp_seconds[1h]) > 0",
        ),
        delay: None,
        level: Critical,
        check: "data",
        runbook: "docs/backup.md#timelines",
        summary: "The continuous backup {instance} sees another cluster or a rollback",
        description: "This is expected after a restore or a forced recovery. Otherwise the \
            members have started on empty or older disks, or --endpoints is wrong. Run \
            `quoratectl doctor`.",
    },
    Signal {
        alert: "QuorateBackupForeignEndpoint",
        condition: Reported(
            "quorate_backup_foreign_endpoints > 0",
            Advice::CorrectEndpoints,
        ),
        delay: Some("5m"),
        level: Warning,
        check: "errors",
        runbook: "docs/incidents.md#two-clusters",
        summary: "An endpoint of the backup {instance} serves another cluster",
        description: "The backup ignores it, and its log names it. Correct --endpoints.",
    },
    Signal {
        alert: "QuorateBackupGap",
        condition: Reported(
            "quorate_backup_last_gap_timestamp_seconds > time() - 3600 and \
                quorate_backup_last_gap_timestamp_seconds > 0",
            Advice::RepairBackup,
        ),
        delay: None,
        level: Warning,
        check: "errors",
        runbook: "docs/backup.md#failures-and-gaps",
        summary: "The continuous backup {instance} has a gap",
        description: "An outage outlasted the log that the members retain, a purge removed it, a \
            new cluster was forced, or objects were deleted. `quoratectl backup list` shows what \
            can be restored. After an outage, consider raising --backup-log-bytes.",
    },
    Signal {
        alert: "QuorateFullBackupsFail",
        condition: Reported(
            "increase(quorate_backup_full_failures_total[10m]) > 0",
            Advice::RepairBackup,
        ),
        delay: Some("30m"),
        level: Warning,
        check: "errors",
        runbook: "docs/backup.md#failures-and-gaps",
        summary: "The backup {instance} cannot take a full backup or delete old objects",
        description: "Restores get slower and the destination grows. The backup's log has the \
            cause.",
    },
];

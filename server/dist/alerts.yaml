# Prometheus alerting rules; list this file under rule_files. See docs/operations.md.
# Each runbook_url is relative to the repository, and `check` names the check of `quoratectl doctor`
# that reports the same state.
#
# Generated from server/health/src/findings/signals/table.rs.
groups:
  - name: quorate
    rules:
      - alert: QuorateAllMembersDown
        expr: >-
          (group by (job, namespace) (up{job=~".*quorate.*", job!~".*backup"} == 0) or group by (job, namespace) (up and on (job, instance) last_over_time(quorate_build_info[7d])) or group by (job, namespace) (last_over_time(quorate_build_info[1h]))) unless on (job, namespace) quorate_build_info
        for: 1m
        labels:
          severity: critical
        annotations:
          check: "endpoint"
          runbook_url: docs/incidents.md#no-leader
          summary: "No member of {{ $labels.job }} responds"
          description: "The cluster is down, or Prometheus cannot reach it. No other alert can report on it meanwhile."

      - alert: QuorateMemberDown
        expr: >-
          up{job=~".*quorate.*", job!~".*backup"} == 0 or up == 0 and on (job, instance) last_over_time(quorate_build_info[7d])
        for: 3m
        labels:
          severity: warning
        annotations:
          check: "member"
          runbook_url: docs/incidents.md#a-lost-member
          summary: "{{ $labels.instance }} does not respond"
          description: "The member is down, or Prometheus cannot reach it. The cluster may tolerate one failure fewer."

      - alert: QuorateNoLeader
        expr: >-
          etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          check: "leader"
          runbook_url: docs/incidents.md#no-leader
          summary: "{{ $labels.instance }} has no leader"
          description: "Writes and linearizable reads are blocked on this member. Check that a majority of the members is running and connected."

      - alert: QuorateLeaderChanges
        expr: >-
          quorate_recent_elections > 5
        labels:
          severity: warning
        annotations:
          check: "elections"
          advice: "steadyLeadership"
          runbook_url: docs/incidents.md#frequent-elections
          summary: "{{ $labels.instance }} has seen {{ $value | humanize }} elections in the last 10 minutes"
          description: "Each stalls clients for up to two election timeouts. Check for members that restart, slow disks, network latency and CPU starvation."

      - alert: QuorateMemberUnreachable
        expr: >-
          etcd_network_active_peers == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          check: "peers"
          runbook_url: docs/troubleshooting.md#members-do-not-connect
          summary: "{{ $labels.instance }} cannot reach {{ $labels.peer }}"
          description: "The peer is down, or the network blocks UDP on the peer port."

      - alert: QuoratePeerFlaps
        expr: >-
          increase(etcd_network_disconnected_peers_total[10m]) > 3
        labels:
          severity: warning
        annotations:
          check: "links"
          advice: "repairPeerLink"
          runbook_url: docs/incidents.md#frequent-elections
          summary: "{{ $labels.instance }} has lost its connection to {{ $labels.peer }} {{ $value | humanize }} times"
          description: "The peer keeps restarting or freezing, or the link between them is unreliable. Read the logs of both."

      - alert: QuoratePacketLoss
        expr: >-
          sum by (instance, peer) (rate(quorate_peer_packets_lost_total[5m])) / sum by (instance, peer) (rate(quorate_peer_packets_sent_total[5m])) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "links"
          advice: "repairPeerLink"
          runbook_url: docs/membership.md#network-requirements
          summary: "{{ $labels.instance }} has lost {{ $value | humanizePercentage }} of its packets to {{ $labels.peer }}"
          description: "Writes slow down, and elections follow if it gets worse. Check the link, its bandwidth, and net.core.rmem_max on that peer."

      - alert: QuorateMemberLags
        expr: >-
          quorate_follower_lag_entries > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "member"
          runbook_url: docs/incidents.md#a-lost-member
          summary: "{{ $labels.peer }} is {{ $value }} log entries behind"
          description: "The follower is down or cannot keep up with writes. The cluster tolerates one failure fewer until it catches up."

      - alert: QuorateStandbyLags
        expr: >-
          quorate_follower_lag_seconds > 30
        for: 2m
        labels:
          severity: warning
        annotations:
          check: "member"
          runbook_url: docs/standby.md#watch-the-lag
          summary: "{{ $labels.peer }} is {{ $value | humanizeDuration }} behind the leader"
          description: "A recovery from this learner or follower would lose the writes of that time. Check that it runs, its disk, and its link to the leader."

      - alert: QuorateMemberSteppedAside
        expr: >-
          quorate_stepped_aside == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "member"
          runbook_url: docs/operations.md#stepping-aside
          summary: "{{ $labels.instance }} sends its clients to other members"
          description: "Its log and /readyz?verbose give the reason."

      - alert: QuorateStateCorrupt
        expr: >-
          quorate_corrupt_alarm == 1
        labels:
          severity: critical
        annotations:
          check: "state"
          runbook_url: docs/operations.md#compare-state-hashes
          summary: "{{ $labels.instance }} lists the alarm CORRUPT"
          description: "The members hold different data. `etcdctl alarm list` and quorate_corrupt name the member that differs from the majority. Stop it, keep its data directory, and replace it."

      - alert: QuorateDiskHangs
        expr: >-
          quorate_disk_operation_seconds > 5
        for: 30s
        labels:
          severity: critical
        annotations:
          check: "disk"
          advice: "changeDisk"
          runbook_url: docs/incidents.md#a-hung-disk
          summary: "The disk of {{ $labels.instance }} has not finished an operation for {{ $value | humanize }} s"
          description: "Check that disk, and the kernel's log. If it does not recover, replace the member."

      - alert: QuorateDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          check: "fsync"
          runbook_url: docs/troubleshooting.md#warnings-of-a-running-member
          summary: "WAL fsync on {{ $labels.instance }} takes {{ $value }} s"
          description: "Writes wait for fsync. Check for competing I/O or a failing disk."

      - alert: QuorateQuotaNearlyReached
        expr: >-
          quorate_live_bytes > 0.9 * (etcd_server_quota_backend_bytes > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "quota"
          runbook_url: docs/incidents.md#nospace
          summary: "The live data on {{ $labels.instance }} is above 90% of the quota"
          description: "Writes that add data will be refused. Delete keys or raise --quota-backend-bytes."

      - alert: QuorateQuotaReached
        expr: >-
          increase(quorate_quota_refusals_total[5m]) > 0 or quorate_live_bytes >= (etcd_server_quota_backend_bytes > 0)
        labels:
          severity: critical
        annotations:
          check: "refusals"
          advice: "freeQuota"
          runbook_url: docs/incidents.md#nospace
          summary: "The quota of {{ $labels.instance }} has refused writes"
          description: "Clients get \"database space exceeded\". Delete keys or raise --quota-backend-bytes."

      - alert: QuorateMemoryShort
        expr: >-
          quorate_memory_needed_bytes / quorate_memory_limit_bytes > 0.8 and quorate_memory_limit_bytes > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "memory"
          advice: "correctSettings"
          runbook_url: docs/guarantees.md#sizing-memory
          summary: "With its data, {{ $labels.instance }} can need {{ $value | humanizePercentage }} of its memory"
          description: "Heavy writes or a snapshot transfer may get it killed. Give it more memory, or delete keys."

      - alert: QuorateDiskFull
        expr: >-
          quorate_disk_full == 1
        labels:
          severity: critical
        annotations:
          check: "disk"
          runbook_url: docs/incidents.md#a-full-disk
          summary: "The disk of {{ $labels.instance }} is full"
          description: "The member refuses new data but still serves reads. It recovers automatically once space is freed."

      - alert: QuorateDiskFills
        expr: >-
          quorate_disk_free_bytes < 1073741824
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "disk"
          runbook_url: docs/incidents.md#a-full-disk
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left"
          description: "Writes will be refused when it is full. Free space or lower --history-bytes."

      - alert: QuorateCheckpointsFail
        expr: >-
          increase(quorate_checkpoints_failed_total[30m]) > 1
        labels:
          severity: warning
        annotations:
          check: "errors"
          advice: "readLog"
          runbook_url: docs/incidents.md#corruption
          summary: "{{ $value | humanize }} checkpoints have failed on {{ $labels.instance }}"
          description: "No data is lost, but the WAL grows until a checkpoint succeeds. See the member's log for the cause."

      - alert: QuorateErrorsLogged
        expr: >-
          increase(quorate_log_errors_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          check: "errors"
          runbook_url: docs/troubleshooting.md#logged-errors
          summary: "{{ $labels.instance }} has logged errors"
          description: "`quoratectl doctor` prints them."

      - alert: QuorateAuditLogStalls
        expr: >-
          quorate_audit_stalled > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          check: "audit"
          advice: "repairAuditLog"
          runbook_url: docs/security.md#audit-log
          summary: "{{ $labels.instance }} cannot write its --audit-log-file, so it refuses writes"
          description: "Free space for the file, or move it away. The member's log has its path and the cause."

      - alert: QuorateAuditRefusals
        expr: >-
          increase(quorate_audit_refusals_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          check: "refusals"
          advice: "repairAuditLog"
          runbook_url: docs/security.md#audit-log
          summary: "The audit log of {{ $labels.instance }} has refused {{ $value | humanize }} requests"
          description: "The disk of --audit-log-file was full or too slow."

      - alert: QuorateClientsRefused
        expr: >-
          increase(quorate_client_limited_total{limit!~"stepped-aside|keepalive-timeout|protocol"}[10m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "refusals"
          advice: "relieveLimit"
          runbook_url: docs/troubleshooting.md#limits-on-clients
          summary: "The limit {{ $labels.limit }} of {{ $labels.instance }} has {{ $labels.action }} {{ $value | humanize }} requests or connections"
          description: "Raise the limit, or correct the client, which `quoratectl top` and the member's log name."

      - alert: QuorateRequestsRefused
        expr: >-
          sum by (instance) (rate(etcd_http_failed_total{code=~"5.*"}[5m])) / sum by (instance) (rate(etcd_http_received_total[5m])) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "requests"
          advice: "readLog"
          runbook_url: docs/troubleshooting.md#a-request-fails
          summary: "{{ $labels.instance }} has failed {{ $value | humanizePercentage }} of v2 requests"
          description: "Check for a lost quorum, a full disk or overload."

      - alert: QuorateV3RequestsFail
        expr: >-
          sum by (instance) (rate(grpc_server_handled_total{grpc_type=~"unary", grpc_code=~"Unavailable|ResourceExhausted|DeadlineExceeded|Internal|DataLoss"}[5m])) / sum by (instance) (rate(grpc_server_handled_total{grpc_type=~"unary"}[5m])) > 0.05 and on (instance) quorate_build_info
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "requests"
          advice: "readLog"
          runbook_url: docs/troubleshooting.md#a-request-fails
          summary: "{{ $labels.instance }} has failed {{ $value | humanizePercentage }} of v3 calls"
          description: "Check for a lost quorum, a full disk, the quota or overload."

      - alert: QuorateV3RequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(grpc_server_handling_seconds_bucket{grpc_service="etcdserverpb.KV"}[5m]))) > 0.5 and on (instance) quorate_build_info
        for: 10m
        labels:
          severity: warning
        annotations:
          check: "bottleneck"
          runbook_url: docs/troubleshooting.md#warnings-of-a-running-member
          summary: "v3 key requests on {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: "This is the 99th percentile. Check the fsync latency, and the slow requests in the member's log."

      - alert: QuorateV2RequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(etcd_http_successful_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          check: "bottleneck"
          runbook_url: docs/troubleshooting.md#warnings-of-a-running-member
          summary: "v2 key requests on {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: "This is the 99th percentile. Check the fsync latency, and the slow requests in the member's log."

      - alert: QuorateCertificateExpiresSoon
        expr: >-
          quorate_certificate_expiry_seconds - time() < 14 * 86400 unless quorate_certificate_expiry_seconds - time() > quorate_certificate_lifetime_seconds / 5
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "certificate"
          runbook_url: docs/incidents.md#an-expired-certificate
          summary: "--{{ $labels.flag }} of {{ $labels.instance }} expires within 14 days"
          description: "Replace the file. New connections use it without a restart."

      - alert: QuorateCertificateExpires
        expr: >-
          quorate_certificate_expiry_seconds - time() < 2 * 86400 unless quorate_certificate_expiry_seconds - time() > quorate_certificate_lifetime_seconds / 10
        for: 5m
        labels:
          severity: critical
        annotations:
          check: "certificate"
          runbook_url: docs/incidents.md#an-expired-certificate
          summary: "--{{ $labels.flag }} of {{ $labels.instance }} has under 2 days left"
          description: "New connections fail once the certificate has expired. Replace the file now."

      - alert: QuoratePeerCertificates
        expr: >-
          increase(quorate_peer_refused_total{reason=~"tls.*"}[10m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "refusals"
          advice: "repairPeerLink"
          runbook_url: docs/troubleshooting.md#members-do-not-connect
          summary: "Peer TLS handshakes have failed on {{ $labels.instance }} ({{ $labels.reason }})"
          description: "Established connections keep working, so an outage may follow only at the next restart. The member's log names the peer and the cause."

      - alert: QuoratePeersRefused
        expr: >-
          increase(quorate_peer_refused_total{reason!~"tls.*|removed|hello_timeout"}[10m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "refusals"
          advice: "repairPeerLink"
          runbook_url: docs/troubleshooting.md#members-do-not-connect
          summary: "Peer connections of {{ $labels.instance }} were refused ({{ $labels.reason }})"
          description: "The peer has a wiped disk, belongs to another cluster, is unknown or too old. The member's log names it."

      - alert: QuorateLogLinesDropped
        expr: >-
          increase(quorate_log_lines_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          check: "errors"
          advice: "readLog"
          runbook_url: docs/operations.md#logs
          summary: "{{ $labels.instance }} has dropped {{ $value | humanize }} log lines"
          description: "One of its --log-outputs is blocked or cannot be written. Requests are not affected."

      - alert: QuorateFilesRunOut
        expr: >-
          process_open_fds / process_max_fds > 0.8 and on (instance) quorate_build_info
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "files"
          advice: "relieveLimit"
          runbook_url: docs/troubleshooting.md#limits-on-clients
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: "Each client connection uses one. Raise LimitNOFILE or lower --max-connections."

      - alert: QuorateCheckFails
        expr: >-
          quorate_health{check!="data"} == 3
        for: 15m
        labels:
          severity: warning
        annotations:
          check: "{{ $labels.check }}"
          runbook_url: docs/troubleshooting.md#what-doctor-checks
          summary: "The check {{ $labels.check }} fails on {{ $labels.instance }}"
          description: "`quoratectl doctor` prints the cause and the fix."

      - alert: QuorateDataLost
        expr: >-
          quorate_health{check="data"} == 3
        labels:
          severity: critical
        annotations:
          check: "data"
          runbook_url: docs/incidents.md#from-the-backup
          summary: "{{ $labels.instance }} lacks writes that are in the backup"
          description: "The members have started on empty or older disks. Stop the clients. `quoratectl doctor` names the timeline to restore."

      - alert: QuorateBackupDown
        expr: >-
          group by (job, namespace) (last_over_time(quorate_backup_lag_seconds[7d])) unless on (job, namespace) quorate_backup_lag_seconds
        for: 5m
        labels:
          severity: critical
        annotations:
          check: "backup"
          runbook_url: docs/backup.md#failures-and-gaps
          summary: "The continuous backup {{ $labels.job }} does not respond"
          description: "Start it before the members drop the changes that it has missed. After it was removed on purpose, this alert ends in seven days."

      - alert: QuorateBackupLags
        expr: >-
          quorate_backup_lag_seconds > 60
        for: 5m
        labels:
          severity: critical
        annotations:
          check: "backup"
          runbook_url: docs/backup.md#failures-and-gaps
          summary: "The continuous backup {{ $labels.instance }} is not storing changes"
          description: "It cannot reach the destination or a quorum, or lacks the root role. Its log has the cause."

      - alert: QuorateBackupNotRestorable
        expr: >-
          abs(time() - quorate_backup_restorable_timestamp_seconds) > 300
        for: 5m
        labels:
          severity: critical
        annotations:
          check: "backup"
          runbook_url: docs/backup.md#monitor
          summary: "The continuous backup {{ $labels.instance }} cannot restore the latest state"
          description: "Changes are not being stored, or an object is missing, damaged or encrypted to another key, and no full backup has repaired that yet. The backup's log has the cause. If it has none, the clock of the backup's machine is wrong."

      - alert: QuorateBackupChangedCluster
        expr: >-
          max_over_time(quorate_backup_last_cluster_change_timestamp_seconds[1h]) > time() - 3600 and max_over_time(quorate_backup_last_cluster_change_timestamp_seconds[1h]) > 0
        labels:
          severity: critical
        annotations:
          check: "data"
          runbook_url: docs/backup.md#timelines
          summary: "The continuous backup {{ $labels.instance }} sees another cluster or a rollback"
          description: "This is expected after a restore or a forced recovery. Otherwise the members have started on empty or older disks, or --endpoints is wrong. Run `quoratectl doctor`."

      - alert: QuorateBackupForeignEndpoint
        expr: >-
          quorate_backup_foreign_endpoints > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          check: "errors"
          advice: "correctEndpoints"
          runbook_url: docs/incidents.md#two-clusters
          summary: "An endpoint of the backup {{ $labels.instance }} serves another cluster"
          description: "The backup ignores it, and its log names it. Correct --endpoints."

      - alert: QuorateBackupGap
        expr: >-
          quorate_backup_last_gap_timestamp_seconds > time() - 3600 and quorate_backup_last_gap_timestamp_seconds > 0
        labels:
          severity: warning
        annotations:
          check: "errors"
          advice: "repairBackup"
          runbook_url: docs/backup.md#failures-and-gaps
          summary: "The continuous backup {{ $labels.instance }} has a gap"
          description: "An outage outlasted the log that the members retain, a purge removed it, a new cluster was forced, or objects were deleted. `quoratectl backup list` shows what can be restored. After an outage, consider raising --backup-log-bytes."

      - alert: QuorateFullBackupsFail
        expr: >-
          increase(quorate_backup_full_failures_total[10m]) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          check: "errors"
          advice: "repairBackup"
          runbook_url: docs/backup.md#failures-and-gaps
          summary: "The backup {{ $labels.instance }} cannot take a full backup or delete old objects"
          description: "Restores get slower and the destination grows. The backup's log has the cause."

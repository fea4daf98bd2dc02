# Rule tests for `promtool test rules`. Each lists all alerts that fire, so the instance "good"
# shows what must not raise one. Samples are a minute apart.
rule_files:
  - ../../../dist/alerts.yaml

tests:
  - name: one member goes down, then all, for more than an hour
    input_series:
      - series: 'up{job="etcd", instance="a"}'
        values: 1 1 0x120
      - series: 'quorate_build_info{job="etcd", instance="a"}'
        values: 1 1 stale
      - series: 'up{job="etcd", instance="b"}'
        values: 1x9 0x120
      - series: 'quorate_build_info{job="etcd", instance="b"}'
        values: 1x9 stale
      - series: 'up{job="unrelated", instance="c"}'
        values: 0x120
    promql_expr_test:
      - expr: &firing count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - labels: '{alertname="QuorateMemberDown", instance="a"}'
            value: 1
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - labels: '{alertname="QuorateAllMembersDown"}'
            value: 1
          - labels: '{alertname="QuorateMemberDown", instance="a"}'
            value: 1
          - labels: '{alertname="QuorateMemberDown", instance="b"}'
            value: 1
      - expr: *firing
        eval_time: 2h
        exp_samples:
          - labels: '{alertname="QuorateAllMembersDown"}'
            value: 1
          - labels: '{alertname="QuorateMemberDown", instance="a"}'
            value: 1
          - labels: '{alertname="QuorateMemberDown", instance="b"}'
            value: 1

  - name: no member has ever responded
    input_series:
      - series: 'up{job="quorate", instance="bad"}'
        values: 0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateAllMembersDown"}'
            value: 1
          - labels: '{alertname="QuorateMemberDown", instance="bad"}'
            value: 1

  - name: all targets disappear
    input_series:
      - series: 'up{job="etcd", instance="a"}'
        values: 1 1 stale
      - series: 'quorate_build_info{job="etcd", instance="a"}'
        values: 1 1 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="QuorateAllMembersDown"}'
            value: 1
      - expr: *firing
        eval_time: 70m
        exp_samples: []

  - name: no leader
    input_series:
      - series: 'etcd_server_has_leader{instance="bad"}'
        values: 0x30
      - series: 'etcd_server_has_leader{instance="good"}'
        values: 1x19 0 1x9
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateNoLeader", instance="bad"}'
            value: 1

  - name: frequent elections
    input_series:
      - series: 'quorate_recent_elections{instance="bad"}'
        values: 8x30
      - series: 'quorate_recent_elections{instance="good"}'
        values: 5x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateLeaderChanges", instance="bad"}'
            value: 1

  - name: an unreachable peer
    input_series:
      - series: 'etcd_network_active_peers{instance="bad", peer="c"}'
        values: 0x30
      - series: 'etcd_network_active_peers{instance="good", peer="c"}'
        values: 1x19 0 1x9
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateMemberUnreachable", instance="bad"}'
            value: 1

  - name: a lagging follower
    input_series:
      - series: 'quorate_follower_lag_entries{instance="bad", peer="c"}'
        values: 20000x30
      - series: 'quorate_follower_lag_entries{instance="good", peer="c"}'
        values: 500x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateMemberLags", instance="bad"}'
            value: 1

  - name: a standby lags
    input_series:
      - series: 'quorate_follower_lag_seconds{instance="bad", peer="c"}'
        values: 45x30
      - series: 'quorate_follower_lag_seconds{instance="good", peer="c"}'
        values: 2x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateStandbyLags", instance="bad"}'
            value: 1

  - name: a member steps aside
    input_series:
      - series: 'quorate_stepped_aside{instance="bad"}'
        values: 1x30
      - series: 'quorate_stepped_aside{instance="good"}'
        values: 0x18 1 1 0x9
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateMemberSteppedAside", instance="bad"}'
            value: 1

  - name: states differ
    input_series:
      - series: 'quorate_corrupt_alarm{instance="bad"}'
        values: 0x19 1x10
      - series: 'quorate_corrupt_alarm{instance="good"}'
        values: 0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateStateCorrupt", instance="bad"}'
            value: 1

  - name: slow syncs
    input_series:
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="bad", le="0.128"}'
        values: 0+50x30
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="good", le="0.128"}'
        values: 0+100x30
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="bad", le="1.024"}'
        values: 0+100x30
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="good", le="1.024"}'
        values: 0+100x30
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="bad", le="+Inf"}'
        values: 0+100x30
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="good", le="+Inf"}'
        values: 0+100x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateDiskSlow", instance="bad"}'
            value: 1

  - name: the live data grows to the quota
    input_series:
      - series: 'quorate_live_bytes{instance="bad"}'
        values: 95x14 100x15
      - series: 'quorate_live_bytes{instance="good"}'
        values: 80x30
      - series: 'etcd_server_quota_backend_bytes{instance="bad"}'
        values: 100x30
      - series: 'etcd_server_quota_backend_bytes{instance="good"}'
        values: 100x30
      - series: 'quorate_live_bytes{instance="unlimited"}'
        values: 95x30
      - series: 'etcd_server_quota_backend_bytes{instance="unlimited"}'
        values: 0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="QuorateQuotaNearlyReached", instance="bad"}'
            value: 1
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateQuotaNearlyReached", instance="bad"}'
            value: 1
          - labels: '{alertname="QuorateQuotaReached", instance="bad"}'
            value: 1

  - name: the data outgrows the memory
    input_series:
      - series: 'quorate_memory_needed_bytes{instance="bad"}'
        values: 90x30
      - series: 'quorate_memory_limit_bytes{instance="bad"}'
        values: 100x30
      - series: 'quorate_memory_needed_bytes{instance="good"}'
        values: 70x30
      - series: 'quorate_memory_limit_bytes{instance="good"}'
        values: 100x30
      - series: 'quorate_memory_needed_bytes{instance="unknown"}'
        values: 70x30
      - series: 'quorate_memory_limit_bytes{instance="unknown"}'
        values: 0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="QuorateMemoryShort", instance="bad"}'
            value: 1

  - name: the quota refuses a large write
    input_series:
      - series: 'quorate_quota_refusals_total{instance="bad"}'
        values: 0x18 1x11
      - series: 'quorate_quota_refusals_total{instance="good"}'
        values: 7x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateQuotaReached", instance="bad"}'
            value: 1

  - name: a full disk
    input_series:
      - series: 'quorate_disk_full{instance="bad"}'
        values: 1x30
      - series: 'quorate_disk_full{instance="good"}'
        values: 0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateDiskFull", instance="bad"}'
            value: 1

  - name: little free space
    input_series:
      - series: 'quorate_disk_free_bytes{instance="bad"}'
        values: 5e8x30
      - series: 'quorate_disk_free_bytes{instance="good"}'
        values: 5e9x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateDiskFills", instance="bad"}'
            value: 1

  - name: failing checkpoints
    input_series:
      - series: 'quorate_checkpoints_failed_total{instance="bad"}'
        values: 0+1x30
      - series: 'quorate_checkpoints_failed_total{instance="good"}'
        values: 1x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateCheckpointsFail", instance="bad"}'
            value: 1

  - name: v2 requests fail
    input_series:
      - series: 'etcd_http_received_total{instance="bad"}'
        values: 0+100x30
      - series: 'etcd_http_received_total{instance="good"}'
        values: 0+100x30
      - series: 'etcd_http_failed_total{instance="bad", code="503"}'
        values: 0+10x30
      - series: 'etcd_http_failed_total{instance="good", code="404"}'
        values: 0+50x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateRequestsRefused", instance="bad"}'
            value: 1

  - name: v3 calls fail
    input_series:
      - series: 'quorate_build_info{instance="bad"}'
        values: 1x30
      - series: 'quorate_build_info{instance="good"}'
        values: 1x30
      - series: 'grpc_server_handled_total{instance="bad", grpc_type="unary", grpc_code="OK"}'
        values: 0+90x30
      - series: 'grpc_server_handled_total{instance="bad", grpc_type="unary", grpc_code="Unavailable"}'
        values: 0+10x30
      - series: 'grpc_server_handled_total{instance="good", grpc_type="unary", grpc_code="NotFound"}'
        values: 0+90x30
      - series: 'grpc_server_handled_total{instance="good", grpc_type="bidi_stream", grpc_code="Unavailable"}'
        values: 0+90x30
      - series: 'grpc_server_handled_total{instance="unrelated", grpc_type="unary", grpc_code="Internal"}'
        values: 0+10x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateV3RequestsFail", instance="bad"}'
            value: 1

  - name: slow v3 calls
    input_series:
      - series: 'quorate_build_info{instance="bad"}'
        values: 1x30
      - series: 'quorate_build_info{instance="good"}'
        values: 1x30
      - series: 'grpc_server_handling_seconds_bucket{instance="bad", grpc_service="etcdserverpb.KV", le="0.128"}'
        values: 0+50x30
      - series: 'grpc_server_handling_seconds_bucket{instance="good", grpc_service="etcdserverpb.KV", le="0.128"}'
        values: 0+100x30
      - series: 'grpc_server_handling_seconds_bucket{instance="bad", grpc_service="etcdserverpb.KV", le="1.024"}'
        values: 0+100x30
      - series: 'grpc_server_handling_seconds_bucket{instance="good", grpc_service="etcdserverpb.KV", le="1.024"}'
        values: 0+100x30
      - series: 'grpc_server_handling_seconds_bucket{instance="bad", grpc_service="etcdserverpb.KV", le="+Inf"}'
        values: 0+100x30
      - series: 'grpc_server_handling_seconds_bucket{instance="good", grpc_service="etcdserverpb.KV", le="+Inf"}'
        values: 0+100x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateV3RequestsSlow", instance="bad"}'
            value: 1

  - name: slow v2 requests
    input_series:
      - series: 'etcd_http_successful_duration_seconds_bucket{instance="bad", le="0.128"}'
        values: 0+50x30
      - series: 'etcd_http_successful_duration_seconds_bucket{instance="good", le="0.128"}'
        values: 0+100x30
      - series: 'etcd_http_successful_duration_seconds_bucket{instance="bad", le="1.024"}'
        values: 0+100x30
      - series: 'etcd_http_successful_duration_seconds_bucket{instance="good", le="1.024"}'
        values: 0+100x30
      - series: 'etcd_http_successful_duration_seconds_bucket{instance="bad", le="+Inf"}'
        values: 0+100x30
      - series: 'etcd_http_successful_duration_seconds_bucket{instance="good", le="+Inf"}'
        values: 0+100x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateV2RequestsSlow", instance="bad"}'
            value: 1

  - name: certificates with 10 days, 1 day, no time and 30 days left
    input_series:
      - series: 'quorate_certificate_expiry_seconds{instance="soon"}'
        values: 864000x30
      - series: 'quorate_certificate_expiry_seconds{instance="bad"}'
        values: 86400x30
      - series: 'quorate_certificate_expiry_seconds{instance="expired"}'
        values: 0x30
      - series: 'quorate_certificate_expiry_seconds{instance="good"}'
        values: 2592000x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateCertificateExpiresSoon", instance="soon"}'
            value: 1
          - labels: '{alertname="QuorateCertificateExpiresSoon", instance="bad"}'
            value: 1
          - labels: '{alertname="QuorateCertificateExpiresSoon", instance="expired"}'
            value: 1
          - labels: '{alertname="QuorateCertificateExpires", instance="bad"}'
            value: 1
          - labels: '{alertname="QuorateCertificateExpires", instance="expired"}'
            value: 1

  - name: certificates for one day, with 8, 4 and 2 hours left
    input_series:
      - series: 'quorate_certificate_expiry_seconds{instance="good"}'
        values: 28800x30
      - series: 'quorate_certificate_lifetime_seconds{instance="good"}'
        values: 86400x30
      - series: 'quorate_certificate_expiry_seconds{instance="soon"}'
        values: 14400x30
      - series: 'quorate_certificate_lifetime_seconds{instance="soon"}'
        values: 86400x30
      - series: 'quorate_certificate_expiry_seconds{instance="bad"}'
        values: 7200x30
      - series: 'quorate_certificate_lifetime_seconds{instance="bad"}'
        values: 86400x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateCertificateExpiresSoon", instance="soon"}'
            value: 1
          - labels: '{alertname="QuorateCertificateExpiresSoon", instance="bad"}'
            value: 1
          - labels: '{alertname="QuorateCertificateExpires", instance="bad"}'
            value: 1

  - name: peer handshakes fail
    input_series:
      - series: 'quorate_peer_refused_total{instance="bad", reason="tls"}'
        values: 0+1x30
      - series: 'quorate_peer_refused_total{instance="good", reason="tls"}'
        values: 3x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuoratePeerCertificates", instance="bad"}'
            value: 1

  - name: peers are refused
    input_series:
      - series: 'quorate_peer_refused_total{instance="bad", reason="cluster"}'
        values: 0+1x30
      - series: 'quorate_peer_refused_total{instance="good", reason="cluster"}'
        values: 3x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuoratePeersRefused", instance="bad"}'
            value: 1

  - name: log lines are dropped
    input_series:
      - series: 'quorate_log_lines_dropped_total{instance="bad"}'
        values: 0+1x30
      - series: 'quorate_log_lines_dropped_total{instance="good"}'
        values: 3x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateLogLinesDropped", instance="bad"}'
            value: 1

  - name: few file descriptors are left
    input_series:
      - series: 'quorate_build_info{instance="bad"}'
        values: 1x30
      - series: 'quorate_build_info{instance="good"}'
        values: 1x30
      - series: 'process_open_fds{instance="bad"}'
        values: 900x30
      - series: 'process_open_fds{instance="good"}'
        values: 100x30
      - series: 'process_max_fds{instance="bad"}'
        values: 1000x30
      - series: 'process_max_fds{instance="good"}'
        values: 1000x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateFilesRunOut", instance="bad"}'
            value: 1

  - name: a backup process goes down, which is not a member's failure
    input_series:
      - series: 'up{job="quorate-backup", instance="bad"}'
        values: 1 1 0x30
      - series: 'quorate_backup_lag_seconds{job="quorate-backup", instance="bad"}'
        values: 1 1 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateBackupDown"}'
            value: 1

  - name: a backup is not restorable, has changed its cluster and has a foreign endpoint
    input_series:
      - series: 'quorate_backup_restorable_timestamp_seconds{instance="bad"}'
        values: 0+60x10 0x40
      - series: 'quorate_backup_restorable_timestamp_seconds{instance="ahead"}'
        values: 3600x50
      - series: 'quorate_backup_restorable_timestamp_seconds{instance="good"}'
        values: 0+60x50
      # The process restarts after the change.
      - series: 'quorate_backup_last_cluster_change_timestamp_seconds{instance="bad"}'
        values: 0 60x5 0x45
      - series: 'quorate_backup_last_cluster_change_timestamp_seconds{instance="good"}'
        values: 0x50
      - series: 'quorate_backup_foreign_endpoints{instance="bad"}'
        values: 1x50
      - series: 'quorate_backup_foreign_endpoints{instance="good"}'
        values: 0 1 0x49
    promql_expr_test:
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="QuorateBackupNotRestorable", instance="ahead"}'
            value: 1
          - labels: '{alertname="QuorateBackupNotRestorable", instance="bad"}'
            value: 1
          - labels: '{alertname="QuorateBackupChangedCluster", instance="bad"}'
            value: 1
          - labels: '{alertname="QuorateBackupForeignEndpoint", instance="bad"}'
            value: 1

  - name: a backup lags, has a gap and takes no full backups
    input_series:
      - series: 'quorate_backup_lag_seconds{instance="bad"}'
        values: 0+60x50
      - series: 'quorate_backup_lag_seconds{instance="good"}'
        values: 2x50
      - series: 'quorate_backup_last_gap_timestamp_seconds{instance="bad"}'
        values: 60x50
      - series: 'quorate_backup_last_gap_timestamp_seconds{instance="good"}'
        values: 0x50
      - series: 'quorate_backup_full_failures_total{instance="bad"}'
        values: 0+1x50
      - series: 'quorate_backup_full_failures_total{instance="good"}'
        values: 0 1x50
    promql_expr_test:
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - labels: '{alertname="QuorateBackupLags", instance="bad"}'
            value: 1
          - labels: '{alertname="QuorateBackupGap", instance="bad"}'
            value: 1
          - labels: '{alertname="QuorateFullBackupsFail", instance="bad"}'
            value: 1

  - name: a member's own checks fail
    input_series:
      - series: 'quorate_health{instance="bad", check="certificate"}'
        values: 3x20
      - series: 'quorate_health{instance="empty", check="data"}'
        values: 3x20
      - series: 'quorate_health{instance="good", check="data"}'
        values: 1x20
      - series: 'quorate_health{instance="good", check="backup"}'
        values: 2x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateCheckFails", instance="bad"}'
            value: 1
          - labels: '{alertname="QuorateDataLost", instance="empty"}'
            value: 1

  - name: a connection to a peer keeps breaking
    input_series:
      - series: 'etcd_network_disconnected_peers_total{instance="bad"}'
        values: 0+1x30
      - series: 'etcd_network_disconnected_peers_total{instance="good"}'
        values: 0x14 1x15
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuoratePeerFlaps", instance="bad"}'
            value: 1

  - name: a disk hangs
    input_series:
      - series: 'quorate_disk_operation_seconds{instance="bad"}'
        values: 0+60x30
      - series: 'quorate_disk_operation_seconds{instance="good"}'
        values: 0x19 9 0x9
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateDiskHangs", instance="bad"}'
            value: 1

  - name: errors are logged
    input_series:
      - series: 'quorate_log_errors_total{instance="bad"}'
        values: 0x14 1x15
      - series: 'quorate_log_errors_total{instance="good"}'
        values: 3x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateErrorsLogged", instance="bad"}'
            value: 1

  - name: the audit log stalls
    input_series:
      - series: 'quorate_audit_stalled{instance="bad"}'
        values: 1x30
      - series: 'quorate_audit_stalled{instance="good"}'
        values: 0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateAuditLogStalls", instance="bad"}'
            value: 1

  - name: the audit log has refused requests
    input_series:
      - series: 'quorate_audit_refusals_total{instance="bad"}'
        values: 0x14 1x15
      - series: 'quorate_audit_refusals_total{instance="good"}'
        values: 3x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateAuditRefusals", instance="bad"}'
            value: 1

  - name: a limit refuses clients
    input_series:
      - series: 'quorate_client_limited_total{instance="bad", limit="rate"}'
        values: 0+1x30
      - series: 'quorate_client_limited_total{instance="good", limit="stepped-aside"}'
        values: 0+1x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuorateClientsRefused", instance="bad"}'
            value: 1

  - name: a link loses packets
    input_series:
      - series: 'quorate_peer_packets_lost_total{instance="bad", peer="b"}'
        values: 0+200x30
      - series: 'quorate_peer_packets_sent_total{instance="bad", peer="b"}'
        values: 0+1000x30
      - series: 'quorate_peer_packets_lost_total{instance="good", peer="b"}'
        values: 0+10x30
      - series: 'quorate_peer_packets_sent_total{instance="good", peer="b"}'
        values: 0+1000x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="QuoratePacketLoss", instance="bad"}'
            value: 1

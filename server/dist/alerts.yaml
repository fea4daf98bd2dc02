# Prometheus alerting rules; list this file under rule_files. See docs/operations.md.
groups:
  - name: quorate
    rules:
      - alert: QuorateNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: >-
            Writes and linearizable reads are blocked on this member. Check that a majority of the
            members is running and connected.

      - alert: QuorateLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 4
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} sees frequent leader changes"
          description: >-
            Each change stalls clients for about one election timeout. Check for slow disks, network
            latency and CPU starvation.

      - alert: QuorateMemberUnreachable
        expr: etcd_network_active_peers == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.peer }}"
          description: >-
            The peer is down, or the network blocks UDP on the peer port.

      - alert: QuorateMemberLags
        expr: quorate_follower_lag_entries > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} log entries behind"
          description: >-
            The follower is down or cannot keep up with writes. The cluster tolerates one failure
            fewer until it catches up.

      - alert: QuorateDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "WAL fsync on {{ $labels.instance }} takes {{ $value }} s"
          description: >-
            Writes wait for fsync. Check for competing I/O or a failing disk.

      - alert: QuorateQuotaNearlyReached
        expr: quorate_live_bytes > 0.9 * (etcd_server_quota_backend_bytes > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The live data on {{ $labels.instance }} is above 90% of the quota"
          description: >-
            Writes that add data will be refused. Delete keys or raise --quota-backend-bytes.

      - alert: QuorateDiskFull
        expr: quorate_disk_full == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: >-
            The member refuses new data but still serves reads. It recovers automatically once space
            is freed.

      - alert: QuorateDiskFills
        expr: quorate_disk_free_bytes < 1073741824
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left"
          description: >-
            Writes will be refused when it is full. Free space or lower --history-bytes.

      - alert: QuorateCheckpointsFail
        expr: increase(quorate_checkpoints_failed_total[30m]) > 1
        labels:
          severity: warning
        annotations:
          summary: "Checkpoints are failing on {{ $labels.instance }}"
          description: >-
            No data is lost, but the WAL grows until a checkpoint succeeds. See the member's log for
            the cause.

      - alert: QuorateRequestsRefused
        expr: >-
          sum by (instance) (rate(etcd_http_failed_total{code=~"5.."}[5m]))
          / sum by (instance) (rate(etcd_http_received_total[5m])) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of requests"
          description: >-
            Check for a lost quorum, a full disk or overload.

      - alert: QuoratePeerCertificates
        expr: increase(quorate_peer_refused_total{reason=~"tls.*"}[10m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Peer TLS handshakes are failing on {{ $labels.instance }}"
          description: >-
            Reason: {{ $labels.reason }}. Established connections keep working, so an outage may
            follow only at the next restart. The log names the peer.

      - alert: QuoratePeersRefused
        expr: increase(quorate_peer_refused_total{reason!~"tls.*"}[10m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Peer connections are being refused on {{ $labels.instance }}"
          description: >-
            Reason: {{ $labels.reason }}. The peer has a wiped disk, belongs to another cluster or
            is unknown. The log names it.

      - alert: QuorateFilesRunOut
        expr: process_open_fds / process_max_fds > 0.8 and on (instance) quorate_build_info
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors"
          description: >-
            Each client connection uses one. Raise LimitNOFILE or lower --max-connections.

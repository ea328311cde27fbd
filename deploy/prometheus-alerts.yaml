# Alerts for Prometheus, of servers scraped as the job `dqlite-py`. In prometheus.yml:
#   rule_files: [prometheus-alerts.yaml]
groups:
  - name: dqlite-py
    rules:
      - alert: ServerDown
        expr: up{job="dqlite-py"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: Look at its log and start it. If the machine is lost, replace the member.
      - alert: NoLeader
        expr: etcd_server_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader, so nothing can be written there"
          description: Start enough servers for a majority. If they run, `dqlite-py status --cluster` says whether they reach each other.
      - alert: Alarm
        expr: etcd_debugging_server_alarms > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has the alarm {{ $labels.alarm_type }}, so writes are refused"
          description: The status page and `dqlite-py status` say what to do.
      - alert: WritesFail
        expr: rate(etcd_server_proposals_failed_total[5m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Writes asked of {{ $labels.instance }} are not known to be committed"
          description: See whether there is a leader, and how long disks and network take.
      - alert: MemberBehind
        expr: >-
          max by (job) (etcd_server_proposals_applied_total)
          - on (job) group_right () etcd_server_proposals_applied_total > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} writes behind"
          description: It can not take over now. Its log says what it waits for.
      - alert: LeaderChangesOften
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen several leaders in a quarter of an hour"
          description: A disk or a network stalls, or the processor is busy. Raise `--election-timeout` on all servers, or give them more.
      - alert: SlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes half a second for a write"
          description: Something else writes there, or it wears out. Every write waits for a majority's disks.
      - alert: NearQuota
        expr: etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8
        labels: {severity: warning}
        annotations:
          summary: "The keys on {{ $labels.instance }} take {{ $value | humanizePercentage }} of the quota"
          description: Nothing can be put when it is full. Make room, or raise `--quota-backend-bytes`.
      - alert: DiskNearlyFull
        expr: >-
          (dqlite_disk_available_bytes < 2 * dqlite_disk_sql_floor_bytes
          or dqlite_disk_available_bytes < 0.1 * dqlite_disk_size_bytes)
          unless dqlite_disk_available_bytes < 1.125 * dqlite_disk_sql_floor_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left"
          description: Free space on that disk or delete data before the cluster refuses writes.
      - alert: DiskFull
        expr: dqlite_disk_available_bytes < 1.125 * dqlite_disk_sql_floor_bytes
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, so SQL databases cannot grow"
          description: Puts will be refused next. Free space on that disk or delete data; writes then resume by themselves.
      - alert: DamagedPage
        expr: increase(dqlite_damaged_pages_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A database file on {{ $labels.instance }} was not what was written there"
          description: The server has taken another one's file. Look at its disk.
      - alert: SnapshotFails
        expr: increase(dqlite_snapshot_failures_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A scheduled snapshot has failed on {{ $labels.instance }}"
          description: Its log says why. BackupFailing fires as well unless a retry has succeeded.
      - alert: BackupFailing
        expr: dqlite_backup_failing{operation!="retention"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write backups ({{ $labels.operation }}) to --{{ $labels.destination }}"
          description: Run `dqlite-py status` for the error. Check that the destination is reachable, writable and not full.
      - alert: BackupOverdue
        expr: dqlite_backup_overdue == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Backups ({{ $labels.operation }}) of {{ $labels.instance }} to --{{ $labels.destination }} are overdue"
          description: The destination hangs or is too slow, or the cluster has no leader. Recent changes are not backed up.
      - alert: BackupRetentionFailing
        expr: dqlite_backup_failing{operation="retention"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot delete old backups in --{{ $labels.destination }}"
          description: The destination will fill up. Run `dqlite-py status` for the error.
      - alert: BackupClockUnreliable
        expr: dqlite_backup_clock_unreliable == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Changes on {{ $labels.instance }} get no reliable commit time"
          description: A rewind to a time in this period will be refused. Synchronize the clocks of all members with NTP.
      - alert: CertificateEnds
        expr: dqlite_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.subject }} of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: Sign it anew into the same files. The server takes it without a restart.
      - alert: FewFilesLeft
        expr: os_fd_used / os_fd_limit > 0.8
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has nearly all files open that it may"
          description: Raise `LimitNOFILE`, or see who opens so many connections.
      - alert: WitnessBehind
        expr: dqlite_witness_covers_servers == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The witness {{ $labels.instance }} lacks what a server lacks too"
          description: Until it has caught up, the site can not lose the other server. See the log of both.

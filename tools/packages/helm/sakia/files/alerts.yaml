# Prometheus alert rules. docs/operations/alerts.md has the runbook entry of each.
#
# The rules expect one scrape job per cluster, which covers its brokers and controllers and whose name begins with
# `sakia`. This file is in the chart because Helm packages only the chart's own directory.
groups:
  - name: sakia-availability
    rules:
      - alert: SakiaNodeDown
        expr: up{job=~"sakia.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: docs/operations/alerts.md#sakianodedown

      - alert: SakiaNodeRestarting
        expr: changes(process_start_time_seconds{job=~"sakia.*"}[30m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted at least three times in 30 minutes."
          runbook: docs/operations/alerts.md#sakianoderestarting

      - alert: SakiaNoActiveController
        expr: |
          count by (job) (up{job=~"sakia.*"})
          unless on (job) kafka_controller_kafkacontroller_activecontrollercount{job=~"sakia.*"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no active controller."
          runbook: docs/operations/alerts.md#sakianoactivecontroller

      - alert: SakiaBrokerFenced
        expr: |
          max by (job) (kafka_controller_kafkacontroller_fencedbrokercount{job=~"sakia.*"}
            and on (job, instance) kafka_controller_kafkacontroller_activecontrollercount{job=~"sakia.*"} == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has fenced brokers."
          runbook: docs/operations/alerts.md#sakiabrokerfenced

      - alert: SakiaOfflinePartitions
        expr: |
          max by (job) (kafka_controller_kafkacontroller_offlinepartitionscount{job=~"sakia.*"}
            and on (job, instance) kafka_controller_kafkacontroller_activecontrollercount{job=~"sakia.*"} == 1) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has partitions without a leader."
          runbook: docs/operations/alerts.md#sakiaofflinepartitions

      - alert: SakiaUnderMinIsr
        expr: kafka_server_replicamanager_underminisrpartitioncount{job=~"sakia.*"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} leads partitions that have too few in-sync replicas for acks=all."
          runbook: docs/operations/alerts.md#sakiaunderminisr

      - alert: SakiaUnderReplicated
        expr: kafka_server_replicamanager_underreplicatedpartitions{job=~"sakia.*"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} leads under-replicated partitions."
          runbook: docs/operations/alerts.md#sakiaunderreplicated

      - alert: SakiaUncleanLeaderElection
        expr: |
          sum by (job) (
            increase(kafka_controller_controllerstats_uncleanleaderelections_total{job=~"sakia.*"}[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has elected a leader that may be missing acknowledged records."
          runbook: docs/operations/alerts.md#sakiauncleanleaderelection

  - name: sakia-disks
    rules:
      - alert: SakiaLogDirectoryOffline
        expr: kafka_log_logmanager_offlinelogdirectorycount{job=~"sakia.*"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A log directory of {{ $labels.instance }} has failed."
          runbook: docs/operations/alerts.md#sakialogdirectoryoffline

      - alert: SakiaLogDirectoryFull
        expr: sakia_log_dirs_full{job=~"sakia.*"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A log directory of {{ $labels.instance }} is full."
          runbook: docs/operations/alerts.md#sakialogdirectoryfull

      - alert: SakiaLogDirectoryFilling
        expr: sakia_log_dir_free_bytes{job=~"sakia.*"} / sakia_log_dir_size_bytes{job=~"sakia.*"} < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.log_dir }} of {{ $labels.instance }} has less than 10% of its space free."
          runbook: docs/operations/alerts.md#sakialogdirectoryfilling

      - alert: SakiaDriveSlow
        expr: |
          max by (job, instance, log_dir) (
            rate(sakia_drive_request_seconds_total{job=~"sakia.*"}[5m])
            / rate(sakia_drive_requests_total{job=~"sakia.*"}[5m]) > 0.1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The drive of {{ $labels.log_dir }} on {{ $labels.instance }} takes over 100 ms per request."
          runbook: docs/operations/alerts.md#sakiadriveslow

      - alert: SakiaDriveStalled
        expr: |
          min_over_time(sakia_drive_requests_in_flight{job=~"sakia.*"}[2m]) > 0
          and sum without (operation) (rate(sakia_drive_bytes_total{job=~"sakia.*"}[2m])) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The drive of {{ $labels.log_dir }} on {{ $labels.instance }} completes no requests."
          runbook: docs/operations/alerts.md#sakiadrivestalled

      - alert: SakiaCompactionFailing
        expr: kafka_log_logcleanermanager_uncleanable_partitions_count{job=~"sakia.*"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compact some partitions."
          runbook: docs/operations/alerts.md#sakiacompactionfailing

  - name: sakia-object-stores
    rules:
      - alert: SakiaStoreUnavailable
        expr: sakia_store_unavailable{job=~"sakia.*"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the store {{ $labels.store }}."
          runbook: docs/operations/alerts.md#sakiastoreunavailable

      - alert: SakiaStoreForeign
        expr: sakia_store_foreign{job=~"sakia.*"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The store {{ $labels.store }} of {{ $labels.instance }} does not belong to the cluster."
          runbook: docs/operations/alerts.md#sakiastoreforeign

      - alert: SakiaDirectReplication
        expr: sakia_wal_fallback_partitions{job=~"sakia.*"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Partitions of {{ $labels.instance }} have fallen back to direct replication."
          runbook: docs/operations/alerts.md#sakiadirectreplication

      - alert: SakiaWalUploadsSlow
        expr: |
          histogram_quantile(0.99,
            sum by (job, instance, le) (rate(sakia_wal_publish_age_seconds_bucket{job=~"sakia.*"}[5m]))) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Records of {{ $labels.instance }} take more than 500 ms to reach the remote WAL."
          runbook: docs/operations/alerts.md#sakiawaluploadsslow

      - alert: SakiaWalLosesMoney
        expr: |
          (
            sum by (job) (rate(sakia_cost_wal_dollars_total{job=~"sakia.*"}[6h]))
            - sum by (job) (rate(sakia_cost_avoided_dollars_total{job=~"sakia.*"}[6h]))
          ) * 86400 > 1
          unless on (job) rate(sakia_wal_replicated_bytes_total{job=~"sakia.*",zone="unknown"}[6h]) > 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "The remote WAL of {{ $labels.job }} costs over $1 a day more than it saves."
          runbook: docs/operations/alerts.md#sakiawallosesmoney

      - alert: SakiaTieringBehind
        expr: |
          sum by (job, instance) (
            min_over_time(kafka_server_brokertopicmetrics_remotecopylagsegments{job=~"sakia.*"}[15m])) > 10
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is behind with its uploads to tiered storage."
          runbook: docs/operations/alerts.md#sakiatieringbehind

      - alert: SakiaBackupOutdated
        expr: max by (job, instance) (sakia_backup_age_seconds{job=~"sakia.*"}) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The backups of {{ $labels.instance }} are more than five minutes out of date."
          runbook: docs/operations/alerts.md#sakiabackupoutdated

  - name: sakia-load-and-clients
    rules:
      - alert: SakiaShardSaturated
        expr: rate(sakia_shard_time_seconds_total{job=~"sakia.*",state="busy"}[5m]) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} is more than 90% busy."
          runbook: docs/operations/alerts.md#sakiashardsaturated

      - alert: SakiaShardStarved
        expr: avg_over_time(sakia_shard_starved{job=~"sakia.*"}[5m]) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.instance }} is starved of CPU time."
          runbook: docs/operations/alerts.md#sakiashardstarved

      - alert: SakiaConsumerLagging
        # The range bridges the gap between two series when the group's coordinator moves.
        expr: max by (job, group, topic) (max_over_time(sakia_group_lag_seconds{job=~"sakia.*"}[2m])) > 900
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The group {{ $labels.group }} is more than 15 minutes behind in {{ $labels.topic }}."
          runbook: docs/operations/alerts.md#sakiaconsumerlagging

      - alert: SakiaLimitAlmostReached
        expr: sakia_limit_usage_ratio{job=~"sakia.*"} >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses at least 80% of {{ $labels.setting }}."
          runbook: docs/operations/alerts.md#sakialimitalmostreached

      - alert: SakiaTieredLogGap
        expr: sakia_tier_partitions_with_gaps{job=~"sakia.*"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a partition with a gap in tiered storage."
          runbook: docs/operations/alerts.md#sakiatieredloggap

      - alert: SakiaMirrorStalled
        expr: sakia_mirror_stalled_partitions{job=~"sakia.*"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has mirrored partitions that are not being copied."
          runbook: docs/operations/alerts.md#sakiamirrorstalled

      - alert: SakiaHangingTransaction
        expr: kafka_server_replicamanager_partitionswithlatetransactionscount{job=~"sakia.*"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a transaction that is open beyond the maximum timeout."
          runbook: docs/operations/alerts.md#sakiahangingtransaction

      - alert: SakiaFileDescriptorsLow
        expr: process_open_fds{job=~"sakia.*"} / process_max_fds{job=~"sakia.*"} > 0.85
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 85% of its open file limit."
          runbook: docs/operations/alerts.md#sakiafiledescriptorslow

      - alert: SakiaCertificateExpiring
        expr: sakia_tls_certificate_expiry_timestamp_seconds{job=~"sakia.*"} - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.endpoint }} of {{ $labels.instance }} expires within 14 days."
          runbook: docs/operations/alerts.md#sakiacertificateexpiring

      - alert: SakiaFallbackIoDriver
        expr: sakia_io_driver{job=~"sakia.*",driver="epoll"} == 1
        for: 5m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} runs without io_uring."
          runbook: docs/operations/alerts.md#sakiafallbackiodriver

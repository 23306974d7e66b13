# Run with `promtool test rules alerts_test.yaml`. Each alert must fire for the job `sakia`, and stay silent for the job
# `sakia-healthy`.
rule_files: [alerts.yaml]
evaluation_interval: 5m

tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="sakia",instance="a"}', values: 0x99}
      - {series: 'up{job="sakia-healthy",instance="a"}', values: 1x99}
    alert_rule_test:
      - alertname: SakiaNodeDown
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: Prometheus cannot scrape a.
              runbook: docs/operations/alerts.md#sakianodedown

  - interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="sakia",instance="a"}', values: 1+1x99}
      - {series: 'process_start_time_seconds{job="sakia-healthy",instance="a"}', values: 1x80 2x19}
    alert_rule_test:
      - alertname: SakiaNodeRestarting
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: a has restarted at least three times in 30 minutes.
              runbook: docs/operations/alerts.md#sakianoderestarting

  - interval: 1m
    input_series:
      - {series: 'up{job="sakia",instance="a"}', values: 1x99}
      - {series: 'kafka_controller_kafkacontroller_activecontrollercount{job="sakia",instance="a"}', values: 0x99}
      - {series: 'up{job="sakia-healthy",instance="a"}', values: 1x99}
      - series: kafka_controller_kafkacontroller_activecontrollercount{job="sakia-healthy",instance="a"}
        values: 1x99
    alert_rule_test:
      - alertname: SakiaNoActiveController
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: critical, job: sakia}
            exp_annotations:
              summary: sakia has no active controller.
              runbook: docs/operations/alerts.md#sakianoactivecontroller

  - interval: 1m
    input_series:
      - {series: 'kafka_controller_kafkacontroller_fencedbrokercount{job="sakia",instance="a"}', values: 1x99}
      - {series: 'kafka_controller_kafkacontroller_activecontrollercount{job="sakia",instance="a"}', values: 1x99}
      - {series: 'kafka_controller_kafkacontroller_fencedbrokercount{job="sakia-healthy",instance="a"}', values: 1x99}
      - series: kafka_controller_kafkacontroller_activecontrollercount{job="sakia-healthy",instance="a"}
        values: 0x99
    alert_rule_test:
      - alertname: SakiaBrokerFenced
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia}
            exp_annotations:
              summary: sakia has fenced brokers.
              runbook: docs/operations/alerts.md#sakiabrokerfenced

  - interval: 1m
    input_series:
      - {series: 'kafka_controller_kafkacontroller_offlinepartitionscount{job="sakia",instance="a"}', values: 2x99}
      - {series: 'kafka_controller_kafkacontroller_activecontrollercount{job="sakia",instance="a"}', values: 1x99}
      - series: kafka_controller_kafkacontroller_offlinepartitionscount{job="sakia-healthy",instance="a"}
        values: 2x99
      - series: kafka_controller_kafkacontroller_activecontrollercount{job="sakia-healthy",instance="a"}
        values: 0x99
    alert_rule_test:
      - alertname: SakiaOfflinePartitions
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: critical, job: sakia}
            exp_annotations:
              summary: sakia has partitions without a leader.
              runbook: docs/operations/alerts.md#sakiaofflinepartitions

  - interval: 1m
    input_series:
      - {series: 'kafka_server_replicamanager_underminisrpartitioncount{job="sakia",instance="a"}', values: 1x99}
      - series: kafka_server_replicamanager_underminisrpartitioncount{job="sakia-healthy",instance="a"}
        values: 0x99
    alert_rule_test:
      - alertname: SakiaUnderMinIsr
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: critical, job: sakia, instance: a}
            exp_annotations:
              summary: a leads partitions that have too few in-sync replicas for acks=all.
              runbook: docs/operations/alerts.md#sakiaunderminisr

  - interval: 1m
    input_series:
      - {series: 'kafka_server_replicamanager_underreplicatedpartitions{job="sakia",instance="a"}', values: 3x99}
      - series: kafka_server_replicamanager_underreplicatedpartitions{job="sakia-healthy",instance="a"}
        values: 0x90 3x9
    alert_rule_test:
      - alertname: SakiaUnderReplicated
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: a leads under-replicated partitions.
              runbook: docs/operations/alerts.md#sakiaunderreplicated

  - interval: 1m
    input_series:
      - series: kafka_controller_controllerstats_uncleanleaderelections_total{job="sakia",instance="a"}
        values: 0x90 1x9
      - series: kafka_controller_controllerstats_uncleanleaderelections_total{job="sakia-healthy",instance="a"}
        values: 1x99
    alert_rule_test:
      - alertname: SakiaUncleanLeaderElection
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: critical, job: sakia}
            exp_annotations:
              summary: sakia has elected a leader that may be missing acknowledged records.
              runbook: docs/operations/alerts.md#sakiauncleanleaderelection

  - interval: 1m
    input_series:
      - {series: 'kafka_log_logmanager_offlinelogdirectorycount{job="sakia",instance="a"}', values: 1x99}
      - {series: 'kafka_log_logmanager_offlinelogdirectorycount{job="sakia-healthy",instance="a"}', values: 0x99}
    alert_rule_test:
      - alertname: SakiaLogDirectoryOffline
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: critical, job: sakia, instance: a}
            exp_annotations:
              summary: A log directory of a has failed.
              runbook: docs/operations/alerts.md#sakialogdirectoryoffline

  - interval: 1m
    input_series:
      - {series: 'sakia_log_dirs_full{job="sakia",instance="a"}', values: 1x99}
      - {series: 'sakia_log_dirs_full{job="sakia-healthy",instance="a"}', values: 0x99}
    alert_rule_test:
      - alertname: SakiaLogDirectoryFull
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: critical, job: sakia, instance: a}
            exp_annotations:
              summary: A log directory of a is full.
              runbook: docs/operations/alerts.md#sakialogdirectoryfull

  - interval: 1m
    input_series:
      - series: sakia_log_dir_free_bytes{job="sakia",instance="a",log_dir="/d"}
        values: 9x99
      - series: sakia_log_dir_size_bytes{job="sakia",instance="a",log_dir="/d"}
        values: 100x99
      - series: sakia_log_dir_free_bytes{job="sakia-healthy",instance="a",log_dir="/d"}
        values: 14x99
      - series: sakia_log_dir_size_bytes{job="sakia-healthy",instance="a",log_dir="/d"}
        values: 100x99
    alert_rule_test:
      - alertname: SakiaLogDirectoryFilling
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a, log_dir: /d}
            exp_annotations:
              summary: /d of a has less than 10% of its space free.
              runbook: docs/operations/alerts.md#sakialogdirectoryfilling

  - interval: 1m
    input_series:
      - series: sakia_drive_request_seconds_total{job="sakia",instance="a",log_dir="/d",device="sda",operation="write"}
        values: 0+200x99
      - series: sakia_drive_requests_total{job="sakia",instance="a",log_dir="/d",device="sda",operation="write"}
        values: 0+1000x99
      - series: sakia_drive_request_seconds_total{job="sakia-healthy",instance="a",device="sda",operation="write"}
        values: 0+200x99
      - series: sakia_drive_requests_total{job="sakia-healthy",instance="a",device="sda",operation="write"}
        values: 0+100000x99
      - series: sakia_drive_request_seconds_total{job="sakia-healthy",instance="a",device="sda",operation="read"}
        values: 5x99
      - series: sakia_drive_requests_total{job="sakia-healthy",instance="a",device="sda",operation="read"}
        values: 5x99
    alert_rule_test:
      - alertname: SakiaDriveSlow
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a, log_dir: /d}
            exp_annotations:
              summary: The drive of /d on a takes over 100 ms per request.
              runbook: docs/operations/alerts.md#sakiadriveslow

  - interval: 1m
    input_series:
      - series: sakia_drive_requests_in_flight{job="sakia",instance="a",log_dir="/d",device="sda"}
        values: 3x99
      - series: sakia_drive_bytes_total{job="sakia",instance="a",log_dir="/d",device="sda",operation="write"}
        values: 500x99
      - series: sakia_drive_requests_in_flight{job="sakia-healthy",instance="a",log_dir="/d",device="sda"}
        values: 3x99
      - series: sakia_drive_bytes_total{job="sakia-healthy",instance="a",log_dir="/d",device="sda",operation="write"}
        values: 0+500x99
      - series: sakia_drive_requests_in_flight{job="sakia-healthy",instance="a",device="idle"}
        values: 0x99
      - series: sakia_drive_bytes_total{job="sakia-healthy",instance="a",device="idle",operation="write"}
        values: 500x99
    alert_rule_test:
      - alertname: SakiaDriveStalled
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: critical, job: sakia, instance: a, log_dir: /d, device: sda}
            exp_annotations:
              summary: The drive of /d on a completes no requests.
              runbook: docs/operations/alerts.md#sakiadrivestalled

  - interval: 1m
    input_series:
      - {series: 'kafka_log_logcleanermanager_uncleanable_partitions_count{job="sakia",instance="a"}', values: 1x99}
      - series: kafka_log_logcleanermanager_uncleanable_partitions_count{job="sakia-healthy",instance="a"}
        values: 0x99
    alert_rule_test:
      - alertname: SakiaCompactionFailing
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: a cannot compact some partitions.
              runbook: docs/operations/alerts.md#sakiacompactionfailing

  - interval: 1m
    input_series:
      - {series: 'sakia_store_unavailable{job="sakia",instance="a",store="wal0"}', values: 1x99}
      - {series: 'sakia_store_unavailable{job="sakia-healthy",instance="a",store="wal0"}', values: 0x99}
    alert_rule_test:
      - alertname: SakiaStoreUnavailable
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a, store: wal0}
            exp_annotations:
              summary: a cannot use the store wal0.
              runbook: docs/operations/alerts.md#sakiastoreunavailable

  - interval: 1m
    input_series:
      - {series: 'sakia_store_foreign{job="sakia",instance="a",store="wal0"}', values: 1x99}
      - {series: 'sakia_store_foreign{job="sakia-healthy",instance="a",store="wal0"}', values: 0x99}
    alert_rule_test:
      - alertname: SakiaStoreForeign
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: critical, job: sakia, instance: a, store: wal0}
            exp_annotations:
              summary: The store wal0 of a does not belong to the cluster.
              runbook: docs/operations/alerts.md#sakiastoreforeign

  - interval: 1m
    input_series:
      - {series: 'sakia_wal_fallback_partitions{job="sakia",instance="a"}', values: 4x99}
      - {series: 'sakia_wal_fallback_partitions{job="sakia-healthy",instance="a"}', values: 0x90 4x9}
    alert_rule_test:
      - alertname: SakiaDirectReplication
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: Partitions of a have fallen back to direct replication.
              runbook: docs/operations/alerts.md#sakiadirectreplication

  - interval: 1m
    input_series:
      - {series: 'sakia_wal_publish_age_seconds_bucket{job="sakia",instance="a",le="0.25"}', values: 0+50x99}
      - {series: 'sakia_wal_publish_age_seconds_bucket{job="sakia",instance="a",le="1"}', values: 0+100x99}
      - {series: 'sakia_wal_publish_age_seconds_bucket{job="sakia",instance="a",le="+Inf"}', values: 0+100x99}
      - {series: 'sakia_wal_publish_age_seconds_bucket{job="sakia-healthy",instance="a",le="0.25"}', values: 0+100x99}
      - {series: 'sakia_wal_publish_age_seconds_bucket{job="sakia-healthy",instance="a",le="1"}', values: 0+100x99}
      - {series: 'sakia_wal_publish_age_seconds_bucket{job="sakia-healthy",instance="a",le="+Inf"}', values: 0+100x99}
    alert_rule_test:
      - alertname: SakiaWalUploadsSlow
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: Records of a take more than 500 ms to reach the remote WAL.
              runbook: docs/operations/alerts.md#sakiawaluploadsslow

  - interval: 1m
    input_series:
      - {series: 'sakia_cost_wal_dollars_total{job="sakia",instance="a"}', values: 0+0.02x99}
      - {series: 'sakia_cost_avoided_dollars_total{job="sakia",instance="a"}', values: 0+0.01x99}
      - {series: 'sakia_cost_wal_dollars_total{job="sakia-healthy",instance="a"}', values: 0+0.02x99}
      - {series: 'sakia_cost_avoided_dollars_total{job="sakia-healthy",instance="a"}', values: 0x99}
      - {series: 'sakia_wal_replicated_bytes_total{job="sakia-healthy",instance="a",zone="unknown"}', values: 0+1x99}
    alert_rule_test:
      - alertname: SakiaWalLosesMoney
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: info, job: sakia}
            exp_annotations:
              summary: The remote WAL of sakia costs over $1 a day more than it saves.
              runbook: docs/operations/alerts.md#sakiawallosesmoney

  - interval: 1m
    input_series:
      - series: kafka_server_brokertopicmetrics_remotecopylagsegments{job="sakia",instance="a",topic="t"}
        values: 11x99
      - series: kafka_server_brokertopicmetrics_remotecopylagsegments{job="sakia-healthy",instance="a",topic="t"}
        values: 2x99
    alert_rule_test:
      - alertname: SakiaTieringBehind
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: a is behind with its uploads to tiered storage.
              runbook: docs/operations/alerts.md#sakiatieringbehind

  - interval: 1m
    input_series:
      - {series: 'sakia_backup_age_seconds{job="sakia",instance="a",kind="offsets"}', values: 0+60x99}
      - {series: 'sakia_backup_age_seconds{job="sakia-healthy",instance="a",kind="offsets"}', values: 30x99}
    alert_rule_test:
      - alertname: SakiaBackupOutdated
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: The backups of a are more than five minutes out of date.
              runbook: docs/operations/alerts.md#sakiabackupoutdated

  - interval: 1m
    input_series:
      - {series: 'sakia_shard_time_seconds_total{job="sakia",instance="a",shard="0",state="busy"}', values: 0+58x99}
      - series: sakia_shard_time_seconds_total{job="sakia-healthy",instance="a",shard="0",state="idle"}
        values: 0+58x99
      - series: sakia_shard_time_seconds_total{job="sakia-healthy",instance="a",shard="0",state="busy"}
        values: 0+2x99
    alert_rule_test:
      - alertname: SakiaShardSaturated
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a, shard: "0", state: busy}
            exp_annotations:
              summary: Shard 0 of a is more than 90% busy.
              runbook: docs/operations/alerts.md#sakiashardsaturated

  - interval: 1m
    input_series:
      - series: sakia_shard_starved{job="sakia",instance="a",shard="0"}
        values: 1x92 0 1x6
      - series: sakia_shard_starved{job="sakia-healthy",instance="a",shard="0"}
        values: 0x93 1x1 0x4
    alert_rule_test:
      - alertname: SakiaShardStarved
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a, shard: "0"}
            exp_annotations:
              summary: Shard 0 of a is starved of CPU time.
              runbook: docs/operations/alerts.md#sakiashardstarved

  - interval: 1m
    input_series:
      - series: sakia_group_lag_seconds{job="sakia",instance="a",group="g",topic="t"}
        values: 0+60x89 stale
      - series: sakia_group_lag_seconds{job="sakia",instance="b",group="g",topic="t"}
        values: _x91 5460+60x8
      - series: sakia_group_lag_seconds{job="sakia-healthy",instance="a",group="g",topic="t"}
        values: 30x99
    alert_rule_test:
      - alertname: SakiaConsumerLagging
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, group: g, topic: t}
            exp_annotations:
              summary: The group g is more than 15 minutes behind in t.
              runbook: docs/operations/alerts.md#sakiaconsumerlagging

  - interval: 1m
    input_series:
      - series: sakia_limit_usage_ratio{job="sakia",instance="a",setting="max.connections"}
        values: 0.8x99
      - series: sakia_limit_usage_ratio{job="sakia-healthy",instance="a",setting="max.connections"}
        values: 0.79x80 1 0.5x6 1x1 0.5x2 1 0.5x4
    alert_rule_test:
      - alertname: SakiaLimitAlmostReached
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a, setting: max.connections}
            exp_annotations:
              summary: a uses at least 80% of max.connections.
              runbook: docs/operations/alerts.md#sakialimitalmostreached

  - interval: 1m
    input_series:
      - series: sakia_tier_partitions_with_gaps{job="sakia",instance="a"}
        values: 1x99
      - series: sakia_tier_partitions_with_gaps{job="sakia-healthy",instance="a"}
        values: 0x99
    alert_rule_test:
      - alertname: SakiaTieredLogGap
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: critical, job: sakia, instance: a}
            exp_annotations:
              summary: a has a partition with a gap in tiered storage.
              runbook: docs/operations/alerts.md#sakiatieredloggap

  - interval: 1m
    input_series:
      - series: sakia_mirror_stalled_partitions{job="sakia",instance="a"}
        values: 1x99
      - series: sakia_mirror_stalled_partitions{job="sakia-healthy",instance="a"}
        values: 0x99
    alert_rule_test:
      - alertname: SakiaMirrorStalled
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: a has mirrored partitions that are not being copied.
              runbook: docs/operations/alerts.md#sakiamirrorstalled

  - interval: 1m
    input_series:
      - series: kafka_server_replicamanager_partitionswithlatetransactionscount{job="sakia",instance="a"}
        values: 1x99
      - series: kafka_server_replicamanager_partitionswithlatetransactionscount{job="sakia-healthy",instance="a"}
        values: 0x99
    alert_rule_test:
      - alertname: SakiaHangingTransaction
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: a has a transaction that is open beyond the maximum timeout.
              runbook: docs/operations/alerts.md#sakiahangingtransaction

  - interval: 1m
    input_series:
      - {series: 'process_open_fds{job="sakia",instance="a"}', values: 90x99}
      - {series: 'process_max_fds{job="sakia",instance="a"}', values: 100x99}
      - {series: 'process_open_fds{job="sakia-healthy",instance="a"}', values: 55x99}
      - {series: 'process_max_fds{job="sakia-healthy",instance="a"}', values: 100x99}
    alert_rule_test:
      - alertname: SakiaFileDescriptorsLow
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a}
            exp_annotations:
              summary: a uses more than 85% of its open file limit.
              runbook: docs/operations/alerts.md#sakiafiledescriptorslow

  - interval: 1m
    input_series:
      - series: sakia_tls_certificate_expiry_timestamp_seconds{job="sakia",instance="a",endpoint="CLIENT"}
        values: 864000x99
      - series: sakia_tls_certificate_expiry_timestamp_seconds{job="sakia-healthy",instance="a",endpoint="CLIENT"}
        values: 8640000x99
    alert_rule_test:
      - alertname: SakiaCertificateExpiring
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: warning, job: sakia, instance: a, endpoint: CLIENT}
            exp_annotations:
              summary: The certificate CLIENT of a expires within 14 days.
              runbook: docs/operations/alerts.md#sakiacertificateexpiring

  - interval: 1m
    input_series:
      - {series: 'sakia_io_driver{job="sakia",instance="a",driver="epoll"}', values: 1x99}
      - {series: 'sakia_io_driver{job="sakia-healthy",instance="a",driver="io_uring"}', values: 1x99}
    alert_rule_test:
      - alertname: SakiaFallbackIoDriver
        eval_time: 95m
        exp_alerts:
          - exp_labels: {severity: info, job: sakia, instance: a, driver: epoll}
            exp_annotations:
              summary: a runs without io_uring.
              runbook: docs/operations/alerts.md#sakiafallbackiodriver

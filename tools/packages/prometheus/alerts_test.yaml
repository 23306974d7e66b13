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

# Three nodes in three zones and a bucket, for trying Sakia on one machine. docs/INSTALL.md explains how to use it.
# Nothing is encrypted or authenticated, so all ports are published on the loopback interface only.
name: sakia

x-container: &container
  image: sakia
  # The image comes from a release's archive. An image of this name in a registry is somebody else's.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt:
    - no-new-privileges:true
    - seccomp=./seccomp.json

x-node: &node
  <<: *container
  depends_on:
    bucket:
      condition: service_healthy
  stop_grace_period: 1m
  healthcheck:
    test: [CMD, curl, -fs, --noproxy, "*", "http://127.0.0.1:9644/ready"]
    interval: 5s
    timeout: 5s
    start_period: 2m

x-config: &config
  SAKIA_PROCESS_ROLES: broker,controller
  SAKIA_CONTROLLER_QUORUM_VOTERS: 1@sakia-1:9093,2@sakia-2:9093,3@sakia-3:9093
  # Clients on the host use HOST. Brokers and clients in other containers use DOCKER.
  SAKIA_LISTENERS: HOST://:9092,DOCKER://:19092,CONTROLLER://:9093
  SAKIA_LISTENER_SECURITY_PROTOCOL_MAP: HOST:PLAINTEXT,DOCKER:PLAINTEXT,CONTROLLER:PLAINTEXT
  SAKIA_INTER_BROKER_LISTENER_NAME: DOCKER
  SAKIA_NUM_PARTITIONS: "6"
  SAKIA_DEFAULT_REPLICATION_FACTOR: "3"
  SAKIA_MIN_INSYNC_REPLICAS: "2"
  # The nodes share one machine, so they must not size themselves for all of it.
  SAKIA_SHARDS: "1"
  SAKIA_SHARD_CPUS: none
  SAKIA_MEMORY_BUDGET_BYTES: 512MiB
  SAKIA_REMOTE_WAL_STORAGE_URL: s3://sakia-wal/wal?endpoint=http://bucket:9000&region=us-east-1&path-style=true
  # The bucket imitates the latency of S3 Express One Zone, so the cost reports use its prices.
  SAKIA_REMOTE_WAL_PRICE_LIST: s3-express
  SAKIA_REMOTE_LOG_STORAGE_SYSTEM_ENABLE: "true"
  SAKIA_REMOTE_LOG_STORAGE_URL: s3://sakia-wal/tier?endpoint=http://bucket:9000&region=us-east-1&path-style=true
  # These are the fixed, public credentials of `sakia bucket`.
  AWS_ACCESS_KEY_ID: sakia
  AWS_SECRET_ACCESS_KEY: sakia-secret
  # The address for commands such as `docker compose exec sakia-1 sakia topic list`.
  SAKIA_BOOTSTRAP_SERVER: 127.0.0.1:19092

services:
  bucket:
    <<: *container
    command: [bucket, --data, /var/lib/sakia/bucket, --host, 0.0.0.0]
    volumes: [bucket:/var/lib/sakia]
    healthcheck:
      test: [CMD, curl, -fs, --noproxy, "*", "http://127.0.0.1:9000/_ledger"]
      interval: 5s
      timeout: 5s
      start_period: 1m

  sakia-1:
    <<: *node
    environment:
      <<: *config
      SAKIA_NODE_ID: "1"
      SAKIA_BROKER_RACK: az1
      SAKIA_ADVERTISED_LISTENERS: HOST://127.0.0.1:9092,DOCKER://sakia-1:19092
    ports: ["127.0.0.1:9092:9092", "127.0.0.1:9645:9644"]
    volumes: [sakia-1:/var/lib/sakia]

  sakia-2:
    <<: *node
    environment:
      <<: *config
      SAKIA_NODE_ID: "2"
      SAKIA_BROKER_RACK: az2
      SAKIA_ADVERTISED_LISTENERS: HOST://127.0.0.1:9192,DOCKER://sakia-2:19092
    ports: ["127.0.0.1:9192:9092", "127.0.0.1:9745:9644"]
    volumes: [sakia-2:/var/lib/sakia]

  sakia-3:
    <<: *node
    environment:
      <<: *config
      SAKIA_NODE_ID: "3"
      SAKIA_BROKER_RACK: az3
      SAKIA_ADVERTISED_LISTENERS: HOST://127.0.0.1:9292,DOCKER://sakia-3:19092
    ports: ["127.0.0.1:9292:9092", "127.0.0.1:9845:9644"]
    volumes: [sakia-3:/var/lib/sakia]

  console:
    <<: *container
    # The console does not need io_uring, so it keeps the default seccomp profile.
    security_opt: ["no-new-privileges:true"]
    # Every visitor can read all records. Remove console.records if you publish the port on another interface.
    command: [console, --listen, "0.0.0.0:8080", -X, console.records=all]
    environment:
      SAKIA_BOOTSTRAP_SERVER: sakia-1:19092,sakia-2:19092,sakia-3:19092
    ports: ["127.0.0.1:9644:8080"]
    healthcheck:
      test: [CMD, curl, -fs, --noproxy, "*", "http://127.0.0.1:8080/health"]
      interval: 5s
      timeout: 5s
      start_period: 1m

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v3.5.0
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - prometheus:/prometheus

  grafana:
    profiles: [monitoring]
    image: grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana-datasource.yaml:/etc/grafana/provisioning/datasources/sakia.yaml:ro
      - ./grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/sakia.yaml:ro
      - ../grafana:/etc/grafana/dashboards:ro

volumes:
  bucket:
  prometheus:
  sakia-1:
  sakia-2:
  sakia-3:

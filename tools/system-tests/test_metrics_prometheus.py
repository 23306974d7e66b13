"""Metrics as operators use them: Kafka's names, promtool's lint, alerts, and the PromQL queries of KIP-1267.

The tests share one cluster. Those that kill a broker come last, because a restart resets its counters.
"""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import Producer

from support import confluent, cost_attribution
from support.cluster import BROKERS, CONTROLLER
from support.cost_attribution import METRIC_PREFIX, attributed, fetch_as
from support.prometheus import Prometheus, assert_passes_promtool, client_id_labels
from support.records import Record
from support.scale import scaled
from support.wait import wait_for

pytestmark = [pytest.mark.timed, pytest.mark.slow]

TOPIC, RECORDS = "watched", 5_000
REPLICA_MANAGER = "kafka_server_replicamanager_"
UNDER_REPLICATED = REPLICA_MANAGER + "underreplicatedpartitions"
OFFLINE_PARTITIONS = "kafka_controller_kafkacontroller_offlinepartitionscount"

# A broker has one series of these however many shards it has, because dashboards count or sum the series.
SINGLE_SERIES = [
    REPLICA_MANAGER + "leadercount",
    REPLICA_MANAGER + "partitioncount",
    UNDER_REPLICATED,
    REPLICA_MANAGER + "underminisrpartitioncount",
    "kafka_network_socketserver_networkprocessoravgidle_percent",
    "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent",
]
# The metrics that the Strimzi and Grafana dashboards and alerts for Kafka query.
BROKER_DASHBOARD = [
    *SINGLE_SERIES,
    "kafka_cluster_partition_replicascount",
    "kafka_cluster_partition_atminisr",
    "kafka_cluster_partition_underminisr",
    "kafka_cluster_partition_underreplicated",
    "kafka_log_log_size",
    "kafka_log_logmanager_offlinelogdirectorycount",
    "kafka_server_socket_server_metrics_connection_count",
    "kafka_server_kafkaserver_linux_disk_read_bytes",
    "kafka_server_kafkaserver_linux_disk_write_bytes",
    "kafka_network_requestmetrics_responsequeuetimems",
    "process_open_fds",
    "process_max_fds",
    "process_start_time_seconds",
]
CONTROLLER_DASHBOARD = [
    "kafka_controller_kafkacontroller_activecontrollercount",
    OFFLINE_PARTITIONS,
    "kafka_controller_controllerstats_uncleanleaderelections_total",
    *(
        f"kafka_server_raftmetrics_{name}"
        for name in (
            "current_leader",
            "current_epoch",
            "current_state",
            "high_watermark",
            "log_end_offset",
            "commit_latency_avg",
        )
    ),
]

# Each of these clients reads the tiered topic of the same name, which has this many segments of one record.
READERS = {"billing": 60, "search": 30}
# This client's topic has a single replica, on broker 2.
UNREPLICATED, UNREPLICATED_RECORDS = "unreplicated", 40
TIERED_CONFIG = {
    "remote.storage.enable": "true",
    "local.retention.bytes": 1,
    "internal.segment.bytes": 5_000,
    "segment.ms": 10**15,
}
REMOTE_LOG_METADATA_PARTITIONS = 50
DOLLARS_PER_BYTE = 0.00000000009


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """A cluster with one stable consumer group that has consumed and committed the records of TOPIC."""
    cluster = module_sandbox.dev_cluster(
        {
            "metrics.partitions.enable": "true",
            "remote.log.manager.task.interval.ms": 300,
            "log.retention.check.interval.ms": 300,
        }
    )
    cluster.create_topic(TOPIC, 6)
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "acks": "all"})
    for record in map(Record, range(RECORDS)):
        producer.produce(TOPIC, value=record.value, key=record.key)
    assert producer.flush(60) == 0
    consumer = module_sandbox.enter(confluent.open_consumer(cluster.bootstrap, "watcher"))
    consumer.subscribe([TOPIC])
    received = 0
    for _ in confluent.poll_until(consumer, lambda: received >= RECORDS, 60):
        received += 1
    consumer.commit(asynchronous=False)
    return cluster


@pytest.fixture(scope="module")
def tiered_topics(cluster):
    """Creates the tiered topics and waits until only their active segments are on local disk."""
    counts = {**READERS, cost_attribution.TINY_SEGMENTS_TOPIC: cost_attribution.TINY_SEGMENTS_RECORDS}
    topics = {topic: ([1, 2], count) for topic, count in counts.items()} | {UNREPLICATED: ([2], UNREPLICATED_RECORDS)}
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "acks": "all", "batch.num.messages": 1})
    for topic, (replicas, count) in topics.items():
        with cluster.connect() as client:
            client.create_topic_and_wait(topic, [replicas], TIERED_CONFIG)
        for _ in range(count):
            producer.produce(topic, value=os.urandom(4_000), partition=0)
    assert producer.flush(60) == 0
    leaders = [(replicas[0], topic, 0) for topic, (replicas, _) in topics.items()]
    cluster.wait_until_segments_are_deleted(leaders, scaled(60, gate=180))


@pytest.fixture(scope="module")
def prometheus(module_sandbox, cluster, tiered_topics):
    return Prometheus(module_sandbox, cluster)


def read_tiered(cluster, reader, offsets, node=1):
    """Fetches the records one at a time, retrying while the store fails."""
    with cluster.connect(node) as client:
        for offset in offsets:
            wait_for(f"offset {offset} of {reader}", lambda: fetch_as(client, reader, reader, offset), 60)


def stable_usage(cluster, prometheus, readers):
    """Waits until read-ahead has ended and Prometheus has caught up. Returns `{client: (requests, errors, bytes)}`."""
    samples = []

    def sample():
        samples.append({reader: attributed(cluster, reader) for reader in readers})
        scraped = prometheus.by_client(f"sum({METRIC_PREFIX}bytes_total) by (client_id)")
        is_scraped = all(scraped.get(reader) == usage[2] for reader, usage in samples[-1].items())
        return is_scraped and samples[-3:] == samples[-1:] * 3 and samples[-1]

    return wait_for(f"the usage of {list(readers)} to stabilize", sample, 20)


def per_client(function, counter, window):
    return f"sum({function}({METRIC_PREFIX}{counter}_total[{window}])) by (client_id)"


def assert_increase_matches(increase, actual):
    """`increase` extrapolates beyond the first and last sample, by more if a busy machine misses scrapes."""
    assert actual <= increase * 1.001 and increase < scaled(1.3, gate=2) * actual


def wait_for_full_isrs(cluster):
    wait_for("all replicas to be in sync", lambda: cluster.metric(UNDER_REPLICATED) == 0, 60, OSError)


def test_metrics_reflect_client_traffic(cluster):
    assert cluster.topic_metric("messagesin_total", TOPIC) == RECORDS
    for name in ("bytesin_total", "totalproducerequests_total", "totalfetchrequests_total"):
        assert cluster.topic_metric(name, TOPIC) > 0
    groups = "kafka_coordinator_group_groupmetadatamanager_"
    wait_for("a stable group", lambda: cluster.metric(groups + "numgroupsstable") == 1, 10)
    wait_for("committed offsets", lambda: cluster.metric(groups + "numoffsets") > 0, 10)
    # Both brokers are in Kafka's broker state 3, RUNNING.
    assert cluster.metric("kafka_server_kafkaserver_brokerstate") == 6
    latency = 'kafka_network_requestmetrics_totaltimems{request="Produce",quantile="0.99"}'
    assert 0 < max(cluster.metrics(node).get(latency, 0) for node in BROKERS) < 10_000
    requests = cluster.metric_by_label("kafka_network_requestmetrics_requests_total", "request")
    assert requests["FetchConsumer"] > 0 and requests["FetchFollower"] > 0
    assert any(series.startswith(f'kafka_log_log_numlogsegments{{topic="{TOPIC}"') for series in cluster.metrics(1))


def test_metrics_of_kafka_dashboards_exist(cluster):
    for node, expected in ((1, BROKER_DASHBOARD), (CONTROLLER, CONTROLLER_DASHBOARD)):
        names = [series.partition("{")[0] for series in cluster.metrics(node)]
        assert not set(expected) - set(names)
        assert not [name for name in SINGLE_SERIES if names.count(name) > 1]
    wait_for(
        "two replicas of six partitions",
        lambda: cluster.metric_by_label("kafka_cluster_partition_replicascount", "topic")[TOPIC] == 12,
        10,
    )
    controller = cluster.metrics(CONTROLLER)
    assert controller['kafka_server_raftmetrics_current_state{current_state="leader"}'] == 1
    for name in ("high_watermark", "log_end_offset", "commit_latency_avg"):
        assert controller[f"kafka_server_raftmetrics_{name}"] > 0, name


def test_cost_attribution_queries(cluster, prometheus):
    """Runs the queries of KIP-1267 after two clients have read, one of them during a store outage."""

    def read_concurrently(offsets_of):
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda reader: read_tiered(cluster, reader, offsets_of(READERS[reader])), READERS))

    def error_rates():
        return prometheus.by_client(per_client("rate", "errors", "1h"))

    read_concurrently(lambda _: [0])
    before = stable_usage(cluster, prometheus, READERS)
    read_concurrently(lambda count: range(1, count // 2))
    stable_usage(cluster, prometheus, READERS)
    with ThreadPoolExecutor(1) as pool, cluster.bucket_fault("error503"):
        reading = pool.submit(read_tiered, cluster, "search", range(READERS["search"] // 2, READERS["search"] - 1))
        assert wait_for("errors to be scraped", error_rates, 20).keys() == {"search"}
        wait_for("a positive error rate", lambda: error_rates()["search"] > 0, 20)
    reading.result()
    read_concurrently(lambda count: range(READERS["billing"] // 2, count - 1))
    after = stable_usage(cluster, prometheus, READERS)

    monthly_bytes = prometheus.by_client(per_client("increase", "bytes", "30d"))
    dollars_per_second = prometheus.by_client(f"{per_client('rate', 'bytes', '1h')} * {DOLLARS_PER_BYTE:.11f}")
    bytes_per_request = prometheus.by_client(
        f"{per_client('rate', 'bytes', '1h')} / {per_client('rate', 'requests', '1h')}"
    )
    latency = prometheus.by_client(f'{METRIC_PREFIX}recent_latency_seconds{{quantile="0.99"}}')
    for reader in READERS:
        requests, _, read_bytes = (new - old for new, old in zip(after[reader], before[reader]))
        assert_increase_matches(monthly_bytes[reader], read_bytes)
        assert dollars_per_second[reader] * 3600 == pytest.approx(monthly_bytes[reader] * DOLLARS_PER_BYTE, rel=0.1)
        assert bytes_per_request[reader] == pytest.approx(read_bytes / requests, rel=0.05)
        assert 0 < latency[reader] < 10


def test_unusual_client_ids_are_escaped_and_pass_promtool(cluster, prometheus):
    """Prometheus negotiates OpenMetrics, whereas promtool gets the classic text format."""
    cost_attribution.fetch_with_unusual_client_ids(cluster, 1)
    labels = set(cost_attribution.UNUSUAL_CLIENT_IDS.values())
    assert labels <= client_id_labels(cluster.scrape(1))
    query = f"sum({METRIC_PREFIX}requests_total) by (client_id)"
    wait_for("Prometheus to scrape the same labels", lambda: labels <= prometheus.by_client(query).keys(), 20)
    for node in (*BROKERS, CONTROLLER):
        exposition = cluster.scrape(node)
        assert "process_resident_memory_bytes" in exposition
        assert_passes_promtool(exposition)


def test_usage_adds_up_across_a_broker_restart(cluster, prometheus):
    def read(start, end):
        read_tiered(cluster, UNREPLICATED, range(start, end), node=2)
        return stable_usage(cluster, prometheus, [UNREPLICATED])[UNREPLICATED][2]

    first, before_restart = read(0, 1), read(1, 28)
    cluster.kill(2)
    cluster.restart(2)
    wait_for_full_isrs(cluster)
    cluster.wait_for_leader(UNREPLICATED, 2, timeout=60)
    assert attributed(cluster, UNREPLICATED) == (0, 0, 0)
    # Prometheus detects a counter reset only if it scrapes a lower value, so the first read is small.
    read(28, 29)
    after_restart = read(29, UNREPLICATED_RECORDS)
    increase = prometheus.by_client(per_client("increase", "bytes", "30d"))[UNREPLICATED]
    assert_increase_matches(increase, before_restart - first + after_restart)
    assert_passes_promtool(cluster.scrape(2))


def test_alert_metrics_follow_a_broker_failure(cluster, tiered_topics):
    wait_for_full_isrs(cluster)
    cluster.kill(2)
    wait_for("under-replicated partitions", lambda: cluster.metric(UNDER_REPLICATED, [1]) > 0, 30)
    shrinks, at_min_isr = (
        cluster.metric(REPLICA_MANAGER + name, [1]) for name in ("isrshrinks_total", "atminisrpartitioncount")
    )
    assert shrinks + at_min_isr > 0
    # Only __remote_log_metadata needs two in-sync replicas. For all other topics, min.insync.replicas is 1.
    wait_for(
        "exactly the metadata partitions to be under their minimum ISR",
        lambda: cluster.metric(REPLICA_MANAGER + "underminisrpartitioncount", [1]) == REMOTE_LOG_METADATA_PARTITIONS,
        30,
    )
    wait_for(
        "the unreplicated partition to go offline", lambda: cluster.metric(OFFLINE_PARTITIONS, [CONTROLLER]) > 0, 30
    )
    cluster.restart(2)
    wait_for_full_isrs(cluster)
    assert cluster.metric(REPLICA_MANAGER + "isrexpands_total") > 0
    wait_for("all partitions to be online", lambda: cluster.metric(OFFLINE_PARTITIONS, [CONTROLLER]) == 0, 10)

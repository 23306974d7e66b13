"""Prometheus: every process's /metrics passes its lint, and shows by Kafka's names what Kafka's operators watch. What KIP-1267 asks of a
scrape is answered with what each client has read of the slow store."""

import math
import os
import sys
from concurrent.futures import ThreadPoolExecutor

sys.path[:0] = [os.path.join(os.path.dirname(os.path.abspath(__file__)), os.pardir, name) for name in ("hostile", "faults")]

from client import Connection
from cluster import arguments, run, wait_for
from payers import APART, FAMILY, NAMES, SMALL, SMALL_RECORDS, charged, clients, fetch_as
from prometheus import Prometheus, lint
from records import Record

from confluent_kafka import Consumer, Producer

COUNT = 5_000
TOPIC = "watched"
REPLICAS = "kafka_server_replicamanager_"
# What boards of Strimzi and of Grafana ask for, brokers' and controllers', and their alarms.
BOARDS = {
    1: [REPLICAS + "leadercount", REPLICAS + "partitioncount", REPLICAS + "underreplicatedpartitions", REPLICAS + "underminisrpartitioncount",
        "kafka_cluster_partition_replicascount", "kafka_cluster_partition_atminisr", "kafka_cluster_partition_underminisr",
        "kafka_cluster_partition_underreplicated",
        "kafka_network_socketserver_networkprocessoravgidle_percent", "kafka_log_log_size", "kafka_log_logmanager_offlinelogdirectorycount",
        "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent", "kafka_server_socket_server_metrics_connection_count",
        "kafka_server_kafkaserver_linux_disk_read_bytes", "kafka_server_kafkaserver_linux_disk_write_bytes",
        "kafka_network_requestmetrics_responsequeuetimems", "process_open_fds", "process_max_fds", "process_start_time_seconds"],
    3: ["kafka_controller_kafkacontroller_activecontrollercount", "kafka_controller_kafkacontroller_offlinepartitionscount",
        "kafka_controller_controllerstats_uncleanleaderelections_total",
        *("kafka_server_raftmetrics_" + name for name in (
            "current_leader", "current_epoch", "current_state", "high_watermark", "log_end_offset", "commit_latency_avg"))],
}
# Of these a broker has one series, however many shards it has: they are counted, or would add up to more than all of the time.
SINGLE = BOARDS[1][:4] + [name for name in BOARDS[1] if name.endswith("_percent")]
# Consumers, each with a topic of its name: so many segments of one record.
READERS = {"billing": 60, "search": 30}
# One whose topic has a single replica, on a broker that restarts when most of it was read.
LASTING, LASTING_RECORDS, READ_BEFORE = "lasting", 40, 28
COLD = {"remote.storage.enable": "true", "local.retention.bytes": 1, "segment.bytes": 5_000, "segment.ms": 10**15}
SETTINGS = ["metrics.partitions.enable=true", "remote.log.manager.task.interval.ms=300", "log.retention.check.interval.ms=300"]
DOLLARS_PER_BYTE = 0.00000000009


def linted(cluster, node):
    page = cluster._get(cluster.http_port(node), "/metrics")
    told = lint(page)
    assert not told, f"promtool on node {node}: {told}"
    return page


def produce(cluster):
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "acks": "all"})
    for number in range(COUNT):
        producer.produce(TOPIC, value=Record(number).value, key=Record(number).key)
    assert producer.flush(60) == 0


def consume(cluster):
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "watcher", "auto.offset.reset": "earliest"})
    consumer.subscribe([TOPIC])
    seen = 0
    while seen < COUNT:
        seen += len(consumer.consume(1_000, timeout=30))
    consumer.commit(asynchronous=False)
    return consumer


def check_counts(cluster):
    broker_topic = "kafka_server_brokertopicmetrics_"
    for name in ("messagesin", "bytesin", "totalproducerequests", "totalfetchrequests"):
        series = f'{broker_topic}{name}_total{{topic="{TOPIC}"}}'
        value = cluster.metric(series)
        assert value == COUNT if name == "messagesin" else value > 0, f"{series} is {value}"
    groups = "kafka_coordinator_group_groupmetadatamanager_"
    wait_for("the group is shown as stable", lambda: cluster.metric(groups + "numgroupsstable") == 1, 10)
    wait_for("its offsets are shown", lambda: cluster.metric(groups + "numoffsets") > 0, 10)
    assert cluster.metric("kafka_server_kafkaserver_brokerstate") == 6, "both brokers run"
    times = 'kafka_network_requestmetrics_totaltimems{request="Produce",quantile="0.99"}'
    assert 0 < max(cluster.metrics(node).get(times, 0) for node in (1, 2)) < 10_000
    fetches = cluster.by_label("kafka_network_requestmetrics_requests_total", "request")
    assert fetches["FetchConsumer"] > 0 and fetches["FetchFollower"] > 0, f"{fetches}"
    segments = f'kafka_log_log_numlogsegments{{topic="{TOPIC}"'
    assert any(name.startswith(segments) for name in cluster.metrics(1)), "each partition is shown where that is wanted"


def check_boards(cluster):
    """Each name has a value where Kafka's boards look for it."""
    for node, names in BOARDS.items():
        series = [name.partition("{")[0] for name in cluster.metrics(node)]
        missing = set(names) - set(series)
        assert not missing, f"node {node} shows no {missing}"
        several = [name for name in SINGLE if series.count(name) > 1]
        assert not several, f"node {node} has several series of {several}"
    wait_for("six partitions have two replicas each",
             lambda: cluster.by_label("kafka_cluster_partition_replicascount", "topic").get(TOPIC) == 12, 10)
    controller = cluster.metrics(3)
    assert controller['kafka_server_raftmetrics_current_state{current_state="leader"}'] == 1
    for name in ("high_watermark", "log_end_offset", "commit_latency_avg"):
        assert controller[f"kafka_server_raftmetrics_{name}"] > 0, name


def make_cold(cluster):
    """Their topics leave the disks."""
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "acks": "all", "batch.num.messages": 1})
    topics = {topic: ([1, 2], count) for topic, count in {**READERS, SMALL: SMALL_RECORDS}.items()}
    topics[LASTING] = [2], LASTING_RECORDS
    for topic, (replicas, count) in topics.items():
        with Connection(cluster.broker(1)) as client:
            client.ready_topic(topic, [replicas], COLD)
        for _ in range(count):
            producer.produce(topic, value=os.urandom(4_000), partition=0)
    assert producer.flush(60) == 0
    for topic, (replicas, _) in topics.items():
        wait_for(f"{topic} leaves the disk", lambda: len(cluster.segments(replicas[0], topic, 0)) == 1, 60)


def read_under_odd_names(cluster, prometheus):
    """Clients whose names would break a page that does not quote them. Prometheus asks for OpenMetrics, promtool is given the older text."""
    with Connection(cluster.broker(1)) as client:
        for number, name in enumerate(NAMES):
            assert fetch_as(client, name, SMALL, number * APART), f"{name!r} reads nothing"
    names = set(NAMES.values())
    missing = names - clients(cluster._get(cluster.http_port(1), "/metrics"))
    assert not missing, f"no series of {missing}"
    wait_for("Prometheus has the same names",
             lambda: names <= prometheus.by_label(f"sum({FAMILY}requests_total) by (client_id)", "client_id").keys(), 20)


def read_cold(cluster, reader, offsets, node=1):
    """One record at a time, however often the store has to be asked."""
    with Connection(cluster.broker(node)) as client:
        for offset in offsets:
            wait_for(f"record {offset} for {reader}", lambda: fetch_as(client, reader, reader, offset), 60)


def settled(cluster, prometheus, readers):
    """{client: requests, errors, bytes}, once nothing is read ahead any more and Prometheus has what the brokers show."""
    looks = []

    def look():
        looks.append({reader: charged(cluster, "client_id", reader) for reader in readers})
        scraped = prometheus.by_label(f"sum({FAMILY}bytes_total) by (client_id)", "client_id")
        is_scraped = all(scraped.get(reader) == row[2] for reader, row in looks[-1].items())
        return looks[-1] if is_scraped and looks[-3:] == looks[-1:] * 3 else None

    return wait_for(f"what {list(readers)} have read is known", look, 20)


def per_client(function, counted, span):
    return f"sum({function}({FAMILY}{counted}_total[{span}])) by (client_id)"


def check_increase(told, read):
    """Prometheus reckons with what may have come before its first scrape and after its last."""
    assert read <= told * 1.001 and told < 1.3 * read, f"{told} for {read} bytes"


def check_costs(cluster, prometheus):
    """The KIP's queries, while two clients read and the store refuses one of them for some time."""

    def read_all(begin, end):
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda reader: read_cold(cluster, reader, range(begin, end(READERS[reader]))), READERS))

    read_all(0, lambda _: 1)
    before = settled(cluster, prometheus, READERS)
    read_all(1, lambda count: count // 2)
    settled(cluster, prometheus, READERS)
    cluster.fault("error503")
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read_cold, cluster, "search", range(READERS["search"] // 2, READERS["search"] - 1))
        errors = wait_for("errors are seen", lambda: prometheus.by_label(per_client("rate", "errors", "1h"), "client_id"), 20)
        wait_for("their rate", lambda: prometheus.by_label(per_client("rate", "errors", "1h"), "client_id")["search"] > 0, 20)
        cluster.fault("none")
        reading.result()
    assert errors.keys() == {"search"}, f"errors of {errors}"
    read_all(READERS["billing"] // 2, lambda count: count - 1)
    after = settled(cluster, prometheus, READERS)
    month = prometheus.by_label(per_client("increase", "bytes", "30d"), "client_id")
    dollars = prometheus.by_label(per_client("rate", "bytes", "1h") + f" * {DOLLARS_PER_BYTE:.11f}", "client_id")
    efficiency = prometheus.by_label(
        per_client("rate", "bytes", "1h") + " / " + per_client("rate", "requests", "1h"), "client_id")
    latency = prometheus.by_label(f'{FAMILY}recent_latency_seconds{{quantile="0.99"}}', "client_id")
    for reader in READERS:
        requests, _, read = (now - then for now, then in zip(after[reader], before[reader]))
        check_increase(month[reader], read)
        assert math.isclose(dollars[reader] * 3600, month[reader] * DOLLARS_PER_BYTE, rel_tol=0.1), f"{reader}: {dollars}"
        assert math.isclose(efficiency[reader], read / requests, rel_tol=0.05), f"{reader}: {efficiency} for {read} / {requests}"
        assert 0 < latency[reader] < 10, f"{reader}: {latency}"
        print(f"{reader}: {month[reader]:.0f} bytes told for {read:.0f}, {efficiency[reader]:.0f} for each of {requests:.0f} requests, "
              f"99 of 100 within {1000 * latency[reader]:.1f} ms")


def check_restart(cluster, prometheus):
    """metrics-2: a broker that restarts counts from 0, and Prometheus adds up what was read before and after."""

    def read(begin, end):
        read_cold(cluster, LASTING, range(begin, end), node=2)
        return settled(cluster, prometheus, [LASTING])[LASTING][2]

    def leads():
        try:
            return cluster.topic(LASTING, 2)[0]["leader"] == 2
        except AssertionError:
            return False

    first, before = read(0, 1), read(1, READ_BEFORE)
    cluster.kill(2)
    cluster.restart(2)
    wait_for("both brokers serve again", lambda: is_whole(cluster) and leads(), 60)
    assert charged(cluster, "client_id", LASTING) == (0, 0, 0), "it goes on counting"
    # Little at first: Prometheus takes a count for a new one where it is lower than the last.
    read(READ_BEFORE, READ_BEFORE + 1)
    after = read(READ_BEFORE + 1, LASTING_RECORDS)
    month = prometheus.by_label(per_client("increase", "bytes", "30d"), "client_id")[LASTING]
    check_increase(month, before - first + after)
    print(f"{LASTING}: {month:.0f} bytes told for {before - first + after:.0f} before and after a restart")


def is_whole(cluster):
    """Whether both brokers answer, and no ISR lacks a replica."""
    try:
        return cluster.metric(REPLICAS + "underreplicatedpartitions") == 0
    except OSError:
        return False


def check_alarms(cluster):
    """A broker dies: what alarms are set on moves, and comes back with it."""
    controller = "kafka_controller_kafkacontroller_offlinepartitionscount"
    assert cluster.metric(REPLICAS + "underreplicatedpartitions") == 0
    cluster.kill(2)
    wait_for("under-replicated partitions are shown", lambda: cluster.metric(REPLICAS + "underreplicatedpartitions", [1]) > 0, 30)
    assert cluster.metric(REPLICAS + "isrshrinks_total", [1]) + cluster.metric(REPLICAS + "atminisrpartitioncount", [1]) > 0
    assert cluster.metric(REPLICAS + "underminisrpartitioncount", [1]) == 0, "one replica is enough for acks=all here"
    wait_for(f"{LASTING}, which it alone has, is shown as offline", lambda: cluster.metric(controller, [3]) > 0, 30)
    cluster.restart(2)
    wait_for("all replicas are in sync again", lambda: is_whole(cluster), 60)
    assert cluster.metric(REPLICAS + "isrexpands_total") > 0
    wait_for("each partition has a leader again", lambda: cluster.metric(controller, [3]) == 0, 10)


def test(cluster):
    cluster.tool("topic", "create", TOPIC, "--partitions", "6", "--bootstrap-server", cluster.broker(1))
    cluster.wait_for_topic(TOPIC, 6)
    produce(cluster)
    consumer = consume(cluster)
    check_counts(cluster)
    check_boards(cluster)
    make_cold(cluster)
    with Prometheus(os.path.join(cluster.data, "prometheus"), cluster.base + 9, [cluster.http_port(node) for node in (1, 2)]) as prometheus:
        check_costs(cluster, prometheus)
        check_restart(cluster, prometheus)
        read_under_odd_names(cluster, prometheus)
    pages = [linted(cluster, node) for node in (1, 2, 3)]
    assert all("process_resident_memory_bytes" in page for page in pages)
    consumer.close()
    check_alarms(cluster)
    print(f"{sum(page.count(chr(10)) for page in pages)} lines of three processes pass promtool")


if __name__ == "__main__":
    run(test, arguments(), "promtool", 31000, overrides=SETTINGS)

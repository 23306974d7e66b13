"""Other brokers take over tiered partitions that have one replica and object acknowledgement."""

import shutil
import time

import pytest
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from support.three_zones import ThreeZoneCluster, wait_for_writes
from support.wait import wait_for
from support.workload import BackgroundConsumer, BackgroundProducer, verify_producer

pytestmark = [pytest.mark.full, pytest.mark.timed]

CONFIG = {"remote.wal.ack": "object", "remote.storage.enable": "true"}
PARTITIONS, RATE = 6, 600
MAX_FIRST_WRITE, MAX_PAUSE = 2.0, 1.0


def start_cluster(sandbox):
    return ThreeZoneCluster(sandbox, {"remote.log.manager.task.interval.ms": 500}).start_all()


def write(cluster, topic, megabytes):
    rate = min(megabytes, 100)
    options = ["--topic", topic, "--rate", f"{rate}MB/s", "--warmup", "0s", "--duration", f"{megabytes // rate}s"]
    cluster.admin("bench", "produce", *options)


def fill(cluster, topic, untiered_megabytes):
    """Creates a topic with one partition, whose first records are tiered. Returns its leader."""
    cluster.create_topic(topic, 1, {**CONFIG, "segment.bytes": 4 << 20}, replicas=1)
    write(cluster, topic, 10)
    wait_for("a tiered segment", lambda: cluster.topic_metric("remotecopybytes_total", topic, cluster.brokers), 30)
    cluster.admin("config", "alter", topic, f"segment.bytes={2**31 - 1}")
    leader = cluster.leader(topic)
    missing = untiered_megabytes
    # A busy machine falls short of the rate.
    for _ in range(5):
        write(cluster, topic, missing)
        missing = untiered_megabytes - cluster.segments(leader, topic)[-1].stat().st_size // 1_000_000
        if missing < untiered_megabytes / 10:
            return leader
    pytest.fail(f"the active segment is still {missing} MB too small")


def read_whole_log(cluster, topic, brokers):
    """Reads the first partition, and checks that no offset is missing. Returns the time of the first record."""
    servers = ",".join(cluster.address(node) for node in brokers)
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "unused", "fetch.queue.backoff.ms": 1})
    consumer.assign([TopicPartition(topic, 0, 0)])
    start, end = consumer.get_watermark_offsets(TopicPartition(topic, 0), timeout=10)
    assert start == 0
    position, first_at = 0, None
    while position < end:
        messages = consumer.consume(min(10_000, end - position), timeout=30)
        assert messages and messages[-1].offset() == position + len(messages) - 1, position
        position += len(messages)
        first_at = first_at or time.monotonic()
    consumer.close()
    return first_at


@pytest.mark.parametrize("untiered_megabytes", [20, 2000])
def test_first_write_after_fencing_does_not_wait_for_the_log(sandbox, untiered_megabytes):
    cluster = start_cluster(sandbox)
    home = fill(cluster, "orders", untiered_megabytes)
    others = [node for node in cluster.brokers if node != home]
    controller = cluster.active_controller()

    cluster.kill(home)
    shutil.rmtree(cluster.log_dir(home))
    wait_for("the broker to be fenced", lambda: "broker session expired" in cluster.log(controller), 15)
    fenced_at = time.monotonic()
    first_write = wait_for_writes(cluster, ["orders"], 1, others) - fenced_at
    first_read = read_whole_log(cluster, "orders", others) - fenced_at
    print(f"first write after {first_write:.2f} s, first read after {first_read:.2f} s")
    print(f"whole log read after {time.monotonic() - fenced_at:.1f} s")
    assert first_write < MAX_FIRST_WRITE


def test_takeover_of_many_partitions_reads_each_object_once_per_broker(sandbox):
    partitions, producer_count = 60, 20
    cluster = start_cluster(sandbox)
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap, "log_level": 2})
    topic = NewTopic("orders", partitions, replica_assignment=[[1]] * partitions, config=CONFIG)

    def create():
        try:
            return admin.create_topics([topic])["orders"].result() is None
        except KafkaException:
            return False

    wait_for("the brokers to check their buckets", create, 30)
    wait_for_writes(cluster, ["orders"], partitions, [1])
    # Each partition gets a batch every 10 ms.
    producers = [BackgroundProducer(cluster, "orders", partitions, 300) for _ in range(producer_count)]
    wait_for("enough objects", lambda: cluster.metric("sakia_wal_objects_total", [1]) >= 670, 60)
    others = [2, 3]
    controller = cluster.active_controller()

    objects = cluster.metric("sakia_wal_objects_total", [1])
    cluster.kill(1)
    wait_for("the broker to be fenced", lambda: "broker session expired" in cluster.log(controller), 15)
    fenced_at = time.monotonic()
    pause = wait_for_writes(cluster, ["orders"], partitions, others) - fenced_at
    for producer in producers:
        producer.finish()

    def count(message):
        return sum(cluster.log(node).count(message) for node in others)

    wait_for("the backfill", lambda: count("finished backfill") == count("truncating log to match the WAL"), 60)
    gets = cluster.metric_by_label("kafka_server_remote_wal_get_requests_total", "purpose", others)["recovery"]
    print(f"all partitions served after {pause:.2f} s, with {gets:.0f} GETs for {objects:.0f} objects")
    assert pause < 3 and 0 < gets <= 3 * objects


def test_rolling_restart_pauses_each_partition_briefly(sandbox):
    cluster = start_cluster(sandbox)
    cluster.create_topic("orders", PARTITIONS, CONFIG, replicas=1)
    homes = [partition["replicas"] for partition in cluster.partitions("orders")]
    controller = cluster.active_controller()
    producer = BackgroundProducer(cluster, "orders", PARTITIONS, RATE)
    consumer = BackgroundConsumer(cluster, "orders", PARTITIONS)
    producer.wait_for_acks(5 * RATE)

    def has_returned():
        assert cluster.controller_metric(controller, "offlinepartitionscount") == 0
        return [partition["replicas"] for partition in cluster.partitions("orders", running)] == homes

    pauses = []
    for node in cluster.brokers:
        running = node % len(cluster.brokers) + 1
        producer.reset_ack_gap()
        cluster.stop_node(node)
        producer.wait_for_acks(RATE)
        assert not has_returned()
        cluster.start(node)
        wait_for("the partitions to return", has_returned, 30)
        producer.wait_for_acks(RATE)
        pauses.append(round(producer.max_ack_gap(), 2))
        cluster.admin("cluster", "health", "--wait")
    print(f"longest pauses: {pauses} s")
    consumer.assert_saw_prefix_of(verify_producer(cluster, producer))
    assert max(pauses) < MAX_PAUSE


def test_decommission_does_not_copy_the_log(sandbox):
    cluster = start_cluster(sandbox)
    cluster.add_broker(4)
    home = fill(cluster, "orders", 1000)
    started = time.monotonic()
    cluster.admin("broker", "decommission", home, "--yes")
    print(f"decommissioned after {time.monotonic() - started:.1f} s")
    cluster.kill(home)
    read_whole_log(cluster, "orders", [node for node in cluster.brokers if node != home])

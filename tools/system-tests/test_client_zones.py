"""Consumers without `client.rack` follow the preferred read replica for their address, if their library can."""

import contextlib
import time

import kafka
import pytest
from confluent_kafka import OFFSET_BEGINNING, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from support import confluent, replication
from support.cluster import run_binary
from support.records import total_value_bytes
from support.wait import wait_for

pytestmark = pytest.mark.full

TOPIC = "zones"
RECORDS = 2_000


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """A cluster in which every client is in the zone of broker 2."""
    cluster = module_sandbox.dev_cluster()
    confluent.create_topic(cluster, TOPIC)
    confluent.produce(cluster, TOPIC, RECORDS)
    cluster.admin("config", "alter", "--cluster", "client.zone.address.ranges=127.0.0.0/8=az2,::1/128=az2")
    wait_for("the map to apply", lambda: 'sakia_cost_tracking{item="zone_map"} 1' in cluster.scrape(1), 30)
    return cluster


def served_in_zone(cluster):
    return replication.assert_served_by_broker_2(cluster, TOPIC, total_value_bytes(RECORDS))


def test_librdkafka_reads_in_its_zone(cluster):
    with served_in_zone(cluster):
        confluent.consume_and_commit(cluster, TOPIC, RECORDS, "librdkafka")


def test_kafka_python_reads_in_its_zone(cluster):
    consumer = kafka.KafkaConsumer(TOPIC, bootstrap_servers=cluster.bootstrap.split(","), auto_offset_reset="earliest")
    with served_in_zone(cluster), contextlib.closing(consumer):
        count, deadline = 0, time.monotonic() + 60
        while count < RECORDS:
            assert time.monotonic() < deadline, f"timed out after {count} records"
            count += sum(map(len, consumer.poll(timeout_ms=1000).values()))


def test_kafka_python_stays_in_its_zone_at_the_end_of_a_partition(cluster):
    topic, value, count = "tail", b"x" * 10_000, 4
    servers = cluster.bootstrap.split(",")
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.create_topics([NewTopic(topic, 1, replica_assignment=[[1, 2]])])[topic].result(30)
    cluster.wait_for_topic(topic, 1)
    producer = Producer({"bootstrap.servers": cluster.bootstrap})
    consumer = kafka.KafkaConsumer(topic, bootstrap_servers=servers, auto_offset_reset="earliest")
    with replication.assert_served_by_broker_2(cluster, topic, count * len(value)), contextlib.closing(consumer):
        for _ in range(count):
            # This outlasts several fetches without records.
            assert not consumer.poll(timeout_ms=2000)
            producer.produce(topic, value)
            assert producer.flush(30) == 0
            wait_for("the record", lambda: consumer.poll(timeout_ms=1000), 30)


def test_java_reads_in_its_zone(cluster, kafka_tools):
    tool = kafka_tools.connected_to(cluster.address(1))
    args = ["--from-beginning", "--max-messages", RECORDS, "--timeout-ms", 30_000]
    with served_in_zone(cluster):
        tool("consumer.ConsoleConsumer", "--topic", TOPIC, "--formatter-property", "print.value=false", *args)


def test_old_librdkafka_keeps_reading_from_the_leader(cluster):
    config = {"client.software.name": "librdkafka", "client.software.version": "2.0.2"}
    before = replication.bytes_out(cluster, TOPIC)
    with confluent.open_consumer(cluster.bootstrap, "old-librdkafka", config) as consumer:
        partitions = consumer.list_topics(TOPIC, timeout=10).topics[TOPIC].partitions
        led_by_1 = [index for index, partition in partitions.items() if partition.leader == 1]
        consumer.assign([TopicPartition(TOPIC, index, OFFSET_BEGINNING) for index in led_by_1])
        assert not wait_for("a record", lambda: consumer.poll(1), 30).error()
    wait_for("broker 1 to count its reads", lambda: replication.bytes_out(cluster, TOPIC)[1] > before[1], 10)
    assert replication.bytes_out(cluster, TOPIC)[2] == before[2]


def test_command_line_consumer_is_not_redirected(cluster):
    before = replication.bytes_out(cluster, TOPIC)
    result = run_binary("sakia", "topic", "consume", TOPIC, "--json", "--bootstrap-server", cluster.bootstrap)
    assert len(result.stdout.splitlines()) == RECORDS, result.stderr
    assert replication.bytes_out(cluster, TOPIC)[1] > before[1]

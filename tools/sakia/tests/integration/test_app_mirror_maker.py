"""MirrorMaker 2 migrates topics and group offsets from Apache Kafka to Sakia, as docs/MIGRATING.md describes."""

import re

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from support.confluent import open_consumer, poll_until
from support.environment import REPOSITORY
from support.java_tools import spawn_connect
from support.kafka_broker import KafkaBroker
from support.wait import wait_for

pytestmark = pytest.mark.slow

PARTITIONS = 2
RECORDS = 500
TOPICS = {"orders": {"retention.ms": "3600000"}, "customers": {"cleanup.policy": "compact"}}
PROGRESS_TIMEOUT = 240


def documented_config():
    """Returns the MirrorMaker configuration in the guide, so that the guide is what is tested."""
    block = re.search(r"```properties\n(.*?)```", (REPOSITORY / "docs/MIGRATING.md").read_text(), re.DOTALL)[1]
    return dict(re.findall(r"^([^#\s]+) = (.*)$", block, re.MULTILINE))


def fill_source(address):
    admin = AdminClient({"bootstrap.servers": address})
    topics = [NewTopic(name, PARTITIONS, 1, config=config) for name, config in TOPICS.items()]
    for created in admin.create_topics(topics).values():
        created.result(60)
    producer = Producer({"bootstrap.servers": address, "enable.idempotence": True})
    for topic in TOPICS:
        for n in range(RECORDS * PARTITIONS):
            producer.produce(topic, f"value {n}", f"key {n}", n % PARTITIONS, headers={"n": str(n)})
    assert producer.flush(60) == 0
    # As in the guide, the group has finished. MirrorMaker does not reliably translate offsets that lag.
    offsets = [TopicPartition("orders", partition, RECORDS) for partition in range(PARTITIONS)]
    with open_consumer(address, "billing") as consumer:
        wait_for("the commit", lambda: consumer.commit(offsets=offsets, asynchronous=False), 60, KafkaException)


def read(address, group, topics, count):
    """Reads `count` records from where the group left off, and returns them by topic and partition."""
    records = []
    with open_consumer(address, group) as consumer:
        consumer.assign([TopicPartition(topic, partition) for topic in topics for partition in range(PARTITIONS)])
        for m in poll_until(consumer, lambda: len(records) >= count, PROGRESS_TIMEOUT):
            records.append((m.topic(), m.partition(), m.key(), m.value(), m.timestamp(), m.headers()))
    return sorted(records, key=lambda record: record[:2])


@pytest.mark.parametrize("exactly_once", [False, pytest.param(True, marks=pytest.mark.full)])
def test_topics_and_group_offsets_are_migrated(sandbox, exactly_once):
    cluster, kafka = sandbox.dev_cluster(), KafkaBroker(sandbox)
    fill_source(kafka.address)
    config = {key: "2" if key.endswith("replication.factor") else value for key, value in documented_config().items()}
    config |= {"kafka.bootstrap.servers": kafka.address, "sakia.bootstrap.servers": cluster.bootstrap}
    config |= {f"kafka.{kind}.storage.replication.factor": 1 for kind in ("config", "offset", "status")}
    config["sakia.plugin.discovery"] = "service_load"
    if exactly_once:
        config |= {"sakia.exactly.once.source.support": "enabled", "dedicated.mode.enable.internal.rest": "true"}
        config["listeners"] = f"http://127.0.0.1:{sandbox.reserve_ports()}"
    properties = sandbox.write_properties("mirror-maker", config)
    mirror = spawn_connect(sandbox, "org.apache.kafka.connect.mirror.MirrorMaker", properties, "--clusters", "sakia")
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})

    def has_group_offsets():
        mirror.assert_running()
        group = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions("billing")])["billing"].result(30)
        return [partition.offset for partition in group.topic_partitions] == [RECORDS] * PARTITIONS

    wait_for("the group's offsets to be translated", has_group_offsets, PROGRESS_TIMEOUT, KafkaException)
    total = len(TOPICS) * PARTITIONS * RECORDS
    assert read(cluster.bootstrap, "all", TOPICS, total) == read(kafka.address, "all", TOPICS, total)
    for topic, expected in TOPICS.items():
        (described,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
        assert {key: described.result(30)[key].value for key in expected} == expected

    # The group continues with the first record that is produced to Sakia.
    producer = Producer({"bootstrap.servers": cluster.bootstrap})
    for partition in range(PARTITIONS):
        producer.produce("orders", "new", partition=partition)
    assert producer.flush(60) == 0
    assert [record[3] for record in read(cluster.bootstrap, "billing", ["orders"], PARTITIONS)] == [b"new"] * PARTITIONS

"""MirrorMaker 2 migrates topics and group offsets in both directions, with the config in docs/MIGRATING.md."""

import re

import pytest
from confluent_kafka import KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from support.confluent import committed_offset, open_consumer, poll_until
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


def fill_source(address, own_config):
    admin = AdminClient({"bootstrap.servers": address})
    topics = [NewTopic(name, PARTITIONS, 1, config=config | own_config) for name, config in TOPICS.items()]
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


@pytest.mark.parametrize(
    ("is_way_back", "exactly_once"),
    [(False, False), *(pytest.param(is_way_back, True, marks=pytest.mark.full) for is_way_back in (False, True))],
)
def test_topics_and_group_offsets_are_migrated(sandbox, is_way_back, exactly_once):
    sakia, kafka = sandbox.dev_cluster().bootstrap, KafkaBroker(sandbox).address
    source, target = (sakia, kafka) if is_way_back else (kafka, sakia)
    fill_source(source, {"remote.wal.storage.enable": "true"} if is_way_back else {})
    replicas = 1 if is_way_back else 2
    config = {key: replicas if key.endswith("replication.factor") else it for key, it in documented_config().items()}
    config |= {"source.bootstrap.servers": source, "target.bootstrap.servers": target}
    config |= {f"source.{kind}.storage.replication.factor": 1 for kind in ("config", "offset", "status")}
    config["target.plugin.discovery"] = "service_load"
    if exactly_once:
        config |= {"target.exactly.once.source.support": "enabled", "dedicated.mode.enable.internal.rest": "true"}
        config["listeners"] = f"http://127.0.0.1:{sandbox.reserve_ports()}"
    properties = sandbox.write_properties("mirror-maker", config)
    mirror = spawn_connect(sandbox, "org.apache.kafka.connect.mirror.MirrorMaker", properties, "--clusters", "target")
    admin = AdminClient({"bootstrap.servers": target})

    def has_group_offsets():
        mirror.assert_running()
        offsets = [committed_offset(target, "billing", "orders", partition).offset for partition in range(PARTITIONS)]
        return offsets == [RECORDS] * PARTITIONS

    wait_for("the group's offsets to be translated", has_group_offsets, PROGRESS_TIMEOUT, KafkaException)
    total = len(TOPICS) * PARTITIONS * RECORDS
    assert read(target, "all", TOPICS, total) == read(source, "all", TOPICS, total)
    for topic, expected in TOPICS.items():
        (described,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
        assert {key: described.result(30)[key].value for key in expected} == expected

    # The group continues with the first record that is produced to the target.
    producer = Producer({"bootstrap.servers": target})
    for partition in range(PARTITIONS):
        producer.produce("orders", "new", partition=partition)
    assert producer.flush(60) == 0
    assert [record[3] for record in read(target, "billing", ["orders"], PARTITIONS)] == [b"new"] * PARTITIONS

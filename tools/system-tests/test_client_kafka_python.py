"""kafka-python, which does not use librdkafka: produce, consumer groups and fetching from a follower."""

import contextlib
import time

import kafka
import pytest
from kafka.admin import KafkaAdminClient, NewTopic

from support import replication
from support.environment import missing_prerequisite
from support.records import RecordVerifier, bursts, total_value_bytes
from support.replication import CLIENT_RECORDS

TOPIC = "kafka-python"
PARTITIONS = 6


def start_cluster(sandbox):
    if int(kafka.__version__.split(".")[0]) < 3:
        missing_prerequisite("kafka-python is too old: pip install 'kafka-python>=3.0'")
    cluster = sandbox.dev_cluster(replication.NO_FALLBACK)
    config = {"segment.bytes": str(replication.CLIENT_SEGMENT_BYTES)}
    with contextlib.closing(KafkaAdminClient(bootstrap_servers=cluster.bootstrap.split(","))) as admin:
        admin.create_topics([NewTopic(TOPIC, PARTITIONS, 2, topic_configs=config)])
    cluster.wait_for_topic(TOPIC, PARTITIONS)
    return cluster


def produce(cluster):
    producer = kafka.KafkaProducer(
        bootstrap_servers=cluster.bootstrap.split(","), acks="all", linger_ms=10, enable_idempotence=True
    )
    try:
        futures = [
            producer.send(TOPIC, key=record.key, value=record.value, headers=record.headers)
            for burst in bursts(CLIENT_RECORDS)
            for record in burst
        ]
        producer.flush(timeout=180)
        errors = [future.exception for future in futures if not future.succeeded()]
    finally:
        producer.close(timeout=10)
    assert not errors[:3]


def consume_and_commit(cluster, group, **config):
    consumer = kafka.KafkaConsumer(
        TOPIC,
        bootstrap_servers=cluster.bootstrap.split(","),
        group_id=group,
        auto_offset_reset="earliest",
        enable_auto_commit=False,
        check_crcs=True,
        **config,
    )
    with contextlib.closing(consumer):
        verifier, deadline = RecordVerifier(CLIENT_RECORDS), time.monotonic() + 180
        while not verifier.is_complete():
            assert time.monotonic() < deadline, f"timed out after {len(verifier.numbers)} records"
            for batch in consumer.poll(timeout_ms=1000, max_records=10_000).values():
                for message in batch:
                    headers = [(name, bytes(value)) for name, value in message.headers]
                    verifier.add(message.partition, message.offset, bytes(message.key), bytes(message.value), headers)
        verifier.assert_complete(PARTITIONS)
        consumer.commit()
        committed = [consumer.committed(kafka.TopicPartition(TOPIC, partition)) for partition in range(PARTITIONS)]
        assert sum(committed) == CLIENT_RECORDS


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """A cluster whose topic contains the records."""
    cluster = start_cluster(module_sandbox)
    produce(cluster)
    return cluster


@pytest.mark.serial
def test_records_are_replicated_efficiently_through_the_remote_wal(sandbox):
    cluster = start_cluster(sandbox)
    with replication.assert_efficient_remote_wal(cluster, TOPIC):
        produce(cluster)


def test_group_consumes_from_leaders_and_commits(cluster):
    consume_and_commit(cluster, "from-leaders")
    replication.assert_segments_rolled(cluster, TOPIC, PARTITIONS)


def test_rack_aware_group_consumes_from_its_zone(cluster):
    with replication.assert_served_by_broker_2(cluster, TOPIC, total_value_bytes(CLIENT_RECORDS)):
        consume_and_commit(cluster, "from-az2", client_rack="az2")

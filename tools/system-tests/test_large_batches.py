"""Batches of 100 MB are produced, replicated, recovered and fetched on every path. Larger ones get Kafka's error."""

import random

import pytest
from confluent_kafka import KafkaError, Producer, TopicPartition

from support import confluent
from support.cluster import BROKERS
from support.wait import wait_for

pytestmark = [pytest.mark.full, pytest.mark.slow]

TOPIC = "large"
VALUE_BYTES = 100_000_000
CLIENT_LIMIT = 200_000_000
UNLIMITED = {"max.message.bytes": 2**31 - 1, "min.insync.replicas": 2}
TIERED = {"remote.storage.enable": "true", "segment.bytes": 110_000_000, "local.retention.bytes": 1}
MODES = {
    "direct": {"remote.wal.storage.enable": "false"},
    "remote-wal": {},
    "object-ack": {"remote.wal.ack": "object"},
    "tiered": TIERED,
}


def produce(cluster, values):
    """Produces each value in a batch of its own, and returns the error of each."""
    errors = []
    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap,
            "enable.idempotence": True,
            "message.max.bytes": CLIENT_LIMIT,
            "message.timeout.ms": 60_000,
        }
    )
    for value in values:
        producer.produce(TOPIC, value, on_delivery=lambda error, _: errors.append(error and error.code()))
        assert producer.flush(70) == 0
    return errors


def assert_consumed(cluster, values):
    config = {"receive.message.max.bytes": CLIENT_LIMIT}
    with confluent.open_consumer(cluster.bootstrap, "reader", config) as consumer:
        consumer.assign([TopicPartition(TOPIC, 0, 0)])
        matches = []
        for message in confluent.poll_until(consumer, lambda: len(matches) == len(values), 60):
            matches.append(message.value() == values[message.offset()])
        assert all(matches)


@pytest.mark.parametrize("mode", MODES)
def test_large_batches_survive_the_loss_of_each_broker(sandbox, mode):
    cluster = sandbox.dev_cluster(
        {
            "remote.wal.object.allow.untiered": "true",
            "remote.log.manager.task.interval.ms": 500,
            "log.retention.check.interval.ms": 500,
        }
    )
    cluster.create_topic(TOPIC, 1, {**UNLIMITED, **MODES[mode]})
    large = random.Random(sandbox.seed).randbytes(VALUE_BYTES)
    values = [b"first", large, large[::-1], b"last"]
    assert produce(cluster, values) == [None] * len(values)
    if mode == "tiered":
        wait_for(
            "the first segment to be deleted locally",
            lambda: all(int(cluster.segments(node, TOPIC)[0].stem) > 0 for node in BROKERS),
            60,
        )
    assert_consumed(cluster, values)

    # The second failover makes the broker that has recovered its log the leader.
    for _ in range(2):
        leader = cluster.leader(TOPIC)
        cluster.kill(leader)
        cluster.wait_for_leader(TOPIC, 3 - leader, 60)
        assert_consumed(cluster, values)
        cluster.restart(leader)
        cluster.wait_for_isr([TOPIC])


def test_batch_above_the_absolute_limit_is_rejected(sandbox):
    cluster = sandbox.dev_cluster({"socket.request.max.bytes": CLIENT_LIMIT})
    cluster.create_topic(TOPIC, 1, {**UNLIMITED, **MODES["direct"]})
    largest = bytes((120 << 20) - 100)
    assert produce(cluster, [largest, bytes(120 << 20)]) == [None, KafkaError.MSG_SIZE_TOO_LARGE]
    assert_consumed(cluster, [largest])

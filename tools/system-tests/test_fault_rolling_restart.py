"""A rolling restart under load, as during an upgrade.

A controlled shutdown transfers leadership first. No acknowledged record is lost, even with acks=1, and no producer has
to wait for a session timeout.
"""

import random
import time

import pytest

from support.cluster import DEFAULT_REPLICATION
from support.scale import latency_bound, scaled
from support.workload import BackgroundProducer, assert_replicas_identical, verify_producer

pytestmark = pytest.mark.timed

PARTITIONS = 6
RATE = 600
ACKS_BY_TOPIC = {"acks-1": "1", "acks-all": "all"}
MAX_ACK_GAP = latency_bound(2.0)


@pytest.mark.parametrize(
    "config", [{}, pytest.param(DEFAULT_REPLICATION, marks=pytest.mark.full)], ids=["always-uploaded", "defaults"]
)
def test_rolling_restart_loses_nothing_and_does_not_stall_producers(sandbox, config):
    rng = random.Random(sandbox.seed)
    cluster = sandbox.dev_cluster(config)
    for topic in ACKS_BY_TOPIC:
        cluster.create_topic(topic, PARTITIONS, {"segment.bytes": 1 << 20})
    producers = [BackgroundProducer(cluster, topic, PARTITIONS, RATE, acks) for topic, acks in ACKS_BY_TOPIC.items()]

    for node in [1, 2] * scaled(2, gate=1):
        for producer in producers:
            producer.wait_for_acks(RATE)
        for producer in producers:
            producer.reset_ack_gap()
        cluster.terminate(node, timeout=latency_bound(10))
        time.sleep(rng.uniform(0, scaled(5, gate=1)))
        cluster.restart(node)
        cluster.wait_for_isr(ACKS_BY_TOPIC)
        for producer in producers:
            assert producer.max_ack_gap() <= MAX_ACK_GAP, producer.topic

    logs = {
        producer.topic: verify_producer(cluster, producer, allow_duplicates=producer.acks == "1")
        for producer in producers
    }
    cluster.wait_for_isr(ACKS_BY_TOPIC, timeout=30)
    cluster.stop()
    for topic, topic_logs in logs.items():
        assert_replicas_identical(cluster, topic, topic_logs)

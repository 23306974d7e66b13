"""`sakia cost estimate` against Apache Kafka under a known load."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from support.cluster import run_binary
from support.kafka_broker import KafkaCluster
from support.protocol.client import Connection
from support.wait import wait_for

RECORD_BYTES = 1000
RECORDS_PER_SECOND = 200


def commit(consumer, offset):
    return consumer.commit(offsets=[TopicPartition("orders", 0, offset)], asynchronous=False)


@pytest.mark.full
@pytest.mark.timed
def test_estimate_finds_rates_racks_keys_groups_and_throttled_producers(sandbox):
    cluster = KafkaCluster(sandbox, lambda node, path: {"broker.rack": f"az{node}", "log.dirs": path / "data"})
    with Connection(cluster.address(1)) as client:
        client.create_topic_and_wait("orders", [[1, 2, 3], [2, 3, 1]])
        client.create_topic_and_wait("logs", [[3, 1]])
        client.create_topic_and_wait("idle", [[1, 2, 3]])
    servers = {"bootstrap.servers": cluster.address(1)}
    producer = Producer(servers | {"enable.idempotence": True, "linger.ms": 50, "batch.size": 16384})
    active, stale = (Consumer(servers | {"group.id": name}) for name in ("active", "stale"))
    for consumer in (active, stale):
        wait_for("the group coordinator", partial(commit, consumer, 0), 60, KafkaException)
    for topic in ("orders", "logs"):
        producer.produce(topic, b"first")
    assert producer.flush(30) == 0

    page = sandbox.path / "estimate.html"
    options = ["--bootstrap-server", cluster.address(2), "--seconds", 8, "--json", "--html", page]
    # The bucket then carries 137 kB/s of each partition, which is enough only for the topic with two.
    options += ["--commit-latency-ms", 600]
    with ThreadPoolExecutor() as pool:
        started, sent = time.monotonic(), 0
        estimating = pool.submit(run_binary, "sakia", "cost", "estimate", *options)
        while not estimating.done():
            while sent < (time.monotonic() - started) * RECORDS_PER_SECOND:
                producer.produce("orders", os.urandom(RECORD_BYTES), key=str(sent))
                producer.produce("logs", os.urandom(RECORD_BYTES))
                sent += 1
            commit(active, sent)
            time.sleep(0.05)
    for consumer in (active, stale):
        consumer.close()

    result = estimating.result()
    assert result.returncode == 0, result.stderr
    estimate = json.loads(result.stdout)
    assert (estimate["brokers"], estimate["zones"], estimate["warnings"]) == (3, 3, [])
    assert (estimate["verdict"], estimate["added_latency_ms"]) == ("does_not_pay", None)
    assert [(producer["topic"], producer["partition"]) for producer in estimate["throttled_producers"]] == [("logs", 0)]
    found = [(topic["topic"], topic["has_keys"], topic["consumer_groups"]) for topic in estimate["topics"]]
    assert found == [("orders", True, 1), ("logs", False, 0)]
    # Every follower is in another zone, and so are two thirds of the producers and of the consumers.
    for topic, crossings in zip(estimate["topics"], (2 + 2 / 3 + 2 / 3, 1 + 2 / 3)):
        assert topic["bytes_per_second"] == pytest.approx(RECORD_BYTES * RECORDS_PER_SECOND, rel=0.15)
        assert topic["cross_zone_bytes_per_second"] == pytest.approx(topic["bytes_per_second"] * crossings)
    assert "Sakia would not pay" in page.read_text()

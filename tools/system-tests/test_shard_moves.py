"""`sakia cluster move-partition` moves a partition while a real producer writes to it."""

import threading

import pytest
from confluent_kafka import Producer

from support.cluster import CommandError, ServerCluster


def test_partition_moves_between_shards_without_failing_a_write(sandbox):
    cluster = ServerCluster(sandbox, {"shards": 2})
    for node in (3, 1, 2):
        cluster.start(node)
    cluster.wait_until_ready()
    with cluster.connect() as client:
        client.create_topic_and_wait("orders", [[1, 2]])

    def shard_on(broker):
        (replica,) = cluster.admin("cluster", "partitions", "orders", "--broker", str(broker))["partitions"]
        assert replica["leader"] == (broker == 1) and replica["load_bytes_per_second"] > 0
        return replica["shard"]

    # Without retries, any error that a move caused would reach the delivery callback.
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "acks": "all", "retries": 0, "linger.ms": 1})
    outcomes, stop = [], threading.Event()

    def on_delivery(error, sent):
        outcomes.append(error or sent.offset())

    def produce():
        while not stop.wait(0.002):
            producer.produce("orders", b"x" * 100, on_delivery=on_delivery)
            producer.poll(0)

    thread = threading.Thread(target=produce)
    thread.start()
    try:
        for broker in (1, 2):
            target = 1 - shard_on(broker)
            options = ["--to-shard", str(target), "--broker", str(broker)]
            cluster.admin("cluster", "move-partition", "orders", "0", *options)
            assert shard_on(broker) == target
        with pytest.raises(CommandError, match="numbered 0 to 1"):
            cluster.admin("cluster", "move-partition", "orders", "0", "--to-shard", "2")
    finally:
        stop.set()
        thread.join()
    assert producer.flush(30) == 0
    assert len(outcomes) > 100 and outcomes == list(range(len(outcomes)))

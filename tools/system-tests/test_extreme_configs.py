"""Extreme values of broker and consumer configs, where real threads, memory or a real client matter.

The simulator runs every numeric key at both of its bounds, in engine/simulator/tests/admin/config_bounds.rs.
"""

import time

import pytest
from confluent_kafka import Producer, TopicPartition

from support import confluent
from support.cluster import BROKERS, EmbeddedBucketCluster, ServerCluster
from support.process import MIB
from support.protocol import batches
from support.wait import wait_for

pytestmark = pytest.mark.full

INT_MAX, LONG_MAX = 2**31 - 1, 2**63 - 1


def produce(cluster, topic, count, size, partitions=1):
    config = {"bootstrap.servers": cluster.address(1), "message.max.bytes": 2 * size + MIB, "batch.size": 100_000}
    producer, errors = Producer(config), []
    for number in range(count):
        partition = number % partitions
        producer.produce(topic, bytes(size), partition=partition, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(60) == 0 and not any(errors)


def test_largest_dedupe_buffer_compacts(sandbox):
    cluster = ServerCluster(sandbox, {"shards": 1, "log.cleaner.backoff.ms": 100}).start_all()
    cluster.admin("config", "alter", "--cluster", f"log.cleaner.dedupe.buffer.size={LONG_MAX}")
    with cluster.connect() as client:
        client.create_topic_and_wait("keys", [list(BROKERS)], {"cleanup.policy": "compact", "segment.ms": 100})

        def is_compacted():
            assert client.produce("keys", batches.valid_batch())["error"] == 0
            return all(cluster.metric("sakia_log_cleaner_removed_bytes_total", [node]) for node in BROKERS)

        wait_for("compaction", is_compacted, 60)
    cluster.stop()


@pytest.mark.parametrize("count, size", [(300, MIB // 2), (2, 70 * MIB)], ids=["small_batches", "large_batches"])
def test_follower_catches_up_with_the_largest_size_limits(sandbox, count, size):
    limits = ("replica.fetch.max.bytes", "replica.fetch.response.max.bytes", "message.max.bytes")
    config = {**dict.fromkeys(limits, INT_MAX), "socket.request.max.bytes": 1 << 30, "shards": 2}
    cluster = ServerCluster(sandbox, config).start_all()
    with cluster.connect() as client:
        client.create_topic_and_wait("large", [list(BROKERS)] * 2)
    cluster.stop_node(2)
    produce(cluster, "large", count, size, partitions=2)
    cluster.start(2)
    cluster.wait_for_isr(["large"])


@pytest.mark.parametrize("io_driver", ["auto", "epoll"])
def test_largest_thread_counts_memory_pools_and_intervals(sandbox, io_driver):
    config = {
        "io.driver": io_driver,
        "shards": 64,
        "remote.wal.store.threads": 16,
        "remote.wal.log.manager.combiner.thread.pool.size": 64,
        "memory.budget.bytes": 1 << 44,
        "log.journal.bytes": 1 << 32,
        "max.connections": 1_000_000,
        "connections.max.idle.ms": LONG_MAX,
        "log.retention.check.interval.ms": LONG_MAX,
        "replica.high.watermark.checkpoint.interval.ms": LONG_MAX,
        "broker.session.timeout.ms": 600_000,
    }
    cluster = EmbeddedBucketCluster(sandbox, config).start_all()
    confluent.create_topic(cluster, "orders")
    confluent.produce(cluster, "orders", 1000)
    assert len(confluent.read_topic(cluster, "orders")) == 1000
    cluster.stop()


def test_lagging_consumer_does_not_wait_for_a_large_fetch_min_bytes(sandbox):
    cluster = ServerCluster(sandbox, {"shards": 2}).start_all()
    with cluster.connect() as client:
        client.create_topic_and_wait("backlog", [[1]])
    produce(cluster, "backlog", 40_000, 1000)
    config = {"fetch.min.bytes": MIB, "fetch.wait.max.ms": 50_000}
    with confluent.open_consumer(cluster.bootstrap, "lagging", config) as consumer:
        consumer.assign([TopicPartition("backlog", 0, 0)])
        # Only the last megabyte is below the minimum, so a single wait before it exceeds the deadline.
        received, deadline = 0, time.monotonic() + 40
        while received < 38_000:
            assert time.monotonic() < deadline, f"received only {received} records"
            received += len(consumer.consume(1000, timeout=0.2))

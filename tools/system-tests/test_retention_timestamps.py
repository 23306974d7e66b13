"""Time-based retention of records without timestamps, which age from the modification time of their segment."""

import os
import time

import pytest

from support.protocol import batches
from support.protocol.client import EARLIEST, EARLIEST_LOCAL
from support.tiered_cluster import TieredCluster
from support.wait import wait_for

pytestmark = pytest.mark.full

NO_TIMESTAMP = -1
# Each batch of `produce` fills a segment.
SMALL_SEGMENTS = {"internal.segment.bytes": 5_000}


def produce(cluster, topic, timestamps):
    with cluster.connect() as client:
        for timestamp in timestamps:
            assert client.produce(topic, batches.valid_batch(1, b"v" * 4_000, timestamp=timestamp))["error"] == 0


def wait_for_offset(cluster, topic, special, offset):
    wait_for(f"offset {offset} in {topic}", lambda: cluster.list_offset(topic, special)["offset"] == offset, 60)


def test_segment_without_timestamps_does_not_stop_retention(sandbox):
    cluster = TieredCluster(sandbox).start_all()
    configs = {
        "local": {"retention.ms": 3_000},
        "tiered": {"remote.storage.enable": "true", "local.retention.ms": 1_000},
    }
    for topic, config in configs.items():
        cluster.create_assigned_topic(topic, [[1, 2]], {**SMALL_SEGMENTS, **config})
        produce(cluster, topic, [NO_TIMESTAMP, batches.now_ms(), batches.now_ms(), NO_TIMESTAMP])
    wait_for_offset(cluster, "local", EARLIEST, 4)
    wait_for_offset(cluster, "tiered", EARLIEST_LOCAL, 4)
    assert cluster.list_offset("tiered", EARLIEST)["offset"] == 0
    cluster.admin("topic", "alter", "tiered", "--set", "retention.ms=3000", "--yes")
    wait_for_offset(cluster, "tiered", EARLIEST, 4)


def test_age_after_a_restart_is_that_of_the_file(sandbox):
    cluster = TieredCluster(sandbox).start_all()
    cluster.create_assigned_topic("local", [[1]], {**SMALL_SEGMENTS, "retention.ms": 3_600_000})
    produce(cluster, "local", [NO_TIMESTAMP] * 4)
    cluster.stop_node(1)
    two_hours_ago = time.time() - 7_200
    for segment in cluster.segments(1, "local")[:2]:
        os.utime(segment, (two_hours_ago, two_hours_ago))
    cluster.start(1)
    cluster.wait_until_ready()
    wait_for_offset(cluster, "local", EARLIEST, 2)

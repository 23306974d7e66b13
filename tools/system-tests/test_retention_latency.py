"""Retention deletes many segments of a partition without delaying its producer."""

import time

import pytest

from support.cluster import ServerCluster
from support.protocol import batches
from support.protocol.client import EARLIEST
from support.scale import latency_bound, scaled
from support.wait import wait_for

pytestmark = [pytest.mark.full, pytest.mark.timed]

SEGMENT_BYTES = 4 << 20
BATCHES_PER_SEGMENT = 4


def test_retention_does_not_delay_writes(sandbox):
    config = {"log.retention.check.interval.ms": 200, "remote.log.wal.storage.system.enable": "false"}
    cluster = ServerCluster(sandbox, config).start_all()
    batch = batches.valid_batch(1, b"v" * 1_000_000)
    segments = scaled(750, gate=100)
    with cluster.connect() as client:
        client.create_topic_and_wait("orders", [[1]], {"segment.bytes": str(SEGMENT_BYTES)})
        for _ in range(segments * BATCHES_PER_SEGMENT):
            assert client.produce("orders", batch)["error"] == 0
        cluster.admin("topic", "alter", "orders", "--set", f"retention.bytes={SEGMENT_BYTES}", "--yes")
        latencies = []

        def write_and_check():
            sent_at = time.monotonic()
            assert client.produce("orders", batch)["error"] == 0
            latencies.append(time.monotonic() - sent_at)
            return len(cluster.segments(1, "orders")) < 5 and not any(cluster.log_dir(1).glob("*-delete"))

        wait_for("the segments to be deleted", write_and_check, 120)
        assert client.list_offset("orders", EARLIEST)["offset"] >= (segments - 2) * BATCHES_PER_SEGMENT
    assert max(latencies) < latency_bound(0.1), f"{len(latencies)} writes"

"""All nodes lose power while tiering deletes local segments and WAL objects."""

import pytest

from support.cluster import CommandError
from support.protocol.client import EARLIEST_LOCAL
from support.three_zones import ThreeZoneCluster
from support.volumes import Volume
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer

pytestmark = pytest.mark.full

TOPIC = "orders"
PARTITIONS = 3
RATE = 150
CONFIG = {
    "remote.log.manager.task.interval.ms": 300,
    "log.retention.check.interval.ms": 300,
    "remote.wal.retention.ms": 3_000,
}
TOPIC_CONFIG = {
    "remote.wal.ack": "object",
    "remote.storage.enable": "true",
    "internal.segment.bytes": 40_000,
    "local.retention.ms": 1_000,
}


def wait_until_only_in_tiered_storage(cluster, offset):
    """Waits until the leader of partition 0 has deleted its local segments below `offset`."""

    def local_start():
        with cluster.connect(cluster.leader(TOPIC) or 1) as client:
            return client.list_offset(TOPIC, EARLIEST_LOCAL, version=11)["offset"]

    wait_for(f"local retention to reach offset {offset}", lambda: local_start() >= offset, 90, (CommandError, OSError))


def test_tiered_records_survive_two_power_losses_of_all_nodes(sandbox):
    cluster = ThreeZoneCluster(sandbox, CONFIG)
    nodes = (*cluster.controllers, *cluster.brokers)
    volumes = [Volume(sandbox, cluster.log_dir(node)) for node in nodes]
    cluster.start_all()
    cluster.create_topic(TOPIC, PARTITIONS, TOPIC_CONFIG)
    # The backlog of an outage must not become batches that are larger than a segment.
    producer = BackgroundProducer(cluster, TOPIC, PARTITIONS, RATE, config={"batch.size": 16_384})
    for _ in range(2):
        wait_until_only_in_tiered_storage(cluster, producer.sent // PARTITIONS + 500)
        for volume in volumes:
            volume.lose_power()
        for node in nodes:
            cluster.kill(node)
        for volume in volumes:
            volume.remount()
        for node in nodes:
            cluster.start(node)
        cluster.wait_until_ready()
        cluster.wait_until_in_sync([TOPIC])

    verify_producer(cluster, producer)
    assert cluster.admin("cluster", "health", "--wait", "--timeout", "60s")["status"] == "healthy"
    # No event was lost, so no leader had to look for segments in the store.
    assert not any("rebuilding it from the store" in cluster.log(node) for node in cluster.brokers)

"""What a user gets without tuning: a cluster that has only a bucket URL, and `sakia dev --load`."""

import pytest

from support.cluster import BROKERS, DEFAULT_REPLICATION, EmbeddedBucketCluster
from support.replication import bytes_out, wait_for_remote_wal
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer

pytestmark = pytest.mark.full

LOAD = "dev-load"


class UrlOnlyCluster(EmbeddedBucketCluster):
    """No node has any of the switches of the remote WAL, and the controller does not know the bucket."""

    def node_config(self, node):
        config = super().node_config(node)
        del config["remote.wal.adaptive.enable"]
        if node not in self.brokers:
            del config["remote.wal.storage.url"]
        return config


def test_url_alone_replicates_through_the_bucket(sandbox):
    cluster = UrlOnlyCluster(sandbox, DEFAULT_REPLICATION).start_all()
    cluster.create_topic("orders", 2)
    producer = BackgroundProducer(cluster, "orders", 2, 600)
    wait_for_remote_wal(cluster, ["orders"], 30)
    assert cluster.metric("sakia_wal_adaptive_switches_total") > 0

    cluster.admin("config", "alter", "orders", "remote.wal.storage.enable=false")
    direct = cluster.topic_metric("replicationbytesout_total", "orders")
    wait_for("direct replication", lambda: cluster.topic_metric("replicationbytesout_total", "orders") > direct, 30)
    verify_producer(cluster, producer, racks=("az1", "az2"))


def test_background_load_stays_in_its_zones_and_survives_a_broker_restart(sandbox):
    cluster = sandbox.dev_cluster(args=("--load", "1MB/s"))

    def wait_for_traffic(metric, node):
        before = cluster.topic_metric(metric, LOAD, [node])
        wait_for(
            f"{metric} to grow on broker {node}",
            lambda: cluster.topic_metric(metric, LOAD, [node]) > before + 500_000,
            60,
        )

    for node in BROKERS:
        wait_for_traffic("bytesin_total", node)
    wait_for_traffic("bytesout_total", 1)
    assert bytes_out(cluster, LOAD)[2] == 0

    cluster.kill(1)
    wait_for_traffic("bytesout_total", 2)
    cluster.restart(1)
    cluster.wait_for_isr([LOAD])
    wait_for_traffic("bytesin_total", 1)
    wait_for_traffic("bytesout_total", 1)

"""Disabling tiered storage keeps the records that local retention keeps, whichever replicas have them."""

import shutil

import pytest

from support.cluster import EmbeddedBucketCluster, s3_url
from support.protocol.client import EARLIEST
from support.tiered_cluster import CONFIG, TieredCluster, verify_records
from support.wait import wait_for

TOPIC = "cold"
RECORDS = range(1_000)


class ThreeBrokerCluster(EmbeddedBucketCluster):
    brokers = (1, 2, 4)
    produce = TieredCluster.produce

    def node_config(self, node):
        return {**super().node_config(node), "remote.log.storage.url": s3_url(self.base_port, "tier")}

    def remote_segments(self):
        return [path for path in self.bucket_files() if path.endswith("contents")]


@pytest.mark.parametrize("removes_others", [False, True])
def test_rebuilt_replica_does_not_decide_what_is_deleted(sandbox, removes_others):
    cluster = ThreeBrokerCluster(sandbox, {**CONFIG, "remote.log.metadata.topic.replication.factor": 3}).start_all()
    with cluster.connect() as client:
        config = {"remote.storage.enable": "true", "internal.segment.bytes": "410000"}
        client.create_topic_and_wait(TOPIC, [[1, 2, 4]], config)
    cluster.produce(TOPIC, RECORDS)
    wait_for("the closed segments to be copied", lambda: len(cluster.remote_segments()) >= 9, 60)

    cluster.kill(2)
    shutil.rmtree(cluster.log_dir(2))
    cluster.wait_for_isr([TOPIC], (1, 4), nodes=[1])
    cluster.start(2)
    cluster.wait_for_isr([TOPIC], cluster.brokers, nodes=[1])
    wait_for("the rebuilt replica to have a segment", lambda: cluster.segments(2, TOPIC), 30)
    assert int(cluster.segments(2, TOPIC)[0].stem) > 0

    changes = ("remote.storage.enable=false", "remote.log.delete.on.disable=true")
    cluster.admin("config", "alter", TOPIC, *changes, "--yes", node=1)
    if removes_others:
        cluster.admin("topic", "reassign", TOPIC, "--partition", "0", "--replicas", "2", "--yes", node=1)
    cluster.admin("config", "alter", TOPIC, "remote.log.delete.on.disable=false", "--yes", node=1)
    wait_for("the remote segments to be deleted", lambda: not cluster.remote_segments(), 60)
    cluster.stop_node(1)
    cluster.wait_for_leader(TOPIC, 2, 30, node=2)
    with cluster.connect(2) as client:
        assert client.list_offset(TOPIC, EARLIEST)["offset"] == 0
    verify_records(cluster.address(2), TOPIC, RECORDS, "reader", 0, 60)

"""Nodes that start on empty mount points found no second cluster on the bucket of the first."""

import pytest

from support import messages
from support.cluster import EmbeddedBucketCluster
from support.wait import wait_for


class CombinedCluster(EmbeddedBucketCluster):
    brokers = (1, 2, 4)
    controllers = ()

    def controller_address(self, node):
        return f"127.0.0.1:{self.port(node) + 2}"

    def node_config(self, node):
        return super().node_config(node) | {
            "process.roles": "broker,controller",
            "listeners": f"PLAINTEXT://{self.address(node)},CONTROLLER://{self.controller_address(node)}",
            "controller.quorum.voters": ",".join(f"{voter}@{self.controller_address(voter)}" for voter in self.brokers),
        }


@pytest.mark.parametrize("config", [{}, {"cluster.id": "TMJjxJEhhjC2ZEAvfqc95g"}], ids=["random_id", "cluster_id"])
def test_nodes_on_empty_mount_points_name_the_restore(sandbox, config):
    cluster = CombinedCluster(sandbox, config).start_all()
    cluster.admin("topic", "create", "kept", "--partitions", 1)
    cluster.wait_for_topic("kept", 1)
    wait_for("the bucket to be marked", lambda: any("/owners/" in path for path in cluster.bucket_files()), 30)
    for node in cluster.brokers:
        cluster.kill(node)
    for node in cluster.brokers:
        cluster.start(node, {"log.dirs": cluster.data_dir / f"unmounted-{node}"})
    for node in cluster.brokers:
        wait_for(f"node {node} to refuse", lambda: messages.CLUSTER_EXISTS in cluster.log(node), 30)
        assert "sakia cluster restore" in cluster.log(node)
        assert not cluster.controller_metric(node, "activecontrollercount")

    for node in cluster.brokers:
        cluster.kill(node)
    cluster.start_all()
    assert cluster.partitions("kept")

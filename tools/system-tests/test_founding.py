"""Nodes that start on empty mount points found no second cluster."""

import time

import pytest

from support import messages
from support.cluster import CONTROLLER, FOUNDING, EmbeddedBucketCluster, ServerCluster, http_get
from support.environment import binary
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


class DefaultCluster(ServerCluster):
    """A cluster without a bucket, whose nodes have no setting for founding."""

    def __init__(self, sandbox, config=None):
        super().__init__(sandbox, {FOUNDING: None, **(config or {})})

    def assert_founds_nothing(self, config=None):
        """Starts all nodes, and kills them after they have refused."""
        for node in (CONTROLLER, *self.brokers):
            self.start(node, config(node) if config else None)
        wait_for("the refusal", lambda: "sakia server --new-cluster" in self.log(CONTROLLER), 30)
        # This is longer than controller.quorum.founding.delay.ms and an election.
        time.sleep(4)
        for node in self.processes:
            with pytest.raises(OSError, match="503"):
                http_get(self.http_port(node), "/ready")
        self.kill_all()

    def kill_all(self):
        for node in self.processes:
            self.kill(node)

    def assert_founds_no_second_cluster(self):
        self.admin("topic", "create", "kept", "--partitions", 1)
        self.wait_for_topic("kept", 1)
        self.kill_all()
        self.assert_founds_nothing(lambda node: {"log.dirs": self.data_dir / f"unmounted-{node}"})
        self.start_all()
        assert self.partitions("kept")


@pytest.mark.parametrize("permission", ["option", "variable"])
def test_only_a_start_with_permission_founds_a_cluster(sandbox, permission):
    cluster = DefaultCluster(sandbox)
    cluster.assert_founds_nothing()

    if permission == "option":
        config = sandbox.write_properties("first", cluster.node_config(CONTROLLER) | {FOUNDING: "false"})
        command = [binary("sakia"), "server", "--config", config, "--new-cluster"]
        cluster.processes[CONTROLLER] = sandbox.spawn("first", command)
    else:
        cluster.start(CONTROLLER, variables={"SAKIA_CONTROLLER_QUORUM_FOUNDING_ENABLE": "true"})
    for node in cluster.brokers:
        cluster.start(node)
    cluster.wait_until_ready()
    cluster.assert_founds_no_second_cluster()


@pytest.mark.parametrize("package", ["deb", "image"])
def test_permit_of_a_package_founds_one_cluster(sandbox, package):
    setting = sandbox.path / "first-start" if package == "deb" else "first-start"
    cluster = DefaultCluster(sandbox, {"controller.quorum.founding.permit.file": setting})
    permit = cluster.log_dir(CONTROLLER) / setting
    permit.parent.mkdir(exist_ok=True)
    permit.touch()
    cluster.assert_founds_nothing(lambda node: {FOUNDING: "false"})
    assert permit.exists()

    cluster.start_all()
    assert not permit.exists()
    cluster.assert_founds_no_second_cluster()

"""The commands of docs/operations/controllers.md and upgrade.md, against real processes."""

import itertools
import re
import shutil

import pytest

from support.cluster import CommandError, ServerCluster
from support.wait import wait_for

FIRST = 3


class StandaloneControllerCluster(ServerCluster):
    """One broker and a standalone controller. Every node names only that controller as its bootstrap server."""

    brokers = (1,)

    def port(self, node):
        return self.base_port + 90 + node

    def http_port(self, node):
        return self.base_port + 640 + node

    def node_config(self, node):
        config = super().node_config(node)
        del config["controller.quorum.voters"]
        return {**config, "controller.quorum.bootstrap.servers": self.address(FIRST), "shards": 1}

    def start_controller(self, node, config=None):
        """Starts a controller, waits until it follows the log as an observer, and returns its properties file."""
        self.controllers = (*self.controllers, node)
        self.start(node, config)
        wait_for(f"controller {node} to catch up", lambda: self.has_caught_up(node), 30, CommandError)
        return self.sandbox.write_properties(f"controller-{node}", self.node_config(node))

    def quorum(self):
        return self.admin("cluster", "quorum", "describe", node=1)

    def has_caught_up(self, node):
        has_identity = (self.log_dir(node) / "meta.properties").exists()
        return has_identity and any(row["id"] == node and row["lag"] == 0 for row in self.quorum()["nodes"])

    def voters(self):
        """Returns the directory ID of each voter."""
        return {row["id"]: row["directory_id"] for row in self.quorum()["nodes"] if row["role"] in ("leader", "voter")}

    def directory_id(self, node):
        return re.search(r"directory\.id=(\S+)", (self.log_dir(node) / "meta.properties").read_text())[1]

    def assert_controller_works(self, topic):
        """A request that overlaps a failover can time out with an unknown outcome, so each attempt has a new name."""
        names = (f"{topic}-{attempt}" for attempt in itertools.count())
        wait_for("a new topic", lambda: self.admin("topic", "create", next(names), node=1), 30, CommandError)


def test_one_controller_becomes_three_and_is_then_removed(sandbox, kafka_tools):
    cluster = StandaloneControllerCluster(sandbox).start_all()
    via_broker = kafka_tools.connected_to(cluster.address(1))

    def via_controller(tool, *args):
        return kafka_tools.run(tool, "--bootstrap-controller", cluster.address(4), *args)

    properties = cluster.start_controller(4)
    via_broker("MetadataQuorumCommand", "--command-config", properties, "add-controller")
    cluster.start_controller(5)
    cluster.admin("cluster", "quorum", "add", 5, node=1)
    assert cluster.voters() == {node: cluster.directory_id(node) for node in (3, 4, 5)}
    status = via_controller("MetadataQuorumCommand", "describe", "--status")
    endpoint = f'"endpoints": ["CONTROLLER://{cluster.address(5)}"]'
    assert f'{{"id": 5, "directoryId": "{cluster.directory_id(5)}", {endpoint}}}' in status

    removal = ("--controller-id", FIRST, f"--controller-directory-id={cluster.directory_id(FIRST)}")
    via_controller("MetadataQuorumCommand", "remove-controller", *removal)
    cluster.stop_node(FIRST)
    cluster.assert_controller_works("after-the-removal")
    assert sorted(cluster.voters()) == [4, 5]


@pytest.mark.full
def test_controller_with_a_lost_disk_is_replaced(sandbox):
    cluster = StandaloneControllerCluster(sandbox).start_all()
    for node in (4, 5):
        cluster.start_controller(node, {"controller.quorum.auto.join.enable": "true"})
    wait_for("both controllers to join", lambda: len(cluster.voters()) == 3, 30, CommandError)

    # The founder's configuration still names only itself, so it must notice the quorum that it belongs to.
    cluster.kill(FIRST)
    shutil.rmtree(cluster.log_dir(FIRST))
    cluster.assert_controller_works("without-the-founder")
    cluster.start(FIRST)
    wait_for("the new disk to be reported", lambda: "sakia cluster quorum remove" in cluster.log(FIRST), 30)
    cluster.admin("cluster", "quorum", "remove", FIRST, "--yes", node=1)
    wait_for("the new disk to catch up", lambda: cluster.has_caught_up(FIRST), 30, CommandError)
    cluster.admin("cluster", "quorum", "add", FIRST, node=1)
    assert cluster.voters()[FIRST] == cluster.directory_id(FIRST)
    cluster.kill(4)
    cluster.assert_controller_works("with-the-new-disk")


def test_levels_are_shown_and_checked_by_kafka_features(sandbox, kafka_tools):
    cluster = StandaloneControllerCluster(sandbox).start_all()
    tool = kafka_tools.connected_to(cluster.address(1))

    def levels():
        output = kafka_tools.run("FeatureCommand", "--bootstrap-controller", cluster.address(FIRST), "describe")
        finalized = dict(re.findall(r"Feature: (\S+).*FinalizedVersionLevel: (\S+)", output))
        return finalized["sakia.version"], finalized["kraft.version"]

    tool("FeatureCommand", "upgrade", "--release-version", "4.4")
    assert levels() == ("2", "1")
    with pytest.raises(CommandError, match="supports levels 1 to 2"):
        tool("FeatureCommand", "upgrade", "--feature", "sakia.version=3")

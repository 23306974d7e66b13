"""The procedures of docs/operations/reassignment.md, with Apache Kafka's `kafka-reassign-partitions`."""

import json
import os

from support.cluster import ServerCluster
from support.protocol.samples import TOPIC_RESOURCE
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer

TOPIC = "orders"
THROTTLES = ("--throttle", 50_000_000, "--replica-alter-log-dirs-throttle", 50_000_000)


class Cluster(ServerCluster):
    """Three brokers with two log directories each."""

    brokers = (1, 2, 3)
    controllers = (4,)

    def port(self, node):
        return self.base_port + 100 + node

    def http_port(self, node):
        return self.base_port + 600 + node

    def drives(self, node):
        return [f"{self.log_dir(node)}-{drive}" for drive in "ab"]

    def node_config(self, node):
        log_dirs = {"log.dirs": ",".join(self.drives(node))} if node in self.brokers else {}
        return {**super().node_config(node), **log_dirs}

    def drives_with_log(self, node):
        return [drive for drive in self.drives(node) if os.path.isdir(f"{drive}/{TOPIC}-0")]


def test_kafka_reassign_partitions_moves_replicas_between_brokers_and_log_dirs(sandbox, kafka_tools):
    cluster = Cluster(sandbox).start_all()
    with cluster.connect() as client:
        client.create_topic_and_wait(TOPIC, [[1, 2]])
    producer = BackgroundProducer(cluster, TOPIC, 1, rate=200)
    producer.wait_for_acks(50)
    plan = sandbox.path / "plan.json"

    def tool(*args):
        return kafka_tools.run("reassign.ReassignPartitionsCommand", "--bootstrap-server", cluster.address(2), *args)

    def execute(*args, **partition):
        plan.write_text(json.dumps({"version": 1, "partitions": [{"topic": TOPIC, "partition": 0, **partition}]}))
        return tool("--reassignment-json-file", plan, "--execute", *args)

    def verify():
        return tool("--reassignment-json-file", plan, "--verify")

    def is_throttled():
        resources = [{"type": TOPIC_RESOURCE, "name": TOPIC, "keys": ["leader.replication.throttled.replicas"]}]
        with cluster.connect(2) as client:
            return client.call("DescribeConfigs", 4, resources=resources)["results"][0]["configs"][0]["value"]

    topics = sandbox.path / "topics.json"
    topics.write_text(json.dumps({"version": 1, "topics": [{"topic": TOPIC}]}))
    proposed = tool("--topics-to-move-json-file", topics, "--broker-list", "2,3", "--generate")
    assert sorted(json.loads(proposed.splitlines()[-1])["partitions"][0]["replicas"]) == [2, 3]

    def start_move_to_stopped_broker():
        """The tool accepts only live brokers, on which a move would end too soon."""
        with cluster.connect() as client:
            moves = [{"name": TOPIC, "partitions": [{"index": 0, "replicas": [3, 2]}]}]
            (topic,) = client.call("AlterPartitionReassignments", 0, topics=moves)["topics"]
        assert topic["partitions"][0]["error"] == 0

    cluster.stop_node(3)
    start_move_to_stopped_broker()
    assert "Successfully started" in execute("--additional", replicas=[2, 1])
    start_move_to_stopped_broker()
    assert f"{TOPIC}-0: replicas: 3,2,1. adding: 3. removing: 1." in tool("--list")
    assert "is still in progress" in verify()
    assert "Successfully cancelled" in tool("--reassignment-json-file", plan, "--cancel", "--preserve-throttles")
    assert "No partition reassignments found" in tool("--list")
    cluster.start(3)
    cluster.wait_until_ready()

    (other_drive,) = set(cluster.drives(2)) - set(cluster.drives_with_log(2))
    log_dirs = [cluster.drives(3)[1], other_drive]
    assert "throttle limit was set" in execute(*THROTTLES, replicas=[3, 2], log_dirs=log_dirs)
    wait_for("the throttle to be set", is_throttled, 30)
    expected = [[], [other_drive], [log_dirs[0]]]
    wait_for("the logs to move", lambda: [cluster.drives_with_log(node) for node in cluster.brokers] == expected, 60)
    verified = verify()
    assert f"partition {TOPIC}-0 is completed" in verified and verified.count("completed successfully") == 2
    wait_for("the throttle to be removed", lambda: not is_throttled(), 30)
    cluster.admin("cluster", "move-partition", TOPIC, 0, "--broker", 3, "--to-log-dir", cluster.drives(3)[0])
    wait_for("the log to move back", lambda: cluster.drives_with_log(3) == [cluster.drives(3)[0]], 60)

    producer.wait_for_acks(50)
    verify_producer(cluster, producer)

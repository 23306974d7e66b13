"""The procedures of rebalance.md, reassignment.md and upgrade.md in docs/operations."""

import pytest

from support.cluster import CommandError, run_binary
from support.three_zones import ThreeZoneCluster
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer

OFFLINE_PARTITIONS = "kafka_controller_kafkacontroller_offlinepartitionscount"
PARTITIONS = 12


class RunbookCluster(ThreeZoneCluster):
    controllers = (11,)

    def registered(self, node):
        return [broker["id"] for broker in self.admin("cluster", "describe", node=node)["brokers"]]

    def run(self, *args):
        """Runs a command with text output, as the runbooks do, and returns that output."""
        result = run_binary("sakia", *args, "-b", self.address(self.brokers[0]))
        print(f"$ sakia {' '.join(map(str, args))}\n{result.stdout}{result.stderr}")
        assert result.returncode == 0
        return result.stdout

    def count_on(self, node, topic="orders"):
        """Returns the number of replicas and of leaders that a broker has."""
        partitions = self.partitions(topic, self.brokers[-1])
        return sum(node in it["replicas"] for it in partitions), sum(node == it["leader"] for it in partitions)


def test_cluster_grows_is_rebalanced_and_retires_a_running_broker(sandbox):
    cluster = RunbookCluster(sandbox).start_all()
    cluster.create_topic("orders", PARTITIONS)
    producer = BackgroundProducer(cluster, "orders", PARTITIONS, 50)
    producer.wait_for_acks(PARTITIONS)
    with pytest.raises(CommandError, match="has replication factor 3, and only 2 other brokers"):
        cluster.admin("broker", "decommission", 1, "--yes")

    cluster.add_broker(4)
    plan = cluster.run("cluster", "rebalance", "--dry-run")
    assert "dry run" in plan and "orders-" in plan and "__" not in plan
    assert cluster.count_on(4) == (0, 0)
    cluster.run("cluster", "rebalance", "--throttle", "50MB", "--yes")
    wait_for("broker 4 to share zone 1 with broker 1", lambda: cluster.count_on(4) == (6, 3), 10)
    assert cluster.admin("cluster", "rebalance")["reassignments"] == []
    assert not any(it["own"] for it in cluster.admin("config", "describe", "orders") if "throttled" in it["name"])

    cluster.run("broker", "decommission", 1, "--dry-run")
    assert "stop its process now" in cluster.run("broker", "decommission", 1, "--yes")
    wait_for("broker 1 to notice", lambda: "has been unregistered" in cluster.log(1), 10)
    cluster.brokers = (2, 3, 4)
    cluster.create_topic("later", 3)
    assert (cluster.registered(2), cluster.count_on(1), cluster.count_on(1, "later")) == ([2, 3, 4], (0, 0), (0, 0))
    cluster.stop_node(1)
    assert cluster.metric(OFFLINE_PARTITIONS, cluster.controllers) == 0
    verify_producer(cluster, producer)


@pytest.mark.full
def test_replicas_are_added_moved_and_removed_and_a_move_is_cancelled(sandbox):
    cluster = RunbookCluster(sandbox).start_all()
    cluster.add_broker(4)
    cluster.create_topic("orders", 4, replicas=2)
    producer = BackgroundProducer(cluster, "orders", 4, 50)
    producer.wait_for_acks(4)

    def replicas():
        return [partition["replicas"] for partition in cluster.partitions("orders")]

    def reassign(brokers):
        return ["topic", "reassign", "orders", "--partition", 0, "--replicas", brokers, "--yes"]

    cluster.run("topic", "alter", "orders", "--replication-factor", 3, "--throttle", "50MB", "--yes")
    assert [sorted(map(cluster.zone, brokers)) for brokers in replicas()] == [[1, 2, 3]] * 4
    listed = cluster.admin("broker", "list")
    assert [sum(broker[key] for broker in listed) for key in ("leaders", "replicas")] == [4, 12]
    assert "topics      1, with 4 partitions" in cluster.run("cluster", "health", "--wait")
    for factor, error in ((1, "min.insync.replicas of 2"), (5, "with 4 active brokers")):
        with pytest.raises(CommandError, match=error):
            cluster.admin("topic", "alter", "orders", "--replication-factor", factor, "--yes")
    for brokers, error in (("1,1", "twice"), ("1,9", "broker 9 cannot")):
        with pytest.raises(CommandError, match=error):
            cluster.admin(*reassign(brokers))
    cluster.run("topic", "alter", "orders", "--replication-factor", 2, "--yes")
    assert [len(set(map(cluster.zone, brokers))) for brokers in replicas()] == [2] * 4
    cluster.run(*reassign("3,2"))
    wait_for("the new leader", lambda: (replicas()[0], cluster.partitions("orders")[0]["leader"]) == ([3, 2], 3), 10)
    verify_producer(cluster, producer)

    cluster.stop_node(4)
    cluster.brokers = (1, 2, 3)
    with cluster.connect(1) as client:
        topics = [{"name": "orders", "partitions": [{"index": 0, "replicas": [3, 4]}]}]
        client.call("AlterPartitionReassignments", 0, topics=topics)
    [ongoing] = cluster.admin("cluster", "reassignments")["reassignments"]
    assert (ongoing["adding"], ongoing["removing"]) == ([4], [2])
    assert "cancelled 1 reassignment" in cluster.run("cluster", "reassignments", "orders", "--cancel", "--yes")
    wait_for("the original replicas", lambda: sorted(replicas()[0]) == [2, 3], 10)
    with pytest.raises(CommandError, match="not a registered broker that is down"):
        cluster.admin("broker", "unregister", 3, "--yes")
    cluster.run("broker", "unregister", 4, "--yes")
    wait_for("broker 4 to be gone", lambda: cluster.registered(1) == [1, 2, 3], 10)
    assert {it["feature"]: it["level"] for it in cluster.admin("cluster", "features")}["sakia.version"] == 2
    cluster.run("cluster", "features", "--finalize", 2, "--yes")
    with pytest.raises(CommandError, match="INVALID_UPDATE_VERSION"):
        cluster.admin("cluster", "features", "--finalize", 99, "--dry-run")


@pytest.mark.full
def test_maintenance_moves_leaders_and_says_whether_a_stop_is_safe(sandbox):
    cluster = RunbookCluster(sandbox).start_all()
    cluster.create_topic("orders", 6)

    def maintenance(action, node):
        return cluster.admin("broker", "maintenance", action, node)

    def state(node):
        return next((it["state"], it["leaders"]) for it in cluster.admin("broker", "list") if it["id"] == node)

    assert "is safe to stop" in cluster.run("broker", "maintenance", "enable", 2)
    assert state(2) == ("maintenance", 0)
    cluster.stop_node(2)
    with pytest.raises(CommandError, match="broker 2 is down(?s:.*)orders-0, .* below min.insync.replicas"):
        maintenance("enable", 3)
    cluster.start(2)
    cluster.run("cluster", "health", "--wait")
    assert state(2) == ("maintenance", 0)
    with cluster.connect(1) as client:
        client.create_topic_and_wait("single", [[3]])
    with pytest.raises(CommandError, match="broker 2 is also in maintenance(?s:.*)single-0 would go offline"):
        maintenance("enable", 3)
    assert maintenance("disable", 2)["leaders_returned"] is False, "broker 3 is still in maintenance mode"
    wait_for("broker 2 to lead again", lambda: state(2)[1] >= 2, 10)

    cluster.stop_node(3)
    maintenance("disable", 3)
    cluster.start(3)
    cluster.wait_until_ready()
    assert state(3)[0] == "active"


@pytest.mark.full
def test_dead_broker_is_decommissioned_and_kafka_cluster_unregisters(sandbox, kafka_tools):
    cluster = RunbookCluster(sandbox, {"remote.wal.object.allow.untiered": "true"}).start_all()
    cluster.create_topic("orders", 3, {"preferred.leader.racks": "az1"})
    cluster.create_topic("durable", 3, {"remote.wal.ack": "object"})
    producers = [BackgroundProducer(cluster, topic, 3, 50) for topic in ("orders", "durable")]
    with cluster.connect(1) as client:
        client.create_topic_and_wait("unreplicated", [[1]])
    cluster.add_broker(4)
    cluster.processes.pop(1).kill()
    cluster.brokers = (2, 3, 4)

    with pytest.raises(CommandError, match="still has 1 replicas, such as unreplicated-0"):
        cluster.admin("broker", "decommission", 1, "--yes")
    assert cluster.count_on(4) == (3, 3)
    cluster.admin("topic", "delete", "unreplicated", "--yes")
    cluster.run("broker", "decommission", 1, "--yes")
    for producer in producers:
        verify_producer(cluster, producer)

    def kafka_cluster(command, *args):
        output = kafka_tools.run("ClusterTool", command, "--bootstrap-server", cluster.address(2), *args)
        print(f"$ kafka-cluster.sh {command}\n{output}")
        return output

    cluster.add_broker(5)
    cluster.stop_node(5)
    assert cluster.admin("cluster", "describe")["cluster_id"] in kafka_cluster("cluster-id")
    assert str(cluster.port(5)) in kafka_cluster("list-endpoints", "--include-fenced-brokers")
    assert "Broker 5 is no longer registered" in kafka_cluster("unregister", "--id", 5)
    wait_for("broker 5 to be gone", lambda: cluster.registered(2) == [2, 3, 4], 10)
    with pytest.raises(CommandError, match="not registered"):
        kafka_cluster("unregister", "--id", 5)
    assert cluster.metric(OFFLINE_PARTITIONS, cluster.controllers) == 0


@pytest.mark.full
def test_rolling_restart_shows_no_unavailable_partition(sandbox, kafka_tools):
    cluster = RunbookCluster(sandbox, {"remote.wal.object.allow.untiered": "true"}).start_all()
    cluster.create_topic("orders", 3, {"remote.wal.ack": "object"})
    producer = BackgroundProducer(cluster, "orders", 3, 50)
    producer.wait_for_acks(50)

    def describe(node, option):
        return kafka_tools.connected_to(cluster.address(node))("TopicCommand", "--describe", option).strip()

    for node, other in ((1, 2), (2, 3), (3, 1)):
        cluster.stop_node(node)
        assert "orders" in describe(other, "--under-replicated-partitions")
        assert describe(other, "--unavailable-partitions") == ""
        assert cluster.metric(OFFLINE_PARTITIONS, cluster.controllers) == 0
        cluster.start(node)
        wait_for("all replicas to be in sync", lambda: describe(other, "--under-replicated-partitions") == "", 60)
    elect = ("LeaderElectionCommand", "--election-type", "preferred", "--all-topic-partitions")
    kafka_tools.connected_to(cluster.bootstrap)(*elect)
    wait_for("each broker to lead", lambda: all(cluster.count_on(node) == (3, 1) for node in cluster.brokers), 10)
    verify_producer(cluster, producer)

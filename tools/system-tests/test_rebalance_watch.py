"""`sakia cluster rebalance --watch` looks after a cluster under load, without any other command."""

import contextlib
import json
import os
import re
import shutil
import signal
import time

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from support.cluster import CommandError, ServerCluster
from support.environment import binary
from support.security import SecuredCluster
from support.three_zones import ThreeZoneCluster
from support.volumes import Volume
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer

pytestmark = pytest.mark.full

MIB = 1 << 20
ORDERS_PARTITIONS = 12
HOT_PARTITIONS = 40
ARCHIVE_PARTITIONS = 12
ARCHIVE_RECORDS = 20 * ARCHIVE_PARTITIONS


class WatchedCluster(ThreeZoneCluster):
    """Two brokers in each of three zones. Each has its own volume, so that the host's free space does not matter."""

    brokers = (1, 2, 3, 4, 5, 6)
    controllers = (11,)

    def start(self, node, config=None, variables=None):
        if node not in self.controllers:
            Volume(self.sandbox, self.log_dir(node), size_mib=768)
        return super().start(node, config, variables)

    def replicas(self, topics):
        return [partition for topic in topics for partition in self.partitions(topic, self.brokers[0])]

    def unevenness(self, seconds=8):
        """Returns the largest distance of a broker's produce rate from the mean, as a share of the mean."""

        def read():
            topics = ("orders", "hot")
            return [sum(self.topic_metric("bytesin_total", it, [node]) for it in topics) for node in self.brokers]

        before = read()
        time.sleep(seconds)
        produced = [end - start for start, end in zip(before, read())]
        mean = sum(produced) / len(produced)
        print("produced bytes per second:", {node: round(it / seconds) for node, it in zip(self.brokers, produced)})
        return max(abs(it - mean) for it in produced) / mean


def free_share(log_dir):
    space = shutil.disk_usage(log_dir)
    return space.free / (space.used + space.free)


def fill_disk(log_dir):
    """Leaves 9.5 % of the volume free, as `df` counts."""
    space = shutil.disk_usage(log_dir)
    with open(log_dir / "lost+found" / "ballast", "wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, int(space.free - 0.095 * (space.used + space.free)))


def throttles(cluster, topics=()):
    configs = [it for resource in (*topics, "--cluster") for it in cluster.admin("config", "describe", resource)]
    is_throttle = re.compile("throttled|io.max.bytes").search
    return {it["name"]: it["value"] for it in configs if is_throttle(it["name"]) and it["value"]}


class Rebalancer:
    def __init__(self, cluster, name, *options):
        command = ["cluster", "rebalance", "--watch", "--json", "--interval", "1s", "--dead-after", "5s", *options]
        self.spawn = lambda: cluster.sandbox.spawn(name, [binary("sakia"), *command, "-b", cluster.bootstrap])
        self.process = self.spawn()

    def decisions(self):
        """Returns the decisions of this process and of its predecessors."""
        return [json.loads(line) for line in self.process.log().splitlines() if line.endswith("}")]

    def wait_for_decision(self, text, timeout=90):
        wait_for(f"the decision {text!r}", lambda: any(text in it["reason"] for it in self.decisions()), timeout)

    def kill_and_restart(self):
        self.process.assert_running()
        self.process.kill()
        self.process = self.spawn()


def archive_value(number):
    return number.to_bytes(4, "big") * (MIB // 8)


def write_archive(cluster):
    """Writes 10 MiB to each partition, which gives a filling disk something to give up."""
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True})
    for number in range(ARCHIVE_RECORDS):
        producer.produce("archive", archive_value(number), partition=number % ARCHIVE_PARTITIONS)
        if number % ARCHIVE_PARTITIONS == 0:
            assert producer.flush(60) == 0
    assert producer.flush(60) == 0


def verify_archive(cluster):
    config = {"bootstrap.servers": cluster.bootstrap, "group.id": "reader", "enable.auto.commit": False}
    with contextlib.closing(Consumer(config)) as consumer:
        consumer.assign([TopicPartition("archive", partition, 0) for partition in range(ARCHIVE_PARTITIONS)])
        messages = consumer.consume(ARCHIVE_RECORDS, timeout=60)
    numbers = [it.offset() * ARCHIVE_PARTITIONS + it.partition() for it in messages]
    assert sorted(numbers) == list(range(ARCHIVE_RECORDS))
    assert [number for number, it in zip(numbers, messages) if it.value() != archive_value(number)] == []


def test_cluster_recovers_from_a_lost_broker_a_hot_topic_and_a_filling_disk(sandbox):
    # If the loop is killed before it has elected the leaders of a step, the controller does that.
    config = {"broker.session.timeout.ms": 6000, "leader.imbalance.check.interval.seconds": 10}
    cluster = WatchedCluster(sandbox, config).start_all()
    topics = ["orders", "archive", "hot"]
    cluster.create_topic("orders", ORDERS_PARTITIONS)
    cluster.create_topic("archive", ARCHIVE_PARTITIONS, {"leader.replication.throttled.replicas": "99:1"})
    with cluster.connect(1) as connection:
        connection.create_topic_and_wait("hot", [[2, 3, 4], [5, 6, 1]] * (HOT_PARTITIONS // 2))
    write_archive(cluster)
    orders = BackgroundProducer(cluster, "orders", ORDERS_PARTITIONS, 50)
    hot = BackgroundProducer(cluster, "hot", HOT_PARTITIONS, 10, config={"linger.ms": 200})
    orders.wait_for_acks(ORDERS_PARTITIONS)

    # Broker 1 is lost before any loop has seen it.
    cluster.kill(1)
    del cluster.processes[1]
    cluster.brokers = cluster.brokers[1:]
    dry_run = Rebalancer(cluster, "dry-run", "--dry-run")
    dry_run.wait_for_decision("restoring the replicas of dead broker 1")
    time.sleep(3)
    assert dry_run.process.stop(signal.SIGTERM) == 0
    assert sum(1 in it["replicas"] for it in cluster.replicas(topics)) == 32
    operators_throttles = {"leader.replication.throttled.replicas": "99:1"}
    assert throttles(cluster, topics) == operators_throttles

    loop = Rebalancer(cluster, "rebalancer", "--throttle", "5MB")
    loop.wait_for_decision("restoring the replicas of dead broker 1")
    wait_for("the throttle", lambda: "follower.replication.throttled.rate" in throttles(cluster), 10)
    loop.kill_and_restart()
    wait_for("broker 1 to be replaced", lambda: all(1 not in it["replicas"] for it in cluster.replicas(topics)), 120)

    second = Rebalancer(cluster, "second-rebalancer", "--throttle", "5MB")
    cluster.add_broker(7)
    wait_for("broker 7 to get replicas", lambda: any(7 in it["replicas"] for it in cluster.replicas(topics)), 60)
    loop.kill_and_restart()
    wait_for("broker 7 to be filled", lambda: sum(7 in it["isr"] for it in cluster.replicas(["archive"])) >= 5, 120)
    assert second.process.stop(signal.SIGTERM) == 0

    fill_disk(cluster.log_dir(3))
    loop.wait_for_decision("relieving")
    loop.kill_and_restart()
    wait_for("the disk to be relieved", lambda: free_share(cluster.log_dir(3)) > 0.1, 120)

    hot.rate = 1300
    assert cluster.unevenness() > 0.2
    loop.wait_for_decision("to shift throughput")
    loop.kill_and_restart()

    def is_settled():
        return (
            cluster.unevenness() <= 0.2
            and free_share(cluster.log_dir(3)) > 0.1
            and throttles(cluster, topics) == operators_throttles
            and all(
                sorted(it["isr"]) == sorted(it["replicas"]) and sorted(map(cluster.zone, it["replicas"])) == [1, 2, 3]
                for it in cluster.replicas(topics)
            )
        )

    wait_for("even throughput and full replication", is_settled, 200, CommandError)
    assert loop.process.stop(signal.SIGTERM) == 0
    print(*(f"{it['reason']} ({len(it['moves'])} moves)" for it in loop.decisions()), sep="\n")
    assert 1 in [broker["id"] for broker in cluster.admin("cluster", "describe")["brokers"]]
    verify_producer(cluster, orders)
    verify_producer(cluster, hot)
    verify_archive(cluster)


def test_loop_outlasts_an_outage_and_relieves_a_disk_within_its_broker(sandbox):
    cluster = ServerCluster(sandbox)
    log_dirs = [Volume(sandbox, cluster.data_dir / name, size_mib=768).path for name in ("a", "b")]
    loop = Rebalancer(cluster, "rebalancer", "--throttle", "5MB")
    loop.wait_for_decision("a request failed")
    cluster.start(3)
    cluster.start(2)
    cluster.start(1, {"log.dirs": ",".join(map(str, log_dirs))})
    cluster.wait_until_ready()
    with cluster.connect(1) as connection:
        connection.create_topic_and_wait("archive", [[1, 2], [2, 1]] * (ARCHIVE_PARTITIONS // 2))
    write_archive(cluster)

    fill_disk(log_dirs[0])
    wait_for("the throttle", lambda: throttles(cluster), 30)
    loop.kill_and_restart()
    wait_for("the disk to be relieved", lambda: free_share(log_dirs[0]) > 0.1 and not throttles(cluster), 60)
    assert {it["action"] for it in loop.decisions()} == {"wait", "change_log_dir"}
    verify_archive(cluster)


def test_broker_that_was_stopped_for_maintenance_is_awaited(sandbox):
    cluster = WatchedCluster(sandbox)
    cluster.brokers = (1, 2, 3, 4)
    cluster.start_all()
    with cluster.connect(1) as connection:
        connection.create_topic_and_wait("orders", [[1, 2, 3], [2, 3, 4]])
    cluster.admin("broker", "maintenance", "enable", 4)
    cluster.stop_node(4)

    # The loop has never seen the broker run.
    loop = Rebalancer(cluster, "rebalancer")
    loop.wait_for_decision("broker 4 is stopped for maintenance")
    time.sleep(8)
    assert {it["action"] for it in loop.decisions()} == {"wait"}
    cluster.admin("broker", "maintenance", "disable", 4)
    loop.wait_for_decision("restoring the replicas of dead broker 4")


def test_documented_acls_suffice_and_a_topic_that_cannot_be_throttled_holds_up_no_other(sandbox):
    cluster = SecuredCluster(sandbox)
    cluster.brokers = (1, 2, 4)
    cluster.start_all()
    for topic in ("locked", "orders"):
        cluster.admin("topic", "create", topic, "--partitions", 6, "--replication-factor", 2)
    grant = ["acl", "create", "--principal", "alice", "--operation"]
    cluster.admin(*grant, "describe,alter,describe-configs,alter-configs", "--cluster")
    cluster.admin(*grant, "describe,describe-configs,alter-configs", "--topic", "*")
    cluster.admin(*grant, "alter-configs", "--deny", "--topic", "locked")
    cluster.wait_for_topic("orders", 6)
    locked = [it["replicas"] for it in cluster.partitions("locked")]
    assert any(4 in replicas for replicas in locked) and any(4 in it["replicas"] for it in cluster.partitions("orders"))
    cluster.kill(4)
    cluster.brokers = (1, 2)

    properties = sandbox.write_properties("alice", cluster.client_config("alice"))
    loop = Rebalancer(cluster, "rebalancer", "--command-config", properties)
    loop.wait_for_decision("Allow this user AlterConfigs on the topic")
    cluster.wait_for_isr(["orders"])
    assert [it["replicas"] for it in cluster.partitions("locked")] == locked

    cluster.admin("acl", "delete", "--principal", "alice", "--deny", "--topic", "locked", "--yes")
    cluster.wait_for_isr(["locked"])
    wait_for("the throttles to be removed", lambda: not throttles(cluster, ["locked", "orders"]), 30)

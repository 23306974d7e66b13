"""A broker loses all other nodes, but its clients still reach it and the rest of the cluster."""

import pytest

from support.three_zones import NamespacedCluster
from support.volumes import Volume
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer
from test_rebalance_watch import Rebalancer, throttles

pytestmark = pytest.mark.full

PARTITIONS, RATE = 6, 100
VICTIM, OTHER_ZONES = 1, (2, 3)
CONFIG = {"broker.session.timeout.ms": 6000}


def test_clients_and_commands_leave_a_relay_that_is_cut_off(sandbox):
    cluster = NamespacedCluster(sandbox, CONFIG).start_all()
    cluster.create_topic("orders", PARTITIONS, {"remote.wal.relay.enable": "true"})
    config = {
        "bootstrap.servers": cluster.address(VICTIM),
        "client.id": "app,az=az1",
        "topic.metadata.refresh.interval.ms": 300_000,
    }
    producer = BackgroundProducer(cluster, "orders", PARTITIONS, RATE, config=config)
    producer.wait_for_acks(2 * RATE)

    with cluster.network.separated(VICTIM, OTHER_ZONES):
        producer.set_mark()
        producer.wait_for_acks_after_mark(range(PARTITIONS))
        cluster.admin("topic", "create", "during", "--partitions", 1, "--replication-factor", 2)

    cluster.wait_until_in_sync(["orders"])
    verify_producer(cluster, producer)


def test_watch_loop_replaces_its_own_bootstrap_broker_and_keeps_the_throttle_of_an_operator(sandbox):
    cluster = NamespacedCluster(sandbox, CONFIG)
    # The loop moves nothing to a disk that is nearly full, as that of the host may be.
    for node in cluster.brokers:
        Volume(sandbox, cluster.log_dir(node), size_mib=768)
    cluster.start_all().create_topic("orders", PARTITIONS, replicas=2)
    operators = {"leader.replication.throttled.rate": "50000417"}
    cluster.admin("config", "alter", "--cluster", *map("=".join, operators.items()))
    cluster.brokers = (VICTIM,)
    loop = Rebalancer(cluster, "rebalancer")
    loop.wait_for_decision("nothing needs to move")

    cluster.brokers = (2, 3)
    with cluster.network.separated(VICTIM, OTHER_ZONES):
        loop.wait_for_decision("restoring the replicas of dead broker 1")
        wait_for(
            "broker 1 to be replaced",
            lambda: all(VICTIM not in partition["replicas"] for partition in cluster.partitions("orders", 2)),
            60,
        )
        wait_for("the loop to remove its own throttles", lambda: throttles(cluster, ["orders"]) == operators, 30)

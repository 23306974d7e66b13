"""A broker keeps sending heartbeats while its drive hangs or its followers cannot reach it."""

import contextlib
import time

import pytest

from support.console import HttpClient
from support.three_zones import NamespacedCluster, ThreeZoneCluster, wait_for_writes
from support.volumes import Volume
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer

pytestmark = [pytest.mark.full, pytest.mark.timed]

PARTITIONS, RATE = 12, 200
SESSION_TIMEOUT = 9
MAX_WRITE_OUTAGE = SESSION_TIMEOUT + 3
CONFIG = {"broker.session.timeout.ms": SESSION_TIMEOUT * 1000}
OBJECT_ACK = {"remote.wal.ack": "object", "remote.storage.enable": "true"}
VICTIM, OTHERS = 1, (2, 3)


class RegionalQuorumCluster(NamespacedCluster):
    """The controllers are outside the zones, so that they stay reachable when the zones lose each other."""

    def zone(self, node):
        return None if node in self.controllers else super().zone(node)


def assert_failover(cluster, fault, gauge, topic_config=None):
    """Asserts that all partitions accept writes during `fault`, and that the victim rejoins afterwards."""
    for topic in ("load", "probe"):
        cluster.create_topic(topic, PARTITIONS, topic_config)
    assert sum(partition["leader"] == VICTIM for partition in cluster.partitions("load")) == PARTITIONS // 3
    producer = BackgroundProducer(cluster, "load", PARTITIONS, RATE)
    producer.wait_for_acks(2 * RATE)

    with fault():
        started = time.monotonic()
        outage = wait_for_writes(cluster, ["probe"], PARTITIONS, OTHERS) - started
        print(f"writes resumed after {outage:.2f} s")
        assert cluster.has_isr(["load", "probe"], OTHERS)
        assert cluster.metric(gauge, [VICTIM]) > 0
        if gauge == "sakia_broker_stalled":
            assert HttpClient(cluster.http_port(VICTIM)).get("/ready").status == 503

    cluster.wait_until_in_sync(["load", "probe"])
    wait_for(f"{gauge} to be reset", lambda: cluster.metric(gauge, cluster.brokers) == 0, 30)
    verify_producer(cluster, producer)
    assert outage <= MAX_WRITE_OUTAGE


@pytest.mark.parametrize(
    ("config", "topic_config"),
    [
        pytest.param({}, None, id="replica"),
        pytest.param({}, OBJECT_ACK, id="object"),
        pytest.param({"io.driver": "epoll", "shards": 2}, None, id="epoll"),
    ],
)
def test_partitions_fail_over_from_a_frozen_log_directory(sandbox, config, topic_config):
    cluster = ThreeZoneCluster(sandbox, {**CONFIG, **config})
    volume = Volume(sandbox, cluster.log_dir(VICTIM))
    assert_failover(cluster.start_all(), volume.frozen, "sakia_broker_stalled", topic_config)


def test_partitions_fail_over_if_the_active_controller_is_frozen_too(sandbox):
    cluster = ThreeZoneCluster(sandbox, CONFIG)
    volumes = {node: Volume(sandbox, cluster.log_dir(node)) for node in (VICTIM, *cluster.controllers)}

    @contextlib.contextmanager
    def both_frozen():
        with volumes[cluster.active_controller()].frozen(), volumes[VICTIM].frozen():
            yield

    assert_failover(cluster.start_all(), both_frozen, "sakia_broker_stalled")


def test_partitions_fail_over_from_a_leader_that_its_followers_cannot_reach(sandbox):
    cluster = RegionalQuorumCluster(sandbox, CONFIG).start_all()
    assert_failover(cluster, lambda: cluster.network.separated(VICTIM, OTHERS), "sakia_unreachable_brokers")

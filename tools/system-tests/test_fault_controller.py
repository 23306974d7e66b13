"""SIGKILL of controllers while topics are being created and records are being produced.

No acknowledged topic may be lost, and producing must continue, because it does not depend on a controller.
"""

import random
import shutil
import signal
import time

import pytest

from support.cluster import CONTROLLER, ServerCluster
from support.scale import latency_bound, scaled
from support.wait import wait_for
from support.workload import BackgroundProducer, BackgroundTopicCreator, verify_producer

pytestmark = [pytest.mark.timed, pytest.mark.slow]

TOPIC, PARTITIONS, RATE = "records", 3, 300
MAX_ACK_GAP = latency_bound(1.5)
# An election takes about one second. The rest is allowed for a busy machine.
CONTROLLER_FAILOVER_TIME = latency_bound(5.0)


class QuorumCluster(ServerCluster):
    """Two brokers and three controllers."""

    controllers = (3, 4, 5)

    def port(self, node):
        return self.base_port + 90 + node

    def http_port(self, node):
        return self.base_port + 640 + node


def start_clients(cluster):
    cluster.create_topic(TOPIC, PARTITIONS)
    producer = BackgroundProducer(cluster, TOPIC, PARTITIONS, RATE)
    producer.wait_for_acks(RATE)
    return producer, BackgroundTopicCreator(cluster)


def test_single_controller_recovers_every_acknowledged_topic(sandbox):
    rng = random.Random(sandbox.seed)
    cluster = sandbox.dev_cluster()
    producer, creator = start_clients(cluster)
    for _ in range(scaled(3, gate=1)):
        creator.wait_for_topics(rng.randrange(5, 30))
        producer.reset_ack_gap()
        cluster.kill(CONTROLLER)
        time.sleep(rng.uniform(0.1, scaled(5, gate=2)))
        cluster.restart(CONTROLLER)
        creator.wait_for_topics(3)
        assert producer.max_ack_gap() <= MAX_ACK_GAP
    creator.stop()

    # One more crash discards any state that was only in memory.
    cluster.kill(CONTROLLER)
    cluster.restart(CONTROLLER)
    creator.assert_topics_exist()
    wait_for("a leader and a full ISR in every partition", creator.are_topics_in_sync, 60)
    creator.assert_partitions_usable()
    verify_producer(cluster, producer)


def replace_disk_of_standby(cluster, creator):
    """A standby controller restarts with an empty log directory, and is then needed for the majority."""
    active = cluster.active_controller()
    standby = next(node for node in cluster.controllers if node != active)
    cluster.kill(standby)
    shutil.rmtree(cluster.log_dir(standby))
    cluster.start(standby)

    def has_caught_up():
        offsets = [cluster.controller_metric(node, "lastappliedrecordoffset") for node in (standby, active)]
        return None not in offsets and offsets[0] >= offsets[1] - 10 > 0

    wait_for(f"controller {standby} to catch up", has_caught_up, 20)
    cluster.kill(active)
    creator.wait_for_topics(4)
    cluster.start(active)


def test_quorum_survives_leader_crashes_and_a_lost_disk(sandbox):
    rng = random.Random(sandbox.seed)
    cluster = QuorumCluster(sandbox, {"broker.heartbeat.interval.ms": 500, "default.replication.factor": 2}).start_all()
    producer, creator = start_clients(cluster)
    for _ in range(scaled(2, gate=1)):
        creator.wait_for_topics(rng.randrange(3, 12))
        active = cluster.active_controller()
        producer.reset_ack_gap()
        cluster.kill(active)
        killed_at = time.monotonic()
        # A request creates three topics, so the fourth was not in flight when the controller was killed.
        creator.wait_for_topics(4)
        assert time.monotonic() - killed_at <= CONTROLLER_FAILOVER_TIME
        cluster.start(active)
        assert producer.max_ack_gap() <= MAX_ACK_GAP
    replace_disk_of_standby(cluster, creator)
    creator.stop()

    creator.assert_topics_exist()
    creator.assert_partitions_usable()
    verify_producer(cluster, producer)
    started = time.monotonic()
    for node in (*cluster.brokers, *cluster.controllers):
        cluster.stop_node(node, signal.SIGTERM)
    assert time.monotonic() - started < latency_bound(30)

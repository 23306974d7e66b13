"""Years of operations in a few minutes, under a verifying acks=all load, with the commands of docs/operations.

The cluster grows from three brokers to four, is rebalanced, retires a broker, replaces a controller, and is restarted
node by node.
"""

import contextlib

import pytest

from support.cluster import CommandError
from support.three_zones import ThreeZoneCluster
from support.wait import wait_for
from support.workload import BackgroundConsumer, BackgroundProducer, BackgroundTask, verify_producer

pytestmark = [pytest.mark.full, pytest.mark.slow]

PARTITIONS, RATE = 6, 200
# Each topic holds this many records, about 25 MB, before the first move.
INITIAL_RECORDS = 60_000
TIERED = {"remote.storage.enable": "true", "segment.bytes": 1 << 20}
TOPICS = {"plain": {}, "tiered": TIERED, "object-ack": {**TIERED, "remote.wal.ack": "object"}}
CONFIG = {"remote.log.manager.task.interval.ms": 500, "broker.session.timeout.ms": 9000}
MAX_SHARE_FROM_BROKERS = 0.05


class OfflineAlarm(BackgroundTask):
    """Fails if any controller reports offline partitions."""

    def __init__(self, cluster):
        self.cluster, self.samples = cluster, 0
        super().__init__(cluster.sandbox)

    def step(self):
        for node in self.cluster.controllers:
            count = self.cluster.controller_metric(node, "offlinepartitionscount")
            assert not count, f"controller {node} reports {count:.0f} offline partitions"
            self.samples += count is not None
        self.stopping.wait(0.05)


def replicas(cluster, topic):
    partitions = cluster.partitions(topic, cluster.brokers[0])
    return {(partition["partition"], node) for partition in partitions for node in partition["replicas"]}


def bytes_from_brokers(cluster, topic):
    return cluster.topic_metric("reassignmentbytesin_total", topic, cluster.brokers)


def bytes_from_buckets(cluster, topic):
    return cluster.metric(f'kafka_server_remote_wal_reassignment_fetch_bytes_total{{topic="{topic}"}}', cluster.brokers)


@contextlib.contextmanager
def expect_moves_through_the_bucket(cluster, producers, moved_topics):
    """Asserts that the block moves replicas, and that few of their bytes come from other brokers.

    The topics that moved are added to `moved_topics`. A rebalance evens out bytes, so it may leave a topic as it is.
    """
    before = {topic: (replicas(cluster, topic), bytes_from_brokers(cluster, topic)) for topic in TOPICS}
    from_buckets = bytes_from_buckets(cluster, "plain")
    # A record's value has at least 200 bytes, so this underestimates the moved bytes.
    partition_bytes = 200 * min(len(producer.acknowledged) for producer in producers) / PARTITIONS
    yield
    moves = {topic: len(replicas(cluster, topic) - old_replicas) for topic, (old_replicas, _) in before.items()}
    assert any(moves.values())
    for topic in filter(moves.get, TOPICS):
        share = (bytes_from_brokers(cluster, topic) - before[topic][1]) / (moves[topic] * partition_bytes)
        print(f"{topic}: {moves[topic]} replicas moved, with at most {share:.1%} of their bytes from brokers")
        assert share < MAX_SHARE_FROM_BROKERS, topic
        moved_topics.add(topic)
    # The records of the untiered topic must have come from the remote WAL, or the metrics have missed the moves.
    assert not moves["plain"] or bytes_from_buckets(cluster, "plain") - from_buckets >= partition_bytes


def replace_controller(cluster, old, new):
    servers = ",".join(cluster.address(node) for node in cluster.controllers)
    cluster.controllers = (*cluster.controllers, new)
    cluster.bootstrap_controllers = servers
    cluster.start(new)
    wait_for(f"controller {new} to be added", lambda: cluster.admin("cluster", "quorum", "add", new), 60, CommandError)
    cluster.admin("cluster", "quorum", "remove", old, "--yes")
    cluster.controllers = tuple(node for node in cluster.controllers if node != old)
    cluster.stop_node(old)
    del cluster.processes[old]


class DynamicQuorumCluster(ThreeZoneCluster):
    # Once this is set, nodes find the quorum through these addresses instead of a static list of voters.
    bootstrap_controllers = None

    def node_config(self, node):
        config = super().node_config(node)
        if self.bootstrap_controllers:
            del config["controller.quorum.voters"]
            config["controller.quorum.bootstrap.servers"] = self.bootstrap_controllers
        return config


def test_cluster_grows_shrinks_and_restarts_without_loss_or_alarm(sandbox):
    cluster = DynamicQuorumCluster(sandbox, CONFIG).start_all()
    for topic, config in TOPICS.items():
        cluster.create_topic(topic, PARTITIONS, config)
    producers = [BackgroundProducer(cluster, topic, PARTITIONS, RATE) for topic in TOPICS]
    consumers = [BackgroundConsumer(cluster, topic, PARTITIONS) for topic in TOPICS]
    for producer in producers:
        with producer.at_rate(5_000):
            producer.wait_for_acks(INITIAL_RECORDS)
    alarm = OfflineAlarm(cluster)

    moved_topics = set()
    cluster.add_broker(4)
    with expect_moves_through_the_bucket(cluster, producers, moved_topics):
        cluster.admin("cluster", "rebalance", "--yes")

    cluster.brokers = (2, 3, 4)
    with expect_moves_through_the_bucket(cluster, producers, moved_topics):
        cluster.admin("broker", "decommission", 1, "--yes")
    assert moved_topics == set(TOPICS)
    cluster.stop_node(1)
    del cluster.processes[1]
    assert [broker["id"] for broker in cluster.admin("cluster", "describe")["brokers"]] == [2, 3, 4]

    replace_controller(cluster, cluster.active_controller(), 14)

    for node in (*cluster.controllers, *cluster.brokers):
        cluster.stop_node(node)
        for producer in producers:
            producer.wait_for_acks(RATE)
        cluster.start(node)
        cluster.wait_until_ready()
        cluster.wait_until_in_sync([*TOPICS, "__remote_log_metadata"])

    alarm.stop()
    assert alarm.samples > 100
    for producer, consumer in zip(producers, consumers):
        consumer.assert_saw_prefix_of(verify_producer(cluster, producer, racks=["az1"]))

"""A rolling upgrade from an earlier build and its rollback, under load. No acknowledged record is lost."""

import pytest

from recordings import RecordedCluster
from support import earlier_release
from support.cluster import EmbeddedBucketCluster, s3_url
from support.wait import wait_for
from support.workload import (
    BackgroundConsumer,
    BackgroundProducer,
    assert_replicas_identical,
    verify_producer,
)

# The first test may have to build the earlier binary.
pytestmark = [pytest.mark.full, pytest.mark.serial, pytest.mark.timeout(3600)]

PARTITIONS = 2
RATE = 200
TIERED = {"remote.storage.enable": "true", "internal.segment.bytes": 50_000, "local.retention.bytes": 1}
TOPICS = {
    "local": {"remote.wal.relay.enable": "true"},
    "tiered": TIERED,
    "object": {**TIERED, "remote.wal.ack": "object"},
}


@pytest.fixture(scope="module")
def earlier_binary():
    return earlier_release.find_or_build()


def start_earlier(cluster, node, binary):
    name = f"node-{node}-{cluster.base_port}"
    config = cluster.sandbox.write_properties(name, cluster.node_config(node))
    command = [binary, "server", "--config", config, "--input", "watched"]
    cluster.processes[node] = cluster.sandbox.spawn(name, command, cluster.variables)


class UpgradedCluster(EmbeddedBucketCluster):
    controllers = (3, 4, 5)

    def node_config(self, node):
        return {
            **super().node_config(node),
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.url": s3_url(self.base_port, "tiered"),
            "remote.log.metadata.topic.num.partitions": 1,
            "remote.log.metadata.topic.replication.factor": 2,
            "remote.log.manager.task.interval.ms": 500,
            "log.retention.check.interval.ms": 500,
            "backup.interval.ms": 1000,
            "remote.wal.object.allow.zonal": "true",
        }

    def wait_until_controllers_have_caught_up(self):
        def applied(node):
            return self.controller_metric(node, "lastappliedrecordoffset") or 0

        goal = applied(self.active_controller())
        assert goal > 0
        wait_for("the controllers to catch up", lambda: min(map(applied, self.controllers)) >= goal, 60)


def test_rolling_upgrade_and_rollback_lose_no_acknowledged_record(sandbox, earlier_binary):
    cluster = UpgradedCluster(sandbox)
    for node in (*cluster.controllers, *cluster.brokers):
        start_earlier(cluster, node, earlier_binary)
    cluster.wait_until_ready()
    for topic, config in TOPICS.items():
        cluster.create_topic(topic, PARTITIONS, config)
    consumers = {topic: BackgroundConsumer(cluster, topic, PARTITIONS) for topic in TOPICS}
    # A batch must fit into a segment, even after an outage.
    producers = [
        BackgroundProducer(cluster, topic, PARTITIONS, RATE, config={"batch.size": 16_384}) for topic in TOPICS
    ]
    created = []

    def wait_for_writes():
        for producer in producers:
            producer.set_mark()
        for producer in producers:
            producer.wait_for_acks_after_mark(range(PARTITIONS))
            producer.wait_for_acks(RATE)

    def replace(node, start):
        wait_for_writes()
        # The other build must also read what only a crash leaves, such as a journal.
        if node in (2, 4):
            cluster.kill(node)
        else:
            cluster.stop_node(node)
        wait_for_writes()
        start(node)
        cluster.wait_until_controllers_have_caught_up()
        cluster.wait_until_ready()
        cluster.wait_for_isr(TOPICS)
        created.append(f"after-step-{len(created)}")
        cluster.create_topic(created[-1], 1)

    # Each build's brokers run with the other build's active controller at some point.
    for node in (1, 3, 4, 5, 2):
        replace(node, cluster.start)
    for node in (2, 3, 4, 5, 1):
        replace(node, lambda node: start_earlier(cluster, node, earlier_binary))
    wait_for_writes()

    logs = {producer.topic: verify_producer(cluster, producer) for producer in producers}
    for topic, consumer in consumers.items():
        consumer.assert_saw_prefix_of(logs[topic])
    assert set(created) <= set(cluster.topics())
    assert int(cluster.segments(1, "tiered")[0].stem) > 0, "some records were read from tiered storage"
    cluster.wait_for_isr(TOPICS)
    cluster.stop()
    assert_replicas_identical(cluster, "local", logs["local"])


def test_migrated_early_cluster_can_be_rolled_back(sandbox, earlier_binary):
    cluster = RecordedCluster(sandbox)
    expected = cluster.unpack("level-1-early")
    cluster.start_all()
    # The recovery of a restored partition reads the early build's backup, which only this build can decode.
    cluster.assert_serves(expected)
    cluster.stop()
    for node in cluster.nodes:
        start_earlier(cluster, node, earlier_binary)
    cluster.wait_until_ready()
    cluster.assert_serves(expected)

"""Restoring a cluster from its bucket after every disk was lost, as docs/operations/restore.md describes it."""

import shutil

import pytest
from confluent_kafka import TopicPartition

from support.cluster import CommandError, run_binary, s3_url
from support.confluent import open_consumer, poll_until
from support.protocol import errors
from support.restore import TwoBrokerCluster, lose_all_disks, restore
from support.scale import scaled
from support.three_zones import ThreeZoneCluster
from support.tiered_cluster import METADATA_TOPIC, TieredCluster
from support.wait import eventually, wait_for
from support.workload import BackgroundProducer, read_logs

PARTITIONS = 2
RATE = 1_000
GROUP = "billing"
CONFIG = {
    "remote.log.manager.task.interval.ms": 300,
    "log.retention.check.interval.ms": 300,
    "offsets.topic.num.partitions": 2,
    "backup.interval.ms": 500,
}
TIERED = {"remote.storage.enable": "true", "internal.segment.bytes": 50_000, "local.retention.bytes": 1}
OBJECT_ACK = {**TIERED, "remote.wal.ack": "object"}


def assert_mistakes_are_rejected(cluster):
    controller = cluster.controllers[0]
    with pytest.raises(CommandError, match="does not name the lost cluster's tiered storage"):
        restore(cluster, controller, changes={"remote.log.storage.url": s3_url(cluster.base_port, "teir")})
    joining = {"controller.quorum.voters": "", "controller.quorum.bootstrap.servers": "host3:9093,host4:9093"}
    with pytest.raises(CommandError, match="only joins an existing quorum"):
        restore(cluster, controller, changes=joining)


def restore_and_start(cluster):
    assert_mistakes_are_rejected(cluster)
    preview = restore(cluster, cluster.controllers[0], "--dry-run")
    assert not preview["done"] and not cluster.log_dir(cluster.controllers[0]).exists()
    [report, *others] = [restore(cluster, controller) for controller in cluster.controllers]
    assert report["done"] and report["partitions"] == preview["partitions"]
    assert others == [report] * len(others)
    for node in (*cluster.controllers, *cluster.brokers):
        cluster.start(node)
    cluster.wait_until_ready()
    return report


def assert_acknowledged_records_exist(cluster, producer):
    logs = read_logs(cluster, producer.topic, PARTITIONS)
    for number, (partition, offset) in producer.acknowledged.items():
        assert logs[partition][offset] == number


def wait_for_leaders(cluster, topic):
    def is_in_sync():
        return all(len(partition["isr"]) == len(partition["replicas"]) for partition in cluster.partitions(topic))

    wait_for(f"a full ISR in {topic}", is_in_sync, 60, CommandError)


@pytest.mark.parametrize("layout", [TwoBrokerCluster, pytest.param(ThreeZoneCluster, marks=pytest.mark.full)])
def test_records_and_offsets_survive_the_loss_of_every_disk(sandbox, layout):
    cluster = layout(sandbox, CONFIG).start_all()
    cluster_id = cluster.admin("cluster", "describe")["cluster_id"]
    cluster.create_topic("ledger", PARTITIONS, OBJECT_ACK)
    ledger = BackgroundProducer(cluster, "ledger", PARTITIONS, RATE)
    with open_consumer(cluster.bootstrap, GROUP) as consumer:
        offsets = [TopicPartition("ledger", index, 100) for index in range(PARTITIONS)]
        consumer.commit(offsets=offsets, asynchronous=False)
    ledger.wait_for_acks(scaled(10, gate=2) * RATE)
    wait_for("the backups to be current", lambda: cluster.metric("sakia_backup_age_seconds", cluster.brokers) == 0, 20)
    cluster.create_topic("late", PARTITIONS, OBJECT_ACK)
    late = BackgroundProducer(cluster, "late", PARTITIONS, RATE)
    late.wait_for_acks(50)

    with pytest.raises(CommandError, match="needs empty directories"):
        restore(cluster, cluster.controllers[0])
    lose_all_disks(cluster)
    for producer in (ledger, late):
        producer.stop()
        producer.abandon()
    for _ in range(scaled(2, gate=1)):
        report = restore_and_start(cluster)
        assert report["cluster_id"] == cluster.admin("cluster", "describe")["cluster_id"] == cluster_id
        assert not any(partition["lost"] for partition in report["partitions"])
        sources = {found["source"] for partition in report["partitions"] for found in partition["recovered"]}
        assert sources == {"tiered_storage", "remote_wal"}
        for producer in (ledger, late):
            wait_for_leaders(cluster, producer.topic)
            assert_acknowledged_records_exist(cluster, producer)
        with open_consumer(cluster.bootstrap, GROUP, {"auto.offset.reset": "error"}) as consumer:
            consumer.subscribe(["ledger"])
            first_offsets = {}
            for message in poll_until(consumer, lambda: len(first_offsets) == PARTITIONS, 60):
                first_offsets.setdefault(message.partition(), message.offset())
            assert first_offsets == dict.fromkeys(range(PARTITIONS), 100)
        lose_all_disks(cluster)


def start_without_segment_metadata(sandbox, config=None):
    """Returns a cluster that has tiered the topic `cold`, and has restarted with `config` after losing the events."""
    cluster = TieredCluster(sandbox).start_all()
    cluster.create_assigned_topic("cold", [[1, 2]], TIERED)
    cluster.produce("cold", range(100))
    for node in cluster.brokers:
        cluster.wait_until_tiered("cold", node=node)
    for node in cluster.brokers:
        cluster.stop_node(node)
    for node in cluster.brokers:
        shutil.rmtree(cluster.log_dir(node) / f"{METADATA_TOPIC}-0")
        cluster.start(node, config)
    cluster.wait_until_ready()
    cluster.admin("cluster", "elect", METADATA_TOPIC, "--unclean", "--yes")
    cluster.wait_for_isr(["cold", METADATA_TOPIC])
    return cluster


@pytest.mark.full
def test_leader_rebuilds_the_segment_metadata(sandbox):
    start_without_segment_metadata(sandbox).verify_records("cold", range(100))


@pytest.mark.full
def test_tier_repair_rebuilds_the_segment_metadata(sandbox):
    # The long interval keeps the leader from doing it first.
    cluster = start_without_segment_metadata(sandbox, {"remote.log.manager.task.interval.ms": 3_600_000})
    assert cluster.admin("tier", "status") == []

    def assert_gap_is_reported():
        with cluster.connect(cluster.leader("cold")) as client:
            assert client.fetch("cold", 0)["error"] == errors.KAFKA_STORAGE_ERROR
        assert "tiered_log_gaps" in run_binary("sakia", "cluster", "health", "--json", "-b", cluster.bootstrap).stdout

    eventually(assert_gap_is_reported, 30)

    def repair(*options):
        return cluster.admin("tier", "repair", s3_url(cluster.base_port, "cold"), "--yes", *options)["repairs"]

    assert repair("--dry-run") and cluster.admin("tier", "status") == []
    [repaired] = repair()
    assert repaired.startswith("cold-0: the metadata of") and repair() == []
    cluster.verify_records("cold", range(100))

"""Volumes that are mounted again without a reboot, and volumes that are not mounted when a node starts."""

import shutil
import signal
import time

import pytest
from confluent_kafka import KafkaException

from support import messages
from support.cluster import CONTROLLER, CommandError, ServerCluster, run_binary
from support.protocol.batches import valid_batch
from support.volumes import Volume
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer

pytestmark = pytest.mark.full

TOPIC = "orders"
UNCLEAN_ELECTIONS = "kafka_controller_controllerstats_uncleanleaderelections_total"
# How long a test watches for something that must not happen, in seconds.
OBSERVATION_TIME = 4


class ThreeBrokerCluster(ServerCluster):
    brokers = (1, 2, 3)
    controllers = (4,)

    def port(self, node):
        return self.base_port + 90 + node


def start_with_volume(cluster, node):
    volume = Volume(cluster.sandbox, cluster.log_dir(node))
    cluster.start_all()
    return volume


def start_producer(cluster, replicas, config=None):
    with cluster.connect(1) as connection:
        connection.create_topic_and_wait(TOPIC, [replicas], config)
    producer = BackgroundProducer(cluster, TOPIC, 1, rate=2000)
    producer.wait_for_acks(1000)
    return producer


def start_and_wait(cluster, node):
    cluster.start(node)

    def is_unfenced():
        brokers = cluster.admin("cluster", "describe", node=node)["brokers"]
        return any(broker["id"] == node and not broker["fenced"] for broker in brokers)

    wait_for(f"broker {node} to be unfenced", is_unfenced, 60, CommandError)


@pytest.mark.parametrize("is_follower_killed", [False, True])
def test_leader_whose_file_system_was_remounted_gives_way(sandbox, is_follower_killed):
    cluster = ThreeBrokerCluster(sandbox, {"broker.session.timeout.ms": 6000})
    volume = start_with_volume(cluster, 1)
    producer = start_producer(cluster, [1, 2, 3], {"min.insync.replicas": 2})
    cluster.stop_node(3)
    producer.wait_for_acks(2000)
    if is_follower_killed:
        cluster.kill(2)
    else:
        cluster.stop_node(2)
    volume.lose_power()
    cluster.kill(1)
    volume.remount()

    with producer.paused():
        start_and_wait(cluster, 1)
        assert cluster.leader(TOPIC) is None
        for node in (2, 3):
            cluster.start(node)
        cluster.wait_for_isr([TOPIC], cluster.brokers)
    producer.wait_for_acks(100)
    verify_producer(cluster, producer)


def assert_waits_for_intact_replica(cluster, producer):
    start_and_wait(cluster, 1)
    time.sleep(OBSERVATION_TIME)
    with cluster.connect(1) as connection:
        assert connection.produce(TOPIC, valid_batch())["error"] != 0
    cluster.start(2)
    cluster.wait_for_isr([TOPIC])
    # The ISR is also complete just before the leader changes.
    wait_for("a leader to serve the records", lambda: verify_producer(cluster, producer), 60, KafkaException)


def test_older_copy_of_a_volume_does_not_truncate_an_intact_replica(sandbox):
    cluster = ServerCluster(sandbox, {"remote.log.wal.storage.system.enable": "false"}).start_all()
    producer = start_producer(cluster, [1, 2])
    cluster.stop_node(1)
    shutil.copytree(cluster.log_dir(1), sandbox.path / "snapshot")
    start_and_wait(cluster, 1)
    cluster.wait_for_isr([TOPIC])
    producer.wait_for_acks(1000)
    producer.finish()
    cluster.stop_node(2)
    cluster.stop_node(1)
    shutil.rmtree(cluster.log_dir(1))
    shutil.move(sandbox.path / "snapshot", cluster.log_dir(1))
    assert_waits_for_intact_replica(cluster, producer)


def test_wrong_bit_in_the_last_journal_record_does_not_truncate_an_intact_replica(sandbox):
    cluster = ServerCluster(sandbox, {"remote.log.wal.storage.system.enable": "false"}).start_all()
    producer = start_producer(cluster, [1, 2])
    producer.finish()
    for node in (2, 1):
        cluster.kill(node)
    journal = next(path for path in cluster.log_dir(1).rglob("*.journal") if TOPIC.encode() in path.read_bytes())
    content = bytearray(journal.read_bytes())
    content[content.rindex(TOPIC.encode()) + 20] ^= 1
    journal.write_bytes(content)
    assert_waits_for_intact_replica(cluster, producer)
    assert "the journal is corrupt" in cluster.log(1)


def test_stop_is_clean_although_the_disk_takes_long(sandbox):
    cluster = ServerCluster(sandbox)
    volume = start_with_volume(cluster, 1)
    start_producer(cluster, [1, 2]).finish()
    broker = cluster.processes[1]
    with volume.frozen():
        broker.popen.send_signal(signal.SIGTERM)
        assert broker.wait(25) is None
    assert broker.wait(30) == 0
    assert (cluster.log_dir(1) / ".kafka_cleanshutdown").exists()


def test_killing_all_brokers_in_private_mount_namespaces_is_no_unclean_restart(sandbox):
    cluster = ServerCluster(sandbox)
    Volume(sandbox, cluster.log_dir(1))
    sandbox.wrapper = ["unshare", "--mount"]
    producer = start_producer(cluster.start_all(), [1, 2], {"min.insync.replicas": 2})
    for node in cluster.brokers:
        cluster.kill(node)
    for node in cluster.brokers:
        cluster.start(node)
    cluster.wait_until_ready()
    producer.wait_for_acks(1000)
    verify_producer(cluster, producer)
    assert cluster.metric(UNCLEAN_ELECTIONS, [CONTROLLER]) == 0


def test_only_replica_is_offline_while_its_volume_is_not_mounted(sandbox):
    cluster = ServerCluster(sandbox, {"default.replication.factor": 2})
    volume = start_with_volume(cluster, 1)
    cluster.create_topic("replicated", 2)
    producer = start_producer(cluster, [1])
    producer.finish()
    cluster.stop_node(1)
    volume.unmount()

    start_and_wait(cluster, 1)
    cluster.wait_for_isr(["replicated"])
    assert cluster.leader(TOPIC) is None
    with cluster.connect(1) as connection:
        assert connection.produce(TOPIC, valid_batch())["error"] != 0
    assert messages.ONLY_COPY_MISSING in cluster.log(CONTROLLER)
    health = run_binary("sakia", "cluster", "health", "--bootstrap-server", cluster.bootstrap)
    assert health.returncode != 0 and f"{TOPIC}-0" in health.stdout and "volumes mounted" in health.stdout

    cluster.stop_node(1)
    volume.mount()
    start_and_wait(cluster, 1)
    cluster.wait_for_isr(["replicated"])
    verify_producer(cluster, producer)

    # This time the volume is gone for good.
    cluster.stop_node(1)
    volume.unmount()
    start_and_wait(cluster, 1)
    assert cluster.leader(TOPIC) is None
    cluster.admin("cluster", "elect", TOPIC, "--unclean", "--yes")
    with cluster.connect(1) as connection:
        wait_for("a write to succeed", lambda: connection.produce(TOPIC, valid_batch())["error"] == 0, 30)
        assert connection.end_offset(TOPIC) == 3


def test_sole_controller_whose_volume_is_not_mounted_founds_no_cluster(sandbox):
    cluster = ServerCluster(sandbox, {"default.replication.factor": 2})
    volume = start_with_volume(cluster, CONTROLLER)
    producer = start_producer(cluster, [1, 2])
    cluster.kill(CONTROLLER)
    volume.unmount()
    # The brokers' connections back off meanwhile.
    time.sleep(OBSERVATION_TIME)

    cluster.start(CONTROLLER)
    wait_for("the controller to wait", lambda: messages.NOT_FOUNDING in cluster.log(CONTROLLER), 30)
    time.sleep(OBSERVATION_TIME)
    assert not cluster.controller_metric(CONTROLLER, "activecontrollercount")
    producer.wait_for_acks(100)

    cluster.kill(CONTROLLER)
    volume.mount()
    cluster.start(CONTROLLER)
    cluster.active_controller()
    cluster.create_topic("afterwards", 1)
    verify_producer(cluster, producer)

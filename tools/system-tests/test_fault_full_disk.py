"""A small disk that receives more records than it can hold evicts its local copies of tiered segments."""

import shutil
import time

import pytest
from confluent_kafka import Producer

from support.restore import TwoBrokerCluster
from support.tiered_cluster import produce, value, verify_records
from support.volumes import Volume

pytestmark = pytest.mark.full

DISK_MIB = 400
# The records have 4 KB each.
RECORDS = 150_000
RECORDS_PER_ROUND = 5_000


def overfill(sandbox, topic_config, batch_records):
    cluster = TwoBrokerCluster(sandbox, {"remote.log.manager.task.interval.ms": 300})
    for node in cluster.brokers:
        Volume(sandbox, cluster.log_dir(node), DISK_MIB)
    cluster.start_all()
    cluster.create_topic("events", 1, {"remote.storage.enable": "true", **topic_config})
    for start in range(0, RECORDS, RECORDS_PER_ROUND):
        produce(cluster.bootstrap, "events", range(start, start + RECORDS_PER_ROUND), batch_records=batch_records)
    return cluster


def test_segment_and_journals_that_could_fill_the_disk_do_not_stop_the_writes(sandbox):
    # The default segment is larger than the disk, and small batches go through the journal.
    cluster = overfill(sandbox, {}, batch_records=3)
    for node in cluster.brokers:
        journals = sum(path.stat().st_size for path in cluster.log_dir(node).rglob("*.journal"))
        assert 0 < journals < (DISK_MIB << 20) / 10
    verify_records(cluster.bootstrap, "events", range(RECORDS), "reader", 0, 300)


def test_writes_continue_beyond_the_size_of_the_disk(sandbox):
    cluster = overfill(sandbox, {"segment.bytes": 8 << 20}, batch_records=100)
    for node in cluster.brokers:
        assert "log directory is full" not in cluster.log(node)
        assert cluster.metric("sakia_log_evicted_bytes_total", [node]) > 200 << 20
        usage = shutil.disk_usage(cluster.log_dir(node))
        assert usage.free < usage.total / 4, "no more than necessary is evicted"
    verify_records(cluster.bootstrap, "events", range(RECORDS), "reader", 0, 300)


class ThreeBrokerCluster(TwoBrokerCluster):
    brokers = (1, 2, 3)
    controllers = (4,)

    def port(self, node):
        return self.base_port + 90 + node


def start_three(sandbox, disks_mib):
    cluster = ThreeBrokerCluster(sandbox)
    for node, size_mib in zip(cluster.brokers, disks_mib):
        Volume(sandbox, cluster.log_dir(node), size_mib)
    cluster.start_all()
    with cluster.connect(1) as connection:
        config = {"remote.storage.enable": "true", "min.insync.replicas": 2}
        connection.create_topic_and_wait("events", [[1, 2, 3]], config)
    return cluster


def produce_at_8_mb_per_second(cluster, records):
    """Returns once every record is acknowledged."""
    errors = []
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True})
    for offset in range(records):
        producer.produce("events", value(offset), on_delivery=lambda error, _: error and errors.append(error))
        if offset % 100 == 0:
            producer.poll(0)
            time.sleep(0.05)
    assert producer.flush(120) == 0 and not errors


@pytest.mark.parametrize("disks_mib", [(240, 240, 240), (2000, 160, 160)], ids=["equal", "larger_leader"])
def test_followers_that_roll_later_than_their_leader_evict_too(sandbox, disks_mib):
    cluster = start_three(sandbox, disks_mib)
    produce_at_8_mb_per_second(cluster, 90_000)
    assert cluster.metric("kafka_server_replicamanager_isrshrinks_total", cluster.brokers) == 0
    verify_records(cluster.bootstrap, "events", range(90_000), "reader", 0, 300)


def test_open_transaction_is_aborted_on_full_disks(sandbox):
    cluster = start_three(sandbox, (160, 160, 160))
    config = {"bootstrap.servers": cluster.bootstrap, "transactional.id": "idle", "transaction.timeout.ms": 40_000}
    transactional = Producer(config)
    transactional.init_transactions(60)
    transactional.begin_transaction()
    transactional.produce("events", b"open")
    assert transactional.flush(30) == 0
    produce_at_8_mb_per_second(cluster, 60_000)
    assert any("log directory is full" in cluster.log(node) for node in cluster.brokers)

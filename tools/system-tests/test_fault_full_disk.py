"""A small disk that receives more records than it can hold evicts its local copies of tiered segments."""

import shutil

import pytest

from support.restore import TwoBrokerCluster
from support.tiered_cluster import produce, verify_records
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

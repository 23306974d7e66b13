"""The life cycle of a tiered topic (KIP-405), seen through Kafka's Java tools and Sakia's CLI.

The tests are the steps of one scenario: they share a cluster and depend on running in order.
"""

import math
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from confluent_kafka import Producer

from support import confluent, messages
from support.cluster import BROKERS, CommandError, s3_url
from support.cost_attribution import METRIC_PREFIX
from support.environment import missing_prerequisite
from support.records import text_slice
from support.replication import REQUEST_METRICS
from support.scale import scaled
from support.wait import eventually, wait_for

pytestmark = [pytest.mark.timed, pytest.mark.slow]

TOPIC = "cold"
METADATA_TOPIC = "__remote_log_metadata"
CLIENT_ID = "historical-reader"
VALUE_BYTES = 4_000
# The first half of the records is tiered before the consumer starts. The second half is produced while it reads.
RECORDS = scaled(12_000, gate=6_000)
SEGMENT_BYTES = scaled(2 << 20, gate=1 << 20)
# `sakia dev` measures the bucket's latency with GETs of its own when it starts.
DEV_PROBE_GETS, DEV_PROBE_BYTES = 6, 400_000


def value(number):
    return f"{number:08d} {text_slice(number, VALUE_BYTES - 9)}"


def produce(cluster, numbers, pause_per_hundred=0.0):
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap, "acks": "all", "enable.idempotence": True, "linger.ms": 5}
    )
    for number in numbers:
        producer.produce(TOPIC, value=value(number).encode(), partition=0)
        if number % 100 == 99:
            time.sleep(pause_per_hundred)
    assert producer.flush(60) == 0


def local_start_offset(cluster, node):
    return int(cluster.segments(node, TOPIC)[0].stem)


@pytest.fixture(scope="module")
def cluster(module_sandbox, kafka_tools):
    """A cluster whose topic has the first half of the records, the oldest of them only in tiered storage."""
    space = shutil.disk_usage(module_sandbox.path)
    if space.free < (space.used + space.free) // 6:
        missing_prerequisite(f"brokers would evict local segments, because {module_sandbox.path} is nearly full")
    cluster = module_sandbox.dev_cluster(
        {"remote.log.manager.task.interval.ms": 500, "log.retention.check.interval.ms": 500}
    )
    cluster.create_topic(
        TOPIC,
        1,
        {"remote.storage.enable": "true", "segment.bytes": SEGMENT_BYTES, "local.retention.bytes": 2 * SEGMENT_BYTES},
    )
    produce(cluster, range(RECORDS // 2))
    wait_for(
        "old segments to be deleted locally",
        lambda: all(local_start_offset(cluster, node) > RECORDS // 8 for node in BROKERS),
        60,
    )
    return cluster


@pytest.fixture(scope="module")
def tool(cluster, kafka_tools):
    return kafka_tools.connected_to(cluster.bootstrap)


def assert_all_records_readable(tool, client_id):
    output = tool(
        "consumer.ConsoleConsumer",
        "--topic",
        TOPIC,
        "--from-beginning",
        "--max-messages",
        RECORDS,
        "--timeout-ms",
        60_000,
        "--command-property",
        f"client.id={client_id}",
    )
    lines = output.splitlines()
    assert len(lines) == RECORDS
    for number, line in enumerate(lines):
        assert line == value(number)


def offset_for(tool, timestamp):
    """Returns the offset that kafka-get-offsets prints for a special timestamp, or None if it prints nothing."""
    line = tool("GetOffsetShell", "--topic", TOPIC, "--time", timestamp).strip()
    return int(line.rsplit(":", 1)[1]) if line else None


def usage(cluster, name):
    return cluster.metric_by_label(f"{METRIC_PREFIX}{name}_total", "client_id")[CLIENT_ID]


def cost_report(cluster, *args):
    return cluster.admin("cost", "clients", *args)


def store_url(cluster, prefix="dev-tier"):
    return f"{s3_url(cluster.base_port, prefix)}&region=us-east-1&path-style=true"


def is_store_consistent(cluster):
    try:
        return bool(cluster.admin("tier", "verify", store_url(cluster)))
    except CommandError:
        return False


def contents_objects(cluster):
    """Returns the file of the `contents` object of each remote segment, oldest first."""
    return [path for path in map(Path, cluster.bucket_files()) if "dev-tier" in str(path) and "contents" in path.name]


def test_consumer_reads_both_tiers_while_segments_move(cluster, tool):
    start_before = local_start_offset(cluster, 1)
    with ThreadPoolExecutor(1) as pool:
        producing = pool.submit(produce, cluster, range(RECORDS // 2, RECORDS), 0.2)
        assert_all_records_readable(tool, CLIENT_ID)
        moved = local_start_offset(cluster, 1) - start_before
        producing.result()
    assert moved > scaled(RECORDS // 8, gate=0)
    assert usage(cluster, "bytes") > local_start_offset(cluster, 1) * VALUE_BYTES // 8
    assert usage(cluster, "requests") > 0 and usage(cluster, "cost_usd") > 0


def test_cost_report_matches_the_metrics(cluster):
    report = cost_report(cluster)
    [reader] = [reader for reader in report["readers"] if (reader["client_id"], reader["topic"]) == (CLIENT_ID, TOPIC)]
    assert reader["bytes"] == usage(cluster, "bytes")
    assert report["total_dollars"] >= reader["dollars"] > 0
    assert report["partial"] is False
    selection = cost_report(cluster, cluster.metrics_args()[0])
    assert (len(selection["brokers"]), selection["partial"]) == (1, None)


def test_group_is_charged_for_the_client_id_of_its_member(cluster):
    def check():
        rows = [row for row in cost_report(cluster, "--by-group")["readers"] if row["groups"] == "readers"]
        assert rows and rows[0]["bytes"] == usage(cluster, "bytes") > 0
        assert math.isclose(rows[0]["dollars"], usage(cluster, "cost_usd"))

    with confluent.open_consumer(cluster.bootstrap, "readers", {"client.id": CLIENT_ID}) as consumer:
        consumer.subscribe([TOPIC])
        message = consumer.poll(60)
        assert message and not message.error()
        # The numbers keep changing while the member prefetches.
        eventually(check, 30)


def test_attributed_and_internal_reads_add_up_to_the_bucket_ledger(cluster):
    def check():
        clients = [cluster.metric(f"{METRIC_PREFIX}{name}_total") for name in ("requests", "bytes")]
        by_purpose = [
            cluster.metric_by_label(name, "purpose")
            for name in (REQUEST_METRICS["get"], "sakia_wal_store_received_bytes_total")
        ]
        internal = [counts.total() - counts["tier_read"] for counts in by_purpose]
        ledger = cluster.ledger()
        assert all(clients) and all(internal)
        assert clients[0] + internal[0] == sum(ledger["get"].values()) - DEV_PROBE_GETS
        assert clients[1] + internal[1] == ledger["bytes_out"] - DEV_PROBE_GETS * DEV_PROBE_BYTES

    eventually(check, 30)


def test_partition_metrics_are_aggregated_by_default(cluster):
    log_series = [series for series in cluster.metrics(1) if series.startswith("kafka_log_log_")]
    assert log_series and all('partition="all"' in series for series in log_series)
    # Dashboards discover topics through this metric.
    assert cluster.metric_by_label("kafka_cluster_partition_replicascount", "topic")[TOPIC] == 2


def test_new_leader_serves_tiered_records(cluster, tool):
    leader = cluster.leader(TOPIC)
    follower = 3 - leader
    cluster.kill(leader)
    try:
        cluster.wait_for_leader(TOPIC, follower, timeout=30)
        assert_all_records_readable(tool, "after-failover")
        assert cluster.metric(f"{METRIC_PREFIX}bytes_total", [follower]) > 0
    finally:
        cluster.restart(leader)
    cluster.wait_for_isr([TOPIC])


def test_special_offsets_agree_with_tier_status_and_metrics(cluster, tool):
    earliest, local, tiered, pending, latest = (
        offset_for(tool, name)
        for name in ("earliest", "earliest-local", "latest-tiered", "earliest-pending-upload", "latest")
    )
    assert earliest == 0 and 0 < local <= tiered + 1 == pending <= latest == RECORDS
    [status] = cluster.admin("tier", "status")
    expected = {
        "topic": TOPIC,
        "partition": 0,
        "first_offset": 0,
        "end_offset": pending,
        "log_start_offset": 0,
        "local_start_offset": local,
    }
    assert expected.items() <= status.items()

    def check():
        assert cluster.topic_metric("remotelogsizebytes", TOPIC) == status["bytes"]
        # An upload that the old leader did not finish may be deleted at any time.
        count = cluster.topic_metric("remotelogmetadatacount", TOPIC)
        assert 0 < status["segments"] <= count <= status["segments"] + status["unfinished"]

    eventually(check, 10)


def test_repair_rejects_the_url_of_another_store(cluster):
    wait_for("tier verify to pass", lambda: is_store_consistent(cluster), 30)
    with pytest.raises(CommandError, match=messages.REPAIR_WRONG_URL):
        cluster.admin("tier", "repair", store_url(cluster, "another"), "--yes")


def test_repair_uploads_a_lost_segment_from_local_disk(cluster, tool):
    contents_objects(cluster)[-1].unlink()
    # The bucket may list a deleted object for a moment.
    wait_for("tier verify to notice the loss", lambda: not is_store_consistent(cluster), 20)
    assert cluster.admin("tier", "repair", store_url(cluster), "--dry-run")["repairs"]
    assert not is_store_consistent(cluster)
    repairs = cluster.admin("tier", "repair", store_url(cluster), "--yes")["repairs"]
    assert repairs and all(repair.endswith(messages.REPAIR_UPLOADED_AGAIN) for repair in repairs)
    wait_for("tier verify to pass", lambda: is_store_consistent(cluster), 30)
    assert_all_records_readable(tool, "after-repair")


def test_repair_keeps_a_corrupt_segment_that_has_no_local_copy(cluster):
    oldest = contents_objects(cluster)[0]
    original = oldest.read_bytes()
    oldest.write_bytes(bytes(len(original)))
    with pytest.raises(CommandError, match=messages.REPAIR_ONE_SEGMENT_UNREADABLE) as error:
        cluster.admin("tier", "repair", store_url(cluster), "--yes")
    assert "--accept-loss" in str(error.value)
    oldest.write_bytes(original)
    wait_for("tier verify to pass", lambda: is_store_consistent(cluster), 30)


def test_disabling_tiering_requires_consent_and_drops_remote_segments(cluster, tool):
    with pytest.raises(CommandError, match=messages.DISABLE_TIERING_NEEDS_DELETE):
        cluster.admin("config", "alter", TOPIC, "remote.storage.enable=false", node=1)
    tool(
        "ConfigCommand",
        "--alter",
        "--entity-type",
        "topics",
        "--entity-name",
        TOPIC,
        "--add-config",
        "remote.storage.enable=false,remote.log.delete.on.disable=true",
    )
    wait_for("the log start offset to advance", lambda: offset_for(tool, "earliest") > 0, 30)
    # The remote segments remain until every replica has downloaded the records that only others have on their disks.
    wait_for("the remote segments to be deleted", lambda: offset_for(tool, "latest-tiered") is None, 30)
    assert offset_for(tool, "earliest") == offset_for(tool, "earliest-local")


def test_tier_status_tolerates_a_truncated_metadata_topic(cluster):
    partitions = range(len(cluster.partitions(METADATA_TOPIC)))

    def count_first_segments():
        return sum(
            int(segment.stem) == 0
            for partition in partitions
            for segment in cluster.segments(1, METADATA_TOPIC, partition)
        )

    before = count_first_segments()
    cluster.admin("config", "alter", METADATA_TOPIC, "retention.ms=1", "--yes")
    wait_for("metadata events to be deleted", lambda: count_first_segments() < before, 30)
    cluster.admin("tier", "status")

"""kcat (an old librdkafka): topic auto-creation, produce, and fetching from leaders and from a follower."""

import json
import subprocess

import pytest

from support import replication
from support.environment import require_program
from support.records import RecordVerifier, bursts, total_value_bytes
from support.replication import CLIENT_RECORDS
from support.wait import wait_for

TOPIC = "kcat"
PARTITIONS = 6


def kcat(cluster, *args):
    result = subprocess.run(["kcat", "-b", cluster.bootstrap, "-t", TOPIC, *args], capture_output=True, timeout=180)
    assert result.returncode == 0, result.stderr
    return result.stdout


def start_cluster(sandbox):
    """Starts a cluster and creates the topic by requesting its metadata."""
    require_program("kcat", "apt-get install kcat")
    cluster = sandbox.dev_cluster({"log.segment.bytes": replication.CLIENT_SEGMENT_BYTES, **replication.NO_FALLBACK})

    def is_created():
        topics = json.loads(kcat(cluster, "-L", "-J"))["topics"]
        return any(topic["topic"] == TOPIC and len(topic["partitions"]) == PARTITIONS for topic in topics)

    wait_for("the topic to be created", is_created, 20)
    cluster.wait_for_topic(TOPIC, PARTITIONS)
    return cluster


def produce(cluster):
    # This client sends one partition per request and leaves Nagle's algorithm on by default, which would spread the
    # partitions of one burst over more than one combiner interval.
    config = ["acks=all", "linger.ms=40", "enable.idempotence=true", "socket.nagle.disable=true"]
    command = ["kcat", "-b", cluster.bootstrap, "-P", "-t", TOPIC, "-K", "\t", "-H", "text=same for all"]
    producer = cluster.sandbox.spawn("kcat", command + [arg for setting in config for arg in ("-X", setting)])
    for burst in bursts(CLIENT_RECORDS):
        producer.popen.stdin.write(b"".join(record.key + b"\t" + record.value + b"\n" for record in burst))
        producer.popen.stdin.flush()
    assert producer.stop(timeout=60) == 0


def consume(cluster, *args):
    verifier = RecordVerifier(CLIENT_RECORDS, headers=[("text", "same for all")])
    for line in kcat(cluster, "-C", "-o", "beginning", "-e", "-q", "-J", *args).splitlines():
        message = json.loads(line)
        headers = list(zip(message["headers"][::2], message["headers"][1::2]))
        key, value = message["key"].encode(), message["payload"].encode()
        verifier.add(message["partition"], message["offset"], key, value, headers)
    verifier.assert_complete(PARTITIONS)


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """A cluster whose topic contains the records."""
    cluster = start_cluster(module_sandbox)
    produce(cluster)
    return cluster


@pytest.mark.full
@pytest.mark.serial
def test_records_are_replicated_efficiently_through_the_remote_wal(sandbox):
    cluster = start_cluster(sandbox)
    with replication.assert_efficient_remote_wal(cluster, TOPIC):
        produce(cluster)


def test_cost_explain_adds_up(cluster):
    report = cluster.cli("cost", "explain", "--seconds=1", *cluster.metrics_args())
    rates = {cause["cause"]: cause["dollars"]["per_month"] for cause in report["causes"]}
    assert report["total"]["per_month"] == pytest.approx(sum(rates.values()), rel=0, abs=1e-6)
    assert rates["control"] > 0, "replica fetch requests cross zones even when no records are produced"
    since_start = {cause["cause"] for cause in cluster.admin("cost", "explain")["causes"]}
    assert {"wal", "follower", "wal_storage", "control"} <= since_start
    # The remote WAL and tiered storage each have a price list.
    assert len(report["prices"]) == 2


def test_consumer_reads_from_leaders(cluster):
    consume(cluster)
    replication.assert_segments_rolled(cluster, TOPIC, PARTITIONS)


def test_rack_aware_consumer_reads_from_its_zone(cluster):
    with replication.assert_served_by_broker_2(cluster, TOPIC, total_value_bytes(CLIENT_RECORDS)):
        consume(cluster, "-X", "client.rack=az2")

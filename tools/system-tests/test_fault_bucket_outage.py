"""Outages of the embedded bucket while one producer uses acks=1 and another uses acks=all.

During each fault, acknowledgements continue, followers fall back to direct replication and no ISR shrinks. Afterwards,
replication returns to the remote WAL by itself. The tests share one cluster and run in order; the last ones verify the
records that were produced during all faults.
"""

import contextlib
import os
import time

import pytest

from support import replication
from support.scale import latency_bound, scaled
from support.wait import wait_for
from support.workload import BackgroundProducer, BackgroundTask, assert_replicas_identical, verify_producer

pytestmark = [pytest.mark.timed, pytest.mark.slow]

PARTITIONS = 6
RATE = 600
ACKS_BY_TOPIC = {"acks-1": "1", "acks-all": "all"}
# With acks=all, a record waits for the fallback timeout of 1 s and for a fetch. The rest is allowed for a busy machine.
MAX_ACK_GAP = {"acks-1": latency_bound(2.0), "acks-all": latency_bound(3.0)}
RECOVERY_TIME = latency_bound(10.0)
OUTAGE_SECONDS = scaled(20, gate=2)
FALLBACK_PARTITIONS = "sakia_wal_fallback_partitions"


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = module_sandbox.dev_cluster()
    for topic in ACKS_BY_TOPIC:
        cluster.create_topic(topic, PARTITIONS, {"segment.bytes": 1 << 20})
    return cluster


@pytest.fixture(scope="module")
def producers(cluster):
    producers = {
        topic: BackgroundProducer(cluster, topic, PARTITIONS, RATE, acks) for topic, acks in ACKS_BY_TOPIC.items()
    }
    wait_for(
        "1,000 acknowledgements", lambda: all(len(producer.acknowledged) > 1000 for producer in producers.values()), 60
    )
    return producers


def wait_for_remote_wal(cluster, timeout):
    replication.wait_for_remote_wal(cluster, ACKS_BY_TOPIC, timeout, quiet_period=scaled(2.0, gate=0.5))


def wait_at_least(seconds, description, condition):
    """Keeps a fault active for `seconds`, by when `condition` must hold. In the gate, it may take longer."""
    time.sleep(seconds)
    wait_for(description, condition, scaled(0, gate=30))


@contextlib.contextmanager
def assert_fallback_and_recovery(cluster, producers):
    """Asserts the behavior that is common to all faults. The block injects the fault and removes it again."""

    def counters():
        return (
            replication.direct_replication_bytes(cluster, ACKS_BY_TOPIC),
            cluster.metric(replication.FALLBACKS),
            cluster.metric("kafka_server_replicamanager_isrshrinks_total"),
        )

    wait_for_remote_wal(cluster, 30)
    direct_bytes, fallbacks, isr_shrinks = counters()
    for producer in producers.values():
        producer.reset_ack_gap()
    yield lambda: counters()[0] > direct_bytes
    assert counters()[0] > direct_bytes, "no records were replicated directly"
    assert cluster.has_isr(ACKS_BY_TOPIC)
    wait_for_remote_wal(cluster, RECOVERY_TIME)
    _, fallbacks_after, isr_shrinks_after = counters()
    assert fallbacks_after > fallbacks
    assert isr_shrinks_after == isr_shrinks
    for topic, producer in producers.items():
        assert producer.max_ack_gap() <= MAX_ACK_GAP[topic], topic
    wait_for("all partitions to leave the fallback", lambda: cluster.metric(FALLBACK_PARTITIONS) == 0, latency_bound(5))


class ObjectDeleter(BackgroundTask):
    """Deletes every third new WAL object as soon as it appears. The others let followers try the remote WAL again."""

    def __init__(self, cluster):
        self.deleted = 0
        # Maps the directory of each WAL stream to its highest sequence number.
        self.streams = {}
        for path in cluster.bucket_files():
            directory, name = os.path.split(path)
            if "/dev/" in directory.removeprefix(str(cluster.data_dir)) and "/wal/" in directory:
                self.streams[directory] = int(name.lstrip("="))
        super().__init__(cluster.sandbox)

    def step(self):
        for directory, last in self.streams.items():
            path = os.path.join(directory, f"={last + 1:020d}")
            if os.path.exists(path):
                self.streams[directory] = last + 1
                if (last + 1) % 3 == 0:
                    os.unlink(path)
                    self.deleted += 1
        time.sleep(0.0005)


@pytest.mark.parametrize("mode", ["hang", "error503", "lose-put-reply"])
def test_outage_causes_fallback_of_all_partitions(cluster, producers, mode):
    with assert_fallback_and_recovery(cluster, producers), cluster.bucket_fault(mode):
        wait_at_least(
            OUTAGE_SECONDS,
            "all partitions to fall back",
            lambda: cluster.metric(FALLBACK_PARTITIONS) == len(ACKS_BY_TOPIC) * PARTITIONS,
        )


def test_corrupt_get_responses_cause_fallback(cluster, producers):
    """Every third response has a flipped bit. The final comparison shows that none of them reached a log."""
    gets = "sakia_wal_object_gets_total"
    with assert_fallback_and_recovery(cluster, producers) as has_fallen_back:
        before = cluster.metric(gets)
        with cluster.bucket_fault("corrupt-get"):
            wait_at_least(
                OUTAGE_SECONDS / 2,
                "30 GETs and a fallback",
                lambda: cluster.metric(gets) - before > 30 and has_fallen_back(),
            )


def test_deleted_objects_cause_fallback(cluster, producers):
    with assert_fallback_and_recovery(cluster, producers) as has_fallen_back:
        deleter = ObjectDeleter(cluster)
        try:
            wait_at_least(
                OUTAGE_SECONDS / 2, "10 deletions and a fallback", lambda: deleter.deleted > 10 and has_fallen_back()
            )
        finally:
            deleter.stop()


@pytest.fixture(scope="module")
def acks_1_logs(cluster, producers):
    """Stops and verifies the acks=1 producer. This must precede any kill, which may lose its records."""
    return verify_producer(cluster, producers["acks-1"], racks=("az1", "az2"))


def test_broker_starts_and_catches_up_during_an_outage(cluster, acks_1_logs):
    def count_requests():
        ledger = cluster.ledger()
        return sum(ledger["put"].values()) + sum(ledger["get"].values())

    cluster.kill(2)
    cluster.wait_for_isr(ACKS_BY_TOPIC, [1], timeout=30)
    with cluster.bucket_fault("error503"):
        cluster.restart(2)
        cluster.wait_for_isr(ACKS_BY_TOPIC)
        before, seconds = count_requests(), scaled(10, gate=2)
        time.sleep(seconds)
        # Each broker checks both stores with three attempts per second. Without backoff, it would upload 100 objects.
        assert (count_requests() - before) / seconds < 40, "the brokers do not back off"
    wait_for_remote_wal(cluster, RECOVERY_TIME)


def test_no_record_was_lost_and_replicas_are_identical(cluster, producers, acks_1_logs):
    acks_all_logs = verify_producer(cluster, producers["acks-all"], racks=("az1", "az2"))
    cluster.wait_for_isr(ACKS_BY_TOPIC, timeout=30)
    cluster.stop()
    assert_replicas_identical(cluster, "acks-1", acks_1_logs)
    assert_replicas_identical(cluster, "acks-all", acks_all_logs)

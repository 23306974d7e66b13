"""Kafka Streams with `exactly_once_v2`: a word count and a windowed count across crashes and a loss of local state."""

import collections
import itertools
import random
import re
import signal
import tempfile
import threading
import time

import pytest
from confluent_kafka import Producer, TopicPartition

from support.cluster import BROKERS
from support.confluent import first_offset, open_consumer
from support.java_tools import JAVA_DIR, spawn_java
from support.kafka_broker import KafkaBroker
from support.mirror import promote, start_mirror
from support.protocol.client import Connection
from support.restore import TwoBrokerCluster, lose_all_disks, restore_with_loss_and_start, wait_for_backups
from support.scale import scaled
from support.wait import wait_for

pytestmark = pytest.mark.slow

PARTITIONS = 2
WORDS = [f"word{n}" for n in range(20)]
WINDOW_MS = 60_000
OUTPUT_TOPICS = ["word-counts", "window-counts"]
CHANGELOG = "counts-KSTREAM-AGGREGATE-STATE-STORE-0000000003-changelog"
PROGRESS_TIMEOUT = 180

STREAMS_CONFIG = {
    "application.id": "counts",
    "processing.guarantee": "exactly_once_v2",
    "replication.factor": 2,
    # Without a cache, every word causes an update, so a record that is lost or repeated shows in the output.
    "statestore.cache.max.bytes": 0,
    "consumer.session.timeout.ms": 6000,
    "consumer.heartbeat.interval.ms": 500,
    # The changelogs are compacted during the test.
    "topic.segment.ms": 1000,
    "topic.min.cleanable.dirty.ratio": 0.01,
}


class CountChecker:
    """Produces lines, and checks that the committed counts of each key are exactly 1, 2, 3 and so on."""

    def __init__(self, sandbox, bootstrap):
        self.sandbox = sandbox
        self.connect(bootstrap)
        self.random = random.Random(sandbox.seed)
        self.expected = collections.Counter()
        self.start_ms = int(time.time() * 1000) - 10 * WINDOW_MS

    def connect(self, bootstrap):
        """Connects to a cluster, and reads its output from the start."""
        self.producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 0})
        self.consumer = self.sandbox.enter(open_consumer(bootstrap, "checker", {"isolation.level": "read_committed"}))
        self.consumer.assign([TopicPartition(topic, n, 0) for topic in OUTPUT_TOPICS for n in range(PARTITIONS)])
        self.seen = collections.Counter()

    def produce_line(self):
        words = self.random.choices(WORDS, k=5)
        timestamp = self.start_ms + self.random.randrange(5 * WINDOW_MS)
        self.producer.produce("lines", " ".join(words), partition=timestamp % PARTITIONS, timestamp=timestamp)
        self.expected.update([*words, *(f"{word}@{timestamp - timestamp % WINDOW_MS}" for word in words)])

    def produce_until(self, stop):
        while not stop.wait(0.01):
            self.produce_line()

    def check_output(self):
        for message in self.consumer.consume(10_000, timeout=0.2):
            assert not message.error()
            key = message.key().decode()
            self.seen[key] += 1
            assert int(message.value()) == self.seen[key], f"{key} at offset {message.offset()}"

    def wait_for_progress(self, application):
        """Waits until the words of all lines that have been produced so far are counted."""
        target = collections.Counter(dict(self.expected))

        def has_caught_up():
            application.assert_running()
            self.check_output()
            return self.seen >= target

        wait_for("the counts to catch up", has_caught_up, PROGRESS_TIMEOUT)


def start_application(sandbox, bootstrap, state_dir, config=None):
    config = {**STREAMS_CONFIG, "bootstrap.servers": bootstrap, "state.dir": sandbox.path / state_dir, **(config or {})}
    args = [f"{key}={value}" for key, value in config.items() if value is not None]
    # RocksDB unpacks its library, and a killed JVM does not delete it. A JVM crashes if another one rewrites its copy.
    variables = {"ROCKSDB_SHAREDLIB_DIR": tempfile.mkdtemp(dir=sandbox.path)}
    return spawn_java(sandbox, JAVA_DIR / "StreamsCounts.java", *args, variables=variables)


def test_counts_are_exact_across_crashes_and_state_is_restored(sandbox):
    cluster = sandbox.dev_cluster({"log.cleaner.backoff.ms": 500})
    for topic in ["lines", *OUTPUT_TOPICS]:
        cluster.create_topic(topic, PARTITIONS)
    instances = itertools.count()

    def start_without_state():
        return start_application(sandbox, cluster.bootstrap, f"streams-{next(instances)}")

    application = start_without_state()
    checker = CountChecker(sandbox, cluster.bootstrap)
    checker.produce_line()
    checker.wait_for_progress(application)

    stop = threading.Event()
    producing = threading.Thread(target=checker.produce_until, args=[stop])
    producing.start()
    sandbox.callback(stop.set)
    for broker in scaled(BROKERS * 2, gate=BROKERS[:1]):
        time.sleep(1)
        cluster.kill(broker)
        time.sleep(1)
        checker.wait_for_progress(application)
        cluster.restart(broker)
        cluster.wait_for_isr(set(cluster.topics("--internal")) - {"__remote_wal_log_metadata"})

    wait_for("the changelog to be compacted", lambda: first_offset(cluster.bootstrap, CHANGELOG) > 0, 60)
    application.kill()
    application = start_without_state()
    time.sleep(1)
    stop.set()
    producing.join()
    assert checker.producer.flush(60) == 0
    checker.wait_for_progress(application)
    assert checker.seen == checker.expected


@pytest.mark.full
def test_streams_group_with_a_standby_counts_exactly_while_brokers_and_instances_crash(sandbox, kafka_tools):
    timeouts = {"group.streams.min.session.timeout.ms": 6000, "group.streams.min.heartbeat.interval.ms": 500}
    cluster = sandbox.dev_cluster(timeouts)
    for topic in ["lines", *OUTPUT_TOPICS]:
        cluster.create_topic(topic, PARTITIONS)
    overrides = ["num.standby.replicas=1", "session.timeout.ms=10000", "heartbeat.interval.ms=500"]
    cluster.admin("config", "alter", "--group", "counts", *(f"streams.{override}" for override in overrides))
    # With this protocol, the broker decides the timeouts.
    config = {"group.protocol": "streams", "consumer.session.timeout.ms": None, "consumer.heartbeat.interval.ms": None}
    first, second = (start_application(sandbox, cluster.bootstrap, name, config) for name in ("first", "second"))
    checker = CountChecker(sandbox, cluster.bootstrap)

    def count_lines(application, fault=lambda: None):
        for number in range(200):
            checker.produce_line()
            time.sleep(0.01)
            if number == 100:
                fault()
        assert checker.producer.flush(60) == 0
        checker.wait_for_progress(application)

    def has_standbys():
        tool = kafka_tools.connected_to(cluster.bootstrap)
        return tool("streams.StreamsGroupCommand", "--describe", "--group", "counts", "--members").count("STANDBY") == 2

    count_lines(first)
    wait_for("a standby on both instances", has_standbys, 90)
    described = cluster.admin("group", "describe", "counts")
    assert (described["type"], len(described["members"])) == ("streams", 2)
    for broker in BROKERS:
        count_lines(first, lambda: cluster.kill(broker))
        cluster.restart(broker)
        cluster.wait_for_isr(set(cluster.topics("--internal")) - {"__remote_wal_log_metadata"})
    count_lines(second, first.kill)
    assert checker.seen == checker.expected


@pytest.mark.full
def test_application_continues_from_its_backup_after_every_disk_is_lost(sandbox):
    cluster = TwoBrokerCluster(sandbox, {"backup.interval.ms": 1000, "log.cleaner.backoff.ms": 500}).start_all()
    for topic in ["lines", *OUTPUT_TOPICS]:
        cluster.create_topic(topic, PARTITIONS, {"remote.storage.enable": "true", "remote.wal.ack": "object"})
    checker = CountChecker(sandbox, cluster.bootstrap)

    def count_lines(application):
        for _ in range(300):
            checker.produce_line()
            time.sleep(0.01)
        assert checker.producer.flush(60) == 0
        checker.wait_for_progress(application)

    application = start_application(sandbox, cluster.bootstrap, "before")
    count_lines(application)
    count_lines(application)
    wait_for("the changelog to be compacted", lambda: first_offset(cluster.bootstrap, CHANGELOG) > 0, 60)
    wait_for_backups(cluster)
    lose_all_disks(cluster)
    application.kill()

    report = restore_with_loss_and_start(cluster)
    changelogs = [partition for partition in report["partitions"] if partition["topic"].endswith("-changelog")]
    assert len(changelogs) == 2 * PARTITIONS
    for partition in changelogs:
        [recovered] = partition["recovered"]
        assert recovered["source"] == "backup" and 0 < time.time() - recovered["timestamp_ms"] / 1000 < 300
    checker.connect(cluster.bootstrap)
    count_lines(start_application(sandbox, cluster.bootstrap, "after"))
    assert checker.seen == checker.expected


@pytest.mark.full
def test_application_moves_from_apache_kafka_with_its_state_dir(sandbox):
    source, cluster = KafkaBroker(sandbox, {"log.cleaner.backoff.ms": 500}).address, sandbox.dev_cluster()
    with Connection(source) as client:
        for topic in ["lines", *OUTPUT_TOPICS]:
            client.create_topic_and_wait(topic, [[1]] * PARTITIONS)
    # The changelog is not compacted in Sakia, so that a restoration without local state would start at offset 0.
    start_mirror(sandbox, source, cluster, "--config", "min.compaction.lag.ms=86400000")
    checker = CountChecker(sandbox, source)

    def produce_lines():
        for _ in range(200):
            checker.produce_line()
            time.sleep(0.01)
        assert checker.producer.flush(60) == 0

    application = start_application(sandbox, source, "state", {"replication.factor": 1})
    for _ in range(2):
        produce_lines()
        checker.wait_for_progress(application)
    # The application stops with input that it has not processed.
    application.stop(signal.SIGTERM, 60)
    produce_lines()
    assert "counts" in promote(cluster, source, "--all")["groups"]

    checker.connect(cluster.bootstrap)
    application = start_application(sandbox, cluster.bootstrap, "state", {"replication.factor": 1})
    produce_lines()
    checker.wait_for_progress(application)
    assert checker.seen == checker.expected
    # The local state was still valid, so at most the markers at the end of the changelog were read. The log has the
    # first run's lines too, and the later ones replace them.
    lines = re.findall(rf"restoring {CHANGELOG}-(\d+) from offset (\d+) to (\d+)", application.log())
    restored = {partition: range(int(start), int(end)) for partition, start, end in lines}
    assert len(restored) == PARTITIONS, restored
    assert all(offsets.start > 100 and len(offsets) <= 2 for offsets in restored.values()), restored

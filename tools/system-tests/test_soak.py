"""Steady load for a long time, with a fault every 30 seconds. Run it with `--soak-minutes N`.

Three brokers and three controllers run in three network namespaces, which requires root. There are two workloads:

- A bulk load on three topics. One has the default settings, one uploads every record, and one is acknowledged by the
  object store.
- A pipeline of two groups of exactly-once copiers, one for each group protocol, which commit as often as they can.

Each record's value is derived from its partition and number, so consumers detect loss, duplication and reordering at
once, without keeping any history. After each fault, every partition must deliver a new record and every copier must
commit within a minute. Retention is short, so the disk usage does not depend on the length of the run.

No process is killed in the second half, so that a memory leak has time to show. At the end, the bucket must be empty.
"""

import contextlib
import os
import random
import statistics
import sys
import time
from typing import NamedTuple

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from support.cluster import DEFAULT_REPLICATION
from support.confluent import close_consumer
from support.copier import ExactlyOnceCopier
from support.process import ProcessMonitor
from support.records import text_slice
from support.three_zones import ZONES, NamespacedCluster
from support.wait import eventually
from support.workload import BackgroundTask

pytestmark = [pytest.mark.soak, pytest.mark.timed]

RETENTION = {"retention.bytes": str(256 << 20), "segment.bytes": str(64 << 20)}
BULK_TOPICS = {
    "soak": RETENTION,
    "soak-always-uploaded": {**RETENTION, "remote.wal.adaptive.enable": "false"},
    "soak-object-ack": {**RETENTION, "remote.wal.ack": "object"},
}
# Without tiering, the few records of such a topic would retain the WAL objects of the bulk load.
TIERED_OBJECT_ACK = {**RETENTION, "remote.wal.ack": "object", "remote.storage.enable": "true"}
PIPELINE_TOPICS = {"input": TIERED_OBJECT_ACK, "intermediate": TIERED_OBJECT_ACK, "output": RETENTION}
PARTITIONS_PER_TOPIC = 3
# Each copier owns one partition.
COPIERS_PER_GROUP = PARTITIONS_PER_TOPIC
MEGABYTE = 1_000_000
MEGABYTES_PER_SECOND = 10
FAULT_INTERVAL = 30
RECOVERY_TIME = 60
# Memory growth and throughput are too noisy to assert on in shorter runs.
MIN_MINUTES_FOR_TRENDS = 30
MAX_MEMORY_GROWTH = 0.05
MAX_THROUGHPUT_SHORTFALL = 0.05
WAL_RETENTION_MS = 60_000
# The objects of killed brokers are found by a listing that runs every ten minutes.
BUCKET_EMPTY_TIMEOUT = WAL_RETENTION_MS / 1000 + 720
SEAL_BYTES = 32
BROKER_CONFIG = {
    **DEFAULT_REPLICATION,
    "remote.wal.retention.ms": WAL_RETENTION_MS,
    "remote.wal.object.allow.untiered": "true",
    "log.retention.check.interval.ms": 10_000,
    "transaction.state.log.replication.factor": 3,
    "transaction.state.log.min.isr": 2,
    "group.consumer.session.timeout.ms": 10_000,
    "group.consumer.min.session.timeout.ms": 10_000,
    # Leadership returns to a broker between two faults.
    "leader.imbalance.check.interval.seconds": 10,
}


class Load(NamedTuple):
    """Numbered records of one size, spread evenly over the partitions of some topics."""

    topics: list
    value_bytes: int
    records_per_second: float

    @property
    def partitions(self):
        return [(topic, partition) for topic in self.topics for partition in range(PARTITIONS_PER_TOPIC)]

    def value(self, index, number):
        """Returns the value of record `number` of `partitions[index]`."""
        return f"{index} {number:012d} {text_slice(number + index * 7919, self.value_bytes - 15)}".encode()


BULK_LOAD = Load(list(BULK_TOPICS), 8_000, MEGABYTES_PER_SECOND * MEGABYTE / 8_000)
PIPELINE_LOAD = Load(["input"], 100, 300)


class SoakProducer(BackgroundTask):
    """Produces to all partitions in rotation at a steady rate."""

    def __init__(self, cluster, load):
        self._load, self._partitions = load, load.partitions
        self.sent = [0] * len(self._partitions)
        self.acknowledged = 0
        self.errors = []
        self._due, self._index = time.monotonic(), 0
        self._producer = Producer(
            {
                "bootstrap.servers": cluster.bootstrap,
                "enable.idempotence": True,
                "acks": "all",
                "linger.ms": 5,
                "batch.size": MEGABYTE,
                "message.timeout.ms": 120_000,
                "queue.buffering.max.kbytes": 262_144,
                "reconnect.backoff.max.ms": 500,
                "topic.metadata.refresh.interval.ms": 1_000,
                "log_level": 2,
            }
        )
        super().__init__(cluster.sandbox)

    def _on_delivery(self, error, _message):
        if error:
            self.errors.append(str(error))
        else:
            self.acknowledged += 1

    def step(self):
        now = time.monotonic()
        # Do not make up for more than one second of the records that could not be sent during a fault.
        self._due = max(self._due, now - 1)
        with contextlib.suppress(BufferError):
            while self._due <= now:
                topic, partition = self._partitions[self._index]
                self._producer.produce(
                    topic,
                    value=self._load.value(self._index, self.sent[self._index]),
                    partition=partition,
                    on_delivery=self._on_delivery,
                )
                self.sent[self._index] += 1
                self._index = (self._index + 1) % len(self._partitions)
                self._due += 1 / self._load.records_per_second
        self._producer.poll(0.005)
        assert not self.errors[:3]

    def measure_throughput(self, seconds):
        """Returns the megabytes per second that are acknowledged during the next `seconds`."""
        before, started = self.acknowledged, time.monotonic()
        time.sleep(seconds)
        return (self.acknowledged - before) * self._load.value_bytes / MEGABYTE / (time.monotonic() - started)

    def finish(self):
        self.stop()
        assert self._producer.flush(120) == 0
        assert not self.errors[:3]


class SoakConsumer(BackgroundTask):
    """Verifies the value of every committed record, and its offset unless transaction markers take up some."""

    def __init__(self, cluster, load, rack=None, has_markers=False):
        self._load, self._partitions, self._has_markers = load, load.partitions, has_markers
        self._counts = [0] * len(self._partitions)
        self._consumer = Consumer(
            {
                "bootstrap.servers": cluster.bootstrap,
                "group.id": "soak",
                "enable.auto.commit": False,
                "auto.offset.reset": "error",
                "reconnect.backoff.max.ms": 500,
                "topic.metadata.refresh.interval.ms": 1_000,
                "log_level": 2,
                **({"client.rack": rack} if rack else {}),
            }
        )
        self._consumer.assign([TopicPartition(topic, partition, 0) for topic, partition in self._partitions])
        super().__init__(cluster.sandbox)

    def step(self):
        for message in self._consumer.consume(1_000, timeout=0.2):
            assert not message.error()
            index = self._partitions.index((message.topic(), message.partition()))
            number = self._counts[index]
            assert message.value() == self._load.value(index, number), f"{self._partitions[index]}@{message.offset()}"
            assert self._has_markers or message.offset() == number
            self._counts[index] += 1

    def release(self):
        close_consumer(self._consumer)

    def partitions_behind(self, counts):
        """Returns the partitions from which fewer records than `counts` have arrived."""
        return [partition for partition, own, count in zip(self._partitions, self._counts, counts) if own < count]


class MemorySampler(BackgroundTask):
    """Samples the total resident size of the brokers once per second."""

    def __init__(self, cluster):
        self.samples = []
        self._brokers = [ProcessMonitor(cluster.pid(node)) for node in cluster.brokers]
        super().__init__(cluster.sandbox)

    def step(self):
        self.samples.append(sum(broker.resident_bytes() for broker in self._brokers))
        self.stopping.wait(1)

    def growth(self):
        """Stops sampling, and returns the relative growth of the median from the first half to the second."""
        self.stop()
        half = len(self.samples) // 2
        return statistics.median(self.samples[half:]) / statistics.median(self.samples[:half]) - 1


@contextlib.contextmanager
def killed(cluster, nodes):
    for node in nodes:
        cluster.kill(node)
    yield
    for node in nodes:
        cluster.start(node)


def choose_fault(cluster, rng, may_kill):
    """Returns the description of a random fault, and a context manager that injects it."""
    broker, controller, zones = rng.choice(cluster.brokers), cluster.active_controller(), rng.sample(ZONES, 2)
    mode = rng.choice(["hang", "error503", "lose-put-reply", "corrupt-get"])
    paused = rng.choice([broker, controller])
    faults = [
        (f"pause node {paused}", cluster.paused(paused)),
        (f"bucket {mode}", cluster.bucket_fault(mode, cluster.host())),
        (f"cut off zone {zones[0]}", cluster.network.cut_off(zones[0])),
        (f"partition zones {zones}", cluster.network.partitioned(zones)),
    ]
    if may_kill:
        victims = ([broker], [controller], [broker, controller], [*cluster.brokers, *cluster.controllers])
        faults += [(f"kill {nodes}", killed(cluster, nodes)) for nodes in victims]
    return rng.choice(faults)


def is_permanent(path):
    """Whether an object outlives all records: a backup, label or marker, or a stream's checkpoint or seal."""
    if "/backups/" in path:
        return True
    name = os.path.basename(path)
    try:
        return (
            name == "=label"
            or "/owners/" in path
            or ("/gapless/" in path and (name.startswith("=checkpoint-") or os.path.getsize(path) == SEAL_BYTES))
        )
    except FileNotFoundError:
        return True  # It has just been deleted.


def test_soak(sandbox, pytestconfig, capsys):
    minutes, rng = pytestconfig.option.soak_minutes, random.Random(sandbox.seed)
    # A copier makes many short calls, and after each it waits for this interval to regain the interpreter lock.
    sandbox.callback(sys.setswitchinterval, sys.getswitchinterval())
    sys.setswitchinterval(0.0002)
    cluster, topics = NamespacedCluster(sandbox, BROKER_CONFIG).start_all(), {**BULK_TOPICS, **PIPELINE_TOPICS}
    for topic, config in topics.items():
        cluster.create_topic(topic, PARTITIONS_PER_TOPIC, config)
    bulk, pipeline = SoakProducer(cluster, BULK_LOAD), SoakProducer(cluster, PIPELINE_LOAD)
    producer_by_consumer = {
        SoakConsumer(cluster, BULK_LOAD): bulk,
        SoakConsumer(cluster, BULK_LOAD, rack="az2"): bulk,
        SoakConsumer(cluster, PIPELINE_LOAD._replace(topics=["output"]), has_markers=True): pipeline,
    }
    copiers = [
        ExactlyOnceCopier(cluster, source, target, protocol, number)
        for source, target, protocol in [("input", "intermediate", "classic"), ("intermediate", "output", "consumer")]
        for number in range(COPIERS_PER_GROUP)
    ]
    throughputs = []

    def report(line):
        with capsys.disabled():
            print(line, flush=True)

    def wait_for_progress(further):
        """Waits for `further` more records on each partition, and as many more commits of each copier."""
        counts = {consumer: [sent + further for sent in it.sent] for consumer, it in producer_by_consumer.items()}
        commits = {copier: copier.commits + further for copier in copiers}

        def check():
            stalled = [partition for consumer in counts for partition in consumer.partitions_behind(counts[consumer])]
            stalled += [copier.name for copier in copiers if copier.commits < commits[copier]]
            failed = [task for task in (bulk, pipeline, *counts, *copiers) if task.error]
            assert failed or not stalled, f"no progress within {RECOVERY_TIME} s: {stalled}"
            return failed

        for task in eventually(check, RECOVERY_TIME):
            task.raise_if_failed()

    def count_commits():
        return sum(copier.commits for copier in copiers)

    def run_half(may_kill):
        deadline = time.monotonic() + minutes * 60 / 2
        while (remaining := deadline - time.monotonic()) > 0:
            seconds, commits = min(FAULT_INTERVAL, remaining), count_commits()
            throughputs.append(bulk.measure_throughput(seconds))
            rates = f"{throughputs[-1]:.1f} MB/s, {(count_commits() - commits) / seconds:.0f} transactions/s"
            description, fault = choose_fault(cluster, rng, may_kill)
            report(f"{rates}; {description}")
            with fault:
                time.sleep(rng.uniform(0.5, 12))
            healed_at = time.monotonic()
            wait_for_progress(1)
            report(f"  all clients made progress after {time.monotonic() - healed_at:.1f} s")
            cluster.wait_until_ready()
            cluster.wait_until_in_sync(topics, RECOVERY_TIME)

    wait_for_progress(1)
    run_half(may_kill=True)
    memory = MemorySampler(cluster)
    run_half(may_kill=False)
    growth, throughput = memory.growth(), statistics.median(throughputs)
    report(f"memory growth in the second half: {growth:+.1%}; median throughput: {throughput:.1f} MB/s")

    bulk.finish()
    pipeline.finish()
    wait_for_progress(0)
    report(f"verified {sum(bulk.sent) + sum(pipeline.sent)} records and {count_commits()} transactions")
    for task in (*copiers, *producer_by_consumer):
        task.stop()

    def check_bucket_is_empty():
        assert not [path for path in cluster.bucket_files() if not is_permanent(path)][:5]

    # Objects that may hold the only copy of a record are kept until their topic is deleted.
    cluster.admin("topic", "delete", *topics, "--yes", node=1)
    eventually(check_bucket_is_empty, BUCKET_EMPTY_TIMEOUT)
    cluster.stop()
    if minutes >= MIN_MINUTES_FOR_TRENDS:
        assert growth <= MAX_MEMORY_GROWTH
        # A run that does not reach the target load proves less than it appears to.
        assert throughput >= MEGABYTES_PER_SECOND * (1 - MAX_THROUGHPUT_SHORTFALL)

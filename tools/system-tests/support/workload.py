"""Background clients that run while faults are injected, and checks of the history that they observed.

Each client registers with the cluster's sandbox, which stops it before the cluster even if the test fails.
"""

import contextlib
import functools
import itertools
import struct
import threading
import time
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from support.cluster import BROKERS
from support.confluent import close_consumer, open_consumer, poll_until
from support.records import Record, partition_of
from support.wait import eventually, wait_for

# Base offset, length, leader epoch, magic, CRC, attributes and last offset delta.
BATCH_HEADER = struct.Struct(">qiibIhi")
# The length field of a batch counts neither the base offset nor itself.
LOG_OVERHEAD = 12


class BackgroundTask:
    """Calls `step` repeatedly in a thread until it is stopped or `step` raises."""

    def __init__(self, sandbox):
        self.error = None
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()
        sandbox.callback(self._close)

    def step(self):
        raise NotImplementedError

    def release(self):
        """Closes the task's client, so that it cannot reconnect to another cluster that reuses the ports."""

    def _run(self):
        try:
            while not self.stopping.is_set():
                self.step()
        except Exception as error:
            self.error = error

    def _close(self):
        self.stopping.set()
        self.thread.join(60)
        self.release()

    def raise_if_failed(self):
        if self.error:
            raise self.error

    def stop(self):
        """Stops the thread and raises its exception, if any."""
        self.stopping.set()
        self.thread.join(60)
        assert not self.thread.is_alive(), f"{type(self).__name__} is stuck"
        self.raise_if_failed()


class BackgroundProducer(BackgroundTask):
    """Produces numbered records at a steady rate and tracks their acknowledgements. It is idempotent with acks=all."""

    def __init__(self, cluster, topic, partitions, rate, acks="all", config=None):
        self.topic, self.partitions, self.rate, self.acks = topic, partitions, rate, acks
        # Maps the number of each acknowledged record to its partition and offset.
        self.acknowledged = {}
        self.sent = 0
        self._errors = []
        self._mark, self._first_ack_after_mark = None, {}
        self._last_step, self._due = time.monotonic(), 0.0
        self.reset_ack_gap()
        self._producer = Producer(
            {
                "bootstrap.servers": cluster.bootstrap,
                "enable.idempotence": acks == "all",
                "acks": acks,
                "linger.ms": 5,
                "message.timeout.ms": 120_000,
                "queue.buffering.max.messages": 1_000_000,
                "reconnect.backoff.max.ms": 500,
                # Frequent refreshes keep the client's own delay out of the measured failover times.
                "topic.metadata.refresh.interval.ms": 200,
                "error_cb": lambda error: error.fatal() and self._errors.append(f"fatal: {error}"),
                "log_level": 2,
                **(config or {}),
            }
        )
        super().__init__(cluster.sandbox)

    def step(self):
        now = time.monotonic()
        self._due += (now - self._last_step) * self.rate
        self._last_step = now
        with contextlib.suppress(BufferError):
            for _ in range(min(int(self._due), 200)):
                record = Record(self.sent)
                self._producer.produce(
                    self.topic,
                    key=record.key,
                    value=record.value,
                    partition=partition_of(self.sent, self.partitions),
                    on_delivery=functools.partial(self._on_delivery, self.sent),
                )
                self.sent += 1
                self._due -= 1
        self._producer.poll(0.005)

    def release(self):
        self._producer.purge()
        self._producer = None

    def _on_delivery(self, number, error, message):
        if error:
            self._errors.append(f"record {number}: {error}")
            return
        now, partition = time.monotonic(), message.partition()
        self.acknowledged[number] = (partition, message.offset())
        self._max_gap = max(self._max_gap, now - self._last_ack[partition])
        self._last_ack[partition] = now
        if self._mark is not None and number >= self._mark:
            self._first_ack_after_mark.setdefault(partition, now)

    @contextlib.contextmanager
    def at_rate(self, rate):
        previous, self.rate = self.rate, rate
        try:
            yield
        finally:
            self.rate = previous

    def paused(self):
        return self.at_rate(0)

    def wait_for_acks(self, count):
        """Waits until `count` more records have been acknowledged."""
        goal = len(self.acknowledged) + count
        wait_for(f"{count:.0f} acknowledgements", lambda: len(self.acknowledged) >= goal, 60)

    def set_mark(self):
        """Starts to record when each partition first acknowledges a record that has not been sent yet."""
        self._mark, self._first_ack_after_mark = None, {}
        self._mark = self.sent

    def wait_for_acks_after_mark(self, partitions):
        """Returns the time by which each of `partitions` had acknowledged a record sent after the mark."""
        wait_for(
            "an acknowledgement in each partition",
            lambda: all(partition in self._first_ack_after_mark for partition in partitions),
            60,
        )
        return max(self._first_ack_after_mark[partition] for partition in partitions)

    def reset_ack_gap(self):
        self._last_ack = [time.monotonic()] * self.partitions
        self._max_gap = 0.0

    def max_ack_gap(self):
        """Returns the longest time that any partition has gone without an acknowledgement since `reset_ack_gap`."""
        return max(self._max_gap, time.monotonic() - min(self._last_ack))

    def abandon(self):
        """Discards the records that are not acknowledged, as a crash would. The producer must have been stopped."""
        self._producer.purge()
        self._producer.poll(0)

    def finish(self):
        """Stops producing and asserts that every record was acknowledged."""
        self.stop()
        assert self._producer.flush(60) == 0
        assert not self._errors[:3]


class LogReader:
    """Consumes all partitions from offset 0 and verifies each record.

    `numbers[partition][offset]` is the number of the record at that position. The numbers must increase unless
    `allow_duplicates` is set, as it must be for a producer that retries without idempotence.
    """

    def __init__(self, cluster, topic, partitions, rack=None, allow_duplicates=False):
        self.topic, self.allow_duplicates = topic, allow_duplicates
        self.numbers = [[] for _ in range(partitions)]
        self.consumer = Consumer(
            {
                "bootstrap.servers": cluster.bootstrap,
                "group.id": "reader",
                "enable.auto.commit": False,
                "check.crcs": True,
                "auto.offset.reset": "error",
                "isolation.level": "read_uncommitted",
                "reconnect.backoff.max.ms": 500,
                "topic.metadata.refresh.interval.ms": 1_000,
                "log_level": 2,
                **({"client.rack": rack} if rack else {}),
            }
        )
        self.consumer.assign([TopicPartition(topic, partition, 0) for partition in range(partitions)])

    def poll(self):
        for message in self.consumer.consume(5_000, timeout=0.2):
            if message.error():
                raise KafkaException(message.error())
            partition, number = message.partition(), int(message.value()[:8])
            numbers, expected = self.numbers[partition], Record(number)
            assert (message.key(), message.value()) == (expected.key, expected.value)
            assert partition == partition_of(number, len(self.numbers))
            assert message.offset() == len(numbers)
            assert self.allow_duplicates or not numbers or number > numbers[-1], "duplicate or reordered record"
            numbers.append(number)

    def read_to_high_watermarks(self):
        deadline = time.monotonic() + 180
        for partition, numbers in enumerate(self.numbers):
            low, high = self.consumer.get_watermark_offsets(TopicPartition(self.topic, partition), timeout=30)
            assert low == 0
            while len(numbers) < high:
                assert time.monotonic() < deadline, f"{self.topic}-{partition} is stuck at {len(numbers)} of {high}"
                self.poll()

    def close(self):
        if self.consumer is not None:
            close_consumer(self.consumer)
            self.consumer = None


class BackgroundConsumer(BackgroundTask):
    """Consumes during the faults. A record that it has seen must never disappear from the log."""

    def __init__(self, cluster, topic, partitions, rack=None):
        self.reader = LogReader(cluster, topic, partitions, rack)
        super().__init__(cluster.sandbox)

    def step(self):
        self.reader.poll()

    def release(self):
        self.reader.close()

    def assert_saw_prefix_of(self, logs):
        """Stops consuming, and compares what was consumed with the result of `read_logs`."""
        self.stop()
        self.release()
        for seen, log in zip(self.reader.numbers, logs):
            assert seen == log[: len(seen)]


def read_logs(cluster, topic, partitions, rack=None, allow_duplicates=False):
    """Returns the record numbers of each partition, from offset 0 to the high watermark."""
    with contextlib.closing(LogReader(cluster, topic, partitions, rack, allow_duplicates)) as reader:
        reader.read_to_high_watermarks()
    return reader.numbers


def verify_producer(cluster, producer, racks=(), allow_duplicates=False):
    """Stops a producer and asserts that no acknowledged record is lost. Returns the result of `read_logs`.

    Unless `allow_duplicates` is set, each record must exist exactly once, at its acknowledged offset. A consumer in
    each of `racks` must get the same records as one that reads from the leaders.
    """
    producer.finish()
    logs = read_logs(cluster, producer.topic, producer.partitions, allow_duplicates=allow_duplicates)
    positions = {number: (partition, offset) for partition, log in enumerate(logs) for offset, number in enumerate(log)}
    lost = {number: position for number, position in producer.acknowledged.items() if number not in positions}
    assert len(lost) == 0, f"acknowledged records are lost, among them {list(lost.items())[:5]}"
    if not allow_duplicates:
        assert len(positions) == sum(map(len, logs)), "a record is duplicated"
        # The client does not learn the offset of a record whose first acknowledgement was lost.
        moved = [
            number
            for number, (partition, offset) in producer.acknowledged.items()
            if offset is not None and offset >= 0 and positions[number] != (partition, offset)
        ]
        assert len(moved) == 0, f"records are not at their acknowledged offsets, among them {moved[:5]}"
    for rack in racks:
        assert read_logs(cluster, producer.topic, producer.partitions, rack) == logs, rack
    return logs


class StoredBatch(NamedTuple):
    base_offset: int
    next_offset: int
    leader_epoch: int
    data: bytes


def read_segment(path):
    """Yields the batches of a segment file, up to its padding or a partial batch."""
    content, position = path.read_bytes(), 0
    while position + BATCH_HEADER.size <= len(content):
        base_offset, length, epoch, magic, _, _, last_delta = BATCH_HEADER.unpack_from(content, position)
        end = position + LOG_OVERHEAD + length
        if magic != 2 or end > len(content):
            return
        yield StoredBatch(base_offset, base_offset + last_delta + 1, epoch, content[position:end])
        position = end


def read_replica_log(cluster, node, topic, partition, high_watermark):
    """Returns the batches of one replica below the high watermark, and asserts that they are contiguous."""
    segments = cluster.segments(node, topic, partition)
    batches = [batch for path in segments for batch in read_segment(path) if batch.base_offset < high_watermark]
    replica, next_offset, epoch = f"{topic}-{partition} on broker {node}", 0, -1
    for batch in batches:
        assert batch.base_offset == next_offset and batch.leader_epoch >= epoch, replica
        next_offset, epoch = batch.next_offset, batch.leader_epoch
    assert next_offset == high_watermark, replica
    return batches


def assert_replicas_identical(cluster, topic, logs, nodes=BROKERS):
    """Compares the segment files of a stopped cluster byte for byte. `logs` is the result of `read_logs`."""
    for partition, log in enumerate(logs):
        first, *others = (read_replica_log(cluster, node, topic, partition, len(log)) for node in nodes)
        for other in others:
            for expected, actual in itertools.zip_longest(first, other):
                assert actual == expected, f"the replicas of {topic}-{partition} differ"


class BackgroundTopicCreator(BackgroundTask):
    """Creates topics of one to three partitions, three per request."""

    def __init__(self, cluster):
        self.cluster = cluster
        # Maps the name of each acknowledged topic to its partition count.
        self.acknowledged = {}
        self._numbers = itertools.count()
        self._admin = AdminClient(
            {"bootstrap.servers": cluster.bootstrap, "reconnect.backoff.max.ms": 500, "log_level": 2}
        )
        super().__init__(cluster.sandbox)

    def step(self):
        requested = {f"topic-{number:05d}": 1 + number % 3 for number in itertools.islice(self._numbers, 3)}
        topics = [NewTopic(name, num_partitions=count, replication_factor=2) for name, count in requested.items()]
        for name, future in self._admin.create_topics(topics, operation_timeout=5, request_timeout=8).items():
            try:
                future.result(20)
                self.acknowledged[name] = requested[name]
            except KafkaException:
                self.stopping.wait(0.1)

    def release(self):
        self._admin = None

    def wait_for_topics(self, count):
        """Waits until `count` more topics have been acknowledged."""
        goal = len(self.acknowledged) + count
        wait_for(f"{count} more topics", lambda: self.raise_if_failed() or len(self.acknowledged) >= goal, 60)

    def _describe(self, node):
        topics = self.cluster.admin("topic", "describe", "--metadata-only", node=node)
        return {topic["topic"]: topic["partitions"] for topic in topics}

    def assert_topics_exist(self):
        def check():
            for node in BROKERS:
                topics = self._describe(node)
                for name, count in self.acknowledged.items():
                    partitions = sorted(partition["partition"] for partition in topics.get(name, []))
                    assert partitions == list(range(count)), f"{name} on broker {node}"

        # Brokers learn of a topic after it has been acknowledged, and learn nothing while there is no controller.
        eventually(check, 30)

    def are_topics_in_sync(self):
        topics = self._describe(1)
        return all(
            sorted(partition["isr"]) == list(BROKERS) and partition["leader"] in BROKERS
            for name in self.acknowledged
            for partition in topics[name]
        )

    def assert_partitions_usable(self):
        """Produces one record to every partition and consumes it."""
        partitions = [(name, index) for name, count in self.acknowledged.items() for index in range(count)]
        errors, received = [], set()
        producer = Producer(
            {"bootstrap.servers": self.cluster.bootstrap, "acks": "all", "linger.ms": 5, "log_level": 2}
        )
        for name, index in partitions:
            producer.produce(
                name,
                value=f"{name} {index}".encode(),
                partition=index,
                on_delivery=lambda error, message: error and errors.append((message.topic(), str(error))),
            )
        assert producer.flush(60) == 0
        assert not errors[:3]
        with open_consumer(self.cluster.bootstrap, "every-partition") as consumer:
            consumer.assign([TopicPartition(name, index, 0) for name, index in partitions])
            for message in poll_until(consumer, lambda: len(received) == len(partitions), 60):
                assert message.value() == f"{message.topic()} {message.partition()}".encode()
                received.add((message.topic(), message.partition()))

"""A cluster whose slow store (KIP-405) lies behind the proxy, and records that know their offsets.

Always: who reads is a consumer with settings as they are by default, to whom an error or a reset is a failure.
"""

import base64
import struct
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, Producer, TopicPartition

from cluster import wait_for
from proxied import BUCKET, Proxied
from records import TEXT

METADATA = "__remote_log_metadata"
COPY_STARTED, COPY_FINISHED, DELETE_STARTED, DELETE_FINISHED = range(4)
TEXT_BYTES = TEXT.encode()
VALUE_BYTES = 4_000
# Batches of one record have 4,079 bytes: each is a segment, whatever its time.
ALONE = {"remote.storage.enable": "true", "segment.bytes": 5_000, "segment.ms": 10**15, "retention.ms": -1}
SETTINGS = {
    "remote.log.wal.storage.system.enable": "false",
    "log.remote.wal.storage.enable": "false",
    "remote.log.storage.system.enable": "true",
    "remote.log.metadata.topic.num.partitions": 1,
    "remote.log.metadata.topic.replication.factor": 2,
    "remote.log.metrics.cost.attribution.enabled": "true",
    "remote.log.manager.task.interval.ms": 300,
    "log.retention.check.interval.ms": 300,
}


def value(number):
    start = number * 263 % (len(TEXT_BYTES) - VALUE_BYTES)
    return b"%08d " % number + TEXT_BYTES[start:start + VALUE_BYTES]


def read(bootstrap, within, topic, numbers, client, partition=0):
    """Each of these records, and nothing between them."""
    consumer = Consumer({"bootstrap.servers": bootstrap, "client.id": client, "group.id": client,
                         "enable.auto.commit": False, "auto.offset.reset": "error", "log_level": 2})
    at, deadline = numbers.start, time.monotonic() + within
    consumer.assign([TopicPartition(topic, partition, at)])
    while at < numbers.stop:
        assert time.monotonic() < deadline, f"{at} of {numbers.stop} records of {topic} in time"
        for message in consumer.consume(1_000, timeout=1):
            assert not message.error(), message.error()
            assert (message.offset(), message.value()) == (at, value(at)), f"{topic}: {message.offset()} in place of {at}"
            at += 1
    consumer.close()


def read_side_by_side(text, count, bootstrap, within, topic, numbers):
    """So many consumers, each of all these records, in a process that is given the writer's text: the sources may have changed since."""
    global TEXT_BYTES
    TEXT_BYTES = text
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(lambda number: read(bootstrap, within, topic, numbers, f"{topic}-{number}"), range(count)))


class Tiered(Proxied):
    def __init__(self, options, name, settings):
        super().__init__(options, name, {**SETTINGS, **settings})
        self.is_full = options.full
        self.read_within = self.length(600, 60)
        # For brokers that start: what is never answered takes less time so.
        self.haste = {"remote.log.storage.request.timeout.ms": 4_000}
        # Of topics, by their names.
        self.ids = {}

    def settings(self, node):
        return {**super().settings(node), **self.haste, "remote.log.storage.url": self.slow_store(node)}

    def slow_store(self, node):
        return f"s3://{BUCKET}/cold?endpoint=http://127.0.0.1:{self.proxy.ports.get(node, self.base)}"

    def length(self, full, short):
        """How long or how often: as the case has it, or less."""
        return full if self.is_full else short

    def place(self, topic, partition=""):
        """What names of its objects have in common."""
        return f"/{base64.urlsafe_b64encode(self.ids[topic])[:22].decode()}/{partition}"

    def event(self, topic, segment, state):
        """What brokers tell each other of a segment, as docs/FORMATS.md has it: that its copy begins, or its later state."""
        subject = bytes([len(topic) + 1]) + topic.encode() + self.ids[topic] + struct.pack(">ix", 0) + segment + b"\0"
        if state == COPY_STARTED:
            # One record, of one leadership.
            return b"\1\0\0" + subject + struct.pack(">qqiqqBiqxixbx", 0, 0, 2, 0, 0, 2, 0, 0, 4_079, state)
        copied = b"\x09" + struct.pack(">II", 4_079, 99) if state == COPY_FINISHED else b"\0"
        return b"\1\1\0" + subject + struct.pack(">iq", 2, 0) + copied + bytes([state, 0])

    def requests(self, verb, place, since=0.0):
        return [seen for seen in self.proxy.since(since) if seen.verb == verb and place in seen.key]

    def purgatory(self, operation, node):
        """How many requests of a kind wait at a broker."""
        return self.metric(f'kafka_server_delayedoperationpurgatory_purgatorysize{{delayedoperation="{operation}"}}', [node])

    def write(self, topic, numbers, partition=0, together=1_000, time_of=lambda _: 0):
        """Records in batches of so many at most. A time of 0 is now."""
        producer = Producer({"bootstrap.servers": self.bootstrap, "enable.idempotence": True, "batch.num.messages": together})
        for number in numbers:
            producer.produce(topic, value(number), partition=partition, timestamp=time_of(number))
        assert producer.flush(60) == 0

    def read(self, topic, numbers, client="reader", partition=0):
        read(self.bootstrap, self.read_within, topic, numbers, client, partition)

    def wait_until_cold(self, topic, partition=0, node=1):
        """Until a broker's disk has the last segment alone."""
        wait_for(f"{topic}-{partition} leaves the disk of broker {node}",
                 lambda: len(self.segments(node, topic, partition)) == 1, 60)

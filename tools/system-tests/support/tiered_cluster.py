"""A cluster whose tiered storage (KIP-405) is behind the fault-injecting proxy.

The value of each record is derived from its offset. Consumers treat any error or offset reset as a failure.
"""

import base64
import collections
import json
import struct
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, Producer, TopicPartition

from support.confluent import close_consumer, open_consumer, poll_until
from support.protocol import batches
from support.proxied_cluster import ProxiedCluster
from support.records import TEXT, TEXT_STEP
from support.scale import scaled
from support.wait import wait_for

METADATA_TOPIC = "__remote_log_metadata"
COPY_STARTED, COPY_FINISHED, DELETE_STARTED, DELETE_FINISHED = range(4)
TEXT_BYTES = TEXT.encode()
VALUE_BYTES = 4_000
# The size of a batch of one record.
BATCH_BYTES = 4_079
READ_TIMEOUT = scaled(60, soak=600)

CONFIG = {
    "remote.log.wal.storage.system.enable": "false",
    "remote.log.storage.system.enable": "true",
    "remote.log.metadata.topic.num.partitions": 1,
    "remote.log.metadata.topic.replication.factor": 2,
    "remote.log.metrics.cost.attribution.enabled": "true",
    "remote.log.manager.task.interval.ms": 300,
    "log.retention.check.interval.ms": 300,
    # A short timeout speeds up the tests in which requests hang.
    "remote.log.storage.request.timeout.ms": 4_000,
}


def value(offset, text=TEXT_BYTES):
    start = offset * TEXT_STEP % (len(text) - VALUE_BYTES)
    return b"%08d " % offset + text[start : start + VALUE_BYTES]


def produce(bootstrap, topic, offsets, partition=0, batch_records=1, timestamp_of=lambda _: 0):
    """Produces the records for the given offsets. A timestamp of 0 means the current time."""
    producer = Producer(
        {"bootstrap.servers": bootstrap, "enable.idempotence": True, "batch.num.messages": batch_records}
    )
    for offset in offsets:
        producer.produce(topic, value(offset), partition=partition, timestamp=timestamp_of(offset))
    assert producer.flush(60) == 0


def verify_records(bootstrap, topic, offsets, client_id, partition, timeout, text=TEXT_BYTES):
    """Consumes a range of offsets with default fetch settings and verifies each record."""
    config = {"client.id": client_id, "auto.offset.reset": "error", "check.crcs": False}
    with open_consumer(bootstrap, client_id, config) as consumer:
        offset = offsets.start
        consumer.assign([TopicPartition(topic, partition, offset)])
        for message in poll_until(consumer, lambda: offset >= offsets.stop, timeout):
            assert (message.offset(), message.value()) == (offset, value(offset, text))
            offset += 1


def verify_records_concurrently(consumers, bootstrap, topic, offsets, timeout, text):
    """Runs in a child process. It gets the parent's text, because the source files may have changed since."""
    with ThreadPoolExecutor(consumers) as pool:
        list(
            pool.map(
                lambda number: verify_records(bootstrap, topic, offsets, f"{topic}-{number}", 0, timeout, text),
                range(consumers),
            )
        )


class TieredCluster(ProxiedCluster):
    def __init__(self, sandbox):
        super().__init__(sandbox, CONFIG)
        self.topic_ids = {}

    def tier_url(self, node):
        return self.proxied_url(node, "cold")

    def node_config(self, node):
        return {**super().node_config(node), "remote.log.storage.url": self.tier_url(node)}

    def create_assigned_topic(self, topic, assignments, config):
        with self.connect() as client:
            self.topic_ids[topic] = client.create_topic_and_wait(topic, assignments, config)["id"]

    def key_part(self, topic, partition=""):
        """Returns the part that all object keys of a topic or partition contain."""
        return f"/{base64.urlsafe_b64encode(self.topic_ids[topic])[:22].decode()}/{partition}"

    def requests(self, verb, key_part, since=0.0):
        return [request for request in self.proxy.since(since) if request.verb == verb and key_part in request.key]

    def encode_event(self, topic, segment_id, state):
        """Encodes a record of the metadata topic that adds a segment or changes its state."""
        segment = (
            bytes([len(topic) + 1])
            + topic.encode()
            + self.topic_ids[topic]
            + struct.pack(">ix", 0)
            + segment_id
            + b"\0"
        )
        if state == COPY_STARTED:
            # The segment has one record and one leader epoch.
            return b"\1\0\0" + segment + struct.pack(">qqiqqBiqxixbx", 0, 0, 2, 0, 0, 2, 0, 0, BATCH_BYTES, state)
        custom_metadata = b"\x09" + struct.pack(">II", BATCH_BYTES, 99) if state == COPY_FINISHED else b"\0"
        return b"\1\1\0" + segment + struct.pack(">iq", 2, 0) + custom_metadata + bytes([state, 0])

    def append_events(self, events):
        with self.connect(self.leader(METADATA_TOPIC)) as client:
            batch = batches.batch([batches.record(index, event) for index, event in enumerate(events)])
            assert client.produce(METADATA_TOPIC, batch)["error"] == 0

    def purgatory_size(self, operation, node):
        return self.metric(
            f'kafka_server_delayedoperationpurgatory_purgatorysize{{delayedoperation="{operation}"}}', [node]
        )

    def list_offset(self, topic, timestamp, version=11, **options):
        with self.connect() as client:
            return client.list_offset(topic, timestamp, version=version, **options)

    def produce(self, topic, offsets, partition=0, batch_records=1, timestamp_of=lambda _: 0):
        produce(self.bootstrap, topic, offsets, partition, batch_records, timestamp_of)

    def verify_records(self, topic, offsets, client_id="reader", partition=0):
        verify_records(self.bootstrap, topic, offsets, client_id, partition, READ_TIMEOUT)

    def wait_until_tiered(self, topic, partition=0, node=1):
        """Waits until only the active segment is left on a broker's disk."""
        self.wait_until_segments_are_deleted([(node, topic, partition)], 60)


class InstrumentedConsumer:
    """Consumes partition 0 from the beginning, optionally in a group, and counts the requests that it sends."""

    def __init__(self, bootstrap, topic, group=None):
        self.received = 0
        self.has_joined = self.has_left = False
        # Samples of (time, total requests by API).
        self._samples = []
        self._consumer = Consumer(
            {
                "bootstrap.servers": bootstrap,
                "group.id": group or "unused",
                "enable.auto.commit": False,
                "log_level": 2,
                "auto.offset.reset": "earliest" if group else "error",
                "session.timeout.ms": 6_000,
                "heartbeat.interval.ms": 1_000,
                "statistics.interval.ms": 200,
                "stats_cb": self._on_statistics,
            }
        )
        if group:
            self._consumer.subscribe([topic], on_assign=self._on_join, on_revoke=self._on_leave, on_lost=self._on_leave)
        else:
            self._consumer.assign([TopicPartition(topic, 0, 0)])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        close_consumer(self._consumer)

    def _on_join(self, *_):
        self.has_joined = True

    def _on_leave(self, *_):
        self.has_left = True

    def _on_statistics(self, text):
        requests = collections.Counter()
        for broker in json.loads(text)["brokers"].values():
            requests.update(broker["req"])
        self._samples.append((time.monotonic(), requests))

    def poll(self):
        """Returns the number of records received so far."""
        for message in self._consumer.consume(1_000, timeout=0.1):
            assert not message.error()
            assert (message.offset(), message.value()) == (self.received, value(self.received))
            self.received += 1
        return self.received

    def count_requests_while_blocked(self, seconds):
        """Polls without receiving anything. Returns the sampled duration and the requests sent in it, by API."""
        started = time.monotonic()
        while time.monotonic() < started + seconds:
            assert self.poll() == 0
        (first_time, first), *_, (last_time, last) = [sample for sample in self._samples if sample[0] > started]
        return last_time - first_time, last - first

    def read_to_end(self, count):
        wait_for(f"{count} records", lambda: self.poll() == count, 90)
        assert not self.has_left, "the consumer was removed from its group"

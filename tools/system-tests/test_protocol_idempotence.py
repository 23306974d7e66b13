"""Idempotent producers: duplicates, sequence gaps, stale epochs and sequence wraparound.

The cases follow Kafka's ProducerAppendInfo and ProducerStateEntry.
"""

from support.protocol import batches
from support.protocol.errors import INVALID_PRODUCER_EPOCH, NONE, OUT_OF_ORDER_SEQUENCE_NUMBER

MAX_SEQUENCE = 2**31 - 1


class IdempotentProducer:
    """A producer ID that writes to a new single-partition topic."""

    def __init__(self, broker, client, purpose):
        self.client, self.topic = client, broker.new_topic(purpose)
        response = client.call("InitProducerId", 4)
        assert response["error"] == 0 and response["producer"] >= 0 and response["epoch"] == 0, (
            f"InitProducerId: {response}"
        )
        self.id = response["producer"]

    def send(self, sequence, count=1, epoch=0, producer=None, version=9):
        data = batches.valid_batch(
            count, producer=self.id if producer is None else producer, epoch=epoch, sequence=sequence
        )
        return self.client.produce(self.topic, data, version)

    def assert_accepted(self, sequence, base, **fields):
        entry = self.send(sequence, **fields)
        assert (entry["error"], entry["base"]) == (NONE, base), f"sequence {sequence} {fields}"

    def assert_rejected(self, sequence, code, **fields):
        end = self.client.end_offset(self.topic)
        entry = self.send(sequence, **fields)
        assert entry["error"] == code and entry["base"] == -1, f"sequence {sequence} {fields}: {entry}"
        assert self.client.end_offset(self.topic) == end, f"sequence {sequence}: the log end offset changed"


def test_duplicate_batch_returns_the_original_offset(broker):
    """The broker remembers the last five batches of each producer."""
    with broker.connect() as client:
        producer = IdempotentProducer(broker, client, "duplicate")
        for number in range(6):
            producer.assert_accepted(number * 10, number * 10, count=10)
        for number in (5, 4, 3, 2, 1, 5):
            for version in (3, 9):
                producer.assert_accepted(number * 10, number * 10, count=10, version=version)
        assert client.end_offset(producer.topic) == 60, "a duplicate was written"
        # A batch that is older than the last five, or has a different record count, is not recognized as a duplicate.
        producer.assert_rejected(0, OUT_OF_ORDER_SEQUENCE_NUMBER, count=10)
        producer.assert_rejected(50, OUT_OF_ORDER_SEQUENCE_NUMBER, count=9)
        producer.assert_rejected(45, OUT_OF_ORDER_SEQUENCE_NUMBER, count=10)
        producer.assert_accepted(60, 60)


def test_sequence_gap_is_rejected(broker):
    with broker.connect() as client:
        producer = IdempotentProducer(broker, client, "gap")
        producer.assert_accepted(0, 0, count=3)
        for sequence in (4, 100, MAX_SEQUENCE, 1, 2):
            producer.assert_rejected(sequence, OUT_OF_ORDER_SEQUENCE_NUMBER)
        producer.assert_accepted(3, 3)


def test_producer_epoch_never_decreases(broker):
    with broker.connect() as client:
        producer = IdempotentProducer(broker, client, "epoch")
        producer.assert_accepted(0, 0)
        producer.assert_rejected(1, OUT_OF_ORDER_SEQUENCE_NUMBER, epoch=1)
        producer.assert_accepted(0, 1, epoch=1)
        producer.assert_rejected(1, INVALID_PRODUCER_EPOCH, epoch=0)
        producer.assert_rejected(0, INVALID_PRODUCER_EPOCH, epoch=0)
        producer.assert_accepted(1, 2, epoch=1)
        producer.assert_accepted(0, 3, epoch=32_767)
        producer.assert_rejected(2, INVALID_PRODUCER_EPOCH, epoch=1)


def test_unknown_producer_may_start_at_any_sequence(broker):
    with broker.connect() as client:
        producer = IdempotentProducer(broker, client, "unknown")
        unknown_id = producer.id + 1_000_000_000
        producer.assert_accepted(30, 0, producer=unknown_id)
        producer.assert_accepted(31, 1, producer=unknown_id)
        producer.assert_rejected(33, OUT_OF_ORDER_SEQUENCE_NUMBER, producer=unknown_id)


def test_sequence_wraps_around_to_zero(broker):
    with broker.connect() as client:
        producer = IdempotentProducer(broker, client, "wrap")
        producer.assert_accepted(MAX_SEQUENCE - 1, 0, count=2)
        producer.assert_accepted(0, 2)
        producer.assert_accepted(MAX_SEQUENCE - 1, 0, count=2)
        producer.assert_accepted(1, 3)
        other = producer.id + 2_000_000_000
        producer.assert_accepted(MAX_SEQUENCE - 1, 4, count=5, producer=other)
        producer.assert_accepted(3, 9, producer=other)
        producer.assert_rejected(MAX_SEQUENCE, OUT_OF_ORDER_SEQUENCE_NUMBER)


def test_producer_ids_are_unique_across_brokers(broker):
    with broker.connect() as first, broker.connect(broker.follower_address) as second:
        ids = [client.call("InitProducerId", 4)["producer"] for _ in range(300) for client in (first, second)]
        assert min(ids) >= 0 and len(set(ids)) == 600


def test_many_producers_on_one_partition_use_bounded_memory(broker):
    with broker.connect() as client:
        producer = IdempotentProducer(broker, client, "many-producers")
        data = bytearray(batches.valid_batch(1, producer=1 << 40, epoch=0, sequence=0))
        with broker.process.memory_growth_below(48):
            for number in range(10_000):
                data[43:51] = ((1 << 40) + number).to_bytes(8, "big")
                entry = client.produce(producer.topic, batches.with_valid_crc(data), acks=1)
                assert entry["error"] == 0, f"producer {number}: {entry}"
        producer.assert_accepted(0, 10_000)
        producer.assert_accepted(0, 9_999, producer=(1 << 40) + 9_999)

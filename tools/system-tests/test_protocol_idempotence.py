"""Producer IDs and the memory of their state. The comparison with Kafka covers sequences, epochs and duplicates."""

from support.protocol import batches
from support.protocol.errors import NONE


class IdempotentProducer:
    """A producer ID that writes to a new single-partition topic."""

    def __init__(self, broker, client, purpose):
        self.client, self.topic = client, broker.new_topic(purpose)
        response = client.call("InitProducerId", 4)
        assert response["error"] == 0 and response["producer"] >= 0 and response["epoch"] == 0, (
            f"InitProducerId: {response}"
        )
        self.id = response["producer"]

    def assert_accepted(self, sequence, base, producer=None):
        data = batches.valid_batch(1, producer=self.id if producer is None else producer, epoch=0, sequence=sequence)
        entry = self.client.produce(self.topic, data, 9)
        assert (entry["error"], entry["base"]) == (NONE, base), f"sequence {sequence} of producer {producer}"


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

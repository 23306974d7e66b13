"""Log compaction, as librdkafka sees it."""

from collections import Counter

from confluent_kafka import KafkaError, Producer

from support import confluent
from support.wait import eventually

TOPIC = "compacted"
KEYS = 50
CONFIG = {"cleanup.policy": "compact", "max.compaction.lag.ms": 500, "delete.retention.ms": 0}


def produce(cluster, codec, records):
    """Produces key-value pairs idempotently, and returns the error codes of those that were rejected."""
    errors = []
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "compression.type": codec})
    for key, value in records:
        producer.produce(TOPIC, value, key, on_delivery=lambda error, _: error and errors.append(error.code()))
    assert producer.flush(30) == 0
    return errors


def test_only_the_latest_value_of_each_key_remains(sandbox):
    cluster = sandbox.dev_cluster({"log.cleaner.backoff.ms": 100})
    confluent.create_topic(cluster, TOPIC, partitions=1, config=CONFIG)
    assert produce(cluster, "none", [(None, b"no key")]) == [KafkaError.INVALID_RECORD]
    latest = {}

    def write(codec, records):
        assert produce(cluster, codec, records) == []
        latest.update(records)

    def assert_compacted():
        messages = confluent.read_topic(cluster, TOPIC)
        assert Counter((message.key(), message.value()) for message in messages) == Counter(latest.items())

    # Each codec writes every one of its keys 20 times, and shares a few with the others.
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        keys = [f"{codec}-{number}" if number > 5 else f"shared-{number}" for number in range(KEYS)]
        write(codec, [(key.encode(), f"{codec} {round_} ".encode() * 20) for round_ in range(20) for key in keys])
    write("zstd", [(b"gzip-7", None), (b"shared-1", None), (b"last", b"value")])
    eventually(assert_compacted, 30)

    # The next pass removes the tombstones.
    write("none", [(b"last", b"new value")])
    del latest[b"gzip-7"], latest[b"shared-1"]
    eventually(assert_compacted, 30)
    assert cluster.metric("sakia_log_cleaner_removed_bytes_total") > 0

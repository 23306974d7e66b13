"""Producing and consuming with confluent-kafka (librdkafka)."""

import contextlib
import threading
import time
from concurrent.futures import Future, wait

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from support.records import RecordVerifier, bursts

PARTITIONS = 6
CLOSE_TIMEOUT = 20


def run_abandonable(call, timeout):
    """Runs `call` in a daemon thread, and returns its Future once it is done or `timeout` seconds have passed."""
    outcome = Future()

    def run():
        try:
            outcome.set_result(call())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    wait([outcome], timeout)
    return outcome


def close_consumer(consumer):
    """Closes a consumer with a timeout, because librdkafka 2.x can deadlock on its own lock after a leader change."""
    run_abandonable(consumer.close, CLOSE_TIMEOUT)


@contextlib.contextmanager
def open_consumer(bootstrap, group, config=None):
    consumer = Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": group,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "check.crcs": True,
            "log_level": 2,
            **(config or {}),
        }
    )
    try:
        yield consumer
    finally:
        close_consumer(consumer)


def poll_until(consumer, is_done, timeout):
    """Yields messages until `is_done()` is true. Fails on a consumer error, or after `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while not is_done():
        assert time.monotonic() < deadline, f"the consumer did not finish within {timeout} s"
        for message in consumer.consume(10_000, timeout=0.2):
            assert not message.error()
            yield message


def first_offset(bootstrap, topic):
    """Returns the offset of the first record that is left in partition 0."""
    with open_consumer(bootstrap, "first") as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        return next(poll_until(consumer, lambda: False, 30)).offset()


def committed_offset(bootstrap, group, topic, partition=0):
    """Uses a consumer, because librdkafka's admin client crashes if OffsetFetch fails with NOT_COORDINATOR."""
    with open_consumer(bootstrap, group, {"log_level": 0}) as consumer:
        return consumer.committed([TopicPartition(topic, partition)], timeout=30)[0]


def create_topic(cluster, topic, partitions=PARTITIONS, config=None):
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    config = {key: str(value) for key, value in (config or {}).items()}
    admin.create_topics([NewTopic(topic, partitions, 2, config=config)])[topic].result(30)
    cluster.wait_for_topic(topic, partitions)


def produce(cluster, topic, count):
    """Produces numbered records idempotently and asserts that all of them are acknowledged."""
    errors = []

    def on_delivery(error, _message):
        if error:
            errors.append(error)

    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap,
            "enable.idempotence": True,
            "linger.ms": 10,
            "compression.type": "none",
            "queue.buffering.max.messages": 200_000,
        }
    )
    for burst in bursts(count):
        for record in burst:
            producer.produce(topic, value=record.value, key=record.key, headers=record.headers, on_delivery=on_delivery)
        producer.poll(0)
    assert producer.flush(120) == 0
    assert not errors[:3]


def consume_and_commit(cluster, topic, count, group, rack=None):
    """Verifies the records of `produce` as a member of `group`, commits, and checks the committed offsets."""
    with open_consumer(cluster.bootstrap, group, {"client.rack": rack} if rack else None) as consumer:
        consumer.subscribe([topic])
        verifier = RecordVerifier(count)
        for message in poll_until(consumer, verifier.is_complete, 120):
            verifier.add(message.partition(), message.offset(), message.key(), message.value(), message.headers())
        verifier.assert_complete(PARTITIONS)
        consumer.commit(asynchronous=False)
        committed = consumer.committed([TopicPartition(topic, index) for index in range(PARTITIONS)], timeout=30)
        assert sum(partition.offset for partition in committed) == count


def read_topic(cluster, topic):
    """Returns every message of a topic, up to the current end of each partition."""
    messages, finished, deadline = [], set(), time.monotonic() + 60
    with open_consumer(cluster.bootstrap, "read-topic", {"enable.partition.eof": True}) as consumer:
        partitions = consumer.list_topics(topic, timeout=20).topics[topic].partitions
        consumer.assign([TopicPartition(topic, partition, 0) for partition in partitions])
        while len(finished) < len(partitions):
            assert time.monotonic() < deadline, f"timed out reading {topic}"
            for message in consumer.consume(10_000, timeout=0.2):
                if message.error():
                    assert message.error().code() == KafkaError._PARTITION_EOF
                    finished.add(message.partition())
                else:
                    messages.append(message)
    return messages

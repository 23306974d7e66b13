"""A transactional producer misses the response to a batch that the broker has appended."""

import time

from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition

from support.confluent import open_consumer
from support.three_zones import ThreeZoneCluster

TIMEOUT = 60


def test_transaction_after_an_abort_is_stored_or_fails(sandbox):
    cluster = ThreeZoneCluster(sandbox, {"remote.wal.object.allow.untiered": "true"}).start_all()
    cluster.create_topic("orders", 1, {"remote.wal.ack": "object"})
    # The producer closes the connection while its batch waits for the bucket, and aborts before it has reconnected.
    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap,
            "transactional.id": "orders",
            "connections.max.idle.ms": 3_000,
            "reconnect.backoff.ms": 12_000,
            "reconnect.backoff.max.ms": 12_000,
            "log_level": 0,
        }
    )
    producer.init_transactions(TIMEOUT)

    def send(value):
        producer.begin_transaction()
        producer.produce("orders", value, partition=0)

    send(b"first")
    producer.commit_transaction(TIMEOUT)
    # The commit returns before its marker is in the bucket.
    time.sleep(1)
    with cluster.bucket_fault("error503"):
        send(b"aborted")
        assert producer.flush(5.5) == 1
    producer.abort_transaction(TIMEOUT)

    committed = [b"first"]
    send(b"last")
    try:
        producer.commit_transaction(TIMEOUT)
        committed.append(b"last")
    except KafkaException as error:
        # A commit that is waiting for the rejected batch may time out instead of reporting its error.
        assert error.args[0].code() in (KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, KafkaError._TIMED_OUT)

    with open_consumer(cluster.bootstrap, "reader") as consumer:
        consumer.assign([TopicPartition("orders", 0, 0)])
        assert [message.value() for message in consumer.consume(len(committed), timeout=10)] == committed

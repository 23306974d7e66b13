"""A transactional producer misses the response to a batch that the broker has appended."""

import json
import time

from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition

from support.confluent import open_consumer
from support.three_zones import ThreeZoneCluster
from support.wait import wait_for

TIMEOUT = 60


def test_transaction_after_an_abort_is_stored_or_fails(sandbox):
    cluster = ThreeZoneCluster(sandbox, {"remote.wal.object.allow.untiered": "true"}).start_all()
    cluster.create_topic("orders", 1, {"remote.wal.ack": "object"})
    statistics = []
    # The producer closes the connection while its batch waits for the bucket, and aborts before it has reconnected.
    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap,
            "transactional.id": "orders",
            "connections.max.idle.ms": 3_000,
            "reconnect.backoff.ms": 12_000,
            "reconnect.backoff.max.ms": 12_000,
            "statistics.interval.ms": 100,
            "stats_cb": lambda text: statistics.append(json.loads(text)),
            "log_level": 0,
        }
    )
    producer.init_transactions(TIMEOUT)

    def send(value):
        producer.begin_transaction()
        producer.produce("orders", value, partition=0)

    def has_abandoned_second_batch():
        producer.poll(0.1)
        latest = statistics[-1]
        return latest["txmsgs"] == 2 and all(broker["waitresp_msg_cnt"] == 0 for broker in latest["brokers"].values())

    send(b"first")
    producer.commit_transaction(TIMEOUT)
    # The commit returns before its marker is in the bucket.
    time.sleep(1)
    with cluster.bucket_fault("error503"):
        send(b"aborted")
        # The producer's other requests can delay the close. If it comes after the abort has begun, librdkafka neither
        # purges the batch nor sends it again, and the abort times out.
        wait_for("the producer to close its connection", has_abandoned_second_batch, TIMEOUT)
        assert len(producer) == 1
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

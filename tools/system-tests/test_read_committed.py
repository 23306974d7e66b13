"""Transactions of real producers, as consumers, direct reads and Kafka's tools see them on a partition."""

import re

import pytest
from confluent_kafka import Producer, TopicPartition

from support import confluent, messages
from support.cluster import run_binary, s3_url
from support.replication import NO_FALLBACK
from support.wait import wait_for

pytestmark = pytest.mark.slow

TOPIC = "orders"
TIMEOUT = 60


def read_committed(cluster, count):
    with confluent.open_consumer(cluster.bootstrap, "readers", {"isolation.level": "read_committed"}) as consumer:
        consumer.assign([TopicPartition(TOPIC, 0, 0)])
        values = []
        for message in confluent.poll_until(consumer, lambda: len(values) >= count, TIMEOUT):
            values.append(message.value())
        return values


def test_only_committed_records_are_read_and_an_operator_can_abort_a_transaction(sandbox, kafka_tools):
    cluster = sandbox.dev_cluster(NO_FALLBACK)
    cluster.create_topic(TOPIC, 1, {"internal.segment.bytes": 1024})
    tool = kafka_tools.connected_to(cluster.address(1))

    # librdkafka uses version 1 of the protocol.
    config = {"bootstrap.servers": cluster.bootstrap, "transactional.id": "v1", "transaction.timeout.ms": 600_000}
    producer = Producer({**config, "log_level": 0})
    producer.init_transactions(TIMEOUT)
    for value, end in [(b"aborted", producer.abort_transaction), (b"committed", producer.commit_transaction)]:
        producer.begin_transaction()
        producer.produce(TOPIC, value)
        assert producer.flush(TIMEOUT) == 0
        end(TIMEOUT)
    producer.begin_transaction()
    producer.produce(TOPIC, b"open")
    assert producer.flush(TIMEOUT) == 0

    # The Java producer uses version 2.
    load = ("--topic", TOPIC, "--num-records", 20, "--record-size", 100, "--throughput", 100)
    options = ("--transaction-duration-ms", 20, "--command-property", "batch.size=200")
    kafka_tools.run("ProducerPerformance", "--bootstrap-server", cluster.bootstrap, *load, *options)
    assert read_committed(cluster, 1) == [b"committed"]

    partition = ("--topic", TOPIC, "--partition", 0)
    rows = [line.split() for line in tool("TransactionsCommand", "describe-producers", *partition).splitlines()[1:]]
    assert [row[-1] for row in rows if row[-1] != "None"] == ["4"], rows
    tool("TransactionsCommand", "abort", *partition, "--start-offset", 4)
    assert [len(value) for value in read_committed(cluster, 21)] == [len(b"committed")] + [100] * 20

    url = f"{s3_url(cluster.base_port, 'dev')}&region=us-east-1&path-style=true"
    args = ("consume", "--topic", TOPIC, "--direct", url, "--read-committed", "-b", cluster.bootstrap)
    process = run_binary("sakia", "bench", *args, variables=cluster.variables)
    assert re.findall(messages.BENCH_BUCKET_RECORDS_PATTERN, process.stdout) == ["21"], process.stderr

    index = cluster.segments(1, TOPIC)[0].with_suffix(".txnindex")
    wait_for("the transaction index of the first segment", index.exists, TIMEOUT)
    assert "firstOffset: 0 lastOffset: 1 lastStableOffset: 2" in kafka_tools.run("DumpLogSegments", "--files", index)

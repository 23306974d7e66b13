"""Real clients on several shards are held to their quotas."""

import re
import time

import pytest
from confluent_kafka import Producer

from support.wait import wait_for

RECORD_BYTES = 1000


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return module_sandbox.dev_cluster({"shards": 2})


def create_topic_on_broker_1(cluster, topic):
    with cluster.connect() as client:
        client.create_topic_and_wait(topic, [[1, 2]] * 4)


def set_quota(cluster, kafka_tools, client_id, quota):
    entity = ("--entity-type", "clients", "--entity-name", client_id)
    configs = kafka_tools.connected_to(cluster.address(1))
    configs("ConfigCommand", "--alter", "--add-config", quota, *entity)
    wait_for("the quota", lambda: quota in configs("ConfigCommand", "--describe", *entity), 30)


def produce(cluster, topic, producers, records):
    """Writes `records` from each of several librdkafka producers. Returns the seconds taken and the throttle times."""
    throttles = []
    config = {
        "bootstrap.servers": cluster.bootstrap,
        "client.id": topic,
        "batch.size": 32_000,
        "throttle_cb": lambda event: throttles.append(event.throttle_time),
    }
    clients = [Producer(config) for _ in range(producers)]
    for client in clients:
        client.list_topics(topic, timeout=30)
    started = time.monotonic()
    for client in clients:
        for number in range(records):
            client.produce(topic, b"x" * RECORD_BYTES, partition=number % 4)
    assert [client.flush(120) for client in clients] == [0] * producers
    return time.monotonic() - started, throttles


def test_producers_share_the_quota_of_their_client_id(cluster):
    create_topic_on_broker_1(cluster, "smoke")
    cluster.admin("quota", "set", "--client-id", "smoke", "--producer-byte-rate", "400000")
    wait_for("the quota", lambda: "smoke" in str(cluster.admin("quota", "list", node=1)), 30)
    seconds, throttles = produce(cluster, "smoke", producers=2, records=500)
    # Half a second of the quota is available at once, and the last request of each producer is not waited for.
    assert seconds > 1.7
    assert max(throttles) > 0


@pytest.mark.full
@pytest.mark.serial
def test_librdkafka_producers_reach_their_quota(cluster, kafka_tools):
    create_topic_on_broker_1(cluster, "librdkafka")
    set_quota(cluster, kafka_tools, "librdkafka", "producer_byte_rate=500000")
    seconds, _ = produce(cluster, "librdkafka", producers=4, records=2000)
    assert 4 * 2000 * RECORD_BYTES / seconds == pytest.approx(500_000, rel=0.1)


@pytest.mark.full
@pytest.mark.serial
def test_java_producer_and_consumer_reach_their_quotas(cluster, kafka_tools):
    records, rate = 10_000, 500_000
    create_topic_on_broker_1(cluster, "java")
    set_quota(cluster, kafka_tools, "java", f"producer_byte_rate={rate}")
    set_quota(cluster, kafka_tools, "java", f"consumer_byte_rate={rate}")
    common = ("--bootstrap-server", cluster.bootstrap, "--topic", "java", "--num-records", records)
    common += ("--command-property", "client.id=java")
    # The last line then covers only the records after the warm-up, and so not the start of the JVM.
    unlimited = ("--record-size", RECORD_BYTES, "--throughput", -1, "--warmup-records", 2000)
    output = kafka_tools.run("ProducerPerformance", *common, "buffer.memory=500000", *unlimited)
    produced_per_second = float(re.findall(r"([\d.]+) records/sec", output)[-1])
    header, values = kafka_tools.run("ConsumerPerformance", *common).strip().splitlines()[-2:]
    consumed_per_second = float(dict(zip(header.split(", "), values.split(", "), strict=True))["fetch.nMsg.sec"])
    for records_per_second in (produced_per_second, consumed_per_second):
        assert records_per_second * RECORD_BYTES == pytest.approx(rate, rel=0.1)

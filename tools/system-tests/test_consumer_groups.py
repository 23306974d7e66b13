"""The consumer group protocol (KIP-848) with confluent-kafka, alone and together with classic consumers."""

import contextlib
import time

import pytest

from support import confluent

TOPIC = "orders"
RECORDS = 600
CONSUMER_PROTOCOL = {"group.protocol": "consumer"}


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = module_sandbox.dev_cluster(
        {"group.consumer.heartbeat.interval.ms": 200, "group.consumer.min.heartbeat.interval.ms": 200}
    )
    confluent.create_topic(cluster, TOPIC)
    confluent.produce(cluster, TOPIC, RECORDS)
    return cluster


def wait_until_balanced(*consumers):
    """Polls until the consumers have equal shares of the topic. No partition may ever have two owners."""
    deadline = time.monotonic() + 60
    while True:
        for consumer in consumers:
            message = consumer.poll(0.05)
            assert message is None or not message.error()
        shares = [[entry.partition for entry in consumer.assignment()] for consumer in consumers]
        owned = [partition for share in shares for partition in share]
        assert len(owned) == len(set(owned)), shares
        if all(len(share) == confluent.PARTITIONS // len(consumers) for share in shares):
            return
        assert time.monotonic() < deadline, f"the group did not become balanced: {shares}"


def test_member_consumes_a_pattern_and_commits(cluster):
    with confluent.open_consumer(cluster.bootstrap, "by-pattern", CONSUMER_PROTOCOL) as consumer:
        consumer.subscribe(["^ord.*"])
        received = 0
        for _ in confluent.poll_until(consumer, lambda: received >= RECORDS, 60):
            received += 1
        consumer.commit(asynchronous=False)
        group = cluster.admin("group", "describe", "by-pattern")
    assert (group["type"], group["state"], group["protocol"]) == ("consumer", "Stable", "uniform")
    member = group["members"][0]["member"]
    assert [(row["lag"], row["member"]) for row in group["partitions"]] == [(0, member)] * confluent.PARTITIONS


@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_group_is_upgraded_and_downgraded_online(cluster, strategy):
    name = f"mixed-{strategy}"
    classic_protocol = {"partition.assignment.strategy": strategy, "heartbeat.interval.ms": 200}
    with contextlib.ExitStack() as stack:

        def start(config, scope=stack):
            consumer = scope.enter_context(confluent.open_consumer(cluster.bootstrap, name, config))
            consumer.subscribe([TOPIC])
            return consumer

        first = start(classic_protocol)
        wait_until_balanced(first)
        with contextlib.ExitStack() as upgraded:
            modern = start(CONSUMER_PROTOCOL, upgraded)
            wait_until_balanced(first, modern)
            second = start(classic_protocol)
            wait_until_balanced(first, modern, second)
            assert cluster.admin("group", "describe", name)["type"] == "consumer"
        wait_until_balanced(first, second)
        assert cluster.admin("group", "describe", name)["type"] == "classic"

"""Resident memory stays within 1.25 times `memory.budget.bytes` while clients send the most expensive requests."""

import contextlib
import re
import struct
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.broker import BrokerUnderTest
from support.cluster import ServerCluster
from support.process import MIB
from support.protocol import batches
from support.protocol.client import APIS_BY_NAME, CLOSED, TIMED_OUT, Connection, encode_frame
from support.protocol.errors import MESSAGE_TOO_LARGE, NONE, REQUEST_TIMED_OUT
from support.security import STANDARD_AUTHORIZER
from support.wait import wait_for

ENTRIES = 262_000
TIMEOUT = 300


def start_broker(sandbox, budget_mib, config=None):
    defaults = {"memory.budget.bytes": budget_mib * MIB, "shards": 1, "broker.session.timeout.ms": 30_000}
    return BrokerUnderTest(ServerCluster(sandbox, defaults | (config or {})).start_all())


def assert_within_budget(broker, budget_mib):
    peak_mib = broker.process.peak_resident_bytes() // MIB
    print(f"peak resident memory: {peak_mib} MiB")
    assert peak_mib <= 1.25 * budget_mib


def assert_no_long_stall(broker):
    """A shard that never yields in these requests stalls for hundreds of milliseconds."""
    log = broker.cluster.log(1)
    assert re.findall(r"stalled its thread.* Produce request.* elapsed=(?:\d{3}\.\d+m|[\d.]+)s", log) == []


def encode_topics(topics):
    """Encodes pairs of a name and its encoded partitions. The generic encoder is too slow for this many."""
    parts = [struct.pack(">i", len(topics))]
    for name, partitions in topics:
        parts += [struct.pack(">h", len(name)), name.encode(), struct.pack(">i", len(partitions)), *partitions]
    return b"".join(parts)


def fetch_frame(topics):
    """Encodes a Fetch request that waits for five seconds."""
    topics = [(name, [struct.pack(">iqi", index, 0, MIB) for index in indexes]) for name, indexes in topics]
    return encode_frame(APIS_BY_NAME["Fetch"], 4, struct.pack(">iiiib", -1, 5000, 1, MIB, 0) + encode_topics(topics))


def produce_frame(topics):
    topics = [(name, [struct.pack(">ii", index, len(data)) + data for index, data in rows]) for name, rows in topics]
    return encode_frame(APIS_BY_NAME["Produce"], 3, struct.pack(">hhi", -1, -1, 60_000) + encode_topics(topics))


def send_concurrently(broker, frame, clients):
    def exchange(_):
        with broker.connect(timeout=TIMEOUT) as client:
            client.send(frame)
            assert client.receive() not in (CLOSED, TIMED_OUT)

    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(exchange, range(clients)))


FETCHES = {
    "unknown_partitions": lambda topic: [(topic, range(ENTRIES))],
    "unknown_topics": lambda topic: [(topic, [0]), *((f"t{number}", [0]) for number in range(ENTRIES))],
    "long_name": lambda topic: [(topic, [0]), ("x" * 32_000, range(ENTRIES))],
}


@pytest.mark.parametrize("case", FETCHES)
def test_fetches_with_many_rejected_partitions(sandbox, case):
    broker = start_broker(sandbox, 256)
    send_concurrently(broker, fetch_frame(FETCHES[case](broker.new_topic("idle"))), clients=12)
    assert_within_budget(broker, 256)


def test_fetches_with_many_denied_partitions(sandbox):
    config = {"authorizer.class.name": STANDARD_AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}
    broker = start_broker(sandbox, 256, config)
    topic = broker.new_topic("idle")
    broker.cluster.admin("acl", "create", "--principal", "bob", "--operation", "read", "--topic", "secret")
    send_concurrently(broker, fetch_frame([(topic, [0]), ("secret", range(ENTRIES))]), clients=12)
    assert_within_budget(broker, 256)


PRODUCES = {
    "tiny_batches": lambda topic: [(topic, [(0, batches.valid_batch(1, value=b""))] * ENTRIES)],
    "empty_batches": lambda topic: [(topic, [(0, b"")] * ENTRIES)],
    "unknown_topics": lambda _: [(f"t{number}", [(0, b"")]) for number in range(ENTRIES)],
}


@pytest.mark.parametrize("case", PRODUCES)
def test_produce_requests_with_many_entries(sandbox, case):
    broker = start_broker(sandbox, 256)
    send_concurrently(broker, produce_frame(PRODUCES[case](broker.new_topic("wide"))), clients=4)
    assert_within_budget(broker, 256)
    assert_no_long_stall(broker)


def test_batches_that_expand_to_millions_of_headers(sandbox):
    broker = start_broker(sandbox, 128)
    count = 6_000_000
    record = batches.record(0, headers=batches.varint(count) + bytes(2 * count))
    batch = batches.batch(batches.gzipped(record), attributes=1, count=1, last_delta=0)
    send_concurrently(broker, produce_frame([(broker.new_topic("headers"), [(0, batch)] * 3)]), clients=12)
    assert_within_budget(broker, 128)
    assert_no_long_stall(broker)


def test_limit_on_decompression_follows_the_budget(sandbox):
    broker = start_broker(sandbox, 128)
    topic = broker.new_topic("zeros")
    with broker.connect(timeout=TIMEOUT) as client:
        assert client.produce(topic, batches.zeros_batch(15 << 20))["error"] == NONE
        assert client.produce(topic, batches.zeros_batch(200 << 20))["error"] == MESSAGE_TOO_LARGE


@pytest.mark.parametrize("encode, entry", [(fetch_frame, 0), (produce_frame, (0, b""))], ids=["fetch", "produce"])
def test_request_that_consists_of_long_names_is_rejected(sandbox, encode, entry):
    """The response would repeat all 96 MB."""
    broker = start_broker(sandbox, 256)
    with broker.connect(timeout=TIMEOUT) as client:
        with contextlib.suppress(ConnectionError):
            client.send(encode([(f"{number:032000}", [entry]) for number in range(3000)]))
        assert client.receive() is CLOSED
    assert_within_budget(broker, 256)


def write_as_producers(client, topic, producers, partitions, sequence):
    """Sends one batch of each producer to each partition, and returns the error codes and the base offsets."""
    results = []
    for first in range(0, len(producers), 100):
        data = [batches.valid_batch(1, producer=id, epoch=0, sequence=sequence) for id in producers[first:][:100]]
        client.send(produce_frame([(topic, [(index, batch) for batch in data for index in range(partitions)])]))
        entries = client.receive()[14 + len(topic) : -4]
        results += [(code, offset) for _, code, offset, _ in struct.iter_unpack(">ihqq", entries)]
    return results


def test_short_lived_idempotent_producers(sandbox):
    """Producers write one batch to each of 32 partitions until the memory is exhausted. None is forgotten."""
    broker = start_broker(sandbox, 128)
    topic = broker.new_topic("flooded", partitions=32)
    with broker.connect(timeout=TIMEOUT) as client:
        oldest = write_as_producers(client, topic, range(100), 32, 0)
        for first in range(100, 100_000, 100):
            codes = {code for code, _ in write_as_producers(client, topic, range(first, first + 100), 32, 0)}
            if codes != {NONE}:
                break
        assert codes - {NONE} == {REQUEST_TIMED_OUT} and first > 25_000
        assert write_as_producers(client, topic, range(100), 32, 0) == oldest
        assert {code for code, _ in write_as_producers(client, topic, range(100), 32, 1)} == {NONE}
    assert_within_budget(broker, 128)


def test_crash_revives_no_expired_producer(sandbox):
    config = {"producer.id.expiration.ms": 1000, "producer.id.expiration.check.interval.ms": 500}
    broker = start_broker(sandbox, 128, config)
    cluster = broker.cluster

    def state_bytes():
        return cluster.metric_by_label("sakia_shard_memory_bytes", "pool", nodes=[1])["producer_state"]

    def write_one():
        with Connection(cluster.address(1), TIMEOUT) as client:
            return write_as_producers(client, "flooded", [99_999], 1, 0)[0][0] == NONE

    with broker.connect(timeout=TIMEOUT) as client:
        client.create_topic_and_wait("flooded", [[1]] * 4)
        write_as_producers(client, "flooded", range(20_000), 4, 0)
    time.sleep(3)
    wait_for("the producers to expire", lambda: state_bytes() < 10_000, 30)
    cluster.kill(1)
    cluster.start(1, {"producer.id.expiration.check.interval.ms": 600_000})
    cluster.wait_until_ready()
    wait_for("a write to succeed", write_one, 30)
    # The gauge is published every second.
    time.sleep(3)
    assert state_bytes() < 10_000


@pytest.mark.parametrize("producers, partitions, shards", [(1000, 200, 1), (5000, 200, 3), (300_000, 1, 3)])
def test_fleet_of_producers_survives_a_leader_change(sandbox, producers, partitions, shards):
    """Each producer writes two batches to each partition, and the former follower gets the retries."""
    broker = start_broker(sandbox, 1024, {"shards": shards})
    cluster = broker.cluster
    with broker.connect(timeout=TIMEOUT) as client:
        client.create_topic_and_wait("fleet", [[1, 2]] * partitions)
        cluster.wait_for_isr(["fleet"])
        first = write_as_producers(client, "fleet", range(producers), partitions, 0)
        second = write_as_producers(client, "fleet", range(producers + 1), partitions, 1)
        assert {code for code, _ in first + second} == {NONE}
    cluster.stop_node(1)
    cluster.wait_for_isr(["fleet"], isr=[2])
    with Connection(cluster.address(2), TIMEOUT) as client:
        retries = write_as_producers(client, "fleet", range(producers // 10), partitions, 0)
        assert retries == first[: len(retries)]
        assert write_as_producers(client, "fleet", [producers + 1], partitions, 0)[0][0] == NONE
    pools = cluster.metric_by_label("sakia_shard_memory_bytes", "pool", nodes=[2])
    print(f"producer state: {pools['producer_state']} bytes")
    assert 0 < pools["producer_state"] <= 50 * producers * partitions


def encode_names(count, length, suffix=b""):
    names = (struct.pack(">h", length) + b"%0*d" % (length, number) + suffix for number in range(count))
    return struct.pack(">i", count) + b"".join(names)


# Each request has almost the 65,536 elements that a budget of 128 MiB allows.
LISTS = {
    "metadata": lambda: ("Metadata", 4, encode_names(65_000, 127) + b"\0"),
    "metadata_long_names": lambda: ("Metadata", 4, encode_names(250, 32_000) + b"\0"),
    "list_offsets": lambda: ("ListOffsets", 1, b"\xff" * 4 + encode_names(32_000, 127, struct.pack(">iiq", 1, 0, -1))),
}


@pytest.mark.parametrize("case", LISTS)
def test_requests_with_the_most_elements(sandbox, case):
    broker = start_broker(sandbox, 128, {"shards": 2})
    api, version, body = LISTS[case]()
    send_concurrently(broker, encode_frame(APIS_BY_NAME[api], version, body), clients=12)
    assert_within_budget(broker, 128)

"""Fetch: size limits, long polling, out-of-range offsets and unknown partitions."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.broker import BrokerUnderTest
from support.cluster import DevCluster, ServerCluster
from support.process import MIB
from support.protocol import batches, errors
from support.protocol.client import CLOSED, EARLIEST, TIMED_OUT, encode_request, parse_address
from support.scale import latency_bound, scaled
from support.wait import wait_for

pytestmark = pytest.mark.timed

RESPONSE_TIME = latency_bound(2.0)


@pytest.fixture(scope="module")
def two_shard_broker(module_sandbox):
    cluster = ServerCluster(module_sandbox, {"shards": 2, "log.retention.check.interval.ms": 300})
    return BrokerUnderTest(cluster.start_all())


@pytest.fixture(params=["broker", "two_shard_broker"], ids=["one_shard", "two_shards"])
def any_broker(request):
    """A response that is assembled from several shards must obey the limits of the whole request."""
    return request.getfixturevalue(request.param)


def partition_entries(count, offset=0, partition_bytes=1 << 20):
    return [{"index": index, "offset": offset, "max_bytes": partition_bytes} for index in range(count)]


def fill(client, topic, partitions, size=200_000, times=1):
    """Appends `times` batches of one record to each partition. Returns the size of a batch."""
    data = batches.valid_batch(1, value=bytes(size))
    for index in range(partitions):
        for _ in range(times):
            entry = client.produce(topic, data, partition=index)
            assert entry["error"] == 0, f"produce to {topic}-{index}: {entry}"
    return len(data)


def record_sizes(response):
    return [len(entry["records"]) for _, entry in sorted(response.items())]


def assert_no_errors(response):
    assert all(entry["error"] == 0 for entry in response.values()), (
        f"errors {[entry['error'] for entry in response.values()]}"
    )


def test_first_batch_is_returned_even_above_the_limits(any_broker):
    """Only the first partition may exceed the limits (KIP-74), and batches are never truncated."""
    broker = any_broker
    topic = broker.new_topic("limits", partitions=3)
    with broker.connect() as client:
        batch_bytes = fill(client, topic, 3)
        for version in (4, 8, 11):
            response = client.fetch_all({topic: partition_entries(3, partition_bytes=1)}, version, max_bytes=1)
            assert_no_errors(response)
            assert record_sizes(response) == [batch_bytes, 0, 0], f"version {version}, 1 byte: {record_sizes(response)}"
            response = client.fetch_all({topic: partition_entries(3)}, version, max_bytes=500_000)
            assert_no_errors(response)
            # Shards read concurrently, so either of the other partitions may get the remaining budget.
            assert record_sizes(response)[0] == batch_bytes and sorted(record_sizes(response)) == [
                0,
                batch_bytes,
                batch_bytes,
            ], f"version {version}, 500 KB: {record_sizes(response)}"
            response = client.fetch_all({topic: partition_entries(3, partition_bytes=1)}, version)
            assert_no_errors(response)
            assert record_sizes(response) == [batch_bytes, 0, 0], (
                f"version {version}, 1 byte per partition: {record_sizes(response)}"
            )
        for limit in (0, -1, -(2**31)):
            response = client.fetch_all({topic: partition_entries(3, partition_bytes=limit)}, max_bytes=limit)
            assert_no_errors(response)
            assert sum(record_sizes(response)) <= batch_bytes, f"limits of {limit}: {record_sizes(response)}"


def test_one_byte_fetches_reach_the_end_of_every_partition(any_broker):
    """Each fetch returns one batch, and no batch is skipped, truncated or repeated."""
    broker = any_broker
    topic = broker.new_topic("small", partitions=3)
    with broker.connect() as client:
        for number in range(5):
            for index in range(3):
                assert client.produce(topic, batches.valid_batch(2 + number), partition=index)["error"] == 0
        ends = [client.end_offset(topic, index) for index in range(3)]
        positions, fetches = [0, 0, 0], 0
        while positions != ends:
            order = [index for index in range(3) if positions[index] < ends[index]]
            requested = [{"index": index, "offset": positions[index], "max_bytes": 1} for index in order]
            response = client.fetch_all({topic: requested}, max_bytes=1)
            assert_no_errors(response)
            for (_, index), entry in response.items():
                for found in batches.decode_batches(entry["records"]):
                    assert found["base"] == positions[index], f"batch {found['base']} at {positions[index]}"
                    positions[index] = found["next"]
            fetches += 1
            assert fetches <= 15, f"after 15 fetches at {positions} of {ends}"


def test_offset_inside_a_batch_returns_the_whole_batch(broker):
    topic = broker.new_topic("inside")
    with broker.connect() as client:
        client.produce(topic, batches.valid_batch(10))
        client.produce(topic, batches.valid_batch(10))
        for offset, base in ((0, 0), (9, 0), (10, 10), (15, 10), (19, 10)):
            found = batches.decode_batches(client.fetch(topic, offset)["records"])
            assert found and found[0]["base"] == base, f"offset {offset}: {[batch['base'] for batch in found]}"


def test_concurrent_large_fetches_respect_max_bytes(any_broker):
    """Twenty clients each fetch 10 MiB of 40 MB. Responses and memory exceed that by at most one batch each."""
    broker = any_broker
    # The shards share 192 MiB of response memory, and a response gets at most a quarter of what its shard has left. A
    # shard therefore returns full responses at least until it has less than 40 MiB.
    shards = 1 if isinstance(broker.cluster, DevCluster) else 2
    min_full_responses = (192 // shards - 40) // 10 + 1
    min_full_bytes = (10 << 20) - 2 * 600_000
    topic = broker.new_topic("wide", partitions=40)
    with broker.connect() as client:
        batch_bytes = fill(client, topic, 40, size=500_000, times=2)
    before = broker.process.resident_bytes()

    def fetch():
        with broker.connect(timeout=30) as peer:
            response = peer.fetch_all(
                {topic: partition_entries(40, partition_bytes=2 << 20)}, max_bytes=10 << 20, timeout=30
            )
        assert_no_errors(response)
        return sum(record_sizes(response))

    peak = before
    with ThreadPoolExecutor(20) as pool:
        futures = [pool.submit(fetch) for _ in range(20)]
        while not all(future.done() for future in futures):
            peak = max(peak, broker.process.resident_bytes())
            time.sleep(0.005)
    lengths = sorted(future.result() for future in futures)
    assert (
        batch_bytes <= lengths[0]
        and min_full_bytes <= lengths[-min_full_responses]
        and lengths[-1] <= (10 << 20) + batch_bytes
    ), f"response sizes {lengths}"
    growth = peak - before
    assert growth <= 20 * ((10 << 20) + batch_bytes) + 32 * MIB, f"memory grew by {growth // MIB} MiB"


def test_unread_responses_use_bounded_memory(broker):
    """Clients that request 40 MB each and never read do not starve a client that does read."""
    topic = broker.new_topic("unread", partitions=40)
    with broker.connect() as client:
        # With three batches per partition, the first is no longer cached, so every response reads it from disk.
        fill(client, topic, 40, size=1_000_000, times=3)
    fetch_request = encode_request(
        "Fetch",
        11,
        1,
        max_wait=100,
        min_bytes=1,
        max_bytes=50 << 20,
        topics=[{"name": topic, "partitions": partition_entries(40)}],
    )
    before, peak, stalled_peers = broker.process.resident_bytes(), 0, []
    host, port = parse_address(broker.address)
    try:
        for _ in range(24):
            peer = socket.socket()
            stalled_peers.append(peer)
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            peer.connect((host, port))
            peer.sendall(fetch_request)
        with broker.connect(timeout=30) as reader:
            for _ in range(scaled(20, gate=5)):
                response = reader.fetch_all(
                    {topic: partition_entries(40)}, max_wait=100, max_bytes=50 << 20, timeout=30
                )
                assert_no_errors(response)
                assert sum(record_sizes(response)) > 0, "the reading client got no records"
                peak = max(peak, broker.process.resident_bytes())
    finally:
        for peer in stalled_peers:
            peer.close()
    growth = peak - before
    assert growth <= 420 * MIB, f"memory grew by {growth // MIB} MiB for 24 clients that read nothing"


def test_fetch_waits_until_data_arrives_or_max_wait_expires(broker):
    topic = broker.new_topic("waits")
    with broker.connect() as client, broker.connect() as other:
        started = time.monotonic()
        entry = client.fetch(topic, 0, max_wait=500, min_bytes=1)
        elapsed = time.monotonic() - started
        assert entry["error"] == 0 and entry["records"] in (b"", None), f"an empty log: {entry}"
        assert 0.4 < elapsed < latency_bound(3)
        client.correlation += 1
        client.send(
            encode_request(
                "Fetch",
                11,
                client.correlation,
                max_wait=10_000,
                min_bytes=1,
                max_bytes=1 << 20,
                topics=[{"name": topic, "partitions": partition_entries(1)}],
            )
        )
        assert client.receive(0.2) is TIMED_OUT, "the fetch did not wait"
        started = time.monotonic()
        other.produce(topic, batches.valid_batch())
        data = client.receive(6)
        assert data not in (CLOSED, TIMED_OUT), f"a record did not wake the fetch: {data}"
        assert time.monotonic() - started < 5, "a record woke the fetch too late"


def test_unknown_partition_is_listed_last_and_does_not_end_the_wait(broker):
    topic = broker.new_topic("partly-unknown")
    with broker.connect() as client:
        started = time.monotonic()
        response = client.fetch_all({topic: partition_entries(2)[::-1]}, max_wait=200)
        assert time.monotonic() - started > 0.15
        found = [(entry["index"], entry["error"], entry["aborted"]) for entry in response.values()]
        assert found == [(0, errors.NONE, None), (1, errors.UNKNOWN_TOPIC_OR_PARTITION, [])]


def test_fetch_does_not_wait_for_more_than_max_bytes(broker):
    topic = broker.new_topic("minimum")
    with broker.connect() as client:
        size = fill(client, topic, 1, size=100)
        assert len(client.fetch(topic, 0, max_wait=60_000, min_bytes=MIB, max_bytes=size)["records"]) == size


def is_out_of_range(entry):
    return (
        entry["error"] == errors.OFFSET_OUT_OF_RANGE
        and entry["high_watermark"] == -1
        and entry["last_stable"] == -1
        and entry["log_start"] == -1
        and not entry["records"]
    )


def test_fetch_beyond_log_end_is_out_of_range(broker):
    """A fetch at the log end offset returns no records. One beyond it fails immediately and reports no offsets."""
    topic = broker.new_topic("end")
    with broker.connect() as client:
        client.produce(topic, batches.valid_batch(20))
        for version in range(5, 13):
            entry = client.fetch(topic, 20, version=version)
            assert entry["error"] == 0 and entry["high_watermark"] == 20 and not entry["records"], (
                f"v{version} at the end: {entry}"
            )
            for offset in (21, 2**62, 2**63 - 1, -1, -2, -(2**63)):
                started = time.monotonic()
                entry = client.fetch(topic, offset, version=version, max_wait=3000)
                assert is_out_of_range(entry), f"v{version} at {offset}: {entry}"
                assert time.monotonic() - started < 2.5, f"v{version}: the error was delayed"


def test_fetch_below_log_start_is_out_of_range(any_broker):
    broker = any_broker
    with broker.connect() as client:
        keys = ["log.retention.check.interval.ms"]
        described = client.call("DescribeConfigs", 4, resources=[{"type": 4, "name": "1", "keys": keys}])
        check_interval_ms = int(described["results"][0]["configs"][0]["value"])
        assert check_interval_ms <= 5000
        topic = broker.new_topic("start", configs={"internal.segment.bytes": 30_000, "retention.bytes": 60_000})
        for _ in range(20):
            assert client.produce(topic, batches.valid_batch(5, value=bytes(2000)))["error"] == 0
        # Retention keeps three segments of two batches. It may also have run while the batches were produced.
        start = 70
        timeout = check_interval_ms / 1000 * 4 + 10
        wait_for("retention", lambda: client.list_offset(topic, EARLIEST)["offset"] == start, timeout)
        for offset in (start - 1, 0):
            entry = client.fetch(topic, offset)
            assert is_out_of_range(entry), f"at {offset}, start {start}: {entry}"
        entry = client.fetch(topic, start)
        assert entry["error"] == 0 and batches.decode_batches(entry["records"])[0]["base"] <= start, (
            f"at the start: {entry['error']}"
        )
        assert entry["log_start"] == start, f"log start {entry['log_start']}, not {start}"
        assert client.end_offset(topic) == 100, "the log end offset changed"


def test_fetch_rejects_unknown_partitions_and_wrong_leader_epochs(broker):
    with broker.connect() as client, broker.connect(broker.follower_address) as follower:
        absent = client.fetch(f"{broker.prefix}-absent", 0, max_wait=3000)
        assert absent["error"] == errors.UNKNOWN_TOPIC_OR_PARTITION, f"absent topic: {absent}"
        for partition in (1, 99, -1, 2**31 - 1):
            entry = client.fetch(broker.topic, 0, partition, max_wait=3000)
            assert entry["error"] == errors.UNKNOWN_TOPIC_OR_PARTITION, f"partition {partition}: {entry}"
        entry = client.fetch(b"\x07" * 16, 0, version=13, max_wait=3000)
        assert entry["error"] == errors.UNKNOWN_TOPIC_ID, f"unknown id: {entry}"
        unreplicated = broker.new_topic("alone", replicas=broker.nodes[:1])
        follower.metadata([unreplicated])
        entry = wait_for(
            "the other broker to know the topic",
            lambda: (lambda entry: entry["error"] != errors.UNKNOWN_TOPIC_OR_PARTITION and entry)(
                follower.fetch(unreplicated, 0, version=12)
            ),
            5,
        )
        assert entry["error"] == errors.NOT_LEADER_OR_FOLLOWER, f"a broker without a replica: {entry}"
        assert not entry["tags"], "only version 16 and later name the current leader"
        entry = follower.fetch(follower.describe_topic(unreplicated)["id"], 0, version=16)
        assert 1 in entry["tags"], "the response does not name the current leader"
        entry = client.fetch(broker.topic_id, 10**9, version=16, isolation=1)
        assert (entry["error"], entry["aborted"], entry["tags"]) == (errors.OFFSET_OUT_OF_RANGE, None, {})
        requested = [{"index": 0, "offset": 0, "max_bytes": 1000, "last_epoch": 1000}]
        assert is_out_of_range(client.fetch_all({broker.topic: requested}, 12)[broker.topic, 0])
        epoch = client.describe_topic(broker.topic)["partitions"][0]["leader_epoch"]
        for client_epoch, error in (
            (epoch, errors.NONE),
            (epoch + 1, errors.UNKNOWN_LEADER_EPOCH),
            (epoch - 1, errors.FENCED_LEADER_EPOCH),
        ):
            if client_epoch >= 0:
                requested = [{"index": 0, "offset": 0, "max_bytes": 1000, "leader_epoch": client_epoch}]
                entry = client.fetch_all({broker.topic: requested}, 11)[broker.topic, 0]
                assert entry["error"] == error, f"leader epoch {client_epoch}: {entry['error']}, not {error}"


def test_duplicate_partitions_in_a_fetch_get_a_response(broker):
    """Kafka's clients never send such a request, but it must not break the connection."""
    with broker.connect() as client:
        twice = partition_entries(1) + partition_entries(1)
        client.send(
            encode_request(
                "Fetch",
                11,
                5,
                max_bytes=1000,
                topics=[{"name": broker.topic, "partitions": twice}, {"name": broker.topic, "partitions": twice}],
            )
        )
        assert client.receive(RESPONSE_TIME) not in (CLOSED, TIMED_OUT), "no response"
        client.metadata([])


def test_every_fetch_version_returns_the_same_bytes(broker):
    topic = broker.new_topic("versions")
    with broker.connect() as client:
        client.produce(topic, batches.valid_batch(10))
        topic_id = client.describe_topic(topic)["id"]
        first = None
        for version in range(4, 19):
            entry = client.fetch(topic_id if version >= 13 else topic, 0, version=version, max_wait=500)
            records = entry["records"]
            assert entry["error"] == 0 and len(batches.decode_records(batches.decode_batches(records)[0])) == 10, (
                f"v{version}: {entry}"
            )
            first = first or records
            assert records == first, f"version {version} returned different bytes"

"""Peers that do not speak Kafka, stall or never read lose their own connection without affecting other clients."""

import random
import socket
import struct
import threading
import time

import pytest

from support import messages
from support.broker import BrokerUnderTest
from support.cluster import CONTROLLER, ServerCluster
from support.process import MIB
from support.protocol import batches
from support.protocol.apis import APIS_BY_NAME
from support.protocol.client import CLOSED, TIMED_OUT, encode_frame, encode_request, parse_address
from support.protocol.codec import encode
from support.protocol.samples import HTTP_REQUEST, MALFORMED_FRAMES, TLS_CLIENT_HELLO
from support.scale import latency_bound, scaled
from support.wait import wait_for

pytestmark = pytest.mark.timed

CLOSE_TIME = latency_bound(1.0)
RESPONSE_TIME = latency_bound(2.0)
# The broker logs at most this many messages per second about malformed requests.
LOG_MESSAGES_PER_SECOND = 5
FLOOD_CONNECTIONS = scaled(10_000, gate=2_000)
FLOOD_TIMEOUT = 60.0
STALLED_PEERS = 100


def test_malformed_frame_closes_only_its_connection(broker):
    """The broker closes the connection promptly and logs the peer's address."""
    bystander = broker.connect()
    # Earlier tests may have exhausted the log rate limit of the current second.
    time.sleep(1.1)
    with broker.process.memory_growth_below(5):
        for name, data in MALFORMED_FRAMES.items():
            position = broker.process.log_size()
            with broker.connect() as peer:
                peer.send(data)
                elapsed = peer.seconds_until_closed(CLOSE_TIME + 1)
                assert elapsed is not None and elapsed < CLOSE_TIME, f"{name}: closed after {elapsed} s"
                address = f"127.0.0.1:{peer.local_port}"
                wait_for(
                    f"{name}: a log message with {address}",
                    lambda: any(address in line for line in broker.process.log_lines_since(position)),
                    RESPONSE_TIME,
                )
            bystander.metadata([])
            time.sleep(1.1 / LOG_MESSAGES_PER_SECOND)
    bystander.close()


def test_client_id_with_invalid_utf8_is_accepted(broker):
    api = APIS_BY_NAME["Metadata"]
    for version in (1, 12):
        body = encode(api.request, {"topics": []}, version, api.is_flexible(version))
        with broker.connect() as client:
            client.send(encode_frame(api, version, body, correlation=7, client_id="\udcff\udcfe"))
            data = client.receive(RESPONSE_TIME)
            assert data not in (CLOSED, TIMED_OUT) and data[:4] == struct.pack(">i", 7), f"version {version}: {data}"


def test_log_identifies_http_and_tls_clients(broker):
    """The log explains what happened when a browser or a TLS client connects to a plaintext listener."""
    for data, protocol in ((HTTP_REQUEST, "HTTP"), (TLS_CLIENT_HELLO, "TLS")):
        time.sleep(1)
        position = broker.process.log_size()
        with broker.connect() as peer:
            peer.send(data)
            peer.seconds_until_closed(RESPONSE_TIME)
        wait_for(
            f"a line with {protocol}",
            lambda: any(protocol in line for line in broker.process.log_lines_since(position)),
            RESPONSE_TIME,
        )


def test_requests_before_a_malformed_frame_get_responses(broker):
    with broker.connect() as client:
        client.send(
            encode_request("Metadata", 12, 5, topics=[])
            + encode_request("Metadata", 9, 6, topics=[])
            + b"\xff\xff\xff\xff"
        )
        for correlation in (5, 6):
            data = client.receive(RESPONSE_TIME)
            assert data not in (CLOSED, TIMED_OUT), f"request {correlation} before the malformed frame: {data}"
            assert struct.unpack(">i", data[:4])[0] == correlation
        assert client.seconds_until_closed(RESPONSE_TIME) is not None, "the connection stayed open"


def test_malformed_frame_after_a_parked_fetch_closes_promptly(broker):
    topic = broker.new_topic("parked")
    with broker.connect() as client:
        entries = [{"index": 0, "offset": 0, "max_bytes": 1000}]
        client.send(
            encode_request(
                "Fetch",
                11,
                9,
                max_wait=30_000,
                min_bytes=1,
                max_bytes=1000,
                topics=[{"name": topic, "partitions": entries}],
            )
        )
        assert client.receive(0.3) is TIMED_OUT, "the fetch did not wait"
        client.send(b"\xff\xff\xff\xff")
        elapsed = client.seconds_until_closed(5)
        assert elapsed is not None and elapsed < CLOSE_TIME, f"closed after {elapsed} s"


def test_fragmented_frames_are_reassembled(broker):
    """The frame is split at every position, sent with a pause of two seconds, and sent byte by byte."""
    request = encode_request("Metadata", 12, 77, topics=[])
    with broker.connect() as slow:
        slow.send(request[: len(request) // 2])
        for split in range(1, len(request)):
            with broker.connect() as client:
                client.send(request[:split])
                time.sleep(0.002)
                client.send(request[split:])
                data = client.receive(RESPONSE_TIME)
                assert data not in (CLOSED, TIMED_OUT) and data[:4] == struct.pack(">i", 77), (
                    f"split at {split}: {data}"
                )
        time.sleep(2)
        slow.send(request[len(request) // 2 :])
        assert slow.receive(RESPONSE_TIME) not in (CLOSED, TIMED_OUT), "no response to the frame that took two seconds"
    with broker.connect() as client:
        for byte in request:
            client.send(bytes([byte]))
        assert client.receive(RESPONSE_TIME) not in (CLOSED, TIMED_OUT), "no response to a frame of single bytes"


def test_many_pipelined_requests_get_responses_in_order(broker):
    """Above the limit of in-flight requests, the broker pauses reading and loses nothing."""
    with broker.connect() as client:
        client.send(b"".join(encode_request("Metadata", 12, number, topics=[]) for number in range(500)))
        for number in range(500):
            data = client.receive(5)
            assert data not in (CLOSED, TIMED_OUT), f"response {number}: {data}"
            assert struct.unpack(">i", data[:4])[0] == number


def test_idle_connections_use_little_memory_and_are_released(broker):
    files = broker.process.open_files()
    with broker.process.memory_growth_below(16):
        idle = [broker.connect() for _ in range(1000)]
        for number, connection in enumerate(idle):
            if number % 2:
                connection.send(b"\0\0")
        with broker.connect() as client:
            client.metadata([])
        # A few of the connections that were open before may have closed since.
        wait_for("1000 connections to be open", lambda: broker.process.open_files() >= files + 990, 10)
        for connection in idle:
            connection.close()
        broker.process.wait_for_open_files(files)


def test_declared_frame_size_is_not_allocated_up_front(broker):
    """300 peers each declare a frame of 100 MiB and send only its first bytes."""
    files = broker.process.open_files()
    with broker.process.memory_growth_below(16):
        peers = [broker.connect() for _ in range(300)]
        for peer in peers:
            peer.send(struct.pack(">ihhi", 104_857_600, 0, 9, 1) + bytes(1000))
        with broker.connect() as client:
            client.metadata([])
        time.sleep(1)
        resident = broker.process.resident_bytes()
        for peer in peers:
            peer.close()
        broker.process.wait_for_open_files(files)
    assert resident < 1 << 30


def test_large_request_buffer_is_released_while_the_connection_stays_open(broker):
    """Twenty connections each send a Produce request of 16 MiB with invalid acks."""
    peers = [broker.connect() for _ in range(20)]
    try:
        with broker.process.memory_growth_below(48):
            data = encode_request(
                "Produce",
                9,
                3,
                acks=2,
                topics=[{"name": broker.topic, "partitions": [{"index": 0, "records": bytes(16 << 20)}]}],
            )
            for peer in peers:
                peer.send(data)
                assert peer.receive(10) not in (CLOSED, TIMED_OUT), "no response to a large frame"
            for peer in peers:
                peer.metadata([])
    finally:
        for peer in peers:
            peer.close()


def test_peers_that_never_read_do_not_delay_other_clients(broker):
    """Each peer pipelines eight fetches of 8 MiB. The broker buffers only one response per connection."""
    topic = broker.new_topic("unread")
    with broker.connect() as client:
        big = batches.valid_batch(1, value=bytes(1 << 19))
        for _ in range(16):
            assert client.produce(topic, big)["error"] == 0
        entries = [{"index": 0, "offset": 0, "max_bytes": 8 << 20}]
        fetch = encode_request("Fetch", 11, 1, max_bytes=8 << 20, topics=[{"name": topic, "partitions": entries}])
        before, files = broker.process.resident_bytes(), broker.process.open_files()
        peers = [broker.connect() for _ in range(STALLED_PEERS)]
        for peer in peers:
            peer.send(fetch * 8)
        peak, max_latency, deadline = 0, 0.0, time.monotonic() + 3
        while time.monotonic() < deadline:
            started = time.monotonic()
            client.metadata([])
            assert client.produce(topic, batches.valid_batch(1))["error"] == 0
            max_latency = max(max_latency, time.monotonic() - started)
            peak = max(peak, broker.process.resident_bytes())
        for peer in peers:
            peer.close()
        growth = (peak - before) // MIB
        assert growth < STALLED_PEERS * 9 + 64, (
            f"memory grew by {growth} MiB, which is more than one response per connection"
        )
        assert max_latency < RESPONSE_TIME, f"another client waited {max_latency:.1f} s"
        broker.process.wait_for_open_files(files)
        wait_for(
            f"memory to drop back to about {before // MIB} MiB",
            lambda: broker.process.resident_bytes() < before + 64 * MIB,
            10,
        )


class BackgroundTraffic:
    """A background producer and consumer that check that each numbered record arrives once and in order."""

    def __init__(self, broker, topic):
        self.broker, self.topic = broker, topic
        self.produced = self.consumed = 0
        self.max_latency, self.error = 0.0, None
        self.stop = threading.Event()
        self.threads = [
            threading.Thread(target=self._capture_error, args=(work,), daemon=True)
            for work in (self._produce, self._consume)
        ]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stop.set()
        for thread in self.threads:
            thread.join(30)

    def _capture_error(self, work):
        try:
            work()
        except Exception as error:  # The test asserts that `error` is None.
            self.error = repr(error)

    def _produce(self):
        with self.broker.connect() as client:
            while not self.stop.is_set():
                started = time.monotonic()
                entry = client.produce(self.topic, batches.valid_batch(1, value=b"%d" % self.produced))
                assert entry["error"] == 0 and entry["base"] == self.produced, f"produce {self.produced}: {entry}"
                self.max_latency = max(self.max_latency, time.monotonic() - started)
                self.produced += 1

    def _consume(self):
        with self.broker.connect() as client:
            # The count is final only when the producer has exited, because a request may be in flight at the stop.
            while self.threads[0].is_alive() or self.consumed < self.produced:
                entry = client.fetch(self.topic, self.consumed, max_wait=200)
                assert entry["error"] == 0, f"fetch {self.consumed}: error {entry['error']}"
                for batch in batches.decode_batches(entry["records"]):
                    for _, value, _ in batches.decode_records(batch):
                        assert int(value) == self.consumed, f"record {value} at {self.consumed}"
                        self.consumed += 1


def bad_connections(broker):
    """Returns how many connections the broker has closed because of malformed requests."""
    return broker.cluster.metrics(1)["sakia_bad_connections_total"]


def test_flood_of_malformed_connections_does_not_affect_other_clients(broker):
    """Memory, file descriptors and log volume stay bounded while a producer and a consumer keep working."""
    files, position, rejected = broker.process.open_files(), broker.process.log_size(), bad_connections(broker)
    traffic = BackgroundTraffic(broker, broker.new_topic("background"))
    with traffic:
        wait_for("background traffic", lambda: traffic.consumed > 50 or traffic.error, 20)
        idle = broker.process.min_resident_bytes(1)
        started = time.monotonic()
        kinds = list(MALFORMED_FRAMES.values())
        address = parse_address(broker.address)
        for number in range(FLOOD_CONNECTIONS):
            peer = socket.create_connection(address, timeout=10)
            peer.sendall(kinds[number % len(kinds)])
            if number % 3:
                # Two in three peers read until the broker closes the connection, as curl does. The others close first.
                try:
                    while peer.recv(4096):
                        pass
                except ConnectionResetError:
                    pass
            peer.close()
            assert traffic.error is None
        elapsed = time.monotonic() - started
        produced_during_flood = traffic.produced
        wait_for(
            "background traffic to continue", lambda: traffic.produced > produced_during_flood + 20 or traffic.error, 10
        )
    assert traffic.error is None
    assert traffic.consumed == traffic.produced
    assert elapsed < FLOOD_TIMEOUT
    assert traffic.max_latency < RESPONSE_TIME
    broker.process.wait_for_open_files(files)
    # A peer that closes first may be gone before the broker has read its request.
    rejected = bad_connections(broker) - rejected
    assert rejected >= FLOOD_CONNECTIONS // 3 * 2
    growth = (broker.process.min_resident_bytes(2) - idle) // MIB
    assert growth <= 64, f"memory is {growth} MiB above its idle level"
    lines = [line for line in broker.process.log_lines_since(position) if messages.BAD_CONNECTION_CLOSED in line]
    assert len(lines) <= (elapsed + 3) * LOG_MESSAGES_PER_SECOND * 4, f"{len(lines)} lines in {elapsed:.0f} s"


def test_malformed_http_requests_do_not_break_the_metrics_endpoint(broker):
    address = ("127.0.0.1", broker.cluster.http_port(1))
    for data in (
        bytes(4),
        b"\xff" * 5000,
        TLS_CLIENT_HELLO,
        b"GET /" + b"a" * 100_000 + b" HTTP/1.1\r\n\r\n",
        b"GET /metrics HTTP/1.1\r\n" + b"x: y\r\n" * 10_000 + b"\r\n",
        encode_request("Metadata", 12, topics=[]),
        b"GET /metrics HTTP/1.1\r\nContent-Length: 99999999999\r\nHost: h\r\n\r\n",
        b"POST /metrics HTTP/1.1\r\nTransfer-Encoding: chunked\r\nHost: h\r\n\r\nffffffffffffffff\r\n",
    ):
        peer = socket.create_connection(address, timeout=2)
        try:
            peer.sendall(data)
            peer.shutdown(socket.SHUT_WR)
            while peer.recv(65536):
                pass
        except OSError:
            # The broker may close the connection at any point while the data is being sent.
            pass
        peer.close()
    peer = socket.create_connection(address, timeout=5)
    peer.sendall(b"GET /metrics HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n")
    response = b""
    while part := peer.recv(65536):
        response += part
    peer.close()
    assert response.startswith(b"HTTP/1.1 200") and b"# TYPE" in response, f"metrics: {response[:200]!r}"


def test_malformed_requests_do_not_affect_the_controller(broker):
    address = broker.cluster.address(CONTROLLER)
    rng = random.Random(broker.seed + 3)
    for name, data in MALFORMED_FRAMES.items():
        if name in ("future_version", "negative_version", "controller_only_api"):
            continue
        with broker.connect(address) as peer:
            peer.send(data)
            assert peer.seconds_until_closed(RESPONSE_TIME) is not None, f"{name}: not closed"
    for key in range(1, 76):
        for version in range(0, 4):
            for length in (0, 3, 40):
                body = rng.randbytes(length)
                with broker.connect(address) as peer:
                    peer.send(struct.pack(">ihhih", 10 + len(body), key, version, 7, -1) + body)
                    peer.receive(0.05)
    with broker.connect(address) as peer:
        response = peer.call("ApiVersions", 0)
        assert response["error"] == 0 and response["apis"], response
    topic = broker.new_topic("after-the-controller")
    with broker.connect() as client:
        assert client.produce(topic, batches.valid_batch())["error"] == 0


def test_connection_limits_are_enforced(sandbox):
    """Checks the idle timeout, the connection limit and the request size limit on a broker with two shards."""
    config = {"connections.max.idle.ms": 1000, "max.connections": 60, "socket.request.max.bytes": 100_000, "shards": 2}
    broker = BrokerUnderTest(ServerCluster(sandbox, config).start_all())
    for case, data in (
        ("nothing", b""),
        ("half a length", b"\0\0"),
        ("a header", encode_request("Metadata", 12, topics=[])[:9]),
        ("a whole request", encode_request("Metadata", 12, topics=[])),
    ):
        with broker.connect() as peer:
            peer.send(data)
            elapsed = peer.seconds_until_closed(latency_bound(3) + 2)
            assert elapsed is not None and 0.8 < elapsed < latency_bound(3), (
                f"idle after {case}: closed after {elapsed} s"
            )
    with broker.connect() as peer:
        peer.send(struct.pack(">ihhih", 100_001, 3, 12, 1, -1))
        assert peer.seconds_until_closed(1) is not None, (
            "the broker waited for a request above socket.request.max.bytes"
        )
    topic = broker.new_topic("unread")
    with broker.connect() as client:
        for _ in range(40):
            client.produce(topic, batches.valid_batch(1, value=bytes(90_000)))
        stalled = broker.connect()
        stalled.metadata([])
        entries = [{"index": 0, "offset": 0, "max_bytes": 4 << 20}]
        stalled.send(
            encode_request("Fetch", 11, 1, max_bytes=4 << 20, topics=[{"name": topic, "partitions": entries}]) * 200
        )
        files = broker.process.open_files()

        def is_closed():
            client.metadata([])
            return broker.process.open_files() < files

        wait_for("the broker to close a connection that reads no responses", is_closed, 6)
        stalled.close()
        peers, rejected = [], 0
        for _ in range(80):
            peer = broker.connect()
            peer.send(encode_request("Metadata", 12, topics=[]))
            rejected += peer.receive(RESPONSE_TIME) is CLOSED
            peers.append(peer)
        assert 15 <= rejected <= 40, f"{rejected} of 80 connections were rejected with max.connections=60"
        client.metadata([])
        for peer in peers:
            peer.close()
    broker.cluster.wait_until_ready()

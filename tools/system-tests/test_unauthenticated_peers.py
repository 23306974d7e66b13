"""Peers that stall, flood or send corrupt data before they authenticate, on the client, controller and HTTP listeners.

Throughout each test, the node must serve old and new clients, keep its memory bounded and limit the rate of its log.
Use `--seed` to repeat the mutations of a failed run.
"""

import collections
import concurrent.futures
import contextlib
import http.client
import random
import socket
import struct
import threading
import time

import pytest

from support import hostile_peers, messages
from support.hostile_peers import StalledPeers, connect, read_until_closed, send, tls_context
from support.process import MIB, ProcessMonitor
from support.protocol import batches
from support.protocol.client import Connection, encode_request
from support.protocol.mutations import mutate, mutate_tls_record
from support.secure_clients import Login
from support.secure_listeners import MECHANISMS, PASSWORD, USER, SecureListeners, SecureNode, create_scram_users

pytestmark = [pytest.mark.full, pytest.mark.serial]

FLOOD_CONNECTIONS = 10_000
# Each has its own connection. The unit tests named `mutated_*` pass a million frames to the same code.
MUTATED_EXCHANGES = 20_000
MUTATION_BATCH = 50

GROWTH_BYTES_MAX = 64 << 20
# On a fast machine, all connections of a flood are open at once. Each may hold 4 KiB, and 1,024 of them a handshake.
# Without the limits on buffers and handshakes, each would hold at least 16 KiB.
FLOOD_GROWTH_BYTES_MAX = FLOOD_CONNECTIONS * (4 << 10) + 1024 * (48 << 10)
# The broker's limit of 7 s does not include the time in the listen backlog.
LIFETIME_MAX = 10
LATENCY_MAX = 3
# The broker's shard and the controller each log five causes and five counts per second.
LOG_LINES_PER_SECOND_MAX = 22

HTTP_TOKEN = "token-of-the-http-listener"
HTTP_REQUEST = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer wrong\r\nAccept: */*\r\n\r\n"
SASL_HANDSHAKE = encode_request("SaslHandshake", 1, mechanism="PLAIN")
PLAIN_MESSAGE = f"\0{USER}\0{PASSWORD}".encode()
# Each of these is a few bytes short of a message of 16 KiB, or of 8 KiB for HTTP.
HALF_TLS_RECORD = struct.pack(">BHHI", 22, 0x301, 16_000, 0x01_00_3E_7C) + bytes(15_900)
HALF_SASL_FRAME = struct.pack(">i", 16_384) + bytes(16_300)
HALF_HTTP_REQUEST = b"GET / HTTP/1.1\r\nCookie: " + b"x" * 8000


class Target(SecureNode):
    """A node with HTTPS, a token, and a topic for its legitimate clients."""

    def __init__(self, sandbox, overrides=None):
        listeners = SecureListeners(sandbox)
        config = {
            "http.ssl.keystore.location": listeners.keystore,
            "http.auth.token": HTTP_TOKEN,
            "connection.failed.authentication.delay.ms": 0,
        }
        super().__init__(sandbox, listeners, config | (overrides or {}))
        self.tls = tls_context(listeners.ca.certificate, listeners.client_keystore)
        self.addresses = {name: listeners.address(name) for name in ("MUTUAL12", "MUTUAL13", "SASL_SSL")}
        self.addresses |= {"CONTROLLER": self.address(2), "HTTP": f"127.0.0.1:{self.http_port(1)}"}
        self.addresses["SASL_PLAINTEXT"] = listeners.address("SASL_PLAINTEXT")
        self.start_all()
        with self.connect() as client:
            client.create_topic_and_wait("orders", [[1]])

    def log_in(self, listener):
        client = Connection(self.addresses[listener])
        client.socket = self.tls.wrap_socket(client.socket, server_hostname="localhost")
        assert client.call("SaslHandshake", 1, mechanism="PLAIN")["error"] == 0
        assert client.call("SaslAuthenticate", 2, token=PLAIN_MESSAGE)["error"] == 0
        return client

    @contextlib.contextmanager
    def clients(self):
        """Connects to the broker, the controller and the HTTP listener. Yields a function that uses all three."""
        https = http.client.HTTPSConnection(self.addresses["HTTP"], timeout=10, context=self.tls)
        with self.log_in("SASL_SSL") as broker, self.log_in("CONTROLLER") as controller, contextlib.closing(https):

            def use():
                produced = broker.produce("orders", batches.valid_batch())
                assert produced["error"] == 0 and broker.fetch("orders", produced["base"])["records"]
                assert controller.call("ApiVersions", 0)["error"] == 0
                https.request("HEAD", "/metrics", headers={"Authorization": f"Bearer {HTTP_TOKEN}"})
                with https.getresponse() as response:
                    assert response.status == 200

            yield use


@pytest.fixture
def target(sandbox):
    return Target(sandbox)


@contextlib.contextmanager
def staying_healthy(target, growth_bytes_max=GROWTH_BYTES_MAX):
    """Asserts the properties in this module's description while the block attacks one listener at a time."""
    monitor, stopped = ProcessMonitor(target.pid(1)), threading.Event()

    def serve_clients(use_old_clients):
        latencies = []
        while not stopped.wait(0.1):
            started_at = time.monotonic()
            use_old_clients()
            with target.clients() as use_new_clients:
                use_new_clients()
            latencies.append(time.monotonic() - started_at)
        return latencies

    with target.clients() as use_old_clients, concurrent.futures.ThreadPoolExecutor() as threads:
        use_old_clients()
        resident, files, position = monitor.resident_bytes(), monitor.open_files(), monitor.log_size()
        monitor.reset_peak_resident_bytes()
        started_at, serving = time.monotonic(), threads.submit(serve_clients, use_old_clients)
        try:
            yield
        finally:
            stopped.set()
        latencies = serving.result()
    seconds, lines = time.monotonic() - started_at, monitor.log_lines_since(position)
    growth = monitor.peak_resident_bytes() - resident
    print(f"\n{seconds:.1f} s: RSS {resident / MIB:.0f} MiB + {growth / MIB:.1f} MiB, {len(lines)} log lines")
    print(f"{len(latencies)} rounds of clients, the slowest in {max(latencies):.2f} s")
    assert growth <= growth_bytes_max
    assert max(latencies) <= LATENCY_MAX
    assert len(lines) <= LOG_LINES_PER_SECOND_MAX * (seconds + 1)
    assert [line for line in lines if " ERROR " in line or PASSWORD in line or len(line) > 1000] == []
    monitor.wait_for_open_files(files)


def assert_closed_in_time(lifetimes):
    print(f"\nthe longest connection lasted {max(lifetimes.values()):.1f} s")
    assert {name: seconds for name, seconds in lifetimes.items() if seconds > LIFETIME_MAX} == {}


def test_stalled_and_oversized_handshakes_are_closed(target):
    hello, *second_flight = hostile_peers.record_tls_handshake(target.addresses["MUTUAL12"], target.tls)
    authenticate = encode_request("SaslAuthenticate", 2, token=PLAIN_MESSAGE + bytes(100))
    raw_handshake = encode_request("SaslHandshake", 0, mechanism="PLAIN")
    # The bytes that are sent at once, and those that follow one by one.
    tls_attacks = {
        "silence": (b"", b""),
        "half a header": (hello[:3], b""),
        "half a ClientHello": (hello[:100], b""),
        "only a ClientHello": (hello, b""),
        "no key exchange": (hello + second_flight[0], b""),
        "slow ClientHello": (b"", hello),
        "slow warnings": (hello, b"\x15\x03\x03\x00\x02\x01\x5a" * 100),
        "record of 64 KiB": (b"\x16\x03\x01\xff\xff", bytes(100)),
        "ClientHello of 16 MiB": (b"\x16\x03\x01\x00\x04\x01\xff\xff\xff", b""),
        "ClientHello in tiny records": (
            b"\x16\x03\x01\x00\x04\x01\x00\xff\x00" + b"\x16\x03\x01\x00\x01\x00" * 9000,
            b"",
        ),
    }
    sasl_attacks = {
        "silence": (b"", b""),
        "only SaslHandshake": (SASL_HANDSHAKE, b""),
        "slow SaslAuthenticate": (SASL_HANDSHAKE, authenticate),
        "slow raw message": (raw_handshake + struct.pack(">i", 1000), bytes(1000)),
        "repeated unsupported ApiVersions": (struct.pack(">ihhihb", 11, 18, 999, 1, -1, 0) * 2000, b""),
    }
    for size in (524_289, 100 << 20, 2**31 - 1, -1):
        for name, start in {"first": b"", "second": SASL_HANDSHAKE, "raw": raw_handshake}.items():
            sasl_attacks[f"{name} frame of {size} bytes"] = (start + struct.pack(">i", size) + bytes(50_000), b"")
    http_attacks = {
        "silence": (b"", b""),
        "slow request": (b"", HTTP_REQUEST),
        "endless header": (HALF_HTTP_REQUEST * 6, b""),
        "body of 1 TB": (b"POST / HTTP/1.1\r\nContent-Length: 1000000000000\r\n\r\n", bytes(100)),
    }
    groups = [(listener, None, tls_attacks) for listener in target.addresses]
    groups += [(listener, target.tls, sasl_attacks) for listener in ("SASL_SSL", "CONTROLLER")]
    groups += [("SASL_PLAINTEXT", None, sasl_attacks), ("HTTP", target.tls, http_attacks)]
    with staying_healthy(target), StalledPeers() as peers:
        for listener, context, attacks in groups:
            for name, (data, drip) in attacks.items():
                peers.add((listener, bool(context), name), connect(target.addresses[listener], context), data, drip)
        lifetimes = peers.wait()
    assert_closed_in_time(lifetimes)


@pytest.mark.parametrize(
    ("listener", "attack", "config"),
    [
        ("SASL_SSL", "half-record", {}),
        ("SASL_SSL", "client-hello", {}),
        ("SASL_PLAINTEXT", "half-frame", {}),
        ("SASL_PLAINTEXT", "half-frame", {"max.connections": 200}),
        ("SASL_SSL", "encrypted-half-frame", {}),
        ("CONTROLLER", "client-hello", {}),
        ("HTTP", "client-hello", {}),
    ],
    ids=lambda value: value if isinstance(value, str) else "".join(value) or "default",
)
def test_flood_of_unauthenticated_connections(sandbox, listener, attack, config):
    target = Target(sandbox, config)
    context, data = {
        "half-record": (None, HALF_TLS_RECORD),
        "client-hello": (None, hostile_peers.record_tls_handshake(target.addresses["MUTUAL13"], target.tls)[0]),
        "half-frame": (None, SASL_HANDSHAKE + HALF_SASL_FRAME),
        "encrypted-half-frame": (target.tls, SASL_HANDSHAKE + HALF_SASL_FRAME),
    }[attack]
    with staying_healthy(target, FLOOD_GROWTH_BYTES_MAX), StalledPeers() as peers:
        for _ in range(FLOOD_CONNECTIONS):
            peers.add(listener, connect(target.addresses[listener], context), data)
        lifetimes = peers.wait()
    assert_closed_in_time(lifetimes)
    assert listener == "HTTP" or messages.AUTHENTICATION_FAILED in target.log(1)


def recorded_exchanges(target):
    """Returns valid exchanges as (listener, TLS context, frames, mutation function), and the weight of each."""
    create_scram_users(target.address(1))
    exchanges, weights = [], []

    def add(weight, *exchange):
        exchanges.append(exchange)
        weights.append(weight)

    for mechanism in MECHANISMS:
        secret = target.listeners.secret(mechanism)
        login = Login(target.addresses["SASL_PLAINTEXT"], mechanism=mechanism, user=USER, secret=secret)
        frames = hostile_peers.record_sasl_exchange(login)
        add(12, "SASL_PLAINTEXT", None, frames, mutate)
        # An exchange inside TLS costs several times more.
        add(1, "CONTROLLER" if mechanism == "PLAIN" else "SASL_SSL", target.tls, frames, mutate)
    for listener in ("MUTUAL12", "MUTUAL13", "CONTROLLER", "HTTP"):
        records = hostile_peers.record_tls_handshake(target.addresses[listener], target.tls)
        add(10, listener, None, records, mutate_tls_record)
    add(1, "HTTP", target.tls, [HTTP_REQUEST], lambda rng, request: mutate(rng, bytes(4) + request)[4:])
    return exchanges, weights


def send_mutated(rng, peer, frames, mutation):
    """Sends the frames, of which one is mutated, and then the end of the stream."""
    frames, index = list(frames), rng.randrange(len(frames))
    frame = bytearray(mutation(rng, frames[index]))
    # The mutation functions leave the start of a frame intact.
    if rng.random() < 0.1:
        frame[rng.randrange(min(len(frame), 12))] ^= 1 << rng.randrange(8)
    frames[index] = frame
    send(peer, b"".join(frames))
    with contextlib.suppress(OSError):
        # The method of an SSLSocket would also end the decryption.
        socket.socket.shutdown(peer, socket.SHUT_WR)


def test_mutated_exchanges(target, sandbox):
    rng, outcomes = random.Random(sandbox.seed), collections.Counter()
    exchanges, weights = recorded_exchanges(target)
    # These responses show that mutations get past the framing, and reach each mechanism and the certificate parser.
    responses = {
        "PLAIN": b"Invalid username or password",
        "SCRAM": b"invalid credentials with SASL mechanism SCRAM",
        "OAUTHBEARER": b"invalid_token",
        "decode_error": b"\x15\x03\x03\x00\x02\x02\x32",
        "unknown_ca": b"\x15\x03\x03\x00\x02\x02\x30",
        "HTTP 400": b"HTTP/1.1 400",
        "HTTP 401": b"HTTP/1.1 401",
    }
    with staying_healthy(target):
        for _ in range(MUTATED_EXCHANGES // MUTATION_BATCH):
            peers = []
            for listener, context, frames, mutation in rng.choices(exchanges, weights, k=MUTATION_BATCH):
                peers.append(connect(target.addresses[listener], context))
                send_mutated(rng, peers[-1], frames, mutation)
            for received in map(read_until_closed, peers):
                assert b"HTTP/1.1 200" not in received
                outcomes.update(name for name, text in responses.items() if text in received)
    print(outcomes)
    assert set(outcomes) == set(responses)

"""Thousands of clients that connect to one shard at once, with TLS and SCRAM, and retry as the Java client does."""

import asyncio
import base64
import concurrent.futures
import contextlib
import functools
import hashlib
import hmac
import itertools
import random
import resource
import socket
import ssl
import threading
import time

import pytest

from support.process import MIB, ProcessMonitor
from support.protocol import batches
from support.protocol.client import decode_response, encode_request, parse_address
from support.scale import scaled
from support.secure_listeners import PASSWORD, USER, SecureListeners, SecureNode, create_scram_users

pytestmark = pytest.mark.serial

CLIENTS = scaled(10_000, gate=300)
STORM_SECONDS_MAX = 180
# All clients share one thread, which at times needs seconds to get back to one of them.
PAUSE_SECONDS_MAX = 10
PRODUCE_SECONDS_MAX = 1
CONNECTION_BYTES_MAX = 32 << 10
IP_BIND_ADDRESS_NO_PORT = 24
# The broker lowers max.connections to five eighths of its open file limit.
OPEN_MAX = resource.getrlimit(resource.RLIMIT_NOFILE)[1] // 8 * 5 - 100


def unverified_context():
    """Verifying the broker's certificate would only slow down the clients."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


@functools.cache
def client_key(salt, iterations):
    return hmac.digest(hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), salt, iterations), b"Client Key", "sha256")


class Client:
    """One connection attempt. With a TLS context, it has its ClientHello ready before it connects."""

    def __init__(self, context):
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = self.reader = self.writer = None
        if context:
            self.start_tls(context)

    def start_tls(self, context):
        self.tls = context.wrap_bio(self.incoming, self.outgoing)
        self.advance_handshake()

    async def connect(self, address, source):
        with contextlib.ExitStack() as on_failure:
            sock = on_failure.enter_context(socket.socket())
            # A port that `bind` chooses would be unusable for all other addresses, even for a minute after the close.
            sock.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
            sock.bind((source, 0))
            sock.setblocking(False)
            await asyncio.get_running_loop().sock_connect(sock, address)
            on_failure.pop_all()
        self.reader, self.writer = await asyncio.open_connection(sock=sock)

    def advance_handshake(self):
        with contextlib.suppress(ssl.SSLWantReadError):
            self.tls.do_handshake()
            return True
        return False

    async def round_trip(self):
        self.writer.write(self.outgoing.read())
        if not (data := await self.reader.read(1 << 16)):
            raise EOFError
        self.incoming.write(data)

    async def call(self, name, version, **values):
        (self.tls or self.outgoing).write(encode_request(name, version, **values))
        frame = b""
        while len(frame) < 4 + int.from_bytes(frame[:4]):
            await self.round_trip()
            with contextlib.suppress(ssl.SSLWantReadError):
                frame += (self.tls or self.incoming).read(1 << 14)
        _, response = decode_response(name, version, frame[4:])
        assert response.get("error", 0) == 0, response
        return response

    def close(self):
        if self.writer:
            self.writer.transport.abort()


async def log_in(call):
    await call("ApiVersions", 0)
    await call("SaslHandshake", 1, mechanism="SCRAM-SHA-256")
    first = f"n={USER},r={random.getrandbits(96):x}"
    challenge = (await call("SaslAuthenticate", 2, token=f"n,,{first}".encode()))["token"].decode()
    fields = dict(field.split("=", 1) for field in challenge.split(","))
    key, final = client_key(base64.b64decode(fields["s"]), int(fields["i"])), f"c=biws,r={fields['r']}"
    signature = hmac.digest(hashlib.sha256(key).digest(), f"{first},{challenge},{final}".encode(), "sha256")
    proof = base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True))).decode()
    await call("SaslAuthenticate", 2, token=f"{final},p={proof}".encode())
    await call("Metadata", 1, topics=[])


class Storm:
    """Real clients have CPUs of their own, whereas these share one thread. They therefore take turns for the expensive
    steps of TLS, and the time for which they wait for a turn does not count against their timeout."""

    def __init__(self, address, context, sources):
        self.address, self.context, self.sources = parse_address(address), context, itertools.cycle(sources)
        self.clients = [Client(context) for _ in range(CLIENTS)]
        self.served_at, self.retries, self.open = [], 0, []
        self.hello_turn, self.handshake_turn = asyncio.Lock(), asyncio.Lock()

    async def run(self):
        try:
            async with asyncio.timeout(STORM_SECONDS_MAX):
                await asyncio.gather(*map(self.connect_with_retries, self.clients, self.sources))
        finally:
            for client in self.open:
                client.close()
            await asyncio.sleep(0)

    async def connect_with_retries(self, client, source):
        """Uses the defaults of `socket.connection.setup.timeout.ms`, `reconnect.backoff.ms` and their limits."""
        for attempt in itertools.count():
            with contextlib.suppress(OSError, EOFError):
                async with asyncio.timeout(min(10 * 2**attempt, 30) * random.uniform(0.8, 1.2)) as timeout:
                    await self.connect(client, source, timeout)
                break
            client.close()
            self.retries += 1
            await asyncio.sleep(min(0.05 * 2**attempt, 1) * random.uniform(0.8, 1.2))
            async with self.hello_turn:
                await asyncio.sleep(0)
                client = Client(self.context)
        self.served_at.append(time.monotonic())
        if len(self.open) < OPEN_MAX:
            self.open.append(client)
        else:
            client.close()

    async def connect(self, client, source, timeout):
        await client.connect(self.address, source)
        is_complete = not client.tls
        while not is_complete:
            await client.round_trip()
            remaining = timeout.when() - time.monotonic()
            timeout.reschedule(None)
            async with self.handshake_turn:
                await asyncio.sleep(0)
                is_complete = client.advance_handshake()
            timeout.reschedule(time.monotonic() + remaining)
        await log_in(client.call)


@pytest.mark.parametrize(("listener", "addresses"), [("SASL_SSL", 1), ("SASL_SSL", 10_000), ("SASL_PLAINTEXT", 1)])
def test_all_clients_of_a_storm_are_served(sandbox, listener, addresses):
    listeners = SecureListeners(sandbox)
    node = SecureNode(sandbox, listeners).start_all()
    create_scram_users(node.address(1))
    context = unverified_context() if listener == "SASL_SSL" else None
    sources = [f"127.1.{number // 250}.{number % 250 + 1}" for number in range(addresses)]
    storm, stopped = Storm(listeners.address(listener), context, sources), threading.Event()

    def longest_produce(client):
        longest = 0
        while not stopped.wait(0.05):
            started_at = time.monotonic()
            assert client.produce("orders", batches.valid_batch())["error"] == 0
            longest = max(longest, time.monotonic() - started_at)
        return longest

    monitor = ProcessMonitor(node.pid(1))
    with node.connect() as client, concurrent.futures.ThreadPoolExecutor() as threads:
        client.create_topic_and_wait("orders", [[1]])
        assert client.produce("orders", batches.valid_batch())["error"] == 0
        resident = monitor.resident_bytes()
        monitor.reset_peak_resident_bytes()
        started_at, producing = time.monotonic(), threads.submit(longest_produce, client)
        try:
            asyncio.run(storm.run())
        finally:
            stopped.set()
            print(f"\n{len(storm.served_at)} clients in {time.monotonic() - started_at:.1f} s, {storm.retries} retries")
        produce_seconds = producing.result()
    pause = max(later - earlier for earlier, later in itertools.pairwise(storm.served_at))
    growth = monitor.peak_resident_bytes() - resident
    print(f"longest pause {pause:.2f} s, longest produce {produce_seconds:.2f} s, RSS + {growth / MIB:.1f} MiB")
    assert pause <= PAUSE_SECONDS_MAX
    assert storm.retries <= 3 * CLIENTS
    assert produce_seconds <= PRODUCE_SECONDS_MAX
    assert growth <= CLIENTS * CONNECTION_BYTES_MAX


@pytest.mark.full
def test_clients_of_one_busy_process_are_served_without_retries(sandbox):
    """These clients do not take turns, so each one waits for all the others between two of its steps."""
    listeners = SecureListeners(sandbox)
    create_scram_users(SecureNode(sandbox, listeners).start_all().address(1))
    address, context = parse_address(listeners.address("SASL_SSL")), unverified_context()

    async def connect():
        with contextlib.closing(Client(None)) as client:
            await client.connect(address, "127.0.0.1")
            client.start_tls(context)
            while not client.advance_handshake():
                await client.round_trip()
            await log_in(client.call)

    async def connect_all():
        async with asyncio.timeout(STORM_SECONDS_MAX):
            await asyncio.gather(*(connect() for _ in range(min(CLIENTS, OPEN_MAX))))

    asyncio.run(connect_all())

"""An HTTP proxy between the brokers and an S3 store that injects faults.

Each broker connects to a port of its own, so that rules can tell the brokers apart. The first rule that matches a
request applies its fault (see s3_faults.py). Other requests pass through unchanged, including the Host header, so that
their signatures stay valid. Rules can be changed while the proxy is running.
"""

import asyncio
import collections
import contextlib
import dataclasses
import random
import re
import socket
import struct
import threading
import time
import urllib.parse

from support.sigv4 import sign

MAX_HEADER_BYTES = 1 << 16
IDLE_CHECK_INTERVAL = 0.1
# The proxy keeps this many requests in its history.
MAX_HISTORY = 200_000
# SO_LINGER with a timeout of zero makes close send a TCP reset.
NO_LINGER = struct.pack("ii", 1, 0)


class ResetConnection(Exception):
    """Raised by a fault to reset the client's connection."""


@dataclasses.dataclass
class Message:
    """An HTTP request or response."""

    start_line: str
    headers: list
    body: bytes = b""
    # If set, only this many bytes of the body are sent, and then the connection is closed.
    truncate_at: int | None = None

    def header(self, name):
        return next((value for key, value in self.headers if key.lower() == name), None)

    def with_headers(self, **changed):
        """Returns a copy with changed headers. Underscores in names become hyphens, and None removes a header."""
        changed = {name.replace("_", "-"): value for name, value in changed.items()}
        kept = [(name, value) for name, value in self.headers if name.lower() not in changed]
        added = [(name, str(value)) for name, value in changed.items() if value is not None]
        return dataclasses.replace(self, headers=kept + added)

    @property
    def status(self):
        return int(self.start_line.split()[1])

    def encode(self):
        lines = [self.start_line, *(f"{name}: {value}" for name, value in self.headers)]
        return "\r\n".join([*lines, "", ""]).encode("latin-1") + self.body[: self.truncate_at]


async def read_message(reader, prefix=b""):
    """Reads one message, whose first bytes may already have been read into `prefix`."""
    head = prefix + await reader.readuntil(b"\r\n\r\n")
    start_line, *lines = head.decode("latin-1").rstrip("\r\n").split("\r\n")
    pairs = (line.partition(":") for line in lines)
    message = Message(start_line, [(name, value.strip()) for name, _, value in pairs])
    if (message.header("transfer-encoding") or "").lower() == "chunked":
        body = await read_chunks(reader)
        return dataclasses.replace(message.with_headers(transfer_encoding=None, content_length=len(body)), body=body)
    message.body = await reader.readexactly(int(message.header("content-length") or 0))
    return message


async def read_chunks(reader):
    chunks = []
    while True:
        length = int((await reader.readuntil(b"\r\n")).split(b";")[0], 16)
        chunks.append((await reader.readexactly(length + 2))[:-2])
        if length == 0:
            return b"".join(chunks)


@dataclasses.dataclass
class Request:
    """A request that the proxy has received."""

    source: int
    verb: str
    key: str
    message: Message
    random: random.Random
    store: object
    credentials: tuple
    # The client's connection. The client sends nothing more until it gets a response or disconnects.
    reader: asyncio.StreamReader
    # Whether the request has been sent to the store, or will be.
    is_forwarded: bool = False

    async def forward(self, **headers):
        """Sends the request to the store, signed again if `headers` change it, and returns the response."""
        self.is_forwarded = True
        changed = sign(self.message.with_headers(**headers), self.credentials) if headers else self.message
        return await self.store.send(changed)


def verb_and_key(start_line):
    """Returns the S3 operation (GET, PUT, DELETE or LIST) and the object key of a request line."""
    method, target, _ = start_line.split(" ", 2)
    path, _, query = target.partition("?")
    verb = {"POST": "DELETE"}.get(method, method)
    if method == "GET" and "list-type" in query:
        verb = "LIST"
    return verb, urllib.parse.unquote(path.lstrip("/").partition("/")[2])


@dataclasses.dataclass
class Rule:
    """Applies a fault to the matching requests. `hits` counts them."""

    fault: object
    verb: str | None = None
    # A regular expression that is searched for in the object key.
    key: str = ""
    # The node ID of the broker that sends the request.
    source: int | None = None
    # The probability that the fault is applied to a matching request.
    probability: float = 1.0
    # If set, the fault is applied only to this many requests per key.
    max_per_key: int | None = None
    hits: int = 0
    hits_by_key: collections.Counter = dataclasses.field(default_factory=collections.Counter)

    def matches(self, request):
        if self.verb not in (None, request.verb) or self.source not in (None, request.source):
            return False
        if not re.search(self.key, request.key) or request.random.random() >= self.probability:
            return False
        if self.max_per_key is not None:
            self.hits_by_key[request.key] += 1
            if self.hits_by_key[request.key] > self.max_per_key:
                return False
        self.hits += 1
        return True


@dataclasses.dataclass(frozen=True)
class IdlePolicy:
    """After `seconds` without a request, a connection is "closed", "reset" or becomes a "blackhole"."""

    seconds: float
    action: str


# A finished request. `status` is None if it got no response, and `length` is the size of the response body.
LoggedRequest = collections.namedtuple("LoggedRequest", "time source verb key status length range")


class Proxy:
    """A context manager that runs the proxy in a thread. `ports` maps node IDs to the ports to listen on.

    With an `ssl.SSLContext` in `tls`, the proxy serves HTTPS.
    """

    def __init__(self, store_port, ports, credentials, seed, tls=None):
        self.tls = tls
        self.store_port = store_port
        self.ports = ports
        self.credentials = credentials
        self.random = random.Random(seed)
        self.rules = ()
        self.idle_policy = None
        self.history = collections.deque(maxlen=MAX_HISTORY)
        # The requests that reached the store, by verb.
        self.forwarded = collections.Counter()
        # The requests that a real store would bill, by broker and verb. This includes those that the proxy rejects.
        self.billed = collections.Counter()
        self.servers = []
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)

    def __enter__(self):
        self.thread.start()
        asyncio.run_coroutine_threadsafe(self._listen(), self.loop).result(10)
        return self

    def __exit__(self, *_):
        asyncio.run_coroutine_threadsafe(self._shut_down(), self.loop).result(10)
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()

    async def _shut_down(self):
        for server in self.servers:
            server.close()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        while pending := [task for task in tasks if task.cancel()]:
            await asyncio.wait(pending, timeout=0.1)

    async def _listen(self):
        for source, port in self.ports.items():

            def serve(reader, writer, source=source):
                return self._serve(source, reader, writer)

            server = await asyncio.start_server(serve, "127.0.0.1", port, limit=MAX_HEADER_BYTES, ssl=self.tls)
            self.servers.append(server)

    @contextlib.contextmanager
    def injecting(self, *rules):
        """Appends the rules for the duration of the block."""
        self.rules += rules
        try:
            yield rules
        finally:
            self.rules = tuple(rule for rule in self.rules if all(rule is not removed for removed in rules))

    def since(self, started):
        """Returns the requests that have finished since a time of `time.monotonic()`."""
        return [request for request in list(self.history) if request.time >= started]

    async def _serve(self, source, reader, writer):
        store = StoreConnection(self.store_port)
        try:
            while True:
                prefix = await self._wait_for_request(reader)
                if not prefix:
                    return
                response = await self._handle(source, await read_message(reader, prefix), store, reader)
                writer.write(response.encode())
                await writer.drain()
                if response.truncate_at is not None:
                    return
        except ResetConnection:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
            writer.transport.abort()
        except (ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError):
            pass  # The client or the store has disconnected, or the proxy is shutting down.
        finally:
            store.close()
            writer.close()

    async def _wait_for_request(self, reader):
        """Returns the first byte of the next request, or no bytes if the connection is to be closed."""
        started = time.monotonic()
        while True:
            # Poll, because a test may set the idle policy while the connection is already idle.
            with contextlib.suppress(asyncio.TimeoutError):
                return await asyncio.wait_for(reader.read(1), IDLE_CHECK_INTERVAL)
            policy = self.idle_policy
            if policy and time.monotonic() - started > policy.seconds:
                if policy.action == "blackhole":
                    await reader.read()
                if policy.action == "reset":
                    raise ResetConnection
                return b""

    async def _handle(self, source, message, store, reader):
        verb, key = verb_and_key(message.start_line)
        request = Request(source, verb, key, message, self.random, store, self.credentials, reader)
        status, length, byte_range = None, 0, message.header("range")
        try:
            rule = next((rule for rule in self.rules if rule.matches(request)), None)
            response = await (rule.fault(request) if rule else request.forward())
            status, length = response.status, len(response.body)
            return response
        finally:
            self.history.append(LoggedRequest(time.monotonic(), source, verb, key, status, length, byte_range))
            self.forwarded[verb] += request.is_forwarded
            self.billed[source, verb] += request.is_forwarded or status is not None


class StoreConnection:
    """A connection to the real store, opened on first use."""

    def __init__(self, port):
        self.port = port
        self.reader = self.writer = None

    async def send(self, message):
        if self.reader is None or self.reader.at_eof():
            self.close()
            self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self.port, limit=MAX_HEADER_BYTES)
        self.writer.write(message.encode())
        await self.writer.drain()
        return await read_message(self.reader)

    def close(self):
        if self.writer:
            self.writer.close()

"""Connections that never authenticate, and recordings of valid exchanges for them to truncate and mutate."""

import contextlib
import itertools
import select
import socket
import ssl
import struct
import time

from confluent_kafka import Producer

from support.protocol.apis import APIS_BY_NAME
from support.protocol.client import Connection, parse_address

TIMEOUT = 30
# Legitimate clients connect from 127.0.0.1.
SOURCE_ADDRESSES = itertools.cycle(f"127.0.1.{host}" for host in range(1, 9))
# This option lets connections to different ports share a source port. Python 3.11 has no name for it.
IP_BIND_ADDRESS_NO_PORT = 24


def tls_context(ca, keystore=None):
    context = ssl.create_default_context(cafile=ca)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if keystore:
        context.load_cert_chain(keystore)
    return context


def connect(address, context=None):
    """Connects from one of SOURCE_ADDRESSES, and completes the TLS handshake if there is a `context`."""
    peer = socket.socket()
    peer.settimeout(TIMEOUT)
    peer.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    peer.bind((next(SOURCE_ADDRESSES), 0))
    peer.connect(parse_address(address))
    return context.wrap_socket(peer, server_hostname="localhost") if context else peer


def send(peer, data):
    """Sends `data`, unless the broker has closed the connection."""
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        peer.sendall(data)


def read_until_closed(peer):
    """Returns all that the broker sends, and closes the connection. Raises `TimeoutError` if the broker does not."""
    received = b""
    with peer, contextlib.suppress(ConnectionError, ssl.SSLError):
        while data := peer.recv(1 << 16):
            received += data
    return received


class StalledPeers(contextlib.ExitStack):
    """Keeps connections open, and measures how long the broker does."""

    def __init__(self):
        super().__init__()
        self.epoll = self.enter_context(select.epoll())
        # The name, socket, opening time and unsent bytes of each connection that is open, by file descriptor.
        self.open = {}
        # The longest lifetime in seconds for each name.
        self.lifetimes = {}

    def add(self, name, peer, data, drip=b""):
        """Sends `data` now, and `drip` byte by byte during `wait`."""
        self.open[peer.fileno()] = (name, self.enter_context(peer), time.monotonic(), iter(drip))
        self.epoll.register(peer, select.EPOLLRDHUP)
        send(peer, data)
        self._collect_closed()

    def wait(self):
        """Returns `lifetimes` once the broker has closed all connections."""
        deadline = time.monotonic() + TIMEOUT
        while self.open:
            assert time.monotonic() < deadline, f"still open: { {name for name, *_ in self.open.values()} }"
            for _, peer, _, drip in self.open.values():
                if byte := bytes(itertools.islice(drip, 1)):
                    send(peer, byte)
            time.sleep(0.25)
            self._collect_closed()
        return self.lifetimes

    def _collect_closed(self):
        for descriptor, _ in self.epoll.poll(0, len(self.open) + 1):
            self.epoll.unregister(descriptor)
            name, _, opened_at, _ = self.open.pop(descriptor)
            self.lifetimes[name] = max(self.lifetimes.get(name, 0), time.monotonic() - opened_at)


def record_tls_handshake(address, context):
    """Returns the records that OpenSSL sends in a successful handshake."""
    incoming, outgoing, sent = ssl.MemoryBIO(), ssl.MemoryBIO(), b""
    session = context.wrap_bio(incoming, outgoing, server_hostname="localhost")
    with connect(address) as peer:
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                session.do_handshake()
                break
            flight = outgoing.read()
            peer.sendall(flight)
            sent += flight
            data = peer.recv(1 << 16)
            assert data, "the broker closed the connection during a valid handshake"
            incoming.write(data)
    sent, records = sent + outgoing.read(), []
    while sent:
        end = 5 + int.from_bytes(sent[3:5])
        records.append(sent[:end])
        sent = sent[end:]
    return records


def record_sasl_exchange(login):
    """Returns the frames that librdkafka sends in a successful authentication on a SASL_PLAINTEXT listener."""
    keys = {APIS_BY_NAME[name].key for name in ("ApiVersions", "SaslHandshake", "SaslAuthenticate")}
    frames = []
    with socket.create_server(("127.0.0.1", 0)) as relay, Connection(login.address) as broker:
        relay.settimeout(TIMEOUT)
        address = f"127.0.0.1:{relay.getsockname()[1]}"
        producer = Producer(login.librdkafka_config() | {"bootstrap.servers": address, "log_level": 0})
        # The first poll provides the token.
        producer.poll(0)
        with relay.accept()[0] as client:
            while True:
                length = client.recv(4, socket.MSG_WAITALL)
                frame = length + client.recv(int.from_bytes(length), socket.MSG_WAITALL)
                if int.from_bytes(frame[4:6]) not in keys:
                    return frames
                frames.append(frame)
                broker.send(frame)
                response = broker.receive()
                client.sendall(struct.pack(">i", len(response)) + response)

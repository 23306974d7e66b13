"""A proxy between Kafka clients and the brokers that drops or repeats one Produce request without the client noticing.

The proxy replaces the brokers' ports in Metadata responses with its own, so that clients send everything through it.
It forwards one request of a connection at a time, and does not support `acks=0`.
"""

import contextlib
import itertools
import socket
import struct
import threading

from support.cluster import BROKERS
from support.protocol.apis import APIS_BY_NAME

HOST = "127.0.0.1"
PRODUCE, METADATA = APIS_BY_NAME["Produce"].key, APIS_BY_NAME["Metadata"].key
DROP, REPEAT = "drop", "repeat"
# The number of the Produce request to which the fault is applied.
FAULTY_REQUEST = 5


def read_frame(stream):
    """Returns the next frame including its length."""
    prefix = stream.read(4)
    if len(prefix) < 4:
        raise ConnectionError("the peer closed the connection")
    return prefix + stream.read(struct.unpack(">i", prefix)[0])


def encode_address(port):
    return HOST.encode() + struct.pack(">i", port)


class KafkaProxy(contextlib.ExitStack):
    """A context manager that runs the proxy in threads. The producer must write to one partition on one connection."""

    def __init__(self, cluster, fault):
        super().__init__()
        self.fault = fault
        self.produce_requests = itertools.count(1)
        # The proxy's port for each broker's port.
        self.ports = {}
        for node in BROKERS:
            listener = self.enter_context(socket.create_server((HOST, 0)))
            # Closing a socket does not wake a thread that waits in accept, but shutting it down does.
            self.callback(listener.shutdown, socket.SHUT_RDWR)
            self.ports[cluster.port(node)] = listener.getsockname()[1]
            threading.Thread(target=self._accept, args=(listener, cluster.port(node)), daemon=True).start()
        self.bootstrap = ",".join(f"{HOST}:{port}" for port in self.ports.values())

    def _accept(self, listener, broker_port):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(listener.accept()[0], broker_port), daemon=True).start()

    def _serve(self, client, broker_port):
        with (
            contextlib.suppress(OSError),
            client,
            socket.create_connection((HOST, broker_port)) as broker,
            client.makefile("rb") as requests,
            broker.makefile("rb") as responses,
        ):
            response = b""
            while True:
                request = read_frame(requests)
                (api,) = struct.unpack_from(">h", request, 4)
                fault = self.fault if api == PRODUCE and next(self.produce_requests) == FAULTY_REQUEST else None
                for _ in range({DROP: 0, None: 1, REPEAT: 2}[fault]):
                    broker.sendall(request)
                    response = read_frame(responses)
                if api == METADATA:
                    for real, proxied in self.ports.items():
                        response = response.replace(encode_address(real), encode_address(proxied))
                # A dropped request gets the previous response with its own correlation ID.
                client.sendall(response[:4] + request[8:12] + response[8:])

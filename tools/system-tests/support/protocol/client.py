"""A connection to one broker. Every socket operation has a timeout, so that no test can hang."""

import random
import socket
import struct
import time

from support.protocol.apis import API_VERSIONS_KEY, APIS_BY_NAME
from support.protocol.codec import Reader, decode, encode
from support.wait import wait_for

# The results of `Connection.receive` other than a frame.
CLOSED = "closed"
TIMED_OUT = "timed out"
# The special timestamps of ListOffsets.
LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD = -1, -2, -3, -4, -5, -6


def parse_address(text):
    host, port = text.rsplit(":", 1)
    return host, int(port)


def encode_frame(api, version, body, correlation=1, client_id="sakia-test"):
    """Adds the length and request header to `body`. The surrogate `\\udcff` in the client ID is sent as byte 0xff."""
    head = struct.pack(">hhi", api.key, version, correlation)
    client_id = client_id if client_id is None else client_id.encode(errors="surrogateescape")
    head += struct.pack(">h", -1) if client_id is None else struct.pack(">h", len(client_id)) + client_id
    if api.is_flexible(version):
        head += b"\0"
    return struct.pack(">i", len(head) + len(body)) + head + body


def encode_request(name, version, correlation=1, **values):
    """Encodes a complete request frame."""
    api = APIS_BY_NAME[name]
    return encode_frame(api, version, encode(api.request, values, version, api.is_flexible(version)), correlation)


def decode_response(name, version, data):
    """Returns the correlation ID and fields of a response. Raises `DecodeError` on missing or trailing bytes."""
    api, reader = APIS_BY_NAME[name], Reader(data)
    correlation = reader.fixed(">i")
    # ApiVersions responses always use header version 0, so that any client can parse them.
    if api.is_flexible(version) and api.key != API_VERSIONS_KEY:
        reader.tags()
    values = decode(api.response, reader, version, api.is_flexible(version))
    reader.expect_end()
    return correlation, values


class Connection:
    """One connection to a broker."""

    def __init__(self, address, timeout=10.0):
        self.address = address
        self.socket = socket.create_connection(parse_address(address), timeout=timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.local_port = self.socket.getsockname()[1]
        self.correlation = random.randrange(1 << 20)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self.socket.close()

    def send(self, data):
        self.socket.sendall(data)

    def receive(self, timeout=None):
        """Returns the next frame without its length, CLOSED, or TIMED_OUT after `timeout` seconds."""
        if timeout is not None:
            self.socket.settimeout(timeout)
        try:
            head = self._read_exactly(4)
            if head is None:
                return CLOSED
            data = self._read_exactly(struct.unpack(">i", head)[0])
            return CLOSED if data is None else data
        except TimeoutError:
            return TIMED_OUT
        except (ConnectionResetError, BrokenPipeError):
            return CLOSED

    def _read_exactly(self, count):
        parts, remaining = [], count
        while remaining > 0:
            part = self.socket.recv(min(remaining, 1 << 20))
            if not part:
                return None
            parts.append(part)
            remaining -= len(part)
        return b"".join(parts)

    def call(self, name, version, response_timeout=10.0, **values):
        """Sends a request and returns the decoded response."""
        self.correlation += 1
        self.send(encode_request(name, version, self.correlation, **values))
        data = self.receive(response_timeout)
        if data in (CLOSED, TIMED_OUT):
            raise AssertionError(f"{name} version {version}: {data} instead of a response")
        correlation, response = decode_response(name, version, data)
        assert correlation == self.correlation, f"{name}: wrong correlation ID"
        return response

    def seconds_until_closed(self, timeout):
        """Discards incoming data until the peer closes. Returns the elapsed seconds, or None after `timeout`."""
        started = time.monotonic()
        while (remaining := timeout - (time.monotonic() - started)) > 0:
            self.socket.settimeout(remaining)
            try:
                if not self.socket.recv(1 << 16):
                    return time.monotonic() - started
            except TimeoutError:
                return None
            except (ConnectionResetError, BrokenPipeError):
                return time.monotonic() - started
        return None

    def metadata(self, topics, version=12, **fields):
        requested = None if topics is None else [{"name": name} for name in topics]
        return self.call("Metadata", version, topics=requested, **fields)

    def node_id(self):
        """Returns the node ID of the broker at the other end."""
        port = parse_address(self.address)[1]
        return next(entry["id"] for entry in self.metadata([])["brokers"] if entry["port"] == port)

    def describe_topic(self, name):
        """Returns the Metadata entry of one topic."""
        return self.metadata([name])["topics"][0]

    def create_topic(self, name, assignments, configs=None, partitions=-1, replicas=-1):
        """Creates a topic and returns the error code and message. `assignments` lists each partition's replicas."""
        entries = [{"index": index, "brokers": brokers} for index, brokers in enumerate(assignments)]
        configs = [{"name": key, "value": str(value)} for key, value in (configs or {}).items()]
        topic = {
            "name": name,
            "partitions": partitions,
            "replicas": replicas,
            "assignments": entries,
            "configs": configs,
        }
        entry = self.call("CreateTopics", 7, topics=[topic], timeout=10_000)["topics"][0]
        return entry["error"], entry["message"]

    def delete_topics(self, *names):
        topics = [{"name": name} for name in names]
        return [entry["error"] for entry in self.call("DeleteTopics", 6, topics=topics, timeout=10_000)["topics"]]

    def produce(self, topic, records, version=9, partition=0, acks=-1, **fields):
        """Produces to one partition and returns its response entry. From version 13 on, `topic` is a topic ID."""
        topic_key = {"id": topic} if version >= 13 else {"name": topic}
        topics = [{**topic_key, "partitions": [{"index": partition, "records": records}]}]
        return self.call("Produce", version, acks=acks, topics=topics, **fields)["topics"][0]["partitions"][0]

    def fetch_all(self, topics, version=11, max_wait=0, min_bytes=1, max_bytes=50 << 20, timeout=10.0, **fields):
        """Returns the response entries by (topic, partition). `topics` maps each topic to its request entries."""
        key = "id" if version >= 13 else "name"
        requested = [{key: topic, "partitions": entries} for topic, entries in topics.items()]
        response = self.call(
            "Fetch",
            version,
            timeout,
            max_wait=max_wait,
            min_bytes=min_bytes,
            max_bytes=max_bytes,
            topics=requested,
            **fields,
        )
        return {(topic[key], entry["index"]): entry for topic in response["topics"] for entry in topic["partitions"]}

    def fetch(self, topic, offset, partition=0, version=11, partition_bytes=1 << 20, **fields):
        """Fetches from one partition and returns its response entry."""
        entries = [{"index": partition, "offset": offset, "max_bytes": partition_bytes}]
        return self.fetch_all({topic: entries}, version, **fields)[topic, partition]

    def list_offset(self, topic, timestamp, partition=0, version=7, timeout=10.0):
        """Sends ListOffsets for one partition and returns its response entry."""
        entries = [{"index": partition, "timestamp": timestamp}]
        response = self.call("ListOffsets", version, timeout, topics=[{"name": topic, "partitions": entries}])
        return response["topics"][0]["partitions"][0]

    def end_offset(self, topic, partition=0):
        entry = self.list_offset(topic, LATEST, partition)
        assert entry["error"] == 0, f"ListOffsets of {topic}-{partition}: error {entry['error']}"
        return entry["offset"]

    def create_topic_and_wait(self, name, assignments, configs=None):
        """Creates a topic and waits until every partition has a leader and this broker serves those that it leads."""
        error, message = self.create_topic(name, assignments, configs)
        assert error == 0, f"failed to create topic {name}: {error} {message}"

        def has_leaders():
            topic = self.describe_topic(name)
            return topic["error"] == 0 and all(entry["leader"] >= 0 for entry in topic["partitions"]) and topic

        topic = wait_for(f"leaders of {name}", has_leaders, 10)

        node_id = self.node_id()
        led_here = [entry["index"] for entry in topic["partitions"] if entry["leader"] == node_id]
        wait_for(
            f"{name} to be served",
            lambda: all(self.list_offset(name, LATEST, index)["error"] == 0 for index in led_here),
            10,
        )
        return topic

"""The interface through which a scenario talks to one broker. It records the requests and the responses."""

import itertools
import time
from typing import NamedTuple

from differential.normalize import Normalizer
from differential.schemas import APIS, with_defaults
from differential.variations import variations
from support.protocol import batches
from support.protocol.client import CLOSED, LATEST, TIMED_OUT, Connection, encode_frame
from support.protocol.codec import DecodeError, Reader, decode, encode

# The outcome of a Produce request with acks=0 that leaves the connection open.
NO_RESPONSE = "no response"
RESPONSE_TIMEOUT = 20
POLL_INTERVAL = 0.005
# The timestamp of the records that scenarios produce. It is recent so that retention does not delete them.
START_MS = batches.now_ms() // 1000 * 1000 - 60_000


class Step(NamedTuple):
    """A recorded request and its normalized response, which is a string if there was none."""

    api: str
    version: int
    request: dict
    response: dict | str


class Topic(NamedTuple):
    name: str
    id: bytes


class Session:
    """One run of a scenario against one broker. Requests are dictionaries with the field names of protocol/schema.

    A request may contain the fields of all versions, and fields that it omits have their defaults.
    """

    def __init__(self, address, prefix):
        self.address = address
        # The user name and password for SASL PLAIN, if the listener needs them.
        self._account = None
        # Every name that belongs to this session starts with the prefix, which is the same for both brokers.
        self.prefix = prefix
        self.steps = {}
        self._normalizer = Normalizer(prefix)
        self._numbers = itertools.count(1)
        self._connection = None

    def for_user(self, address, user, password):
        """Returns a session that authenticates on another listener of the broker, and normalizes IDs like this one."""
        session = Session(address, self.prefix)
        session._account, session._normalizer = (user, password), self._normalizer
        return session

    def name(self, kind="name"):
        """Returns a name for a topic, group or transactional ID that was never used before."""
        return f"{self.prefix}{kind}{next(self._numbers)}"

    def call(self, label, api, version, request, until=None, view=None):
        """Sends a request, records it under `label`, and returns the response or CLOSED, TIMED_OUT or NO_RESPONSE.

        With `until`, the request is repeated until that predicate accepts the response or the time is up. `view`
        turns a normalized response into the part that is compared.
        """
        return self._record(label, api, version, request, self._poll(api, version, request, until), view)

    def prepare(self, api, version, request, until=None):
        """Like `call`, for a request that must get a response and is not compared."""
        response = self._poll(api, version, request, until)
        assert isinstance(response, dict) and (not until or until(response)), f"{api} v{version}: {response}"
        self._normalizer.learn(api, request, response)
        return response

    def start(self, label, api, version, request, view=None):
        """Sends a request that may block on a new connection. Returns a function that waits for it like `call`."""
        connection = self._connect()
        connection.send(_encode(api, version, request))

        def finish():
            with connection:
                return self._record(label, api, version, request, _receive(connection, api, version), view)

        return finish

    def vary(self, label, api, version, base, values=None, after=None, view=None):
        """Calls a valid request, and then each of its variations.

        If the request changes state, `base` should be a function that sets up new state and returns the request.
        `values` maps dotted field paths to the values to try instead of the automatic ones, as a list or by label.
        `after(label, request, response)` runs after each call, for example to record its effect.
        """
        fields = APIS[api].fields("request", version)

        def new_request():
            return with_defaults(fields, base() if callable(base) else base, version)

        def run(case, request):
            response = self.call(case, api, version, request, view=view)
            if after:
                after(case, request, response)

        request = new_request()
        run(label, request)
        for variation in variations(fields, request, version, values or {}):
            run(f"{label}: {variation.label}", variation.apply(new_request(), self.name()))
        if APIS[api].is_flexible(version):
            run(f"{label}: unknown tag", {**new_request(), "tags": {99: b"unknown"}})

    def topic(self, partitions=1, configs=None, name=None):
        """Creates a topic and waits until the broker serves it."""
        name = name or self.name("topic")
        configs = [{"name": key, "value": str(value)} for key, value in (configs or {}).items()]
        topic = {"name": name, "num_partitions": partitions, "replication_factor": 1, "configs": configs}
        created = self.prepare("CreateTopics", 7, {"topics": [topic]})["topics"][0]
        assert created["error_code"] == 0, f"failed to create a topic: {created}"
        self.wait_for_partitions(name, partitions)
        return Topic(name, created["topic_id"])

    def wait_for_partitions(self, name, count):
        entries = [{"partition_index": index, "timestamp": LATEST} for index in range(count)]
        request = {"replica_id": -1, "topics": [{"name": name, "partitions": entries}]}
        self.prepare("ListOffsets", 7, request, until=has_no_errors)
        self.prepare(
            "Metadata",
            12,
            {"topics": [{"name": name}], "allow_auto_topic_creation": False},
            until=lambda response: len(response["topics"][0]["partitions"]) >= count,
        )

    def produce(self, topic, records=None, partition=0):
        """Appends an encoded batch, by default one of three records."""
        data = [{"index": partition, "records": records or batches.valid_batch(timestamp=START_MS)}]
        request = {"acks": -1, "timeout_ms": 10_000, "topic_data": [{"name": topic.name, "partition_data": data}]}
        response = self.prepare("Produce", 9, request)
        assert has_no_errors(response), f"failed to produce: {response}"

    def close(self):
        """Deletes the session's topics, so that the brokers do not become slower with every scenario."""
        topics = self.prepare("Metadata", 12, {"topics": None})["topics"]
        if names := [topic["name"] for topic in topics if topic["name"].startswith(self.prefix)]:
            self.prepare("DeleteTopics", 5, {"topic_names": names, "timeout_ms": 60_000})
        self.disconnect()

    def disconnect(self):
        if self._connection:
            self._connection.close()
            self._connection = None

    def _connect(self):
        connection = Connection(self.address)
        if self._account:
            message = "\0".join(("", *self._account)).encode()
            requests = {"SaslHandshake": {"mechanism": "PLAIN"}, "SaslAuthenticate": {"auth_bytes": message}}
            for api, request in requests.items():
                connection.send(_encode(api, 1, request))
                response = _receive(connection, api, 1)
                assert isinstance(response, dict) and has_no_errors(response), f"failed to authenticate: {response}"
        return connection

    def _record(self, label, api, version, request, response, view):
        assert label not in self.steps, f"the label {label!r} is used twice"
        normalized = response
        if isinstance(response, dict):
            self._normalizer.learn(api, request, response)
            normalized = self._normalizer.normalize(api, request, response)
            normalized = view(normalized) if view else normalized
        self.steps[label] = Step(api, version, request, normalized)
        return response

    def _poll(self, api, version, request, until):
        deadline = time.monotonic() + RESPONSE_TIMEOUT
        while True:
            response = self._exchange(api, version, request)
            if not until or isinstance(response, str) or until(response) or time.monotonic() > deadline:
                return response
            time.sleep(POLL_INTERVAL)

    def _exchange(self, api, version, request):
        self._connection = self._connection or self._connect()
        frame = _encode(api, version, request)
        if api == "Produce" and request.get("acks", 0) == 0:
            # The response to a second request shows whether the broker has kept the connection open.
            self._connection.send(frame + _encode("ApiVersions", 0, {}))
            response = _receive(self._connection, "ApiVersions", 0)
            response = NO_RESPONSE if isinstance(response, dict) else response
        else:
            self._connection.send(frame)
            response = _receive(self._connection, api, version)
        if isinstance(response, str):
            self.disconnect()
        return response


def error_codes(value):
    """Returns the error codes at all levels of a response."""
    if isinstance(value, list):
        return [code for item in value for code in error_codes(item)]
    if not isinstance(value, dict):
        return []
    own = [code for name, code in value.items() if str(name).endswith("error_code")]
    return own + error_codes(list(value.values()))


def has_no_errors(response):
    return not any(error_codes(response))


def _encode(name, version, request):
    api = APIS[name]
    fields = api.fields("request", version)
    body = encode(fields, with_defaults(fields, request, version), version, api.is_flexible(version))
    return encode_frame(api, version, body)


def _receive(connection, name, version):
    data = connection.receive(RESPONSE_TIMEOUT)
    if data in (CLOSED, TIMED_OUT):
        return data
    api, reader = APIS[name], Reader(data, position=4)
    try:
        if api.is_flexible(version) and name != "ApiVersions":
            reader.tags()
        response = decode(api.fields("response", version), reader, version, api.is_flexible(version))
        reader.expect_end()
    except DecodeError as error:
        return f"malformed response: {error}"
    return response

"""Requests that are almost valid: false counts and lengths, and thousands of seeded mutations.

The broker may respond or close the connection, but it must stay alive, keep its memory bounded and store only valid
batches. Use `--seed` to try other mutations.
"""

import random
import struct
import time

import pytest

from support.protocol import batches, errors
from support.protocol.apis import APIS_BY_NAME, Api
from support.protocol.assertions import assert_log_is_valid
from support.protocol.client import CLOSED, TIMED_OUT, decode_response, encode_frame, encode_request
from support.protocol.codec import encode, uvarint
from support.protocol.mutations import mutate
from support.protocol.samples import served_versions, small_request
from support.scale import latency_bound, scaled

pytestmark = pytest.mark.timed

RESPONSE_TIME = latency_bound(2.0)
MUTANTS_PER_VERSION = 20
BATCH_MUTANTS = 1500
# How long to wait for a response. A valid request may be parked until records or group members arrive.
RESPONSE_WAIT = 0.05


def send_once(broker, name, data, timeout=RESPONSE_TIME):
    """Sends `data` on a new connection. Returns the response, or CLOSED."""
    with broker.connect() as peer:
        peer.send(data)
        result = peer.receive(timeout)
        assert result is not TIMED_OUT, f"{name}: no response, and the connection is still open after {timeout} s"
        return result


def truncated_after_count(name, version, count):
    """Returns a request that ends right after the count of its first array, or None if the request has no array."""
    api, flexible, body = APIS_BY_NAME[name], APIS_BY_NAME[name].is_flexible(version), b""
    for field in api.request:
        if version not in field.versions:
            continue
        if field.kind == "array":
            return encode_frame(api, version, body + count, 4)
        encoded = encode([field], {}, version, flexible)
        body += encoded[:-1] if flexible else encoded  # Drop the count of tagged fields.
    return None


def test_array_count_beyond_the_frame_closes_the_connection(broker):
    with broker.connect() as client:
        pairs = served_versions(client)
    with broker.process.memory_growth_below(8):
        for name, version in pairs:
            flexible = APIS_BY_NAME[name].is_flexible(version)
            counts = (
                (uvarint(2**31), uvarint(2**32 - 1), b"\xff" * 20, uvarint(2**35))
                if flexible
                else (struct.pack(">i", 2**31 - 1), struct.pack(">i", -2), struct.pack(">i", -(2**31)))
            )
            for count in counts:
                if (data := truncated_after_count(name, version, count)) is None:
                    continue
                result = send_once(broker, f"{name} {version} count {count.hex()}", data)
                assert result is CLOSED, f"{name} {version} with count {count.hex()} got a response"


def test_huge_metadata_topic_count_allocates_nothing(broker):
    with broker.process.memory_growth_below(5):
        for version in range(14):
            count = uvarint(2**31) if version >= 9 else struct.pack(">i", 2**31 - 1)
            data = encode_frame(APIS_BY_NAME["Metadata"], version, count + bytes(40), 4)
            assert send_once(broker, f"version {version}", data) is CLOSED, f"version {version} got a response"


def test_false_records_length_closes_the_connection(broker):
    with broker.process.memory_growth_below(5):
        for version in range(3, 14):
            valid = encode_request(
                "Produce",
                version,
                5,
                topics=[
                    {"name": broker.topic, "id": broker.topic_id, "partitions": [{"index": 0, "records": b"?" * 100}]}
                ],
            )
            true_length = uvarint(101) if version >= 9 else struct.pack(">i", 100)
            at = valid.index(true_length + b"?" * 100)
            for false_length in (
                (uvarint(2**31 - 1), uvarint(2**31 + 1), uvarint(2**32 - 1))
                if version >= 9
                else (struct.pack(">i", 2**31 - 1), struct.pack(">i", -2), struct.pack(">i", 101))
            ):
                data = valid[4:at] + false_length + valid[at + len(true_length) :]
                data = struct.pack(">i", len(data)) + data
                assert send_once(broker, f"version {version} length {false_length.hex()}", data) is CLOSED, (
                    f"version {version} length {false_length.hex()} got a response"
                )


def test_trailing_bytes_after_a_request_are_ignored(broker):
    """Kafka ignores them too, and some versions of librdkafka send such Metadata requests."""
    with broker.connect() as client:
        pairs, rejected = served_versions(client), []
    for name, version in pairs:
        valid = encode_request(name, version, 5, **small_request(broker, name, version))
        for tail in (b"\0", b"\xff" * 9):
            data = struct.pack(">i", len(valid) - 4 + len(tail)) + valid[4:] + tail
            with broker.connect() as peer:
                peer.send(data)
                # A rejected request closes the connection at once, whereas a valid one may wait for group members.
                if peer.receive(0.3) is CLOSED and not (name == "Produce" and version < 3):
                    rejected.append(f"{name} {version} + {len(tail)} bytes")
    assert not rejected


def test_truncated_requests_close_the_connection(broker):
    """Every request is sent without its last byte, without its second half, and without its body."""
    with broker.connect() as client:
        pairs = served_versions(client)
    for name, version in pairs:
        valid = encode_request(name, version, 5, **small_request(broker, name, version))
        body = len(valid) - len(encode_frame(APIS_BY_NAME[name], version, b"", 5))
        for kept in {max(body - 1, 0), body // 2, 0} - {body}:
            data = valid[4 : len(valid) - body + kept]
            data = struct.pack(">i", len(data)) + data
            assert send_once(broker, f"{name} {version} truncated to {kept}", data) is CLOSED, (
                f"{name} {version} truncated to {kept} of {body} bytes got a response"
            )


def test_unknown_tagged_fields_are_skipped(broker):
    """Newer clients may send unknown tags. A false count or length still closes the connection."""
    api = APIS_BY_NAME["Metadata"]
    plain = encode(api.request, {"topics": []}, 12, True)[:-1]
    with broker.connect() as client:
        client.send(encode_frame(api, 12, plain + b"\x02\x07\x03abc\xff\x7f\x00", 6))
        data = client.receive(RESPONSE_TIME)
        assert data not in (CLOSED, TIMED_OUT) and decode_response("Metadata", 12, data)[0] == 6, (
            f"two unknown fields: {data}"
        )
    for case, tail in (
        ("a false length", b"\x01\x07\x7fabc"),
        ("a false count", b"\xff\xff\xff\xff\x0f"),
        ("a length of 4 GB", b"\x01\x07\xff\xff\xff\xff\x0f"),
    ):
        assert send_once(broker, case, encode_frame(api, 12, plain + tail, 6)) is CLOSED, f"{case} got a response"


def populated_request(broker, name, version):
    """Returns a valid request with a value in every field, so that mutations reach every field."""
    values = small_request(broker, name, version)
    extra_fields = {
        "Fetch": {"max_wait": 0, "forgotten": [{"name": "x", "id": bytes(16), "partitions": [1, 2]}], "rack": "az1"},
        "OffsetFetch": {"stable": True},
        "CreateTopics": {
            "validate_only": True,
            "topics": [
                {
                    "name": f"{broker.prefix}-mutant",
                    "partitions": -1,
                    "replicas": -1,
                    "assignments": [{"index": 0, "brokers": [1, 2]}],
                    "configs": [{"name": "retention.ms", "value": "1000"}],
                }
            ],
        },
        "CreatePartitions": {
            "validate_only": True,
            "topics": [{"name": broker.topic, "count": 2, "assignments": [{"brokers": [1, 2]}]}],
        },
        "JoinGroup": {"instance": "i", "reason": "because", "session": 6000, "rebalance": 100},
        "SyncGroup": {"instance": "i", "assignments": [{"id": "m", "assignment": b"abc"}]},
        "Heartbeat": {"instance": "i"},
        "ListGroups": {"states": ["Stable", "Empty"], "types": ["classic"]},
        "DescribeConfigs": {
            "synonyms": True,
            "documentation": True,
            "resources": [{"type": 2, "name": broker.topic, "keys": ["retention.ms", "x"]}, {"type": 4, "name": "1"}],
        },
        # Versions below 4 always create unknown topics, so each mutated name would create one.
        "Metadata": {"topics": [{"name": broker.topic}, {"name": broker.topic}] if version >= 4 else []},
    }
    return {**values, **extra_fields.get(name, {})}


def test_mutated_requests_do_not_affect_other_clients(broker):
    rng = random.Random(broker.seed)
    outcomes = {"response": 0, CLOSED: 0, TIMED_OUT: 0}
    bystander = broker.connect()
    pairs = served_versions(bystander)
    before = {topic["name"] for topic in bystander.metadata(None)["topics"]}
    with broker.process.memory_growth_below(32):
        for name, version in pairs:
            valid = encode_request(name, version, 5, **populated_request(broker, name, version))
            for number in range(MUTANTS_PER_VERSION):
                mutant = mutate(rng, valid)
                with broker.connect() as peer:
                    peer.send(mutant)
                    result = peer.receive(RESPONSE_WAIT)
                    outcomes[result if result in (CLOSED, TIMED_OUT) else "response"] += 1
            started = time.monotonic()
            bystander.metadata([])
            assert time.monotonic() - started < RESPONSE_TIME, f"{name} {version} delayed another client"
            broker.process.assert_alive(f"mutations of {name} {version}, seed {broker.seed}")
    assert outcomes["response"] > 100 and outcomes[CLOSED] > 500, (
        f"too few mutations were accepted, or too few were rejected: {outcomes}"
    )
    # Delete the topics that mutated names have created.
    after = [topic["name"] for topic in bystander.metadata(None)["topics"]]
    bystander.delete_topics(*[name for name in after if name not in before and broker.prefix[1:] in name])
    bystander.close()
    assert_still_serving(broker)


@pytest.mark.full
def test_mutated_requests_of_private_apis_do_not_affect_other_clients(broker):
    """These APIs are not advertised, so the other tests do not reach them."""

    def frame(key, schema, **values):
        api = Api(key, "private", 0, schema, "error:i16")
        return encode_frame(api, 0, encode(api.request, values, 0, True))

    topics = [{"name": broker.topic, "partitions": [0, 1]}]
    private = [
        frame(20023, "prefixes:[str]?", prefixes=["sakia_"]),
        frame(20024, "topics:[name:str partitions:[i32]?]? direct:bool limit:i32", topics=topics, limit=9),
    ]
    rng = random.Random(broker.seed)
    with broker.process.memory_growth_below(32):
        for valid in private:
            assert send_once(broker, "a valid request", valid) is not CLOSED, valid
            for _ in range(10 * MUTANTS_PER_VERSION):
                with broker.connect() as peer:
                    peer.send(mutate(rng, valid))
                    peer.receive(RESPONSE_WAIT)
    assert_still_serving(broker)


def assert_still_serving(broker):
    with broker.connect() as client:
        end = client.end_offset(broker.topic)
        entry = client.produce(broker.topic, batches.valid_batch())
        assert (entry["error"], entry["base"]) == (0, end), f"produce afterwards: {entry}, end {end}"
        assert_log_is_valid(client, broker.topic)


def test_random_request_bodies_do_not_affect_other_clients(broker):
    rng = random.Random(broker.seed + 1)
    with broker.connect() as client:
        pairs = served_versions(client)
    with broker.process.memory_growth_below(16):
        for _ in range(scaled(1500, gate=500)):
            name, version = rng.choice(pairs)
            if name in ("CreateTopics", "DeleteTopics", "Metadata"):
                continue
            with broker.connect() as peer:
                peer.send(
                    encode_frame(APIS_BY_NAME[name], version, rng.randbytes(rng.choice((0, 1, 5, 30, 300, 5000))))
                )
                peer.receive(RESPONSE_WAIT)
    broker.process.assert_alive(f"random frames, seed {broker.seed}")
    assert_still_serving(broker)


def test_unadvertised_api_keys_close_the_connection(broker):
    with broker.connect() as client:
        known = {APIS_BY_NAME[name].key for name, _ in served_versions(client)}
    for key in list(range(100)) + [500, 999, 1020, 32_767, -1]:
        if key in known:
            continue
        for version in (0, 1, 5):
            data = struct.pack(">ihhih", 14, key, version, 7, -1) + bytes(4)
            assert send_once(broker, f"key {key}", data) is CLOSED, f"key {key} version {version} got a response"


def test_mutated_batches_leave_a_valid_log(broker):
    """The CRC is recomputed after each mutation. Every batch that the broker accepts must be readable."""
    rng = random.Random(broker.seed + 2)
    topic = broker.new_topic("mutant-batches")
    outcomes = {}
    with broker.connect() as client, broker.process.memory_growth_below(32):
        seeds = [
            batches.valid_batch(3),
            batches.batch(
                [batches.record(i, b"v" * 40, headers=[(b"h", b"1"), (b"i", None)]) for i in range(5)],
                producer=1000,
                epoch=0,
                sequence=0,
            ),
            batches.valid_batch(4, compress=batches.gzipped, attributes=batches.GZIP),
            batches.valid_batch(2, attributes=batches.LOG_APPEND_TIME),
        ]
        for number in range(BATCH_MUTANTS):
            data = bytearray(rng.choice(seeds))
            for _ in range(rng.randint(1, 3)):
                # Rarely mutate the bytes before the attributes, because such batches always fail the same early check.
                at = rng.randrange(0 if rng.random() < 0.1 else 21, len(data))
                if rng.random() < 0.5:
                    data[at] ^= 1 << rng.randrange(8)
                else:
                    data[at] = rng.choice((0, 1, 2, 127, 128, 255))
            data = batches.with_valid_crc(data)
            entry = client.produce(topic, data, rng.choice((3, 7, 9)), acks=1)
            outcomes[entry["error"]] = outcomes.get(entry["error"], 0) + 1
        expected = {
            errors.NONE,
            errors.CORRUPT_MESSAGE,
            errors.MESSAGE_TOO_LARGE,
            errors.INVALID_TIMESTAMP,
            errors.INVALID_REQUEST,
            errors.OUT_OF_ORDER_SEQUENCE_NUMBER,
            errors.INVALID_PRODUCER_EPOCH,
            errors.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            errors.UNSUPPORTED_COMPRESSION_TYPE,
            errors.INVALID_RECORD,
        }
        assert set(outcomes) <= expected
        assert outcomes.get(errors.NONE, 0) > 20 and outcomes.get(errors.INVALID_RECORD, 0) > 100, outcomes
        client.produce(topic, batches.valid_batch())
        assert_log_is_valid(client, topic)

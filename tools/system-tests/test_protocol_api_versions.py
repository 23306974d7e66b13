"""Every advertised version of every API gets a complete response with the error code that Kafka returns."""

import struct
import time

import pytest

from support.protocol import errors
from support.protocol.apis import APIS_BY_NAME
from support.protocol.client import CLOSED, TIMED_OUT, decode_response, encode_frame, encode_request
from support.protocol.codec import DecodeError, encode
from support.protocol.samples import advertised_versions, served_versions, small_request
from support.scale import latency_bound

pytestmark = pytest.mark.timed

RESPONSE_TIME = latency_bound(2.0)

# The error codes that Kafka returns for the sample requests, which name unknown topics, groups and members, or
# have an empty transactional ID.
EXPECTED_ERRORS = {
    "DeleteTopics": {errors.UNKNOWN_TOPIC_OR_PARTITION},
    "TxnOffsetCommit": {errors.UNKNOWN_TOPIC_OR_PARTITION, errors.UNKNOWN_TOPIC_ID},
    "AddPartitionsToTxn": {errors.NONE, errors.UNKNOWN_TOPIC_OR_PARTITION},
    "WriteTxnMarkers": {errors.UNKNOWN_TOPIC_OR_PARTITION},
    "AddOffsetsToTxn": {errors.INVALID_REQUEST},
    "EndTxn": {errors.INVALID_REQUEST},
    "DescribeTransactions": {errors.INVALID_REQUEST},
    "DeleteGroups": {errors.GROUP_ID_NOT_FOUND},
    "DescribeGroups": {errors.NONE, errors.GROUP_ID_NOT_FOUND},
    "ConsumerGroupHeartbeat": {errors.GROUP_ID_NOT_FOUND},
    "ConsumerGroupDescribe": {errors.GROUP_ID_NOT_FOUND},
    "ShareGroupHeartbeat": {errors.GROUP_ID_NOT_FOUND},
    "ShareGroupDescribe": {errors.GROUP_ID_NOT_FOUND},
    "ShareFetch": {errors.SHARE_SESSION_NOT_FOUND},
    "ShareAcknowledge": {errors.SHARE_SESSION_NOT_FOUND},
    "AlterShareGroupOffsets": {errors.INVALID_GROUP_ID},
    "DeleteShareGroupOffsets": {errors.INVALID_GROUP_ID},
    "StreamsGroupHeartbeat": {errors.GROUP_ID_NOT_FOUND},
    "StreamsGroupDescribe": {errors.GROUP_ID_NOT_FOUND},
    "JoinGroup": {errors.NONE, errors.MEMBER_ID_REQUIRED},
    "Heartbeat": {errors.UNKNOWN_MEMBER_ID},
    "LeaveGroup": {errors.NONE, errors.UNKNOWN_MEMBER_ID},
    "SyncGroup": {errors.UNKNOWN_MEMBER_ID},
    "ElectLeaders": {errors.NONE, errors.PREFERRED_LEADER_NOT_AVAILABLE, errors.ELECTION_NOT_NEEDED},
    "DescribeAcls": {errors.SECURITY_DISABLED},
    "SaslHandshake": {errors.ILLEGAL_SASL_STATE},
    "SaslAuthenticate": {errors.ILLEGAL_SASL_STATE},
    "UnregisterBroker": {errors.BROKER_ID_NOT_REGISTERED},
    "AddRaftVoter": {errors.INVALID_REQUEST},
    "RemoveRaftVoter": {errors.INVALID_REQUEST},
}


def error_codes(values):
    """Returns every error code in a response, at any depth."""
    if isinstance(values, list):
        return set().union(*map(error_codes, values))
    if not isinstance(values, dict):
        return set()
    codes = {value for name, value in values.items() if name == "error"}
    return codes.union(*map(error_codes, values.values()))


def test_every_advertised_version_gets_a_response(broker):
    with broker.connect() as client:
        pairs, failures = served_versions(client), []
        for name, version in pairs:
            started = time.monotonic()
            with broker.connect() as fresh:
                fresh.send(encode_request(name, version, 41, **small_request(broker, name, version)))
                data = fresh.receive(RESPONSE_TIME + 5)
            elapsed = time.monotonic() - started
            if data in (CLOSED, TIMED_OUT):
                failures.append(f"{name} {version}: {data}")
                continue
            try:
                correlation, values = decode_response(name, version, data)
                if correlation != 41:
                    failures.append(f"{name} {version}: correlation {correlation}")
                if not error_codes(values) <= EXPECTED_ERRORS.get(name, {0}):
                    failures.append(f"{name} {version}: error {error_codes(values)}")
            except (DecodeError, struct.error, UnicodeDecodeError) as error:
                failures.append(f"{name} {version}: {error} in {data[:80].hex()}")
            if elapsed > RESPONSE_TIME:
                failures.append(f"{name} {version}: {elapsed:.1f} s")
        assert not failures, f"{len(failures)} of {len(pairs)}: " + "; ".join(failures)


def test_pipelined_requests_of_every_version_get_responses_in_order(broker):
    with broker.connect() as client:
        pairs = served_versions(client)
        for number, (name, version) in enumerate(pairs):
            client.send(encode_request(name, version, number, **small_request(broker, name, version)))
        for number, (name, version) in enumerate(pairs):
            data = client.receive(10)
            assert data not in (CLOSED, TIMED_OUT), f"{name} {version}: {data}"
            correlation, _ = decode_response(name, version, data)
            assert correlation == number, f"{name} {version}: wrong correlation ID"


def test_produce_is_advertised_from_version_0(broker):
    """Older versions of librdkafka disable compression otherwise."""
    with broker.connect() as client:
        low, high = advertised_versions(client)[APIS_BY_NAME["Produce"].key]
        assert low == 0 and high >= 9, f"Produce {low}-{high}"


def test_produce_below_version_3_is_rejected(broker):
    topic = broker.new_topic("old-produce")
    with broker.connect() as client:
        for version in range(3):
            message = struct.pack(">bbiiii", 0, 0, -1, -1, 0, 0)[:6] + struct.pack(">ii", -1, -1)
            message_set = struct.pack(">qii", 0, 4 + len(message), 0) + message
            body = struct.pack(">hi", 1, 1000) + struct.pack(">ih", 1, len(topic)) + topic.encode()
            body += struct.pack(">iii", 1, 0, len(message_set)) + message_set
            with broker.connect() as peer:
                peer.send(encode_frame(APIS_BY_NAME["Produce"], version, body, 3))
                data = peer.receive(RESPONSE_TIME)
                assert data is not TIMED_OUT, f"version {version}: no response"
        assert client.end_offset(topic) == 0, "records were appended"


def test_unsupported_api_versions_request_gets_version_0_response(broker):
    """The response has UNSUPPORTED_VERSION and lists the supported versions of ApiVersions itself."""
    for version in (6, 99, 32_767):
        with broker.connect() as client:
            client.send(encode_frame(APIS_BY_NAME["ApiVersions"], version, b"\x05what\x02x\0", 12))
            data = client.receive(RESPONSE_TIME)
            assert data not in (CLOSED, TIMED_OUT), f"version {version}: {data}"
            correlation, response = decode_response("ApiVersions", 0, data)
            assert correlation == 12 and response["error"] == errors.UNSUPPORTED_VERSION, (
                f"version {version}: {response}"
            )
            assert any(
                entry["key"] == APIS_BY_NAME["ApiVersions"].key and entry["max"] >= 3 for entry in response["apis"]
            ), f"version {version}: {response}"
            client.metadata([])


def test_any_client_id_is_accepted(broker):
    api = APIS_BY_NAME["Metadata"]
    for client_id in (
        None,
        "",
        'a"b',
        "a\\b",
        "a\nevil_metric 1",
        "x} 1",
        "emoji-\U0001f600",
        "type=foo,name=bar:1",
        "y" * 30_000,
    ):
        with broker.connect() as client:
            client.send(encode_frame(api, 12, encode(api.request, {"topics": []}, 12, True), 8, client_id))
            data = client.receive(RESPONSE_TIME)
            assert data not in (CLOSED, TIMED_OUT), f"client id {str(client_id)[:30]!r}: {data}"
            decode_response("Metadata", 12, data)

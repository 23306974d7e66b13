"""Sample requests: a small valid request for every API, and byte sequences that are not Kafka requests at all."""

import random
import struct
import time

from support.protocol import batches
from support.protocol.apis import APIS_BY_KEY, APIS_BY_NAME
from support.wait import wait_for

TOPIC_RESOURCE, BROKER_RESOURCE = 2, 4

HTTP_REQUEST = b"GET / HTTP/1.1\r\nHost: broker\r\nUser-Agent: curl/8.0\r\nAccept: */*\r\n\r\n"
TLS_CLIENT_HELLO = bytes.fromhex("160301006b010000670303") + bytes(range(100))


MALFORMED_FRAMES = {
    "http": HTTP_REQUEST,
    "http_post": b"POST /topics HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}",
    "tls_hello": TLS_CLIENT_HELLO,
    "all_ones": b"\xff\xff\xff\xff",
    "zero_length": bytes(4),
    "shorter_than_a_header": struct.pack(">i", 7) + bytes(7),
    "length_above_the_limit": struct.pack(">i", 104_857_601),
    "length_2_gib": struct.pack(">i", 2**31 - 1) + bytes(64),
    "length_minus_2_gib": struct.pack(">i", -(2**31)),
    "unknown_api": struct.pack(">ihhih", 10, 999, 0, 7, -1),
    "negative_api": struct.pack(">ihhih", 10, -1, 0, 7, -1),
    "removed_api": struct.pack(">ihhih", 10, 4, 0, 7, -1),
    "negative_version": struct.pack(">ihhih", 10, 3, -1, 7, -1),
    "future_version": struct.pack(">ihhih", 10, 3, 99, 7, -1),
    "controller_only_api": struct.pack(">ihhih", 12, 63, 0, 7, -1) + bytes(2),
    "truncated_header": struct.pack(">ihhi", 8, 3, 1, 7),
    "client_id_beyond_the_frame": struct.pack(">ihhih", 10, 3, 1, 7, 30_000),
    "tags_beyond_the_frame": struct.pack(">ihhih", 12, 3, 12, 7, -1) + b"\xff\xff",
    "random_bytes": struct.pack(">i", 200) + random.Random(7).randbytes(200),
}


def advertised_versions(client):
    """Returns `{API key: (lowest version, highest version)}` from the broker's ApiVersions response."""
    response = client.call("ApiVersions", 3, software="sakia-test", software_version="1")
    assert response["error"] == 0, f"ApiVersions: error {response['error']}"
    return {entry["key"]: (entry["min"], entry["max"]) for entry in response["apis"]}


def topic_key(broker, version, ids_since=13):
    return {"id": broker.topic_id} if version >= ids_since else {"name": broker.topic}


def local_group(broker, purpose):
    """Returns the name of a group whose coordinator is the broker under test."""
    with broker.connect() as client:
        for number in range(200):
            name = f"{broker.prefix}-{purpose}-{number}"
            coordinator = wait_for("a coordinator", lambda: find_coordinator(client, name), 15)
            if coordinator == broker.nodes[0]:
                return name
    raise AssertionError(f"none of 200 groups has its coordinator on broker {broker.nodes[0]}")


def find_coordinator(client, group):
    entry = client.call("FindCoordinator", 2, key=group)
    return entry["node"] if entry["error"] == 0 else None


def small_request(broker, name, version):
    """Returns the fields of a small valid request that has no lasting effect on other tests."""

    def entries(**entry):
        return [{"name": broker.topic, "partitions": [{"index": 0, **entry}]}]

    def offsets_topic():
        return topic_key(broker, version, ids_since=10)

    absent_topics = [{"name": f"{broker.prefix}-absent", "partitions": [0]}]
    transaction = {"transactional_id": f"{broker.prefix}-absent", "topics": absent_topics}
    group = local_group(broker, f"joined-{time.monotonic_ns()}" if name == "JoinGroup" else "group")
    requests = {
        "Produce": lambda: {
            "topics": [{**topic_key(broker, version), "partitions": [{"index": 0, "records": batches.valid_batch(1)}]}]
        },
        "Fetch": lambda: {
            "max_wait": 500,
            "max_bytes": 1 << 20,
            "topics": [{**topic_key(broker, version), "partitions": [{"index": 0, "offset": 0, "max_bytes": 1 << 20}]}],
        },
        "ListOffsets": lambda: {"topics": entries(timestamp=-1)},
        "Metadata": lambda: {"topics": [{"name": broker.topic}]},
        "OffsetCommit": lambda: {
            "group": group,
            "topics": [{**offsets_topic(), "partitions": [{"index": 0, "offset": 0, "metadata": ""}]}],
        },
        "TxnOffsetCommit": lambda: {
            "transactional_id": f"{broker.prefix}-absent",
            "group": group,
            "topics": [{"name": f"{broker.prefix}-absent", "partitions": [{"index": 0, "offset": 0, "metadata": ""}]}],
        },
        "AddPartitionsToTxn": lambda: {**transaction, "transactions": [transaction]},
        "WriteTxnMarkers": lambda: {"markers": [{"topics": absent_topics}]},
        "DescribeProducers": lambda: {"topics": [{"name": broker.topic, "partitions": [0]}]},
        "DescribeTransactions": lambda: {"transactional_ids": [""]},
        "OffsetFetch": lambda: {
            "group": group,
            "topics": [{"name": broker.topic, "partitions": [0]}],
            "groups": [{"group": group, "topics": [{**offsets_topic(), "partitions": [0]}]}],
        },
        "FindCoordinator": lambda: {"key": group, "keys": [group]},
        "JoinGroup": lambda: {
            "group": group,
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": b"\0"}],
        },
        "Heartbeat": lambda: {"group": group, "generation": 1, "member": "unknown-member"},
        "LeaveGroup": lambda: {"group": group, "member": "unknown-member", "members": [{"id": "unknown-member"}]},
        "SyncGroup": lambda: {
            "group": group,
            "generation": 1,
            "member": "unknown-member",
            "protocol_type": "consumer",
            "protocol": "range",
        },
        "DescribeGroups": lambda: {"groups": [group]},
        "ApiVersions": lambda: {"software": "sakia-test", "software_version": "1"},
        "CreateTopics": lambda: {
            "validate_only": True,
            "topics": [{"name": f"{broker.prefix}-never", "partitions": 1, "replicas": 1}],
        },
        "DeleteTopics": lambda: {"names": [f"{broker.prefix}-absent"], "topics": [{"name": f"{broker.prefix}-absent"}]},
        "DeleteRecords": lambda: {"topics": entries(offset=0)},
        "OffsetForLeaderEpoch": lambda: {"topics": entries(requested_epoch=0)},
        "DescribeConfigs": lambda: {
            "resources": [
                {"type": TOPIC_RESOURCE, "name": broker.topic},
                {"type": BROKER_RESOURCE, "name": str(broker.nodes[0])},
            ]
        },
        "AlterConfigs": lambda: {"validate_only": True, "resources": [{"type": TOPIC_RESOURCE, "name": broker.topic}]},
        "CreatePartitions": lambda: {"validate_only": True, "topics": [{"name": broker.topic, "count": 2}]},
        "ConsumerGroupHeartbeat": lambda: {"group": group, "member": "unknown-member", "epoch": 1},
        "ConsumerGroupDescribe": lambda: {"groups": [group]},
        "ShareGroupHeartbeat": lambda: {"group": group, "member": "unknown-member", "epoch": 1},
        "ShareGroupDescribe": lambda: {"groups": [group]},
        "ShareFetch": lambda: {"group": group, "member": "unknown-member", "epoch": 1},
        "ShareAcknowledge": lambda: {"group": group, "member": "unknown-member", "epoch": 1},
        "StreamsGroupHeartbeat": lambda: {"group": group, "member": "unknown-member", "epoch": 1},
        "StreamsGroupDescribe": lambda: {"groups": [group]},
        "DeleteGroups": lambda: {"groups": [group + "-absent"]},
        "DescribeQuorum": lambda: {"topics": [{"name": "__cluster_metadata", "partitions": [{"index": 0}]}]},
        "DescribeTopicPartitions": lambda: {"topics": [{"name": broker.topic}]},
        "ElectLeaders": lambda: {"topics": [{"name": broker.topic, "partitions": [0]}]},
        "IncrementalAlterConfigs": lambda: {
            "validate_only": True,
            "resources": [{"type": TOPIC_RESOURCE, "name": broker.topic}],
        },
        "OffsetDelete": lambda: {"group": group, "topics": entries()},
    }
    return requests.get(name, dict)()


def lowest_served_version(key, low):
    """Produce is advertised from version 0 for the sake of old clients, but served only from version 3."""
    return 3 if key == APIS_BY_NAME["Produce"].key else low


def served_versions(client):
    """Returns the API name and version of every request that the broker must serve."""
    pairs = []
    for key, (low, high) in sorted(advertised_versions(client).items()):
        assert key in APIS_BY_KEY, f"the broker advertises API {key}: add its schema to apis.py"
        pairs += [(APIS_BY_KEY[key].name, version) for version in range(lowest_served_version(key, low), high + 1)]
    return pairs

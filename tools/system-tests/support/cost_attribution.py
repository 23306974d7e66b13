"""Helpers for the per-client metrics of reads from tiered storage (KIP-1267)."""

from support.protocol.apis import APIS_BY_NAME
from support.protocol.client import decode_response, encode_frame
from support.protocol.codec import encode

METRIC_PREFIX = "kafka_server_remote_fetch_"
FETCH_VERSION = 11
ANONYMOUS_LABEL = "__none__"
MAX_LABEL_BYTES = 256

# Client IDs that would break the exposition format if they were not escaped, with their expected label values.
UNUSUAL_CLIENT_IDS = {
    **{name: name for name in ('a"b', "a\\b", "a\nevil_metric 1", "x} 1", "emoji-\U0001f600", "type=foo,name=bar:1")},
    "y" * 30_000: "y" * MAX_LABEL_BYTES,
    "": ANONYMOUS_LABEL,
    None: ANONYMOUS_LABEL,
    # This ID is sent as the bytes ff fe, which are not valid UTF-8.
    "\udcff\udcfe": "\ufffd\ufffd",
}

# A topic with one record per segment. Clients read every third segment, so that none benefits from read-ahead.
TINY_SEGMENTS_TOPIC = "one.record_each"
READ_STRIDE = 3
TINY_SEGMENTS_RECORDS = READ_STRIDE * len(UNUSUAL_CLIENT_IDS) + 2


def send_fetch(connection, client_id, topic, offset, partition=0):
    """Sends a Fetch request for one batch without waiting for the response."""
    api = APIS_BY_NAME["Fetch"]
    partitions = [{"index": partition, "offset": offset, "max_bytes": 1}]
    fields = {"max_wait": 5_000, "min_bytes": 1, "max_bytes": 1, "topics": [{"name": topic, "partitions": partitions}]}
    body = encode(api.request, fields, FETCH_VERSION, False)
    connection.send(encode_frame(api, FETCH_VERSION, body, client_id=client_id))


def fetch_as(connection, client_id, topic, offset, partition=0):
    """Fetches one batch with the given client ID. Returns whether the response contains records."""
    send_fetch(connection, client_id, topic, offset, partition)
    _, response = decode_response("Fetch", FETCH_VERSION, connection.receive())
    entry = response["topics"][0]["partitions"][0]
    return entry["error"] == 0 and bool(entry["records"])


def fetch_with_unusual_client_ids(cluster, node):
    with cluster.connect(node) as connection:
        for index, client_id in enumerate(UNUSUAL_CLIENT_IDS):
            assert fetch_as(connection, client_id, TINY_SEGMENTS_TOPIC, index * READ_STRIDE)


def attributed(cluster, value, label="client_id", prefix=METRIC_PREFIX):
    """Returns the requests, errors and bytes that the brokers attribute to one value of a label."""
    return tuple(
        cluster.metric_by_label(f"{prefix}{name}_total", label)[value] for name in ("requests", "errors", "bytes")
    )

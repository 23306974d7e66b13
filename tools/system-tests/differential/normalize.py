"""Removes from a response what must differ between two clusters: generated IDs, addresses, times and hash orders.

Areas declare the rules for their APIs with `unordered`, `masked` and `listing`. A path names a field of the response
without array indexes, such as "topics.partitions".
"""

import collections
import gzip

from support.protocol import batches

# The fields that identify an entry of an array.
KEY_FIELDS = (
    *("name", "topic", "topic_name", "topic_id", "resource_type", "resource_name", "group_id", "transactional_id"),
    *("key", "api_key", "member_id", "producer_id", "partition", "partition_index", "partition_id", "index"),
)
ALWAYS_MASKED = {"host", "port", "client_host", "cluster_id"}
# The values that mean "none". They are never masked.
SENTINELS = (None, "", -1, 0, bytes(16))
# The response field in which an API hands out an ID.
GENERATED_IDS = {
    "InitProducerId": "producer_id",
    "Fetch": "session_id",
    "JoinGroup": "member_id",
    "ConsumerGroupHeartbeat": "member_id",
}
# The tagged fields that only Sakia sends to clients, which skip tags that they do not know.
EXTENSIONS = {("DescribeLogDirs", "reserved_bytes")}

_unordered, _masked, _listings = set(), set(), set()


def unordered(api, *paths):
    """Declares arrays that Kafka returns in the order of a hash table."""
    _unordered.update((api, path) for path in paths)


def masked(api, *paths):
    """Declares fields of which only the presence of a value is compared."""
    _masked.update((api, path) for path in paths)


def listing(api, *paths):
    """Declares arrays that can list the whole cluster. The entries of other sessions are dropped from them."""
    _listings.update((api, path) for path in paths)


def entry_key(entry):
    """Returns the text that identifies an entry of an array."""
    if not isinstance(entry, dict):
        return str(entry)
    keys = {name: entry[name] for name in KEY_FIELDS if name in entry}
    if keys.get("name") or keys.get("topic_name"):
        keys.pop("topic_id", None)
    return "/".join(map(str, keys.values()))


class Normalizer:
    """Normalizes the responses of one session. A generated ID is replaced by the order in which it was handed out."""

    def __init__(self, prefix):
        self._prefix = prefix
        # For each kind of ID, the replacement of each value.
        self._aliases = collections.defaultdict(dict)

    def learn(self, api, request, response):
        """Remembers the IDs that a response hands out."""
        if name := GENERATED_IDS.get(api):
            value, aliases = response.get(name), self._aliases[name]
            if value not in SENTINELS and value != request.get(name):
                aliases.setdefault(value, f"<{name} {len(aliases) + 1}>")
        if api in ("CreateTopics", "Metadata", "DescribeTopicPartitions"):
            for topic in response["topics"]:
                if topic["error_code"] == 0 and topic.get("topic_id") not in SENTINELS:
                    name = topic["name"].replace(self._prefix, "")
                    self._aliases["topic_id"].setdefault(topic["topic_id"], f"<id of {name}>")

    def normalize(self, api, request, response):
        return self._value(api, set(_strings(request)), "", response)

    def _value(self, api, requested, path, value):
        name = path.rpartition(".")[2]
        if isinstance(value, dict):
            return {
                field: self._value(api, requested, f"{path}.{field}".lstrip("."), item)
                for field, item in value.items()
                if (field, item) != ("tags", {}) and (api, field) not in EXTENSIONS
            }
        if isinstance(value, list):
            if (api, path) in _listings:
                value = [entry for entry in value if self._is_own(entry, requested)]
            entries = [self._value(api, requested, path, entry) for entry in value]
            if (api, path) in _unordered:
                entries.sort(key=lambda entry: (entry_key(entry), str(entry)))
            return entries
        if name == "records" and value is not None:
            return self._value(api, requested, path + ".batches", _decode_batches(value))
        if name in ALWAYS_MASKED or (api, path) in _masked:
            return value if value in SENTINELS else "<set>"
        if isinstance(value, str):
            return self._aliases["member_id"].get(value) or value.replace(self._prefix, "")
        if name == "topic_id":
            return self._aliases[name].get(value) or value.hex()
        return self._aliases[name].get(value, value) if name in ("producer_id", "session_id") else value

    def _is_own(self, entry, requested):
        name = next(entry[field] for field in KEY_FIELDS if field in entry)
        return not name or name.startswith(self._prefix) or name in requested


def _strings(value):
    if isinstance(value, str):
        yield value
    elif isinstance(value, (dict, list)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _strings(item)


def _decode_batches(data):
    """Decodes the complete batches of a Fetch response. Kafka may add a part of the next one, which clients ignore."""
    end = 0
    while (size := batches.LENGTH_END + int.from_bytes(data[end + 8 : end + 12], "big")) <= len(data) - end:
        end += size
    decoded = batches.decode_batches(data[:end])
    for batch in decoded:
        batch["producer_id"] = batch.pop("producer")
        if batch["attributes"] & batches.CONTROL:
            batch["first_ms"] = "<set>"
        if batch["attributes"] & (batches.CONTROL | batches.LOG_APPEND_TIME):
            batch["max_ms"] = "<set>"
        # Two compressors produce different bytes from the same records.
        if codec := batch["attributes"] & 7:
            batch["payload"] = gzip.decompress(batch["payload"]) if codec == batches.GZIP else "<compressed>"
            del batch["bytes"]
    return decoded

"""The APIs that read records and look up offsets."""

import time

from differential.normalize import unordered
from differential.registry import Area
from differential.session import START_MS
from differential.variations import I32_MAX, UNKNOWN_ID
from support.protocol import batches
from support.protocol.client import CLOSED, EARLIEST, LATEST, MAX_TIMESTAMP

area = Area()

unordered("ListOffsets", "topics", "topics.partitions")

ERROR_CODE, RECORDS = "responses.partitions.error_code", "responses.partitions.records"
area.deliberate("fetch-as-follower", "Fetch", "", "replica_id=(0|next|max)", sakia=CLOSED)
area.deliberate("unknown-isolation-level", "Fetch", "", "isolation_level=(-1|2|3|127)", sakia=CLOSED)
area.deliberate("unknown-isolation-level", "ListOffsets", ".*error_code", "isolation_level=", kafka=-1, sakia=0)
area.deliberate("negative-max-bytes", "Fetch", f"{ERROR_CODE}|{RECORDS}", "max_bytes=(min|-)")
area.deliberate("zero-topic-id", "Fetch", "error_code", "topic_id=zero", kafka=-1, sakia=0)
area.deliberate("max-bytes-per-shard", "Fetch", RECORDS, r"two, \d+ bytes in total")
area.deliberate("deleted-topic-in-session", "Fetch", ERROR_CODE, "changing_topics: (deleted|created again)", sakia=100)
area.deliberate("deleted-max-timestamp", "ListOffsets", "topics.partitions.*", "emptied, timestamp -3", sakia=-1)
area.deliberate("negative-epoch", "OffsetForLeaderEpoch", "topics.partitions.*", r"\.leader_epoch=(min|-2)", sakia=-1)

MIB = 1 << 20
BATCH_BYTES = len(batches.valid_batch())
INITIAL_EPOCH, FINAL_EPOCH = 0, -1


def filled_topic(session, partitions=2):
    """Returns a topic whose first partition has the offsets 1 to 8 in three batches, and whose others have one batch.

    The timestamps of the three batches are START_MS plus 0, 20 and 10, and grow by 1 with each record.
    """
    topic = session.topic(partitions)
    for delay in (0, 20, 10):
        records = [batches.record(index, timestamp=index) for index in range(3)]
        session.produce(topic, batches.batch(records, timestamp=START_MS + delay, max_timestamp=START_MS + delay + 2))
    for partition in range(1, partitions):
        session.produce(topic, partition=partition)
    deletion = {"name": topic.name, "partitions": [{"offset": 1}]}
    session.prepare("DeleteRecords", 2, {"topics": [deletion], "timeout_ms": 30_000})
    return topic


def topic_entry(topic, offsets, **fields):
    """Returns the entry of a Fetch request for the offset of each partition."""
    partitions = [
        {"partition": partition, "fetch_offset": offset, "partition_max_bytes": MIB, **fields}
        for partition, offset in offsets.items()
    ]
    return {"topic": topic.name, "topic_id": topic.id, "partitions": partitions}


def fetch_request(*topics, **fields):
    return {"min_bytes": 1, "max_bytes": MIB, "topics": list(topics), **fields}


@area.scenario("Fetch")
def fetch(session, version):
    topic = filled_topic(session)
    request = fetch_request(topic_entry(topic, {0: 4, 1: 0}))
    session.vary("two partitions", "Fetch", version, request)
    for offset in (0, 1, 8, 9, 10):
        for isolation in (0, 1):
            request = fetch_request(topic_entry(topic, {0: offset}), isolation_level=isolation)
            session.call(f"offset {offset}, isolation level {isolation}", "Fetch", version, request)
        for epoch in (0, 1) if version >= 12 else ():
            request = fetch_request(topic_entry(topic, {0: offset}, last_fetched_epoch=epoch))
            session.call(f"offset {offset} after epoch {epoch}", "Fetch", version, request)
    request = fetch_request(topic_entry(topic, {0: 4, 7: 0}, current_leader_epoch=1), isolation_level=1)
    session.call("errors with read_committed", "Fetch", version, request)
    request = fetch_request(topic_entry(topic, {0: 1}), topic_entry(topic, {1: 0}), topic_entry(topic, {0: 7}))
    session.call("partition twice", "Fetch", version, request)
    request = fetch_request(topic_entry(session.topic(), {0: 0}), max_wait_ms=20)
    session.call("empty log", "Fetch", version, request)


@area.scenario("Fetch")
def fetch_size_limits(session, version):
    topic = filled_topic(session)
    for limit in (1, BATCH_BYTES - 1, BATCH_BYTES, 2 * BATCH_BYTES - 1, 2 * BATCH_BYTES, 4 * BATCH_BYTES):
        for label, offsets in {"one": {0: 1}, "two": {0: 1, 1: 0}, "first at its end": {0: 9, 1: 0}}.items():
            request = fetch_request(topic_entry(topic, offsets, partition_max_bytes=limit))
            session.call(f"{label}, {limit} bytes per partition", "Fetch", version, request)
            request = fetch_request(topic_entry(topic, offsets), max_bytes=limit)
            session.call(f"{label}, {limit} bytes in total", "Fetch", version, request)


@area.scenario("Fetch")
def fetch_waits(session, version):
    topic = session.topic()
    finish = session.start("woken", "Fetch", version, fetch_request(topic_entry(topic, {0: 0}), max_wait_ms=I32_MAX))
    session.produce(topic)
    finish()
    request = fetch_request(topic_entry(topic, {0: 0}), max_wait_ms=I32_MAX, min_bytes=BATCH_BYTES + 1)
    finish = session.start("enough bytes", "Fetch", version, request)
    # If the append overlaps Kafka's first read, it returns the new batch with the old high watermark.
    time.sleep(0.2)
    session.produce(topic)
    finish()
    request = fetch_request(topic_entry(topic, {0: 6, 7: 0}), max_wait_ms=I32_MAX)
    finish = session.start("unknown partition does not end the wait", "Fetch", version, request)
    session.produce(topic)
    finish()
    for label, offsets in {"only an unknown partition": {7: 0}, "error": {0: 100}}.items():
        session.call(label, "Fetch", version, fetch_request(topic_entry(topic, offsets), max_wait_ms=I32_MAX))
    request = fetch_request(topic_entry(topic, {0: 6}), max_wait_ms=I32_MAX, min_bytes=MIB, max_bytes=BATCH_BYTES)
    session.call("minimum above maximum", "Fetch", version, request)
    session.call("no partitions", "Fetch", version, fetch_request(max_wait_ms=I32_MAX))


@area.scenario("Fetch", first=4, last=10)
def fetch_zstd(session, version):
    topic = session.topic()
    # A Zstandard frame with one uncompressed block.
    record = batches.record(0)
    frame = b"\x28\xb5\x2f\xfd\x20" + bytes([len(record)]) + (len(record) << 3 | 1).to_bytes(3, "little") + record
    session.produce(topic, batches.batch(frame, count=1, attributes=batches.ZSTD, timestamp=START_MS))
    session.call("zstd batch", "Fetch", version, fetch_request(topic_entry(topic, {0: 0})))


class FetchSession:
    """The client side of a fetch session (KIP-227)."""

    def __init__(self, session, version):
        self.session, self.version = session, version
        self.id, self.epoch = 0, INITIAL_EPOCH

    def request(self, *topics, **fields):
        return fetch_request(*topics, **{"session_id": self.id, "session_epoch": self.epoch, **fields})

    def fetch(self, label, *topics, **fields):
        """Sends the next request of the session. It is compared unless `label` is None."""
        request = self.request(*topics, **fields)
        if label:
            response = self.session.call(label, "Fetch", self.version, request)
        else:
            response = self.session.prepare("Fetch", self.version, request)
        if response["error_code"] == 0:
            self.id, self.epoch = response["session_id"], request["session_epoch"] + 1

    def close(self):
        self.fetch(None, session_epoch=FINAL_EPOCH)


def forget(topic, *partitions):
    return {"forgotten_topics_data": [{"topic": topic.name, "topic_id": topic.id, "partitions": list(partitions)}]}


@area.scenario("Fetch", first=7)
def fetch_session(session, version):
    topic, other, client = filled_topic(session), session.topic(), FetchSession(session, version)
    client.fetch("full", topic_entry(topic, {0: 1, 1: 3}))
    client.fetch("same offsets")
    client.fetch("caught up", topic_entry(topic, {0: 9}))
    session.produce(topic, partition=1)
    client.fetch("new records")
    client.fetch("added partition", topic_entry(topic, {1: 6}), topic_entry(other, {0: 0}))
    deletion = {"name": topic.name, "partitions": [{"offset": 2}]}
    session.prepare("DeleteRecords", 2, {"topics": [deletion], "timeout_ms": 30_000})
    client.fetch("new log start offset")
    client.fetch("out of range", topic_entry(topic, {0: 100}))
    client.fetch("error repeats")
    client.fetch("error ends", topic_entry(topic, {0: 9}))
    client.fetch("idle")
    session.produce(other)
    client.fetch("forgotten", **forget(other, 0))
    client.fetch("added and forgotten", topic_entry(other, {0: 0}), **forget(other, 0))
    client.fetch("unknown partition", topic_entry(topic, {7: 0}))
    unknown = topic._replace(name=session.name(), id=UNKNOWN_ID)
    client.fetch("unknown topic", topic_entry(unknown, {0: 0}), **forget(topic, 7))
    client.fetch("unknown topic repeats")
    client.fetch("old epoch", session_epoch=client.epoch - 1)
    client.fetch("future epoch", session_epoch=client.epoch + 1)
    client.fetch("after wrong epochs", **forget(unknown, 0))
    first_id, epoch = client.id, client.epoch
    client.fetch("replaced", topic_entry(topic, {0: 9}), session_epoch=INITIAL_EPOCH)
    client.fetch("replaced session is gone", session_id=first_id, session_epoch=epoch)
    last_id = client.id
    client.fetch("last partition forgotten", **forget(topic, 0))
    client.fetch("empty session is gone", session_id=last_id)
    client.fetch("no partitions", session_id=0, session_epoch=INITIAL_EPOCH)
    client.fetch("third session", topic_entry(topic, {0: 9}), session_id=0, session_epoch=INITIAL_EPOCH)
    last_id = client.id
    client.fetch("closed", topic_entry(topic, {0: 9}), session_epoch=FINAL_EPOCH)
    client.fetch("closed session is gone", session_id=last_id, session_epoch=1)


@area.scenario("Fetch", first=7)
def fetch_session_variations(session, version):
    topic, client = filled_topic(session), FetchSession(session, version)

    def incremental():
        client.fetch(None, topic_entry(topic, {0: 9, 1: 3}), session_epoch=INITIAL_EPOCH)
        return client.request(topic_entry(topic, {0: 7}), **forget(topic, 1))

    # A valid replica ID makes the request one of a follower.
    values = {"replica_id": [], "replica_state.replica_id": [], "max_wait_ms": [-1]}
    session.vary("incremental", "Fetch", version, incremental, values)
    client.close()


@area.scenario("Fetch", first=7)
def fetch_session_with_changing_topics(session, version):
    topic, client = session.topic(), FetchSession(session, version)
    client.fetch("full", topic_entry(topic, {0: 0}))
    session.call("other kind of topic key", "Fetch", 12 if version >= 13 else 13, client.request())
    session.prepare("DeleteTopics", 5, {"topic_names": [topic.name], "timeout_ms": 30_000})
    request = fetch_request(topic_entry(topic, {0: 0}))
    gone = 100 if version >= 13 else 3
    session.prepare(
        "Fetch",
        version,
        request,
        until=lambda response: response["responses"][0]["partitions"][0]["error_code"] == gone,
    )
    client.fetch("deleted")
    created = session.topic(name=topic.name)
    session.produce(created)
    client.fetch("created again")
    client.fetch("new ID", topic_entry(created, {0: 0}), **(forget(topic, 0) if version >= 13 else {}))
    client.close()


@area.scenario("ListOffsets")
def list_offsets(session, version):
    def request(topic, timestamp, **fields):
        topics = [{"name": topic.name, "partitions": [{"timestamp": timestamp}]}]
        return {"replica_id": -1, "topics": topics, "timeout_ms": 5000, **fields}

    topic, empty, emptied = filled_topic(session), session.topic(), filled_topic(session, 1)
    session.vary("latest", "ListOffsets", version, request(topic, LATEST))
    deletion = {"name": emptied.name, "partitions": [{"offset": -1}]}
    session.prepare("DeleteRecords", 2, {"topics": [deletion], "timeout_ms": 30_000})
    timestamps = {str(special): special for special in range(-8, 1)}
    timestamps |= {f"start + {delay}": START_MS + delay for delay in (0, 1, 3, 11, 21, 22, 23)}
    for label, timestamp in timestamps.items():
        for name, queried in {"filled": topic, "empty": empty, "emptied": emptied}.items():
            session.call(f"{name}, timestamp {label}", "ListOffsets", version, request(queried, timestamp))
        session.call(f"replica, timestamp {label}", "ListOffsets", version, request(topic, timestamp, replica_id=7))
    unknown = topic._replace(name=session.name())
    session.call("unknown topic and timestamp", "ListOffsets", version, request(unknown, -100))
    twice = request(unknown, EARLIEST)
    session.call("unknown topic twice", "ListOffsets", version, {**twice, "topics": twice["topics"] * 2})

    # Several records have the highest timestamp.
    session.produce(empty)
    session.produce(empty)
    session.call("equal timestamps", "ListOffsets", version, request(empty, MAX_TIMESTAMP))


@area.scenario("OffsetForLeaderEpoch")
def offset_for_leader_epoch(session, version):
    for label, topic in {"filled": filled_topic(session), "empty": session.topic()}.items():
        request = {"topics": [{"topic": topic.name, "partitions": [{"current_leader_epoch": 0, "leader_epoch": 0}]}]}
        session.vary(label, "OffsetForLeaderEpoch", version, request)
    for partition, current in ((7, 0), (0, 1)):
        entry = {"partition": partition, "current_leader_epoch": current, "leader_epoch": -1}
        request = {"topics": [{"topic": topic.name, "partitions": [entry]}]}
        session.call(f"no epoch, partition {partition} at {current}", "OffsetForLeaderEpoch", version, request)

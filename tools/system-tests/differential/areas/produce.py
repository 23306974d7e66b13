"""Produce without transactions: the request's fields, the contents of batches, sequences and recompression."""

import gzip
import struct

from differential.normalize import masked, unordered
from differential.registry import Area
from differential.session import START_MS, has_no_errors
from support.protocol import batches
from support.protocol.batches import COMPRESSORS, GZIP, LZ4, SNAPPY, ZSTD, framed, nullable, record, varint

area = Area()

unordered("Produce", "responses", "responses.partition_responses")
masked("Produce", "responses.partition_responses.log_append_time_ms")

ENTRY = "responses.partition_responses"
ERROR = f"{ENTRY}.error_code"
# The fields that differ if only one of the brokers stores a batch.
OUTCOME = f"{ERROR}|step"
UNREADABLE = r"varint above 32 bits|key length of -2|gzip, length too short|(gzip|lz4), corrupt: trailing bytes"

area.deliberate("produce-duplicates", "Produce", f"responses|{ENTRY}", case="duplicated")
area.deliberate("produce-framing", "Produce", ERROR, case="valid and unknown magic", kafka=2, sakia=0)
area.deliberate("produce-undecodable", "Produce", ERROR, case="corrupt: |unterminated|length=2147", kafka=-1, sakia=87)
area.deliberate("produce-unknown-codec", "Produce", ERROR, case=r"attributes=[567] ", kafka=-1, sakia=76)
area.deliberate("produce-unreadable", "Produce|Fetch", OUTCOME, case=UNREADABLE)
area.deliberate("produce-no-epoch", "Produce|Fetch", OUTCOME, case="producer without an epoch")
area.deliberate("produce-decompression", "Produce|Fetch", OUTCOME, case="257 MiB|100 gzip members")
area.deliberate("produce-offset-deltas", "Produce|Fetch", OUTCOME, case="gzip, offset deltas|offset deltas to gzip")
area.deliberate("produce-offset-deltas", "Fetch", "payload", case="uncompressed, offset deltas")
area.deliberate("produce-append-time", "Fetch", "max_ms", case="topic_rules: .*, LogAppendTime: stored")
area.deliberate("produce-record-errors", "Produce", f"{ENTRY}.record_errors", case="many record errors")

HOUR_MS = 3_600_000
I16_MAX, I32_MAX, I64_MAX = 2**15 - 1, 2**31 - 1, 2**63 - 1
THREE_RECORDS = [record(0), record(1, timestamp=5), record(2, timestamp=3)]
CODEC_NAMES = {0: "uncompressed", GZIP: "gzip", SNAPPY: "snappy", LZ4: "lz4", ZSTD: "zstd"}


def batch(records=THREE_RECORDS, codec=0, attributes=0, **fields):
    fields = {"timestamp": START_MS, "compress": COMPRESSORS.get(codec), **fields}
    return batches.batch(records, attributes=attributes | codec, **fields)


def topic_data(topic, *entries):
    """Returns the entry of a topic with the given pairs of partition index and records."""
    data = [{"index": index, "records": records} for index, records in entries]
    return {"name": topic.name, "topic_id": topic.id, "partition_data": data}


def produce_request(*topics, **fields):
    return {"acks": 1, "timeout_ms": 10_000, "topic_data": list(topics), **fields}


def produce(session, label, version, topic, records, fetch_version=12):
    """Compares the response, and the stored batch if there is one."""
    # The offsets are not compared, so that one deliberate difference does not affect all later cases.
    request = produce_request(topic_data(topic, (0, records)), acks=-1)
    response = session.call(label, "Produce", version, request, view=without_offsets)
    if isinstance(response, dict) and has_no_errors(response):
        offset = response["responses"][0]["partition_responses"][0]["base_offset"]
        partitions = [{"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1}]
        request = {"max_bytes": 1, "topics": [{"topic": topic.name, "partitions": partitions}]}
        session.call(f"{label}: stored", "Fetch", fetch_version, request, view=stored_batch)


def without_offsets(response):
    for entry in response["responses"][0]["partition_responses"]:
        entry["base_offset"] = min(entry["base_offset"], 0)
    return response


def stored_batch(response):
    partition = response["responses"][0]["partitions"][0]
    if not partition["records"]:
        return partition
    stored = partition["records"][0]
    stored["offsets"] = stored.pop("next") - stored.pop("base")
    return stored


@area.scenario("Produce", last=2)
def removed_versions(session, version):
    session.call("one batch", "Produce", version, produce_request(topic_data(session.topic(), (0, batch()))))


@area.scenario("Produce", first=3)
def request_fields(session, version):
    def request():
        return produce_request(topic_data(session.topic(2), (0, batch())))

    values = {
        "acks": [-(2**15), -2, -1, 0, 2, I16_MAX],
        "topic_data.partition_data.index": [-(2**31), -1, 1, 2, I32_MAX],
    }
    # Kafka never responds to null records.
    values["topic_data.partition_data.records"] = {"empty": b"", "garbage": b"\xff" * 70}
    session.vary("one batch", "Produce", version, request, values=values)
    first, second = session.topic(2), session.topic()
    corrupt, misplaced = batch(crc=1), batch(base_offset=1)
    for label, request in {
        "two topics": produce_request(topic_data(first, (1, batch()), (0, batch())), topic_data(second, (0, batch()))),
        "topic without partitions": produce_request(topic_data(first), topic_data(second, (0, batch()))),
        "topic duplicated": produce_request(topic_data(first, (0, batch())), topic_data(first, (1, batch()))),
        "valid and invalid": produce_request(topic_data(first, (0, corrupt), (1, batch()), (2, batch()))),
        "valid and unknown magic": produce_request(topic_data(session.topic(2), (0, batch(magic=3)), (1, batch()))),
        "invalid acks and batches": produce_request(topic_data(first, (0, corrupt), (1, b""), (2, b"")), acks=2),
        "acks=0 and invalid batch": produce_request(topic_data(first, (0, misplaced)), acks=0),
        "acks=all without a timeout": produce_request(topic_data(second, (0, batch())), acks=-1, timeout_ms=0),
    }.items():
        session.call(label, "Produce", version, request)


@area.scenario("Produce", first=3)
def internal_topics(session, version):
    session.prepare("FindCoordinator", 3, {"key": session.name()}, until=has_no_errors)
    found = session.prepare("Metadata", 12, {"topics": [{"name": "__consumer_offsets"}]})["topics"][0]
    for label, records in {"valid": batch(), "corrupt": batch(crc=1), "empty": b""}.items():
        data = [{"index": 0, "records": records}]
        topic = {"name": found["name"], "topic_id": found["topic_id"], "partition_data": data}
        session.call(label, "Produce", version, produce_request(topic))


def header_cases():
    valid = batch()
    values = {
        "base_offset": [-1, 1, I64_MAX],
        "length": [-1, 0, 13, 14, 48, 49, len(valid) - 13, len(valid) - 11, I32_MAX],
        "leader_epoch": [-2, 0, 7],
        "magic": [-1, 0, 1, 3],
        "crc": [0],
        "attributes": [5, 6, 7, batches.LOG_APPEND_TIME, batches.CONTROL, 64, 128, 256, -(2**15)],
        "last_delta": [-(2**31), -1, 0, 1, 3, I32_MAX],
        "timestamp": [-I64_MAX - 1, -100, -1, 0, START_MS + 2 * HOUR_MS, I64_MAX],
        "max_timestamp": [-1, 0, I64_MAX],
        "producer": [-2, 5],
        "epoch": [0],
        "sequence": [0],
    }
    # A correct max timestamp keeps Kafka from rewriting the attributes.
    cases = {
        f"{name}={value}": batch(**{"max_timestamp": START_MS + 5, name: value})
        for name in values
        for value in values[name]
    }
    cases |= {f"count={count}": batch(count=count, last_delta=2) for count in (-1, 0, 2, 4)}
    cases |= {f"count and offsets={count}": batch(count=count) for count in (0, 2, 4, I32_MAX)}
    cases |= {f"truncated to {length}": valid[:length] for length in (1, 11, 12, 16, 17, 60, 61, len(valid) - 1)}
    for value in (-1, START_MS + 2 * HOUR_MS):
        cases[f"LogAppendTime of {value}"] = batch(attributes=batches.LOG_APPEND_TIME, max_timestamp=value)
    return cases | {
        "no records": batch(b"", count=0),
        "producer without an epoch": batch(producer=5, sequence=0),
        "two batches": valid + valid,
        "two batches, the first with zstd": batch(codec=ZSTD) + valid,
        "incomplete second batch": valid + valid[:-1],
        "one trailing byte": valid + b"\0",
        "trailing zeros": valid + bytes(20),
    }


@area.scenario("Produce", first=3)
def batch_headers(session, version):
    topic = session.topic(configs={"retention.ms": -1})
    for label, records in header_cases().items():
        produce(session, label, version, topic, records)


def with_fields(rest):
    """Returns a record with the given key, value and headers."""
    return [framed(bytes(3) + rest)]


RECORD_CASES = {
    "valid": THREE_RECORDS,
    "null key and value": [record(0, None, None), record(1), record(2, b"", None)],
    "empty key and value": [record(0, b"", b"")],
    "headers": [record(0, headers=[(b"a", b"1"), (b"a", None), (b"", b""), (b"\xff", b"")])],
    "timestamps out of range": [record(0, timestamp=2 * HOUR_MS), record(1), record(2, timestamp=-2 * HOUR_MS)],
    "null key and timestamp out of range": [record(0, key=None), record(1, timestamp=2 * HOUR_MS)],
    "timestamp overflows": [record(0, timestamp=I64_MAX)],
    "many record errors": [record(index, timestamp=2 * HOUR_MS) for index in range(101)],
    "offset deltas equal": [record(0), record(0), record(0)],
    "offset deltas with a gap": [record(0), record(2)],
    "offset deltas negative": [record(-1)],
    "negative length": [varint(-1) + bytes(20)],
    "length of 0": [varint(0)],
    "length beyond the batch": [varint(5000) + bytes(20)],
    "length too short": [varint(3) + record(0)[1:]],
    "bytes after the fields": [framed(record(0)[1:] + bytes(2))],
    "bytes after the records": [record(0) + b"\0"],
    "unterminated length": [b"\xff" * 12],
    "unterminated timestamp": [framed(b"\0" + b"\xff" * 12)],
    "varint above 32 bits": with_fields(b"\x80\x80\x80\x80\x10" + nullable(b"v") + b"\0"),
    "key length of -2": with_fields(varint(-2) + nullable(b"v") + b"\0"),
    "key beyond the record": with_fields(varint(100) + b"k"),
    "value beyond the record": with_fields(nullable(b"k") + varint(100) + b"v"),
    "negative header count": [record(0, headers=varint(-1))],
    "missing header": [record(0, headers=varint(2) + nullable(b"a") + nullable(b"b"))],
    "null header key": [record(0, headers=varint(1) + varint(-1) + nullable(b"b"))],
    "header value beyond the record": [record(0, headers=varint(1) + nullable(b"a") + varint(99))],
}


@area.scenario("Produce", first=3)
def record_contents(session, version):
    topic = session.topic(configs={"message.timestamp.before.max.ms": HOUR_MS})
    for codec in (0, GZIP):
        for label, records in RECORD_CASES.items():
            produce(session, f"{CODEC_NAMES[codec]}, {label}", version, topic, batch(records, codec))


@area.scenario("Produce", first=3)
def topic_rules(session, version):
    cases = {label: batch(RECORD_CASES[label]) for label in list(RECORD_CASES)[:6]}
    cases["LogAppendTime"] = batch(attributes=batches.LOG_APPEND_TIME)
    cases["no timestamp"] = batch([record(0)], timestamp=-1)
    for name, configs in {
        "compacted": {"cleanup.policy": "compact"},
        "LogAppendTime": {"message.timestamp.type": "LogAppendTime"},
        "small batches": {"max.message.bytes": len(batch()) - 1},
        "small segments": {"internal.segment.bytes": len(batch()) - 1, "retention.ms": -1},
        "high min ISR": {"min.insync.replicas": 2},
    }.items():
        topic = session.topic(configs=configs)
        for label, records in cases.items():
            produce(session, f"{name}, {label}", version, topic, records)


@area.scenario("Produce", first=12)
def record_size_limit(session, version):
    topic = session.topic(configs={"max.decompressed.message.bytes": 56})
    for codec, name in CODEC_NAMES.items():
        # Each of the six other fields of the record takes one byte.
        for size in (50, 51):
            records = batch([record(0, value=bytes(size), key=None)], codec)
            produce(session, f"{name}, value of {size} bytes", version, topic, records)


@area.scenario("Produce", first=3)
def compressed_streams(session, version):
    topic = session.topic()
    for codec in (GZIP, SNAPPY, LZ4, ZSTD):
        compress = COMPRESSORS[codec]
        produce(session, CODEC_NAMES[codec], version, topic, batch(codec=codec))
        for label, change in {
            "corrupt: not compressed": bytes,
            "corrupt: empty": lambda _: b"",
            "corrupt: truncated": lambda data, compress=compress: compress(data)[:-6],
            "corrupt: trailing bytes": lambda data, compress=compress: compress(data) + b"trailing",
        }.items():
            request = produce_request(topic_data(topic, (0, batch(codec=codec, compress=change))))
            session.call(f"{CODEC_NAMES[codec]}, {label}", "Produce", version, request, view=without_offsets)

    def xerial(data):
        block = batches.snappy_literal(data)
        return b"\x82SNAPPY\0" + struct.pack(">iii", 1, 1, len(block)) + block

    for label, codec, change in [
        ("xerial framing", SNAPPY, xerial),
        ("two gzip members", GZIP, lambda data: gzip.compress(data[:9]) + gzip.compress(data[9:])),
        ("100 gzip members", GZIP, lambda data: gzip.compress(b"") * 99 + gzip.compress(data)),
        ("two zstd frames", ZSTD, lambda data: batches.zstd_frame(data[:9]) + batches.zstd_frame(data[9:])),
    ]:
        produce(session, label, version, topic, batch(codec=codec, compress=change))
    zeros = batch([record(0, bytes(2 << 20))], GZIP)
    session.call("2 MiB of zeros", "Produce", version, produce_request(topic_data(session.topic(), (0, zeros))))


@area.scenario("Produce", first=13)
def decompressed_size(session, version):
    topic = session.topic()
    for mebibytes in (2, 255, 257):
        produce(session, f"{mebibytes} MiB", version, topic, batches.zeros_batch(mebibytes << 20, timestamp=START_MS))


@area.scenario("Produce", first=3)
def recompression(session, version):
    producer = session.prepare("InitProducerId", 4, {"transactional_id": None})["producer_id"]
    for name in CODEC_NAMES.values():
        topic = session.topic(configs={"compression.type": name, "max.message.bytes": 5000})
        for codec, source in CODEC_NAMES.items():
            records = batch(codec=codec, producer=producer, epoch=codec, sequence=0)
            produce(session, f"{source} to {name}", version, topic, records, fetch_version=4)
        produce(session, f"offset deltas to {name}", version, topic, batch([record(0), record(0)], GZIP))
        produce(session, f"growth to {name}", version, topic, batch([record(0, bytes(20_000))], GZIP))
        produce(session, f"too large as sent to {name}", version, topic, batch([record(0, bytes(20_000))]))


@area.scenario("Produce", first=3)
def sequences(session, version):
    topic = session.topic()
    producer = session.prepare("InitProducerId", 4, {"transactional_id": None})["producer_id"]
    session.produce(topic)
    partitions = [{"partition_index": 0, "offset": 2}]
    session.prepare(
        "DeleteRecords", 2, {"topics": [{"name": topic.name, "partitions": partitions}], "timeout_ms": 5000}
    )

    def send(label, epoch, sequence, **fields):
        records = batch(**{"producer": producer, "epoch": epoch, "sequence": sequence, **fields})
        session.call(label, "Produce", version, produce_request(topic_data(topic, (0, records))))

    send("unknown producer", 1, 7)
    send("duplicate", 1, 7)
    send("overlap", 1, 8)
    send("same start and another end", 1, 7, records=THREE_RECORDS[:2])
    send("gap", 1, 11)
    send("invalid batch", 1, 10, base_offset=1)
    send("older epoch", 0, 10)
    send("newer epoch that does not start at 0", 2, 10)
    for sequence in range(0, 18, 3):
        send(f"newer epoch at {sequence}", 2, sequence)
    send("oldest retained duplicate", 2, 3)
    send("forgotten duplicate", 2, 0)
    send("largest epoch", I16_MAX, 0)
    producer = session.prepare("InitProducerId", 4, {"transactional_id": None})["producer_id"]
    send("wraps around", 0, I32_MAX - 1)
    send("duplicate that wraps around", 0, I32_MAX - 1)
    send("after the wrap", 0, 1)
    topic = session.topic()
    send("unknown producer in an empty log", 0, 5)

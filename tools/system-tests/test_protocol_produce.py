"""Produce validation, with one defect per request.

Each invalid batch must get Kafka's error code and leave the log unchanged, and the next valid batch on the same
connection must get the next offset. The cases follow Kafka's ProduceRequest, UnifiedLog and LogValidator.
"""

import gzip
import struct
import time
import zlib

import pytest

from support.protocol import batches
from support.protocol.assertions import assert_log_is_valid
from support.protocol.batches import batch, framed, gzipped, now_ms, nullable, record, varint
from support.protocol.client import CLOSED, LATEST, TIMED_OUT, encode_request
from support.protocol.codec import uvarint
from support.protocol.errors import (
    CORRUPT_MESSAGE,
    INVALID_RECORD,
    INVALID_REQUIRED_ACKS,
    INVALID_TIMESTAMP,
    INVALID_TOPIC_EXCEPTION,
    MESSAGE_TOO_LARGE,
    NOT_LEADER_OR_FOLLOWER,
    RECORD_LIST_TOO_LARGE,
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    UNKNOWN_TOPIC_ID,
    UNKNOWN_TOPIC_OR_PARTITION,
    UNSUPPORTED_COMPRESSION_TYPE,
)
from support.scale import latency_bound, scaled
from support.wait import wait_for

pytestmark = pytest.mark.timed

HOUR_MS = 3_600_000


def three_records(**fields):
    return batch([record(0), record(1), record(2)], **fields)


def raw_record(index, attributes=b"\0", timestamp=b"\0", rest=None):
    """Encodes a record from raw parts."""
    return framed(
        attributes + timestamp + varint(index) + (nullable(b"k") + nullable(b"v") + b"\0" if rest is None else rest)
    )


def flip_byte(data, at):
    data = bytearray(data)
    data[at] ^= 0xFF
    return bytes(data)


THREE_RECORDS = [record(0), record(1), record(2)]
UNTERMINATED_VARINT = b"\xff" * 12

# Each table maps a defect to a function that returns the records field and the acceptable error codes. The codes are
# those of Apache Kafka 4.3.1, except where Kafka returns UNKNOWN_SERVER_ERROR (a length of 2 GiB, unknown codecs and
# streams that cannot be decompressed). Sakia returns a specific code in those cases.
INVALID_HEADERS = {
    "crc": lambda: (flip_byte(three_records(), 18), {CORRUPT_MESSAGE}),
    "crc_of_a_changed_record": lambda: (flip_byte(three_records(), -3), {CORRUPT_MESSAGE}),
    "length_below_a_header": lambda: (three_records(length=10), {CORRUPT_MESSAGE}),
    "length_of_zero": lambda: (three_records(length=0), {CORRUPT_MESSAGE}),
    "length_negative": lambda: (three_records(length=-1), {CORRUPT_MESSAGE}),
    "length_of_2_gib": lambda: (three_records(length=2**31 - 1), {INVALID_RECORD}),
    "length_one_too_long": lambda: (three_records(length=len(three_records()) - 11), {INVALID_RECORD}),
    "length_one_too_short": lambda: (three_records(length=len(three_records()) - 13), {CORRUPT_MESSAGE}),
    "nothing": lambda: (b"", {INVALID_RECORD}),
    "one_byte": lambda: (b"\0", {INVALID_RECORD}),
    "header_truncated": lambda: (three_records()[:40], {INVALID_RECORD}),
    "last_byte_missing": lambda: (three_records()[:-1], {INVALID_RECORD}),
    "two_batches": lambda: (three_records() + three_records(), {INVALID_RECORD}),
    "bytes_after_the_batch": lambda: (three_records() + b"\0" * 20, {CORRUPT_MESSAGE}),
    "magic_0": lambda: (three_records(magic=0), {INVALID_RECORD}),
    "magic_1": lambda: (three_records(magic=1), {INVALID_RECORD}),
    "magic_3": lambda: (three_records(magic=3), {CORRUPT_MESSAGE}),
    "magic_negative": lambda: (three_records(magic=-1), {CORRUPT_MESSAGE}),
    "base_offset_5": lambda: (three_records(base_offset=5), {INVALID_RECORD}),
    "base_offset_negative": lambda: (three_records(base_offset=-1), {INVALID_RECORD}),
    "count_0": lambda: (three_records(count=0, last_delta=2), {INVALID_RECORD}),
    "count_0_and_no_records": lambda: (batch(b"", count=0), {INVALID_RECORD}),
    "count_negative": lambda: (three_records(count=-1, last_delta=2), {INVALID_RECORD}),
    "count_2_of_offsets_3": lambda: (three_records(count=2, last_delta=2), {INVALID_RECORD}),
    "count_3_of_offsets_4": lambda: (three_records(last_delta=3), {INVALID_RECORD}),
    "last_delta_negative": lambda: (three_records(last_delta=-1), {INVALID_RECORD}),
    "last_delta_smallest": lambda: (three_records(last_delta=-(2**31)), {INVALID_RECORD}),
    "two_records_for_three": lambda: (batch(THREE_RECORDS[:2], count=3, last_delta=2), {INVALID_RECORD}),
    "four_records_for_three": lambda: (batch(THREE_RECORDS + [record(3)], count=3, last_delta=2), {INVALID_RECORD}),
    "count_2_billion": lambda: (three_records(count=2**31 - 1, last_delta=2**31 - 2), {INVALID_RECORD}),
    "control": lambda: (three_records(attributes=batches.CONTROL), {INVALID_RECORD}),
    "producer_without_sequence": lambda: (three_records(producer=5, epoch=0, sequence=-1), {INVALID_RECORD}),
    "codec_5": lambda: (three_records(attributes=5), {UNSUPPORTED_COMPRESSION_TYPE}),
    "codec_7": lambda: (three_records(attributes=7), {UNSUPPORTED_COMPRESSION_TYPE}),
}

INVALID_RECORDS = {
    "record_longer_than_the_batch": lambda: (batch([varint(5000) + bytes(20)]), {INVALID_RECORD}),
    "record_length_negative": lambda: (batch([varint(-1) + bytes(20)]), {INVALID_RECORD}),
    "record_length_of_2_gib": lambda: (batch([varint(2**31 - 1) + bytes(20)]), {INVALID_RECORD}),
    "record_length_unterminated": lambda: (batch([UNTERMINATED_VARINT]), {INVALID_RECORD}),
    "record_of_no_bytes": lambda: (batch([varint(0)]), {INVALID_RECORD}),
    "record_shorter_than_its_fields": lambda: (batch([varint(3) + record(0)[1:]]), {INVALID_RECORD}),
    "bytes_left_in_a_record": lambda: (batch([framed(record(0)[1:] + b"\0\0")]), {INVALID_RECORD}),
    "key_longer_than_the_record": lambda: (batch([raw_record(0, rest=varint(100) + b"k")]), {INVALID_RECORD}),
    "key_length_of_minus_2": lambda: (
        batch([raw_record(0, rest=varint(-2) + nullable(b"v") + b"\0")]),
        {INVALID_RECORD},
    ),
    "key_length_of_2_gib": lambda: (batch([raw_record(0, rest=varint(2**31 - 1) + bytes(9))]), {INVALID_RECORD}),
    "value_longer_than_the_record": lambda: (
        batch([raw_record(0, rest=nullable(b"k") + varint(100) + b"v")]),
        {INVALID_RECORD},
    ),
    "timestamp_unterminated": lambda: (batch([raw_record(0, timestamp=UNTERMINATED_VARINT)]), {INVALID_RECORD}),
    "offset_unterminated": lambda: (batch([framed(b"\0\0" + UNTERMINATED_VARINT)]), {INVALID_RECORD}),
    "headers_2_billion": lambda: (batch([record(0, headers=varint(2**31 - 1))]), {INVALID_RECORD}),
    "headers_negative": lambda: (batch([record(0, headers=varint(-1))]), {INVALID_RECORD}),
    "headers_more_than_there_are": lambda: (
        batch([record(0, headers=varint(2) + nullable(b"a") + nullable(b"b"))]),
        {INVALID_RECORD},
    ),
    "header_key_null": lambda: (batch([record(0, headers=varint(1) + varint(-1) + nullable(b"b"))]), {INVALID_RECORD}),
    "header_key_beyond": lambda: (batch([record(0, headers=varint(1) + varint(99) + b"a")]), {INVALID_RECORD}),
    "header_value_beyond": lambda: (
        batch([record(0, headers=varint(1) + nullable(b"a") + varint(99))]),
        {INVALID_RECORD},
    ),
    "timestamp_two_hours_ahead": lambda: (
        batch([record(0), record(1, timestamp=2 * HOUR_MS), record(2)]),
        {INVALID_TIMESTAMP},
    ),
    "timestamp_max_i64": lambda: (batch([record(0)], timestamp=2**63 - 1), {INVALID_TIMESTAMP}),
    "timestamp_beyond_64_bits": lambda: (batch([record(0, timestamp=2**62)], timestamp=2**63 - 1), {INVALID_TIMESTAMP}),
    "log_append_time_without_timestamp": lambda: (
        three_records(attributes=batches.LOG_APPEND_TIME, max_timestamp=-1),
        {INVALID_TIMESTAMP},
    ),
}


def compressed_case(compress, codec, codes=(INVALID_RECORD,), **fields):
    return lambda: (three_records(compress=compress, attributes=codec, **fields), set(codes))


def snappy_declaring(length):
    """Returns a compressor whose raw Snappy block declares `length` uncompressed bytes and then ends."""
    return lambda _: uvarint(length) + b"\x00a"


LZ4_MAGIC = bytes.fromhex("04224d18")
ZSTD_MAGIC = bytes.fromhex("28b52ffd")

INVALID_COMPRESSION = {
    "gzip_two_records_for_three": compressed_case(lambda _: gzipped(record(0) + record(1)), batches.GZIP),
    "gzip_four_records_for_three": compressed_case(lambda data: gzipped(data + record(3)), batches.GZIP),
    "gzip_count_mismatch": compressed_case(gzipped, batches.GZIP, count=2, last_delta=2),
    "gzip_count_2_billion": compressed_case(gzipped, batches.GZIP, count=2**31 - 1, last_delta=2**31 - 2),
    "gzip_truncated": compressed_case(lambda data: gzipped(data)[:-12], batches.GZIP),
    "gzip_checksum": compressed_case(lambda data: flip_byte(gzipped(data), -6), batches.GZIP),
    "gzip_of_nothing": compressed_case(lambda _: b"", batches.GZIP),
    "gzip_that_is_zlib": compressed_case(zlib.compress, batches.GZIP),
    "gzip_that_is_plain": compressed_case(lambda data: data, batches.GZIP),
    "gzip_headers_2_billion": compressed_case(
        lambda _: gzipped(record(0, headers=varint(2**31 - 1))), batches.GZIP, count=1, last_delta=0
    ),
    "snappy_that_is_plain": compressed_case(lambda data: data, batches.SNAPPY),
    "snappy_of_4_gb": compressed_case(snappy_declaring(2**32 - 1), batches.SNAPPY, (MESSAGE_TOO_LARGE,)),
    "snappy_xerial_truncated": compressed_case(
        lambda _: b"\x82SNAPPY\0" + struct.pack(">iii", 1, 1, 2**31 - 1), batches.SNAPPY
    ),
    "lz4_that_is_plain": compressed_case(lambda data: data, batches.LZ4),
    "lz4_block_of_2_gib": compressed_case(lambda _: LZ4_MAGIC + b"\x60\x70\x73" + b"\xff\xff\xff\x7f", batches.LZ4),
    "lz4_content_of_4_gb": compressed_case(
        lambda _: LZ4_MAGIC + b"\x68\x70" + struct.pack("<q", 2**32) + b"\0" * 8, batches.LZ4
    ),
    "lz4_of_nothing": compressed_case(lambda _: b"", batches.LZ4),
    "zstd_that_is_plain": compressed_case(lambda data: data, batches.ZSTD),
    "zstd_content_of_4_gb": compressed_case(
        lambda _: ZSTD_MAGIC + b"\xe0" + struct.pack("<q", 2**32) + b"\0" * 8, batches.ZSTD
    ),
    "zstd_window_of_3_tb": compressed_case(lambda _: ZSTD_MAGIC + b"\x00\xff" + b"\0" * 8, batches.ZSTD),
}


class ProduceChecker:
    """Produces valid and invalid batches to a topic, and checks its log end offset after each."""

    def __init__(self, client, topic):
        self.client, self.topic = client, topic
        self.topic_id = client.describe_topic(topic)["id"]
        self.end_offset = client.end_offset(topic)

    def _produce(self, records, version, **fields):
        return self.client.produce(self.topic_id if version >= 13 else self.topic, records, version, **fields)

    def assert_rejected(self, case, records, codes, version, **fields):
        """Asserts that the batch is rejected and that a valid batch gets its offset. Returns the response entry."""
        entry = self._produce(records, version, **fields)
        assert entry["error"] in codes, f"{case}, v{version}"
        assert entry["base"] == -1, f"{case}, v{version}"
        assert self.client.end_offset(self.topic) == self.end_offset, f"{case}, v{version}"
        self.assert_accepted(f"a valid batch after {case}", batches.valid_batch(2), version)
        return entry

    def assert_accepted(self, case, records, version=9):
        entry = self._produce(records, version)
        assert (entry["error"], entry["base"]) == (0, self.end_offset), f"{case}, v{version}"
        self.end_offset = self.client.end_offset(self.topic)


@pytest.mark.parametrize(
    ("cases", "versions"),
    [(INVALID_HEADERS, (3, 8, 9, 13)), (INVALID_RECORDS, (3, 8, 9, 13)), (INVALID_COMPRESSION, (7, 9, 13))],
    ids=["headers", "records", "compression"],
)
def test_invalid_batches_are_rejected(broker, cases, versions):
    topic = broker.new_topic("invalid")
    with broker.connect() as client:
        checker = ProduceChecker(client, topic)
        with broker.process.memory_growth_below(32):
            for case, make in cases.items():
                for version in versions:
                    records, codes = make()
                    checker.assert_rejected(case, records, codes, version)

        assert_log_is_valid(client, topic)


def test_batches_that_kafka_tolerates_are_stored_as_valid_batches(broker):
    topic = broker.new_topic("tolerated")
    with broker.connect() as client:
        checker = ProduceChecker(client, topic)
        for case, records in {
            "half a batch after the batch": three_records() + three_records()[:-1],
            "offset deltas out of order": batch([record(0), record(2), record(1)]),
            "equal offset deltas": batch([record(0)] * 3, compress=gzipped, attributes=batches.GZIP),
            "LogAppendTime flag": three_records(attributes=batches.LOG_APPEND_TIME),
        }.items():
            checker.assert_accepted(case, records)
        assert checker.end_offset == 12
        assert_log_is_valid(client, topic)


def test_errors_have_the_fields_that_kafka_sends(broker):
    """Few errors come with a message, and only some checks of the log report the log start offset."""
    topic = broker.new_topic("fields", configs={"max.message.bytes": 1000})
    with broker.connect() as client:
        first = three_records(producer=7, epoch=1, sequence=0)
        assert client.produce(topic, first)["append_time"] == -1
        assert client.produce(topic, first)["append_time"] == batches.decode_batches(first)[0]["max_ms"]
        for records, log_start, has_record_errors in [
            (b"", -1, False),
            (three_records(crc=1), -1, False),
            (batch_of_size(1001), -1, False),
            (three_records(base_offset=1), 0, False),
            (batch([varint(0)]), 0, False),
            (three_records(timestamp=now_ms() + 2 * HOUR_MS), 0, True),
            (three_records(producer=7, epoch=1, sequence=9), 0, False),
            (three_records(producer=7, epoch=0, sequence=3), 0, False),
        ]:
            entry = client.produce(topic, records)
            found = (entry["log_start"], entry["message"] is not None, bool(entry["record_errors"]))
            assert entry["error"] and found == (log_start, has_record_errors, has_record_errors), entry
        assert client.produce(topic, three_records(magic=3))["message"]
        assert client.call("Produce", 9, topics=[{"name": topic, "partitions": []}])["topics"] == []


def test_decompressed_size_has_an_absolute_limit(broker):
    """The default is 160 MiB here: an eighth of the memory budget, for one shard."""
    topic = broker.new_topic("zeros")
    with broker.connect(timeout=60) as client, broker.process.memory_growth_below(48):
        checker, start_ms = ProduceChecker(client, topic), now_ms()
        for offset, mebibytes in enumerate((2, 159)):
            checker.assert_accepted(mebibytes, batches.zeros_batch(mebibytes << 20, timestamp=start_ms + offset))
            assert client.list_offset(topic, start_ms + offset)["offset"] == offset
        entry = checker.assert_rejected("161 MiB", batches.zeros_batch(161 << 20), {MESSAGE_TOO_LARGE}, 9)
        assert "message.max.decompressed.bytes" in entry["message"]


def test_batches_are_recompressed_with_the_codec_of_the_topic(broker):
    with broker.connect() as client:
        for target, name in enumerate(["uncompressed", "gzip", "snappy", "lz4", "zstd"]):
            topic = broker.new_topic(name, configs={"compression.type": name, "max.message.bytes": 10_000})
            for codec, compress in batches.COMPRESSORS.items():
                sent = three_records(compress=compress, attributes=codec, producer=7, epoch=0, sequence=3 * codec)
                assert [client.produce(topic, sent)["base"] for _ in range(2)] == [3 * codec] * 2, name
            stored = batches.decode_batches(client.fetch(topic, 0)["records"])
            assert [(one["attributes"], one["sequence"]) for one in stored] == [(target, 3 * n) for n in range(5)]
            error = client.produce(topic, batches.zeros_batch(1 << 20))["error"]
            assert error == (MESSAGE_TOO_LARGE if name in ("uncompressed", "snappy") else 0), name


def test_request_that_grows_beyond_the_conversion_memory_is_stored_in_order(broker):
    topic = broker.new_topic("growth", configs={"compression.type": "uncompressed"})
    sent = [batches.zeros_batch(1_000_000, producer=7, epoch=0, sequence=number) for number in range(40)]
    with broker.connect(timeout=60) as client:
        entries = [{"index": 0, "records": records} for records in sent]
        response = client.call("Produce", 9, acks=1, timeout=60_000, topics=[{"name": topic, "partitions": entries}])
        assert [entry["base"] for entry in response["topics"][0]["partitions"]] == list(range(40))


def test_compressed_batches_are_stored_unchanged(broker):
    topic = broker.new_topic("gzip")
    with broker.connect() as client:
        sent = three_records(compress=gzipped, attributes=batches.GZIP)
        for version in range(3, 10):
            assert client.produce(topic, sent, version)["error"] == 0, f"gzip v{version}"
        found = batches.decode_batches(client.fetch(topic, 0)["records"])
        assert all(one["payload"] == sent[batches.HEADER.size :] for one in found) and len(found) == 7, found
        assert_log_is_valid(client, topic)


def test_zstd_requires_version_7(broker):
    topic = broker.new_topic("zstd")
    with broker.connect() as client:
        checker = ProduceChecker(client, topic)
        for version in (3, 6):
            checker.assert_rejected(
                "zstd", three_records(attributes=batches.ZSTD), {UNSUPPORTED_COMPRESSION_TYPE}, version
            )


def test_decompression_bombs_are_rejected_with_bounded_memory(broker):
    """Small batches that decompress to one record of 300 MB, or to a million records."""
    topic = broker.new_topic("bomb")
    value_bytes = 300 << 20
    one = framed(b"\0\0\0" + nullable(b"k") + varint(value_bytes))  # The value follows and consists of zeros.
    compressor = zlib.compressobj(9, zlib.DEFLATED, 31)
    compressed_record = compressor.compress(varint(value_bytes + 20) + one[2:])
    for _ in range(300):
        compressed_record += compressor.compress(bytes(1 << 20))
    compressed_record += compressor.flush()
    many = b"".join(record(index, b"", None) for index in range(1000)) * 1000
    compressed_records = gzipped(many)
    with broker.connect() as client:
        checker = ProduceChecker(client, topic)
        with broker.process.memory_growth_below(48):
            for version in (3, 9):
                checker.assert_rejected(
                    "one record of 300 MB",
                    batch(compressed_record, count=1, attributes=batches.GZIP),
                    {INVALID_RECORD},
                    version,
                )
                checker.assert_rejected(
                    "a million records",
                    batch(compressed_records, count=2**31 - 1, attributes=batches.GZIP),
                    {INVALID_RECORD},
                    version,
                )


def test_record_errors_identify_the_invalid_record(broker):
    """From version 8 on, the response lists the index of the invalid record and no other."""
    topic = broker.new_topic("fault")
    with broker.connect() as client:
        checker = ProduceChecker(client, topic)
        ahead = [record(0), record(1, timestamp=2 * HOUR_MS), record(2)]
        for version in (8, 9, 12, 13):
            entry = checker.assert_rejected("two hours ahead", batch(ahead), {INVALID_TIMESTAMP}, version)
            indexes = [error["index"] for error in entry.get("record_errors", [])]
            assert indexes == [1], f"v{version}"
            assert entry["message"], f"v{version}: no message"
        checker.assert_accepted(
            "half an hour ahead",
            batch([record(0), record(1, timestamp=HOUR_MS // 2)], max_timestamp=now_ms() + HOUR_MS // 2),
        )
        checker.assert_accepted("half an hour ahead", batches.valid_batch())


def test_timestamps_older_than_the_topic_limit_are_rejected(broker):
    """With `message.timestamp.before.max.ms`, the response lists each record that is too old."""
    topic = broker.new_topic("before", configs={"message.timestamp.before.max.ms": HOUR_MS})
    with broker.connect() as client:
        checker = ProduceChecker(client, topic)
        for version in (3, 9, 13):
            old = batch([record(0), record(1), record(2, timestamp=2 * HOUR_MS)], timestamp=now_ms() - 2 * HOUR_MS)
            entry = checker.assert_rejected("two hours old", old, {INVALID_TIMESTAMP}, version)
            if version >= 8:
                indexes = [error["index"] for error in entry["record_errors"]]
                assert indexes == [0, 1], f"v{version}"
        checker.assert_accepted("half an hour old", batch([record(0)], timestamp=now_ms() - HOUR_MS // 2))


def test_log_append_time_overrides_any_client_timestamp(broker):
    """The broker writes its own time into the batch and updates the CRC."""
    topic = broker.new_topic("append-time", configs={"message.timestamp.type": "LogAppendTime"})
    with broker.connect() as client:
        before = now_ms()
        sent = batch([record(0), record(1, timestamp=20 * HOUR_MS)], timestamp=now_ms() + 10 * HOUR_MS)
        entry = client.produce(topic, sent)
        after = now_ms()
        assert entry["error"] == 0 and before - 50 <= entry["append_time"] <= after + 50, (
            f"{entry}, between {before} and {after}"
        )
        found = batches.decode_batches(client.fetch(topic, 0)["records"])[0]
        assert found["max_ms"] == entry["append_time"] and found["attributes"] & batches.LOG_APPEND_TIME, found
        lookup = client.list_offset(topic, before - 1000)
        assert lookup["offset"] == 0 and lookup["timestamp"] == entry["append_time"], lookup


def test_missing_max_timestamp_is_computed(broker):
    """Sarama sends -1 as the max timestamp. Lookups by timestamp must still find the record."""
    topic = broker.new_topic("max-time")
    with broker.connect() as client:
        timestamp_ms = now_ms() - 10_000
        records = [record(0), record(1, timestamp=5), record(2, timestamp=9)]
        for codec, compress in ((0, None), (batches.GZIP, gzipped)):
            timestamp_ms += 1000
            entry = client.produce(
                topic, batch(records, timestamp=timestamp_ms, max_timestamp=-1, attributes=codec, compress=compress)
            )
            assert entry["error"] == 0, f"codec {codec}: {entry}"
            found = batches.decode_batches(client.fetch(topic, entry["base"])["records"])[0]
            assert found["max_ms"] == timestamp_ms + 9, f"codec {codec}: {found['max_ms'] - timestamp_ms}"
            for timestamp in (timestamp_ms + 6, -3):
                lookup = client.list_offset(topic, timestamp)
                assert (lookup["offset"], lookup["timestamp"]) == (entry["base"] + 2, timestamp_ms + 9), (
                    f"codec {codec}: {lookup}"
                )
        for claimed in (0, timestamp_ms + HOUR_MS // 2, 2**63 - 1):
            entry = client.produce(topic, batch(records, timestamp=timestamp_ms, max_timestamp=claimed))
            if entry["error"] == 0:
                found = batches.decode_batches(client.fetch(topic, entry["base"])["records"])[0]
                assert found["max_ms"] == timestamp_ms + 9, f"the broker kept the incorrect max timestamp {claimed}"


def test_batch_size_is_limited_by_topic_config(broker):
    with broker.connect() as client:
        small = broker.new_topic("small-batches", configs={"max.message.bytes": 1000})
        checker = ProduceChecker(client, small)
        for version in (3, 9, 13):
            checker.assert_rejected("a batch of 1001", batch_of_size(1001), {MESSAGE_TOO_LARGE}, version)
            checker.assert_accepted("a batch of 1000", batch_of_size(1000), version)

        segments = broker.new_topic("small-segments", configs={"internal.segment.bytes": 1000})
        checker = ProduceChecker(client, segments)
        checker.assert_rejected("a batch above a segment", batch_of_size(1001), {RECORD_LIST_TOO_LARGE}, 9)
        checker.assert_accepted("a batch of a segment", batch_of_size(1000))


def batch_of_size(length):
    """Returns a valid batch of exactly `length` bytes."""
    for value in range(length - 80, length):
        data = batches.valid_batch(1, value=bytes(value))
        if len(data) == length:
            return data
    raise AssertionError(length)


def test_produce_to_unknown_partition_is_rejected(broker):
    with broker.connect() as client:
        for version in (3, 9, 12):
            entry = client.produce(f"{broker.prefix}-absent", batches.valid_batch(), version)
            assert entry["error"] == UNKNOWN_TOPIC_OR_PARTITION, f"absent topic v{version}: {entry}"
        entry = client.produce(b"\x07" * 16, batches.valid_batch(), 13)
        assert entry["error"] == UNKNOWN_TOPIC_ID, f"unknown id: {entry}"
        for partition in (1, -1, 2**31 - 1, -(2**31)):
            entry = client.produce(broker.topic, batches.valid_batch(), partition=partition)
            assert entry["error"] == UNKNOWN_TOPIC_OR_PARTITION and entry["index"] == partition, (
                f"partition {partition}: {entry}"
            )
        assert client.describe_topic(broker.topic)["error"] == 0, "the connection is no longer usable"


def test_produce_to_follower_returns_current_leader(broker):
    with broker.connect() as client, broker.connect(broker.follower_address) as follower:
        led_here = broker.new_topic("led")
        wait_for("the other broker to know the topic", lambda: follower.describe_topic(led_here)["error"] == 0, 5)
        for version in (3, 9, 12):
            entry = follower.produce(led_here, batches.valid_batch(), version)
            assert entry["error"] == NOT_LEADER_OR_FOLLOWER, f"v{version}: {entry}"
            if version >= 10:
                tag = entry["tags"].get(0)
                assert tag and struct.unpack(">i", tag[:4])[0] == broker.nodes[0], (
                    f"v{version}: the response does not name the leader: {entry}"
                )
        assert client.end_offset(led_here) == 0, "records were appended"


def test_produce_to_internal_topic_is_rejected(broker):
    with broker.connect() as client:
        wait_for("the offsets topic", lambda: client.call("FindCoordinator", 2, key="x")["error"] == 0, 15)
        internal = [entry for entry in client.metadata(None)["topics"] if entry["internal"]]
        assert any(entry["name"] == "__consumer_offsets" for entry in internal), [entry["name"] for entry in internal]
        for entry in internal:
            before = [
                client.list_offset(entry["name"], LATEST, part["index"])["offset"] for part in entry["partitions"][:5]
            ]
            for part in entry["partitions"][:5]:
                for version, topic in ((9, entry["name"]), (13, entry["id"])):
                    found = client.produce(topic, batches.valid_batch(), version, partition=part["index"])
                    assert found["error"] == INVALID_TOPIC_EXCEPTION, f"{entry['name']} v{version}: {found}"
            after = [
                client.list_offset(entry["name"], LATEST, part["index"])["offset"] for part in entry["partitions"][:5]
            ]
            assert entry["name"] != "__consumer_offsets" or before == after, (
                f"{entry['name']} was written: {before} {after}"
            )


def test_invalid_acks_are_rejected(broker):
    topic = broker.new_topic("acks")
    with broker.connect() as client:
        checker = ProduceChecker(client, topic)
        for acks in (2, -2, 32_767, -32_768):
            for version in (3, 9, 13):
                checker.assert_rejected(
                    f"acks={acks}", batches.valid_batch(), {INVALID_REQUIRED_ACKS}, version, acks=acks
                )


def test_timeout_does_not_apply_to_the_write_of_the_only_replica(broker):
    topic = f"{broker.prefix}-alone"
    with broker.connect() as client:
        assert client.create_topic(topic, [broker.nodes[:1]])[0] == 0
        wait_for("the leader", lambda: client.produce(topic, three_records())["error"] == 0, 15)
        assert [client.produce(topic, three_records(), timeout=timeout)["error"] for timeout in (0, -1)] == [0, 0]


def test_acks_0_gets_no_response(broker):
    """Closing the connection is the only way to report an invalid batch with acks=0."""
    topic = broker.new_topic("silent")

    def encode_produce(records):
        return encode_request(
            "Produce", 9, 2, acks=0, topics=[{"name": topic, "partitions": [{"index": 0, "records": records}]}]
        )

    with broker.connect() as client:
        client.send(encode_produce(batches.valid_batch(4)))
        assert client.receive(0.3) is TIMED_OUT
        client.metadata([])
        wait_for("the batch", lambda: client.end_offset(topic) == 4, 5)
        client.send(encode_produce(flip_byte(batches.valid_batch(), -3)))
        assert client.receive(latency_bound(2)) is CLOSED, "an invalid batch did not close the connection"
    with broker.connect() as client:
        assert client.end_offset(topic) == 4, "records were appended"


def test_only_transactional_batches_need_a_transactional_id(broker):
    with broker.connect() as client:
        for transactional_id in ("", "t"):
            entry = client.produce(broker.topic, batches.valid_batch(), transactional_id=transactional_id)
            assert entry["error"] == 0, entry
        end = client.end_offset(broker.topic)
        entry = client.produce(
            broker.topic, batches.valid_batch(attributes=batches.TRANSACTIONAL, producer=7, epoch=0, sequence=0)
        )
        assert entry["error"] == TRANSACTIONAL_ID_AUTHORIZATION_FAILED, (
            f"a transactional batch without a transaction: {entry}"
        )
        assert client.end_offset(broker.topic) == end, "the log end offset changed"


def test_invalid_partition_does_not_affect_other_partitions(broker):
    topic = broker.new_topic("mixed", partitions=4)
    with broker.connect() as client:
        entries = [
            {"index": 0, "records": batches.valid_batch()},
            {"index": 1, "records": flip_byte(batches.valid_batch(), -3)},
            {"index": 9, "records": batches.valid_batch()},
            {"index": 2, "records": b""},
            {"index": 3, "records": batches.valid_batch()},
        ]
        response = client.call("Produce", 9, topics=[{"name": topic, "partitions": entries}])
        results = [(entry["index"], entry["error"]) for entry in response["topics"][0]["partitions"]]
        assert results == [
            (0, 0),
            (1, CORRUPT_MESSAGE),
            (9, UNKNOWN_TOPIC_OR_PARTITION),
            (2, INVALID_RECORD),
            (3, 0),
        ], results
        ends = [client.end_offset(topic, index) for index in range(4)]
        assert ends == [3, 0, 0, 3], f"ends {ends}"


def test_duplicate_partition_entries_are_appended_in_order(broker):
    topic = broker.new_topic("twice")
    with broker.connect() as client:
        entries = [{"index": 0, "records": batches.valid_batch(2)}, {"index": 0, "records": batches.valid_batch(3)}]
        response = client.call("Produce", 9, topics=[{"name": topic, "partitions": entries}])
        results = [(entry["error"], entry["base"]) for entry in response["topics"][0]["partitions"]]
        assert results == [(0, 0), (0, 2)], results
        assert_log_is_valid(client, topic)


def test_number_of_gzip_members_is_limited(broker):
    """A megabyte of empty members costs a third of a second of CPU, so only a few members are accepted."""
    topic, empty = broker.new_topic("members"), gzip.compress(b"")
    with broker.connect() as client:
        records = b"".join(THREE_RECORDS)
        several = gzip.compress(records[:20]) + empty * 10 + gzip.compress(records[20:])
        assert client.produce(topic, batch(several, count=3, last_delta=2, attributes=1))["error"] == 0
        started = time.monotonic()
        many = gzip.compress(records) + empty * 50_000
        error = client.produce(topic, batch(many, count=3, last_delta=2, attributes=1))["error"]
        assert error == INVALID_RECORD, f"code {error} for 50,000 members"
        assert time.monotonic() - started < latency_bound(3)


def test_long_validation_does_not_block_the_shard(broker):
    """The shard serves other clients between the 20 large batches of one request."""
    count = scaled(300_000, gate=100_000)
    topic, other = broker.new_topic("long", partitions=20), broker.new_topic("beside")
    large_batch = batch(
        gzip.compress(b"".join(record(index, None, None) for index in range(count))),
        attributes=1,
        count=count,
        last_delta=count - 1,
    )
    with broker.connect(timeout=60) as large_client, broker.connect() as client:
        started = time.monotonic()
        entries = [{"index": index, "records": large_batch} for index in range(20)]
        large_client.send(
            encode_request("Produce", 9, 5, acks=1, timeout=60_000, topics=[{"name": topic, "partitions": entries}])
        )
        responses = 0
        while large_client.receive(0.001) is TIMED_OUT:
            assert client.produce(other, three_records(), acks=1)["error"] == 0
            responses += 1
            assert time.monotonic() - started < 60, "the large request got no response"
        elapsed = time.monotonic() - started
    # Latency would measure the machine rather than the broker. A blocked shard would respond only once, at the end.
    assert responses >= 5, f"{responses} responses to another client during the {elapsed:.2f} s of the large request"

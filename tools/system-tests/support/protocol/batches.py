"""Encodes record batches with arbitrary, also invalid, field values, and decodes batches strictly.

Layout (magic 2): base_offset i64, length i32, leader_epoch i32, magic i8, crc u32, attributes i16,
last_offset_delta i32, base_timestamp i64, max_timestamp i64, producer_id i64, producer_epoch i16, base_sequence i32,
record_count i32, records. The CRC-32C covers everything that follows it.
"""

import gzip
import struct
import time

from support.protocol.codec import DecodeError, Reader, uvarint

HEADER = struct.Struct(">qiibIhiqqqhii")
LENGTH_END, CRC_END = 12, 21
GZIP, SNAPPY, LZ4, ZSTD = 1, 2, 3, 4
LOG_APPEND_TIME, TRANSACTIONAL, CONTROL = 8, 16, 32


def _crc_table():
    table = []
    for number in range(256):
        for _ in range(8):
            number = number >> 1 ^ (0x82F63B78 if number & 1 else 0)
        table.append(number)
    return table


CRC_TABLE = _crc_table()


def crc32c(data):
    crc, table = 0xFFFFFFFF, CRC_TABLE
    for byte in data:
        crc = crc >> 8 ^ table[(crc ^ byte) & 255]
    return crc ^ 0xFFFFFFFF


def varint(number):
    """Encodes a signed integer as a zigzag varint."""
    return uvarint(number << 1 ^ number >> 63)


def nullable(data):
    return varint(-1) if data is None else varint(len(data)) + data


def record(index, value=b"value", key=b"key", timestamp=0, headers=None):
    """Encodes one record. `headers` is a list of (key, value) pairs, or raw bytes to use in their place."""
    if not isinstance(headers, bytes):
        headers = headers or []
        headers = varint(len(headers)) + b"".join(nullable(name) + nullable(content) for name, content in headers)
    return framed(b"\0" + varint(timestamp) + varint(index) + nullable(key) + nullable(value) + headers)


def framed(body):
    """Prefixes the body of a record with its length."""
    return varint(len(body)) + body


def now_ms():
    return int(time.time() * 1000)


def batch(records, **fields):
    """Encodes a batch from a list of encoded records, or from raw bytes.

    The header fields, including `length` and `crc`, are valid unless `fields` overrides them. `compress` is a function
    that is applied to the encoded records.
    """
    count = fields.pop("count", None)
    if not isinstance(records, bytes):
        count = len(records) if count is None else count
        records = b"".join(records)
    compress = fields.pop("compress", None)
    payload = compress(records) if compress else records
    timestamp_ms = fields.pop("timestamp", None)
    timestamp_ms = now_ms() if timestamp_ms is None else timestamp_ms
    length, crc = fields.pop("length", None), fields.pop("crc", None)
    data = (
        bytearray(
            HEADER.pack(
                fields.pop("base_offset", 0),
                HEADER.size - LENGTH_END + len(payload) if length is None else length,
                fields.pop("leader_epoch", -1),
                fields.pop("magic", 2),
                0,
                fields.pop("attributes", 0),
                fields.pop("last_delta", count - 1),
                timestamp_ms,
                fields.pop("max_timestamp", timestamp_ms),
                fields.pop("producer", -1),
                fields.pop("epoch", -1),
                fields.pop("sequence", -1),
                count,
            )
        )
        + payload
    )
    assert not fields, f"unknown fields: {fields}"
    struct.pack_into(">I", data, CRC_END - 4, crc32c(data[CRC_END:]) if crc is None else crc)
    return bytes(data)


def valid_batch(count=3, value=b"value", **fields):
    """Encodes a valid batch of `count` records."""
    return batch([record(index, value) for index in range(count)], **fields)


def gzipped(data):
    return gzip.compress(data, 1)


def snappy_literal(data):
    """Encodes `data` as a raw Snappy block of one literal."""
    return uvarint(len(data)) + b"\xfc" + struct.pack("<I", len(data) - 1) + data


def lz4_stored(data):
    """Encodes at most 64 KiB as an LZ4 frame of one uncompressed block."""
    return bytes.fromhex("04224d18604082") + struct.pack("<I", len(data) | 1 << 31) + data + bytes(4)


def zstd_frame(*parts):
    """Encodes a Zstandard frame. A part is at most 128 KiB of bytes, or the length of a run of zeros."""
    blocks, limit = [], 128 << 10
    for part in parts:
        if isinstance(part, bytes):
            blocks.append((len(part) << 3, part))
        else:
            blocks += [(min(limit, part - start) << 3 | 2, b"\0") for start in range(0, part, limit)]
    blocks[-1] = (blocks[-1][0] | 1, blocks[-1][1])
    return bytes.fromhex("28b52ffd0038") + b"".join(header.to_bytes(3, "little") + body for header, body in blocks)


# A function for each codec that produces a valid stream without a third-party package.
COMPRESSORS = {0: bytes, GZIP: gzipped, SNAPPY: snappy_literal, LZ4: lz4_stored, ZSTD: zstd_frame}


def zeros_batch(value_bytes, **fields):
    """Encodes a small zstd batch of one record whose value consists of `value_bytes` zeros."""
    head = bytes(3) + nullable(b"key") + varint(value_bytes)
    # The last zero is the number of headers.
    payload = zstd_frame(varint(len(head) + value_bytes + 1) + head, value_bytes + 1)
    return batch(payload, count=1, attributes=ZSTD, **fields)


def with_valid_crc(data):
    """Returns the batch with its CRC recomputed."""
    data = bytearray(data)
    struct.pack_into(">I", data, CRC_END - 4, crc32c(data[CRC_END:]))
    return bytes(data)


def decode_batches(data):
    """Decodes the records field of a Fetch response. Raises `DecodeError` if a batch is truncated or corrupt."""
    decoded, position = [], 0
    while position < len(data):
        if len(data) - position < HEADER.size:
            raise DecodeError(f"{len(data) - position} trailing bytes")
        (
            base,
            length,
            epoch,
            magic,
            crc,
            attributes,
            last_delta,
            first_ms,
            max_ms,
            producer,
            producer_epoch,
            sequence,
            count,
        ) = HEADER.unpack_from(data, position)
        encoded = data[position : position + LENGTH_END + length]
        if len(encoded) != LENGTH_END + length:
            raise DecodeError(f"batch {base} is truncated: {len(encoded)} of {LENGTH_END + length} bytes")
        if magic != 2 or crc32c(encoded[CRC_END:]) != crc:
            raise DecodeError(f"batch {base}: magic {magic}, crc {crc:08x}")
        decoded.append(
            {
                "base": base,
                "next": base + last_delta + 1,
                "epoch": epoch,
                "attributes": attributes,
                "first_ms": first_ms,
                "max_ms": max_ms,
                "producer": producer,
                "producer_epoch": producer_epoch,
                "sequence": sequence,
                "count": count,
                "payload": encoded[HEADER.size :],
                "bytes": len(encoded),
            }
        )
        position += len(encoded)
    return decoded


def decode_records(decoded_batch):
    """Decodes an uncompressed or gzip batch into (key, value, timestamp) tuples, or raises `DecodeError`."""
    codec = decoded_batch["attributes"] & 7
    payload = decoded_batch["payload"]
    if codec == GZIP:
        payload = gzip.decompress(payload)
    elif codec != 0:
        raise DecodeError(f"unsupported codec {codec}")
    reader, records = Reader(payload), []
    for index in range(decoded_batch["count"]):
        inner = Reader(reader.take(reader.varlong()))
        inner.take(1)
        timestamp_ms, delta = inner.varlong(), inner.varlong()
        if delta != index:
            raise DecodeError(f"record {index} has delta {delta}")
        key, value = _nullable(inner), _nullable(inner)
        for _ in range(inner.varlong()):
            if _nullable(inner) is None:
                raise DecodeError("a header without a key")
            _nullable(inner)
        inner.expect_end()
        records.append((key, value, decoded_batch["first_ms"] + timestamp_ms))
    reader.expect_end()
    return records


def _nullable(reader):
    length = reader.varlong()
    return None if length == -1 else reader.take(length)

"""Random mutations of valid frames."""

import struct

from support.protocol.codec import uvarint

EXTREME_COUNTS = (
    struct.pack(">i", 2**31 - 1),
    struct.pack(">i", -1),
    struct.pack(">i", -(2**31)),
    struct.pack(">h", -1),
    struct.pack(">h", 32_767),
    b"\xff\xff\xff\xff\x0f",
    b"\xff\xff\xff\xff\xff\x01",
    b"\xff" * 10,
    b"\x80" * 10,
    b"\x80\x80\x80\x80\x08",
    bytes(4),
    bytes(1),
    struct.pack(">i", 1 << 20),
    uvarint(1 << 20),
)


def mutate(rng, data):
    """Applies up to three random mutations to a frame, and usually corrects its length prefix."""
    data = bytearray(data[4:])
    for _ in range(rng.choice((1, 1, 1, 2, 3))):
        at = rng.randrange(8, len(data)) if len(data) > 8 else 0
        # Most mutations keep the length, because the others tend to be rejected before any field is validated.
        kind = rng.choice((0, 0, 0, 1, 1, 2, 3, 4, 5, 6))
        if kind == 0 and data:
            data[at % len(data)] ^= 1 << rng.randrange(8)
        elif kind == 1 and data:
            data[at % len(data)] = rng.choice((0, 1, 2, 127, 128, 255))
        elif kind == 2:
            false_length = rng.choice(EXTREME_COUNTS)
            data[at : at + len(false_length)] = false_length
        elif kind == 3:
            data[at:at] = rng.choice(EXTREME_COUNTS)
        elif kind == 4:
            del data[at : at + rng.randint(1, 8)]
        elif kind == 5:
            data += rng.randbytes(rng.randint(1, 30))
        else:
            piece = data[at : at + rng.randint(1, 30)]
            where = rng.randrange(len(data) + 1)
            data[where:where] = piece
    length = len(data) if rng.random() < 0.95 else max(0, len(data) + rng.randint(-9, 9))
    return struct.pack(">i", length) + bytes(data)


def mutate_tls_record(rng, record):
    """Like `mutate`, for a TLS record with its five-byte header."""
    frame = mutate(rng, bytes(4) + record[5:])
    return record[:3] + frame[2:]

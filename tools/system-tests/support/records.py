"""Numbered records with realistic, compressible content: slices of this repository's sources.

A record's value starts with its number, so a consumer can verify each record without remembering what was produced.
"""

import time

from support.environment import REPOSITORY
from support.wait import sleep_until

SOURCE_DIRS = ["docs", "engine", "protocol", "remote", "metrics", "tools"]
KEYS = 1000
TEXT_STEP = 263
BURST_RECORDS = 1000
BURST_INTERVAL = 0.05


def _load_text():
    paths = [
        path
        for directory in SOURCE_DIRS
        for path in sorted((REPOSITORY / directory).rglob("*"))
        if path.suffix in (".rs", ".md", ".py")
    ]
    # Console tools separate records with line breaks and keys with tabs, so the text contains neither.
    text = " ".join(" ".join(path.read_text(encoding="utf-8") for path in paths).replace("\0", " ").split())
    assert len(text) > 1_000_000
    return text


TEXT = _load_text()


def text_slice(number, length):
    start = number * TEXT_STEP % (len(TEXT) - length)
    return TEXT[start : start + length]


def partition_of(number, partitions):
    """Maps all records with the same key to the same partition."""
    return number % KEYS % partitions


class Record:
    """The record with a given number. Its value has 200 to 500 characters."""

    __slots__ = ("number", "key", "value", "headers")

    def __init__(self, number):
        self.number = number
        self.key = f"key-{number % KEYS}".encode()
        self.value = f"{number:08d} {text_slice(number, 200 + number % 300)}".encode()
        self.headers = [("number", str(number).encode()), ("text", "Wörter".encode())]


def total_value_bytes(count):
    return sum(len(Record(number).value) for number in range(count))


def bursts(count):
    """Yields `count` records in lists of 1,000, at most 20 lists per second."""
    due = time.monotonic()
    for first in range(0, count, BURST_RECORDS):
        sleep_until(due)
        due = max(due, time.monotonic() - 1) + BURST_INTERVAL
        yield [Record(number) for number in range(first, min(first + BURST_RECORDS, count))]


class RecordVerifier:
    """Checks that a consumer gets records 0 to `count` - 1 exactly once, unchanged and in order per partition."""

    def __init__(self, count, headers=None):
        self.count = count
        # The headers of every record, for clients that cannot set them per record.
        self.headers = headers
        self.numbers = set()
        self.last = {}

    def add(self, partition, offset, key, value, headers):
        number = int(value[:8])
        expected = Record(number)
        assert (key, value, headers) == (expected.key, expected.value, self.headers or expected.headers)
        assert number not in self.numbers, f"record {number} is a duplicate"
        self.numbers.add(number)
        last_number, last_offset = self.last.get(partition, (-1, -1))
        assert number > last_number and offset == last_offset + 1, f"partition {partition} is out of order"
        self.last[partition] = (number, offset)

    def is_complete(self):
        return len(self.numbers) >= self.count

    def assert_complete(self, partitions):
        assert sorted(self.numbers) == list(range(self.count))
        assert len(self.last) == partitions

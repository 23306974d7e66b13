"""Parses WAL objects in the embedded bucket and their records in `__remote_wal_log_metadata`."""

import contextlib
import itertools
import struct
from pathlib import Path
from typing import NamedTuple

from support.confluent import read_topic

METADATA_TOPIC = "__remote_wal_log_metadata"
OBJECT_CREATED = 0
FILL_FLAG = 2
# An object's header consists of 32 bytes, the slice table and a trailer. The parts other than the table have 60 bytes.
SLICE_TABLE_POSITION = 32
FIXED_HEADER_BYTES = 60
SLICE_ENTRY = struct.Struct("<16siiqqQQIqBIq")


class Slice(NamedTuple):
    """The records of one partition in a WAL object."""

    topic_id: bytes
    partition: int
    leader_epoch: int
    base_offset: int
    next_offset: int
    start_position: int
    end_position: int

    def has_same_leader_epoch(self, other):
        return self[:3] == other[:3]


def parse_slices(header):
    """Returns no slices for a fill object, which holds a second copy of records for a new replica."""
    if int.from_bytes(header[10:12], "little") & FILL_FLAG:
        return []
    count = (int.from_bytes(header[12:16], "little") - FIXED_HEADER_BYTES) // SLICE_ENTRY.size
    positions = (SLICE_TABLE_POSITION + index * SLICE_ENTRY.size for index in range(count))
    return [Slice(*SLICE_ENTRY.unpack_from(header, position)[:7]) for position in positions]


def object_files(cluster, node=None):
    """Returns the WAL objects of one broker, or of all, in the order of their streams."""
    return [path for path in cluster.bucket_files() if ("/wal/" if node is None else f"/wal/{node}/") in path]


def slices_in_bucket(cluster):
    """Returns (file, slice) for every slice in the bucket."""
    slices = []
    for path in object_files(cluster):
        # Retention may delete the object at any time.
        with contextlib.suppress(FileNotFoundError):
            slices += [(path, entry) for entry in parse_slices(Path(path).read_bytes())]
    return slices


def read_metadata_topic(cluster):
    """Returns a list of the created (object, slice) pairs and a set of the deleted (object, end position) pairs."""
    created, deleted, deleted_objects = [], set(), set()
    for message in read_topic(cluster, METADATA_TOPIC):
        name, value = message.key()[1:], message.value()
        if message.key()[0] == OBJECT_CREATED:
            created += [(name, entry) for entry in parse_slices(value)]
        elif end_positions := struct.unpack_from(f">{int.from_bytes(value[:4], 'big')}I", value, 4):
            deleted |= {(name, position) for position in end_positions}
        else:
            deleted_objects.add(name)
    return created, deleted | {(name, entry.end_position) for name, entry in created if name in deleted_objects}


def assert_no_overlapping_slices(cluster):
    """Asserts that no offset of a leader epoch is in two objects, in the bucket or in the metadata topic."""
    for slices in (slices_in_bucket(cluster), read_metadata_topic(cluster)[0]):
        assert len(slices) > 10
        for (first_object, first), (second_object, second) in itertools.pairwise(
            sorted(slices, key=lambda pair: pair[1])
        ):
            if first.has_same_leader_epoch(second):
                assert first.next_offset <= second.base_offset, f"{first_object} overlaps {second_object}"


def offset_gaps(slices):
    """Returns the offset ranges between consecutive slices of the same leader epoch."""
    return [
        (first.next_offset, second.base_offset)
        for first, second in itertools.pairwise(sorted(slices))
        if first.has_same_leader_epoch(second) and first.next_offset < second.base_offset
    ]

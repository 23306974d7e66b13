"""Assertions that several protocol test files share."""

from support.protocol import batches
from support.protocol.client import EARLIEST


def assert_log_is_valid(client, topic, partition=0):
    """Asserts that the log consists of valid batches with contiguous offsets. Returns the number of batches."""
    offset, end, count = (
        client.list_offset(topic, EARLIEST, partition)["offset"],
        client.end_offset(topic, partition),
        0,
    )
    while offset < end:
        entry = client.fetch(topic, offset, partition)
        assert entry["error"] == 0, f"fetch at {offset}: {entry['error']}"
        fetched = batches.decode_batches(entry["records"])
        assert fetched and fetched[0]["base"] == offset, f"no batch at offset {offset}; the log ends at {end}"
        for batch in fetched:
            assert batch["base"] == offset and batch["count"] == batch["next"] - batch["base"], (
                f"batch at {offset}: {batch}"
            )
            if batch["attributes"] & 7 in (0, batches.GZIP):
                batches.decode_records(batch)
            offset, count = batch["next"], count + 1
    return count

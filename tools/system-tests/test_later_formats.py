"""Data of a later release gets a message that names its version, and is not touched."""

import shutil
import struct

import pytest

from recordings import RecordedCluster
from support.cluster import CONTROLLER, CommandError
from support.process import START_TIMEOUT
from support.protocol.batches import crc32c

METADATA_LOG = "__cluster_metadata-0"
VERSION = 77
RECORD_HEADER = struct.Struct(">II")


def checksummed(body):
    return body + struct.pack(">I", crc32c(body))


def raise_version(data, magic):
    """Changes the version of a file or an object that ends with its checksum."""
    assert data.startswith(magic)
    return checksummed(magic + struct.pack(">H", VERSION) + data[len(magic) + 2 : -4])


def snapshot(data):
    return raise_version(data, b"SKSN")


def image_in_snapshot(data):
    start = data.index(b"SKIM")
    return checksummed(data[:start] + raise_version(data[start:-4], b"SKIM"))


def replace_record(data, start, change):
    """Changes the body of a record of the metadata log, but not its length."""
    length, _ = RECORD_HEADER.unpack_from(data, start)
    end = start + RECORD_HEADER.size + length
    body = change(data[end - length : end])
    return data[:start] + RECORD_HEADER.pack(length, crc32c(body)) + body + data[end:]


def segment_header(data):
    return replace_record(data, 0, lambda body: body[:5] + struct.pack(">H", VERSION) + body[7:])


def last_command(data):
    # The command follows the kind of the record, the log ID and the kind of the payload.
    start = data.rindex(b"SKCM") - 18 - RECORD_HEADER.size
    return replace_record(data, start, lambda body: body[:18] + raise_version(body[18:], b"SKCM"))


def last_journal_record(data):
    start = data.rindex(data[:8])
    end = start + 33 + int.from_bytes(data[start + 13 : start + 17], "big")
    checked = bytes([VERSION]) + data[start + 13 : end]
    return data[: start + 8] + struct.pack(">I", crc32c(checked)) + checked + data[end:]


def first(old):
    """Changes the version in a text file, which is the last character of the first occurrence of `old`."""
    return lambda data: data.replace(old.encode(), f"{old[:-1]}{VERSION}".encode(), 1)


def files_of(directory):
    """Leaves out the traces of the temporary files and objects with which a node tests its disks and its stores."""
    paths = [path for path in directory.rglob("*") if "probe" not in path.relative_to(directory).parts]
    return {path: path.is_dir() or (path.stat().st_size, path.stat().st_mtime_ns) for path in paths}


@pytest.mark.parametrize(
    ("node", "pattern", "change"),
    [
        (CONTROLLER, f"{METADATA_LOG}/snapshot-*", snapshot),
        (CONTROLLER, f"{METADATA_LOG}/snapshot-*", image_in_snapshot),
        (CONTROLLER, f"{METADATA_LOG}/*.log", segment_header),
        (CONTROLLER, f"{METADATA_LOG}/*.log", last_command),
        (CONTROLLER, f"{METADATA_LOG}/known-voters", first("0")),
        (CONTROLLER, "meta.properties", first("version=1")),
        (1, "meta.properties", first("version=1")),
        (1, "metadata-seen", first("version=1")),
        (1, "journal.*/00.journal", last_journal_record),
        (2, ".kafka_cleanshutdown", first('"version":0')),
    ],
)
def test_node_does_not_start_on_a_later_version(sandbox, node, pattern, change):
    cluster = RecordedCluster(sandbox)
    cluster.unpack("level-1")
    path = max(cluster.log_dir(node).glob(pattern))
    path.write_bytes(change(path.read_bytes()))
    before = files_of(cluster.data_dir)
    assert cluster.start(node).wait(START_TIMEOUT) == 1
    assert f"version {VERSION}" in cluster.log(node)
    assert files_of(cluster.data_dir) == before


@pytest.mark.parametrize("kind", ["metadata", "offsets", "logs"])
def test_restore_fails_on_backups_of_a_later_version(sandbox, kind):
    cluster = RecordedCluster(sandbox)
    cluster.unpack("level-1")
    for node in cluster.nodes:
        shutil.rmtree(cluster.log_dir(node))
    paths = list(cluster.data_dir.glob(f"bucket/*/backups/*/*/{kind}/**/=*"))
    # The older backups of the metadata stay readable, and must not be used instead.
    for path in [max(paths, key=lambda path: path.name)] if kind == "metadata" else paths:
        path.write_bytes(raise_version(path.read_bytes(), b"SAKIABAK"))
    before = files_of(cluster.data_dir)
    with pytest.raises(CommandError, match=f"version {VERSION} of the backup"):
        cluster.restore()
    assert files_of(cluster.data_dir) == before

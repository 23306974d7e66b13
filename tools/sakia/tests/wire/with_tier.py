"""Tiered storage: a Java consumer reads a topic from its beginning while segments roll, are copied to the slow store and leave the disks.

What it gets is compared with what was written, byte by byte; what it cost stands under its name. Then a second leader serves the same.
"""

import hashlib
import math
import os
import pathlib
import sys
import threading
import time

sys.path[:0] = [os.path.join(os.path.dirname(os.path.abspath(__file__)), os.pardir, "java")]

from confluent_kafka import Consumer, Producer

from cluster import Cluster, arguments, wait_for
from object_path import VERBS
from records import TEXT
from tool import Tool

ARGUMENTS = arguments()
TOPIC = "cold"
METADATA = "__remote_log_metadata"
VALUE_BYTES = 4_000
# The first ones leave the disks; the others are written, a hundred at a time, while all are read.
FIRST, ALL = 6_000, 12_000
HUNDREDS_PER_SECOND = 5
SETTINGS = ["remote.log.manager.task.interval.ms=500", "log.retention.check.interval.ms=500"]
CONFIGS = {"remote.storage.enable": "true", "segment.bytes": 2 << 20, "local.retention.bytes": 4 << 20}
# GETs of `sakia dev` itself, which measures the bucket before brokers use it, and bytes of each.
OF_DEV = 6, 400_000


def value(number):
    start = (number * 263) % (len(TEXT) - VALUE_BYTES)
    return f"{number:08d} {TEXT[start:start + VALUE_BYTES - 9]}"


def digest(lines):
    hashed = hashlib.sha256()
    for line in lines:
        hashed.update(line.encode() + b"\n")
    return hashed.hexdigest()


def produce(cluster, numbers, pause=0.0):
    """With a pause in seconds after each hundred."""
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "acks": "all", "enable.idempotence": True, "linger.ms": 5})
    for number in numbers:
        while True:
            try:
                producer.produce(TOPIC, value=value(number).encode(), partition=0)
                break
            except BufferError:
                producer.poll(0.1)
        producer.poll(0)
        if pause and number % 100 == 99:
            time.sleep(pause)
    assert producer.flush(60) == 0


def first_local(cluster, node):
    """Offset at which a broker's disk begins."""
    return int(os.path.basename(cluster.segments(node, TOPIC, 0)[0]).removesuffix(".log"))


def read(cluster, client, count):
    """Kafka's own console consumer, from the first record on."""
    tool = Tool(pathlib.Path(ARGUMENTS.kafka_libs), cluster.bootstrap)
    out = tool.run("consumer.ConsoleConsumer", "--topic", TOPIC, "--from-beginning", "--max-messages", str(count), "--timeout-ms", "60000",
                   "--command-property", f"client.id={client}")
    lines = out.splitlines()
    assert len(lines) == count, f"{len(lines)} of {count} records came"
    assert digest(lines) == digest(value(number) for number in range(count)), "other records than those that were written"


def offset(cluster, special):
    """What Kafka's tool says of one of its special timestamps; None where it says nothing."""
    tool = Tool(pathlib.Path(ARGUMENTS.kafka_libs), cluster.bootstrap)
    row = tool.run("GetOffsetShell", "--topic", TOPIC, "--time", special).strip()
    return int(row.rsplit(":", 1)[1]) if row else None


def check_offsets(cluster):
    """Both tiers overlap, and hold everything (once nobody writes)."""
    earliest, local, tiered, pending, latest = (
        offset(cluster, special) for special in ("earliest", "earliest-local", "latest-tiered", "earliest-pending-upload", "latest"))
    assert earliest == 0 and 0 < local <= tiered + 1 == pending <= latest == ALL, (earliest, local, tiered, pending, latest)
    check_status(cluster, local, pending)


def check_status(cluster, local, pending):
    """`sakia tier status` tells what Kafka's tool does, and the metrics pages."""
    [told] = cluster.tool("tier", "status", "--bootstrap-server", cluster.bootstrap)
    expected = {"topic": TOPIC, "partition": 0, "first_offset": 0, "end_offset": pending, "log_start_offset": 0, "local_start_offset": local}
    assert expected.items() <= told.items(), f"{told}, not {expected}"

    def is_shown():
        """A copy that ended with its leader may be deleted meanwhile."""
        size, count = (cluster.metric(f'kafka_server_brokertopicmetrics_remotelog{name}{{topic="{TOPIC}"}}')
                       for name in ("sizebytes", "metadatacount"))
        return size == told["bytes"] and 0 < told["segments"] <= count <= told["segments"] + told["unfinished"]

    wait_for(f"the leader shows the bytes and segments of {told}", is_shown, 10)
    half = cluster.tool("cost", "clients", cluster.metrics_options()[0], "--bootstrap-server", cluster.bootstrap)
    assert half["brokers_left_out"] == 1, half


def leave(cluster):
    """Tiering stops: what the store held is gone, what the disks hold is read. That is to be said."""
    why = refusal(cluster, "config", "alter", TOPIC, "remote.storage.enable=false", "--bootstrap-server", cluster.broker(1))
    assert "set remote.log.delete.on.disable=true as well" in why, why
    alter = ["--alter", "--entity-type", "topics", "--entity-name", TOPIC, "--add-config"]
    tool = Tool(pathlib.Path(ARGUMENTS.kafka_libs), cluster.bootstrap)
    tool.run("kafka.admin.ConfigCommand", *alter, "remote.storage.enable=false,remote.log.delete.on.disable=true")
    wait_for("the log starts where the disks begin", lambda: offset(cluster, "earliest") > 0, 30)
    assert offset(cluster, "earliest") == offset(cluster, "earliest-local") and offset(cluster, "latest-tiered") is None


def bill(cluster, *options):
    return cluster.tool("cost", "clients", *options, *cluster.metrics_options(), "--bootstrap-server", cluster.bootstrap)


def check_bill(cluster, client):
    """`sakia cost clients` tells what stands on the metrics pages."""
    told = bill(cluster)
    of_client = [reader for reader in told["readers"] if reader["client_id"] == client and reader["topic"] == TOPIC]
    assert [reader["bytes"] for reader in of_client] == [charged(cluster, "bytes", client)], told
    assert told["total_dollars"] >= of_client[0]["dollars"] > 0, told


def refusal(cluster, *words):
    """Why a tool does not do what it is told."""
    try:
        return f"it does: {cluster.tool(*words)}"
    except AssertionError as error:
        return str(error)


def check_group_bill(cluster, client):
    """A group pays for whoever calls himself as its member does."""
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "payers", "client.id": client,
                         "enable.auto.commit": False, "auto.offset.reset": "earliest"})
    consumer.subscribe([TOPIC])
    message = consumer.poll(60)
    assert message and not message.error(), "the group's member reads nothing"
    rows = []

    def is_charged():
        """The member may still read ahead."""
        rows[:] = [row for row in bill(cluster, "--by-group")["readers"] if row["groups"] == "payers"]
        charges = charged(cluster, "bytes", client), charged(cluster, "cost_usd", client)
        return rows and rows[0]["bytes"] == charges[0] > 0 and math.isclose(rows[0]["dollars"], charges[1])

    wait_for("the group is charged with what its member has read", is_charged, 30)
    consumer.close()
    print(f"the group has cost {rows[0]['dollars']:.6f} dollars")


def check_ledger(cluster):
    """What clients and the brokers for their own purposes have read is what the bucket has sent, to the request and to the byte."""
    sums = []

    def is_equal():
        clients = [cluster.metric(f"kafka_server_remote_fetch_{name}_total") for name in ("requests", "bytes")]
        by_purpose = [cluster.by_label(name, "purpose") for name in (VERBS["get"], "sakia_wal_store_received_bytes_total")]
        own = [sum(count for purpose, count in counts.items() if purpose != "tier_read") for counts in by_purpose]
        ledger = cluster.ledger()
        billed = [sum(ledger["get"].values()) - OF_DEV[0], ledger["bytes_out"] - math.prod(OF_DEV)]
        sums[:] = clients, own, billed
        return all(clients) and all(own) and [sum(both) for both in zip(clients, own)] == billed

    try:
        wait_for("GETs and bytes of clients and own purposes are those of the ledger", is_equal, 30)
    except AssertionError as error:
        raise AssertionError(f"{error}: {sums}") from None
    print("GETs and bytes of clients, of own purposes, of the ledger:", *sums)


def mend(cluster):
    """A segment is damaged by hand: that is noticed, and its leader copies again what its disk has."""
    url = f"s3://sakia-wal/dev-tier?endpoint=http://127.0.0.1:{cluster.base}&region=us-east-1&path-style=true"
    store = [url, "--bootstrap-server", cluster.bootstrap]
    os.environ.update(AWS_ACCESS_KEY_ID="sakia", AWS_SECRET_ACCESS_KEY="sakia-secret")

    def is_whole():
        try:
            return cluster.tool("tier", "verify", *store)
        except AssertionError:
            return None

    wait_for("the store is what brokers take it for", is_whole, 30)
    refused = refusal(cluster, "tier", "repair", url.replace("/dev-tier", "/another"), *store[1:])
    assert "is this remote.log.storage.url" in refused, refused
    folder = pathlib.Path(cluster.data) / "bucket" / "buckets"
    newest = max(path for path in folder.rglob("*") if path.is_file() and "dev-tier" in str(path) and "contents" in path.name)
    newest.unlink()
    # A bucket may list for a moment what is gone: that also befalls old segments.
    wait_for("the contents of a segment are missed", lambda: not is_whole(), 20)
    assert cluster.tool("tier", "repair", *store, "--dry-run")["repairs"] and not is_whole()
    repaired = cluster.tool("tier", "repair", *store)["repairs"]
    assert repaired and all(line.endswith("copied again") for line in repaired), repaired
    wait_for("the segment stands again", is_whole, 30)
    read(cluster, "after-repair", ALL)

    # Of the first one no disk has anything left: it is not given up for the loss of a small object.
    first = min(path for path in folder.rglob("*") if path.is_file() and "dev-tier" in str(path) and "contents" in path.name)
    kept = first.read_bytes()
    first.write_bytes(bytes(len(kept)))
    refused = refusal(cluster, "tier", "repair", *store)
    assert "1 segments cannot be read" in refused and "--accept-loss" in refused, refused
    first.write_bytes(kept)
    wait_for("the first segment stands as before", is_whole, 30)


def forget(cluster):
    """The first events of the metadata topic are deleted: tools read what there is."""
    asked = ["--bootstrap-server", cluster.bootstrap]

    def first_segments():
        return [segment for partition in range(len(cluster.topic(METADATA))) for segment in cluster.segments(1, METADATA, partition)
                if os.path.basename(segment) == f"{0:020}.log"]

    written = first_segments()
    cluster.tool("config", "alter", METADATA, "retention.ms=1", *asked)
    wait_for("events are deleted", lambda: len(first_segments()) < len(written), 30)
    cluster.tool("tier", "status", *asked)


def charged(cluster, name, client):
    return cluster.by_label(f"kafka_server_remote_fetch_{name}_total", "client_id").get(client, 0)


def test(cluster):
    configs = [word for key, value in CONFIGS.items() for word in ("--config", f"{key}={value}")]
    cluster.tool("topic", "create", TOPIC, "--partitions", "1", *configs, "--bootstrap-server", cluster.broker(1))
    cluster.wait_for_topic(TOPIC, 1)
    produce(cluster, range(FIRST))
    wait_for("old segments leave both disks", lambda: min(first_local(cluster, 1), first_local(cluster, 2)) > FIRST // 4, 60)
    local = first_local(cluster, 1)
    writing = threading.Thread(target=produce, args=(cluster, range(FIRST, ALL), 1 / HUNDREDS_PER_SECOND))
    writing.start()
    read(cluster, "while-written", ALL)
    moved = first_local(cluster, 1) - local
    writing.join()
    assert moved > FIRST // 4, f"the border between store and disk moved by {moved} records only while they were read"
    assert charged(cluster, "bytes", "while-written") > first_local(cluster, 1) * VALUE_BYTES // 8, "the store was read for it"
    assert charged(cluster, "requests", "while-written") > 0 and charged(cluster, "cost_usd", "while-written") > 0
    check_bill(cluster, "while-written")
    check_group_bill(cluster, "while-written")
    check_ledger(cluster)
    logs = [name for name in cluster.metrics(1) if name.startswith("kafka_log_log_")]
    assert logs and all('partition="shard-' in name for name in logs), "single partitions are shown only where that is wanted"
    replicas = cluster.by_label("kafka_cluster_partition_replicascount", "topic")
    assert replicas.get(TOPIC) == 2, f"boards find topics in any case: {replicas}"
    leader = cluster.topic(TOPIC)[0]["leader"]
    cluster.kill(leader)
    other = 3 - leader
    wait_for("the other broker leads", lambda: cluster.topic(TOPIC, other)[0]["leader"] == other, 30)
    read(cluster, "after-failover", ALL)
    assert cluster.metric("kafka_server_remote_fetch_bytes_total", [other]) > 0
    cluster.restart(leader)
    check_offsets(cluster)
    mend(cluster)
    leave(cluster)
    forget(cluster)


if __name__ == "__main__":
    UNDER_TEST = Cluster(ARGUMENTS, "tier", 27000, overrides=SETTINGS)
    try:
        test(UNDER_TEST)
        UNDER_TEST.stop()
    except BaseException:
        UNDER_TEST.abandon()
        raise

"""The owners of the bill, compared with the bucket's ledger and the bytes that the kernel has sent."""

import os
import re
import subprocess

import pytest
from confluent_kafka import Producer

from support.cluster import EmbeddedBucketCluster
from support.console import ConsoleBrowser
from support.environment import require_program
from support.replication import NO_FALLBACK
from support.wait import eventually
from test_console_topics import create, inspect
from test_rebalance import RunbookCluster

pytestmark = pytest.mark.full

GIB = 1 << 30
CROSS_ZONE_DOLLARS = 0.02 / GIB
REQUEST_DOLLARS = {"put": 1.13e-6, "list": 1.13e-6, "get": 3e-8, "head": 3e-8}
MEGABYTES = {("direct", "checkout"): 30, ("direct", "search"): 10, ("bucket", "checkout"): 10, ("bucket", "search"): 20}


def produce(cluster, topic, client_id, megabytes):
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "client.id": client_id, "acks": "all"})
    for _ in range(2 * megabytes):
        producer.produce(topic, os.urandom(500_000))
    assert producer.flush(120) == 0


def bytes_between_brokers(cluster):
    """Returns the bytes in both directions of the connections that each broker has opened to the other."""
    require_program("ss", "apt-get install iproute2")
    total = 0
    for node, other in [(1, 2), (2, 1)]:
        listing = subprocess.check_output(["ss", "-HOtipn", "dport", "=", f":{cluster.port(other)}"], text=True)
        sockets = [line for line in listing.splitlines() if f"pid={cluster.pid(node)}," in line]
        total += sum(int(count) for count in re.findall(r"bytes_(?:acked|received):(\d+)", " ".join(sockets)))
    return total


def test_owners_add_up_to_the_ledger_and_to_the_bytes_of_the_kernel(sandbox):
    config = NO_FALLBACK | {"remote.wal.price.list": "s3-express", "backup.interval.ms": 0, "shards": 1}
    cluster = EmbeddedBucketCluster(sandbox, config).start_all()
    create(cluster, "direct", [[1, 2]], {"remote.wal.storage.enable": "false"})
    create(cluster, "bucket", [[2, 1]])
    cluster.wait_for_isr(["direct", "bucket"])
    for (topic, client_id), megabytes in MEGABYTES.items():
        produce(cluster, topic, client_id, megabytes)

    def check():
        bill, ledger = cluster.admin("cost", "explain"), cluster.ledger()
        owners = {(it["topic"], it["client_id"]): it for it in bill["owners"]}
        assert sum(it["total"]["so_far"] for it in owners.values()) == pytest.approx(bill["total"]["so_far"])
        print(ledger, bill["causes"])
        requests = sum(sum(ledger[verb].values()) * price for verb, price in REQUEST_DOLLARS.items())
        # Objects are stored for an hour.
        transfer = (ledger["bytes_in"] * (0.0032 + 0.11 / 720) + ledger["bytes_out"] * 0.0006) / GIB
        for topic, part, dollars in [
            ("direct", "replication", bytes_between_brokers(cluster) * CROSS_ZONE_DOLLARS),
            ("bucket", "wal", requests + transfer),
        ]:
            shares = {client: megabytes for (name, client), megabytes in MEGABYTES.items() if name == topic}
            for client, megabytes in shares.items():
                expected = dollars * megabytes / sum(shares.values())
                print(topic, client, owners[topic, client][part]["so_far"] / expected)
                assert owners[topic, client][part]["so_far"] == pytest.approx(expected, rel=0.05)

    eventually(check, 30, (KeyError,))
    browser = ConsoleBrowser(sandbox, cluster)
    browser.visit("/cost", tab="owners")
    assert browser.rows(".tabs ~ .card")[0][1:3] == ["checkout", "direct"]
    inspect(browser, "cost-owners")


def test_rebalance_is_counted_once_and_changes_no_monthly_figure(sandbox):
    cluster = RunbookCluster(sandbox, NO_FALLBACK | {"remote.wal.price.list": "s3-express"}).start_all()
    cluster.create_topic("orders", 6)
    produce(cluster, "orders", "checkout", 60)
    cluster.add_broker(4)
    before = cluster.admin("cost", "explain")
    cluster.run("cluster", "rebalance", "--throttle", "1GB", "--yes")

    def check():
        after = cluster.admin("cost", "explain")
        [copied] = [line["sakia"] for line in after["lines"] if line["item"] == "new_replicas"]
        assert copied["per_month"] == pytest.approx(copied["so_far"]) and copied["so_far"] > 0
        assert after["avoided"]["so_far"] == pytest.approx(before["avoided"]["so_far"], rel=0.02)
        assert after["saving"]["so_far"] == pytest.approx(before["saving"]["so_far"], rel=0.05)

    eventually(check, 30, (ValueError,))

"""The console's pages for topics, records, groups and reassignments. The last test kills a broker."""

import html
import json
import re
import ssl
import struct

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from support.cluster import EmbeddedBucketCluster, s3_url
from support.confluent import open_consumer
from support.console import ConsoleClient
from support.protocol import batches
from support.protocol.samples import find_coordinator
from support.security import SecuredCluster
from support.wait import eventually, wait_for

HOSTILE = "</td></pre><script>alert(1)</script>\"'><img src=x>{{ 7*7 }}{% raw %}\u202e"
SHOWN = HOSTILE.replace("\u202e", "\\u202E")
MEMBERS = "[aria-label='Members']"
ORDERS = 120
START_MS = 1_700_000_000_000
TIMEOUT = 60


class TieredWalCluster(EmbeddedBucketCluster):
    def node_config(self, node):
        return super().node_config(node) | {
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.url": s3_url(self.base_port, "cold"),
            "remote.log.metadata.topic.num.partitions": 1,
            "remote.log.metadata.topic.replication.factor": 2,
            "remote.log.manager.task.interval.ms": 300,
            "log.retention.check.interval.ms": 300,
            "log.cleaner.backoff.ms": 300,
            "offsets.topic.num.partitions": 2,
            "broker.session.timeout.ms": 9000,
        }


def create(cluster, topic, assignments=([1],), configs=None):
    with cluster.connect() as client:
        client.create_topic_and_wait(topic, assignments, configs)


def append(cluster, topic, *encoded, partition=0):
    """Appends batches to a partition that broker 1 leads."""
    with cluster.connect() as client:
        for batch in encoded:
            assert client.produce(topic, batch, partition=partition)["error"] == 0


def call_coordinator(cluster, group, name, version, **values):
    with cluster.connect() as client:
        node = wait_for("a coordinator", lambda: find_coordinator(client, group), TIMEOUT)
    with cluster.connect(node) as client:
        return client.call(name, version, group=group, **values)


def commit(cluster, group, topic, offsets):
    topics = [{"name": topic, "partitions": [{"index": index, "offset": at} for index, at in enumerate(offsets)]}]

    def is_committed():
        response = call_coordinator(cluster, group, "OffsetCommit", 8, topics=topics)
        return all(entry["error"] == 0 for entry in response["topics"][0]["partitions"])

    wait_for("the commit", is_committed, TIMEOUT)


def table_rows(page):
    """Returns the text of the cells of all body rows in HTML."""
    rows = re.findall(r"<tr>(.*?)</tr>", re.sub(r"<thead>.*?</thead>", "", page, flags=re.S), re.S)
    cells = [re.findall(r"<t[dh]\b[^>]*>(.*?)</t[dh]>", row, re.S) for row in rows]
    return [[" ".join(html.unescape(re.sub("<[^>]*>", "", cell)).split()) for cell in row] for row in cells]


def walk(client, label, **params):
    """Follows the link `label` through the record browser, and returns the partition and offset of every record."""
    page, seen = client.page("/records", **params), []
    for _ in range(100):
        seen += [(int(row[0]), int(row[1].replace(",", ""))) for row in table_rows(page)]
        link = re.search(f'href="([^"]*)">{label}<', page)
        if not link:
            return seen
        page = client.page(html.unescape(link[1]))
    raise AssertionError(f"the {label} links do not end")


def inspect(browser, name):
    """Checks that no client has added an element to the page and that it is accessible, and takes its screenshots."""
    assert browser.texts("main script, main img") == []
    assert browser.evaluate("document.documentElement.scrollWidth <= innerWidth")
    browser.screenshots(name)
    browser.assert_accessible()


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """Record N of `orders` is in partition N % 3, and one second newer than the previous record."""
    cluster = TieredWalCluster(module_sandbox).start_all()
    create(cluster, "orders", [[1, 2], [2, 1], [1, 2]], {"retention.ms": -1})
    producer = Producer({"bootstrap.servers": cluster.bootstrap})
    for number in range(ORDERS):
        value = json.dumps({"id": number, "items": [{"sku": "A-17", "quantity": 2}], "total": 19.5})
        fields = {"partition": number % 3, "timestamp": START_MS + number * 1000, "headers": {"source": "checkout"}}
        producer.produce("orders", value, f"order-{number}", **fields)
    assert producer.flush(TIMEOUT) == 0
    commit(cluster, "billing", "orders", [40, 30, 5])
    return cluster


def test_pages_show_offsets_records_and_lag(client):
    def check():
        assert table_rows(client.page("/topics", q="orders"))[0][:5] == ["orders", "Healthy", "3", "2", "120"]
        partitions = table_rows(client.page("/topic", name="orders"))
        assert partitions[1][:7] == ["1", "Healthy", "2", "2, 1", "2, 1", "0", "40"]
        assert table_rows(client.page("/groups", q="bill"))[0][4:7] == ["0", "orders", "45"]
        lags = [row[:5] for row in table_rows(client.page("/group", id="billing", sort="-lag"))]
        assert lags[0][:2] == ["orders", "45"]
        assert lags[1:3] == [["orders", "2", "5", "40", "35"], ["orders", "1", "30", "40", "10"]]
        in_order = [(number % 3, number // 3) for number in range(ORDERS)]
        assert walk(client, "Older", topic="orders") == in_order[::-1]
        assert walk(client, "Newer", topic="orders", time=START_MS + 50_000) == in_order[50:]
        assert walk(client, "Newer", topic="orders", partition=1, offset=7) == in_order[1::3][7:]

    eventually(check, TIMEOUT)


@pytest.mark.full
@pytest.mark.parametrize(
    ("path", "params", "status"),
    [
        ("/topic", {"name": "missing"}, 404),
        ("/topic", {"name": "orders", "tab": "other"}, 400),
        ("/group", {"id": "missing"}, 404),
        ("/records", {"topic": "orders", "partition": 3}, 404),
        ("/records", {"topic": "orders", "before": "-1:0"}, 404),
        ("/records", {"topic": "orders", "before": "0"}, 400),
        ("/records", {"topic": "orders", "offset": -1}, 400),
        ("/records", {"topic": "orders", "time": "soon"}, 400),
        ("/records", {"topic": "orders", "time": 2**63 - 1}, 200),
        ("/records", {"topic": "orders", "from": f"0:{-(2**63)},1:{2**63 - 1}"}, 200),
    ],
)
def test_parameters_are_validated(client, path, params, status):
    assert client.get(path, **params).status == status


@pytest.mark.full
def test_topics_are_searched_sorted_and_paginated(cluster, browser):
    create(cluster, "wide", [[1]] * 120)
    create(cluster, "direct", [[1, 2]], {"remote.wal.storage.enable": "false"})
    browser.visit("/topics", sort="-partitions")
    assert [row[0] for row in browser.rows()] == ["wide", "orders", "direct"]
    browser.click("Local size")
    assert browser.rows()[0][0] == "orders"
    browser.visit("/topics", internal="true")
    assert "__consumer_offsets" in browser.text()
    inspect(browser, "topics")
    browser.fill(q="WID")
    browser.click("Search")
    assert len(browser.rows()) == 1
    browser.click("wide")
    browser.click("Last")
    assert [int(row[0]) for row in browser.rows()] == list(range(100, 120))
    browser.visit("/topic", name="direct")
    assert browser.rows()[0][-1] == "Direct topic_disabled" and "remote.wal.storage.enable=true" in browser.text()
    browser.visit("/topic", name="orders")
    inspect(browser, "topic")
    browser.click("Configs")
    assert browser.rows()[0][:3] == ["retention.ms", "-1", "Topic override"]
    assert ["segment.bytes", "1073741824 (1 GiB)", "Default"] in browser.rows()
    inspect(browser, "topic-configs")
    browser.click("Records")
    browser.evaluate("document.querySelector('details').open = true")
    assert '"items": [\n    {\n      "sku": "A-17"' in browser.text("details") and "checkout" in browser.text("details")
    inspect(browser, "records")
    browser.fill(partition=2, offset=38)
    browser.click("Show records")
    assert [row[3] for row in browser.rows()] == ["order-116", "order-119"]


@pytest.mark.full
def test_hostile_records_and_configs_are_shown_as_text(cluster, browser):
    hostile = HOSTILE.encode()
    create(cluster, "hostile", configs={"max.message.bytes": 4 << 20, "preferred.leader.racks": HOSTILE})
    large = batches.record(0, b'"' * 20_000, b"<" * 32_000, headers=[(b"'" * 999, b"&" * 999)] * 60)
    append(cluster, "hostile", *[batches.batch([large])] * 25)
    browser.visit("/records", topic="hostile")
    browser.click("24")
    assert "truncated" in browser.text() and re.search(r"\b\d+ of 60", browser.text())
    values = [hostile, b"\xff\xfe\x00<b>", None, b"", b"x" * 1_000_000, b"[" * 50_000 + b"]" * 50_000]
    records = [batches.record(index, value, hostile, 0, [(hostile, value)]) for index, value in enumerate(values)]
    compressed = [
        batches.valid_batch(1, b"codec %d" % codec, attributes=codec, compress=compress)
        for codec, compress in batches.COMPRESSORS.items()
    ]
    append(cluster, "hostile", batches.batch(records), batches.zeros_batch(64 << 20), *compressed)
    browser.visit("/records", topic="hostile", offset=25)
    rows = browser.rows()
    assert rows[0][3:5] == [SHOWN, SHOWN]
    assert [row[4] for row in rows[1:4]] == ["ff fe 00 3c 62 3e", "Tombstone", "empty"]
    assert rows[4][5] == "977 KiB" and "decompresses to more than 8 MiB" in rows[6][3]
    assert [row[4] for row in rows[7:]] == [f"codec {codec}" for codec in batches.COMPRESSORS]
    browser.evaluate("[...document.querySelectorAll('details')].slice(0, 2).forEach(it => it.open = true)")
    inspect(browser, "records-hostile")
    browser.click("25")
    assert browser.texts("main pre") == [SHOWN, SHOWN]
    inspect(browser, "record")
    browser.visit("/topic", name="hostile", tab="configs")
    assert ["preferred.leader.racks", SHOWN] in [row[:2] for row in browser.rows()]
    assert walk(ConsoleClient(cluster), "Older", topic="hostile") == [(0, offset) for offset in range(36, -1, -1)]


@pytest.mark.full
def test_aborted_records_are_marked_and_an_open_transaction_is_named(cluster, client):
    create(cluster, "payments")
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "transactional.id": "payments"})
    producer.init_transactions(TIMEOUT)
    for value, end in [("a", producer.commit_transaction), ("b", producer.abort_transaction), ("c", producer.flush)]:
        producer.begin_transaction()
        producer.produce("payments", value)
        assert producer.flush(TIMEOUT) == 0
        end(TIMEOUT)
    page = client.page("/records", topic="payments")
    assert [(row[1], row[4].split(" Value")[0]) for row in table_rows(page)] == [("2", "Aborted b"), ("0", "a")]
    assert "open transaction at offset 4" in page


@pytest.mark.full
def test_browser_pages_through_tiered_and_compacted_logs(cluster, client):
    small_segments = {"internal.segment.bytes": 20_000}
    create(cluster, "cold", configs=small_segments | {"remote.storage.enable": "true", "local.retention.bytes": 1})
    append(cluster, "cold", *[batches.valid_batch(10, b"v" * 900)] * 12)
    cluster.wait_until_segments_are_deleted([(1, "cold", 0)], TIMEOUT)
    assert walk(client, "Older", topic="cold") == [(0, offset) for offset in range(119, -1, -1)]
    assert re.fullmatch(r"[\d.]+ KiB", table_rows(client.page("/topics", q="cold"))[0][6])

    commit(cluster, "archive", "cold", [15])
    age = table_rows(client.page("/group", id="archive"))[-1][5]
    assert re.fullmatch(r"(≥ )?([\d.]+ m?s|\d min.*)", age), "tiered records are dated by their segments"
    assert age.removeprefix("≥ ") != "0 s"

    create(cluster, "sparse", configs=small_segments | {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0})
    for number in range(30):
        records = [batches.record(index, b"", b"%d" % number if index == 0 else b"hot") for index in range(1000)]
        append(cluster, "sparse", batches.batch(records))

    def check():
        first = [offset for _, offset in walk(client, "Older", topic="sparse", before="0:28000")]
        assert first == list(range(27_000, -1, -1000))

    eventually(check, TIMEOUT)


@pytest.mark.full
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_members_and_assignments_of_both_protocols(cluster, browser, protocol):
    group = f"shipping-{protocol}"
    commit(cluster, group, "orders", [10, 99])
    with open_consumer(cluster.bootstrap, group, {"group.protocol": protocol, "client.id": "worker-1"}) as consumer:
        consumer.subscribe(["orders"])
        wait_for("an assignment", lambda: [consumer.poll(0.1), len(consumer.assignment())][1] == 3, TIMEOUT)

        def check():
            browser.visit("/groups", topic="orders")
            rows = [(row[1], row[2], row[4], row[5]) for row in browser.rows() if row[0] == group]
            assert rows == [("Stable", protocol.capitalize(), "1", "30 to 110")]

        eventually(check, TIMEOUT)
        browser.click(group)
        _, member, *partitions = browser.rows()
        assert (member[0], member[4], member[5]) == ("worker-1", "3", "orders 0–2")
        lags = [row[2:5] for row in partitions]
        assert lags == [["10", "40", "30"], ["99", "40", "0 to 40"], ["—", "40", "0 to 40"]]
        inspect(browser, f"group-{protocol}")
    browser.visit("/groups", topic="direct")
    assert "No groups" in browser.text()


@pytest.mark.full
def test_hostile_groups_are_shown_as_text_within_the_weight_limit(cluster, browser):
    for group in [HOSTILE, "..", *(f"~{number}" + '"' * (300 if number % 2 else 1000) for number in range(60))]:
        commit(cluster, group, "orders", [2**63 - 1])
    protocols = [{"name": HOSTILE, "metadata": b""}]
    join = {"session": 300_000, "instance": "a", "protocol_type": "consumer", "protocols": protocols}
    joined = call_coordinator(cluster, HOSTILE, "JoinGroup", 5, **join)
    topics = [(b"orders", [-1, 1, 1, 2**31 - 1]), (b"<" * 32_000, [0] * 10_000)]
    assignment = struct.pack(">hi", 0, len(topics)) + b"".join(
        struct.pack(f">h{len(name)}si{len(indexes)}i", len(name), name, len(indexes), *indexes)
        for name, indexes in topics
    )
    sync = {"generation": joined["generation"], "member": joined["member"], "instance": "a"}
    assignments = [{"id": joined["member"], "assignment": assignment}]
    assert call_coordinator(cluster, HOSTILE, "SyncGroup", 3, **sync, assignments=assignments)["error"] == 0
    with open_consumer(cluster.bootstrap, "..", {"client.id": HOSTILE + "<" * 32_000}) as consumer:
        consumer.subscribe(["orders"])
        wait_for("an assignment", lambda: [consumer.poll(0.1), consumer.assignment()][1], TIMEOUT)
        browser.visit("/groups", q="~")
        assert len(browser.rows()) == 50
        browser.visit("/groups")
        inspect(browser, "groups")
        browser.click("..")
        assert browser.rows(MEMBERS)[0][0].startswith(HOSTILE[:50])
        inspect(browser, "group-hostile")
    browser.visit("/groups")
    browser.click(SHOWN)
    assert SHOWN in browser.text("h1") and browser.rows(MEMBERS)[0][4:] == ["1", "orders 1"]
    assert browser.texts("main script, main img") == []


@pytest.mark.full
def test_reassignment_shows_the_progress_of_the_new_replica(cluster, browser):
    browser.visit("/reassignments")
    assert "No reassignments in progress" in browser.text()
    create(cluster, "moving", configs={"follower.replication.throttled.replicas": "*"})
    append(cluster, "moving", *[batches.valid_batch(10, b"v" * 10_000)] * 50)
    throttle = {"name": "follower.replication.throttled.rate", "operation": 0, "value": "1000"}
    with cluster.connect(2) as admin:
        resources = [{"type": 4, "name": "2", "configs": [throttle]}]
        assert admin.call("IncrementalAlterConfigs", 1, resources=resources)["results"][0]["error"] == 0
        topics = [{"name": "moving", "partitions": [{"index": 0, "replicas": [2]}]}]
        assert admin.call("AlterPartitionReassignments", 0, topics=topics)["topics"][0]["partitions"][0]["error"] == 0

    def check():
        browser.visit("/reassignments")
        assert [row[:5] for row in browser.rows()] == [["moving", "0", "1", "2", "1"]]
        assert re.search(r"of 4\.\d+ MiB, \d+ offsets behind", browser.text())

    eventually(check, TIMEOUT)
    inspect(browser, "reassignments")
    browser.click("moving")
    assert browser.rows()[0][1] == "Healthy" and "Reassigning" in browser.text()


@pytest.mark.full
def test_pages_obey_acls(sandbox):
    cluster = SecuredCluster(sandbox, {"offsets.topic.num.partitions": 2}).start_all()
    config = cluster.client_config("admin")
    for topic in ("readable", "described", "secret"):
        cluster.create_topic(topic, 1)
        producer = Producer(config)
        producer.produce(topic, f"value of {topic}")
        assert producer.flush(TIMEOUT) == 0
    for group in ("visible", "hidden"):
        consumer = Consumer(config | {"group.id": group})
        consumer.commit(offsets=[TopicPartition(topic, 0, 0) for topic in ("readable", "secret")], asynchronous=False)
        consumer.close()
    for operation, kind, name in [
        ("describe", "--topic", "described"),
        ("describe", "--group", "visible"),
        ("read", "--topic", "readable"),
    ]:
        cluster.admin("acl", "create", "--principal", "alice", "--operation", operation, kind, name)
    alice = ConsoleClient(cluster, tls=ssl.create_default_context(cafile=cluster.ca.certificate))
    alice.log_in("alice", cluster.passwords["alice"])

    def check():
        assert "value of readable" in alice.page("/records", topic="readable")
        for sort in ("name", "size"):
            assert {row[0] for row in table_rows(alice.page("/topics", internal=1, sort=sort))} == {
                "described",
                "readable",
            }
        assert [(row[0], *row[5:7]) for row in table_rows(alice.page("/groups"))] == [("visible", "readable", "1")]

    eventually(check, TIMEOUT)
    assert "secret" not in alice.page("/group", id="visible")
    assert "/records" not in alice.page("/topic", name="described")
    denied = ["/topic?name=readable&tab=configs", "/records?topic=described", "/reassignments"]
    assert [link for link in denied if alice.get(link).status != 403] == []
    hidden = ["/topic?name=secret", "/topic?name=none", "/groups?topic=secret", "/group?id=hidden", "/group?id=none"]
    assert [link for link in hidden if alice.get(link).status != 404] == []


@pytest.mark.full
def test_pages_name_a_killed_broker_and_show_the_rest(cluster, browser):
    create(cluster, "split", [[1], [2]])
    append(cluster, "split", batches.valid_batch(3))
    commit(cluster, "survivor", "split", [1, 0])
    cluster.kill(2)
    for path, params in [("/topics", {}), ("/topic", {"name": "split"}), ("/records", {"topic": "split"})]:
        browser.visit(path, **params)
        assert re.search("broker 2 is missing|no available leader", browser.text(".notice"))
    assert len(browser.rows()) == 3

    def check():
        browser.visit("/groups", q="survivor")
        assert [row[6] for row in browser.rows()] == ["≥ 2"]
        browser.visit("/topics", unhealthy="true")
        rows = {row[0]: row[1:] for row in browser.rows()}
        assert "split" in rows
        assert rows["split"][:4] == ["1 offline", "2", "1", "≥ 3"] and rows["orders"][0] == "3 under-replicated"
        assert "__consumer_offsets Internal" in rows

    eventually(check, TIMEOUT)
    inspect(browser, "topics-degraded")
    browser.click("split")
    assert browser.rows()[1][:8] == ["1", "Offline", "None", "2", "None", "—", "—", "—"]
    inspect(browser, "topic-degraded")

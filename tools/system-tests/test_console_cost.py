"""The cost page of the console. The tests share a cluster, and the last one kills a broker."""

import os

import pytest
from confluent_kafka import Producer

from support import cost_attribution
from support.console import ConsoleBrowser
from support.cost_attribution import READ_STRIDE, TINY_SEGMENTS_TOPIC, UNUSUAL_CLIENT_IDS, fetch_as
from support.protocol import batches
from support.wait import eventually

pytestmark = pytest.mark.full

MARKUP = '<img src="http://127.0.0.1:9/x" onerror="alert(1)">\u202e'
# These readers fill more than a page, with IDs that grow when they are escaped.
CLIENT_IDS = [*UNUSUAL_CLIENT_IDS, MARKUP, *(f"{number:02}" + "\x01" * 250 for number in range(50))]
BREAKDOWN = ".tabs ~ .card:not(:last-child)"


def produce(client, topic, size, count):
    batch = batches.batch([batches.record(0, os.urandom(size))])
    for _ in range(count):
        assert client.produce(topic, batch, acks=-1)["error"] == 0


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = module_sandbox.dev_cluster(
        {"remote.log.manager.task.interval.ms": 300, "log.retention.check.interval.ms": 300}
    )
    tiered = {"remote.storage.enable": "true", "internal.segment.bytes": 5_000, "local.retention.bytes": 1}
    with cluster.connect() as client:
        client.create_topic_and_wait("orders", [[1, 2]], {})
        client.create_topic_and_wait(TINY_SEGMENTS_TOPIC, [[1, 2]], tiered)
        cluster.wait_for_isr(["orders", TINY_SEGMENTS_TOPIC])
        produce(client, TINY_SEGMENTS_TOPIC, 4_000, READ_STRIDE * len(CLIENT_IDS) + 2)
        cluster.wait_until_segments_are_deleted([(1, TINY_SEGMENTS_TOPIC, 0)], 180)
        for index, client_id in enumerate(CLIENT_IDS):
            assert fetch_as(client, client_id, TINY_SEGMENTS_TOPIC, index * READ_STRIDE)
    return cluster


def dollars(text):
    return float(text.removeprefix("$").replace(",", "").split()[0])


def assert_page_agrees_with_the_command(browser, cluster, verdict):
    browser.visit("/cost")
    bill = cluster.admin("cost", "explain")
    assert browser.evaluate("document.querySelector('#verdict').dataset.verdict") == bill["verdict"] == verdict
    # The average falls while the cluster is idle.
    monthly = pytest.approx(abs(bill["saving"]["per_month"]), rel=0.05)
    assert dollars(browser.text("#verdict .headline-value")) == monthly
    browser.visit("/")
    assert dollars(browser.text("#saving .headline-value")) == monthly
    browser.visit("/cost")


def test_small_objects_lose_money_and_the_page_says_what_to_change(browser, cluster):
    eventually(lambda: assert_page_agrees_with_the_command(browser, cluster, "loses"), 30)
    assert "break-even throughput" in browser.text("#verdict") and "remote.wal.adaptive" in browser.text("#verdict")
    browser.screenshots("cost-loses")


def test_large_objects_save_money(browser, cluster):
    with cluster.connect() as client:
        produce(client, "orders", 900_000, 100)
    eventually(lambda: assert_page_agrees_with_the_command(browser, cluster, "saves"), 30)
    assert "Uploading WAL objects" in browser.text(BREAKDOWN)
    prices = browser.rows(".card:last-child")
    assert "S3 Express One Zone" in prices[0][0] and prices[0][1:3] == ["2", "$0.00113"]
    assert "S3 Standard" in prices[1][0] and prices[1][1:3] == ["2", "$0.005"]
    browser.screenshots("cost")
    browser.assert_accessible()


def test_topics_share_the_cost_and_the_saving(browser):
    browser.visit("/cost")
    browser.click("By topic")
    rows = browser.rows(BREAKDOWN)
    assert {row[0] for row in rows} == {"orders", TINY_SEGMENTS_TOPIC, "__remote_log_metadata"}
    assert [dollars(row[5]) for row in rows] == sorted((dollars(row[5]) for row in rows), reverse=True)
    assert "The cluster, and deleted topics" in browser.text(BREAKDOWN)
    browser.screenshots("cost-topics")
    browser.visit("/cost", tab="topics", q="RECORD_")
    assert [row[0] for row in browser.rows(BREAKDOWN)] == [TINY_SEGMENTS_TOPIC]


def test_client_in_another_zone_is_named_with_its_cost(browser, cluster):
    client_id = "ingest,az=az2"
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "client.id": client_id})
    producer.produce("orders", os.urandom(100_000))
    assert producer.flush(60) == 0

    def assert_named():
        browser.visit("/cost", tab="zones")
        assert [row[1:3] + row[5:] for row in browser.rows(BREAKDOWN)] == [[client_id, "orders", "writes across zones"]]
        [row] = cluster.admin("cost", "clients")["cross_zone"]
        assert (row["client_id"], row["cause"]) == (client_id, "produce") and row["dollars"]["so_far"] > 0

    eventually(assert_named, 30)
    browser.screenshots("cost-zones")
    browser.assert_accessible()


def test_hostile_client_ids_are_escaped_and_paginated(browser, cluster):
    requests = cluster.metric(f"{cost_attribution.METRIC_PREFIX}requests_total")
    browser.visit("/cost", tab="clients", sort="name")
    rows = browser.rows(BREAKDOWN)
    assert len(rows) == 50
    browser.click("Next")
    rows += browser.rows(BREAKDOWN)
    assert sum(int(row[3]) for row in rows) == requests
    assert any(row[1].startswith("<img src=") and row[1].endswith("\\u202E") for row in rows)
    assert browser.texts("main img") == []
    browser.screenshots("cost-clients")
    browser.assert_accessible()
    for tab, name in [("principals", "User:ANONYMOUS"), ("reads", TINY_SEGMENTS_TOPIC)]:
        browser.visit("/cost", tab=tab)
        assert [row[:2] for row in browser.rows(BREAKDOWN)] == [[name, f"{requests:,.0f}"]]
    browser.visit("/cost", status=400, tab=MARKUP)


def test_reads_that_are_not_attributed_are_not_shown_as_zero(sandbox):
    cluster = sandbox.dev_cluster({"remote.log.metrics.cost.attribution.enabled": "false"})
    browser = ConsoleBrowser(sandbox, cluster)
    browser.visit("/cost", tab="clients")
    assert "Too little traffic" in browser.text("#verdict")
    assert "Not measured" in browser.text(BREAKDOWN) and "attribution.enabled=true" in browser.text(BREAKDOWN)
    browser.screenshots("cost-empty")


def test_killed_broker_makes_the_bill_partial(browser, cluster):
    cluster.kill(2)
    browser.visit("/cost")
    assert "Partial" in browser.text("#verdict") and "roker 2" in browser.text(".notice")

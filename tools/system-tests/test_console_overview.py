"""The overview, the brokers and the remote WAL in the console, compared with a known load and known failures."""

import os
import re
import ssl
import time

import pytest
from confluent_kafka import Producer

from support.cluster import BROKERS, CONTROLLER
from support.console import ConsoleBrowser, ConsoleClient, crawl
from support.security import SecuredCluster
from support.wait import eventually, wait_for

RECORD_BYTES = 10_000
FACTORS = {"B": 1, "kB": 1e3, "MB": 1e6, "": 1, "k": 1e3}
# The length of an interval in the charts of the default time range, in seconds.
INTERVAL = 5


def produce(cluster, records, topic="orders", pause=0):
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "acks": "all"})
    for number in range(records):
        producer.produce(topic, os.urandom(RECORD_BYTES), partition=number % 2)
        time.sleep(pause)
    assert producer.flush(60) == 0


def tiles(browser):
    return dict(zip(browser.texts(".tile dt"), browser.texts(".tile .value"), strict=True))


def line(browser, title, index=0):
    """Returns the formatted values of a line of a chart, with an empty string for a gap."""
    chart = f"[...document.querySelectorAll('.chart')].find(it => it.querySelector('h3').innerText === '{title}')"
    return browser.evaluate(f"{chart}.querySelectorAll('[data-values]')[{index}]?.dataset.values ?? ''").split("|")


def integral(rates):
    matches = [re.fullmatch(r"<?([\d.,]+) ?(\w*)/s", rate) for rate in rates if rate]
    assert all(matches), rates
    return sum(float(match[1].replace(",", "")) * FACTORS[match[2]] for match in matches) * INTERVAL


def wait_until_idle(browser):
    def is_idle():
        browser.visit("/")
        return line(browser, "Throughput")[-2:] == ["0 B/s"] * 2

    wait_for("two intervals without traffic", is_idle, 90)


def start(sandbox):
    cluster = sandbox.dev_cluster({"offsets.topic.num.partitions": 2})
    cluster.create_topic("orders", 2)
    return cluster


def test_pages_show_the_health_and_the_metrics_of_the_brokers(sandbox):
    cluster = start(sandbox)
    produce(cluster, 2)
    client = ConsoleClient(cluster)
    wait_for("the bill", lambda: "Too little traffic" in client.page("/"), 30)
    assert "Needs attention" not in client.page("/")
    wait_for("a healthy cluster", lambda: ">Healthy<" in client.page("/"), 30)
    assert all("2 of 2" in client.page("/", range=name) for name in ("5m", "15m", "1h"))
    assert client.page("/wal").count("wal0 available") == len(BROKERS)
    assert "Online" in client.page("/broker", id=2)
    requests = [("/", {"range": "1y"}), ("/broker", {"id": -1}), ("/broker", {"id": 9}), ("/wal", {"reason": "x"})]
    assert [client.get(path, **params).status for path, params in requests] == [400, 400, 404, 400]


@pytest.mark.full
def test_charts_and_tables_match_a_known_load(sandbox):
    cluster = start(sandbox)
    cluster.create_topic("direct", 2, {"remote.wal.storage.enable": "false"})
    browser = ConsoleBrowser(sandbox, cluster)
    wait_until_idle(browser)
    records = 2_000
    produce(cluster, records, pause=0.01)
    wait_until_idle(browser)
    assert integral(line(browser, "Throughput")) == pytest.approx(records * RECORD_BYTES, rel=0.02)
    assert integral(line(browser, "Records")) == pytest.approx(records, rel=0.02)
    assert line(browser, "Throughput")[0] == "", "the time before the start is a gap, not zero"
    assert any(line(browser, "Produce latency", 1)) and line(browser, "Produce latency", 1)[-1] == ""
    browser.visit("/")
    saving = cluster.admin("cost", "explain")["saving"]["per_month"]
    amount, outcome = re.search(r"\$([\d.]+) (saved|lost) per month", browser.text("#saving")).groups()
    assert float(amount) * (1 if outcome == "saved" else -1) == pytest.approx(saving, rel=0.1)
    assert browser.text("#health .headline-value") == "Healthy"

    browser.evaluate("document.querySelector('.chart-plot').focus()")
    browser.press(*["ArrowLeft"] * 4)
    assert browser.texts(".chart dd")[0] == line(browser, "Throughput")[-5]
    assert re.fullmatch(r"\d\d:\d\d:\d\d UTC", browser.texts(".chart-time")[0])
    browser.screenshots("overview")
    browser.assert_accessible()
    browser.click("15 min")
    assert browser.location() == "/?range=15m" and "−15m" in browser.text()

    browser.visit("/wal", range="1h")
    objects = sum(int(row[1].replace(",", "")) for row in browser.rows("[aria-label='Objects by size']"))
    assert objects == pytest.approx(cluster.metric("sakia_wal_objects_total"), abs=4)
    browser.click("Topic disabled")
    assert [row[:2] for row in browser.rows("[aria-label='Partitions on direct replication']")] == [
        ["direct", "0"],
        ["direct", "1"],
    ]
    browser.visit("/wal", reason="topic_disabled")
    browser.screenshots("wal")
    browser.assert_accessible()

    browser.visit("/brokers", sort="-id")
    rows = browser.rows("[aria-label='Brokers']")
    assert [row[0].split("\n")[0] for row in rows] == ["Broker 2", "Broker 1"] and "—" not in str(rows)
    assert [int(row[5]) for row in rows] == [2, 2], "each leads one partition of the two topics"
    browser.screenshots("brokers")
    browser.click("Broker 1")
    shards = browser.rows("[aria-label='Shards']")
    assert sum(int(row[3]) for row in shards) == cluster.metric("sakia_shard_partitions", [1])
    assert ["offsets.topic.num.partitions", "2", "Static"] in browser.rows("[aria-label='Configs']")
    assert integral(line(browser, "Records")) == pytest.approx(records / 2, rel=0.02)
    browser.screenshots("broker")
    browser.assert_accessible()


@pytest.mark.full
def test_failures_change_the_verdict_and_are_explained(sandbox):
    cluster = start(sandbox)
    browser = ConsoleBrowser(sandbox, cluster)

    def wait_for_text(path, selector, text):
        wait_for(f"{text!r} on {path}", lambda: browser.visit(path) and text in browser.text(selector), 90)

    with cluster.bucket_fault("error503"):

        def shows_failure():
            produce(cluster, 2)
            browser.visit("/wal")
            return "Upload late" in browser.text() and tiles(browser)["Failed requests"] not in ("0", "—")

        wait_for("the failed uploads", shows_failure, 90)
        assert "orders" in browser.text("[aria-label='Partitions on direct replication']")
        browser.screenshots("wal-failing")
    wait_for_text("/", "#health", "Healthy")

    cluster.admin("topic", "create", "single", "--partitions", 2, "--replication-factor", 1)
    cluster.wait_for_topic("single", 2)
    cluster.kill(2)
    wait_for_text("/", "#health", "down or still starting: broker 2.")
    assert "Unhealthy" in browser.text("#health") and "Partial" in browser.text("#saving")
    assert tiles(browser)["Brokers"] == "1 of 2" and int(tiles(browser)["Offline"]) >= 1
    assert "The charts do not include broker 2 after " in browser.text()
    browser.screenshots("overview-killed")
    browser.assert_accessible()
    browser.visit("/brokers")
    killed = browser.rows("[aria-label='Brokers']")[1]
    assert killed[1] == "Fenced" and killed[6:] == ["—"] * 4
    browser.visit("/broker", id=2)
    assert "The load is unknown" in browser.text()
    browser.screenshots("broker-killed", ["light"])

    cluster.restart(2)
    wait_for_text("/", "#health", "Healthy")
    cluster.kill(CONTROLLER)
    wait_for_text("/", "#health", "No controller is active")


@pytest.mark.full
def test_console_and_its_history_outlast_all_brokers(sandbox):
    cluster = start(sandbox)
    browser, client = ConsoleBrowser(sandbox, cluster), ConsoleClient(cluster)
    wait_until_idle(browser)
    records = 500
    produce(cluster, records)

    def assert_charted():
        browser.visit("/")
        assert integral(line(browser, "Throughput")) == pytest.approx(records * RECORD_BYTES, rel=0.05)

    eventually(assert_charted, 60)
    links = list(crawl(client.page))

    cluster.kill(2)
    wait_for("the loss of broker 2", lambda: browser.visit("/") and "1 of 2" in browser.text(), 60)
    assert_charted()
    browser.screenshots("overview-past-traffic")
    cluster.kill(1)
    assert [link for link in links if client.get(link).status not in (200, 503)] == []
    browser.visit("/topics")
    assert "orders" in browser.text() and browser.texts(".notice")
    browser.screenshots("all-brokers-killed")

    def assert_recovered():
        browser.visit("/topics")
        assert browser.texts(".notice") == []

    for node in BROKERS:
        cluster.restart(node)
    eventually(assert_recovered, 90)
    eventually(assert_charted, 60)


@pytest.mark.full
def test_user_without_describe_on_the_cluster_gets_a_reduced_overview(sandbox):
    cluster = SecuredCluster(sandbox).start_all()
    cluster.create_topic("orders", 3)
    cluster.create_topic("payroll", 2)
    client = ConsoleClient(cluster, tls=ssl.create_default_context(cafile=cluster.ca.certificate))
    client.log_in("alice", cluster.passwords["alice"])
    describe = ("acl", "create", "--principal", "alice", "--operation", "describe")
    cluster.admin(*describe, "--topic", "orders")
    wait_for("the ACL", lambda: "in 1 topic<" in client.page("/"), 30)
    page = client.page("/")
    assert ">Healthy<" in page and "2 of 2" in page and "Throughput" not in page
    assert "Shards" not in client.page("/broker", id=1) and "Controllers" not in client.page("/brokers")
    assert client.get("/wal").status == 403
    assert cluster.metric("sakia_authorization_denials_total") == 0

    cluster.admin(*describe, "--cluster")
    wait_for("the charts", lambda: "Throughput" in client.page("/"), 30)
    wait_for("the shards", lambda: "Shards" in client.page("/broker", id=2), 30)
    assert "need the DescribeConfigs permission" in client.page("/broker", id=2)

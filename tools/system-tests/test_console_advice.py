"""The console's advice: it appears for a real problem, and following it helps."""

import pytest

from support.console import ConsoleBrowser
from support.wait import wait_for

pytestmark = pytest.mark.full

CLIENT_ID = "<b>ingest</b>"
LIMITED = f"Producer {CLIENT_ID} is limited by its 5 requests in flight"


@pytest.fixture
def cluster(sandbox):
    return sandbox.dev_cluster({})


def read_advice(browser):
    """Returns the settings or the command of each advice by its title."""
    browser.visit("/advice")
    entry = "[it.querySelector('h2').innerText, it.querySelector('pre')?.innerText ?? '']"
    return dict(browser.evaluate(f"[...document.querySelectorAll('.advice')].map(it => {entry})"))


def start_producer(kafka_tools, cluster, client_id, throughput, settings=()):
    properties = [f"bootstrap.servers={cluster.bootstrap}", f"client.id={client_id}", *settings]
    load = ["--topic", "orders", "--num-records", 3_000_000, "--record-size", 1_000, "--throughput", throughput]
    return kafka_tools.spawn("ProducerPerformance", *load, "--command-property", *properties)


def wait_for_rate(cluster, client_id):
    def rate():
        return cluster.metric_by_label("sakia_producer_bytes_per_second", "client_id")[client_id]

    return wait_for(f"the rate of {client_id}", rate, 60)


@pytest.mark.serial
def test_default_java_producer_gets_the_batch_size_that_speeds_it_up(sandbox, cluster, kafka_tools):
    cluster.create_topic("orders", 1)
    browser = ConsoleBrowser(sandbox, cluster)
    producers = [start_producer(kafka_tools, cluster, *args) for args in [(CLIENT_ID, -1), ("paced", 100)]]
    wait_for_rate(cluster, "paced")
    settings = wait_for("the advice", lambda: read_advice(browser).get(LIMITED), 60).splitlines()
    # The paced producer can be at its limit while it catches up after its start.
    wait_for("no advice for the paced producer", lambda: "paced" not in " ".join(read_advice(browser)), 30)
    producers[1].assert_running()
    browser.screenshots("advice")
    browser.visit("/")
    assert LIMITED in browser.text()

    # The producer may have started in the middle of the period that the gauge describes.
    first_rate = wait_for_rate(cluster, CLIENT_ID)
    wait_for("the next period", lambda: wait_for_rate(cluster, CLIENT_ID) != first_rate, 30)
    limited_rate = wait_for_rate(cluster, CLIENT_ID)
    for producer in producers:
        producer.kill()
    producer = start_producer(kafka_tools, cluster, "tuned", -1, settings)
    wait_for("a higher rate", lambda: wait_for_rate(cluster, "tuned") > 3 * limited_rate, 60)
    print(f"{limited_rate:.0f} B/s with the defaults, {wait_for_rate(cluster, 'tuned'):.0f} B/s with {settings}")
    producer.kill()
    wait_for("the advice to disappear", lambda: LIMITED not in read_advice(browser), 60)


def test_topic_with_one_replica_is_named_until_it_is_deleted(sandbox, cluster):
    browser, title = ConsoleBrowser(sandbox, cluster), "Topics have only one replica"
    assert title not in read_advice(browser)
    cluster.admin("topic", "create", "scratch", "--replication-factor", 1)
    wait_for("the advice", lambda: title in read_advice(browser), 30)
    assert "This affects scratch." in browser.text()
    cluster.admin("topic", "delete", "scratch", "--yes")
    wait_for("the advice to disappear", lambda: title not in read_advice(browser), 30)

"""The console's pages for throughput, lag, transactions, users, ACLs and quotas, and the commands that they suggest."""

import contextlib
import re
import shlex
import subprocess
import threading
import time

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from support.console import ConsoleBrowser
from support.environment import binary
from support.security import SecuredCluster
from support.wait import eventually, wait_for

pytestmark = pytest.mark.full

HOSTILE = "-<img src=x>'\"; $(touch x) `id` \\  {{ 7*7 }}\u202e"
SHOWN = HOSTILE.replace("\u202e", "\\u202E").replace("  ", " ")
DAY_MS = 86_400_000
TIMEOUT = 60
PHONE = 390


def commit(cluster, group, **offsets):
    with contextlib.closing(Consumer(cluster.client_config("admin") | {"group.id": group})) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, at) for topic, at in offsets.items()], asynchronous=False)


@contextlib.contextmanager
def traffic(cluster, client_id, topic, record_bytes):
    """Produces 20 records per second."""
    producer, stop = Producer(cluster.client_config("admin") | {"client.id": client_id}), threading.Event()

    def produce():
        while not stop.wait(0.05 - time.monotonic() % 0.05):
            producer.produce(topic, b"v" * record_bytes)
            producer.poll(0)

    thread = threading.Thread(target=produce)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def kilobytes(rate):
    return float(rate.removesuffix(" kB/s")) if rate.endswith(" kB/s") else 0


def inspect(browser, name):
    """Checks the page on a desktop and on a phone, where no table may scroll, and takes its screenshots."""
    assert browser.texts("main script, main img") == []
    browser.evaluate("document.querySelector('details')?.setAttribute('open', '')")
    browser.assert_accessible()
    boxes = "[document.documentElement, ...document.querySelectorAll('.table')]"
    for width, screenshot in [(PHONE, f"{name}-phone"), (1280, name)]:
        browser.resize(width)
        browser.screenshots(screenshot)
        assert browser.evaluate(f"{boxes}.every(box => box.scrollWidth <= box.clientWidth)"), screenshot


def commands(browser):
    return browser.evaluate("[...document.querySelectorAll('.commands pre')].map(it => it.textContent)")


def paste(cluster, command, *options):
    """Runs a suggested command in a shell."""
    connection = ["--bootstrap-server", cluster.bootstrap, "--command-config", cluster.admin_properties]
    extra = shlex.join(map(str, [*options, *connection]))
    function = f'sakia() {{ {shlex.quote(str(binary("sakia")))} "$1" "$2" {extra} "${{@:3}}"; }}'
    subprocess.run(["bash", "-c", f"{function}; {command}"], check=True, cwd=cluster.admin_properties.parent)


def wait_for_rows(browser, path, expected, select=lambda row: row[0], **params):
    def check():
        browser.visit(path, **params)
        assert [select(row) for row in browser.rows()] == expected

    eventually(check, TIMEOUT)


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """`ledger` has one record of three days ago and one of a day ago, and `secret` has 500 new ones."""
    internal = {"offsets.topic.num.partitions": 2, "transaction.state.log.num.partitions": 2}
    cluster = SecuredCluster(module_sandbox, internal | {"broker.session.timeout.ms": 30_000}).start_all()
    for topic in ("ledger", "orders", "secret"):
        cluster.create_topic(topic, 1)
    producer = Producer(cluster.client_config("admin"))
    for days in (3, 1):
        producer.produce("ledger", "value", timestamp=int(time.time() * 1000) - days * DAY_MS)
        assert producer.flush(TIMEOUT) == 0
    for _ in range(500):
        producer.produce("secret", "value")
    assert producer.flush(TIMEOUT) == 0
    resources = ["--topic", "ledger", "--topic", "orders", "--group", "mixed", "--transactional-id", "visible"]
    cluster.admin("acl", "create", "--principal", "alice", "--operation", "describe", *resources)
    return cluster


@pytest.fixture(scope="module")
def shared_browser(module_sandbox, cluster):
    return ConsoleBrowser(module_sandbox, cluster, scheme="https")


@pytest.fixture
def browser(shared_browser, cluster):
    log_in(shared_browser, cluster, "admin")
    return shared_browser


def log_in(browser, cluster, user):
    browser.call("Network.clearBrowserCookies")
    browser.log_in(user, cluster.passwords[user])


def test_all_groups_are_sorted_by_lag_in_records_or_in_time(cluster, browser):
    for number in range(55):
        commit(cluster, f"idle-{number:02}", ledger=2)
    commit(cluster, "stopped", ledger=0)
    commit(cluster, "mixed", ledger=1, secret=400)
    commit(cluster, HOSTILE, secret=0)

    def check():
        browser.visit("/groups", sort="-time")
        rows = [(row[0], *row[6:8]) for row in browser.rows()]
        assert rows[:2] == [("stopped", "2", "3 d"), ("mixed", "101", "1 d")]
        assert rows[2][:2] == (SHOWN, "500") and rows[3] == ("idle-00", "0", "0 s")

    eventually(check, TIMEOUT)
    inspect(browser, "groups-by-time")
    browser.click("Lag")
    assert [row[0] for row in browser.rows()[:3]] == [SHOWN, "mixed", "stopped"]
    browser.click("mixed")
    assert browser.texts(".tile .value")[:2] == ["101", "1 d"]

    def is_sampled():
        browser.visit("/group", id="mixed")
        return browser.texts(".chart dd") == ["101", "1 d"]

    wait_for("a sample of the lag", is_sampled, TIMEOUT)
    inspect(browser, "group-lag")

    log_in(browser, cluster, "alice")
    assert "secret" not in browser.visit("/groups")
    assert [(row[0], *row[5:8]) for row in browser.rows()] == [("mixed", "ledger", "1", "1 d")]
    assert "secret" not in browser.visit("/group", id="mixed") and browser.texts(".chart dd") == []


def test_busiest_topics_and_clients_come_first(cluster, browser):
    def check():
        browser.visit("/topics", sort="-in")
        assert [row[0] for row in browser.rows()] == ["secret", "orders", "ledger"]
        assert [kilobytes(row[-2]) for row in browser.rows()] == pytest.approx([200, 21, 0], rel=0.2)
        browser.visit("/clients")
        rows = browser.rows()[:2]
        assert [row[:3] for row in rows] == [[name, "User:admin", "127.0.0.1"] for name in (SHOWN, "checkout")]
        assert [kilobytes(row[4]) for row in rows] == pytest.approx([200, 22], rel=0.2)
        assert float(rows[0][3].removesuffix("/s")) == pytest.approx(20, rel=0.2)

    def check_consumer():
        reader.consume(1000, 1)
        for path, name in [("/topics", "orders"), ("/clients", "reader")]:
            browser.visit(path, sort="-out")
            assert browser.rows()[0][0] == name and kilobytes(browser.rows()[0][-1]) > 0

    with traffic(cluster, HOSTILE, "secret", 10_000), traffic(cluster, "checkout", "orders", 1_000):
        config = cluster.client_config("admin") | {"group.id": "reader", "client.id": "reader"}
        with contextlib.closing(Consumer(config)) as reader:
            reader.assign([TopicPartition("orders", 0, 0)])
            eventually(check_consumer, TIMEOUT)
            eventually(check, TIMEOUT)
        inspect(browser, "clients")
        browser.visit("/topics", sort="-in")
        inspect(browser, "topics-by-rate")
        browser.visit("/brokers")
        inspect(browser, "brokers")
        browser.visit("/")
        assert "in 3 topics" in browser.text()
        log_in(browser, cluster, "alice")
        assert "secret" not in browser.visit("/topics", sort="-in") and kilobytes(browser.rows()[0][-2]) > 0


def test_open_transactions_are_listed_oldest_first(cluster, browser):
    producers = []
    for name in ("committed", HOSTILE, "visible"):
        config = {"transactional.id": name, "transaction.timeout.ms": 600_000}
        producer = Producer(cluster.client_config("admin") | config)
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        for topic in ("orders", "secret"):
            producer.produce(topic, "value")
        assert producer.flush(TIMEOUT) == 0
        producers.append(producer)
    producers[0].commit_transaction(TIMEOUT)
    wait_for_rows(browser, "/transactions", [SHOWN, "visible"])
    assert browser.rows()[1][1:3] == ["Ongoing", "orders, secret"] and browser.rows()[1][5] == "10 min"
    script = f"sakia() {{ printf '%s\\0' \"$@\"; }}; {commands(browser)[0]}"
    arguments = subprocess.run(["bash", "-c", script], check=True, capture_output=True, text=True).stdout
    assert arguments.split("\0") == ["transaction", "abort", "--", HOSTILE, ""]
    inspect(browser, "transactions")
    log_in(browser, cluster, "alice")
    assert "secret" not in browser.visit("/transactions")
    assert [row[:3] for row in browser.rows()] == [["visible", "Ongoing", "orders"]]


def test_command_of_an_acl_deletes_only_that_acl(cluster, browser):
    acl = ["acl", "create", f"--principal=User:{HOSTILE}", "--operation=read", f"--group={HOSTILE}"]
    for variant in ([], ["--prefixed"], ["--deny"], ["--host=10.0.0.0/8"]):
        cluster.admin(*acl, *variant)
    for remaining in (4, 3, 2, 1):
        wait_for_rows(browser, "/acls", [True] * remaining, lambda row: SHOWN in row[0] and SHOWN in row[2], q="img")
        command = commands(browser)[0]
        if remaining == 4:
            browser.visit("/acls")
            inspect(browser, "acls")
        paste(cluster, command, "--yes")
    wait_for_rows(browser, "/acls", ["User:alice"] * 4 + ["User:console"] * 3, sort="principal")


def test_users_are_listed_without_secrets_and_their_commands_work(cluster, browser):
    cluster.admin("user", "create", "billing", "--generate-password", "--mechanism", "SCRAM-SHA-512")
    paste(cluster, shlex.join(["sakia", "user", "create", "--generate-password", "--", HOSTILE]))
    wait_for_rows(browser, "/users", [SHOWN, "billing"])
    assert browser.rows()[1] == ["billing", "SCRAM-SHA-512 4,096 iterations", "Commands"]
    inspect(browser, "users")
    change, delete = commands(browser)[:2]
    paste(cluster, change, "--generate-password")
    paste(cluster, delete, "--yes")
    wait_for_rows(browser, "/users", ["billing"])


def test_commands_of_a_quota_change_and_delete_it(cluster, browser):
    cluster.admin("quota", "set", "--default-user", f"--client-id={HOSTILE}", "--producer-byte-rate", "10MB/s")
    cluster.admin("quota", "set", "--user", "billing", "--request-percentage", "12.5")
    wait_for_rows(browser, "/quotas", [["Request percentage", "12.5"]], lambda row: row[1:3], q="bill")
    browser.visit("/quotas")
    inspect(browser, "quotas")
    browser.visit("/quotas", q="img")
    assert SHOWN in browser.rows()[0][0] and "Default user" in browser.rows()[0][0]
    change, delete = commands(browser)
    paste(cluster, re.sub("=10000000$", "=5000", change))
    wait_for_rows(browser, "/quotas", ["5 kB/s"], lambda row: row[2], q="img")
    paste(cluster, delete, "--yes")
    wait_for_rows(browser, "/quotas", ["User billing"])


def test_pages_about_the_cluster_need_a_permission_on_it(cluster, browser):
    log_in(browser, cluster, "alice")
    for path in ("/clients", "/users", "/acls", "/quotas"):
        browser.visit(path, status=403)

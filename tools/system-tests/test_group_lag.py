"""How far a group is behind and why, in `sakia group` and in the console."""

import contextlib
import threading

import pytest
from confluent_kafka import Consumer

from support.cluster import CommandError, run_binary
from support.console import ConsoleBrowser
from support.protocol import batches
from support.wait import eventually
from test_console_topics import append, commit, create, inspect

HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    config = {"offsets.topic.num.partitions": 2, "group.initial.rebalance.delay.ms": 0}
    return module_sandbox.dev_cluster(config)


def test_age_is_that_of_the_record_and_a_partition_without_a_commit_is_not_caught_up(cluster):
    create(cluster, "dated", [[1], [1]])
    start = batches.now_ms() - 2 * HOUR_MS
    records = [batches.record(index, timestamp=index * 60_000) for index in range(120)]
    append(cluster, "dated", batches.batch(records, timestamp=start, max_timestamp=start + 119 * 60_000))
    commit(cluster, "reports", "dated", [0])
    group = cluster.admin("group", "describe", "reports")
    assert group["total_lag"] == 120 and group["topics"][0]["age_seconds"] == pytest.approx(7200, abs=120)

    commit(cluster, "reports", "dated", [120])
    append(cluster, "dated", batches.valid_batch(827), partition=1)
    group = cluster.admin("group", "describe", "reports")
    assert (group["total_lag"], group["min_lag"], group["max_lag"]) == (None, 0, 827)
    assert (
        "without a valid committed offset"
        in run_binary("sakia", "group", "describe", "reports", "-b", cluster.bootstrap).stdout
    )

    commit(cluster, "reports", "dated", [9999, 827])
    group = cluster.admin("group", "describe", "reports")
    assert (group["total_lag"], group["min_lag"], group["max_lag"]) == (None, 0, 120)


@contextlib.contextmanager
def consuming(cluster, name, pause):
    """Reads `backlog` as a group and a client of this name, and yields the partitions of which it has read records."""
    config = {"bootstrap.servers": cluster.bootstrap, "group.id": name, "client.id": name}
    consumer = Consumer(config | {"auto.offset.reset": "earliest", "auto.commit.interval.ms": 500})
    consumer.subscribe(["backlog"])
    partitions, stopped = set(), threading.Event()

    def read():
        while not stopped.wait(pause):
            if record := consumer.poll(0.1):
                partitions.add(record.partition())

    thread = threading.Thread(target=read)
    thread.start()
    try:
        yield partitions
    finally:
        stopped.set()
        thread.join()
        consumer.close()


@pytest.mark.full
def test_slow_group_differs_from_a_throttled_one_which_reads_all_its_partitions(cluster, sandbox):
    create(cluster, "backlog", [[1], [1]])
    for partition in (0, 1):
        append(cluster, "backlog", *[batches.valid_batch(10, bytes(1000))] * 300, partition=partition)
    cluster.admin("quota", "set", "--client-id", "throttled", "--consumer-byte-rate", 20_000)

    def check():
        for name, is_throttled in [("slow", False), ("throttled", True)]:
            group = cluster.admin("group", "describe", name)
            [topic] = group["topics"]
            assert (topic["trend"], topic["produced_per_second"]) == ("catching_up", 0)
            assert topic["catch_up_seconds"] == pytest.approx(topic["min_lag"] / topic["consumed_per_second"])
            assert topic["throttled_ratio"] is not None and (topic["throttled_ratio"] > 0.5) == is_throttled
            assert {partition["member"] for partition in group["partitions"]} == {group["members"][0]["member"]}

    with consuming(cluster, "slow", 0.05), consuming(cluster, "throttled", 0) as partitions:
        eventually(check, 90, (CommandError, ValueError))
        assert partitions == {0, 1}
        browser = ConsoleBrowser(sandbox, cluster)
        for name, cause in [("slow", "not throttled"), ("throttled", "throttled by a quota")]:
            browser.visit("/group", id=name)
            assert "Catches up in" in browser.text() and cause in browser.text()
        inspect(browser, "group-throttled")
        browser.visit("/group", id="reports")
        assert "Some partitions have no committed offset" in browser.text()
        inspect(browser, "group-uncommitted")

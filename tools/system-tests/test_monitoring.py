"""The Grafana dashboards and the Prometheus alert rules in tools/packages, and their runbook."""

import contextlib
import json
import math
import os
import re
import runpy
import shutil
from pathlib import Path

import pytest
import yaml
from confluent_kafka import TopicPartition

from support.cluster import BROKERS, CONTROLLER, EmbeddedBucketCluster, run_binary, s3_url
from support.confluent import open_consumer
from support.console import ConsoleClient
from support.containers import PACKAGES, output_of
from support.cost_attribution import fetch_as
from support.environment import REPOSITORY, binary, missing_prerequisite, require_program
from support.prometheus import Prometheus
from support.security import CertificateAuthority
from support.wait import eventually, wait_for
from support.workload import BackgroundConsumer, BackgroundProducer

ALERTS = PACKAGES / "prometheus" / "alerts.yaml"
RUNBOOK = REPOSITORY / "docs" / "operations" / "alerts.md"
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
DASHBOARDS = {path.name: path.read_text() for path in (PACKAGES / "grafana").glob("*.json")}
SELECTOR = re.compile(r"(\w+)(\{[^}]*\})")
GRAFANA_VARIABLES = {"$job": "sakia", "$instance": ".*", "$__rate_interval": "10m"}
# These depend on the machine's load, on its disk, on the test's certificate and on its low throughput.
INCIDENTAL_ALERTS = {
    "SakiaShardSaturated",
    "SakiaShardStarved",
    "SakiaWalUploadsSlow",
    "SakiaLogDirectoryFilling",
    "SakiaDriveSlow",
    "SakiaCertificateExpiring",
    "SakiaWalLosesMoney",
}


def dashboard_queries():
    """Returns the queries of all panels, and the selectors of all variables."""
    queries = []
    for dashboard in map(json.loads, DASHBOARDS.values()):
        queries += [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
        for variable in dashboard["templating"]["list"]:
            queries += re.findall(r"label_values\((.*), \w+\)", variable["query"])
    return [re.sub(r"\$\w+", lambda name: GRAFANA_VARIABLES[name[0]], query) for query in queries]


def anchors(page):
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_dashboards_are_up_to_date():
    assert runpy.run_path(str(PACKAGES / "grafana" / "generate.py"))["files"]() == DASHBOARDS, "run generate.py"


def test_queries_use_only_documented_metrics():
    documented = set(re.findall(r"^\| `(\w+)`", (REPOSITORY / "docs" / "METRICS.md").read_text(), re.MULTILINE))
    queries = " ".join([*dashboard_queries(), *(rule["expr"] for rule in RULES)])
    assert {name.removesuffix("_bucket") for name, _ in SELECTOR.findall(queries)} - documented == {"up"}


def test_each_alert_has_a_runbook_entry_and_a_unit_test():
    names = [rule["alert"] for rule in RULES]
    entries = re.findall(r"^### (\w+)\n\nSeverity `(\w+)`(.*?)(?=^#|\Z)", RUNBOOK.read_text(), re.MULTILINE | re.DOTALL)
    assert [entry[:2] for entry in entries] == [(rule["alert"], rule["labels"]["severity"]) for rule in RULES]
    assert all(re.findall(r"^- \*\*(\w+):", text, re.M) == ["Meaning", "Diagnosis", "Fix"] for *_, text in entries)
    links = [f"docs/operations/alerts.md#{name.lower()}" for name in names]
    assert [rule["annotations"]["runbook"] for rule in RULES] == links
    assert re.findall(r"alertname: (\w+)", ALERTS.with_name("alerts_test.yaml").read_text()) == names


@pytest.mark.parametrize("page", [RUNBOOK, REPOSITORY / "docs" / "INSTALL.md"], ids=lambda page: page.name)
def test_links_resolve(page):
    for file, anchor in re.findall(r"\]\(([^)#]*)#?([^)]*)\)", page.read_text()):
        target = page.parent / file if file else page
        assert target.exists() and (not anchor or anchor in anchors(target)), f"{file}#{anchor}"


def test_alert_rules_pass_their_unit_tests():
    require_program("promtool", "apt-get install prometheus")
    output_of("promtool", "test", "rules", ALERTS.with_name("alerts_test.yaml"))


class MonitoredCluster(EmbeddedBucketCluster):
    """Has tiered storage, two shards per broker and a TLS listener, so that it exports all metrics."""

    def __init__(self, sandbox):
        super().__init__(sandbox)
        self.keystore = CertificateAuthority(sandbox.path / "ca").pem_keystore("node")
        self.config = {
            "shards": 2,
            "broker.session.timeout.ms": 9000,
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.url": s3_url(self.base_port, "tier"),
            "remote.log.metadata.topic.replication.factor": 2,
            "remote.log.manager.task.interval.ms": 500,
            "log.retention.check.interval.ms": 500,
        }

    def node_config(self, node):
        config = super().node_config(node)
        if node in BROKERS:
            config["listeners"] += f",SSL://127.0.0.1:{self.port(node) + 2}"
            config["listener.security.protocol.map"] = "PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT"
            config["ssl.keystore.location"] = self.keystore
        return config


def start_prometheus(sandbox, cluster):
    """Loads the rules without their `for` durations, which the unit tests cover, so that they fire at once."""
    rules = sandbox.path / "alerts.yaml"
    rules.write_text(re.sub(r"^ +for: .*\n", "", ALERTS.read_text(), flags=re.MULTILINE))
    return Prometheus(sandbox, cluster, (*BROKERS, CONTROLLER), [rules], "2s")


def commit_first_offsets(cluster, group, topic, partitions):
    with open_consumer(cluster.bootstrap, group) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, index, 0) for index in range(partitions)], asynchronous=False)


def has_block_device(path):
    device = path.stat().st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").exists()


def start_load(cluster):
    """Produces to and consumes from a tiered topic, and reads its first record back from tiered storage."""
    tiered = {"remote.storage.enable": "true", "local.retention.bytes": 1, "internal.segment.bytes": 200_000}
    cluster.create_topic("orders", 4, {**tiered, "min.insync.replicas": 2})
    producer = BackgroundProducer(cluster, "orders", 4, rate=500)
    BackgroundConsumer(cluster, "orders", 4)
    commit_first_offsets(cluster, "stopped", "orders", 4)
    with cluster.connect(cluster.leader("orders")) as client:

        def read_tiered():
            fetch_as(client, "reader", "orders", 0)
            return cluster.topic_metric("remotefetchbytes_total", "orders") > 0

        wait_for("a read from tiered storage", read_tiered, 120)
    return producer


@pytest.mark.full
def test_queries_return_series_and_alerts_follow_faults(sandbox):
    cluster = MonitoredCluster(sandbox).start_all()
    prometheus = start_prometheus(sandbox, cluster)
    start_load(cluster)
    with cluster.connect() as client:
        client.create_topic_and_wait("unreplicated", [[2]])

    def wait_for_alerts(*expected):
        def check():
            firing = {alert["labels"]["alertname"] for alert in prometheus.get("alerts")["alerts"]}
            assert firing - INCIDENTAL_ALERTS == set(expected)

        eventually(check, 120)

    wait_for("all nodes to be scraped", lambda: len(prometheus.query("up == 1")) == 3, 60)
    wait_for_alerts()

    cluster.bucket.kill()
    wait_for_alerts("SakiaStoreUnavailable", "SakiaDirectReplication")
    cluster.start_bucket()
    wait_for_alerts()

    def check_queries():
        def has_values(query):
            return any(math.isfinite(float(series["value"][1])) for series in prometheus.query(query))

        selectors = ["".join(parts) for rule in RULES for parts in SELECTOR.findall(rule["expr"])]
        queries = dashboard_queries() + selectors
        if not has_block_device(sandbox.path):
            queries = [query for query in queries if "sakia_drive_" not in query]
        assert [query for query in queries if not has_values(query)] == []

    with cluster.connect() as client:
        client.metadata(["no such topic"])
    eventually(check_queries, 60)

    cluster.kill(2)
    down = ["SakiaNodeDown", "SakiaUnderReplicated", "SakiaUnderMinIsr"]
    wait_for_alerts(*down, "SakiaBrokerFenced", "SakiaOfflinePartitions")
    cluster.kill(CONTROLLER)
    wait_for_alerts(*down, "SakiaNoActiveController")
    cluster.start(CONTROLLER)
    cluster.start(2)
    wait_for_alerts()
    rules = [rule for group in prometheus.get("rules")["groups"] for rule in group["rules"]]
    assert {rule["name"]: rule["health"] for rule in rules} == {rule["alert"]: "ok" for rule in RULES}


@pytest.mark.full
def test_lag_space_and_drive_metrics_have_the_true_values(sandbox):
    cluster = EmbeddedBucketCluster(sandbox).start_all()
    cluster.create_topic("orders", 4)
    commit_first_offsets(cluster, "stopped", "orders", 4)
    written = ("sakia_drive_bytes_total", "operation", [1])
    written_before = cluster.metric_by_label(*written)["write"]
    cluster.admin("bench", "produce", "--topic", "orders", "--rate", "2MB/s", "--duration", "2s")
    records = cluster.topic_metric("messagesin_total", "orders")

    def lag(unit):
        return cluster.metric(f'sakia_group_lag_{unit}{{group="stopped",topic="orders"}}')

    wait_for("the lag", lambda: lag("offsets") == records > 0, 45)
    age = lag("seconds")
    wait_for("the lag to rise", lambda: lag("seconds") >= age + 25, 45)

    disk = shutil.disk_usage(cluster.log_dir(1))
    assert cluster.metric_by_label("sakia_log_dir_size_bytes", nodes=[1]) == {str(cluster.log_dir(1)): disk.total}
    assert cluster.metric("sakia_log_dir_free_bytes", [1]) == pytest.approx(disk.free, abs=disk.total / 50)
    if has_block_device(sandbox.path):
        os.sync()
        assert cluster.metric_by_label(*written)["write"] - written_before >= records * 1000


@contextlib.contextmanager
def cpu_limit(pid, percent):
    """Limits a process with a cgroup, as a container's CPU limit does."""
    root = Path("/sys/fs/cgroup")
    is_v2 = (root / "cgroup.controllers").exists()
    parent = root if is_v2 else root / "cpu"
    if not os.access(parent, os.W_OK):
        missing_prerequisite("this test needs root, to create a cgroup")
    group = parent / f"sakia-test-{pid}"
    group.mkdir()
    try:
        (group / ("cpu.max" if is_v2 else "cpu.cfs_quota_us")).write_text(str(percent * 1000))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            (parent / "cgroup.procs").write_text(str(pid))
        group.rmdir()


@pytest.mark.full
def test_starved_broker_is_named_instead_of_the_producer(sandbox):
    cluster = EmbeddedBucketCluster(sandbox, {"shards": 1, "broker.session.timeout.ms": 60_000}).start_all()
    cluster.create_topic("orders", 4)
    console = ConsoleClient(cluster)

    def starved_shards():
        report = json.loads(run_binary("sakia", "cluster", "health", "--json", "-b", cluster.address(2)).stdout)
        return [shard for it in report["findings"] if it["check"] == "starved_shards" for shard in it["affected"]]

    def names_the_cause():
        """The starved broker can be too slow for a page, and even then the producer must not be blamed."""
        page = console.page("/advice")
        assert "is limited by its" not in page
        return "Brokers are starved of CPU time" in page

    with cpu_limit(cluster.pid(1), 3):
        load = ["--topic=orders", "--connections=1", "--batch-size=16KiB", "--batches-per-request=1", "--duration=5m"]
        producer = sandbox.spawn("bench", [binary("sakia"), "bench", "produce", "-b", cluster.bootstrap, *load])
        wait_for("the broker to starve", lambda: cluster.metric("sakia_shard_starved", [1]), 150)
        wait_for("the verdict", lambda: "Shards are starved of CPU time" in console.page("/"), 60)
        wait_for("the advice", names_the_cause, 60)
        wait_for("the finding", lambda: starved_shards() == ["shard 0 of broker 1"], 30)
        assert cluster.metric("sakia_shard_cpu_wait_seconds_total", [1]) >= 30
        producer.kill()
    wait_for("the broker to recover", lambda: not cluster.metric("sakia_shard_starved", [1]), 90)
    assert "shard 0 of broker 1" not in starved_shards()

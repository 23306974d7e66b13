"""The Grafana dashboards and the Prometheus alert rules in tools/packages, and their runbook."""

import json
import math
import re
import runpy

import pytest
import yaml

from support.cluster import BROKERS, CONTROLLER, EmbeddedBucketCluster, s3_url
from support.containers import PACKAGES, output_of
from support.cost_attribution import fetch_as
from support.environment import REPOSITORY, require_program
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
# These depend on the machine's load, on the test's certificate and on its low throughput.
INCIDENTAL_ALERTS = {"SakiaShardSaturated", "SakiaWalUploadsSlow", "SakiaCertificateExpiring", "SakiaWalLosesMoney"}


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


def start_load(cluster):
    """Produces to and consumes from a tiered topic, and reads its first record back from tiered storage."""
    tiered = {"remote.storage.enable": "true", "local.retention.bytes": 1, "internal.segment.bytes": 200_000}
    cluster.create_topic("orders", 4, {**tiered, "min.insync.replicas": 2})
    producer = BackgroundProducer(cluster, "orders", 4, rate=500)
    BackgroundConsumer(cluster, "orders", 4)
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
        assert [query for query in dashboard_queries() + selectors if not has_values(query)] == []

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

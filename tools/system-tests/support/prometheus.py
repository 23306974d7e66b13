"""A Prometheus server that scrapes a cluster, and checks of the exposition format."""

import json
import re
import subprocess
import urllib.parse

from support.cluster import BROKERS, http_get
from support.environment import require_program
from support.process import START_TIMEOUT
from support.wait import wait_for

SCRAPE_INTERVAL = "500ms"
LABEL = r'([a-zA-Z_]\w*)="((?:[^"\\\n]|\\["\\n])*)"'
SAMPLE = re.compile(rf"[a-zA-Z_:][\w:]*(\{{{LABEL}(,{LABEL})*\}})? [-+.\w]+", re.ASCII)


def assert_passes_promtool(exposition):
    require_program("promtool", "apt-get install prometheus")
    result = subprocess.run(
        ["promtool", "check", "metrics"], input=exposition, capture_output=True, encoding="utf-8", timeout=60
    )
    assert (result.returncode, (result.stdout + result.stderr).strip()) == (0, "")


def client_id_labels(exposition):
    """Asserts that every line is well-formed, and returns the unescaped values of the `client_id` label."""
    values = set()
    for line in exposition.rstrip("\n").split("\n"):
        assert line.startswith("#") or SAMPLE.fullmatch(line), line[:200]
        values |= {value for label, value in re.findall(LABEL, line) if label == "client_id"}
    return {re.sub(r"\\(.)", lambda escape: escape[1].replace("n", "\n"), value) for value in values}


class Prometheus:
    """A Prometheus server that scrapes nodes of a cluster, and evaluates the rules in `rule_files`."""

    def __init__(self, sandbox, cluster, nodes=BROKERS, rule_files=(), interval=SCRAPE_INTERVAL):
        require_program("prometheus", "apt-get install prometheus")
        self.port = cluster.base_port + 9
        targets = [f"127.0.0.1:{cluster.http_port(node)}" for node in nodes]
        # Prometheus expects YAML, of which JSON is a subset.
        config = sandbox.path / "prometheus.json"
        config.write_text(
            json.dumps(
                {
                    "global": dict.fromkeys(("scrape_interval", "scrape_timeout", "evaluation_interval"), interval),
                    "rule_files": list(map(str, rule_files)),
                    "scrape_configs": [{"job_name": "sakia", "static_configs": [{"targets": targets}]}],
                }
            )
        )
        process = sandbox.spawn(
            "prometheus",
            [
                "prometheus",
                f"--config.file={config}",
                f"--storage.tsdb.path={sandbox.path / 'prometheus'}",
                f"--web.listen-address=127.0.0.1:{self.port}",
            ],
        )

        def is_ready():
            process.assert_running()
            return http_get(self.port, "/-/ready")

        wait_for("Prometheus to start", is_ready, START_TIMEOUT, OSError)

    def get(self, path, **parameters):
        """Returns the data of a response of the HTTP API."""
        return json.loads(http_get(self.port, f"/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]

    def query(self, query):
        """Evaluates an instant query and returns its series."""
        return self.get("query", query=query)["result"]

    def by_client(self, query):
        """Evaluates an instant query and returns `{client_id: value}`."""
        return {series["metric"].get("client_id"): float(series["value"][1]) for series in self.query(query)}

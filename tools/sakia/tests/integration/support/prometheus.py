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
    """A Prometheus server that scrapes both brokers of a cluster."""

    def __init__(self, sandbox, cluster):
        require_program("prometheus", "apt-get install prometheus")
        self.port = cluster.base_port + 9
        targets = [f"127.0.0.1:{cluster.http_port(node)}" for node in BROKERS]
        # Prometheus expects YAML, of which JSON is a subset.
        config = sandbox.path / "prometheus.json"
        config.write_text(
            json.dumps(
                {
                    "global": {"scrape_interval": SCRAPE_INTERVAL, "scrape_timeout": SCRAPE_INTERVAL},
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

    def by_client(self, query):
        """Evaluates an instant query and returns `{client_id: value}`."""
        response = json.loads(http_get(self.port, "/api/v1/query?" + urllib.parse.urlencode({"query": query})))
        return {series["metric"].get("client_id"): float(series["value"][1]) for series in response["data"]["result"]}

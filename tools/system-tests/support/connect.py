"""Runs a Kafka Connect worker in distributed mode."""

import json
import urllib.request

from support.java_tools import spawn_connect
from support.pages import code_block
from support.process import START_TIMEOUT
from support.wait import wait_for

PROGRESS_TIMEOUT = 180


class Worker:
    """A Connect worker that keeps its configs, offsets and statuses in compacted topics."""

    def __init__(self, sandbox, cluster, config):
        self.sandbox = sandbox
        self.url = f"http://127.0.0.1:{sandbox.reserve_ports()}"
        self.properties = sandbox.write_properties(
            "connect",
            {
                "bootstrap.servers": cluster.bootstrap,
                "group.id": "connect",
                "listeners": self.url,
                "plugin.discovery": "service_load",
                "key.converter": "org.apache.kafka.connect.storage.StringConverter",
                "value.converter": "org.apache.kafka.connect.storage.StringConverter",
                "offset.flush.interval.ms": 500,
                "scheduled.rebalance.max.delay.ms": 0,
                "consumer.session.timeout.ms": 6000,
                **{f"{kind}.storage.topic": f"connect-{kind}" for kind in ("config", "offset", "status")},
                **{f"{kind}.storage.replication.factor": 2 for kind in ("config", "offset", "status")},
                **config,
            },
        )

    def start(self):
        self.process = spawn_connect(self.sandbox, "org.apache.kafka.connect.cli.ConnectDistributed", self.properties)
        self.wait_for("the worker to start", lambda: self.call("GET", "/health")["status"] == "healthy")

    def call(self, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, {"Content-Type": "application/json"}, method=method)
        with urllib.request.urlopen(request, timeout=START_TIMEOUT) as response:
            return json.load(response)

    def add_connector(self, name, config):
        """Retries, because a worker rejects changes during a rebalance."""
        config = {"connector.class": name, **config}
        self.wait_for(f"{name} to be created", lambda: self.call("PUT", f"/connectors/{name}/config", config))

    def add_documented_connector(self, page, overrides):
        """Creates the connector in the first JSON block of a page."""
        config = json.loads(code_block(page, "json")) | overrides
        self.add_connector(config["connector.class"], config)

    def wait_for(self, description, condition):
        wait_for(description, lambda: self.process.assert_running() or condition(), PROGRESS_TIMEOUT, OSError)

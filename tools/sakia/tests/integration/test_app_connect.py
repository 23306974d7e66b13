"""Kafka Connect in distributed mode: a file source and a file sink, across a crash of the worker."""

import json
import urllib.request

import pytest

from support.java_tools import spawn_connect
from support.process import START_TIMEOUT
from support.wait import wait_for

pytestmark = pytest.mark.slow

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

    def wait_for(self, description, condition):
        wait_for(description, lambda: self.process.assert_running() or condition(), PROGRESS_TIMEOUT, OSError)


@pytest.mark.parametrize("exactly_once", ["disabled", pytest.param("enabled", marks=pytest.mark.full)])
def test_lines_flow_from_a_file_source_to_a_file_sink(sandbox, exactly_once):
    cluster = sandbox.dev_cluster()
    cluster.create_topic("lines", 1)
    source, sink = sandbox.path / "source.txt", sandbox.path / "sink.txt"
    lines = [f"line {n}\n" for n in range(2000)]
    source.write_text("".join(lines[:1000]))
    worker = Worker(sandbox, cluster, {"exactly.once.source.support": exactly_once})
    worker.start()
    worker.add_connector("FileStreamSource", {"file": str(source), "topic": "lines"})
    sink_config = {"file": str(sink), "topics": "lines", "consumer.override.isolation.level": "read_committed"}
    worker.add_connector("FileStreamSink", sink_config)
    worker.wait_for("the sink to have all lines", lambda: sink.read_text() == source.read_text())
    if exactly_once == "disabled":
        return

    def offsets(connector):
        return [entry["offset"] for entry in worker.call("GET", f"/connectors/{connector}/offsets")["offsets"]]

    worker.wait_for("the source offset", lambda: offsets("FileStreamSource") == [{"position": source.stat().st_size}])
    worker.wait_for("the sink offset", lambda: any(one["kafka_offset"] >= 1000 for one in offsets("FileStreamSink")))
    worker.process.kill()
    cluster.kill(1)
    cluster.restart(1)
    with source.open("a") as file:
        file.writelines(lines[1000:])
    # The new worker has only the topics to tell it about the connectors and their positions.
    worker.start()
    worker.wait_for("the sink to have the last line", lambda: sink.read_text().endswith(lines[-1]))
    assert sink.read_text() == "".join(lines)

"""Kafka Connect in distributed mode: a file source and a file sink, across a crash of the worker."""

import pytest

from support.connect import Worker

pytestmark = pytest.mark.slow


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

"""Kafka Connect in distributed mode: a file source and a file sink, across crashes and the loss of every disk."""

import pytest

from support.connect import Worker
from support.restore import TwoBrokerCluster, lose_all_disks, restore_with_loss_and_start, wait_for_backups

pytestmark = pytest.mark.slow

LINES = [f"line {n}\n" for n in range(2000)]


class FileCopy:
    """Copies one file to another through the topic `lines`. It starts with the first half of the lines."""

    def __init__(self, sandbox, cluster, exactly_once):
        self.source, self.sink = sandbox.path / "source.txt", sandbox.path / "sink.txt"
        self.source.write_text("".join(LINES[:1000]))
        self.worker = worker = Worker(sandbox, cluster, {"exactly.once.source.support": exactly_once})
        worker.start()
        worker.add_connector("FileStreamSource", {"file": str(self.source), "topic": "lines"})
        config = {"file": str(self.sink), "topics": "lines", "consumer.override.isolation.level": "read_committed"}
        worker.add_connector("FileStreamSink", config)
        worker.wait_for("the sink to have all lines", lambda: self.sink.read_text() == self.source.read_text())

    def wait_for_offsets(self):
        def offsets(connector):
            return [entry["offset"] for entry in self.worker.call("GET", f"/connectors/{connector}/offsets")["offsets"]]

        position = {"position": self.source.stat().st_size}
        self.worker.wait_for("the source offset", lambda: offsets("FileStreamSource") == [position])
        self.worker.wait_for(
            "the sink offset", lambda: any(one["kafka_offset"] >= 1000 for one in offsets("FileStreamSink"))
        )

    def assert_new_worker_continues(self):
        with self.source.open("a") as file:
            file.writelines(LINES[1000:])
        # The new worker has only the topics to tell it about the connectors and their positions.
        self.worker.start()
        self.worker.wait_for("the sink to have the last line", lambda: self.sink.read_text().endswith(LINES[-1]))
        assert self.sink.read_text() == "".join(LINES)


@pytest.mark.parametrize("exactly_once", ["disabled", pytest.param("enabled", marks=pytest.mark.full)])
def test_lines_flow_from_a_file_source_to_a_file_sink(sandbox, exactly_once):
    cluster = sandbox.dev_cluster()
    cluster.create_topic("lines", 1)
    copy = FileCopy(sandbox, cluster, exactly_once)
    if exactly_once == "disabled":
        return
    copy.wait_for_offsets()
    copy.worker.process.kill()
    cluster.kill(1)
    cluster.restart(1)
    copy.assert_new_worker_continues()


@pytest.mark.full
def test_connectors_continue_from_their_backups_after_every_disk_is_lost(sandbox):
    cluster = TwoBrokerCluster(sandbox, {"backup.interval.ms": 1000}).start_all()
    cluster.create_topic("lines", 1, {"remote.storage.enable": "true", "remote.wal.ack": "object"})
    copy = FileCopy(sandbox, cluster, "enabled")
    copy.wait_for_offsets()
    wait_for_backups(cluster)
    lose_all_disks(cluster)
    copy.worker.process.kill()
    restore_with_loss_and_start(cluster)
    copy.assert_new_worker_continues()

"""A stateful Flink job reads and writes topics exactly once, as docs/ecosystem/flink.md describes."""

import collections
import json
import threading

import pytest
from confluent_kafka import Producer, TopicPartition

from support.cluster import BROKERS
from support.confluent import open_consumer, poll_until
from support.downloads import maven_jars
from support.java_tools import JAVA_DIR, JAVA_VARIABLES, JVM
from support.pages import code_block

pytestmark = [pytest.mark.slow, pytest.mark.full]

PARTITIONS = 2
CUSTOMERS = 10
PROGRESS_TIMEOUT = 180


def start_job(sandbox, cluster, config):
    """Runs the documented script. `config` takes precedence over the script's own SET statements."""
    script = code_block("ecosystem/flink.md", "sql").replace("sakia.example.com:9092", cluster.bootstrap)
    statements = "".join(f"SET '{key}' = '{value}';\n" for key, value in config.items())
    path = sandbox.path / "job.sql"
    path.write_text(script.replace("INSERT INTO", statements + "INSERT INTO"))
    # Flink unpacks jars into the temporary directory, and a killed JVM does not delete them.
    java = [*JVM, f"-Djava.io.tmpdir={sandbox.path}", "-cp", f"{maven_jars('flink')}/*"]
    savepoints = (sandbox.path / "savepoints").as_uri()
    return sandbox.spawn("flink", [*java, JAVA_DIR / "FlinkSqlJob.java", path, savepoints], JAVA_VARIABLES)


def newest_snapshot(directory):
    """Returns the URL of the latest complete checkpoint or savepoint below `directory`."""
    return max(directory.rglob("_metadata"), key=lambda path: path.stat().st_mtime).parent.as_uri()


def test_running_totals_are_exact_across_crashes_and_restores(sandbox):
    cluster = sandbox.dev_cluster()
    for topic in ("orders", "totals"):
        cluster.create_topic(topic, PARTITIONS)
    config = {
        "execution.checkpointing.dir": (sandbox.path / "checkpoints").as_uri(),
        "execution.checkpointing.interval": "1 s",
        "parallelism.default": PARTITIONS,
        **{f"{server}.bind-host": "127.0.0.1" for server in ("jobmanager", "taskmanager")},
        "rest.bind-address": "127.0.0.1",
    }
    job = start_job(sandbox, cluster, config)
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "log_level": 0})
    positions = [0] * PARTITIONS
    expected, seen = [], {}
    stop = threading.Event()

    def produce():
        totals = collections.Counter()
        while not stop.wait(0.005):
            n = len(expected)
            customer = f"customer {n % CUSTOMERS}"
            totals[customer] += n
            expected.append({"id": n, "customer": customer, "total": totals[customer]})
            # A customer's orders share a partition, so their order determines the totals.
            order = json.dumps({"id": n, "customer": customer, "amount": n})
            producer.produce("orders", order, partition=n % CUSTOMERS % PARTITIONS)

    def check_totals(count):
        # No consumer is open while a broker is killed, because librdkafka 2.16 can deadlock if a connection fails while
        # it validates its position after a leader change.
        with open_consumer(cluster.bootstrap, "checker", {"isolation.level": "read_committed"}) as consumer:
            consumer.assign([TopicPartition("totals", partition, offset) for partition, offset in enumerate(positions)])
            for message in poll_until(consumer, lambda: job.assert_running() or len(seen) >= count, PROGRESS_TIMEOUT):
                row = json.loads(message.value())
                assert row["id"] not in seen
                assert row == expected[row["id"]]
                seen[row["id"]] = row
                positions[message.partition()] = message.offset() + 1

    def check_progress():
        check_totals(len(expected) + 200)

    producing = threading.Thread(target=produce)
    producing.start()
    sandbox.callback(stop.set)
    check_progress()
    for broker in BROKERS:
        cluster.kill(broker)
        check_progress()
        cluster.restart(broker)
        cluster.wait_for_isr(set(cluster.topics("--internal")) - {"__remote_wal_log_metadata"})

    def restore_from(directory):
        snapshot = newest_snapshot(sandbox.path / directory)
        return start_job(sandbox, cluster, config | {"execution.state-recovery.path": snapshot})

    job.kill()
    job = restore_from("checkpoints")
    check_progress()
    assert job.stop(timeout=PROGRESS_TIMEOUT) == 0
    job = restore_from("savepoints")
    check_progress()

    stop.set()
    producing.join()
    assert producer.flush(60) == 0
    check_totals(len(expected))

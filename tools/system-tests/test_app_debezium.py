"""Debezium captures the changes of a PostgreSQL table exactly once, as docs/ecosystem/debezium.md describes."""

import collections
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import TopicPartition

from support.confluent import open_consumer, poll_until
from support.connect import PROGRESS_TIMEOUT, Worker
from support.downloads import maven_jars
from support.pages import code_block, properties_block
from support.postgres import Postgres

pytestmark = [pytest.mark.slow, pytest.mark.full]

PAGE = "ecosystem/debezium.md"
TOPIC = "shop.public.orders"
PARTITIONS = 3
ROWS = 500
TOMBSTONE = None


def change_rows(postgres, ids):
    """Inserts, updates and deletes each row over a few seconds. Returns the events that this causes, by row."""
    script = """
        INSERT INTO orders VALUES ({0}, 'new');
        UPDATE orders SET status = 'paid' WHERE id = {0};
        DELETE FROM orders WHERE id = {0};
        SELECT pg_sleep(0.01);
    """
    postgres.execute("".join(script.format(n) for n in ids))
    events = [("c", "new"), ("u", "paid"), ("d", None)]
    return {n: [*((op, status and {"id": n, "status": status}) for op, status in events), TOMBSTONE] for n in ids}


def test_snapshot_and_changes_arrive_once_across_crashes(sandbox):
    plugin = maven_jars("debezium")
    postgres = Postgres(sandbox, "shop")
    postgres.execute("CREATE TABLE orders (id integer PRIMARY KEY, status text)")
    postgres.execute(f"INSERT INTO orders SELECT n, 'old' FROM generate_series(0, {ROWS - 1}) n")
    postgres.execute(code_block(PAGE, "sql"))
    cluster = sandbox.dev_cluster()
    worker = Worker(sandbox, cluster, properties_block(PAGE) | {"plugin.path": plugin.parent})
    worker.start()
    overrides = {
        "database.hostname": "127.0.0.1",
        "database.port": postgres.port,
        "topic.creation.default.replication.factor": 2,
        # A transaction is open nearly all the time, so that a crash leaves records to abort.
        "transaction.boundary": "interval",
        "transaction.boundary.interval.ms": 1000,
        "poll.interval.ms": 10,
    }
    worker.add_documented_connector(PAGE, overrides)
    worker.wait_for("the topic to be created", lambda: TOPIC in cluster.topics())
    cluster.wait_for_topic(TOPIC, PARTITIONS)

    consumer = sandbox.enter(open_consumer(cluster.bootstrap, "checker", {"isolation.level": "read_committed"}))
    consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
    seen = collections.defaultdict(list)

    def read_until(is_done):
        for message in poll_until(consumer, is_done, PROGRESS_TIMEOUT):
            event = message.value() and json.loads(message.value())
            seen[json.loads(message.key())["id"]].append(event and (event["op"], event["after"]))

    def crash_broker():
        cluster.kill(1)
        cluster.restart(1)

    def crash_worker():
        worker.process.kill()
        worker.start()

    expected = {n: [("r", {"id": n, "status": "old"})] for n in range(ROWS)}
    read_until(lambda: len(seen) == ROWS)
    for crash in (crash_broker, crash_worker):
        ids = range(len(expected), len(expected) + ROWS)
        with ThreadPoolExecutor() as executor:
            changes = executor.submit(change_rows, postgres, ids)
            read_until(lambda: ids[0] in seen)
            time.sleep(0.3)
            crash()
            expected |= changes.result()
        read_until(lambda: all(TOMBSTONE in seen.get(n, ()) for n in ids))
        assert seen == expected

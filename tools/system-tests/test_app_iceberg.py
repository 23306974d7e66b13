"""The Apache Iceberg sink writes a topic to a table that PyIceberg reads, as docs/ecosystem/iceberg.md describes."""

import json
import subprocess

import pytest
from confluent_kafka import Producer

from support.connect import Worker
from support.downloads import maven_jars, python_with
from support.environment import child_environment
from support.pages import code_block
from support.postgres import Postgres

pytestmark = [pytest.mark.slow, pytest.mark.full]

PAGE = "ecosystem/iceberg.md"
PARTITIONS = 3
RECORDS = 1000


def test_table_has_each_record_once_across_crashes(sandbox):
    plugin = maven_jars("iceberg")
    python = python_with("pyiceberg", "pyiceberg[pyarrow,sql-postgres]==0.12.0")
    postgres = Postgres(sandbox, "lake")
    postgres.execute("CREATE ROLE iceberg LOGIN; ALTER DATABASE lake OWNER TO iceberg")
    database = f"127.0.0.1:{postgres.port}"
    cluster = sandbox.dev_cluster()
    cluster.create_topic("orders", PARTITIONS)
    cluster.create_topic("control-iceberg", 1)
    worker = Worker(sandbox, cluster, {"plugin.path": plugin.parent})
    worker.start()
    overrides = {
        "iceberg.catalog.uri": f"jdbc:postgresql://{database}/lake",
        "iceberg.catalog.warehouse": (sandbox.path / "warehouse").as_uri(),
        "iceberg.control.commit.interval-ms": 2000,
        "iceberg.control.commit.timeout-ms": 5000,
        "iceberg.kafka.session.timeout.ms": 6000,
    }
    worker.add_documented_connector(PAGE, overrides)
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "log_level": 0})
    orders = []

    def produce():
        for n in range(len(orders), len(orders) + RECORDS):
            orders.append({"id": n, "customer": f"customer {n % 7}", "amount": 3 * n})
            producer.produce("orders", json.dumps(orders[n]), partition=n % PARTITIONS)
        assert producer.flush(60) == 0

    def check_table():
        script = code_block(PAGE, "python").replace("postgres.example.com:5432", database)
        script += "import json; print(json.dumps(orders.to_pylist()))"
        rows = []

        def has_all_orders():
            result = subprocess.run([python, "-c", script], capture_output=True, text=True, env=child_environment())
            if result.returncode != 0:
                # The connector creates the catalog and the table with its first record.
                raise OSError(result.stderr[-1000:])
            rows[:] = json.loads(result.stdout.splitlines()[-1])
            return len({row["id"] for row in rows}) >= len(orders)

        worker.wait_for("the table to have all orders", has_all_orders)
        assert sorted(rows, key=lambda row: row["id"]) == orders

    produce()
    check_table()

    produce()
    cluster.kill(1)
    cluster.restart(1)
    produce()
    check_table()

    produce()
    worker.process.kill()
    worker.start()
    produce()
    check_table()

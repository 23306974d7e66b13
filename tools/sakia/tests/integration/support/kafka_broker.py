"""Runs Apache Kafka from the jars that ../java/pom.xml declares."""

import subprocess

from support.environment import child_environment
from support.java_tools import JAVA, JAVA_VARIABLES, require_kafka_jars
from support.process import START_TIMEOUT
from support.protocol.client import Connection
from support.wait import wait_for

CLUSTER_ID = "q1Sh-9_ISia_zwGINzRvyQ"


class KafkaBroker:
    """A single Apache Kafka node with ID 1 that is both broker and controller. The sandbox stops it."""

    def __init__(self, sandbox, config=None, extra_listener=None, java_options=()):
        require_kafka_jars()
        port = sandbox.reserve_ports()
        self.address = f"127.0.0.1:{port}"
        listeners = [f"PLAINTEXT://{self.address}", f"CONTROLLER://127.0.0.1:{port + 1}", extra_listener]
        config = {
            "node.id": 1,
            "process.roles": "broker,controller",
            "listeners": ",".join(filter(None, listeners)),
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"1@127.0.0.1:{port + 1}",
            "log.dirs": sandbox.path / f"kafka-{port}",
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 2,
            "transaction.state.log.replication.factor": 1,
            "transaction.state.log.min.isr": 1,
            "transaction.state.log.num.partitions": 2,
            "group.initial.rebalance.delay.ms": 0,
            **(config or {}),
        }
        properties = sandbox.write_properties(f"kafka-{port}", config)
        run_java("kafka.tools.StorageTool", "format", "--cluster-id", CLUSTER_ID, "--config", properties)
        # The last -Xmx option wins. The log cleaner alone allocates 128 MiB.
        command = [*JAVA, "-Xmx1g", *java_options, "kafka.Kafka", properties]
        self.process = sandbox.spawn(f"kafka-{port}", command, JAVA_VARIABLES)
        wait_for("Apache Kafka to start", self._is_ready, START_TIMEOUT, OSError)

    def _is_ready(self):
        self.process.assert_running()
        with Connection(self.address) as client:
            return client.metadata([], response_timeout=START_TIMEOUT)["brokers"]


def run_java(main_class, *args):
    """Runs a class of Apache Kafka to completion and returns its standard output."""
    result = subprocess.run(
        [*JAVA, main_class, *map(str, args)],
        capture_output=True,
        text=True,
        env=child_environment(JAVA_VARIABLES),
        timeout=START_TIMEOUT,
    )
    assert result.returncode == 0, f"{main_class} exited with {result.returncode}: {result.stdout}{result.stderr}"
    return result.stdout

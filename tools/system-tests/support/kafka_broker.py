"""Runs Apache Kafka from the jars that java/pom.xml declares."""

import signal
import subprocess

from support.downloads import maven_jars
from support.environment import child_environment
from support.java_tools import JAVA, JAVA_VARIABLES, JVM, require_kafka_jars
from support.process import START_TIMEOUT
from support.protocol.client import Connection
from support.wait import wait_for

CLUSTER_ID = "q1Sh-9_ISia_zwGINzRvyQ"
COORDINATOR_CONFIG = {
    "offsets.topic.replication.factor": 1,
    "offsets.topic.num.partitions": 2,
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 2,
    "share.coordinator.state.topic.replication.factor": 1,
    "share.coordinator.state.topic.min.isr": 1,
    "share.coordinator.state.topic.num.partitions": 2,
    "group.initial.rebalance.delay.ms": 0,
}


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
            **COORDINATOR_CONFIG,
            **(config or {}),
        }
        properties = sandbox.write_properties(f"kafka-{port}", config)
        run_java("kafka.tools.StorageTool", "format", "--cluster-id", CLUSTER_ID, "--config", properties)
        # The last -Xmx option wins. The log cleaner alone allocates 128 MiB.
        command = [*JAVA, "-Xmx1g", *java_options, "kafka.Kafka", properties]
        self.process = sandbox.spawn(f"kafka-{port}", command, JAVA_VARIABLES)
        _wait_until_ready(self.process, self.address, START_TIMEOUT)


class ZooKeeperKafka:
    """One broker with ID 1 of an old Apache Kafka, such as 2.8, and its ZooKeeper. The sandbox stops both."""

    def __init__(self, sandbox, version, config):
        java = [*JVM, "-cp", f"{maven_jars(f'kafka-{version}')}/*"]
        port = sandbox.reserve_ports()
        self.address = f"127.0.0.1:{port}"
        zookeeper = {"clientPortAddress": "127.0.0.1", "clientPort": port + 1, "admin.enableServer": "false"}
        properties = sandbox.write_properties("zookeeper", zookeeper | {"dataDir": sandbox.path / "zookeeper"})
        server = "org.apache.zookeeper.server.ZooKeeperServerMain"
        sandbox.spawn("zookeeper", [*java, server, properties], JAVA_VARIABLES)
        config = {
            "broker.id": 1,
            "listeners": f"PLAINTEXT://{self.address}",
            "zookeeper.connect": f"127.0.0.1:{port + 1}",
            "log.dirs": sandbox.path / f"kafka-{port}",
            "log.cleaner.dedupe.buffer.size": 2 << 20,
            **COORDINATOR_CONFIG,
            **config,
        }
        properties = sandbox.write_properties(f"kafka-{port}", config)
        process = sandbox.spawn(f"kafka-{port}", [*java, "kafka.Kafka", properties], JAVA_VARIABLES)
        _wait_until_ready(process, self.address, START_TIMEOUT)


class KafkaCluster:
    """Apache Kafka with the brokers 1 to 3, of which the first is also the controller. The sandbox stops it.

    `broker_config(node, path)` returns the keys of a broker that keeps its data below `path`.
    """

    brokers = (1, 2, 3)

    def __init__(self, sandbox, broker_config):
        require_kafka_jars()
        self._sandbox, self._base_port = sandbox, sandbox.reserve_ports()
        self._properties, self._processes = {}, {}
        controller = f"127.0.0.1:{self._base_port}"
        for node in self.brokers:
            name = f"kafka-{self._base_port + node}"
            config = {
                "node.id": node,
                "process.roles": "broker,controller" if node == 1 else "broker",
                "listeners": f"PLAINTEXT://{self.address(node)}" + (f",CONTROLLER://{controller}" if node == 1 else ""),
                "controller.listener.names": "CONTROLLER",
                "controller.quorum.voters": f"1@{controller}",
                "metadata.log.dir": sandbox.path / name / "metadata",
                "log.cleaner.dedupe.buffer.size": 2 << 20,
                "log.initial.task.delay.ms": 0,
                **broker_config(node, sandbox.path / name),
            }
            path = self._properties[node] = sandbox.write_properties(name, config)
            run_java("kafka.tools.StorageTool", "format", "--cluster-id", CLUSTER_ID, "--config", path)
            self.start(node)
        self.wait_until_ready()

    def address(self, node):
        return f"127.0.0.1:{self._base_port + node}"

    def pid(self, node):
        return self._processes[node].pid

    def start(self, node):
        path = self._properties[node]
        self._processes[node] = self._sandbox.spawn(path.stem, [*JAVA, "kafka.Kafka", path], JAVA_VARIABLES)

    def wait_until_ready(self):
        for node, process in self._processes.items():
            _wait_until_ready(process, self.address(node), len(self.brokers) * START_TIMEOUT)

    def kill(self, node):
        self._processes[node].kill()

    def stop_node(self, node, timeout):
        self._processes[node].stop(signal.SIGTERM, timeout)


def _wait_until_ready(process, address, timeout):
    def is_ready():
        process.assert_running()
        with Connection(address) as client:
            return client.metadata([], version=9, response_timeout=timeout)["brokers"]

    wait_for("Apache Kafka to start", is_ready, timeout, OSError)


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

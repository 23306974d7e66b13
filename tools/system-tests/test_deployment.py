"""Sakia starts with the configurations of published Kafka deployments (docs/operations/deployment.md).

`deployments/` has a NAME.properties file, a NAME.env file with variables, or both, for each of them.
"""

import json
import re
import socket
from pathlib import Path

import pytest
from confluent_kafka import KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient

from support import confluent
from support.cluster import run_binary
from support.environment import binary
from support.process import START_TIMEOUT
from support.protocol.client import Connection
from support.security import PLAIN_MODULE, CertificateAuthority
from support.wait import wait_for

DEPLOYMENTS = Path(__file__).parent / "deployments"
NAMES = sorted({path.stem for path in DEPLOYMENTS.iterdir()})
STRIMZI_PLAINTEXT = (
    "listener.security.protocol.map=CONTROLPLANE-9090:PLAINTEXT,REPLICATION-9091:PLAINTEXT,PLAIN-9092:PLAINTEXT"
)


class Deployment:
    """The arguments and variables of one node. With `base_port`, its addresses and paths are moved to the sandbox."""

    def __init__(self, sandbox, name, overrides=(), base_port=None):
        self.sandbox, self.name, self.base_port = sandbox, name, base_port
        self.arguments = [argument for text in overrides for argument in ("--override", text)]
        (sandbox.path / "init").mkdir(exist_ok=True)
        (sandbox.path / "init" / "rack.id").write_text("az1\n")
        if text := self.read("properties"):
            path = sandbox.path / f"{name}.properties"
            path.write_text(text)
            self.arguments += ["--config", path]
        lines = self.read("env").splitlines()
        self.variables = dict(line.split("=", 1) for line in lines if not line.startswith("#"))

    def mount_secrets(self):
        """Writes the files that the secured deployments expect, and returns their CA."""
        ca = CertificateAuthority(self.sandbox.path / "secrets")
        ca.pkcs12_keystore("node", "changeit")
        (ca.directory / "keystore_creds").write_text("changeit\n")
        options = 'username="admin"\npassword="admin-secret"\nuser_admin="admin-secret"'
        (ca.directory / "jaas.conf").write_text(f"KafkaServer {{\n{PLAIN_MODULE} required\n{options};\n}};\n")
        return ca

    def port(self, original):
        return self.base_port + original % 100 + original // 10_000 * 100

    def read(self, extension):
        path = DEPLOYMENTS / f"{self.name}.{extension}"
        text = path.read_text() if path.exists() else ""
        if self.base_port:
            text = re.sub(r"=(?=/tmp/|/var/lib/)", f"={self.sandbox.path}", text)
            text = re.sub(r"(?<=[/@])(?!localhost)[a-z][\w.-]*(?=:\d)", "127.0.0.1", text)
            text = re.sub(r"(?<=:)\d{4,5}\b", lambda port: str(self.port(int(port[0]))), text)
        return text.replace("/opt/kafka", str(self.sandbox.path))

    def check(self):
        """Runs `sakia config check` and returns the problems."""
        result = run_binary("sakia", "config", "check", "--json", *self.arguments, variables=self.variables)
        report = json.loads(result.stdout)
        assert result.returncode == (0 if report["valid"] else 2)
        return report["problems"]

    def start(self):
        command = [binary("sakia"), "server", *self.arguments, "--override", "shards=1", "--input", "watched"]
        return self.sandbox.spawn(self.name, [*command, "--new-cluster"], self.variables)

    def metadata(self, process, port, host="127.0.0.1"):
        """Waits until the listener that had `port` in the original lists a broker, and returns its response."""

        def response():
            process.assert_running()
            with Connection(f"{host}:{self.port(port)}") as client:
                metadata = client.metadata([])
            return metadata["brokers"] and metadata

        return wait_for("a registered broker", response, START_TIMEOUT, ignore=(OSError,))


def addresses(metadata):
    return [(broker["host"], broker["port"]) for broker in metadata["brokers"]]


@pytest.mark.parametrize("name", NAMES)
def test_published_configuration_is_valid_unless_it_needs_kubernetes(sandbox, name):
    node = Deployment(sandbox, name)
    node.mount_secrets()
    problems = node.check()
    errors = [problem["message"] for problem in problems if problem["severity"] == "error"]
    assert len(errors) == (6 if name == "strimzi" else 0), problems
    assert all("KubernetesSecretConfigProvider" in error for error in errors)
    if name == "bitnami-chart":
        assert [problem["key"] for problem in problems] == ["logs.dir"], "service links cause no warning"


def test_check_reports_all_problems_with_their_origins_and_starts_nothing(sandbox):
    config = {
        "node.id": 1,
        "log.dirs": sandbox.path / "data",
        "controller.quorum.voters": "3@controller:9093",
        "num.partitons": 6,
        "min.insync.replica": 2,
        "unclean.leader.election.enable": "false",
    }
    path = sandbox.write_properties("broker", config)
    arguments = ["--config", path, "--override", "shards=0"]
    variables = {"KAFKA_LISTENERS": "INTERNAL://:9092:x", "KAFKA_PORT": "tcp://10.96.0.20:9092"}
    result = run_binary("sakia", "config", "check", *arguments, variables=variables)
    assert result.returncode == 2
    assert [line.split(": ")[:2] for line in result.stdout.splitlines()] == [
        ["warning", f"{path}:4"],
        ["warning", f"{path}:6"],
        ["error", f"{path}:5"],
        ["error", "--override"],
        ["error", "variable KAFKA_LISTENERS"],
    ]
    server = run_binary("sakia", "server", *arguments, variables=variables)
    assert server.returncode == 2 and len(re.findall("^sakia: ", server.stderr, re.MULTILINE)) == 3
    assert not config["log.dirs"].exists()


def test_combined_node_from_variables_serves_clients_on_both_listeners(sandbox):
    node = Deployment(sandbox, "compose-single-node", base_port=sandbox.reserve_ports())
    node.variables |= {"KAFKA_OFFSETS_TOPIC_NUM_PARTITIONS": "1", "KAFKA_DELETE_TOPIC_ENABLE": "false"}
    internal, external = ("127.0.0.1", node.port(19092)), ("localhost", node.port(9092))
    process = node.start()
    assert addresses(node.metadata(process, 19092)) == [internal]
    assert addresses(node.metadata(process, 9092)) == [external]
    for host, port in (internal, external):
        producer = Producer({"bootstrap.servers": f"{host}:{port}"})
        producer.produce("orders", host)
        assert producer.flush(30) == 0
    assert process.stop() == 0 and "controlled shutdown timed out" not in process.log()

    process = node.start()
    assert node.metadata(process, 9092)["cluster"] == node.variables["CLUSTER_ID"]
    for host, port in (internal, external):
        values = []
        with confluent.open_consumer(f"{host}:{port}", host) as consumer:
            consumer.subscribe(["orders"])
            for message in confluent.poll_until(consumer, lambda values=values: len(values) == 2, 60):
                values.append(message.value())
        assert values == [b"127.0.0.1", b"localhost"]
    admin = AdminClient({"bootstrap.servers": f"localhost:{external[1]}"})
    with pytest.raises(KafkaException) as rejection:
        admin.delete_topics(["orders"])["orders"].result(30)
    assert rejection.value.args[0].code() == KafkaError.TOPIC_DELETION_DISABLED


@pytest.mark.parametrize(
    "names", [["kafka-server"], ["kafka-controller", "kafka-broker"]], ids=["combined", "isolated"]
)
def test_kafkas_example_files_start_on_one_machine(sandbox, names):
    """The files do not set `http.port`, so the nodes also have to share its default."""
    base_port = sandbox.reserve_ports()
    nodes = [Deployment(sandbox, name, base_port=base_port) for name in names]
    processes = [node.start() for node in nodes]
    assert addresses(nodes[-1].metadata(processes[-1], 9092)) == [("localhost", nodes[-1].port(9092))]


def test_strimzis_secrets_are_not_needed_with_plaintext_listeners(sandbox):
    problems = Deployment(sandbox, "strimzi", [STRIMZI_PLAINTEXT]).check()
    assert "error" not in [problem["severity"] for problem in problems], problems


def test_strimzis_configuration_starts_with_certificates_from_mounted_files(sandbox):
    files = {
        "keystore.certificate.chain": "node.crt",
        "keystore.key": "node.key",
        "truststore.certificates": "ca.crt",
    }
    overrides = [
        f"listener.name.{listener}.ssl.{key}=${{strimzidir:{sandbox.path}/secrets:{file}}}"
        for listener in ("controlplane-9090", "replication-9091")
        for key, file in files.items()
    ]
    node = Deployment(sandbox, "strimzi", overrides, sandbox.reserve_ports())
    node.mount_secrets()
    assert [broker["rack"] for broker in node.metadata(node.start(), 9092)["brokers"]] == ["az1"]


def test_secured_node_from_variables_and_a_jaas_file_serves_clients(sandbox):
    node = Deployment(sandbox, "compose-sasl-ssl", base_port=sandbox.reserve_ports())
    ca = node.mount_secrets()
    assert node.check() == []
    node.start()
    client = {
        "bootstrap.servers": f"localhost:{node.port(9092)}",
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(ca.certificate),
        "sasl.mechanism": "PLAIN",
        "sasl.username": "admin",
        "sasl.password": "admin-secret",
    }
    admin = AdminClient(client)
    wait_for("a registered broker", lambda: admin.list_topics(timeout=1).brokers, START_TIMEOUT, KafkaException)


def test_empty_advertised_host_is_the_name_of_the_machine(sandbox):
    node = Deployment(sandbox, "bitnami-image", [f"log.dirs={sandbox.path}/data"], sandbox.reserve_ports())
    [(host, _)] = addresses(node.metadata(node.start(), 9092))
    assert host.split(".")[0] == socket.gethostname().split(".")[0]

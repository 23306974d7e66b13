"""`sakia server --single-node`, on its own and with the settings of Testcontainers and Compose (docs/TESTING.md)."""

import os
import random
import subprocess
import time

import pytest
import yaml
from confluent_kafka import Producer

from support import messages, seccomp
from support.confluent import open_consumer, poll_until
from support.containers import PACKAGES
from support.environment import BIN_DIR, REPOSITORY, binary, missing_prerequisite
from support.process import MIB, START_TIMEOUT, ProcessMonitor
from support.protocol.client import Connection
from support.wait import wait_for
from test_deployment import Deployment

RECORDS = 5000
TOPICS = ["orders", "payments", "shipments"]


def start(sandbox, command, variables=None, directory=None):
    """Starts a node in `directory`, and waits for the line of its log that docs/TESTING.md tells users to wait for."""
    command = ["env", "--chdir", directory or sandbox.path, *command]
    process = sandbox.spawn(f"node-{time.monotonic_ns()}", command, variables)

    def is_ready():
        process.assert_running()
        return messages.BROKER_UNFENCED in process.log()

    wait_for("the node to be ready", is_ready, START_TIMEOUT)
    return process


def start_on_port(sandbox, port, directory=None):
    listeners = f"listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{port + 1}"
    return start(sandbox, [binary("sakia"), "server", "--single-node", "--override", listeners], directory=directory)


def run_typical_test(address):
    """Writes three topics in a transaction, including a record of 1 MB, and reads them with both group protocols."""
    values = [b"%099d" % number for number in range(RECORDS - 1)] + [random.randbytes(1_000_000)]
    producer = Producer({"bootstrap.servers": address, "transactional.id": "test", "message.max.bytes": MIB})
    producer.init_transactions(30)
    producer.begin_transaction()
    for topic in TOPICS:
        producer.list_topics(topic, timeout=30)
    for number, value in enumerate(values):
        producer.produce(TOPICS[number % len(TOPICS)], value)
    producer.commit_transaction(30)
    for protocol in ("classic", "consumer"):
        received = []
        with open_consumer(address, protocol, {"group.protocol": protocol}) as consumer:
            consumer.subscribe(TOPICS)
            for message in poll_until(consumer, lambda received=received: len(received) >= RECORDS, 30):
                received.append(message.value())
            consumer.commit(asynchronous=False)
        assert sorted(received) == sorted(values)


def use_both_coordinators(address):
    """Gets the first generation of a new group, and the producer ID of a new transactional ID."""
    with Connection(address) as client:

        def succeeds(*request, **fields):
            return client.call(*request, **fields)["error"] == 0

        for key_type in (0, 1):
            wait_for(
                "a coordinator", lambda kind=key_type: succeeds("FindCoordinator", 3, key="first", key_type=kind), 30
            )
        join = {"protocol_type": "test", "protocols": [{"name": "range"}]}
        wait_for("a generation", lambda: succeeds("JoinGroup", 3, group="first", **join), 30)
        wait_for("a producer ID", lambda: succeeds("InitProducerId", 4, transactional_id="first"), 30)


def allocated_bytes(directory):
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*"))


@pytest.mark.full
@pytest.mark.serial
@pytest.mark.parametrize("driver", ["io_uring", "epoll"])
def test_node_is_ready_within_a_second_and_stays_small(sandbox, capsys, driver):
    """The bounds are those of an optimized binary."""
    # How much of the binary counts as resident depends on how it got into the page cache. A linker's output adds 8 MiB.
    with open(binary("sakia"), "rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    port = sandbox.reserve_ports()
    sandbox.wrapper = [*sandbox.wrapper, "env", f"SAKIA_IO_DRIVER={driver}"]
    started = time.monotonic()
    process = start_on_port(sandbox, port)
    use_both_coordinators(f"127.0.0.1:{port}")
    seconds = time.monotonic() - started
    run_typical_test(f"127.0.0.1:{port}")
    resident_mib = ProcessMonitor(process.pid).peak_resident_bytes() / MIB
    disk_mb = allocated_bytes(sandbox.path / "sakia-data") / 1e6
    with capsys.disabled():
        print(
            f"\n{driver}: ready in {seconds:.2f} s, at most {resident_mib:.1f} MiB resident, {disk_mb:.1f} MB on disk"
        )
    assert seconds < 1 and resident_mib < 50 and disk_mb < 20


@pytest.mark.full
@pytest.mark.parametrize("file_system", ["ramfs", "tmpfs", "overlay"])
def test_node_needs_neither_io_uring_nor_direct_io_and_keeps_its_records(sandbox, file_system):
    """No kernel supports direct I/O on ramfs, which is also the upper layer of the overlay."""
    if os.geteuid() != 0:
        missing_prerequisite("mounting a file system requires root")

    def mount(kind, *options):
        path = sandbox.path / kind
        path.mkdir()
        subprocess.run(["mount", "--types", kind, *options, kind, path], check=True)
        sandbox.callback(subprocess.run, ["umount", "--lazy", path])
        return path

    if file_system == "overlay":
        layers = mount("ramfs")
        for name in ("lowerdir", "upperdir", "workdir"):
            (layers / name).mkdir()
        directory = mount("overlay", "-o", ",".join(f"{path.name}={path}" for path in layers.iterdir()))
    else:
        directory = mount(file_system)
    port = sandbox.reserve_ports()
    sandbox.wrapper = seccomp.denying()
    process = start_on_port(sandbox, port, directory)
    run_typical_test(f"127.0.0.1:{port}")
    process.kill()
    start_on_port(sandbox, port, directory)
    with open_consumer(f"127.0.0.1:{port}", "after-restart") as consumer:
        consumer.subscribe(TOPICS)
        received = []
        received.extend(poll_until(consumer, lambda: len(received) >= RECORDS, 30))
    assert len(received) == RECORDS


def test_entry_point_of_testcontainers_serves_clients_with_its_variables(sandbox):
    node = Deployment(sandbox, "testcontainers", base_port=sandbox.reserve_ports())
    variables = {**node.variables, "PATH": f"{BIN_DIR}:{os.environ['PATH']}"}
    start(sandbox, [PACKAGES / "docker" / "run.sh"], variables)
    address = f"localhost:{node.port(9092)}"
    run_typical_test(address)
    with Connection(address) as client:
        assert client.metadata([])["cluster"] == node.variables["CLUSTER_ID"]
    assert messages.BROKER_UNFENCED in (REPOSITORY / "docs" / "TESTING.md").read_text()


@pytest.mark.full
def test_compose_service_serves_clients_on_both_listeners(sandbox):
    port = sandbox.reserve_ports()
    text = (PACKAGES / "docker" / "compose.single-node.yaml").read_text()
    for original, replacement in {
        "sakia:19092": "localhost:19092",
        ":19092": f":{port + 1}",
        ":9092": f":{port}",
    }.items():
        text = text.replace(original, replacement)
    service = yaml.safe_load(text)["services"]["sakia"]
    service["environment"]["SAKIA_LISTENERS"] += f",CONTROLLER://127.0.0.1:{port + 2}"
    start(sandbox, [binary("sakia"), *service["command"]], service["environment"])
    run_typical_test(f"127.0.0.1:{port}")
    with Connection(f"localhost:{port + 1}") as client:
        assert [(broker["host"], broker["port"]) for broker in client.metadata([])["brokers"]] == [
            ("localhost", port + 1)
        ]


def test_relative_log_directory_is_known_by_its_absolute_path(sandbox):
    port = sandbox.reserve_ports()
    start_on_port(sandbox, port)
    with Connection(f"127.0.0.1:{port}") as client:
        client.create_topic_and_wait("orders", [[1]])
        [described] = client.call("DescribeLogDirs", 4, topics=None)["results"]
        assert described["directory"] == str(sandbox.path.resolve() / "sakia-data")
        dirs = [{"path": described["directory"], "topics": [{"name": "orders", "partitions": [0]}]}]
        [result] = client.call("AlterReplicaLogDirs", 2, dirs=dirs)["topics"]
        assert result["partitions"][0]["error"] == 0

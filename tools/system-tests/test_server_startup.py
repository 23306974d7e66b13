"""A broker that cannot work refuses to start with a one-line error, and survives an object store that does not work."""

import contextlib
import os
import pathlib
import re
import shutil
import socket
import tempfile
import time

import pytest

from support import messages
from support.broker import BrokerUnderTest
from support.cluster import CONTROLLER, ServerCluster, aws_variables, run_binary, spawn_server
from support.environment import missing_prerequisite
from support.http_stub import HttpStub
from support.protocol import batches
from support.protocol.client import LATEST, Connection
from support.scale import latency_bound
from support.wait import wait_for

pytestmark = pytest.mark.timed

EXIT_USAGE = 2
STOP_TIME = 12


def start_lone_broker(sandbox, config, variables=None):
    """Starts a broker whose controller does not exist."""
    directory = pathlib.Path(tempfile.mkdtemp(prefix="lone-", dir=sandbox.path))
    defaults = {
        "process.roles": "broker",
        "node.id": 1,
        "listeners": "PLAINTEXT://127.0.0.1:0",
        "http.port": 0,
        "shards": 1,
        "controller.quorum.voters": "3@127.0.0.1:1",
        "log.dirs": directory / "data",
    }
    return spawn_server(sandbox, directory.name, {**defaults, **config}, variables or aws_variables())


def failed_start(sandbox, config):
    """Asserts that the broker exits promptly without a panic. Returns its exit code and output."""
    process = start_lone_broker(sandbox, config)
    code = process.wait(latency_bound(5))
    output = process.log().strip()
    assert code in (1, EXIT_USAGE) and "panicked" not in output, f"{config}: exit code {code}: {output[-300:]}"
    return code, output


def assert_rejected(sandbox, config, *fragments):
    """Asserts that the configuration is rejected before anything starts, in one line that contains `fragments`."""
    code, output = failed_start(sandbox, config)
    assert code == EXIT_USAGE and len(output.splitlines()) == 1, f"{config}: exit code {code}: {output}"
    for fragment in fragments:
        assert fragment in output, config


def test_near_miss_of_a_durability_key_is_rejected_with_a_suggestion(sandbox):
    for key, suggestion in (("log.dirz", "log.dir"), ("min.in.sync.replicas", "min.insync.replicas")):
        assert_rejected(sandbox, {key: "1"}, key, suggestion)


def test_invalid_config_value_is_rejected(sandbox):
    for key, value in (
        ("node.id", "one"),
        ("node.id", "-1"),
        ("node.id", "2147483648"),
        ("shards", "0"),
        ("shards", "65"),
        ("process.roles", "wizard"),
        ("listeners", "127.0.0.1:9092"),
        ("listeners", "PLAINTEXT://127.0.0.1:99999"),
        ("listeners", "PLAINTEXT://127.0.0.1"),
        ("controller.quorum.voters", "here"),
        ("controller.quorum.voters", "3@nowhere"),
        ("message.max.bytes", "3GB"),
        ("num.partitions", "0"),
        ("log.segment.bytes", "1"),
        ("auto.create.topics.enable", "yes"),
        ("log.cleanup.policy", "shrink"),
        ("log.dirs", "/tmp/a,/tmp/a/"),
        ("memory.budget.bytes", "1"),
        ("shard.cpus", "first"),
        ("http.port", "70000"),
        ("authorizer.class.name", "com.example.Authorizer"),
        ("broker.id", "2"),
    ):
        assert_rejected(sandbox, {key: value}, key)
    assert_rejected(sandbox, {"shards": 1, "shard.cpus": "0,1,2"}, "shard.cpus")
    tls = {"listener.security.protocol.map": "PLAINTEXT:SSL,CONTROLLER:PLAINTEXT"}
    assert_rejected(sandbox, tls, "listener.name.plaintext.ssl.keystore.location")


def test_unreachable_advertised_address_is_rejected(sandbox):
    """As in Kafka, 0.0.0.0 is never advertised to clients."""
    assert_rejected(sandbox, {"listeners": "PLAINTEXT://0.0.0.0:0"}, "advertised.listeners")
    assert_rejected(sandbox, {"advertised.listeners": "PLAINTEXT://0.0.0.0:9092"}, "advertised.listeners")


def test_port_in_use_is_rejected(sandbox, broker):
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = str(holder.getsockname()[1])
        assert_rejected(sandbox, {"listeners": f"PLAINTEXT://127.0.0.1:{port}"}, port)
        assert_rejected(sandbox, {"http.port": port}, port)
    port = str(broker.cluster.port(1))
    assert_rejected(sandbox, {"listeners": f"PLAINTEXT://127.0.0.1:{port}"}, port)


def test_log_dir_in_use_is_rejected(sandbox, broker):
    log_dir = str(broker.cluster.log_dir(1))
    _, output = failed_start(sandbox, {"log.dirs": log_dir})
    assert any(log_dir in line and messages.LOG_DIR_IN_USE in line for line in output.splitlines()), output
    with broker.connect() as client:
        assert client.produce(broker.topic, batches.valid_batch())["error"] == 0, (
            "the broker that owns the directory stopped serving"
        )


def test_unusable_log_dir_is_rejected(sandbox):
    with tempfile.NamedTemporaryFile() as file:
        assert_rejected(sandbox, {"log.dirs": file.name}, file.name)
        assert_rejected(sandbox, {"log.dirs": file.name + "/below"}, file.name)
    for log_dir in ("/proc/sakia", "/sys/sakia", "/dev/null"):
        assert_rejected(sandbox, {"log.dirs": log_dir}, log_dir)


def test_invalid_storage_url_is_rejected(sandbox):
    enabled = {"remote.log.wal.storage.system.enable": "true"}
    for url, fragment in (
        ("", "remote.wal.storage.url"),
        ("ftp://bucket/prefix", "ftp"),
        ("az://account", "container"),
        ("bucket/prefix", "s3://"),
        ("s3://", "bucket"),
        ("s3:///prefix", "bucket"),
        ("s3://bucket/p?colour=red", "colour"),
        ("s3://bucket/p?path-style=maybe", "path-style"),
        ("s3://bucket/p?endpoint=nowhere&region=r", "endpoint"),
    ):
        assert_rejected(sandbox, {**enabled, "remote.wal.storage.url": url}, fragment)


def test_brokers_replicate_directly_if_the_store_is_unreachable(sandbox):
    # A new cluster would wait for the store, so this one exists before it is given the URL.
    cluster = ServerCluster(sandbox).start_all()
    BrokerUnderTest(cluster).new_topic("earlier")
    cluster.stop()
    url = f"s3://nowhere/p?endpoint=http://127.0.0.1:{cluster.unused_port}&region=r&path-style=true"
    cluster.config = {"remote.wal.storage.url": url, "remote.wal.adaptive.enable": "false", "min.insync.replicas": 2}
    topic = BrokerUnderTest(cluster.start_all()).new_topic("direct", partitions=2)
    with cluster.connect() as client:
        for number in range(50):
            for partition in range(2):
                entry = client.produce(topic, batches.valid_batch(2), partition=partition)
                assert (entry["error"], entry["base"]) == (0, number * 2)
        assert [sorted(entry["isr"]) for entry in client.describe_topic(topic)["partitions"]] == [[1, 2]] * 2
    assert re.search("WARN|ERROR", cluster.log(1)), "the broker did not report the unreachable store"
    for node in (2, 1, CONTROLLER):
        cluster.stop_node(node, timeout=latency_bound(STOP_TIME))


@contextlib.contextmanager
def failing_store(status, code):
    """Runs an S3 endpoint that always fails, and yields its port."""
    error = f'<?xml version="1.0"?><Error><Code>{code}</Code><Message>no</Message></Error>'
    with HttpStub(lambda *_: (status, error)) as stub:
        yield stub.port


@pytest.mark.parametrize(
    ("status", "code", "advice"),
    [
        (404, "NoSuchBucket", messages.ADVICE_NO_SUCH_BUCKET),
        (403, "AccessDenied", messages.ADVICE_ACCESS_DENIED),
        (501, "NotImplemented", messages.ADVICE_CONDITIONAL_WRITES),
    ],
    ids=["NoSuchBucket", "AccessDenied", "NotImplemented"],
)
def test_store_error_is_logged_with_advice(sandbox, status, code, advice):
    """The broker keeps running, because its disk holds the records and the store may be fixed later."""
    with failing_store(status, code) as port:
        url = f"s3://anywhere/p?endpoint=http://127.0.0.1:{port}&region=r&path-style=true"
        process = start_lone_broker(sandbox, {"remote.wal.storage.url": url})
        wait_for(f"advice about {code}", lambda: advice in process.log(), 10)
        assert process.wait(0.5) is None
        process.kill()


def test_log_dir_of_another_node_or_cluster_is_rejected(sandbox):
    cluster = ServerCluster(sandbox).start_all()
    with cluster.connect() as client:
        client.produce(BrokerUnderTest(cluster).new_topic("kept"), batches.valid_batch())
    cluster.stop_node(1, timeout=latency_bound(STOP_TIME))
    assert cluster.start(1, {"node.id": 7}).wait(8) in (1, EXIT_USAGE)
    for fragment in (messages.LOG_DIR_OWNED_BY_NODE_1, "7", str(cluster.log_dir(1))):
        assert fragment in cluster.log(1)

    other = ServerCluster(sandbox).start_all()
    other.stop_node(1, timeout=latency_bound(STOP_TIME))
    code = other.start(1, {"log.dirs": cluster.log_dir(1)}).wait(8)
    with other.connect(2) as client:
        assert 1 not in [entry["id"] for entry in client.metadata([])["brokers"]]
    # The paths in the log contain the word, too.
    log = other.log(1).replace("/cluster-", "")
    assert "cluster" in log and (code in (1, EXIT_USAGE) or re.search(messages.FOREIGN_CLUSTER_PATTERN, log))


def test_listener_on_port_0_advertises_the_bound_port(sandbox):
    cluster = ServerCluster(sandbox).start_all()
    cluster.stop_node(2)
    cluster.start(2, {"listeners": "PLAINTEXT://127.0.0.1:0"})

    def new_registration():
        with cluster.connect() as client:
            brokers = client.metadata([])["brokers"]
        return next((entry for entry in brokers if entry["id"] == 2 and entry["port"] != cluster.port(2)), None)

    registration = wait_for("broker 2 to register another port", new_registration, 15)
    assert registration["port"] != 0
    with Connection(f"{registration['host']}:{registration['port']}") as client:
        assert client.node_id() == 2


def test_cli_skips_unreachable_brokers_and_reports_partial_success(broker):
    topic = broker.new_topic("cli")
    servers = ("--bootstrap-server", f"127.0.0.1:{broker.cluster.unused_port},{broker.address}")
    for change in (["retention.ms=60000", "--yes"], ["--delete", "retention.ms"]):
        result = run_binary("sakia", "config", "alter", topic, *change, *servers)
        assert result.returncode == 0 and "retention.ms" in result.stdout, result
    for verb in (["describe"], ["delete", "--yes"]):
        result = run_binary("sakia", "topic", *verb, topic, "no-such-topic", *servers)
        assert result.returncode == 1 and topic in result.stdout and "no-such-topic" in result.stderr, result


def test_impossible_offsets_topic_replication_factor_is_reported(sandbox):
    """Clients retry forever if the offsets topic needs more brokers than exist, so the log and the CLI explain it."""
    key = "offsets.topic.replication.factor"
    cluster = ServerCluster(sandbox, {key: 3}).start_all()
    for _ in range(2):
        result = run_binary("sakia", "group", "describe", "any", "--bootstrap-server", cluster.address(1))
        assert result.returncode == 1 and key in result.stderr, result
    assert cluster.log(1).count(key) == 1


def test_dev_does_not_restart_a_running_broker(broker):
    cluster, started = broker.cluster, time.monotonic()
    result = run_binary(
        "sakia", "dev", "--data", cluster.data_dir, "--port-base", cluster.base_port, "--restart", 1, timeout=30
    )
    assert time.monotonic() - started < latency_bound(2)
    assert result.returncode == EXIT_USAGE and messages.DEV_BROKER_ALREADY_RUNNING in result.stderr, result


def in_memory_mounts():
    """Returns one writable mount point per type of in-memory file system. They may not support direct I/O."""
    with open("/proc/self/mounts") as mounts:
        types = {point: kind for _, point, kind, *_ in map(str.split, mounts)}
    usable = [
        point
        for point in ("/run", "/dev/shm")
        if point in types and os.access(point, os.W_OK) and shutil.disk_usage(point).free > 1 << 30
    ]
    return list({types[point]: point for point in usable}.values())


def test_log_dir_on_tmpfs_works_or_is_rejected(sandbox):
    mounts = in_memory_mounts()
    if not mounts:
        missing_prerequisite("neither /dev/shm nor /run is writable and has 1 GiB free")
    for mount in mounts:
        parent = pathlib.Path(sandbox.enter(tempfile.TemporaryDirectory(prefix="sakia-test-", dir=mount)))
        probe = start_lone_broker(sandbox, {"log.dirs": parent / "probe"})
        code = probe.wait(3)
        probe.kill()
        if code is None:
            assert_log_survives_crash(sandbox, {"log.dirs": parent / "data"})
        else:
            assert code == EXIT_USAGE and str(parent / "probe") in probe.log() and "tmpfs" in probe.log()


def assert_log_survives_crash(sandbox, config):
    """Writes records whose sizes straddle block boundaries to broker 1, kills it and reads them back."""
    cluster = ServerCluster(sandbox)
    for node in (CONTROLLER, 1, 2):
        cluster.start(node, config if node == 1 else None)
    cluster.wait_until_ready()
    topic = BrokerUnderTest(cluster).new_topic("memory", replicas=[1])
    sizes = [1, 511, 512, 513, 4095, 4096, 4097]
    with cluster.connect() as client:
        for size in sizes:
            assert client.produce(topic, batches.valid_batch(1, value=bytes(size)))["error"] == 0
    cluster.kill(1)
    cluster.start(1, config)
    cluster.wait_until_ready()
    with cluster.connect() as client:
        wait_for("the log to be recovered", lambda: client.list_offset(topic, LATEST)["error"] == 0, 15)
        assert client.end_offset(topic) == len(sizes)
        fetched = batches.decode_batches(client.fetch(topic, 0)["records"])
    assert [len(batches.decode_records(batch)[0][1]) for batch in fetched] == sizes

"""A secured cluster shows nothing through its files or its metrics, and reads secrets as their users wrote them."""

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from support.cluster import BROKERS, CONTROLLER, CommandError, EmbeddedBucketCluster, RemoteWalCluster, run_binary
from support.security import STANDARD_AUTHORIZER, SecuredCluster
from support.wait import wait_for

pytestmark = pytest.mark.full

FILE_PROVIDER = {
    "config.providers": "file",
    "config.providers.file.class": "org.apache.kafka.common.config.provider.FileConfigProvider",
}


def write_record(cluster, topic):
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "client.id": "payroll-writer"})
    producer.produce(topic, "salary")
    assert producer.flush(60) == 0


def open_paths(*roots):
    paths = [path for root in roots for path in (root, *root.rglob("*"))]
    assert len(paths) > len(roots)
    return [path for path in paths if path.stat().st_mode & 0o077]


def test_new_files_and_those_of_an_earlier_release_are_private(sandbox):
    volume = sandbox.path / "volume"
    volume.mkdir()
    cluster = RemoteWalCluster(sandbox, f"file://{volume}").start_all()
    log_dirs = [cluster.log_dir(node) for node in (*BROKERS, CONTROLLER)]
    cluster.create_topic("payroll", 1)
    write_record(cluster, "payroll")
    cluster.stop()
    assert open_paths(*log_dirs, *volume.iterdir()) == []

    for root in log_dirs:
        for path in (root, *root.rglob("*")):
            path.chmod(0o755 if path.is_dir() else 0o644)
    cluster.start_all().stop()
    assert open_paths(*log_dirs) == []


def test_metrics_name_nothing_without_a_token(sandbox):
    config = {"authorizer.class.name": STANDARD_AUTHORIZER, "super.users": "User:ANONYMOUS"}
    cluster = EmbeddedBucketCluster(sandbox, config | {"metrics.partitions.enable": "true"}).start_all()
    cluster.admin("quota", "set", "--client-id", "payroll-writer", "--producer-byte-rate", 1_000_000)
    cluster.create_topic("payroll", 1)
    write_record(cluster, "payroll")
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "payroll-readers"})
    wait_for("the commit", lambda: consumer.commit(offsets=[TopicPartition("payroll", 0, 0)], asynchronous=False), 60)
    consumer.close()

    def has_all_series():
        write_record(cluster, "payroll")
        pages = "".join(cluster.scrape(node) for node in (*BROKERS, CONTROLLER))
        assert [line for line in pages.splitlines() if "payroll" in line or "ANONYMOUS" in line] == []
        return all(f"\n{name}{{" in pages for name in ("sakia_group_lag_offsets", "sakia_quota_usage_total"))

    wait_for("the metrics of the group and the client", has_all_series, 120)
    assert cluster.topic_metric("messagesin_total", "__other__") > 0


def test_passwords_in_files_are_read_as_utf8_without_a_byte_order_mark(sandbox):
    secrets = sandbox.path / "secrets.properties"
    secrets.write_text("first=café-1\n", encoding="utf-8")
    user = f"SCRAM-SHA-512=[name=first,password=${{file:{secrets}:first}}]"
    cluster = SecuredCluster(sandbox, FILE_PROVIDER | {"initial.scram.users": user}).start_all()
    passwords = {"first": "café-1"}
    for encoding in ("utf-8-sig", "utf-16"):
        path = sandbox.path / encoding
        path.write_text("café-2\r\n", encoding=encoding)
        cluster.admin("user", "create", encoding, "--password-file", path)
        passwords[encoding] = "café-2"
    for name, password in passwords.items():
        admin = AdminClient(cluster.client_config(name, "SCRAM-SHA-512", password))
        assert admin.list_topics(timeout=30).brokers, name

    cluster.create_topic("payroll", 1)
    assert 'topic="payroll"' in "".join(cluster.scrape(node) for node in BROKERS)
    path.write_bytes(b"a\n" * (9 << 20))
    with pytest.raises(CommandError, match="larger than the limit"):
        cluster.admin("user", "create", "huge", "--password-file", path)


@pytest.mark.parametrize(
    "command",
    [
        "bench produce --workload FILE -b 127.0.0.1:1",
        "bench report FILE",
        "config check --config FILE",
        "topic list --command-config FILE -b 127.0.0.1:1",
        "topic list -X security.protocol=SSL -X ssl.truststore.location=FILE -b 127.0.0.1:1",
    ],
)
def test_huge_file_is_rejected_without_being_read(sandbox, command):
    path = sandbox.path / "huge"
    with path.open("wb") as file:
        file.truncate(2 << 30)
    result = run_binary("sakia", *command.replace("FILE", str(path)).split())
    assert result.returncode != 0 and "larger than the limit" in result.stderr, result.stderr

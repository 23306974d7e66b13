"""The remote WAL on third-party object stores: SeaweedFS (S3) and Azurite (Azure Blob Storage)."""

import pytest
from confluent_kafka import Producer, TopicPartition

from support import confluent, messages, replication
from support.cluster import BROKERS, RemoteWalCluster, aws_variables, run_binary
from support.object_stores import Azurite, SeaweedFS
from support.records import total_value_bytes
from support.scale import scaled
from support.wait import wait_for

pytestmark = [pytest.mark.timed, pytest.mark.slow]

TOPIC = "replicated"
RECORDS = scaled(40_000, gate=20_000)
CONFIG = {
    "remote.wal.object.allow.untiered": "true",
    "remote.wal.retention.ms": 5_000,
    "log.segment.bytes": 1 << 20,
    **replication.NO_FALLBACK,
}
# A slow GET is hedged with a second one, which happens more often when tests share the machine.
MAX_GETS_PER_OBJECT = scaled(1.1, gate=2)


@pytest.fixture(scope="module")
def seaweedfs(module_sandbox):
    return SeaweedFS(module_sandbox)


@pytest.fixture(scope="module")
def azurite(module_sandbox):
    return Azurite(module_sandbox)


@pytest.fixture(params=["seaweedfs", pytest.param("azurite", marks=pytest.mark.full)])
def store(request):
    return request.getfixturevalue(request.param)


def new_cluster(sandbox, store, prefix):
    cluster = RemoteWalCluster(sandbox, store.url(prefix), CONFIG)
    cluster.variables = store.variables
    return cluster


def wal_objects(store, prefix):
    """Returns the objects that retention deletes, which are all except backups and those that identify the bucket."""
    keys = store.list_objects(prefix)
    return [key for key in keys if not key.endswith("/label") and "owners/" not in key and "backups/" not in key]


def assert_replicated_through_store(cluster):
    objects = cluster.metric("sakia_wal_objects_total")
    assert objects >= scaled(10, gate=2)
    assert cluster.metric("sakia_wal_object_gets_total") <= MAX_GETS_PER_OBJECT * objects
    assert cluster.metric(replication.FALLBACKS) == 0
    assert replication.direct_replication_bytes(cluster, [TOPIC]) == 0


def test_store_passes_the_conformance_suite(store):
    """Runs the suite that every object store implementation must pass, including its races of conditional PUTs."""
    args = ["selftest", "--bucket", store.url("suite"), "--duration", "20ms"]
    result = run_binary("sakia", *args, variables=store.variables)
    assert result.returncode == 0, result.stdout + result.stderr
    assert store.list_objects("suite") == []


def test_followers_replicate_through_the_store_and_objects_expire(sandbox, store):
    prefix = "some/prefix"
    cluster = new_cluster(sandbox, store, prefix).start_all()
    confluent.create_topic(cluster, TOPIC)
    confluent.produce(cluster, TOPIC, RECORDS)
    assert wal_objects(store, prefix)
    assert_replicated_through_store(cluster)
    with replication.assert_served_by_broker_2(cluster, TOPIC, total_value_bytes(RECORDS)):
        confluent.consume_and_commit(cluster, TOPIC, RECORDS, "from-az2", rack="az2")
    wait_for("retention to delete all objects", lambda: not wal_objects(store, prefix), 30)
    assert_replicated_through_store(cluster)
    cluster.stop()


def test_wrong_secret_key_is_logged_and_not_fatal(sandbox, seaweedfs):
    cluster = new_cluster(sandbox, seaweedfs, "wrong-key")
    process = cluster.start(1, variables=aws_variables((SeaweedFS.CREDENTIALS[0], "another secret")))
    lines = wait_for(
        "the error to be logged",
        lambda: [line for line in process.log().splitlines() if "SignatureDoesNotMatch" in line],
        30,
    )
    assert "AWS_SECRET_ACCESS_KEY" in lines[0] and messages.OBJECT_STORE_LINE in lines[0]
    cluster.stop_node(1)


def test_object_ack_survives_a_crash_of_all_brokers(sandbox, seaweedfs):
    """With `remote.wal.ack=object`, the restarted leaders seal the previous WAL streams and continue."""
    prefix, topic, count = "object-ack", "object-ack", 2_000
    cluster = new_cluster(sandbox, seaweedfs, prefix).start_all()
    confluent.create_topic(cluster, topic, 2, {"remote.wal.ack": "object"})
    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap,
            "enable.idempotence": True,
            "linger.ms": 5,
            "topic.metadata.refresh.interval.ms": 500,
            "message.timeout.ms": 90_000,
        }
    )

    def produce(numbers):
        for number in numbers:
            producer.produce(topic, value=str(number), partition=number % 2)
        assert producer.flush(90) == 0

    produce(range(count // 2))
    for node in BROKERS:
        cluster.kill(node)
    for node in BROKERS:
        cluster.start(node)
    cluster.wait_until_ready()
    produce(range(count // 2, count))
    assert any("/gapless/" in key for key in seaweedfs.list_objects(prefix))

    received = [[], []]
    with confluent.open_consumer(cluster.bootstrap, topic) as consumer:
        consumer.assign([TopicPartition(topic, partition, 0) for partition in (0, 1)])
        for message in confluent.poll_until(consumer, lambda: sum(map(len, received)) >= count, 60):
            received[message.partition()].append(int(message.value()))
    assert received == [list(range(partition, count, 2)) for partition in (0, 1)]
    cluster.stop()

"""confluent-kafka (a current librdkafka): idempotent produce, consumer groups and fetching from a follower."""

import pytest
from confluent_kafka.admin import AdminClient

from support import confluent, replication
from support.records import RecordVerifier, total_value_bytes
from support.replication import CLIENT_RECORDS
from support.wait import eventually

TOPIC = "confluent"
CONFIG = {"segment.bytes": replication.CLIENT_SEGMENT_BYTES}


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """A cluster whose topic contains the records."""
    cluster = module_sandbox.dev_cluster(replication.NO_FALLBACK)
    confluent.create_topic(cluster, TOPIC, config=CONFIG)
    confluent.produce(cluster, TOPIC, CLIENT_RECORDS)
    return cluster


@pytest.mark.serial
def test_records_are_replicated_efficiently_through_the_remote_wal(sandbox):
    cluster = sandbox.dev_cluster(replication.NO_FALLBACK)
    confluent.create_topic(cluster, TOPIC, config=CONFIG)
    with replication.assert_efficient_remote_wal(cluster, TOPIC):
        confluent.produce(cluster, TOPIC, CLIENT_RECORDS)


def test_metadata_topic_lists_every_wal_object(cluster):
    """The key of a metadata record identifies the object, and the value is the object's header."""

    def check():
        objects = set()
        for message in confluent.read_topic(cluster, "__remote_wal_log_metadata"):
            key = message.key()
            assert len(key) == 18 and key[0] == 0
            assert message.value().startswith(b"SAKIAWAL")
            objects.add((message.partition(), key[2:]))
        written = cluster.metric("sakia_wal_objects_total") - cluster.metric("sakia_wal_metadata_dropped_total")
        assert 0 < len(objects) == written

    eventually(check, 30)


def test_group_consumes_from_leaders_and_commits(cluster):
    confluent.consume_and_commit(cluster, TOPIC, CLIENT_RECORDS, "from-leaders")
    assert "from-leaders" in [group["group"] for group in cluster.admin("group", "list", node=1)]
    replication.assert_segments_rolled(cluster, TOPIC, confluent.PARTITIONS)


def test_topics_can_be_listed_and_subscribed_to_by_pattern(cluster):
    """librdkafka 2.16 requests all topics with a Metadata request that has trailing bytes."""
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    assert TOPIC in admin.list_topics(timeout=20).topics
    received = 0
    with confluent.open_consumer(cluster.bootstrap, "by-pattern") as consumer:
        consumer.subscribe([f"^{TOPIC[:-2]}.*"])
        for _ in confluent.poll_until(consumer, lambda: received >= CLIENT_RECORDS, 60):
            received += 1


def test_rack_aware_group_consumes_from_its_zone(cluster):
    with replication.assert_served_by_broker_2(cluster, TOPIC, total_value_bytes(CLIENT_RECORDS)):
        confluent.consume_and_commit(cluster, TOPIC, CLIENT_RECORDS, "from-az2", rack="az2")
    assert "from-az2" in [group["group"] for group in cluster.admin("group", "list", node=1)]


@pytest.mark.parametrize(
    ("codec", "levels"),
    [("gzip", {}), ("snappy", {}), ("lz4", {}), ("lz4", {"compression.lz4.level": 3}), ("zstd", {})],
    ids=["gzip", "snappy", "lz4", "lz4-hc", "zstd"],
)
def test_batches_that_the_broker_compressed_are_readable(cluster, request, codec, levels):
    topic = f"recompressed-{request.node.callspec.id}"
    confluent.create_topic(cluster, topic, config={"compression.type": codec, **levels})
    confluent.produce(cluster, topic, 1000)
    verifier = RecordVerifier(1000)
    for message in confluent.read_topic(cluster, topic):
        verifier.add(message.partition(), message.offset(), message.key(), message.value(), message.headers())
    verifier.assert_complete(confluent.PARTITIONS)

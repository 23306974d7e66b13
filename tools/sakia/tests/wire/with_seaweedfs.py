"""The object path through SeaweedFS, an S3 that is not ours.

First the suite of every store (`tools/bucket/tests/every_store`), with its races of creators; then a cluster whose followers get
nothing but references, until age has emptied the bucket. Wrong keys are told in one line.
"""

import os

import with_confluent as client
from cluster import arguments, wait_for
from object_path import bytes_out, check_follower_read, check_references_alone, check_suite, combined_objects
from records import Record
from seaweedfs import KEYS, SeaweedFS
from servers import Servers

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

COUNT = 40_000
CONFIRMED, CONFIRMED_COUNT = "confirmed", 2_000
PREFIX = "some/prefix"
SETTINGS = {
    "remote.wal.object.allow.untiered": "true",
    # Followers never get record bytes because the store is slow for a moment.
    "remote.wal.fallback.after.ms": 60_000,
    "remote.wal.retention.ms": 5_000,
    "log.segment.bytes": 1 << 20,
}


def check_wrong_keys(cluster):
    """A broker says what is wrong, and lives on: replication goes by record bytes until somebody mends it."""
    access, _ = KEYS
    child = cluster.start(1, keys=(access, "another secret"))
    told = wait_for("wrong keys are told", lambda: [line for line in child.said().splitlines() if "bucket" in line], 30)[0]
    print(f"  {told}")
    assert "SignatureDoesNotMatch" in told and "AWS_SECRET_ACCESS_KEY" in told, told
    assert child.stop() == 0


def check_confirmed(cluster, store):
    """A topic whose acks=all this store alone confirms: its leaders are killed, and others seal their streams and go on."""
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    topic = NewTopic(CONFIRMED, 2, 2, config={"remote.wal.ack": "object"})
    admin.create_topics([topic])[CONFIRMED].result(30)
    cluster.wait_for_topic(CONFIRMED, 2)
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "linger.ms": 5,
                         "topic.metadata.refresh.interval.ms": 500, "message.timeout.ms": 90_000})
    for number in range(CONFIRMED_COUNT):
        if number == CONFIRMED_COUNT // 2:
            assert producer.flush(60) == 0
            for node in (1, 2):
                cluster.children[node].kill()
            for node in (1, 2):
                cluster.start(node)
            cluster.wait_until_ready()
        producer.produce(CONFIRMED, value=str(number), partition=number % 2)
    assert producer.flush(90) == 0
    assert any("/gapless/" in name for name in store.objects(PREFIX)), "nothing of it is in the bucket"
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "confirmed", "auto.offset.reset": "earliest"})
    consumer.assign([TopicPartition(CONFIRMED, partition, 0) for partition in (0, 1)])
    seen = {0: [], 1: []}
    while sum(map(len, seen.values())) < CONFIRMED_COUNT:
        messages = consumer.consume(500, timeout=30)
        assert messages, f"only {[len(row) for row in seen.values()]} records are there"
        for message in messages:
            seen[message.partition()].append(int(message.value()))
    assert all(row == list(range(partition, CONFIRMED_COUNT, 2)) for partition, row in seen.items())


def test_cluster(cluster, store):
    client.create(cluster)
    client.produce(cluster, COUNT)
    assert combined_objects(store, PREFIX), "the bucket holds nothing"
    check_references_alone(cluster, client.TOPIC)
    before = bytes_out(cluster, client.TOPIC)
    client.consume(cluster, COUNT, "in-the-zone", rack="az2")
    check_follower_read(cluster, client.TOPIC, before, sum(len(Record(n).value) for n in range(COUNT)))
    wait_for("age empties the bucket", lambda: not combined_objects(store, PREFIX), 30)
    check_references_alone(cluster, client.TOPIC)
    check_confirmed(cluster, store)
    cluster.stop()


def main():
    options = arguments({"--port-base": {"type": int, "default": 20000}})
    with SeaweedFS(os.path.join(options.work, "seaweedfs-store"), options.port_base) as store:
        access, secret = KEYS
        check_suite(options.sakia, store, {"AWS_ACCESS_KEY_ID": access, "AWS_SECRET_ACCESS_KEY": secret})
        cluster = Servers(options, "seaweedfs", options.port_base, lambda _node: store.url(PREFIX), KEYS, SETTINGS)
        check_wrong_keys(cluster)
        with cluster:
            test_cluster(cluster, store)


if __name__ == "__main__":
    main()

"""A read replica in a zone without assigned replicas copies records from the object store and serves consumers.

The Java consumer follows a preferred read replica only if the topic's metadata lists it as a replica, whereas
librdkafka looks it up in the list of brokers. The test checks both over raw sockets.
"""

from support.cluster import RemoteWalCluster
from support.protocol import batches, errors
from support.wait import wait_for

READ_REPLICA, RACK = 4, "az4"
TOPIC = "read-replica"
BATCHES, RECORDS_PER_BATCH = 200, 5


def fetch(cluster, node, offset):
    with cluster.connect(node) as client:
        return client.fetch(TOPIC, offset, max_wait=500, rack=RACK)


def consume(cluster, end_offset):
    """Reads from the leader and follows redirects as a consumer does. Returns the bytes and the serving brokers."""
    records, sources, node, offset = b"", set(), 1, 0
    while offset < end_offset:
        entry = fetch(cluster, node, offset)
        assert entry["error"] == errors.NONE, f"broker {node} at offset {offset}"
        if entry["preferred"] >= 0:
            node = entry["preferred"]
        elif entry["records"]:
            sources.add(node)
            records += entry["records"]
            offset = batches.decode_batches(entry["records"])[-1]["next"]
    return records, sources


def test_read_replica_serves_its_zone_from_the_object_store(sandbox):
    bucket = sandbox.path / "bucket"
    bucket.mkdir()
    cluster = RemoteWalCluster(sandbox, f"file://{bucket}").start_all()
    cluster.start(READ_REPLICA, {"remote.wal.read.replica.enable": "true"})
    with cluster.connect() as client:
        wait_for("the read replica to register", lambda: len(client.metadata([])["brokers"]) == 3, 30)
        error, _ = client.create_topic("assigned-to-read-replica", [[1, READ_REPLICA]])
        assert error == errors.INVALID_REPLICA_ASSIGNMENT
        client.create_topic_and_wait(TOPIC, [[1, 2]])
        for _ in range(BATCHES):
            assert client.produce(TOPIC, batches.valid_batch(RECORDS_PER_BATCH))["error"] == errors.NONE
        assert client.end_offset(TOPIC) == BATCHES * RECORDS_PER_BATCH
        leader_log = client.fetch(TOPIC, 0, partition_bytes=50 << 20)["records"]
        # Consumers see the read replica among the replicas. Administrators see only the assignment.
        assert sorted(client.describe_topic(TOPIC)["partitions"][0]["replicas"]) == [1, 2, READ_REPLICA]
    assert sorted(cluster.partitions(TOPIC)[0]["replicas"]) == [1, 2]

    wait_for("the leader to redirect consumers", lambda: fetch(cluster, 1, 0)["preferred"] == READ_REPLICA, 90)
    records, sources = consume(cluster, BATCHES * RECORDS_PER_BATCH)
    assert sources == {READ_REPLICA}
    assert records == leader_log
    assert cluster.metric("kafka_server_brokertopicmetrics_replicationbytesin_total", [READ_REPLICA]) == 0
    assert cluster.metric("kafka_server_remote_wal_fetch_bytes_total", [READ_REPLICA]) > 0

    cluster.stop_node(READ_REPLICA)
    wait_for("the leader to serve the zone again", lambda: fetch(cluster, 1, 0)["records"], 30)
    cluster.stop()

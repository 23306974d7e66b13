"""Admin changes in a cluster with many topics."""

import time

import pytest

from support.cluster import ServerCluster
from support.protocol.client import decode_response, encode_request
from support.scale import latency_bound
from support.wait import wait_for

pytestmark = [pytest.mark.full, pytest.mark.timed]


def create_topics(client, names):
    """Creates topics with one partition each, and returns how long the broker took to respond."""
    topics = [{"name": name, "partitions": 1, "replicas": 1, "assignments": [], "configs": []} for name in names]
    request = encode_request("CreateTopics", 7, 1, topics=topics, timeout=30_000)
    started_at = time.monotonic()
    client.send(request)
    data = client.receive(60)
    elapsed = time.monotonic() - started_at
    _, response = decode_response("CreateTopics", 7, data)
    assert [topic["error"] for topic in response["topics"]] == [0] * len(names)
    return elapsed


def test_thousand_topics_are_created_quickly_beside_ten_thousand(sandbox):
    cluster = ServerCluster(sandbox).start_all()
    with cluster.connect() as client:
        for batch in range(10):
            elapsed = create_topics(client, [f"existing.topic_{batch}_{number}" for number in range(1_000)])
            print(f"1,000 topics beside {batch * 1_000} took {elapsed:.2f} s")
        wait_for("all logs", lambda: cluster.metric("kafka_server_replicamanager_partitioncount") >= 10_000, 300)

        names = [f"new.topic_{number}" for number in range(1_000)]
        elapsed = create_topics(client, names)
        visible = client.metadata(names, auto_create=False)["topics"]
    assert [len(topic["partitions"]) for topic in visible] == [1] * len(names)
    assert elapsed < latency_bound(2.0)

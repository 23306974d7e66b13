"""A lack of file descriptors only delays a broker, whichever of its file operations meets it."""

import random
import resource
import time

import pytest

from support.three_zones import ThreeZoneCluster
from support.workload import BackgroundProducer, verify_producer

pytestmark = pytest.mark.full

PARTITIONS, RATE = 6, 2000
VICTIM = 1
# The standard streams and the first file of the process use all of these descriptors.
EXHAUSTED_LIMIT = 4


def test_broker_survives_running_out_of_descriptors(sandbox):
    rng = random.Random(sandbox.seed)
    cluster = ThreeZoneCluster(sandbox).start_all()
    cluster.create_topic("load", PARTITIONS, {"internal.segment.bytes": 20_000})
    # The rate takes 150 segment rolls per second. On a slower disk, the producer waits instead of building a backlog.
    config = {"batch.size": 8000, "queue.buffering.max.messages": RATE}
    producer = BackgroundProducer(cluster, "load", PARTITIONS, RATE, config=config)
    producer.wait_for_acks(RATE)

    # Short shortages interrupt a segment roll between any two of its steps.
    pid = cluster.pid(VICTIM)
    soft_limit, hard_limit = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    for _ in range(2000):
        for limit in (EXHAUSTED_LIMIT, soft_limit):
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, hard_limit))
            time.sleep(rng.uniform(0, 0.01))

    assert "failed to access a file; retrying" in cluster.log(VICTIM)
    assert "log directory failed" not in cluster.log(VICTIM)
    cluster.wait_until_in_sync(["load"])
    verify_producer(cluster, producer)

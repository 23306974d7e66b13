"""A whole zone is cut off, with its broker, the active controller, its bucket and a producer, which all keep running.

Each zone is a network namespace, so packets are dropped without any connection being reset.
"""

import time

import pytest

from support.cluster import DEFAULT_REPLICATION
from support.three_zones import NamespacedCluster, wait_for_writes
from support.workload import BackgroundConsumer, BackgroundProducer, verify_producer

pytestmark = [pytest.mark.full, pytest.mark.timed]

PARTITIONS, RATE = 3, 200
SESSION_TIMEOUT = 9
MAX_WRITE_OUTAGE = SESSION_TIMEOUT + 2
ACK_CONFIGS = {"replica": {}, "object": {"remote.wal.ack": "object", "remote.storage.enable": "true"}}


# With ack=object, the only other copy of the newest records is in the leader's bucket. If that bucket is cut off with
# the leader, the partition must wait for the zone to return.
@pytest.mark.parametrize(
    ("has_zonal_buckets", "available_acks", "config"),
    [
        pytest.param(True, ["replica"], {}, id="zonal"),
        pytest.param(True, ["replica"], DEFAULT_REPLICATION, id="zonal-defaults"),
        pytest.param(False, ["replica", "object"], {}, id="regional"),
    ],
)
def test_writes_resume_without_a_zone_and_nothing_is_lost(sandbox, has_zonal_buckets, available_acks, config):
    config = {"broker.session.timeout.ms": SESSION_TIMEOUT * 1000, **config}
    cluster = NamespacedCluster(sandbox, config, has_zonal_buckets)
    cluster.start_all()
    topics = {f"{purpose}-{ack}": ACK_CONFIGS[ack] for purpose in ("probe", "outside", "inside") for ack in ACK_CONFIGS}
    for topic, config in topics.items():
        cluster.create_topic(topic, PARTITIONS, config)
    zone = cluster.zone(cluster.active_controller())
    producers = [BackgroundProducer(cluster, f"outside-{ack}", PARTITIONS, RATE) for ack in ACK_CONFIGS]
    with cluster.network.inside(zone):
        producers += [BackgroundProducer(cluster, f"inside-{ack}", PARTITIONS, RATE) for ack in ACK_CONFIGS]
        consumers = {
            producer.topic: BackgroundConsumer(cluster, producer.topic, PARTITIONS, f"az{zone}")
            for producer in producers
        }
    for producer in producers:
        producer.wait_for_acks(2 * RATE)

    with cluster.network.cut_off(zone):
        started = time.monotonic()
        others = [node for node in cluster.brokers if cluster.zone(node) != zone]
        outage = wait_for_writes(cluster, [f"probe-{ack}" for ack in available_acks], PARTITIONS, others) - started
        print(f"writes resumed after {outage:.2f} s")
        for producer in producers[: len(available_acks)]:
            producer.set_mark()
            producer.wait_for_acks_after_mark(range(PARTITIONS))

    cluster.wait_until_in_sync(topics, timeout=120)
    wait_for_writes(cluster, [f"probe-{ack}" for ack in ACK_CONFIGS], PARTITIONS, cluster.brokers)
    for producer in producers:
        logs = verify_producer(cluster, producer, racks=[f"az{zone}"])
        consumers[producer.topic].assert_saw_prefix_of(logs)
    assert outage <= MAX_WRITE_OUTAGE

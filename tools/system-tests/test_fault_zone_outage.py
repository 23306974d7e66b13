"""A whole zone is cut off, with its broker, the active controller, its bucket and a producer, which all keep running.

Each zone is a network namespace, so packets are dropped without any connection being reset.
"""

import time

import pytest

from support.cluster import DEFAULT_REPLICATION
from support.three_zones import NamespacedCluster, wait_for_writes
from support.wait import wait_for
from support.workload import BackgroundConsumer, BackgroundProducer, verify_producer

pytestmark = [pytest.mark.full, pytest.mark.timed]

PARTITIONS, RATE = 3, 200
SESSION_TIMEOUT = 9
MAX_WRITE_OUTAGE = {"replica": SESSION_TIMEOUT + 2, "object": SESSION_TIMEOUT + 5}
SWITCHES = "sakia_wal_bucket_switches_total"
ACK_CONFIGS = {"replica": {}, "object": {"remote.wal.ack": "object", "remote.storage.enable": "true"}}


# With two replicas, min.insync.replicas=2 stops the topics with ack=replica.
@pytest.mark.parametrize(
    ("has_zonal_buckets", "replicas", "available_acks", "config"),
    [
        pytest.param(True, 3, ["replica", "object"], {}, id="zonal"),
        pytest.param(True, 2, ["object"], {}, id="zonal-two-replicas"),
        pytest.param(True, 3, ["replica", "object"], DEFAULT_REPLICATION, id="zonal-defaults"),
        pytest.param(False, 3, ["replica", "object"], {}, id="regional"),
    ],
)
def test_writes_resume_without_a_zone_and_nothing_is_lost(sandbox, has_zonal_buckets, replicas, available_acks, config):
    config = {
        "broker.session.timeout.ms": SESSION_TIMEOUT * 1000,
        "leader.imbalance.check.interval.seconds": 2,
        **config,
    }
    cluster = NamespacedCluster(sandbox, config, has_zonal_buckets)
    cluster.start_all()
    topics = {f"{purpose}-{ack}": ACK_CONFIGS[ack] for purpose in ("probe", "outside", "inside") for ack in ACK_CONFIGS}
    for topic, config in topics.items():
        cluster.create_topic(topic, PARTITIONS, config, replicas)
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
        outages = {
            ack: wait_for_writes(cluster, [f"probe-{ack}"], PARTITIONS, others) - started for ack in available_acks
        }
        print(f"writes resumed after {outages} s")
        for producer in producers:
            if producer.topic.removeprefix("outside-") in available_acks:
                producer.set_mark()
                producer.wait_for_acks_after_mark(range(PARTITIONS))
        assert cluster.metric(SWITCHES, others) == has_zonal_buckets
        assert {partition["leader"] for partition in cluster.partitions("outside-object", others[0])} == set(others)

    cluster.wait_until_in_sync(topics, timeout=120)
    wait_for("the stream to return", lambda: cluster.metric(SWITCHES, others) == 2 * has_zonal_buckets, 60)

    def are_leaders_balanced():
        return all(len({partition["leader"] for partition in cluster.partitions(topic)}) == 3 for topic in topics)

    wait_for("balanced leaders", are_leaders_balanced, 60)
    wait_for_writes(cluster, [f"probe-{ack}" for ack in ACK_CONFIGS], PARTITIONS, cluster.brokers)
    for producer in producers:
        logs = verify_producer(cluster, producer, racks=[f"az{zone}"])
        consumers[producer.topic].assert_saw_prefix_of(logs)
    assert all(outage <= MAX_WRITE_OUTAGE[ack] for ack, outage in outages.items()), outages

"""Leader changes while three replicas have different log end offsets. All logs must converge on the new leader's.

Records are produced with acks=1, so some are lost, but never one that a consumer has seen.
"""

import random
import time

import pytest
from confluent_kafka import Producer

from support import s3_faults, wal_objects
from support.protocol.client import LATEST
from support.proxied_cluster import ProxiedCluster
from support.proxy import Rule
from support.records import Record
from support.scale import latency_bound, scaled
from support.wait import wait_for
from support.workload import BackgroundConsumer, assert_replicas_identical, read_logs

pytestmark = [pytest.mark.timed, pytest.mark.slow, pytest.mark.soak_case]

TOPIC = "leader-change"
# In assignment order: the first in-sync replica is elected.
REPLICAS = (1, 2, 4)
CHANGES_PER_ROUND = 3
# The changes of a round must follow each other quickly. A killed leader costs one session timeout.
ROUND_TIME = latency_bound(10.0)

CONFIG = {
    "broker.session.timeout.ms": 2_000,
    "broker.heartbeat.interval.ms": 300,
    # A follower whose GETs hang stays at its offset for this long.
    "remote.wal.fallback.after.ms": 10_000,
    # Retention deletes the slices that only a dead leader knew about.
    "remote.wal.retention.ms": 1_000,
    # The test reads the metadata topic from its beginning.
    "log.retention.check.interval.ms": 10**9,
}


class ThreeBrokerCluster(ProxiedCluster):
    brokers = REPLICAS

    def log_end_offset(self, node):
        return self.log_end_offsets(node, TOPIC)[0]

    def wait_for_log_end_offset(self, node, offset):
        wait_for(f"log end offset {offset} on broker {node}", lambda: self.log_end_offset(node) == offset, 20)


class SynchronousProducer:
    """Produces numbered records with acks=1 and without retries, so that the numbers increase in every log."""

    def __init__(self, bootstrap):
        self.sent = 0
        self.producer = Producer(
            {
                "bootstrap.servers": bootstrap,
                "acks": 1,
                "message.send.max.retries": 0,
                "message.timeout.ms": 5_000,
                "reconnect.backoff.max.ms": 200,
                "topic.metadata.refresh.interval.ms": 200,
                "log_level": 2,
            }
        )

    def produce(self, count):
        """Produces until `count` records have been acknowledged, and returns them as `{offset: number}`."""
        acknowledged, deadline = {}, time.monotonic() + 60

        def on_delivery(error, message):
            if not error:
                acknowledged[message.offset()] = int(message.value()[:8])

        while len(acknowledged) < count:
            assert time.monotonic() < deadline, f"only {len(acknowledged)} of {count} records were acknowledged"
            record = Record(self.sent)
            self.sent += 1
            self.producer.produce(TOPIC, key=record.key, value=record.value, partition=0, on_delivery=on_delivery)
            self.producer.flush()
        return acknowledged


def hanging_gets(node):
    return Rule(s3_faults.hang, "GET", "/wal/", source=node)


def elect_the_shortest_log(cluster, producer):
    """The example of KIP-1176: the leader ends at offset 10, its followers at 5 and 7, and the one at 5 is elected."""
    leader, short, long = REPLICAS
    old_epoch = cluster.partitions(TOPIC)[0]["leader_epoch"]
    committed = producer.produce(5)
    for node in REPLICAS:
        cluster.wait_for_log_end_offset(node, 5)
    with cluster.proxy.injecting(hanging_gets(short)):
        producer.produce(2)
        cluster.wait_for_log_end_offset(long, 7)
        with cluster.proxy.injecting(hanging_gets(long)):
            producer.produce(3)
            cluster.wait_for_log_end_offset(leader, 10)
            # The slices must be in the metadata topic, or there would be nothing to delete from it later.
            wait_for(
                "the last slice to be published",
                lambda: any(entry.next_offset == 10 for _, entry in wal_objects.read_metadata_topic(cluster)[0]),
                5,
            )
            assert (cluster.log_end_offset(short), cluster.log_end_offset(long)) == (5, 7)
            cluster.kill(leader)
            cluster.wait_for_leader(TOPIC, short, timeout=20, node=long)
            cluster.wait_for_log_end_offset(long, 5)

    with cluster.connect(short) as client:
        wait_for("high watermark 5", lambda: client.list_offset(TOPIC, LATEST)["offset"] == 5, 10)
        topics = [{"name": TOPIC, "partitions": [{"index": 0, "requested_epoch": old_epoch}]}]
        entry = client.call("OffsetForLeaderEpoch", 4, topics=topics)["topics"][0]["partitions"][0]
    assert (entry["leader_epoch"], entry["end"]) == (old_epoch, 5)

    replacements = producer.produce(3)
    assert sorted(replacements) == [5, 6, 7]
    cluster.start(leader)
    cluster.wait_for_isr([TOPIC], REPLICAS)
    expected = [number for _, number in sorted((committed | replacements).items())]
    for node in REPLICAS:
        assert read_logs(cluster, TOPIC, 1, f"az{node}") == [expected]

    def are_truncated_slices_deleted():
        created, deleted = wal_objects.read_metadata_topic(cluster)
        truncated = {
            (name, entry.end_position)
            for name, entry in created
            if entry.leader_epoch == old_epoch and entry.base_offset >= 5
        }
        return truncated and truncated <= deleted

    wait_for("the truncated slices to be deleted from the metadata topic", are_truncated_slices_deleted, 20)


def change_leader(cluster, rng, leader, previous_leader):
    """Kills or stops the leader, and restarts it once another broker leads. Returns the new leader."""
    # The previous leader may still be starting, so the third broker is the one to query.
    observer = next(node for node in REPLICAS if node not in (leader, previous_leader))

    def state_if(condition):
        state = cluster.partitions(TOPIC, observer)[0]
        return condition(state) and state

    old = wait_for("another in-sync replica", lambda: state_if(lambda state: len(state["isr"]) > 1), 30)
    if rng.random() < 0.5:
        cluster.kill(leader)
    else:
        cluster.processes[leader].stop()
    new = wait_for(
        "a new leader",
        lambda: state_if(
            lambda state: state["leader"] not in (None, leader) and state["leader_epoch"] > old["leader_epoch"]
        ),
        30,
    )
    cluster.start(leader)
    return new["leader"]


def test_replicas_converge_on_the_log_of_each_new_leader(sandbox):
    rng = random.Random(sandbox.seed)
    cluster = ThreeBrokerCluster(sandbox, CONFIG).start_all()
    with cluster.connect() as client:
        client.create_topic_and_wait(TOPIC, [list(REPLICAS)])
    cluster.wait_for_isr([TOPIC], REPLICAS)
    producer = SynchronousProducer(cluster.bootstrap)
    elect_the_shortest_log(cluster, producer)

    consumer = BackgroundConsumer(cluster, TOPIC, 1)
    leader, previous_leader = cluster.leader(TOPIC), None
    bad_responses = s3_faults.round_robin(
        s3_faults.error(500, "InternalError"),
        s3_faults.error(404, "NoSuchKey"),
        s3_faults.truncate_body,
        s3_faults.flip_bit,
    )
    with cluster.proxy.injecting(Rule(bad_responses, "GET", "/wal/", probability=0.3)):
        for _ in range(scaled(3, gate=1, soak=50)):
            started = time.monotonic()
            for _ in range(CHANGES_PER_ROUND):
                producer.produce(rng.randrange(1, 4))
                leader, previous_leader = change_leader(cluster, rng, leader, previous_leader), leader
            assert time.monotonic() - started <= ROUND_TIME
            producer.produce(1)
            cluster.wait_for_isr([TOPIC], REPLICAS)
            with cluster.connect(leader) as client:
                end_offset = client.end_offset(TOPIC)
            wait_for(
                "the consumer to catch up",
                lambda: consumer.raise_if_failed() or len(consumer.reader.numbers[0]) >= end_offset,
                30,
            )

    cluster.assert_request_counts_agree()
    logs = read_logs(cluster, TOPIC, 1)
    consumer.assert_saw_prefix_of(logs)
    cluster.stop()
    assert_replicas_identical(cluster, TOPIC, logs, REPLICAS)

"""SIGKILL and SIGSTOP of brokers and the controller while an idempotent producer and two consumers are running.

Each round stops some nodes, waits for a random time below or above the session timeout, restarts them and waits for
full ISRs. At the end, every acknowledged record exists exactly once, in order and at its acknowledged offset; nothing
that a consumer saw has disappeared; and both replicas are identical.
"""

import itertools
import random
import time

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

from support.cluster import BROKERS, CONTROLLER, DEFAULT_REPLICATION
from support.scale import latency_bound, scaled
from support.wait import wait_for
from support.workload import BackgroundConsumer, BackgroundProducer, assert_replicas_identical, verify_producer

pytestmark = [pytest.mark.timed, pytest.mark.slow]

TOPIC = "crash"
PARTITIONS = 6
RATE = 1200
SESSION_TIMEOUT = 3.0
# The session must expire. The election gets one more second, and two are allowed for a busy machine.
FAILOVER_TIME = SESSION_TIMEOUT + latency_bound(3.0)

# The leader is the broker that leads more partitions. "leader twice" kills it again while it is starting.
FAULTS = [
    "leader",
    "leader",
    "both brokers",
    "pause",
    "controller",
    "leader",
    "leader twice",
    "all",
    "pause",
    "leader and controller",
]
# The gate spreads the kinds of faults over the two acknowledgement modes.
GATE_FAULTS = {
    "replica": ["leader", "all", "pause"],
    "object": ["leader and controller", "both brokers"],
}


def set_ack_mode(cluster, mode):
    """Sets `remote.wal.ack`, retrying while there is no controller."""
    entry = ConfigEntry("remote.wal.ack", mode, incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.TOPIC, TOPIC, incremental_configs=[entry])
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap, "log_level": 2})

    def try_alter():
        futures = admin.incremental_alter_configs([resource], request_timeout=5)
        return all(future.exception() is None for future in futures.values())

    wait_for(f"remote.wal.ack={mode}", try_alter, 30)


def crash_and_restart(cluster, producer, rng, fault, victims, downtime):
    """Returns the time of the last kill."""
    for index, node in enumerate(victims):
        if index > 0:
            time.sleep(rng.choice([0, rng.random()]))
        cluster.kill(node)
    killed_at = time.monotonic()
    producer.set_mark()
    time.sleep(downtime)
    if fault == "leader twice":
        cluster.restart(victims[0])
        time.sleep(rng.random())
        cluster.kill(victims[0])
        time.sleep(rng.random())
    for node in rng.sample(victims, len(victims)):
        cluster.restart(node)
    return killed_at


def run_round(cluster, producer, rng, fault):
    producer.wait_for_acks((0.5 + rng.random()) * RATE)
    leaders = {partition["partition"]: partition["leader"] for partition in cluster.partitions(TOPIC)}
    leader = max(BROKERS, key=list(leaders.values()).count)
    victims = {
        "both brokers": rng.sample(BROKERS, 2),
        "controller": [CONTROLLER],
        "leader and controller": [leader, CONTROLLER],
        "all": rng.sample([*BROKERS, CONTROLLER], 3),
    }.get(fault, [leader])
    affected = [partition for partition, node in leaders.items() if node in victims] or list(leaders)
    downtime = rng.choice([rng.uniform(0, SESSION_TIMEOUT), SESSION_TIMEOUT + rng.uniform(0, scaled(4, gate=1))])
    print(f"{fault}: stopping nodes {victims} for {downtime:.1f} s")

    if fault == "pause":
        # A leader that resumes must not acknowledge records that its successor does not have.
        with cluster.paused(leader):
            stopped_at = time.monotonic()
            producer.set_mark()
            time.sleep(downtime)
    else:
        stopped_at = crash_and_restart(cluster, producer, rng, fault, victims, downtime)
    unavailable = producer.wait_for_acks_after_mark(affected) - stopped_at
    print(f"{fault}: acknowledgements resumed after {unavailable:.1f} s")
    cluster.wait_for_isr([TOPIC])
    if fault == "leader":
        assert unavailable <= FAILOVER_TIME


@pytest.mark.parametrize(
    ("ack_mode", "rounds", "config"),
    [
        pytest.param("replica", 10, {}, marks=pytest.mark.kill_rounds, id="replica"),
        pytest.param("replica", 10, DEFAULT_REPLICATION, marks=pytest.mark.full, id="defaults"),
        pytest.param("object", 6, {}, id="object"),
        pytest.param("alternating", 6, {}, marks=pytest.mark.full, id="alternating"),
    ],
)
def test_no_acknowledged_record_is_lost(sandbox, pytestconfig, ack_mode, rounds, config):
    rng = random.Random(sandbox.seed)
    # The topic is not tiered, so that the whole log stays on disk for the final comparison.
    cluster = sandbox.dev_cluster({"remote.wal.object.allow.untiered": "true", **config})
    cluster.create_topic(
        TOPIC, PARTITIONS, {"segment.bytes": 1 << 20, "remote.wal.ack": "object" if ack_mode == "object" else "replica"}
    )
    consumers = [BackgroundConsumer(cluster, TOPIC, PARTITIONS, rack) for rack in (None, "az2")]
    producer = BackgroundProducer(cluster, TOPIC, PARTITIONS, RATE)

    faults = itertools.islice(itertools.cycle(FAULTS), pytestconfig.option.kill_rounds or rounds)
    for number, fault in enumerate(scaled(faults, gate=GATE_FAULTS.get(ack_mode))):
        if ack_mode == "alternating":
            set_ack_mode(cluster, ["object", "replica"][number % 2])
        run_round(cluster, producer, rng, fault)

    logs = verify_producer(cluster, producer, racks=("az1", "az2"))
    for consumer in consumers:
        consumer.assert_saw_prefix_of(logs)
    cluster.wait_for_isr([TOPIC], timeout=30)
    cluster.stop()
    assert_replicas_identical(cluster, TOPIC, logs)

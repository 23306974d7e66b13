"""The remote WAL on an S3 store that responds incorrectly, late or not at all.

One producer with acks=all runs throughout. During every fault its records are still acknowledged, afterwards
replication returns to the remote WAL, and the brokers' request counts match the store's. The tests share one cluster
and run in order; the last one verifies the records that were produced during all faults.
"""

import collections
import datetime
import itertools
import math
import os
import shutil
import time

import pytest
from confluent_kafka import Producer

from support import messages, replication, s3_faults, wal_objects
from support.cluster import BROKERS, CREDENTIALS, CommandError
from support.process import ProcessMonitor
from support.proxied_cluster import ProxiedCluster
from support.proxy import IdlePolicy, Rule
from support.records import Record
from support.scale import latency_bound, scaled
from support.wait import eventually, sleep_until, wait_for
from support.workload import BackgroundProducer, assert_replicas_identical, read_logs, verify_producer

pytestmark = [pytest.mark.timed, pytest.mark.slow, pytest.mark.soak_case]

TOPIC, PARTITIONS = "steady", 4
IDLE_TOPIC = "idle"
# A single partition that only test_follower_recovers_from_deleted_objects writes to.
NUMBERED_TOPIC, LEADER, FOLLOWER = "numbered", 1, 2
RATE, HIGH_RATE = 300, 10_000
# A record may wait for the fallback timeout of 1 s and for a fetch. The rest is allowed for a busy machine.
MAX_ACK_GAP = latency_bound(10.0)
# Twice the longest pause of an open circuit breaker, plus time for a busy machine.
RECOVERY_TIME = 40.0
# Longer than the fallback timeout, but so short that the circuit breaker's pause is still brief when it ends.
SHORT_OUTAGE = 1.3
# A follower reads a missing object and checks once more, and each of those requests may be hedged.
MAX_GETS_OF_MISSING_OBJECT = 4

CONFIG = {
    "num.partitions": PARTITIONS,
    # The proxy shares the machine, so the brokers send fewer requests than by default.
    "remote.wal.log.manager.combiner.task.interval.ms": 20,
    "remote.wal.retention.ms": 6_000,
    # The tests read the metadata topic from its beginning.
    "log.retention.check.interval.ms": 10**9,
}
OVERLOAD_RESPONSES = {
    "SlowDown": s3_faults.error(503, "SlowDown"),
    "InternalError": s3_faults.error(500, "InternalError"),
    "reset": s3_faults.reset,
}


def parametrize_fault(faults):
    """Runs a test once per fault with --soak-cases, and otherwise once with all faults in rotation."""
    cases = scaled({"all": s3_faults.round_robin(*faults.values())}, soak=faults)
    return pytest.mark.parametrize("fault", cases.values(), ids=cases.keys())


def count_open_files(cluster):
    return sum(ProcessMonitor(cluster.pid(node)).open_files() for node in BROKERS)


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """At startup, the store ignores If-None-Match for broker 1 and rejects the deletes of broker 2."""
    cluster = ProxiedCluster(module_sandbox, CONFIG)
    with cluster.proxy.injecting(
        Rule(s3_faults.ignore_if_none_match, "PUT", "/probe/", source=1),
        Rule(s3_faults.error(403, "AccessDenied"), "DELETE", source=2),
    ):
        cluster.start_all()
        wait_for(
            "broker 1 to report the missing conditional writes",
            lambda: messages.STORE_IGNORES_IF_NONE_MATCH in cluster.log(1),
            10,
        )
        wait_for(
            "broker 2 to report the rejected deletes", lambda: messages.STORE_REJECTS_DELETES in cluster.log(2), 10
        )
    topics = {
        TOPIC: [[1, 2], [2, 1]] * (PARTITIONS // 2),
        IDLE_TOPIC: [[1, 2], [2, 1]],
        NUMBERED_TOPIC: [[LEADER, FOLLOWER]],
    }
    with cluster.connect() as client:
        for topic, assignments in topics.items():
            client.create_topic_and_wait(topic, assignments)
    cluster.wait_for_isr(topics, timeout=30)
    return cluster


@pytest.fixture(scope="module")
def steady_producer(cluster):
    return BackgroundProducer(cluster, TOPIC, PARTITIONS, RATE)


@pytest.fixture(scope="module")
def initial_open_files(cluster, steady_producer):
    return count_open_files(cluster)


@pytest.fixture
def producer(cluster, steady_producer, initial_open_files):
    """The background producer. After each test, the request counts must agree."""
    yield steady_producer
    with steady_producer.paused():
        cluster.assert_request_counts_agree()


def wait_for_remote_wal(cluster, timeout=RECOVERY_TIME):
    replication.wait_for_remote_wal(cluster, [TOPIC], timeout, quiet_period=0.5)


def inject(cluster, producer, *rules, hits=3, seconds=0.0, records=0):
    """Applies the rules for at least `hits` requests each, `seconds` and `records`, and then waits for recovery.

    Returns the requests that the proxy saw in that time.
    """
    producer.reset_ack_gap()
    started, goal = time.monotonic(), len(producer.acknowledged) + records
    with cluster.proxy.injecting(*rules):
        with producer.at_rate(HIGH_RATE if records else RATE):
            wait_for(
                "every rule to be applied",
                lambda: all(rule.hits >= hits for rule in rules) and len(producer.acknowledged) >= goal,
                30 + records / RATE,
            )
        sleep_until(started + seconds)
    wait_for_remote_wal(cluster)
    assert producer.max_ack_gap() <= MAX_ACK_GAP
    return cluster.proxy.since(started)


def count_status(requests, status):
    return sum(request.status == status for request in requests)


def assert_missing_objects_not_polled(requests):
    attempts = collections.Counter(request.key for request in requests if request.status == 404)
    assert 0 < max(attempts.values(), default=0) <= MAX_GETS_OF_MISSING_OBJECT


def test_object_ack_is_rejected_if_a_broker_lacks_conditional_writes(cluster):
    assert messages.STORE_IGNORES_IF_NONE_MATCH not in cluster.log(2)

    def check():
        with pytest.raises(CommandError) as error:
            cluster.admin("topic", "create", "object-ack", "--config", "remote.wal.ack=object", node=1)
        assert messages.OBJECT_ACK_UNSUPPORTED_BY_BROKER_1 in str(error.value)
        assert messages.ADVICE_CONDITIONAL_WRITES in str(error.value)

    eventually(check, 10)


# A closed or reset connection is detected and the request is retried within milliseconds. On a blackholed connection,
# the upload and the download are each abandoned after `remote.wal.fallback.after.ms`, and an attempt may take 4 s.
@pytest.mark.parametrize(("action", "max_latency"), [("closed", 1.0), ("reset", 1.0), ("blackhole", 4.0)])
def test_store_drops_idle_connections(cluster, producer, action, max_latency):
    sparse_producer = Producer({"bootstrap.servers": cluster.bootstrap, "acks": "all"})

    def produce_latency(partition):
        started = time.monotonic()
        sparse_producer.produce(IDLE_TOPIC, value=b"after a pause", partition=partition)
        assert sparse_producer.flush(30) == 0
        return time.monotonic() - started

    with producer.paused():
        # Connect to the leaders of both partitions before measuring.
        for partition in (0, 1):
            produce_latency(partition)
        cluster.proxy.idle_policy = IdlePolicy(scaled(0.2, soak=20), action)
        try:
            for number in range(scaled(2, soak=8)):
                time.sleep(scaled(0.5, soak=25))
                assert produce_latency(number % 2) <= latency_bound(max_latency)
        finally:
            cluster.proxy.idle_policy = None
    wait_for_remote_wal(cluster)


def produce_thousand(cluster, first, acks):
    """Produces 1,000 records to NUMBERED_TOPIC, each hundred in a separate WAL object. Returns the new objects."""
    producer = Producer({"bootstrap.servers": cluster.address(LEADER), "acks": acks, "log_level": 2})

    def objects():
        return set(wal_objects.object_files(cluster, LEADER))

    before = objects()
    for hundred in range(first, first + 1000, 100):
        # Compare names instead of counts, because retention deletes older objects at the same time.
        known = objects()
        for record in map(Record, range(hundred, hundred + 100)):
            producer.produce(NUMBERED_TOPIC, key=record.key, value=record.value, partition=0)
        assert producer.flush(20) == 0
        wait_for("a new WAL object", lambda: objects() - known, 10)
    return sorted(objects() - before)


def test_follower_recovers_from_deleted_objects(cluster, producer):
    with producer.paused():
        # One of the objects that the follower has yet to read is deleted.
        started = time.monotonic()
        with cluster.paused(FOLLOWER):
            objects = produce_thousand(cluster, 0, acks="1")
            os.unlink(objects[len(objects) // 2])
        wait_for("the follower to catch up", lambda: cluster.log_end_offsets(FOLLOWER, NUMBERED_TOPIC) == [1000], 30)
        assert_missing_objects_not_polled(cluster.proxy.since(started))

        # The follower finds no objects at all, and its leader crashes. The partition must go offline, not lose records.
        not_found = Rule(s3_faults.delay(0.5, s3_faults.error(404, "NoSuchKey")), "GET", "/wal/", source=FOLLOWER)
        with cluster.proxy.injecting(not_found):
            with cluster.paused(FOLLOWER):
                cluster.wait_for_isr([NUMBERED_TOPIC], [LEADER], timeout=20)
                produce_thousand(cluster, 1000, acks="all")
            wait_for("the follower to request an object", lambda: not_found.hits, 20)
            cluster.kill(LEADER)
            try:
                wait_for("the partition to go offline", lambda: cluster.leader(NUMBERED_TOPIC, FOLLOWER) is None, 20)
                assert cluster.log_end_offsets(FOLLOWER, NUMBERED_TOPIC) == [1000]
            finally:
                cluster.start(LEADER)
            cluster.wait_for_isr([NUMBERED_TOPIC, TOPIC], timeout=40)
    assert read_logs(cluster, NUMBERED_TOPIC, 1) == [list(range(2000))]


@parametrize_fault(s3_faults.BAD_RANGE_RESPONSES)
def test_incorrect_range_responses_are_rejected(cluster, producer, fault):
    rule = Rule(fault, "GET", "/wal/", probability=scaled(0.7, soak=0.2))
    inject(
        cluster,
        producer,
        rule,
        hits=scaled(3, gate=2) * len(s3_faults.BAD_RANGE_RESPONSES),
        records=scaled(0, soak=100_000),
    )


def test_incorrect_range_responses_were_counted_by_reason(cluster):
    failures = cluster.metric_by_label("sakia_wal_get_failures_total")
    assert all(failures[reason] > 0 for reason in ("invalid_response", "corrupt", "truncated")), failures


def test_missing_objects_are_not_polled(cluster, producer):
    rule = Rule(s3_faults.error(404, "NoSuchKey"), "GET", r"/wal/.*[05]$")
    assert_missing_objects_not_polled(inject(cluster, producer, rule, seconds=scaled(0, soak=60)))


@pytest.mark.full
def test_all_gets_fail(cluster, producer):
    rule = Rule(s3_faults.error(500, "InternalError"), "GET")
    inject(cluster, producer, rule, seconds=scaled(SHORT_OUTAGE, soak=120))


def test_lost_put_responses_cause_neither_gaps_nor_overlaps(cluster, producer):
    """The store creates the object, immediately or later, but the broker sees a reset. Its retry gets status 412."""

    def published_slices():
        # The end of the metadata topic can be reached only while nothing is produced.
        with producer.paused():
            return set(wal_objects.read_metadata_topic(cluster)[0])

    records = scaled(0, soak=50_000)
    slices_before, fallbacks_before = published_slices(), cluster.metric(replication.FALLBACKS)
    late_put = Rule(s3_faults.forward_after_reset(scaled(1, soak=20)), "PUT", probability=0.33)
    inject(cluster, producer, late_put, records=records)
    requests = inject(cluster, producer, Rule(s3_faults.drop_response, "PUT", probability=0.33), records=records)
    assert count_status(requests, 412) > 0

    # A gap is allowed only where an upload was abandoned and its records were replicated directly (R12).
    gaps = wal_objects.offset_gaps(entry for _, entry in published_slices() - slices_before)
    assert not gaps or cluster.metric(replication.FALLBACKS) > fallbacks_before
    with producer.paused():
        wal_objects.assert_no_overlapping_slices(cluster)


def test_conditional_request_conflicts_are_retried(cluster, producer):
    before = cluster.metric("sakia_wal_objects_total")
    rule = Rule(s3_faults.error(409, "ConditionalRequestConflict"), "PUT", max_per_key=2)
    conflicts = count_status(inject(cluster, producer, rule), 409)
    assert cluster.metric("sakia_wal_objects_total") - before >= conflicts / 4


def test_brokers_adopt_the_clock_of_the_store(cluster, producer):
    rule = Rule(s3_faults.clock_ahead(datetime.timedelta(minutes=20)))
    requests = inject(cluster, producer, rule, seconds=SHORT_OUTAGE)
    assert 0 < count_status(requests, 403) < len(requests) / 2
    assert [cluster.log(node).count(messages.ADVICE_CLOCK_SKEW) for node in BROKERS] == [1, 1]


@pytest.mark.full
def test_credentials_are_rejected_for_a_while(cluster, producer):
    inject(cluster, producer, Rule(s3_faults.error(400, "ExpiredToken")), seconds=scaled(SHORT_OUTAGE, soak=30))
    inject(cluster, producer, Rule(s3_faults.error(403, "AccessDenied")), seconds=scaled(SHORT_OUTAGE, soak=120))
    assert all(messages.WAL_UNAVAILABLE in cluster.log(node) for node in BROKERS)


def test_stalled_requests_do_not_block_others(cluster, producer):
    rules = [
        Rule(s3_faults.error(400, "RequestTimeout"), "PUT", probability=0.2),
        Rule(s3_faults.hang, "PUT", probability=0.1),
        Rule(s3_faults.delay(0.2), "GET", probability=0.2),
    ]
    inject(cluster, producer, *rules, hits=1)


@pytest.mark.soak_case_only
def test_rotating_credentials_are_reloaded_before_they_expire(cluster, producer):
    """For ten minutes, each key is valid for 60 s, and its successor is written to the profile after 25 s."""
    lifetime, rotation_interval, started = 60, 25, time.monotonic()
    expiry_times = {CREDENTIALS[0]: started + lifetime}
    with cluster.proxy.injecting(Rule(s3_faults.expiring_credentials(expiry_times))):
        for number in range(600 // rotation_interval):
            expiry_times[f"key-{number}"] = time.monotonic() + lifetime
            cluster.set_credentials(f"key-{number}", "not verified")
            time.sleep(rotation_interval)
        expiry_times[CREDENTIALS[0]] = math.inf
        cluster.set_credentials(*CREDENTIALS)
        time.sleep(lifetime)
    assert count_status(cluster.proxy.since(started), 400) == 0
    wait_for_remote_wal(cluster, 10)


def assert_backs_off(requests):
    """Checks the requests of a broker whose store rejects everything."""
    assert sum(request.time < requests[0].time + 60 for request in requests) < 300
    attempts = collections.defaultdict(list)
    for request in requests:
        attempts[request.verb, request.key].append(request.time)
    pauses = [later - earlier for earlier, later in itertools.pairwise(max(attempts.values(), key=len))]
    # In the gate, scheduling delays can be longer than the first pauses.
    if scaled(True, gate=False):
        assert max(pauses[len(pauses) // 2 :]) >= 2 * pauses[0]


@parametrize_fault(OVERLOAD_RESPONSES)
def test_broker_with_an_empty_disk_catches_up_while_the_store_is_overloaded(cluster, producer, fault):
    with cluster.proxy.injecting(Rule(s3_faults.drop_response, "PUT", probability=0.33)):
        cluster.kill(1)
        cluster.wait_for_isr([TOPIC], [2], timeout=20)
    shutil.rmtree(cluster.log_dir(1))

    started = time.monotonic()
    with cluster.proxy.injecting(Rule(fault, source=1)):
        process = cluster.start(1)
        cluster.wait_for_isr([TOPIC], nodes=[2], timeout=40)
        sleep_until(scaled(time.monotonic() + SHORT_OUTAGE, soak=started + 90))
        assert_backs_off([request for request in cluster.proxy.since(started) if request.source == 1])

    inject(cluster, producer, Rule(fault, source=1, probability=0.3), seconds=scaled(0, soak=60))
    process.assert_running()

    def check_logs_match():
        first, second = (cluster.log_end_offsets(node, TOPIC, PARTITIONS) for node in BROKERS)
        assert first == second and all(first)

    with producer.paused():
        eventually(check_logs_match, 20)


def test_no_record_was_lost_and_nothing_leaked(cluster, steady_producer, initial_open_files):
    # The extra connections that the faults caused are closed after 15 s of inactivity.
    wait_for(
        "extra connections to be closed",
        lambda: count_open_files(cluster) <= initial_open_files + 30,
        scaled(30, gate=90),
    )
    steady_producer.finish()
    wal_objects.assert_no_overlapping_slices(cluster)
    logs = verify_producer(cluster, steady_producer)
    # The objects of broker 1's killed processes are found only by a listing that runs every ten minutes.
    node, timeout = scaled((2, 30), gate=(2, 90), soak=(None, 720))
    wait_for("retention to delete all objects", lambda: not wal_objects.object_files(cluster, node), timeout)
    cluster.stop()
    assert_replicas_identical(cluster, TOPIC, logs)

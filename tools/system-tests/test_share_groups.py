"""Share groups (KIP-932), with librdkafka's share consumer, Kafka's tools and Spring."""

import collections
import contextlib
import json
import re
import time

import pytest
from confluent_kafka import AcknowledgeType, KafkaException, Producer, ShareConsumer

from recordings import RecordedCluster
from support.cluster import BROKERS, CommandError
from support.confluent import read_topic, run_abandonable
from support.console import ConsoleClient
from support.downloads import maven_jars
from support.java_tools import JAVA, JAVA_DIR, JAVA_VARIABLES, JVM
from support.restore import TwoBrokerCluster, lose_all_disks, restore_with_loss_and_start, wait_for_backups
from support.three_zones import ZONES, ThreeZoneCluster
from support.wait import eventually, wait_for

TIMEOUT = 60
CONFIG = {
    "share.coordinator.state.topic.num.partitions": 2,
    "group.share.min.record.lock.duration.ms": 1000,
    "group.share.min.heartbeat.interval.ms": 200,
    "group.share.heartbeat.interval.ms": 200,
    "group.share.assignment.interval.ms": 0,
}


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return module_sandbox.dev_cluster(CONFIG)


def create_queue(cluster, name, partitions=1, group_config=(), topic_config=None):
    """Creates a topic, and configures the group of the same name to read it from the start."""
    cluster.create_topic(name, partitions, topic_config)
    cluster.admin("config", "alter", "--group", name, "share.auto.offset.reset=earliest", *group_config)


def send(cluster, topic, jobs, partitions=1):
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "batch.num.messages": 10})
    for job in jobs:
        producer.produce(topic, str(job), key=str(job), partition=job % partitions)
    assert producer.flush(TIMEOUT) == 0


@contextlib.contextmanager
def open_member(cluster, name, zone=None, group=None):
    config = {"bootstrap.servers": cluster.bootstrap, "group.id": group or name}
    config["share.acknowledgement.mode"] = "explicit"
    if zone:
        config["client.id"] = f"worker,az=az{zone}"
    member = ShareConsumer(config | {"log_level": 0, "fetch.wait.max.ms": 100})
    member.subscribe([name])
    try:
        yield member
    finally:
        run_abandonable(member.close, 20)


def work(members, is_done, decide=lambda job: AcknowledgeType.ACCEPT):
    """Yields each delivered job, and whether the broker has confirmed its acknowledgement."""
    deadline = time.monotonic() + TIMEOUT
    while not is_done():
        assert time.monotonic() < deadline, "the members did not finish"
        for member in members:
            with contextlib.suppress(KafkaException):
                messages = member.poll(0.1)
                for message in messages:
                    member.acknowledge(message, decide(int(message.value())))
                errors = {(it.topic, it.partition): error for it, error in member.commit_sync(10).items()}
                yield from ((int(it.value()), errors[it.topic(), it.partition()] is None) for it in messages)


def deliveries(members, count, **options):
    """Returns how often each job is delivered, once there have been `count` deliveries."""
    counts = collections.Counter()
    for job, is_confirmed in work(members, lambda: counts.total() >= count, **options):
        assert is_confirmed
        counts[job] += 1
    return counts


def once(jobs):
    return collections.Counter(jobs)


def lag(cluster, group):
    return cluster.admin("group", "describe", group)["total_lag"]


def assert_worker_finishes(cluster, group, worker, job_pattern, jobs):
    """Checks that a process logs each job once, and that its group then has no lag."""

    def received():
        return once(map(int, re.findall(job_pattern, worker.log())))

    wait_for("every job", lambda: worker.assert_running() or len(received()) == len(jobs), 2 * TIMEOUT)
    wait_for("the lag to end", lambda: lag(cluster, group) == 0, TIMEOUT)
    assert received() == once(jobs)


def test_members_share_a_partition_and_failed_jobs_reach_the_dead_letter_queue(cluster):
    cluster.create_topic("dlq.jobs", 1, {"errors.deadletterqueue.group.enable": "true"})
    dead_letters = ["errors.deadletterqueue.topic.name=dlq.jobs", "errors.deadletterqueue.copy.record.enable=true"]
    create_queue(cluster, "jobs", group_config=["share.delivery.count.limit=3", *dead_letters])
    send(cluster, "jobs", range(100))
    failures = {7: AcknowledgeType.REJECT, 42: AcknowledgeType.RELEASE}
    with open_member(cluster, "jobs") as first, open_member(cluster, "jobs") as second:
        counts = deliveries([first, second], 102, decide=lambda job: failures.get(job, AcknowledgeType.ACCEPT))
        assert counts == once([*range(100), 42, 42])
        wait_for("the lag to end", lambda: lag(cluster, "jobs") == 0, TIMEOUT)
        described = cluster.admin("group", "describe", "jobs")
        assert (described["type"], len(described["members"])) == ("share", 2)
        wait_for(
            "both members",
            lambda: len(cluster.admin("group", "describe", "jobs")["partitions"][0]["members"]) == 2,
            TIMEOUT,
        )
        page = ConsoleClient(cluster).page("/group", id="jobs")
        assert "Share protocol" in page and "and 1 more" in page
    letters = {it.value(): dict(it.headers())["__dlq.errors.delivery.count"] for it in read_topic(cluster, "dlq.jobs")}
    assert letters == {b"7": b"1", b"42": b"3"}


@pytest.mark.full
def test_job_of_a_member_that_hangs_is_delivered_again(cluster):
    create_queue(cluster, "hanging", group_config=["share.record.lock.duration.ms=1000"])
    send(cluster, "hanging", range(5))
    with open_member(cluster, "hanging") as hanging, open_member(cluster, "hanging") as healthy:
        wait_for("the first delivery", lambda: len(hanging.poll(0.1)), TIMEOUT)
        assert deliveries([healthy], 5) == once(range(5))


@pytest.mark.full
def test_group_command_shows_the_lag_and_moves_and_deletes_the_offsets(cluster):
    create_queue(cluster, "replayed")
    send(cluster, "replayed", range(10))
    with open_member(cluster, "replayed") as member:
        deliveries([member], 10)
        with pytest.raises(CommandError, match="1 active member"):
            cluster.admin("group", "seek", "replayed", "--to", 4, "--yes")
    cluster.admin("group", "seek", "replayed", "--to", 4, "--yes")
    assert {it["group"]: it["total_lag"] for it in cluster.admin("group", "list")}["replayed"] == 6
    cluster.admin("group", "seek", "copied", "--to-group", "replayed", "--yes")
    copied = cluster.admin("group", "describe", "copied")
    assert (copied["type"], copied["total_lag"]) == ("share", 6)
    wait_for("the metric", lambda: cluster.metric_by_label("sakia_group_lag_offsets", "group").get("replayed") == 6, 70)
    with open_member(cluster, "replayed") as member:
        assert deliveries([member], 6) == once(range(4, 10))
    cluster.admin("group", "delete", "replayed", "--topic", "replayed", "--yes")
    assert cluster.admin("group", "describe", "replayed")["partitions"] == []
    cluster.admin("group", "delete", "replayed", "--yes")
    assert "replayed" not in [it["group"] for it in cluster.admin("group", "list")]


@pytest.mark.full
def test_java_share_consumer_reads_only_committed_records(cluster, kafka_tools):
    create_queue(cluster, "committed", group_config=["share.isolation.level=read_committed"])
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "transactional.id": "committed"})
    producer.init_transactions(TIMEOUT)
    for value, end in (("aborted", producer.abort_transaction), ("kept", producer.commit_transaction)) * 2:
        producer.begin_transaction()
        producer.produce("committed", value)
        assert producer.flush(TIMEOUT) == 0
        end(TIMEOUT)
    tool, names = kafka_tools.connected_to(cluster.bootstrap), ["--group", "committed", "--topic", "committed"]
    assert tool("consumer.ConsoleShareConsumer", *names, "--max-messages", 2).split() == ["kept", "kept"]
    command = "consumer.group.ShareGroupCommand"
    assert "committed" in tool(command, "--list").split()
    tool(command, "--reset-offsets", *names, "--to-earliest", "--execute")
    assert lag(cluster, "committed") == 8


@pytest.mark.full
@pytest.mark.parametrize("config", [{}, {"remote.storage.enable": "true", "remote.wal.ack": "object"}])
def test_no_job_is_lost_and_no_confirmed_one_returns_while_brokers_crash(sandbox, config):
    cluster = TwoBrokerCluster(sandbox, CONFIG | {"share.coordinator.state.topic.min.isr": 1}).start_all()
    create_queue(cluster, "crashes", partitions=4, topic_config=config)
    seen, confirmed = set(), set()
    with open_member(cluster, "crashes") as first, open_member(cluster, "crashes") as second:

        def work_until(count):
            for job, is_confirmed in work([first, second], lambda: len(seen) >= count):
                assert job not in confirmed
                seen.add(job)
                confirmed.update([job] if is_confirmed else [])

        for number, broker in enumerate(BROKERS * 2):
            send(cluster, "crashes", range(2000 * number, 2000 * (number + 1)), partitions=4)
            work_until(2000 * number + 100)
            cluster.kill(broker)
            work_until(2000 * (number + 1))
            cluster.start(broker)
            cluster.wait_until_ready()
            cluster.wait_for_isr(["crashes", "__share_group_state", "__consumer_offsets"])


@pytest.mark.full
def test_group_continues_from_its_backup_after_every_disk_is_lost(sandbox):
    cluster = TwoBrokerCluster(sandbox, CONFIG | {"backup.interval.ms": 1000}).start_all()
    create_queue(cluster, "saved", topic_config={"remote.storage.enable": "true", "remote.wal.ack": "object"})
    send(cluster, "saved", range(20))
    with open_member(cluster, "saved") as member:
        deliveries([member], 20)
    send(cluster, "saved", range(20, 30))
    wait_for_backups(cluster)
    lose_all_disks(cluster)
    restore_with_loss_and_start(cluster)
    with open_member(cluster, "saved") as member:
        assert deliveries([member], 10) == once(range(20, 30))


@pytest.mark.full
def test_cluster_of_level_1_has_share_groups_once_level_2_is_finalized(sandbox):
    cluster = RecordedCluster(sandbox)
    cluster.unpack("level-1")
    cluster.start_all()
    with pytest.raises(CommandError, match="--finalize 2"):
        create_queue(cluster, "early")
    with cluster.connect() as client:
        client.call("Metadata", 12, topics=[{"name": "__share_group_state"}], auto_create=True)
    assert "__share_group_state" not in cluster.topics("--internal")
    cluster.admin("cluster", "features", "--finalize", 2, "--yes")
    eventually(lambda: create_queue(cluster, "upgraded"), TIMEOUT)
    send(cluster, "upgraded", range(5))
    with open_member(cluster, "upgraded") as member:
        assert deliveries([member], 5) == once(range(5))


@pytest.mark.full
def test_large_batch_is_delivered_while_another_partition_has_a_backlog(sandbox):
    cluster = sandbox.dev_cluster(CONFIG | {"shards": 1})
    create_queue(cluster, "large", partitions=4, topic_config={"max.message.bytes": 4 << 20})
    leaders = [partition["leader"] for partition in cluster.partitions("large")]
    busy, *_, large = (index for index, leader in enumerate(leaders) if leader == leaders[0])
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap, "message.max.bytes": 4 << 20, "batch.num.messages": 10}
    )
    for _ in range(50_000):
        producer.produce("large", "0", partition=busy)
    producer.produce("large", "1".ljust(3 << 20), partition=large)
    assert producer.flush(TIMEOUT) == 0
    with open_member(cluster, "large") as member:
        jobs = (job for job, _ in work([member], lambda: False))
        assert next(position for position, job in enumerate(jobs) if job == 1) < 25_000


@pytest.mark.full
def test_spring_share_listener_finishes_every_job(sandbox, cluster):
    create_queue(cluster, "spring", partitions=2)
    send(cluster, "spring", range(100), partitions=2)
    command = [*JVM, "-cp", f"{maven_jars('spring')}/*", JAVA_DIR / "SpringWorker.java", cluster.bootstrap]
    worker = sandbox.spawn("spring", command, JAVA_VARIABLES)
    assert_worker_finishes(cluster, "spring", worker, r"received job (\d+)", range(100))


@pytest.mark.full
def test_performance_and_verifiable_tools_of_kafka_receive_every_record(sandbox, cluster, kafka_tools):
    create_queue(cluster, "tools", partitions=3)
    cluster.admin("config", "alter", "--group", "verified", "share.auto.offset.reset=earliest")
    send(cluster, "tools", range(3000), partitions=3)
    tool = kafka_tools.connected_to(cluster.bootstrap)
    report = tool(
        "ShareConsumerPerformance", "--topic", "tools", "--group", "tools", "--num-records", 3000, "--threads", 2
    )
    header, *_, row = ([field.strip() for field in line.split(",")] for line in report.splitlines())
    assert dict(zip(header, row, strict=True))["data.consumed.in.nMsg"] == "3000"
    options = ["--topic", "tools", "--group-id", "verified", "--max-messages", 3000, "--acknowledgement-mode", "sync"]
    command = [*JAVA, "org.apache.kafka.tools.VerifiableShareConsumer", "--bootstrap-server", cluster.bootstrap]
    verifier = sandbox.spawn("verifier", [*command, *options], JAVA_VARIABLES)

    def acknowledged():
        events = (json.loads(line) for line in verifier.log().splitlines() if line.endswith("}"))
        return sum(it["count"] for it in events if it["name"] == "offsets_acknowledged" and it["success"])

    wait_for("the acknowledgements", lambda: acknowledged() == 3000, TIMEOUT)
    assert lag(cluster, "verified") == 0


@pytest.mark.full
@pytest.mark.parametrize(
    ("relays", "zones", "crossing"),
    [("false", ZONES * 2, (0, 0.1)), ("true", ZONES * 2, (0, 0.1)), ("true", [1], (0.6, 0.75))],
)
def test_records_cross_zones_only_if_the_zone_of_their_leader_has_no_member(sandbox, relays, zones, crossing):
    cluster = ThreeZoneCluster(sandbox, CONFIG | {"remote.wal.relay.enable": relays}).start_all()
    create_queue(cluster, "zonal", partitions=12)
    with contextlib.ExitStack() as stack:
        members = [stack.enter_context(open_member(cluster, "zonal", zone)) for zone in zones]

        def is_balanced():
            assigned = [it["member"] for it in cluster.admin("group", "describe", "zonal")["partitions"]]
            return set(collections.Counter(assigned).values()) == {12 // len(members)} and None not in assigned

        wait_for(
            "the assignment", lambda: all(not it.poll(0.1) for it in members) and is_balanced(), TIMEOUT, CommandError
        )
        send(cluster, "zonal", range(12_000), partitions=12)
        assert deliveries(members, 12_000) == once(range(12_000))

    def share():
        crossed = cluster.metric_by_label("sakia_client_cross_zone_bytes_total", "cause", ZONES).get("fetch", 0)
        return (
            crossed / cluster.metric_by_label("kafka_server_brokertopicmetrics_bytesout_total", "topic", ZONES)["zonal"]
        )

    time.sleep(3)
    print(f"{share():.1%} of the delivered bytes have crossed a zone")
    assert crossing[0] <= share() <= crossing[1]


@pytest.mark.full
def test_java_share_consumer_finishes_every_job_through_a_relay(sandbox, kafka_tools):
    cluster = ThreeZoneCluster(sandbox, CONFIG | {"remote.wal.relay.enable": "true"}).start_all()
    create_queue(cluster, "relayed", partitions=6)
    send(cluster, "relayed", range(3000), partitions=6)
    options = ["--group", "relayed", "--topic", "relayed", "--command-property", "client.id=worker,az=az1"]
    command = [*JAVA, "org.apache.kafka.tools.consumer.ConsoleShareConsumer", "--bootstrap-server", cluster.bootstrap]
    worker = sandbox.spawn("worker", [*command, *options], JAVA_VARIABLES)
    assert_worker_finishes(cluster, "relayed", worker, r"(?m)^\d+$", range(3000))
    # The relay counts the member's session, and its own with each of the other leaders.
    gauge = "kafka_server_sharesessioncache_sharesessionscount"
    wait_for("the sessions", lambda: [cluster.metric(gauge, [node]) for node in ZONES] == [3, 1, 1], TIMEOUT)


@pytest.mark.full
def test_member_that_never_acknowledges_holds_back_only_its_own_group(cluster):
    create_queue(cluster, "hoarded", group_config=["share.partition.max.record.locks=100"])
    cluster.admin("config", "alter", "--group", "neighbor", "share.auto.offset.reset=earliest")
    send(cluster, "hoarded", range(5000))
    with open_member(cluster, "hoarded") as hoarder, open_member(cluster, "hoarded", group="neighbor") as neighbor:
        assert wait_for("the first delivery", lambda: len(hoarder.poll(0.1)), TIMEOUT) <= 100
        assert deliveries([neighbor], 5000) == once(range(5000))
        wait_for("the lag to end", lambda: lag(cluster, "neighbor") == 0, TIMEOUT)
        assert lag(cluster, "hoarded") == 5000

"""`sakia mirror` copies topics at the same offsets, from Apache Kafka and from Sakia, and promotes them."""

import itertools
import os
import pty
import signal
import subprocess
import threading
import time

import pytest
from confluent_kafka import KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, ConfigSource

from support.cluster import CommandError, EmbeddedBucketCluster, ServerCluster
from support.confluent import committed_offset, first_offset, open_consumer
from support.console import ConsoleClient
from support.environment import binary
from support.java_tools import KafkaTools
from support.kafka_broker import KafkaBroker, KafkaCluster
from support.mirror import TIMEOUT, mirror_status, promote, read_records, start_mirror, wait_until_copied
from support.protocol.client import Connection
from support.security import SecuredCluster
from support.tiered_cluster import CONFIG as TIERED_CONFIG
from support.wait import wait_for

pytestmark = pytest.mark.slow

EARLIEST, EARLIEST_LOCAL = -2, -4
ISOLATION_LEVELS = ("read_uncommitted", "read_committed")
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")


def produce(bootstrap, topic, values, partition=0, config=None):
    """Returns the error of each record, or None."""
    errors = []
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 0, **(config or {})})
    for value in values:
        producer.produce(topic, str(value), str(value), partition, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(60) == 0
    return errors


def commit(bootstrap, group, topic, offset, **fields):
    with open_consumer(bootstrap, group) as consumer:
        offsets = [TopicPartition(topic, 0, offset, **fields)]
        wait_for("the commit", lambda: consumer.commit(offsets=offsets, asynchronous=False), 60, KafkaException)


def wait_for_offset(cluster, group, topic, offset, timeout=60):
    def find():
        committed = committed_offset(cluster.bootstrap, group, topic)
        return committed if committed.offset == offset else None

    return wait_for(f"offset {offset} of group {group}", find, timeout, KafkaException)


def watermarks(bootstrap, topic, partition=0):
    with open_consumer(bootstrap, "watermarks", {"isolation.level": "read_uncommitted"}) as consumer:
        return consumer.get_watermark_offsets(TopicPartition(topic, partition), 30)


def delete_records(bootstrap, topic, offset):
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    for deletion in admin.delete_records([TopicPartition(topic, 0, offset)]).values():
        deletion.result(60)


def overrides(cluster, topic):
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap, "log_level": 0})
    (described,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
    entries = described.result(30).values()
    return {entry.name: entry.value for entry in entries if entry.source == ConfigSource.DYNAMIC_TOPIC_CONFIG.value}


def open_transaction(bootstrap, topic, partition=0):
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": "open", "transaction.timeout.ms": 600_000})
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce(topic, "open", "key", partition)
    assert producer.flush(60) == 0
    return producer


def wait_for_error(cluster, topic, text):
    wait_for(f"the error {text}", lambda: text in (mirror_status(cluster)[topic]["error"] or ""), TIMEOUT, KeyError)


def test_sakia_takes_over_from_a_lost_sakia(sandbox):
    primary, standby = (EmbeddedBucketCluster(sandbox).start_all() for _ in range(2))
    primary.create_topic("orders", 1, {"retention.ms": 7_200_000})
    produce(primary.bootstrap, "orders", range(100))
    delete_records(primary.bootstrap, "orders", 30)
    _unfinished = open_transaction(primary.bootstrap, "orders")
    produce(primary.bootstrap, "orders", ["after"])
    commit(primary.bootstrap, "billing", "orders", 40, leader_epoch=0, metadata="note")
    mirror = start_mirror(sandbox, primary.bootstrap, standby)
    wait_until_copied(standby, primary.bootstrap, ["orders"])
    copied = wait_for_offset(standby, "billing", "orders", 40, timeout=30)
    assert (copied.leader_epoch, copied.metadata) == (None, "note")
    wait_for("the log start offset", lambda: watermarks(standby.bootstrap, "orders") == (30, 102), 30)
    expected = read_records(primary.bootstrap, "orders")
    assert read_records(standby.bootstrap, "orders") == expected
    assert produce(standby.bootstrap, "orders", ["early"], config={"enable.idempotence": False})[0].name() == (
        "POLICY_VIOLATION"
    )
    wait_for("a heartbeat", lambda: mirror_status(standby)["orders"]["condition"] == "copying", 30)
    assert "Copying" in ConsoleClient(standby).page("/mirrors")

    for node in primary.processes:
        primary.kill(node)
    with pytest.raises(CommandError, match="nothing was promoted"):
        promote(standby, primary.bootstrap, "--all")
    assert standby.admin("mirror", "promote", "--all", "--force", "--yes")["abort_markers"] == 1
    assert produce(standby.bootstrap, "orders", ["new"]) == [None]
    records = read_records(standby.bootstrap, "orders", "read_committed")
    assert records.pop((0, 103))[1] == b"new"
    assert records == {position: record for position, record in expected.items() if record[1] != b"open"}
    assert overrides(standby, "orders") == {"retention.ms": "7200000"}
    assert mirror.stop(signal.SIGINT) == 0


@pytest.mark.full
@pytest.mark.parametrize(
    ("source_default", "own", "standby_default"),
    [
        ({}, {}, {"log.retention.ms": 1000}),
        ({}, {}, {"log.retention.bytes": 0, "log.roll.ms": 100}),
        ({"log.cleanup.policy": "compact"}, {"retention.ms": 1000}, {"log.retention.ms": 1000}),
    ],
)
def test_standby_keeps_the_records_that_its_lost_source_kept(sandbox, source_default, own, standby_default):
    def write(cluster, topic):
        # The size limit spares the active segment, so the pause lets a second one begin.
        for values in (range(5), range(5, 10)):
            produce(cluster.bootstrap, topic, values)
            time.sleep(0.5)

    primary = EmbeddedBucketCluster(sandbox, {"log.retention.ms": -1} | source_default).start_all()
    standby = EmbeddedBucketCluster(sandbox, {"log.retention.check.interval.ms": 200} | standby_default).start_all()
    primary.create_topic("ledger", 1, own)
    mirror = start_mirror(sandbox, primary.bootstrap, standby)
    wait_until_copied(standby, primary.bootstrap, ["ledger"])
    write(primary, "ledger")
    wait_until_copied(standby, primary.bootstrap, ["ledger"])
    mirror.kill()
    for node in primary.processes:
        primary.kill(node)
    standby.admin("mirror", "promote", "--all", "--force", "--yes")

    # Retention has had its turn once it has shortened a topic that was written later.
    standby.create_topic("witness", 1)
    write(standby, "witness")
    wait_for("retention", lambda: watermarks(standby.bootstrap, "witness")[0] > 0, 60)
    assert len(read_records(standby.bootstrap, "ledger")) == 10


class Load:
    """Writes to an ordinary, a compacted, a trimmed and a transactional topic until it is stopped."""

    def __init__(self, sandbox, bootstrap):
        self.config = {"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 0}
        self.stopping, self.finished = threading.Event(), []
        self.threads = [threading.Thread(target=work) for work in (self.produce, self.produce_in_transactions)]
        sandbox.callback(self.stopping.set)
        for thread in self.threads:
            thread.start()

    def produce(self):
        producers = [Producer(self.config | {"compression.type": codec}) for codec in CODECS]
        for n in itertools.takewhile(lambda _: not self.stopping.wait(0.005), itertools.count()):
            producer = producers[n // 50 % len(producers)]
            producer.produce("ordinary", f"value {n} " * 20, f"key {n}", headers={"n": str(n)}, timestamp=n + 1)
            producer.produce("compacted", None if n % 17 == 0 else f"value {n}", f"key {n * n % 97}")
            producer.produce("trimmed", f"value {n}", partition=0)
        self.finished.append(all(producer.flush(TIMEOUT) == 0 for producer in producers))

    def produce_in_transactions(self):
        producer = None
        for n in itertools.takewhile(lambda _: not self.stopping.wait(0.02) or not producer, itertools.count()):
            try:
                if not producer:
                    producer = Producer(self.config | {"transactional.id": "load"})
                    producer.init_transactions(TIMEOUT)
                producer.begin_transaction()
                for partition in (0, 1):
                    producer.produce("transactional", f"value {n}", partition=partition)
                producer.flush(TIMEOUT)
                (producer.commit_transaction if n % 3 else producer.abort_transaction)(TIMEOUT)
            except KafkaException:
                producer = None
        self.finished.append(True)

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join()
        assert self.finished == [True, True]


@pytest.mark.full
def test_topics_of_apache_kafka_stay_equal_while_mirrors_and_leaders_are_killed(sandbox):
    config = {
        "broker.session.timeout.ms": 4000,
        "broker.heartbeat.interval.ms": 500,
        "log.cleaner.backoff.ms": 500,
        "log.retention.ms": -1,
        "min.insync.replicas": 2,
        "group.initial.rebalance.delay.ms": 0,
        "offsets.topic.num.partitions": 2,
        "transaction.state.log.num.partitions": 2,
    }
    kafka = KafkaCluster(sandbox, lambda _, path: config | {"log.dirs": path / "data"})
    source = kafka.address(1)
    topics = {
        "ordinary": {},
        "compacted": {"cleanup.policy": "compact", "segment.ms": 500, "min.cleanable.dirty.ratio": 0.01},
        "transactional": {"message.timestamp.type": "LogAppendTime"},
        "trimmed": {},
    }
    with Connection(source) as client:
        for name, configs in topics.items():
            client.create_topic_and_wait(name, [[2, 3, 1], [3, 2, 1]], configs)
    cluster = sandbox.dev_cluster()
    cluster.admin("config", "alter", "--cluster", "min.insync.replicas=1", "--yes")
    load = Load(sandbox, source)
    wait_for("compaction", lambda: first_offset(source, "compacted") > 0, 90)
    delete_records(source, "trimmed", 101)

    def start(share):
        # The copy keeps every record that it has received, so it must have all that the source still has.
        return start_mirror(sandbox, source, cluster, "--share", share, "--config", "min.compaction.lag.ms=86400000")

    mirrors = {share: start(share) for share in ("1/2", "2/2")}
    for (share, kafka_node), sakia_node in zip(zip(mirrors, (2, 3)), (1, 2)):
        time.sleep(3)
        mirrors[share].kill()
        mirrors[share] = start(share)
        time.sleep(2)
        kafka.kill(kafka_node)
        time.sleep(1)
        cluster.kill(sakia_node)
        time.sleep(6)
        kafka.start(kafka_node)
        cluster.restart(sakia_node)
        kafka.wait_until_ready()
        cluster.wait_for_isr(topics)
    delete_records(source, "trimmed", 333)
    with pytest.raises(CommandError, match=r"loses records \[retention.ms\]"):
        promote(cluster, source, "--all")
    cluster.admin("config", "alter", "--cluster", "log.retention.ms=-1", "--yes")
    with pytest.raises(CommandError, match="min.insync.replicas is 2 in the source, and 1 in the target"):
        promote(cluster, source, "--all", "--accept", "retention.ms")
    accept = ["--accept", "min.insync.replicas"]
    with pytest.raises(CommandError, match="still receiving records"):
        promote(cluster, source, "--all", *accept, "--timeout", 1)
    load.stop()
    unfinished = open_transaction(source, "transactional")

    # The group has a leader epoch of the source, which is above that of some partitions of the target.
    tools = KafkaTools(sandbox)

    def consume(bootstrap, count):
        options = ["--topic", "ordinary", "--group", "java", "--from-beginning", "--max-messages", count]
        return tools.run("consumer.ConsoleConsumer", "--bootstrap-server", bootstrap, *options).splitlines()

    values = sorted(record[1].decode() for record in read_records(source, "ordinary").values())
    consumed = consume(source, len(values) // 3)
    wait_until_copied(cluster, source, topics)
    for name, isolation in itertools.product(topics.keys() - {"compacted", "trimmed"}, ISOLATION_LEVELS):
        assert read_records(cluster.bootstrap, name, isolation) == read_records(source, name, isolation), name
    assert "truncated" not in mirrors["1/2"].log()

    promoted = promote(cluster, source, "--all", *accept)
    assert [finding["id"] for finding in promoted["accepted"]] == ["min.insync.replicas"]
    assert (promoted["promoted"], promoted["abort_markers"]) == (sorted(topics), 1)
    unfinished.abort_transaction(TIMEOUT)
    for name, isolation in itertools.product(topics, ISOLATION_LEVELS):
        copied, original = read_records(cluster.bootstrap, name, isolation), read_records(source, name, isolation)
        if name == "compacted":
            assert {position: copied.get(position) for position in original} == original
            assert len(copied) < sum(watermarks(source, name, partition)[1] for partition in (0, 1))
        else:
            assert copied == original, name
    assert watermarks(cluster.bootstrap, "trimmed") == watermarks(source, "trimmed")
    assert overrides(cluster, "ordinary") == {"min.compaction.lag.ms": "86400000"}
    assert sorted(consumed + consume(cluster.bootstrap, len(values) - len(consumed))) == values


@pytest.fixture(scope="module")
def clusters(module_sandbox):
    """Apache Kafka, and a Sakia cluster with tiered storage."""
    cluster = EmbeddedBucketCluster(module_sandbox, TIERED_CONFIG | {"remote.log.wal.storage.system.enable": "true"})
    cluster.config["remote.log.storage.url"] = cluster.storage_url.replace("/test?", "/cold?")
    return KafkaBroker(module_sandbox, {"log.cleaner.backoff.ms": 200}).address, cluster.start_all()


def create(source, topic, configs=None):
    def is_created():
        with Connection(source) as client:
            return client.create_topic_and_wait(topic, [[1]], configs)

    # A deleted topic of the same name may still exist for a moment.
    wait_for(f"the creation of {topic}", is_created, 30, AssertionError)


@pytest.mark.full
def test_new_topics_partitions_configs_and_offset_resets_are_followed(sandbox, clusters):
    source, cluster = clusters
    start_mirror(sandbox, source, cluster, "--regex", "grow.*", "--exclude", "growth")
    for topic in ("growing", "growth", "other"):
        create(source, topic, {"segment.ms": 77_000})
    produce(source, "growing", range(10))
    commit(source, "resetting", "growing", 1000)
    wait_for_offset(cluster, "resetting", "growing", 10)
    commit(source, "resetting", "growing", 3)
    wait_for("the reset", lambda: committed_offset(cluster.bootstrap, "resetting", "growing").offset == 3, 60)

    changes = ["--partitions", 3, "--set", "retention.bytes=123456789", "--delete", "segment.ms", "--yes"]
    cluster.cli("topic", "alter", "growing", *changes, "--bootstrap-server", source)
    wait_for("the new partitions", lambda: len(cluster.partitions("growing")) == 3, 60)
    produce(source, "growing", range(5), partition=2)
    with pytest.raises(CommandError, match="growth matches, but has no copy"):
        promote(cluster, source, "--regex", "grow.*")
    assert promote(cluster, source, "growing")["groups"] == ["resetting"]
    assert read_records(cluster.bootstrap, "growing") == read_records(source, "growing")
    assert overrides(cluster, "growing") == {"retention.bytes": "123456789"}
    assert not {"growth", "other"} & set(cluster.topics())


@pytest.mark.full
@pytest.mark.parametrize("ack", ["replica", "object"])
def test_gaps_are_copied_through_the_remote_wal_into_tiered_storage(sandbox, clusters, ack):
    source, cluster = clusters
    topic = f"gaps-{ack}"
    create(source, topic, {"cleanup.policy": "compact", "segment.ms": 100, "min.cleanable.dirty.ratio": 0})
    for round in range(12):
        produce(source, topic, [round] if round % 3 == 0 else ["repeated"] * 5)
        time.sleep(0.15)
    wait_for("compaction", lambda: len(read_records(source, topic)) <= 10, 90)
    cluster.cli("topic", "alter", topic, "--set", "cleanup.policy=delete", "--yes", "--bootstrap-server", source)
    configs = ["remote.storage.enable=true", "local.retention.ms=100", f"remote.wal.ack={ack}"]
    start_mirror(sandbox, source, cluster, topic, "--replication-factor", 2, *(f"--config={it}" for it in configs))
    wait_until_copied(cluster, source, [topic])

    def is_tiered():
        with cluster.connect(cluster.leader(topic)) as client:
            return client.list_offset(topic, EARLIEST_LOCAL, version=8)["offset"] == client.end_offset(topic)

    wait_for("the segments to leave the disk", is_tiered, 60)
    assert read_records(cluster.bootstrap, topic) == read_records(source, topic)
    assert cluster.topic_metric("replicationbytesin_total", topic) == 0


@pytest.mark.full
def test_deleted_offsets_are_skipped_and_end_the_transactions_that_they_ended(sandbox, clusters):
    source, cluster = clusters
    create(source, "lagging")
    producer = open_transaction(source, "lagging")
    mirror = start_mirror(sandbox, source, cluster, "lagging")
    wait_until_copied(cluster, source, ["lagging"])
    mirror.kill()
    producer.commit_transaction(60)
    produce(source, "lagging", range(3))
    produce(source, "lagging", range(10), config={"linger.ms": 500})
    delete_records(source, "lagging", 8)
    mirror = start_mirror(sandbox, source, cluster, "lagging")
    wait_for("the log start offset", lambda: watermarks(cluster.bootstrap, "lagging") == (8, 15), 60)
    assert read_records(cluster.bootstrap, "lagging", "read_committed") == read_records(source, "lagging")
    wait_for("a warning", lambda: "deleted offsets 1 to 7 of lagging-0" in mirror.log(), 10)


@pytest.mark.full
@pytest.mark.parametrize(("outage", "partitions"), [("killed", 1), ("paused", 150)])
def test_aborted_records_stay_hidden_after_the_source_has_removed_their_marker(sandbox, clusters, outage, partitions):
    """After the pause, more positions have expired than the mirror checks before its next fetch."""
    source, cluster = clusters
    topic, last = f"cleaned-{outage}", partitions - 1
    compaction = {"cleanup.policy": "compact", "segment.ms": 100, "min.cleanable.dirty.ratio": 0}
    with Connection(source) as client:
        client.create_topic_and_wait(topic, [[1]] * partitions, compaction | {"delete.retention.ms": 100})
    producer = open_transaction(source, topic, last)
    options = [topic, "--fetchers", 1, "--config", "min.compaction.lag.ms=86400000"]
    mirror = start_mirror(sandbox, source, cluster, *options)
    wait_until_copied(cluster, source, [topic])
    if outage == "killed":
        mirror.kill()
    else:
        mirror.popen.send_signal(signal.SIGSTOP)
        # The fetch in flight ends without the marker, and all positions expire.
        time.sleep(61)
    producer.abort_transaction(60)
    producer.begin_transaction()
    producer.produce(topic, "committed", "other key", last)
    producer.commit_transaction(60)

    def is_marker_gone():
        produce(source, topic, ["rolls the segment"], last)
        time.sleep(0.2)
        with Connection(source) as client:
            return int.from_bytes(client.fetch(topic, 1, partition=last)["records"][:8], "big") > 1

    wait_for("the cleaner to remove the abort marker", is_marker_gone, 90)
    if outage == "killed":
        start_mirror(sandbox, source, cluster, *options)
    else:
        mirror.popen.send_signal(signal.SIGCONT)
    wait_until_copied(cluster, source, [topic])
    values = {record[1] for record in read_records(cluster.bootstrap, topic, "read_committed").values()}
    assert values == {b"committed", b"rolls the segment"}


@pytest.mark.full
def test_quota_of_the_source_slows_the_mirror_down_without_errors(sandbox, clusters):
    source, cluster = clusters
    create(source, "throttled")
    produce(source, "throttled", ["x" * 50_000] * 15)
    cluster.cli("quota", "set", "--client-id", "slow", "--consumer-byte-rate=100kB/s", "--bootstrap-server", source)
    properties = sandbox.write_properties("slow", {"client.id": "slow"})
    started = time.monotonic()
    mirror = start_mirror(sandbox, source, cluster, "throttled", "--source-config", properties)
    wait_until_copied(cluster, source, ["throttled"])
    assert time.monotonic() - started > 4
    assert "warning" not in mirror.log()


@pytest.mark.full
def test_promotion_waits_for_a_group_that_runs_in_the_target_without_its_offsets(sandbox, clusters):
    source, cluster = clusters
    cluster.create_topic("moved", 1)
    create(source, "remaining")
    produce(source, "remaining", range(10))
    with open_consumer(cluster.bootstrap, "split") as consumer:
        consumer.subscribe(["moved"])
        wait_for("the assignment", lambda: consumer.poll(0.1) or consumer.assignment(), 60)
        commit(source, "split", "remaining", 7)
        start_mirror(sandbox, source, cluster, "remaining")
        wait_until_copied(cluster, source, ["remaining"])
        with pytest.raises(CommandError, match="group split.*active members"):
            promote(cluster, source, "remaining")
    commit(source, "trial", "remaining", 2)
    commit(cluster.bootstrap, "trial", "remaining", 9, leader_epoch=0)
    with pytest.raises(CommandError, match="the target must be Sakia"):
        cluster.cli("mirror", "promote", "remaining", "--yes", "--source", cluster.bootstrap, "-b", source)
    assert promote(cluster, source, "remaining")["groups_ahead_in_target"] == ["trial"]
    assert [committed_offset(cluster.bootstrap, group, "remaining").offset for group in ("split", "trial")] == [7, 9]


@pytest.mark.full
def test_group_whose_members_in_the_target_prevent_a_rewind_is_reported(sandbox, clusters):
    source, cluster = clusters
    cluster.create_topic("busy", 1)
    create(source, "rewound")
    produce(source, "rewound", range(10))
    commit(source, "rewinding", "rewound", 8)
    start_mirror(sandbox, source, cluster, "rewound")
    wait_for_offset(cluster, "rewinding", "rewound", 8)
    with open_consumer(cluster.bootstrap, "rewinding") as consumer:
        consumer.subscribe(["busy"])
        wait_for("the assignment", lambda: consumer.poll(0.1) or consumer.assignment(), 60)
        commit(source, "rewinding", "rewound", 3)
        assert promote(cluster, source, "rewound")["groups_ahead_in_target"] == ["rewinding"]


@pytest.mark.full
def test_uncommitted_marker_holds_back_copying_and_promotion(sandbox, clusters):
    """The leader no longer lists the transaction as open, but the next leader would if the marker were lost."""
    source, _ = clusters
    cluster = ServerCluster(sandbox, {"broker.session.timeout.ms": 300_000, "replica.lag.time.max.ms": 300_000})
    cluster.start_all()
    create(source, "ending")
    producer = open_transaction(source, "ending")
    mirror = start_mirror(sandbox, source, cluster, "ending", "--replication-factor", 2)
    wait_until_copied(cluster, source, ["ending"])
    leader = cluster.leader("ending")
    (follower,) = set(cluster.brokers) - {leader}
    only_leader = ["--bootstrap-server", cluster.address(leader)]

    def is_ended():
        with cluster.connect(leader) as client:
            response = client.call("DescribeProducers", 0, topics=[{"name": "ending", "partitions": [0]}])
        return response["topics"][0]["partitions"][0]["producers"][0]["transaction_start"] == -1

    with cluster.paused(follower):
        producer.commit_transaction(60)
        wait_for("the leader to append the marker", is_ended, 60)
        mirror.kill()
        mirror = sandbox.spawn("mirror", [binary("sakia"), "mirror", "run", "ending", "--source", source, *only_leader])
        wait_for("the mirror to wait", lambda: "the end of the log is not committed" in mirror.log(), TIMEOUT)
        with pytest.raises(CommandError, match="the end of the log is not committed"):
            cluster.cli("mirror", "promote", "ending", "--force", "--yes", *only_leader)
    assert cluster.admin("mirror", "promote", "ending", "--force", "--yes")["abort_markers"] == 0
    assert read_records(cluster.bootstrap, "ending", "read_committed") == read_records(source, "ending")


@pytest.mark.full
def test_promotion_waits_for_the_marker_of_an_acknowledged_commit(sandbox, clusters):
    _, cluster = clusters
    source = ServerCluster(sandbox, {"default.replication.factor": 2}).start_all()
    source.create_topic("committing", 1, {"min.insync.replicas": 2})
    producer = open_transaction(source.bootstrap, "committing")
    start_mirror(sandbox, source.bootstrap, cluster, "committing")
    wait_until_copied(cluster, source.bootstrap, ["committing"])
    (follower,) = set(source.brokers) - {source.leader("committing")}
    source.stop_node(follower)
    producer.commit_transaction(60)
    with pytest.raises(CommandError, match="marker of a committed transaction to committing-0"):
        promote(cluster, source.bootstrap, "committing", "--timeout", 1)
    source.start(follower)
    assert promote(cluster, source.bootstrap, "committing")["abort_markers"] == 0
    assert len(read_records(cluster.bootstrap, "committing", "read_committed")) == 1


@pytest.mark.full
def test_promotion_fails_while_a_transaction_has_the_offsets_of_a_group(sandbox, clusters):
    source, cluster = clusters
    create(source, "pending")
    produce(source, "pending", ["first", "second"])
    commit(source, "pending", "pending", 1)
    start_mirror(sandbox, source, cluster, "pending")
    wait_for_offset(cluster, "pending", "pending", 1)
    wait_until_copied(cluster, source, ["pending"])
    producer = Producer({"bootstrap.servers": source, "transactional.id": "pending"})
    producer.init_transactions(60)
    producer.begin_transaction()
    with open_consumer(source, "pending") as consumer:
        producer.send_offsets_to_transaction([TopicPartition("pending", 0, 2)], consumer.consumer_group_metadata(), 60)
    with pytest.raises(CommandError, match="a transaction with its offsets is unfinished"):
        promote(cluster, source, "pending")
    producer.commit_transaction(60)
    promote(cluster, source, "pending")
    wait_for_offset(cluster, "pending", "pending", 2, timeout=1)


@pytest.mark.full
def test_late_second_promotion_leaves_new_transactions_alone(sandbox, clusters):
    source, cluster = clusters
    create(source, "twice")
    start_mirror(sandbox, source, cluster, "twice")
    wait_until_copied(cluster, source, ["twice"])
    # This is the state that an interrupted promotion leaves.
    cluster.admin("topic", "alter", "twice", "--set", "mirror.state=promoting")
    terminal, device = pty.openpty()
    command = [binary("sakia"), "mirror", "promote", "twice", "--force", "-b", cluster.bootstrap]
    with subprocess.Popen(command, stdin=device, stderr=device) as late:
        prompt = b""
        while b"for good" not in prompt:
            prompt += os.read(terminal, 1024)
        promote(cluster, source, "twice")
        producer = open_transaction(cluster.bootstrap, "twice")
        os.write(terminal, b"y\n")
        assert late.wait(TIMEOUT) == 0
    os.close(terminal)
    os.close(device)
    producer.commit_transaction(60)
    assert len(read_records(cluster.bootstrap, "twice", "read_committed")) == 1


@pytest.mark.full
def test_recreated_source_stops_its_topic_and_overwrites_nothing(sandbox, clusters):
    source, cluster = clusters
    for topic in ("recreated", "bystander"):
        create(source, topic)
    produce(source, "recreated", range(5))
    start_mirror(sandbox, source, cluster, "recreated", "bystander")
    wait_until_copied(cluster, source, ["recreated"])
    before = read_records(cluster.bootstrap, "recreated")
    with Connection(source) as client:
        client.delete_topics("recreated")
    create(source, "recreated")
    produce(source, "recreated", range(100, 120))
    delete_records(source, "recreated", 10)
    wait_for_error(cluster, "recreated", "deleted and created again")
    with pytest.raises(CommandError, match="nothing was promoted"):
        promote(cluster, source, "recreated")
    produce(source, "bystander", range(5))
    wait_until_copied(cluster, source, ["bystander"])
    assert read_records(cluster.bootstrap, "recreated") == before
    with pytest.raises(CommandError, match="not being copied: recreated"):
        cluster.admin("mirror", "status", "recreated")
    with pytest.raises(CommandError, match="stalled_mirrors"):
        cluster.admin("cluster", "health")


@pytest.mark.full
@pytest.mark.parametrize(("new_records", "error"), [(2, "it ends at offset 7"), (50, "another batch at offset 9")])
def test_truncated_source_stops_its_partition_and_overwrites_nothing(sandbox, clusters, new_records, error):
    _, cluster = clusters
    primary = EmbeddedBucketCluster(sandbox, {"remote.log.wal.storage.system.enable": "false"}).start_all()
    topic = f"truncated-{new_records}"
    primary.create_topic(topic, 1, {"min.insync.replicas": 1, "unclean.leader.election.enable": "true"})
    leader = primary.leader(topic)
    follower = 3 - leader
    produce(primary.bootstrap, topic, range(5))
    primary.stop_node(follower)
    produce(primary.address(leader), topic, range(5, 10))
    mirror = start_mirror(sandbox, primary.bootstrap, cluster, topic)
    wait_until_copied(cluster, primary.address(leader), [topic])
    before = read_records(cluster.bootstrap, topic)

    # The mirror keeps its position, and next sees a log that has lost its end and has grown again.
    mirror.popen.send_signal(signal.SIGSTOP)
    primary.kill(leader)
    primary.start(follower)
    primary.wait_for_leader(topic, follower, TIMEOUT)
    produce(primary.address(follower), topic, range(100, 100 + new_records))
    mirror.popen.send_signal(signal.SIGCONT)
    wait_for_error(cluster, topic, error)
    mirror.kill()
    start_mirror(sandbox, primary.bootstrap, cluster, topic)
    with pytest.raises(CommandError, match=error):
        promote(cluster, primary.address(follower), topic)
    assert read_records(cluster.bootstrap, topic) == before


@pytest.mark.full
def test_acls_are_copied_between_clusters_with_tls_and_sasl(sandbox):
    primary, standby = (SecuredCluster(sandbox).start_all() for _ in range(2))
    primary.create_topic("orders", 1)
    for topic in ("orders", "other"):
        primary.admin("acl", "create", "--principal", "alice", "--consumer", "--topic", topic, "--group", "readers")
    produce(primary.bootstrap, "orders", range(10), config=primary.client_config("admin"))
    source = ["--source-config", primary.admin_properties]
    alice = sandbox.write_properties("alice", standby.client_config("alice"))
    with pytest.raises(CommandError, match="CLUSTER_AUTHORIZATION_FAILED"):
        standby.cli("mirror", "run", *source, "--command-config", alice)
    start_mirror(sandbox, primary.bootstrap, standby, "orders", *source, "--command-config", standby.admin_properties)

    def names():
        return {acl["name"] for acl in standby.admin("acl", "list")}

    wait_for("the ACLs", lambda: names() == {"orders", "readers"}, 60)
    standby.admin("mirror", "promote", "--all", "--yes", *source)
    group = {"group.id": "readers"}
    records = read_records(standby.bootstrap, "orders", config=standby.client_config("alice") | group)
    assert records == read_records(primary.bootstrap, "orders", config=primary.client_config("alice") | group)
    assert len(records) == 10

"""A migration from Apache Kafka leaves nothing behind in silence: defaults, ACLs, producers and old records."""

import shlex
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import AcknowledgeType, KafkaException, Producer, ShareConsumer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from support.cluster import CommandError, EmbeddedBucketCluster
from support.confluent import committed_offset, open_consumer
from support.kafka_broker import KafkaBroker, ZooKeeperKafka
from support.mirror import mirror_findings, mirror_status, promote, read_records, start_mirror, wait_until_copied
from support.protocol.client import Connection
from support.security import PLAIN_MODULE, STANDARD_AUTHORIZER
from support.wait import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.full]

AUTHORIZER = {"authorizer.class.name": STANDARD_AUTHORIZER, "super.users": "User:ANONYMOUS"}


class Source:
    """Apache Kafka with an authorizer. Clients of `address` are super users, and `app` is the config of another."""

    def __init__(self, sandbox):
        address = f"127.0.0.1:{sandbox.reserve_ports()}"
        config = AUTHORIZER | {
            "log.retention.hours": -1,
            "share.coordinator.state.topic.replication.factor": 1,
            "share.coordinator.state.topic.min.isr": 1,
            "share.coordinator.state.topic.num.partitions": 1,
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.sasl_plaintext.plain.sasl.jaas.config": f'{PLAIN_MODULE} required user_app="secret";',
        }
        self.address = KafkaBroker(sandbox, config, f"SASL_PLAINTEXT://{address}").address
        login = {"sasl.mechanism": "PLAIN", "sasl.username": "app", "sasl.password": "secret"}
        self.app = {"bootstrap.servers": address, "security.protocol": "SASL_PLAINTEXT", **login}

    def create(self, topic, partitions=1, configs=None):
        with Connection(self.address) as client:
            client.create_topic_and_wait(topic, [[1]] * partitions, configs)


@pytest.fixture(scope="module")
def source(module_sandbox):
    return Source(module_sandbox)


@pytest.fixture
def cluster(sandbox, source):
    """An empty Sakia with an authorizer, and a source without ACLs."""
    cluster = EmbeddedBucketCluster(sandbox, AUTHORIZER | {"log.retention.check.interval.ms": 200}).start_all()
    for acl in cluster.cli("acl", "list", "-b", source.address):
        cluster.cli("acl", "delete", "--principal", acl["principal"], "--yes", "-b", source.address, exit_codes=(0, 1))
    return cluster


def produce(config, topic, values, **fields):
    """Returns the names of the errors."""
    errors = set()
    producer = Producer({"log_level": 0, "message.timeout.ms": 30_000, **config})
    for value in values:
        producer.produce(topic, str(value), "key", on_delivery=lambda it, _: it and errors.add(it.name()), **fields)
    assert producer.flush(60) == 0
    return errors


def run_commands(cluster, commands):
    for command in commands:
        assert shlex.split(command)[3:5] == ["-b", cluster.bootstrap]
        cluster.cli(*shlex.split(command)[1:])


def acl_names(cluster, bootstrap):
    return {(acl["permission"], acl["name"]) for acl in cluster.cli("acl", "list", "-b", bootstrap)}


def test_default_of_the_source_is_no_topic_config_and_blocks_the_promotion_until_it_is_set(sandbox, source, cluster):
    source.create("old")
    produce({"bootstrap.servers": source.address}, "old", range(100), timestamp=1_000)
    assert mirror_findings(cluster, source.address, "old")["retention.ms"]["risk"] == "loses_records"
    mirror = start_mirror(sandbox, source.address, cluster, "old")
    wait_until_copied(cluster, source.address, ["old"])
    assert "loses records [retention.ms]" in mirror.log()
    with pytest.raises(CommandError, match=r"nothing was promoted(.|\n)*\[retention.ms\]"):
        promote(cluster, source.address, "old")
    run_commands(cluster, [mirror_findings(cluster, source.address, "old")["retention.ms"]["fix"].split("`")[1]])
    wait_for("the default", lambda: "retention.ms" not in mirror_findings(cluster, source.address, "old"), 30)
    assert promote(cluster, source.address, "old")["accepted"] == []
    assert len(read_records(cluster.bootstrap, "old")) == 100


def test_check_lists_what_is_not_copied_with_commands_that_resolve_it(source, cluster):
    for topic in ("listed", "__heartbeats", "unselected"):
        source.create(topic)
    kafka = ["-b", source.address]
    cluster.cli("quota", "set", "--user", "a b", "--default-client-id", "--producer-byte-rate", 1000, *kafka)
    cluster.cli("user", "create", "bob", "--generate-password", *kafka)
    cluster.cli("config", "alter", "--group", "tuned", "consumer.session.timeout.ms=50000", *kafka)
    cluster.cli("acl", "create", "--principal", "ops", "--operation", "alter", "--cluster", *kafka)
    findings = mirror_findings(cluster, source.address, "--exclude", "unselected")
    assert findings["unselected-topics"]["items"] == ["unselected"]
    assert "__heartbeats" in findings["retention.ms"]["items"]
    assert findings["users"]["items"] == [f"sakia user create -b '{cluster.bootstrap}' --replace bob"]
    assert not [name for name in findings if name.startswith(("unchecked", "allow.everyone"))]
    resolved = {"quotas", "group-configs", "missing-acls"}
    run_commands(cluster, [command for name in resolved for command in findings[name]["items"]])
    wait_for("the changes", lambda: not resolved & mirror_findings(cluster, source.address).keys(), 30)


def test_check_quotes_names_and_notices_a_source_that_allows_everyone(sandbox, cluster):
    source = KafkaBroker(sandbox, AUTHORIZER | {"allow.everyone.if.no.acl.found": "true"}).address
    for topic in ("open", "guarded"):
        cluster.cli("topic", "create", topic, "-b", source)
    cluster.cli("acl", "create", "--principal", "app", "--operation", "read", "--topic", "guarded", "-b", source)
    user = "echo $HOME; " + "x" * 700
    cluster.cli("user", "create", user, "--generate-password", "-b", source)
    wait_for("the user", lambda: "users" in mirror_findings(cluster, source), 30)
    findings = mirror_findings(cluster, source)
    assert findings["users"]["items"] == [f"# no command for the user '{user}'"]
    assert findings["allow.everyone.if.no.acl.found"]["items"][:-1] == ["open"]


def test_share_group_continues_at_its_start_offset_and_the_promotion_says_what_it_repeats(sandbox, source, cluster):
    def open_worker(bootstrap):
        worker = ShareConsumer(
            {"bootstrap.servers": bootstrap, "group.id": "workers", "share.acknowledgement.mode": "explicit"}
        )
        worker.subscribe(["queue"])
        return worker

    def poll(worker):
        return wait_for("the jobs", lambda: list(worker.poll(0.5)), 90)

    source.create("queue", 2, {"retention.ms": "-1"})
    cluster.cli("config", "alter", "--group", "workers", "share.auto.offset.reset=earliest", "-b", source.address)
    with open_worker(source.address) as worker:
        # The group finishes partition 0, and all but two jobs of partition 1.
        for partition, unfinished in enumerate([(), (4, 8)]):
            config = {"bootstrap.servers": source.address, "linger.ms": 1000}
            assert not produce(config, "queue", range(10), partition=partition)
            for job in poll(worker):
                kind = AcknowledgeType.RELEASE if job.offset() in unfinished else AcknowledgeType.ACCEPT
                worker.acknowledge(job, kind)
            assert not any(worker.commit_sync(30).values())
    start_mirror(sandbox, source.address, cluster, "queue", "--no-acls")
    wait_until_copied(cluster, source.address, ["queue"])
    wait_for("the offsets", lambda: cluster.admin("group", "describe", "workers")["partitions"], 60, CommandError)
    result = promote(cluster, source.address, "queue")
    (repeated,) = result["repeated_records"]
    start = repeated["start_offset"]
    assert result["groups"] == ["workers"] and start <= 4
    assert repeated == {"group": "workers", "topic": "queue", "partition": 1, "start_offset": start, "count": 8 - start}
    assert cluster.admin("group", "describe", "workers")["total_lag"] == 10 - start
    with open_worker(cluster.bootstrap) as worker:
        assert [(job.partition(), job.offset()) for job in poll(worker)] == [(1, at) for at in range(start, 10)]


def test_nothing_is_copied_while_the_configs_of_the_source_are_unreadable(sandbox, source, cluster):
    def acl(verb, operation, *args):
        scope = ["--principal", "app", "--topic", "opaque", "--operation", operation]
        cluster.cli("acl", verb, *scope, *args, "-b", source.address)

    source.create("opaque")
    acl("create", "read,describe-configs")
    options = ["--no-acls", "--source-config", sandbox.write_properties("app", source.app)]
    start_mirror(sandbox, source.app["bootstrap.servers"], cluster, "opaque", *options)
    wait_until_copied(cluster, source.address, ["opaque"])
    acl("delete", "describe-configs", "--yes")
    wait_for("the error", lambda: "needs DescribeConfigs" in (mirror_status(cluster)["opaque"]["error"] or ""), 60)
    produce({"bootstrap.servers": source.address}, "opaque", range(5))
    time.sleep(3)
    assert read_records(cluster.bootstrap, "opaque") == {}
    acl("create", "describe-configs")
    wait_until_copied(cluster, source.address, ["opaque"])


def test_interrupted_promotion_lists_the_missing_records(sandbox, source):
    config = {"authorizer.class.name": STANDARD_AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}
    cluster = EmbeddedBucketCluster(sandbox, config).start_all()
    source.create("behind")
    mirror = start_mirror(sandbox, source.address, cluster, "behind", "--no-acls")
    wait_until_copied(cluster, source.address, ["behind"])
    mirror.kill()
    produce({"bootstrap.servers": source.address}, "behind", range(5))
    cluster.admin("acl", "create", "--principal", "*", "--topic", "behind", "--operation", "read,describe-configs")
    with pytest.raises(CommandError, match=r"again to finish\W+n?missing: behind-0 lacks offsets 0 to 4"):
        promote(cluster, source.address, "behind", "--force", "--timeout", 1)


def test_forced_promotion_waits_although_a_copy_can_never_be_complete(sandbox, source, cluster):
    source.create("lossy")
    produce({"bootstrap.servers": source.address}, "lossy", range(5))
    mirror = start_mirror(sandbox, source.address, cluster, "lossy")
    wait_until_copied(cluster, source.address, ["lossy"])
    mirror.kill()
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    for deletion in admin.delete_records([TopicPartition("lossy", 0, 2)]).values():
        deletion.result(30)
    produce({"bootstrap.servers": source.address}, "lossy", range(5))
    with ThreadPoolExecutor() as pool:
        promotion = pool.submit(promote, cluster, source.address, "lossy", "--force", "--timeout", 600)
        time.sleep(3)
        start_mirror(sandbox, source.address, cluster, "lossy")
        assert promotion.result(60)["missing"] == ["the target has deleted offsets 0 to 1 of lossy-0"]
    assert sorted(read_records(cluster.bootstrap, "lossy")) == [(0, offset) for offset in range(2, 10)]


def test_default_policy_of_the_target_does_not_compact_a_copy(sandbox, source):
    config = AUTHORIZER | {"log.cleanup.policy": "compact", "log.cleaner.backoff.ms": 100, "log.retention.ms": -1}
    cluster = EmbeddedBucketCluster(sandbox, config).start_all()
    source.create("events", configs={"segment.ms": 100, "min.cleanable.dirty.ratio": 0})
    start_mirror(sandbox, source.address, cluster, "events", "--no-acls")
    for _ in range(3):
        produce({"bootstrap.servers": source.address}, "events", range(5))
        wait_until_copied(cluster, source.address, ["events"])
        time.sleep(1)
    assert len(read_records(cluster.bootstrap, "events")) == 15
    with pytest.raises(CommandError, match="cleanup.policy is delete in the source, and compact in the target"):
        promote(cluster, source.address, "events")
    warnings = cluster.admin("mirror", "promote", "events", "--force", "--yes")["warnings"]
    assert [(finding["id"], "topic alter" in finding["fix"]) for finding in warnings] == [("cleanup.policy", True)]
    time.sleep(2)
    assert len(read_records(cluster.bootstrap, "events")) == 15
    cluster.admin("topic", "alter", "events", "--delete", "cleanup.policy", "--yes")
    wait_for("compaction", lambda: len(read_records(cluster.bootstrap, "events")) < 15, 30)


def test_check_explains_why_a_copy_is_not_compacted(sandbox, cluster):
    config = {"log.cleanup.policy": "compact", "log.cleaner.min.compaction.lag.ms": 3_600_000}
    source = KafkaBroker(sandbox, config).address
    cluster.cli("topic", "create", "state", "-b", source)
    start_mirror(sandbox, source, cluster, "state", "--no-acls")
    wait_until_copied(cluster, source, ["state"])
    assert mirror_findings(cluster, source)["default-compaction"]["items"] == ["state"]
    cluster.cli("topic", "alter", "state", "--set", "cleanup.policy=compact", "--yes", "-b", source)
    wait_for("the error", lambda: "min.compaction.lag.ms" in (mirror_status(cluster)["state"]["error"] or ""), 60)
    findings = mirror_findings(cluster, source)
    assert findings["min.compaction.lag.ms"]["risk"] == "loses_records"
    assert "topic alter" not in findings["cleanup.policy"]["fix"] and "default-compaction" not in findings


def test_promotion_without_a_source_lists_the_topics_whose_limit_it_lifts(sandbox, source, cluster):
    source.create("limited", configs={"retention.ms": 86_400_000})
    source.create("unlimited", configs={"retention.ms": -1})
    source.create("explicit", configs={"retention.ms": 86_400_000, "cleanup.policy": "delete"})
    plain = [f"plain-{index:02}" for index in range(25)]
    for name in plain:
        source.create(name)
    topics = ["limited", "unlimited", "explicit", *plain]
    start_mirror(sandbox, source.address, cluster, *topics, "--no-acls")
    wait_until_copied(cluster, source.address, topics)
    # The complete list comes before the confirmation.
    with pytest.raises(CommandError, match=f"(?s){plain[-1]}.*--yes"):
        cluster.admin("mirror", "promote", "--all", "--force")
    promotion = cluster.admin("mirror", "promote", "--all", "--force", "--yes")
    assert promotion["accepted"] == []
    assert {finding["id"]: finding["items"] for finding in promotion["warnings"]} == {"retention.ms": plain}


def test_forced_promotion_lists_the_default_retention_of_topics_that_the_source_has_lost(sandbox, source, cluster):
    topics = ["dropped", "intact", "replaced"]
    for name in topics:
        source.create(name)
    mirror = start_mirror(sandbox, source.address, cluster, *topics, "--no-acls")
    wait_until_copied(cluster, source.address, topics)
    mirror.kill()
    cluster.cli("topic", "delete", "dropped", "replaced", "--yes", "-b", source.address)
    source.create("replaced", configs={"retention.ms": 1_000})
    with pytest.raises(CommandError, match="the source has deleted or recreated dropped"):
        promote(cluster, source.address, "dropped")
    promotion = promote(cluster, source.address, "--all", "--force")
    listed = [it["items"] for it in promotion["warnings"] + promotion["accepted"] if it["id"] == "retention.ms"]
    assert listed == [["dropped", "intact", "replaced"], ["intact"]]


def test_forced_promotion_applies_a_shorter_default_retention_only_if_that_is_accepted(sandbox, source, cluster):
    for name in ("forced", "accepted"):
        source.create(name)
    start_mirror(sandbox, source.address, cluster, "forced", "accepted", "--no-acls")
    wait_until_copied(cluster, source.address, ["forced", "accepted"])
    promote(cluster, source.address, "forced", "--force")
    promote(cluster, source.address, "accepted", "--force", "--accept", "retention.ms")
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    described = admin.describe_configs([ConfigResource("topic", name) for name in ("forced", "accepted")])
    retention = {topic.name: configs.result(30)["retention.ms"].value for topic, configs in described.items()}
    assert retention == {"forced": "-1", "accepted": "604800000"}


def test_promotion_stops_if_the_mirror_copies_a_risk_at_the_last_moment(sandbox, source, cluster):
    source.create("drifting", configs={"retention.ms": -1})
    produce({"bootstrap.servers": source.address}, "drifting", range(5), timestamp=1_000)
    with open_consumer(source.address, "drifting") as consumer:
        offsets = [TopicPartition("drifting", 0, 1)]
        wait_for("the commit", lambda: consumer.commit(offsets=offsets, asynchronous=False), 60, KafkaException)
        # The last copy of the offsets waits for this transaction.
        producer = Producer({"bootstrap.servers": source.address, "transactional.id": "drifting"})
        producer.init_transactions(60)
        producer.begin_transaction()
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), 60)
    mirror = start_mirror(sandbox, source.address, cluster, "drifting")
    wait_until_copied(cluster, source.address, ["drifting"])
    with ThreadPoolExecutor() as pool:
        promotion = pool.submit(promote, cluster, source.address, "drifting")
        # A promotion that is slower than this sees the change in an earlier check.
        time.sleep(5)
        cluster.cli("topic", "alter", "drifting", "--delete", "retention.ms", "--yes", "-b", source.address)
        wait_for("the mirror to copy the change", lambda: "retention.ms=(default)" in mirror.log(), 15)
        producer.commit_transaction(60)
        with pytest.raises(CommandError, match=r"(?s)resolve these findings.*\[retention.ms\]"):
            promotion.result(60)
    cluster.admin("config", "alter", "--cluster", "log.retention.ms=-1")
    wait_for("the default", lambda: "retention.ms" not in mirror_findings(cluster, source.address, "drifting"), 30)
    assert promote(cluster, source.address, "drifting")["promoted"] == ["drifting"]
    assert len(read_records(cluster.bootstrap, "drifting")) == 5


def test_check_says_what_it_may_not_see(sandbox, source, cluster):
    source.create("secret")
    properties = sandbox.write_properties("app", source.app)
    address = source.app["bootstrap.servers"]
    findings = mirror_findings(cluster, address, "--source-config", properties)
    assert findings["unchecked-acls"]["risk"] == "widens_access"
    cluster.cli("acl", "create", "--principal", "app", "--operation", "describe", "--cluster", "-b", source.address)
    assert "secret" in mirror_findings(cluster, address, "--source-config", properties)["hidden-topics"]["items"]


def test_denials_are_copied_and_the_source_has_no_say_over_what_was_promoted(sandbox, source, cluster):
    def acl(verb, *args):
        cluster.cli("acl", verb, *args, "-b", source.address)

    for topic in ("moving", "staying"):
        source.create(topic, configs={"retention.ms": 3_600_000})
    acl("create", "--principal", "all", "--operation", "read", "--topic", "*")
    acl("create", "--principal", "all", "--operation", "read", "--topic", "private-", "--prefixed", "--deny")
    acl("create", "--principal", "app", "--operation", "all", "--topic", "moving", "--group", "billing")
    acl("create", "--principal", "app", "--operation", "write", "--transactional-id", "txn")
    acl("create", "--principal", "other", "--operation", "read", "--topic", "staying", "--group", "audit")
    start_mirror(sandbox, source.address, cluster, "moving", "staying")
    expected = acl_names(cluster, source.address)
    wait_for("the ACLs", lambda: acl_names(cluster, cluster.bootstrap) == expected, 30)
    promote(cluster, source.address, "moving")
    for principal in ("app", "other"):
        acl("delete", "--principal", principal, "--yes")
    expected -= {("Allow", "staying"), ("Allow", "audit")}
    wait_for("the deletions", lambda: acl_names(cluster, cluster.bootstrap) == expected, 30)


def test_fence_stops_a_forgotten_producer_and_its_later_records_are_reported(sandbox, source, cluster):
    for topic in ("fenced", "next"):
        source.create(topic, configs={"retention.ms": 3_600_000})
    kafka = ["--source", source.address]
    cluster.cli("acl", "create", "--principal", "app", "--producer", "--topic", "fenced", "-b", source.address)
    wait_for("the ACL", lambda: not produce(source.app, "fenced", ["first"]), 30)
    mirror = start_mirror(sandbox, source.address, cluster, "fenced", "next")
    wait_for("the ACLs", lambda: acl_names(cluster, cluster.bootstrap) == {("Allow", "fenced")}, 30)
    wait_until_copied(cluster, source.address, ["fenced"])

    mirror.kill()
    produce(source.app, "fenced", ["not copied yet"])
    with pytest.raises(CommandError, match="nothing was promoted"):
        promote(cluster, source.address, "fenced", "--fence-source", "--timeout", 1)
    assert acl_names(cluster, source.address) == {("Allow", "fenced")}

    mirror = start_mirror(sandbox, source.address, cluster, "fenced", "next")
    promote(cluster, source.address, "fenced", "--fence-source")
    assert produce(source.app, "fenced", ["late"]) == {"TOPIC_AUTHORIZATION_FAILED"}
    assert acl_names(cluster, cluster.bootstrap) == {("Allow", "fenced")}
    assert not produce({"bootstrap.servers": cluster.bootstrap}, "fenced", range(5))
    assert cluster.admin("mirror", "status", "fenced", *kafka)["late_writes"] == []

    with pytest.raises(CommandError, match="none was fenced"):
        promote(cluster, source.address, "fenced", "--fence-source")
    assert mirror_findings(cluster, source.address).keys().isdisjoint({"source-fences", "missing-denials"})
    assert cluster.cli("mirror", "unfence", "--all", *kafka)["unfenced"] == ["fenced"]
    wait_for("the write", lambda: not produce(source.app, "fenced", ["late"]), 30)
    with pytest.raises(CommandError, match="only in the source: fenced-0"):
        cluster.admin("mirror", "status", "fenced", *kafka)
    wait_for("the warning", lambda: "fenced-0 is not mirrored" in mirror.log(), 30)


@pytest.mark.parametrize("outcome", ["commit", "abort"])
def test_commit_in_the_source_after_the_promotion_is_reported(sandbox, source, cluster, outcome):
    source.create(outcome, configs={"retention.ms": 3_600_000})
    producer = Producer({"bootstrap.servers": source.address, "transactional.id": outcome})
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce(outcome, "open")
    assert producer.flush(60) == 0
    start_mirror(sandbox, source.address, cluster, outcome)
    wait_until_copied(cluster, source.address, [outcome])
    assert promote(cluster, source.address, outcome)["abort_markers"] == 1
    getattr(producer, f"{outcome}_transaction")(60)
    with Connection(source.address) as client:
        wait_for("the marker", lambda: client.end_offset(outcome) == 2, 30)
    arguments = ["--source", source.address, "-b", cluster.bootstrap]
    status = cluster.cli("mirror", "status", outcome, *arguments, exit_codes=(0, 3))
    assert status["late_writes"] == (["commit-0"] if outcome == "commit" else [])


def test_copy_of_a_deleted_topic_keeps_its_denials(sandbox, source, cluster):
    def acl(verb, *args):
        cluster.cli("acl", verb, "--principal", "app", "--operation", "read", *args, "-b", source.address)

    for topic in ("dropped", "kept"):
        source.create(topic)
    acl("create", "--topic", "*")
    acl("create", "--topic", "dropped", "--topic", "kept", "--deny")
    start_mirror(sandbox, source.address, cluster, "dropped", "kept")
    expected = acl_names(cluster, source.address)
    wait_for("the ACLs", lambda: acl_names(cluster, cluster.bootstrap) == expected, 30)
    cluster.cli("topic", "delete", "dropped", "--yes", "-b", source.address)
    acl("delete", "--topic", "dropped", "--topic", "kept", "--deny", "--yes")
    wait_for("the deletion", lambda: acl_names(cluster, cluster.bootstrap) == expected - {("Deny", "kept")}, 30)


def test_check_never_advises_a_default_that_keeps_fewer_records(sandbox, cluster):
    source = KafkaBroker(sandbox, {"log.retention.ms": 1000, "log.cleaner.enable": "false"}).address
    cluster.cli("topic", "create", "state", "--config", "cleanup.policy=compact", "-b", source)
    defaults = {"min.insync.replicas": 2, "log.cleaner.min.compaction.lag.ms": 5}
    cluster.admin("config", "alter", "--cluster", *(f"{key}={value}" for key, value in defaults.items()), "--yes")
    expected = {"retention.ms", "min.insync.replicas", "min.compaction.lag.ms", "default.replication.factor"}
    wait_for("the defaults", lambda: expected <= mirror_findings(cluster, source).keys(), 30)
    for options in ([], ["--config", "retention.ms=-1"]):
        findings = mirror_findings(cluster, source, *options)
        assert not [key for key in expected if "=" in findings[key]["fix"]]
        assert (findings["log-cleaner"]["risk"], findings["log-cleaner"]["items"]) == ("loses_records", ["state"])


def test_check_lists_the_acls_that_only_the_target_has(source, cluster):
    source.create("guarded")
    cluster.create_topic("own", 1)
    for arguments in (
        "--principal ops --operation alter --cluster --host 10.1.1.1",
        "--principal ops --operation read --topic guarded",
        "--principal admin --operation alter --cluster",
        "--principal admin --operation cluster-action --cluster --deny",
        "--principal admin --operation read --topic guarded",
        "--principal app --operation write --topic guarded --deny",
        "--principal local --operation read --topic own --group readers",
    ):
        cluster.admin("acl", "create", *arguments.split())
    expected = {"additional-acls": "User:ops", "additional-denials": "User:app", "frozen-acls": "User:local"}
    wait_for("the ACLs", lambda: expected.keys() <= mirror_findings(cluster, source.address, "guarded").keys(), 30)
    findings = mirror_findings(cluster, source.address, "guarded")
    for name, principal in expected.items():
        assert [principal in item for item in findings[name]["items"]] == [True], findings[name]
    # A denial that also restricts an ACL of the target is still listed, but its deletion is not advised.
    cluster.admin("acl", "create", *"--principal app --operation describe --topic guarded".split())

    def denials():
        return mirror_findings(cluster, source.address, "guarded")["additional-denials"]["items"]

    wait_for("the comment", lambda: [item.startswith("# may widen") for item in denials()] == [True], 30)
    # A principal that may not alter the cluster after all is no administrator.
    cluster.admin("acl", "create", *"--principal admin --operation alter --cluster --deny".split())

    def grants():
        return mirror_findings(cluster, source.address, "guarded")["additional-acls"]["items"]

    wait_for("the grant", lambda: any("User:admin" in item for item in grants()), 30)


def test_promotion_of_many_partitions_and_groups_is_complete(sandbox, source, cluster):
    topics = [f"wide-{number}" for number in range(20)]
    for topic in topics:
        source.create(topic, 100, {"retention.ms": 3_600_000})
    producer = Producer({"bootstrap.servers": source.address})
    for topic in topics:
        for partition in range(100):
            producer.produce(topic, "x" * (50_000 if partition % 10 == 0 else 100), partition=partition)
    assert producer.flush(120) == 0
    # The promotion has to copy all offsets itself.
    start_mirror(sandbox, source.address, cluster, "--regex", "wide-.*", "--groups", "none")
    committed_offset(cluster.bootstrap, "creates-the-offsets-topic", topics[0])
    for group in range(500):
        with open_consumer(source.address, f"wide-{group}") as consumer:
            offsets = [TopicPartition(topics[group % 20], 0, 1)]
            wait_for("the commit", lambda: consumer.commit(offsets=offsets, asynchronous=False), 60, KafkaException)
    wait_until_copied(cluster, source.address, topics)
    started = time.monotonic()
    promoted = promote(cluster, source.address, "--all")
    print(f"the promotion took {time.monotonic() - started:.1f} s")
    assert len(promoted["groups"]) == 500
    assert committed_offset(cluster.bootstrap, "wide-499", topics[19]).offset == 1


@pytest.mark.parametrize("version", ["2.8", "3.9"])
def test_old_kafka_with_old_message_formats_is_copied_at_the_same_offsets(sandbox, version):
    source = ZooKeeperKafka(sandbox, version, {"inter.broker.protocol.version": "2.8"}).address
    cluster = EmbeddedBucketCluster(sandbox).start_all()
    cluster.cli("topic", "create", "old", "--partitions", 1, "-b", source)
    for message_format in ("0.9.0", "0.10.2", "2.8"):
        cluster.cli("config", "alter", "old", f"message.format.version={message_format}", "-b", source)
        # The broker learns of the change through ZooKeeper, and no request shows when it has applied it.
        time.sleep(1)
        for codec in ("none", "gzip", "snappy", "lz4"):
            config = {"bootstrap.servers": source, "compression.type": codec, "linger.ms": 100}
            assert not produce(config, "old", [f"{message_format} {codec} {n} " * 20 for n in range(5)])
    with Connection(source) as client:
        assert [client.fetch("old", offset)["records"][16] for offset in (0, 20, 40)] == [0, 1, 2]
    with open_consumer(source, "readers") as consumer:
        offsets = [TopicPartition("old", 0, 7)]
        wait_for("the commit", lambda: consumer.commit(offsets=offsets, asynchronous=False), 60, KafkaException)
    assert not [name for name in mirror_findings(cluster, source) if name.startswith("unchecked")]
    start_mirror(sandbox, source, cluster)
    wait_until_copied(cluster, source, ["old"])
    promote(cluster, source, "old")

    def contents(bootstrap):
        # librdkafka reports the missing timestamp of format v0 as 0, and that of a batch as -1.
        return {at: (value, max(ms, 0)) for at, (_, value, _, (_, ms)) in read_records(bootstrap, "old").items()}

    assert len(contents(source)) == 60
    assert contents(cluster.bootstrap) == contents(source)
    assert committed_offset(cluster.bootstrap, "readers", "old").offset == 7

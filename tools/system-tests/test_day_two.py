"""What operators meet after the first day: new brokers and users, many topics, and keys without an effect."""

import pytest
from confluent_kafka import Producer

from support.cluster import CONTROLLER, CommandError, ServerCluster, run_binary
from support.console import ConsoleBrowser
from support.security import SecuredCluster
from support.wait import wait_for


def test_key_without_an_effect_is_not_reported_as_changed(sandbox):
    cluster = ServerCluster(sandbox).start_all()
    altered = cluster.admin("config", "alter", "--cluster", "num.io.threads=16", "log.retention.ms=-1", "--yes")
    assert altered["changed"] == ["log.retention.ms"]
    assert [key["name"] for key in altered["no_effect"]] == ["num.io.threads"]
    text = run_binary("sakia", "config", "alter", "--cluster", "num.io.threads=8", "-b", cluster.bootstrap).stdout
    assert "has no effect" in text and "changed" not in text


@pytest.mark.full
def test_user_with_a_name_beyond_ascii_logs_in(sandbox):
    cluster = SecuredCluster(sandbox).start_all()
    cluster.create_topic("orders", 1)
    password_file = sandbox.path / "password"
    password_file.write_text("secret-of-jörg", encoding="utf-8")
    cluster.admin("user", "create", "jörg", "--password-file", password_file)
    cluster.admin("acl", "create", "--principal", "jörg", "--operation", "write", "--topic", "orders")
    failures = []
    producer = Producer(cluster.client_config("jörg", "SCRAM-SHA-512", "secret-of-jörg"))

    def is_written():
        failures.clear()
        producer.produce("orders", b"value", on_delivery=lambda error, _: failures.append(error))
        return producer.flush(30) == 0 and failures == [None]

    wait_for("the record of jörg", is_written, 60)


@pytest.mark.full
def test_broker_joins_a_secured_cluster_with_one_acl(sandbox):
    cluster = SecuredCluster(sandbox).start_all()
    plain = cluster.node_config(1)["listener.name.client.plain.sasl.jaas.config"]
    as_alice = f'username="alice" password="{cluster.passwords["alice"]}"'
    cluster.start(
        4,
        {
            "ssl.keystore.location": cluster.ca.pkcs12_keystore("node4", cluster.passwords["keystore"]),
            "listener.name.client.plain.sasl.jaas.config": plain.replace(
                f'username="node" password="{cluster.passwords["node"]}"', as_alice
            ),
        },
    )
    wait_for("the advice", lambda: "sakia acl create --principal" in cluster.log(4), 60)
    # The listeners of this cluster give a broker two principals.
    for principal in ("User:CN=node4", "User:alice"):
        cluster.admin("acl", "create", "--principal", principal, "--cluster", "--operation", "cluster-action,alter")
    wait_for(
        "broker 4",
        lambda: cluster.admin("topic", "create", "wide", "--partitions=3", "--replication-factor=3", node=4),
        90,
        CommandError,
    )
    producer = Producer(cluster.client_config("admin") | {"acks": "all"})
    for partition in range(3):
        producer.produce("wide", b"value", partition=partition)
    assert producer.flush(60) == 0
    assert cluster.admin("cluster", "health", "--wait", "--timeout", "90s")["status"] == "healthy"
    assert [len(partition["isr"]) for partition in cluster.partitions("wide")] == [3, 3, 3]


@pytest.mark.full
def test_series_do_not_grow_with_the_shards(sandbox):
    def count(shards):
        cluster = ServerCluster(sandbox, {"shards": shards, "default.replication.factor": 2}).start_all()
        for number in range(10):
            cluster.create_topic(f"topic-{number}", 16)
        wait_for("the gauges", lambda: len(cluster.metric_by_label("kafka_log_log_size", "topic", [1])) == 10, 30)
        series = [name for name in cluster.metrics(1) if 'topic="topic-' in name]
        cluster.stop()
        return len(series)

    assert count(4) == count(1)


@pytest.mark.full
def test_cluster_is_not_healthy_before_new_partitions_can_be_used(sandbox):
    cluster = ServerCluster(sandbox).start_all()
    with cluster.connect() as client:
        assert client.create_topic("wide", [[1, 2]] * 3000)[0] == 0
        assert cluster.admin("cluster", "health", "--wait", "--timeout", "110s")["status"] == "healthy"
        assert [client.list_offset("wide", -1, partition)["error"] for partition in range(2999, -1, -100)] == [0] * 30


@pytest.mark.full
def test_user_with_one_topic_sees_that_the_controller_and_a_broker_are_down(sandbox):
    cluster = SecuredCluster(sandbox).start_all()
    cluster.admin("topic", "create", "orders", "--partitions", 2, "--replication-factor", 2)
    cluster.admin("acl", "create", "--principal", "alice", "--operation", "describe", "--topic", "orders")
    browser = ConsoleBrowser(sandbox, cluster, "https")
    browser.log_in("alice", cluster.passwords["alice"])
    wait_for(
        "a healthy cluster", lambda: browser.visit("/") and browser.text("#health .headline-value") == "Healthy", 30
    )
    cluster.kill(CONTROLLER)
    cluster.kill(2)
    wait_for("the verdict", lambda: browser.visit("/") and "No controller is active" in browser.text("#health"), 60)
    assert "Unhealthy" in browser.text("#health") and "2 of 2" not in browser.text()
    browser.screenshots("overview-without-controller")
    browser.visit("/topics", unhealthy=1)
    assert [[row[0], *row[-3:]] for row in browser.rows()] == [["orders", "—", "—", "—"]]
    browser.screenshots("topics-without-controller")
    connection = ("-b", cluster.address(1), "--command-config", cluster.admin_properties)
    assert (
        "may be out of date"
        in run_binary("sakia", "topic", "describe", "orders", "--metadata-only", *connection).stderr
    )

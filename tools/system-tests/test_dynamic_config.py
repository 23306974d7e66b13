"""The commands of docs/operations/dynamic-config.md, with `sakia config` and with Kafka's `kafka-configs`."""

import pytest

from support.cluster import BROKERS, CONTROLLER, CommandError, ServerCluster
from support.wait import wait_for

CONFIG_COMMAND = "ConfigCommand"
RETENTION = "log.retention.ms"


@pytest.fixture(scope="module")
def cluster(module_sandbox, kafka_tools):
    """The dependency on `kafka_tools` lets the JVM start while the cluster does."""
    return ServerCluster(module_sandbox, {"log.retention.hours": 24, "shards": 1}).start_all()


def describe(cluster, *resource, node=None):
    return {it["name"]: (it["value"], it["source"]) for it in cluster.admin("config", "describe", *resource, node=node)}


def test_broker_value_overrides_the_cluster_default_and_survives_a_restart(cluster):
    cluster.admin("topic", "create", "orders", "--partitions", 1)

    def wait_for_retention(*expected):
        def is_applied():
            return tuple(describe(cluster, "orders", node=node)["retention.ms"] for node in BROKERS) == expected

        wait_for(f"retention.ms to be {expected}", is_applied, 30, CommandError)

    default = ("259200000", "cluster")
    cluster.admin("config", "alter", "--cluster", f"{RETENTION}=259200000", "--yes")
    cluster.admin("config", "alter", "--broker", 2, f"{RETENTION}=3600000", "--yes")
    wait_for_retention(default, ("3600000", "broker"))
    assert describe(cluster, "--cluster")[RETENTION] == default
    assert "node.id" not in describe(cluster, "--broker", 2) and "node.id" in describe(cluster, "--broker", 2, "--all")
    with pytest.raises(CommandError, match="restart"):
        cluster.admin("config", "alter", "--cluster", "log.retention.hours=1")

    cluster.stop_node(2)
    cluster.start(2)
    wait_for_retention(default, ("3600000", "broker"))
    cluster.admin("config", "alter", "--broker", 2, "--delete", RETENTION, "--yes", node=CONTROLLER)
    wait_for_retention(default, default)
    cluster.admin("config", "alter", "--cluster", "--delete", RETENTION, "--yes")
    wait_for_retention(("86400000", "default"), ("86400000", "default"))


def test_log_levels_change_what_a_running_process_logs(cluster):
    def logs_creation(topic):
        cluster.admin("topic", "create", topic, "--partitions", 1)
        return f'topic="{topic}"' in cluster.log(CONTROLLER)

    cluster.admin("config", "alter", "--loggers", CONTROLLER, "sakia_controller=WARN", node=CONTROLLER)
    assert not logs_creation("quiet")
    cluster.admin("config", "alter", "--loggers", CONTROLLER, "--delete", "sakia_controller", node=CONTROLLER)
    assert logs_creation("logged") and " DEBUG " not in cluster.log(CONTROLLER)
    cluster.admin("config", "alter", "--loggers", CONTROLLER, "root=DEBUG", "openraft=DEBUG", node=CONTROLLER)
    assert logs_creation("verbose") and " DEBUG " in cluster.log(CONTROLLER)
    cluster.admin("config", "alter", "--loggers", CONTROLLER, "root=INFO", "openraft=WARN", node=CONTROLLER)

    cluster.admin("config", "alter", "--loggers", 1, "sakia_broker=DEBUG")
    assert [describe(cluster, "--loggers", node)["sakia_broker"][0] for node in BROKERS] == ["DEBUG", "INFO"]
    cluster.admin("config", "alter", "--loggers", 1, "--delete", "sakia_broker")


@pytest.mark.slow
def test_kafka_configs_alters_and_describes_brokers_and_loggers(cluster, kafka_tools):
    def configs(entity_type, *args):
        return kafka_tools.connected_to(cluster.address(1))(CONFIG_COMMAND, "--entity-type", entity_type, *args)

    configs("brokers", "--entity-default", "--alter", "--add-config", "log.cleaner.backoff.ms=5000")
    configs("brokers", "--entity-name", 2, "--alter", "--add-config", "log.cleaner.backoff.ms=1000")
    synonyms = (
        "log.cleaner.backoff.ms=1000 sensitive=false synonyms={DYNAMIC_BROKER_CONFIG:log.cleaner.backoff.ms=1000, "
        "DYNAMIC_DEFAULT_BROKER_CONFIG:log.cleaner.backoff.ms=5000, DEFAULT_CONFIG:log.cleaner.backoff.ms=15000}"
    )
    wait_for("the new values", lambda: synonyms in configs("brokers", "--entity-name", 2, "--describe"), 20)
    assert "log.cleaner.backoff.ms=5000" in configs("brokers", "--entity-default", "--describe")
    assert "node.id=2" in configs("brokers", "--entity-name", 2, "--describe", "--all")

    configs("broker-loggers", "--entity-name", 2, "--alter", "--add-config", "sakia_wal=DEBUG")
    assert "sakia_wal=DEBUG" in configs("broker-loggers", "--entity-name", 2, "--describe")

    def on_controller(*args):
        resource = ("--entity-type", "broker-loggers", "--entity-name", CONTROLLER)
        return kafka_tools.run(CONFIG_COMMAND, "--bootstrap-controller", cluster.address(CONTROLLER), *resource, *args)

    on_controller("--alter", "--add-config", "sakia_io=ERROR")
    assert "sakia_io=ERROR" in on_controller("--describe")

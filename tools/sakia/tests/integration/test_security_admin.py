"""Manages ACLs, SCRAM users and quotas with Kafka's tools."""

import pytest

from support.cluster import CommandError, ServerCluster
from support.wait import wait_for

CONFIG = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}
CONFIG_COMMAND = "kafka.admin.ConfigCommand"


class OneBrokerCluster(ServerCluster):
    brokers = (1,)


def test_kafka_acls_and_kafka_configs(sandbox, kafka_tools):
    cluster = OneBrokerCluster(sandbox, CONFIG).start_all()
    tool = kafka_tools.connected_to(cluster.address(1))

    def configs(entity, *args):
        return tool(CONFIG_COMMAND, *entity.split(), *args)

    alice = ("--allow-principal", "User:alice", "--topic", "orders", "--resource-pattern-type", "prefixed")
    tool("AclCommand", "--add", *alice, "--operation", "Read", "--operation", "Write")
    tool("AclCommand", "--remove", "--force", *alice, "--operation", "Write")
    configs("--user alice", "--alter", "--add-config", "SCRAM-SHA-512=[password=secret]")
    configs("--user alice --client app", "--alter", "--add-config", "consumer_byte_rate=1024")
    configs("--ip-defaults", "--alter", "--add-config", "connection_creation_rate=1000")

    # The broker has all earlier changes once it has the last one.
    wait_for("the quota", lambda: "connection_creation_rate=1000" in configs("--entity-type ips", "--describe"), 10)
    listed = tool("AclCommand", "--list", "--topic", "orders-eu", "--resource-pattern-type", "match")
    assert "principal=User:alice, host=*, operation=READ, permissionType=ALLOW" in listed and "WRITE" not in listed
    assert "SCRAM-SHA-512=iterations=4096" in configs("--entity-type users", "--describe")
    assert "consumer_byte_rate=1024" in configs("--user alice --client app", "--describe")
    with pytest.raises(CommandError, match="does not support DESCRIBE_DELEGATION_TOKEN"):
        empty = sandbox.write_properties("client", {})
        tool("DelegationTokenCommand", "--describe", "--command-config", empty)

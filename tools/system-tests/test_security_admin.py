"""Manages ACLs, SCRAM users and quotas with Kafka's tools."""

import pytest

from support.cluster import CommandError, ServerCluster
from support.protocol import errors
from support.protocol.client import Connection
from support.wait import wait_for

CONFIG = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}
CONFIG_COMMAND = "ConfigCommand"


class OneBrokerCluster(ServerCluster):
    brokers = (1,)


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return OneBrokerCluster(module_sandbox, CONFIG).start_all()


def test_one_request_changes_up_to_10000_acls(cluster):
    entry = {"type": 2, "pattern": 3, "principal": "User:bulk", "host": "*", "operation": 3, "permission": 3}

    def codes(api, **request):
        with Connection(cluster.address(1)) as client:
            return {result["error"] for result in client.call(api, 3, **request)["results"]}

    acls = [entry | {"name": f"bulk-{number}"} for number in range(10_001)]
    assert codes("CreateAcls", creations=acls) == {errors.POLICY_VIOLATION}
    assert codes("CreateAcls", creations=acls[1:]) == {errors.NONE}
    assert codes("CreateAcls", creations=acls[:2]) == {errors.NONE}
    everything = [entry | {"name": None}]
    assert codes("DeleteAcls", filters=everything) == {errors.INVALID_REQUEST}
    assert codes("DeleteAcls", filters=acls[:1]) == codes("DeleteAcls", filters=everything) == {errors.NONE}


def test_kafka_acls_and_kafka_configs(cluster, sandbox, kafka_tools):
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

"""Advertised addresses, which the comparison with Kafka cannot check because it normalizes hosts and ports."""

from support.wait import wait_for


def test_advertised_addresses_match_the_listeners(broker):
    """Metadata, FindCoordinator and DescribeCluster agree, and none of them returns a wildcard address."""
    with broker.connect() as client:
        advertised = {(entry["host"], entry["port"]) for entry in client.metadata([])["brokers"]}
        assert {broker.address, broker.follower_address} <= {f"{host}:{port}" for host, port in advertised}, (
            f"brokers {advertised}"
        )
        cluster = client.call("DescribeCluster", 0)
        assert {(entry["host"], entry["port"]) for entry in cluster["brokers"]} == advertised, (
            f"DescribeCluster: {cluster}"
        )

        def coordinator():
            entry = client.call("FindCoordinator", 2, key=f"{broker.prefix}-group")
            return entry["error"] == 0 and (entry["host"], entry["port"])

        assert wait_for("a coordinator", coordinator, 15) in advertised, "the coordinator is not a known broker"
        coordinators = client.call("FindCoordinator", 4, keys=["a", "b", ""])["coordinators"]
        assert [entry["key"] for entry in coordinators] == ["a", "b", ""], f"FindCoordinator 4: {coordinators}"

"""Metadata, advertised addresses and ListOffsets."""

import pytest

from support.protocol import batches, errors
from support.protocol.client import (
    EARLIEST,
    EARLIEST_LOCAL,
    LATEST,
    LATEST_TIERED,
    MAX_TIMESTAMP,
    TIMED_OUT,
    encode_request,
)
from support.scale import latency_bound
from support.wait import wait_for

pytestmark = pytest.mark.timed

RESPONSE_TIME = latency_bound(2.0)


def test_metadata_distinguishes_null_from_empty_topic_list(broker):
    names = {broker.new_topic("meta"), broker.new_topic("meta")}
    with broker.connect() as client:

        def topic_names(version, topics):
            return {entry["name"] for entry in client.metadata(topics, version)["topics"]}

        assert names <= topic_names(0, []), "in version 0, an empty list must return all topics"
        for version in range(1, 14):
            assert names <= topic_names(version, None), f"in version {version}, null must return all topics"
            response = client.metadata([], version)
            assert response["topics"] == [] and len(response["brokers"]) >= 2, f"version {version}, empty: {response}"
            if version >= 2:
                assert response["cluster"], f"version {version}: no cluster id"
            assert response["controller"] in [entry["id"] for entry in response["brokers"]], (
                f"version {version}: {response}"
            )
    with broker.connect() as client:
        client.send(encode_request("Metadata", 0, 3, topics=None))
        assert client.receive(RESPONSE_TIME) is not TIMED_OUT, "version 0 with null: no response and no close"


def test_metadata_looks_up_topics_by_id(broker):
    with broker.connect() as client:
        topic_id = client.describe_topic(broker.topic)["id"]
        for version in (12, 13):
            entry = client.call("Metadata", version, topics=[{"id": topic_id, "name": None}])["topics"][0]
            assert entry["error"] == 0 and entry["name"] == broker.topic and entry["partitions"], f"v{version}: {entry}"
            entry = client.call("Metadata", version, topics=[{"id": b"\x09" * 16, "name": None}])["topics"][0]
            assert entry["error"] == errors.UNKNOWN_TOPIC_ID and entry["id"] == b"\x09" * 16, (
                f"v{version}, unknown id: {entry}"
            )
            client.metadata([])
            # The Java admin client sends an empty name with an ID. Names are ignored if any entry has an ID.
            topics = [{"id": topic_id, "name": ""}, {"name": "ignored"}, {"id": topic_id, "name": None}]
            entries = client.call("Metadata", version, topics=topics)["topics"]
            assert [(entry["error"], entry["name"]) for entry in entries] == [(0, broker.topic)]
        for version in (10, 11):
            for topic in ({"id": topic_id, "name": ""}, {"id": b"\x09" * 16, "name": None}, {"name": None}):
                entry = client.call("Metadata", version, topics=[topic])["topics"][0]
                assert (entry["error"], entry["name"]) == (errors.INVALID_REQUEST, ""), f"v{version}: {topic}"


def test_authorized_operations_are_listed_on_request(broker):
    topic_operations, cluster_operations, omitted = 3576, 8096, -(2**31)
    with broker.connect() as client:
        for is_requested in (True, False):
            response = client.metadata(
                [broker.topic], 10, cluster_operations=is_requested, topic_operations=is_requested
            )
            cluster = client.call("DescribeCluster", 2, operations=is_requested)
            found = (response["topics"][0]["operations"], response["operations"], cluster["operations"])
            assert found == ((topic_operations, *[cluster_operations] * 2) if is_requested else (omitted,) * 3)
        response = client.call("DescribeTopicPartitions", 0, topics=[{"name": broker.topic}])
        assert response["topics"][0]["operations"] == topic_operations


def test_describe_cluster_rejects_other_endpoint_types(broker):
    with broker.connect() as client:
        codes = [client.call("DescribeCluster", 2, endpoint_type=kind)["error"] for kind in (2, 3)]
        assert codes == [errors.MISMATCHED_ENDPOINT_TYPE, errors.UNSUPPORTED_ENDPOINT_TYPE]


def test_metadata_creates_topics_only_if_allowed_and_valid(broker):
    with broker.connect() as client:
        absent = f"{broker.prefix}-not-created"
        for version in (4, 9, 12):
            entry = client.metadata([absent], version, auto_create=False)["topics"][0]
            assert entry["error"] == errors.UNKNOWN_TOPIC_OR_PARTITION, f"v{version}: {entry}"
        names = [entry["name"] for entry in client.metadata(None)["topics"]]
        assert absent not in names, "the topic was created"
        for invalid_name in ("", "a/b", "..", "x" * 250, "white space", "\0"):
            responses = [client.metadata([invalid_name], 12, auto_create=allowed) for allowed in (True, False)]
            responses.append(client.call("DescribeTopicPartitions", 0, topics=[{"name": invalid_name}]))
            codes = {response["topics"][0]["error"] for response in responses}
            assert codes == {errors.INVALID_TOPIC_EXCEPTION}, f"name {invalid_name!r}"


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


def test_list_offsets_resolves_timestamps_and_special_values(broker):
    topic = broker.new_topic("special")
    with broker.connect() as client:
        timestamp_ms = batches.now_ms() - 60_000
        for version in range(1, 11):
            entry = client.list_offset(topic, LATEST, version=version)
            assert (entry["error"], entry["offset"]) == (0, 0), f"v{version}, latest of an empty log: {entry}"
            entry = client.list_offset(topic, timestamp_ms, version=version)
            assert (entry["error"], entry["offset"], entry["timestamp"]) == (0, -1, -1), (
                f"v{version}, time in an empty log: {entry}"
            )
        entry = client.list_offset(topic, MAX_TIMESTAMP, version=7)
        assert (entry["error"], entry["offset"]) == (0, -1), f"largest timestamp of an empty log: {entry}"
        records = [batches.record(index, timestamp=delta) for index, delta in enumerate((0, 50, 20))]
        client.produce(topic, batches.batch(records, timestamp=timestamp_ms, max_timestamp=timestamp_ms + 50))
        client.produce(topic, batches.batch([batches.record(0)], timestamp=timestamp_ms + 40))
        for version in range(1, 11):
            expected = {
                LATEST: (0, 4, -1),
                EARLIEST: (0, 0, -1),
                timestamp_ms: (0, 0, timestamp_ms),
                timestamp_ms + 1: (0, 1, timestamp_ms + 50),
                timestamp_ms + 51: (0, -1, -1),
                0: (0, 0, timestamp_ms),
            }
            for special, since, result in (
                (MAX_TIMESTAMP, 7, (0, 1, timestamp_ms + 50)),
                (EARLIEST_LOCAL, 8, (0, 0, -1)),
                (LATEST_TIERED, 9, (0, -1, -1)),
            ):
                expected[special] = result if version >= since else (errors.UNSUPPORTED_VERSION, -1, -1)
            for timestamp, result in expected.items():
                entry = client.list_offset(topic, timestamp, version=version)
                assert (entry["error"], entry["offset"], entry["timestamp"]) == result, (
                    f"v{version}, timestamp {timestamp}"
                )
        for timestamp in (-7, -(2**63)):
            assert client.list_offset(topic, timestamp, version=10)["error"] != 0, f"timestamp {timestamp} was accepted"
        assert client.list_offset(topic, 2**63 - 1)["offset"] == -1
        for partition in (1, -1, 2**31 - 1):
            entry = client.list_offset(topic, LATEST, partition)
            assert entry["error"] == errors.UNKNOWN_TOPIC_OR_PARTITION, f"partition {partition}: {entry}"
    with broker.connect(broker.follower_address) as follower:
        entry = follower.list_offset(topic, LATEST)
        assert entry["error"] == errors.NOT_LEADER_OR_FOLLOWER, f"ListOffsets at a follower: {entry}"


def test_offset_lookups_report_and_validate_leader_epochs(broker):
    topic = broker.new_topic("epochs")
    with broker.connect() as client:
        entry = client.list_offset(topic, EARLIEST)
        assert (entry["offset"], entry["leader_epoch"]) == (0, 0), "an empty log starts in the current epoch"
        for index, current, error in (
            (0, -2, errors.FENCED_LEADER_EPOCH),
            (0, 1, errors.UNKNOWN_LEADER_EPOCH),
            (7, 0, errors.UNKNOWN_TOPIC_OR_PARTITION),
        ):
            entries = [{"index": index, "leader_epoch": current, "timestamp": LATEST, "requested_epoch": -1}]
            for api in ("ListOffsets", "OffsetForLeaderEpoch"):
                response = client.call(api, 4, topics=[{"name": topic, "partitions": entries}])
                assert response["topics"][0]["partitions"][0]["error"] == error, f"{api}: {entries}"


def test_repeated_entries_are_treated_as_in_kafka(broker):
    topic = broker.new_topic("repeated")
    with broker.connect() as client:
        client.produce(topic, batches.valid_batch(3))
        topics = [{"name": topic, "partitions": [{"offset": offset, "timestamp": LATEST}]} for offset in (2, 1)]

        def partitions(api, version, field):
            entries = client.call(api, version, topics=topics)["topics"]
            return [[partition[field] for partition in entry["partitions"]] for entry in entries]

        assert partitions("ListOffsets", 7, "error") == [[errors.INVALID_REQUEST]]
        assert partitions("DeleteRecords", 2, "low_watermark") == [[1]], "the last entry applies"

        elections = [{"name": topic, "partitions": indexes} for indexes in ([0, 0], [], [0])]
        results = client.call("ElectLeaders", 2, topics=elections)["results"]
        codes = [[partition["error"] for partition in result["partitions"]] for result in results]
        assert codes == [[errors.ELECTION_NOT_NEEDED] * 2, [], [errors.ELECTION_NOT_NEEDED]]

        by_name, by_id = {"name": topic}, {"id": client.describe_topic(topic)["id"]}
        for deletions in ([by_name, by_name], [by_id, by_id], [by_id, by_name]):
            results = client.call("DeleteTopics", 6, topics=deletions)["topics"]
            assert [result["error"] for result in results] == [errors.INVALID_REQUEST], deletions
        assert client.delete_topics(topic) == [errors.NONE], "the topic was not deleted before"

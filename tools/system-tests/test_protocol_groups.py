"""Committed offsets, and the details of group responses that the API handlers add to those of the coordinator."""

import pytest
from confluent_kafka import Producer, TopicPartition

from differential.runner import SingleBrokerCluster
from differential.session import Session, error_codes, has_no_errors
from support import confluent

CONFIG = {"offset.metadata.max.bytes": 10, "offsets.retention.check.interval.ms": 100}
OFFSET_METADATA_TOO_LARGE, INCONSISTENT_GROUP_PROTOCOL, INVALID_GROUP_ID, UNSTABLE_OFFSET_COMMIT = 12, 23, 24, 88


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return SingleBrokerCluster(module_sandbox, CONFIG).start_all()


@pytest.fixture
def session(cluster, request):
    """A session whose group, which is named after the test, has a coordinator."""
    session = Session(cluster.address(1), request.node.name)
    session.prepare("OffsetFetch", 7, {"group_id": session.prefix}, until=has_no_errors)
    return session


def commit(session, topic, version, offset, metadata="", **fields):
    partitions = [{"committed_offset": offset, "committed_metadata": metadata}]
    topics = [{"name": topic.name, "topic_id": topic.id, "partitions": partitions}]
    return error_codes(
        session.prepare("OffsetCommit", version, {"group_id": session.prefix, "topics": topics, **fields})
    )


def wait_for_stable_offset(session, topic, offset, error=0):
    def is_expected(response):
        entries = [entry for topic in response["topics"] for entry in topic["partitions"]]
        return [(entry["committed_offset"], entry["error_code"]) for entry in entries] == [(offset, error)]

    topics = [{"name": topic.name, "partition_indexes": [0]}]
    request = {"group_id": session.prefix, "topics": topics, "require_stable": True}
    session.prepare("OffsetFetch", 7, request, until=is_expected)


def test_offset_configs_take_effect(session):
    topic = session.topic()
    assert commit(session, topic, 4, 1, "x" * 11) == [OFFSET_METADATA_TOO_LARGE]
    assert commit(session, topic, 4, 1, "x" * 10, retention_time_ms=0) == [0]
    wait_for_stable_offset(session, topic, -1)


def test_all_offsets_are_listed_by_topic_id_and_by_the_cli(cluster, session):
    topic = session.topic()
    assert commit(session, topic, 10, 2) == [0]
    response = session.prepare("OffsetFetch", 10, {"groups": [{"group_id": session.prefix, "topics": None}]})
    [listed] = response["groups"][0]["topics"]
    assert (listed["topic_id"], listed["partitions"][0]["committed_offset"]) == (topic.id, 2)
    assert topic.name in str(cluster.admin("group", "describe", session.prefix, node=1))


def test_group_responses_have_kafkas_values(session):
    group = session.prefix
    found = session.prepare("FindCoordinator", 4, {"coordinator_keys": [group, group]})["coordinators"]
    assert [entry["error_message"] for entry in found] == ["", ""]
    assert session.prepare("FindCoordinator", 3, {"key": group})["error_message"] == "NONE"
    assert error_codes(session.prepare("SyncGroup", 5, {"group_id": group})) == [INCONSISTENT_GROUP_PROTOCOL]
    described = session.prepare("DescribeGroups", 5, {"groups": [group, group], "include_authorized_operations": True})
    assert [entry["authorized_operations"] for entry in described["groups"]] == [3400, 3400]
    assert len(session.prepare("DeleteGroups", 2, {"groups_names": [group, group]})["results"]) == 1
    request = {"group_id": "x" * 2000, "topics": [{"name": "topic", "partition_indexes": [0, 1]}]}
    assert error_codes(session.prepare("OffsetFetch", 1, request)) == [INVALID_GROUP_ID] * 2


def test_transactional_offsets_stay_pending_across_a_restart(cluster, session):
    topic = session.topic()
    producer = Producer({"bootstrap.servers": cluster.address(1), "transactional.id": "offsets", "log_level": 0})
    producer.init_transactions(30)
    with confluent.open_consumer(cluster.address(1), session.prefix) as consumer:
        group = consumer.consumer_group_metadata()

    def send_offset(offset):
        producer.begin_transaction()
        producer.send_offsets_to_transaction([TopicPartition(topic.name, 0, offset)], group, 30)
        wait_for_stable_offset(session, topic, -1, UNSTABLE_OFFSET_COMMIT)

    send_offset(1)
    producer.commit_transaction(30)
    wait_for_stable_offset(session, topic, 1)
    send_offset(2)
    producer.abort_transaction(30)
    wait_for_stable_offset(session, topic, 1)
    send_offset(3)
    cluster.stop_node(1)
    cluster.start(1)
    cluster.wait_until_ready()
    session = Session(cluster.address(1), session.prefix)
    wait_for_stable_offset(session, topic, -1, UNSTABLE_OFFSET_COMMIT)
    producer.commit_transaction(30)
    wait_for_stable_offset(session, topic, 3)

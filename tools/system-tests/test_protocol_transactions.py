"""Responses of the transaction coordinator to requests that Kafka's clients do not send."""

import pytest

from support.protocol import errors
from support.wait import wait_for

TRANSACTION_KEY = 1


@pytest.fixture
def producer(broker, request):
    """Yields a connection to the coordinator of a new transactional ID, and the fields that identify its producer."""
    transactional_id = request.node.name

    def find_coordinator():
        with broker.connect() as client:
            entry = client.call("FindCoordinator", 2, key=transactional_id, key_type=TRANSACTION_KEY)
        return entry["error"] == 0 and f"{entry['host']}:{entry['port']}"

    with broker.connect(wait_for("a coordinator", find_coordinator, 30)) as client:

        def initialize():
            response = client.call("InitProducerId", 4, transactional_id=transactional_id)
            return response["error"] == 0 and response

        response = wait_for("a producer ID", initialize, 30)
        yield (
            client,
            {"transactional_id": transactional_id, "producer": response["producer"], "epoch": response["epoch"]},
        )


def test_negative_producer_id_or_epoch_is_fenced(producer):
    client, identity = producer
    for field in ("producer", "epoch"):
        assert client.call("InitProducerId", 4, **{**identity, field: -2})["error"] == errors.PRODUCER_FENCED


def test_add_partitions_responds_to_each_entry(broker, producer):
    client, identity = producer
    requested = [[0, 0], [], [0]]
    topics = [{"name": broker.topic, "partitions": partitions} for partitions in requested]
    response = client.call("AddPartitionsToTxn", 3, topics=topics, **identity)
    assert [[entry["index"] for entry in topic["partitions"]] for topic in response["topics"]] == requested
    assert {entry["error"] for topic in response["topics"] for entry in topic["partitions"]} == {errors.NONE}

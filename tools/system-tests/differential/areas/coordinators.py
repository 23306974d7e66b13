"""The APIs of groups and transactions, as coordinators, their followers and other brokers of a cluster handle them."""

from differential.areas import consumer_groups, groups, offsets
from differential.areas.fetch import fetch_request, topic_entry
from differential.areas.producers import PRODUCE_V2, Producer, describe
from differential.registry import Area
from differential.runner import GROUP_KEY, TRANSACTION_KEY

area = Area(is_clustered=True)

area.deliberate("find-coordinator-message", "FindCoordinator", "coordinators.error_message", "stopped", kafka="")


def group_requests(member, topic):
    """Returns a request of each API that only the coordinator of a member's group can serve."""
    group_id = member.group_id
    return {
        "JoinGroup": groups.join_request(group_id, member.member_id),
        "SyncGroup": member.sync_request(),
        "Heartbeat": member.request(),
        "LeaveGroup": member.leave_request(),
        "DescribeGroups": {"groups": [group_id], "include_authorized_operations": True},
        "DeleteGroups": {"groups_names": [group_id]},
        "OffsetCommit": member.commit_request(offsets.offsets(topic, indexes=[0, 7])),
        "OffsetFetch": offsets.fetch_request(group_id, topic),
        "OffsetDelete": offsets.delete_request(group_id, topic),
        "ConsumerGroupHeartbeat": consumer_groups.heartbeat(group_id, topic),
        "ConsumerGroupDescribe": {"group_ids": [group_id], "include_authorized_operations": True},
        "ListGroups": {},
    }


def transaction_requests(producer, group_id):
    """Returns a request of each API that only the coordinator of a producer can serve."""
    ids = {"transactional_id": producer.transactional_id, "producer_id": producer.id, "producer_epoch": producer.epoch}
    added = {**ids, "topics": [{"name": producer.topic.name, "partitions": [0]}]}
    return {
        "InitProducerId": {**ids, "transaction_timeout_ms": 60_000},
        "AddPartitionsToTxn": {"transactions": [added], **{f"v3_and_below_{key}": added[key] for key in added}},
        "AddOffsetsToTxn": {**ids, "group_id": group_id},
        "TxnOffsetCommit": {**ids, "group_id": group_id, "topics": offsets.offsets(producer.topic)},
        "EndTxn": {**ids, "committed": True},
        "DescribeTransactions": {"transactional_ids": [producer.transactional_id]},
        "ListTransactions": {},
    }


@area.scenario("FindCoordinator")
def find_coordinator(session, version):
    key = session.name()
    for key_type in (GROUP_KEY, TRANSACTION_KEY):
        request = {"key": key, "coordinator_keys": [key], "key_type": key_type}
        session.call_each(f"key type {key_type}", "FindCoordinator", version, request)


@area.scenario("Heartbeat", first=4)
def other_brokers(session, _):
    topic = session.replicated_topic(1, 2)
    member, producer = groups.stable(session), Producer(session, topic)
    producer.write(0)
    for api, request in (group_requests(member, topic) | transaction_requests(producer, member.group_id)).items():
        for version in session.advertised[api]:
            for broker in (2, 3):
                session.at(broker).call(f"{api} v{version}, at broker {broker}", api, version, request)
    request = offsets.fetch_request(member.group_id)
    for version in session.advertised["OffsetFetch"][1:]:
        session.at(2).call(f"all offsets v{version}", "OffsetFetch", version, request)


@area.scenario("Produce", first=11, last=12)
def transaction_across_brokers(session, version):
    """The partition's leader is not the coordinator, so verifications and markers pass between brokers."""
    topic = session.replicated_topic(3, 2)
    producer = Producer(session, topic, version)

    def produce(label, sequence, **fields):
        session.call_each(label, "Produce", version, producer.request(producer.batch(sequence, **fields)))

    def inspect(label):
        session.settle(topic.name)
        session.call_each(f"{label}: producers", "DescribeProducers", 0, describe(topic))
        request = fetch_request(topic_entry(topic, {0: 0}), isolation_level=1)
        session.call_each(f"{label}: fetch", "Fetch", 12, request)

    produce("future epoch", 0, epoch=producer.epoch + 1)
    if version < PRODUCE_V2:
        produce("partition not added", 0)
        producer.add_partition()
    produce("first batch", 0)
    inspect("open")
    session.move(topic.name, 2, 3)
    produce("duplicate on the new leader", 0)
    produce("next batch", 1)
    late = producer.request(producer.batch(2))
    producer.end(committed=False)
    session.call_each("late batch", "Produce", version, late)
    inspect("aborted")


@area.scenario("Heartbeat", first=4)
def moved_coordinators(session, version):
    topic = session.replicated_topic(1, 2)
    member, producer = groups.stable(session), Producer(session, topic)
    offsets.commit(session, committed := session.name("group"), offsets.offsets(topic))
    producer.write(0)
    requests = group_requests(member, topic) | transaction_requests(producer, member.group_id)
    waiting = groups.stable(session)
    finish = session.start("waiting join", "JoinGroup", 3, groups.join_request(waiting.group_id))
    session.prepare("Heartbeat", version, waiting.request(), until=lambda response: response["error_code"])
    try:
        session.move_coordinators(2, 1)
        finish()
        session.call_each("offsets", "OffsetFetch", 9, offsets.fetch_request(committed, topic))
        for api in (
            "Heartbeat",
            "DescribeGroups",
            "OffsetCommit",
            "DescribeTransactions",
            "ListTransactions",
            "EndTxn",
        ):
            session.call_each(api, api, session.advertised[api][-1], requests[api])
    finally:
        session.move_coordinators(1, 2)


@area.scenario("FindCoordinator", first=6)
def stopped_coordinator(session, _):
    topic = session.replicated_topic(1, 2)
    member, producer = groups.stable(session), Producer(session, topic)
    requests = group_requests(member, topic) | transaction_requests(producer, member.group_id)
    requests["Produce"] = producer.request(producer.batch(0))
    try:
        session.move_coordinators(3)
        with session.stopped(3):
            for key_type in (GROUP_KEY, TRANSACTION_KEY):
                for version in session.advertised["FindCoordinator"]:
                    request = {"key": "any", "coordinator_keys": ["any"], "key_type": key_type}
                    session.call(f"key type {key_type} v{version}", "FindCoordinator", version, request)
            for api, request in requests.items():
                session.call(api, api, session.advertised[api][-1], request)
            for version in (10, 11):
                session.call(f"verification v{version}", "Produce", version, requests["Produce"])
    finally:
        session.move_coordinators(1, 2)

"""The APIs of consumer groups (KIP-848), and the classic APIs where they meet such a group."""

import uuid

from differential.areas.groups import join_request
from differential.normalize import listing, unordered
from differential.registry import Area
from differential.session import has_no_errors

area = Area()

HEARTBEAT, DESCRIBE = "ConsumerGroupHeartbeat", "ConsumerGroupDescribe"
unordered(HEARTBEAT, "assignment.topic_partitions", "assignment.topic_partitions.partitions")
unordered(DESCRIBE, "groups", "groups.members", "groups.members.subscribed_topic_names")
unordered(DESCRIBE, "groups.members.assignment.topic_partitions.partitions")
unordered(DESCRIBE, "groups.members.target_assignment.topic_partitions.partitions")
listing("ListGroups", "groups")

TIMEOUT_MS = 120_000
COORDINATOR_ERRORS = (14, 15, 16)

area.deliberate("regex-resolved-at-once", HEARTBEAT, "member_epoch", case="by regex", kafka=1, sakia=2)
area.deliberate("static-member-rejoins", HEARTBEAT, ".*", case="static member joins again")


def new_group(session, *delays):
    """Returns a group ID whose assignments are not delayed, so that responses do not depend on timing."""
    group_id, keys = session.name("group"), list(delays or ["consumer.assignment.interval.ms"])
    resource = {"resource_type": 32, "resource_name": group_id}
    change = {"resources": [{**resource, "configs": [{"name": key, "value": "0"} for key in keys]}]}
    session.prepare("IncrementalAlterConfigs", 1, change, until=has_no_errors)
    session.prepare(
        "DescribeConfigs",
        4,
        {"resources": [{**resource, "configuration_keys": keys}]},
        until=lambda response: response["results"][0]["configs"][0]["value"] == "0",
    )
    return group_id


def wait_for_coordinator(session):
    session.prepare("FindCoordinator", 2, {"key": "any"}, until=has_no_errors)
    session.prepare("ListGroups", 5, {}, until=has_no_errors)


def heartbeat(group_id, topic, member_id="a", epoch=0, owned=(), **fields):
    return {
        "group_id": group_id,
        "member_id": member_id,
        "member_epoch": epoch,
        "rebalance_timeout_ms": TIMEOUT_MS,
        "subscribed_topic_names": [topic.name],
        "server_assignor": "range",
        "topic_partitions": [{"topic_id": topic.id, "partitions": list(owned)}] if owned else [],
        **fields,
    }


def assignable_topic(session, partitions):
    """Creates a topic and waits for the group coordinator, which in Kafka learns of it last."""
    topic = session.topic(partitions)
    probe = heartbeat(f"probe-{uuid.uuid4()}", topic)
    session.prepare(HEARTBEAT, 1, probe, until=lambda response: (response["assignment"] or {}).get("topic_partitions"))
    return topic


def joined(session, topic, **fields):
    """Returns the next heartbeat of the only member of a new group."""
    request = heartbeat(session.name("group"), topic, **fields)
    response = session.prepare(HEARTBEAT, 1, request, until=lambda r: r["error_code"] not in COORDINATOR_ERRORS)
    return heartbeat(request["group_id"], topic, epoch=response["member_epoch"], owned=[0], **fields)


def classic_join(group_id, topic, member_id=""):
    return join_request(group_id, member_id, topics=[topic.name])


@area.scenario(HEARTBEAT)
def join(session, version):
    wait_for_coordinator(session)
    topic = assignable_topic(session, 2)
    values = {"subscribed_topic_regex": ["[", "a)|(b"]}
    session.vary("new group", HEARTBEAT, version, lambda: heartbeat(session.name("group"), topic), values)
    if version >= 1:
        # A vote for another assignor would start an epoch by itself.
        fields = {"subscribed_topic_names": None, "subscribed_topic_regex": "none", "server_assignor": None}
        session.call("by regex", HEARTBEAT, version, heartbeat(session.name("group"), topic, **fields))


@area.scenario(HEARTBEAT)
def stay_and_leave(session, version):
    wait_for_coordinator(session)
    topic = assignable_topic(session, 1)
    # Whether a changed subscription gets its target at once depends on the time since the last one.
    values = {"subscribed_topic_names": [], "subscribed_topic_regex": ["["]}
    session.vary("member", HEARTBEAT, version, lambda: joined(session, topic), values)
    session.vary("static member", HEARTBEAT, version, lambda: joined(session, topic, instance_id="i"), values)
    group_id = joined(session, topic, instance_id="i")["group_id"]
    session.call("static member joins again", HEARTBEAT, version, heartbeat(group_id, topic, instance_id="i"))
    successor = heartbeat(group_id, topic, "b", instance_id="i")
    session.call("instance is in use", HEARTBEAT, version, successor)
    session.call("static member leaves", HEARTBEAT, version, heartbeat(group_id, topic, epoch=-2, instance_id="i"))
    session.call("successor joins", HEARTBEAT, version, successor)


@area.scenario(DESCRIBE)
def describe(session, version):
    wait_for_coordinator(session)
    member = joined(session, assignable_topic(session, 2), instance_id="i", rack_id="rack")
    request = {"group_ids": [member["group_id"]], "include_authorized_operations": True}
    session.vary("stable group", DESCRIBE, version, request)


@area.scenario(HEARTBEAT, first=1)
def reconciliation(session, version):
    wait_for_coordinator(session)
    group_id, topic = new_group(session), assignable_topic(session, 4)

    def commit(label, member_id, epoch, partition):
        topics = [{"name": topic.name, "partitions": [{"partition_index": partition}]}]
        request = {"group_id": group_id, "member_id": member_id, "generation_id_or_member_epoch": epoch}
        session.call(f"{label}: commit {partition} in {epoch}", "OffsetCommit", 9, {**request, "topics": topics})

    steps = {
        "first joins": ("a", 0, []),
        "second joins": ("b", 0, []),
        "first must revoke": ("a", 2, [0, 1, 2, 3]),
        "second waits": ("b", 3, []),
        "first has revoked": ("a", 2, [0, 1]),
        "response was lost": ("a", 2, [0, 1]),
        "first is fenced": ("a", 2, [0, 1, 2]),
        "second gets partitions": ("b", 3, []),
        "second leaves": ("b", -1, []),
        "first gets all": ("a", 3, [0, 1]),
        "first leaves": ("a", -1, []),
    }
    for label, step in steps.items():
        session.call(label, HEARTBEAT, version, heartbeat(group_id, topic, *step))
        session.call(f"{label}: describe", DESCRIBE, 1, {"group_ids": [group_id]})
        session.call(f"{label}: list", "ListGroups", 5, {"types_filter": ["Consumer"]})
        for epoch, partition in [(2, 0), (2, 3), (3, 3)]:
            commit(label, "a", epoch, partition)
        query = {"group_id": group_id, "member_id": "a", "member_epoch": 3, "topics": []}
        session.call(f"{label}: fetch", "OffsetFetch", 9, {"groups": [query]})
    session.call("describe as classic", "DescribeGroups", 6, {"groups": [group_id]})
    session.call("delete", "DeleteGroups", 2, {"groups_names": [group_id]})
    session.call("deleted", DESCRIBE, 1, {"group_ids": [group_id]})


@area.scenario(HEARTBEAT, first=1)
def migration(session, version):
    wait_for_coordinator(session)
    group_id, topic = new_group(session), assignable_topic(session, 4)
    member_id = session.prepare("JoinGroup", 3, classic_join(group_id, topic), until=has_no_errors)["member_id"]

    def classic(label, api, generation):
        return session.call(label, api, 3, {"group_id": group_id, "member_id": member_id, "generation_id": generation})

    classic("first sync", "SyncGroup", 1)
    session.call("not a consumer group", DESCRIBE, 1, {"group_ids": [group_id]})
    session.call("not a member", HEARTBEAT, version, heartbeat(group_id, topic, epoch=1))
    session.call("upgrade", HEARTBEAT, version, heartbeat(group_id, topic, instance_id="i"))
    classic("heartbeat before the rejoin", "Heartbeat", 1)
    classic("sync before the rejoin", "SyncGroup", 1)
    session.call("rejoin", "JoinGroup", 9, classic_join(group_id, topic, member_id))
    session.call("new member", "JoinGroup", 9, classic_join(group_id, topic))
    session.call("other protocol", "JoinGroup", 9, {**classic_join(group_id, topic), "protocol_type": "connect"})
    classic("old generation", "Heartbeat", 1)
    classic("heartbeat", "Heartbeat", 2)
    session.call("mixed group", DESCRIBE, 1, {"group_ids": [group_id]})
    session.call("delete", "DeleteGroups", 2, {"groups_names": [group_id]})
    members = [{"group_instance_id": "i"}, {"member_id": "unknown"}]
    session.call("downgrade", "LeaveGroup", 5, {"group_id": group_id, "members": members})
    classic("heartbeat after the downgrade", "Heartbeat", 2)
    session.call("classic group", "DescribeGroups", 6, {"groups": [group_id]})

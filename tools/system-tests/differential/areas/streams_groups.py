"""The APIs of streams groups (KIP-1071)."""

from differential.areas.consumer_groups import TIMEOUT_MS, assignable_topic, new_group
from differential.normalize import masked, unordered
from differential.registry import Area

area = Area()

HEARTBEAT, DESCRIBE = "StreamsGroupHeartbeat", "StreamsGroupDescribe"
masked(HEARTBEAT, "status.status_detail", "endpoint_information_epoch")
unordered(HEARTBEAT, "active_tasks", "active_tasks.partitions")
unordered(DESCRIBE, "groups", "groups.members")
NO_TASKS = {"active_tasks": [], "standby_tasks": [], "warmup_tasks": []}

area.deliberate("invalid-topology", HEARTBEAT, "error_code", r"topology\.(epoch|subtopologies)=", kafka=-1)
area.deliberate("invalid-topology", HEARTBEAT, "error_code", "source_topics=duplicated", kafka=0, sakia=130)
area.deliberate("streams-ids", HEARTBEAT, "error_code", "_id=long|member: process_id=", kafka=0, sakia=42)
area.deliberate("streams-assignment-repeated", HEARTBEAT, r"\w+_tasks", "member: active_tasks", kafka=None)
area.deliberate("streams-rebalance-timeout", HEARTBEAT, "member_epoch", "member: rebalance_timeout_ms=")


def undelayed_group(session):
    return new_group(session, "streams.assignment.interval.ms", "streams.initial.rebalance.delay.ms")


def join_request(group_id, topic_name, member_id="a", **subtopology):
    topology = {"subtopologies": [{"subtopology_id": "0", "source_topics": [topic_name], **subtopology}]}
    member = {"group_id": group_id, "member_id": member_id, "process_id": f"process-{member_id}"}
    return member | NO_TASKS | {"rebalance_timeout_ms": TIMEOUT_MS, "topology": topology}


def joined(session, request):
    """Returns the next heartbeat of a member that has joined with `request`, once it has tasks."""
    request = dict(request)

    def has_tasks(response):
        request.update(member_epoch=response["member_epoch"], topology=None)
        return response["active_tasks"] and not request.update(active_tasks=response["active_tasks"])

    session.prepare(HEARTBEAT, 1, request, until=has_tasks)
    return request


@area.scenario(HEARTBEAT)
def join(session, version):
    topic = assignable_topic(session, 2)
    session.vary("new group", HEARTBEAT, version, lambda: join_request(undelayed_group(session), topic.name))
    session.call("initial delay", HEARTBEAT, version, join_request(session.name("group"), topic.name))
    other = assignable_topic(session, 3)
    joins = {"source_topics": [topic.name, other.name], "copartition_groups": [{"source_topics": [0, 1]}]}
    session.call("not copartitioned", HEARTBEAT, version, join_request(undelayed_group(session), "", **joins))


@area.scenario(HEARTBEAT)
def stay_and_leave(session, version):
    topic = assignable_topic(session, 2)
    session.vary(
        "member", HEARTBEAT, version, lambda: joined(session, join_request(undelayed_group(session), topic.name))
    )


@area.scenario(DESCRIBE)
def describe(session, version):
    topic, changelog = assignable_topic(session, 2), session.name("changelog")
    configs = [{"key": "cleanup.policy", "value": "compact"}]
    changelogs = [{"name": changelog, "replication_factor": 1, "topic_configs": configs}]
    member = joined(session, join_request(undelayed_group(session), topic.name, state_changelog_topics=changelogs))
    session.prepare(HEARTBEAT, 1, member)
    session.call("changelog", "Metadata", 12, {"topics": [{"name": changelog}], "allow_auto_topic_creation": False})
    request = {"group_ids": [member["group_id"]], "include_authorized_operations": True}
    session.vary("stable", DESCRIBE, version, request)
    session.call("listed", "ListGroups", 5, {"types_filter": ["streams"]})
    session.call("leave", HEARTBEAT, 1, member | {"member_epoch": -1})
    session.call("empty", DESCRIBE, version, request)

"""The APIs with which clients use share groups (KIP-932)."""

from differential.areas.consumer_groups import assignable_topic, new_group
from differential.normalize import masked, unordered
from differential.registry import Area
from differential.session import has_no_errors

area = Area()

HEARTBEAT, DESCRIBE, FETCH, ACKNOWLEDGE = "ShareGroupHeartbeat", "ShareGroupDescribe", "ShareFetch", "ShareAcknowledge"
OFFSETS, RESET, DELETE = "DescribeShareGroupOffsets", "AlterShareGroupOffsets", "DeleteShareGroupOffsets"
GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
FINAL_EPOCH = -1

# Kafka starts an epoch whenever it has initialized some partitions, so the numbers depend on timing.
masked(HEARTBEAT, "member_epoch")
masked(DESCRIBE, "groups.group_epoch", "groups.assignment_epoch", "groups.members.member_epoch")
unordered(HEARTBEAT, "assignment.topic_partitions.partitions")
unordered(DESCRIBE, "groups", "groups.members.assignment.topic_partitions.partitions")
unordered(OFFSETS, "groups.topics", "groups.topics.partitions")
unordered(DELETE, "responses")
for api in (FETCH, ACKNOWLEDGE, RESET):
    unordered(api, "responses", "responses.partitions")

CODE, PARTITION = r"(.*\.)?error_code", r"groups\.topics\.partitions\."
area.deliberate("share-malformed", f"{FETCH}|{OFFSETS}|{RESET}", CODE, kafka=-1)
area.deliberate("share-malformed", ACKNOWLEDGE, CODE, case="=duplicated|first_offset=-1", kafka=0, sakia=42)
area.deliberate(
    "share-repetitions", f"{OFFSETS}|{RESET}|{DELETE}", r"(groups\.topics|responses)(\.partitions)?", "=dupl"
)
area.deliberate("share-messages", f"{HEARTBEAT}|{FETCH}|{ACKNOWLEDGE}|{RESET}|{DELETE}", r".*error_message")
area.deliberate("share-start-offset", OFFSETS, PARTITION + "start_offset", "none is left|one partition", kafka=0)
area.deliberate("share-leader-epoch", OFFSETS, PARTITION + "leader_epoch", "after the reset", kafka=0, sakia=-1)


def heartbeat(group_id, topic_name):
    return {"group_id": group_id, "member_id": "a", "subscribed_topic_names": [topic_name]}


def wait_for_partitions(session, request, count=1):
    """Joins with `request`, and returns the next heartbeat once the member has `count` partitions or more."""

    def is_assigned(response):
        request["member_epoch"] = response["member_epoch"]
        topics = (response["assignment"] or {}).get("topic_partitions", [])
        return sum(len(topic["partitions"]) for topic in topics) >= count

    session.prepare(HEARTBEAT, 1, request, until=is_assigned)
    return request


def joined(session, topic):
    """Returns the next heartbeat of the only member of a new group."""
    return wait_for_partitions(session, heartbeat(new_group(session, "share.assignment.interval.ms"), topic.name))


def reset_request(group_id, topic, offset=0):
    return {"group_id": group_id, "topics": [{"topic_name": topic.name, "partitions": [{"start_offset": offset}]}]}


def group_at_start(session, topic):
    """Returns a new group without members, which starts at offset 0 of the first partition."""
    group_id = session.name("group")
    session.prepare(RESET, 0, reset_request(group_id, topic), until=has_no_errors)
    return group_id


def topic_with_records(session, batches=2):
    """Each batch has three records."""
    topic = assignable_topic(session, 1)
    for _ in range(batches):
        session.produce(topic)
    return topic


def acknowledgement(group_id, topic, epoch, *ranges, member_id="a"):
    """Each range has the first and the last offset, and then the types."""
    batches = [{"first_offset": it[0], "last_offset": it[1], "acknowledge_types": list(it[2:])} for it in ranges]
    topics = [{"topic_id": topic.id, "partitions": [{"acknowledgement_batches": batches}]}]
    return {"group_id": group_id, "member_id": member_id, "share_session_epoch": epoch, "topics": topics}


def fetch(group_id, topic, epoch=0, *ranges, member_id="a", **fields):
    limits = {"max_wait_ms": 2000, "min_bytes": 1, "max_bytes": 1 << 20, "max_records": 100, "batch_size": 100}
    return acknowledgement(group_id, topic, epoch, *ranges, member_id=member_id) | limits | fields


def acquired(session, topic):
    """Returns a new group in which member `a` holds all records."""
    group_id = group_at_start(session, topic)
    response = session.prepare(FETCH, 2, fetch(group_id, topic))
    assert response["responses"][0]["partitions"][0]["acquired_records"], response
    return group_id


def describe_offsets(session, label, group_id):
    session.call(label, OFFSETS, 1, {"groups": [{"group_id": group_id}]})


@area.scenario(HEARTBEAT)
def join_and_leave(session, version):
    session.vary("new group", HEARTBEAT, version, lambda: heartbeat(session.name("group"), session.name("missing")))
    topic = assignable_topic(session, 2)
    session.vary("member", HEARTBEAT, version, lambda: joined(session, topic), {"subscribed_topic_names": []})


@area.scenario(DESCRIBE)
def describe(session, version):
    member = joined(session, assignable_topic(session, 2))
    request = {"group_ids": [member["group_id"]], "include_authorized_operations": True}
    session.vary("stable", DESCRIBE, version, request)
    session.call("listed", "ListGroups", 5, {"types_filter": ["share"]})
    session.call("as a consumer group", "ConsumerGroupDescribe", 1, request)
    session.call("delete with a member", "DeleteGroups", 2, {"groups_names": request["group_ids"]})
    session.call("leave", HEARTBEAT, 1, member | {"member_epoch": -1})
    session.call("empty", DESCRIBE, version, request)
    session.call("delete", "DeleteGroups", 2, {"groups_names": request["group_ids"]})
    session.call("deleted", DESCRIBE, version, request)


@area.scenario(FETCH)
def first_fetch(session, version):
    topic = topic_with_records(session)
    values = {"max_wait_ms": [], "min_bytes": [0], "max_bytes": [1], "max_records": [1, 3, 4], "batch_size": [1, 3]}
    session.vary("new session", FETCH, version, lambda: fetch(group_at_start(session, topic), topic), values)
    if version >= 2:
        for count in (1, 4):
            request = fetch(group_at_start(session, topic), topic, max_records=count, share_acquire_mode=1)
            session.call(f"at most {count}", FETCH, version, request)


@area.scenario(FETCH)
def redelivery(session, version):
    topic = topic_with_records(session, batches=1)
    group_id = acquired(session, topic)
    session.call("nothing is left", FETCH, version, fetch(group_id, topic, member_id="b", max_wait_ms=100))
    session.call(
        "not the holder", ACKNOWLEDGE, version, acknowledgement(group_id, topic, 1, (0, 0, ACCEPT), member_id="b")
    )
    session.call("mixed", ACKNOWLEDGE, version, acknowledgement(group_id, topic, 1, (0, 2, RELEASE, ACCEPT, REJECT)))
    describe_offsets(session, "one is left", group_id)
    for attempt in range(4):
        session.call(f"attempt {attempt}", FETCH, version, fetch(group_id, topic, 2 + 2 * attempt))
        release = acknowledgement(group_id, topic, 3 + 2 * attempt, (0, 0, RELEASE))
        session.call(f"release {attempt}", ACKNOWLEDGE, version, release)
    session.call("exhausted", FETCH, version, fetch(group_id, topic, 10, max_wait_ms=100))
    describe_offsets(session, "none is left", group_id)
    session.produce(topic)
    session.call("new records", FETCH, version, fetch(group_id, topic, 11))
    session.produce(topic)
    session.call("accept and fetch", FETCH, version, fetch(group_id, topic, 12, (3, 5, ACCEPT)))
    session.call("close", ACKNOWLEDGE, version, acknowledgement(group_id, topic, FINAL_EPOCH, (6, 6, ACCEPT)))
    session.call("released by the close", FETCH, version, fetch(group_id, topic, member_id="c"))


@area.scenario(ACKNOWLEDGE)
def acknowledge(session, version):
    topic = topic_with_records(session)
    types = {"topics.partitions.acknowledgement_batches.acknowledge_types": [-1, GAP, RELEASE, REJECT, RENEW, 5]}
    # Another scenario may have left a session for a group whose ID is empty or blank.
    values = {**types, "group_id": {"null": None, "unknown": lambda _, name: name}}

    def request():
        return acknowledgement(acquired(session, topic), topic, 1, (1, 2, ACCEPT))

    session.vary("accept", ACKNOWLEDGE, version, request, values)
    if version >= 2:
        renewal = acknowledgement(acquired(session, topic), topic, 1, (0, 1, RENEW, ACCEPT)) | {"is_renew_ack": True}
        session.call("renew", ACKNOWLEDGE, version, renewal)
        renewal = acknowledgement(renewal["group_id"], topic, 2, (0, 0, RENEW)) | {"is_renew_ack": True, "max_bytes": 0}
        session.call("renew in a fetch", FETCH, version, renewal)


@area.scenario(OFFSETS)
def offsets(session, version):
    topic = topic_with_records(session)
    group_id = acquired(session, topic)
    session.prepare(ACKNOWLEDGE, 2, acknowledgement(group_id, topic, 1, (0, 1, ACCEPT), (4, 4, ACCEPT)))
    topics = [{"topic_name": topic.name, "partitions": [0]}]
    # Kafka retries an unknown partition for longer than the test waits.
    values = {"groups.topics.partitions": [-1]}
    session.vary("one partition", OFFSETS, version, {"groups": [{"group_id": group_id, "topics": topics}]}, values)
    describe_offsets(session, "all topics of an unknown group", session.name("group"))


@area.scenario(RESET)
def reset(session, version):
    topic = topic_with_records(session)
    session.vary("new group", RESET, version, lambda: reset_request(session.name("group"), topic, 2))
    session.call("with a member", RESET, version, reset_request(joined(session, topic)["group_id"], topic))
    group_id = group_at_start(session, topic)
    session.call("again", RESET, version, reset_request(group_id, topic, 4))
    describe_offsets(session, "after the reset", group_id)
    session.call("fetch after the reset", FETCH, 2, fetch(group_id, topic))


@area.scenario(DELETE)
def delete(session, version):
    topic = topic_with_records(session)

    def request(group_id=None):
        return {"group_id": group_id or group_at_start(session, topic), "topics": [{"topic_name": topic.name}]}

    session.vary("one topic", DELETE, version, request)
    session.call("with a member", DELETE, version, request(joined(session, topic)["group_id"]))
    twice = request()
    session.prepare(DELETE, version, twice)
    describe_offsets(session, "after the deletion", twice["group_id"])
    session.call("again", DELETE, version, twice)

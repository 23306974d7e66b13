"""FindCoordinator, and the APIs of classic groups."""

import struct
from typing import NamedTuple

from differential.normalize import listing, unordered
from differential.registry import Area
from differential.session import has_no_errors

area = Area()

unordered("JoinGroup", "members")
unordered("DescribeGroups", "groups", "groups.members")
unordered("DeleteGroups", "results")
listing("ListGroups", "groups")
unordered("ListGroups", "groups")

area.deliberate("find-coordinator-message", "FindCoordinator", "coordinators.error_message", "key_type=2", kafka="")
area.deliberate("long-group-id", "JoinGroup", "error_code", "very long ID", sakia=24)
area.deliberate("pending-static-member", "JoinGroup", "error_code", "pending member becomes static", kafka=-1, sakia=25)
area.deliberate(
    "static-member-subscription", "JoinGroup", "generation_id|leader|members|skip_assignment", "new subscription"
)
area.deliberate(
    "unused-group",
    "DescribeGroups",
    "groups.group_state",
    "after a rejected join|group of the pending member",
    kafka="Empty",
    sakia="Dead",
)

TIMEOUT_MS = 120_000
MEMBER_ID_REQUIRED, REBALANCE_IN_PROGRESS = 79, 27
INSTANCE = "instance"
# The default values without those that name a group which all scenarios would share.
GROUP_IDS = {
    "null": None,
    "unknown": lambda _, name: name,
    "non-ASCII": lambda _, name: f"{name} é/✓",
    "long": lambda _, name: name.ljust(1000, "x"),
}
# Kafka never responds to a duplicated protocol, or to a subscription with a null array of topics.
PROTOCOLS = {
    "protocols": {"null": None, "empty": []},
    "protocols.metadata": {"null": None, "empty": b"", "truncated": bytes(6)},
}


def subscription(*topics):
    names = b"".join(struct.pack(">h", len(topic)) + topic.encode() for topic in topics)
    return struct.pack(">hi", 0, len(topics)) + names + struct.pack(">i", -1)


def join_request(group_id, member_id="", instance=None, topics=("topic",), **fields):
    return {
        "group_id": group_id,
        "session_timeout_ms": TIMEOUT_MS,
        "rebalance_timeout_ms": TIMEOUT_MS,
        "member_id": member_id,
        "group_instance_id": instance,
        "protocol_type": "consumer",
        "protocols": [{"name": "range", "metadata": subscription(*topics)}],
        **fields,
    }


class Member(NamedTuple):
    group_id: str
    member_id: str
    generation_id: int
    group_instance_id: str | None

    def request(self, **fields):
        return {**self._asdict(), **fields}

    def commit_request(self, topics):
        request = self.request(generation_id_or_member_epoch=self.generation_id, topics=topics)
        del request["generation_id"]
        return request

    def sync_request(self, *others):
        assignments = [{"member_id": member.member_id, "assignment": b"assigned"} for member in (self, *others)]
        return self.request(protocol_type="consumer", protocol_name="range", assignments=assignments)

    def leave_request(self):
        identity = {"member_id": self.member_id, "group_instance_id": self.group_instance_id}
        return {"group_id": self.group_id, "member_id": self.member_id, "members": [identity]}


def joined(session, instance=None, **fields):
    """Returns the only member of a new group, which waits for its assignment."""
    group_id = session.name("group")
    request = join_request(group_id, instance=instance, **fields)
    response = session.prepare("JoinGroup", 5 if instance else 3, request)
    assert has_no_errors(response), response
    return Member(group_id, response["member_id"], response["generation_id"], instance)


def stable(session, instance=None, **fields):
    """Returns the only member of a new, stable group."""
    member = joined(session, instance, **fields)
    assert has_no_errors(session.prepare("SyncGroup", 3, member.sync_request()))
    return member


def empty(session):
    """Returns the member that has left a new group."""
    member = stable(session)
    assert has_no_errors(session.prepare("LeaveGroup", 3, member.leave_request()))
    return member


def wait_for_rebalance(session, member):
    session.prepare("Heartbeat", 3, member.request(), until=lambda body: body["error_code"] == REBALANCE_IN_PROGRESS)


def in_each_state(session, **fields):
    """Yields the name of each state with a member of a group that is in that state."""
    yield "unknown group", Member(session.name("group"), "member", 1, None)
    yield "Empty", empty(session)
    yield "CompletingRebalance", joined(session, **fields)
    yield "Stable", stable(session, **fields)
    member = stable(session, **fields)
    finish = session.start("second member", "JoinGroup", 3, join_request(member.group_id, **fields))
    wait_for_rebalance(session, member)
    yield "PreparingRebalance", member
    session.prepare("LeaveGroup", 3, member.leave_request())
    finish()


def describe_afterwards(session):
    def describe(label, request, _):
        if request["group_id"] is not None:
            session.call(f"{label}, afterwards", "DescribeGroups", 5, {"groups": [request["group_id"]]})

    return describe


@area.scenario("FindCoordinator")
def find_coordinator(session, version):
    key = session.name()
    session.vary("group", "FindCoordinator", version, {"key": key, "coordinator_keys": [key]})


@area.scenario("JoinGroup")
def join_new_group(session, version):
    session.vary(
        "dynamic",
        "JoinGroup",
        version,
        lambda: join_request(session.name("group")),
        values={
            **PROTOCOLS,
            "group_id": {**GROUP_IDS, "empty": ""},
            "session_timeout_ms": [-1, 0, 5999, 6000, 1_800_000, 1_800_001],
        },
    )
    request = join_request(session.name("group"), protocol_type="")
    session.prepare("JoinGroup", version, request)
    session.call("after a rejected join", "DescribeGroups", 5, {"groups": [request["group_id"]]})
    session.call("very long ID", "JoinGroup", version, join_request(session.name("group").ljust(1025, "x")))


@area.scenario("JoinGroup")
def join_existing_group(session, version):
    def request():
        member = stable(session, INSTANCE if version >= 5 else None)
        return join_request(member.group_id, member.member_id, member.group_instance_id)

    # A new member would wait for the existing one. With a timeout of zero, the generation depends on timing.
    values = {
        **PROTOCOLS,
        "group_id": GROUP_IDS,
        "member_id": {"unknown": "unknown", **({"empty": ""} if version >= 4 else {})},
        "rebalance_timeout_ms": [2**31 - 1],
    }
    session.vary("leader", "JoinGroup", version, request, values, after=describe_afterwards(session))


@area.scenario("JoinGroup")
def rebalance(session, version):
    leader = stable(session)
    request = join_request(leader.group_id)
    if version >= 4:
        response = session.call("member ID", "JoinGroup", version, request)
        assert response["error_code"] == MEMBER_ID_REQUIRED
        request["member_id"] = response["member_id"]
    finish = session.start("follower", "JoinGroup", version, request)
    wait_for_rebalance(session, leader)
    # A member ID is normalized only after a JoinGroup response has handed it out.
    rejoin = join_request(leader.group_id, leader.member_id)
    session.prepare("JoinGroup", version, rejoin)
    follower = leader._replace(member_id=finish()["member_id"], generation_id=2)
    leader = leader._replace(generation_id=2)
    session.call("leader retries", "JoinGroup", version, rejoin)
    finish = session.start("follower syncs", "SyncGroup", 5, follower.sync_request())
    session.call("leader syncs", "SyncGroup", 5, leader.sync_request(follower))
    finish()
    session.call("follower retries", "JoinGroup", version, join_request(leader.group_id, follower.member_id))
    session.call("description", "DescribeGroups", 6, {"groups": [leader.group_id]})
    finish = session.start("leader leaves while joining", "JoinGroup", version, rejoin)
    wait_for_rebalance(session, follower)
    members = [{"member_id": member.member_id} for member in (follower, leader)]
    session.call("both leave", "LeaveGroup", 5, {"group_id": leader.group_id, "members": members})
    finish()
    session.call("next generation", "JoinGroup", 3, join_request(leader.group_id))


@area.scenario("JoinGroup", first=5)
def static_member_restarts(session, version):
    for label, member in {"stable": stable(session, INSTANCE), "joined": joined(session, INSTANCE)}.items():
        session.call(label, "JoinGroup", version, join_request(member.group_id, instance=INSTANCE))
        session.call(
            f"{label}, old ID", "JoinGroup", version, join_request(member.group_id, member.member_id, INSTANCE)
        )
    request = join_request(stable(session, INSTANCE).group_id, instance=INSTANCE, topics=["other"])
    session.call("new subscription", "JoinGroup", version, request)
    request = join_request(session.name("group"))
    request["member_id"] = session.prepare("JoinGroup", version, request)["member_id"]
    session.call("pending member becomes static", "JoinGroup", version, {**request, "group_instance_id": INSTANCE})


@area.scenario("SyncGroup")
def sync_group(session, version):
    session.vary("leader", "SyncGroup", version, lambda: joined(session, INSTANCE).sync_request())
    for state, member in in_each_state(session):
        session.call(state, "SyncGroup", version, member.sync_request())


@area.scenario("Heartbeat")
def heartbeat(session, version):
    session.vary("static", "Heartbeat", version, stable(session, INSTANCE).request())
    for state, member in in_each_state(session):
        session.call(state, "Heartbeat", version, member.request())


@area.scenario("LeaveGroup")
def leave_group(session, version):
    session.vary(
        "static",
        "LeaveGroup",
        version,
        lambda: stable(session, INSTANCE).leave_request(),
        after=describe_afterwards(session),
    )
    for state, member in in_each_state(session):
        session.call(state, "LeaveGroup", version, member.leave_request())
    group_id = session.name("group")
    pending = Member(group_id, session.prepare("JoinGroup", 5, join_request(group_id))["member_id"], -1, INSTANCE)
    session.call("pending member", "LeaveGroup", version, pending.leave_request())
    session.call("group of the pending member", "DescribeGroups", 5, {"groups": [group_id]})


@area.scenario("DescribeGroups")
def describe_groups(session, version):
    request = {"groups": [stable(session, INSTANCE).group_id], "include_authorized_operations": True}
    session.vary("stable", "DescribeGroups", version, request)
    for state, member in in_each_state(session):
        session.call(state, "DescribeGroups", version, {**request, "groups": [member.group_id]}, view=without_ids)


def without_ids(response):
    """Reduces members to their number, because one of them has not received its ID yet."""
    return {"groups": [{**group, "members": len(group["members"])} for group in response["groups"]]}


@area.scenario("ListGroups")
def list_groups(session, version):
    for state, _ in in_each_state(session):
        session.call(state, "ListGroups", version, {}, view=own_groups)
    values = {
        "states_filter": ["", "stable", " Stable ", "EMPTY", "CompletingRebalance", "Dead", "unknown"],
        "types_filter": ["", "Classic", " classic ", "consumer", "unknown"],
    }
    request = {"states_filter": ["Stable"], "types_filter": ["classic"]}
    session.vary("filtered", "ListGroups", version, request, view=own_groups)
    for field, names in values.items():
        for name in names:
            session.call(f"{field} {name!r}", "ListGroups", version, {field: [name]}, view=own_groups)


def own_groups(response):
    return {**response, "groups": [group for group in response["groups"] if group["group_id"].startswith("group")]}


@area.scenario("DeleteGroups")
def delete_groups(session, version):
    session.vary("empty", "DeleteGroups", version, lambda: {"groups_names": [empty(session).group_id]})
    for state, member in in_each_state(session):
        session.call(state, "DeleteGroups", version, {"groups_names": [member.group_id]})
        session.call(f"{state}, again", "DeleteGroups", version, {"groups_names": [member.group_id]})
    group_id = session.name("group")
    session.prepare("JoinGroup", 5, join_request(group_id))
    session.call("pending member", "DeleteGroups", version, {"groups_names": [group_id]})

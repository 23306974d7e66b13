"""The members of consumer groups (KIP-848) over several requests. consumer_groups.py varies the single requests."""

import struct

from differential.areas import groups as classic
from differential.areas.consumer_groups import DESCRIBE, HEARTBEAT, new_group
from differential.areas.offsets import Transaction, offsets
from differential.normalize import unordered
from differential.registry import Area
from differential.session import has_no_errors
from differential.variations import I32_MAX

area = Area()

unordered(DESCRIBE, "groups.members.assignment.topic_partitions", "groups.members.target_assignment.topic_partitions")

area.deliberate("regex-syntax", HEARTBEAT, "error_code", r"pattern a\*\*", kafka=128, sakia=0)

LEAVE_EPOCH, STATIC_LEAVE_EPOCH = -1, -2


class Member:
    """A member that tracks its epoch and assignment. The range assignor gives the same result on both brokers."""

    def __init__(self, session, version, topics, group_id=None, **fields):
        self.session, self.version = session, version
        self.group_id, self.id = group_id or new_group(session), session.name("member")
        self.epoch, self.assigned = 0, []
        names = [topic.name for topic in topics]
        self.fields = {"subscribed_topic_names": names, "server_assignor": "range", **fields}

    def request(self, **fields):
        return {"group_id": self.group_id, "member_id": self.id, "member_epoch": self.epoch, **fields}

    def full_request(self, **fields):
        complete = {"rebalance_timeout_ms": 120_000, "topic_partitions": self.assigned, **self.fields}
        return self.request(**{**complete, **fields})

    def send(self, label, request, until=None):
        """Sends a heartbeat, which is compared unless `label` is None."""
        if label:
            response = self.session.call(label, HEARTBEAT, self.version, request, until)
        else:
            response = self.session.prepare(HEARTBEAT, self.version, request, until or has_no_errors)
        if has_no_errors(response):
            self.epoch = response["member_epoch"]
            if response["assignment"]:
                self.assigned = response["assignment"]["topic_partitions"]
        return self

    def join(self, label=None):
        self.epoch, self.assigned = 0, []
        return self.send(label, self.full_request())

    def heartbeat(self, label=None, **fields):
        return self.send(label, self.request(**fields))

    def acknowledge(self, label=None):
        return self.heartbeat(label, topic_partitions=self.assigned)


def describe(session, label, group_id):
    session.call(f"{label}, afterwards", DESCRIBE, 1, {"group_ids": [group_id]})


@area.scenario(HEARTBEAT)
def first_heartbeat(session, version):
    topic = session.topic(2)
    for label, fields in {
        "owns partitions": {"topic_partitions": [{"topic_id": topic.id, "partitions": [0]}]},
        "default assignor": {"server_assignor": None},
        "uniform assignor": {"server_assignor": "uniform"},
        "only an empty pattern": {"subscribed_topic_names": None, "subscribed_topic_regex": ""},
    }.items():
        request = Member(session, version, [topic]).full_request(**fields)
        session.call(label, HEARTBEAT, version, request)
        describe(session, label, request["group_id"])


@area.scenario(HEARTBEAT, first=1)
def heartbeat_without_changes(session, version):
    def request():
        return Member(session, version, [topic]).join().acknowledge().request()

    def after(label, request, _):
        describe(session, label, request["group_id"])

    topic = session.topic(2)
    # Kafka resolves a valid regular expression in the background.
    values = {"group_id": [], "subscribed_topic_regex": ["", "("], "member_epoch": [-3, -2, -1, 0, 1, 2, 3, I32_MAX]}
    session.vary("stable member", HEARTBEAT, version, request, values, after)


@area.scenario(HEARTBEAT)
def subscriptions_and_topics_change(session, version):
    topic, other = session.topic(4), session.topic(2)
    first = Member(session, version, [topic]).join("first joins")
    second = Member(session, version, [topic], first.group_id).join("second joins")
    owned = first.assigned

    def step(label, member, **fields):
        member.heartbeat(label, **fields)
        describe(session, label, member.group_id)

    step("first must revoke", first)
    step("second waits", second)
    step("first still owns all", first, topic_partitions=owned)
    previous_epoch = first.epoch
    step("first has revoked", first, topic_partitions=first.assigned)
    step("response was lost", first, member_epoch=previous_epoch, topic_partitions=first.assigned)
    step("previous epoch with revoked partitions", first, member_epoch=previous_epoch, topic_partitions=owned)
    step("previous epoch without partitions", first, member_epoch=previous_epoch)
    step("second gets its partitions", second)
    step("second changes its subscription", second, subscribed_topic_names=[other.name])
    step("second has revoked", second, topic_partitions=second.assigned)
    step("first gets all", first)

    growth = {"topics": [{"name": topic.name, "count": 5}], "timeout_ms": 30_000}
    session.prepare("CreatePartitions", 3, growth)
    first.send("topic grows", first.request(), until=lambda response: response["assignment"])
    step("second catches up", second)
    session.prepare("DeleteTopics", 5, {"topic_names": [other.name], "timeout_ms": 30_000})
    second.send("topic is deleted", second.request(), until=lambda response: response["assignment"])
    step("second has nothing", second, topic_partitions=[])
    second.join("second joins again")
    step("second leaves", second, member_epoch=LEAVE_EPOCH)
    step("second leaves again", second, member_epoch=LEAVE_EPOCH)
    session.call("delete while in use", "DeleteGroups", 2, {"groups_names": [first.group_id]})
    step("first leaves", first, member_epoch=LEAVE_EPOCH)
    session.call("list", "ListGroups", 5, {})
    session.call("delete", "DeleteGroups", 2, {"groups_names": [first.group_id]})
    step("group is gone", first, member_epoch=1)


@area.scenario(HEARTBEAT)
def static_membership(session, version):
    topic = session.topic(2)
    first = Member(session, version, [topic], instance_id="a").join("joins")
    second = Member(session, version, [topic], first.group_id, instance_id="a").join("instance is in use")
    epoch = first.epoch
    first.heartbeat("leaves for a restart", member_epoch=STATIC_LEAVE_EPOCH, instance_id="a")
    describe(session, "left", first.group_id)
    first.heartbeat("heartbeat after leaving", member_epoch=epoch, instance_id="a")
    second.join("restarts")
    describe(session, "restarted", first.group_id)
    first.heartbeat("predecessor", member_epoch=epoch, instance_id="a")
    first.heartbeat("predecessor leaves", member_epoch=LEAVE_EPOCH, instance_id="a")
    second.heartbeat("leaves for good", member_epoch=LEAVE_EPOCH, instance_id="a")
    describe(session, "left for good", first.group_id)


@area.scenario(HEARTBEAT, first=1)
def regular_expression(session, version):
    matching, _ = session.topic(2, name=session.name("match")), session.topic()
    member = Member(session, version, [], subscribed_topic_regex=f"{session.prefix}match.*").join()

    def assigned(response):
        return response["groups"][0]["members"][0]["assignment"]["topic_partitions"]

    # The epochs depend on when the pattern is resolved.
    def view(response):
        return {
            "assignment": assigned(response),
            "pattern": response["groups"][0]["members"][0]["subscribed_topic_regex"],
        }

    if not member.assigned:
        member.send(None, member.request(), until=lambda response: response["assignment"])
    assert [entry["topic_id"] for entry in member.assigned] == [matching.id]
    session.call("resolved", DESCRIBE, 1, {"group_ids": [member.group_id]}, view=view)
    for pattern in ("[", "a**", "(?<=a)b", r"(a)\1"):
        session.call(f"pattern {pattern}", HEARTBEAT, version, member.request(subscribed_topic_regex=pattern))


@area.scenario("OffsetCommit", first=8)
def offsets_of_consumer_group(session, version):
    topic = session.topic(2)
    member = Member(session, 1, [topic]).join().heartbeat(subscribed_topic_names=[topic.name, session.name()])
    key = {"name": topic.name, "topic_id": topic.id}
    senders = {f"epoch {delta:+}": (member.id, member.epoch + delta) for delta in (-2, -1, 0, 1)}
    senders |= {"unknown member": ("unknown", member.epoch), "admin": ("", -1), "no epoch": (member.id, -1)}
    for label, (member_id, epoch) in senders.items():
        sender = {"group_id": member.group_id, "member_id": member_id}
        topics = [{**key, "partitions": [{"committed_offset": 5}]}]
        request = {**sender, "generation_id_or_member_epoch": epoch, "topics": topics}
        session.call(f"commit, {label}", "OffsetCommit", version, request)
        group = {**sender, "member_epoch": epoch, "topics": [{**key, "partition_indexes": [0]}]}
        session.call(f"fetch, {label}", "OffsetFetch", version, {"groups": [group]})
    deletion = {"group_id": member.group_id, "topics": [{"name": topic.name, "partitions": [{}]}]}
    session.call("delete subscribed", "OffsetDelete", 0, deletion)


@area.scenario("TxnOffsetCommit", first=5)
def transactional_offsets_of_consumer_group(session, version):
    topic = session.topic(2)
    member = Member(session, 1, [topic]).join()
    for label, group_id, epoch in [
        ("current epoch", member.group_id, member.epoch),
        ("earlier epoch", member.group_id, member.epoch - 1),
        ("later epoch", member.group_id, member.epoch + 1),
        ("unknown group", session.name("group"), member.epoch),
    ]:
        request = Transaction(session, version, group_id).request(offsets(topic))
        session.call(label, "TxnOffsetCommit", version, {**request, "member_id": member.id, "generation_id": epoch})


@area.scenario(HEARTBEAT, first=1)
def upgrade_and_downgrade(session, version):
    topic = session.topic(2)
    syncing, stable = (classic.joined(session, topics=[topic.name]) for _ in range(2))
    name = topic.name.encode()
    assignment = struct.pack(">hih", 0, 1, len(name)) + name + struct.pack(">iiii", 2, 0, 1, -1)
    request = stable.request(assignments=[{"member_id": stable.member_id, "assignment": assignment}])
    session.prepare("SyncGroup", 3, request, until=has_no_errors)
    for state, old in {"Empty": classic.empty(session), "CompletingRebalance": syncing, "Stable": stable}.items():
        Member(session, version, [topic], old.group_id).join(f"{state}: upgrade")
        describe(session, f"{state}: upgrade", old.group_id)

    old = classic.stable(session, protocol_type="connect")
    Member(session, version, [topic], old.group_id).join("not a consumer")

    # A classic member joins a consumer group, which is downgraded when the last other member leaves.
    new = Member(session, version, [topic], instance_id="a").join()
    session.call("classic describe", "DescribeGroups", 6, {"groups": [new.group_id]})
    request = classic.join_request(new.group_id, instance="b", topics=[topic.name])
    session.call("other protocol type", "JoinGroup", 9, {**request, "protocol_type": "connect"})
    joined = session.call("classic member joins", "JoinGroup", 9, request)
    old = classic.Member(new.group_id, joined["member_id"], joined["generation_id"], "b")
    session.call("classic member syncs", "SyncGroup", 5, old.sync_request())
    session.call("classic member waits", "Heartbeat", 4, old.request())
    session.call("wrong generation", "Heartbeat", 4, old.request(generation_id=old.generation_id + 1))
    new.heartbeat("must revoke").acknowledge("has revoked")
    session.call("classic member must rejoin", "Heartbeat", 4, old.request())
    joined = session.call("classic member rejoins", "JoinGroup", 9, {**request, "member_id": old.member_id})
    old = old._replace(generation_id=joined["generation_id"])
    session.call("classic member gets a partition", "SyncGroup", 5, old.sync_request())
    describe(session, "mixed", new.group_id)
    new.heartbeat("downgrade", member_epoch=LEAVE_EPOCH, instance_id="a")
    describe(session, "downgrade", new.group_id)
    session.call("downgraded", "DescribeGroups", 6, {"groups": [new.group_id]})
    session.call("classic member after the downgrade", "Heartbeat", 4, old.request())

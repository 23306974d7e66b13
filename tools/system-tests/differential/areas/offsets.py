"""The APIs that commit, fetch and delete the offsets of groups."""

from differential.areas.groups import GROUP_IDS, INSTANCE, in_each_state, stable
from differential.registry import Area
from differential.session import error_codes, has_no_errors

area = Area()

CONCURRENT_TRANSACTIONS = 51
METADATA = {
    "null": None,
    "empty": "",
    "longest": "x" * 4096,
    "too long": "x" * 4097,
    "longest in two-byte characters": "é" * 4096,
    "too long in surrogate pairs": "\U0001f600" * 2049,
}


def offsets(topic, offset=5, indexes=(0,)):
    entry = {"committed_offset": offset, "committed_leader_epoch": 3, "committed_metadata": "metadata"}
    partitions = [{"partition_index": index, **entry} for index in indexes]
    return [{"name": topic.name, "topic_id": topic.id, "partitions": partitions}]


def commit(session, group_id, topics):
    request = {"group_id": group_id, "generation_id_or_member_epoch": -1, "topics": topics}
    assert has_no_errors(session.prepare("OffsetCommit", 9, request))
    return group_id


def fetch_request(group_id, topic=None, require_stable=False):
    """Returns a request for two partitions of a topic, or for all offsets."""
    by_name = topic and [{"name": topic.name, "partition_indexes": [0, 1]}]
    groups = [{"group_id": group_id, "topics": topic and [{**by_name[0], "topic_id": topic.id}]}]
    return {"group_id": group_id, "topics": by_name, "groups": groups, "require_stable": require_stable}


def fetch_afterwards(session, topic):
    def fetch(label, request, _):
        if request["group_id"] is not None:
            session.call(f"{label}, afterwards", "OffsetFetch", 7, fetch_request(request["group_id"], topic, True))

    return fetch


@area.scenario("OffsetCommit")
def commit_without_membership(session, version):
    topic = session.topic(2)
    session.vary(
        "new group",
        "OffsetCommit",
        version,
        lambda: {"group_id": session.name("group"), "topics": offsets(topic)},
        # An offset that has already expired could be deleted at any moment.
        values={"group_id": GROUP_IDS, "topics.partitions.committed_metadata": METADATA, "retention_time_ms": [10**9]},
        after=fetch_afterwards(session, topic),
    )
    session.call("empty group ID", "OffsetCommit", version, {"group_id": "", "topics": offsets(topic)})
    session.call("empty group ID, fetch", "OffsetFetch", 7, fetch_request("", topic))
    session.call("empty group ID, delete", "DeleteGroups", 2, {"groups_names": [""]})
    topics = offsets(topic, 1, [0, 7, 0]) + offsets(topic._replace(name="unknown", id=b"1" * 16)) + offsets(topic, 2)
    session.call("repeated and unknown", "OffsetCommit", version, {"group_id": session.name(), "topics": topics})


@area.scenario("OffsetCommit")
def commit_as_member(session, version):
    topic = session.topic(2)
    request = stable(session, INSTANCE).commit_request(offsets(topic))
    session.vary("static", "OffsetCommit", version, request, values={"retention_time_ms": [-2, 0, 2**63 - 1]})
    for state, member in in_each_state(session):
        session.call(state, "OffsetCommit", version, member.commit_request(offsets(topic)))
        session.call(
            f"{state}, no member", "OffsetCommit", version, {"group_id": member.group_id, "topics": offsets(topic)}
        )


@area.scenario("OffsetFetch")
def fetch_offsets(session, version):
    topic = session.topic(2)
    group_id = commit(session, session.name("group"), offsets(topic))
    session.vary("one topic", "OffsetFetch", version, fetch_request(group_id, topic))
    session.call("all offsets of an unknown group", "OffsetFetch", version, fetch_request(session.name()))
    session.prepare("DeleteTopics", 5, {"topic_names": [topic.name], "timeout_ms": 60_000})
    session.prepare("OffsetFetch", 7, fetch_request(group_id), until=lambda response: not response["topics"])
    session.call("deleted topic", "OffsetFetch", version, fetch_request(group_id, topic))


def delete_request(group_id, topic):
    return {"group_id": group_id, "topics": [{"name": topic.name, "partitions": [{"partition_index": 0}]}]}


@area.scenario("OffsetDelete")
def delete_offsets(session, version):
    topic, other = session.topic(2), session.topic()
    session.vary(
        "simple group",
        "OffsetDelete",
        version,
        lambda: delete_request(commit(session, session.name("group"), offsets(topic, indexes=[0, 1])), topic),
        after=fetch_afterwards(session, topic),
    )
    for state, member in in_each_state(session, topics=[topic.name]):
        session.call(f"{state}, subscribed", "OffsetDelete", version, delete_request(member.group_id, topic))
        session.call(f"{state}, other topic", "OffsetDelete", version, delete_request(member.group_id, other))
    for label, fields in {
        "other protocol type": {"protocol_type": "connect"},
        "invalid subscription": {"protocols": [{"name": "range", "metadata": bytes(6)}]},
    }.items():
        session.call(label, "OffsetDelete", version, delete_request(stable(session, **fields).group_id, other))


class Transaction:
    """A transaction of a new producer, with the protocol that belongs to a version of TxnOffsetCommit."""

    def __init__(self, session, version, group_id, adds_offsets=True):
        self._session, self._version, self.group_id = session, version, group_id
        self.producer = {"transactional_id": session.name("txn")}
        self.producer |= self.init()
        if adds_offsets and version < 5:
            session.prepare("AddOffsetsToTxn", 3, {**self.producer, "group_id": group_id}, until=has_no_errors)

    def init(self):
        request = {"transactional_id": self.producer["transactional_id"], "transaction_timeout_ms": 60_000}
        response = self._session.prepare("InitProducerId", 4, request, until=has_no_errors)
        return {name: response[name] for name in ("producer_id", "producer_epoch")}

    def request(self, topics, member=None):
        return {**(member.request() if member else {}), **self.producer, "group_id": self.group_id, "topics": topics}

    def commit_offsets(self, label, topics, member=None):
        self._session.call(label, "TxnOffsetCommit", self._version, self.request(topics, member))

    def end(self, committed):
        request = {**self.producer, "committed": committed}
        self._session.prepare("EndTxn", 5 if self._version >= 5 else 3, request, until=has_no_errors)


def is_not_concurrent(response):
    return CONCURRENT_TRANSACTIONS not in error_codes(response)


@area.scenario("TxnOffsetCommit")
def commit_in_transaction(session, version):
    topic = session.topic(2)

    def request():
        member = stable(session, INSTANCE)
        return Transaction(session, version, member.group_id).request(offsets(topic), member)

    # Another group is part of the transaction only if it happens to have the same partition of the offsets topic.
    values = {"group_id": {"null": None, "empty": ""}, "topics.partitions.committed_metadata": METADATA}
    session.vary("member", "TxnOffsetCommit", version, request, values, after=fetch_afterwards(session, topic))
    for state, member in in_each_state(session):
        transaction = Transaction(session, version, member.group_id)
        transaction.commit_offsets(state, offsets(topic), member)
        transaction.commit_offsets(f"{state}, no member", offsets(topic))
    transaction = Transaction(session, version, session.name("group"), adds_offsets=False)
    transaction.commit_offsets("without AddOffsetsToTxn", offsets(topic))


@area.scenario("TxnOffsetCommit")
def end_of_transaction(session, version):
    topic = session.topic(2)
    actions = {
        "commit": lambda transaction: None,
        "later commit": lambda transaction: commit(session, transaction.group_id, offsets(topic, 3)),
        "offset deletion": lambda transaction: session.prepare(
            "OffsetDelete", 0, delete_request(transaction.group_id, topic)
        ),
        "group deletion": lambda transaction: session.prepare(
            "DeleteGroups", 2, {"groups_names": [transaction.group_id]}
        ),
        "abort": lambda transaction: None,
        "fencing": lambda transaction: transaction.init(),
    }
    for label, action in actions.items():
        group_id = commit(session, session.name("group"), offsets(topic, 1))
        transaction = Transaction(session, version, group_id)
        transaction.commit_offsets(label, offsets(topic, 2, [0, 1]))
        session.call(f"{label}: pending", "OffsetFetch", 7, fetch_request(group_id, topic))
        session.call(f"{label}: pending, all stable", "OffsetFetch", 10, fetch_request(group_id, None, True))
        action(transaction)
        if label != "fencing":
            transaction.end(committed=label != "abort")
        session.call(f"{label}: ended", "OffsetFetch", 7, fetch_request(group_id, topic, True), until=has_no_errors)
        if label in ("commit", "abort", "fencing"):
            request = transaction.request(offsets(topic, 4))
            session.call(f"{label}: late", "TxnOffsetCommit", version, request, until=is_not_concurrent)

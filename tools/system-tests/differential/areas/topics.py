"""The APIs that create, change and delete topics and their records."""

from differential.normalize import listing, unordered
from differential.registry import Area
from differential.session import has_no_errors
from differential.variations import I32_MAX, UNKNOWN_ID, ZERO_ID
from support.protocol.client import EARLIEST

area = Area()

unordered("CreateTopics", "topics")
unordered("DeleteTopics", "responses")
unordered("CreatePartitions", "results")
unordered("DeleteRecords", "topics", "topics.partitions")
unordered("ElectLeaders", "replica_election_results")
listing("ElectLeaders", "replica_election_results")

# Kafka's controller races against a timeout that has already passed.
TIMEOUTS = {"timeout_ms": [I32_MAX]}
TIMEOUT = {"timeout_ms": 30_000}


def without_configs(response):
    """The configs of a new topic are compared together with the config APIs."""
    for topic in response["topics"]:
        topic["configs"] = bool(topic["configs"]) if topic.get("configs") else topic.get("configs")
    return response


@area.scenario("CreateTopics")
def create_topics(session, version):
    def counted(**fields):
        return {"topics": [{"name": session.name(), "num_partitions": 2, "replication_factor": 1, **fields}], **TIMEOUT}

    def assigned(*assignments):
        entries = [{"partition_index": index, "broker_ids": brokers} for index, brokers in assignments]
        return counted(num_partitions=-1, replication_factor=-1, assignments=entries)

    def call(label, request):
        session.call(label, "CreateTopics", version, request, view=without_configs)

    # The variations of a request that only validates cover the same checks, and are much faster.
    values = {**TIMEOUTS, "topics.assignments.broker_ids": {"unknown": 7, "negative": -1}}
    for label, base in {"counted": counted, "assigned": lambda: assigned((0, [1]), (1, [1]))}.items():
        call(label, base())
        validated = lambda: {**base(), "validate_only": True}  # noqa: E731
        session.vary(f"{label}, validated", "CreateTopics", version, validated, values, view=without_configs)
    call("no replicas", assigned((0, [])))
    call("replica twice", assigned((0, [1, 1])))
    call("partitions out of order", assigned((1, [1]), (0, [1])))
    call("uneven replicas", assigned((0, [1]), (1, [])))
    call("defaults", counted(num_partitions=-1, replication_factor=-1))

    existing = session.topic(name=f"{session.prefix}a.b")
    call("exists", counted(name=existing.name))
    call("exists and is invalid", counted(name=existing.name, num_partitions=0))
    call("exists, validated", {**counted(name=existing.name), "validate_only": True})
    call("collides", counted(name=f"{session.prefix}a_b"))
    call("metadata log", counted(name="__cluster_metadata"))
    call("internal topic", counted(name="__consumer_offsets"))
    invalid = counted(name="not valid")["topics"]
    call("invalid name twice", {"topics": invalid * 2, **TIMEOUT})
    twice, once = counted()["topics"], counted()["topics"]
    call("partly duplicated", {"topics": twice + once + twice, **TIMEOUT})
    huge = [counted(num_partitions=6000)["topics"][0] for _ in range(2)]
    call("too many partitions in total", {"topics": huge, "validate_only": True, **TIMEOUT})


@area.scenario("DeleteTopics")
def delete_topics_by_name(session, version):
    def request(*names):
        return {"topic_names": list(names), "topics": [{"name": name} for name in names], **TIMEOUT}

    session.vary("one topic", "DeleteTopics", version, lambda: request(session.topic().name), TIMEOUTS)
    twice, once = session.topic().name, session.topic().name
    session.call("partly duplicated", "DeleteTopics", version, request(twice, once, twice))
    session.call("deleted before", "DeleteTopics", version, request(once))
    session.call("unknown twice", "DeleteTopics", version, request(once, once))
    session.call("metadata log", "DeleteTopics", version, request("__cluster_metadata"))


@area.scenario("DeleteTopics", first=6)
def delete_topics_by_id(session, version):
    def call(label, *topics):
        session.call(label, "DeleteTopics", version, {"topics": list(topics), **TIMEOUT})

    base = lambda: {"topics": [{"topic_id": session.topic().id}], **TIMEOUT}  # noqa: E731
    session.vary("one topic", "DeleteTopics", version, base, TIMEOUTS)
    topic = session.topic()
    call("by name and by ID", {"name": topic.name}, {"topic_id": topic.id})
    call("name twice and ID", {"name": topic.name}, {"name": topic.name}, {"topic_id": topic.id})
    topic = session.topic()
    call("ID twice and name", {"topic_id": topic.id}, {"topic_id": topic.id}, {"name": topic.name})
    call("unknown ID twice", {"topic_id": UNKNOWN_ID}, {"topic_id": UNKNOWN_ID})
    call("neither twice", {"topic_id": ZERO_ID}, {"topic_id": ZERO_ID})


@area.scenario("CreatePartitions")
def create_partitions(session, version):
    def request(name, count, assignments=None, **fields):
        assignments = assignments and [{"broker_ids": brokers} for brokers in assignments]
        return {"topics": [{"name": name, "count": count, "assignments": assignments}], **TIMEOUT, **fields}

    # Kafka allocates the assignments before it checks their number.
    values = {
        **TIMEOUTS,
        "topics.count": [-1, 0, 1, 2, 4],
        "validate_only": [],
        "topics.assignments.broker_ids": [7, -1],
    }
    name = session.topic(2).name
    session.vary("counted", "CreatePartitions", version, request(name, 3, validate_only=True), values)
    session.vary("assigned", "CreatePartitions", version, request(name, 3, [[1]], validate_only=True), values)
    for label, assignments in {"no replicas": [[]], "replica twice": [[1, 1]], "one more": [[1]]}.items():
        session.call(label, "CreatePartitions", version, request(name, 3, assignments))
    session.call("two more", "CreatePartitions", version, request(name, 5))
    session.wait_for_partitions(name, 5)
    session.call("result", "Metadata", 12, {"topics": [{"name": name}]})


@area.scenario("DeleteRecords")
def delete_records(session, version):
    def request(topic, *offsets):
        return {"topics": [{"name": topic.name, "partitions": [{"offset": offset} for offset in offsets]}], **TIMEOUT}

    def filled(configs=None):
        topic = session.topic(2, configs)
        session.produce(topic)
        return topic

    session.vary("one partition", "DeleteRecords", version, lambda: request(filled(), 1))
    topic = filled()
    for label, offsets in {"twice": (2, 1), "forward": (2,), "back": (1,), "past the end": (4,), "end": (3,)}.items():
        session.call(label, "DeleteRecords", version, request(topic, *offsets))
        query = {"replica_id": -1, "topics": [{"name": topic.name, "partitions": [{"timestamp": EARLIEST}]}]}
        session.call(f"{label}: log start offset", "ListOffsets", 7, query, until=has_no_errors)
    session.call("compacted", "DeleteRecords", version, request(filled({"cleanup.policy": "compact"}), 1))
    session.call(
        "compacted and deleted", "DeleteRecords", version, request(filled({"cleanup.policy": "compact,delete"}), 1)
    )
    session.call("internal topic", "DeleteRecords", version, request(topic._replace(name="__consumer_offsets"), 0))


@area.scenario("ElectLeaders")
def elect_leaders(session, version):
    request = {"topic_partitions": [{"topic": session.topic(2).name, "partitions": [1, 0]}]}
    session.vary("preferred", "ElectLeaders", version, request, TIMEOUTS)
    if version >= 1:
        session.vary("unclean", "ElectLeaders", version, {**request, "election_type": 1}, TIMEOUTS)

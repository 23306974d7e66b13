"""The APIs that describe the cluster and its topics."""

from differential.normalize import listing, masked, unordered
from differential.registry import Area
from differential.variations import UNKNOWN_ID

area = Area()

listing("Metadata", "topics")
unordered("Metadata", "topics", "topics.partitions")
listing("DescribeTopicPartitions", "topics")
listing("DescribeLogDirs", "results.topics")
unordered("DescribeLogDirs", "results.topics", "results.topics.partitions")
masked("DescribeLogDirs", "results.log_dir", "results.total_bytes", "results.usable_bytes")
masked("DescribeQuorum", "nodes.node_id")
masked("DescribeQuorum", *(f"topics.partitions.{name}" for name in ("leader_id", "leader_epoch", "high_watermark")))
masked(
    "DescribeQuorum",
    *(
        f"topics.partitions.current_voters.{name}"
        for name in ("replica_id", "log_end_offset", "last_fetch_timestamp", "last_caught_up_timestamp")
    ),
)

area.deliberate("voter-directories", "DescribeQuorum", "topics.partitions.current_voters.replica_directory_id")
area.deliberate("auto-creation-waits", "Metadata", "topics.error_code", "metadata_creates_topics", kafka=3, sakia=0)
area.deliberate("auto-creation-fails", "Metadata", "topics.error_code", "colliding name", kafka=3, sakia=17)
area.deliberate("no-name-and-no-id", "Metadata", "(topics.)?error_code", r"\(v1[23]\)", kafka=-1, sakia=42)
area.deliberate("empty-name-in-page", "DescribeTopicPartitions", "topics.*", "one page: topics.name=empty")
area.deliberate("cursor-overflow", "DescribeTopicPartitions", "topics|next_cursor", "cursor.partition_index=max")

INTERNAL_TOPIC = "__consumer_offsets"
OPERATIONS = {"include_cluster_authorized_operations": True, "include_topic_authorized_operations": True}


@area.scenario("Metadata")
def metadata_by_name(session, version):
    topics = [{"name": session.topic(2).name}]
    if version >= 4:
        request = {"topics": topics, "allow_auto_topic_creation": False, **OPERATIONS}
        session.vary("without creation", "Metadata", version, request)
    session.call("all topics", "Metadata", version, {"topics": None if version else [], **OPERATIONS})
    session.call("internal topic", "Metadata", version, {"topics": [{"name": INTERNAL_TOPIC}]})
    # No name here is both legal and unknown, because Kafka would create that topic in the background.
    values = {"topics": {"empty": [], "null": None, "duplicated": topics * 2}, "topics.name": [None, "", "..", "a b"]}
    session.vary("with creation", "Metadata", version, {"topics": topics}, values)


@area.scenario("Metadata")
def metadata_creates_topics(session, version):
    request = {"topics": [{"name": session.name()}, {"name": "not valid"}], **OPERATIONS}
    session.call("first request", "Metadata", version, request)
    session.wait_for_partitions(request["topics"][0]["name"], 1)
    session.call("second request", "Metadata", version, request)
    session.topic(name=f"{session.prefix}a.b")
    session.call("colliding name", "Metadata", version, {"topics": [{"name": f"{session.prefix}a_b"}]})


@area.scenario("Metadata", first=10)
def metadata_by_id(session, version):
    topic, other = session.topic(2), session.topic()
    by_id = {"topic_id": topic.id, "name": None}
    for label, name in {"null name": None, "empty name": "", "other name": other.name}.items():
        request = {"topics": [{**by_id, "name": name}], "allow_auto_topic_creation": False, **OPERATIONS}
        session.vary(label, "Metadata", version, request)
    session.call("ID and name", "Metadata", version, {"topics": [by_id, {"name": other.name}]})
    session.call("two unknown", "Metadata", version, {"topics": [{"topic_id": UNKNOWN_ID, "name": ""}] * 2})


@area.scenario("DescribeCluster")
def describe_cluster(session, version):
    session.vary("with operations", "DescribeCluster", version, {"include_cluster_authorized_operations": True})


@area.scenario("UnregisterBroker")
def unregister_broker(session, version):
    """The cluster's only broker must stay registered, so the request is not varied."""
    for broker_id in (4242, 2**31 - 1, -1, -(2**31)):
        session.call(f"unknown broker {broker_id}", "UnregisterBroker", version, {"broker_id": broker_id})


@area.scenario("DescribeTopicPartitions")
def describe_topic_partitions(session, version):
    names = [session.topic(3).name, session.topic(2).name]
    request = {"topics": [{"name": name} for name in reversed(names)]}
    session.vary("one page", "DescribeTopicPartitions", version, request)
    cursor = {"topic_name": names[0], "partition_index": 1}
    session.vary("with cursor", "DescribeTopicPartitions", version, {**request, "cursor": cursor})
    session.call("internal topic", "DescribeTopicPartitions", version, {"topics": [{"name": INTERNAL_TOPIC}]})

    # The unknown names are sorted before, between and after the topics.
    unknown = [f"{session.prefix}a", f"{names[0]}a", f"{session.prefix}z"]
    for limit in range(1, 7):
        request = {"topics": [{"name": name} for name in names + unknown], "response_partition_limit": limit}
        for page in range(8):
            label = f"limit {limit}, page {page}"
            request["cursor"] = session.call(label, "DescribeTopicPartitions", version, dict(request))["next_cursor"]
            if not request["cursor"]:
                break
    for index in (2, 3, 4):
        request = {"topics": [{"name": names[0]}], "cursor": {"topic_name": names[0], "partition_index": index}}
        session.call(f"cursor at {index} of 3", "DescribeTopicPartitions", version, request)


@area.scenario("DescribeLogDirs")
def describe_log_dirs(session, version):
    topic = session.topic(2)
    session.produce(topic)
    session.vary(
        "two partitions", "DescribeLogDirs", version, {"topics": [{"topic": topic.name, "partitions": [0, 1]}]}
    )


@area.scenario("DescribeQuorum")
def describe_quorum(session, version):
    def view(response):
        """Kafka's only node is both the voter and the broker, whereas Sakia's broker observes a separate voter."""
        for topic in response["topics"]:
            for partition in topic["partitions"]:
                partition.pop("observers")
        return response

    request = {"topics": [{"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}]}
    session.vary("metadata log", "DescribeQuorum", version, request, view=view)

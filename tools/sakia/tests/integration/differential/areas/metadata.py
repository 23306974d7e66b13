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

INTERNAL_TOPIC = "__consumer_offsets"
OPERATIONS = {"include_cluster_authorized_operations": True, "include_topic_authorized_operations": True}


@area.scenario("Metadata")
def metadata_by_name(session, version):
    topics = [{"name": session.topic(2).name}]
    session.vary("with creation", "Metadata", version, {"topics": topics})
    if version >= 4:
        request = {"topics": topics, "allow_auto_topic_creation": False, **OPERATIONS}
        session.vary("without creation", "Metadata", version, request)
    session.call("all topics", "Metadata", version, {"topics": None if version else [], **OPERATIONS})
    session.call("internal topic", "Metadata", version, {"topics": [{"name": INTERNAL_TOPIC}]})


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

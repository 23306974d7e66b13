"""The broker keys that change responses, with other values than their defaults."""

from differential.areas.consumer_groups import heartbeat
from differential.areas.fetch import fetch_request, topic_entry
from differential.registry import Area
from differential.session import START_MS
from support.protocol import batches

area = Area(
    {"fetch.max.bytes": 1024, "max.request.partition.size.limit": 2, "group.coordinator.rebalance.protocols": "classic"}
)


@area.scenario("Fetch", first=12, last=12)
def fetch_limit(session, version):
    topic = session.topic()
    for size in (300, 300, 300, 2000):
        session.produce(topic, batches.valid_batch(1, bytes(size), timestamp=START_MS))
    for offset in range(4):
        request = fetch_request(topic_entry(topic, {0: offset}))
        session.call(f"offset {offset}", "Fetch", version, request)


@area.scenario("DescribeTopicPartitions")
def page_limit(session, version):
    topics = [{"name": session.topic(3).name}]
    for limit in (1, 2, 3):
        request = {"topics": topics, "response_partition_limit": limit}
        session.call(f"limit {limit}", "DescribeTopicPartitions", version, request)


@area.scenario("ConsumerGroupHeartbeat")
def disabled_protocol(session, version):
    group_id = session.name("group")
    session.call("join", "ConsumerGroupHeartbeat", version, heartbeat(group_id, session.topic()))
    session.call("describe", "ConsumerGroupDescribe", version, {"group_ids": [group_id]})

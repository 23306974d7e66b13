"""Partition reassignments. With one broker, every valid reassignment leaves the replicas as they are."""

from differential.normalize import unordered
from differential.registry import Area
from differential.variations import I32_MAX

area = Area()
unordered("AlterReplicaLogDirs", "results", "results.partitions")
area.deliberate(
    "long-name-log-dirs", "AlterReplicaLogDirs", "results.partitions.error_code", "name=(too )?long", kafka=17, sakia=3
)

# Kafka's controller races against a timeout that has already passed.
TIMEOUTS = {"timeout_ms": [I32_MAX]}


@area.scenario("AlterPartitionReassignments")
def alter_partition_reassignments(session, version):
    topic = session.topic(2)

    def request(replicas):
        partitions = [{"partition_index": 0, "replicas": replicas}]
        return {"timeout_ms": 30_000, "topics": [{"name": topic.name, "partitions": partitions}]}

    values = {**TIMEOUTS, "topics.partitions.replicas": {"unknown": 7, "negative": -1}}
    session.vary("same replicas", "AlterPartitionReassignments", version, request([1]), values)
    session.call("cancel", "AlterPartitionReassignments", version, request(None))
    session.call("unknown broker", "AlterPartitionReassignments", version, request([1, 7]))


@area.scenario("ListPartitionReassignments")
def list_partition_reassignments(session, version):
    request = {"timeout_ms": 30_000, "topics": [{"name": session.topic(2).name, "partition_indexes": [0, 1]}]}
    session.vary("two partitions", "ListPartitionReassignments", version, request, TIMEOUTS)


@area.scenario("AlterReplicaLogDirs")
def alter_replica_log_dirs(session, version):
    topic = session.topic(2)
    session.produce(topic)
    path = session.prepare("DescribeLogDirs", 4, {"topics": []})["results"][0]["log_dir"]
    request = {"dirs": [{"path": path, "topics": [{"name": topic.name, "partitions": [0, 1]}]}]}
    session.vary("current directory", "AlterReplicaLogDirs", version, request)

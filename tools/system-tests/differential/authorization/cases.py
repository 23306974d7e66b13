"""The requests of the matrix. Most name both permitted and other resources, existing and missing.

A request that is authorized changes nothing that another case observes, so all users share one `Resources`.
"""

from typing import Callable, NamedTuple

from differential.authorization.permissions import ALLOW, LITERAL, OPERATIONS, OTHER, OWN, RESOURCE_TYPES
from differential.registry import Area
from support.protocol import batches

area = Area()
area.deliberate("auto-creation-waits", "Metadata", "topics.error_code", entry="-new", kafka=3, sakia=0)
area.deliberate("replica-list-offsets", "ListOffsets", "topics.partitions.error_code", "as replica.*Cluster_", kafka=29)
area.deliberate("fetch-as-follower", "Fetch", "", "as replica.*Cluster_(All|ClusterAction)", sakia="closed")

TOPICS = [f"{OWN}topic", f"{OTHER}topic", f"{OWN}missing", f"{OTHER}missing"]
GROUP, CONSUMER_GROUP, TRANSACTION = f"{OWN}group", f"{OWN}consumers", f"{OWN}transaction"
GROUPS = [GROUP, f"{OTHER}group", CONSUMER_GROUP, f"{OWN}missing", f"{OTHER}missing"]
TRANSACTIONS = [TRANSACTION, f"{OTHER}transaction", f"{OWN}missing", f"{OTHER}missing"]
UNKNOWN_ID = b"\x07" * 16
UNKNOWN_PRODUCER = {"producer_id": 1 << 40, "producer_epoch": 0}
UNKNOWN_MEMBER = {"group_id": GROUP, "member_id": "unknown", "generation_id": 7}
TOPIC_CONFIG, BROKER_CONFIG, LOGGER_CONFIG, GROUP_CONFIG = 2, 4, 8, 32
CONFIG_RESOURCES = [
    *((TOPIC_CONFIG, name) for name in TOPICS),
    *((GROUP_CONFIG, name) for name in GROUPS[:2]),
    *((BROKER_CONFIG, name) for name in ("", "1")),
]


class Case(NamedTuple):
    """`request(resources)` returns the request. The case runs in its first and last version, and in `also`."""

    api: str
    label: str
    request: Callable
    first: int = 0
    last: int = 1000
    also: tuple = ()

    def versions(self, advertised):
        versions = [version for version in advertised.get(self.api, ()) if self.first <= version <= self.last]
        return sorted({*versions[:1], *versions[-1:], *self.also})


CASES = []


def case(api, request, label="", **versions):
    """Adds a case. `request` is a request, or a function that builds one from the `Resources`."""
    CASES.append(Case(api, label, request if callable(request) else lambda _: request, **versions))


def by_name(name_field, **fields):
    return [{name_field: name, **fields} for name in TOPICS]


def by_name_or_id(resources, name_field="name", **fields):
    """Returns entries that are valid in all versions. The missing topics get unknown IDs."""
    ids = [resources.topic_ids[TOPICS[0]], resources.topic_ids[TOPICS[1]], UNKNOWN_ID, b"\x08" * 16]
    return [{**entry, "topic_id": topic_id} for entry, topic_id in zip(by_name(name_field, **fields), ids)]


def add_record_cases():
    def produce(transactional_id, acks=1, **fields):
        data = [{"index": 0, "records": batches.valid_batch(**fields)}]
        request = {"transactional_id": transactional_id, "acks": acks, "timeout_ms": 10_000}
        return lambda resources: {**request, "topic_data": by_name_or_id(resources, partition_data=data)}

    def fetch(**fields):
        partitions = [{"partition": 0, "partition_max_bytes": 1}]
        return lambda resources: {"topics": by_name_or_id(resources, "topic", partitions=partitions), **fields}

    in_transaction = {"attributes": batches.TRANSACTIONAL, "producer": 1 << 40, "epoch": 0, "sequence": 0}
    case("Produce", produce(None), first=3)
    case("Produce", produce(TRANSACTION, **in_transaction), "transactional", first=3)
    case("Produce", produce(None, **in_transaction), "transactional without an ID", first=13)
    case("Produce", produce(f"{OTHER}transaction"), "only an ID", first=13)
    no_acks = produce(None, acks=0)
    case("Produce", lambda it: no_acks(it) | {"topic_data": no_acks(it)["topic_data"][:1]}, "acks=0", first=13)
    case("Fetch", fetch())
    case("Fetch", fetch(replica_id=7, replica_state={"replica_id": 7}), "as replica")
    case("Fetch", fetch(replica_id=-2, replica_state={"replica_id": -2}), "as debugger")
    latest = by_name("name", partitions=[{"timestamp": -1}])
    case("ListOffsets", {"replica_id": -1, "topics": latest})
    case("ListOffsets", {"replica_id": -2, "topics": latest}, "as replica", first=11)
    case("OffsetForLeaderEpoch", {"topics": by_name("topic", partitions=[{"partition": 0}])})
    case("DeleteRecords", {"topics": by_name("name", partitions=[{"offset": 0}]), "timeout_ms": 10_000})
    case("DescribeProducers", {"topics": [{"name": name, "partition_indexes": [0]} for name in [*TOPICS, "a b"]]})


def add_metadata_cases():
    operations = {"include_cluster_authorized_operations": True, "include_topic_authorized_operations": True}

    def create(resources):
        names = [*TOPICS[:2], resources.new_name(OWN), resources.new_name(OTHER)]
        return {"topics": [{"name": name} for name in names], "allow_auto_topic_creation": True}

    def by_id(resources):
        return {"topics": [{**entry, "name": None} for entry in by_name_or_id(resources)], **operations}

    describe = {"topics": by_name("name"), "allow_auto_topic_creation": False, **operations}
    case("Metadata", describe, first=4, also=(10,))
    case("Metadata", create, "creation")
    case("Metadata", {"topics": [{"name": TOPICS[1]}]}, "only another topic", last=1)
    case("Metadata", by_id, "by ID", first=12)
    case("Metadata", {"topics": []}, "all topics", last=0)
    case("Metadata", {"topics": None, **operations}, "all topics", first=1)
    cursor = {"topic_name": TOPICS[1], "partition_index": 0}
    case("DescribeTopicPartitions", {"topics": by_name("name")})
    case("DescribeTopicPartitions", {"topics": by_name("name"), "cursor": cursor}, "with a cursor")
    case("DescribeTopicPartitions", {}, "all topics")
    case("DescribeTopicPartitions", {"response_partition_limit": 1, "cursor": cursor}, "one page of all topics")
    case("DescribeCluster", {"include_cluster_authorized_operations": True})
    case("ApiVersions", {"client_software_name": "test", "client_software_version": "1"})
    case("SaslHandshake", {"mechanism": "PLAIN"}, last=0)
    case("SaslAuthenticate", {})


def add_group_cases():
    for label, key_type, keys in [("group", 0, GROUPS), ("transaction", 1, TRANSACTIONS)]:
        case("FindCoordinator", {"key": keys[0], "key_type": key_type, "coordinator_keys": keys}, label, first=key_type)
    protocols = [{"name": "range", "metadata": b""}]
    case("JoinGroup", {"group_id": GROUP, "session_timeout_ms": 1, "protocol_type": "test", "protocols": protocols})
    case("SyncGroup", {**UNKNOWN_MEMBER, "protocol_type": "test", "protocol_name": "range"})
    case("SyncGroup", UNKNOWN_MEMBER, "without a protocol", first=5)
    case("Heartbeat", UNKNOWN_MEMBER)
    case("LeaveGroup", {"group_id": GROUP, "member_id": "unknown", "members": [{"member_id": "unknown"}]})
    case("DescribeGroups", {"groups": GROUPS, "include_authorized_operations": True})
    case("ListGroups", {})
    case("DeleteGroups", {"groups_names": GROUPS[1:]})
    heartbeat = {"group_id": CONSUMER_GROUP, "member_id": "unknown", "member_epoch": 7}
    case("ConsumerGroupHeartbeat", heartbeat)
    case("ConsumerGroupHeartbeat", {**heartbeat, "member_epoch": -7}, "invalid", first=1)
    for name in TOPICS:
        case("ConsumerGroupHeartbeat", {**heartbeat, "subscribed_topic_names": [TOPICS[0], name]}, name, first=1)
    case("ConsumerGroupDescribe", {"group_ids": GROUPS, "include_authorized_operations": True})


def add_share_and_streams_cases():
    def member(resources, **fields):
        topics = [{"topic_id": it["topic_id"], "partitions": [fields]} for it in by_name_or_id(resources)[:2]]
        return {"group_id": GROUP, "member_id": "unknown", "share_session_epoch": 7, "topics": topics}

    def state(resources):
        return {"group_id": GROUP, "topics": [{"topic_id": UNKNOWN_ID, "partitions": [{}]}]}

    heartbeat = {"group_id": GROUP, "member_id": "unknown", "member_epoch": 7}
    for name in TOPICS[:2]:
        case("ShareGroupHeartbeat", {**heartbeat, "subscribed_topic_names": [TOPICS[0], name]}, name)
        topology = {"subtopologies": [{"subtopology_id": "0", "source_topics": [name]}]}
        case("StreamsGroupHeartbeat", {**heartbeat, "topology": topology}, name)
    for api in ("ShareGroupDescribe", "StreamsGroupDescribe"):
        case(api, {"group_ids": GROUPS, "include_authorized_operations": True})
    for api in ("ShareFetch", "ShareAcknowledge"):
        case(api, member)
    for verb in ("Initialize", "Read", "Write", "Delete"):
        case(f"{verb}ShareGroupState", state)
    case("ReadShareGroupStateSummary", state)
    groups = [{"group_id": name, "topics": by_name("topic_name", partitions=[0])} for name in GROUPS[3:]]
    case("DescribeShareGroupOffsets", {"groups": groups})
    case("AlterShareGroupOffsets", {"group_id": GROUP, "topics": by_name("topic_name", partitions=[{}])})
    case("DeleteShareGroupOffsets", {"group_id": GROUP, "topics": by_name("topic_name")})


def add_offset_cases():
    def fetch(resources):
        groups = [{"group_id": name, "topics": by_name_or_id(resources, partition_indexes=[0])} for name in GROUPS[:2]]
        return {"group_id": GROUP, "topics": by_name("name", partition_indexes=[0]), "groups": groups}

    offsets = [{"committed_offset": 1}]
    case("OffsetCommit", lambda it: {"group_id": GROUP, "topics": by_name_or_id(it, partitions=offsets)})
    case("OffsetFetch", fetch, also=(2, 8))
    groups = [{"group_id": name} for name in GROUPS[:2]]
    case("OffsetFetch", {"group_id": GROUP, "groups": groups}, "all topics", first=2, also=(8,))
    case("OffsetDelete", {"group_id": GROUP, "topics": by_name("name", partitions=[{"partition_index": 1}])})
    commit = {"transactional_id": TRANSACTION, **UNKNOWN_PRODUCER, "group_id": GROUP}
    case("TxnOffsetCommit", lambda it: {**commit, "topics": by_name_or_id(it, partitions=offsets)})


def add_transaction_cases():
    producer = {"transactional_id": TRANSACTION, **UNKNOWN_PRODUCER}
    case("InitProducerId", {}, "idempotent")
    case("InitProducerId", {"transactional_id": TRANSACTION, "transaction_timeout_ms": -1}, "transactional")
    topics = by_name("name", partitions=[0])
    for label, listed in [("", topics), ("one topic", topics[:1])]:
        request = {f"v3_and_below_{name}": value for name, value in {**producer, "topics": listed}.items()}
        case("AddPartitionsToTxn", request, label, last=3)
    case("AddPartitionsToTxn", {"transactions": [{**producer, "topics": topics[:2]}]}, "from a broker", first=4)
    case("AddOffsetsToTxn", {**producer, "group_id": GROUP})
    case("EndTxn", producer)
    case("WriteTxnMarkers", {"markers": [{**UNKNOWN_PRODUCER, "topics": by_name("name", partition_indexes=[0])[2:]}]})
    case("DescribeTransactions", {"transactional_ids": TRANSACTIONS})
    case("ListTransactions", {})


def add_topic_admin_cases():
    def delete(resources):
        names = [topic.name for topic in resources.disposable] + TOPICS[2:]
        return {"topic_names": names, "topics": [{"name": name} for name in names], "timeout_ms": 10_000}

    def delete_by_id(resources):
        ids = [topic.id for topic in resources.disposable] + [UNKNOWN_ID]
        return {"topics": [{"topic_id": topic_id} for topic_id in ids], "timeout_ms": 10_000}

    validate = {"validate_only": True, "timeout_ms": 10_000}
    case("CreateTopics", {"topics": by_name("name", num_partitions=1, replication_factor=1), **validate})
    case("CreatePartitions", {"topics": by_name("name", count=3), **validate})
    case("DeleteTopics", delete)
    case("DeleteTopics", delete_by_id, "by ID", first=6)
    case("ElectLeaders", {"topic_partitions": by_name("topic", partitions=[0])})
    case("AlterPartitionReassignments", {"topics": by_name("name", partitions=[{"partition_index": 0}])})
    case("ListPartitionReassignments", {})
    case("DescribeLogDirs", {"topics": []})
    case("AlterReplicaLogDirs", {"dirs": [{"path": "/missing", "topics": by_name("name", partitions=[0])[:2]}]})


def add_config_cases():
    def entries(resources, **fields):
        return [{"resource_type": kind, "resource_name": name, **fields} for kind, name in resources]

    loggers = [(LOGGER_CONFIG, "1")]
    case("DescribeConfigs", {"resources": entries(CONFIG_RESOURCES + loggers, configuration_keys=["root"])})
    for api in ("AlterConfigs", "IncrementalAlterConfigs"):
        case(api, {"resources": entries(CONFIG_RESOURCES), "validate_only": True})
    level = [{"name": "root", "value": "INFO"}]
    case("IncrementalAlterConfigs", {"resources": entries(loggers, configs=level), "validate_only": True}, "loggers")
    case("ListConfigResources", {"resource_types": [BROKER_CONFIG]})


def add_cluster_admin_cases():
    acl = {"operation": OPERATIONS["Read"], "permission_type": ALLOW}
    acl_filter = {**acl, "resource_type_filter": RESOURCE_TYPES["Topic"], "resource_name_filter": "unused"}
    resource = {"resource_type": RESOURCE_TYPES["Group"], "resource_name": "unused", "resource_pattern_type": LITERAL}
    case("DescribeAcls", acl_filter)
    case("CreateAcls", {"creations": [{**acl, **resource, "principal": "User:unused", "host": "*"}]})
    case("DeleteAcls", {"filters": [acl_filter]})
    case("DescribeClientQuotas", {})
    quota = {"entity": [{"entity_type": "user"}], "ops": [{"key": "producer_byte_rate", "remove": True}]}
    case("AlterClientQuotas", {"entries": [quota], "validate_only": True})
    case("DescribeUserScramCredentials", {"users": [{"name": "unused"}]})
    case("AlterUserScramCredentials", {"deletions": [{"name": "unused", "mechanism": 1}]})
    case("DescribeQuorum", {"topics": [{"topic_name": "__cluster_metadata", "partitions": [{}]}]})
    update = {"feature": "unknown", "max_version_level": 1}
    case("UpdateFeatures", {"feature_updates": [update], "validate_only": True})
    case("UnregisterBroker", {"broker_id": 7})
    voter = {"cluster_id": "another", "voter_id": 7, "voter_directory_id": UNKNOWN_ID}
    case("AddRaftVoter", {**voter, "timeout_ms": 10_000})
    case("RemoveRaftVoter", voter)


add_record_cases()
add_metadata_cases()
add_group_cases()
add_share_and_streams_cases()
add_offset_cases()
add_transaction_cases()
add_topic_admin_cases()
add_config_cases()
add_cluster_admin_cases()

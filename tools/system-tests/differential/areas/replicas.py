"""The APIs of partitions, as leaders, followers and other brokers of a cluster handle them.

Most scenarios bring a partition into some state, and then `inspect` it through every broker.
"""

from differential.areas.configs import BROKER, BROKER_LOGGER, SET, TOPIC, alter_request, describe_request
from differential.areas.fetch import FetchSession, fetch_request, topic_entry
from differential.areas.producers import Producer, describe
from differential.cluster import BROKERS, PREFERRED, SETTLE_TIMEOUT, UNCLEAN
from differential.compare import ABSENT
from differential.normalize import listing, unordered
from differential.registry import Area
from differential.session import START_MS, has_no_errors
from support.protocol import batches
from support.protocol.client import EARLIEST, LATEST
from support.wait import wait_for

area = Area(is_clustered=True)

unordered("Metadata", "brokers")
unordered("DescribeCluster", "brokers")
unordered("Fetch", "node_endpoints")
unordered("Produce", "node_endpoints")
listing("ListPartitionReassignments", "topics")

OFFSETS, PRODUCED = r"topics\.partitions\.(offset|timestamp|leader_epoch)", r"responses\.partition_responses\."
area.deliberate("deleted-max-timestamp", "ListOffsets", OFFSETS, "deleted_.*: from [79]: timestamp -3", sakia=-1)
area.deliberate("negative-epoch", "ListOffsets|OffsetForLeaderEpoch", ".*error_code", "in epoch -2", sakia=74)
area.deliberate("deleted-stable-offset", "Fetch|ListOffsets", ".*offset", "transactions: from 7", kafka=6, sakia=7)
area.deliberate("offsets-of-failed-write", "Produce", PRODUCED + r"\w+_offset", "all replicas", sakia=-1)
area.deliberate("offsets-of-failed-write", "DeleteRecords", ".*low_watermark", "delete committed", sakia=-1)
area.deliberate("fetch-across-segments", "Fetch", "responses.partitions.records", "deleted_segments", kafka=ABSENT)
area.deliberate("moved-segments", "DescribeLogDirs", ".*partition_size", "moved_between", kafka=212, sakia=318)
area.deliberate("leaderless-replica", "Fetch|ListOffsets|.*Epoch|DescribeProducers", ".*code", "no leader", sakia=6)
area.deliberate("leaderless-replica", "DescribeLogDirs", "results.topics", "no leader", sakia=ABSENT)
area.deliberate("failed-replica", "DescribeTopicPartitions", ".*eligible_leader_replicas", "failed_log_dir", sakia=[])
area.deliberate("cancelled-order", "Metadata|DescribeTopicPartitions", ".*replica_nodes", "cancelled", sakia=[1, 2])
area.deliberate("completed-by-election", "ListPartitionReassignments", "topics", "unclean: ", sakia=ABSENT)

CONSUMER, DEBUGGER = -1, -2
DAY_MS = 86_400_000
# A delay after START_MS that no marker reaches, and that brokers still accept.
FUTURE_MS = 3_600_000
# The newest versions, in which `inspect` sends its requests.
FETCH, LIST_OFFSETS, PRODUCE = 18, 11, 13


def timed_batch(delay, **fields):
    """Returns three records whose timestamps start at START_MS plus `delay`, and grow by 1."""
    records = [batches.record(index, timestamp=index) for index in range(3)]
    return batches.batch(records, timestamp=START_MS + delay, max_timestamp=START_MS + delay + 2, **fields)


def filled_topic(session, *replicas, configs=None):
    """Returns a topic with the offsets 0 to 8 in three batches, of which the second has the largest timestamps."""
    topic = session.replicated_topic(*replicas, configs=configs)
    for delay in (0, 20, 10):
        session.at(replicas[0]).produce(topic, timed_batch(delay))
    session.settle(topic.name)
    return topic


def produce_request(topic, acks=-1, timeout_ms=30_000, records=None):
    data = [{"index": 0, "records": records or timed_batch(30)}]
    topics = [{"name": topic.name, "topic_id": topic.id, "partition_data": data}]
    return {"acks": acks, "timeout_ms": timeout_ms, "topic_data": topics}


def list_offsets_request(topic, timestamp, replica_id=CONSUMER, isolation_level=0, **fields):
    topics = [{"name": topic.name, "partitions": [{"timestamp": timestamp, **fields}]}]
    return {"replica_id": replica_id, "isolation_level": isolation_level, "topics": topics, "timeout_ms": 30_000}


def epoch_request(topic, epoch, replica_id=CONSUMER, **fields):
    topics = [{"topic": topic.name, "partitions": [{"leader_epoch": epoch, **fields}]}]
    return {"replica_id": replica_id, "topics": topics}


def deletion_request(topic, offset, timeout_ms=30_000):
    return {"topics": [{"name": topic.name, "partitions": [{"offset": offset}]}], "timeout_ms": timeout_ms}


def election_request(topic, election_type):
    return {"election_type": election_type, "topic_partitions": [{"topic": topic.name, "partitions": [0]}]}


def reassignment_request(topic, replicas, **fields):
    return {"topics": [{"name": topic.name, "partitions": [{"replicas": replicas}]}], **fields}


def log_dirs_request(topic):
    return {"topics": [{"topic": topic.name, "partitions": [0]}]}


def wait_for_size(session, topic, size, *brokers):
    def has_size(response):
        topics = [topic for result in response["results"] for topic in result["topics"]]
        return [partition["partition_size"] for topic in topics for partition in topic["partitions"]] == [size]

    for broker in brokers:
        session.at(broker).prepare("DescribeLogDirs", 5, log_dirs_request(topic), until=has_size)


def without_controller(response):
    """Kafka names a random broker as the controller."""
    return {**response, "controller_id": response.get("controller_id") in BROKERS}


def without_placement(response):
    """Each cluster chooses the log directory of a new replica by its own rule."""
    return {**response, "results": sorted(response["results"], key=lambda result: len(result["topics"]))}


def without_marker_time(response):
    partition = response["topics"][0]["partitions"][0]
    if START_MS + 1000 < partition["timestamp"] < START_MS + FUTURE_MS:
        partition["timestamp"] = "<set>"
    return response


def inspect_metadata(session, label, topic):
    topics = [{"name": topic.name}]
    request = {"topics": topics, "allow_auto_topic_creation": False}
    session.call_each(f"{label}: metadata", "Metadata", 13, request, without_controller)
    session.call(f"{label}: partitions", "DescribeTopicPartitions", 0, {"topics": topics})
    session.call(f"{label}: reassignments", "ListPartitionReassignments", 0, {"topics": None})


def inspect(session, label, topic, offsets=(0, 4, 9, 10)):
    """Sends every request that reads a partition to every running broker."""

    def call(case, *arguments):
        session.call_each(f"{label}: {case}", *arguments)

    inspect_metadata(session, label, topic)
    epoch = max((partition["leader_epoch"] for partition in session.partitions(topic.name)), default=0)
    call("producers", "DescribeProducers", 0, describe(topic))
    call("log dirs", "DescribeLogDirs", 5, log_dirs_request(topic), without_placement)
    for offset in offsets:
        entry = topic_entry(topic, {0: offset})
        call(f"offset {offset}", "Fetch", FETCH, fetch_request(entry))
        call(f"offset {offset}, committed", "Fetch", FETCH, fetch_request(entry, isolation_level=1))
        for last in range(epoch + 2):
            entry = topic_entry(topic, {0: offset}, last_fetched_epoch=last)
            call(f"offset {offset} after epoch {last}", "Fetch", FETCH, fetch_request(entry))
    timestamps = {str(special): special for special in range(-6, 1)}
    timestamps |= {f"start + {delay}": START_MS + delay for delay in (1, 11, 21, 22, 31, 99)}
    for name, timestamp in timestamps.items():
        for sender, fields in {
            "consumer": {},
            "committed": {"isolation_level": 1},
            "debugger": {"replica_id": DEBUGGER},
            "replica": {"replica_id": 2},
        }.items():
            request = list_offsets_request(topic, timestamp, **fields)
            call(f"timestamp {name}, {sender}", "ListOffsets", LIST_OFFSETS, request, without_marker_time)
    for other in range(-1, epoch + 2):
        call(f"end of epoch {other}", "OffsetForLeaderEpoch", 4, epoch_request(topic, other))
    for current in (-2, *range(epoch + 2)):
        fields = {"current_leader_epoch": current}
        call(f"fetch in epoch {current}", "Fetch", FETCH, fetch_request(topic_entry(topic, {0: 9}, **fields)))
        call(f"list in epoch {current}", "ListOffsets", LIST_OFFSETS, list_offsets_request(topic, LATEST, **fields))
        call(f"end in epoch {current}", "OffsetForLeaderEpoch", 4, epoch_request(topic, 0, **fields))


def write_elsewhere(session, label, topic, leader=None):
    """Sends every request that changes a partition to the running brokers other than its leader."""
    marker = {"producer_id": 7, "topics": [{"name": topic.name, "partition_indexes": [0]}]}
    for broker in set(session.running) - {leader}:
        for case, (api, version, request) in {
            "produce": ("Produce", PRODUCE, produce_request(topic)),
            "delete records": ("DeleteRecords", 2, deletion_request(topic, 1)),
            "delete negative offset": ("DeleteRecords", 2, deletion_request(topic, -2)),
            "marker": ("WriteTxnMarkers", 2, {"markers": [marker]}),
        }.items():
            session.at(broker).call(f"{label}: {case}, at broker {broker}", api, version, request)


@area.scenario("Produce")
def produce_to_each_role(session, version):
    topic = session.replicated_topic(1, 2)
    for acks in (-1, 1, 0):
        session.call_each(f"acks {acks}", "Produce", version, produce_request(topic, acks))
    for label, records in {"corrupt": timed_batch(0, crc=1), "wrong count": timed_batch(0, count=2)}.items():
        session.call_each(label, "Produce", version, produce_request(topic, records=records))


@area.scenario("Fetch")
def fetch_from_each_role(session, version):
    topic = filled_topic(session, 1, 2)
    for rack in ("", "az1", "az2", "az3", "unknown"):
        for offset in (0, 9, 10):
            request = fetch_request(topic_entry(topic, {0: offset}), rack_id=rack)
            session.call_each(f"rack {rack!r}, offset {offset}", "Fetch", version, request)
    request = fetch_request(topic_entry(topic, {0: 0}), replica_id=DEBUGGER, replica_state={"replica_id": DEBUGGER})
    session.call_each("debugger", "Fetch", version, request)


@area.scenario("Fetch", first=FETCH)
def fetch_session_follows_roles(session, version):
    topic = filled_topic(session, 1, 2)
    clients = {broker: FetchSession(session.at(broker), version) for broker in BROKERS}

    def fetch(label, *topics):
        session.settle(topic.name)
        for broker, client in clients.items():
            client.fetch(f"{label}, at broker {broker}", *topics)

    fetch("full", topic_entry(topic, {0: 9}))
    fetch("idle")
    waiting = fetch_request(topic_entry(topic, {0: 9}), max_wait_ms=60_000)
    finish = session.at(2).start("woken on the follower", "Fetch", version, waiting)
    session.produce(topic)
    finish()
    fetch("new records")
    fetch("caught up", topic_entry(topic, {0: 12}))
    session.prepare("DeleteRecords", 2, deletion_request(topic, 4))
    fetch("new log start offset")
    session.move(topic.name, 2, 3)
    fetch("moved")


@area.scenario("Fetch", first=FETCH)
def mixed_roles(session, version):
    topics = [filled_topic(session, *replicas) for replicas in ((1, 2), (2, 1), (2, 3), (3, 2))]
    entries = [topic_entry(topic, {0: 9}) for topic in topics]
    session.call("error ends the wait", "Fetch", version, fetch_request(*entries, max_wait_ms=60_000))
    request = fetch_request(*entries[:2], max_wait_ms=60_000, rack_id="az2")
    session.call("redirect ends the wait", "Fetch", version, request)
    data = [produce_request(topic)["topic_data"][0] for topic in topics]
    session.call("produce", "Produce", PRODUCE, {**produce_request(topics[0]), "topic_data": data})
    session.move(topics[3].name, 3, 1)
    session.prepare("AlterPartitionReassignments", 1, reassignment_request(topics[3], [1, 3]))
    session.settle(topics[3].name, replica_nodes=[1, 3])
    session.call("all preferred leaders", "ElectLeaders", 2, {"topic_partitions": None})


@area.scenario("DeleteTopics", first=6)
def deleted_topic(session, version):
    topic = filled_topic(session, 1, 2)
    session.at(3).call("delete", "DeleteTopics", version, {"topics": [{"name": topic.name}], "timeout_ms": 30_000})
    # Brokers apply changes in order.
    session.replicated_topic(1, 2, 3)
    inspect(session, "deleted", topic, offsets=(0,))
    write_elsewhere(session, "deleted", topic)
    created = session.replicated_topic(2, 3, name=topic.name)
    inspect(session, "created again", created, offsets=(0, 9))
    session.call_each("fetch by the old ID", "Fetch", FETCH, fetch_request(topic_entry(topic, {0: 0})))
    session.call_each("produce by the old ID", "Produce", PRODUCE, produce_request(topic))


@area.scenario("Produce", first=PRODUCE)
def idempotence_across_replicas(session, version):
    topic = session.replicated_topic(1, 2)
    producer = session.prepare("InitProducerId", 4, {"transaction_timeout_ms": 60_000}, until=has_no_errors)

    def produce(label, broker, sequence):
        records = timed_batch(sequence, producer=producer["producer_id"], epoch=0, sequence=sequence)
        session.at(broker).call(label, "Produce", version, produce_request(topic, records=records))

    for sequence in (0, 3, 6):
        produce(f"sequence {sequence}", 1, sequence)
    session.prepare("DeleteRecords", 2, deletion_request(topic, 4))
    produce("duplicate of deleted records", 1, 0)
    for leader in (2, 3):
        session.move(topic.name, leader, 1)
        session.call_each(f"leader {leader}: producers", "DescribeProducers", 0, describe(topic))
        for sequence in (6, 3, 20):
            produce(f"leader {leader}: sequence {sequence}", leader, sequence)


@area.scenario("DeleteRecords", first=2)
def deleted_segments(session, version):
    """Each batch has a segment of its own."""
    topic = filled_topic(session, 1, 2, configs={"internal.segment.bytes": 150})
    for offset in (3, 4, 6, 9):
        session.call(f"before {offset}", "DeleteRecords", version, deletion_request(topic, offset))
        wait_for_size(session, topic, max(3 - offset // 3, 1) * len(timed_batch(0)), 1, 2)
        session.settle(topic.name)
        inspect(session, f"from {offset}", topic, offsets=(offset - 1, offset))


@area.scenario("ListOffsets")
def list_offsets_of_each_role(session, version):
    topic = filled_topic(session, 1, 2)
    for replica_id in (CONSUMER, DEBUGGER, 2):
        for timestamp in (EARLIEST, LATEST, 0):
            request = list_offsets_request(topic, timestamp, replica_id)
            session.call_each(f"timestamp {timestamp} as {replica_id}", "ListOffsets", version, request)


@area.scenario("OffsetForLeaderEpoch")
def epochs_of_each_role(session, version):
    topic = filled_topic(session, 1, 2)
    for replica_id in (CONSUMER, DEBUGGER, 2):
        session.call_each(f"as {replica_id}", "OffsetForLeaderEpoch", version, epoch_request(topic, 0, replica_id))


@area.scenario("DeleteRecords", first=2)
def deleted_records(session, version):
    topic = filled_topic(session, 1, 2)
    inspect(session, "complete", topic)
    write_elsewhere(session, "complete", topic, leader=1)
    for offset in (1, 4, 5, 7, 9):
        session.call(f"before {offset}", "DeleteRecords", version, deletion_request(topic, offset))
        session.settle(topic.name)
        inspect(session, f"from {offset}", topic, offsets=(offset - 1, offset))
    session.call("again", "DeleteRecords", version, deletion_request(topic, 2))
    session.call("append", "Produce", PRODUCE, produce_request(topic))
    session.settle(topic.name)
    inspect(session, "appended", topic, offsets=(8, 9))


@area.scenario("DeleteRecords", first=2)
def deleted_records_on_a_new_replica(session, version):
    for offset in (4, 9):
        topic = filled_topic(session, 1, 2)
        session.prepare("DeleteRecords", version, deletion_request(topic, offset))
        session.move(topic.name, 3, 2)
        inspect(session, f"from {offset}", topic, offsets=(2, 3, 4, 9))
        session.at(3).call(f"from {offset}: delete all", "DeleteRecords", version, deletion_request(topic, -1))


@area.scenario("DeleteRecords", first=2)
def deleted_transactions(session, version):
    topic = session.replicated_topic(1, 2)
    aborted, committed, ongoing = (Producer(session, topic) for _ in range(3))
    aborted.write(0)
    committed.write(0)
    ongoing.write(0)
    aborted.write(1)
    aborted.end(committed=False)
    committed.end(committed=True)
    session.produce(topic, timed_batch(FUTURE_MS))
    for offset in (0, 1, 3, 7):
        session.call(f"before {offset}", "DeleteRecords", version, deletion_request(topic, offset))
        session.settle(topic.name)
        inspect(session, f"from {offset}", topic, offsets=(offset,))
    ongoing.produce("next batch", ongoing.batch(1))
    ongoing.end(committed=False)
    session.settle(topic.name)
    inspect(session, "ended", topic, offsets=(7,))


@area.scenario("ListOffsets", first=LIST_OFFSETS)
def expired_records(session, version):
    topic = session.replicated_topic(1, 2, configs={"retention.ms": -1})
    producer = session.prepare("InitProducerId", 4, {"transaction_timeout_ms": 60_000}, until=has_no_errors)
    header = {"producer": producer["producer_id"], "epoch": 0}
    session.produce(topic, timed_batch(-DAY_MS, sequence=0, **header))
    session.prepare("IncrementalAlterConfigs", 1, alter_request(TOPIC, topic.name, ("retention.ms", SET, "3600000")))

    def earliest():
        response = session.prepare("ListOffsets", version, list_offsets_request(topic, EARLIEST))
        return response["topics"][0]["partitions"][0]["offset"]

    wait_for("the records to expire", lambda: earliest() == 3, SETTLE_TIMEOUT)
    session.settle(topic.name)
    wait_for_size(session, topic, 0, 1, 2)
    inspect(session, "expired", topic, offsets=(0, 3))
    for label, sequence in {"gap": 7, "next batch": 3}.items():
        session.call(
            label, "Produce", PRODUCE, produce_request(topic, records=timed_batch(0, sequence=sequence, **header))
        )


@area.scenario("ElectLeaders", first=2)
def changed_leaders(session, version):
    topic = filled_topic(session, 1, 2)
    session.call("not needed", "ElectLeaders", version, election_request(topic, PREFERRED))
    session.call("unclean, not needed", "ElectLeaders", version, election_request(topic, UNCLEAN))
    session.call("reorder", "AlterPartitionReassignments", 1, reassignment_request(topic, [2, 1]))
    session.settle(topic.name, replica_nodes=[2, 1])
    inspect_metadata(session, "reordered", topic)
    session.at(3).call("preferred", "ElectLeaders", version, election_request(topic, PREFERRED))
    session.settle(topic.name, leader_id=2)
    inspect(session, "empty epoch", topic)
    write_elsewhere(session, "empty epoch", topic, leader=2)
    session.move(topic.name, 1, 2)
    session.produce(topic, timed_batch(30))
    session.move(topic.name, 2, 1)
    inspect(session, "three changes", topic, offsets=(0, 9, 10, 12))
    session.at(2).call("delete an epoch", "DeleteRecords", 2, deletion_request(topic, 10))
    session.settle(topic.name)
    inspect(session, "deleted epoch", topic, offsets=(9, 10, 12))


@area.scenario("AlterPartitionReassignments", first=1)
def reassigned_replicas(session, version):
    topic = filled_topic(session, 1, 2)
    for label, replicas in {"duplicate": [1, 1], "empty": [], "other factor": [1, 2, 3]}.items():
        request = reassignment_request(topic, replicas, allow_replication_factor_change=False)
        session.call(label, "AlterPartitionReassignments", version, request)
    for label, replicas, leader in (
        ("added", [1, 2, 3], 1),
        ("follower removed", [1, 3], 1),
        ("follower replaced", [1, 2], 1),
        ("leader replaced", [3, 2], 3),
        ("leader removed", [2], 2),
    ):
        session.call(label, "AlterPartitionReassignments", version, reassignment_request(topic, replicas))
        session.settle(topic.name, replica_nodes=replicas, isr_nodes=sorted(replicas), leader_id=leader)
        inspect_metadata(session, label, topic)
    inspect(session, "moved", topic)
    write_elsewhere(session, "moved", topic, leader=2)


@area.scenario("Produce", first=PRODUCE)
def lagging_follower(session, version):
    topic = filled_topic(session, 1, 2, 3)
    with session.paused(3):
        session.call("leader only", "Produce", version, produce_request(topic, acks=1))
        session.call("all replicas", "Produce", version, produce_request(topic, timeout_ms=200))
        # Broker 2 must have the uncommitted records before it is inspected.
        wait_for_size(session, topic, 5 * len(timed_batch(0)), 2)
        inspect(session, "uncommitted", topic, offsets=(6, 9, 10, 15, 16))
        for rack in ("az2", "az3"):
            for offset in (9, 12):
                request = fetch_request(topic_entry(topic, {0: offset}), rack_id=rack)
                session.call(f"rack {rack}, offset {offset}", "Fetch", FETCH, request)
        session.call("delete uncommitted", "DeleteRecords", 2, deletion_request(topic, 10))
        session.call("delete committed", "DeleteRecords", 2, deletion_request(topic, 4, timeout_ms=200))
        session.call("earliest", "ListOffsets", LIST_OFFSETS, list_offsets_request(topic, EARLIEST))


@area.scenario("AlterReplicaLogDirs", first=2)
def moved_between_log_dirs(session, version):
    topic = filled_topic(session, 1, 2)
    session.prepare("DeleteRecords", 2, deletion_request(topic, 4))
    for broker in BROKERS:
        at_broker = session.at(broker)
        paths = at_broker.log_dirs()
        for name, path in {"first": paths[0], "second": paths[1], "unknown": "/unknown", "relative": "second"}.items():
            label = f"{name} directory, at broker {broker}"
            at_broker.call(label, "AlterReplicaLogDirs", version, move_request(topic, path))
            if path in paths and broker != 3:
                at_broker.call(f"{label}: log dirs", "DescribeLogDirs", 5, log_dirs_request(topic), is_only_in(path))
    session.settle(topic.name)
    inspect(session, "moved", topic)
    # Broker 3 has remembered the directory in which to create the replica.
    session.move(topic.name, 1, 3)
    session.at(3).call("new replica", "DescribeLogDirs", 5, log_dirs_request(topic))


@area.scenario("DescribeLogDirs", first=5)
def failed_log_dir(session, version):
    topics = {"offline": filled_topic(session, 3), "failed over": filled_topic(session, 3, 1)}
    topics["follower"] = filled_topic(session, 1, 3)
    broker = session.at(3)
    first, second = broker.log_dirs()
    for topic in topics.values():
        broker.prepare("AlterReplicaLogDirs", 2, move_request(topic, second))
        broker.prepare("DescribeLogDirs", version, log_dirs_request(topic), until=is_only_in(second))
    with session.failed_log_dir(3):
        # The broker notices the failure when it writes the new log start offset.
        broker.prepare("DeleteRecords", 2, deletion_request(topics["offline"], 1))
        for label, topic in topics.items():
            session.settle(topic.name, offline_replicas=[3], leader_id=-1 if label == "offline" else 1)
            inspect(session, label, topic, offsets=(4,))
            write_elsewhere(session, label, topic, leader=None if label == "offline" else 1)
            for name, path in {"healthy": first, "failed": second}.items():
                broker.call(f"{label}: move to the {name} one", "AlterReplicaLogDirs", 2, move_request(topic, path))
        inspect(session, "new", filled_topic(session, 3, 1), offsets=(4,))


def move_request(topic, path):
    return {"dirs": [{"path": path, "topics": [{"name": topic.name, "partitions": [0, 1]}]}]}


def is_only_in(path):
    def check(response):
        found = [(result["log_dir"], topic) for result in response["results"] for topic in result["topics"]]
        return [log_dir for log_dir, _ in found] == [path] and not found[0][1]["partitions"][0]["is_future_key"]

    return check


@area.scenario("DescribeConfigs", first=4)
def configs_of_other_brokers(session, version):
    key = "log.cleaner.backoff.ms"
    for name in ("2", "7", ""):
        request = describe_request(BROKER, name, ["broker.rack", "node.id", key])
        session.call_each(f"broker {name!r}", "DescribeConfigs", version, request)
        request = alter_request(BROKER, name, (key, SET, "1000"), validate_only=True)
        session.call_each(f"alter broker {name!r}", "IncrementalAlterConfigs", 1, request)
    session.call("loggers", "DescribeConfigs", version, describe_request(BROKER_LOGGER, "2"))
    request = alter_request(BROKER_LOGGER, "2", ("root", SET, "INFO"), validate_only=True)
    session.call("alter loggers", "IncrementalAlterConfigs", 1, request)
    topic = session.replicated_topic(1, 2, configs={"min.insync.replicas": 2})
    session.call_each("topic", "DescribeConfigs", version, describe_request(TOPIC, topic.name, ["min.insync.replicas"]))
    session.call_each("resources", "ListConfigResources", 1, {"resource_types": [BROKER, BROKER_LOGGER]})


def create_topics(session, label):
    """Validates new topics and partitions, whose replicas depend on the live brokers."""

    def view(response):
        return {"topics": [{**topic, "configs": None, "topic_id": None} for topic in response["topics"]]}

    entries = {f"factor {factor}": {"num_partitions": 1, "replication_factor": factor} for factor in (-1, 3, 4)}
    for replicas in ([[3]], [[3, 1]], [[1, 1]], [[1, 4]], [[1], [1, 2]]):
        assignments = [{"partition_index": index, "broker_ids": ids} for index, ids in enumerate(replicas)]
        entries[f"replicas {replicas}"] = {"num_partitions": -1, "replication_factor": -1, "assignments": assignments}
    for case, entry in entries.items():
        request = {"topics": [{"name": session.name(), **entry}], "validate_only": True}
        session.call(f"{label}: create with {case}", "CreateTopics", 7, request, view=view)
    topic = session.replicated_topic(1)
    for replicas in ([3], [2], [1, 2], [4]):
        entry = {"name": topic.name, "count": 2, "assignments": [{"broker_ids": replicas}]}
        request = {"topics": [entry], "timeout_ms": 30_000, "validate_only": True}
        session.call(f"{label}: add a partition on {replicas}", "CreatePartitions", 3, request)


@area.scenario("CreateTopics", first=7)
def replica_assignments(session, version):
    create_topics(session, "all brokers")
    topic = session.replicated_topic(1, 2, configs={"min.insync.replicas": 3})
    session.call("minimum above the replication factor", "Produce", PRODUCE, produce_request(topic))


@area.scenario("Metadata", first=13)
def stopped_broker(session, version):
    strict = {"min.insync.replicas": 2}
    offline, unclean = filled_topic(session, 3), filled_topic(session, 3)
    failed_over, shrunk = filled_topic(session, 3, 2), filled_topic(session, 1, 3, 2, configs=strict)
    below_minimum, reassigned = filled_topic(session, 1, 3, configs=strict), filled_topic(session, 1, 2)
    topics = {"offline": offline, "failed over": failed_over, "shrunk": shrunk, "below minimum": below_minimum}
    with session.stopped(3):
        for topic, expected in (
            (offline, {"leader_id": -1}),
            (failed_over, {"isr_nodes": [2]}),
            (shrunk, {"isr_nodes": [1, 2]}),
            (below_minimum, {"isr_nodes": [1]}),
        ):
            session.settle(topic.name, **expected)
        for fenced in (False, True):
            request = {"include_fenced_brokers": fenced}
            session.call(f"cluster, fenced {fenced}", "DescribeCluster", 2, request, view=without_controller)
        for old in range(version):
            request = {"topics": [{"name": topic.name} for topic in topics.values()]}
            session.call(f"version {old}", "Metadata", old, request, view=without_controller)
        create_topics(session, "stopped")
        write_elsewhere(session, "offline", offline)
        for label, topic in topics.items():
            for acks in (-1, 1):
                session.call(f"{label}: acks {acks}", "Produce", PRODUCE, produce_request(topic, acks))
            # This commits the batch that was written with acks=1, which the inspection would otherwise race against.
            if label in ("failed over", "shrunk"):
                session.at(session.partitions(topic.name)[0]["leader_id"]).produce(topic)
            session.call(f"{label}: delete records", "DeleteRecords", 2, deletion_request(topic, 4))
            for election_type in (PREFERRED, UNCLEAN):
                session.call(
                    f"{label}: election {election_type}", "ElectLeaders", 2, election_request(topic, election_type)
                )
            session.settle(topic.name)
            inspect(session, label, topic, offsets=(4, 9, 12))
            request = fetch_request(topic_entry(topic, {0: 4}), rack_id="az3")
            session.call(f"{label}: rack of the stopped broker", "Fetch", FETCH, request)
        reassign_to_stopped_broker(session, reassigned)
        elect_empty_replica(session, unclean)
    session.settle(unclean.name, isr_nodes=[2, 3])
    for label, topic in topics.items():
        replicas = session.partitions(topic.name)[0]["replica_nodes"]
        session.settle(topic.name, isr_nodes=sorted(replicas))
        inspect(session, f"{label}, restarted", topic, offsets=(3, 4, 12))


def reassign_to_stopped_broker(session, topic):
    for label, target, replicas in (
        ("waits", [3, 1], [3, 1, 2]),
        ("changed", [2, 3], [2, 3, 1]),
        ("cancelled", None, None),
    ):
        session.call(f"reassignment {label}", "AlterPartitionReassignments", 1, reassignment_request(topic, target))
        session.settle(topic.name, **({"replica_nodes": replicas} if replicas else {"offline_replicas": []}))
        inspect_metadata(session, f"reassignment {label}", topic)


def elect_empty_replica(session, topic):
    session.call("unclean: reassign", "AlterPartitionReassignments", 1, reassignment_request(topic, [3, 2]))
    session.settle(topic.name, replica_nodes=[3, 2])
    inspect(session, "no leader", topic, offsets=(0,))
    session.call("unclean: elect", "ElectLeaders", 2, election_request(topic, UNCLEAN))
    session.settle(topic.name, leader_id=2)
    inspect(session, "unclean", topic, offsets=(0, 9))

"""Records a cluster at the latest format level of the binary in SAKIA_BIN_DIR.

In the directory of the integration tests, run `python -m recordings.record LEVEL`. First extend `populate` so that it
writes the formats that the level adds, and add them to `EXPECTED_FILES`. Then add the archive to SHA256SUMS.
"""

import itertools
import json
import shutil
import sys
import tarfile

from confluent_kafka import Producer, TopicPartition

from differential.areas import share_groups, streams_groups
from differential.session import Topic, has_no_errors
from recordings import CONTENTS_FILE, DIRECTORY, GROUP, OPEN_TRANSACTION, PASSWORD, RecordedCluster, checked
from support.confluent import first_offset, open_consumer, poll_until
from support.environment import data_root
from support.sandbox import Sandbox
from support.wait import wait_for

# The metadata keeps these addresses until the nodes have registered again, so they must not be those of any test.
BASE_PORT = 7000
SEGMENTS = {"internal.segment.bytes": 4000, "index.interval.bytes": 500}
TIERED = {**SEGMENTS, "remote.storage.enable": "true", "local.retention.bytes": 1}
OBJECT_ACK = {**TIERED, "remote.wal.ack": "object", "remote.wal.compression.type": "zstd"}
EXPECTED_FILES = [
    "node-3/__cluster_metadata-0/snapshot-*",
    "node-3/__cluster_metadata-0/*.log",
    "node-2/.kafka_cleanshutdown",
    "node-1/__share_group_state-0/*.log",
    "node-1/journal.*/*.journal",
    "node-1/compacted-0/cleaner-checkpoint",
    *(f"node-1/local-0/*.{extension}" for extension in ("log", "index", "timeindex", "txnindex", "snapshot")),
    "bucket/tiered/*/*/0/*/=contents",
    "bucket/wal/*/wal/1/*/=*",
    "bucket/wal/*/gapless/1/*/=checkpoint-*",
    *(f"bucket/wal/backups/*/*/{kind}/*" for kind in ("metadata", "offsets", "shares", "plans", "seeds")),
    "bucket/tiered/backups/*/*/logs/*",
]
TIMESTAMPS_MS = itertools.count(1_700_000_000_000, 1000)


def create_topic(cluster, topic, assignments, config=None):
    with cluster.connect() as client:
        # A broker rejects `remote.wal.ack=object` until it has checked its bucket.
        wait_for(f"topic {topic}", lambda: client.create_topic(topic, assignments, config)[0] == 0, 30)
    cluster.wait_for_topic(topic, len(assignments))


def new_producer(cluster, config=None):
    return Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, **(config or {})})


def send(producer, topic, label, batches, partition=0):
    """Sends batches of five records, with keys that repeat in each batch."""
    errors = []
    for batch in range(batches):
        for index in range(5):
            record = {"key": f"{label} {index}", "value": f"{label} {batch} " * 5, "headers": [("index", str(index))]}
            report = {"on_delivery": lambda error, _: errors.append(error)}
            producer.produce(topic, partition=partition, timestamp=next(TIMESTAMPS_MS), **record, **report)
        assert producer.flush(60) == 0 and not any(errors), errors


def begin_transaction(cluster, transactional_id):
    producer = new_producer(cluster, {"transactional.id": transactional_id, "transaction.timeout.ms": 900_000})
    producer.init_transactions(60)
    producer.begin_transaction()
    return producer


def send_transactions(cluster, topic, partition=0):
    """Interleaves an aborted and a committed transaction, which span several segments."""
    aborted, committed = begin_transaction(cluster, "aborted"), begin_transaction(cluster, "committed")
    for _ in range(3):
        send(aborted, topic, "aborted", 4, partition)
        send(committed, topic, "committed", 4, partition)
    aborted.abort_transaction(60)
    committed.commit_transaction(60)
    send(new_producer(cluster, {"compression.type": "lz4"}), topic, "compressed", 4, partition)


def wait_until_first_segment_is_only_remote(cluster, topic):
    wait_for(f"{topic} to be tiered", lambda: int(cluster.segments(1, topic)[0].stem) > 0, 60, IndexError)


def wait_for_backups(cluster, brokers):
    """A writer looks for changes once a second, so the age must stay at 0 for longer than that."""
    quiet_polls = 0

    def is_current():
        nonlocal quiet_polls
        quiet_polls = quiet_polls + 1 if cluster.metric("sakia_backup_age_seconds", brokers) == 0 else 0
        return quiet_polls > 50

    wait_for("the backups to be current", is_current, 60)


def coordinator_of(cluster, group):
    def find():
        with cluster.connect() as client:
            found = client.call("FindCoordinator", 3, key=group)
        return found["error"] == 0 and found["node"]

    return wait_for("the coordinator", find, 30)


def start_queue(cluster, group, topic):
    """Leaves records of partition 1 in each state that a share group stores."""
    with cluster.session(coordinator_of(cluster, group)) as session:
        reset = {"group_id": group, "topics": [{"topic_name": topic, "partitions": [{"partition_index": 1}]}]}
        response = session.prepare("AlterShareGroupOffsets", 0, reset, until=has_no_errors)
    topic = Topic(topic, response["responses"][0]["topic_id"])
    types = [share_groups.ACCEPT, share_groups.RELEASE, share_groups.ACCEPT, share_groups.REJECT]
    requests = {
        "ShareFetch": share_groups.fetch(group, topic, max_records=4, share_acquire_mode=1, max_wait_ms=10_000),
        "ShareAcknowledge": share_groups.acknowledgement(group, topic, share_groups.FINAL_EPOCH, (0, 3, *types)),
    }
    with cluster.session(1) as session:
        for api, request in requests.items():
            request["topics"][0]["partitions"][0]["partition_index"] = 1
            response = session.prepare(api, 2, request)
            assert has_no_errors(response), response


def populate(cluster, name):
    """Adds one of everything that a restore keeps."""
    password = cluster.sandbox.path / "password"
    password.write_text(PASSWORD)
    cluster.admin("user", "create", name, "--password-file", password)
    cluster.admin("acl", "create", "--principal", name, "--consumer", "--topic", name, "--group", name, "--prefixed")
    cluster.admin("acl", "create", "--principal", name, "--deny", "--operation", "delete", "--topic", "local")
    cluster.admin("quota", "set", "--user", name, "--client-id", "application", "--producer-byte-rate", "10MB/s")
    create_topic(cluster, f"{name}-tiered", [[1, 2]], TIERED)
    create_topic(cluster, f"{name}-object", [[1], [1]], OBJECT_ACK)
    for topic, partition in ((f"{name}-tiered", 0), (f"{name}-object", 0), (f"{name}-object", 1)):
        send_transactions(cluster, topic, partition)
        wait_until_first_segment_is_only_remote(cluster, topic)
    with open_consumer(cluster.bootstrap, name) as consumer:
        consumer.commit(offsets=[TopicPartition(f"{name}-object", 1, 17, "metadata")], asynchronous=False)
    start_queue(cluster, f"{name}-queue", f"{name}-object")


def populate_disks(cluster):
    """Adds the topics that exist only on the brokers' disks."""
    producer = new_producer(cluster)
    create_topic(cluster, "deleted", [[1]])
    cluster.admin("topic", "delete", "deleted", "--yes")
    create_topic(cluster, "local", [[1], [2]], SEGMENTS)
    create_topic(cluster, "trimmed", [[1, 2]], SEGMENTS)
    for topic, partition in (("local", 0), ("local", 1), ("trimmed", 0)):
        send_transactions(cluster, topic, partition)
    cluster.admin("topic", "trim", "trimmed", "--before", 50, "--yes")
    create_topic(cluster, "journal", [[1]])
    create_topic(cluster, "moved", [[2]])
    send(producer, "moved", "moved", 2)
    with cluster.connect() as client:
        move = {"name": "moved", "partitions": [{"index": 0, "replicas": [1]}]}
        checked(client.call("AlterPartitionReassignments", 0, timeout=10_000, topics=[move]))
    cluster.wait_for_isr(["moved"], [1])
    cluster.admin("topic", "alter", "moved", "--partitions", 2)
    compacted = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0, "internal.segment.bytes": 700}
    create_topic(cluster, "compacted", [[1]], compacted)
    # Each batch fills a segment. No key is left twice, so that further compaction changes nothing.
    send(producer, "compacted", "overwritten", 4)
    send(producer, "compacted", "active", 1)
    wait_for("the compaction", lambda: first_offset(cluster.bootstrap, "compacted") == 15, 60)


def join_groups(cluster):
    """Leaves a member in a group of each protocol."""
    for protocol, config in (("classic", {"session.timeout.ms": 300_000}), ("consumer", {})):
        config = {"group.protocol": protocol, **config}
        consumer = cluster.sandbox.enter(open_consumer(cluster.bootstrap, protocol, config))
        consumer.subscribe(["logged-object"])
        list(poll_until(consumer, consumer.assignment, 60))
        consumer.commit(offsets=[TopicPartition("logged-object", 0, 42)], asynchronous=False)
    with cluster.session(coordinator_of(cluster, "logged-queue")) as session:
        share_groups.wait_for_partitions(session, share_groups.heartbeat("logged-queue", "restored-object"), count=2)
    cluster.admin("config", "alter", "--group", "streams", "streams.num.standby.replicas=1")
    with cluster.session(coordinator_of(cluster, "streams")) as session:
        changelogs = [{"name": "changelog", "topic_configs": [{"key": "retention.ms", "value": "-1"}]}]
        join = streams_groups.join_request("streams", "logged-object", state_changelog_topics=changelogs)
        details = {"user_endpoint": {"host": "a", "port": 80}, "client_tags": [{"key": "zone", "value": "1"}]}
        member = streams_groups.joined(session, join | details | {"instance_id": "static"})
        commit = {"group_id": "streams", "member_id": "a", "generation_id_or_member_epoch": member["member_epoch"]}
        commit["topics"] = [{"name": "logged-object", "partitions": [{"committed_offset": 42}]}]
        session.prepare("OffsetCommit", 9, commit, until=has_no_errors)


def record(cluster):
    """Leaves the recording in the data directory of the cluster."""
    for store in ("wal", "tiered"):
        (cluster.data_dir / "bucket" / store).mkdir(parents=True)
    # A restore is the quick way to a snapshot of the metadata log, and it leaves seals, a plan and seeds.
    cluster.start_all()
    populate(cluster, "restored")
    wait_for_backups(cluster, cluster.brokers)
    for node in cluster.nodes:
        cluster.kill(node)
        shutil.rmtree(cluster.log_dir(node))
    cluster.restore()
    cluster.start_all()

    populate(cluster, "logged")
    populate_disks(cluster)
    join_groups(cluster)
    cluster.admin("config", "alter", "--cluster", "log.cleaner.delete.retention.ms=123456")
    cluster.admin("config", "alter", "--broker", 1, "max.connections.per.ip=1234")
    with cluster.connect() as client:
        configs = [{"name": "consumer.heartbeat.interval.ms", "value": "6000"}]
        client.call("IncrementalAlterConfigs", 1, resources=[{"type": GROUP, "name": "consumer", "configs": configs}])
    cluster.admin("config", "alter", "local", "max.message.bytes=500000")
    checkpoints = "bucket/wal/*/gapless/1/*/=checkpoint-*"
    earlier = set(cluster.data_dir.glob(checkpoints))
    send(new_producer(cluster), "logged-object", "before the checkpoint", 1, partition=1)
    wait_for("a WAL checkpoint", lambda: set(cluster.data_dir.glob(checkpoints)) - earlier, 30)
    send(new_producer(cluster), "logged-object", "after the checkpoint", 1, partition=1)
    transaction = begin_transaction(cluster, OPEN_TRANSACTION)
    for topic in ("local", "logged-object"):
        send(transaction, topic, "open", 1)
    contents = cluster.contents()

    cluster.stop_node(2)
    wait_for_backups(cluster, [1])
    send(new_producer(cluster), "journal", "only in the journal", 2)
    contents["logs"] |= cluster.logs([("journal", 0)])
    for node in cluster.nodes:
        cluster.processes[node].popen.kill()
    for node in cluster.nodes:
        cluster.kill(node)
    written = b"".join(path.read_bytes() for path in cluster.segments(1, "journal"))
    assert b"only in the journal" not in written, "the kill came too late; repeat the recording on an idle machine"
    shutil.rmtree(cluster.log_dir(1) / "logged-object-1")
    (cluster.data_dir / CONTENTS_FILE).write_text(json.dumps(contents, indent=1, sort_keys=True))


def pack(directory, archive_path):
    for pattern in EXPECTED_FILES:
        assert any(directory.glob(pattern)), f"the recording has no {pattern}"
    for path in filter(lambda path: path.is_file(), directory.rglob("*")):
        assert bytes(directory.parent) not in path.read_bytes(), f"{path} contains a path of this machine"

    def anonymize(member):
        member.uid = member.gid = member.mtime = 0
        member.uname = member.gname = ""
        return member

    with tarfile.open(archive_path, "x:xz") as archive:
        archive.add(directory, ".", filter=anonymize)


if __name__ == "__main__":
    with Sandbox(data_root(prefer_memory=False), "recording", seed=0) as sandbox:
        cluster = RecordedCluster(sandbox)
        cluster.base_port = BASE_PORT
        record(cluster)
        pack(cluster.data_dir, DIRECTORY / f"level-{int(sys.argv[1])}.tar.xz")

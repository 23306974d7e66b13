"""The recorded clusters that every later release must open (docs/design/formats.md).

`level-N.tar.xz` has the directories of three nodes, their file store, and `contents.json`, which is what
`RecordedCluster.contents` returned for the cluster. `level-1-early.tar.xz` has the early layouts of level 1. Never
change or replace an archive; `SHA256SUMS` lists them all.
"""

import contextlib
import functools
import hashlib
import json
import subprocess
import time
from pathlib import Path

from confluent_kafka import OFFSET_BEGINNING, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from differential.session import Session
from support.cluster import CONTROLLER, RemoteWalCluster
from support.confluent import open_consumer
from support.environment import require_program
from support.wait import eventually, wait_for

DIRECTORY = Path(__file__).parent
RECORDINGS = sorted(path.name.removesuffix(".tar.xz") for path in DIRECTORY.glob("*.tar.xz"))
CONTENTS_FILE = "contents.json"
TIMEOUT = 60
# The metadata contains the URLs, so they must be the same wherever the archive is unpacked.
WAL_URL = "file:///proc/self/cwd/bucket/wal"
TIERED_URL = "file:///proc/self/cwd/bucket/tiered"
PASSWORD = "recorded-password"
SCRAM_MODULE = "org.apache.kafka.common.security.scram.ScramLoginModule"
OPEN_TRANSACTION = "open"
# The resource types of DescribeConfigs.
TOPIC, BROKER, GROUP = 2, 4, 32
# The sources of the values that were set for a resource of each type. A broker also has those of the cluster.
DYNAMIC_SOURCES = {TOPIC: [1], BROKER: [2, 3], GROUP: [8]}
SCRAM_MECHANISMS = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}
# Matches any resource type, pattern type, operation or permission of an ACL.
ANY = 1

CONFIG = {
    # Nothing that is compared may expire, however old the recording is.
    "log.retention.ms": -1,
    "offsets.retention.minutes": 2**31 - 1,
    "remote.wal.retention.ms": 2**50,
    "group.consumer.session.timeout.ms": 600_000,
    "group.consumer.max.session.timeout.ms": 600_000,
    "group.share.session.timeout.ms": 600_000,
    "group.share.max.session.timeout.ms": 600_000,
    "group.streams.session.timeout.ms": 600_000,
    "group.streams.max.session.timeout.ms": 600_000,
    "offsets.topic.num.partitions": 2,
    "share.coordinator.state.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
    "remote.log.metadata.topic.num.partitions": 1,
    "remote.log.metadata.topic.replication.factor": 2,
    "remote.log.storage.system.enable": "true",
    "remote.log.storage.url": TIERED_URL,
    "remote.log.manager.task.interval.ms": 200,
    "log.retention.check.interval.ms": 200,
    "log.cleaner.backoff.ms": 200,
    "backup.interval.ms": 500,
    "remote.wal.object.allow.zonal": "true",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SCRAM:SASL_PLAINTEXT",
    "sasl.enabled.mechanisms": "SCRAM-SHA-256,SCRAM-SHA-512",
    "listener.name.scram.scram-sha-256.sasl.jaas.config": f"{SCRAM_MODULE} required;",
    "listener.name.scram.scram-sha-512.sasl.jaas.config": f"{SCRAM_MODULE} required;",
}


def checked(response):
    assert response["error"] == 0, response
    return response


def digest(messages):
    """Returns the first and the last offset, the number of records and a hash of all their fields."""
    fields = [(m.offset(), m.leader_epoch(), m.timestamp(), m.key(), m.value(), m.headers()) for m in messages]
    offsets = f"{fields[0][0]}..={fields[-1][0]}" if fields else "empty"
    return f"{offsets}, {len(fields)} records, {hashlib.sha256(repr(fields).encode()).hexdigest()[:16]}"


class RecordedCluster(RemoteWalCluster):
    """Two brokers and a controller, which run in the directory that has their data."""

    nodes = (CONTROLLER, 1, 2)

    def __init__(self, sandbox):
        super().__init__(sandbox, WAL_URL, CONFIG)
        sandbox.wrapper = [*sandbox.wrapper, "env", "--chdir", self.data_dir]

    def log_dir(self, node):
        return self.data_dir / f"node-{node}"

    def scram_address(self, node):
        return f"127.0.0.1:{self.port(node) + 2}"

    def node_config(self, node):
        config = super().node_config(node)
        if node != CONTROLLER:
            config["listeners"] += f",SCRAM://{self.scram_address(node)}"
        return config

    def unpack(self, recording):
        """Unpacks a recording into the data directory, and returns its contents."""
        require_program("xz", "apt-get install xz-utils")
        archive = DIRECTORY / f"{recording}.tar.xz"
        # The files get the current time, because a file store takes it as the age of its objects.
        subprocess.run(["tar", "--extract", "--touch", "--file", archive, "--directory", self.data_dir], check=True)
        return json.loads((self.data_dir / CONTENTS_FILE).read_text())

    def restore(self):
        """Restores the cluster from its bucket. The directories of the nodes must not exist."""
        config = self.sandbox.write_properties("restore", self.node_config(CONTROLLER))
        self.cli("cluster", "restore", "--config", config, "--accept-loss", "--yes")

    def contents(self):
        """Returns what clients can observe, apart from what a restart changes, such as leaders."""
        with self.connect() as client:
            metadata = client.metadata(None)
            topics = {topic["name"]: topic for topic in metadata["topics"] if not topic["name"].startswith("__")}
            acls = checked(client.call("DescribeAcls", 3, type=ANY, pattern=ANY, operation=ANY, permission=ANY))
            quotas = checked(client.call("DescribeClientQuotas", 1))["entries"]
            users = checked(client.call("DescribeUserScramCredentials", 0))["results"]
            groups = self._groups()
            resources = [(BROKER, "1"), *((TOPIC, name) for name in topics)]
            resources += [(GROUP, name) for name in groups]
            configs = client.call("DescribeConfigs", 4, resources=[{"type": t, "name": n} for t, n in resources])
        partitions = [(name, entry["index"]) for name, topic in topics.items() for entry in topic["partitions"]]
        return {
            "cluster_id": metadata["cluster"],
            "topics": {name: [topic["id"].hex(), len(topic["partitions"])] for name, topic in topics.items()},
            "logs": self.logs(partitions),
            "configs": {
                f"{result['type']} {result['name']}": {
                    entry["name"]: entry["value"]
                    for entry in checked(result)["configs"]
                    if entry["source"] in DYNAMIC_SOURCES[result["type"]]
                }
                for result in configs["results"]
            },
            "acls": sorted(
                "{type} {pattern} {name} {principal} {host} {operation} {permission}".format_map(resource | acl)
                for resource in acls["resources"]
                for acl in resource["acls"]
            ),
            "quotas": sorted(
                f"{sorted((part['type'], part['name']) for part in entry['entity'])} {value['key']}={value['value']}"
                for entry in quotas
                for value in entry["values"]
            ),
            "users": {
                user["user"]: {SCRAM_MECHANISMS[it["mechanism"]]: it["iterations"] for it in user["credentials"]}
                for user in users
            },
            "offsets": {name: offsets for name, (offsets, it) in groups.items() if it["protocol"] != "share"},
            "shares": {name: offsets for name, (offsets, it) in groups.items() if it["protocol"] == "share"},
            "members": {name: members for name, (_, members) in groups.items()},
        }

    def _groups(self):
        """Returns the committed offsets and the members of each group."""
        groups, newer = {}, {}
        for node in self.brokers:
            with self.connect(node) as client:
                for group in checked(client.call("ListGroups", 5))["groups"]:
                    name = group["group"]
                    if group["type"] == "share":
                        newer[name] = self._share_offsets(node, name), self._members(node, name, "share")
                        continue
                    fetched = checked(client.call("OffsetFetch", 7, group=name, topics=None))
                    offsets = {
                        f"{topic['name']}-{entry['index']}": [entry["offset"], entry["leader_epoch"], entry["metadata"]]
                        for topic in fetched["topics"]
                        for entry in topic["partitions"]
                    }
                    if group["type"] == "streams":
                        newer[name] = offsets, self._members(node, name, "streams")
                    else:
                        groups[name] = offsets, group["type"]
        admin = AdminClient({"bootstrap.servers": self.bootstrap})
        for name, future in admin.describe_consumer_groups(list(groups)).items() if groups else ():
            members = {
                member.member_id: sorted(f"{it.topic}-{it.partition}" for it in member.assignment.topic_partitions)
                for member in future.result(30).members
            }
            offsets, protocol = groups[name]
            groups[name] = offsets, {"protocol": protocol, "assignments": members}
        return groups | newer

    @contextlib.contextmanager
    def session(self, node):
        """Yields a client that has the fields of protocol/schema."""
        session = Session(self.address(node), prefix="unused-")
        try:
            yield session
        finally:
            session.disconnect()

    def _share_offsets(self, node, name):
        with self.session(node) as session:
            [group] = session.prepare("DescribeShareGroupOffsets", 1, {"groups": [{"group_id": name}]})["groups"]
        return {
            f"{topic['topic_name']}-{entry['partition_index']}": [entry["start_offset"], entry["lag"]]
            for topic in group["topics"]
            for entry in topic["partitions"]
        }

    def _members(self, node, name, protocol):
        """Returns the whole description of a share group or a streams group, which librdkafka cannot describe."""
        with self.session(node) as session:
            [group] = session.prepare(f"{protocol.title()}GroupDescribe", 1, {"group_ids": [name]})["groups"]
        return {"protocol": protocol, "description": json.loads(json.dumps(group, default=bytes.hex))}

    def logs(self, partitions):
        """Reads each (topic, partition) at both isolation levels, and looks up the timestamp of its middle record."""
        logs = {f"{topic}-{index}": {} for topic, index in partitions}
        for level in ("read_uncommitted", "read_committed"):
            config = {"isolation.level": level, "enable.partition.eof": True, "fetch.wait.max.ms": 10}
            with open_consumer(self.bootstrap, "reader", config) as consumer:
                messages = read_to_end(consumer, partitions)
                for (topic, index), log in messages.items():
                    logs[f"{topic}-{index}"][level] = digest(log)
                middles = [
                    TopicPartition(*key, log[len(log) // 2].timestamp()[1]) for key, log in messages.items() if log
                ]
                # A stand-in may return its partition at this moment, and librdkafka does not repeat the lookup.
                look_up = functools.partial(consumer.offsets_for_times, middles, 30)
                for found in wait_for("the offsets by timestamp", look_up, TIMEOUT, KafkaException):
                    logs[f"{found.topic}-{found.partition}"][f"{level} by timestamp"] = found.offset
        return logs

    def assert_serves(self, expected):
        """Compares the parts that `expected` has, and the logs that it has."""

        def check():
            found = self.contents()
            found["logs"] = {name: found["logs"].get(name) for name in expected["logs"]}
            for part in expected:
                assert found[part] == expected[part], f"{part}: {found[part]} != {expected[part]}"

        eventually(check, TIMEOUT)
        for user, mechanisms in expected["users"].items():
            for mechanism in mechanisms:
                self.assert_can_log_in(user, mechanism)
        # A node repairs some files that it cannot read, such as indexes, so clients would not notice.
        for node in self.nodes:
            complaints = [line for line in self.log(node).splitlines() if " ERROR " in line or "corrupt" in line]
            assert not complaints, complaints

    def assert_can_log_in(self, user, mechanism):
        config = {"security.protocol": "SASL_PLAINTEXT", "sasl.username": user, "sasl.password": PASSWORD}
        config |= {"bootstrap.servers": self.scram_address(1), "sasl.mechanism": mechanism}
        assert AdminClient(config).list_topics(timeout=20).brokers


def read_to_end(consumer, partitions):
    messages, unfinished, deadline = {key: [] for key in partitions}, set(partitions), time.monotonic() + 30
    consumer.assign([TopicPartition(*key, OFFSET_BEGINNING) for key in partitions])
    while unfinished:
        assert time.monotonic() < deadline, f"timed out reading {unfinished}"
        for message in consumer.consume(10_000, timeout=0.05):
            key = message.topic(), message.partition()
            if message.error():
                assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
                unfinished.discard(key)
            else:
                messages[key].append(message)
    return messages

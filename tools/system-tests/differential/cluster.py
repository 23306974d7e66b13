"""Runs scenarios against two clusters of three brokers, each in a rack of its own and with two log directories.

Broker 1 coordinates all groups and transactions, broker 2 follows it, and broker 3 has no replica of an internal topic.
"""

import contextlib
import copy
import os
import signal
from pathlib import Path

from differential.normalize import Normalizer
from differential.runner import COORDINATOR_KEYS, GROUP_KEY, TRANSACTION_KEY, Runner
from differential.session import Session, Topic, has_no_errors
from support.cluster import EmbeddedBucketCluster
from support.protocol import batches, errors
from support.protocol.client import LATEST
from support.wait import wait_for

BROKERS = (1, 2, 3)
INTERNAL_TOPICS = ("__consumer_offsets", "__transaction_state")
# The time in seconds for a change to reach all brokers, or for a broker to stop.
SETTLE_TIMEOUT = 90
PREFERRED, UNCLEAN = 0, 1


def broker_config(node, path):
    """Returns the keys that a broker has in both clusters."""
    return {
        "broker.rack": f"az{node}",
        "log.dirs": f"{path / 'first'},{path / 'second'}",
        "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
        "default.replication.factor": 2,
        "offsets.topic.replication.factor": 2,
        "offsets.topic.num.partitions": 2,
        "transaction.state.log.replication.factor": 2,
        "transaction.state.log.min.isr": 1,
        "transaction.state.log.num.partitions": 2,
        "group.initial.rebalance.delay.ms": 0,
        "log.retention.check.interval.ms": 1000,
        "replica.fetch.wait.max.ms": 200,
        # Leaders and ISRs change only when a scenario asks for it.
        "auto.leader.rebalance.enable": "false",
        "broker.session.timeout.ms": 30_000,
        "replica.lag.time.max.ms": 120_000,
    }


class ThreeBrokerCluster(EmbeddedBucketCluster):
    """Three Sakia brokers that replicate through the remote WAL, and their controller."""

    brokers = BROKERS
    controllers = (4,)

    def port(self, node):
        return self.base_port + 100 + node

    def node_config(self, node):
        return {**super().node_config(node), "shards": 2, **broker_config(node, self.log_dir(node))}


class ClusterNormalizer(Normalizer):
    """Also hides the epochs of coordinators, which depend on where each cluster first placed its internal topics."""

    def _value(self, api, requested, path, value):
        if path.endswith(".coordinator_epoch"):
            return min(value, 0)
        if path.endswith(".batches") and isinstance(value, dict) and value["attributes"] & batches.CONTROL:
            # A marker ends with the epoch and the number of its headers.
            value = {**value, "payload": value["payload"][:-5]}
        return super()._value(api, requested, path, value)


class ClusterSession(Session):
    """A session with broker 1 of a cluster. `at` leads to the other brokers."""

    def __init__(self, cluster, prefix, advertised):
        super().__init__(cluster.address(1), prefix)
        self._normalizer = ClusterNormalizer(prefix)
        self._cluster, self.advertised = cluster, advertised
        # The brokers that are neither stopped nor paused.
        self.running = list(BROKERS)
        self._by_broker = {1: self}

    def at(self, broker):
        """Returns the session with another broker, which records into the same steps."""
        if broker not in self._by_broker:
            session = self._by_broker[broker] = copy.copy(self)
            session.address, session._connection = self._cluster.address(broker), None
        return self._by_broker[broker]

    def call_each(self, label, api, version, request, view=None):
        """Like `call`, for every running broker."""
        for broker in self.running:
            self.at(broker).call(f"{label}, at broker {broker}", api, version, request, view=view)

    def replicated_topic(self, *replicas, configs=None, name=None):
        """Creates a topic with one partition, whose first replica is the leader."""
        assignments = [{"partition_index": 0, "broker_ids": list(replicas)}]
        configs = [{"name": key, "value": str(value)} for key, value in (configs or {}).items()]
        name = name or self.name("topic")
        entry = {"name": name, "num_partitions": -1, "replication_factor": -1, "configs": configs}
        response = self.prepare("CreateTopics", 7, {"topics": [{**entry, "assignments": assignments}]})
        assert has_no_errors(response), f"failed to create a topic: {response}"
        topic = Topic(name, response["topics"][0]["topic_id"])
        self.settle(topic.name, leader_id=replicas[0])
        return topic

    def partitions(self, name):
        """Returns the partitions of a topic as this broker's Metadata describes them."""
        request = {"topics": [{"name": name}], "allow_auto_topic_creation": False}
        partitions = self.prepare("Metadata", 12, request)["topics"][0]["partitions"]
        partitions.sort(key=lambda partition: partition["partition_index"])
        return [{**partition, "isr_nodes": sorted(partition["isr_nodes"])} for partition in partitions]

    def settle(self, name, **expected):
        """Waits until every partition has the expected Metadata fields on all running brokers, and until its running
        in-sync replicas have taken their roles and agree on the offsets."""
        seen = []

        def is_settled():
            seen[:] = [self.at(broker).partitions(name) for broker in self.running]
            return (
                seen[0]
                and all(partitions == seen[0] for partitions in seen)
                and all(partition[field] == value for partition in seen[0] for field, value in expected.items())
                and all(self._do_replicas_agree(name, partition) for partition in seen[0])
            )

        try:
            wait_for(f"{name} to settle at {expected}", is_settled, SETTLE_TIMEOUT)
        except AssertionError as error:
            raise AssertionError(f"{error}: {seen}") from None

    def _do_replicas_agree(self, name, partition):
        index, leader = partition["partition_index"], partition["leader_id"]
        if leader == -1:
            return True
        entry = {"partition_index": index, "current_leader_epoch": partition["leader_epoch"], "timestamp": LATEST}
        request = {"replica_id": -1, "topics": [{"name": name, "partitions": [entry]}]}
        latest = self.at(leader).prepare("ListOffsets", 7, request)["topics"][0]["partitions"][0]
        if latest["error_code"]:
            return latest["error_code"] == errors.OFFSET_NOT_AVAILABLE and len(self.running) < len(BROKERS)
        replicas = [self.at(broker) for broker in partition["isr_nodes"] if broker in self.running]

        def fetch_from_each(offset):
            entry = {"partition": index, "current_leader_epoch": partition["leader_epoch"], "fetch_offset": offset}
            request = {"topics": [{"topic": name, "partitions": [entry]}]}
            return [replica.prepare("Fetch", 12, request)["responses"][0]["partitions"][0] for replica in replicas]

        results = fetch_from_each(latest["offset"])
        if not has_no_errors(results) or any(result != results[0] for result in results):
            return False
        # A follower of Sakia rejects a consumer's position only once it knows that it has all committed records.
        beyond_end = fetch_from_each(latest["offset"] + 1_000_000)
        return all(result["error_code"] == errors.OFFSET_OUT_OF_RANGE for result in beyond_end)

    def move(self, name, *replicas):
        """Reassigns all partitions of a topic, and makes the first replica their leader."""
        indexes = [partition["partition_index"] for partition in self.partitions(name)]
        partitions = [{"partition_index": index, "replicas": list(replicas)} for index in indexes]
        response = self.prepare(
            "AlterPartitionReassignments", 0, {"topics": [{"name": name, "partitions": partitions}]}
        )
        assert has_no_errors(response), f"failed to reassign: {response}"
        self.settle(name, replica_nodes=list(replicas), isr_nodes=sorted(replicas))
        self.prepare("ElectLeaders", 2, {"topic_partitions": [{"topic": name, "partitions": indexes}]})
        self.settle(name, leader_id=replicas[0])

    def move_coordinators(self, *replicas):
        """Like `move` for the internal topics. Also waits until the coordinators have loaded their state."""
        for name in INTERNAL_TOPICS:
            self.move(name, *replicas)
        coordinator = self.at(replicas[0])
        for key in COORDINATOR_KEYS:
            coordinator.prepare("OffsetFetch", 7, {"group_id": key}, until=has_no_errors)
            request = {"transactional_id": key, "transaction_timeout_ms": 60_000}
            coordinator.prepare("InitProducerId", 4, request, until=has_no_errors)

    @contextlib.contextmanager
    def paused(self, broker):
        """Suspends a broker, which stays registered and in its ISRs."""
        self.running.remove(broker)
        os.kill(self._cluster.pid(broker), signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self._cluster.pid(broker), signal.SIGCONT)
            self.running[:] = BROKERS

    @contextlib.contextmanager
    def stopped(self, broker):
        """Shuts a broker down cleanly, and starts it again after the block."""

        def lists_running_brokers():
            responses = [self.at(other).prepare("Metadata", 12, {"topics": []}) for other in self.running]
            return all(len(response["brokers"]) == len(self.running) for response in responses)

        def wait_for_brokers():
            wait_for(f"Metadata to list the brokers {self.running}", lists_running_brokers, SETTLE_TIMEOUT)

        self.running.remove(broker)
        self._by_broker.pop(broker, self).disconnect()
        self._cluster.stop_node(broker, timeout=SETTLE_TIMEOUT)
        try:
            wait_for_brokers()
            yield
        finally:
            self._cluster.start(broker)
            self._cluster.wait_until_ready()
            self.running[:] = BROKERS
            wait_for_brokers()

    def log_dirs(self):
        """Returns the paths of this broker's first and second log directory."""
        return sorted(result["log_dir"] for result in self.prepare("DescribeLogDirs", 5, {"topics": []})["results"])

    @contextlib.contextmanager
    def failed_log_dir(self, broker):
        """Replaces a broker's second log directory with a file. Afterwards, restores it and restarts the broker."""
        path = Path(self.at(broker).log_dirs()[1])
        moved = path.rename(path.with_suffix(".moved"))
        path.touch()
        try:
            yield
        finally:
            with self.stopped(broker):
                path.unlink()
                moved.rename(path)

    def close(self):
        super().close()
        for session in self._by_broker.values():
            session.disconnect()


class ClusterRunner(Runner):
    def __init__(self, kafka, sakia):
        self._clusters = (kafka, sakia)
        super().__init__(kafka.address(1), sakia.address(1))

    def _sessions(self):
        prefix = next(self._prefixes)
        return [ClusterSession(cluster, prefix, self.advertised) for cluster in self._clusters]

    def _load_coordinators(self, session):
        for key_type in (GROUP_KEY, TRANSACTION_KEY):
            session.prepare("FindCoordinator", 3, {"key": "any", "key_type": key_type}, until=has_no_errors)
        for name in INTERNAL_TOPICS:
            session.settle(name)
        session.move_coordinators(1, 2)
        session.close()

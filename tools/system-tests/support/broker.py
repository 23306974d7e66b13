"""The broker that the protocol tests talk to over raw sockets."""

import itertools

from support.cluster import BROKERS
from support.process import ProcessMonitor
from support.protocol.client import Connection


class BrokerUnderTest:
    """Broker 1 of a running cluster. It leads every topic that `new_topic` creates, and broker 2 follows."""

    # The prefix of the names of all topics and groups that the tests create.
    prefix = "protocol"

    def __init__(self, cluster, seed=1):
        self.cluster = cluster
        self.seed = seed
        self.nodes = list(BROKERS)
        self.address, self.follower_address = (cluster.address(node) for node in BROKERS)
        self.process = ProcessMonitor(cluster.pid(1))
        self.topic = self.topic_id = None
        self._topic_numbers = itertools.count(1)

    def with_shared_topic(self):
        """Creates `topic`, a single partition for the tests that do not need a topic of their own."""
        self.topic = self.new_topic("shared")
        with self.connect() as client:
            self.topic_id = client.describe_topic(self.topic)["id"]
        return self

    def connect(self, address=None, timeout=10.0):
        return Connection(address or self.address, timeout)

    def new_topic(self, purpose, partitions=1, configs=None, replicas=None):
        """Creates a topic, waits until the broker serves it, and returns its unique name."""
        name = f"{self.prefix}-{purpose}-{next(self._topic_numbers)}"
        with self.connect() as client:
            client.create_topic_and_wait(name, [replicas or self.nodes] * partitions, configs)
        return name

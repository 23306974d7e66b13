"""A cluster in the layout that docs/RUNNING.md recommends: a broker and a controller in each of three zones."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

from support.cluster import BUCKET, CommandError, RemoteWalCluster, http_get
from support.environment import binary
from support.namespaces import ZoneNetwork
from support.process import START_TIMEOUT
from support.protocol import batches
from support.protocol.client import Connection
from support.wait import wait_for

ZONES = (1, 2, 3)


class ThreeZoneCluster(RemoteWalCluster):
    """Brokers 1 to 3 and controllers 11 to 13, with one bucket for the remote WAL and for tiered storage.

    A test that adds or removes nodes updates `brokers` and `controllers`. Broker 4 and controller 14 are in zone 1.
    """

    brokers = (1, 2, 3)
    controllers = (11, 12, 13)

    def __init__(self, sandbox, config=None):
        super().__init__(sandbox, config=config)
        # The process of each zone's bucket. The regional bucket has the key None.
        self.buckets = {}

    @staticmethod
    def zone(node):
        return (node % 10 - 1) % len(ZONES) + 1

    def host(self, zone=None):
        """Returns the IP address of a zone's machine, or without a zone, that of the regional bucket."""
        return "127.0.0.1"

    def port(self, node):
        return self.base_port + 100 + node

    def http_port(self, node):
        return self.base_port + 600 + node

    def address(self, node):
        return f"{self.host(self.zone(node))}:{self.port(node)}"

    @property
    def bootstrap(self):
        return ",".join(self.address(node) for node in self.brokers)

    def scrape(self, node):
        return http_get(self.http_port(node), "/metrics", self.host(self.zone(node)))

    def bucket_url(self, prefix, zone=None):
        return f"s3://{BUCKET}/{prefix}?endpoint=http://{self.host(zone)}:{self.base_port}"

    def start_bucket(self, zone=None):
        name, host = f"bucket-{zone}" if zone else "bucket", self.host(zone)
        options = ["--data", self.data_dir / name, "--host", host, "--port", self.base_port, "--input", "watched"]
        self.buckets[zone] = self.sandbox.spawn(name, [binary("sakia"), "bucket", *options])
        wait_for(f"{name} to start", lambda: http_get(self.base_port, "/_ledger", host), START_TIMEOUT, OSError)

    def add_broker(self, node):
        self.brokers += (node,)
        self.start(node)
        self.wait_until_ready()

    def wal_url(self, node):
        return self.bucket_url("wal")

    def node_config(self, node):
        return {
            **super().node_config(node),
            "broker.rack": f"az{self.zone(node)}",
            "http.host": self.host(self.zone(node)),
            "default.replication.factor": 3,
            "min.insync.replicas": 2,
            "offsets.topic.num.partitions": 6,
            "offsets.topic.replication.factor": 3,
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.url": self.bucket_url("tier"),
            "remote.log.metadata.topic.num.partitions": 3,
            **self.config,
        }

    def start_all(self):
        self.start_bucket()
        return super().start_all()

    def create_topic(self, topic, partitions, config=None, replicas=3):
        """Creates a topic, and waits until its replicas are in sync."""
        with self.connect(self.brokers[0]) as client:
            assert client.create_topic(topic, [], config, partitions, replicas=replicas)[0] == 0
        self.wait_until_in_sync([topic])

    def wait_until_in_sync(self, topics, timeout=60):
        """Waits until all brokers report a leader and a full ISR for every partition of `topics`."""

        def is_in_sync():
            return all(
                partition["leader"] is not None and sorted(partition["isr"]) == sorted(partition["replicas"])
                for node in self.brokers
                for topic in topics
                for partition in self.partitions(topic, node)
            )

        wait_for(f"a full ISR in {list(topics)}", is_in_sync, timeout, CommandError)


class NamespacedCluster(ThreeZoneCluster):
    """Each zone is a network namespace."""

    def __init__(self, sandbox, config, has_zonal_buckets=False):
        self.network = ZoneNetwork(sandbox, ZONES)
        self.has_zonal_buckets = has_zonal_buckets
        super().__init__(sandbox, config)
        for zone in ZONES if has_zonal_buckets else ():
            with self.network.inside(zone):
                self.start_bucket(zone)

    def host(self, zone=None):
        return self.network.host(zone)

    def wal_url(self, node):
        zonal = ",".join(f"az{zone}={self.bucket_url('wal', zone)}" for zone in ZONES)
        return zonal if self.has_zonal_buckets else super().wal_url(node)

    def start(self, node, config=None, variables=None):
        with self.network.inside(self.zone(node)):
            return super().start(node, config, variables)


def wait_for_write(cluster, topic, partition, brokers):
    """Returns the time at which one of `brokers` has acknowledged a write with acks=all.

    A client library would add its own timeouts to the outage, so this asks the reachable brokers directly.
    """

    def write():
        for node in brokers:
            with contextlib.suppress(AssertionError), Connection(cluster.address(node)) as client:
                if client.produce(topic, batches.valid_batch(), partition=partition, timeout=1000)["error"] == 0:
                    return time.monotonic()
        return None

    return wait_for(f"a write to {topic}-{partition}", write, 60)


def wait_for_writes(cluster, topics, partition_count, brokers):
    """Returns the time by which each partition of `topics` has acknowledged a write."""
    partitions = [(topic, index) for topic in topics for index in range(partition_count)]
    with ThreadPoolExecutor(len(partitions)) as pool:
        return max(pool.map(lambda partition: wait_for_write(cluster, *partition, brokers), partitions))

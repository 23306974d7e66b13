"""Copies of a cluster that reach its buckets but not its nodes, as docs/operations/buckets.md describes them."""

import os
import re
import shutil
import time

import pytest

from support import messages
from support.cluster import CommandError, ServerCluster
from support.protocol import batches
from support.restore import restore
from support.wait import wait_for

NODE = 1
STORES = 2
TIERED = {"remote.storage.enable": "true", "internal.segment.bytes": "2000", "local.retention.bytes": "1"}
OBJECT_ACK = {"remote.wal.ack": "object"}

pytestmark = pytest.mark.full


class OneNodeCluster(ServerCluster):
    """A broker and controller in one process, whose stores are in the directory `stores`."""

    brokers = (NODE,)
    controllers = (NODE,)

    def __init__(self, sandbox, stores):
        super().__init__(sandbox)
        self.stores = stores
        self.wal_url = f"file://{stores}/wal"
        self.tier_url = f"file://{stores}/tier"

    def node_config(self, node):
        controller = f"127.0.0.1:{self.base_port + 93}"
        return {
            **super().node_config(node),
            "process.roles": "broker,controller",
            "listeners": f"PLAINTEXT://{self.address(node)},CONTROLLER://{controller}",
            "controller.quorum.voters": f"{node}@{controller}",
            "shards": 1,
            "shard.cpus": "none",
            "backup.interval.ms": 500,
            "log.retention.check.interval.ms": 300,
            "remote.wal.storage.url": self.wal_url,
            "remote.wal.object.allow.untiered": "true",
            "remote.wal.object.allow.zonal": "true",
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.url": self.tier_url,
            "remote.log.manager.task.interval.ms": 300,
            "remote.log.metadata.topic.num.partitions": 1,
            "remote.log.metadata.topic.replication.factor": 1,
        }

    def start_all(self):
        self.start(NODE)
        self.wait_until_ready()
        return self

    def count(self, name):
        return self.metric(name, self.brokers)

    def create(self, topic, config):
        with self.connect() as client:
            wait_for(f"topic {topic}", lambda: client.create_topic(topic, [[NODE]], config)[0] == 0, 30)

    def write(self, topic, value, count):
        """Writes batches of one record, and returns their offsets."""
        batch = batches.valid_batch(1, value.ljust(500))
        with self.connect() as client:

            def produce():
                entry = client.produce(topic, batch)
                return entry["error"] == 0 and entry

            return [wait_for("a write", produce, 60)["base"] for _ in range(count)]

    def read(self, topic, offset):
        with self.connect() as client:
            return wait_for(f"offset {offset}", lambda: client.fetch(topic, offset, partition_bytes=1)["records"], 60)

    def tiered_segments(self):
        return set((self.stores / "tier").rglob("=contents"))

    def wait_for_backups(self):
        time.sleep(2.5)
        wait_for("the backups to be current", lambda: self.count("sakia_backup_age_seconds") == 0, 60)


@pytest.fixture
def production(sandbox):
    stores = sandbox.path / "stores"
    for name in ("wal", "tier"):
        (stores / name).mkdir(parents=True)
    cluster = OneNodeCluster(sandbox, stores).start_all()
    cluster.create("orders", TIERED)
    cluster.write("orders", b"order", 20)
    wait_for("tiered segments", lambda: len(cluster.tiered_segments()) >= 4, 60)
    cluster.wait_for_backups()
    return cluster


def delete_orders(cluster):
    with cluster.connect() as client:
        assert client.delete_topics("orders") == [0]
    # Several passes of the tasks that delete remote segments.
    time.sleep(3)


def test_restore_is_rejected_beside_the_cluster_and_can_be_rehearsed_on_a_copy_of_the_stores(sandbox, production):
    segments = production.tiered_segments()
    with pytest.raises(CommandError, match="a running cluster owns"):
        restore(OneNodeCluster(sandbox, production.stores), NODE, "--accept-loss", "--rehearsal")

    rehearsal = OneNodeCluster(sandbox, shutil.copytree(production.stores, sandbox.path / "rehearsal"))
    with pytest.raises(CommandError, match="does not name the lost cluster's tiered storage"):
        restore(rehearsal, NODE, "--accept-loss", changes={"remote.log.storage.url": rehearsal.wal_url})
    assert restore(rehearsal, NODE, "--rehearsal")["done"]
    assert b"order" in rehearsal.start_all().read("orders", 0)
    with pytest.raises(CommandError, match=messages.REPAIR_WRONG_URL):
        rehearsal.admin("tier", "repair", production.tier_url, "--yes", node=NODE)
    delete_orders(rehearsal)
    assert production.tiered_segments() >= segments and b"order" in production.read("orders", 0)


@pytest.mark.parametrize("has_later_topic", [False, True])
def test_copy_of_a_running_node_deletes_nothing(sandbox, production, has_later_topic):
    staging = OneNodeCluster(sandbox, production.stores)
    with production.paused(NODE):
        shutil.copytree(production.log_dir(NODE), staging.log_dir(NODE))
    if has_later_topic:
        production.create("later", TIERED)
        production.write("later", b"later", 20)
    segments = production.tiered_segments()
    staging.start_all()
    wait_for("the copy to find its stores foreign", lambda: staging.count("sakia_store_foreign") == STORES, 60)
    with pytest.raises(CommandError, match="no broker of this cluster owns"):
        staging.admin("tier", "repair", staging.tier_url, "--yes", node=NODE)
    url, marker = re.search(messages.CLAIM_COMMAND_PATTERN, staging.log(NODE)).groups()
    with pytest.raises(CommandError, match="a running cluster owns"):
        staging.cli("store", "claim", url, marker)
    delete_orders(staging)
    assert production.tiered_segments() >= segments and b"order" in production.read("orders", 0)
    assert production.count("sakia_store_owned") == STORES


def test_records_that_are_written_after_a_rollback_are_restored(sandbox, production):
    cluster = production
    cluster.create("ledger", OBJECT_ACK)
    cluster.write("ledger", b"before", 10)
    cluster.stop_node(NODE)
    copy = shutil.copytree(cluster.log_dir(NODE), sandbox.path / "copy")
    for _ in range(2):
        cluster.start_all().write("ledger", b"abandoned", 100)
        cluster.stop_node(NODE)
    shutil.rmtree(cluster.log_dir(NODE))
    shutil.copytree(copy, cluster.log_dir(NODE))

    cluster.start_all()
    wait_for("the node to find its stores foreign", lambda: cluster.count("sakia_store_foreign") == STORES, 60)
    with cluster.connect() as client:
        assert client.produce("ledger", batches.valid_batch())["error"] != 0
    for url, marker in re.findall(messages.CLAIM_COMMAND_PATTERN, cluster.log(NODE)):
        cluster.cli("store", "claim", url, marker)
    assert cluster.processes[NODE].wait(30) != 0
    offsets = cluster.start_all().write("ledger", b"after", 120)
    cluster.wait_for_backups()
    cluster.kill(NODE)
    shutil.rmtree(cluster.log_dir(NODE))

    restore(cluster, NODE)
    cluster.start_all()
    assert all(b"after" in cluster.read("ledger", offset) for offset in offsets)
    assert b"before" in cluster.read("ledger", 0)


def test_store_delete_rejects_the_idle_tiered_storage_of_a_running_cluster(production):
    cluster_id = production.admin("cluster", "describe", node=NODE)["cluster_id"]
    last_week = time.time() - 7 * 24 * 3600
    for path in (production.stores / "tier" / cluster_id).rglob("*"):
        os.utime(path, (last_week, last_week))
    topic_id = next(iter(production.tiered_segments())).parents[2].name
    for directory in (cluster_id, f"{cluster_id}/{topic_id}"):
        with pytest.raises(CommandError, match="was running in the last two hours"):
            production.cli("store", "delete", production.tier_url, directory, "--yes")
    with pytest.raises(CommandError, match="is not the prefix of any cluster"):
        production.cli("store", "delete", f"{production.tier_url}/{cluster_id}", topic_id, "--yes")
    assert b"order" in production.read("orders", 0)

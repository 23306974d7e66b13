"""Readiness, health and the restore do not report success while something is wrong."""

import time

import pytest

from support import s3_faults
from support.cluster import BROKERS, ServerCluster, run_binary
from support.console import ConsoleClient, HttpClient
from support.protocol import batches, errors
from support.proxied_cluster import ProxiedCluster
from support.proxy import Rule
from support.wait import wait_for
from test_restore import CONFIG, OBJECT_ACK, TwoBrokerCluster, lose_all_disks

pytestmark = pytest.mark.full

TRANSACTIONAL = 0x10
EXIT_DEGRADED = 3


def test_brokers_are_ready_only_once_an_object_ack_topic_can_be_created(sandbox):
    cluster = ProxiedCluster(sandbox, {"remote.wal.object.allow.untiered": "true"})

    def create():
        with cluster.connect() as client:
            return client.create_topic("ledger", [list(BROKERS)], {"remote.wal.ack": "object"})[0]

    def readiness():
        return [HttpClient(cluster.http_port(node)).get("/ready").status for node in BROKERS]

    with cluster.proxy.injecting(Rule(s3_faults.error(503, "SlowDown"), key="/probe/[0-9a-f]{16}")):
        cluster.start_all()
        assert (readiness(), create()) == ([503, 503], errors.KAFKA_STORAGE_ERROR)
    wait_for("readiness", lambda: readiness() == [200, 200], 40)
    assert create() == errors.NONE


def test_hanging_transaction_degrades_the_cluster_until_it_is_aborted(sandbox):
    config = {"transaction.partition.verification.enable": "false", "transaction.max.timeout.ms": 1000, "shards": 1}
    cluster = ServerCluster(sandbox, config).start_all()

    def health():
        return run_binary("sakia", "cluster", "health", "--bootstrap-server", cluster.bootstrap)

    with cluster.connect() as client:
        client.create_topic_and_wait("orders", [list(BROKERS)])
        batch = batches.valid_batch(attributes=TRANSACTIONAL, producer=7, epoch=0, sequence=0)
        assert client.produce("orders", batch, transactional_id="unknown")["error"] == errors.NONE
        time.sleep(30)
        wait_for("the finding", lambda: "hanging transactions" in health().stdout, 30)
        assert health().returncode == EXIT_DEGRADED
        assert "Partitions have hanging transactions" in ConsoleClient(cluster).page("/")
        marker = {"producer": 7, "epoch": 0, "committed": False, "topics": [{"name": "orders", "partitions": [0]}]}
        client.call("WriteTxnMarkers", 1, markers=[marker])
    wait_for("a healthy cluster", lambda: health().returncode == 0, 30)


def test_restore_that_loses_a_topic_says_so(sandbox):
    cluster = TwoBrokerCluster(sandbox, CONFIG).start_all()
    with cluster.connect() as client:
        for topic, config in {"local": {"remote.wal.storage.enable": "false"}, "ledger": OBJECT_ACK}.items():
            wait_for(f"topic {topic}", lambda: client.create_topic(topic, [list(BROKERS)], config)[0] == 0, 30)
            wait_for("a write", lambda: client.produce(topic, batches.valid_batch(3000))["error"] == 0, 30)
    wait_for("the backups to be current", lambda: cluster.metric("sakia_backup_age_seconds") == 0, 20)
    lose_all_disks(cluster)
    [controller] = cluster.controllers
    path = sandbox.write_properties("restore", cluster.node_config(controller))

    def restore(*options):
        result = run_binary("sakia", "cluster", "restore", "--config", path, *options, variables=cluster.variables)
        summary = "records are lost or may be lost:\n  local: 0 offsets recovered, all that it had are lost\n"
        assert summary in result.stdout and "ledger:" not in result.stdout, result
        return result.returncode

    assert restore("--dry-run") == 0 and not cluster.log_dir(controller).exists()
    assert restore("--yes") == 0 and cluster.log_dir(controller).exists()

"""The cost commands against real brokers, and the cost model against the request ledger of the bucket."""

import json
import os
import time

import pytest

from support.cluster import EmbeddedBucketCluster, run_binary
from support.protocol import batches
from support.replication import NO_FALLBACK
from support.wait import eventually, wait_for

TOPIC = "orders"
MIB = 1 << 20
UPLOAD_BYTES = 512 << 10
INTERVAL = "remote.wal.log.manager.combiner.task.interval.ms"
PARTIAL = 3


def start(sandbox, config):
    cluster = EmbeddedBucketCluster(sandbox, config).start_all()
    with cluster.connect() as client:
        client.create_topic_and_wait(TOPIC, [[1, 2]], {})
    cluster.wait_for_isr([TOPIC])
    return cluster


def batch_of(size):
    return batches.batch([batches.record(0, os.urandom(size))])


def cost(cluster, *args):
    """Returns the exit code and the output of a cost command."""
    result = run_binary("sakia", "cost", *args, "--bootstrap-server", cluster.address(1))
    return result.returncode, json.loads(result.stdout) if "--json" in args else result.stdout


def assert_model_matches_ledger(cluster, config, batch, count, before_each, tolerance):
    """Produces `count` batches, and compares the bucket's ledger with the model at the throughput that was reached."""

    def totals():
        ledger = cluster.ledger()
        return [sum(ledger["put"].values()), sum(ledger["get"].values()), ledger["bytes_in"], ledger["bytes_out"]]

    with cluster.connect() as client:
        assert client.produce(TOPIC, batch_of(UPLOAD_BYTES), acks=-1)["error"] == 0
        before, started = totals(), time.monotonic()
        for number in range(count):
            before_each(number, started, lambda: cluster.ledger()["bytes_in"] - before[2])
            assert client.produce(TOPIC, batch, acks=-1 if number == count - 1 else 1)["error"] == 0
        seconds = time.monotonic() - started
    measured = [after - earlier for after, earlier in zip(totals(), before)]
    workload = [f"--record-mib-per-second={count * len(batch) / seconds / MIB}", f"--request-bytes={len(batch)}"]
    settings = [f"--override={key}={value}" for key, value in config.items()]
    model = cluster.cli("cost", "model", "--partitions=1", *workload, *settings)
    modeled = [model[f"{name}_per_second"] * seconds for name in ("puts", "gets", "written_bytes", "read_bytes")]
    assert modeled == pytest.approx(measured, rel=tolerance)
    return model


def test_model_bill_and_missing_broker(sandbox):
    # With the longest interval, the size cuts the objects even on a slow machine.
    config = NO_FALLBACK | {INTERVAL: 1_000, "remote.wal.price.list": "auto", "backup.interval.ms": 0}
    config["remote.wal.log.manager.combiner.task.upload.bytes"] = UPLOAD_BYTES
    cluster, batch, count = start(sandbox, config), batch_of(100_000), 180

    def wait_for_due_uploads(number, _, uploaded):
        wait_for("the upload", lambda: number * len(batch) - uploaded() < UPLOAD_BYTES, 30)

    model = assert_model_matches_ledger(cluster, config, batch, count, wait_for_due_uploads, tolerance=0.15)
    assert model["object_cut"] == "size"

    def assert_bill():
        code, bill = cost(cluster, "explain", "--topics", "--json")
        assert (code, bill["verdict"], bill["partial"], bill["brokers"]) == (0, "saves", False, ["1", "2"])
        produced = cluster.topic_metric("bytesin_total", TOPIC)
        assert bill["avoided"]["so_far"] == pytest.approx(produced / (1 << 30) * 0.02, rel=1e-4)
        assert bill["saving"]["so_far"] == pytest.approx(bill["kafka_total"]["so_far"] - bill["total"]["so_far"])
        assert sum(line["sakia"]["so_far"] for line in bill["lines"]) == pytest.approx(bill["total"]["so_far"])
        assert bill["added_latency"]["upload_seconds"] > 0 and bill["added_latency"]["download_seconds"] > 0
        assert [topic["topic"] for topic in bill["topics"]] == [TOPIC]
        assert bill["prices"][0]["source"].startswith("assumed for an unknown S3-compatible store: S3 Standard")

    eventually(assert_bill, 20)
    assert "The bucket adds about" in cost(cluster, "explain")[1]
    code, report = cost(cluster, "clients", "--json")
    assert (code, report["total_dollars"]) == (0, None) and "Tiered storage is not enabled" in report["notes"][0]

    cluster.kill(2)
    code, bill = cost(cluster, "explain", "--json")
    assert (code, bill["partial"], [broker["broker"] for broker in bill["missing_brokers"]]) == (PARTIAL, True, ["2"])
    code, text = cost(cluster, "explain")
    assert code == PARTIAL and text.startswith("PARTIAL: broker 2 is missing") and "Total (partial)" in text


@pytest.mark.full
@pytest.mark.timed
@pytest.mark.parametrize(("per_second", "cut"), [(25, "request"), (400, "interval")])
def test_model_matches_the_ledger_with_default_settings(sandbox, per_second, cut):
    def pace(number, started, _):
        time.sleep(max(0, started + number / per_second - time.monotonic()))

    model = assert_model_matches_ledger(start(sandbox, {}), {}, batch_of(20_000), 5 * per_second, pace, tolerance=0.1)
    assert model["object_cut"] == cut


@pytest.mark.full
def test_direct_replication_is_priced_without_the_remote_wal(sandbox):
    disabled = {"remote.log.wal.storage.system.enable": "false", "log.remote.wal.storage.enable": "false"}
    cluster = start(sandbox, disabled)
    with cluster.connect() as client:
        assert client.produce(TOPIC, batch_of(900_000))["error"] == 0

    def assert_bill():
        code, bill = cost(cluster, "explain", "--json")
        assert (code, bill.get("verdict"), bill.get("saving")) == (0, "wal_disabled", None)
        dollars = {cause["cause"]: cause["dollars"]["so_far"] for cause in bill["causes"]}
        assert dollars.get("records") == pytest.approx(900_000 / (1 << 30) * 0.02, rel=0.01)

    eventually(assert_bill, 20)


@pytest.mark.full
@pytest.mark.parametrize("attributing", [[], [1]])
def test_clients_names_the_brokers_that_do_not_attribute_reads(sandbox, attributing):
    cluster = EmbeddedBucketCluster(sandbox)
    tier = cluster.storage_url.replace("/test?", "/tier?")
    cluster.config = {"remote.log.storage.system.enable": "true", "remote.log.storage.url": tier}
    for node in (*cluster.controllers, *cluster.brokers):
        cluster.start(node, {"remote.log.metrics.cost.attribution.enabled": str(node in attributing).lower()})
    cluster.wait_until_ready()
    wait_for("both brokers to report their costs", lambda: cost(cluster, "explain")[0] == 0, 20)
    code, report = cost(cluster, "clients", "--json")
    assert (code, report["partial"], report["total_dollars"]) == (PARTIAL, True, 0 if attributing else None)
    assert report["unattributed_brokers"] == [str(node) for node in cluster.brokers if node not in attributing]
    _, text = cost(cluster, "clients")
    assert "remote.log.metrics.cost.attribution.enabled=true" in text
    assert ("total (partial)" in text) == bool(attributing)

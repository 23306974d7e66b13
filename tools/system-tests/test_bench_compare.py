"""`sakia bench compare`, the sweep with replicas, and the sizing of a cluster."""

import json
import os

import pytest

from support.cluster import run_binary
from support.kafka_broker import KafkaBroker

SHORT = ("--warmup", "0s", "--duration", "1s", "--batch-size", "8KiB", "--connections", 1, "--partitions", 2)


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return module_sandbox.dev_cluster({})


def sakia(*args, timeout=600):
    result = run_binary("sakia", *args, timeout=timeout)
    print(result.stdout, result.stderr)
    return result


def compare(*args):
    result = sakia("bench", "compare", *args, "--json")
    assert result.returncode == 0
    return json.loads(result.stdout), result.stderr


def test_comparison_names_the_hardware_and_becomes_a_report(cluster, sandbox):
    properties = sandbox.write_properties("client", {"bootstrap.servers": cluster.bootstrap})
    clusters = (f"bucket={cluster.bootstrap}", f"direct={properties}")
    direct = "--cluster-topic-config=direct:remote.wal.storage.enable=false"
    comparison, text = compare("e2e", *clusters, direct, *SHORT, "--rate=1MB/s", "--turns=2", "--warmup-max=0s")
    assert [run["label"] for run in comparison["runs"]] == ["e2e / bucket"] * 2 + ["e2e / direct"] * 2
    assert ["topic-config" in run["settings"] for run in comparison["runs"]] == [False, False, True, True]
    for described in comparison["clusters"]:
        assert [machine["cpus"] for machine in described["machines"]] == [len(os.sched_getaffinity(0))] * 2
        assert described["figures"]["cpu_seconds_per_gb"]["min"] > 0
    assert "The warm-up ended at its limit" in text

    saved, page = sandbox.path / "comparison.json", sandbox.path / "report.html"
    saved.write_text(json.dumps(comparison))
    assert sakia("bench", "report", saved, "-o", page).returncode == 0
    assert "4 runs" in page.read_text() and "direct #2" not in page.read_text()


def test_mistakes_are_reported_before_any_load(cluster):
    good, unreachable = f"a={cluster.bootstrap}", f"b=127.0.0.1:{cluster.unused_port}"
    for args, message in [
        ((good, good), "two clusters have the name a"),
        ((good, unreachable), "b: "),
        ((good, "b=./missing.properties"), "missing.properties"),
        ((good, unreachable, "--metrics=c:http://127.0.0.1:1/metrics"), "no cluster has the name c"),
    ]:
        result = sakia("bench", "compare", "produce", *args)
        assert result.returncode != 0 and message in result.stderr and "warm-up" not in result.stderr


@pytest.mark.full
@pytest.mark.serial
def test_cluster_compared_with_itself_has_a_ratio_whose_range_contains_1(cluster):
    clusters = (f"{name}={cluster.bootstrap}" for name in "ab")
    comparison, _ = compare("produce", *clusters, *SHORT, "--turns=7")
    for ratio in comparison["clusters"][1]["ratios"].values():
        assert ratio["min"] <= 1 <= ratio["max"]
    assert all(described["warm_up_turns"] >= 4 for described in comparison["clusters"])


@pytest.mark.full
def test_cpu_time_of_a_local_kafka_is_measured_and_a_cut_turn_is_named(cluster, sandbox):
    clusters = (f"kafka={KafkaBroker(sandbox).address}", f"sakia={cluster.bootstrap}")
    cut = ("--warmup=0s", "--duration=20s", "--rate=2MB/s", "--max-bytes=3MB", "--replication-factor=1")
    comparison, text = compare("produce", *clusters, *cut, "--turns=1", "--warmup-max=0s")
    kafka = comparison["clusters"][0]
    assert kafka["figures"]["cpu_seconds_per_gb"]["median"] > 0 and len(kafka["machines"]) == 1
    assert "--max-bytes ended the run within its duration of 20s" in " ".join(text.split())


@pytest.mark.full
@pytest.mark.serial
def test_sweep_replicates_over_tls(sandbox):
    trial = ("--replicas=3", "--tls", "--shards=1", "--p99=10s", "--budget=40s", "--batch-size=8KiB", "--connections=1")
    drive = sandbox.path / "drive"
    drive.mkdir()
    result = json.loads(sakia("bench", "sweep", "--log-dirs", drive, *trial, "--json").stdout)
    assert result["settings"]["replication-factor"] == "3" and result["trials"][0]["steady"]
    assert result["advice"]["properties"] == {} and list(drive.iterdir()) == []


@pytest.mark.full
@pytest.mark.serial
def test_calibration_sizes_a_cluster(sandbox):
    host = sandbox.path / "host.json"
    assert (
        sakia("bench", "sweep", "--log-dirs", sandbox.path, "--calibrate", host, "--budget=5m", timeout=1200).returncode
        == 0
    )

    def size(rate, *options):
        workload = ("--cluster-rate", rate, "--followers=2", "--request-bytes=64000", "--disk-hours=1", *options)
        return json.loads(sakia("cost", "model", "--host", host, *workload, "--json").stdout)["sizing"]

    small, large = size("1MB/s"), size("2GB/s", "--tls")
    assert small["clusters"][0]["brokers"] == 3 < large["clusters"][0]["brokers"]
    assert all(use["needed"] <= 0.75 * use["available"] for it in large["clusters"] for use in it["per_broker"])
    assert "is extrapolated" in " ".join(large["notes"])

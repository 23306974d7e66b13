"""sakia-bench: reading straight from the bucket, and the end-to-end latency commands."""

import re

import pytest

from support import messages
from support.cluster import run_binary, s3_url
from support.replication import NO_FALLBACK, bytes_out
from support.scale import scaled

TOPIC = "bench"
RECORDS = 50_000


def run_bench(cluster, *args):
    return run_binary("sakia-bench", *args, "--bootstrap-server", cluster.bootstrap, variables=cluster.variables)


def bench(cluster, *args):
    result = run_bench(cluster, *args)
    assert result.returncode == 0, result.stderr
    return result.stdout


def direct_read_args(cluster, prefix):
    url = f"{s3_url(cluster.base_port, prefix)}&region=us-east-1&path-style=true"
    return "consume", TOPIC, "--direct", url, "--verify"


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """A cluster whose topic contains the records."""
    cluster = module_sandbox.dev_cluster(scaled({}, gate=NO_FALLBACK))
    cluster.create_topic(TOPIC, 6)
    bench(cluster, "produce", TOPIC, "--records", RECORDS)
    return cluster


def test_bucket_and_leaders_return_the_same_records(cluster):
    output = bench(cluster, *direct_read_args(cluster, "dev"))
    assert messages.BENCH_SOURCES_MATCH in output
    assert int(re.search(messages.BENCH_BUCKET_RECORDS_PATTERN, output)[1]) == RECORDS
    assert int(re.search(messages.BENCH_RECORDS_FROM_BROKERS_PATTERN, output)[1]) < RECORDS / 10


def test_direct_read_from_the_wrong_prefix_fails(cluster):
    result = run_bench(cluster, *direct_read_args(cluster, "elsewhere"))
    assert result.returncode != 0 and messages.BENCH_WRONG_URL in result.stderr


def test_end_to_end_latency_at_the_leader(cluster):
    bench(cluster, "e2e", "at-leader", "--records", 50)


def test_end_to_end_latency_at_the_follower(cluster):
    bench(cluster, "e2e", "at-follower", "--records", 50, "--follower")
    leader, sent = cluster.leader("at-follower"), bytes_out(cluster, "at-follower")
    assert sent[leader] == 0 < sent[3 - leader]

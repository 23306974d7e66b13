"""Observes whether followers replicate through the remote WAL or directly from the leader."""

import contextlib
import time

from support.cluster import BROKERS
from support.scale import scaled
from support.wait import eventually, wait_for

# The broker metric that counts each kind of object store request, by the name that the bucket's ledger uses.
REQUEST_METRICS = {
    "put": "kafka_server_remote_wal_put_requests_total",
    "get": "kafka_server_remote_wal_get_requests_total",
    "delete": "sakia_wal_delete_requests_total",
    "list": "sakia_wal_list_requests_total",
}
# The `purpose` label of each kind of request under steady load, when no broker starts or recovers.
STEADY_STATE_PURPOSES = {"put": "wal", "get": "follower", "delete": "gc", "list": "gc"}
# A broker that has been idle for four seconds keeps its connection to the store open with a GET.
KEEPALIVE_PURPOSE = "warm"
# The requests that add a record to a store's ownership log, and the seconds between two GETs that check the log.
OWNERSHIP_RECORD = {"put": 1, "get": 2, "delete": 1, "list": 1}
OWNERSHIP_CHECK_INTERVAL = 5
FALLBACKS = "sakia_wal_fallbacks_total"

# Keeps followers from falling back to direct replication when the store is briefly slow.
NO_FALLBACK = {"remote.wal.fallback.after.ms": 60_000}

# The load of the client tests. It fills at least three segments in each of six partitions.
CLIENT_RECORDS = scaled(100_000, gate=50_000)
CLIENT_SEGMENT_BYTES = 1 << 20


def direct_replication_bytes(cluster, topics):
    return sum(cluster.topic_metric("replicationbytesout_total", topic) for topic in topics)


def remote_wal_bytes(cluster, topics):
    return sum(cluster.metric(f'kafka_server_remote_wal_fetch_bytes_total{{topic="{topic}"}}') for topic in topics)


def wait_for_remote_wal(cluster, topics, timeout, quiet_period=2.0):
    """Waits until followers have received records only through the remote WAL for `quiet_period` seconds."""
    started = quiet_since = time.monotonic()
    direct, remote = direct_replication_bytes(cluster, topics), remote_wal_bytes(cluster, topics)
    while True:
        time.sleep(0.2)
        now, direct_now = time.monotonic(), direct_replication_bytes(cluster, topics)
        if direct_now != direct:
            quiet_since, direct, remote = now, direct_now, remote_wal_bytes(cluster, topics)
        elif now - quiet_since > quiet_period and remote_wal_bytes(cluster, topics) > remote:
            return
        assert now - started < timeout + quiet_period, "replication did not return to the remote WAL"


def _request_counts(cluster):
    counts = {}
    for verb, name in REQUEST_METRICS.items():
        by_purpose = cluster.metric_by_label(name, "purpose")
        counts[verb] = by_purpose.total()
        counts[f"probe {verb}"] = by_purpose["probe"]
        counts[f"tier {verb}"] = by_purpose["tier"]
        expected = by_purpose[STEADY_STATE_PURPOSES[verb]] + by_purpose[KEEPALIVE_PURPOSE] + by_purpose["backup"]
        counts[f"unexpected {verb}"] = counts[verb] - expected - by_purpose["probe"] - by_purpose["tier"]
    # If the second attempt of a hedged PUT finds the object, the broker reads it back to check that it is its own.
    counts["hedged puts"] = cluster.metric('sakia_wal_hedged_requests_total{verb="put"}')
    counts["read-backs"] = cluster.metric_by_label(REQUEST_METRICS["get"], "purpose")["wal"]
    counts["unexpected get"] -= counts["read-backs"]
    counts["objects"] = cluster.metric("sakia_wal_objects_total")
    counts["multi-partition objects"] = cluster.metric("sakia_wal_multi_partition_objects_total")
    counts["fallbacks"] = cluster.metric(FALLBACKS)
    ledger = cluster.ledger()
    counts["failed requests"] = sum(ledger[verb].get("5xx", 0) for verb in REQUEST_METRICS)
    return counts | {f"ledger {verb}": sum(ledger[verb].values()) for verb in REQUEST_METRICS}


@contextlib.contextmanager
def assert_efficient_remote_wal(cluster, topic):
    """Asserts that the records produced in the block are replicated efficiently through the remote WAL.

    Objects combine several partitions, each is read about once, no record goes directly from leader to follower, and
    the brokers count the same requests as the bucket.
    """
    started = time.monotonic()

    def stable_counts():
        # Brokers publish their request counts five times per second, so the pause includes an update.
        first = _request_counts(cluster)
        time.sleep(0.4)
        return first == _request_counts(cluster) and first

    before = wait_for("the request counts to stabilize", stable_counts, 20)
    yield

    def counts_matching_ledger():
        delta = {name: count - before[name] for name, count in _request_counts(cluster).items()}
        assert all(delta[verb] == delta[f"ledger {verb}"] for verb in REQUEST_METRICS), delta
        return delta

    delta = eventually(counts_matching_ledger, 20)
    for verb, name in REQUEST_METRICS.items():
        assert not delta[f"unexpected {verb}"], f"{verb} requests so far: {cluster.metric_by_label(name, 'purpose')}"
        # Each broker may obtain producer IDs, and each such change of the metadata is recorded in both stores.
        ownership = len(BROKERS) * OWNERSHIP_RECORD[verb]
        if verb == "get":
            ownership += 1 + (time.monotonic() - started) // OWNERSHIP_CHECK_INTERVAL
        # The bucket fails an occasional request, as S3 does. The broker then checks it with a GET, a PUT and a DELETE.
        assert delta[f"probe {verb}"] <= ownership + (0 if verb == "list" else delta["failed requests"]), delta
        assert delta[f"tier {verb}"] <= ownership, delta
    assert delta["read-backs"] <= delta["hedged puts"], delta
    assert delta["multi-partition objects"] > 0 and delta["get"] > 0, delta
    # Both ratios depend on the speed of the client and the brokers, so only an optimized build has to meet them.
    if scaled(True, gate=False):
        assert delta["multi-partition objects"] / delta["objects"] >= 0.9
        # Hedged and failed requests count as well.
        assert delta["get"] / delta["objects"] <= 1.05
    assert delta["fallbacks"] == 0
    assert direct_replication_bytes(cluster, [topic]) == 0


def bytes_out(cluster, topic):
    """Returns the bytes that each broker has sent to consumers."""
    return {node: cluster.topic_metric("bytesout_total", topic, [node]) for node in BROKERS}


@contextlib.contextmanager
def assert_served_by_broker_2(cluster, topic, expected_bytes):
    """Asserts that broker 2 serves the consumer in the block, also for the partitions that it follows (KIP-392)."""
    before = bytes_out(cluster, topic)
    yield
    after = bytes_out(cluster, topic)
    assert after[2] - before[2] >= 0.9 * expected_bytes
    assert after[1] - before[1] <= 0.1 * expected_bytes


def assert_segments_rolled(cluster, topic, partitions):
    for node in BROKERS:
        for partition in range(partitions):
            wait_for("three segment files", lambda: len(cluster.segments(node, topic, partition)) >= 3, 10)

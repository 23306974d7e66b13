"""Tiered storage (KIP-405) and its cost attribution (KIP-1267) on a store that fails, hangs or returns wrong bytes.

Consumers must be able to read every record without an error or an offset reset. At the end, the store holds exactly the
segments that the metadata lists. The tests are the steps of one scenario: they share a cluster and run in order.
"""

import base64
import collections
import contextlib
import datetime
import multiprocessing
import os
import re
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import pytest

from support import cost_attribution, messages, s3_faults, tiered_cluster
from support.cluster import BROKERS, CommandError
from support.cost_attribution import METRIC_PREFIX, TINY_SEGMENTS_RECORDS, TINY_SEGMENTS_TOPIC, attributed, fetch_as
from support.prometheus import assert_passes_promtool, client_id_labels
from support.protocol import batches, errors
from support.protocol.client import (
    EARLIEST,
    EARLIEST_LOCAL,
    EARLIEST_PENDING_UPLOAD,
    LATEST,
    LATEST_TIERED,
    MAX_TIMESTAMP,
)
from support.proxied_cluster import PROXY_SOURCES
from support.proxy import Rule
from support.scale import latency_bound, scaled
from support.tiered_cluster import (
    BATCH_BYTES,
    COPY_FINISHED,
    COPY_STARTED,
    DELETE_FINISHED,
    DELETE_STARTED,
    METADATA_TOPIC,
    InstrumentedConsumer,
    TieredCluster,
)
from support.wait import eventually, sleep_until, wait_for

pytestmark = [pytest.mark.timed, pytest.mark.slow, pytest.mark.soak_case]

# Each batch of one record becomes a segment, regardless of its timestamp.
SEGMENT_PER_RECORD = {
    "remote.storage.enable": "true",
    "internal.segment.bytes": 5_000,
    "segment.ms": 10**15,
    "retention.ms": -1,
}
NO_LOCAL_RETENTION = {"remote.storage.enable": "true", "local.retention.bytes": 1}

# The assignment and configuration of each topic.
TOPICS = {
    "untiered": ([[1, 2]], {}),
    # Ten of its 30 segments stay on disk. The record at offset 7 has the largest timestamp.
    "timestamps": ([[1, 2]], {**SEGMENT_PER_RECORD, "local.retention.bytes": 40_000}),
    # Retention keeps seven segments, but fewer if a failed upload is counted as well.
    "failing": ([[1, 2]], {**SEGMENT_PER_RECORD, "retention.bytes": 28_000}),
    "large": ([[1, 2]], {**NO_LOCAL_RETENTION, "segment.bytes": 8 << 20}),
    # Each partition is read by a different client.
    "shared": ([[1, 2]] * 3, {**NO_LOCAL_RETENTION, "internal.segment.bytes": 50_000}),
    TINY_SEGMENTS_TOPIC: ([[2]], {**SEGMENT_PER_RECORD, **NO_LOCAL_RETENTION}),
    "delayed": ([[1, 2]], {**SEGMENT_PER_RECORD, **NO_LOCAL_RETENTION}),
    # The timestamp of its first record is ten years in the future.
    "future": (
        [[1, 2]],
        {
            **SEGMENT_PER_RECORD,
            "retention.ms": 10**10,
            "local.retention.ms": 1_000,
            "message.timestamp.after.max.ms": 10**15,
        },
    ),
    "corrupted": ([[1, 2]], {**SEGMENT_PER_RECORD, **NO_LOCAL_RETENTION}),
}
LARGE_RECORDS = scaled(6_300, soak=25_000)
SHARED_RECORDS = scaled(250, soak=2_500)
DELAYED_RECORDS, FUTURE_RECORDS, CORRUPTED_RECORDS = 5, 3, 30
LARGEST_TIMESTAMP = 9_000_000
FUTURE_TIMESTAMP = int(time.time() + 10 * 365 * 24 * 3600) * 1000

# The timeout in seconds that the test client sends in ListOffsets requests (KIP-1075).
LIST_OFFSETS_TIMEOUT = 5
RETRIABLE_ERRORS = {
    errors.LEADER_NOT_AVAILABLE,
    errors.NOT_LEADER_OR_FOLLOWER,
    errors.REQUEST_TIMED_OUT,
    errors.KAFKA_STORAGE_ERROR,
    errors.OFFSET_NOT_AVAILABLE,
}
# The command-line tools use a proxy port of their own.
TOOL_SOURCE = PROXY_SOURCES[-1]
INTERNAL_ERROR = s3_faults.error(500, "InternalError")


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = TieredCluster(module_sandbox).start_all()
    for topic, (assignments, config) in TOPICS.items():
        cluster.create_assigned_topic(topic, assignments, config)
    cluster.produce("untiered", range(3), batch_records=1_000)
    cluster.produce(
        "timestamps", range(30), timestamp_of=lambda offset: LARGEST_TIMESTAMP if offset == 7 else 1_000_000 + offset
    )
    cluster.produce("failing", range(4))
    cluster.produce("future", range(FUTURE_RECORDS), timestamp_of=lambda offset: 0 if offset else FUTURE_TIMESTAMP)
    cluster.produce("corrupted", range(CORRUPTED_RECORDS))
    cluster.produce(TINY_SEGMENTS_TOPIC, range(TINY_SEGMENTS_RECORDS))
    cluster.produce("delayed", range(DELAYED_RECORDS))
    wait_for_offset(cluster, "timestamps", EARLIEST_LOCAL, 20)
    wait_for_offset(cluster, "timestamps", LATEST_TIERED, 28)
    wait_for_offset(cluster, "failing", LATEST_TIERED, 2)
    cluster.wait_until_tiered(TINY_SEGMENTS_TOPIC, node=2)
    cluster.wait_until_tiered("delayed")
    return cluster


def wait_for_offset(cluster, topic, timestamp, offset, timeout=30):
    wait_for(
        f"ListOffsets({timestamp}) of {topic} to return {offset}",
        lambda: cluster.list_offset(topic, timestamp)["offset"] == offset,
        timeout,
    )


def verify_store(cluster, *args):
    """Returns the findings of `sakia tier verify`, or an empty string if there are none."""
    try:
        cluster.admin("tier", "verify", cluster.tier_url(TOOL_SOURCE), *args)
    except CommandError as error:
        return str(error)
    return ""


def test_unusual_client_ids_become_valid_labels(cluster):
    cost_attribution.fetch_with_unusual_client_ids(cluster, 2)
    exposition = cluster.scrape(2)
    # The client and producer gauges also name the producers that filled the topics, and the readers of tier metadata.
    others = r'(?m)^sakia_(client_\w+_per_second|producer_\w+)\{.*client_id="(rdkafka|tier-\d+)".*\n'
    assert client_id_labels(re.sub(others, "", exposition)) == set(cost_attribution.UNUSUAL_CLIENT_IDS.values())
    assert_passes_promtool(exposition)


def test_future_timestamp_does_not_block_local_retention(cluster):
    wait_for_offset(cluster, "future", EARLIEST_LOCAL, FUTURE_RECORDS)
    entry = cluster.list_offset("future", MAX_TIMESTAMP)
    assert (entry["offset"], entry["timestamp"]) == (0, FUTURE_TIMESTAMP)
    assert messages.FUTURE_TIMESTAMP_RETAINED in cluster.log(1)
    cluster.verify_records("future", range(FUTURE_RECORDS))


@pytest.fixture(scope="class")
def hanging_lookup(cluster):
    """Makes GETs of one topic hang. Yields a future of the error and duration of a lookup that needs them."""

    def look_up():
        started = time.monotonic()
        return cluster.list_offset("timestamps", MAX_TIMESTAMP, timeout=60)["error"], time.monotonic() - started

    hang = Rule(s3_faults.hang, "GET", cluster.key_part("timestamps"))
    with ThreadPoolExecutor(1) as pool, cluster.proxy.injecting(hang):
        lookup = pool.submit(look_up)
        wait_for(
            "the lookup to be in the purgatory",
            lambda: cluster.purgatory_size("RemoteListOffsets", 1) == 1,
            LIST_OFFSETS_TIMEOUT,
        )
        yield lookup


@pytest.mark.usefixtures("hanging_lookup")
class TestWhileReadsOfOneTopicHang:
    """No GET for the topic "timestamps" gets a response during these tests. Everything else must keep working."""

    def test_special_offsets_do_not_need_the_store(self, cluster):
        timestamps = (LATEST, EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD)
        for topic, expected in {"timestamps": [30, 0, 20, 28, 29], "untiered": [3, 0, 0, -1, -1]}.items():
            assert [cluster.list_offset(topic, timestamp)["offset"] for timestamp in timestamps] == expected
        too_old = {MAX_TIMESTAMP: 6, EARLIEST_LOCAL: 7, LATEST_TIERED: 8, EARLIEST_PENDING_UPLOAD: 10}
        for timestamp, version in too_old.items():
            assert cluster.list_offset("timestamps", timestamp, version)["error"] == errors.UNSUPPORTED_VERSION

    @pytest.mark.parametrize("max_wait_ms", [0, 500])
    def test_fetch_waits_for_the_store_and_returns_no_error(self, cluster, max_wait_ms):
        with cluster.connect() as client:
            started = time.monotonic()
            entry = client.fetch("timestamps", 0, max_wait=max_wait_ms)
        assert time.monotonic() - started >= 0.45
        assert entry["error"] == errors.NONE and not entry["records"]

    def test_waiting_fetch_is_counted_in_the_purgatory(self, cluster):
        with InstrumentedConsumer(cluster.address(1), "timestamps"):
            wait_for("the fetch to be in the purgatory", lambda: cluster.purgatory_size("RemoteFetch", 1) == 1, 10)

    def test_failed_uploads_are_retried_and_do_not_affect_retention(self, cluster):
        """The last object of every upload of one topic is rejected, and one PUT of another topic hangs."""

        def metric(name):
            return cluster.topic_metric(f"remote{name}", "failing")

        def log_start_offset():
            return cluster.list_offset("failing", EARLIEST)["offset"]

        started, hanging_key = time.monotonic(), cluster.key_part("shared", 0) + "/0{20}-.*contents"
        rejected = Rule(INTERNAL_ERROR, "PUT", cluster.key_part("failing") + ".*contents")
        with cluster.proxy.injecting(rejected, Rule(s3_faults.hang, "PUT", hanging_key, max_per_key=1)):
            cluster.produce("failing", range(4, 7))
            cluster.produce("large", range(LARGE_RECORDS), batch_records=1_000)
            for partition in range(3):
                cluster.produce("shared", range(SHARED_RECORDS), partition, batch_records=10)
            cluster.wait_until_tiered("large")
            for partition in range(3):
                cluster.wait_until_tiered("shared", partition)

            def rejected_keys():
                return {
                    put.key
                    for put in cluster.requests("PUT", cluster.key_part("failing"), started)
                    if put.status == 500
                }

            wait_for("the upload to start over under a new key", lambda: len(rejected_keys()) > 1, 40)
            sleep_until(started + scaled(0, soak=120))
            assert metric("copylagsegments") == 3
            assert (metric("copybytes_total"), metric("copylagbytes")) == (3 * BATCH_BYTES, 3 * BATCH_BYTES)
            assert log_start_offset() == 0
            cluster.produce("failing", range(7, 10))
            wait_for_offset(cluster, "failing", EARLIEST, 3, timeout=latency_bound(5))

        wait_for("the uploads to catch up", lambda: metric("copylagsegments") == 0, 40)
        wait_for(
            "each of the nine segments to be counted once",
            lambda: (metric("copybytes_total"), metric("copylagbytes")) == (9 * BATCH_BYTES, 0),
            10,
        )
        puts = cluster.requests("PUT", "contents", started)
        assert [put.status for put in puts if re.search(hanging_key, put.key)] == [None, 200]
        assert log_start_offset() == 3
        cluster.verify_records("failing", range(3, 10))

    def test_failed_deletes_are_reported_and_retried(self, cluster):
        def metric(name):
            return cluster.topic_metric(f"remotedelete{name}", "failing")

        errors_before = metric("errors_total")
        with cluster.proxy.injecting(Rule(INTERNAL_ERROR, "DELETE")):
            cluster.produce("failing", range(10, 12))
            wait_for("a deletion lag in segments", lambda: metric("lagsegments") > 0, 10)
            wait_for("the same lag in bytes", lambda: metric("lagbytes") == metric("lagsegments") * BATCH_BYTES > 0, 10)
            wait_for("a deletion error", lambda: metric("errors_total") > errors_before, 10)
        wait_for("the deletions to catch up", lambda: metric("lagsegments") == 0, 10)
        # Five segments have expired. The leftovers of failed uploads may have been deleted as well.
        wait_for(
            "five successful deletions",
            lambda: metric("requests_total") - metric("errors_total") >= 5 and not metric("lagbytes"),
            10,
        )

    def test_invalid_metadata_events_are_skipped_after_a_crash_during_an_upload(self, cluster):
        topic = TINY_SEGMENTS_TOPIC
        # The directory of a segment is named after its base offset (20 digits), a hyphen and its ID.
        directory = cluster.requests("PUT", cluster.key_part(topic))[0].key.split("/")[-2]
        known_id, unknown_id = base64.urlsafe_b64decode(directory[21:] + "=="), os.urandom(16)
        invalid = [
            os.urandom(10),
            None,
            cluster.encode_event(topic, unknown_id, COPY_FINISHED),
            cluster.encode_event(topic, unknown_id, DELETE_FINISHED),
            cluster.encode_event(topic, known_id, DELETE_FINISHED),
        ]
        # This repeats an earlier event with different sizes. It must be ignored without a warning.
        duplicate = cluster.encode_event(topic, known_id, COPY_FINISHED)
        cluster.append_events([*invalid, duplicate])

        hanging_upload = Rule(s3_faults.hang, "PUT", cluster.key_part(topic) + ".*contents")
        with cluster.proxy.injecting(hanging_upload):
            cluster.produce(topic, [TINY_SEGMENTS_RECORDS])
            wait_for("an upload to be in flight", lambda: hanging_upload.hits, 10)
            cluster.kill(2)
        log_position = len(cluster.log(2))
        cluster.start(2)
        cluster.verify_records(topic, range(TINY_SEGMENTS_RECORDS + 1))
        warnings = [
            line for line in cluster.log(2)[log_position:].splitlines() if messages.INVALID_METADATA_EVENTS in line
        ]
        counts = re.findall(messages.INVALID_METADATA_EVENTS_COUNT_PATTERN, "\n".join(warnings))
        assert sum(map(int, counts)) == len(invalid)

    def test_consumer_waits_while_segment_metadata_is_unavailable(self, cluster):
        """Broker 2 starts while the leader of the metadata topic is paused, and then has many events to replay."""
        topic, count = TINY_SEGMENTS_TOPIC, TINY_SEGMENTS_RECORDS + 1
        cluster.wait_until_tiered(topic, node=2)
        # With this setting, the controller does not keep broker 2 as an eligible leader of the metadata topic once it
        # leaves the ISR. Leaders still require two in-sync replicas, so the events are written before it is killed.
        cluster.admin("config", "alter", METADATA_TOPIC, "min.insync.replicas=1")
        cluster.wait_for_isr([METADATA_TOPIC], nodes=[1])
        # Each of these segments was abandoned during its upload and then deleted.
        for _ in range(scaled(2, soak=17)):
            segment_ids = [os.urandom(16) for _ in range(1_000)]
            states = (COPY_STARTED, DELETE_STARTED, DELETE_FINISHED)
            cluster.append_events(
                [cluster.encode_event(topic, segment_id, state) for segment_id in segment_ids for state in states]
            )
        cluster.kill(2)
        killed_at = time.monotonic()
        cluster.wait_for_isr([METADATA_TOPIC], [1], timeout=20)

        with contextlib.ExitStack() as stack:
            with cluster.paused(1):
                cluster.start(2)
                cluster.wait_for_leader(topic, 2, timeout=30)
                consumer = stack.enter_context(InstrumentedConsumer(cluster.address(2), topic))
                seconds, requests = consumer.count_requests_while_blocked(scaled(5, gate=3, soak=20))
                assert requests["Fetch"] <= 20 * seconds
                with cluster.connect(2) as client:
                    assert client.fetch(topic, 0)["error"] == errors.REPLICA_NOT_AVAILABLE
                    # Records on the local disk can be read without the metadata.
                    started = time.monotonic()
                    entry = client.fetch(topic, count - 1)
                assert time.monotonic() - started <= latency_bound(0.3)
                assert entry["error"] == errors.NONE and entry["records"]
            consumer.read_to_end(count)
        # Each probe and each ownership record takes one PUT and one DELETE, which has its keys in the body.
        requests = [request for request in cluster.proxy.since(killed_at) if request.source == 2]
        puts, deletes = ([request for request in requests if request.verb == verb] for verb in ("PUT", "DELETE"))
        assert all("/probe/" in request.key or "/owners/" in request.key for request in puts), puts
        assert len(deletes) <= len(puts), puts + deletes
        cluster.wait_for_isr([METADATA_TOPIC, "untiered", "large"], nodes=[1])

    @pytest.mark.full
    def test_group_member_outlasts_a_get_longer_than_its_session(self, cluster):
        delay = scaled(9, soak=60)
        with InstrumentedConsumer(cluster.bootstrap, "delayed", "waiting") as member:
            with cluster.proxy.injecting(Rule(s3_faults.delay(delay), "GET", cluster.key_part("delayed"))):
                wait_for("the consumer to join its group", lambda: member.poll() or member.has_joined, 30)
                seconds, requests = member.count_requests_while_blocked(delay - 1)
            assert requests["Fetch"] <= 2 * seconds + 1
            assert requests["Heartbeat"] >= seconds / 2
            member.read_to_end(DELAYED_RECORDS)

    def test_slow_gets_are_shared_and_do_not_delay_other_requests(self, cluster):
        started, latencies = time.monotonic(), []
        slow_gets = Rule(s3_faults.delay(scaled(2, gate=0.5)), "GET", cluster.key_part("large"))
        # In this process, the consumers would compete with the proxy and the timed client for the interpreter lock.
        pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        with cluster.proxy.injecting(slow_gets), pool, cluster.connect() as client:
            reading = pool.submit(
                tiered_cluster.verify_records_concurrently,
                scaled(3, soak=50),
                cluster.bootstrap,
                "large",
                range(LARGE_RECORDS),
                tiered_cluster.READ_TIMEOUT,
                tiered_cluster.TEXT_BYTES,
            )
            while not reading.done():
                for send in (
                    lambda: client.metadata(["untiered"]),
                    lambda: client.produce("untiered", batches.valid_batch(1)),
                ):
                    sent_at = time.monotonic()
                    send()
                    latencies.append(time.monotonic() - sent_at)
                time.sleep(0.01)
        reading.result()
        ranges = [(get.key, get.range) for get in cluster.requests("GET", cluster.key_part("large"), started)]
        assert len(ranges) <= 1.2 * len(set(ranges))
        assert sorted(latencies)[len(latencies) * 99 // 100] <= latency_bound(0.2)

    def test_lookup_that_needs_the_store_times_out(self, cluster, hanging_lookup):
        error, duration = hanging_lookup.result()
        assert error in RETRIABLE_ERRORS
        assert duration <= 2 * LIST_OFFSETS_TIMEOUT
        assert cluster.purgatory_size("RemoteListOffsets", 1) == 0
        assert cluster.metric("kafka_server_delayedremotelistoffsetsmetrics_expires_total") > 0


def test_max_timestamp_is_found_in_tiered_storage(cluster):
    def look_up():
        entry = cluster.list_offset("timestamps", MAX_TIMESTAMP)
        return None if entry["error"] == errors.KAFKA_STORAGE_ERROR else entry

    # The broker remembers for ten seconds that a download has failed while the GETs were hanging.
    entry = wait_for("the download to be retried", look_up, 20)
    assert (entry["offset"], entry["timestamp"]) == (7, LARGEST_TIMESTAMP)


def assert_attribution_matches_store(cluster, usage, partition=""):
    """Compares `usage()` with the requests, errors and bytes that the proxy saw for the topic "shared"."""

    def check():
        gets = cluster.requests("GET", cluster.key_part("shared", partition))
        successes = [get for get in gets if get.status in (200, 206)]
        assert gets
        assert usage() == (len(gets), len(gets) - len(successes), sum(get.length for get in successes))

    # Read-ahead may still be in flight.
    eventually(check, 10)


def count_errors_by_type(cluster, topic):
    counts = collections.Counter()
    for node in BROKERS:
        for series, value in cluster.metrics(node).items():
            if series.startswith(f"{METRIC_PREFIX}errors_total{{") and f'topic="{topic}"' in series:
                counts[re.search(r'error_type="(\w+)"', series)[1]] += value
    return counts


def test_failed_and_abandoned_reads_are_attributed_exactly(cluster):
    key_part, partitions = cluster.key_part("shared"), {"first": 0, "second": 1, "disconnects": 2}
    hanging = Rule(s3_faults.hang, "GET", key_part + "0/0{20}-.*contents", max_per_key=1)
    failures = s3_faults.round_robin(INTERNAL_ERROR, s3_faults.error(503, "SlowDown"), s3_faults.reset)
    failing = Rule(failures, "GET", key_part + "[01]", probability=0.3)
    slow = Rule(s3_faults.delay(scaled(1, soak=2)), "GET", key_part + "2")

    # Two clients read while a third of their GETs fail. Another disconnects before it gets its response.
    with cluster.proxy.injecting(hanging, failing, slow), ThreadPoolExecutor() as pool:
        with cluster.connect() as client:
            cost_attribution.send_fetch(client, "disconnects", "shared", 0, 2)
            time.sleep(0.1)
        list(
            pool.map(
                lambda name: cluster.verify_records("shared", range(SHARED_RECORDS), name, partitions[name]),
                ("first", "second"),
            )
        )
        for name, partition in partitions.items():
            assert_attribution_matches_store(cluster, lambda: attributed(cluster, name), partition)

    with cluster.connect() as client:
        with cluster.proxy.injecting(Rule(s3_faults.error(404, "NoSuchKey"), "GET", key_part + "2")):
            assert not fetch_as(client, "not-found", "shared", SHARED_RECORDS // 2, 2)
        assert attributed(cluster, "not-found") == (1, 1, 0)
        statuses = collections.Counter(get.status for get in cluster.requests("GET", key_part))
        # The status is None both for the requests that hung and for those whose connection was reset.
        assert count_errors_by_type(cluster, "shared") == collections.Counter(
            not_found=1,
            throttled=statuses[503],
            timeout=hanging.hits,
            storage_error=statuses[500] + statuses[None] - hanging.hits,
        )
        assert fetch_as(client, "local", "shared", SHARED_RECORDS - 1)
    assert attributed(cluster, "local") == (0, 0, 0)
    assert_attribution_matches_store(
        cluster, lambda: attributed(cluster, "shared", "topic", "kafka_server_brokertopicmetrics_remotefetch")
    )


def test_incorrect_range_responses_are_counted_and_retried(cluster):
    """The first GET of each object gets one of the incorrect responses."""
    cluster.wait_until_tiered("corrupted")
    faults = s3_faults.BAD_RANGE_RESPONSES
    rule = Rule(s3_faults.round_robin(*faults.values()), "GET", cluster.key_part("corrupted"), max_per_key=1)
    with cluster.proxy.injecting(rule):
        cluster.verify_records("corrupted", range(CORRUPTED_RECORDS))
    assert rule.hits >= len(faults)

    def check():
        # Each GET covers a whole object, so ignoring its range is not an error.
        expected = sum(list(faults)[hit % len(faults)] != "ignored_range" for hit in range(rule.hits))
        assert (
            cluster.metric_by_label("kafka_server_brokertopicmetrics_remotefetcherrors_total", "topic")["corrupted"]
            == expected
        )

    eventually(check, 10)


def test_request_counts_match_the_store(cluster):
    cluster.assert_request_counts_agree()


@pytest.mark.full
def test_leftovers_of_failed_uploads_are_deleted(cluster):
    expected = {"failing": 6, TINY_SEGMENTS_TOPIC: TINY_SEGMENTS_RECORDS}
    metric = "kafka_server_brokertopicmetrics_remotelogmetadatacount"
    # Brokers delete an unfinished upload after one minute.
    wait_for(
        f"segment counts {expected}", lambda: expected.items() <= cluster.metric_by_label(metric, "topic").items(), 75
    )
    assert verify_store(cluster) == ""
    cluster.assert_request_counts_agree()


@pytest.mark.full
def test_verify_reads_records_only_on_request(cluster):
    corrupt_records = Rule(s3_faults.flip_bit, "GET", cluster.key_part("timestamps") + ".*/[0-9]{6}$", TOOL_SOURCE)
    with cluster.proxy.injecting(corrupt_records):
        assert verify_store(cluster) == ""
        assert messages.VERIFY_CORRUPT in verify_store(cluster, "--read-records")


@pytest.mark.full
def test_repair_deletes_old_orphans_of_a_deleted_topic(cluster):
    """The topic is deleted while it has no leader, and the other broker is killed before it has cleaned up."""
    topic = "deleted"
    cluster.create_assigned_topic(topic, [[2]], {**SEGMENT_PER_RECORD, **NO_LOCAL_RETENTION})
    cluster.produce(topic, range(3))
    cluster.wait_until_tiered(topic, node=2)
    cluster.kill(2)
    with cluster.proxy.injecting(Rule(s3_faults.error(503, "SlowDown"), "LIST")):
        with cluster.connect() as client:
            assert client.delete_topics(topic) == [errors.NONE]
        cluster.kill(1)
    cluster.start(1)
    cluster.start(2)
    cluster.wait_until_ready()

    def repair():
        return cluster.admin("tier", "repair", cluster.tier_url(TOOL_SOURCE), "--yes")["repairs"]

    finding = f"{topic}-0: .*{messages.VERIFY_ORPHAN_OF_DELETED_TOPIC}"
    wait_for("verify to report the orphans", lambda: re.search(finding, verify_store(cluster)), 20)
    assert repair() == []
    old_listing = s3_faults.backdate_listing(datetime.timedelta(days=8))
    with cluster.proxy.injecting(Rule(old_listing, "LIST", source=TOOL_SOURCE)):
        assert len(repair()) == 1
    wait_for("verify to pass", lambda: not verify_store(cluster), 20)


@pytest.mark.full
def test_default_timeout_tolerates_very_slow_gets(cluster):
    """Each GET takes six seconds, as it can when many share a narrow link. None may be sent, and billed, twice."""
    del cluster.config["remote.log.storage.request.timeout.ms"]
    cluster.kill(2)
    cluster.start(2)
    cluster.wait_until_ready()
    started, key_part = time.monotonic(), cluster.key_part(TINY_SEGMENTS_TOPIC)
    with cluster.proxy.injecting(Rule(s3_faults.delay(6), "GET", key_part)):
        cluster.verify_records(TINY_SEGMENTS_TOPIC, range(1))
    keys = [get.key for get in cluster.requests("GET", key_part, started)]
    assert 0 < len(keys) == len(set(keys))


def test_cluster_stops_cleanly(cluster):
    cluster.stop()

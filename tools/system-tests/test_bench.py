"""`sakia bench` against `sakia dev`: its commands, its result, and what it reports when the cluster misbehaves."""

import json
import re
import signal
import time

import pytest

from support import messages
from support.cluster import run_binary, s3_url
from support.environment import binary
from support.kafka_proxy import DROP, REPEAT, KafkaProxy
from support.replication import NO_FALLBACK, bytes_out
from support.scale import scaled
from support.wait import wait_for

SHORT = ("--warmup", "0s", "--duration", "1s")
# Unoptimized brokers on a busy machine take seconds to accept the default window of requests.
SMALL_WINDOW = ("--batch-size", "8KiB", "--connections", 1)
UNTIL_INTERRUPTED = ("--warmup", "0s", "--duration", "2m", "--rate", "200/s")


def run_bench(cluster, *args, bootstrap=None):
    return run_binary("sakia", "bench", *args, "-b", bootstrap or cluster.bootstrap, variables=cluster.variables)


def bench(cluster, *args):
    """Runs a benchmark that must succeed, and returns its result."""
    process = run_bench(cluster, *args, "--json", "-")
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


def latency_samples(stream):
    return sum(count for _, count in stream["latency"]["histogram"])


def created_topics(cluster):
    return [topic for topic in cluster.topics() if topic.startswith("sakia-bench")]


def wait_until_created_topics_are_deleted(cluster):
    wait_for("the benchmark's topics to be deleted", lambda: not created_topics(cluster), 10)


class BackgroundBench:
    """A benchmark that runs until `interrupt` is called. The constructor returns once the load has started."""

    def __init__(self, sandbox, cluster, *args):
        self.result_path = sandbox.path / "result.json"
        options = [*UNTIL_INTERRUPTED, "-b", cluster.bootstrap, "--json", self.result_path]
        self.process = sandbox.spawn("bench", [binary("sakia"), "bench", *args, *options])

        def has_started():
            self.process.assert_running()
            return re.search(messages.BENCH_PROGRESS_PATTERN, self.process.log())

        wait_for("the load to start", has_started, 60)

    def interrupt(self):
        self.process.popen.send_signal(signal.SIGINT)
        return self.result()

    def result(self):
        assert self.process.wait(60) == 0, self.process.log()
        return json.loads(self.result_path.read_text())


def wait_for_more_records(cluster, topic, node, count):
    """Waits until the high watermark of partition 0, which `node` leads, has advanced by `count`."""
    with cluster.connect(node) as connection:
        start = wait_for("the leader to serve the topic", lambda: connection.end_offset(topic), 30, AssertionError)
        wait_for(f"{count} more records", lambda: connection.end_offset(topic) >= start + count, 60)


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return module_sandbox.dev_cluster(scaled({}, gate=NO_FALLBACK))


def test_produce_reports_everything_and_deletes_its_topic(cluster):
    result = bench(cluster, "produce", *SMALL_WINDOW, "--warmup", "1s", "--duration", "2s", "--label", "a run")
    assert (result["command"], result["label"], result["early_end"]) == ("produce", "a run", None)
    assert (result["cluster"]["product"], result["cluster"]["brokers"]) == ("Sakia", 2)
    assert result["cluster"]["version"] == result["tool_version"]
    assert all(result["machine"].values()) and result["generator_cpu_seconds"] > 0
    assert result["settings"]["replication-factor"] == "2"
    assert [point["is_warmup"] for point in result["series"]] == [True, False, False]
    assert all(point["broker_cores"] is not None for point in result["series"])

    produced, brokers = result["produce"], result["brokers"]
    assert produced["bytes"] == 1000 * produced["records"] > 0 and result["consume"] is None
    # The records that were in flight at the end have a latency, but do not count towards the throughput.
    assert produced["records"] <= latency_samples(produced) <= 1.2 * produced["records"] + 500
    assert brokers["cpu_seconds"] > 0 and brokers["bucket_requests"]["PUT"] > 0 and brokers["dollars_per_gb"] > 0
    wait_until_created_topics_are_deleted(cluster)


def test_consume_reads_the_backlog_that_it_wrote(cluster):
    process = run_bench(cluster, "consume", "--backlog", "1MB", "--batch-size", "8KiB")
    assert process.returncode == 0, process.stderr
    assert 1000 <= int(re.search(messages.BENCH_MEASURED_PATTERN, process.stdout)[1].replace(",", "")) < 1100
    wait_until_created_topics_are_deleted(cluster)


def test_every_partition_gets_records_and_a_group_reads_them_all(cluster):
    cluster.create_topic("spread", 24)
    bench(cluster, "produce", "--topic", "spread", "--rate", "1000/s", *SHORT)
    offsets = []
    for partition in cluster.partitions("spread"):
        with cluster.connect(partition["leader"]) as connection:
            offsets.append(connection.end_offset("spread", partition["partition"]))
    assert min(offsets) > 0
    result = bench(cluster, "consume", "--topic", "spread", "--group", "readers", "--consumers", 2)
    assert result["consume"]["records"] == sum(offsets)
    # The run has deleted its group, so the name can be used again.
    result = bench(cluster, "consume", "--topic", "spread", "--group", "readers", "--from", "latest", *SHORT)
    assert any("read no records" in warning for warning in result["warnings"])


@pytest.mark.full
@pytest.mark.parametrize("acks", ["implicit", "per-record"])
def test_share_group_accepts_every_job_and_is_deleted(cluster, acks):
    load = ["--rate", "100/s", "--partitions", 3, "--consumers", 5, "--warmup", "0s", "--duration", "3s"]
    result = bench(cluster, "e2e", "--workload", "job-queue", "--queue", acks, *load)
    assert latency_samples(result["consume"]) == pytest.approx(latency_samples(result["produce"]), rel=0.1)
    assert result["errors"] == {} and result["settings"]["queue"] == acks and "group" not in result["settings"]
    options = ["--backlog", "300kB", "--batch-size", "8KiB", "--partitions", 2, "--poll-records", 50]
    assert bench(cluster, "consume", "--queue", acks, *options)["consume"]["bytes"] >= 300_000
    assert [it for it in cluster.admin("group", "list") if it["type"] == "share"] == []


def test_group_in_use_is_rejected(sandbox, cluster):
    run = BackgroundBench(sandbox, cluster, "e2e", "--group", "taken", "--consumers", 1)
    process = run_bench(cluster, "consume", "--backlog", "1MB", "--group", "taken")
    assert process.returncode == 2 and "group taken has active members" in process.stderr
    run.interrupt()
    wait_until_created_topics_are_deleted(cluster)


def test_end_to_end_latency_from_a_workload_file_at_the_follower(sandbox, cluster):
    cluster.create_topic("at-follower", 1)
    leader = cluster.leader("at-follower")
    workload = sandbox.path / "follower.toml"
    workload.write_text(f'topic = "at-follower"\nrate = "100/s"\nclient-rack = "az{3 - leader}"\nduration = "1h"\n')
    result = bench(cluster, "e2e", "--workload", workload, "--warmup", "0s", "--duration", "2s")
    assert result["label"] == "follower" and result["consume"]["latency"]["p50_us"] > 0
    sent = bytes_out(cluster, "at-follower")
    assert sent[leader] == 0 < sent[3 - leader]


@pytest.mark.full
def test_rack_aware_producers_write_only_to_their_zone_or_warn(cluster):
    def produce(topic, rack):
        options = ("--topic", topic, "--rate", "200/s", "--client-rack", rack, "--rack-aware", *SHORT)
        warnings = [warning for warning in bench(cluster, "produce", *options)["warnings"] if "no leader" in warning]
        return [cluster.topic_metric("bytesin_total", topic, [node]) > 0 for node in (1, 2)], len(warnings)

    cluster.create_topic("zonal", 4)
    assert produce("zonal", "az2") == ([False, True], 0)
    assert produce("zonal", "az3") == ([True, True], 1)


def test_find_max_fails_if_no_rate_meets_the_limit(cluster):
    steps = ("--warmup", "0s", "--duration", "300ms")
    process = run_bench(cluster, "produce", "--find-max", "--p99", "1us", "--acks", 1, *SMALL_WINDOW, *steps, "--json")
    assert process.returncode == 1 and "sakia: no rate met the p99 limit of 1us" in process.stderr
    result = json.loads(process.stdout)
    targets = [step["target_bytes_per_second"] for step in result["rate_steps"]]
    assert targets == sorted(targets, reverse=True) and not any(step["is_steady"] for step in result["rate_steps"])
    assert any(messages.BENCH_NO_STEADY_RATE in warning for warning in result["warnings"])


@pytest.mark.full
@pytest.mark.parametrize("pauses_at", [(), (7, 12, 27)])
def test_find_max_finds_a_quota_despite_pauses(sandbox, cluster, pauses_at):
    # Each case has a client of its own, whose quota still has its burst.
    topic, quota = f"quota-{len(pauses_at)}", 2_000_000
    cluster.create_topic(topic, 1)
    cluster.admin("quota", "set", "--client-id", topic, "--producer-byte-rate", f"{quota}B/s")
    properties, result_path = sandbox.path / "client.properties", sandbox.path / "result.json"
    properties.write_text(f"client.id={topic}\n")
    options = ("--topic", topic, "--acks", 1, *SMALL_WINDOW, "-b", cluster.bootstrap, "--command-config", properties)
    search = ("--find-max", "--p99", "200ms", "--json", result_path)
    process = sandbox.spawn("bench", [binary("sakia"), "bench", "produce", *options, *search])
    started = time.monotonic()
    for seconds in pauses_at:
        time.sleep(max(0, started + seconds - time.monotonic()))
        with cluster.paused(cluster.leader(topic)):
            time.sleep(0.7)
    assert process.wait(180) == 0, process.log()
    assert json.loads(result_path.read_text())["produce"]["bytes_per_second"] == pytest.approx(quota, rel=0.1)


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("consume", "--topic", "missing"), "topic missing"),
        (("produce", "--replication-factor", 3), "only 2 brokers"),
        (("produce", "--topic-config", "no.such.key=1"), "no.such.key"),
        (("produce", "--rate", "1000GB/s", "--duration", "1h"), "--max-bytes"),
    ],
)
def test_workload_that_does_not_fit_the_cluster_is_one_error(cluster, args, message):
    process = run_bench(cluster, *args)
    assert process.returncode != 0 and message in process.stderr and len(process.stderr.splitlines()) == 1


@pytest.mark.parametrize(("fault", "violation"), [(DROP, "lost"), (REPEAT, "duplicated")])
def test_verify_fails_if_a_proxy_tampers_with_a_request(cluster, fault, violation):
    options = ("--partitions", 1, "--connections", 1, "--idempotence", "false", "--rate", "200/s", "--json", "-")
    with KafkaProxy(cluster, fault) as proxy:
        limit = ("--warmup", "0s", "--duration", "1m", "--max-bytes", "50kB", "--batch-size", "2kB")
        process = run_bench(cluster, "produce", "--verify", *options, *limit, bootstrap=proxy.bootstrap)
    assert process.returncode == 1, process.stderr
    assert json.loads(process.stdout)["verification"][violation] > 0


def test_bucket_and_leaders_return_the_same_records(cluster):
    def read(prefix):
        url = f"{s3_url(cluster.base_port, prefix)}&region=us-east-1&path-style=true"
        return run_bench(cluster, "consume", "--direct", url, "--verify", "--backlog", "2MB", "--batch-size", "8KiB")

    process = read("dev")
    assert process.returncode == 0 and messages.BENCH_SOURCES_MATCH in process.stdout, process.stderr
    records = int(re.search(messages.BENCH_BUCKET_RECORDS_PATTERN, process.stdout)[1])
    assert (
        records >= 2000
        and int(re.search(messages.BENCH_RECORDS_FROM_BROKERS_PATTERN, process.stdout)[1]) < records / 10
    )

    process = read("elsewhere")
    assert process.returncode == 1 and messages.BENCH_WRONG_URL in process.stderr
    wait_until_created_topics_are_deleted(cluster)


def test_paused_broker_shows_in_p99_and_ctrl_c_saves_the_result(sandbox, cluster):
    # With one request in flight, a client that measured from the actual send time would see only one slow request.
    options = ("--partitions", 1, "--connections", 1, "--in-flight", 1, "--acks", 1)
    run = BackgroundBench(sandbox, cluster, "produce", *options)
    (topic,) = created_topics(cluster)
    leader = cluster.leader(topic)
    with cluster.paused(leader):
        time.sleep(1)
    wait_for_more_records(cluster, topic, leader, 250)
    result = run.interrupt()
    assert result["early_end"] == "interrupted" and result["produce"]["latency"]["p99_us"] > 500_000
    assert re.search(messages.BENCH_MEASURED_PATTERN, run.process.log())
    wait_until_created_topics_are_deleted(cluster)


@pytest.mark.parametrize(
    ("command", "acks", "stream"), [("produce", 1, "produce"), ("e2e", 1, "consume"), ("e2e", 0, "consume")]
)
@pytest.mark.parametrize("outlasts_the_wait", [False, True])
def test_stall_at_the_end_of_a_run_shows_in_the_latency(sandbox, cluster, command, acks, stream, outlasts_the_wait):
    options = ("--partitions", 1, "--replication-factor", 1, "--connections", 1, "--in-flight", 1, "--acks", acks)
    run = BackgroundBench(sandbox, cluster, command, *options)
    (topic,) = created_topics(cluster)
    with cluster.paused(cluster.leader(topic)):
        time.sleep(1)
        run.process.popen.send_signal(signal.SIGINT)
        time.sleep(12 if outlasts_the_wait else 1)
    result = run.result()
    assert result[stream]["latency"]["p99_us"] > (9_900_000 if outlasts_the_wait else 1_500_000)
    assert latency_samples(result[stream]) == pytest.approx(200 * result["duration_seconds"], rel=0.1)
    assert any("real latency is higher" in warning for warning in result["warnings"]) == outlasts_the_wait
    assert any("can hide a stalled broker" in warning for warning in result["warnings"]) == (acks == 0)
    cluster.admin("cluster", "health", "--wait")
    wait_until_created_topics_are_deleted(cluster)


def test_verify_passes_across_the_crash_of_a_leader(sandbox, cluster):
    run = BackgroundBench(sandbox, cluster, "produce", "--verify", "--partitions", 2)
    (topic,) = created_topics(cluster)
    leader = cluster.leader(topic)
    cluster.kill(leader)
    cluster.wait_for_leader(topic, 3 - leader, 30)
    wait_for_more_records(cluster, topic, 3 - leader, 100)
    result = run.interrupt()
    verification = result["verification"]
    assert verification["consumed"] >= verification["acknowledged"] > 0
    assert max(pause["duration_seconds"] for pause in result["pauses"]) > 0.5
    assert result["brokers"]["cpu_seconds"] > 0 and any("CPU time" in warning for warning in result["warnings"])
    wait_until_created_topics_are_deleted(cluster)
    cluster.restart(leader)


def test_sweep_prints_the_finished_trials_and_cleans_up_after_ctrl_c(sandbox):
    drive = sandbox.path / "drive"
    drive.mkdir()
    (drive / "other").touch()
    result_path = sandbox.path / "sweep.json"
    report = sandbox.path / "sweep.html"
    options = ("--log-dirs", drive, "--p99", "5s", "--shards", 1, "--store-threads", 1, "--budget", "120s")
    with result_path.open("w") as output:
        command = [binary("sakia"), "bench", "sweep", *options, *SMALL_WINDOW, "--json", "--report", report]
        process = sandbox.spawn("sweep", command, stdout=output)

    def second_broker_has_data():
        process.assert_running()
        return re.search(r"trial 1 of 6 .*: (≥ )?[\d.]+ .?B/s\n", process.log()) and list(drive.glob("*/data-1/*"))

    wait_for("the second trial", second_broker_has_data, 60)
    assert process.stop(signal.SIGINT, 60) == 0, process.log()
    result = json.loads(result_path.read_text())
    (trial,) = result["trials"]
    assert result["interrupted"] and result["advice"]["verdict"] == "inconclusive" and trial["busiest_thread"]
    assert trial["properties"] == {"shards": "1", "shard.cpus": "none", "remote.wal.store.threads": "1"}
    assert "Throughput against shards" in report.read_text()
    assert [path.name for path in drive.iterdir()] == ["other"]

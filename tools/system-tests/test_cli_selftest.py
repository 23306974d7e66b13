"""`sakia selftest` against three brokers with tiered storage, and a remote WAL in a directory bucket."""

import html
import json
import re
import signal

import pytest

from support.cluster import CREDENTIALS, run_binary
from support.environment import binary
from support.three_zones import ThreeZoneCluster
from support.wait import wait_for

pytestmark = [pytest.mark.full, pytest.mark.timed]

FAULT_TESTS = ("remote.wal.ack=replica", "remote.wal.ack=object")
SHORT = ("--fault-duration", "3s", "--fault-rate", "200kB/s")
EXIT_FAILURE, EXIT_USAGE = 1, 2


class ExpressCluster(ThreeZoneCluster):
    """The embedded bucket applies the rules of S3 Express One Zone to all requests for the remote WAL."""

    WAL_BUCKET = "wal--use1-az4--x-s3"
    controllers = (11,)

    def wal_url(self, node):
        return f"s3://{self.WAL_BUCKET}/wal?endpoint=http://{self.host()}:{self.base_port}"

    def start_all(self):
        (self.data_dir / "bucket" / "buckets" / self.WAL_BUCKET).mkdir(parents=True)
        return super().start_all()


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = ExpressCluster(module_sandbox).start_all()
    cluster.create_topic("orders", 3)
    cluster.admin("cluster", "health", "--wait")
    return cluster


def arguments(sandbox, cluster, *args):
    report = sandbox.path / "report.html"
    return ["selftest", "-b", cluster.bootstrap, "--faults", "--duration", "200ms", "-o", report, *args]


def spawn(sandbox, cluster, *args):
    return sandbox.spawn("selftest", [binary("sakia"), *arguments(sandbox, cluster, "--yes", *args)], cluster.variables)


def read_parts(sandbox):
    """Returns the parts of the HTML report by their target, or by their name if they have none."""
    page = (sandbox.path / "report.html").read_text()
    assert CREDENTIALS[1] not in page
    report = json.loads(html.unescape(re.search(r'<pre id="json">(.*?)</pre>', page)[1]))
    return {part["target"] or part["name"]: part for part in report["parts"]}


def assert_cleaned_up(cluster):
    def has_temporary_topics():
        return "sakia-selftest" in json.dumps(cluster.admin("topic", "list"))

    wait_for("the temporary topics to be deleted", lambda: not has_temporary_topics(), 10)
    paths = [path.removeprefix(str(cluster.data_dir)) for path in cluster.bucket_files()]
    assert [path for path in paths if "selftest-" in path or "sakia-sweep-" in path] == []


def test_nothing_runs_without_confirmation(sandbox, cluster):
    result = run_binary("sakia", *arguments(sandbox, cluster, "--fault-command", "false"))
    assert result.returncode == EXIT_USAGE and "runs `false` against the brokers" in result.stderr
    assert not (sandbox.path / "report.html").exists()


def test_failed_parts_do_not_stop_the_later_ones_and_other_topics_are_untouched(sandbox, cluster):
    before = cluster.partitions("orders")
    unreachable = f"s3://nowhere/p?endpoint=http://127.0.0.1:{cluster.unused_port}"
    args = arguments(sandbox, cluster, *SHORT, "--bucket", unreachable, "--fault-command", "exit 7", "--yes", "--json")
    cluster.admin("config", "alter", "--cluster", "--set", "remote.wal.price.overrides=read.gib:0")
    result = run_binary("sakia", *args, variables=cluster.variables, timeout=300)
    assert result.returncode == EXIT_FAILURE and "3 parts failed" in result.stderr, result.stdout + result.stderr
    parts = read_parts(sandbox)
    assert list(parts.values()) == json.loads(result.stdout)["parts"]
    assert "cannot write to the bucket" in parts[unreachable]["summary"]
    for name in FAULT_TESTS:
        assert parts[name]["summary"] == "the fault command ended with exit status: 7"
    assert parts["prediction"]["status"] == "passed" and "sweep" not in parts
    assert "configured prices" in json.dumps(parts["prediction"])
    assert cluster.partitions("orders") == before
    assert_cleaned_up(cluster)


def test_fault_command_that_crashes_nothing_fails(sandbox, cluster):
    process = spawn(sandbox, cluster, *SHORT, "--fault-command", "true")
    assert process.wait(300) == EXIT_FAILURE, process.log()
    parts = read_parts(sandbox)
    for name in FAULT_TESTS:
        assert parts[name]["status"] == "failed" and "did not crash broker" in parts[name]["summary"], parts[name]
    assert_cleaned_up(cluster)


def test_interrupt_cleans_up_and_writes_the_report(sandbox, cluster):
    process = spawn(sandbox, cluster, "--fault-duration", "1m", "--fault-rate", "200kB/s")
    wait_for("the first fault", lambda: "transferred all leaderships" in process.log(), 180)
    assert process.stop(signal.SIGINT, 60) == EXIT_FAILURE
    parts = read_parts(sandbox)
    for name in FAULT_TESTS:
        assert parts[name]["status"] == "skipped" and parts[name]["summary"].startswith("interrupted"), parts[name]
    assert_cleaned_up(cluster)


def test_all_parts_pass_while_brokers_are_killed(sandbox, cluster):
    drive, request = sandbox.path / "drive", sandbox.path / "crash"
    drive.mkdir()
    # The test acts as the supervisor. The command ends once the broker has been killed and started.
    command = f"echo $BROKER_ID > {request}.new; mv {request}.new {request}; while [ -e {request} ]; do sleep 0.1; done"
    sweep = ("--dir", drive, "--sweep", "--sweep-budget", "290s", "--p99", "5s")
    process = spawn(sandbox, cluster, *SHORT, *sweep, "--fault-command", command)
    killed = []

    def supervise():
        if request.exists():
            killed.append(int(request.read_text()))
            cluster.kill(killed[-1])
            cluster.start(killed[-1])
            request.unlink()
        return not process.is_running()

    wait_for("the test to end", supervise, 500)
    assert process.wait(0) == 0, process.log()
    parts = read_parts(sandbox)
    assert {part["status"] for part in parts.values()} == {"passed"} and len(killed) >= len(FAULT_TESTS)
    assert {"disk", "network", "WAL bucket", "tiered storage bucket", "sweep"} < {it["name"] for it in parts.values()}
    for name in FAULT_TESTS:
        details = parts[name]["details"]
        verification = details["load"]["verification"]
        assert len(details["faults"]) >= 3 and details["longest_pause_seconds"] > 0 and details["downloaded_bytes"] > 0
        assert verification["consumed"] >= verification["acknowledged"] > 0
        assert details["load"]["consume"]["records"] == 0, "the records must be read after the faults"
    assert list(drive.iterdir()) == []
    assert_cleaned_up(cluster)

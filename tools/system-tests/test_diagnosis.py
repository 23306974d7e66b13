"""Every failure of a store or of the startup is reported once, with its resource, its cause and the setting to fix.

The commands are those of docs/operations/troubleshooting.md and docs/operations/buckets.md.
"""

import json
import re
import resource
import subprocess
import time

import pytest

from support import messages
from support.cluster import CommandError, EmbeddedBucketCluster, aws_variables, run_binary, s3_url
from support.environment import binary, child_environment
from support.ports import reserve_port_block
from support.protocol import batches
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer
from test_server_startup import EXIT_USAGE, failing_store, start_lone_broker


def lone_broker_command(sandbox):
    config = {
        "process.roles": "broker",
        "node.id": 1,
        "listeners": "PLAINTEXT://127.0.0.1:0",
        "http.port": 0,
        "shards": 1,
        "controller.quorum.voters": "3@127.0.0.1:1,4@127.0.0.1:2,5@127.0.0.1:3",
        "log.dirs": sandbox.path / "data",
    }
    path = sandbox.write_properties("lone", config)
    return [binary("sakia"), "server", "--config", str(path), "--input", "watched"]


def test_low_open_file_limit_is_reported(sandbox):
    command = ["sh", "-c", 'ulimit -n 64; exec "$@"', "sh", *lone_broker_command(sandbox)]
    result = subprocess.run(command, capture_output=True, text=True, env=child_environment(None), timeout=30)
    assert result.returncode == EXIT_USAGE and "is 64" in result.stderr and "ulimit -n" in result.stderr


def test_soft_open_file_limit_is_raised_to_the_hard_limit(sandbox):
    process = sandbox.spawn("lone", ["prlimit", "--nofile=1024:5000", *lone_broker_command(sandbox)])
    wait_for("the broker to start", lambda: process.assert_running() or "controller.quorum" in process.log(), 20)
    assert resource.prlimit(process.pid, resource.RLIMIT_NOFILE) == (5000, 5000)


def test_each_unreachable_controller_is_reported_once(sandbox):
    process = sandbox.spawn("lone", lone_broker_command(sandbox))
    wait_for("three warnings", lambda: process.log().count("controller.quorum") >= 3, 20)
    time.sleep(1.5)
    assert sorted(re.findall(r"controller\.quorum.*127\.0\.0\.1:(\d)\b", process.log())) == ["1", "2", "3"]


def assert_reported_once(sandbox, endpoint, fragments, variables=None):
    """Starts a broker whose stores are both at `endpoint`, and checks the one warning about each."""
    urls = {
        "remote.wal.storage.url": f"s3://anywhere/wal?endpoint={endpoint}",
        "remote.log.storage.url": f"s3://anywhere/tier?endpoint={endpoint}",
    }
    process = start_lone_broker(sandbox, {"remote.log.storage.system.enable": "true", **urls}, variables)
    expected = (messages.WAL_UNAVAILABLE, messages.TIER_UNAVAILABLE)
    wait_for("both warnings", lambda: all(message in process.log() for message in expected), 20)
    time.sleep(1.5)
    for key, url in urls.items():
        (line,) = [line for line in process.log().splitlines() if key in line]
        assert all(fragment in line for fragment in (url, *fragments)), line
    assert "sakia-secret" not in process.log()
    process.kill()


def test_refused_connection_is_reported(sandbox):
    with reserve_port_block() as port:
        assert_reported_once(sandbox, f"http://127.0.0.1:{port}", ["Connection refused", "`endpoint`"])


@pytest.mark.full
def test_dns_and_tls_failures_and_missing_credentials_are_reported(sandbox):
    assert_reported_once(sandbox, "http://no-such-host.invalid:9000", ["dns error", "`endpoint`"])
    with failing_store(500, "InternalError") as port:
        assert_reported_once(sandbox, f"https://127.0.0.1:{port}", ["TLS", "http://"])
        variables = {"AWS_EC2_METADATA_DISABLED": "true"}
        assert_reported_once(sandbox, f"http://127.0.0.1:{port}", ["AWS_ACCESS_KEY_ID"], variables)


@pytest.mark.full
@pytest.mark.parametrize(
    ("status", "code", "advice"),
    [
        (404, "NoSuchBucket", messages.ADVICE_NO_SUCH_BUCKET),
        (301, "PermanentRedirect", "`region`"),
        (400, "AuthorizationHeaderMalformed", "`region`"),
        (403, "AccessDenied", messages.ADVICE_ACCESS_DENIED),
        (403, "InvalidAccessKeyId", "AWS_ACCESS_KEY_ID"),
        (403, "RequestTimeTooSkewed", "clock"),
    ],
)
def test_error_response_is_reported(sandbox, status, code, advice):
    with failing_store(status, code) as port:
        assert_reported_once(sandbox, f"http://127.0.0.1:{port}", [code, advice])


@pytest.mark.parametrize("url", ["ftp://bucket/tier", "s3://key:hunter2@bucket/tier", "file:///no/such/volume"])
def test_invalid_tiered_storage_url_names_its_own_key(sandbox, url):
    process = start_lone_broker(sandbox, {"remote.log.storage.system.enable": "true", "remote.log.storage.url": url})
    assert process.wait(20) == EXIT_USAGE
    assert "remote.log.storage.url" in process.log() and not re.search("remote.wal|hunter2", process.log())


def store_command(*args):
    return run_binary("sakia", "store", *args, variables=aws_variables())


def test_mistyped_prefix_is_noticed_and_a_deliberate_move_is_possible(sandbox):
    cluster = EmbeddedBucketCluster(sandbox, {"remote.wal.object.allow.untiered": "true"}).start_all()
    wait_for("the stream", lambda: all("opened WAL stream" in cluster.log(node) for node in cluster.brokers), 20)
    old_url, cluster.storage_url = cluster.storage_url, s3_url(cluster.base_port, "new")
    for node in cluster.brokers:
        cluster.stop_node(node)
    for node in cluster.brokers:
        cluster.start(node)
    cluster.wait_until_ready()
    wait_for("both brokers to notice", lambda: cluster.metric("sakia_store_foreign") == 2, 20)

    with cluster.connect() as client:
        wait_for("the topic", lambda: client.create_topic("ledger", [[1, 2]], {"remote.wal.ack": "object"})[0] == 0, 20)
        assert client.produce("ledger", batches.valid_batch())["error"] != 0
        assert cluster.log(1).count(messages.STORE_NOT_OWNED) == 1
        url, marker = re.search(messages.CLAIM_COMMAND_PATTERN, cluster.log(1)).groups()
        assert store_command("claim", url, marker).returncode == 0
        wait_for("a write", lambda: client.produce("ledger", batches.valid_batch())["error"] == 0, 30)
    wait_for("the metric to clear", lambda: cluster.metric("sakia_store_foreign") == 0, 10)

    directories = [entry["directory"] for entry in cluster.cli("store", "list", old_url)]
    (incarnation,) = [name for name in directories if "/" not in name and name != "probe"]
    assert "would delete" in store_command("delete", old_url, incarnation, "--dry-run").stdout
    assert "--force" in store_command("delete", old_url, incarnation, "--yes").stderr
    assert "pass --yes" in store_command("delete", old_url, incarnation, "--force").stderr
    assert store_command("delete", old_url, incarnation, "--yes", "--force").returncode == 0
    markers = next(name for name in directories if name.startswith("owners/"))
    assert "without its markers" in store_command("delete", old_url, markers, "--yes").stderr
    remaining = [entry["directory"] for entry in cluster.cli("store", "list", old_url)]
    assert remaining == [name for name in directories if name != incarnation]
    cluster.stop()


@pytest.mark.full
def test_health_names_the_commands_that_recover_from_an_empty_bucket(sandbox):
    """Follows docs/operations/recovery.md."""
    config = {"remote.wal.object.allow.untiered": "true", "metrics.partitions.enable": "true"}
    cluster = EmbeddedBucketCluster(sandbox, config).start_all()
    cluster.create_topic("ledger", 2, {"remote.wal.ack": "object"})
    producer = BackgroundProducer(cluster, "ledger", 2, rate=200)
    producer.wait_for_acks(400)
    # The last records reach only broker 2 and the bucket.
    cluster.stop_node(1)
    producer.wait_for_acks(100)
    producer.finish()

    def closed_partitions():
        report = json.loads(run_binary("sakia", "cluster", "health", "--json", "-b", cluster.bootstrap).stdout)
        findings = [finding for finding in report["findings"] if finding["check"] == "lost_wal_objects"]
        return sorted(name for finding in findings for name in finding["affected"])

    def wait_until_leads(node):
        def leads():
            return all(partition["leader"] == node for partition in cluster.partitions("ledger", node))

        wait_for(f"broker {node} to lead", leads, 30, CommandError)

    cluster.kill(2)
    cluster.storage_url = s3_url(cluster.base_port, "emptied")
    cluster.start(1)
    wait_until_leads(1)
    cluster.start(2)
    wait_for("health to list the partitions", lambda: closed_partitions() == ["ledger-0", "ledger-1"], 40)

    assert store_command("claim", *re.search(messages.CLAIM_COMMAND_PATTERN, cluster.log(1)).groups()).returncode == 0
    time.sleep(10)
    shorter, longer = (cluster.log_end_offsets(node, "ledger", 2) for node in cluster.brokers)
    assert shorter[0] < longer[0] and shorter[1] < longer[1]
    cluster.stop_node(1)
    wait_until_leads(2)
    cluster.start(1)
    wait_for("health to list the partitions again", lambda: closed_partitions() == ["ledger-0", "ledger-1"], 40)
    for name in closed_partitions():
        cluster.admin("cluster", "elect", "ledger", "--partition", name.removeprefix("ledger-"), "--unclean", "--yes")
    wait_for("the partitions to open", lambda: not closed_partitions(), 20)
    cluster.wait_for_isr(["ledger"])
    verify_producer(cluster, producer)
    cluster.stop()

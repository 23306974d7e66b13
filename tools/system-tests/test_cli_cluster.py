"""`sakia cluster health`, `elect` and `bundle`, and the conventions that all commands share (docs/CLI.md)."""

import contextlib
import json
import os
import pty
import signal
import subprocess
import tarfile
import time

import pytest

from support.cluster import CONTROLLER, ServerCluster, run_binary
from support.environment import binary, child_environment
from support.protocol import batches
from support.scale import latency_bound
from support.security import STANDARD_AUTHORIZER
from support.three_zones import ThreeZoneCluster
from support.wait import wait_for

HEALTHY, DEGRADED, UNHEALTHY = 0, 3, 4
# Every planted secret and record contains this.
CANARY = "canary"


def sakia(cluster, *args, **variables):
    """Runs a command that finds the cluster through the variable."""
    result = run_binary("sakia", *args, variables={"SAKIA_BOOTSTRAP_SERVER": cluster.bootstrap, **variables})
    print(f"$ sakia {' '.join(map(str, args))}\n{result.stdout}{result.stderr}")
    return result


def health(cluster, *args):
    """Returns the exit code, and what each finding affects."""
    result = sakia(cluster, "cluster", "health", "--json", *args)
    return result.returncode, {it["check"]: it["affected"] for it in json.loads(result.stdout)["findings"]}


def wait_until_healthy(cluster):
    assert sakia(cluster, "cluster", "health", "--wait", "--timeout", "90s").returncode == HEALTHY


def wait_for_finding(cluster, check):
    wait_for(f"the finding {check}", lambda: check in health(cluster)[1], 60)
    return health(cluster)


def bundle(cluster, path, *args, **variables):
    """Creates a bundle, and returns the text of each file."""
    assert sakia(cluster, "cluster", "bundle", "--output", path, *args, **variables).returncode == 0
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as archive:
        return {it.name.split("/", 1)[1]: archive.extractfile(it).read().decode() for it in archive}


def failed_files(files):
    return {it["file"] for it in json.loads(files["manifest.json"])["failed"]}


def create_topic(cluster, name, assignments, configs=None):
    with cluster.connect() as client:
        client.create_topic_and_wait(name, assignments, configs)
    wait_until_healthy(cluster)


@contextlib.contextmanager
def suspended(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def on_terminal(cluster, reply, *args):
    """Runs a command whose standard input and error are a terminal. Returns its result and what the terminal shows."""
    terminal, device = pty.openpty()
    os.write(terminal, reply.encode())
    variables = child_environment({"SAKIA_BOOTSTRAP_SERVER": cluster.bootstrap, "TERM": "xterm"})
    command = [binary("sakia"), *args]
    process = subprocess.Popen(command, stdin=device, stderr=device, stdout=subprocess.PIPE, env=variables)
    os.close(device)
    shown = b""
    # Reading fails once the command has exited.
    with contextlib.suppress(OSError), open(terminal, "rb", buffering=0) as screen:
        while chunk := screen.read(4096):
            shown += chunk
    stdout, _ = process.communicate(timeout=60)
    return process.returncode, stdout.decode(), shown.decode()


def test_restart_is_followed_by_health_and_an_election(sandbox):
    cluster = ServerCluster(sandbox).start_all()
    create_topic(cluster, "orders", [[2, 1]])

    cluster.stop_node(2)
    code, findings = wait_for_finding(cluster, "fenced_brokers")
    assert (code, findings["fenced_brokers"]) == (DEGRADED, ["broker 2"])
    assert findings["under_replicated_partitions"] == ["orders-0"]
    files = bundle(cluster, sandbox.path / "bundle.tar.gz")
    assert "brokers/1/metrics.txt" in files and failed_files(files) == {"brokers/2"}
    assert "kafka_controller_" in files[f"controllers/{CONTROLLER}/metrics.txt"]
    assert "process.roles" in files[f"controllers/{CONTROLLER}/configs.json"]

    cluster.start(2)
    wait_until_healthy(cluster)
    (election,) = cluster.admin("cluster", "elect", "orders")["elections"]
    assert (election["old_leader"], election["new_leader"], election["error"]) == (1, 2, None)
    cluster.stop()


@pytest.mark.full
def test_unclean_election_needs_confirmation(sandbox):
    cluster = ServerCluster(sandbox).start_all()
    create_topic(cluster, "orders", [[2, 1]])
    create_topic(cluster, "strict", [[2, 1]], {"min.insync.replicas": 2})
    cluster.stop_node(1)
    code, findings = wait_for_finding(cluster, "under_min_isr_partitions")
    assert (code, findings["under_min_isr_partitions"]) == (UNHEALTHY, ["strict-0"])
    assert sakia(cluster, "cluster", "health", "--wait", "--timeout", "1s").returncode == UNHEALTHY

    cluster.kill(2)
    assert "no_broker" in health(cluster)[1]
    cluster.start(1)
    wait_for("broker 1", lambda: health(cluster)[1].get("fenced_brokers") == ["broker 2"], 60)
    assert "orders-0" in wait_for_finding(cluster, "offline_partitions")[1]["offline_partitions"]
    assert sakia(cluster, "cluster", "elect", "orders").returncode == 1

    elect = ("cluster", "elect", "orders", "--unclean")
    assert "would be elected" in sakia(cluster, *elect, "--dry-run").stdout
    unconfirmed = sakia(cluster, *elect, "--json")
    assert unconfirmed.returncode == 2 and "pass --yes" in json.loads(unconfirmed.stdout)["error"]["message"]
    code, _, shown = on_terminal(cluster, "n\n", *elect)
    assert code == 1 and "[y/N]" in shown and cluster.leader("orders") is None
    code, stdout, _ = on_terminal(cluster, "y\n", *elect)
    assert code == 0 and "elected unclean leaders for 1 partition" in stdout and cluster.leader("orders") == 1
    assert sakia(cluster, "cluster", "elect", "orders", "-p", "7").returncode == 2


@pytest.mark.full
@pytest.mark.timed
def test_health_and_bundle_finish_while_nodes_hang(sandbox):
    cluster = ServerCluster(sandbox).start_all()
    create_topic(cluster, "orders", [[1, 2]])
    # Without a controller, nothing fences the broker.
    with suspended(cluster.pid(CONTROLLER)), suspended(cluster.pid(1)):
        started = time.monotonic()
        code, findings = health(cluster, "--request-timeout", "2s")
        assert time.monotonic() - started < latency_bound(4)
        assert code == UNHEALTHY and "no_controller" in findings
        assert findings["unreachable_brokers"][0].startswith("broker 1")

        files = bundle(cluster, sandbox.path / "bundle.tar.gz", "--request-timeout", "2s")
        assert failed_files(files) == {"quorum.json", "reassignments.json", "brokers/1", f"controllers/{CONTROLLER}"}
        assert "No controller" in files["health.txt"] and "brokers/2/configs.json" in files

        check = ("cluster", "health", "--request-timeout", "1s")
        assert "checking" in on_terminal(cluster, "", *check)[2]
        _, stdout, shown = on_terminal(cluster, "", *check, "--json")
        assert "checking" not in shown and json.loads(stdout)["status"] == "unhealthy"
    wait_until_healthy(cluster)


@pytest.mark.full
def test_wait_does_not_pass_until_a_restarted_controller_is_back(sandbox):
    cluster = ThreeZoneCluster(sandbox).start_all()
    wait_until_healthy(cluster)
    follower = next(node for node in cluster.controllers if node != cluster.active_controller())
    cluster.stop_node(follower)
    code, findings = health(cluster, "--wait", "--timeout", "2s")
    assert (code, findings["lagging_voters"]) == (DEGRADED, [f"controller {follower}"])
    cluster.start(follower)
    wait_until_healthy(cluster)
    cluster.stop()


@pytest.mark.full
def test_unavailable_bucket_is_reported(sandbox):
    cluster = sandbox.dev_cluster()
    create_topic(cluster, "orders", [[1, 2]])
    with cluster.bucket_fault("error503"), cluster.connect() as client:
        client.produce("orders", batches.valid_batch(), acks=1)
        code, findings = wait_for_finding(cluster, "unavailable_stores")
        assert code == DEGRADED and "from broker" in findings["unavailable_stores"][0]
    wait_until_healthy(cluster)


@pytest.mark.full
def test_bundle_has_no_secrets_and_no_records(sandbox):
    cluster = ServerCluster(sandbox, {"http.auth.token": f"{CANARY}-http-token"}).start_all()
    create_topic(cluster, "orders", [[1, 2]])
    with cluster.connect() as client:
        assert client.produce("orders", batches.valid_batch(value=f"{CANARY}-record".encode()))["error"] == 0
    wait_for("the segment", lambda: any(CANARY.encode() in it.read_bytes() for it in cluster.segments(1, "orders")), 30)
    assert sakia(cluster, "topic", "consume", "orders", "--group", "billing").returncode == 0

    login = f'org.apache.kafka.common.security.plain.PlainLoginModule required user_alice="{CANARY}-jaas";'
    secrets = {
        "listener.name.client.plain.sasl.jaas.config": login,
        "remote.wal.storage.url": f"s3://id:{CANARY}-url@bucket/prefix",
        "ssl.key.password": "${env:KEY_PHRASE}",
        "config.providers": "env",
        "config.providers.env.class": "org.apache.kafka.common.config.provider.EnvVarConfigProvider",
        "com.example.plugin.login": f"{CANARY}-unknown-key",
    }
    config = sandbox.write_properties("planted", cluster.node_config(1) | secrets)
    config.write_text(f"{config.read_text()}# The old password was {CANARY}-comment.\n")
    log = sandbox.path / "planted.log"
    log.write_text(
        f"{cluster.log(1)}"
        f"rejected {CANARY}-http-token, {CANARY}-jaas, {CANARY}-url, {CANARY}-provider and {CANARY}-variable\n"
        f"GET https://bucket/key?X-Amz-Signature={CANARY}&X-Amz-Security-Token={CANARY} failed\n"
        f'{{"access_token": "{CANARY}"}}\nAuthorization: Bearer {CANARY}\nssl.keystore.password = {CANARY}\n'
        f"-----BEGIN PRIVATE KEY-----\n{CANARY}\n-----END PRIVATE KEY-----\nthe last line\n"
    )
    segment, path = cluster.segments(1, "orders")[0], sandbox.path / "bundle.tar.gz"
    variables = {"KEY_PHRASE": f"{CANARY}-provider", "AWS_SECRET_ACCESS_KEY": f"{CANARY}-variable"}
    files = bundle(cluster, path, "--config", config, segment, "--log", log, segment, **variables)

    assert [name for name, text in files.items() if CANARY in text] == []
    assert {f"configs/2-{segment.name}", f"logs/2-{segment.name}"} <= failed_files(files)
    assert "node.id=1\n" in files["configs/1-planted.properties"]
    assert "starting broker 1" in files["logs/1-planted.log"] and "the last line" in files["logs/1-planted.log"]
    assert "billing" in files["brokers/1/groups.json"] + files["brokers/2/groups.json"]
    included = {it["file"]: it for it in json.loads(files["manifest.json"])["included"]}
    assert included.keys() == files.keys() - {"manifest.json"} and "host.json" in included
    assert {"known_secret", "private_key", "url_credentials"} <= included["logs/1-planted.log"]["redacted"].keys()
    assert sakia(cluster, "cluster", "bundle", "--output", path).returncode == 2
    cluster.stop()


@pytest.mark.full
def test_processes_print_lines_of_json(sandbox):
    def lines(process):
        return [json.loads(line) for line in process.log().splitlines(keepends=True) if line.endswith("\n")]

    cluster = ServerCluster(sandbox)
    config = sandbox.write_properties("controller", cluster.node_config(CONTROLLER))
    command = [binary("sakia"), "server", "--config", config, "--json", "--input", "watched"]
    server = sandbox.spawn("server", command, {"SAKIA_BOOTSTRAP_SERVER": "elsewhere:9092"})
    wait_for("the start", lambda: any("starting controller" in it["message"] for it in lines(server)), 30)
    assert server.stop() == 0 and "BOOTSTRAP_SERVER" not in server.log()

    options = ["--json", "--data", sandbox.path / "dev", "--port-base", sandbox.reserve_ports()]
    dev = sandbox.spawn("dev", [binary("sakia"), "dev", *options])
    (ready,) = wait_for("the cluster", lambda: [it for it in lines(dev) if it["event"] == "ready"], 60)
    assert len(cluster.cli("cluster", "describe", "-b", ready["bootstrap_servers"])["brokers"]) == 2
    assert dev.stop(signal.SIGINT, 30) == 0
    assert [it["event"] for it in lines(dev)] == ["starting", "ready", "stopping", "stopped"]


@pytest.mark.full
def test_bash_completes_commands_and_options():
    script = f"source <({binary('sakia')} completion bash); COMP_WORDS=(sakia cluster health --w); COMP_CWORD=3; "
    script += '_sakia sakia --w health; echo "${COMPREPLY[@]}"'
    assert subprocess.run(["bash", "-c", script], capture_output=True, text=True).stdout == "--wait\n"


class MixedRoleCluster(ThreeZoneCluster):
    """Node 1 is a broker and a voter. The other voters are only controllers."""

    controllers = (12, 13)

    def node_config(self, node):
        voters = {1: self.address(11), 12: self.address(12), 13: self.address(13)}
        config = super().node_config(node)
        config["controller.quorum.voters"] = ",".join(f"{voter}@{address}" for voter, address in voters.items())
        if node == 1:
            config["process.roles"] = "broker,controller"
            config["listeners"] += f",CONTROLLER://{voters[1]}"
        return config


@pytest.mark.full
def test_voter_is_not_safe_to_stop_just_after_another_has_died(sandbox):
    cluster = MixedRoleCluster(sandbox).start_all()
    wait_until_healthy(cluster)
    assert "is safe to stop" in sakia(cluster, "broker", "maintenance", "enable", 1).stdout
    cluster.kill(12 if cluster.controller_metric(13, "activecontrollercount") else 13)
    assert "quorum would lose its majority" in sakia(cluster, "broker", "maintenance", "enable", 1).stderr


@pytest.mark.full
@pytest.mark.parametrize("pattern", [[], ["--prefixed"]], ids=["literal", "prefixed"])
def test_acl_of_another_user_hides_a_resource_if_everyone_is_allowed_without_acls(sandbox, pattern):
    config = {"authorizer.class.name": STANDARD_AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}
    cluster = ServerCluster(sandbox, config).start_all()
    assert sakia(cluster, "transaction", "abort", "--hanging", "--yes").returncode == 0
    resources = ["--topic", "pay", "--transactional-id", "pay", *pattern]
    cluster.admin("acl", "create", "--principal", "bob", "--operation", "write", *resources)
    for command in (["transaction", "abort", "--hanging", "--yes"], ["broker", "maintenance", "enable", 1]):
        wait_for("the error", lambda command=command: "may describe all" in sakia(cluster, *command).stderr, 10)

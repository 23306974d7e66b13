"""`sakia dev --secure`, and the `sakia` commands against it. The gate runs only the commands that the banner prints."""

import json
import shlex
import subprocess

import pytest

from support.cluster import run_binary
from support.environment import child_environment, require_program
from support.wait import wait_for

# Sessions are so short that every benchmark must authenticate again.
SESSION_LIFETIME_MS = 2000


class SecureDev:
    def __init__(self, sandbox):
        config = {"listener.name.client.connections.max.reauth.ms": SESSION_LIFETIME_MS}
        self.cluster = sandbox.dev_cluster(config, ["--secure"])
        self.dir = self.cluster.data_dir / "secure"
        self.internal = f"127.0.0.1:{self.cluster.port(1) + 2}"
        self.variables = {"XDG_CONFIG_HOME": str(sandbox.path / "config")}
        self.banner = self.cluster.supervisor.log()
        self.examples = [line.strip() for line in self.banner.splitlines() if line.startswith("  ")]

    def run(self, command, user="admin", **variables):
        files = ["--command-config", self.dir / f"{user}.properties"] if user else []
        return run_binary("sakia", *shlex.split(command), *files, variables=self.variables | variables)

    def json(self, command, user="admin", **variables):
        result = self.run(f"{command} --json{' -' if command.startswith('bench') else ''}", user, **variables)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def error(self, command, user="admin"):
        result = self.run(command, user)
        assert result.returncode != 0 and len(result.stderr.splitlines()) == 1, result
        return result.stderr

    def shell(self, line):
        environment = child_environment(self.variables | {"no_proxy": "*"})
        result = subprocess.run(line, shell=True, capture_output=True, text=True, env=environment, timeout=60)
        assert result.returncode == 0, (line, result.stderr)
        return result.stdout


@pytest.fixture(scope="module")
def dev(module_sandbox):
    for program in ("kcat", "curl"):
        require_program(program, f"apt-get install {program}")
    return SecureDev(module_sandbox)


def test_bucket_rejects_the_public_key(dev):
    def list_objects(secret_key):
        url = f"http://127.0.0.1:{dev.cluster.port(1) - 92}/sakia-wal?list-type=2"
        signing = f"--aws-sigv4 aws:amz:us-east-1:s3 -u sakia:{secret_key} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
        return dev.shell(f"curl -s -o /dev/null -w '%{{http_code}}' {signing} '{url}'")

    assert [list_objects(key) for key in ("sakia-secret", (dev.dir / "bucket.key").read_text().strip())] == ["403", "200"]


def test_printed_commands_work(dev):
    lines = [line for line in dev.examples if not line.startswith("kafka-") and "--restart" not in line]
    _, consumed, consumed_by_kcat, _, acls, metrics = map(dev.shell, lines)
    assert consumed == consumed_by_kcat == "hello from Sakia\n"
    assert "User:app" in acls
    assert "sakia_build_info" in metrics
    assert dev.shell(f"curl -ksi {lines[-1].split()[-1]}").startswith("HTTP/1.1 401")
    output = dev.banner + dev.run("profile show dev", user=None).stdout
    for name in ("admin.password", "app.password", "http.token"):
        assert (dev.dir / name).read_text().strip() not in output


@pytest.mark.full
def test_printed_java_command_works(dev, kafka_tools):
    dev.shell(dev.examples[0])
    _, *args = shlex.split(next(line for line in dev.examples if line.startswith("kafka-")))
    assert "hello from Sakia" in kafka_tools.run("consumer.ConsoleConsumer", *args, "--max-messages", 1)


@pytest.mark.full
def test_commands_that_need_a_complete_list_refuse_a_user_from_whom_something_is_hidden(dev):
    password = dev.json("user create ops --generate-password")["password"]
    dev.json("profile create ops --username ops --password-env SECRET", user="app", SECRET=password)

    def wait_for_error(command, text):
        def run():
            return dev.run(command, user=None, SAKIA_PROFILE="ops", SECRET=password)

        wait_for(f"{command} to print {text!r}", lambda: text in run().stderr, 10)

    def expect_errors():
        wait_for_error("transaction abort --hanging --yes", "may describe all transactional IDs")
        wait_for_error("broker maintenance enable 1", "may describe all topics")

    dev.json("acl create --principal ops --cluster --operation describe --operation describe-configs")
    expect_errors()
    dev.json("acl create --principal ops --topic '*' --transactional-id '*' --operation describe")
    # The command gets past the check, and fails only because this user cannot change the broker.
    wait_for_error("broker maintenance enable 1", "CLUSTER_AUTHORIZATION_FAILED")
    dev.json("acl create --principal ops --deny --topic pay --transactional-id pay --prefixed --operation describe")
    expect_errors()
    assert dev.json("transaction list --hanging") == []
    dev.json("acl delete --principal ops --yes")


@pytest.mark.full
def test_errors_say_what_to_do(dev):
    cluster, login = dev.cluster, "org.apache.kafka.common.security.scram.ScramLoginModule required"
    for arguments, expected in [
        (f"-X 'sasl.jaas.config={login} username=admin password=wrong;'", "the password is correct"),
        ("-X sasl.mechanism=PLAIN", "set sasl.mechanism to SCRAM-SHA-256 or SCRAM-SHA-512"),
        ("-X security.protocol=SSL", "the listener requires SASL"),
        ("-X security.protocol=PLAINTEXT", "the listener requires TLS"),
        ("-X ssl.truststore.location=", "unknown CA"),
        ("-X ssl.truststore.location=/no/such/file", "/no/such/file"),
        (f"-b {dev.internal}", "certificate"),
        (f"-b {dev.internal} -X ssl.keystore.location={dev.dir}/node.pem", "does not use SASL"),
        (f"-b 127.0.0.1:{cluster.base_port}", "does not use TLS"),
        (f"-b [::ffff:127.0.0.1]:{cluster.port(1)}", "ssl.endpoint.identification.algorithm"),
    ]:
        assert expected in dev.error(f"topic list {arguments}"), arguments
    assert "sakia acl create" in dev.error("topic create forbidden", user="app")
    url = f"https://127.0.0.1:{cluster.http_port(1)}/metrics"
    assert "http.auth.token" in dev.error(f"cluster shards --metrics {url} -X http.auth.token=wrong")
    assert "https://" in dev.error(f"cost explain --metrics http://127.0.0.1:{cluster.http_port(1)}/metrics")


@pytest.mark.full
def test_users_acls_and_quotas(dev):
    def eventually(command, condition):
        wait_for(f"the result of {command}", lambda: condition(dev.json(command)), 10)

    password = dev.json("user create alice --generate-password")["password"]
    eventually("user list", lambda users: "alice" in [user["user"] for user in users])
    assert "--replace" in dev.error("user create alice --generate-password")
    assert "--password-stdin" in dev.error("user create bob")
    dev.json("profile create alice --username alice --password-env SECRET", user="app", SECRET=password)

    grant = "--principal alice --producer --topic orders"
    assert len(dev.json(f"acl create {grant}")["created"]) == 3
    eventually("acl list --principal alice", lambda acls: len(acls) == 3)
    dev.json("topic create orders", user=None, SAKIA_PROFILE="alice")
    assert "TOPIC_AUTHORIZATION_FAILED" in dev.error("topic create other --profile alice", user=None)
    assert "--yes" in dev.run(f"acl delete {grant}").stderr
    assert len(dev.json(f"acl delete {grant} --yes")["deleted"]) == 3
    eventually("acl list --principal alice", lambda acls: not acls)

    dev.json("quota set --user alice --default-client-id --producer-byte-rate 2MB/s --request-percentage 50")
    expected = {"producer_byte_rate": 2e6, "request_percentage": 50}
    eventually("quota list --user alice", lambda found: [entry["quotas"] for entry in found] == [expected])
    dev.json("quota delete --user alice --default-client-id --yes")
    eventually("quota list --user alice", lambda found: not found)

    dev.json("user delete alice --yes")
    wait_for("alice to be rejected", lambda: dev.run("topic list --profile alice", user=None).returncode == 1, 10)


@pytest.mark.full
def test_commands_reach_other_brokers_and_the_http_listeners(dev):
    dev.shell(dev.examples[0])
    for command in ["group list", "cluster partitions", "cluster rebalance --dry-run", "tier status", "cost clients"]:
        dev.json(command)
    assert all(broker["shards"] for broker in dev.json("cluster shards")["brokers"])
    parts = json.loads(dev.run("selftest --duration 50ms --bucket '' --json").stdout)["parts"]
    assert [part["status"] for part in parts if part["name"] == "network"] == ["passed"] * 2


@pytest.mark.full
def test_benchmark_renews_its_sessions_and_obeys_a_quota(dev):
    result = dev.json("bench e2e --rate 500kB/s --warmup 0s --duration 5s --group bench --verify")
    assert result["errors"] == {} and result["consume"]["records"] > 0 and result["brokers"], result
    dev.json("quota set --client-id slow --producer-byte-rate 200kB/s")
    # A session could expire while a throttled request waits, so this load uses the listener with mutual TLS.
    mutual_tls = f"-b {dev.internal} -X security.protocol=SSL -X ssl.keystore.location={dev.dir}/node.pem"
    result = dev.json(f"bench produce --rate 1MB/s --warmup 0s --duration 6s -X client.id=slow {mutual_tls}")
    assert result["errors"] == {} and any("throttled" in warning for warning in result["warnings"]), result

"""Clusters of real Sakia processes.

`DevCluster` runs `sakia dev`. `ServerCluster` runs one `sakia server` per node, for tests that need their own topology,
configuration or object store. Both use the port and directory layout of `sakia dev`: brokers 1 and 2, and controller 3.
"""

import collections
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

from support import messages
from support.environment import binary, child_environment
from support.process import START_TIMEOUT, STOP_TIMEOUT, has_exited
from support.protocol.client import Connection
from support.scale import latency_bound
from support.wait import wait_for

# The time in seconds after its last append by which a log has written all its records to its segment files.
WRITE_BEHIND_DELAY = 2.5
BROKERS = (1, 2)
CONTROLLER = 3
BUCKET = "sakia-wal"
# The access key and secret key of the embedded bucket.
CREDENTIALS = ("sakia", "sakia-secret")
DEV_STOP_TIMEOUT = 11
FOUNDING = "controller.quorum.founding.enable"
# The clusters of this module upload every record. This restores the default, with which brokers choose the cheaper
# path, at request prices for which the light load of a test can be worth uploading.
DEFAULT_REPLICATION = {
    "remote.wal.adaptive.enable": "true",
    "remote.wal.price.overrides": "puts.1000:0.00001,gets.1000:0",
}


class CommandError(Exception):
    """A command-line tool failed. The message contains its output."""


def aws_variables(credentials=CREDENTIALS):
    access_key, secret_key = credentials
    # Some tests reach their bucket by a host name or in a network namespace, which the user's proxy cannot.
    return {"AWS_ACCESS_KEY_ID": access_key, "AWS_SECRET_ACCESS_KEY": secret_key, "NO_PROXY": "*"}


def s3_url(port, prefix):
    return f"s3://{BUCKET}/{prefix}?endpoint=http://127.0.0.1:{port}"


def http_get(port, path, host="127.0.0.1", body=None):
    """Returns the body of the response. With a `body`, the request is a POST."""
    # A proxy from the environment cannot reach the addresses of a test's own network namespaces.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{host}:{port}{path}", body, timeout=10) as response:
        return response.read().decode()


def run_binary(name, *args, variables=None, timeout=120, wrapper=()):
    """Runs a binary of this workspace to completion and captures its output."""
    return subprocess.run(
        [*wrapper, binary(name), *map(str, args)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        env=child_environment(variables),
        timeout=timeout,
    )


def spawn_server(sandbox, name, config, variables):
    """Starts `sakia server`, which shuts down cleanly when its standard input is closed.

    A controller may found a cluster at every start, unless `config` has another value for that key, or None to omit it.
    """
    if "controller" in config.get("process.roles", ""):
        config = {FOUNDING: "true", **config}
    config = {key: value for key, value in config.items() if (key, value) != (FOUNDING, None)}
    path = sandbox.write_properties(name, config)
    return sandbox.spawn(name, [binary("sakia"), "server", "--config", path, "--input", "watched"], variables)


class Cluster:
    """Addresses, metrics, administration and files of a cluster."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.base_port = sandbox.reserve_ports()
        # Nothing ever listens on this port.
        self.unused_port = self.base_port + 999
        self.console_port = self.base_port + 644
        self.data_dir = Path(tempfile.mkdtemp(prefix="cluster-", dir=sandbox.path))
        # Environment variables that give brokers and tools access to the object store.
        self.variables = aws_variables()

    def port(self, node):
        return self.base_port + (93 if node == CONTROLLER else 92 + 100 * (node - 1))

    def http_port(self, node):
        return self.base_port + 645 + 100 * (node - 1)

    def address(self, node):
        return f"127.0.0.1:{self.port(node)}"

    @property
    def bootstrap(self):
        return ",".join(self.address(node) for node in BROKERS)

    def connect(self, node=1):
        return Connection(self.address(node))

    def pid(self, node):
        raise NotImplementedError

    def ensure_console(self):
        """Makes a console listen on `console_port`. `sakia dev` has its own."""

    @contextlib.contextmanager
    def paused(self, node):
        """Suspends a node with SIGSTOP for the duration of the block."""
        os.kill(self.pid(node), signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.pid(node), signal.SIGCONT)

    def scrape(self, node):
        return http_get(self.http_port(node), "/metrics")

    def metrics(self, node):
        """Returns the samples of one node as `{'name{labels}': value}`."""
        pairs = (line.rsplit(" ", 1) for line in self.scrape(node).splitlines() if line and not line.startswith("#"))
        return {series: float(value) for series, value in pairs}

    def metric(self, name, nodes=BROKERS):
        """Sums a metric family, or one series given with its labels, over `nodes`."""
        return sum(
            value
            for node in nodes
            for series, value in self.metrics(node).items()
            if series == name or series.startswith(name + "{")
        )

    def metric_by_label(self, name, label=None, nodes=BROKERS):
        """Sums a metric family over `nodes`, grouped by `label` or else by its first label."""
        pattern = re.compile(rf'[{{,]{label}="([^"]*)"' if label else r'="([^"]*)"')
        sums = collections.Counter()
        for node in nodes:
            for series, value in self.metrics(node).items():
                if series.startswith(name + "{") and (match := pattern.search(series)):
                    sums[match[1]] += value
        return sums

    def topic_metric(self, name, topic, nodes=BROKERS):
        """Sums one of Kafka's BrokerTopicMetrics over `nodes`."""
        return self.metric(f'kafka_server_brokertopicmetrics_{name}{{topic="{topic}"}}', nodes)

    def metrics_args(self):
        """Returns the `--metrics` arguments of `sakia cost`, one per broker."""
        return [f"--metrics=http://127.0.0.1:{self.http_port(node)}/metrics" for node in BROKERS]

    def ledger(self):
        """Returns the request and byte counts of the embedded bucket, which listens on the base port."""
        return json.loads(http_get(self.base_port, "/_ledger"))

    @contextlib.contextmanager
    def bucket_fault(self, mode, host="127.0.0.1"):
        """Injects a fault into the embedded bucket: hang, error503, lose-put-reply or corrupt-get."""

        def switch_to(mode):
            http_get(self.base_port, "/_fault", host, json.dumps({"mode": mode}).encode())

        switch_to(mode)
        try:
            yield
        finally:
            switch_to("none")

    def cli(self, *args, exit_codes=(0,)):
        """Runs `sakia ARGS --json` and returns the parsed output. Raises `CommandError` for any other exit code."""
        result = run_binary("sakia", *args, "--json", variables=self.variables, wrapper=self.sandbox.wrapper)
        if result.returncode not in exit_codes:
            raise CommandError(f"sakia {' '.join(map(str, args))}: {(result.stderr + result.stdout).strip()}")
        return json.loads(result.stdout)

    def admin(self, *args, node=None):
        """Like `cli`, for commands that connect to the cluster, optionally through one particular broker."""
        return self.cli(*args, "--bootstrap-server", self.address(node) if node else self.bootstrap)

    def topics(self, *options):
        """Returns the names of the topics."""
        return [row["topic"] for row in self.admin("topic", "list", *options)]

    def create_topic(self, topic, partitions, config=None):
        """Creates a topic and waits until both brokers report a full ISR for each partition."""
        config_args = [arg for key, value in (config or {}).items() for arg in ("--config", f"{key}={value}")]

        def create():
            try:
                self.admin("topic", "create", topic, "--partitions", partitions, *config_args, node=1)
            except CommandError as error:
                # A broker serves clients before it knows whether its bucket can acknowledge writes.
                if "has not finished checking" in str(error):
                    return False
                raise
            return True

        wait_for("the brokers to check their buckets", create, 30)
        self.wait_for_topic(topic, partitions)
        self.wait_for_isr([topic], timeout=30)

    def partitions(self, topic, node=1):
        """Returns the partitions of a topic in order, as `node` describes them."""
        described = self.admin("topic", "describe", topic, "--metadata-only", node=node)
        return sorted(described[0]["partitions"], key=lambda partition: partition["partition"])

    def leader(self, topic, node=1):
        """Returns the leader of partition 0 according to `node`, or None if the partition is offline."""
        return self.partitions(topic, node)[0]["leader"]

    def wait_for_topic(self, topic, partitions):
        """Waits for both brokers to learn of a topic, which happens after the controller has acknowledged it."""
        wait_for(
            f"both brokers to know topic {topic}",
            lambda: all(len(self.partitions(topic, node)) == partitions for node in BROKERS),
            20,
            CommandError,
        )

    def wait_for_leader(self, topic, leader, timeout, node=None):
        wait_for(
            f"broker {leader} to lead {topic}-0",
            lambda: self.leader(topic, node or leader) == leader,
            timeout,
            CommandError,
        )

    def has_isr(self, topics, isr=BROKERS, nodes=None):
        """Whether every partition has this ISR according to `nodes`, which default to the members of the ISR."""
        return all(
            sorted(partition["isr"]) == list(isr)
            for topic in topics
            for node in nodes or isr
            for partition in self.partitions(topic, node)
        )

    def wait_for_isr(self, topics, isr=BROKERS, nodes=None, timeout=60):
        wait_for(f"ISR {list(isr)} in {list(topics)}", lambda: self.has_isr(topics, isr, nodes), timeout, CommandError)

    def log_dir(self, node):
        return self.data_dir / f"broker-{node}"

    def segments(self, node, topic, partition=0):
        """Returns the segment files of a replica, oldest first. The active segment is written behind, so its file may
        be incomplete or missing until WRITE_BEHIND_DELAY after the last append."""
        return sorted(path for path in (self.log_dir(node) / f"{topic}-{partition}").iterdir() if path.suffix == ".log")

    def wait_until_segments_are_deleted(self, replicas, timeout):
        """Waits until each (node, topic, partition) has only its active segment. No producer may be running."""
        complete_at = time.monotonic() + WRITE_BEHIND_DELAY
        for replica in replicas:
            wait_for(
                f"replica {replica} to have only its active segment",
                lambda: time.monotonic() >= complete_at and len(self.segments(*replica)) == 1,
                timeout,
            )

    def log_end_offsets(self, node, topic, partitions=1):
        """Returns the log end offsets of one broker. Requires `metrics.partitions.enable=true`."""
        metrics = self.metrics(node)
        return [
            metrics.get(f'kafka_log_log_logendoffset{{topic="{topic}",partition="{partition}"}}')
            for partition in range(partitions)
        ]

    def bucket_files(self):
        """Returns the files in which the embedded bucket stores its objects, sorted by name."""
        tree = os.walk(self.data_dir / "bucket" / "buckets")
        return sorted(os.path.join(directory, name) for directory, _, names in tree for name in names)


class DevCluster(Cluster):
    """`sakia dev`: two brokers, a controller, the bucket and the console. Start it with `Sandbox.dev_cluster`."""

    def __init__(self, sandbox, config, *args):
        super().__init__(sandbox)
        overrides = [arg for key, value in config.items() for arg in ("--override", f"{key}={value}")]
        self.supervisor = self._spawn("dev", "--fresh", "--partitions", 6, *overrides, *args)
        self.restart_processes = []

        def is_ready():
            self.supervisor.assert_running()
            return messages.DEV_READY_LINE in self.supervisor.log().splitlines()

        wait_for("sakia dev to start", is_ready, START_TIMEOUT)
        self.pids = {int(node): int(pid) for node, pid in re.findall(messages.DEV_PID_PATTERN, self.supervisor.log())}

    def _spawn(self, name, *args):
        command = [binary("sakia"), "dev", "--data", self.data_dir, "--port-base", self.base_port, *args]
        return self.sandbox.spawn(f"{name}-{self.base_port}", command)

    def pid(self, node):
        return self.pids[node]

    def kill(self, node):
        os.kill(self.pid(node), signal.SIGKILL)

    def terminate(self, node, timeout):
        """Shuts a node down cleanly with SIGTERM and waits until it has exited."""
        os.kill(self.pid(node), signal.SIGTERM)
        wait_for(f"node {node} to exit", lambda: has_exited(self.pid(node)), timeout)

    def restart(self, node):
        """Restarts a stopped node with `sakia dev --restart`, as a user would in a second terminal."""
        process = self._spawn(f"restart-{len(self.restart_processes)}", "--restart", node)

        def find_pid():
            process.assert_running()
            return re.search(messages.DEV_RESTART_PID_PATTERN, process.log())

        self.pids[node] = int(wait_for(f"node {node} to restart", find_pid, START_TIMEOUT)[1])
        self.restart_processes.append(process)

    def stop(self):
        """Sends SIGINT and asserts that all processes, including restarted ones, exit promptly and cleanly."""
        self.supervisor.popen.send_signal(signal.SIGINT)
        processes = [self.supervisor, *self.restart_processes]
        wait_for(
            "sakia dev to stop",
            lambda: not any(process.is_running() for process in processes),
            latency_bound(DEV_STOP_TIMEOUT),
        )
        assert self.supervisor.wait(0) == 0, self.supervisor.log()[-1000:]


class ServerCluster(Cluster):
    """One `sakia server` per node. The nodes are not running until `start_all` or `start` is called."""

    brokers = BROKERS
    controllers = (CONTROLLER,)

    def __init__(self, sandbox, config=None):
        super().__init__(sandbox)
        self.config = config or {}
        self.processes = {}
        self.console = None

    def node_config(self, node):
        role, listener = ("controller", "CONTROLLER") if node in self.controllers else ("broker", "PLAINTEXT")
        return {
            "process.roles": role,
            "node.id": node,
            "listeners": f"{listener}://{self.address(node)}",
            "log.dirs": self.log_dir(node),
            "http.host": "127.0.0.1",
            "http.port": self.http_port(node),
            "controller.quorum.voters": ",".join(f"{voter}@{self.address(voter)}" for voter in self.controllers),
            "controller.listener.names": "CONTROLLER",
            "offsets.topic.replication.factor": 2,
            "transaction.state.log.num.partitions": 4,
            "transaction.state.log.replication.factor": 2,
            "transaction.state.log.min.isr": 1,
            "broker.session.timeout.ms": 3000,
            # The brokers share the machine with each other, with the clients and with other tests.
            **({"shard.cpus": "none"} if role == "broker" else {}),
            **self.config,
        }

    def start(self, node, config=None, variables=None):
        """Starts a node, optionally with other settings or environment variables. Returns its process."""
        config = {**self.node_config(node), **(config or {})}
        process = spawn_server(self.sandbox, f"node-{node}-{self.base_port}", config, variables or self.variables)
        self.processes[node] = process
        return process

    def start_all(self):
        for node in (*self.controllers, *self.brokers):
            self.start(node)
        self.wait_until_ready()
        return self

    def wait_until_ready(self):
        """Waits until every broker reports all brokers as unfenced."""

        def count_unfenced(node):
            return sum(not broker["fenced"] for broker in self.admin("cluster", "describe", node=node)["brokers"])

        def is_ready():
            for process in self.processes.values():
                process.assert_running()
            return all(count_unfenced(node) == len(self.brokers) for node in self.brokers)

        wait_for("all brokers to be unfenced", is_ready, START_TIMEOUT, CommandError)

    def console_config(self):
        return {"bootstrap.servers": self.bootstrap, "console.listen": f"127.0.0.1:{self.console_port}"}

    def start_console(self, config=None):
        """Starts `sakia console`. Its charts show only what happens from now on."""
        name = f"console-{self.base_port}"
        path = self.sandbox.write_properties(name, self.console_config() | (config or {}))
        command = [binary("sakia"), "console", "--command-config", path, "--input", "watched"]
        self.console = self.sandbox.spawn(name, command, self.variables)

        def is_listening():
            self.console.assert_running()
            with socket.create_connection(("127.0.0.1", self.console_port)):
                return True

        wait_for("the console to listen", is_listening, START_TIMEOUT, OSError)

    def ensure_console(self):
        if self.console is None:
            self.start_console()

    def controller_metric(self, node, name):
        """Returns None if the controller is down or does not report the metric yet."""
        try:
            return self.metrics(node).get(f"kafka_controller_kafkacontroller_{name}")
        except OSError:
            return None

    def active_controller(self):
        def find():
            active = [node for node in self.controllers if self.controller_metric(node, "activecontrollercount") == 1]
            return active[0] if len(active) == 1 else None

        return wait_for("exactly one active controller", find, 15)

    def pid(self, node):
        return self.processes[node].pid

    def log(self, node):
        return self.processes[node].log()

    def kill(self, node):
        self.processes[node].kill()

    def stop_node(self, node, signal_number=None, timeout=STOP_TIMEOUT):
        code = self.processes[node].stop(signal_number, timeout)
        assert code == 0, f"node {node} exited with {code}"

    def stop(self):
        """Stops the brokers before the controllers, which they need for a controlled shutdown."""
        for node in (*self.brokers, *self.controllers):
            self.stop_node(node)


class RemoteWalCluster(ServerCluster):
    """A `ServerCluster` that is configured like `sakia dev` and replicates through the store at `storage_url`."""

    def __init__(self, sandbox, storage_url=None, config=None):
        super().__init__(sandbox, config)
        self.storage_url = storage_url

    def wal_url(self, node):
        return self.storage_url

    def node_config(self, node):
        return {
            "broker.rack": f"az{node}",
            "default.replication.factor": 2,
            "group.initial.rebalance.delay.ms": 0,
            "shards": 1,
            "memory.budget.bytes": 1280 << 20,
            "remote.wal.adaptive.enable": "false",
            "remote.wal.storage.url": self.wal_url(node),
            "remote.wal.price.list": "s3-express",
            **super().node_config(node),
        }


class EmbeddedBucketCluster(RemoteWalCluster):
    """A `RemoteWalCluster` with its own `sakia bucket`. The nodes read their credentials from an AWS profile file."""

    def __init__(self, sandbox, config=None):
        super().__init__(sandbox, config=config)
        self.storage_url = s3_url(self.base_port, "test")
        self.profile = self.data_dir / "credentials"
        self.variables = {"AWS_SHARED_CREDENTIALS_FILE": str(self.profile), "AWS_EC2_METADATA_DISABLED": "true"}
        self.set_credentials(*CREDENTIALS)
        self.start_bucket()

    def start_bucket(self):
        arguments = ["--data", self.data_dir / "bucket", "--port", self.base_port, "--input", "watched"]
        self.bucket = self.sandbox.spawn("bucket", [binary("sakia"), "bucket", *arguments])
        wait_for("the bucket to start", self.ledger, START_TIMEOUT, OSError)

    def set_credentials(self, access_key, secret_key):
        """Replaces the profile file atomically, as a credential rotation tool does."""
        staged = self.profile.with_suffix(".new")
        staged.write_text(f"[default]\naws_access_key_id = {access_key}\naws_secret_access_key = {secret_key}\n")
        staged.replace(self.profile)

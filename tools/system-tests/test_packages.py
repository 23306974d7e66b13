"""The files of a release: the tarball, the image, the compose file, the chart and the Debian package (docs/INSTALL.md).

The gate runs only static checks. With --full, the binary under test is packaged, and the packages run in Podman.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
import uuid
from pathlib import Path

import pytest
import yaml
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from support import containers
from support.chart import CHART, HOST_IP, NAMESPACE, Pod, Release, helm
from support.cluster import aws_variables, http_get, run_binary
from support.containers import PACKAGES, Container, ContainerHost, is_healthy, output_of, podman, set_up_podman
from support.environment import REPOSITORY, binary, data_root, require_program
from support.kubernetes import ControlPlane
from support.process import START_TIMEOUT
from support.protocol.client import Connection
from support.security import CertificateAuthority
from support.wait import eventually, wait_for

BUILD_RELEASE = PACKAGES / "dist" / "build.sh"
TRAIN = PACKAGES / "dist" / "train.sh"
COMPOSE_FILE = PACKAGES / "docker" / "compose.yaml"
SECURE_VALUES = PACKAGES / "helm" / "secure-values.yaml"
BUCKET_COMMAND = ["bucket", "--data", "bucket", "--host", "0.0.0.0"]
RECORDS = "".join(f"record {number}\n" for number in range(100))
ZONES = [
    {"name": "eu-west-1b", "number": 2, "brokers": 1, "controllers": 1},
    {"name": "eu-west-1a", "number": 1, "brokers": 2, "controllers": 1},
    {"name": "eu-west-1c", "number": 3, "brokers": 1, "controllers": 1},
]
LOAD_BALANCERS = {"enabled": True, "type": "LoadBalancer", "host": "$(POD_NAME).example.com"}
SASL_LISTENERS = dict.fromkeys(["client", "internal", "controller"], "SASL_SSL")
TLS_LISTENERS = dict.fromkeys(["client", "internal", "controller"], "SSL")
ALL_FEATURES = {
    "ipv6": True,
    "listeners": {"external": "SASL_SSL"},
    "external": {"enabled": True, "sourceRanges": ["192.0.2.0/24", "2001:db8::/32"]},
    "networkPolicy": {"enabled": True},
    "seccomp": {"localhostProfile": "sakia.json", "installer": {"enabled": True, "namespace": "kube-system"}},
    "brokers": {"storage": {"drives": 3}},
    "rebalancer": {"enabled": True},
}


def bucket_url(prefix, host):
    return f"s3://sakia-wal/{prefix}?endpoint=http://{host}:9000&region=us-east-1&path-style=true"


def produce(container, *options):
    container.output_of("sakia", "topic", "create", "orders", "--partitions", 1, *options)
    container.output_of("sakia", "topic", "produce", "orders", *options, stdin=RECORDS)


def assert_has_records(container, *options):
    consume = ["sakia", "topic", "consume", "orders", "--num", 100]
    assert container.output_of(*consume, *options) == RECORDS


def wait_until_succeeds(container, *command):
    eventually(lambda: container.output_of(*command), START_TIMEOUT)


def metric(container, name, url="http://127.0.0.1:9644", *options):
    page = container.output_of("curl", "-fsk", *options, f"{url}/metrics")
    return sum(float(value) for value in re.findall(rf"^{re.escape(name)}\S* (\S+)$", page, re.MULTILINE))


def image_health_check():
    [image] = json.loads(podman("image", "inspect", "sakia"))
    return image["Healthcheck"]["Test"][1:]


def wait_for_replication_through_the_bucket(brokers):
    """Keeps producing, because followers replicate directly until the leader has checked its bucket."""

    def count_followers():
        brokers[0].output_of("sakia", "topic", "produce", "orders", stdin=RECORDS)
        return sum(metric(broker, "kafka_server_remote_wal_fetch_bytes_total") > 0 for broker in brokers)

    wait_for("two followers to download records", lambda: count_followers() == 2, START_TIMEOUT)


def racks(container, *options):
    cluster = json.loads(container.output_of("sakia", "cluster", "describe", "--json", *options))
    return {broker["id"]: broker["rack"] for broker in cluster["brokers"]}


def test_packaged_configurations_are_valid():
    image = PACKAGES / "docker"
    nodes = [(PACKAGES / "deb" / "server.properties", {})]
    services = yaml.safe_load(COMPOSE_FILE.read_text())["services"]
    nodes += [(image / "server.properties", services[f"sakia-{node}"]["environment"]) for node in (1, 2, 3)]
    for file, variables in nodes:
        result = run_binary("sakia", "config", "check", "--json", "--config", file, variables=variables)
        assert json.loads(result.stdout)["problems"] == [], file


@pytest.mark.parametrize("file", ["compose.yaml", "compose.single-node.yaml"])
def test_compose_file_publishes_only_loopback_ports(file):
    services = yaml.safe_load((PACKAGES / "docker" / file).read_text())["services"].values()
    assert {port.split(":")[0] for service in services for port in service.get("ports", [])} == {"127.0.0.1"}


def test_chart_and_instructions_have_the_version_of_the_workspace():
    workspace = dict(re.findall(r'^([\w-]+) = "(.*)"$', (REPOSITORY / "Cargo.toml").read_text(), re.MULTILINE))
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == workspace["version"]
    assert f"\nversion={workspace['version']}\n" in (REPOSITORY / "docs" / "INSTALL.md").read_text()


@pytest.mark.full
@pytest.mark.serial
def test_loads_that_train_a_release_succeed_and_leave_no_data(sandbox):
    # The sandbox of a serial test can be in memory, which is too small for the loads.
    on_disk = data_root(prefer_memory=False)
    on_disk.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=on_disk) as scratch:
        command = ["timeout", 500, TRAIN, binary("sakia"), sandbox.reserve_ports()]
        output_of(*command, env=os.environ | {"TMPDIR": scratch}, timeout=540)
        assert os.listdir(scratch) == []


@pytest.fixture(scope="module")
def artifact(module_sandbox):
    """Builds a release and loads its image. Returns a function that finds one of its files by a pattern."""
    require_program("helm", "micromamba install -c conda-forge kubernetes-helm")
    set_up_podman(module_sandbox)
    directory = module_sandbox.path / "artifacts"
    output_of(BUILD_RELEASE, directory, binary("sakia"), timeout=600)

    def find(pattern):
        [file] = directory.glob(pattern)
        return file

    podman("rmi", "--force", "sakia")
    output_of("sh", "-c", 'gunzip -c "$0" | podman load', find("*.image.tar.gz"))
    return find


@pytest.fixture(scope="module")
def unpacked(module_sandbox, artifact):
    """The directory in the release's tarball."""
    output_of("tar", "--extract", "--file", artifact("*64.tar.gz"), "-C", module_sandbox.path)
    [directory] = module_sandbox.path.glob("sakia-*")
    return directory


@pytest.fixture
def host(sandbox, artifact):
    return ContainerHost(sandbox)


@pytest.mark.full
def test_release_names_a_missing_package_before_it_compiles(sandbox):
    for program in ("bash", "objcopy", "dpkg-deb", "python3"):
        (sandbox.path / program).symlink_to(shutil.which(program))
    command = [BUILD_RELEASE, sandbox.path / "artifacts"]
    result = subprocess.run(command, env={"PATH": sandbox.path}, capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (2, "error: podman is missing: install the package podman\n")


@pytest.mark.full
def test_release_has_checksums_and_the_same_stripped_binary_and_licenses_everywhere(sandbox, artifact, unpacked):
    directory = artifact("SHA256SUMS").parent
    checked = output_of("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=directory).splitlines()
    assert len(checked) == len(list(directory.iterdir())) - 1 == 7
    assert ".symtab" not in output_of("readelf", "--sections", unpacked / "sakia")

    output_of("dpkg-deb", "--extract", artifact("*.deb"), sandbox.path)
    documents, licenses = "usr/share/doc/sakia", "THIRD-PARTY-LICENSES.txt"
    output_of("gunzip", sandbox.path / documents / f"{licenses}.gz")
    output_of("cmp", unpacked / "sakia", sandbox.path / "usr/bin/sakia")
    for file in (unpacked / licenses, sandbox.path / documents / licenses):
        output_of("cmp", file, artifact("*.licenses.txt"))
    in_image = ["run", "--rm", "--network=none", "--entrypoint=sha256sum", "sakia"]
    actual = podman(*in_image, "/usr/local/bin/sakia", f"/{documents}/{licenses}")
    assert actual.split()[::2] == output_of("sha256sum", unpacked / "sakia", unpacked / licenses).split()[::2]


@pytest.mark.full
def test_bill_of_materials_is_valid_and_each_third_party_has_a_license_text(artifact, unpacked):
    text = artifact("*.cdx.json").read_text()
    assert JsonStrictValidator(SchemaVersion.V1_5).validate_str(text) is None
    components = {f"{one['name']} {one['version']}" for one in json.loads(text)["components"]}
    names = {component.split()[0] for component in components}
    assert {"liburing", "lz4", "ring", "rust-std", "zstd"} <= names
    assert not names & {"cc", "kafka-protocol", "serde_derive", "windows-sys"}
    # The locations of panics name many of the crates that are really linked.
    sources = re.findall(rb"/registry/src/[^/]+/([\w-]+?)-(\d+\.\d+\.[\w.+-]+)/", (unpacked / "sakia").read_bytes())
    assert sources and {b" ".join(source).decode() for source in sources} <= components

    licenses = artifact("*.licenses.txt").read_text()
    workspace = output_of("cargo", "tree", "--workspace", "--depth=0", cwd=REPOSITORY)
    own = {line.split(" (")[0].replace(" v", " ") for line in workspace.splitlines()}
    assert [component for component in components - own if f"\n{component} (" not in licenses] == []
    assert "Jens Axboe" in licenses and "Yann Collet" in licenses


@pytest.mark.full
def test_scripts_pass_shellcheck():
    require_program("shellcheck", "apt-get install shellcheck")
    output_of("shellcheck", *PACKAGES.glob("*/*.sh"), *PACKAGES.glob("deb/p*"))


@pytest.mark.full
def test_single_node_and_tools_run_under_the_seccomp_profile(host):
    # Without no-new-privileges, the container runtime itself runs under the profile for longer.
    node = host.start("node", "sakia", "server", "--single-node")
    wait_for("the health check to pass", lambda: is_healthy("node"), START_TIMEOUT)
    node.output_of("sakia", "cluster", "health", "--wait")
    assert metric(node, 'sakia_io_driver{driver="io_uring"}') == 1
    produce(node)
    assert_has_records(node)
    node.output_of("sakia", "bench", "produce", "--rate", "1MB/s", "--duration", "2s", "--verify")
    node.output_of("sakia", "tune", "--json", "--log-dir", "data")
    assert "Function not implemented" in node.run("unshare", "--user", "true").stderr
    assert not node.succeeds("env", "SAKIA_HTTP_PORT=1", *image_health_check())
    assert node.stop() == 0
    assert "not implemented" not in node.process.log()


@pytest.mark.full
@pytest.mark.parametrize("driver", ["io_uring", "epoll"])
def test_development_cluster_runs_under_the_seccomp_profile(host, driver):
    overrides = ["--override", f"io.driver={driver}", "--override", "shard.cpus=dedicated"]
    dev = host.start("dev", "--security-opt=no-new-privileges", "sakia", "dev", *overrides)
    wait_until_succeeds(dev, "sakia", "cluster", "health")
    produce(dev)
    assert_has_records(dev)
    assert dev.stop() == 0
    assert "not implemented" not in dev.process.log()


@pytest.mark.full
def test_compose_services_form_a_cluster_that_replicates_through_the_bucket(sandbox, host, unpacked):
    require_program("docker-compose", "micromamba install -c conda-forge docker-compose")
    # Compose sends the text of a seccomp profile, where Podman expects a path, so the profile becomes Podman's default.
    config, override = sandbox.path / "containers.conf", sandbox.path / "override.yaml"
    profile = f'containers.seccomp_profile = "{containers.SECCOMP_PROFILE}"'
    config.write_text(Path(os.environ["CONTAINERS_CONF"]).read_text() + profile)
    names = ["bucket", "sakia-1", "sakia-2", "sakia-3", "console"]
    overrides = [f"\n  {name}: {{security_opt: !override [no-new-privileges]}}" for name in names]
    override.write_text("services:" + "".join(overrides))
    socket = f"unix://{sandbox.enter(tempfile.TemporaryDirectory())}/podman"
    sandbox.spawn("podman", ["podman", "system", "service", "--time=0", socket], {"CONTAINERS_CONF": str(config)})
    eventually(lambda: podman("--url", socket, "version"), START_TIMEOUT)
    compose = ["docker-compose", "--host", socket, "-f", unpacked / "packages/docker/compose.yaml", "-f", override]
    everything = json.loads(output_of(*compose, "--profile", "monitoring", "config", "--format", "json"))["services"]
    volumes = [volume for service in everything.values() for volume in service.get("volumes", [])]
    mounts = [volume for volume in volumes if volume["type"] == "bind"]
    assert mounts and all(Path(mount["source"]).exists() for mount in mounts)

    up = sandbox.spawn("compose", [*compose, "up", "--wait"])

    def is_up():
        for name in names:
            is_healthy(f"sakia-{name}-1")
        return not up.is_running()

    wait_for("all services to be healthy", is_up, START_TIMEOUT)
    assert up.wait(0) == 0, up.log()
    bucket, *nodes, _ = [Container(sandbox, f"sakia-{name}-1") for name in names]
    assert all(metric(node, 'sakia_io_driver{driver="io_uring"}') == 1 for node in nodes)
    assert racks(nodes[0]) == {1: "az1", 2: "az2", 3: "az3"}
    produce(nodes[0])
    assert_has_records(bucket, "-b", "sakia-2:19092")
    nodes[0].output_of("sakia", "config", "alter", "orders", "remote.wal.adaptive.enable=false")
    wait_for_replication_through_the_bucket(nodes)

    # The brokers must advertise their published ports to clients on the host.
    with Connection("127.0.0.1:9192") as client:
        advertised = sorted((broker["host"], broker["port"]) for broker in client.metadata([])["brokers"])
    assert advertised == [("127.0.0.1", port) for port in (9092, 9192, 9292)]
    assert output_of(unpacked / "sakia", "topic", "consume", "orders", "--num", 100, "-b", "127.0.0.1:9092") == RECORDS
    wait_for("the console to list the topic", lambda: "orders" in http_get(9644, "/topics"), START_TIMEOUT)
    assert all("sakia_build_info" in http_get(port, "/metrics") for port in (9645, 9745, 9845))
    [job] = yaml.safe_load((PACKAGES / "docker" / "prometheus.yaml").read_text())["scrape_configs"]
    for target in job["static_configs"][0]["targets"]:
        assert metric(bucket, "sakia_build_info", f"http://{target}") == 1
    output_of(*compose, "down", "--volumes")
    assert podman("ps", "--all", "--quiet") == podman("volume", "ls", "--quiet") == ""


@pytest.mark.full
@pytest.mark.parametrize("arguments", [[], ["--values", SECURE_VALUES]], ids=["default", "secure"])
def test_chart_passes_helm_lint(artifact, arguments):
    monitoring = {"serviceMonitor": {"enabled": True}, "prometheusRule": {"enabled": True}}
    result = helm("lint", "--strict", artifact("*.tgz"), *arguments, values=monitoring | ALL_FEATURES)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    "values, message",
    [
        ({"zones": [ZONES[0], {**ZONES[1], "number": 2}, ZONES[2]]}, "its own number"),
        ({"zones": ZONES[:2]}, "a quorum needs 1, 3 or 5"),
        ({"zones": [{**ZONES[0], "brokers": 0}]}, "needs a broker"),
        ({"zones": [{**ZONES[0], "walUrl": "s3://a"}], "wal": {"url": "s3://b"}}, "not both"),
        ({"config": {"node.id": 1}}, "node.id"),
        ({"broker": {}}, "broker"),
        ({"console": {"config": {"console.listen": "0.0.0.0:80"}}}, "console.listen"),
        ({"listeners": SASL_LISTENERS}, "its own sasl.* keys"),
        ({"listeners": TLS_LISTENERS, "console": {"config": {"ssl.keystore.location": "/a"}}}, "auth.token"),
        ({"listeners": SASL_LISTENERS, "console": {"enabled": False}, "rebalancer": {"enabled": True}}, "sasl"),
        ({"listeners": SASL_LISTENERS, "console": {"config": {"sasl.username": "a"}}}, "unencrypted"),
        ({"config": {"log.dirs": "/a"}}, "log.dirs"),
        ({"controllers": {"storage": {"drives": 2}}}, "drives"),
        ({"external": {"enabled": True}}, "set listeners.external"),
        ({"external": LOAD_BALANCERS, "listeners": {"external": "PLAINTEXT"}}, "can be public"),
        ({"external": LOAD_BALANCERS, "listeners": {"external": "SSL"}}, "can be public"),
        ({"external": {**LOAD_BALANCERS, "host": "example.com"}, "listeners": {"external": "SASL_SSL"}}, "own name"),
        ({**ALL_FEATURES, "networkPolicy": {"enabled": False}}, "only a NetworkPolicy"),
        (
            {"external": {**LOAD_BALANCERS, "sourceRanges": ["192.0.2.0/24"]}, "listeners": {"external": "SSL"}},
            "only a NetworkPolicy",
        ),
        ({"seccomp": {"installer": {"enabled": True}}}, "needs a file name"),
    ],
)
def test_chart_rejects_invalid_values(values, message):
    result = helm("template", "sakia", CHART, values=values)
    assert result.returncode != 0 and message in result.stderr, result.stderr


@pytest.mark.full
def test_chart_keeps_identities_when_zones_are_reordered_or_scaled():
    def settings(zones):
        release = Release(values={"zones": [{**zone, "walUrl": f"s3://{zone['name']}"} for zone in zones]})
        files = release.get("ConfigMap", "sakia")["data"]
        return {pod.name: (pod.variables(), files) for pod in release.pods}

    before, after = settings(ZONES), settings([{**zone, "brokers": 100} for zone in reversed(ZONES)])
    assert all(after[name] == before[name] for name in before)
    assert len({variables["SAKIA_NODE_ID"] for variables, _ in after.values()}) == len(after) == 303


@pytest.mark.full
def test_chart_budgets_and_monitors_cover_all_zones(sandbox):
    monitoring = {"serviceMonitor": {"enabled": True}, "prometheusRule": {"enabled": True}}
    release = Release(values={"zones": ZONES, **monitoring})
    budgets = [release.select(one["spec"]["selector"]["matchLabels"]) for one in release.all("PodDisruptionBudget")]
    assert sorted(map(len, budgets)) == [3, 4]
    job = f"sakia/{NAMESPACE}/sakia"
    scraped = []
    for monitor in release.all("ServiceMonitor"):
        labels = monitor["spec"]["selector"]["matchLabels"].items()
        [service] = [one for one in release.all("Service") if labels <= one["metadata"]["labels"].items()]
        scraped += release.select(service["spec"]["selector"])
        assert monitor["spec"]["endpoints"][0]["relabelings"][0]["replacement"] == job
    assert sorted(pod.name for pod in scraped) == sorted(pod.name for pod in release.pods)
    rules = release.get("PrometheusRule", "sakia")["spec"]
    expressions = " ".join(rule["expr"] for group in rules["groups"] for rule in group["rules"])
    assert set(re.findall(r'job=~?"(.*?)"', expressions)) == {job}
    (sandbox.path / "rules.json").write_text(json.dumps(rules))
    output_of("promtool", "check", "rules", sandbox.path / "rules.json")


@pytest.mark.full
@pytest.mark.parametrize("external", [{"enabled": True, "nodePortBase": 31000}, LOAD_BALANCERS])
def test_chart_advertises_the_service_of_each_broker_to_clients_outside(sandbox, external):
    annotations = {"external-dns.alpha.kubernetes.io/hostname": "$(POD_NAME).example.com"}
    values = {
        "zones": ZONES,
        "listeners": {"external": "PLAINTEXT"},
        "external": {**external, "annotations": annotations, "sourceRanges": ["192.0.2.0/24"]},
        "networkPolicy": {"enabled": True},
    }
    release = Release(values=values)
    config = sandbox.path / "broker.properties"
    config.write_text(release.get("ConfigMap", "sakia")["data"]["broker.properties"])
    brokers = release.select({"app.kubernetes.io/component": "broker"})
    assert release.select(release.get("Service", "sakia-bootstrap")["spec"]["selector"]) == brokers
    for pod in brokers:
        service = release.get("Service", pod.name)
        assert release.select(service["spec"]["selector"]) == [pod]
        assert service["spec"]["externalTrafficPolicy"] == "Local"
        [port], [name] = service["spec"]["ports"], service["metadata"]["annotations"].values()
        if external is LOAD_BALANCERS:
            assert service["spec"]["loadBalancerSourceRanges"] == ["192.0.2.0/24"]
            address = f"{name}:{port['port']}"
        else:
            address = f"{HOST_IP}:{port['nodePort']}"
        assert pod.variables()["SAKIA_ADVERTISED_LISTENERS"].endswith(f",EXTERNAL://{address}")
        result = run_binary("sakia", "config", "check", "--json", "--config", config, variables=pod.variables())
        assert [problem for problem in json.loads(result.stdout)["problems"] if problem["severity"] != "note"] == []


@pytest.mark.full
def test_chart_network_policy_has_no_rule_that_admits_everybody():
    release = Release(values={**ALL_FEATURES, "networkPolicy": {"enabled": True, "clients": []}})
    rules = release.get("NetworkPolicy", "sakia")["spec"]["ingress"]
    assert sorted(port["port"] for rule in rules for port in rule["ports"]) == [9092, 9093, 9094, 9095]
    assert all(rule["from"] for rule in rules)


class ClientPod(Pod):
    """The pod of the console or the rebalancer, under the name of its Deployment."""

    def __init__(self, release, component):
        self.release = release
        self.name = f"sakia-{component}"
        self.host_name = f"{self.name}.{NAMESPACE}.svc.cluster.local"
        self.claims = []
        template = release.get("Deployment", self.name)["spec"]["template"]
        self.labels = template["metadata"]["labels"]
        self.spec = template["spec"]
        [self.container] = self.spec["containers"]

    def variables(self):
        return {}


@pytest.mark.full
@pytest.mark.parametrize("component", ["console", "rebalancer"])
def test_chart_clients_are_optional_and_lack_the_privileges_of_the_nodes(component):
    values = {"console": {"enabled": False}, "listeners": SASL_LISTENERS}
    assert Release("--is-upgrade", values=values).all("Deployment") == []
    pod = ClientPod(Release("--values", SECURE_VALUES, values=ALL_FEATURES), component)
    assert pod.container["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert "serviceAccountName" not in pod.spec
    assert [one["secret"]["secretName"] for one in pod.spec["volumes"] if "secret" in one] == [pod.name]


def start_console(host, release, prober):
    """Starts the console's pod, waits for its probes, and returns its URL."""
    pod = ClientPod(release, "console")
    assert release.get("Service", pod.name)["spec"]["selector"].items() <= pod.labels.items()
    host.play(pod)
    for probe in ("livenessProbe", "readinessProbe"):
        wait_until_succeeds(prober, "curl", "-fsk", pod.probe_url(probe))
    return pod.probe_url("readinessProbe").removesuffix("/health")


def start_release(host, release):
    """Starts buckets and all nodes, waits for their probes, and returns the containers by the names of the pods."""
    prober, *_ = [host.start(f"bucket-{zone['number']}", "sakia", *BUCKET_COMMAND) for zone in ZONES]
    running = {pod.name: host.play(pod) for pod in release.pods}
    for pod in release.pods:
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):

            def passes(pod=pod, probe=probe):
                running[pod.name].process.assert_running()
                return prober.succeeds("curl", "-fsk", pod.probe_url(probe))

            wait_for(f"the {probe} of {pod.name}", passes, START_TIMEOUT)
        assert "config key" not in running[pod.name].process.log()
    return running


@pytest.mark.full
def test_chart_forms_a_rack_aware_cluster_that_survives_a_restart(host):
    values = {
        "zones": [{**zone, "walUrl": bucket_url("wal", f"bucket-{zone['number']}")} for zone in ZONES],
        "tieredStorage": {"url": bucket_url("tier", "bucket-1")},
        "seccomp": {"localhostProfile": "sakia.json"},
        "config": {"remote.wal.adaptive.enable": False, "log.retention.ms": 86_400_000_000},
        "brokers": {"config": {"shards": 1}, "storage": {"drives": 2}, "envFrom": [{"secretRef": {"name": "bucket"}}]},
    }
    release = Release(values=values, secrets={"bucket": aws_variables()})
    running = start_release(host, release)
    brokers = release.select({"app.kubernetes.io/component": "broker"})
    first, last = running[brokers[0].name], running[brokers[-1].name]
    assert racks(first) == {int(pod.name.rsplit("-", 1)[1]): pod.zone() for pod in brokers}
    produce(first)
    wait_for_replication_through_the_bucket([running[pod.name] for pod in brokers])
    topics = ["curl", "-fs", f"{start_console(host, release, first)}/topics"]
    wait_for("the console to list the topic", lambda: "orders" in first.run(*topics).stdout, START_TIMEOUT)

    assert last.stop() == 0
    assert not first.succeeds("sakia", "cluster", "health")
    podman("pod", "rm", "--force", brokers[-1].name)
    last = host.play(brokers[-1])
    first.output_of("sakia", "cluster", "health", "--wait", "--timeout", "2m")
    assert_has_records(last)


@pytest.mark.full
def test_chart_grows_from_one_zone_to_three(host):
    zones = [{**zone, "brokers": 1} for zone in ZONES]
    small, large = (
        Release(values={"zones": some, "brokers": {"config": {"shards": 1}}}) for some in (zones[:1], zones)
    )
    added = [pod for pod in large.pods if pod.zone() != zones[0]["name"]]
    running = start_release(host, small)
    broker = running["sakia-broker-zone2-200"]
    produce(broker)
    for pod in added:
        host.play(pod)
    for controller in (10, 30):
        wait_until_succeeds(broker, "sakia", "cluster", "quorum", "add", controller)
    wait_for("the new brokers to register", lambda: len(racks(broker)) == 3, START_TIMEOUT)
    assert running["sakia-controller-zone2-20"].stop() == 0
    wait_until_succeeds(broker, "sakia", "topic", "create", "payments", "--replication-factor", 3)
    assert_has_records(broker)


@pytest.mark.full
def test_chart_with_the_secure_example_needs_credentials(sandbox, host):
    ca = CertificateAuthority(sandbox.path / "ca")
    names = [f"DNS:*.sakia-{role}.{NAMESPACE}.svc.cluster.local" for role in ("brokers", "controllers")]
    key, certificate = ca.issue("sakia", hosts=",".join(names))
    console_key, console_certificate = ca.issue("console", hosts=f"DNS:sakia-console.{NAMESPACE}.svc.cluster.local")
    client = (
        "security.protocol=SASL_SSL\nssl.ca.location=/etc/sakia/secrets/sakia-tls/ca.crt\n"
        "sasl.mechanism=SCRAM-SHA-512\nsasl.username=admin\nsasl.password=admin-secret\n"
    )
    secrets = {
        "sakia-tls": {"tls.key": key.read_text(), "tls.crt": certificate.read_text()}
        | {"ca.crt": ca.certificate.read_text()},
        "sakia-admin": {"password": "admin-secret", "client.properties": client},
        "sakia-http": {"token": "http-secret"},
        "sakia-console": {"tls.key": console_key.read_text(), "tls.crt": console_certificate.read_text()}
        | {"ca.crt": ca.certificate.read_text(), "password": "console-secret"},
        "sakia-rebalancer": {"ca.crt": ca.certificate.read_text(), "password": "rebalancer-secret"},
    }
    values = {"brokers": {"config": {"shards": 1}}, "rebalancer": {"enabled": True, "args": ["--interval", "1s"]}}
    release = Release("--values", SECURE_VALUES, values=values, secrets=secrets)
    running = start_release(host, release)
    broker = running["sakia-broker-zone1-100"]
    options = ["--command-config", "/etc/sakia/secrets/sakia-admin/client.properties"]
    produce(broker, *options)
    assert_has_records(broker, *options)
    broker.output_of("sakia", "cluster", "health", "--wait", *options)
    assert not broker.succeeds("sakia", "topic", "list")
    assert not broker.succeeds("curl", "-fsk", "https://127.0.0.1:9644/metrics")
    token = ["-H", "Authorization: Bearer http-secret"]
    assert metric(broker, "sakia_build_info", "https://127.0.0.1:9644", *token) == 1
    broker.output_of(*image_health_check())

    assert "console" in broker.output_of("sakia", "user", "list", *options)
    url = start_console(host, release, broker)
    page = broker.output_of("curl", "-sL", "--cacert", "/etc/sakia/secrets/sakia-tls/ca.crt", f"{url}/topics")
    assert "password" in page and "orders" not in page

    broker.output_of("sakia", "user", "create", "rebalancer", "--password-stdin", *options, stdin="rebalancer-secret")
    allow = ["sakia", "acl", "create", "--principal", "rebalancer", *options, "--operation"]
    broker.output_of(*allow, "describe,alter,describe-configs,alter-configs", "--cluster")
    broker.output_of(*allow, "describe,describe-configs,alter-configs", "--topic", "*")
    rebalancer = host.play(ClientPod(release, "rebalancer"))
    wait_for("a decision", lambda: "nothing needs to move" in rebalancer.process.log(), START_TIMEOUT)
    assert rebalancer.stop() == 0


def install_on_control_plane(sandbox):
    """Returns a control plane with the default release in a restricted namespace, and a function that runs Helm."""
    kubernetes = ControlPlane(sandbox, NAMESPACE)
    kubernetes.create("Namespace", NAMESPACE, {"pod-security.kubernetes.io/enforce": "restricted"})
    for zone in ("zone-a", "zone-b", "zone-c"):
        capacity = {"cpu": "16", "memory": "64Gi", "pods": "10"}
        kubernetes.create("Node", zone, {"topology.kubernetes.io/zone": zone}, status={"capacity": capacity})
    for number in range(6):
        volume = {"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        kubernetes.create("PersistentVolume", f"volume-{number}", spec=volume)

    def upgrade(*arguments):
        output_of("helm", "upgrade", "--install", "sakia", CHART, *arguments, env=kubernetes.environment)

    upgrade()
    return kubernetes, upgrade


@pytest.mark.full
def test_kubernetes_places_the_pods_and_stops_only_one_at_a_time(sandbox):
    expected = {pod.name: (pod.zone(), pod.variables()["SAKIA_NODE_ID"]) for pod in Release().pods}
    kubernetes, upgrade = install_on_control_plane(sandbox)

    def placement():
        return {
            name: (pod["spec"].get("nodeName"), pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"])
            for name, pod in kubernetes.pods().items()
        }

    def allowed_disruptions():
        return kubernetes.kubectl("get", "pdb", "sakia-brokers", "-o", "jsonpath={.status.disruptionsAllowed}")

    def deleted_pods():
        return [name for name, pod in kubernetes.pods().items() if "deletionTimestamp" in pod["metadata"]]

    wait_for("each pod to be scheduled in its zone", lambda: placement() == expected, START_TIMEOUT)
    for name in expected:
        kubernetes.set_ready(name)
    wait_for("the budget to allow one eviction", lambda: allowed_disruptions() == "1", START_TIMEOUT)
    broken = "sakia-broker-zone2-200"
    kubernetes.set_ready(broken, False)
    wait_for("the budget to allow no eviction", lambda: allowed_disruptions() == "0", START_TIMEOUT)

    # Without a kubelet, `kubectl exec` cannot work, so this wrapper only logs such a call.
    wrapper = sandbox.path / "kubectl"
    wrapper.write_text(f'#!/bin/sh\n[ "$3" = exec ] && exec echo "$@"\nexec {shutil.which("kubectl")} "$@"\n')
    wrapper.chmod(0o755)
    variables = {**kubernetes.environment, "PATH": f"{sandbox.path}:{os.environ['PATH']}"}
    upgrade("--set", r"brokers.config.log\.retention\.hours=1")
    script = sandbox.spawn("restart", [PACKAGES / "helm" / "restart.sh", NAMESPACE, "sakia"], variables)
    for health_checks, name in enumerate([broken, "sakia-broker-zone1-100", "sakia-broker-zone3-300"]):
        assert wait_for("a pod to be deleted", deleted_pods, START_TIMEOUT) == [name]
        kubernetes.finish_deletion(name)
        wait_for("the pod to be replaced", lambda: placement() == expected, START_TIMEOUT)
        assert deleted_pods() == [] and script.log().count("sakia cluster health --wait") == health_checks
        kubernetes.set_ready(name)
    assert script.wait(START_TIMEOUT) == 0, script.log()


def create_node(kubernetes, name, zone, **labels):
    """Creates a Kubernetes node that is ready, with two drives and a volume for a controller."""
    labels |= {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
    status = {"capacity": {"cpu": "16", "memory": "64Gi", "pods": "10"}}
    kubernetes.create("Node", name, labels, status=status | {"conditions": [{"type": "Ready", "status": "True"}]})
    for path, size in {"/mnt/drive-1": "100Gi", "/mnt/drive-2": "100Gi", "/mnt/metadata": "10Gi"}.items():
        kubernetes.create_local_volume(name, path, size)


def install_on_local_volumes(sandbox, values, volumes=()):
    """Creates the additional `volumes` first. A pod that has found no volume may not be tried again for 5 minutes."""
    kubernetes = ControlPlane(sandbox, NAMESPACE)
    kubernetes.create("Namespace", NAMESPACE, {"pod-security.kubernetes.io/enforce": "restricted"})
    for zone in "abc":
        create_node(kubernetes, f"node-{zone}", f"zone-{zone}")
    for volume in volumes:
        kubernetes.create_volume(*volume)
    storage = ["--set", "brokers.storage.className=local,controllers.storage.className=local"]
    command = ["helm", "install", "sakia", CHART, *storage, "--values", "-"]
    return kubernetes, output_of(*command, input=json.dumps(values), env=kubernetes.environment)


def nodes_of_pods(kubernetes):
    return {name: pod["spec"].get("nodeName") for name, pod in kubernetes.pods().items()}


@pytest.mark.full
def test_kubernetes_accepts_all_features_and_keeps_brokers_apart(sandbox):
    values = ALL_FEATURES | {
        "listeners": {"external": "PLAINTEXT"},
        "zones": [{"name": "zone-a", "number": 1, "brokers": 2, "controllers": 1}],
        "brokers": {"storage": {"drives": 1}},
    }
    kubernetes, notes = install_on_local_volumes(sandbox, values)
    assert "listeners.external does not authenticate" in notes and "listeners.external is not encrypted" in notes
    create_node(kubernetes, "node-elsewhere", "zone-d")

    # The first node has the CPUs and the drives for both brokers.
    def check_one_broker_is_kept_away():
        conditions = [one for pod in kubernetes.pods().values() for one in pod["status"].get("conditions", [])]
        assert any("didn't match pod anti-affinity" in one.get("message", "") for one in conditions)

    eventually(check_one_broker_is_kept_away, START_TIMEOUT)
    create_node(kubernetes, "node-a2", "zone-a")

    def check_placement():
        brokers = {node for name, node in nodes_of_pods(kubernetes).items() if "broker" in name}
        installers = kubernetes.kubectl("-n", "kube-system", "get", "pods", "-o", "jsonpath={.items[*].spec.nodeName}")
        assert brokers == set(installers.split()) == {"node-a", "node-a2"}

    eventually(check_placement, START_TIMEOUT)


@pytest.mark.full
def test_replace_script_deletes_claims_only_if_their_node_is_gone_and_the_cluster_can_spare_them(sandbox):
    require_program("jq", "apt-get install jq")
    kubernetes, _ = install_on_local_volumes(sandbox, {"brokers": {"storage": {"drives": 2}}})
    wait_for("all pods to be scheduled", lambda: sum(map(bool, nodes_of_pods(kubernetes).values())) == 6, START_TIMEOUT)
    for name in kubernetes.pods():
        kubernetes.set_ready(name)
    volumes = kubernetes.volumes()
    broker, controller = "sakia-broker-zone3-300", "sakia-controller-zone3-30"

    # Without a kubelet, `kubectl exec` cannot work, so this wrapper prints the health report from a file.
    wrapper, report = sandbox.path / "kubectl", sandbox.path / "health.json"
    wrapper.write_text(f'#!/bin/sh\n[ "$3" = exec ] && cat {report} && exit 3\nexec {shutil.which("kubectl")} "$@"\n')
    wrapper.chmod(0o755)
    variables = {**kubernetes.environment, "PATH": f"{sandbox.path}:{os.environ['PATH']}"}
    down = {"fenced_brokers": ["broker 300"], "lagging_voters": ["controller 30"], "under_min_isr_partitions": ["a-0"]}

    def replace(pod, findings):
        listed = [{"check": check, "affected": affected} for check, affected in (findings or {}).items()]
        report.write_text(json.dumps({"findings": listed} if findings else {"error": "authentication failed"}))
        command = [PACKAGES / "helm" / "replace.sh", NAMESPACE, "sakia", pod]
        return sandbox.spawn(f"replace-{uuid.uuid4()}", command, variables)

    def assert_refuses(pod, findings, reason):
        script = replace(pod, findings)
        assert script.wait(START_TIMEOUT) == 1 and reason in script.log(), script.log()
        assert not any("deletionTimestamp" in claim["metadata"] for claim in kubernetes.all("pvc").values())
        assert kubernetes.volumes() == volumes

    assert_refuses(broker, down, "node-c is alive")
    not_ready = {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}
    kubernetes.kubectl("patch", "node", "node-c", "--subresource", "status", "--patch", json.dumps(not_ready))
    assert_refuses(broker, down, "node-c may come back")
    kubernetes.kubectl("delete", "node", "node-c")
    assert_refuses(broker, None, "authentication failed")
    assert_refuses(broker, down | {"fenced_brokers": ["broker 200"]}, "does not report broker 300 as down")
    assert_refuses(broker, down | {"offline_partitions": ["orders-7"]}, "offline_partitions: orders-7")
    assert_refuses(controller, down | {"lagging_voters": ["controller 300"]}, "does not report controller 30 as down")
    assert_refuses(controller, down | {"no_controller": ["timed out"]}, "no_controller")

    # Kubernetes has removed the broker's pod and created another one, but has not got to the controller's yet.
    create_node(kubernetes, "node-c2", "zone-c")
    kubernetes.finish_deletion(broker)
    wait_for("the broker's next pod", lambda: broker in kubernetes.pods(), START_TIMEOUT)
    for pod in (broker, controller):
        script = replace(pod, down)
        wait_for(f"{pod} to move", lambda pod=pod: nodes_of_pods(kubernetes).get(pod) == "node-c2", START_TIMEOUT)
        kubernetes.set_ready(pod)
        assert script.wait(START_TIMEOUT) == 0, script.log()
    changed = {claim for claim, volume in kubernetes.volumes().items() if volume != volumes[claim]}
    assert changed == {f"data-{broker}", f"data-2-{broker}", f"data-{controller}"}


@pytest.mark.full
def test_replace_script_keeps_a_network_volume_whose_zone_has_no_node(sandbox):
    require_program("jq", "apt-get install jq")
    volume = ("network", "200Gi", "/mnt/network", {"topology.kubernetes.io/zone": "zone-c"})
    kubernetes, _ = install_on_local_volumes(sandbox, {"controllers": {"storage": {"size": "200Gi"}}}, [volume])
    controller = "sakia-controller-zone3-30"
    wait_for("the claim", lambda: kubernetes.volumes().get(f"data-{controller}") == "network", START_TIMEOUT)
    kubernetes.kubectl("delete", "node", "node-c")
    command = [PACKAGES / "helm" / "replace.sh", NAMESPACE, "sakia", controller]
    script = sandbox.spawn("replace", command, kubernetes.environment)
    assert script.wait(START_TIMEOUT) == 1 and "is not local to a node" in script.log(), script.log()


@pytest.mark.full
def test_debian_package_passes_lintian(artifact):
    require_program("lintian", "apt-get install lintian")
    output_of("lintian", "--fail-on", "error,warning", artifact("*.deb"))


def boot_machine(sandbox, package):
    """Boots a minimal system that has the dependencies of a package, and the package's directory as /packages."""
    depends = output_of("dpkg-deb", "--field", package, "Depends").strip()
    install = f"apt-get update && apt-get satisfy -y --no-install-recommends 'curl, systemd, {depends}'"
    (sandbox.path / "Dockerfile").write_text(f"FROM {containers.BASE_IMAGE}\nRUN {install}\n")
    podman("build", "--network=host", "--tag=machine", sandbox.path)
    # systemd needs these privileges to restrict a unit.
    privileges = ["--cap-add=MKNOD,SYS_ADMIN,SYS_PTRACE", "--security-opt=seccomp=unconfined"]
    options = [*privileges, "--security-opt=apparmor=unconfined", "--systemd=always", f"-v={package.parent}:/packages"]
    machine = ContainerHost(sandbox).run("machine", *options, "machine", "/lib/systemd/systemd", "--unit=basic.target")
    wait_until_succeeds(machine, "systemctl", "is-active", "basic.target")
    return machine


@pytest.mark.full
def test_debian_package_runs_under_systemd_and_never_deletes_data(sandbox, artifact):
    debian_package = artifact("*.deb")
    machine = boot_machine(sandbox, debian_package)

    def unit(name, service="sakia"):
        return machine.output_of("systemctl", "show", "--value", "--property", name, service).strip()

    def install():
        return machine.output_of("dpkg", "--install", f"/packages/{debian_package.name}")

    def start(*services):
        machine.output_of("systemctl", "enable", "--now", *services)
        wait_until_succeeds(machine, "curl", "-fs", "http://127.0.0.1:9644/ready")

    install()
    assert unit("ActiveState") == "inactive" and unit("UnitFileState", "sakia-console") == "disabled"
    assert unit("UnitFileState", "sakia-rebalancer") == "disabled"
    units = ["sakia.service", "sakia-controller.service", "sakia-console.service", "sakia-rebalancer.service"]
    verified = machine.run("systemd-analyze", "verify", *units)
    assert verified.returncode == 0 and "sakia" not in verified.stderr, verified.stderr
    machine.output_of("systemd-analyze", "security", "--threshold=20", *units)
    machine.output_of("sh", "-c", "echo shard.cpus=0 >> /etc/sakia/server.properties")
    start("sakia")
    pid = unit("MainPID")
    status = machine.output_of("cat", f"/proc/{pid}/status")
    assert all(line in status for line in ("Seccomp:\t2", "NoNewPrivs:\t1", "CapBnd:\t0000000000000000"))
    assert machine.output_of("stat", "-c", "%U", f"/proc/{pid}") == "sakia\n"
    assert metric(machine, 'sakia_io_driver{driver="io_uring"}') == metric(machine, "sakia_shard_pinned") == 1
    produce(machine)
    log = machine.output_of("journalctl", "--unit", "sakia")
    assert "INFO" in log and "not permitted" not in log

    machine.output_of("systemctl", "enable", "--now", "sakia-console")
    topics = ["curl", "-fs", "http://127.0.0.1:8080/topics"]
    wait_for("the console to list the topic", lambda: "orders" in machine.run(*topics).stdout, START_TIMEOUT)
    assert machine.output_of("ls", f"/proc/{unit('MainPID', 'sakia-console')}/root/etc/sakia") == "console.properties\n"

    machine.output_of("systemctl", "enable", "--now", "sakia-rebalancer")
    decisions = ["journalctl", "--unit", "sakia-rebalancer"]
    wait_for("a decision", lambda: "throughput is still being" in machine.output_of(*decisions), START_TIMEOUT)

    # dpkg treats the installation of the same version as an upgrade.
    assert "systemctl restart sakia" in install()
    assert unit("MainPID") == pid and "shard.cpus=0" in machine.output_of("cat", "/etc/sakia/server.properties")
    machine.output_of("systemctl", "kill", "--signal", "KILL", "sakia")
    wait_for("a restart after the crash", lambda: unit("NRestarts") == "1", START_TIMEOUT)

    machine.output_of("dpkg", "--purge", "sakia")
    assert unit("MainPID") == unit("MainPID", "sakia-console") == unit("MainPID", "sakia-rebalancer") == "0"
    assert not machine.succeeds("test", "-e", "/etc/sakia")
    install()
    start("sakia")
    assert_has_records(machine)
    assert machine.output_of("ls", "/var/lib/sakia-first-start") == "sakia-controller\n"

    # The second unit has no configuration file yet, which a restart would not change.
    machine.run("systemctl", "start", "sakia-controller")
    wait_for("the unit to fail", lambda: unit("ActiveState", "sakia-controller") == "failed", START_TIMEOUT)
    assert (unit("ExecMainStatus", "sakia-controller"), unit("NRestarts", "sakia-controller")) == ("2", "0")
    controller = "process.roles=controller\nnode.id=9\nlisteners=CONTROLLER://127.0.0.1:9193\nhttp.port=9645\n"
    controller += "controller.quorum.voters=9@127.0.0.1:9193\nlog.dirs=/var/lib/sakia-controller\n"
    machine.output_of("tee", "/etc/sakia/controller.properties", stdin=controller)
    machine.output_of("systemctl", "start", "sakia-controller")
    wait_until_succeeds(machine, "curl", "-fs", "http://127.0.0.1:9645/ready")

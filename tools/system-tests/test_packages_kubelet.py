"""The chart on real kubelets, containerd and CoreDNS in an emulated machine (support/guest.py). It needs --kubelet.

The tests share one release and run in order.
"""

import json
import subprocess
import time

import pytest

from support.chart import CHART, NAMESPACE
from support.cluster import BUCKET, aws_variables
from support.containers import PACKAGES, output_of
from support.environment import binary
from support.guest import BUCKET_PORT, OUTSIDE, TIMEOUT, Guest, network_config, node_address
from support.wait import eventually

pytestmark = pytest.mark.kubelet

ZONES = {1: "zone-a", 2: "zone-b"}
SPARE_NODE = 3
BROKERS = {100: "sakia-broker-zone1-100", 200: "sakia-broker-zone2-200"}
PARTITIONS = 4
RECORDS = [f"record {number}" for number in range(100)]
BOOTSTRAP = ["-b", f"{node_address(1)}:30092"]
VALUES = {
    "image": {"tag": "latest", "pullPolicy": "Never"},
    # A cluster of three zones is too much for an emulator that has one core.
    "zones": [
        {"name": ZONES[1], "number": 1, "brokers": 1, "controllers": 1},
        {"name": ZONES[2], "number": 2, "brokers": 1, "controllers": 0},
    ],
    "ipv6": True,
    "wal": {"url": f"s3://{BUCKET}/wal?endpoint=http://{OUTSIDE}:{BUCKET_PORT}&region=us-east-1&path-style=true"},
    "listeners": {"external": "PLAINTEXT"},
    "external": {"enabled": True, "sourceRanges": ["10.0.2.2/32"]},
    "networkPolicy": {"enabled": True, "clients": [{"podSelector": {"matchLabels": {"role": "client"}}}]},
    "seccomp": {"localhostProfile": "sakia.json", "installer": {"enabled": True, "namespace": "kube-system"}},
    # An emulated machine is slow, and so is writing to its memory and its drives for the first time.
    "config": {
        "broker.session.timeout.ms": 30_000,
        "broker.heartbeat.interval.ms": 3_000,
        "log.journal.bytes": 8 << 20,
        "memory.huge.pages.enable": False,
    },
    "brokers": {
        "storage": {"className": "local", "size": "2Gi", "drives": 2},
        "env": [{"name": name, "value": value} for name, value in aws_variables().items()],
    },
    "controllers": {"storage": {"className": "local", "size": "1Gi"}},
    "console": {"nodeSelector": {"kubernetes.io/hostname": "node-1"}},
}


def patiently(check):
    """Like `eventually`, but leaves the CPUs to the emulator between the attempts."""

    def attempt():
        time.sleep(5)
        return check()

    return eventually(attempt, TIMEOUT)


def helm(guest, command, release, values):
    arguments = [command, release, CHART, "--values", "-"]
    output_of("helm", *arguments, input=json.dumps(values), env=guest.kubernetes.environment)


def run_script(guest, name, *arguments):
    command = [PACKAGES / "helm" / name, NAMESPACE, "sakia", *arguments]
    environment = {**guest.kubernetes.environment, "TIMEOUT": f"{TIMEOUT}s"}
    return subprocess.run(command, env=environment, capture_output=True, text=True)


def sakia(*arguments, **options):
    """Runs a command outside Kubernetes. It is repeated if the emulator was too slow to accept its connection."""
    command = [binary("sakia"), *map(str, arguments), *BOOTSTRAP]
    for _ in range(10):
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, **options)
        if "ApiVersions request" not in result.stderr:
            break
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def findings():
    command = [binary("sakia"), "cluster", "health", "--json", *BOOTSTRAP]
    report = json.loads(subprocess.run(command, capture_output=True).stdout)
    assert "findings" in report, report
    return {finding["check"]: finding["affected"] for finding in report["findings"]}


def wait_until_ready(guest, count):
    def check():
        conditions = [one for pod in guest.kubernetes.pods().values() for one in pod["status"].get("conditions", [])]
        assert sum((one["type"], one["status"]) == ("Ready", "True") for one in conditions) == count

    patiently(check)


def wait_until_healthy():
    patiently(lambda: sakia("cluster", "health"))


def assert_has_records():
    records = sakia("topic", "consume", "orders", "--num", PARTITIONS * len(RECORDS))
    assert sorted(records.splitlines()) == sorted(PARTITIONS * RECORDS)


def execute(guest, pod, *command):
    return guest.kubernetes.kubectl("exec", pod, "--", *command)


def partitions_by_drive(guest, broker):
    """Returns the partitions of `orders` on each drive of a broker."""
    listings = [execute(guest, broker, "ls", f"/var/lib/{mount}/data") for mount in ("sakia", "sakia-2")]
    return [[name for name in listing.split() if name.startswith("orders-")] for listing in listings]


def install(guest):
    guest.kubernetes.create("Namespace", NAMESPACE, {"pod-security.kubernetes.io/enforce": "restricted"})
    for number, zone in ZONES.items():
        guest.start_node(number, zone)
    helm(guest, "install", "sakia", VALUES)
    wait_until_ready(guest, 4)
    wait_until_healthy()


@pytest.fixture(scope="module")
def guest(module_sandbox):
    guest = Guest(module_sandbox)
    install(guest)
    return guest


def test_client_outside_kubernetes_reaches_each_broker_on_its_node(guest):
    brokers = json.loads(sakia("broker", "list", "--json"))
    addresses = {broker["id"]: (broker["host"], broker["port"], broker["rack"]) for broker in brokers}
    assert addresses == {100 * node: (node_address(node), 30_000 + 100 * node, zone) for node, zone in ZONES.items()}
    sakia("topic", "create", "orders", "--partitions", PARTITIONS)
    for partition in range(PARTITIONS):
        sakia("topic", "produce", "orders", "--partition", partition, input="\n".join(RECORDS) + "\n")
    assert_has_records()
    assert [len(partitions) for partitions in partitions_by_drive(guest, BROKERS[100])] == [2, 2]


def test_brokers_use_io_uring_and_pin_their_shards_to_exclusive_cpus(guest):
    page = execute(guest, BROKERS[100], "curl", "-fs", "http://127.0.0.1:9644/metrics")
    assert 'sakia_io_driver{driver="io_uring"} 1\n' in page
    assert "Seccomp:\t2" in execute(guest, BROKERS[100], "cat", "/proc/1/status")
    for broker in json.loads(sakia("cluster", "shards", "--json"))["brokers"]:
        assert [shard["pinned"] for shard in broker["shards"]] == [True, True]


def test_network_policy_admits_only_the_listed_peers(guest):
    restrictions = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "runAsNonRoot": True}
    restrictions["seccompProfile"] = {"type": "RuntimeDefault"}
    container = {"name": "probe", "image": "localhost/pause", "imagePullPolicy": "Never"}
    spec = {"nodeName": "node-1", "automountServiceAccountToken": False, "terminationGracePeriodSeconds": 1}
    guest.kubernetes.create(
        "Pod", "probe", spec={**spec, "containers": [container | {"securityContext": restrictions}]}
    )
    wait_until_ready(guest, 5)
    broker = f"{BROKERS[100]}.sakia-brokers"
    targets = [f"{broker}/{port}" for port in (9092, 9094, 9095, 9644)]
    targets += ["sakia/9092", "sakia-controller-zone1-10.sakia-controllers/9093", "sakia-console/8080"]

    def assert_reaches(expected):
        script = 'for target; do (timeout 20 bash -c ": < /dev/tcp/$target" && echo $target) & done; wait'
        assert set(execute(guest, "probe", "bash", "-c", script, "-", *targets).split()) == set(expected)

    assert_reaches([])
    guest.kubernetes.kubectl("label", "pod", "probe", "role=client")
    patiently(lambda: assert_reaches([f"{broker}/9092", "sakia/9092"]))
    peers = VALUES["networkPolicy"]["clients"]
    helm(
        guest, "upgrade", "sakia", VALUES | {"networkPolicy": {"enabled": True, "monitoring": peers, "console": peers}}
    )
    patiently(lambda: assert_reaches([f"{broker}/9092", "sakia/9092", f"{broker}/9644", "sakia-console/8080"]))
    for family in ("--ipv4", "--ipv6"):
        assert "orders" in execute(guest, "probe", "curl", "-fs", family, "http://sakia-console:8080/topics")
    guest.kubernetes.kubectl("delete", "pod", "probe")


def test_restart_script_restarts_the_brokers_with_their_volumes(guest):
    before, volumes = guest.kubernetes.pods(), guest.kubernetes.volumes()
    helm(guest, "upgrade", "sakia", VALUES | {"brokers": VALUES["brokers"] | {"config": {"log.retention.hours": 24}}})
    result = run_script(guest, "restart.sh")
    assert result.returncode == 0, result.stdout + result.stderr
    after = guest.kubernetes.pods()
    restarted = {name for name in before if before[name]["metadata"]["uid"] != after[name]["metadata"]["uid"]}
    assert restarted == set(BROKERS.values()) and guest.kubernetes.volumes() == volumes
    assert_has_records()


def test_broker_survives_the_loss_of_a_drive_and_gets_another(guest):
    def container():
        return guest.kubernetes.pods()[BROKERS[200]]["status"]["containerStatuses"][0]

    running = container()["state"]
    _, lost = partitions_by_drive(guest, BROKERS[200])
    sakia("topic", "create", "scratch", "--partitions", PARTITIONS)
    # Kubernetes may have bound either drive to the second claim.
    guest.remove_drive(2, guest.kubernetes.volumes()[f"data-2-{BROKERS[200]}"].removeprefix("node-2-drive-"))

    def check():
        # A drive's failure shows when the broker writes to it.
        for partition in range(PARTITIONS):
            sakia("topic", "produce", "scratch", "--partition", partition, input="record\n")
        assert any("200" in directory for directory in findings().get("offline_log_dirs", []))

    patiently(check)

    def check_replicas():
        assert {name for name in findings().get("under_replicated_partitions", []) if "orders" in name} == set(lost)

    patiently(check_replicas)
    assert container()["state"] == running
    assert_has_records()

    guest.run("mkdir /nodes/node-2/mnt/spare")
    guest.kubernetes.create_local_volume("node-2", "/mnt/spare", "2Gi")
    guest.kubernetes.kubectl("delete", "pvc", f"data-2-{BROKERS[200]}", "--wait=false")
    guest.kubernetes.kubectl("delete", "pod", BROKERS[200])
    wait_until_healthy()
    assert guest.kubernetes.volumes()[f"data-2-{BROKERS[200]}"] == "node-2-spare"


def test_lost_node_is_replaced_without_losing_records(guest):
    kubernetes, lost = guest.kubernetes, BROKERS[200]
    assert "node-2 is alive" in run_script(guest, "replace.sh", lost).stderr
    guest.destroy_node(2)
    kubernetes.kubectl("delete", "node", "node-2")
    guest.start_node(SPARE_NODE, ZONES[2])

    def check_pod_is_stuck():
        assert kubernetes.pods().get(lost, {}).get("status", {}).get("phase") == "Pending"
        assert findings().get("fenced_brokers") == ["broker 200"]

    patiently(check_pod_is_stuck)
    result = run_script(guest, "replace.sh", lost)
    assert result.returncode == 0, result.stdout + result.stderr
    wait_until_healthy()
    assert kubernetes.pods()[lost]["spec"]["nodeName"] == f"node-{SPARE_NODE}"
    assert sorted(sum(partitions_by_drive(guest, lost), [])) == [f"orders-{index}" for index in range(PARTITIONS)]
    assert_has_records()


def test_cluster_runs_in_pods_that_have_only_ipv6(guest):
    kubernetes = guest.kubernetes
    output_of("helm", "uninstall", "sakia", env=kubernetes.environment)
    wait_until_ready(guest, 0)
    guest.run(f"echo '{network_config(1, has_ipv4=False)}' > /nodes/node-1/etc/cni/net.d/pods.conflist")
    for name in ("first", "second", "third"):
        guest.run(f"mkdir /nodes/node-1/mnt/{name}")
        kubernetes.create_local_volume("node-1", f"/mnt/{name}", "1Gi")
    storage = VALUES["controllers"]["storage"]
    values = {key: VALUES[key] for key in ("image", "ipv6", "config", "controllers")} | {
        "zones": [{"name": ZONES[1], "number": 1, "brokers": 2, "controllers": 1}],
        "antiAffinity": "preferred",
        "brokers": {"storage": storage, "resources": {"requests": {"cpu": 1}, "limits": {"cpu": 1}}},
    }
    helm(guest, "install", "sakia-v6", values)
    wait_until_ready(guest, 4)
    pods = [pod for name, pod in kubernetes.pods().items() if name.startswith("sakia-v6")]
    assert len(pods) == 4 and all(":" in address["ip"] for pod in pods for address in pod["status"]["podIPs"])

    broker = "sakia-v6-broker-zone1-100"
    patiently(lambda: execute(guest, broker, "sakia", "cluster", "health"))
    execute(guest, broker, "sakia", "topic", "create", "orders", "--partitions", "1")
    execute(guest, broker, "sh", "-c", "echo record | sakia topic produce orders -b sakia-v6:9092")
    assert execute(guest, broker, "sakia", "topic", "consume", "orders", "--num", "1") == "record\n"
    patiently(lambda: execute(guest, broker, "sh", "-c", "curl -fs http://sakia-v6-console:8080/topics | grep orders"))

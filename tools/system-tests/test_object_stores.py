"""The remote WAL on third-party object stores: SeaweedFS, MinIO and Ceph (S3), and Azurite (Azure Blob Storage)."""

import json
import ssl

import pytest
from confluent_kafka import Producer, TopicPartition

from support import confluent, messages, replication, s3_faults
from support.cluster import BROKERS, RemoteWalCluster, aws_variables, run_binary, s3_url
from support.object_stores import Azurite, Ceph, MinIO, SeaweedFS
from support.proxy import Proxy, Rule
from support.records import total_value_bytes
from support.scale import scaled
from support.security import CertificateAuthority
from support.wait import wait_for

pytestmark = [pytest.mark.timed, pytest.mark.slow]

TOPIC = "replicated"
RECORDS = scaled(40_000, gate=20_000)
CONFIG = {
    "remote.wal.object.allow.untiered": "true",
    "remote.wal.retention.ms": 5_000,
    "log.segment.bytes": 1 << 20,
    **replication.NO_FALLBACK,
}
# A slow GET is hedged with a second one, which happens more often when tests share the machine.
MAX_GETS_PER_OBJECT = scaled(1.1, gate=2)
S3_STORES = ["seaweedfs", pytest.param("minio", marks=pytest.mark.full)]
CEPH = pytest.param("ceph", marks=pytest.mark.full)
# Each fault, and a part of the error that it must cause.
FAULTS = {
    "slow_down": (s3_faults.error(503, "SlowDown"), "transient failure: 503 SlowDown"),
    "internal_error": (s3_faults.error(500, "InternalError"), "outcome unknown: 500 InternalError"),
    "wrong_signature": (s3_faults.corrupt_signature, "request rejected: 403 SignatureDoesNotMatch"),
    "permanent_redirect": (s3_faults.error(301, "PermanentRedirect", location="/moved"), "request rejected: 301"),
    "temporary_redirect": (s3_faults.error(307, "TemporaryRedirect", location="/moved"), "request rejected: 307"),
    "dead_connection": (s3_faults.reset, "outcome unknown"),
    "lost_response": (s3_faults.drop_response, "outcome unknown"),
    "short_body": (s3_faults.truncate_body, "error reading a body"),
}


@pytest.fixture(scope="module")
def seaweedfs(module_sandbox):
    return SeaweedFS(module_sandbox)


@pytest.fixture(scope="module")
def minio(module_sandbox):
    return MinIO(module_sandbox)


@pytest.fixture(scope="module")
def ceph(module_sandbox):
    return Ceph(module_sandbox)


@pytest.fixture(scope="module")
def azurite(module_sandbox):
    return Azurite(module_sandbox)


@pytest.fixture(params=[*S3_STORES, CEPH, pytest.param("azurite", marks=pytest.mark.full)])
def store(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(params=S3_STORES)
def s3_store(request):
    return request.getfixturevalue(request.param)


def selftest_through_proxy(sandbox, store, scheme, rules=(), parameters=""):
    """Runs the conformance suite, asserts that it leaves no objects, and returns the errors of the failed checks."""
    ca = CertificateAuthority(sandbox.path / "tls")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(ca.pem_keystore("proxy"))
    port, prefix = sandbox.reserve_ports(), sandbox.path.name
    url = s3_url(port, prefix).replace("http:", f"{scheme}:") + parameters
    variables = store.variables | {"SSL_CERT_FILE": str(ca.certificate)}
    proxy = Proxy(store.port, {0: port}, store.CREDENTIALS, sandbox.seed, tls if scheme == "https" else None)
    with proxy, proxy.injecting(*rules):
        result = run_binary("sakia", "selftest", "--bucket", url, "--duration", "1ms", "--json", variables=variables)
    bucket = json.loads(result.stdout)["parts"][0]
    assert "conformance check" in bucket["summary"] and "failed to" not in bucket["summary"], bucket["summary"]
    assert store.list_objects(prefix) == []
    return {check["check"]: check["error"] for check in bucket["details"]["conformance"] if check["error"]}


def new_cluster(sandbox, store, prefix):
    cluster = RemoteWalCluster(sandbox, store.url(prefix), CONFIG)
    cluster.variables = store.variables
    return cluster


def wal_objects(store, prefix):
    """Returns the objects that retention deletes, which are all except backups and those that identify the bucket."""
    keys = store.list_objects(prefix)
    return [key for key in keys if not key.endswith("/label") and "owners/" not in key and "backups/" not in key]


def assert_replicated_through_store(cluster):
    objects = cluster.metric("sakia_wal_objects_total")
    assert objects >= scaled(10, gate=2)
    assert cluster.metric("sakia_wal_object_gets_total") <= MAX_GETS_PER_OBJECT * objects
    assert cluster.metric(replication.FALLBACKS) == 0
    assert replication.direct_replication_bytes(cluster, [TOPIC]) == 0


def test_store_passes_the_conformance_suite(store):
    """Runs the suite that every object store implementation must pass, including its races of conditional PUTs."""
    args = ["selftest", "--bucket", store.url("suite"), "--duration", "20ms"]
    result = run_binary("sakia", *args, variables=store.variables)
    assert result.returncode == 0, result.stdout + result.stderr
    assert store.list_objects("suite") == []


@pytest.mark.full
@pytest.mark.parametrize("parameters", ["", "&checksum=crc32c&sign-payload=true"], ids=["default", "verified_payload"])
def test_conformance_suite_passes_over_https(sandbox, s3_store, parameters):
    assert selftest_through_proxy(sandbox, s3_store, "https", parameters=parameters) == {}


@pytest.mark.full
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(("fault", "expected"), FAULTS.values(), ids=FAULTS)
def test_fault_fails_only_the_request_that_it_hits(sandbox, s3_store, scheme, fault, expected):
    """Hits one request of each kind, on a connection from the pool. The same clients must pass the other checks."""
    # A check ends at its first failure. It runs three times unless the store has rejected the request.
    runs, listing_puts = (1, 1) if "rejected" in expected else (3, 15)
    rules = {
        "conditional writes": Rule(fault, "DELETE", max_per_key=runs),
        "concurrent conditional writes": Rule(fault, "GET", "/race/"),
        "listing": Rule(fault, "PUT", "/list/0/00000"),
        "deletion": Rule(fault, "LIST", max_per_key=runs),
    }
    errors = selftest_through_proxy(sandbox, s3_store, scheme, rules.values())
    assert errors.keys() == rules.keys(), errors
    for check, rule in rules.items():
        assert errors[check].startswith(f"{rule.verb} failed") and expected in errors[check], errors
        assert rule.hits == (listing_puts if check == "listing" else runs), check


def test_followers_replicate_through_the_store_and_objects_expire(sandbox, store):
    prefix = "some/prefix"
    cluster = new_cluster(sandbox, store, prefix).start_all()
    confluent.create_topic(cluster, TOPIC)
    confluent.produce(cluster, TOPIC, RECORDS)
    assert wal_objects(store, prefix)
    assert_replicated_through_store(cluster)
    with replication.assert_served_by_broker_2(cluster, TOPIC, total_value_bytes(RECORDS)):
        confluent.consume_and_commit(cluster, TOPIC, RECORDS, "from-az2", rack="az2")
    wait_for("retention to delete all objects", lambda: not wal_objects(store, prefix), 30)
    assert_replicated_through_store(cluster)
    cluster.stop()


def test_wrong_secret_key_is_logged_and_not_fatal(sandbox, seaweedfs):
    cluster = new_cluster(sandbox, seaweedfs, "wrong-key")
    process = cluster.start(1, variables=aws_variables((SeaweedFS.CREDENTIALS[0], "another secret")))
    lines = wait_for(
        "the error to be logged",
        lambda: [line for line in process.log().splitlines() if "SignatureDoesNotMatch" in line],
        30,
    )
    assert "AWS_SECRET_ACCESS_KEY" in lines[0] and messages.OBJECT_STORE_LINE in lines[0]
    cluster.stop_node(1)


@pytest.mark.parametrize("store", ["seaweedfs", CEPH], indirect=True)
def test_object_ack_survives_a_crash_of_all_brokers(sandbox, store):
    """With `remote.wal.ack=object`, the restarted leaders seal the previous WAL streams and continue."""
    prefix, topic, count = "object-ack", "object-ack", 2_000
    cluster = new_cluster(sandbox, store, prefix).start_all()
    confluent.create_topic(cluster, topic, 2, {"remote.wal.ack": "object"})
    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap,
            "enable.idempotence": True,
            "linger.ms": 5,
            "topic.metadata.refresh.interval.ms": 500,
            "message.timeout.ms": 90_000,
        }
    )

    def produce(numbers):
        for number in numbers:
            producer.produce(topic, value=str(number), partition=number % 2)
        assert producer.flush(90) == 0

    produce(range(count // 2))
    for node in BROKERS:
        cluster.kill(node)
    for node in BROKERS:
        cluster.start(node)
    cluster.wait_until_ready()
    produce(range(count // 2, count))
    assert any("/gapless/" in key for key in store.list_objects(prefix))

    received = [[], []]
    with confluent.open_consumer(cluster.bootstrap, topic) as consumer:
        consumer.assign([TopicPartition(topic, partition, 0) for partition in (0, 1)])
        for message in confluent.poll_until(consumer, lambda: sum(map(len, received)) >= count, 60):
            received[message.partition()].append(int(message.value()))
    assert received == [list(range(partition, count, 2)) for partition in (0, 1)]
    cluster.stop()

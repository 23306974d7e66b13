"""Credentials and certificates that change while a node runs, and a company CA with a P-521 key."""

import contextlib
import ssl
import urllib.error
import urllib.request

import pytest

from support import confluent
from support.cluster import CREDENTIALS, EmbeddedBucketCluster, ServerCluster, aws_variables, http_get, run_binary
from support.http_stub import HttpStub
from support.security import CertificateAuthority
from support.wait import wait_for

pytestmark = pytest.mark.slow

TOPIC = "credentials"
P521_SHA512 = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-521", "-sha512")
TLS_VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]


class SingleNode(ServerCluster):
    """One process that is broker and controller."""

    def node_config(self, node):
        return super().node_config(node) | {
            "process.roles": "broker,controller",
            "listeners": f"PLAINTEXT://{self.address(1)},CONTROLLER://{self.address(2)}",
            "controller.quorum.voters": f"1@{self.address(2)}",
            "default.replication.factor": 1,
        }


@contextlib.contextmanager
def https_bucket(ca, version=ssl.TLSVersion.TLSv1_3):
    """Denies every request with OpenSSL. Yields the URL, and the paths of the requests so far."""
    paths = []

    def deny(request, _body):
        paths.append(request.path)
        return 403, ""

    with HttpStub(deny, ca.pem_keystore("bucket"), version) as stub:
        yield stub.url, paths


def test_brokers_report_wrong_credentials_and_reload_the_profile(sandbox):
    # A new cluster would wait for the store, so this one exists before its credentials become invalid.
    cluster = EmbeddedBucketCluster(sandbox).start_all()
    confluent.create_topic(cluster, TOPIC)
    cluster.stop()
    cluster.set_credentials(CREDENTIALS[0], "an-old-secret")
    cluster.start_all()
    wait_for("the error to be logged", lambda: "SignatureDoesNotMatch" in cluster.log(1), 30)
    confluent.produce(cluster, TOPIC, 2_000)
    assert cluster.metric("sakia_wal_objects_total") == 0

    def uploads_succeed():
        confluent.produce(cluster, TOPIC, 100)
        return cluster.metric("sakia_wal_objects_total") > 0

    cluster.set_credentials(*CREDENTIALS)
    wait_for("the brokers to use the new credentials", uploads_succeed, 90)
    cluster.stop()


@pytest.mark.parametrize("version", TLS_VERSIONS)
@pytest.mark.parametrize("bucket", ["s3://bucket", "gs://bucket", "az://account/container"])
def test_bucket_with_a_p521_certificate_is_reached_only_if_its_ca_is_trusted(sandbox, bucket, version):
    ca, other = (CertificateAuthority(sandbox.path / "tls", name, P521_SHA512) for name in ("ca", "other"))
    keys = aws_variables() | {"GOOGLE_BEARER_TOKEN": "token", "AZURE_STORAGE_ACCOUNT_KEY": "c2VjcmV0"}
    with https_bucket(ca, version) as (endpoint, paths):
        for trusted in (other, ca):
            variables = keys | {"SSL_CERT_FILE": str(trusted.certificate)}
            result = run_binary("sakia", "store", "list", f"{bucket}/p?endpoint={endpoint}", variables=variables)
            assert bool(paths) == (trusted is ca), result.stderr


def test_broker_reloads_the_ca_bundle_for_its_bucket(sandbox):
    ca, other = (CertificateAuthority(sandbox.path / "tls", name) for name in ("ca", "other"))
    bundle = sandbox.path / "bundle.pem"
    bundle.write_text(other.certificate.read_text())
    with https_bucket(ca) as (endpoint, paths):
        node = SingleNode(sandbox, {"remote.wal.storage.url": f"s3://bucket/p?endpoint={endpoint}"})
        node.start(1, variables=aws_variables() | {"SSL_CERT_FILE": str(bundle)})
        wait_for("the certificate to be rejected", lambda: "UnknownIssuer" in node.log(1), 30)
        bundle.write_text(ca.certificate.read_text())
        wait_for("a request to the bucket", lambda: paths, 90)


def test_https_listener_with_p521_keys_adopts_a_rotated_token(sandbox):
    ca = CertificateAuthority(sandbox.path / "tls", key_options=P521_SHA512)
    token = sandbox.path / "token"
    token.write_text("first")
    node = SingleNode(sandbox)
    config = {
        "config.providers": "dir",
        "config.providers.dir.class": "org.apache.kafka.common.config.provider.DirectoryConfigProvider",
        "http.auth.token": f"${{dir:{sandbox.path}:token}}",
        "http.ssl.keystore.location": ca.pkcs12_keystore("node", "password"),
        "http.ssl.keystore.password": "password",
        "http.ssl.truststore.location": ca.certificate,
        "http.ssl.client.auth": "required",
    }
    node.start(1, config)
    client_keystore = ca.pem_keystore("prometheus")

    def status(secret, version=ssl.TLSVersion.TLSv1_3):
        context = ssl.create_default_context(cafile=ca.certificate)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.maximum_version = version
        context.load_cert_chain(client_keystore)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(0, context))
        opener.addheaders = [("Authorization", f"Bearer {secret}")]
        try:
            with opener.open(f"https://127.0.0.1:{node.http_port(1)}/metrics", timeout=10) as response:
                return response.status
        except urllib.error.HTTPError as error:
            return error.code

    wait_for("the listener", lambda: status("first"), 30, OSError)
    assert [status("first", version) for version in TLS_VERSIONS] == [200, 200]
    token.write_text("second")
    wait_for("the new token", lambda: status("second") == 200, 30)
    assert status("first") == 401


def test_root_log_level_does_not_silence_the_audit_log(sandbox):
    node = SingleNode(sandbox)
    node.start(1)
    wait_for("the node to be ready", lambda: http_get(node.http_port(1), "/ready"), 30, OSError)
    node.admin("config", "alter", "--loggers", 1, "root=ERROR", node=1)
    node.admin("topic", "create", TOPIC, node=1)
    assert "altered the log levels" in node.log(1)
    assert f'change="created topic {TOPIC}' in node.log(1)

"""Random secrets are passed through every input and must not appear in any output (docs/SECURITY.md)."""

import base64
import re
import socket
import ssl
import urllib.error

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from support.cluster import BROKERS, CONTROLLER, CREDENTIALS, aws_variables, run_binary
from support.console import ConsoleClient, crawl
from support.security import PLAIN_MODULE, CertificateAuthority, Passwords, SecuredCluster
from support.wait import wait_for

JAAS = "listener.name.client.plain.sasl.jaas.config"
STORE = "listener.name.client.ssl.keystore"
ENV_PROVIDER = {
    "config.providers": "env",
    "config.providers.env.class": "org.apache.kafka.common.config.provider.EnvVarConfigProvider",
}


def encodings(secret):
    """Returns the forms in which a program might print a secret: as text, hexadecimal, a list of bytes or Base64."""
    raw = secret.encode()
    # The inner characters of Base64 depend only on the alignment, of which there are three.
    base64s = [base64.b64encode(bytes(shift) + raw)[4:-4] for shift in range(3)]
    return [raw, raw.hex().encode(), str(list(raw))[1:-1].encode(), *base64s]


def find_leaks(secrets, outputs):
    """Returns the name of each secret that an output contains, with the name of that output and the line's start."""
    leaks = {}
    for source, output in outputs.items():
        data = output if isinstance(output, bytes) else output.encode()
        for name, secret in secrets.items():
            for position in (data.find(form) for form in encodings(secret)):
                if position >= 0:
                    leaks[name, source] = data[data.rfind(b"\n", 0, position) + 1 :][:200]
    return leaks


def test_scanner_finds_each_encoding():
    secret = Passwords()["canary"]
    framed = b"\0alice\0" + secret.encode()
    for output in (secret, framed.hex(), str(list(framed)), *(base64.b64encode(framed[n:]) for n in range(3))):
        assert find_leaks({"canary": secret}, {"output": output})


def test_malformed_configuration_does_not_reveal_secrets(sandbox):
    secret = Passwords()["canary"]
    keystore = CertificateAuthority(sandbox.path / "tls").pkcs12_keystore("node", "another password")
    valid = {
        "node.id": 1,
        "log.dirs": sandbox.path / "data",
        "controller.quorum.voters": "3@127.0.0.1:1",
        "listeners": "CLIENT://127.0.0.1:0",
        "http.port": 0,
        "inter.broker.listener.name": "CLIENT",
        "listener.security.protocol.map": "CLIENT:SASL_SSL,CONTROLLER:PLAINTEXT",
        "ssl.keystore.location": keystore,
        # Every case fails, at the latest because of this password.
        "ssl.keystore.password": secret,
        "sasl.enabled.mechanisms": "PLAIN,OAUTHBEARER",
        "sasl.oauthbearer.jwks.endpoint.url": "file:/keys.json",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        JAAS: f'{PLAIN_MODULE} required username="a" password="{secret}" user_a="{secret}";',
        **ENV_PROVIDER,
    }
    tier = {"remote.log.storage.system.enable": "true"}
    cases = [
        {},
        {JAAS: f'{PLAIN_MODULE} required username="a" password="{secret};'},
        {JAAS: f"{PLAIN_MODULE} required {secret};"},
        {JAAS: f"{secret} {secret};"},
        {JAAS: f'{PLAIN_MODULE} required\n  password="{secret}"\n  "{secret}";'},
        {JAAS: "", "sasl.jaas.file.contents": f"KafkaServer {{ {secret} }};"},
        {"ssl.keystore.location": "", "ssl.keystore.key": secret, "ssl.keystore.certificate.chain": secret},
        {"ssl.keystore.key": f"-----BEGIN PRIVATE KEY-----\nMII{secret}\n-----END PRIVATE KEY-----"},
        {"ssl.key.pasword": secret, "plugin.api.key": secret, "delegation.token.secret.key": secret},
        {"http.auth.token": f"{secret} x", "sasl.oauthbearer.jwks.endpoint.url": f"https://a:{secret}@idp/keys"},
        {"initial.scram.users": f"SCRAM-SHA-256=[name=a,{secret}]"},
        {"num.partitions": "${env:CANARY}", "listeners": "${env:CANARY}", "process.roles": "${env:CANARY}"},
        {**tier, "remote.log.storage.url": f"s3://key:{secret}@bucket/tier"},
        {**tier, "remote.log.storage.url": f"s3://bucket/tier?secret-key={secret}"},
        {**tier, "remote.log.storage.url": f"https://account.blob.core.windows.net/tier?sig={secret}"},
        {"remote.wal.storage.url": f"az1=s3://key:{secret}@one,az1=s3://two?token={secret}"},
    ]
    outputs = {}
    for number, case in enumerate(cases):
        path = sandbox.write_properties("broker", valid | case)
        for command in (["config", "check", "--json"], ["server"]):
            result = run_binary("sakia", *command, "--config", path, variables={"CANARY": secret, "RUST_LOG": "trace"})
            assert result.returncode != 0, case
            outputs[f"{command[0]} in case {number}"] = result.stdout + result.stderr
    assert find_leaks({"canary": secret}, outputs) == {}


def alter(admin, node, values):
    entries = [
        ConfigEntry(key, str(value), incremental_operation=AlterConfigOpType.SET) for key, value in values.items()
    ]
    resource = ConfigResource("broker", str(node), incremental_configs=entries)
    admin.incremental_alter_configs([resource])[resource].result(30)


def served_name(cluster, node):
    """Returns the common name of the certificate that a node presents."""
    context = ssl.create_default_context(cafile=cluster.ca.certificate)
    context.load_cert_chain(cluster.ca.directory / "node.crt", cluster.ca.directory / "node.key")
    address = ("127.0.0.1", cluster.port(node))
    with context.wrap_socket(socket.create_connection(address, 10), server_hostname="localhost") as connection:
        return connection.getpeercert()["subject"][0][0][1]


def replace_keystores(cluster, admin):
    """Gives broker 1 a keystore with a dynamic password, and the controller one with its static password."""
    passwords = cluster.passwords
    keystore = cluster.ca.pkcs12_keystore("renewed", passwords["dynamic keystore"])
    with pytest.raises(KafkaException, match="invalid TLS configuration"):
        alter(admin, 1, {f"{STORE}.location": keystore, f"{STORE}.password": passwords["wrong keystore"]})
    alter(admin, 1, {f"{STORE}.location": keystore, f"{STORE}.password": passwords["dynamic keystore"]})
    alter(admin, 1, {"plugin.api.key": passwords["dynamic plugin"]})
    wait_for("the broker's new certificate", lambda: served_name(cluster, 1) == "renewed", 30)
    assert served_name(cluster, 2) == "node"
    certificate = {
        "security.protocol": "SSL",
        "ssl.truststore.location": cluster.ca.certificate,
        "ssl.keystore.location": cluster.keystore,
        "ssl.keystore.password": passwords["keystore"],
    }
    keystore = cluster.ca.pkcs12_keystore("controller", passwords["keystore"])
    cluster.cli(
        *("config", "alter", "--broker", CONTROLLER, f"listener.name.controller.ssl.keystore.location={keystore}"),
        *("--bootstrap-server", cluster.address(CONTROLLER)),
        *("--command-config", cluster.sandbox.write_properties("certificate", certificate)),
    )
    wait_for("the controller's new certificate", lambda: served_name(cluster, CONTROLLER) == "controller", 30)


def log_in(cluster, admin):
    """Logs in with right and wrong credentials, and returns what the commands have printed."""
    passwords, outputs = cluster.passwords, {}
    credential = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096)
    upsertion = UserScramCredentialUpsertion("bob", credential, passwords["bob"].encode())
    admin.alter_user_scram_credentials([upsertion])["bob"].result(30)
    bob = AdminClient(cluster.client_config("bob", "SCRAM-SHA-256"))
    wait_for("bob to log in", lambda: bob.list_topics(timeout=2).brokers, 30, KafkaException)
    logins = {
        "initial user": (cluster.client_config("first", "SCRAM-SHA-512"), True),
        "no ACLs": (cluster.client_config("alice"), True),
        "wrong PLAIN": (cluster.client_config("alice", "PLAIN", passwords["wrong"]), False),
        "wrong SCRAM": (cluster.client_config("bob", "SCRAM-SHA-256", passwords["wrong"]), False),
        "unknown user": (cluster.client_config("nobody"), False),
        "no TLS": (cluster.client_config("alice") | {"security.protocol": "SASL_PLAINTEXT"}, False),
        "malformed": (cluster.client_config("alice") | {"sasl.jaas.config": passwords["alice"]}, False),
    }
    for name, (config, is_valid) in logins.items():
        path = cluster.sandbox.write_properties("client", config)
        result = run_binary("sakia", "topic", "list", "--command-config", path, variables={"RUST_LOG": "trace"})
        outputs[name] = result.stdout + result.stderr
        assert (result.returncode == 0) == is_valid, outputs[name]
    with pytest.raises(urllib.error.HTTPError, match="401"):
        cluster.https_get(1, "/metrics", passwords["wrong"])
    return outputs


def describe(cluster, admin):
    """Returns everything that the nodes and the console report."""
    outputs = {"users": str(cluster.admin("user", "list"))}
    for node in BROKERS:
        resource = ConfigResource("broker", str(node))
        entries = admin.describe_configs([resource])[resource].result(30)
        assert entries[JAAS].is_sensitive and entries[JAAS].value is None
        outputs[f"configs of {node}"] = str([(entry, *entry.synonyms.values()) for entry in entries.values()])
        outputs[f"sakia config of {node}"] = str(cluster.admin("config", "describe", "--broker", node, "--all"))
    outputs |= {f"metrics of {node}": cluster.scrape(node) for node in (*BROKERS, CONTROLLER)}
    console = ConsoleClient(cluster, ssl.create_default_context(cafile=cluster.ca.certificate))
    outputs["failed login"] = console.log_in("first", cluster.passwords["wrong"]).text
    assert console.log_in("first", cluster.passwords["first"]).status == 303
    cluster.passwords["session"] = console.cookie.split("=")[1]
    return outputs | crawl(console.page)


@pytest.mark.full
def test_running_cluster_does_not_reveal_secrets_at_trace_level(sandbox):
    cluster = SecuredCluster(
        sandbox, {"backup.interval.ms": 1_000, "broker.session.timeout.ms": 30_000, **ENV_PROVIDER}
    )
    passwords = cluster.passwords
    cluster.config |= {
        "initial.scram.users": "SCRAM-SHA-512=[name=first,password=${env:FIRST_PASSWORD}]",
        "super.users": "User:node;User:CN=node;User:admin;User:first",
        "rsm.config.aws.secret.access.key": passwords["plugin"],
    }
    cluster.variables = aws_variables() | {
        "AWS_SESSION_TOKEN": passwords["session token"],
        "FIRST_PASSWORD": passwords["first"],
        "RUST_LOG": "trace",
    }
    admin = cluster.start_all().admin_client()
    replace_keystores(cluster, admin)
    outputs = log_in(cluster, admin)
    cluster.create_topic("canary", 1)
    producer = Producer(cluster.client_config("admin"))
    producer.produce("canary", "record")
    assert producer.flush(60) == 0
    bucket = cluster.data_dir / "bucket"

    def has_backup():
        return any(
            b"canary" in path.read_bytes() for path in bucket.rglob("*") if "metadata" in str(path) and path.is_file()
        )

    wait_for("a backup that is newer than the dynamic configs", has_backup, 60, FileNotFoundError)
    outputs |= describe(cluster, admin)
    cluster.stop()

    assert " TRACE " in cluster.log(1) and " DEBUG " in cluster.log(CONTROLLER)
    key_line = re.search(r"-----\n.*\n(.*)", (cluster.ca.directory / "node.key").read_text())[1]
    secrets = {**passwords, "secret key of the bucket": CREDENTIALS[1], "private key": key_line}
    files = [path for root in (sandbox.path / "logs", bucket) for path in root.rglob("*") if path.is_file()]
    assert find_leaks(secrets, outputs | {str(path): path.read_bytes() for path in files}) == {}
    # Dynamic configs are stored in the metadata log and in the brokers' copies of it.
    static = {name: secret for name, secret in secrets.items() if not name.startswith("dynamic")}
    files = [path for node in (*BROKERS, CONTROLLER) for path in cluster.log_dir(node).rglob("*") if path.is_file()]
    assert [leak for path in files for leak in find_leaks(static, {str(path): path.read_bytes()})] == []

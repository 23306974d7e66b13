"""One listener for each security protocol and TLS version, on a single Sakia or Apache Kafka node."""

import json

from confluent_kafka.admin import (
    AdminClient,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialDeletion,
    UserScramCredentialUpsertion,
)

from support.cluster import ServerCluster
from support.identity_provider import AUDIENCE, IdentityProvider
from support.security import PLAIN_MODULE, CertificateAuthority
from support.wait import wait_for

OAUTH_MODULE = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"
SCRAM_MODULE = "org.apache.kafka.common.security.scram.ScramLoginModule"
SCRAM_MECHANISMS = ("SCRAM-SHA-256", "SCRAM-SHA-512")
MECHANISMS = ("PLAIN", *SCRAM_MECHANISMS, "OAUTHBEARER")
USER, PASSWORD = "alice", "password-of-alice"
DELETED_USER = "bob"
# The security protocol of each listener. MUTUAL12 and MUTUAL13 require a client certificate.
PROTOCOLS = {
    "TLS12": "SSL",
    "TLS13": "SSL",
    "MUTUAL12": "SSL",
    "MUTUAL13": "SSL",
    "SASL_PLAINTEXT": "SASL_PLAINTEXT",
    "SASL_SSL": "SASL_SSL",
}


def create_scram_users(address):
    """Creates USER, and creates and deletes DELETED_USER. Both have the same password."""
    admin = AdminClient({"bootstrap.servers": address})
    for mechanism in (ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512):
        info = ScramCredentialInfo(mechanism, 4096)
        created = [UserScramCredentialUpsertion(user, info, PASSWORD.encode()) for user in (USER, DELETED_USER)]
        for changes in (created, [UserScramCredentialDeletion(DELETED_USER, mechanism)]):
            for result in admin.alter_user_scram_credentials(changes).values():
                result.result(30)
    wait_for("the deletion", lambda: list(admin.describe_user_scram_credentials().result(30)) == [USER], 30)


class SecureListeners:
    """The credentials of the listeners in PROTOCOLS, and their settings, which Sakia and Apache Kafka both accept."""

    def __init__(self, sandbox):
        self.base_port = sandbox.reserve_ports()
        self.ca = CertificateAuthority(sandbox.path / f"tls-{self.base_port}")
        self.keystore = self.ca.pem_keystore("node")
        self.client_keystore = self.ca.pem_keystore(USER)
        self.expired_keystore = self.ca.expired_pem_keystore("expired")
        self.provider = sandbox.enter(IdentityProvider(self.ca))
        self.token = self.provider.token(USER, lifetime=3600)
        jwks = self.ca.directory / "jwks.json"
        jwks.write_text(json.dumps(self.provider.jwks))
        self.jwks_url = jwks.as_uri()

    def address(self, name):
        return f"127.0.0.1:{self.base_port + list(PROTOCOLS).index(name)}"

    def secret(self, mechanism):
        return self.token if mechanism == "OAUTHBEARER" else PASSWORD

    def endpoints(self):
        return ",".join(f"{name}://{self.address(name)}" for name in PROTOCOLS)

    def config(self, controller_protocol):
        protocols = PROTOCOLS | {"PLAINTEXT": "PLAINTEXT", "CONTROLLER": controller_protocol}
        config = {
            "listener.security.protocol.map": ",".join(map(":".join, protocols.items())),
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": self.keystore,
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": self.ca.certificate,
            "sasl.enabled.mechanisms": ",".join(MECHANISMS),
            "sasl.oauthbearer.jwks.endpoint.url": self.jwks_url,
            "sasl.oauthbearer.expected.audience": AUDIENCE,
            "sasl.oauthbearer.allow.unverified.issuer": "true",
        }
        for minor in (2, 3):
            config[f"listener.name.tls1{minor}.ssl.enabled.protocols"] = f"TLSv1.{minor}"
            config[f"listener.name.mutual1{minor}.ssl.enabled.protocols"] = f"TLSv1.{minor}"
            config[f"listener.name.mutual1{minor}.ssl.client.auth"] = "required"
        for prefix in ("listener.name.sasl_plaintext", "listener.name.sasl_ssl"):
            config[f"{prefix}.plain.sasl.jaas.config"] = f'{PLAIN_MODULE} required user_{USER}="{PASSWORD}";'
            config[f"{prefix}.oauthbearer.sasl.jaas.config"] = f"{OAUTH_MODULE} required;"
            config[f"{prefix}.oauthbearer.sasl.server.callback.handler.class"] = (
                "org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallbackHandler"
            )
            for mechanism in SCRAM_MECHANISMS:
                config[f"{prefix}.{mechanism.lower()}.sasl.jaas.config"] = f"{SCRAM_MODULE} required;"
        return config


class SecureNode(ServerCluster):
    """One process that is broker and controller, and serves `listeners`.

    `address(1)` is a plaintext listener for setting up a test. `address(2)` is the controller's, with SASL_SSL.
    """

    brokers, controllers = (1,), ()

    def __init__(self, sandbox, listeners, config=None):
        super().__init__(sandbox, config)
        self.listeners = listeners

    def node_config(self, node):
        login = f'username="{USER}" password="{PASSWORD}" user_{USER}="{PASSWORD}"'
        return {
            **super().node_config(node),
            **self.listeners.config("SASL_SSL"),
            "process.roles": "broker,controller",
            "listeners": f"PLAINTEXT://{self.address(1)},CONTROLLER://{self.address(2)},{self.listeners.endpoints()}",
            "controller.quorum.voters": f"1@{self.address(2)}",
            "sasl.mechanism.controller.protocol": "PLAIN",
            "listener.name.controller.sasl.enabled.mechanisms": "PLAIN",
            "listener.name.controller.plain.sasl.jaas.config": f"{PLAIN_MODULE} required {login};",
            "offsets.topic.replication.factor": 1,
            "default.replication.factor": 1,
            "shards": 1,
            "shard.cpus": "none",
        }

"""Authenticates librdkafka with each SASL mechanism, on a cluster whose nodes get their tokens from an HTTPS server."""

import time

from confluent_kafka import KafkaError, Producer

from support.cluster import CONTROLLER, ServerCluster
from support.identity_provider import AUDIENCE, CLIENT_SECRET, IdentityProvider
from support.security import PLAIN_MODULE, CertificateAuthority
from support.wait import wait_for

OAUTH_MODULE = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"
PASSWORD = "password-of-alice"
PASSWORD_MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
REAUTHENTICATIONS = "kafka_server_socket_server_metrics_successful_reauthentication_total"


class SaslCluster(ServerCluster):
    """One broker with all mechanisms and short sessions. Nodes and tools authenticate with OAUTHBEARER."""

    brokers = (1,)

    def __init__(self, sandbox, provider, ca):
        oauth = {
            "sasl.oauthbearer.token.endpoint.url": f"{provider.url}/token",
            "sasl.oauthbearer.client.credentials.client.id": "node",
            "sasl.oauthbearer.client.credentials.client.secret": CLIENT_SECRET,
        }
        login = f'{OAUTH_MODULE} required ssl.truststore.location="{ca.certificate}";'
        config = {
            "listener.security.protocol.map": "CLIENT:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT",
            "listener.name.controller.sasl.enabled.mechanisms": "OAUTHBEARER",
            "listener.name.controller.oauthbearer.sasl.jaas.config": login,
            "sasl.mechanism.controller.protocol": "OAUTHBEARER",
            "sasl.oauthbearer.jwks.endpoint.url": f"{provider.url}/jwks",
            "sasl.oauthbearer.expected.audience": AUDIENCE,
            "connections.max.reauth.ms": 2000,
        }
        super().__init__(sandbox, config | oauth)
        self.login = login
        tool = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "OAUTHBEARER", "sasl.jaas.config": login}
        self.tool_properties = sandbox.write_properties("tool", tool | oauth)

    def node_config(self, node):
        broker = {
            "listeners": f"CLIENT://{self.address(node)}",
            "inter.broker.listener.name": "CLIENT",
            "sasl.enabled.mechanisms": ",".join((*PASSWORD_MECHANISMS, "OAUTHBEARER")),
            "sasl.mechanism.inter.broker.protocol": "OAUTHBEARER",
            "listener.name.client.oauthbearer.sasl.jaas.config": self.login,
            "listener.name.client.plain.sasl.jaas.config": f'{PLAIN_MODULE} required user_alice="{PASSWORD}";',
        }
        return super().node_config(node) | ({} if node == CONTROLLER else broker)

    def admin(self, *args, node=1):
        return super().admin(*args, "--command-config", self.tool_properties, node=node)


class Client:
    """A producer that collects its deliveries and authentication errors."""

    def __init__(self, cluster, mechanism, secret):
        self.deliveries, self.errors = [], []
        credentials = {"sasl.username": "alice", "sasl.password": secret}
        if mechanism == "OAUTHBEARER":
            credentials = {"oauth_cb": lambda _: (secret, time.time() + 600)}
        config = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": mechanism, "log_level": 0, **credentials}
        self.producer = Producer({"bootstrap.servers": cluster.address(1), "error_cb": self.errors.append, **config})

    def send(self):
        self.producer.produce("orders", b"value", on_delivery=lambda error, _: self.deliveries.append(error))
        self.producer.poll(0)

    def is_rejected(self, text):
        self.producer.poll(0)
        return any(error.code() == KafkaError._AUTHENTICATION and text in error.str() for error in self.errors)


def test_clients_authenticate_renew_their_sessions_and_are_rejected(sandbox):
    ca = CertificateAuthority(sandbox.path / "tls")
    with IdentityProvider(ca) as provider:
        cluster = SaslCluster(sandbox, provider, ca).start_all()
        (sandbox.path / "password").write_text(PASSWORD)
        cluster.admin("user", "create", "alice", "--password-file", sandbox.path / "password")
        cluster.admin("topic", "create", "orders", "--partitions", 1, "--replication-factor", 1)
        token, expired = provider.token("alice"), provider.token("alice", lifetime=-300)
        clients = [Client(cluster, mechanism, PASSWORD) for mechanism in PASSWORD_MECHANISMS]
        clients.append(Client(cluster, "OAUTHBEARER", token))

        def send_until_renewed():
            for client in clients:
                client.send()
            return cluster.metric(REAUTHENTICATIONS, [1]) >= len(clients)

        wait_for("the sessions to be renewed", send_until_renewed, 20)
        for client in clients:
            assert client.producer.flush(20) == 0 and set(client.deliveries) == {None}

        cluster.admin("user", "delete", "alice", "--yes")
        wrong_password, expired_token = Client(cluster, "PLAIN", "wrong"), Client(cluster, "OAUTHBEARER", expired)
        wait_for("a wrong password to be rejected", lambda: wrong_password.is_rejected("Invalid username"), 20)
        wait_for("an expired token to be rejected", lambda: expired_token.is_rejected("invalid_token"), 20)
        wait_for("a deleted user to be rejected", lambda: clients[1].is_rejected("invalid credentials"), 20)
        assert cluster.metric(REAUTHENTICATIONS, [CONTROLLER]) > 0
        logs = cluster.log(1) + cluster.log(CONTROLLER)
        assert not any(secret in logs for secret in (PASSWORD, CLIENT_SECRET, token, expired))

"""Java, franz-go and librdkafka clients with every security protocol and SASL mechanism, and with bad credentials.

With `--full`, the bad credentials are also sent to Apache Kafka, which shows that the expected errors are Kafka's.
"""

import dataclasses
import re
import time

import pytest
from confluent_kafka.admin import (
    AdminClient,
    NewTopic,
)

from support import messages
from support.kafka_broker import KafkaBroker
from support.process import ProcessMonitor
from support.secure_clients import INTERVAL_MS, ConfluentKafka, FranzGo, Java, Kcat, Login, Task
from support.secure_listeners import (
    DELETED_USER,
    MECHANISMS,
    PASSWORD,
    SCRAM_MECHANISMS,
    USER,
    SecureListeners,
    SecureNode,
    create_scram_users,
)
from support.security import CertificateAuthority
from support.wait import wait_for

SESSION_MS = 2000
# The number of seconds after which the broker logs the next closed connection, with a margin. The previous client may
# still connect again, and the broker's count of such suppressed lines delays the next line too.
LOG_INTERVAL = 1
METRIC_PREFIX = "kafka_server_socket_server_metrics_"


@dataclasses.dataclass
class Rejection:
    """Bad credentials, with patterns for the cause in the broker's log and for the error of each client."""

    login: Login
    cause: str
    java: str
    franz_go: str
    librdkafka: str

    def error_of(self, client):
        return {Java: self.java, FranzGo: self.franz_go}.get(type(client), self.librdkafka)


def sasl_login(listeners, name, mechanism, **changes):
    ca = listeners.ca.certificate if name == "SASL_SSL" else None
    login = Login(listeners.address(name), ca, None, mechanism, USER, listeners.secret(mechanism))
    return dataclasses.replace(login, **changes)


def valid_logins(listeners):
    logins = {}
    for name in ("TLS12", "TLS13", "MUTUAL12", "MUTUAL13"):
        keystore = listeners.client_keystore if name.startswith("MUTUAL") else None
        logins[name] = Login(listeners.address(name), listeners.ca.certificate, keystore)
    for name in ("SASL_PLAINTEXT", "SASL_SSL"):
        logins |= {f"{name} {mechanism}": sasl_login(listeners, name, mechanism) for mechanism in MECHANISMS}
    return logins


def sasl_rejections(listeners):
    def rejection(name, mechanism, cause, message, **changes):
        errors = (f"SaslAuthenticationException: {message}", f"SASL_AUTHENTICATION_FAILED.*{message}")
        login = sasl_login(listeners, name, mechanism, **changes)
        return Rejection(login, f"{mechanism}: {cause}", *errors, f"SASL authentication error: {message}")

    expired, wrong = listeners.provider.token(USER, lifetime=-300), messages.WRONG_PASSWORD.format(user=USER)
    rejections = {
        "wrong PLAIN password": rejection(
            "SASL_SSL", "PLAIN", wrong, "Authentication failed: Invalid username or password", secret="wrong"
        ),
        "expired token": rejection(
            "SASL_SSL", "OAUTHBEARER", messages.EXPIRED_TOKEN, '{"status":"invalid_token"}', secret=expired
        ),
    }
    for name, mechanism in zip(("SASL_PLAINTEXT", "SASL_SSL"), SCRAM_MECHANISMS, strict=True):
        message = (
            f"Authentication failed during authentication due to invalid credentials with SASL mechanism {mechanism}"
        )
        unknown = messages.UNKNOWN_USER.format(user=DELETED_USER)
        rejections[f"wrong {mechanism} password"] = rejection(name, mechanism, wrong, message, secret="wrong")
        rejections[f"deleted {mechanism} user"] = rejection(name, mechanism, unknown, message, user=DELETED_USER)
    return rejections


def tls_rejections(listeners):
    """The type of the alert is not compared, because Kafka's depends on the JDK."""
    ca, foreign = listeners.ca.certificate, CertificateAuthority(listeners.ca.directory, "foreign")
    by_server = ("SslAuthenticationException", "remote error: tls: ", "SSL.* alert ")
    rejections = {
        "broker certificate from an unknown CA": Rejection(
            Login(listeners.address("TLS13"), foreign.certificate),
            messages.OWN_CERTIFICATE_REJECTED,
            "SslAuthenticationException: SSL handshake failed",
            "certificate signed by unknown authority",
            "certificate verify failed",
        ),
    }
    # Java and Go send no certificate if the broker does not list its issuer.
    untrusted = (foreign.pem_keystore("mallory"), f"{messages.UNKNOWN_CA}|{messages.NO_CERTIFICATE}")
    expired = (listeners.expired_keystore, messages.EXPIRED_CERTIFICATE)
    for name in ("MUTUAL12", "MUTUAL13"):
        for problem, (keystore, cause) in {"expired": expired, "untrusted": untrusted}.items():
            login = Login(listeners.address(name), ca, keystore)
            rejections[f"{problem} client certificate on {name}"] = Rejection(login, cause, *by_server)
    return rejections


def is_supported(client, login):
    return not (isinstance(client, Kcat) and login.mechanism == "OAUTHBEARER")


def rejections_for(client, listeners):
    rejections = sasl_rejections(listeners) | tls_rejections(listeners)
    return {name: rejection for name, rejection in rejections.items() if is_supported(client, rejection.login)}


def assert_rejected(client, name, rejection):
    (error,) = client.run([Task(rejection.login, "rejected", 0, 1)])
    print(f"{name}: {error}")
    assert re.search(rejection.error_of(client), error), name


@pytest.fixture(scope="module")
def node(module_sandbox):
    config = {"connections.max.reauth.ms": SESSION_MS}
    node = SecureNode(module_sandbox, SecureListeners(module_sandbox), config).start_all()
    create_scram_users(node.address(1))
    return node


@pytest.fixture(scope="module")
def kafka_listeners(module_sandbox):
    listeners = SecureListeners(module_sandbox)
    allowed = f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={listeners.jwks_url}"
    kafka = KafkaBroker(module_sandbox, listeners.config("PLAINTEXT"), listeners.endpoints(), [allowed])
    create_scram_users(kafka.address)
    return listeners


@pytest.fixture(
    scope="module",
    params=[ConfluentKafka, *(pytest.param(client, marks=pytest.mark.full) for client in (Kcat, Java, FranzGo))],
    ids=lambda client: client.name,
)
def client(request, module_sandbox):
    return request.param(module_sandbox)


def test_client_produces_consumes_and_reauthenticates(node, client):
    logins = {name: login for name, login in valid_logins(node.listeners).items() if is_supported(client, login)}
    admin = AdminClient({"bootstrap.servers": node.address(1)})
    admin.create_topics([NewTopic(client.name, len(logins), 1)])[client.name].result(30)
    names = ("successful_reauthentication_total", "failed_reauthentication_total", "expired_connections_killed_count")

    def counts():
        metrics = {
            series: value
            for series, value in node.metrics(1).items()
            if series.startswith(METRIC_PREFIX) and "CONTROLLER" not in series
        }
        return [sum(value for series, value in metrics.items() if name in series) for name in names]

    before = counts()
    records = SESSION_MS // INTERVAL_MS + 3
    tasks = [Task(login, client.name, index, records) for index, login in enumerate(logins.values())]
    assert dict(zip(logins, client.run(tasks), strict=True)) == dict.fromkeys(logins, "")
    renewed, failed, expired = (new - old for new, old in zip(counts(), before, strict=True))
    print(f"{renewed=} {failed=} {expired=}")
    if not isinstance(client, Kcat):
        # The connections that produce and that fetch each outlive their first session.
        assert renewed >= 2 * sum(bool(login.mechanism) for login in logins.values())
        assert failed == 0
        # A client that waits for a CPU can miss the end of such a short session. It then connects again.
        assert expired <= renewed / 5


@pytest.mark.full
def test_client_is_rejected_and_the_cause_is_logged(node, client):
    monitor = ProcessMonitor(node.pid(1))
    for name, rejection in rejections_for(client, node.listeners).items():
        time.sleep(LOG_INTERVAL)
        position = monitor.log_size()
        assert_rejected(client, name, rejection)

        def logged_failures(position=position):
            return [line for line in monitor.log_lines_since(position) if messages.AUTHENTICATION_FAILED in line]

        # A client may connect several times before it gives up.
        lines = wait_for(f"a log line for '{name}'", logged_failures, 10)
        print(*lines, sep="\n")
        assert all(re.search(rejection.cause, line) for line in lines), name
        assert len({re.search(r"peer=(\S+)", line)[1] for line in lines}) == len(lines)
    assert PASSWORD not in node.log(1)


@pytest.mark.full
def test_client_reports_the_same_errors_with_apache_kafka(kafka_listeners, client):
    for name, rejection in rejections_for(client, kafka_listeners).items():
        assert_rejected(client, name, rejection)

"""Sends the same frames to a SASL listener of Sakia and of Apache Kafka, and compares the responses."""

import struct

import pytest

from support.cluster import CONTROLLER, ServerCluster
from support.kafka_broker import KafkaBroker
from support.protocol.client import CLOSED, TIMED_OUT, Connection, decode_response, encode_request
from support.security import PLAIN_MODULE
from support.wait import wait_for

pytestmark = pytest.mark.full

CONFIG = {
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL:SASL_PLAINTEXT",
    "listener.name.sasl.sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256",
    "listener.name.sasl.plain.sasl.jaas.config": f'{PLAIN_MODULE} required user_alice="a" user_bob="b";',
    "listener.name.sasl.scram-sha-256.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    ),
    "connections.max.reauth.ms": 60_000,
}


def handshake(mechanism="PLAIN", version=1):
    return "SaslHandshake", version, {"mechanism": mechanism}


def authenticate(token, version=2):
    return "SaslAuthenticate", version, {"token": token}


def api_versions(software="test"):
    return "ApiVersions", 3, {"software": software, "software_version": "1"}


METADATA = ("Metadata", 12, {"topics": []})
ALICE, SCRAM = b"\0alice\0a", handshake("SCRAM-SHA-256")
LOGIN = [handshake(), authenticate(ALICE)]

# A step is a request, or the bytes of a SASL message without a header. Every scenario ends with a Metadata request.
SCENARIOS = {
    "no SASL": [],
    "no handshake": [authenticate(ALICE)],
    "ApiVersions first": [api_versions(), *LOGIN],
    "ApiVersions twice": [api_versions(), api_versions()],
    "ApiVersions after an invalid one": [api_versions("-"), api_versions(), *LOGIN],
    "ApiVersions after the handshake": [handshake(), api_versions()],
    "two handshakes": [handshake(), handshake()],
    "unknown mechanisms": [handshake("GSSAPI")],
    "lower case mechanism": [handshake("plain")],
    "version 0": [handshake(), authenticate(ALICE, 0)],
    "raw": [handshake(version=0), ALICE],
    "raw with a wrong password": [handshake(version=0), b"\0alice\0b"],
    **{
        f"PLAIN {token}": [handshake(), authenticate(token)]
        for token in (b"", b"\0alice\0b", b"\0eve\0a", b"\0\0a", b"\0alice\0", b"bob" + ALICE, ALICE + b"\0\0")
    },
    "SCRAM with an unknown user": [SCRAM, authenticate(b"n,,n=eve,r=x")],
    "malformed SCRAM": [SCRAM, authenticate(b"y,,n=alice,r=x")],
    "SaslAuthenticate after success": [*LOGIN, authenticate(ALICE)],
    "renewal, and another too soon": [*LOGIN, *LOGIN, handshake()],
    "renewal with a wrong password": [*LOGIN, handshake(), authenticate(b"\0alice\0b")],
    "renewal as another user": [*LOGIN, handshake(), authenticate(b"\0bob\0b")],
    "renewal with another mechanism": [*LOGIN, SCRAM, authenticate(b"n,,n=alice,r=x")],
    "renewal with an unknown mechanism": [*LOGIN, handshake("GSSAPI")],
}


class SaslListenerCluster(ServerCluster):
    brokers = (1,)

    def node_config(self, node):
        config = super().node_config(node)
        if node == CONTROLLER:
            return config
        return config | CONFIG | {"listeners": f"{config['listeners']},SASL://{self.address(2)}"}


def exchange(connection, step):
    """Returns the part of the response that does not depend on the cluster."""
    if isinstance(step, bytes):
        connection.send(struct.pack(">i", len(step)) + step)
        return connection.receive(10)
    name, version, fields = step
    connection.send(encode_request(name, version, **fields))
    if (data := connection.receive(10)) in (CLOSED, TIMED_OUT):
        return data
    response = decode_response(name, version, data)[1]
    compared = {key: response.get(key) for key in ("error", "message", "token", "session_lifetime")}
    return compared | {"mechanisms": sorted(response.get("mechanisms", []))}


def run(address, steps):
    responses = []
    with Connection(address) as connection:
        for step in (*steps, METADATA):
            responses.append(exchange(connection, step))
            if responses[-1] == CLOSED:
                break
    return responses


def test_sasl_listener_responds_like_kafka(sandbox):
    address = f"127.0.0.1:{sandbox.reserve_ports()}"
    KafkaBroker(sandbox, CONFIG, f"SASL://{address}")
    wait_for("Kafka's SASL listener", lambda: run(address, LOGIN), 30, OSError)
    sakia = SaslListenerCluster(sandbox).start_all().address(2)
    results = {name: (run(address, steps), run(sakia, steps)) for name, steps in SCENARIOS.items()}
    differences = [f"{name}: Kafka {pair[0]}, Sakia {pair[1]}" for name, pair in results.items() if pair[0] != pair[1]]
    assert not differences, "\n".join(differences)
    assert CLOSED not in results["ApiVersions first"][1]

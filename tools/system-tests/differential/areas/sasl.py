"""The SASL APIs on a listener without SASL."""

from differential.registry import Area

area = Area()


@area.scenario("SaslHandshake")
def handshake_on_plaintext_listener(session, version):
    session.vary("PLAIN", "SaslHandshake", version, {"mechanism": "PLAIN"})


@area.scenario("SaslAuthenticate")
def authenticate_on_plaintext_listener(session, version):
    session.call("PLAIN", "SaslAuthenticate", version, {"auth_bytes": b"\0alice\0secret"})

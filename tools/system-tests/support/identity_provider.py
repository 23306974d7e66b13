"""An OAuth identity provider on the loopback interface, with a JWKS and the client credentials grant over HTTPS."""

import base64
import json
import subprocess
import time

from support.http_stub import HttpStub
from support.security import openssl

AUDIENCE = "kafka"
CLIENT_SECRET = "client-secret-of-the-test"


def _base64url(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class IdentityProvider(HttpStub):
    """Serves `/jwks` and `/token` while it is used as a context manager. A token's subject is the client ID."""

    def __init__(self, ca):
        self.key = ca.directory / "token-signing.key"
        openssl("genrsa", "-out", self.key, 2048)
        modulus = subprocess.check_output(["openssl", "rsa", "-in", self.key, "-noout", "-modulus"], text=True)
        key = {"kty": "RSA", "kid": "1", "e": "AQAB", "n": _base64url(bytes.fromhex(modulus.split("=")[1]))}
        self.jwks = {"keys": [key]}
        super().__init__(self.respond, ca.pem_keystore("identity-provider"))

    def respond(self, request, _body):
        if request.command == "GET":
            return 200, json.dumps(self.jwks)
        client, secret = base64.b64decode(request.headers["Authorization"].split()[1]).decode().split(":")
        if secret != CLIENT_SECRET:
            return 401, json.dumps({"error": "invalid_client"})
        return 200, json.dumps({"access_token": self.token(client)})

    def token(self, subject, lifetime=600):
        now = int(time.time())
        parts = ({"alg": "RS256", "kid": "1"}, {"sub": subject, "aud": AUDIENCE, "iat": now, "exp": now + lifetime})
        message = ".".join(_base64url(json.dumps(part).encode()) for part in parts)
        signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", self.key], input=message.encode())
        return f"{message}.{_base64url(signature)}"

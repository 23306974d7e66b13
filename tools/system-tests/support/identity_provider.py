"""An OAuth identity provider on the loopback interface, with a JWKS and the client credentials grant over HTTPS."""

import base64
import http.server
import json
import ssl
import subprocess
import threading
import time

from support.security import openssl

AUDIENCE = "kafka"
CLIENT_SECRET = "client-secret-of-the-test"


def _base64url(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class IdentityProvider:
    """Serves `/jwks` and `/token` while it is used as a context manager. A token's subject is the client ID."""

    def __init__(self, ca):
        self.key = ca.directory / "token-signing.key"
        openssl("genrsa", "-out", self.key, 2048)
        modulus = subprocess.check_output(["openssl", "rsa", "-in", self.key, "-noout", "-modulus"], text=True)
        key = {"kty": "RSA", "kid": "1", "e": "AQAB", "n": _base64url(bytes.fromhex(modulus.split("=")[1]))}
        self.jwks = {"keys": [key]}
        provider = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.respond(200, provider.jwks)

            def do_POST(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                client, secret = base64.b64decode(self.headers["Authorization"].split()[1]).decode().split(":")
                if secret == CLIENT_SECRET:
                    self.respond(200, {"access_token": provider.token(client)})
                else:
                    self.respond(401, {"error": "invalid_client"})

            def respond(self, status, document):
                body = json.dumps(document).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_):
                pass

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(ca.pem_keystore("identity-provider"))
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.url = f"https://127.0.0.1:{self.server.server_port}"

    def __enter__(self):
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.server.shutdown()
        self.server.server_close()

    def token(self, subject, lifetime=600):
        now = int(time.time())
        parts = ({"alg": "RS256", "kid": "1"}, {"sub": subject, "aud": AUDIENCE, "iat": now, "exp": now + lifetime})
        message = ".".join(_base64url(json.dumps(part).encode()) for part in parts)
        signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", self.key], input=message.encode())
        return f"{message}.{_base64url(signature)}"

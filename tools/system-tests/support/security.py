"""Certificates, and a cluster in which every connection is encrypted, authenticated and authorized.

The `openssl` command generates the keys. Tools and librdkafka both read the properties from `client_config`.
"""

import contextlib
import secrets
import ssl
import subprocess
import urllib.request

from confluent_kafka.admin import AdminClient

from support.cluster import EmbeddedBucketCluster
from support.wait import wait_for

PLAIN_MODULE = "org.apache.kafka.common.security.plain.PlainLoginModule"
STANDARD_AUTHORIZER = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256")


def openssl(*args):
    subprocess.run(["openssl", *map(str, args)], check=True, capture_output=True, stdin=subprocess.DEVNULL)


class CertificateAuthority:
    """A private CA with its files in `directory`. `certificate` is the PEM file to trust."""

    def __init__(self, directory, name="ca", key_options=NEW_KEY):
        directory.mkdir(parents=True, exist_ok=True)
        self.key_options = key_options
        self.directory = directory
        self.key, self.certificate = directory / f"{name}.key", directory / f"{name}.crt"
        files = ("-keyout", self.key, "-out", self.certificate)
        openssl("req", "-x509", *key_options, "-nodes", "-subj", f"/CN={name}", "-days", 2, *files)

    def issue(self, name, key_password=None, hosts="DNS:localhost,IP:127.0.0.1"):
        """Returns the PEM files of a key and of a certificate for `CN=name` that is valid for `hosts`."""
        key, certificate = self.directory / f"{name}.key", self.directory / f"{name}.crt"
        encryption = ("-passout", f"pass:{key_password}") if key_password else ("-nodes",)
        openssl(
            *("req", "-x509", *self.key_options, *encryption, "-subj", f"/CN={name}", "-days", 2),
            *("-CA", self.certificate, "-CAkey", self.key, "-keyout", key, "-out", certificate),
            *("-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={hosts}"),
        )
        return key, certificate

    def pem_keystore(self, name, key_password=None):
        """Returns one PEM file with a new key and its certificate."""
        path = self.directory / f"{name}.pem"
        path.write_text("".join(file.read_text() for file in self.issue(name, key_password)))
        return path

    def expired_pem_keystore(self, name):
        """Like `pem_keystore`, with a certificate that expires at the end of the current second."""
        key, request, path = (self.directory / f"{name}.{suffix}" for suffix in ("key", "csr", "pem"))
        openssl("req", *NEW_KEY, "-nodes", "-subj", f"/CN={name}", "-keyout", key, "-out", request)
        extensions = self.directory / f"{name}.ext"
        extensions.write_text("basicConstraints=CA:FALSE\n")
        issuer = ("-CA", self.certificate, "-CAkey", self.key)
        openssl("x509", "-req", "-in", request, "-extfile", extensions, *issuer, "-days", 0, "-out", path)
        path.write_text(key.read_text() + path.read_text())
        return path

    def pkcs12_keystore(self, name, password):
        """Returns a PKCS12 file with a new key and its certificate."""
        (key, certificate), path = self.issue(name), self.directory / f"{name}.p12"
        openssl("pkcs12", "-export", "-inkey", key, "-in", certificate, "-passout", f"pass:{password}", "-out", path)
        return path


class Passwords(dict):
    """Generates a random password the first time that a name is looked up."""

    def __missing__(self, name):
        return self.setdefault(name, f"pw{secrets.token_hex(12)}")


class SecuredCluster(EmbeddedBucketCluster):
    """Brokers serve SASL_SSL, the controller requires client certificates, and HTTPS requires a token.

    The users of PLAIN are the super users `node` and `admin`, `alice`, who has no ACLs, and `console`, who gets
    Describe ACLs when the console starts. SCRAM has no users yet.
    """

    def __init__(self, sandbox, config=None):
        super().__init__(sandbox, config)
        self.ca = CertificateAuthority(sandbox.path / f"tls-{self.base_port}")
        self.passwords = Passwords()
        self.keystore = self.ca.pkcs12_keystore("node", self.passwords["keystore"])
        self.http_keystore = self.ca.pem_keystore("http", self.passwords["http key"])
        self.admin_properties = sandbox.write_properties(f"admin-{self.base_port}", self.client_config("admin"))

    def node_config(self, node):
        users = " ".join(f'user_{name}="{self.passwords[name]}"' for name in ("node", "admin", "alice", "console"))
        config = {
            **super().node_config(node),
            "listener.security.protocol.map": "CLIENT:SASL_SSL,CONTROLLER:SSL",
            "ssl.keystore.location": self.keystore,
            "ssl.keystore.password": self.passwords["keystore"],
            "ssl.truststore.location": self.ca.certificate,
            "authorizer.class.name": STANDARD_AUTHORIZER,
            "super.users": "User:node;User:CN=node;User:admin",
            "http.ssl.keystore.location": self.http_keystore,
            "http.ssl.key.password": self.passwords["http key"],
            "http.auth.token": self.passwords["http token"],
        }
        if node in self.controllers:
            return config | {"ssl.client.auth": "required"} | self.config
        broker = {
            "listeners": f"CLIENT://{self.address(node)}",
            "inter.broker.listener.name": "CLIENT",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
            "sasl.mechanism.inter.broker.protocol": "PLAIN",
            "listener.name.client.plain.sasl.jaas.config": (
                f'{PLAIN_MODULE} required username="node" password="{self.passwords["node"]}" {users};'
            ),
        }
        return config | broker | self.config

    def client_config(self, user, mechanism="PLAIN", password=None):
        return {
            "bootstrap.servers": self.bootstrap,
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self.ca.certificate),
            "sasl.mechanism": mechanism,
            "sasl.username": user,
            "sasl.password": password or self.passwords[user],
        }

    def console_config(self):
        tls = {
            "console.ssl.keystore.location": self.http_keystore,
            "console.ssl.key.password": self.passwords["http key"],
        }
        return super().console_config() | self.client_config("console") | tls

    def start_console(self, config=None):
        resources = ("--cluster", "--topic", "*", "--group", "*")
        self.admin("acl", "create", "--principal", "console", "--operation", "describe", *resources)
        for node in self.brokers:
            wait_for("the ACLs", lambda: len(self.admin("acl", "list", "--principal", "console", node=node)) == 3, 30)
        super().start_console(config)

    def admin_client(self):
        return AdminClient(self.client_config("admin"))

    def admin(self, *args, node=None):
        return super().admin(*args, "--command-config", self.admin_properties, node=node)

    def https_get(self, node, path, token=None):
        context = ssl.create_default_context(cafile=self.ca.certificate)
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        headers = {"Authorization": f"Bearer {token or self.passwords['http token']}"}
        request = urllib.request.Request(f"https://127.0.0.1:{self.http_port(node)}{path}", headers=headers)
        with contextlib.closing(opener.open(request, timeout=10)) as response:
            return response.read().decode()

    def scrape(self, node):
        return self.https_get(node, "/metrics")

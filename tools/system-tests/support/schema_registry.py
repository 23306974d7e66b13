"""A schema registry on the loopback interface, with the part of Confluent's API that the tests need."""

import base64
import http.server
import json
import re
import ssl
import threading
import urllib.parse

USER_INFO = "console:secret-of-the-registry"


class SchemaRegistry:
    """Serves HTTPS with basic authentication while it is used as a context manager. Each subject has one version.

    Python's serializer registers a Protobuf schema as an encoded descriptor, which a registry returns as text.
    `proto_files` has that text for each file name. While `is_responding` is cleared, requests hang.
    """

    def __init__(self, ca, proto_files):
        self.proto_files, self.schemas, self.requests = proto_files, [], []
        self.is_responding = threading.Event()
        self.is_responding.set()
        registry = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                registry.requests.append(self.path)
                registry.is_responding.wait()
                body = self.rfile.read(int(self.headers["Content-Length"] or 0))
                status, document = 401, {"error_code": 401}
                if self.headers["Authorization"] == f"Basic {base64.b64encode(USER_INFO.encode()).decode()}":
                    document = registry.handle(self.path.split("?")[0], body and json.loads(body))
                    status, document = (200, document) if document else (404, {"error_code": 40403})
                response = json.dumps(document).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(response)))
                self.end_headers()
                self.wfile.write(response)

            do_POST = do_GET

            def log_message(self, *_):
                pass

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(ca.pem_keystore("schema-registry"))
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.url = f"https://127.0.0.1:{self.server.server_port}"

    def __enter__(self):
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.is_responding.set()
        self.server.shutdown()
        self.server.server_close()

    def handle(self, path, body):
        if match := re.fullmatch(r"/schemas/ids/(\d+)", path):
            return next((schema for schema in self.schemas if schema["id"] == int(match[1])), None)
        if match := re.fullmatch(r"/subjects/([^/]+)(/versions(/1)?)?", path):
            subject = urllib.parse.unquote(match[1])
            known = next((schema for schema in self.schemas if schema["subject"] == subject), None)
            return known or (body and self.register(subject, **body))

    def register(self, subject, schema, **fields):
        """Adds a schema, and returns its entry."""
        if fields.get("schemaType") == "PROTOBUF" and "syntax" not in schema:
            # The descriptor begins with the name of its file.
            descriptor = base64.b64decode(schema)
            schema = self.proto_files[descriptor[2 : 2 + descriptor[1]].decode()]
        self.schemas.append(fields | {"subject": subject, "version": 1, "id": len(self.schemas) + 1, "schema": schema})
        return self.schemas[-1]

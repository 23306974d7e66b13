"""A schema registry on the loopback interface, with the part of Confluent's API that the tests need."""

import base64
import json
import re
import threading
import urllib.parse

from support.http_stub import HttpStub

USER_INFO = "console:secret-of-the-registry"


class SchemaRegistry(HttpStub):
    """Serves HTTPS with basic authentication while it is used as a context manager. Each subject has one version.

    Python's serializer registers a Protobuf schema as an encoded descriptor, which a registry returns as text.
    `proto_files` has that text for each file name. While `is_responding` is cleared, requests hang.
    """

    def __init__(self, ca, proto_files):
        self.proto_files, self.schemas, self.requests = proto_files, [], []
        self.is_responding = threading.Event()
        self.is_responding.set()
        super().__init__(self.respond, ca.pem_keystore("schema-registry"))

    def __exit__(self, *_):
        self.is_responding.set()
        super().__exit__()

    def respond(self, request, body):
        self.requests.append(request.path)
        self.is_responding.wait()
        if request.headers["Authorization"] != f"Basic {base64.b64encode(USER_INFO.encode()).decode()}":
            return 401, json.dumps({"error_code": 401})
        document = self.handle(request.path.split("?")[0], body and json.loads(body))
        return (200, json.dumps(document)) if document else (404, json.dumps({"error_code": 40403}))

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

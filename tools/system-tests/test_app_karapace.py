"""Two Karapace schema registries keep their schemas in Sakia, as docs/ecosystem/karapace.md describes.

Karapace is not published on PyPI or conda-forge, so this test runs only with `--karapace`.
"""

import json
import urllib.error
import urllib.request

import pytest

from support.cluster import BROKERS
from support.pages import code_block, properties_block
from support.wait import wait_for

pytestmark = pytest.mark.karapace

PAGE = "ecosystem/karapace.md"
VERSIONS = "/subjects/orders-value/versions"
# If the group's coordinator fails during a write, Karapace overlooks its own record and waits 60 seconds for it.
PROGRESS_TIMEOUT = 150


class Registry:
    def __init__(self, sandbox, cluster, python, name):
        port = sandbox.reserve_ports()
        self.url = f"http://127.0.0.1:{port}"
        variables = properties_block(PAGE) | {
            "KARAPACE_BOOTSTRAP_URI": cluster.bootstrap,
            "KARAPACE_REPLICATION_FACTOR": "2",
            "KARAPACE_CLIENT_ID": name,
            "KARAPACE_HOST": "127.0.0.1",
            "KARAPACE_ADVERTISED_HOSTNAME": "127.0.0.1",
            "KARAPACE_PORT": str(port),
        }
        self.process = sandbox.spawn(name, [python, "-m", "karapace"], variables)

    def call(self, path, body=None):
        """Returns the parsed response. Retries while the registry starts or has no primary."""
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, {"Content-Type": "application/json"})

        def send():
            self.process.assert_running()
            try:
                return json.load(urllib.request.urlopen(request, timeout=PROGRESS_TIMEOUT))
            except urllib.error.HTTPError as error:
                if error.code >= 500:
                    raise
                return json.load(error)

        return wait_for(f"a response to {path}", send, PROGRESS_TIMEOUT, OSError)


def test_schemas_survive_the_loss_of_brokers_and_of_every_registry(sandbox, request):
    cluster = sandbox.dev_cluster()
    registries = [Registry(sandbox, cluster, request.config.option.karapace, name) for name in ("first", "second")]
    schemas = [json.loads(json.loads(code_block(PAGE, "json"))["schema"])]

    def with_field(**field):
        return schemas[-1] | {"fields": [*schemas[-1]["fields"], {"name": f"field{len(schemas)}", **field}]}

    def register_next_version(registry):
        schemas.append(with_field(type="long", default=0))
        assert registry.call(VERSIONS, {"schema": json.dumps(schemas[-1])}) == {"id": len(schemas)}

    assert registries[0].call(VERSIONS, {"schema": json.dumps(schemas[0])}) == {"id": 1}
    # One of the registries is not the primary, and forwards the request.
    for registry in registries:
        register_next_version(registry)
    assert registries[1].call(VERSIONS, {"schema": json.dumps(with_field(type="long"))})["error_code"] == 409

    for broker in BROKERS:
        cluster.kill(broker)
        register_next_version(registries[0])
        cluster.restart(broker)
        cluster.wait_for_isr(["_schemas", "__consumer_offsets"])

    # The registry with the lowest URL is the primary.
    primary, standby = sorted(registries, key=lambda registry: registry.url)
    primary.process.kill()
    register_next_version(standby)
    standby.process.kill()
    replacement = Registry(sandbox, cluster, request.config.option.karapace, "third")
    register_next_version(replacement)
    stored = [replacement.call(f"{VERSIONS}/{version}") for version in replacement.call(VERSIONS)]
    assert [(entry["id"], json.loads(entry["schema"])) for entry in stored] == list(enumerate(schemas, 1))

"""Server-side encryption of the WAL bucket and of tiered storage (docs/security/encryption-at-rest.md)."""

import pytest

from support import confluent
from support.cluster import run_binary
from support.proxied_cluster import ProxiedCluster
from support.proxy import Rule
from support.wait import wait_for

HEADER = "x-amz-server-side-encryption"
KEY = "arn:aws:kms:eu-west-1:111122223333:key/1234abcd"
# The URL parameters of each prefix, and the headers that they must produce.
PARAMETERS = {"test": f"&sse=aws:kms&sse-kms-key-id={KEY}&sse-bucket-key-enabled=true", "cold": "&sse=AES256"}
HEADERS = {"test": ("aws:kms", KEY, "true"), "cold": ("AES256", None, None)}
CONFIG = {
    "backup.interval.ms": 1_000,
    "remote.log.storage.system.enable": "true",
    "remote.log.metadata.topic.num.partitions": 1,
    "remote.log.metadata.topic.replication.factor": 2,
    "remote.log.manager.task.interval.ms": 300,
}


class EncryptedCluster(ProxiedCluster):
    def proxied_url(self, node, prefix):
        return super().proxied_url(node, prefix) + PARAMETERS[prefix]

    def node_config(self, node):
        return {**super().node_config(node), "remote.log.storage.url": self.proxied_url(node, "cold")}


def encrypting(puts):
    """Emulates a store with encryption, which the embedded bucket lacks, and records each key with its headers."""

    async def fault(request):
        headers = tuple(request.message.header(HEADER + end) for end in ("", "-aws-kms-key-id", "-bucket-key-enabled"))
        puts.append((request.key, headers))
        return (await request.forward()).with_headers(x_amz_server_side_encryption=headers[0])

    return Rule(fault, "PUT")


def selftest(cluster):
    wait_for("the bucket to start", cluster.ledger, 30, OSError)
    url = cluster.proxied_url(4, "test")
    return run_binary("sakia", "selftest", "--bucket", url, "--duration", "20ms", "--json", variables=cluster.variables)


@pytest.mark.full
def test_every_kind_of_write_requests_encryption(sandbox):
    cluster, puts = EncryptedCluster(sandbox, CONFIG), []
    with cluster.proxy.injecting(encrypting(puts)):
        assert selftest(cluster).returncode == 0
        cluster.start_all()
        config = {"remote.storage.enable": "true", "remote.wal.ack": "object", "segment.bytes": 1 << 20}
        cluster.create_topic("encrypted", 1, config)
        confluent.produce(cluster, "encrypted", 10_000)
        for part in ("/gapless/", "backups/", "owners/", "/label", "/000000", "/contents"):
            wait_for(f"a PUT of {part}", lambda part=part: any(part in key for key, _ in puts), 60)
        cluster.stop()
    assert {(key.split("/")[0], headers) for key, headers in puts} == set(HEADERS.items())


def test_store_that_ignores_the_encryption_headers_is_rejected(sandbox):
    cluster = EncryptedCluster(sandbox, CONFIG)
    result = selftest(cluster)
    assert result.returncode != 0 and "did not confirm server-side encryption" in result.stdout + result.stderr

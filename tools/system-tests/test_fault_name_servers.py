"""The first of two name servers is down, so that the C library takes five seconds for every lookup."""

import os
import socket
import subprocess
import time

import pytest

from support import messages
from support.cluster import BUCKET, EmbeddedBucketCluster
from support.environment import missing_prerequisite, require_program
from support.scale import latency_bound
from support.workload import BackgroundProducer, BackgroundTask, verify_producer

pytestmark = [pytest.mark.full, pytest.mark.timed]

TYPE_A = b"\x00\x01"
PARTITIONS = 4


def bind_name_server(sandbox, number):
    """Returns a socket on a loopback address that no other test process uses."""
    server = sandbox.enter(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    server.bind((f"127.{52 + number}.{os.getpid() >> 8 & 255}.{os.getpid() & 255}", 53))
    return server


class NameServer(BackgroundTask):
    """Resolves every name to 127.0.0.1."""

    def __init__(self, sandbox):
        self.socket = bind_name_server(sandbox, 2)
        self.socket.settimeout(0.1)
        super().__init__(sandbox)

    def step(self):
        try:
            query, client = self.socket.recvfrom(512)
        except TimeoutError:
            return
        question = query[12 : query.index(b"\x00", 12) + 5]
        has_answer = question[-4:-2] == TYPE_A
        header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, has_answer, 0, 0, 0, 0])
        answer = b"\xc0\x0c" + TYPE_A + bytes([0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1])
        self.socket.sendto(header + question + (answer if has_answer else b""), client)


class NamedCluster(EmbeddedBucketCluster):
    """The nodes reach each other and the bucket by name. Clients use IP addresses."""

    def __init__(self, sandbox):
        super().__init__(sandbox, {"remote.wal.object.allow.untiered": "true"})
        self.storage_url = f"s3://{BUCKET}/test?endpoint=http://bucket.sakia.test:{self.base_port}"

    def node_config(self, node):
        config = super().node_config(node)
        voters = (f"{voter}@node{voter}.sakia.test:{self.port(voter)}" for voter in self.controllers)
        config["controller.quorum.voters"] = ",".join(voters)
        if node in self.brokers:
            port = self.port(node) + 5
            config["advertised.listeners"] = f"{config['listeners']},INTERNAL://node{node}.sakia.test:{port}"
            config["listeners"] += f",INTERNAL://127.0.0.1:{port}"
            config["inter.broker.listener.name"] = "INTERNAL"
            config["listener.security.protocol.map"] = "PLAINTEXT:PLAINTEXT,INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT"
        return config


def test_cluster_starts_fails_over_and_reaches_its_bucket(sandbox):
    require_program("unshare", "apt-get install util-linux")
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode != 0:
        missing_prerequisite("creating a mount namespace requires root")
    servers = [bind_name_server(sandbox, 1), NameServer(sandbox).socket]
    resolv_conf = sandbox.path / "resolv.conf"
    resolv_conf.write_text("".join(f"nameserver {server.getsockname()[0]}\n" for server in servers))
    sandbox.wrapper = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', resolv_conf]

    cluster = NamedCluster(sandbox).start_all()
    assert messages.SLOW_LOOKUP in cluster.log(1)
    # Every acknowledgement of this topic needs the bucket.
    cluster.create_topic("load", PARTITIONS, {"remote.wal.ack": "object"})
    producer = BackgroundProducer(cluster, "load", PARTITIONS, 100)
    producer.wait_for_acks(100)

    cluster.kill(1)
    killed_at = time.monotonic()
    producer.set_mark()
    producer.wait_for_acks_after_mark(range(PARTITIONS))
    outage = time.monotonic() - killed_at
    print(f"writes resumed after {outage:.2f} s")

    cluster.start(1)
    cluster.wait_for_isr(["load"])
    verify_producer(cluster, producer)
    # The session timeout is three seconds, and waiting for one lookup would add five.
    assert outage < latency_bound(7)

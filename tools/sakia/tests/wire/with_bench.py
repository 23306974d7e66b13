"""sakia-bench: what it writes is read from the leaders and straight from the bucket, both the same; single records also at the follower."""

import os
import re
import subprocess

from cluster import arguments, run
from object_path import bytes_out

TOPIC = "bench"
PARTITIONS = 6
RECORDS = 50_000


def bench(cluster, *words):
    tool = os.path.join(os.path.dirname(cluster.sakia), "sakia-bench")
    keys = {"AWS_ACCESS_KEY_ID": "sakia", "AWS_SECRET_ACCESS_KEY": "sakia-secret"}
    words = [tool, *words, "--bootstrap-server", cluster.bootstrap]
    out = subprocess.run(words, env={**os.environ, **keys}, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                         timeout=120)
    assert out.returncode == 0, f"{' '.join(words)}: {out.stderr.strip()}"
    print("  " + "\n  ".join(out.stdout.splitlines()))
    return out.stdout


def read_directly(cluster, records, prefix="dev"):
    url = f"s3://sakia-wal/{prefix}?endpoint=http://127.0.0.1:{cluster.base}&region=us-east-1&path-style=true"
    said = bench(cluster, "consume", TOPIC, "--direct", url, "--verify")
    assert "both give the same" in said, said
    assert re.search(rf"^bucket +{records} records", said), said
    return int(re.search(r"(\d+) records were in no object", said)[1])


def test(cluster):
    cluster.tool("topic", "create", TOPIC, "--partitions", str(PARTITIONS), "--bootstrap-server", cluster.bootstrap)
    cluster.wait_for_topic(TOPIC, PARTITIONS)
    bench(cluster, "produce", TOPIC, "--records", str(RECORDS))
    from_brokers = read_directly(cluster, RECORDS)
    assert from_brokers < RECORDS / 10, f"{from_brokers} of {RECORDS} records were not in the bucket"
    try:
        refused = f"{read_directly(cluster, RECORDS, prefix='elsewhere')} records came from brokers"
    except AssertionError as why:
        refused = str(why)
    assert "compare the URL" in refused, refused
    bench(cluster, "e2e", "single", "--records", "50")
    bench(cluster, "e2e", "single-away", "--records", "50", "--follower")
    leader = cluster.topic("single-away")[0]["leader"]
    sent = bytes_out(cluster, "single-away")
    assert sent[leader] == 0 < sent[3 - leader], f"broker {leader} leads, and to consumers went {sent}"


if __name__ == "__main__":
    run(test, arguments(), "bench", 28000)

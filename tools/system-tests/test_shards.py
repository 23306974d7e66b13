"""A broker pins its threads as configured and logs the layout, and `sakia cluster shards` shows each shard."""

import os
import pathlib

import pytest

from support import messages
from support.cluster import START_TIMEOUT, CommandError, ServerCluster
from support.environment import missing_prerequisite
from support.protocol import batches
from support.wait import wait_for

PARTITIONS = 4


def thread_cpus(pid):
    """Returns the name and the affinity mask of each thread of a process."""
    threads = []
    for task in pathlib.Path(f"/proc/{pid}/task").iterdir():
        try:
            threads.append(((task / "comm").read_text().strip(), os.sched_getaffinity(int(task.name))))
        except (FileNotFoundError, ProcessLookupError):
            continue
    return threads


def test_layout_is_applied_logged_and_shown(sandbox):
    allowed = os.sched_getaffinity(0)
    if len(allowed) < 2:
        missing_prerequisite("this test needs two CPUs")
    cpu = max(allowed)
    cluster = ServerCluster(sandbox, {"memory.budget.bytes": "256MiB"})
    cluster.start(3)
    cluster.start(1, {"shards": "auto", "shard.cpus": f"{cpu}-{cpu}"})
    wait_for("broker 1 to claim its CPUs", lambda: messages.SHARDS_PINNED in cluster.log(1), START_TIMEOUT)
    cluster.start(2, {"shards": 2, "shard.cpus": "auto"})
    cluster.wait_until_ready()
    with cluster.connect() as client:
        client.create_topic_and_wait("orders", [[1, 2]] * PARTITIONS)
        assert client.produce("orders", batches.valid_batch())["error"] == 0

    assert f"shard_cpus={cpu} " in cluster.log(1)
    assert messages.SHARDS_NOT_PINNED in cluster.log(2)
    threads = thread_cpus(cluster.pid(1))
    assert ("shard-0", {cpu}) in threads
    for name, cpus in threads:
        assert name == "shard-0" or cpus == allowed - {cpu}, threads

    first, second = cluster.admin("cluster", "shards")["brokers"]
    assert (first["id"], second["id"], [shard["pinned"] for shard in second["shards"]]) == (1, 2, [False, False])
    (shard,) = first["shards"]
    assert (shard["cpu"], shard["pinned"], shard["partitions"], shard["leaders"]) == (cpu, True, PARTITIONS, PARTITIONS)
    assert shard["connections"] >= 1 and shard["memory_bytes"]["tail"] > 0
    assert cluster.metric("sakia_shard_cpu_seconds_total", [1]) > 0

    cluster.stop_node(2)
    wait_for("broker 2 to be fenced", lambda: cluster.admin("cluster", "describe")["brokers"][1]["fenced"], 20)
    first, second = cluster.admin("cluster", "shards")["brokers"]
    assert first["shards"] and not second["shards"] and messages.SHARDS_OF_FENCED_BROKER in second["error"]
    placement = cluster.admin("cluster", "partitions")
    assert {replica["broker"] for replica in placement["partitions"]} == {1}
    assert [missing["broker"] for missing in placement["missing_brokers"]] == [2]
    with pytest.raises(CommandError, match=messages.SHARDS_OF_OTHER_PROCESS):
        cluster.cli("cluster", "shards", "--metrics", f"http://127.0.0.1:{cluster.http_port(3)}/metrics")

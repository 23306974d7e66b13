"""This build opens the clusters that were recorded at each format level, and finds exactly their contents."""

import json
import shutil
import subprocess

import pytest

from recordings import CONTENTS_FILE, DIRECTORY, OPEN_TRANSACTION, RecordedCluster, checked
from support.environment import require_program
from support.wait import eventually

FORMAT_LEVELS = [1]
TIMEOUT = 60


@pytest.fixture(params=FORMAT_LEVELS, ids="level-{}".format)
def cluster(sandbox, request):
    require_program("xz", "apt-get install xz-utils")
    cluster = RecordedCluster(sandbox)
    archive = DIRECTORY / f"level-{request.param}.tar.xz"
    # The files get the current time, because a file store takes it as the age of its objects.
    subprocess.run(["tar", "--extract", "--touch", "--file", archive, "--directory", cluster.data_dir], check=True)
    return cluster


def recorded_contents(cluster):
    return json.loads((cluster.data_dir / CONTENTS_FILE).read_text())


def assert_serves(cluster, expected):
    """Compares the parts that `expected` has, and the logs that it has."""

    def check():
        found = cluster.contents()
        found["logs"] = {name: found["logs"].get(name) for name in expected["logs"]}
        for part in expected:
            assert found[part] == expected[part], part

    eventually(check, TIMEOUT)
    for user, mechanisms in expected["users"].items():
        for mechanism in mechanisms:
            cluster.assert_can_log_in(user, mechanism)
    # A node repairs some files that it cannot read, such as indexes, so clients would not notice.
    for node in cluster.nodes:
        assert not [line for line in cluster.log(node).splitlines() if " ERROR " in line or "corrupt" in line]


def test_nodes_start_on_the_recorded_directories(cluster):
    cluster.start_all()
    assert_serves(cluster, recorded_contents(cluster))

    # The open transaction may have timed out already. Otherwise, a new producer with its ID aborts it.
    def abort_open_transaction():
        with cluster.connect() as client:
            coordinator = checked(client.call("FindCoordinator", 3, key=OPEN_TRANSACTION, key_type=1))["node"]
        with cluster.connect(coordinator) as client:
            checked(client.call("InitProducerId", 4, transactional_id=OPEN_TRANSACTION))

    def assert_no_transaction_is_open():
        with cluster.connect() as client:
            fetched = checked(client.fetch("local", 0, isolation=1))
        assert fetched["last_stable"] == fetched["high_watermark"]

    eventually(abort_open_transaction, TIMEOUT)
    eventually(assert_no_transaction_is_open, TIMEOUT)
    assert_serves(cluster, recorded_contents(cluster))


def test_cluster_is_restored_from_the_recorded_bucket(cluster):
    for node in cluster.nodes:
        shutil.rmtree(cluster.log_dir(node))
    cluster.restore()
    cluster.start_all()
    expected = recorded_contents(cluster)
    del expected["members"]
    kinds = ("-tiered-", "-object-", "compacted-")
    expected["logs"] = {name: log for name, log in expected["logs"].items() if any(kind in name for kind in kinds)}
    assert_serves(cluster, expected)

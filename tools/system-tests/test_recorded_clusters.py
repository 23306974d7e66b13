"""This build opens the clusters that were recorded at each format level, and finds exactly their contents."""

import shutil

import pytest

from recordings import OPEN_TRANSACTION, RECORDINGS, TIMEOUT, RecordedCluster, checked
from support.wait import eventually


@pytest.fixture
def cluster(sandbox):
    return RecordedCluster(sandbox)


@pytest.mark.parametrize("recording", RECORDINGS)
def test_nodes_start_on_the_recorded_directories(cluster, recording):
    expected = cluster.unpack(recording)
    cluster.start_all()
    cluster.assert_serves(expected)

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
    cluster.assert_serves(expected)


@pytest.mark.parametrize("recording", RECORDINGS)
def test_cluster_is_restored_from_the_recorded_bucket(cluster, recording):
    expected = cluster.unpack(recording)
    for node in cluster.nodes:
        shutil.rmtree(cluster.log_dir(node))
    cluster.restore()
    cluster.start_all()
    del expected["members"]
    # Early builds did not back up compacted topics.
    kinds = ("-tiered-", "-object-") if recording == "level-1-early" else ("-tiered-", "-object-", "compacted-")
    expected["logs"] = {name: log for name, log in expected["logs"].items() if any(kind in name for kind in kinds)}
    cluster.assert_serves(expected)


@pytest.mark.full
@pytest.mark.parametrize("recording", RECORDINGS)
def test_restore_continues_from_the_recorded_plan_and_seeds(cluster, recording):
    """The recorded cluster came from a restore. Without its own objects, the bucket is as that restore has left it."""
    contents = cluster.unpack(recording)
    for node in cluster.nodes:
        shutil.rmtree(cluster.log_dir(node))
    [plan] = cluster.data_dir.glob("bucket/wal/backups/*/*/plans/*")
    [later] = {path.name for path in plan.parents[2].iterdir()} - {plan.parents[1].name}
    for directory in list(cluster.data_dir.rglob(later)):
        shutil.rmtree(directory)
    cluster.restore()
    assert list(cluster.data_dir.glob("bucket/wal/backups/*/*/plans/*")) == [plan]
    cluster.start_all()
    logs = {name: log for name, log in contents["logs"].items() if name.startswith("restored-")}
    offsets = {"restored": contents["offsets"]["restored"]}
    shares = {name: it for name, it in contents.get("shares", {}).items() if name.startswith("restored-")}
    users = {"restored": contents["users"]["restored"]}
    cluster.assert_serves({"logs": logs, "offsets": offsets, "shares": shares, "users": users})

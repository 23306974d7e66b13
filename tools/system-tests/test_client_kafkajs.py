"""kafkajs, which uses old request versions, commits negative offsets and replaces configs with AlterConfigs."""

import subprocess

import pytest

from support import confluent
from support.environment import REPOSITORY, TARGET_DIR, child_environment, missing_prerequisite, require_program
from support.wait import wait_for

pytestmark = pytest.mark.full

NODE_MODULES = TARGET_DIR / "node/node_modules"


@pytest.fixture(autouse=True)
def require_kafkajs():
    require_program("node", "apt-get install nodejs npm")
    if not (NODE_MODULES / "kafkajs").exists():
        missing_prerequisite(f"kafkajs is missing: npm install --prefix {NODE_MODULES.parent} kafkajs@2.2.4")


def test_offsets_are_reset_and_configs_are_altered(sandbox):
    cluster = sandbox.dev_cluster()
    cluster.create_topic("orders", 1)
    result = subprocess.run(
        ["node", REPOSITORY / "tools/system-tests/js/admin.js", cluster.bootstrap, "orders"],
        capture_output=True,
        text=True,
        env=child_environment({"NODE_PATH": str(NODE_MODULES)}),
        timeout=120,
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_consumer_keeps_reading_when_the_broker_of_its_zone_stops(sandbox):
    cluster = sandbox.dev_cluster({"client.zone.address.ranges": "127.0.0.0/8=az2,::1/128=az2"})
    confluent.create_topic(cluster, "orders", config={"min.insync.replicas": 1})
    output = sandbox.path / "offsets"
    command = ["node", REPOSITORY / "tools/system-tests/js/consume.js", cluster.bootstrap, "orders"]
    sandbox.spawn("kafkajs", command, {"NODE_PATH": str(NODE_MODULES)}, sandbox.enter(output.open("w")))

    def wait_for_records(count):
        wait_for(f"{count} records", lambda: len(set(output.read_text().splitlines())) == count, 60)

    confluent.produce(cluster, "orders", 100)
    wait_for_records(100)
    cluster.terminate(2, 30)
    confluent.produce(cluster, "orders", 100)
    wait_for_records(200)
    cluster.restart(2)

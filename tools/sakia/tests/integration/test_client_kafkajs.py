"""kafkajs, which uses old request versions, commits negative offsets and replaces configs with AlterConfigs."""

import subprocess

import pytest

from support.environment import REPOSITORY, TARGET_DIR, child_environment, missing_prerequisite, require_program

pytestmark = pytest.mark.full

NODE_MODULES = TARGET_DIR / "node/node_modules"


def test_offsets_are_reset_and_configs_are_altered(sandbox):
    require_program("node", "apt-get install nodejs npm")
    if not (NODE_MODULES / "kafkajs").exists():
        missing_prerequisite(f"kafkajs is missing: npm install --prefix {NODE_MODULES.parent} kafkajs@2.2.4")
    cluster = sandbox.dev_cluster()
    cluster.create_topic("orders", 1)
    result = subprocess.run(
        ["node", REPOSITORY / "tools/sakia/tests/js/admin.js", cluster.bootstrap, "orders"],
        capture_output=True,
        text=True,
        env=child_environment({"NODE_PATH": str(NODE_MODULES)}),
        timeout=120,
    )
    assert result.returncode == 0, result.stdout + result.stderr

"""Runs franz-go's own test suite, in the version that go/go.mod pins."""

import json
import re
import subprocess

import pytest

from support.environment import REPOSITORY, child_environment, require_program

pytestmark = [pytest.mark.full, pytest.mark.serial, pytest.mark.timeout(1500)]

PACKAGE = "github.com/twmb/franz-go/pkg/kgo"

# The reasons for which the suite may skip a test.
EXPECTED_SKIP = re.compile("skipping SCRAM|skipping OAUTHBEARER|still takes produce v2")

# This test stops polling after any two topics, although it also subscribes to a third, `__consumer_offsets`.
# With several brokers, that topic can arrive before one of the two that the test expects.
RACY_TEST, RACY_TEST_ATTEMPTS = "Test848RegexBrokerResolves", 10


def go_test(cluster, *args):
    variables = {"KGO_SEEDS": cluster.bootstrap, "KGO_TEST_RF": "2", "KGO_TEST_RECORDS": "50000"}
    return subprocess.run(
        ["go", "test", "-count=1", "-vet=off", "-parallel=8", "-timeout=20m", *args, PACKAGE],
        cwd=REPOSITORY / "tools/system-tests/go",
        capture_output=True,
        text=True,
        env=child_environment(variables),
    )


def test_franz_go_suite_passes(sandbox):
    require_program("go", "install Go 1.26 or later")
    cluster = sandbox.dev_cluster()
    assert any(go_test(cluster, "-run", RACY_TEST).returncode == 0 for _ in range(RACY_TEST_ATTEMPTS))
    result = go_test(cluster, "-json", "-skip", RACY_TEST)
    output, outcomes = {}, {"pass": [], "skip": [], "fail": []}
    for event in map(json.loads, result.stdout.splitlines()):
        test = event.get("Test", "")
        output.setdefault(test, []).append(event.get("Output", ""))
        outcomes.get(event["Action"], []).append(test)
    print({outcome: len(tests) for outcome, tests in outcomes.items()})

    assert result.returncode == 0, result.stderr + "".join("".join(output[test][-30:]) for test in outcomes["fail"])
    assert [test for test in outcomes["skip"] if not EXPECTED_SKIP.search("".join(output[test]))] == []
    for prefix in ("TestTxnEtl/", "TestGroupETL/"):
        assert any(test.startswith(prefix) and "848" in test for test in outcomes["pass"]), f"{prefix} did not run"

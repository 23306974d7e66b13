"""Runs every command with extreme values for each of its arguments. The commands are found through their help.

`help/tests.rs` checks the parsers with more values. This test finds the values that are accepted and overflow later.
"""

import re
import subprocess

import pytest

from support.environment import binary, child_environment

INTEGERS = ["-9223372036854775808", "0", "2147483647", "9223372036854775807", "18446744073709551615"]
EXTREMES = [*INTEGERS, "18446744073709551615B", "1B/s", "1e9", "1ns", "365d", "é" * 20_000]

# A command that still runs after this time has accepted its arguments, and is stopped.
RUN_SECONDS = 2

# These commands start processes or load the host. Their arguments are checked only by `help/tests.rs`.
SKIPPED = {"dev", "server", "bucket", "selftest", "bench sweep"}

# The values of required arguments by their placeholder. All others get "1".
REQUIRED = {"TOPIC": "t", "TOPICS": "t", "POSITION": "start", "SHELL": "bash"}

# What a command needs to get past its other checks, and to end soon.
OPTIONS = {
    "bench": ["--duration=100ms", "--warmup=0", "--topics=1", "--partitions=1", "--max-bytes=1MB"],
    "bench consume": ["--backlog=10kB"],
    "cost": ["--seconds=1"],
}


def commands(path=()):
    """Yields the words and the help of each command."""
    text = subprocess.run([binary("sakia"), *path, "-h"], capture_output=True, text=True, check=True).stdout
    usage = text.split("Usage:")[1].split("Options:")[0]
    if "<COMMAND>" not in usage:
        yield path, text
        return
    for name in re.findall(r"^  (?!help)([a-z][\w-]+) ", usage, re.M):
        yield from commands((*path, name))


def invocations(path, text, value):
    """Yields the arguments of a command, in which one at a time has `value`."""
    usage = re.search(r"Usage: sakia (.*)", text)[1]
    options = re.findall(r"^ +(?:-\w, )?(--[\w-]+) \[?<", text, re.M)
    required = {name: REQUIRED.get(value, "1") for name, value in re.findall(r"[ <](--[\w-]+) <([^>]+)>", usage)[:2]}
    if "|" in usage:
        required = dict(list(required.items())[:1])
    for prefix, defaults in OPTIONS.items():
        if " ".join(path).startswith(prefix):
            required |= dict(option.split("=") for option in defaults if option.split("=")[0] in options)
    names = re.findall(r" [<\[]([A-Z_]+)[>\]]", re.sub(r"--[\w-]+ <[^>]+>|\[OPTIONS\]", "", usage))
    positional = [REQUIRED.get(name, "1") for name in names]

    def words(named, positional):
        return [*(f"{name}={value}" for name, value in named.items()), "--", *positional]

    # The connection options are the same everywhere.
    is_shared = re.compile("--(bootstrap-server|command-|profile)").match
    for option in options:
        if not is_shared(option) or path == ("topic", "list"):
            yield words({**required, option: value}, positional)
    for index in range(len(positional)):
        yield words(required, [*positional[:index], value, *positional[index + 1 :]])


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = module_sandbox.dev_cluster()
    cluster.create_topic("t", 2)
    return cluster


@pytest.fixture(scope="module")
def helps():
    return {path: text for path, text in commands() if " ".join(path) not in SKIPPED}


@pytest.mark.full
@pytest.mark.parametrize("value", EXTREMES, ids=lambda value: value[:24])
def test_no_value_makes_a_command_panic(cluster, helps, value, tmp_path):
    variables = {"SAKIA_BOOTSTRAP_SERVER": cluster.bootstrap, "HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path)}
    environment = {**child_environment(), **variables, "NOT_UNICODE": "\udcff"}
    options = {"stdin": subprocess.DEVNULL, "capture_output": True, "cwd": tmp_path, "timeout": RUN_SECONDS}
    crashes, codes = [], set()
    for path, text in helps.items():
        for words in invocations(path, text, value):
            try:
                result = subprocess.run([binary("sakia"), *path, *words], env=environment, **options)
            except subprocess.TimeoutExpired as running:
                result = subprocess.CompletedProcess(words, 0, stderr=running.stderr or b"")
            codes.add(result.returncode)
            if not 0 <= result.returncode <= 4 or b"panicked" in result.stderr:
                crashes.append(f"{' '.join(word[:60] for word in (*path, *words))}: {result.stderr[-300:]}")
    assert not crashes, "\n".join(crashes)
    assert {0, 1, 2} <= codes

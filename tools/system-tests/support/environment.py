"""Locates the binaries under test and the other prerequisites."""

import mmap
import os
import shutil
import tempfile
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[3]
IS_CI = os.environ.get("CI") == "true"


def _path(variable, default):
    return Path(os.environ.get(variable) or default).absolute()


TARGET_DIR = _path("CARGO_TARGET_DIR", REPOSITORY / "target")
BIN_DIR = _path("SAKIA_BIN_DIR", TARGET_DIR / "debug")
KAFKA_LIBS = _path("SAKIA_KAFKA_LIBS", TARGET_DIR / "kafka-libs")
SHARED_MEMORY = Path("/dev/shm")


def missing_prerequisite(reason):
    """Skips the test, or fails it in CI, where everything must be installed."""
    if IS_CI:
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def require_program(program, install_command):
    if not shutil.which(program):
        missing_prerequisite(f"{program} is not on PATH: {install_command}")


def binary(name):
    """Returns the path of a binary of this workspace. A missing binary is always a failure."""
    path = BIN_DIR / name
    if not path.exists():
        pytest.fail(f"{path} does not exist: build it, or set SAKIA_BIN_DIR", pytrace=False)
    return path


def child_environment(variables=None):
    """Returns this process's environment without the variables that would configure a broker, plus `variables`."""
    prefixes = ("KAFKA_", "SAKIA_", "CLUSTER_ID", "AWS_", "AZURE_", "RUST_")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}
    # No test may use the profiles of the person who runs it.
    return {**inherited, "XDG_CONFIG_HOME": "/nonexistent", "AWS_CONFIG_FILE": "/dev/null", **(variables or {})}


def data_root(prefer_memory):
    """Returns the parent directory for cluster data.

    A disk that other jobs write to can stall a broker for seconds, so tests that measure time use tmpfs in CI.
    """
    if prefer_memory and IS_CI and "SAKIA_TEST_DIR" not in os.environ and _is_shared_memory_usable():
        return SHARED_MEMORY / "sakia-integration"
    return _path("SAKIA_TEST_DIR", TARGET_DIR / "integration")


def _is_shared_memory_usable():
    """Whether /dev/shm has 4 GiB free and supports direct I/O, which tmpfs does since Linux 6.6."""
    try:
        with tempfile.NamedTemporaryFile(dir=SHARED_MEMORY) as probe, mmap.mmap(-1, 4096) as block:
            with open(os.open(probe.name, os.O_WRONLY | os.O_DIRECT), "wb", buffering=0) as file:
                file.write(block)
        return shutil.disk_usage(SHARED_MEMORY).free >= 4 << 30
    except OSError:
        return False

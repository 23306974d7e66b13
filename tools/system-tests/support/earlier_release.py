"""The earlier build from which a cluster must upgrade without downtime, and to which it must roll back."""

import os
import shutil
import subprocess
from pathlib import Path

from support.environment import REPOSITORY, TARGET_DIR, missing_prerequisite

COMMIT = "deb9bb79b43eb2eb9639b6fa2b54a4b06995a5fe"


def find_or_build() -> Path:
    """Returns SAKIA_EARLIER_BINARY, or the release binary of COMMIT, which is built once and kept below `target`."""
    if given := os.environ.get("SAKIA_EARLIER_BINARY"):
        return Path(given).absolute()
    directory = TARGET_DIR / "earlier-release"
    binary = directory / f"sakia-{COMMIT}"
    if binary.exists():
        return binary
    archive = subprocess.run(["git", "archive", COMMIT], cwd=REPOSITORY, stdout=subprocess.PIPE)
    if archive.returncode != 0:
        missing_prerequisite(f"commit {COMMIT} is missing: git fetch --unshallow, or set SAKIA_EARLIER_BINARY")
    source = directory / "source"
    shutil.rmtree(directory, ignore_errors=True)
    source.mkdir(parents=True)
    subprocess.run(["tar", "--extract"], input=archive.stdout, cwd=source, check=True)
    build = ["cargo", "build", "--quiet", "--locked", "--release", "--bin", "sakia", "--target-dir", "target"]
    subprocess.run(build, cwd=source, check=True)
    (source / "target/release/sakia").rename(binary)
    shutil.rmtree(source)
    return binary

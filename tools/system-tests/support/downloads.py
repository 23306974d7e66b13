"""Installs third-party applications below target/applications when a test first needs them.

Only tests that are marked `full` may use this module, so that the gate downloads nothing for them.
"""

import fcntl
import hashlib
import shutil
import subprocess
import sys

from support.environment import TARGET_DIR, require_program
from support.java_tools import JAVA_DIR


def _install_once(name, manifest, commands):
    """Returns a directory that `commands(directory)` have filled. Each `manifest` has its own directory."""
    directory = TARGET_DIR / "applications" / f"{name}-{hashlib.sha256(manifest.encode()).hexdigest()[:8]}"
    directory.parent.mkdir(parents=True, exist_ok=True)
    stamp = directory / "installed-from"
    with open(f"{directory}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists():
            shutil.rmtree(directory, ignore_errors=True)
            for command in commands(directory):
                subprocess.run(command, stdin=subprocess.DEVNULL, check=True)
            stamp.write_text(manifest)
    return directory


def maven_jars(name):
    """Returns a directory with the jars of NAME.pom.xml. Its parent is a valid `plugin.path` for Kafka Connect."""
    require_program("mvn", "apt-get install maven")
    pom = JAVA_DIR / f"{name}.pom.xml"
    copy = ["mvn", "-q", "-B", "-f", pom, "dependency:copy-dependencies"]
    return _install_once(name, pom.read_text(), lambda path: [[*copy, f"-DoutputDirectory={path}/lib"]]) / "lib"


def python_with(name, *requirements):
    """Returns the interpreter of a virtual environment that has the `requirements`."""

    def commands(path):
        yield [sys.executable, "-m", "venv", path]
        yield [path / "bin/python", "-m", "pip", "install", "-q", "--disable-pip-version-check", *requirements]

    return _install_once(name, " ".join(requirements), commands) / "bin/python"


def conda_programs(package, version):
    """Returns the directory with the programs of a package from conda-forge."""
    require_program("micromamba", "install micromamba")
    create = ["micromamba", "create", "-q", "-y", "--override-channels", "-c", "conda-forge", f"{package}={version}"]
    return _install_once(package, version, lambda path: [[*create, "-p", path]]) / "bin"

"""Runs containers with Podman, whose images, volumes and networks are separate from those of this machine's user."""

import os
import platform
import resource
import subprocess
import tempfile

import pytest

from support.environment import REPOSITORY, TARGET_DIR, missing_prerequisite, require_program
from support.namespaces import ZoneNetwork

PACKAGES = REPOSITORY / "tools" / "packages"
SECCOMP_PROFILE = PACKAGES / "docker" / "seccomp.json"
BASE_IMAGE = "docker.io/library/debian:bookworm-slim"
NETWORK = "cluster"
PROCESS_LIMIT = "nproc=4096:4096"
_, MAX_OPEN_FILES = resource.getrlimit(resource.RLIMIT_NOFILE)


def output_of(*command, timeout=300, **options):
    """Runs a program that must succeed, and returns its standard output."""
    result = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, **options)
    assert result.returncode == 0, f"{command} exited with {result.returncode}: {result.stdout}{result.stderr}"
    return result.stdout


def podman(*arguments, **options):
    return output_of("podman", *arguments, **options)


def set_up_podman(sandbox):
    """Gives Podman an empty store until the sandbox closes, and imports a stand-in for the Dockerfile's base image."""
    require_program("podman", "apt-get install podman netavark aardvark-dns catatonit iptables")
    # Podman's default runtime, crun, does not start on a machine that has both versions of cgroups.
    require_program("runc", "apt-get install runc")
    if os.geteuid() != 0:
        missing_prerequisite("running containers requires root")
    # Podman limits the length of this path.
    state = sandbox.enter(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
    # Podman's default limits can exceed the hard limits of this process.
    config = f"""
        containers.default_ulimits = ["nofile={MAX_OPEN_FILES}:{MAX_OPEN_FILES}", "{PROCESS_LIMIT}"]
        containers.log_driver = "k8s-file"
        engine.runtime = "runc"
        engine.tmp_dir = "{state}/engine"
        network.network_backend = "netavark"
        network.network_config_dir = "{state}/networks"
    """
    storage = f'[storage]\ndriver = "overlay"\ngraphroot = "{sandbox.path}/storage"\nrunroot = "{state}/storage"\n'
    environment = sandbox.enter(pytest.MonkeyPatch.context())
    for variable, text in {"CONTAINERS_CONF": config, "CONTAINERS_STORAGE_CONF": storage}.items():
        file = sandbox.path / variable.lower()
        file.write_text(text)
        environment.setenv(variable, str(file))
    sandbox.callback(podman, "rmi", "--all", "--force")
    podman("import", _bootstrap_system(), BASE_IMAGE)


def _bootstrap_system():
    """Returns the archive of a minimal system of this machine's release, whose glibc the binary under test needs."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    archive = TARGET_DIR / f"debootstrap-{release}.tar"
    if not archive.exists():
        require_program("debootstrap", "apt-get install debootstrap")
        with tempfile.TemporaryDirectory(dir=TARGET_DIR) as work:
            output_of("debootstrap", "--variant=minbase", release, f"{work}/root")
            output_of("tar", "--create", "--file", f"{work}/tar", "--exclude=*.deb", "-C", f"{work}/root", ".")
            os.rename(f"{work}/tar", archive)
    return archive


def is_healthy(name):
    """Runs a container's health check, which Podman schedules itself only on a machine with systemd."""
    return subprocess.run(["podman", "healthcheck", "run", name], capture_output=True).returncode == 0


class Container:
    """A container that has been started. `process` follows its log."""

    def __init__(self, sandbox, name):
        self.name = name
        self.process = sandbox.spawn(name, ["podman", "logs", "--follow", name])

    def run(self, *command, stdin=""):
        """Runs a command with the container's user and restrictions, and returns the completed process."""
        command = ["podman", "exec", "--interactive", self.name, *map(str, command)]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=300)

    def output_of(self, *command, stdin=""):
        return podman("exec", "--interactive", self.name, *command, input=stdin)

    def succeeds(self, *command):
        return self.run(*command).returncode == 0

    def stop(self):
        """Stops the container, and returns its exit code."""
        podman("stop", "--time", 60, self.name)
        return int(podman("inspect", "--format", "{{.State.ExitCode}}", self.name))


class ContainerHost:
    """Moves the test into a network namespace of its own, and removes everything but the images afterwards."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        ZoneNetwork(sandbox, [])
        podman("network", "create", NETWORK)
        sandbox.callback(self._remove_all)

    @staticmethod
    def _remove_all():
        podman("pod", "rm", "--all", "--force", "--time", 0)
        podman("rm", "--all", "--force", "--time", 0)
        podman("volume", "rm", "--all")
        podman("network", "prune", "--force")

    def run(self, name, *arguments):
        podman("run", "--detach", "--name", name, "--network", NETWORK, *arguments)
        return Container(self.sandbox, name)

    def start(self, name, *arguments):
        """Runs Sakia's image without capabilities, with a read-only root and with the seccomp profile."""
        # containerd 2 has this soft limit, which a pod cannot change.
        limits = [f"--ulimit=nofile=1024:{MAX_OPEN_FILES}", f"--ulimit={PROCESS_LIMIT}"]
        restrictions = ["--cap-drop=all", "--read-only", "--read-only-tmpfs=false", *limits]
        return self.run(name, *restrictions, f"--security-opt=seccomp={SECCOMP_PROFILE}", *arguments)

    def play(self, pod):
        """Starts a pod of the chart, which other containers find under its name in the cluster's DNS."""
        options = ["--network", f"{NETWORK}:alias={pod.host_name}", "--seccomp-profile-root", SECCOMP_PROFILE.parent]
        podman("kube", "play", "--build=false", *options, "-", input=pod.manifest(SECCOMP_PROFILE.name))
        return Container(self.sandbox, f"{pod.name}-{pod.container['name']}")

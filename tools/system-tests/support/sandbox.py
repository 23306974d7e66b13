"""Owns the resources of a test or test file, and releases them however the test ends."""

import contextlib
import shutil
import tempfile
from pathlib import Path

from support.cluster import DevCluster
from support.ports import reserve_port_block
from support.process import ChildProcess

LOG_TAIL_LINES = 40


class Sandbox(contextlib.ExitStack):
    """A temporary directory with the ports, processes and background clients that belong to it.

    Resources are released in reverse order. The directory is kept if a test failed.
    """

    # The open sandboxes of this process, for failure reports.
    active = []

    def __init__(self, root, name, seed):
        super().__init__()
        root.mkdir(parents=True, exist_ok=True)
        self.path = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=root))
        self.seed = seed
        self.has_failed = False
        # A command prefix for the processes that `spawn` and `Cluster.cli` start, such as `seccomp.denying()`.
        self.wrapper = []
        (self.path / "logs").mkdir()
        Sandbox.active.append(self)
        self.push(self._remove)

    enter = contextlib.ExitStack.enter_context

    def _remove(self, error_type, *_):
        Sandbox.active.remove(self)
        if not self.has_failed and error_type is None:
            shutil.rmtree(self.path, ignore_errors=True)

    def reserve_ports(self):
        """Returns the first port of a block of 1,000."""
        return self.enter(reserve_port_block())

    def write_properties(self, name, config):
        """Writes NAME.properties and returns its path."""
        path = self.path / f"{name}.properties"
        path.write_text("".join(f"{key}={value}\n" for key, value in config.items()))
        return path

    def spawn(self, name, command, variables=None, stdout=None):
        """Starts a process that logs to logs/NAME.log and is killed when the sandbox closes."""
        process = ChildProcess([*self.wrapper, *command], self.path / "logs" / f"{name}.log", variables, stdout)
        self.callback(process.kill)
        return process

    def dev_cluster(self, config=None, args=()):
        """Starts `sakia dev`. Unless a test failed, closing the sandbox asserts that the cluster stops cleanly."""
        cluster = DevCluster(self, config or {}, *args)
        self.callback(lambda: self.has_failed or cluster.stop())
        return cluster

    def report_sections(self):
        """Yields the title and text of each section of a failure report."""
        yield "sandbox", f"Data and logs are kept in {self.path}. Repeat randomized faults with --seed {self.seed}."
        for log in sorted([*self.path.glob("logs/*.log"), *self.path.glob("*/logs/*.log")]):
            if lines := log.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]:
                yield str(log.relative_to(self.path)), "\n".join(line[:400] for line in lines)

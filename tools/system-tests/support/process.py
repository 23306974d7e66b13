"""Starts child processes and observes processes through /proc."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

from support.environment import child_environment
from support.wait import eventually

MIB = 1 << 20
START_TIMEOUT = 90
STOP_TIMEOUT = 15

# The kernel kills the children if pytest dies without running its finalizers.
DIE_WITH_PARENT = ["setpriv", "--pdeathsig", "KILL"] if shutil.which("setpriv") else []

# Logs and connections to other brokers open and close a few files during a test. Tests open hundreds of connections.
OPEN_FILES_TOLERANCE = 8


def _stat(pid):
    """Returns the fields of /proc/PID/stat that follow the command name, or None if the process does not exist."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rsplit(")", 1)[1].split()
    except OSError:
        return None


def has_exited(pid):
    stat = _stat(pid)
    return stat is None or stat[0] == "Z"


def _session_members(session):
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    return [pid for pid in pids if (stat := _stat(pid)) and int(stat[3]) == session]


class ChildProcess:
    """A process in its own session whose output is appended to a log file. Start it with `Sandbox.spawn`."""

    def __init__(self, command, log_path, variables=None, stdout=None):
        self.log_path = log_path
        with open(log_path, "ab") as log:
            self.popen = subprocess.Popen(
                [*DIE_WITH_PARENT, *map(str, command)],
                stdin=subprocess.PIPE,
                stdout=stdout or log,
                stderr=log,
                env=child_environment(variables),
                start_new_session=True,
            )
        self.pid = self.popen.pid

    def log(self):
        """Returns the log, including the output of earlier processes with the same name."""
        return self.log_path.read_text(errors="replace")

    def is_running(self):
        return self.popen.poll() is None

    def assert_running(self):
        if not self.is_running():
            raise AssertionError(f"{self.log_path.stem} exited with {self.popen.returncode}: {self.log()[-800:]}")

    def wait(self, timeout):
        """Returns the exit code, or None if the process is still running after `timeout` seconds."""
        try:
            return self.popen.wait(timeout)
        except subprocess.TimeoutExpired:
            return None

    def stop(self, signal_number=None, timeout=STOP_TIMEOUT):
        """Requests a clean shutdown by closing standard input, or with a signal. Returns the exit code."""
        if signal_number:
            self.popen.send_signal(signal_number)
        else:
            self.popen.stdin.close()
        code = self.wait(timeout)
        assert code is not None, f"{self.log_path.stem} did not stop within {timeout} s"
        return code

    def kill(self):
        """Sends SIGKILL to the process and its descendants."""
        # The ID cannot be reused until the process has been reaped.
        if self.popen.returncode is None:
            for pid in _session_members(self.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self.popen.wait()
        with contextlib.suppress(OSError):
            self.popen.stdin.close()


class ProcessMonitor:
    """Observes the memory, file descriptors and log of a running process whose standard error is a file."""

    def __init__(self, pid):
        self.pid = pid
        self.start_time = _stat(pid)[19]
        self.log_path = Path(os.readlink(f"/proc/{pid}/fd/2"))

    def assert_alive(self, after):
        stat = _stat(self.pid)
        is_alive = stat is not None and stat[0] != "Z" and stat[19] == self.start_time
        assert is_alive, f"the broker exited after {after}"

    def resident_bytes(self):
        return int(re.search(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{self.pid}/status").read_text())[1]) * 1024

    def peak_resident_bytes(self):
        """Returns the highest resident size since the start of the process or `reset_peak_resident_bytes`."""
        return int(re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{self.pid}/status").read_text())[1]) * 1024

    def reset_peak_resident_bytes(self):
        Path(f"/proc/{self.pid}/clear_refs").write_text("5")

    def min_resident_bytes(self, seconds):
        """Returns the lowest resident size during the next `seconds`."""
        lowest, deadline = self.resident_bytes(), time.monotonic() + seconds
        while time.monotonic() < deadline:
            time.sleep(0.1)
            lowest = min(lowest, self.resident_bytes())
        return lowest

    @contextlib.contextmanager
    def memory_growth_below(self, mib):
        """Asserts that the resident size returns to at most `mib` MiB above its initial value after the block."""
        before = self.resident_bytes()
        yield
        self.assert_alive("the block whose memory was measured")

        def check():
            growth_mib = (self.resident_bytes() - before) / MIB
            assert growth_mib <= mib

        eventually(check, 5)

    def open_files(self):
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def wait_for_open_files(self, count):
        """Waits until the number of file descriptors has dropped to about `count`."""

        def check():
            assert self.open_files() <= count + OPEN_FILES_TOLERANCE

        eventually(check, 10)

    def log_size(self):
        return self.log_path.stat().st_size

    def log_lines_since(self, position):
        with open(self.log_path, errors="replace") as file:
            file.seek(position)
            return file.read().splitlines()

"""Network namespaces that represent availability zones. The host's own network is not changed."""

import contextlib
import ctypes
import os
import subprocess

from support.environment import missing_prerequisite, require_program

CLONE_NEWNET = 0x40000000


def _enter(namespace_file):
    if ctypes.CDLL(None, use_errno=True).setns(namespace_file.fileno(), CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "failed to enter a network namespace")


def _ip(arguments):
    subprocess.run(["ip", *arguments.split()], check=True)


class ZoneNetwork:
    """One namespace per zone, each connected to a bridge in a further namespace that represents the region.

    The calling thread stays in the region until the sandbox closes. Its child processes and threads inherit that.
    """

    def __init__(self, sandbox, zones):
        require_program("ip", "apt-get install iproute2")
        region = self._name(None)
        if subprocess.run(["ip", "netns", "add", region], capture_output=True).returncode != 0:
            missing_prerequisite("creating network namespaces requires root")
        sandbox.callback(_ip, f"netns delete {region}")
        _ip(f"-n {region} link add region type bridge")
        self._configure(None, "region")
        for zone in zones:
            _ip(f"netns add {self._name(zone)}")
            sandbox.callback(_ip, f"netns delete {self._name(zone)}")
            _ip(f"-n {region} link add zone{zone} up type veth peer name uplink netns {self._name(zone)}")
            self._configure(zone, "uplink")
            self._connect(zone)
        sandbox.enter(self.inside(None))

    @staticmethod
    def _name(zone):
        return f"sakia-{os.getpid()}-{zone or 'region'}"

    @staticmethod
    def host(zone):
        return f"10.0.0.{zone or 254}"

    def path(self, zone):
        return f"/run/netns/{self._name(zone)}"

    def _configure(self, zone, device):
        for command in (f"address add {self.host(zone)}/24 dev {device}", f"link set {device} up", "link set lo up"):
            _ip(f"-n {self._name(zone)} {command}")

    def _connect(self, zone):
        _ip(f"-n {self._name(None)} link set zone{zone} master region")

    @contextlib.contextmanager
    def inside(self, zone):
        """Moves the calling thread into a zone, or with None into the region, for the duration of the block."""
        with open("/proc/thread-self/ns/net") as previous, open(self.path(zone)) as namespace:
            _enter(namespace)
            try:
                yield
            finally:
                _enter(previous)

    @contextlib.contextmanager
    def cut_off(self, zone):
        """Drops all packets to and from a zone. No connection is reset, and the zone's own processes stay connected."""
        _ip(f"-n {self._name(None)} link set zone{zone} nomaster")
        try:
            yield
        finally:
            self._connect(zone)

    @contextlib.contextmanager
    def separated(self, zone, others):
        """Drops the packets from a zone to the other zones, by sending them to an unused hardware address."""
        for other in others:
            _ip(f"-n {self._name(zone)} neighbour replace {self.host(other)} lladdr 02:00:00:00:00:00 dev uplink")
        try:
            yield
        finally:
            for other in others:
                _ip(f"-n {self._name(zone)} neighbour delete {self.host(other)} dev uplink")

    @contextlib.contextmanager
    def partitioned(self, zones):
        """Drops the packets between these zones. Each of them still reaches the other zones and the region."""

        def isolate(state):
            for zone in zones:
                _ip(f"-n {self._name(None)} link set zone{zone} type bridge_slave isolated {state}")

        isolate("on")
        try:
            yield
        finally:
            isolate("off")

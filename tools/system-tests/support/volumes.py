"""File systems for log directories that can lose power, hang or be absent. No other file system is affected."""

import contextlib
import fcntl
import os
import struct
import subprocess

from support.environment import missing_prerequisite, require_program

EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2


class Volume:
    """An ext4 image on a loop device, mounted at `path`.

    Create it before the processes that use it, so that the sandbox kills them before it unmounts the volume.
    """

    def __init__(self, sandbox, path, size_mib=2048):
        require_program("mkfs.ext4", "apt-get install e2fsprogs")
        if os.geteuid() != 0 or not os.path.exists("/dev/loop-control"):
            missing_prerequisite("mounting a loop device requires root")
        self.path = path
        self.image = sandbox.path / f"{'-'.join(path.relative_to(sandbox.path).parts)}.ext4"
        with open(self.image, "wb") as image:
            image.truncate(size_mib << 20)
        subprocess.run(["mkfs.ext4", "-q", self.image], check=True)
        path.mkdir(parents=True, exist_ok=True)
        self.mount()
        sandbox.callback(lambda: os.path.ismount(path) and self.unmount())

    def mount(self):
        subprocess.run(["mount", "-o", "loop", self.image, self.path], check=True)

    def unmount(self):
        """Leaves an empty mount point behind. No process may still use the volume."""
        self._assert_mounted()
        subprocess.run(["umount", self.path], check=True)

    def lose_power(self):
        """Discards everything that was not synced, and fails all I/O until `remount`."""
        self._assert_mounted()
        directory = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(directory, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        finally:
            os.close(directory)

    def remount(self):
        self.unmount()
        self.mount()

    @contextlib.contextmanager
    def frozen(self):
        """Blocks every write to the volume for the duration of the block, as a drive that hangs does."""
        self._assert_mounted()
        subprocess.run(["fsfreeze", "--freeze", self.path], check=True)
        try:
            yield
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", self.path], check=True)

    def _assert_mounted(self):
        # On a bare mount point, these operations would act on the host's own file system.
        assert os.path.ismount(self.path), f"{self.path} is not mounted"

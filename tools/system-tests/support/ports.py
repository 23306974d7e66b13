"""Reserves blocks of loopback ports across concurrent test processes.

`sakia dev` derives all of its ports from one base port, and a restarted node must get its port back, so tests cannot
let the kernel choose. The blocks lie below Linux's ephemeral port range, so that outgoing connections cannot take them.
"""

import contextlib
import random
import socket

BLOCK_SIZE = 1000
BASE_PORTS = range(10_000, 32_000, BLOCK_SIZE)


@contextlib.contextmanager
def reserve_port_block():
    """Yields the first of `BLOCK_SIZE` free ports."""
    for base in random.sample(BASE_PORTS, len(BASE_PORTS)):
        # An abstract Unix socket is a lock with the same scope as the ports, and is released if the process dies.
        with socket.socket(socket.AF_UNIX) as lock:
            try:
                lock.bind(f"\0sakia-test-ports-{base}")
                for port in range(base, base + BLOCK_SIZE):
                    socket.create_server(("127.0.0.1", port)).close()
            except OSError:
                continue
            yield base
            return
    raise RuntimeError(f"no free block of {BLOCK_SIZE} ports in {BASE_PORTS}")

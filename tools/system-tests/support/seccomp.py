"""Real seccomp filters that deny system calls, as container runtimes do.

As a script, it installs a filter and runs a command: `seccomp.py ACTION CALL,CALL COMMAND...`.
"""

import ctypes
import errno
import os
import struct
import sys

# These numbers are the same on all architectures that Sakia supports.
IO_URING_CALLS = {"io_uring_setup": 425, "io_uring_enter": 426, "io_uring_register": 427}

RET_ERRNO, RET_KILL_PROCESS, RET_ALLOW = 0x50000, 0x80000000, 0x7FFF0000
ACTIONS = {name: RET_ERRNO | getattr(errno, name) for name in ("EPERM", "ENOSYS", "ENOMEM")}
ACTIONS["KILL"] = RET_KILL_PROCESS
BPF_LOAD_WORD, BPF_JUMP_IF_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2


def install(action="EPERM", calls=IO_URING_CALLS):
    """Denies `calls` to the calling thread and everything that it starts. This cannot be undone."""
    program = [(BPF_LOAD_WORD, 0, 0, 0)]
    for call in calls:
        program += [(BPF_JUMP_IF_EQUAL, 0, 1, IO_URING_CALLS[call]), (BPF_RETURN, 0, 0, ACTIONS[action])]
    program.append((BPF_RETURN, 0, 0, RET_ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    libc, word = ctypes.CDLL(None, use_errno=True), ctypes.c_ulong
    for option, *args in [(PR_SET_NO_NEW_PRIVS, word(1), word(0)), (PR_SET_SECCOMP, word(SECCOMP_MODE_FILTER), header)]:
        if libc.prctl(option, *args, word(0), word(0)) != 0:
            raise OSError(ctypes.get_errno(), "failed to install a seccomp filter")


def denying(action="EPERM", calls=IO_URING_CALLS):
    """Returns a command prefix that denies `calls`. The defaults are those of Docker's default profile."""
    return [sys.executable, "-I", __file__, action, ",".join(calls)]


if __name__ == "__main__":
    install(sys.argv[1], sys.argv[2].split(","))
    os.execvp(sys.argv[3], sys.argv[3:])

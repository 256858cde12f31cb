"""A wrapper script that executes a command which the kernel kills when the parent process dies.

Usage: `PARENT_PID PROGRAM ARGUMENTS...`. Imports are kept to a minimum because the script runs on every launch. A
`preexec_fn` in the parent could do the same job but would be unsafe: other threads, such as gRPC's, may hold locks
during the fork.
"""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def bind_to_parent(parent_pid: int) -> None:
    """Makes the kernel kill this process when the parent dies (Linux only). Exits if the parent is already dead.

    Raises `OSError` if the parent-death signal cannot be set.
    """
    if sys.platform == "linux":
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL) != 0:
            raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
    if os.getppid() != parent_pid:
        sys.exit("the parent process has already exited")


def run(parent_pid: int, command: list[str]) -> None:
    """Replace this process with `command`, which is killed when the parent dies. Raises `OSError`."""
    bind_to_parent(parent_pid)
    os.execv(command[0], command)  # noqa: S606 - this script exists to exec the command


if __name__ == "__main__":
    run(int(sys.argv[1]), sys.argv[2:])

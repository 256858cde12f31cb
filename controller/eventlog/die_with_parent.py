"""Runs a program that the kernel kills when its parent dies.

Arguments: `PARENT_PID PROGRAM ARGUMENTS...`. This script imports very little, because it runs at each start of the
program. A hook in the parent's fork could do the same, but would be unsafe: other threads, such as gRPC's, may hold
locks at that time.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def run(parent_pid: int, command: list[str]) -> None:
    """Replace this process by `command`. The kernel kills it when its parent dies (on Linux only).

    Raises `OSError` if that cannot be arranged.
    """
    if sys.platform == "linux":
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL) != 0:
            raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
    if os.getppid() != parent_pid:
        sys.exit("the parent is gone")
    os.execv(command[0], command)  # noqa: S606 - becoming the program is the purpose


if __name__ == "__main__":
    run(int(sys.argv[1]), sys.argv[2:])

"""Runs long tasks in a child process, so that they do not delay RPCs."""

import asyncio
import os
import sys

from controller.eventlog import die_with_parent


class ChildFailed(OSError):
    """The child process exited with an error. The message is the last line of its stderr."""


async def run_module(module: str, *arguments: str, stdin: bytes = b"") -> bytes:
    """Runs a Python module in a child process and returns its stdout. Raises `ChildFailed`.

    The child is killed if this process exits or the call is cancelled.
    """
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-I", die_with_parent.__file__, str(os.getpid()), sys.executable),
        *("-P", "-m", module, *arguments),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        stdout, stderr = await process.communicate(stdin)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise ChildFailed(stderr.decode(errors="replace").strip().rpartition("\n")[2])
    return stdout

"""Runs a command that prints a log, and masks the node's secrets in its output."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Any

from souverix.tunnels.endpoint import LocalIO

MAX_LINE_BYTES = 256 * 1024
"""Maximum line length. Lines are buffered whole, because a split secret cannot be masked. Longer lines may be
omitted.
"""

LINE_OMITTED = b"(line omitted: too long)\n"


@asynccontextmanager
async def stream_command_output(command: Sequence[str], mask: Callable[[str], str]) -> AsyncIterator[LocalIO]:
    """Yields a command's masked output as a tunnel's local side. Reading raises `OSError` if the command fails."""
    process = await asyncio.create_subprocess_exec(*command, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT)

    async def read_masked() -> AsyncGenerator[bytes]:
        text = ""
        async for lines in _read_complete_lines(process.stdout):
            text = await asyncio.to_thread(mask, lines.decode(errors="surrogateescape"))
            yield text.encode(errors="surrogateescape")
        if exit_code := await process.wait():
            # Include the last line only if it is the command's own error message, so that log content never reaches the
            # audit log.
            last_line = text.rstrip().rpartition("\n")[2]
            detail = f": {last_line!a}" if last_line.startswith(f"{command[0]}: ") else ""
            raise OSError(f"{command[0]} exited with code {exit_code}{detail}")

    async def ignore(_: bytes) -> None:
        """Discards input, because logs are read-only."""

    try:
        async with aclosing(read_masked()) as chunks:
            yield LocalIO(lambda: anext(chunks, b""), ignore)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await asyncio.shield(process.communicate())


async def _read_complete_lines(output: Any) -> AsyncIterator[bytes]:
    partial_line, is_skipping = b"", False
    while data := await output.read(MAX_LINE_BYTES):
        if is_skipping:
            _, newline, data = data.partition(b"\n")
            is_skipping = not newline
        lines, newline, partial_line = (partial_line + data).rpartition(b"\n")
        if newline:
            yield lines + newline
        if len(partial_line) > MAX_LINE_BYTES:
            partial_line, is_skipping = b"", True
            yield LINE_OMITTED
    if partial_line:
        yield partial_line
